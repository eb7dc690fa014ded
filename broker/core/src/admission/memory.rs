//! Memory budgets for buffered requests and responses.
//!
//! Requests that exceed the budget are rejected. Small requests have a separate reserve, so that
//! heartbeats and acknowledgements still pass while large sends wait for a leader.
//!
//! A client that does not read its responses gets no further responses, so it cannot exhaust the
//! shared budget. Because a client could evade that limit by changing its ID, each tenant (a user,
//! or else a source IP) is also limited: it may use no more than it leaves free for other tenants,
//! and its connections share that amount.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_proto::ClientKey;
pub use raftmq_transport::RequestPermit;
use raftmq_transport::{BytesByOwner, MemoryUsage, RequestBudget, Requester, StreamBudget, UserId};
use tokio::sync::Semaphore;

use super::limits::MemoryLimits;
use super::state::StateBudget;
use crate::error::{Limit, RequestError};

/// The request budget of one connection.
const CONNECTION_REQUEST_BYTES_MAX: usize = 64 << 20;
/// The memory overhead of a message that is being stored, in addition to its encoded size.
pub const MESSAGE_OVERHEAD_BYTES: usize = 1 << 10;
/// The decoded size up to which a request is not charged, because the fixed cost of any request is
/// higher.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;
/// The size up to which a response is not charged: its request costs more, and a connection has few
/// requests in flight.
const SMALL_RESPONSE_BYTES: usize = 1 << 10;

/// The interval at which a blocked response polls for capacity.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The request and response memory budgets of a node.
#[derive(Debug)]
pub struct MemoryBudget {
    /// The sizes of this and the node's other budgets.
    pub limits: MemoryLimits,
    /// The budget for open gRPC streams.
    pub streams: Arc<StreamBudget>,
    /// One permit for each byte of remoting sends that may still be held at a rate limit.
    pub held_send_bytes: Arc<Semaphore>,
    /// One permit for each further queue whose remoting consumer may be tracked.
    pub tracked_queues: Arc<Semaphore>,
    /// The budgets for the replicated state, which apply while this node is the leader.
    pub(crate) state: StateBudget,
    /// The budget for requests that are being received, queued or handled.
    pub requests: Arc<RequestBudget>,
    responses: Mutex<ResponseUsage>,
    /// The budget for the first chunks of forwarded responses that wait for capacity.
    waiting: Arc<RequestBudget>,
    /// The account of [`Self::working_permit`].
    working: Arc<RequestBudget>,
}

/// The bytes currently charged for responses.
#[derive(Debug, Default)]
struct ResponseUsage {
    /// The usage per encoded [`ClientKey`].
    by_client: BytesByOwner<String>,
    all: MemoryUsage,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::new(MemoryLimits::default())
    }
}

impl MemoryBudget {
    /// Creates empty budgets of the sizes in `limits`.
    pub fn new(limits: MemoryLimits) -> Self {
        let MemoryLimits { request_bytes, small_request_bytes, waiting_response_bytes, .. } =
            limits;
        let connection_bytes = CONNECTION_REQUEST_BYTES_MAX;
        Self {
            limits,
            streams: StreamBudget::new(limits.stream_bytes),
            held_send_bytes: Arc::new(Semaphore::new(limits.held_send_bytes)),
            tracked_queues: Arc::new(Semaphore::new(limits.tracked_queues)),
            state: StateBudget::new(&limits),
            requests: RequestBudget::new(request_bytes, connection_bytes, small_request_bytes),
            responses: Mutex::default(),
            working: RequestBudget::new(0, 0, 0),
            waiting: RequestBudget::new(waiting_response_bytes, waiting_response_bytes, 0),
        }
    }

    /// Returns the sum of the highest values of [`Self::request_bytes`], [`Self::response_bytes`]
    /// and the working memory since the previous call.
    pub fn take_peak_bytes(&self) -> usize {
        self.requests.take_peak_bytes()
            + self.working.take_peak_bytes()
            + self.responses.lock().all.take_peak_bytes()
    }

    /// Returns the bytes that requests in progress count against the budget, across all clients.
    pub fn request_bytes(&self) -> usize {
        self.requests.bytes()
    }

    /// Returns the bytes that the replicated state counts against its budget, or 0 on a follower.
    pub fn state_bytes(&self) -> usize {
        self.state.bytes()
    }

    /// Returns the bytes that unsent responses count against the budget, across all clients.
    pub fn response_bytes(&self) -> usize {
        self.responses.lock().by_client.bytes
    }

