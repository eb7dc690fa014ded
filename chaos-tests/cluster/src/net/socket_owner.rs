//! Identifies the source host of a connection by the process that owns its socket. The hosts of a
//! test cluster are processes on one machine, so they all connect from the same IP address.
//!
//! `sock_diag(7)` maps an address pair to a socket inode, and `/proc/<pid>/fd` maps the inode to a
//! process. Neither requires root for processes of the same user.

use std::collections::HashMap;
use std::io::Read;
use std::net::{SocketAddr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// A shared map from host name to process id. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct HostProcesses(Arc<Mutex<HashMap<String, u32>>>);

impl HostProcesses {
    /// Registers `pid` as the process of `host`, replacing any previous one.
    pub fn register(&self, host: &str, pid: u32) {
        self.0.lock().insert(host.to_owned(), pid);
    }

    /// Returns the host whose process connected from `source` to `destination`, or `None` if no
    /// registered process owns the socket, which means that a client does. Performs blocking file
    /// I/O.
    pub(super) fn source_host(
        &self,
        source: SocketAddr,
        destination: SocketAddr,
    ) -> Option<String> {
        let (SocketAddr::V4(source), SocketAddr::V4(destination)) = (source, destination) else {
            return None;
        };
        let inode = inode(source, destination)?;
        let processes = self.0.lock().clone();
        processes.into_iter().find(|(_, pid)| owns_socket(*pid, inode)).map(|(host, _)| host)
    }
}

/// Returns the inode of a socket, or `None` if no process has it open. Uses netlink because reading
/// `/proc/net/tcp` takes 5 ms.
fn inode(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    let request: [&[u8]; 13] = [
        // `nlmsghdr`: length, type, NLM_F_REQUEST, and zero for the sequence number and sender.
        &72_u32.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &1_u16.to_ne_bytes(),
        &[0; 8],
        // `inet_diag_req_v2`: IPv4, TCP, no extensions, any state.
        &[2, 6, 0, 0],
        &[0xff; 4],
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &local.ip().octets(),
        &[0; 12],
        &remote.ip().octets(),
        // The rest of the address, any interface, no cookie.
        &[0; 16],
        &[0xff; 8],
    ];
    let protocol = Some(NETLINK_SOCK_DIAG.into());
    let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, protocol).ok()?;
    kernel.send(&request.concat()).ok()?;
    // The response is `nlmsghdr` followed by `inet_diag_msg`, whose last field is the inode. An
    // error response has a different message type.
    let mut response = [0_u8; 88];
    kernel.read_exact(&mut response).ok()?;
    let inode = u32::from_ne_bytes(*response.last_chunk()?);
    (response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes() && inode != 0).then_some(inode)
}

fn owns_socket(pid: u32, inode: u32) -> bool {
    let wanted = format!("socket:[{inode}]");
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files
        .filter_map(|file| std::fs::read_link(file.path()).ok())
        .any(|target| target == Path::new(&wanted))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn source_host_is_the_owner_of_the_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let source = stream.local_addr().unwrap();
        let destination = stream.peer_addr().unwrap();
        let processes = HostProcesses::default();
        assert_eq!(processes.source_host(source, destination), None);
        processes.register("broker-1", std::process::id());
        assert_eq!(processes.source_host(source, destination).as_deref(), Some("broker-1"));
        drop(stream);
        assert_eq!(processes.source_host(source, destination), None);
    }
}
