//! The memory budget for requests, which are counted from their first byte until their response is
//! ready.
//!
//! Requests that exceed the budget are rejected. A tenant, which is a user or else an IP address,
//! may use at most as many bytes as remain free, so that it cannot starve others by opening many
//! connections. The connections of a tenant share its allowance; see [`MemoryUsage::is_fair`].
//! Small requests have an additional reserve, so that heartbeats and acknowledgements still pass
//! while large sends wait for a leader.

use std::collections::HashMap;
use std::convert::Infallible;
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use foldhash::fast::RandomState;
use hyper::body::{Frame, SizeHint};
use hyper::{Request, Response};
use parking_lot::Mutex;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use crate::connection_slots::ConnectionInfo;
use crate::limits::TRANSFER_TIMEOUT;
use crate::quota::UserId;
use crate::streams::{StreamBudget, read_ahead};

/// The maximum size of a request that may use the reserve.
const SMALL_REQUEST_BYTES: usize = 16 << 10;

/// Byte counts per owner, and their total.
#[derive(Debug)]
pub struct BytesByOwner<K> {
    /// The total number of bytes of all owners.
    pub bytes: usize,
    per_owner: HashMap<K, usize, RandomState>,
}

impl<K> Default for BytesByOwner<K> {
    fn default() -> Self {
        Self { bytes: 0, per_owner: HashMap::default() }
    }
}

impl<K: Clone + Eq + Hash> BytesByOwner<K> {
    /// Returns the number of bytes that `owner` holds.
    pub fn get(&self, owner: &K) -> usize {
        self.per_owner.get(owner).copied().unwrap_or(0)
    }

    /// Records that an allocation of `owner` changed from `before` to `after` bytes.
    pub fn update(&mut self, owner: &K, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        if let Some(owner_bytes) = self.per_owner.get_mut(owner) {
            *owner_bytes = *owner_bytes + after - before;
            if *owner_bytes == 0 {
                self.per_owner.remove(owner);
            }
        } else if after > 0 {
            self.per_owner.insert(owner.clone(), after);
        }
    }
}

/// A server's memory budget for in-flight requests.
#[derive(Debug)]
pub struct RequestBudget {
    bytes_max: usize,
    connection_bytes_max: usize,
    reserve_bytes: usize,
    usage: Mutex<MemoryUsage>,
}

/// The connection and the user to which memory is charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Requester {
    /// The client's address, or `None` for a request of the server itself.
    pub connection: Option<SocketAddr>,
    /// The user, or `None` if the client has not authenticated.
    pub user: Option<UserId>,
}

/// Converts the connection of a client that has not authenticated.
impl From<Option<SocketAddr>> for Requester {
    fn from(connection: Option<SocketAddr>) -> Self {
        Self { connection, user: None }
    }
}

impl Requester {
    /// Returns the party with which the requester shares its allowance.
    pub fn tenant(&self) -> Tenant {
        let address = || Tenant::Address(self.connection.map(|address| address.ip()));
        self.user.map_or_else(address, Tenant::User)
    }
}

/// A party that gets a fair share of a server's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tenant {
    /// All clients of one user.
    User(UserId),
    /// The unauthenticated clients of one IP address, or the server itself.
    Address(Option<IpAddr>),
}

/// The memory that requests or responses use, per connection and per tenant.
#[derive(Debug, Default)]
pub struct MemoryUsage {
    by_connection: BytesByOwner<Requester>,
    by_tenant: BytesByOwner<Tenant>,
    peak_bytes: usize,
}

impl MemoryUsage {
    /// Records that an allocation of `requester` changed from `before` to `after` bytes.
    pub fn update(&mut self, requester: Requester, before: usize, after: usize) {
        self.by_connection.update(&requester, before, after);
        self.by_tenant.update(&requester.tenant(), before, after);
        self.peak_bytes = self.peak_bytes.max(self.by_tenant.bytes);
    }

    /// Returns the highest total in bytes since the previous call.
    pub fn take_peak_bytes(&mut self) -> usize {
        std::mem::replace(&mut self.peak_bytes, self.by_tenant.bytes)
    }