    /// Records `bytes` of working memory, such as a decoder's window or a temporary copy of a
    /// response, until the permit is dropped. The number of threads bounds this memory. It counts
    /// against no budget, because one decoder could exceed a small budget and so stop all clients.
    pub fn working_permit(&self, bytes: usize) -> RequestPermit {
        let permit = self.working.begin(None);
        permit.add(bytes);
        permit
    }

    /// Starts accounting for a request of `requester`.
    pub fn request_permit(&self, requester: impl Into<Requester>) -> RequestPermit {
        self.requests.begin(requester)
    }

    /// Charges the extra `bytes` that a request of `requester` occupies after decoding, until the
    /// returned permit is dropped. Returns `None` if they are too few to charge.
    ///
    /// # Errors
    /// Returns [`Limit::RequestBytes`] if the budget is exhausted.
    pub fn reserve_decoded(
        &self,
        requester: Requester,
        bytes: usize,
    ) -> Result<Option<RequestPermit>, RequestError> {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return Ok(None);
        }
        let permit = self.request_permit(requester);
        if permit.add(bytes) { Ok(Some(permit)) } else { Err(request_budget_exceeded()) }
    }

    /// Creates an empty permit for a response to the client at `address` (`host:port`).
    pub fn response_permit(
        self: &Arc<Self>,
        client_key: &str,
        address: &str,
    ) -> Arc<ResponsePermit> {
        // Internal requests of a node have no address.
        self.response_permit_on(address.parse().ok(), client_key)
    }

    /// Like [`Self::response_permit`], for a caller that has the client's socket address.
    pub fn response_permit_on(
        self: &Arc<Self>,
        connection: Option<SocketAddr>,
        client_key: &str,
    ) -> Arc<ResponsePermit> {
        let requester = requester(connection, client_key);
        let client_key = client_key.to_owned();
        let bytes = AtomicUsize::new(0);
        Arc::new(ResponsePermit { memory: self.clone(), client_key, requester, bytes })
    }
}

/// Returns the account of the client with the encoded `client_key` on `connection`.
pub(crate) fn requester(connection: Option<SocketAddr>, client_key: &str) -> Requester {
    Requester { connection, user: ClientKey::user_of(client_key).map(UserId::new) }
}

/// The memory charged for one response until it is fully sent. Dropping the permit releases it.
#[derive(Debug)]
pub struct ResponsePermit {
    memory: Arc<MemoryBudget>,
    client_key: String,
    requester: Requester,
    bytes: AtomicUsize,
}

impl ResponsePermit {
    /// Returns the account to which the response is charged.
    pub fn requester(&self) -> Requester {
        self.requester
    }

    /// Returns an empty permit for another client on the same connection.
    pub fn for_client(&self, client_key: &str) -> Arc<Self> {
        self.memory.response_permit_on(self.requester.connection, client_key)
    }

    /// Returns whether the unread responses of this client's tenant leave nothing even for a new connection.
    pub fn is_tenant_exhausted(&self) -> bool {
        let new_connection = self.requester.connection.map(|open| SocketAddr::new(open.ip(), 0));
        let neighbor = Requester { connection: new_connection, ..self.requester };
        !self.memory.responses.lock().all.is_fair(neighbor, self.memory.limits.response_bytes - 1)
    }

    /// Returns whether the budgets allow another response to this client.
    pub fn has_capacity(&self) -> bool {
        self.has_capacity_in(&self.memory.responses.lock())
    }

    fn has_capacity_in(&self, ResponseUsage { by_client, all }: &ResponseUsage) -> bool {
        let limits = &self.memory.limits;
        by_client.get(&self.client_key) < limits.client_response_bytes
            && all.is_fair(self.requester, limits.response_bytes - 1)
    }

    /// Waits until [`Self::has_capacity`] holds, then charges `bytes`.
    pub async fn reserve(&self, bytes: usize) {
        while !self.try_reserve(bytes) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for capacity and charges `bytes` for a response from the leader, of which the caller
    /// already holds `received_bytes`. Returns `false` immediately if the waiting budget does not
    /// allow it to hold them during the wait; the caller must then abandon the response.
    pub(crate) async fn reserve_forwarded(&self, bytes: usize, received_bytes: usize) -> bool {
        if self.try_reserve(bytes) {
            return true;
        }
        let waiting = self.memory.waiting.begin(self.requester);
        let may_wait = waiting.add(received_bytes);
        if may_wait {
            self.reserve(bytes).await;
        }
        may_wait
    }

    /// Waits for capacity and charges the complete response. Returns `None` if the response is too
    /// small to charge.
    pub async fn reserve_unless_small(self: Arc<Self>, bytes: usize) -> Option<Arc<Self>> {
        // If the request was forwarded, the permit still holds the charge for the leader's
        // response, which this response replaces.
        self.resize(0);
        if bytes <= SMALL_RESPONSE_BYTES {
            return None;
        }
        self.reserve(bytes).await;
        Some(self)
    }

    /// Charges `bytes` if [`Self::has_capacity`] holds, and returns whether it did.
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let mut usage = self.memory.responses.lock();
        let has_capacity = self.has_capacity_in(&usage);
        if has_capacity {
            self.charge(&mut usage, bytes);
        }
        has_capacity
    }

