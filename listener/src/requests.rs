//! The memory budget for requests, which are counted from their first byte until their response is
//! ready.
//!
//! Requests that exceed the budget are rejected. One IP address may use at most as much as it
//! leaves free, so that a client cannot starve others by opening many connections. The connections
//! of an address share its allowance; see [`HeldBytes::is_fair`]. Small requests have an additional
//! reserve, so that heartbeats and acknowledgements still pass while large sends wait for a leader.

use std::collections::HashMap;
use std::convert::Infallible;
use std::hash::Hash;
use std::net::IpAddr;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use hyper::Request;
use hyper::Response;
use hyper::body::Frame;
use hyper::body::SizeHint;
use parking_lot::Mutex;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use crate::places::Caller;

/// The time allowed for a request to arrive, or for the client to read a response chunk. It bounds
/// how long a slow client holds memory.
pub const ARRIVAL_MAX: Duration = Duration::from_secs(60);
/// The maximum size of a request that may use the reserve.
const SMALL_BYTES: usize = 16 << 10;

/// Byte counts per owner, and their total.
#[derive(Debug)]
pub struct ByOwner<K> {
    /// The total number of bytes of all owners.
    pub bytes: usize,
    of: HashMap<K, usize>,
}

impl<K> Default for ByOwner<K> {
    fn default() -> Self {
        Self { bytes: 0, of: HashMap::new() }
    }
}

impl<K: Clone + Eq + Hash> ByOwner<K> {
    /// Returns the number of bytes that `owner` holds.
    pub fn of(&self, owner: &K) -> usize {
        self.of.get(owner).copied().unwrap_or(0)
    }

    /// Records that an allocation of `owner` changed from `before` to `after` bytes.
    pub fn change(&mut self, owner: &K, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        let own = self.of(owner) + after - before;
        if own == 0 {
            self.of.remove(owner);
        } else {
            self.of.insert(owner.clone(), own);
        }
    }
}

/// A server's memory budget for in-flight requests.
#[derive(Debug)]
pub struct Requests {
    bytes_max: usize,
    connection_bytes_max: usize,
    reserve_bytes: usize,
    held: Mutex<HeldBytes>,
}

/// The memory that requests or responses use, per connection and per IP address. Bytes without a
/// connection are attributed to one shared owner.
#[derive(Debug, Default)]
pub struct HeldBytes {
    by_connection: ByOwner<Option<SocketAddr>>,
    by_address: ByOwner<Option<IpAddr>>,
}

impl HeldBytes {
    /// Records that an allocation of `connection` changed from `before` to `after` bytes.
    pub fn change(&mut self, connection: Option<SocketAddr>, before: usize, after: usize) {
        self.by_connection.change(&connection, before, after);
        self.by_address.change(&connection.map(|it| it.ip()), before, after);
    }

    /// Returns whether `connection` is within its fair share of `bytes_max`.
    ///
    /// A single IP address may use at most half of `bytes_max`. The more its other connections use,
    /// the less each connection may use, so large requests are rejected while capacity remains for
    /// small ones.
    pub fn is_fair(&self, connection: Option<SocketAddr>, bytes_max: usize) -> bool {
        let of_address = self.by_address.of(&connection.map(|it| it.ip()));
        let (used, own) = (self.by_address.bytes + of_address, self.by_connection.of(&connection));
        // Exclude the connection's own bytes, which `used` counts twice.
        let free = (bytes_max + 2 * own).saturating_sub(used);
        used <= bytes_max && own.saturating_mul(bytes_max) <= free.saturating_mul(free)
    }
}

impl Requests {
    /// Creates a budget of `bytes_max` in total and `connection_bytes_max` per connection. Requests
    /// of up to 16 KiB may exceed both limits by `reserve_bytes`.
    pub fn new(bytes_max: usize, connection_bytes_max: usize, reserve_bytes: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, connection_bytes_max, reserve_bytes, held: Mutex::default() })
    }

    /// Returns the total size in bytes of the requests that are being received, queued or handled.
    pub fn bytes(&self) -> usize {
        self.held.lock().by_connection.bytes
    }

    /// Starts accounting for a request that arrives on `connection`.
    pub fn begin(self: &Arc<Self>, connection: Option<SocketAddr>) -> HeldRequest {
        HeldRequest { requests: self.clone(), connection, bytes: AtomicUsize::new(0) }
    }
}

