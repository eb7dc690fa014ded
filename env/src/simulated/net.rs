//! The simulated network: byte streams between processes that can be delayed, stalled and reset.
//!
//! RaftMQ's real gRPC stack and framed protocol run on these streams. Like TCP, a stream never
//! loses or reorders bytes. Packet loss appears as a delay, and the death of a process as a reset.
//! A cut link stalls the stream until the link is restored or the caller times out, and a host
//! without power does not respond at all.
//!
//! All simulated processes share one runtime. Code that runs *inside* a process sees it as the
//! current process, and is not polled while that process is paused or dead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use tonic::server::NamedService;
use tonic::transport::Uri;
use tonic::transport::server::Connected;
pub use tonic::transport::{Channel, Endpoint};
use tower::Service;
use xxhash_rust::xxh3::xxh3_64;

use super::process::{Descriptor, Handle, InProcess, Process};
use super::{draw, trace};

/// The maximum number of bytes in flight in one direction of a connection. The sender blocks beyond
/// it.
const WINDOW_BYTES: usize = 1 << 20;
/// The maximum size of one write. Its bytes arrive together, so a slow link would otherwise seem
/// dead while it transmits a large write.
const WRITE_BYTES_MAX: usize = 64 << 10;
/// The number of framed connections that may wait for the receiver to take them.
const FRAMED_BACKLOG: usize = 1024;
/// The interval at which a pending connection attempt is retried.
const SYN_INTERVAL: Duration = Duration::from_millis(100);

static NETWORK: Mutex<Network> = Mutex::new(Network {
    links: BTreeMap::new(),
    listeners: BTreeMap::new(),
    pipes: Vec::new(),
    powered_off: BTreeSet::new(),
});

struct Network {
    /// The links, keyed by sending and receiving node.
    links: BTreeMap<(u64, u64), Link>,
    /// The listeners, keyed by `host:port`.
    listeners: BTreeMap<String, (Process, mpsc::UnboundedSender<Stream>)>,
    pipes: Vec<Weak<Pipe>>,
    /// The nodes whose hosts have no power.
    powered_off: BTreeSet<u64>,
}

#[derive(Default)]
struct Link {
    cut: bool,
    /// The size above which a write stalls its stream, as in a path MTU black hole.
    packet_bytes_max: Option<usize>,
    quality: LinkQuality,
    /// The readers that wait for the link to be restored.
    waiting: Vec<Waker>,
}

/// The latency, loss rate and bandwidth of a link in one direction.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkQuality {
    /// The minimum and maximum one-way latency, in microseconds.
    pub delay_us: (u64, u64),
    /// The number of packets per thousand that are lost and retransmitted.
    pub lost_permille: u64,
    /// The transmission time per KiB, in microseconds.
    pub kib_us: u64,
}

impl LinkQuality {
    fn delay(self) -> Duration {
        let mut delay = draw().micros(self.delay_us.0, self.delay_us.1);
        while draw().permille(self.lost_permille) {
            delay = delay * 2 + Duration::from_millis(200);
        }
        delay
    }
}

/// Sets the quality of the link from node `from` to node `to`.
pub fn set_quality(from: u64, to: u64, quality: LinkQuality) {
    NETWORK.lock().links.entry((from, to)).or_default().quality = quality;
}

/// Cuts or restores the link from node `from` to node `to`.
pub fn set_cut(from: u64, to: u64, cut: bool) {
    let waiting = {
        let mut network = NETWORK.lock();
        let link = network.links.entry((from, to)).or_default();
        link.cut = cut;
        link.packet_bytes_max = None;
        if cut { Vec::new() } else { std::mem::take(&mut link.waiting) }
    };
    waiting.into_iter().for_each(Waker::wake);
}

/// Makes the link from node `from` to node `to` drop larger packets, until [`set_cut`] restores it.
pub fn set_packet_bytes_max(from: u64, to: u64, bytes: usize) {
    NETWORK.lock().links.entry((from, to)).or_default().packet_bytes_max = Some(bytes);
}

