//! Serves pulls and offset queries at the node that holds the consumer's connection.
//!
//! A follower reads its own log under a lease (`follower_reads`), and forwards the attempts of a long poll
//! that need the leader.
//!
//! This module also tells whether a queue is new to a broadcasting consumer, which may require
//! asking other broker groups.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::time::WallTime;
use tokio::time::Instant;

use super::{Service, check_anonymous, forward};
use crate::clients::ConsumeFrom;
use crate::clients::traffic::Transfer;
use crate::compat::start::{CheckNewQueue, GetSubscriptionTime, NewQueue};
use crate::consume::{
    Attempt, CheckFilters, CommitOffset, FollowerRead, GetOffset, Pull, PullState, PullStep,
    Pulled, is_served,
};
use crate::request::{RequestContext, RequestError};

/// The time that other broker groups have to report when a client subscribed to a topic.
const OTHER_GROUPS_TIMEOUT: Duration = Duration::from_secs(2);

impl Service {
    /// Repeats [`Self::attempt_pull`] until the pull is complete.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn pull(
        &self,
        context: &RequestContext,
        pull: &Pull,
    ) -> Result<Pulled, RequestError> {
        let mut state = PullState::default();
        loop {
            match self.attempt_pull(context, pull, &mut state).await? {
                PullStep::Done(pulled) => return Ok(pulled),
                PullStep::Wait(mut wait, _) => wait.elapsed().await,
            }
        }
    }

    /// Makes the next attempt of a pull. Each attempt must get the same `pull`, apart from its reader.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub fn attempt_pull<'a>(
        &'a self,
        context: &'a RequestContext,
        pull: &'a Pull,
        state: &'a mut PullState,
    ) -> BoxFuture<'a, Result<PullStep, RequestError>> {
        Box::pin(async move {
            self.check(&context.access, pull)?;
            self.follower_reads.activate(&self.node);
            let mut attempt = state.begin(&self.node, context, pull);
            attempt.waiter.take_if(|_| self.follower_reads.is_lagging());
            let pulled;
            (pulled, attempt.unchecked) = match self.read_own_log(context, &attempt).await {
                Some(read) => read,
                None => (self.read_at_leader(context, &mut attempt).await?, None),
            };
            let step = state.finish(&self.node, context, attempt, pulled)?;
            if let PullStep::Done(pulled) = &step {
                // A follower reads without `Self::call`, so a pull is counted here.
                let messages = pulled.messages.iter().map(|queued| &queued.message);
                self.record_transfer(context, Transfer::received(&pull.group, messages));
            }
            Ok(step)
        })
    }

    /// Serves `attempt` from this follower's log, or returns `None` if it needs the leader. Also returns
    /// the next [`Attempt::unchecked`].
    async fn read_own_log(
        &self,
        context: &RequestContext,
        attempt: &Attempt,
    ) -> Option<(Pulled, Option<QueueOffset>)> {
        let Attempt { pull, .. } = attempt;
        if !self.may_serve(context) {
            return None;
        }
        let read = pull.read_at_follower(&self.node, context).await?;
        // A pull that does not wait must see every acknowledged send
        // (DESIGN.md#follower-responses).
        if !attempt.is_long_poll && read.pulled.next_offset >= read.pulled.max_offset {
            return None;
        }
        let start = QueueOffset(pull.offset as u64);
        let has_skipped = start + (read.pulled.messages.len() as u64) < read.pulled.next_offset;
        let mut unchecked = attempt.unchecked;
        if has_skipped && pull.shares_offsets(&self.node, context) {
            unchecked.get_or_insert(start);
        }
        let is_served = if attempt.ends_with(&self.node, &read.pulled) {
            unchecked.is_none() || self.check_skip(context, pull, &read).await
        } else {
            attempt.waiter.is_some()
        };
        if !is_served {
            return None;
        }
        self.follower_reads.record_read(QueueId(pull.queue_id as u32), &read);
        Some((read.pulled, unchecked))
    }

    /// Executes `attempt` at the leader, which also checks the messages that this node has skipped.
    async fn read_at_leader(
        &self,
        context: &RequestContext,
        attempt: &mut Attempt,
    ) -> Result<Pulled, RequestError> {
        let Attempt { pull, deadline, waiter, unchecked, .. } = attempt;
        context.response_permit.resize(0);
        if let Some(first) = unchecked {
            pull.offset = first.get() as i64;
        }
        if waiter.is_none() {
            pull.wait = deadline.saturating_duration_since(Instant::now());
        } else if let Some(ids) = self.subscription_at_follower(&pull.group, &pull.topic) {
            self.follower_reads.record_interest(ids);
        }
        pull.applied_index = self.node.applied_index();
        self.call(context, pull).await
    }

    /// Returns whether this node is a follower that may serve a client from its own state.
    fn may_serve(&self, context: &RequestContext) -> bool {
        self.follower_reads.has_lease(&self.node)
            && self.node.is_in_cluster()
            && check_anonymous(&self.node, context).is_ok()
    }

    fn subscription_at_follower(&self, group: &str, topic: &str) -> Option<GroupTopic> {
        if self.node.leading_term().is_some() {
            return None;
        }
        let state = self.node.state.read();
        Some(GroupTopic::new(state.group(group)?.id(), state.topic(topic)?.id()))
    }

    /// Returns whether no other member wants the messages that a follower's pull has skipped.
    async fn check_skip(&self, context: &RequestContext, pull: &Pull, read: &FollowerRead) -> bool {
        let queue = (read.ids, QueueId(pull.queue_id as u32));
        if self.follower_reads.may_skip_until(queue, read.pulled.next_offset) {
            return true;
        }
        let check = CheckFilters { topic: pull.topic.clone(), group: pull.group.clone() };
        let is_allowed = Box::pin(self.call(context, &check)).await == Ok(true);
        if is_allowed {
            self.follower_reads.allow_skipping(queue, read.pulled.max_offset);
        }
        is_allowed
    }

    /// Returns the offset at which a remoting consumer resumes. A follower serves a member itself, since a
    /// stale offset only repeats messages: it has the commits that it has forwarded, and pulls notice a reset.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn group_offset(
        &self,
        context: &RequestContext,
        get: &GetOffset,
    ) -> Result<QueueOffset, RequestError> {
        self.check(&context.access, get)?;
        self.follower_reads.activate(&self.node);
        if get.start.is_some()
            && self.may_serve(context)
            && let Some(offset) = self.offset_at_follower(get)
        {
            return Ok(offset);
        }
        self.call(context, get).await
    }

    fn offset_at_follower(&self, get: &GetOffset) -> Option<QueueOffset> {
        let ids = self.subscription_at_follower(&get.group, &get.topic)?;
        if !self.follower_reads.has_commits_of(ids) {
            return None;
        }
        let state = self.node.state.read();
        if !is_served(&state, ids.topic) {
            return None;
        }
        let (_, stored) = get.stored(&state)?;
        let reset_at = state.consumer_states.get(&ids)?.last_reset_index;
        drop(state);
        let queue_id = QueueId(get.queue_id as u32);
        Some(
            self.follower_reads
                .unreported_commit(ids, queue_id, reset_at)
                .map_or(stored, |pulled| pulled.max(stored)),
        )
    }

    /// Commits an offset at the leader. Later calls of [`Self::group_offset`] on this node reflect it.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub async fn commit_offset(
        &self,
        context: &RequestContext,
        commit: &CommitOffset,
    ) -> Result<(), RequestError> {
        let ids = self.subscription_at_follower(&commit.group, &commit.topic);
        if let Some(ids) = ids {
            self.follower_reads.discard_commit(ids, QueueId(commit.queue_id as u32));
        }
        let outcome = self.call(context, commit).await;
        if let Some(ids) = ids {
            self.follower_reads.record_commit(ids);
        }
        outcome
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
        let check = CheckNewQueue {
            topic: pull.topic.clone(),
            queue_id: pull.queue_id,
            group: pull.group.clone(),
        };
        let (oldest, first) = match (self.call(context, &check).await?, start) {
            (Some(NewQueue::Moved(oldest)), Some(_)) => return Ok(Some(oldest)),
            // A subscription of any age shows that the client is a broadcasting consumer.
            (Some(NewQueue::Moved(oldest)), None) => (oldest, WallTime::MAX),
            (Some(NewQueue::Young(first)), None | Some(ConsumeFrom::Last)) => {
                (QueueOffset(0), first)
            }
            _ => return Ok(None),
        };
        Ok(self.has_subscribed_before(context, pull, first).await?.then_some(oldest))
    }

    async fn has_subscribed_before(
        &self,
        context: &RequestContext,
        pull: &Pull,
        first: WallTime,
    ) -> Result<bool, RequestError> {
        let Pull { topic, group, .. } = pull;
        let is_earlier = |since: Option<WallTime>| since.is_some_and(|since| since < first);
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
}
