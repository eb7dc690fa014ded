//! Measures the live messages of each topic, and names what keeps them.
//!
//! The cleaner, the size limits, the plans of moves and `raftmq cluster disk` all use this measurement.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use raftmq_proto::ids::{GroupId, QueueId, TopicId, TopicQueue};
use raftmq_proto::raftmq::space_holder::Kind;
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::manifest;
use raftmq_state::liveness::{Liveness, Meter, Size};
use raftmq_state::retention::Rule;
use raftmq_state::{State, Topic};

use super::Node;

/// See [`Meter::reads_max`].
pub(super) const READS_MAX: usize = 100_000;
/// The number of the largest topics whose holders include every consumer group with a backlog.
pub const DETAILED_TOPICS_MAX: usize = 100;
/// The time after the end of a message's invisible time within which a consumer group with live
/// members receives the message again. After that, the message counts as abandoned.
const REDELIVERY_WINDOW_MS: u64 = 30_000;

/// The messages of one topic in this broker group.
#[derive(Debug)]
pub struct TopicUsage {
    /// The topic, which may be deleted or incoming.
    pub record: Arc<wire::TopicRecord>,
    /// The size of all its messages.
    pub stored_bytes: u64,
    /// Its live messages.
    pub live: Size,
    /// The holders of the live messages, in descending order of size.
    pub holders: Vec<wire::SpaceHolder>,
}

impl TopicUsage {
    /// Returns whether the messages stay only until a move has ended.
    pub fn is_moving(&self) -> bool {
        self.holders.iter().any(|holder| holder.kind() == Kind::Move)
    }

    /// Returns whether the topic keeps its messages, consumed or not, until a move has ended, another
    /// broker group has returned, or the deleted topic is purged.
    pub(crate) fn is_held(&self) -> bool {
        let mut kinds = self.holders.iter().map(wire::SpaceHolder::kind);
        kinds.any(|kind| matches!(kind, Kind::Move | Kind::MissingBrokerGroup | Kind::Deletion))
    }
}

/// Returns the size of live messages up to which the cleaner can keep a log within `size_limit` without
/// deleting unconsumed messages. It then copies at most three bytes for each byte that it frees.
pub fn live_bytes_max(size_limit: u64) -> u64 {
    size_limit / 4 * 3
}

impl Node {
    /// Returns the policy under which only the age of messages ends their retention. Blocks on the state store.
    pub(crate) fn retention_policy(&self) -> wire::RetentionPolicy {
        let remote = &self.cluster_view.remote_consumers;
        let mut held = remote.held_topics.lock().clone();
        held.extend(remote.awaited_groups.lock().keys());
        let limit = self.age_limit();
        let mut expired_before = 0;
        self.raft.store().manifest().scan(0, |segment| {
            let is_too_old = Some(LogTime(segment.time_ms)) <= limit;
            expired_before = if is_too_old { segment.next_index } else { expired_before };
            is_too_old || segment.state() == manifest::State::Expired
        });
        wire::RetentionPolicy {
            expired_before,
            held_since_ms: limit.unwrap_or_default().get(),
            held_topic_ids: held.into_iter().map(TopicId::get).collect(),
            ..self.retention_settings()
        }
    }

    /// Returns the part of the policy that the cluster's settings determine.
    pub fn retention_settings(&self) -> wire::RetentionPolicy {
        let settings = self.settings();
        wire::RetentionPolicy {
            default_retention_ms: settings.retention_ms(),
            expires_unconsumed: settings.expire_unconsumed(),
            ..Default::default()
        }
    }

    /// Returns the space in the log of the messages whose segments are within the cluster's retention. Blocks on
    /// the state store.
    pub(crate) fn unexpired_bytes(&self, policy: &wire::RetentionPolicy) -> u64 {
        let meter = Meter { state: &self.state, store: self.raft.store(), reads_max: READS_MAX };
        let since = LogIndex(policy.expired_before).max(self.state.read().trimmed_before);
        let topic_ids = self.state.stored_topic_ids().into_iter();
        let queues = topic_ids.flat_map(|topic_id| self.stored_queues(topic_id));
        queues.map(|ids| meter.enqueued_since(ids, since).log_bytes()).sum()
    }

