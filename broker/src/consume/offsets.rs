//! Offset requests of pull consumers: queue bounds, and reading and committing a group's offsets.

use futures::future::join_all;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::state::StateStore;
use serde::Deserialize;
use serde::Serialize;

use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Refusal;
use crate::call::Subject;
use crate::log::clock;
use crate::node::Node;
use crate::node::clients::Start;
use crate::node::pulls::Noted;
use crate::state;
use crate::state::CommandReply;
use crate::state::Queue;
use crate::state::command::Command;

/// A queue that was resolved from its topic name and queue id.
pub(super) struct Found {
    pub(super) topic_id: u32,
    pub(super) queue_id: u32,
    pub(super) queue: Queue,
}

pub(super) fn find_queue(node: &Node, topic: &str, queue_id: i64) -> Result<Found, Refusal> {
    let state = node.state.read();
    let found = state.topic(topic).ok_or_else(|| Refusal::TopicNotFound(topic.to_owned()))?;
    let queue = usize::try_from(queue_id).ok().and_then(|id| found.queues.get(id)).copied();
    let queue = queue.ok_or_else(|| {
        let last = found.queues.len().saturating_sub(1);
        Refusal::NoQueue { topic: topic.to_owned(), queue_id, last }
    })?;
    Ok(Found { topic_id: found.record.id, queue_id: queue_id as u32, queue })
}

/// Checks that `offset` is within the queue or at its end, and returns it.
pub(super) fn within(offset: i64, queue: Queue) -> Result<u64, Refusal> {
    let Queue { min, max, .. } = queue;
    let found = u64::try_from(offset).ok().filter(|offset| (min..=max).contains(offset));
    found.ok_or(Refusal::OffsetOutside { offset, min, max })
}

/// Confirms leadership with a quorum, so that subsequent reads reflect every acknowledged write.
async fn confirm(node: &Node) -> Result<(), Failure> {
    let confirmed = node.raft.confirm_leadership().await;
    confirmed.map_err(|_| Failure::Elsewhere(ProposeError::NotLeader))
}

/// A request for the offset at which a consumer group resumes in a queue.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetOffset {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) queue_id: i64,
    /// Whether a group without an offset starts at 0 if the topic is not older than the group,
    /// regardless of its start position. Such a topic has no messages that predate the group.
    pub(crate) whole_if_younger: bool,
}

impl Call for GetOffset {
    const NAME: &'static str = "get-offset";
    /// This is the first request of a remoting consumer, also for its group's retry topic, so the
    /// topic and group may not exist yet.
    const CREATES: bool = true;
    type Answer = u64;

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    async fn carry_out(&self, node: &Node, caller: &Caller) -> Result<u64, Failure> {
        self.begin(node, caller).await?;
        confirm(node).await?;
        let Found { topic_id, queue_id, .. } = find_queue(node, &self.topic, self.queue_id)?;
        let group_id = node.group_id(&self.group)?;
        // Flush the offsets buffered from pulls, so that a member that takes over the queue resumes
        // at the latest one.
        if let Some(noted) = node.commits.take((group_id, topic_id)) {
            commit_noted(node, (group_id, topic_id), noted).await?;
        }
        let state = node.state.read();
        let consumption = state.consumptions.get(&(group_id, topic_id));
        let progress = consumption.and_then(|it| it.progress(queue_id));
        let is_younger = || {
            let (topic, group) = (state.topics.get(&topic_id), state.groups.get(&group_id));
            topic.zip(group).is_some_and(|(it, group)| it.record.created_ms >= group.created_ms)
        };
        match progress {
            Some(progress) => Ok(progress.commit_offset()),
            None if self.whole_if_younger && is_younger() => Ok(0),
            None => {
                let (group, topic) = (self.group.clone(), self.topic.clone());
                Err(Refusal::NoOffset { group, topic, queue_id }.into())
            }
        }
    }
}

