//! How many bytes of requests and answers a node holds.
//!
//! Requests beyond the limit are refused. Small ones have a reserve, so that heartbeats and
//! acknowledgements still pass while large sends wait for a leader. A client that does not read its
//! answers gets no more of them, before it can use up the memory of all others. Clients choose their ids, so one
//! address gets no more than it leaves to all others, either, and shares that among its connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_listener::ByOwner;
use raftmq_listener::HeldBytes;
pub(crate) use raftmq_listener::HeldRequest;
use raftmq_listener::Requests;

use crate::refusal::Limit;
use crate::refusal::Refusal;

/// Bytes of all requests that arrive, wait or are served.
const REQUEST_BYTES_MAX: usize = 256 << 20;
/// The same for one connection.
const CONNECTION_REQUEST_BYTES_MAX: usize = 64 << 20;
/// Beyond both limits, for small requests.
const SMALL_REQUEST_BYTES_MAX: usize = 64 << 20;
/// What a message that is to be stored takes beside its bytes.
pub(crate) const MESSAGE_BYTES: usize = 1 << 10;
/// What a decoded request may take without being counted: each call takes more.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;
/// Bytes of all answers that were not sent completely. Each may be up to 7 MiB larger.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// The same for one client.
const CLIENT_ANSWER_BYTES_MAX: usize = 32 << 20;
/// Bytes of answers that may stay unread in the connections to the leader, because their clients have no room. All calls
/// share these connections.
pub(super) const UNREAD_BYTES_MAX: usize = 32 << 20;
/// Answers of this size and less are not counted: their calls take more, and a connection has few at a time.
const SMALL_ANSWER_BYTES: usize = 1 << 10;

/// How often an answer that waits for room looks for it.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// What a node holds.
#[derive(Debug)]
pub(crate) struct Memory {
    requests: Arc<Requests>,
    answers: Mutex<Answers>,
    /// Relayed requests whose answers lie unread in the connections to the leader.
    unread: Arc<Requests>,
}

/// Bytes of answers.
#[derive(Debug, Default)]
struct Answers {
    /// By client id.
    by_client: ByOwner<String>,
    all: HeldBytes,
}

impl Default for Memory {
    fn default() -> Self {
        let requests =
            Requests::new(REQUEST_BYTES_MAX, CONNECTION_REQUEST_BYTES_MAX, SMALL_REQUEST_BYTES_MAX);
        let unread = Requests::new(UNREAD_BYTES_MAX, UNREAD_BYTES_MAX, 0);
        Self { requests, answers: Mutex::default(), unread }
    }
}

impl Memory {
    pub(crate) fn request_bytes(&self) -> usize {
        self.requests.bytes()
    }

    pub(crate) fn answer_bytes(&self) -> usize {
        self.answers.lock().by_client.bytes
    }

    /// A request that arrives over `connection`.
    pub(crate) fn request(&self, connection: Option<SocketAddr>) -> HeldRequest {
        self.requests.begin(connection)
    }

    /// Counts what a request of the client at `address` takes beside its bytes, while the result is held.
    ///
    /// # Errors
    /// There is no room for that.
    pub(crate) fn hold_decoded(
        &self,
        address: &str,
        bytes: usize,
    ) -> Result<Option<HeldRequest>, Refusal> {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return Ok(None);
        }
        let held = self.request(address.parse().ok());
        if held.add(bytes) { Ok(Some(held)) } else { Err(too_many_bytes()) }
    }

    /// An answer that will be made, to a client at `address`, `host:port`.
    pub(crate) fn answer(self: &Arc<Self>, client_id: &str, address: &str) -> Arc<HeldAnswer> {
        // Nodes that ask for themselves have none.
        let connection = address.parse().ok();
        let (client_id, bytes) = (client_id.to_owned(), AtomicUsize::new(0));
        Arc::new(HeldAnswer { memory: self.clone(), client_id, connection, bytes })
    }
}

/// An answer that was not sent completely.
#[derive(Debug)]
pub(crate) struct HeldAnswer {
    memory: Arc<Memory>,
    client_id: String,
    connection: Option<SocketAddr>,
    bytes: AtomicUsize,
}

impl HeldAnswer {
    /// Whether the client may be given another answer.
    pub(crate) fn has_room(&self) -> bool {
        self.has_room_among(&self.memory.answers.lock())
    }

    fn has_room_among(&self, Answers { by_client, all }: &Answers) -> bool {
        by_client.of(&self.client_id) < CLIENT_ANSWER_BYTES_MAX
            && all.is_fair(self.connection, ANSWER_BYTES_MAX - 1)
    }