    /// Returns the log time up to which the cluster's retention has ended, unless it has no limit.
    fn age_limit(&self) -> Option<LogTime> {
        let retention_ms = self.settings().retention_ms();
        let cutoff = self.state.clock_history().cutoff(self.recorded_log_time(), retention_ms);
        (retention_ms > 0).then_some(cutoff)
    }

    /// Changes a policy so that it frees space: it keeps neither consumed nor abandoned messages.
    pub(crate) fn free_consumed(&self, policy: wire::RetentionPolicy) -> wire::RetentionPolicy {
        let abandoned_ms = self.recorded_log_time().saturating_sub(REDELIVERY_WINDOW_MS).get();
        let held_since_ms = policy.held_since_ms.max(abandoned_ms);
        wire::RetentionPolicy { frees_consumed: true, held_since_ms, ..policy }
    }

    /// Measures what a lack of space would not delete, for the topic `name` or for all topics that store
    /// messages, largest first. Blocks on the state store.
    pub fn measure_storage(&self, name: Option<&str>) -> Vec<TopicUsage> {
        let policy = self.free_consumed(self.retention_policy());
        let mut topics = match name {
            None => self.measure_topics(&policy),
            Some(name) => {
                let topic_id = self.state.read().topic(name).map(Topic::id);
                Vec::from_iter(topic_id.and_then(|id| self.measure_topic(id, &policy)))
            }
        };
        topics.iter_mut().take(DETAILED_TOPICS_MAX).for_each(|topic| self.add_backlogs(topic));
        topics
    }

    /// Names every consumer group with a backlog in a topic that its slowest one holds. Releasing only that one
    /// may free nothing.
    fn add_backlogs(&self, usage: &mut TopicUsage) {
        if !usage.holders.iter().any(|holder| holder.kind() == Kind::Subscription) {
            return;
        }
        let meter = Meter { state: &self.state, store: self.raft.store(), reads_max: READS_MAX };
        let mut backlogs = BTreeMap::<GroupId, u64>::new();
        for ids in self.stored_queues(usage.record.id()) {
            for (group_id, bytes) in meter.backlogs(ids) {
                *backlogs.entry(group_id).or_default() += bytes;
            }
        }
        for (group_id, bytes) in backlogs.into_iter().filter(|(_, bytes)| *bytes > 0) {
            let name = self.state.read().groups.get(&group_id).map(|group| group.name.clone());
            let Some(consumer_group) = name else { continue };
            usage.holders.retain(|holder| holder.consumer_group != consumer_group);
            let bytes = bytes.min(usage.live.bytes);
            let kind = Kind::Subscription.into();
            usage.holders.push(wire::SpaceHolder { kind, consumer_group, bytes });
        }
        usage.holders.sort_by_key(|holder| Reverse(holder.bytes));
    }

    /// Measures the topics that store messages, largest first. Blocks on the state store.
    pub(crate) fn measure_topics(&self, policy: &wire::RetentionPolicy) -> Vec<TopicUsage> {
        let topic_ids = self.state.stored_topic_ids().into_iter();
        let mut topics: Vec<_> =
            topic_ids.filter_map(|id| self.measure_topic(id, policy)).collect();
        topics.sort_by_key(|topic| Reverse((topic.live.bytes, topic.stored_bytes)));
        topics
    }

