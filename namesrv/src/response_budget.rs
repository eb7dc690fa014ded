//! Memory budget for responses that clients have not read yet. Each connection and each IP address
//! may use only a share of it, so a client that never reads cannot starve other clients.

use std::net::SocketAddr;
use std::sync::Arc;

use prost::Message;
use raftmq_proto::limits::RejectedRequest;
use raftmq_proto::v2::Code;
use raftmq_transport::{ConnectionInfo, RequestBudget, RequestPermit};
use tonic::{Request, Response, Status};

/// The total budget for small responses, in bytes. One IP address may use half of it.
const SMALL_RESPONSES_BYTES_MAX: usize = 32 << 20;
/// The budget for small responses per connection, in bytes.
const CONNECTION_BYTES_MAX: usize = 8 << 20;
/// The total budget for large responses, in bytes. It is separate so that large responses cannot
/// block small ones.
const LARGE_RESPONSES_BYTES_MAX: usize = 64 << 20;
/// The maximum size of a small response, enough for a route with a few hundred queues.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// The error message for an exhausted response budget.
pub(crate) const BUDGET_EXHAUSTED: &str =
    "name server memory limit for unread responses reached; retry with backoff";

/// Limits the bytes of unread responses.
#[derive(Clone)]
pub(crate) struct ResponseBudget {
    small: Arc<RequestBudget>,
    large: Arc<RequestBudget>,
}

/// A reservation in the response budget, released on drop.
pub(crate) type ResponsePermit = RequestPermit;

impl Default for ResponseBudget {
    fn default() -> Self {
        Self {
            small: RequestBudget::new(SMALL_RESPONSES_BYTES_MAX, CONNECTION_BYTES_MAX, 0),
            large: RequestBudget::new(LARGE_RESPONSES_BYTES_MAX, LARGE_RESPONSES_BYTES_MAX, 0),
        }
    }
}

impl ResponseBudget {
    /// Reserves `bytes` for a response. Returns `None` if that exceeds the total limit or the limit
    /// of the connection or its IP address.
    pub(crate) fn try_reserve(
        &self,
        connection: Option<SocketAddr>,
        bytes: usize,
    ) -> Option<ResponsePermit> {
        let budget = if bytes <= SMALL_BYTES_MAX { &self.small } else { &self.large };
        let permit = budget.begin(connection);
        add(&permit, bytes).then_some(permit)
    }

    /// Creates an empty permit for a stream that is forwarded from a broker. `reserve_next` resizes
    /// it for each item.
    pub(crate) fn stream_permit(&self, connection: Option<SocketAddr>) -> ResponsePermit {
        self.large.begin(connection)
    }

    /// Builds a response that carries its permit as an extension, which the server holds until the
    /// response has been sent. Fails if the budget is exhausted.
    pub(crate) fn respond<Q, A: Message>(
        &self,
        request: &Request<Q>,
        message: A,
    ) -> Result<Response<A>, Status> {
        let connection = request.extensions().get::<ConnectionInfo>().map(|caller| caller.address);
        let rejected = || RejectedRequest {
            code: Code::TooManyRequests,
            message: BUDGET_EXHAUSTED.to_owned(),
        };
        let permit = self.try_reserve(connection, message.encoded_len()).ok_or_else(rejected)?;
        let mut response = Response::new(message);
        response.extensions_mut().insert(Arc::new(permit));
        Ok(response)
    }
}

/// Replaces the reservation for a stream's previous item with one for `item`. Small items are not
/// counted, because flow control lets only a few of them accumulate per stream.
///
/// Returns `false` if the budget is exhausted.
pub(crate) fn reserve_next(permit: &ResponsePermit, item: &impl Message) -> bool {
    permit.clear();
    let bytes = item.encoded_len();
    bytes <= SMALL_BYTES_MAX || add(permit, bytes)
}

fn add(permit: &ResponsePermit, bytes: usize) -> bool {
    let has_capacity = permit.add(bytes);
    if !has_capacity {
        permit.clear();
        metrics::counter!("raftmq_requests_rejected_total", "cause" => "response_bytes")
            .increment(1);
    }
    has_capacity
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_that_never_reads_does_not_starve_others() {
        let budget = ResponseBudget::default();
        let connection = |host, port| Some(SocketAddr::from(([10, 0, 0, host], port)));
        for bytes in [SMALL_BYTES_MAX, 1 << 20] {
            let unread = std::iter::from_fn(|| budget.try_reserve(connection(1, 1), bytes));
            let unread = unread.collect::<Vec<_>>();
            assert!(unread.len() > 30, "{}", unread.len());
            assert!(budget.try_reserve(connection(2, 1), bytes).is_some());
        }
    }
}