impl GetOffset {
    /// Stores the group's initial offsets in all queues of the topic before any remoting member
    /// reads one. A member that takes over a queue before the first commit then starts at the same
    /// offset.
    async fn begin(&self, node: &Node, caller: &Caller) -> Result<(), Failure> {
        let Some(start) = node.clients.start(&caller.client_id, &self.group) else { return Ok(()) };
        let Some(first) = self.beginnings(node, start) else { return Ok(()) };
        let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
        let ids = (first.group_id, first.topic_id);
        let lane = node.lanes.lane(term, ids);
        // Serialize with other members that are doing the same. Acquiring fails only if the
        // semaphore is closed, which never happens.
        let _turn = lane.reading.acquire().await;
        if let Some(beginnings) = self.beginnings(node, start) {
            node.proposer.propose(&Command::SetOffsets(beginnings)).await?;
            // Pull consumers do not need the dispatcher.
            node.lanes.forget(ids);
        }
        Ok(())
    }

    /// Returns the initial offsets for the queues in which the group has none. Returns `None` if
    /// the requested queue already has an offset, or if the group starts at a timestamp that only
    /// the client knows.
    fn beginnings(&self, node: &Node, start: Start) -> Option<wire::SetOffsets> {
        let state = node.state.read();
        let (group, topic) = (state.group(&self.group)?, state.topic(&self.topic)?);
        let (group_id, topic_id) = (group.id, topic.record.id);
        let from_first = start == Start::First || topic.record.created_ms >= group.created_ms;
        if topic.is_lite() || !from_first && start == Start::Timestamp {
            return None;
        }
        let consumption = state.consumptions.get(&(group_id, topic_id));
        let has_offset = |queue_id| consumption.is_some_and(|it| it.progress(queue_id).is_some());
        let new = (0..).zip(&topic.queues).filter(|(queue_id, _)| !has_offset(*queue_id));
        let queues = Vec::from_iter(new.map(|(queue_id, queue)| wire::QueueOffset {
            queue_id,
            offset: if from_first { queue.min } else { queue.max },
        }));
        let is_new = queues.iter().any(|queue| i64::from(queue.queue_id) == self.queue_id);
        is_new.then_some(wire::SetOffsets { group_id, topic_id, queues })
    }
}

/// A request to set a group's offset in a queue. Moving the offset backwards discards the group's
/// in-flight deliveries in that queue.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CommitOffset {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) queue_id: i64,
    pub(crate) offset: i64,
    /// Whether the caller is a remoting client that is or was a member of the group, as opposed to
    /// an admin tool.
    pub(crate) has_joined: bool,
}

impl Call for CommitOffset {
    const NAME: &'static str = "commit-offset";
    type Answer = ();

    fn shares_stream(&self) -> bool {
        true
    }

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    async fn carry_out(&self, node: &Node, caller: &Caller) -> Result<(), Failure> {
        if self.is_late(node, caller) {
            return Ok(());
        }
        let found = find_queue(node, &self.topic, self.queue_id)?;
        let group_id = node.group_id(&self.group)?;
        let offset = within(self.offset, found.queue)?;
        node.commits.forget((group_id, found.topic_id), found.queue_id);
        let Some(command) = commit(node, group_id, &found, offset) else { return Ok(()) };
        match node.proposer.propose(&command).await? {
            CommandReply::Rejected(rejection) => Err(rejection.into()),
            _ => Ok(()),
        }
    }
}

impl CommitOffset {
    /// Returns whether the commit must be ignored: either another member now holds the queue lock,
    /// or the caller has left the group and would rewind the remaining members.
    fn is_late(&self, node: &Node, caller: &Caller) -> bool {
        let state = node.state.read();
        let group_id = state.group(&self.group).map(|group| group.id);
        let ids = group_id.zip(state.topic(&self.topic).map(|topic| topic.record.id));
        let consumption = ids.and_then(|ids| state.consumptions.get(&ids));
        let lock = consumption.and_then(|it| it.locks.get(&(self.queue_id as u32)));
        let is_locked = |lock: &wire::LockRecord| {
            lock.client_id != caller.client_id && lock.until_ms > clock::not_before(state.time_ms)
        };
        if node.clients.is_member(&caller.client_id, &self.group) {
            return lock.is_some_and(is_locked);
        }
        let progress = consumption.and_then(|it| it.progress(self.queue_id as u32));
        let goes_back = progress.is_some_and(|it| (self.offset as u64) < it.commit_offset());
        // Admin tools are not members either, but they may rewind a group.
        self.has_joined && goes_back && node.clients.is_divided(&self.group)
    }
}