    /// Returns whether `requester` is within its fair share of `bytes_max`.
    ///
    /// A tenant may use at most as many bytes as remain free, so at most half of `bytes_max`.
    /// A connection may use at most `bytes_max * (free / bytes_max)²`, where `free` is what the
    /// other connections leave, with those of the same tenant counted twice. As memory fills up,
    /// large requests are thus rejected first, which leaves room for small ones.
    pub fn is_fair(&self, requester: Requester, bytes_max: usize) -> bool {
        let tenant_bytes = self.by_tenant.get(&requester.tenant());
        let (used, connection_bytes) =
            (self.by_tenant.bytes + tenant_bytes, self.by_connection.get(&requester));
        // Exclude the connection's own bytes, which `used` counts twice.
        let free = (bytes_max + 2 * connection_bytes).saturating_sub(used);
        used <= bytes_max && connection_bytes.saturating_mul(bytes_max) <= free.saturating_mul(free)
    }
}

impl RequestBudget {
    /// Creates a budget of `bytes_max` in total and `connection_bytes_max` per connection. Requests
    /// of up to 16 KiB may exceed both limits by `reserve_bytes`.
    pub fn new(bytes_max: usize, connection_bytes_max: usize, reserve_bytes: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, connection_bytes_max, reserve_bytes, usage: Mutex::default() })
    }

    /// Returns the total size in bytes of the requests that are being received, queued or handled.
    pub fn bytes(&self) -> usize {
        self.usage.lock().by_connection.bytes
    }

    /// Returns the highest value of [`Self::bytes`] since the previous call.
    pub fn take_peak_bytes(&self) -> usize {
        self.usage.lock().take_peak_bytes()
    }

    /// Starts accounting for a request of `requester`.
    pub fn begin(self: &Arc<Self>, requester: impl Into<Requester>) -> RequestPermit {
        RequestPermit {
            budget: self.clone(),
            requester: requester.into(),
            user: OnceLock::new(),
            bytes: AtomicUsize::new(0),
        }
    }
}

/// A request's share of the memory budget, held from its first byte until its response is ready.
#[derive(Debug)]
pub struct RequestPermit {
    budget: Arc<RequestBudget>,
    requester: Requester,
    /// The user that [`Self::charge_to`] has set, which replaces that of `requester`.
    user: OnceLock<UserId>,
    bytes: AtomicUsize,
}

impl RequestPermit {
    /// Returns the permit attached to `request`, or `None` if the request did not arrive over a
    /// connection.
    pub fn from_request<T>(request: &tonic::Request<T>) -> Option<Arc<Self>> {
        request.extensions().get::<Arc<Self>>().cloned()
    }

    /// Adds received bytes to the permit. Returns `false` if the server, the connection or its
    /// tenant is now over its limit; the bytes are counted in either case.
    pub fn add(&self, bytes: usize) -> bool {
        let RequestBudget { bytes_max, connection_bytes_max, reserve_bytes, usage } = &*self.budget;
        let mut usage = usage.lock();
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        usage.update(self.requester(), before, before + bytes);
        let reserve = if before + bytes > SMALL_REQUEST_BYTES { 0 } else { *reserve_bytes };
        usage.is_fair(self.requester(), bytes_max + reserve)
            && usage.by_connection.get(&self.requester()) <= connection_bytes_max + reserve
    }

    /// Releases the bytes counted so far, for example after a message of a stream has been handled.
    pub fn clear(&self) {
        let mut usage = self.budget.usage.lock();
        let before = self.bytes.swap(0, Ordering::Relaxed);
        usage.update(self.requester(), before, 0);
    }

    /// Charges the request to `user`, who has been authenticated since the request began.
    pub fn charge_to(&self, user: UserId) {
        if self.requester().user != Some(user) {
            let mut usage = self.budget.usage.lock();
            let bytes = self.bytes();
            usage.update(self.requester(), bytes, 0);
            self.user.get_or_init(|| user);
            usage.update(self.requester(), 0, bytes);
        }
    }

    fn requester(&self) -> Requester {
        Requester { user: self.user.get().copied().or(self.requester.user), ..self.requester }
    }

    /// Returns the bytes counted so far.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns an empty permit for the same budget and requester.
    pub(crate) fn sibling(&self) -> Self {
        self.budget.begin(self.requester())
    }

    fn is_empty(&self) -> bool {
        self.bytes() == 0
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if !self.is_empty() {
            self.clear();
        }
    }
}