/// A request's share of the memory budget, held from its first byte until its response is ready.
#[derive(Debug)]
pub struct HeldRequest {
    requests: Arc<Requests>,
    connection: Option<SocketAddr>,
    bytes: AtomicUsize,
}

impl HeldRequest {
    /// Returns the permit attached to `request`, or `None` if the request did not arrive over a
    /// connection.
    pub fn of<T>(request: &tonic::Request<T>) -> Option<Arc<Self>> {
        request.extensions().get::<Arc<Self>>().cloned()
    }

    /// Adds received bytes to the permit. Returns `false` if the server, the connection or its IP
    /// address is now over its limit; the bytes are counted in either case.
    pub fn add(&self, bytes: usize) -> bool {
        let Requests { bytes_max, connection_bytes_max, reserve_bytes, held } = &*self.requests;
        let mut held = held.lock();
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        held.change(self.connection, before, before + bytes);
        let reserve = if before + bytes > SMALL_BYTES { 0 } else { *reserve_bytes };
        held.is_fair(self.connection, bytes_max + reserve)
            && held.by_connection.of(&self.connection) <= connection_bytes_max + reserve
    }

    /// Releases the bytes counted so far, for example after a message of a stream has been handled.
    pub fn clear(&self) {
        let mut held = self.requests.held.lock();
        let before = self.bytes.swap(0, Ordering::Relaxed);
        held.change(self.connection, before, 0);
    }

    fn is_empty(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) == 0
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The reason why a request was rejected while its body was being received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hindrance {
    /// The server, the connection or its IP address exceeded its memory limit.
    TooManyBytes,
    /// The request did not arrive within [`ARRIVAL_MAX`]. Contains the error message.
    TooSlow(String),
}

/// A callback that creates the permit for a new request.
type Begin = dyn Fn(Option<&Caller>) -> HeldRequest + Send + Sync;

/// A gRPC middleware that charges each request to a memory budget from its first byte until its
/// response is ready. It adds the [`HeldRequest`] to the request's extensions.
#[derive(Clone)]
pub struct Counted<S> {
    service: S,
    begin: Arc<Begin>,
    refuse: fn(Hindrance) -> Status,
}

impl<S> Counted<S> {
    /// Wraps `service`. `begin` creates the permit for each request, and `refuse` converts a
    /// [`Hindrance`] into the server's gRPC status.
    pub fn new(
        service: S,
        begin: impl Fn(Option<&Caller>) -> HeldRequest + Send + Sync + 'static,
        refuse: fn(Hindrance) -> Status,
    ) -> Self {
        Self { service, begin: Arc::new(begin), refuse }
    }
}

impl<S: NamedService> NamedService for Counted<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Counted<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // This comes first, so that limits, ACL policies and logs all see the same address.
        Caller::use_relayed_address(&mut request);
        let held = Arc::new((self.begin)(request.extensions().get::<Caller>()));
        // `Telemetry` is the only client-facing RPC whose request is a stream.
        let has_pauses = request.uri().path().ends_with("/Telemetry");
        let refuse = self.refuse;
        let mut request =
            request.map(|body| Body::new(Arriving::new(body, held.clone(), refuse, has_pauses)));
        request.extensions_mut().insert(held.clone());
        let answer = self.service.call(request);
        Box::pin(async move {
            let answer = answer.await;
            drop(held);
            answer
        })
    }
}

/// A request body that charges its bytes to a permit as they arrive, and enforces the transfer
/// timeout.
struct Arriving {
    body: Body,
    held: Arc<HeldRequest>,
    refuse: fn(Hindrance) -> Status,
    /// Whether the body is a stream of messages, between which the client may be idle indefinitely.
    has_pauses: bool,
    /// The timer that runs while a message is incomplete.
    limit: Option<Pin<Box<Sleep>>>,
}

impl Arriving {
    fn new(
        body: Body,
        held: Arc<HeldRequest>,
        refuse: fn(Hindrance) -> Status,
        has_pauses: bool,
    ) -> Self {
        Self { body, held, refuse, has_pauses, limit: None }
    }
}

