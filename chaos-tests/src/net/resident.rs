//! Who is at the other end of a connection, where all hosts connect from one address: told by the process
//! that holds the socket.
//!
//! The kernel names the socket of a pair of addresses (`man sock_diag`), and `/proc/<pid>/fd` who holds it. Neither
//! needs root for processes of the same user.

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

/// The process of each host, by name. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Residents(Arc<Mutex<HashMap<String, u32>>>);

impl Residents {
    /// From now on this process is the host.
    pub fn note(&self, host: &str, pid: u32) {
        self.0.lock().insert(host.to_owned(), pid);
    }

    /// The host whose process has connected from `near` to `far`. None: it is nobody's, so a client's.
    /// Reads files; not for a thread that others wait for.
    pub(super) fn who(&self, near: SocketAddr, far: SocketAddr) -> Option<String> {
        let (SocketAddr::V4(near), SocketAddr::V4(far)) = (near, far) else { return None };
        let inode = inode(near, far)?;
        let residents = self.0.lock().clone();
        residents.into_iter().find(|(_, pid)| holds(*pid, inode)).map(|(host, _)| host)
    }
}

/// The inode of a socket; one that nobody holds has none. Not from `/proc/net/tcp`, which takes 5 ms to read.
fn inode(local: SocketAddrV4, remote: SocketAddrV4) -> Option<u32> {
    let request: [&[u8]; 13] = [
        // `nlmsghdr`: length, type, NLM_F_REQUEST, no sequence number and sender.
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
    // `nlmsghdr`, and `inet_diag_msg`, which ends with the inode. An error has another type.
    let mut answer = [0_u8; 88];
    kernel.read_exact(&mut answer).ok()?;
    let inode = u32::from_ne_bytes(*answer.last_chunk()?);
    (answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes() && inode != 0).then_some(inode)
}

fn holds(pid: u32, inode: u32) -> bool {
    let wanted = format!("socket:[{inode}]");
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files.filter_map(|file| std::fs::read_link(file.path()).ok()).any(|it| it == Path::new(&wanted))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_is_told_by_who_holds_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (near, far) = (stream.local_addr().unwrap(), stream.peer_addr().unwrap());
        let residents = Residents::default();
        assert_eq!(residents.who(near, far), None);
        residents.note("broker-1", std::process::id());
        assert_eq!(residents.who(near, far).as_deref(), Some("broker-1"));
        drop(stream);
        assert_eq!(residents.who(near, far), None);
    }
}