/// Powers a host off or on. Power it off before killing its process, so that peers receive no
/// connection reset.
pub fn set_power(node_id: u64, on: bool) {
    let mut network = NETWORK.lock();
    if on {
        network.powered_off.remove(&node_id);
    } else {
        network.powered_off.insert(node_id);
    }
}

/// Removes the listeners of a killed process, and resets its connections unless its host has no
/// power.
fn close_sockets(process: &Process) {
    let pipes: Vec<Arc<Pipe>> = {
        let mut network = NETWORK.lock();
        network.listeners.retain(|_, (owner, _)| !is_same_process(owner, process));
        if network.powered_off.contains(&process.node_id()) {
            return;
        }
        network.pipes.retain(|pipe| pipe.strong_count() > 0);
        network.pipes.iter().filter_map(Weak::upgrade).collect()
    };
    for pipe in pipes {
        if is_same_process(&pipe.from, process) || is_same_process(&pipe.to, process) {
            pipe.close(End::Reset);
        }
    }
}

fn is_same_process(one: &Process, other: &Process) -> bool {
    (one.node_id(), one.incarnation()) == (other.node_id(), other.incarnation())
}

/// One direction of a connection.
struct Pipe {
    from: Process,
    to: Process,
    flow: Mutex<Flow>,
}

struct Flow {
    /// The chunks in flight, each with its arrival time.
    chunks: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    last_arrival: Instant,
    end: Option<(Instant, End)>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Clone, Copy)]
enum End {
    Eof,
    Reset,
}

impl Pipe {
    fn new(from: &Process, to: &Process) -> Arc<Self> {
        let flow = Flow {
            chunks: VecDeque::new(),
            bytes: 0,
            last_arrival: Instant::now(),
            end: None,
            reader: None,
            writer: None,
        };
        let pipe = Arc::new(Self { from: from.clone(), to: to.clone(), flow: Mutex::new(flow) });
        NETWORK.lock().pipes.push(Arc::downgrade(&pipe));
        pipe
    }

    fn quality(&self) -> LinkQuality {
        let network = NETWORK.lock();
        let link = network.links.get(&(self.from.node_id(), self.to.node_id()));
        link.map(|link| link.quality).unwrap_or_default()
    }

    /// Returns whether the link drops the next chunk. If so, registers the reader to be woken when
    /// the link is restored.
    fn is_cut(&self, context: &Context<'_>) -> bool {
        let bytes = self.flow.lock().chunks.front().map_or(0, |(_, chunk)| chunk.len());
        let mut network = NETWORK.lock();
        let link = network.links.entry((self.from.node_id(), self.to.node_id())).or_default();
        let is_cut = link.cut || link.packet_bytes_max.is_some_and(|max| bytes > max);
        if is_cut {
            link.waiting.push(context.waker().clone());
        }
        is_cut
    }

