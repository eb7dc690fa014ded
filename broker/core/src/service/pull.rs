//! Follower reads for pulls: a follower serves a backlog from its local log instead of fetching it
//! from the leader.
//!
//! A reader is one client that reads one queue for one consumer group. The follower reports a
//! reader's first pull to the leader. If the leader approves it, the reader holds a short lease,
//! during which the follower serves it without asking again. When the lease ends, the follower
//! reports those further reads for the leader's metrics.
//!
//! This module also tells whether a queue is new to a broadcasting consumer, which may require
//! asking other broker groups.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use raftmq_env::sync::Mutex;
use raftmq_proto::ids::{QueueOffset, TopicId};
use tokio::time::Instant;

use super::{Service, forward};
use crate::clients::ConsumeFrom;
use crate::compat::start::{CheckNewQueue, GetSubscriptionTime, NewQueue};
use crate::consume::{Pull, Pulled, ReportPull};
use crate::request::{BrokerRequest, RequestContext, RequestError};

/// The duration of a read lease. Checking with the leader on every pull would cost a catching-up
/// consumer a third of its time. A commit offset that is piggybacked on a pull under a lease is
/// ignored, because a later pull carries a newer one.
const READ_LEASE_TTL: Duration = Duration::from_millis(100);
/// The timeout for the report at the end of a lease. If the report is lost, the metrics undercount.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that other broker groups have to report when a client subscribed to a topic.
const OTHER_GROUPS_TIMEOUT: Duration = Duration::from_secs(2);

/// The key of a lease: the client's address, and the consumer group, topic ID and queue ID.
type Reader = (String, (String, TopicId, i64));

/// The readers that hold a lease, with the sizes of the messages that they have read but not yet
/// reported.
pub(super) type ReadLeases = Mutex<HashMap<Reader, Vec<u64>>>;

impl Service {
    /// Serves a pull from this follower's log if possible, and otherwise through [`Self::call`].
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn pull(
        &self,
        context: &RequestContext,
        pull: &Pull,
    ) -> Result<Pulled, RequestError> {
        // Authorize here, because the local read happens before any request to the leader, and a
        // reader with a lease makes no such request.
        self.node.authorize(&context.access, pull.resources())?;
        if let Some((pulled, report)) = Box::pin(pull.read_at_follower(&self.node, context)).await
            && self.acquire_read_lease(context, report).await
        {
            return Ok(pulled);
        }
        context.response_permit.resize(0);
        self.call(context, pull).await
    }

