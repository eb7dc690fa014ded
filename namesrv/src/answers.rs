//! How many bytes of answers wait until clients read them. They are counted like requests, so that a client that reads none
//! leaves room for others.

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

/// Bytes of all small answers, of which an address may use half.
const SMALL_ANSWERS_BYTES_MAX: usize = 32 << 20;
/// The same for one connection.
const CONNECTION_BYTES_MAX: usize = 8 << 20;
/// Bytes of all others. They have room of their own, so that they do not keep small answers from other clients.
const LARGE_ANSWERS_BYTES_MAX: usize = 64 << 20;
/// A route of some hundred queues.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// Why there is no room.
pub(crate) const TOO_MANY: &str =
    "this name server holds too many answers that were not read; try again in a moment";

/// Room for answers.
#[derive(Clone)]
pub(crate) struct Answers {
    small: Arc<Requests>,
    large: Arc<Requests>,
}

/// Room that an answer takes as long as this is kept.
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
    /// `None`: there is no room for this many bytes, overall or for this connection or its address.
    pub(crate) fn hold(&self, connection: Option<SocketAddr>, bytes: usize) -> Option<Held> {
        let room = if bytes <= SMALL_BYTES_MAX { &self.small } else { &self.large };
        let held = room.begin(connection);
        add(&held, bytes).then_some(held)
    }

    /// For an answer that a broker gives in parts: see [`hold_next`].
    pub(crate) fn begin(&self, connection: Option<SocketAddr>) -> Held {
        self.large.begin(connection)
    }

    /// An answer that is counted until it has been sent: see [`raftmq_listener::hold_until_sent`].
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

/// Counts the next part of an answer instead of the last one, which its client has taken. Small ones are not counted: there
/// are few at a time. `false`: there is no room.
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