/// The reason why a request was rejected while its body was being received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdmissionError {
    /// The server, the connection or its tenant exceeded its memory limit.
    TooManyBytes,
    /// The request did not arrive within [`TRANSFER_TIMEOUT`]. Contains the error message.
    Timeout(String),
}

/// A callback that creates the permit for a new request.
type BeginRequest = dyn Fn(Option<&ConnectionInfo>) -> RequestPermit + Send + Sync;

/// A gRPC middleware that charges each request to a memory budget from its first byte until its
/// response is ready. It adds the [`RequestPermit`] to the request's extensions.
#[derive(Clone)]
pub struct BudgetedService<S> {
    service: S,
    begin: Arc<BeginRequest>,
    reject: fn(AdmissionError) -> Status,
    /// The budget for open streams, and the bytes that each stream of this service counts.
    streams: Option<(Arc<StreamBudget>, usize)>,
}

impl<S> BudgetedService<S> {
    /// Wraps `service`. `begin` creates the permit for each request, and `reject` converts an
    /// [`AdmissionError`] into the server's gRPC status.
    pub fn new(
        service: S,
        begin: impl Fn(Option<&ConnectionInfo>) -> RequestPermit + Send + Sync + 'static,
        reject: fn(AdmissionError) -> Status,
    ) -> Self {
        Self { service, begin: Arc::new(begin), reject, streams: None }
    }

    /// Also charges `bytes` to `budget` for each stream until its response has been sent. A stream
    /// that exceeds the budget fails with `RESOURCE_EXHAUSTED`.
    pub fn with_stream_budget(self, budget: Arc<StreamBudget>, bytes: usize) -> Self {
        Self { streams: Some((budget, bytes)), ..self }
    }
}

impl<S: NamedService> NamedService for BudgetedService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for BudgetedService<S>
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
        // If a node forwarded the request, substitute the original client's address first, so that
        // limits, ACL policies and logs all see it.
        ConnectionInfo::apply_forwarded_address(&mut request);
        let connection = request.extensions().get::<ConnectionInfo>();
        let stream = self.streams.as_ref().zip(connection);
        let stream = stream.map(|((budget, bytes), connection)| {
            budget.open(connection, request.headers(), *bytes)
        });
        if matches!(stream, Some(None)) {
            // This response has no body, so a client cannot make it wait for flow control.
            let text = "the memory budget for open calls is exhausted; retry with backoff";
            return Box::pin(std::future::ready(Ok(Status::resource_exhausted(text).into_http())));
        }
        let permit = Arc::new((self.begin)(connection));
        // Only these two RPCs have a stream as their request. Only the first may be idle.
        let is_streaming = request.uri().path().ends_with("/Telemetry");
        let is_read_lazily =
            is_streaming || request.uri().path().ends_with("/ServerReflectionInfo");
        let reject = self.reject;
        let mut request = request.map(|body| {
            let body = if is_read_lazily { read_ahead(body, &permit) } else { body };
            let permit = permit.clone();
            Body::new(BudgetedBody { body, permit, reject, is_streaming, timer: None })
        });
        request.extensions_mut().insert(permit.clone());
        let response = self.service.call(request);
        Box::pin(async move {
            let response = response.await;
            drop(permit);
            match stream.flatten() {
                Some(stream) => response.map(|response| stream.hold_until_sent(response)),
                None => response,
            }
        })
    }
}

/// A request body that charges its bytes to a permit as they arrive, and enforces the transfer
/// timeout.
struct BudgetedBody {
    body: Body,
    permit: Arc<RequestPermit>,
    reject: fn(AdmissionError) -> Status,
    /// Whether the body is a stream of messages, between which the client may be idle indefinitely.
    is_streaming: bool,
    /// The timer that runs while a message is incomplete.
    timer: Option<Pin<Box<Sleep>>>,
}