    fn close(&self, end: End) {
        let delay = self.quality().delay();
        let wakers = {
            let mut flow = self.flow.lock();
            if flow.end.is_none() {
                let at = flow.last_arrival.max(Instant::now() + delay);
                flow.end = Some((at, end));
            }
            [flow.reader.take(), flow.writer.take()]
        };
        wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

/// One end of a simulated connection.
pub struct Stream {
    reads: Arc<Pipe>,
    writes: Arc<Pipe>,
    timer: Option<Pin<Box<Sleep>>>,
    _descriptor: Descriptor,
}

impl Stream {
    /// Connects the current process to `host:port`.
    pub async fn connect(address: impl AsRef<str>) -> io::Result<Self> {
        connect(Process::current(), address.as_ref()).await
    }

    fn new(reads: Arc<Pipe>, writes: Arc<Pipe>, descriptor: Descriptor) -> Self {
        Self { reads, writes, timer: None, _descriptor: descriptor }
    }

    /// Waits for the first byte, and returns it without consuming it.
    async fn peek(&mut self) -> io::Result<u8> {
        let byte = self.read_u8().await?;
        let mut flow = self.reads.flow.lock();
        flow.chunks.push_front((Instant::now(), Bytes::from(vec![byte])));
        flow.bytes += 1;
        Ok(byte)
    }
}

/// Connects the current process to `host:port`. A simulated socket has a fixed buffer.
pub async fn connect_stream(address: String, _unsent_bytes_max: Option<u32>) -> io::Result<Stream> {
    Stream::connect(address).await
}

/// Returns no address, because simulated hosts have only names.
pub async fn resolve(_address: &str) -> Vec<std::net::SocketAddr> {
    Vec::new()
}

/// Like [`resolve`], without waiting.
pub fn remember(_address: &str) -> Option<std::net::SocketAddr> {
    None
}

async fn connect(from: Process, address: &str) -> io::Result<Stream> {
    let to = parse_node_id(address)?;
    from.close_sockets_on_kill(close_sockets);
    loop {
        let (cut, quality, powered_off) = {
            let network = NETWORK.lock();
            let link = |ends: (u64, u64)| network.links.get(&ends);
            let cut = |ends: (u64, u64)| link(ends).is_some_and(|link| link.cut);
            (
                cut((from.node_id(), to)) || cut((to, from.node_id())),
                link((from.node_id(), to)).map(|link| link.quality).unwrap_or_default(),
                network.powered_off.contains(&to),
            )
        };
        if cut || powered_off {
            tokio::time::sleep(SYN_INTERVAL).await;
            continue;
        }
        tokio::time::sleep(quality.delay() * 2).await;
        let listener = NETWORK.lock().listeners.get(address).cloned();
        let Some((process, accept_queue)) = listener else {
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        let local = from.descriptor()?;
        let Ok(remote) = process.descriptor() else {
            // The server has no free descriptor, so the connection waits in the backlog.
            tokio::time::sleep(SYN_INTERVAL).await;
            continue;
        };
        let outbound = Pipe::new(&from, &process);
        let inbound = Pipe::new(&process, &from);
        let local = Stream::new(inbound.clone(), outbound.clone(), local);
        accept_queue
            .send(Stream::new(outbound, inbound, remote))
            .map_err(|_| io::Error::from(io::ErrorKind::ConnectionRefused))?;
        return Ok(local);
    }
}

/// The number of times that each host was renamed.
static RENAMES: Mutex<BTreeMap<u64, u32>> = Mutex::new(BTreeMap::new());

/// Returns the current name of a host, which is `node-<id>` until it is renamed.
pub fn host_name(node_id: u64) -> String {
    match RENAMES.lock().get(&node_id) {
        Some(count) => format!("node-{node_id}.{count}.test"),
        None => format!("node-{node_id}"),
    }
}

/// Gives a host a new name. Its previous name no longer resolves.
pub fn rename(node_id: u64) {
    *RENAMES.lock().entry(node_id).or_default() += 1;
}

/// Returns the ID of the node whose [`host_name`] is in `address`.
fn parse_node_id(address: &str) -> io::Result<u64> {
    let host = address.split(':').next().unwrap_or(address);
    let number = host.strip_prefix("node-").and_then(|rest| rest.split('.').next()?.parse().ok());
    let number = number.filter(|number| host_name(*number) == host);
    number.ok_or_else(|| io::Error::other(format!("{address} is not a simulated host")))
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let reads = self.reads.clone();
        if !reads.to.may_run(context) || reads.is_cut(context) {
            return Poll::Pending;
        }
        loop {
            let at = {
                let mut flow = reads.flow.lock();
                let now = Instant::now();
                if let Some((at, chunk)) = flow.chunks.front_mut() {
                    if *at <= now {
                        let count = chunk.len().min(buffer.remaining());
                        buffer.put_slice(&chunk[..count]);
                        chunk.advance(count);
                        let empty = chunk.is_empty();
                        flow.bytes -= count;
                        if empty {
                            flow.chunks.pop_front();
                        }
                        if let Some(writer) = flow.writer.take() {
                            writer.wake();
                        }
                        return Poll::Ready(Ok(()));
                    }
                    Some(*at)
                } else {
                    let end = flow.end;
                    match end {
                        Some((at, end)) if at <= now => {
                            return Poll::Ready(match end {
                                End::Eof => Ok(()),
                                End::Reset => Err(io::ErrorKind::ConnectionReset.into()),
                            });
                        }
                        Some((at, _)) => Some(at),
                        None => {
                            flow.reader = Some(context.waker().clone());
                            None
                        }
                    }
                }
            };
            let Some(at) = at else { return Poll::Pending };
            let timer = self.timer.insert(Box::pin(tokio::time::sleep_until(at)));
            if timer.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let pipe = &self.writes;
        if !pipe.from.may_run(context) {
            return Poll::Pending;
        }
        let bytes = &bytes[..bytes.len().min(WRITE_BYTES_MAX)];
        let delay = pipe.quality().delay();
        let mut flow = pipe.flow.lock();
        let now = Instant::now();
        if flow.end.is_some_and(|(at, _)| at <= now) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if flow.bytes >= WINDOW_BYTES {
            flow.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        trace::record(format_args!(
            "{:?} to {:?}: {} bytes {:x}",
            pipe.from,
            pipe.to,
            bytes.len(),
            xxh3_64(bytes)
        ));
        let transfer = Duration::from_micros(pipe.quality().kib_us * bytes.len() as u64 / 1024);
        flow.last_arrival = flow.last_arrival.max(now + delay) + transfer;
        let chunk = (flow.last_arrival, Bytes::copy_from_slice(bytes));
        flow.chunks.push_back(chunk);
        flow.bytes += bytes.len();
        let reader = flow.reader.take();
        drop(flow);
        if let Some(reader) = reader {
            reader.wake();
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writes.close(End::Eof);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // The connections of a dead process were already reset, or must stay silent because its
        // host lost power.
        if !self.writes.from.is_dead() {
            self.writes.close(End::Eof);
            self.reads.close(End::Reset);
        }
    }
}

impl Connected for Stream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

/// A simulated listening socket.
pub struct Listener(mpsc::UnboundedReceiver<Stream>);

impl Listener {
    /// Listens on `host:port` in the current process.
    ///
    /// # Errors
    /// Never fails. The signature matches the production implementation.
    pub fn bind(address: &str) -> io::Result<Self> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let process = Process::current();
        process.close_sockets_on_kill(close_sockets);
        NETWORK.lock().listeners.insert(address.to_owned(), (process, sender));
        Ok(Self(receiver))
    }
}

pub type Accepted = Stream;

/// Returns the gRPC connections and the framed connections that `listener` accepts. The latter
/// arrive only while the former are polled. Simulated ports have no connection limit.
///
/// # Errors
/// Never fails. The signature matches the production implementation.
pub fn incoming(
    listener: Listener,
    _connections_max: usize,
) -> io::Result<(impl futures::Stream<Item = io::Result<Stream>> + Send, mpsc::Receiver<Stream>)> {
    let (sender, framed) = mpsc::channel(FRAMED_BACKLOG);
    let grpc = tokio_stream::wrappers::UnboundedReceiverStream::new(listener.0)
        .map(move |stream| route(stream, sender.clone()))
        .buffer_unordered(usize::MAX)
        .filter_map(|stream| std::future::ready(stream.map(Ok)));
    Ok((grpc.boxed(), framed))
}

/// Sends `stream` to `framed` if it uses the framed protocol, and returns it if it uses gRPC.
async fn route(mut stream: Stream, framed: mpsc::Sender<Stream>) -> Option<Stream> {
    if stream.peek().await.ok()? != raftmq_transport::FRAMED_FIRST_BYTE {
        return Some(stream);
    }
    // The connection is closed if the server accepts no framed connections.
    let _ = framed.send(stream).await;
    None
}

/// Does nothing, because the simulation has only one runtime.
pub fn move_to_current_runtime(_: &mut Accepted) -> io::Result<()> {
    Ok(())
}

/// Returns a function that does nothing, because simulated ports never evict connections.
pub fn protector(_: &Accepted) -> impl FnOnce() + Send + use<> {
    || ()
}

/// Returns `None`, because simulated nodes have no certificates.
pub fn earliest_certificate_expiry() -> Option<(std::path::PathBuf, u64)> {
    None
}

/// Does nothing, because simulated ports never evict connections.
pub fn protect_connection<T>(_: &tonic::Request<T>) {}

/// Returns a gRPC channel of the current process that connects on first use.
pub fn connect_lazy(endpoint: &Endpoint) -> Channel {
    let endpoint = endpoint.clone().executor(Handle::current());
    endpoint.connect_with_connector_lazy(Connector(Process::current()))
}

/// Runs a client connection's tasks inside the client's process, because they poll request bodies,
/// which runs that process's code.
impl hyper::rt::Executor<Pin<Box<dyn Future<Output = ()> + Send>>> for Handle {
    fn execute(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.spawn(task);
    }
}

/// Returns the same channel as `connect_lazy`. The production version adds checksums, but the
/// simulated network never corrupts data.
pub use self::connect_lazy as connect_checked;
/// Returns the same channel as `connect_lazy`, because the simulation has no certificates.
pub use self::connect_lazy as connect_name_server;

struct Connector(Process);

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let from = self.0.clone();
        Box::pin(async move {
            let address = uri.authority().map_or_else(String::new, ToString::to_string);
            connect(from, &address).await.map(TokioIo::new)
        })
    }
}

/// Wraps `service` so that it handles requests inside the current process.
pub fn bind_service_to_node<S>(service: S) -> NodeService<S> {
    NodeService { handle: Handle::current(), service }
}

/// A service that handles its requests inside a simulated process.
#[derive(Clone)]
pub struct NodeService<S> {
    handle: Handle,
    service: S,
}

impl<S: NamedService> NamedService for NodeService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, R, B> Service<R> for NodeService<S>
where
    S: Service<R, Response = http::Response<B>, Error = Infallible>,
    S::Future: Send + 'static,
    B: http_body::Body + Send + 'static,
    B::Data: Send,
    B::Error: Send,
{
    type Response = http::Response<NodeBody<B>>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let handle = self.handle.clone();
        let response = InProcess::new(handle.clone(), false, self.service.call(request));
        Box::pin(async move {
            let response = response.await?;
            Ok(response.map(|body| NodeBody { handle, state: BodyState::Idle(Box::pin(body)) }))
        })
    }
}

/// A response body that is polled inside the server's simulated process, because producing a frame
/// may run the server's code.
pub struct NodeBody<B: http_body::Body> {
    handle: Handle,
    state: BodyState<B>,
}

enum BodyState<B: http_body::Body> {
    Idle(Pin<Box<B>>),
    Polling(BoxFuture<'static, (Pin<Box<B>>, NextFrame<B>)>),
    Done,
}

type NextFrame<B> =
    Option<Result<http_body::Frame<<B as http_body::Body>::Data>, <B as http_body::Body>::Error>>;

impl<B> http_body::Body for NodeBody<B>
where
    B: http_body::Body + Send + 'static,
    B::Data: Send,
    B::Error: Send,
{
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<B::Data>, B::Error>>> {
        let mut work = match std::mem::replace(&mut self.state, BodyState::Done) {
            BodyState::Done => return Poll::Ready(None),
            BodyState::Polling(work) => work,
            BodyState::Idle(mut body) => {
                let work = async move {
                    let next = std::future::poll_fn(|context| body.as_mut().poll_frame(context));
                    let next = next.await;
                    (body, next)
                };
                Box::pin(InProcess::new(self.handle.clone(), false, work))
            }
        };
        match work.as_mut().poll(context) {
            Poll::Pending => {
                self.state = BodyState::Polling(work);
                Poll::Pending
            }
            Poll::Ready((body, next)) => {
                self.state = BodyState::Idle(body);
                Poll::Ready(next)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.state, BodyState::Idle(body) if body.is_end_stream())
    }
}