/// Builds the command that sets a group's offset. Returns `None` if the offset is unchanged, which
/// is common because most consumers commit the same offset repeatedly.
fn commit(node: &Node, group_id: u32, found: &Found, offset: u64) -> Option<Command> {
    let Found { topic_id, queue_id, .. } = *found;
    let goes_back = {
        let state = node.state.read();
        let consumption = state.consumptions.get(&(group_id, topic_id));
        let progress = consumption.and_then(|it| it.progress(queue_id));
        if progress.is_some_and(|it| it.next_offset == offset && it.inflight.is_empty()) {
            return None;
        }
        progress.is_some_and(|it| offset < it.next_offset)
    };
    let queues = vec![wire::QueueOffset { queue_id, offset }];
    Some(match goes_back {
        true => Command::SetOffsets(wire::SetOffsets { group_id, topic_id, queues }),
        false => forward((group_id, topic_id), queues),
    })
}

/// Builds the command that advances a group's offsets.
fn forward((group_id, topic_id): (u32, u32), queues: Vec<wire::QueueOffset>) -> Command {
    Command::CommitOffsets(wire::CommitOffsets { group_id, topic_id, queues })
}

/// Buffers the commit offset of a pull request until [`commit_pulled`] runs, because a log entry
/// per pull would cost more than the pull itself.
///
/// The group's first offset in a queue is stored immediately. Without it, a member that takes over
/// the queue would start at the end.
pub(super) async fn commit_soon(
    node: &Node,
    group_id: u32,
    found: &Found,
    offset: u64,
) -> Result<(), Failure> {
    let Found { topic_id, queue_id, queue: Queue { min, max, .. } } = *found;
    if !(min..=max).contains(&offset) {
        return Ok(());
    }
    let ids = (group_id, topic_id);
    let known = node.state.read().consumptions.get(&ids).and_then(|consumption| {
        Some((consumption.progress(queue_id)?.next_offset, consumption.reset_at))
    });
    match known {
        Some((known, _)) if known >= offset => (),
        Some((_, reset_at)) => node.commits.note(ids, reset_at, queue_id, offset),
        None => {
            let first = forward(ids, vec![wire::QueueOffset { queue_id, offset }]);
            node.proposer.propose(&first).await?;
        }
    }
    Ok(())
}

/// Commits the offsets buffered from pull requests, with one command per group and topic. Failures
/// are ignored, because later pulls send the offsets again.
pub(crate) async fn commit_pulled(node: &Node) {
    let all = node.commits.take_all().into_iter();
    join_all(all.map(|(ids, noted)| commit_noted(node, ids, noted))).await;
}

async fn commit_noted(node: &Node, ids: (u32, u32), noted: Noted) -> Result<(), Failure> {
    let queues = node.state.read().consumptions.get(&ids).map_or(Vec::new(), |consumption| {
        // Discard offsets that were buffered before a reset, because they would undo it.
        let offsets = noted.offsets.into_iter().filter(|_| consumption.reset_at == noted.reset_at);
        let is_ahead = |(queue_id, offset): &(u32, u64)| {
            consumption.progress(*queue_id).is_some_and(|it| it.next_offset < *offset)
        };
        let ahead = offsets.filter(is_ahead);
        ahead.map(|(queue_id, offset)| wire::QueueOffset { queue_id, offset }).collect()
    });
    if !queues.is_empty() {
        node.proposer.propose(&forward(ids, queues)).await?;
    }
    Ok(())
}

/// A position in a queue.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Position {
    Begin,
    End,
    /// The first message stored at or after this Unix time in milliseconds.
    Time(u64),
}

/// A request for the offset that corresponds to a position in a queue.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueryOffset {
    pub(crate) topic: String,
    pub(crate) queue_id: i64,
    pub(crate) position: Position,
}

impl Call for QueryOffset {
    const NAME: &'static str = "query-offset";
    type Answer = u64;

    fn subject(&self) -> Subject<'_> {
        Subject::topic(&self.topic)
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<u64, Failure> {
        confirm(node).await?;
        let Found { topic_id, queue_id, queue } = find_queue(node, &self.topic, self.queue_id)?;
        Ok(match self.position {
            Position::Begin => queue.min,
            Position::End => queue.max,
            Position::Time(time_ms) => {
                let look_up = move |store: &StateStore| {
                    state::offset_at(store, topic_id, queue_id, queue, time_ms)
                };
                node.raft.look_up(look_up).await
            }
        })
    }
}