impl hyper::body::Body for Arriving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        match &frame {
            Poll::Ready(Some(Ok(frame))) => {
                if !self.held.add(frame.data_ref().map_or(0, Bytes::len)) {
                    return Poll::Ready(Some(Err((self.refuse)(Hindrance::TooManyBytes))));
                }
            }
            Poll::Pending if self.has_pauses && self.held.is_empty() => self.limit = None,
            Poll::Pending => {
                let refuse = self.refuse;
                let limit =
                    self.limit.get_or_insert_with(|| Box::pin(tokio::time::sleep(ARRIVAL_MAX)));
                let ended = limit.as_mut().poll(context);
                return ended.map(|()| {
                    let limit_s = ARRIVAL_MAX.as_secs();
                    let text = format!("the request did not arrive within {limit_s} s");
                    Some(Err(refuse(Hindrance::TooSlow(text))))
                });
            }
            Poll::Ready(_) => (),
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body_util::StreamBody;

    use super::*;

    const MIB: usize = 1 << 20;

    fn connection(port: u16) -> Option<SocketAddr> {
        Some(SocketAddr::from(([127, 0, 0, 1], port)))
    }

    #[test]
    fn small_requests_pass_while_large_ones_fill_the_memory() {
        let requests = Requests::new(4 * MIB, MIB, MIB);
        let large: Vec<_> = (0..2).map(|port| requests.begin(connection(port))).collect();
        assert!(large.iter().all(|request| request.add(MIB)));
        let other = requests.begin(connection(5));
        assert!(other.add(SMALL_BYTES));
        assert!(!other.add(1), "the request is too large for the reserve");
        drop((other, large));
        assert_eq!(requests.bytes(), 0);
        let held = requests.held.lock();
        assert!(held.by_connection.of.is_empty() && held.by_address.of.is_empty());
    }

    #[test]
    fn an_address_with_many_connections_leaves_room_for_others() {
        let requests = Requests::new(4 * MIB, MIB, 0);
        let greedy: Vec<_> = (0..9).map(|port| requests.begin(connection(port))).collect();
        // Rejected requests are dropped, which releases their bytes.
        let held: Vec<_> = greedy.into_iter().filter(|request| request.add(MIB)).collect();
        assert_eq!(held.len(), 2);
        assert!(requests.begin(Some(SocketAddr::from(([127, 0, 0, 2], 1)))).add(MIB));
    }

    #[test]
    fn large_requests_leave_room_for_a_neighbour_at_the_same_address() {
        let requests = Requests::new(256 * MIB, 64 * MIB, 0);
        let mut large: Vec<_> = (0..50).map(|port| requests.begin(connection(port))).collect();
        // Rejected requests are dropped, which releases their bytes.
        large.retain(|request| (0..64).all(|_| request.add(MIB / 16)));
        assert!(large.len() > 25, "{}", large.len());
        assert!(requests.begin(connection(99)).add(MIB / 16));
    }

    #[tokio::test]
    async fn only_a_stream_may_be_silent_without_end() {
        for has_pauses in [false, true] {
            let nothing = tokio_stream::pending::<Result<Frame<Bytes>, Status>>();
            let held = Arc::new(Requests::new(MIB, MIB, 0).begin(None));
            let body = Body::new(StreamBody::new(nothing));
            let mut arriving = Arriving::new(body, held, |_| Status::cancelled(""), has_pauses);
            let is_pending = poll_fn(|context| {
                let frame = hyper::body::Body::poll_frame(Pin::new(&mut arriving), context);
                Poll::Ready(frame.is_pending())
            });
            assert!(is_pending.await);
            assert_eq!(arriving.limit.is_none(), has_pauses);
        }
    }

    #[test]
    fn one_connection_does_not_take_all() {
        let requests = Requests::new(4 * MIB, MIB, MIB);
        let greedy = requests.begin(connection(1));
        assert!(greedy.add(MIB));
        assert!(!requests.begin(connection(1)).add(SMALL_BYTES + 1));
        assert!(requests.begin(connection(1)).add(SMALL_BYTES), "small requests use the reserve");
        assert!(requests.begin(connection(2)).add(SMALL_BYTES + 1));
    }
}