    /// Returns the oldest offset of the queue of `pull`, if a broadcasting consumer without an offset
    /// must start there. That is the case after a move, and in a young queue whose messages were all
    /// stored after the client subscribed. `start` is `None` if the client has sent no heartbeat.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn broadcasting_start(
        &self,
        context: &RequestContext,
        pull: &Pull,
        start: Option<ConsumeFrom>,
    ) -> Result<Option<QueueOffset>, RequestError> {
        let check = CheckNewQueue { topic: pull.topic.clone(), queue_id: pull.queue_id };
        let (oldest, first_ms) = match (self.call(context, &check).await?, start) {
            (Some(NewQueue::Moved(oldest)), Some(_)) => return Ok(Some(oldest)),
            // A subscription of any age shows that the client is a broadcasting consumer.
            (Some(NewQueue::Moved(oldest)), None) => (oldest, u64::MAX),
            (Some(NewQueue::Young(first_ms)), None | Some(ConsumeFrom::Last)) => {
                (QueueOffset(0), first_ms)
            }
            _ => return Ok(None),
        };
        Ok(self.has_subscribed_before(context, pull, first_ms).await?.then_some(oldest))
    }

    async fn has_subscribed_before(
        &self,
        context: &RequestContext,
        pull: &Pull,
        first_ms: u64,
    ) -> Result<bool, RequestError> {
        let Pull { topic, group, .. } = pull;
        let is_earlier =
            |since_ms: Option<u64>| since_ms.is_some_and(|since_ms| since_ms < first_ms);
        let time = GetSubscriptionTime { topic: topic.clone(), group: group.clone() };
        if is_earlier(time.look_up(&self.node, context))
            || is_earlier(self.call(context, &time).await?)
        {
            return Ok(true);
        }
        // A client contacts a new broker group only after it has found the group's queues in a
        // route, so only the other groups know for how long it has been running.
        let deadline = context.deadline.min(Instant::now() + OTHER_GROUPS_TIMEOUT);
        let listing = self.node.running_broker_groups();
        let others = tokio::time::timeout_at(deadline, listing).await.unwrap_or_default();
        let requests = others.iter().map(|other| {
            let request =
                forward::call_broker_group(&self.node, other.broker_group_id, context, &time);
            tokio::time::timeout_at(deadline, request)
        });
        let responses = join_all(requests.collect::<Vec<_>>()).await;
        Ok(responses.into_iter().flatten().flatten().any(is_earlier))
    }

    /// Returns whether the locally read messages may be delivered. Requests a lease from the leader
    /// unless the reader holds one.
    async fn acquire_read_lease(&self, context: &RequestContext, report: ReportPull) -> bool {
        let reader = (context.address.clone(), report.reader_key());
        if let Some(sizes) = self.read_leases.lock().get_mut(&reader) {
            sizes.extend(report.sizes);
            return true;
        }
        if self.call(context, &report).await != Ok(true) {
            return false;
        }
        self.read_leases.lock().entry(reader.clone()).or_default();
        let service = self.clone();
        // Use a new permit, because sharing the pull's permit would keep its response counted
        // against the memory budget until the report is done.
        let response_permit = context.response_permit.for_client(&context.client_key);
        let deadline = Instant::now() + READ_LEASE_TTL + REPORT_TIMEOUT;
        let context = RequestContext { response_permit, deadline, ..context.clone() };
        raftmq_env::task::spawn(async move {
            tokio::time::sleep(READ_LEASE_TTL).await;
            let sizes = service.read_leases.lock().remove(&reader).unwrap_or_default();
            if !sizes.is_empty() {
                // The consumer already has the messages, so the result does not matter.
                let _ = service.call(&context, &report.with_more_messages(sizes)).await;
            }
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::QueueOffset;
    use raftmq_raft_store::Leadership;

    use super::*;
    use crate::consume::{fill, recreate_topic};
    use crate::node::Node;
    use crate::node::test_util::single_node_fixture;
    use raftmq_state::command::NewMessage;

    #[tokio::test(flavor = "multi_thread")]
    async fn leader_counts_follower_reads_and_can_deny_them() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message =
            |id: u64| NewMessage { message_id: id.to_string().into(), ..Default::default() };
        fill(&node, false, (0..33).map(message).collect()).await;
        let remote = Leadership::Remote { term: 1, node_id: 2, peer_address: String::new() };
        let (_leaders, leadership) = tokio::sync::watch::channel(remote);
        let follower = Node { leadership, ..node.clone() };
        let context = RequestContext::for_test(&node);
        let read = async |offset| {
            let pull = Pull::for_test(offset, Duration::ZERO);
            let (pulled, report) = pull.read_at_follower(&follower, &context).await?;
            assert_eq!((pulled.messages.len(), pulled.next_offset), (32, QueueOffset(32)));
            Some(report)
        };
        assert!(read(1).await.is_none(), "only the leader can confirm the end of the queue");
        let service = Service::new(node.clone());
        let late = read(0).await.unwrap();
        for _ in 0..3 {
            assert!(service.acquire_read_lease(&context, read(0).await.unwrap()).await);
        }
        let reported = async {
            while node.throughput.delivered() < 96 || !service.read_leases.lock().is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), reported).await.unwrap();
        assert_eq!(node.throughput.delivered(), 96);
        recreate_topic(&node, vec![NewMessage::default()]).await;
        assert!(!service.acquire_read_lease(&context, late).await);
        raft.shutdown().await;
    }
}