    fn measure_topic(
        &self,
        topic_id: TopicId,
        policy: &wire::RetentionPolicy,
    ) -> Option<TopicUsage> {
        let (record, stored_bytes, mut live) = {
            let state = self.state.read();
            let topic = state.topic_including_deleted(topic_id)?;
            let pending = Size { count: topic.pending_count, bytes: topic.pending_bytes };
            (topic.record.clone(), Some(topic.stored_bytes()).filter(|bytes| *bytes > 0)?, pending)
        };
        if policy.is_disk_full && record.deleted_ms > 0 && !record.is_quarantined {
            // The cleaner purges the topic instead of copying it.
            return Some(TopicUsage {
                record,
                stored_bytes,
                live: Size::default(),
                holders: Vec::new(),
            });
        }
        let pending_kind = if record.deleted_ms > 0 { Kind::Deletion } else { Kind::Pending };
        let mut holders = BTreeMap::from([((pending_kind, None), live.bytes)]);
        let meter = Meter { state: &self.state, store: self.raft.store(), reads_max: READS_MAX };
        let now = self.recorded_log_time();
        let awaited =
            self.cluster_view.remote_consumers.awaited_groups.lock().get(&topic_id).copied();
        for ids in self.stored_queues(topic_id) {
            let liveness = self.state.read().liveness(ids, policy, now);
            let measured = meter.measure(ids, &liveness);
            live += measured.size;
            let holder = match awaited {
                Some(group_id) => (Kind::Subscription, Some(group_id)),
                None => holder_of(&self.state.read(), ids, policy, &liveness, measured.slowest),
            };
            *holders.entry(holder).or_default() += measured.size.bytes;
        }
        holders.retain(|_, bytes| *bytes > 0);
        let describe = |((kind, group_id), bytes): ((Kind, Option<GroupId>), u64)| {
            let name = |id| Some(self.state.read().groups.get(&id)?.name.clone());
            let consumer_group = group_id.and_then(name).unwrap_or_default();
            wire::SpaceHolder { kind: kind.into(), consumer_group, bytes }
        };
        let mut holders: Vec<_> = holders.into_iter().map(describe).collect();
        holders.sort_by_key(|holder| Reverse(holder.bytes));
        Some(TopicUsage { record, stored_bytes, live, holders })
    }

    /// Returns the queues of a topic that store messages. It releases the state lock between steps.
    pub(super) fn stored_queues(&self, topic_id: TopicId) -> Vec<TopicQueue> {
        let mut queues = Vec::new();
        let mut from = QueueId(0);
        loop {
            let state = self.state.read();
            let Some(topic) = state.topic_including_deleted(topic_id) else { return queues };
            let is_done = state.step(topic.queues_from(from), |(queue_id, queue)| {
                if queue.stored_bytes() > 0 {
                    queues.push(TopicQueue::new(topic_id, queue_id));
                }
                from = queue_id.next();
            });
            if is_done {
                return queues;
            }
        }
    }

    /// Returns the size of the log in bytes, and the part of it that is only in tiered storage. Blocks on
    /// the state store.
    pub fn log_bytes(&self) -> (u64, u64) {
        let remote = self.raft.store().manifest().remote_segments();
        let remote_bytes = remote.iter().map(|segment| segment.bytes).sum::<u64>();
        (self.raft.log().disk_bytes() + remote_bytes, remote_bytes)
    }
}

/// Returns what keeps the live messages of a queue, in which `slowest` has the largest lag.
fn holder_of(
    state: &State,
    ids: TopicQueue,
    policy: &wire::RetentionPolicy,
    liveness: &Liveness,
    slowest: Option<GroupId>,
) -> (Kind, Option<GroupId>) {
    let Some(topic) = state.topic_including_deleted(ids.topic) else {
        return (Kind::Deletion, None);
    };
    let kind = if topic.record.deleted_ms > 0 {
        Kind::Deletion
    } else if topic.record.settings().compacted() && !topic.is_incoming(ids.queue) {
        Kind::Compaction
    } else if policy.held_topic_ids.contains(&ids.topic.get()) {
        Kind::MissingBrokerGroup
    } else if *liveness == Liveness::ALL {
        Kind::Move
    } else if topic.record.settings().retention_ms() > 0
        && let Some(Rule::Unexpired(_)) = Rule::of(state, topic, policy)
    {
        Kind::Retention
    } else if let Some(group) = topic.record.name.strip_prefix(names::DEAD_LETTER_PREFIX) {
        return (Kind::DeadLetters, state.group(group).map(wire::GroupRecord::id));
    } else if let Some(group_id) = slowest {
        return (Kind::Subscription, Some(state.dead_letter_owner(group_id)));
    } else if let Some(group) =
        names::group_of_topic(&topic.record.name).and_then(|name| state.group(name))
    {
        return (Kind::Subscription, Some(group.id()));
    } else {
        Kind::NoSubscription
    };
    (kind, None)
}