    /// Sets the charge to `bytes`, regardless of the limits.
    pub fn resize(&self, bytes: usize) {
        if bytes != self.bytes.load(Ordering::Relaxed) {
            self.charge(&mut self.memory.responses.lock(), bytes);
        }
    }

    /// Sets the charge to `bytes`, or to zero for a small response.
    pub fn resize_unless_small(&self, bytes: usize) {
        self.resize(if bytes <= SMALL_RESPONSE_BYTES { 0 } else { bytes });
    }

    fn charge(&self, usage: &mut ResponseUsage, bytes: usize) {
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        usage.by_client.update(&self.client_key, before, bytes);
        usage.all.update(self.requester, before, bytes);
    }

    /// Wraps `message` in a gRPC response that holds this permit until it is sent. See
    /// [`raftmq_transport::hold_until_sent`].
    pub fn into_response<T>(self: Arc<Self>, message: T) -> tonic::Response<T> {
        let mut response = tonic::Response::new(message);
        response.extensions_mut().insert(self);
        response
    }
}

impl Drop for ResponsePermit {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Estimates the bytes that `json` occupies after parsing, in addition to its text. A short value
/// takes many times the size of its text, and an object also allocates a tree node.
pub fn parsed_json_bytes(json: &[u8]) -> usize {
    let bytes = json.iter().map(|byte| match byte {
        b'{' => 256,
        b'[' => 64,
        b',' => 32,
        _ => 0,
    });
    bytes.sum()
}

/// Returns the error for a request that exceeds the request budget.
pub fn request_budget_exceeded() -> RequestError {
    RequestError::over_limit(Limit::RequestBytes)
}

/// Returns the error for a client that has exhausted its response budget.
pub fn response_budget_exceeded() -> RequestError {
    RequestError::over_limit(Limit::ResponseBytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_responses_do_not_starve_other_clients_on_the_same_ip() {
        let memory = Arc::new(MemoryBudget::default());
        let mut unread = Vec::new();
        // Each client accumulates unread 2 MiB responses until it runs out of capacity.
        for _ in 0..20 {
            for port in 1..13 {
                let permit =
                    memory.response_permit(&format!("lazy-{port}"), &format!("10.0.0.1:{port}"));
                if permit.has_capacity() {
                    permit.resize(2 << 20);
                    unread.push(permit);
                }
            }
        }
        assert!(unread.len() > 50, "{}", unread.len());
        assert!(memory.response_permit("neighbour", "10.0.0.1:99").has_capacity());
    }

    #[test]
    fn unread_responses_throttle_their_client_and_ip_first() {
        let memory = Arc::new(MemoryBudget::default());
        let exhaust = |client_id: &str, address: &str| {
            let permit = memory.response_permit(client_id, address);
            permit.resize(memory.limits.client_response_bytes);
            permit
        };
        let has_capacity = |client_id: &str, address: &str| {
            memory.response_permit(client_id, address).has_capacity()
        };
        let mut permits = vec![exhaust("a", "10.0.0.1:1")];
        assert!(!has_capacity("a", "10.0.0.2:1") && has_capacity("b", "10.0.0.1:1"));
        // Simulate a client that uses a new ID for each request.
        permits.extend(["b", "c", "d"].map(|client_id| exhaust(client_id, "10.0.0.1:2")));
        assert!(!has_capacity("e", "10.0.0.1:3") && has_capacity("e", "10.0.0.2:3"));
        permits.extend(["e", "f"].map(|client_id| exhaust(client_id, "10.0.0.2:3")));
        assert!(!has_capacity("g", "10.0.0.2:4") && has_capacity("g", "10.0.0.3:4"));
        permits.truncate(2);
        permits[0].resize(1);
        assert!(has_capacity("a", "10.0.0.1:1"));
        permits.clear();
        assert_eq!(memory.response_bytes(), 0);
        assert_eq!(memory.responses.lock().by_client.get(&"a".to_owned()), 0);
    }
}
