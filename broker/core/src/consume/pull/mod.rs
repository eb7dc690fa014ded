//! Pull consumption: the consumer tracks its offsets and reads a queue from an offset that it
//! chooses.
//!
//! A pull creates no in-flight deliveries. Any number of consumers may read the same messages, and
//! only an offset commit moves a group's cursor. Broadcast consumption relies on this.
//!
//! For a remoting consumer, a pull also checks that the consumer's offset is still valid (`reader`)
//! and that it skips no message that another member wants (`shared_filters`).
//!
//! `read` scans the queue, and `poll` repeats the reads of a long poll. `service::pull` decides where a pull
//! is read.

mod poll;
mod read;

use std::time::Duration;

use raftmq_filter::Filter;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::{LogIndex, ProposeError};
use raftmq_state::{State, Topic};
use serde::{Deserialize, Serialize};

pub(crate) use self::poll::Attempt;
pub use self::poll::{PullState, PullStep, PullWait};
use self::read::{Rivals, Skipped};
use super::{QueuedMessage, check_unrestricted, offsets, record_delivery_metrics, sent_back};
use crate::compat::reader::{Epoch, GroupPosition, Progress, Reader};
use crate::compat::shared_filters::{
    OtherFilters, awaited_filters, live_subscriptions, store_filters,
};
use crate::compat::{absent_filters, restore};
use crate::dispatch::THROTTLE_PAUSE_MIN;
use crate::node::Node;
use crate::request::queue::{ResolvedQueue, find_consumer, find_queue, resolve_queue};
use crate::request::{
    AutoCreation, BrokerRequest, Forwarding, HandleError, HandlerFuture, RequestContext,
    RequestError, Resources, TopicAccess,
};

/// The interval at which a pull that has stopped before another member's message checks whether
/// that member is still there.
const BLOCKED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A request to read messages starting at an offset. It long-polls if there are none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pull {
    /// The topic that contains the queue.
    pub topic: String,
    /// The consumer group on whose behalf the messages are read.
    pub group: String,
    /// The queue ID from the client. An unknown ID fails with [`RequestError::NoQueue`].
    pub queue_id: i64,
    /// The first offset to read. One outside the queue fails with [`RequestError::OffsetOutside`].
    pub offset: i64,
    /// The filter that messages must match. The pull skips other messages.
    pub filter: Filter,
    /// The maximum number of messages, at least 1.
    pub count: usize,
    /// The maximum time to wait for the first message.
    pub wait: Duration,
    /// The group's commit offset in this queue, if the consumer piggybacks one on the pull.
    pub commit: Option<QueueOffset>,
    /// The state of a remoting consumer, or `None` for admin tools and gRPC clients, which are
    /// responsible for their own offsets, except after a restore.
    pub reader: Option<Reader>,
    /// The log index that the forwarding node has applied, or 0. The leader may apply an entry after a
    /// follower, and must not respond from an older state than the one that has woken or served the consumer.
    pub applied_index: u64,
}

/// The response to a pull request.
#[derive(Debug, Serialize, Deserialize)]
pub struct Pulled {
    /// The matching messages in offset order. May be empty even if `next_offset` has advanced.
    pub messages: Vec<QueuedMessage>,
    /// The offset at which the next pull starts.
    pub next_offset: QueueOffset,
    /// The topic's ID, from which the remoting protocol derives physical offsets.
    pub topic_id: TopicId,
    /// The first offset of the queue.
    pub min_offset: QueueOffset,
    /// The end offset of the queue (exclusive).
    pub max_offset: QueueOffset,
    /// The progress to add to the consumer's [`Reader`], or `None` if the queue was not read.
    pub progress: Option<Progress>,
    /// Whether the consumer's offsets predate an offset reset or the topic's recreation. It must
    /// then discard the messages that it has buffered, and continue at `next_offset`.
    pub is_moved: bool,
    /// The time to wait before the next read, if a rate limit or another member's message holds the pull up.
    pub(crate) pause: Option<Duration>,
}

impl Pulled {
    /// Returns the size of each message in bytes.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = u64> {
        self.messages.iter().map(|queued| queued.message.bytes().len() as u64)
    }
}

/// The result of a read from a follower's own log.
pub(crate) struct FollowerRead {
    pub(crate) pulled: Pulled,
    pub(crate) ids: GroupTopic,
    /// The offset to which the pull advances its group, and the index of the group's last reset.
    pub(crate) commit: Option<(QueueOffset, LogIndex)>,
}

