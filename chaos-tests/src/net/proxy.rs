//! TCP proxies on the loopback interface that apply the faults of a link to its traffic.
//!
//! Hosts advertise their addresses to each other, so all peers must share one proxy address per
//! port. The proxy identifies the source host by the process that opened the connection.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, TcpListener as StdTcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio::time::{sleep_until, timeout};

use super::link::{Line, Link, Links};
use super::resident::Residents;

/// The host name of all processes other than servers: the harness and its clients. It has links
/// like any other host.
pub const CLIENTS: &str = "clients";

/// The maximum size of one read from a connection.
const CHUNK_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of buffered chunks per direction before the sender sees backpressure.
const CHUNKS_MAX: usize = 128;
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

/// The simulated network of one run. Dropping it stops all forwarding.
pub struct Proxy {
    links: Arc<Links>,
    residents: Residents,
    handle: Handle,
    /// `None` only during `drop`.
    runtime: Option<Runtime>,
}

impl Proxy {
    /// Starts a fault-free network between `hosts` and [`CLIENTS`]. `seed` determines all random
    /// decisions.
    pub fn start(hosts: &[&str], seed: u64) -> anyhow::Result<Self> {
        let hosts = [hosts, &[CLIENTS]].concat();
        // Use a dedicated runtime, so that a busy test does not add network latency.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("net-proxy")
            .enable_all()
            .build()?;
        Ok(Self {
            links: Arc::new(Links::new(&hosts, seed)),
            residents: Residents::default(),
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Returns the links, for injecting faults and reading counters.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Returns the proxy for inbound connections to `host`.
    pub fn front(&self, host: &str) -> Front {
        Front {
            links: self.links.clone(),
            residents: self.residents.clone(),
            runtime: self.handle.clone(),
            host: host.to_owned(),
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Blocking is not allowed in async tests. The sockets close shortly afterwards.
            runtime.shutdown_background();
        }
    }
}

/// Forwards inbound connections to the ports of one host.
#[derive(Clone)]
pub struct Front {
    links: Arc<Links>,
    residents: Residents,
    runtime: Handle,
    host: String,
}

impl fmt::Debug for Front {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostProxy").field("host", &self.host).finish_non_exhaustive()
    }
}

impl Front {
    /// Registers `pid` as the host's process, replacing any previous one.
    pub fn moved_in(&self, pid: u32) {
        self.residents.note(&self.host, pid);
    }

    /// Starts forwarding a new port on `address` to `port` on the same address, and returns the new
    /// port.
    pub fn open(&self, address: Ipv4Addr, port: u16) -> anyhow::Result<u16> {
        let listener = StdTcpListener::bind((address, 0))?;
        listener.set_nonblocking(true)?;
        let public = listener.local_addr()?.port();
        let _inside = self.runtime.enter();
        let listener = TcpListener::from_std(listener)?;
        let (front, target) = (self.clone(), SocketAddr::from((address, port)));
        self.runtime.spawn(async move {
            loop {
                // An accept error affects only one connection, or means that too many files are
                // open.
                match listener.accept().await {
                    Ok((stream, _)) => drop(tokio::spawn(front.clone().serve(stream, target))),
                    Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        });
        Ok(public)
    }

    async fn serve(self, stream: TcpStream, target: SocketAddr) {
        // An error closes both connections, so there is nothing else to report.
        drop(self.carry(stream, target).await);
    }

    async fn carry(&self, mut stream: TcpStream, target: SocketAddr) -> anyhow::Result<()> {
        let (near, far) = (stream.peer_addr()?, stream.local_addr()?);
        let residents = self.residents.clone();
        let who = tokio::task::spawn_blocking(move || residents.who(near, far)).await?;
        let from = who.as_deref().unwrap_or(CLIENTS);
        if from == self.host {
            // A connection from a host to itself bypasses the links.
            let mut onward = TcpStream::connect(target).await?;
            tokio::io::copy_bidirectional(&mut stream, &mut onward).await?;
            return Ok(());
        }
        let there = self.links.line(&Link::new(from, &self.host))?;
        let back = self.links.line(&Link::new(&self.host, from))?;
        // A TCP handshake needs both directions.
        there.pass().await;
        back.pass().await;
        let state = stream.ready(Interest::READABLE | Interest::WRITABLE).await?;
        if state.is_read_closed() {
            // The client closed the connection while the handshake was blocked.
            return Ok(());
        }
        let onward = timeout(CONNECT_LIMIT, TcpStream::connect(target)).await??;
        stream.set_nodelay(true)?;
        onward.set_nodelay(true)?;
        let (near_read, near_write) = stream.into_split();
        let (far_read, far_write) = onward.into_split();
        tokio::try_join!(pump(&there, near_read, far_write), pump(&back, far_read, near_write))?;
        Ok(())
    }
}

/// Forwards one direction of a connection until EOF or an error.
async fn pump(line: &Line, reader: OwnedReadHalf, writer: OwnedWriteHalf) -> anyhow::Result<()> {
    let (queue, queued) = mpsc::channel(CHUNKS_MAX);
    tokio::try_join!(read(line, reader, queue), write(line, queued, writer))?;
    Ok(())
}

/// The time at which to forward some bytes, and the bytes.
type Chunk = (Instant, Vec<u8>);

async fn read(
    line: &Line,
    mut reader: OwnedReadHalf,
    queue: mpsc::Sender<Chunk>,
) -> anyhow::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    loop {
        let length = reader.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        let mut bytes = buffer[..length].to_vec();
        let leaves = line.judge(&mut bytes);
        if queue.send((leaves, bytes)).await.is_err() {
            // The writer has failed and returns the error.
            return Ok(());
        }
    }
}

async fn write(
    line: &Line,
    mut queued: mpsc::Receiver<Chunk>,
    mut writer: OwnedWriteHalf,
) -> anyhow::Result<()> {
    while let Some((leaves, bytes)) = queued.recv().await {
        // Most chunks are due immediately. Skip the timer for them, because it rounds up.
        if leaves > Instant::now() {
            sleep_until(leaves.into()).await;
        }
        line.pass().await;
        writer.write_all(&bytes).await?;
    }
    line.pass().await;
    Ok(writer.shutdown().await?)
}
