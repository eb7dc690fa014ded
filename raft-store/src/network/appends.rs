//! The leader's side of the append connection to a follower.
//!
//! openraft's replication task polls the socket itself, so an entry passes through no other task on
//! its way to the follower.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use raftmq_proto::framed::{FramedStream, IdleTimeout, Purpose};
use raftmq_proto::raftmq as wire;
use tokio::time::Instant;

use super::{Connection, RpcResult, append_result, append_to_wire, status_text};
use crate::types::TypeConfig;

/// The timeout for the response to an in-flight append, which allows for several slow flushes.
/// Until it expires, Raft cannot purge the entries being sent.
const APPEND_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which the connection of an ended pipeline is reused. It sends no keepalives until
/// then, so the follower closes it a few seconds later.
const REUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends the appends of `input` with many in flight, and yields their results in order.
///
/// openraft starts a pipeline for each probe of the follower's log. A pipeline that ends with no
/// append in flight therefore leaves its connection to the next one.
pub(super) struct Pipeline<'a, S> {
    connection: &'a mut Connection,
    /// `None` after a failure.
    stream: Option<FramedStream>,
    input: Fuse<S>,
    in_flight: usize,
    /// Restarts at each response, and at the first request after all had a response.
    response_timeout: IdleTimeout,
    /// Whether the leader cannot read the next entry.
    is_stuck: bool,
}

impl<'a, S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> Pipeline<'a, S> {
    pub(super) async fn start(connection: &'a mut Connection, input: S) -> RpcResult<Self> {
        connection.follow_address_change();
        let idle = connection.idle_stream.take();
        let stream = match idle.filter(|(_, since)| since.elapsed() < REUSE_TIMEOUT) {
            Some((stream, _)) => stream,
            None => match connection.connect(Purpose::Append).await {
                Ok(stream) => stream,
                Err(status) => return Err(connection.failure(status_text(&status))),
            },
        };
        Ok(Self {
            connection,
            stream: Some(stream),
            input: input.fuse(),
            in_flight: 0,
            response_timeout: IdleTimeout::new(APPEND_RESPONSE_TIMEOUT),
            is_stuck: false,
        })
    }

    /// Sends the appends that are ready, and polls for a response. Returns `None` at the end.
    fn poll_response(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Option<wire::AppendResponse>>> {
        let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(None)) };
        let unreadable_index = &self.connection.network.unreadable_index;
        let mut has_stepped_down = false;
        stream.write_from(context, |queue, context| {
            let Poll::Ready(Some(rpc)) = self.input.poll_next_unpin(context) else { return false };
            has_stepped_down = self.connection.network.health.has_stepped_down(&rpc.vote);
            if has_stepped_down {
                return false;
            }
            let next = rpc.prev_log_id.map_or(0, |id| id.index + 1);
            self.is_stuck |= rpc.entries.is_empty()
                && unreadable_index
                    .compare_exchange(next, u64::MAX, Ordering::Relaxed, Ordering::Relaxed)
                    .is_ok();
            if self.in_flight == 0 {
                self.response_timeout.restart();
            }
            self.in_flight += 1;
            let (request, entries) = append_to_wire(&rpc);
            queue.push_with_payload(&request, &entries);
            true
        })?;
        if has_stepped_down {
            return Poll::Ready(Err(io::Error::other(super::STEPPED_DOWN)));
        }
        if self.in_flight == 0 && self.input.is_done() {
            return Poll::Ready(Ok(None));
        }
        if let Poll::Ready((response, _)) = stream.poll_receive(context)? {
            // Raft would retry an unreadable entry forever. After a stream error, it sends a
            // snapshot instead if that entry can be purged.
            if self.is_stuck {
                return Poll::Ready(Err(io::Error::other("the leader cannot read the next entry")));
            }
            let unexpected = || io::Error::other("the follower responded to no request");
            self.in_flight = self.in_flight.checked_sub(1).ok_or_else(unexpected)?;
            self.response_timeout.restart();
            return Poll::Ready(Ok(Some(response)));
        }
        if self.in_flight > 0 && self.response_timeout.poll_expired(context).is_ready() {
            return Poll::Ready(Err(io::Error::other("append response timed out")));
        }
        Poll::Pending
    }
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> Stream for Pipeline<'_, S> {
    type Item = RpcResult<AppendResult<TypeConfig>>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        Poll::Ready(match ready!(this.poll_response(context)) {
            Ok(Some(response)) => {
                this.connection.network.address_book.record_replication(this.connection.node_id);
                Some(append_result(response))
            }
            Ok(None) => None,
            Err(error) => {
                this.stream = None;
                Some(Err(this.connection.failure(&error.to_string())))
            }
        })
    }
}

impl<S> Drop for Pipeline<'_, S> {
    fn drop(&mut self) {
        self.connection.idle_stream = match self.stream.take() {
            Some(stream) if self.in_flight == 0 => Some((stream, Instant::now())),
            _ => None,
        };
    }
}