impl BrokerRequest for Pull {
    const NAME: &'static str = "pull";
    const AUTO_CREATE: AutoCreation = AutoCreation::ConsumerResources;
    type Response = Pulled;

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Consume)
    }

    fn for_other_broker_group(&self, forwarding: &Forwarding) -> Option<Self> {
        // The reader and the index describe the log of this broker group.
        let reader = self.reader.map(|_| Reader::default());
        let queue_id = forwarding.new_queue_id(self.queue_id);
        Some(Self { queue_id, reader, applied_index: 0, ..self.clone() })
    }

    fn translate_response(pulled: &mut Pulled, forwarding: &Forwarding) {
        pulled.topic_id = forwarding.topic_id;
        pulled.progress = pulled.progress.map(|progress| progress.in_topic(forwarding.topic_id));
        for message in &mut pulled.messages {
            message.queue_id = forwarding.old_queue_id(message.queue_id);
        }
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn decoded_bytes(&self) -> usize {
        self.filter.bytes()
    }

    fn empty_response(&self) -> Option<Pulled> {
        let offset = QueueOffset(self.offset.max(0) as u64);
        Some(Pulled {
            messages: Vec::new(),
            next_offset: offset,
            topic_id: TopicId(0),
            min_offset: offset,
            max_offset: offset,
            progress: None,
            is_moved: false,
            pause: None,
        })
    }

    fn without_wait(&self) -> Option<Self> {
        (!self.wait.is_zero()).then(|| Self { wait: Duration::ZERO, ..self.clone() })
    }

    fn is_empty(pulled: &Pulled) -> bool {
        pulled.messages.is_empty() && !pulled.is_moved && pulled.next_offset >= pulled.max_offset
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, Pulled> {
        Box::pin(async move {
            let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
            if node.applied_index() < self.applied_index {
                let applied = Box::pin(node.raft.wait_for_index(self.applied_index)).await;
                applied.map_err(|_| ProposeError::NotLeader)?;
            }
            if self.wait.is_zero() {
                return self.read_at_leader(node, caller).await;
            }
            tokio::select! {
                biased;
                pulled = Box::pin(self.poll_at_leader(node, caller)) => pulled,
                () = node.wait_for_leadership_loss(term) => Err(ProposeError::NotLeader.into()),
            }
        })
    }
}

/// Returns whether this broker group serves the pulls of a topic, which a deletion or a move ends.
pub(crate) fn is_served(state: &State, topic_id: TopicId) -> bool {
    let topic = state.topics.get(&topic_id);
    topic.is_some_and(|topic| !topic.is_lite() && !topic.move_role.holds_consumers())
}

/// Returns the response that moves an outdated consumer to `next_offset`.
async fn move_consumer(
    node: &Node,
    position: &GroupPosition,
    found: &ResolvedQueue,
    next_offset: QueueOffset,
) -> Result<Pulled, HandleError> {
    // A deposed leader could move the consumer to an offset that has been reset since.
    Box::pin(offsets::confirm_leadership(node)).await?;
    node.unnoticed_resets.remove(position.ids, found.queue_id);
    Ok(Pulled {
        messages: Vec::new(),
        next_offset,
        topic_id: found.topic_id,
        min_offset: found.queue.min,
        max_offset: found.queue.max,
        progress: Some(Progress::new(position.epoch, next_offset, next_offset)),
        is_moved: true,
        pause: None,
    })
}

impl Pull {
    /// Reads at the leader without waiting.
    async fn read_at_leader(
        &self,
        node: &Node,
        caller: &RequestContext,
    ) -> Result<Pulled, HandleError> {
        let may_skip = self.filter != Filter::All && self.shares_offsets(node, caller);
        if may_skip {
            node.wait_for_client_lists().await?;
        }
        if node.state.read().topic(&self.topic).is_some_and(Topic::is_lite) {
            return Err(RequestError::OnlyLiteConsumers(self.topic.clone()).into());
        }
        let found = find_queue(node, &self.topic, self.queue_id)?;
        let group_id = node.group_id(&self.group)?;
        let position = GroupPosition::new(node, group_id, &found);
        let ids = position.ids;
        if self.must_move(node, &position) {
            return move_consumer(node, &position, &found, position.resume_offset()).await;
        }
        if let Some(end) =
            restore::exceeded_end(node, self.reader, &position, (&found, self.offset)).await
        {
            return move_consumer(node, &position, &found, end).await;
        }
        // List the members after reading the end of the queue, so that the list has every member
        // that joined before one of these messages was stored.
        let live = live_subscriptions(node, &self.group, &self.topic);
        Box::pin(self.store_position(node, caller, &position, &found, &live)).await?;
        let mut other_filters = OtherFilters::default();
        if may_skip {
            let awaited = awaited_filters(node, &self.group, &self.topic);
            let remembered = absent_filters::remembered(node, &self.group, &self.topic);
            let requester = caller.response_permit.requester();
            other_filters.update(node, requester, &self.filter, [live, awaited, remembered]).await;
        }
        let (filters, absent_count) = other_filters.as_slice();
        let rate_max = {
            let state = node.state.read();
            check_unrestricted(&state, ids)?;
            state.groups.get(&group_id).map_or(0, |group| group.settings().receive_rate_max())
        };
        loop {
            let allowed = if caller.response_permit.has_capacity() {
                node.rate_limiter.try_acquire_receive(group_id, rate_max, self.count)
            } else {
                Err(THROTTLE_PAUSE_MIN)
            };
            let count = *allowed.as_ref().unwrap_or(&0);
            let rivals = Rivals { filters, absent_count };
            let pulled =
                self.read(node, &caller.response_permit, rivals, (group_id, &found), count).await;
            let read_count = pulled.as_ref().map_or(0, |(pulled, _)| pulled.messages.len());
            node.rate_limiter.refund_receive(group_id, rate_max, count, read_count);
            let (mut pulled, Skipped { is_blocked, abandoned }) = pulled?;
            if !abandoned.is_empty() {
                let queue = (self.group.as_str(), ids, found.queue_id);
                Box::pin(super::abandoned::dead_letter(node, queue, abandoned)).await?;
            }
            let orphans =
                sent_back::of_deleted_topics(node, (&self.group, &self.topic), &pulled.messages);
            if orphans.is_empty()
                || !Box::pin(sent_back::return_to_topics(node, ids, orphans)).await?
            {
                let throttled = allowed.err().map(|pause| pause.max(THROTTLE_PAUSE_MIN));
                pulled.pause = throttled.or(is_blocked.then_some(BLOCKED_POLL_INTERVAL));
                record_delivery_metrics(
                    node,
                    ids,
                    names::is_retry_topic(&self.topic),
                    pulled.sizes(),
                );
                return Ok(self.with_progress(pulled, position.epoch));
            }
        }
    }

    /// Reads from this follower's log without waiting. Returns `None` if only the leader can serve the pull:
    /// it enforces rate limits, moves consumers, stores first offsets and limits SQL92 evaluations.
    pub(crate) async fn read_at_follower(
        &self,
        node: &Node,
        caller: &RequestContext,
    ) -> Option<FollowerRead> {
        let (group_id, found) = self.resolve_if_unlimited(node)?;
        // A reset after this read makes the leader discard the commit.
        let consumer = GroupTopic::new(group_id, found.topic_id);
        let reset_at =
            node.state.read().consumer_states.get(&consumer).map(|found| found.last_reset_index);
        let reset_at = reset_at.unwrap_or_default();
        let position = GroupPosition::new(node, group_id, &found);
        let commit = self.offset_to_commit(node, caller, &position);
        if self.filter.needs_properties()
            || self.must_move(node, &position)
            || restore::suspected(node, self.reader, &position, (&found, self.offset)).is_some()
            || position.pending_reset().is_some()
            || commit.is_some() && !position.has_offset()
            || !caller.response_permit.has_capacity()
        {
            return None;
        }
        // A read that times out keeps running on its thread, so it needs its own permit.
        let read_permit = caller.response_permit.for_client(&caller.client_key);
        let read = self.read(node, &read_permit, Rivals::default(), (group_id, &found), self.count);
        let (pulled, _) = node.read_promptly(read).await?.ok()?;
        if !sent_back::of_deleted_topics(node, (&self.group, &self.topic), &pulled.messages)
            .is_empty()
        {
            return None;
        }
        caller.response_permit.resize(pulled.sizes().sum::<u64>() as usize);
        let advances =
            |offset: &_| (position.resume_offset() + 1..=found.queue.max).contains(offset);
        let commit = commit.filter(advances).map(|offset| (offset, reset_at));
        Some(FollowerRead {
            pulled: self.with_progress(pulled, position.epoch),
            ids: position.ids,
            commit,
        })
    }

    /// Returns the consumer group id and the queue if both exist, the group has no rate limit, and
    /// delivery is not restricted.
    fn resolve_if_unlimited(&self, node: &Node) -> Option<(GroupId, ResolvedQueue)> {
        let state = node.state.read();
        let group_id =
            state.group(&self.group).filter(|group| group.settings().receive_rate_max() == 0)?.id();
        let found = self.local_queue(&state)?;
        check_unrestricted(&state, GroupTopic::new(group_id, found.topic_id)).ok()?;
        Some((group_id, found))
    }

    /// Returns the queue of the pull if this broker group serves it.
    pub(crate) fn local_queue(&self, state: &State) -> Option<ResolvedQueue> {
        let found = resolve_queue(state, &self.topic, self.queue_id).ok()?;
        is_served(state, found.topic_id).then_some(found)
    }

    fn must_move(&self, node: &Node, position: &GroupPosition) -> bool {
        match &self.reader {
            Some(reader) => position.must_move(node, reader, self.offset, self.commit),
            None => restore::is_unnoticed(node, position, self.offset),
        }
    }

    fn start_offset(&self) -> QueueOffset {
        QueueOffset(self.offset.max(0) as u64)
    }

    fn with_progress(&self, pulled: Pulled, epoch: Epoch) -> Pulled {
        let progress = Progress::new(epoch, self.start_offset(), pulled.next_offset);
        Pulled { progress: Some(progress), ..pulled }
    }

    /// Returns whether the messages that this pull skips are lost for the group's other members.
    pub(crate) fn shares_offsets(&self, node: &Node, caller: &RequestContext) -> bool {
        self.reader.is_some() && !node.clients.is_broadcasting(&caller.client_key, &self.group)
    }

    /// Stores what a pull with a valid offset reveals about its group: that it has followed a
    /// pending reset, the differing filters of its `live` members, and its commit offset.
    async fn store_position(
        &self,
        node: &Node,
        caller: &RequestContext,
        position: &GroupPosition,
        found: &ResolvedQueue,
        live: &[wire::FilterExpression],
    ) -> Result<(), HandleError> {
        let ids = position.ids;
        if let Some(reset_index) = position.pending_reset()
            && (self.reader.is_some() || restore::is_pending(node, position))
        {
            node.unnoticed_resets.remove(ids, found.queue_id);
            // Offset 0 leaves the cursor where it is.
            let queues = vec![wire::QueueOffset::new(found.queue_id, QueueOffset(0))];
            node.proposer
                .propose(&offsets::advance_command(ids, queues, Some(reset_index)))
                .await?;
        }
        node.pulls.record_reader(ids);
        if self.reader.is_some() {
            store_filters(node, &caller.client_key, ids, (&self.group, &self.topic), live).await?;
        }
        if let Some(offset) = self.offset_to_commit(node, caller, position) {
            offsets::buffer_commit(node, caller, ids.group, found, offset).await?;
        }
        Ok(())
    }

    /// Returns the offset that this pull commits, if any. A piggybacked offset is committed unless
    /// it belongs to an earlier epoch.
    ///
    /// A pull without one commits its start offset if it comes from a non-broadcasting push
    /// consumer whose group has no offset in the queue yet. `GetOffset` normally stores that
    /// initial offset, but cannot if the group starts at a timestamp that only its members know.
    /// Without it, a member that takes over the queue before the first commit could start at a
    /// later timestamp and skip messages.
    fn offset_to_commit(
        &self,
        node: &Node,
        caller: &RequestContext,
        position: &GroupPosition,
    ) -> Option<QueueOffset> {
        if let Some(commit) = self.commit {
            let Some(before) = self.reader else { return Some(commit) };
            // The consumer's offset has been accepted, so it counts as pulled.
            let mut reader = before;
            let offset = self.start_offset();
            reader.record(&before, Progress::new(position.epoch, offset, offset));
            return position.accepts_commit(node, &reader, commit).then_some(commit);
        }
        let has_offset = find_consumer(&node.state.read(), &self.group, &self.topic)
            .is_some_and(|consumer| consumer.cursor(QueueId(self.queue_id as u32)).is_some());
        if has_offset || node.clients.consume_from(&caller.client_key, &self.group).is_none() {
            return None;
        }
        u64::try_from(self.offset).ok().map(QueueOffset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::{ConsumeFrom, Member, TestClient, test_profile};
    use crate::consume::receive::tests::{fill, recreate_topic};
    use crate::consume::{GetOffset, flush_buffered_commits};
    use crate::node::test_util::single_node_fixture;
    use futures::FutureExt;
    use raftmq_proto::ids::TopicQueue;
    use raftmq_state as state;
    use raftmq_state::command::{Command, NewMessage};

    impl Pull {
        /// Returns a pull by group `g` from the first queue of topic `t`.
        pub(crate) fn for_test(offset: i64, wait: Duration) -> Self {
            Self {
                topic: "t".to_owned(),
                group: "g".to_owned(),
                queue_id: 0,
                offset,
                filter: Filter::All,
                count: 32,
                wait,
                commit: None,
                reader: None,
                applied_index: 0,
            }
        }
    }

    /// Registers the caller as a remoting member of the group that uses client-side rebalancing.
    fn join(node: &Node, caller: &RequestContext, group: &str, start: ConsumeFrom) {
        let mut profile = test_profile(TestClient::Remoting, &[group]);
        let member = Member { pushes: true, start, ..Member::default() };
        profile.groups.insert(group.to_owned(), member);
        node.clients.register(&caller.client_key, profile, None).unwrap();
    }

    fn get_offset(group: &str, queue_id: i64) -> GetOffset {
        let topic = "t".to_owned();
        let group = group.to_owned();
        GetOffset { topic, group, queue_id, may_start_at_first: true, start: None }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn waiting_pull_is_rejected_when_its_topic_is_recreated() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node, false, vec![NewMessage::default()]).await;
        let pull = Pull::for_test(1, Duration::from_secs(5));
        let caller = RequestContext::for_test(&node);
        let mut pulling = Box::pin(pull.handle(&node, &caller));
        assert!(pulling.as_mut().now_or_never().is_none(), "there is no second message");
        let message = |message_id: &'static str| NewMessage {
            message_id: message_id.into(),
            ..NewMessage::default()
        };
        recreate_topic(&node, vec![message("1"), message("2")]).await;
        node.pulls.wake(&[TopicQueue::new(TopicId(1), QueueId(0))]);
        let pulled = pulling.await;
        let is_out_of_range =
            matches!(pulled, Err(HandleError::Rejected(RequestError::OffsetOutside { .. })));
        assert!(is_out_of_range, "{pulled:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pull_is_rejected_when_retention_deletes_its_messages_during_the_read() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node, false, vec![NewMessage::default()]).await;
        let found = find_queue(&node, "t", 0).unwrap();
        let policy = Some(wire::RetentionPolicy { expired_before: u64::MAX, ..Default::default() });
        let before_log_index = node.raft.applied().next_index();
        let trim = wire::Trim { before_log_index, policy, ..Default::default() };
        node.proposer.propose(&Command::Trim(trim)).await.unwrap();
        let pull = Pull::for_test(0, Duration::ZERO);
        let caller = RequestContext::for_test(&node);
        let read =
            pull.read(&node, &caller.response_permit, Rivals::default(), (GroupId(1), &found), 32);
        let read = read.await;
        assert!(matches!(read, Err(RequestError::OffsetOutside { offset: 0, .. })), "{read:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pull_from_a_lite_parent_topic_is_rejected() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic = wire::CreateTopic {
            name: "t".to_owned(),
            queue_count: 1,
            settings: Some(wire::TopicSettings {
                message_types: vec![wire::MessageType::Lite.into()],
                ..Default::default()
            }),
            ..Default::default()
        };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        let caller = RequestContext::for_test(&node);
        let pulled = Pull::for_test(0, Duration::ZERO).handle(&node, &caller).await;
        let is_rejected =
            matches!(pulled, Err(HandleError::Rejected(RequestError::OnlyLiteConsumers(_))));
        assert!(is_rejected, "{pulled:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn takeover_before_the_first_commit_resumes_at_the_initial_offset() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node, false, vec![NewMessage::default()]).await;
        let caller = RequestContext::for_test(&node);
        join(&node, &caller, "g", ConsumeFrom::Timestamp);
        Pull::for_test(1, Duration::ZERO).handle(&node, &caller).await.unwrap();
        let offset = get_offset("g", 0).handle(&node, &caller).await;
        assert!(matches!(offset, Ok(QueueOffset(1))), "{offset:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pull_commits_are_batched_and_do_not_undo_a_reset() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message =
            |id: u64| NewMessage { message_id: id.to_string().into(), ..Default::default() };
        fill(&node, false, (0..9).map(message).collect()).await;
        let caller = RequestContext::for_test(&node);
        let commit = async |offset| {
            let pull =
                Pull { commit: Some(QueueOffset(offset)), ..Pull::for_test(9, Duration::ZERO) };
            pull.handle(&node, &caller).await.unwrap();
        };
        let stored = || {
            node.state
                .read()
                .consumer_states
                .get(&GroupTopic::new(GroupId(1), TopicId(1)))
                .unwrap()
                .queues[&QueueId(0)]
                .next_offset
                .get()
        };
        for offset in 1..=4 {
            commit(offset).await;
        }
        assert_eq!(stored(), 1, "the first offset is stored immediately");
        flush_buffered_commits(&node).await;
        assert_eq!(stored(), 4);
        commit(5).await;
        assert!(matches!(get_offset("g", 0).handle(&node, &caller).await, Ok(QueueOffset(5))));
        commit(6).await;
        let queues = vec![wire::QueueOffset { queue_id: 0, offset: 2 }];
        let reset = wire::SetOffsets {
            group_id: 1,
            topic_id: 1,
            queues,
            is_reset: true,
            reset_index: None,
        };
        node.proposer.propose(&Command::SetOffsets(reset)).await.unwrap();
        flush_buffered_commits(&node).await;
        assert_eq!(stored(), 2);
        let before_reset = Pull {
            commit: Some(QueueOffset(7)),
            reader: Some(Reader::default()),
            ..Pull::for_test(9, Duration::ZERO)
        };
        assert!(before_reset.handle(&node, &caller).await.unwrap().is_moved);
        flush_buffered_commits(&node).await;
        assert_eq!(stored(), 2, "a retried pull must not undo the reset");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn initial_offsets_are_stored_for_all_queues_at_once() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message =
            |id: u64| NewMessage { message_id: (id + 2).to_string().into(), ..Default::default() };
        fill(&node, false, (0..2).map(message).collect()).await;
        let name = "t".to_owned();
        let update = wire::UpdateTopic { name, queue_count: Some(2), ..Default::default() };
        let message =
            NewMessage { queue_id: QueueId(1), message_id: "1".into(), ..Default::default() };
        let send = state::command::Send { topic_id: TopicId(1), messages: vec![message] };
        for command in [Command::UpdateTopic(update), Command::Send(send)] {
            node.proposer.propose(&command).await.unwrap();
        }
        // A queue that has lost its first message is no longer young.
        node.state.write().topics.get_mut(&TopicId(1)).unwrap().queues[0].min = QueueOffset(1);
        let caller = RequestContext::for_test(&node);
        for (group, start, begins_at) in
            [("first", ConsumeFrom::First, 1), ("last", ConsumeFrom::Last, 2)]
        {
            let create = wire::CreateGroup { name: group.to_owned(), ..Default::default() };
            node.proposer.propose(&Command::CreateGroup(create)).await.unwrap();
            join(&node, &caller, group, start);
            let offset = get_offset(group, 0).handle(&node, &caller).await;
            assert!(
                matches!(offset, Ok(offset) if offset.get() == begins_at),
                "{group}: {offset:?}"
            );
            let ids = GroupTopic::new(node.group_id(group).unwrap(), TopicId(1));
            let state = node.state.read();
            let queues = state.consumer_states.get(&ids).unwrap().queues.values();
            assert_eq!(
                queues.map(|cursor| cursor.next_offset.get()).collect::<Vec<_>>(),
                [begins_at, 0]
            );
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_pulls_stay_within_the_memory_budget() {
        let (node, raft, _directory) = single_node_fixture().await;
        // The record is an encoded message with topic `t`.
        let message = NewMessage { record: "\n\u{1}t".into(), ..NewMessage::default() };
        fill(&node, false, vec![message]).await;
        let pull = Pull::for_test(0, Duration::ZERO);
        let caller = RequestContext::for_test(&node);
        let found = find_queue(&node, "t", 0).unwrap();
        let read = async || {
            let read = pull.read(
                &node,
                &caller.response_permit,
                Rivals::default(),
                (GroupId(1), &found),
                32,
            );
            read.await.unwrap().0
        };
        assert_eq!(read().await.messages.len(), 1);
        let other = node.memory.response_permit(&caller.client_key, &caller.address);
        other.resize(32 << 20);
        let pulled = read().await;
        assert_eq!((pulled.messages.len(), pulled.next_offset), (0, QueueOffset(0)));
        raft.shutdown().await;
    }
}
