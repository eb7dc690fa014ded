//! Memory budget for responses that clients have not read yet. Responses are accounted like
//! requests, so a client that never reads cannot starve other clients.

use std::net::SocketAddr;
use std::sync::Arc;

use prost::Message;
use raftmq_listener::Caller;
use raftmq_listener::HeldRequest;
use raftmq_listener::Requests;
use raftmq_proto::limits::Refused;
use raftmq_proto::v2::Code;
use tonic::Request;
use tonic::Response;
use tonic::Status;

/// The total budget for small responses, in bytes. One IP address may use half of it.
const SMALL_ANSWERS_BYTES_MAX: usize = 32 << 20;
/// The budget for small responses per connection, in bytes.
const CONNECTION_BYTES_MAX: usize = 8 << 20;
/// The total budget for large responses, in bytes. It is separate so that large responses cannot
/// block small ones.
const LARGE_ANSWERS_BYTES_MAX: usize = 64 << 20;
/// The maximum size of a small response, enough for a route with a few hundred queues.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// The error message for an exhausted response budget.
pub(crate) const TOO_MANY: &str =
    "name server memory limit for unread responses reached; retry with backoff";

/// Limits the bytes of unread responses.
#[derive(Clone)]
pub(crate) struct Answers {
    small: Arc<Requests>,
    large: Arc<Requests>,
}

/// A reservation in the response budget, released on drop.
pub(crate) type Held = HeldRequest;

impl Default for Answers {
    fn default() -> Self {
        Self {
            small: Requests::new(SMALL_ANSWERS_BYTES_MAX, CONNECTION_BYTES_MAX, 0),
            large: Requests::new(LARGE_ANSWERS_BYTES_MAX, LARGE_ANSWERS_BYTES_MAX, 0),
        }
    }
}

impl Answers {
    /// Reserves `bytes` for a response. Returns `None` if that exceeds the total limit or the limit
    /// of the connection or its IP address.
    pub(crate) fn hold(&self, connection: Option<SocketAddr>, bytes: usize) -> Option<Held> {
        let room = if bytes <= SMALL_BYTES_MAX { &self.small } else { &self.large };
        let held = room.begin(connection);
        add(&held, bytes).then_some(held)
    }

    /// Creates an empty permit for a stream that is forwarded from a broker. See [`hold_next`].
    pub(crate) fn begin(&self, connection: Option<SocketAddr>) -> Held {
        self.large.begin(connection)
    }

    /// Builds a response that counts against the budget until it has been sent. See
    /// [`raftmq_listener::hold_until_sent`].
    pub(crate) fn respond<Q, A: Message>(
        &self,
        request: &Request<Q>,
        answer: A,
    ) -> Result<Response<A>, Status> {
        let connection = request.extensions().get::<Caller>().map(|caller| caller.address);
        let refused = || Refused { code: Code::TooManyRequests, message: TOO_MANY.to_owned() };
        let held = self.hold(connection, answer.encoded_len()).ok_or_else(refused)?;
        let mut response = Response::new(answer);
        response.extensions_mut().insert(Arc::new(held));
        Ok(response)
    }
}

/// Releases the previous stream item, which the client has read, and reserves memory for `part`.
/// Small items are not counted, because only a few exist at a time.
///
/// Returns `false` if the budget is exhausted.
pub(crate) fn hold_next(held: &Held, part: &impl Message) -> bool {
    held.clear();
    let bytes = part.encoded_len();
    bytes <= SMALL_BYTES_MAX || add(held, bytes)
}

fn add(held: &Held, bytes: usize) -> bool {
    let has_room = held.add(bytes);
    if !has_room {
        held.clear();
        metrics::counter!("raftmq_requests_refused_total", "cause" => "answers").increment(1);
    }
    has_room
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_reads_no_answers_leaves_room_for_others() {
        let answers = Answers::default();
        let connection = |host, port| Some(SocketAddr::from(([10, 0, 0, host], port)));
        for bytes in [SMALL_BYTES_MAX, 1 << 20] {
            let unread = std::iter::from_fn(|| answers.hold(connection(1, 1), bytes));
            let unread = Vec::from_iter(unread);
            assert!(unread.len() > 30, "{}", unread.len());
            assert!(answers.hold(connection(2, 1), bytes).is_some());
        }
    }
}