    /// Waits until [`Self::has_room`], and counts this many bytes from then on.
    pub(crate) async fn until_held(&self, bytes: usize) {
        while !self.try_hold(bytes) {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// The same for the first part of an answer from the leader. Meanwhile as many bytes of the rest stay unread in the
    /// connection. Returns `false` at once if these would be too many: then the answer has to be given up.
    pub(crate) async fn until_relayed_held(&self, bytes: usize) -> bool {
        if self.try_hold(bytes) {
            return true;
        }
        let unread = self.memory.unread.begin(self.connection);
        let may_wait = unread.add(bytes);
        if may_wait {
            self.until_held(bytes).await;
        }
        may_wait
    }

    /// Waits until there is room for the whole answer, and counts it from then on. `None`: it is small.
    pub(crate) async fn counting(self: Arc<Self>, bytes: usize) -> Option<Arc<Self>> {
        // What another node said, of which the answer was made.
        self.hold(0);
        if bytes <= SMALL_ANSWER_BYTES {
            return None;
        }
        self.until_held(bytes).await;
        Some(self)
    }

    /// Counts this many bytes for the answer if [`Self::has_room`]. Returns whether it did.
    pub(crate) fn try_hold(&self, bytes: usize) -> bool {
        let mut answers = self.memory.answers.lock();
        let has_room = self.has_room_among(&answers);
        if has_room {
            self.count(&mut answers, bytes);
        }
        has_room
    }

    /// Counts this many bytes for the answer until it is dropped.
    pub(crate) fn hold(&self, bytes: usize) {
        if bytes != self.bytes.load(Ordering::Relaxed) {
            self.count(&mut self.memory.answers.lock(), bytes);
        }
    }

    /// The same, but a small answer is not counted.
    pub(crate) fn hold_unless_small(&self, bytes: usize) {
        self.hold(if bytes <= SMALL_ANSWER_BYTES { 0 } else { bytes });
    }

    fn count(&self, answers: &mut Answers, bytes: usize) {
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        answers.by_client.change(&self.client_id, before, bytes);
        answers.all.change(self.connection, before, bytes);
    }
}

impl HeldAnswer {
    /// The answer itself. It is counted until it is sent: see [`raftmq_listener::hold_until_sent`].
    pub(crate) fn with<T>(self: Arc<Self>, answer: T) -> tonic::Response<T> {
        let mut response = tonic::Response::new(answer);
        response.extensions_mut().insert(self);
        response
    }
}

impl Drop for HeldAnswer {
    fn drop(&mut self) {
        self.hold(0);
    }
}

/// Why a request is refused that finds no room.
pub(crate) fn too_many_bytes() -> Refusal {
    Refusal::over_limit(Limit::RequestBytes)
}

/// Why a client gets no answer that has no [`HeldAnswer::has_room`].
pub(crate) fn too_many_answers() -> Refusal {
    Refusal::over_limit(Limit::Answers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_answers_leave_room_for_a_neighbour_at_the_same_address() {
        let memory = Arc::new(Memory::default());
        let mut unread = Vec::new();
        // Each takes answers of 2 MiB as long as it gets some.
        for _ in 0..20 {
            for port in 1..13 {
                let answer = memory.answer(&format!("lazy-{port}"), &format!("10.0.0.1:{port}"));
                if answer.has_room() {
                    answer.hold(2 << 20);
                    unread.push(answer);
                }
            }
        }
        assert!(unread.len() > 50, "{}", unread.len());
        assert!(memory.answer("neighbour", "10.0.0.1:99").has_room());
    }

    #[test]
    fn unread_answers_cost_their_own_client_and_address_first() {
        let memory = Arc::new(Memory::default());
        let hold = |client_id: &str, address: &str| {
            let answer = memory.answer(client_id, address);
            answer.hold(CLIENT_ANSWER_BYTES_MAX);
            answer
        };
        let has_room =
            |client_id: &str, address: &str| memory.answer(client_id, address).has_room();
        let mut held = vec![hold("a", "10.0.0.1:1")];
        assert!(!has_room("a", "10.0.0.2:1") && has_room("b", "10.0.0.1:1"));
        // A client that calls itself something else each time.
        held.extend(["b", "c", "d"].map(|client_id| hold(client_id, "10.0.0.1:2")));
        assert!(!has_room("e", "10.0.0.1:3") && has_room("e", "10.0.0.2:3"));
        held.extend(["e", "f"].map(|client_id| hold(client_id, "10.0.0.2:3")));
        assert!(!has_room("g", "10.0.0.2:4") && has_room("g", "10.0.0.3:4"));
        held.truncate(2);
        held[0].hold(1);
        assert!(has_room("a", "10.0.0.1:1"));
        held.clear();
        assert_eq!(memory.answer_bytes(), 0);
        assert_eq!(memory.answers.lock().by_client.of(&"a".to_owned()), 0);
    }
}