impl hyper::body::Body for BudgetedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        match &frame {
            Poll::Ready(Some(Ok(frame))) => {
                if !self.permit.add(frame.data_ref().map_or(0, Bytes::len)) {
                    return Poll::Ready(Some(Err((self.reject)(AdmissionError::TooManyBytes))));
                }
            }
            Poll::Pending if self.is_streaming && self.permit.is_empty() => self.timer = None,
            Poll::Pending => {
                let reject = self.reject;
                let timer = self
                    .timer
                    .get_or_insert_with(|| Box::pin(tokio::time::sleep(TRANSFER_TIMEOUT)));
                let expired = timer.as_mut().poll(context);
                return expired.map(|()| {
                    let limit_s = TRANSFER_TIMEOUT.as_secs();
                    let text = format!("the request did not arrive within {limit_s} s");
                    Some(Err(reject(AdmissionError::Timeout(text))))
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
    fn small_requests_use_the_reserve_when_the_budget_is_full() {
        let budget = RequestBudget::new(4 * MIB, MIB, MIB);
        let large: Vec<_> = (0..2).map(|port| budget.begin(connection(port))).collect();
        assert!(large.iter().all(|request| request.add(MIB)));
        let other = budget.begin(connection(5));
        assert!(other.add(SMALL_REQUEST_BYTES));
        assert!(!other.add(1), "the request is too large for the reserve");
        drop((other, large));
        assert_eq!(budget.bytes(), 0);
        let usage = budget.usage.lock();
        assert!(usage.by_connection.per_owner.is_empty() && usage.by_tenant.per_owner.is_empty());
    }

    #[test]
    fn user_has_one_share_across_all_its_addresses() {
        let budget = RequestBudget::new(16 * MIB, 16 * MIB, 0);
        let begin = |user, host| {
            let connection = Some(SocketAddr::from(([10, 0, 0, host], 1)));
            budget.begin(Requester { connection, user: Some(UserId::new(user)) })
        };
        let mut greedy: Vec<_> = (0..16).map(|host| begin("greedy", host)).collect();
        greedy.retain(|permit| permit.add(MIB));
        assert!(greedy.len() <= 8, "{}", greedy.len());
        assert!(begin("other", 0).add(MIB));
    }

    #[test]
    fn one_address_with_many_connections_cannot_starve_others() {
        let budget = RequestBudget::new(4 * MIB, MIB, 0);
        let greedy: Vec<_> = (0..9).map(|port| budget.begin(connection(port))).collect();
        // Rejected requests are dropped, which releases their bytes.
        let admitted: Vec<_> = greedy.into_iter().filter(|request| request.add(MIB)).collect();
        assert_eq!(admitted.len(), 2);
        assert!(budget.begin(Some(SocketAddr::from(([127, 0, 0, 2], 1)))).add(MIB));
    }

    #[test]
    fn large_requests_do_not_starve_connections_of_the_same_address() {
        let budget = RequestBudget::new(256 * MIB, 64 * MIB, 0);
        let mut large: Vec<_> = (0..50).map(|port| budget.begin(connection(port))).collect();
        // Rejected requests are dropped, which releases their bytes.
        large.retain(|request| (0..64).all(|_| request.add(MIB / 16)));
        assert!(large.len() > 25, "{}", large.len());
        assert!(budget.begin(connection(99)).add(MIB / 16));
    }

    #[tokio::test]
    async fn only_streaming_requests_may_be_idle_indefinitely() {
        for is_streaming in [false, true] {
            let idle_stream = tokio_stream::pending::<Result<Frame<Bytes>, Status>>();
            let permit = Arc::new(RequestBudget::new(MIB, MIB, 0).begin(None));
            let body = Body::new(StreamBody::new(idle_stream));
            let mut budgeted = BudgetedBody {
                body,
                permit,
                reject: |_| Status::cancelled(""),
                is_streaming,
                timer: None,
            };
            let is_pending = poll_fn(|context| {
                let frame = hyper::body::Body::poll_frame(Pin::new(&mut budgeted), context);
                Poll::Ready(frame.is_pending())
            });
            assert!(is_pending.await);
            assert_eq!(budgeted.timer.is_none(), is_streaming);
        }
    }

    #[test]
    fn one_connection_cannot_exhaust_the_budget() {
        let budget = RequestBudget::new(4 * MIB, MIB, MIB);
        let greedy = budget.begin(connection(1));
        assert!(greedy.add(MIB));
        assert!(!budget.begin(connection(1)).add(SMALL_REQUEST_BYTES + 1));
        assert!(
            budget.begin(connection(1)).add(SMALL_REQUEST_BYTES),
            "small requests use the reserve"
        );
        assert!(budget.begin(connection(2)).add(SMALL_REQUEST_BYTES + 1));
    }
}
