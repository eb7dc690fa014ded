//! Reconstructs the history of one message from the commit log.
//!
//! The broker writes no separate trace while messages flow. A query therefore scans the log from
//! the entry that enqueued the message, subject to size and time limits. The state says whether a
//! consumer group has passed the message, and the log says how. The scan ends as soon as it has
//! explained the state of every group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq::group_state::State;
use raftmq_proto::raftmq::history_event::Kind;
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::commit_log::ReadError;
use raftmq_raft_store::commit_log::format::FrameKind;
use tokio::sync::Semaphore;
use tonic::Status;

use super::replay::{History, Names, QueuePosition};
use super::{data_loss, find, find_topic, read_if_present, run_blocking};
use raftmq_core::compat::sent_back::sent_back_from;
use raftmq_core::node::Node;
use raftmq_core::peers::PEER_MESSAGE_BYTES_MAX;
use raftmq_state as state;
use raftmq_state::command::{Command, NewMessage, SEND, Visibility};
use raftmq_state::{IndexEntry, command, key_index};

/// The maximum number of log entries to scan for one history.
const ENTRIES_MAX: u64 = 2_000_000;
/// The maximum number of log bytes to scan for one history.
const BYTES_MAX: u64 = 2 << 30;
/// The maximum duration of a scan. It is below the admin client's default timeout of 10 s, so that
/// the client still receives a partial history.
const SCAN_TIMEOUT: Duration = Duration::from_secs(8);
/// The number of bytes to read from the log at a time.
const CHUNK_BYTES: usize = 4 << 20;
/// The maximum number of retries of a pull consumer to follow back to the original message.
const RETRIES_MAX: usize = 64;

/// Limits concurrent scans, because each keeps a CPU core and the disk busy.
static SCAN_PERMITS: Semaphore = Semaphore::const_new(2);

pub async fn history(
    node: &Node,
    request: wire::MessageHistoryRequest,
) -> Result<wire::MessageHistoryResponse, Status> {
    let topic_id = find_topic(&node.state.read(), &request.topic)?.id();
    node.refresh_remote_consumers().await;
    let names = Names::from_state(&node.state);
    let Ok(permit) = SCAN_PERMITS.try_acquire() else {
        let text = "too many concurrent message history queries on this node; retry later";
        return Err(Status::resource_exhausted(text));
    };
    let read = move |node: &Node| {
        // Hold the permit until the scan ends, even if the request is cancelled.
        // A chunk holds at least one log entry, which can be as large as a forwarded request.
        let _permits = (permit, node.memory.working_permit(PEER_MESSAGE_BYTES_MAX));
        read(node, topic_id, names, &request)
    };
    let mut response = run_blocking(node, read).await?;
    let times =
        response.events.iter_mut().flat_map(|event| [&mut event.time_ms, &mut event.until_ms]);
    let states = response.outcomes.iter_mut().chain(&mut response.current);
    let times = times.chain(states.map(|state| &mut state.until_ms));
    for time_ms in times.chain([&mut response.read_until_ms]) {
        *time_ms = node.due_to_wall(*time_ms).get();
    }
    Ok(response)
}

fn read(
    node: &Node,
    topic_id: TopicId,
    names: Names,
    request: &wire::MessageHistoryRequest,
) -> Result<wire::MessageHistoryResponse, Status> {
    let queue_id = request.queue_id();
    let offset = request.offset();
    let Some(mut position) = position_at(node, (topic_id, queue_id, offset)) else {
        let place = format!("offset {offset} in queue {queue_id} of {}", request.topic);
        return Err(Status::not_found(if find::has_expired(node, topic_id, queue_id, offset) {
            format!("the message at {place} has expired; retention deleted it with its history")
        } else {
            format!("no message at {place}")
        }));
    };
    let wire::Message { message_id, topic, .. } =
        node.read(&position.entry).map_err(data_loss)?.to_message();
    let mut positions = Vec::new();
    let mut stored = wire::HistoryEvent::default();
    for _ in 0..=RETRIES_MAX {
        let send_info = find_send(node, &names, &position)?;
        let copies = find::requeued(node, position.entry.log_index, position.entry.offset);
        for known in copies.into_iter().chain([position]).chain(send_info.position) {
            add_position(&mut positions, known);
        }
        stored = send_info.event;
        let Some(earlier) = send_info.sent_back_from else { break };
        // A client can choose any ID, which must not reveal the history of another message.
        let message = read_if_present(node, &earlier.entry)?;
        if message.is_none_or(|message| message.view().message_id != message_id) {
            break;
        }
        position = earlier;
    }
    positions.sort_by_key(|position| position.entry.enqueued_index());
    let from = positions.first().map_or(LogIndex(0), |first| first.entry.enqueued_index());
    // A relocated message is older than the log.
    let from = from.max(node.state.read().trimmed_before);
    let mut history = History::new(names, message_id.as_bytes(), positions);
    history.push_initial_event(stored);
    Scan {
        node,
        history,
        topic,
        states: Default::default(),
        observed_count: Default::default(),
        explained_after: Default::default(),
        end: Default::default(),
    }
    .run(from)
}

fn position_at(
    node: &Node,
    (topic_id, queue_id, offset): (TopicId, QueueId, QueueOffset),
) -> Option<QueuePosition> {
    let entry = state::index_entry(node.raft.store(), topic_id, queue_id, offset)?;
    Some(QueuePosition { topic_id, queue_id, offset, entry })
}

fn add_position(positions: &mut Vec<QueuePosition>, position: QueuePosition) {
    if !positions.iter().any(|known| known.is_same_position(&position)) {
        positions.push(position);
    }
}

/// Returns the states of the consumer groups that have so far received only from other broker
/// groups. Blocks on the state store.
fn unstarted_states(node: &Node, position: &QueuePosition) -> Vec<(GroupId, wire::GroupState)> {
    let unstarted = node
        .unstarted_ids(|ids| ids.topic == position.topic_id && position.entry.is_for(ids.group));
    let report = |ids: GroupTopic| {
        let cursors = node.start_cursors(ids)?;
        let (_, _, cursor) = cursors.iter().find(|(id, ..)| *id == position.queue_id)?;
        let is_skipped = position.offset < cursor.next_offset;
        let state = if is_skipped { State::StartedAfter } else { State::NotReached };
        let group = node.state.read().groups.get(&ids.group)?.name.clone();
        Some((ids.group, wire::GroupState { group, state: state.into(), ..Default::default() }))
    };
    unstarted.into_iter().filter_map(report).collect()
}

/// The original send of a message.
struct SendInfo {
    event: wire::HistoryEvent,
    /// The queue position that the send created, if it created one and it still exists.
    position: Option<QueuePosition>,
    /// If the send stored a copy that a pull consumer had sent back, the position of the original.
    sent_back_from: Option<QueuePosition>,
}

/// Finds the send command that stored a message, following its record back through any relocations
/// (copies to the tail of the log).
fn find_send(node: &Node, names: &Names, position: &QueuePosition) -> Result<SendInfo, Status> {
    let mut location = (position.entry.log_index, position.entry.offset);
    let mut event = wire::HistoryEvent { kind: Kind::Stored.into(), ..Default::default() };
    let from_index_entry = || {
        let event = wire::HistoryEvent {
            kind: Kind::Stored.into(),
            log_index: position.entry.enqueued_index().get(),
            time_ms: position.entry.stored_at.get(),
            place: Some(names.position(position)),
            ..Default::default()
        };
        Ok(SendInfo { event, position: Some(*position), sent_back_from: None })
    };
    if position.entry.is_relocated() {
        // Retention has deleted the send, or is about to.
        return from_index_entry();
    }
    loop {
        event.log_index = location.0.get();
        let Some((time, commands)) = commands_at(node, location.0)? else {
            return Ok(SendInfo { event, position: None, sent_back_from: None });
        };
        let mut relocated_from = None;
        let mut is_moved = false;
        for command in commands.into_iter().flat_map(split_commit) {
            match command {
                Command::Send(send) => {
                    let Some(message) =
                        send.messages.iter().find(|message| message.record_offset == location.1)
                    else {
                        continue;
                    };
                    let position = original_position(node, send.topic_id, location, position);
                    event.time_ms = time.get();
                    event.place = Some(match &position {
                        Some(position) => names.position(position),
                        None => wire::MessagePlace {
                            topic: names.topic(send.topic_id),
                            queue_id: message.queue_id.get(),
                            offset: state::NO_OFFSET.get(),
                        },
                    });
                    match message.visibility {
                        Visibility::Immediate | Visibility::Compacted { .. } => (),
                        Visibility::Delayed(due_ms) => event.until_ms = due_ms,
                        Visibility::OnCommit(_) => event.half = true,
                    }
                    let is_group_topic =
                        names::group_of_topic(&names.topic(send.topic_id)).is_some();
                    let from =
                        if is_group_topic { sent_back_from(&message.message_id) } else { None };
                    let sent_back_from = from.and_then(|from| position_at(node, from));
                    return Ok(SendInfo { event, position, sent_back_from });
                }
                Command::ImportTopic(_) | Command::AppendMoved(_) => is_moved = true,
                Command::Relocate(relocate) => {
                    let relocated =
                        relocate.records.iter().find(|record| record.record_offset == location.1);
                    relocated_from =
                        relocated_from.or(relocated.map(|record| record.reference.source()));
                }
                _ => (),
            }
        }
        let Some(source) = relocated_from.filter(|source| source.0 < location.0) else {
            if is_moved {
                // The send is in the log of another broker group.
                return from_index_entry();
            }
            return Err(Status::internal(format!("message not found in log entry {}", location.0)));
        };
        location = source;
    }
}

/// Returns the sends of a commit as separate commands, and any other command unchanged.
fn split_commit(command: Command) -> Vec<Command> {
    match command {
        Command::Commit(commit) => commit.sends.into_iter().map(Command::Send).collect(),
        other => vec![other],
    }
}

/// Returns the queue position that the send created, or `None` if it created none or the position
/// no longer exists. This is `known` itself, unless a later log entry enqueued `known`, as for a
/// dead letter. The queues of the topic are then searched for the send's record.
fn original_position(
    node: &Node,
    topic_id: TopicId,
    (log_index, record_offset): (LogIndex, u32),
    known: &QueuePosition,
) -> Option<QueuePosition> {
    if known.entry.requeued_index.is_none() {
        return Some(*known);
    }
    let queues = node.state.read().topics.get(&topic_id)?.queues.clone();
    let store = node.raft.store();
    let is_reached = |entry: &IndexEntry| entry.enqueued_index() >= log_index;
    QueueId::all().zip(queues).find_map(|(queue_id, queue)| {
        let first = |from, to| state::first_index_entry(store, topic_id, queue_id, from, to);
        let from = state::search_queue(queue, first, is_reached);
        let mut found = None;
        state::index_entries(store, topic_id, queue_id, from, queue.max, |offset, entry| {
            if entry.enqueued_index() > log_index {
                return false;
            }
            if entry.requeued_index.is_none() && entry.offset == record_offset {
                found = Some(QueuePosition { topic_id, queue_id, offset, entry });
            }
            found.is_none()
        });
        found
    })
}

/// Returns the timestamp and the commands of a log entry, or `None` if the entry is no longer in
/// the log.
fn commands_at(
    node: &Node,
    log_index: LogIndex,
) -> Result<Option<(LogTime, Vec<Command>)>, Status> {
    let frames = match node.raft.read_entries(log_index.get()..log_index.get() + 1, 1) {
        Ok(frames) => frames,
        Err(ReadError::Absent { .. }) => return Ok(None),
        Err(error) => return Err(data_loss(error)),
    };
    let decoded = frames.first().map(|(frame, _)| command::decode_entry(&frame.body));
    let decoded = decoded.transpose().map_err(data_loss)?;
    Ok(decoded.map(|(header, commands)| (header.time.log_ms, commands)))
}

/// A scan of the log for the history of one message.
struct Scan<'a> {
    node: &'a Node,
    history: History,
    /// The topic to which the message was sent, and to which it is redriven.
    topic: String,
    /// The current state of each consumer group, with the index of the message's position.
    states: Vec<(usize, GroupId, wire::GroupState)>,
    /// The number of positions that `states` covers.
    observed_count: usize,
    /// The last entry that enqueued the message or reset a group. The scan must not end before it.
    explained_after: LogIndex,
    /// The entry after the last one that `states` reflects.
    end: u64,
}

impl Scan<'_> {
    /// Replays the log from `from`. Marks the response as truncated if the scan reaches a limit.
    fn run(mut self, from: LogIndex) -> Result<wire::MessageHistoryResponse, Status> {
        let started = Instant::now();
        let mut response = wire::MessageHistoryResponse::default();
        let mut next = from.get();
        self.observe();
        while next < self.end && !(next > self.explained_after.get() && self.is_explained()) {
            response.is_truncated = response.read_entries >= ENTRIES_MAX
                || response.read_bytes >= BYTES_MAX
                || started.elapsed() >= SCAN_TIMEOUT
                || self.history.is_full();
            if response.is_truncated {
                break;
            }
            let frames =
                self.node.raft.read_entries(next..self.end, CHUNK_BYTES).map_err(data_loss)?;
            if frames.is_empty() {
                // A snapshot installation or retention has removed the entries during the scan.
                response.is_truncated = true;
                break;
            }
            let has_sends = self.states.iter().any(|(_, id, _)| self.may_send_back(*id));
            for (frame, raw) in frames {
                next = frame.index + 1;
                response.read_entries += 1;
                response.read_bytes += raw.len() as u64;
                if frame.kind != FrameKind::Normal {
                    continue;
                }
                let (header, commands) =
                    command::decode_entry_filtered(&frame.body, |kind| has_sends || kind != SEND)
                        .map_err(data_loss)?;
                let time = header.time.log_ms;
                self.history.dead_letters_unwanted = header.rules.keeps_unconsumed;
                response.read_until_ms = response.read_until_ms.max(time.get());
                let log_index = LogIndex(frame.index);
                for (topic_id, copy) in self.history.replay_entry(log_index, time, &commands) {
                    self.follow(topic_id, copy, log_index);
                }
            }
        }
        self.confirm(next >= self.end);
        // A pull consumer can send a message back before its group has an offset in the queue.
        let observed: BTreeSet<_> =
            self.states.iter().map(|(index, id, _)| (*index, *id)).collect();
        for (index, group_id) in self.history.ended().filter(|key| !observed.contains(key)) {
            if let Some(group) = self.history.names.groups.get(&group_id).cloned() {
                let state =
                    wire::GroupState { group, state: State::Passed.into(), ..Default::default() };
                self.states.push((index, group_id, state));
            }
        }
        let outcome = |(index, group_id, state): &(usize, GroupId, wire::GroupState)| {
            let place = Some(self.history.names.position(&self.history.positions[*index]));
            // A reset in the entries that were not replayed may have changed the outcome.
            if response.is_truncated && self.last_reset(*index, *group_id) >= Some(LogIndex(next)) {
                return wire::GroupState { place, ..state.clone() };
            }
            wire::GroupState { place, ..self.outcome(*index, *group_id, state, next >= self.end) }
        };
        response.outcomes = self.states.iter().map(outcome).collect();
        let mut oldest_first: Vec<_> = self.states.iter().zip(&response.outcomes).collect();
        oldest_first
            .sort_by_key(|((index, ..), _)| self.history.positions[*index].entry.enqueued_index());
        let newest = oldest_first.into_iter().map(|(_, outcome)| (&outcome.group, outcome));
        response.current = BTreeMap::from_iter(newest).into_values().cloned().collect();
        response.events = self.history.into_events();
        Ok(response)
    }

    /// Confirms events with the current state. `is_complete` says whether the replay has reached the
    /// end of the log.
    fn confirm(&mut self, is_complete: bool) {
        for (index, group_id, reported) in &self.states {
            let key = (*index, *group_id);
            let QueuePosition { topic_id, queue_id, offset, .. } = self.history.positions[*index];
            let state = self.node.state.read();
            let cursor = state.cursor(GroupTopic::new(*group_id, topic_id), queue_id);
            if let Some(record) = cursor.and_then(|cursor| cursor.inflight.get(&offset)?.inflight())
            {
                self.history.confirm_delivery(key, record);
            } else if is_complete && reported.state() == State::Passed {
                self.history.confirm_passed(key);
            }
        }
    }

    /// Reads the states of the consumer groups at the positions that are new.
    fn observe(&mut self) {
        for (index, position) in self.history.positions.iter().enumerate().skip(self.observed_count)
        {
            self.explained_after = self.explained_after.max(position.entry.enqueued_index());
            let mut states = find::group_states(self.node, position);
            states.extend(unstarted_states(self.node, position));
            for (group_id, reported) in states {
                let reset_at = self.last_reset(index, group_id).unwrap_or_default();
                self.explained_after = self.explained_after.max(reset_at);
                self.states.push((index, group_id, reported));
            }
        }
        self.observed_count = self.history.positions.len();
        self.end = self.node.raft.applied().position.map_or(0, |position| position.index + 1);
    }

    /// Adds the positions of a copy that a pull consumer has sent back in the entry at `log_index`.
    fn follow(&mut self, topic_id: TopicId, copy: &NewMessage, log_index: LogIndex) {
        let node = self.node;
        let sends =
            key_index::by_message_id(&node.state, node.raft.store(), topic_id, &copy.message_id);
        let queued = sends.into_iter().filter_map(|send| send.position);
        let queued = queued.filter_map(|(id, offset)| position_at(node, (topic_id, id, offset)));
        for position in queued.chain(find::requeued(node, log_index, copy.record_offset)) {
            add_position(&mut self.history.positions, position);
            // A pop consumer may have dead-lettered the copy.
            for later in find::requeued(node, position.entry.log_index, position.entry.offset) {
                add_position(&mut self.history.positions, later);
            }
        }
        self.observe();
    }

    /// Returns whether the group has a topic to which a pull consumer could have sent the message.
    fn may_send_back(&self, group_id: GroupId) -> bool {
        let state = self.node.state.read();
        state.groups.get(&group_id).is_some_and(|group| {
            let names = [names::retry_topic(&group.name), names::dead_letter_topic(&group.name)];
            names.iter().any(|name| state.topic(name).is_some())
        })
    }

    /// Returns the log index of the group's last reset or rewind in the queue of position `index`.
    fn last_reset(&self, index: usize, group_id: GroupId) -> Option<LogIndex> {
        let position = &self.history.positions[index];
        let ids = GroupTopic::new(group_id, position.topic_id);
        self.node.state.read().cursor(ids, position.queue_id)?.last_reset_index
    }

    /// Returns whether the rest of the log cannot add to the history.
    fn is_explained(&self) -> bool {
        self.states.iter().all(|(index, group_id, state)| {
            match self.outcome(*index, *group_id, state, false).state() {
                // A pull consumer sends a message back before it commits a later offset.
                State::NotReached => !self.may_send_back(*group_id),
                State::InFlight
                | State::WaitingForRetry
                | State::InvisibleChanged
                | State::HeldBack
                | State::Passed
                | State::DeadLetterRemoved => false,
                _ => true,
            }
        })
    }

    /// Refines the `current` state of a group with the replay. `is_complete` says whether the
    /// replay has reached the end of the log.
    fn outcome(
        &self,
        index: usize,
        group_id: GroupId,
        current: &wire::GroupState,
        is_complete: bool,
    ) -> wire::GroupState {
        let position = &self.history.positions[index];
        let mut outcome = current.clone();
        let is_unexplained =
            |last: &wire::HistoryEvent| last.kind() == Kind::InvisibleChanged && !last.is_failure;
        if current.state() == State::WaitingForRetry
            && self.history.last_event((index, group_id)).is_some_and(is_unexplained)
        {
            outcome.set_state(State::InvisibleChanged);
        }
        let Some(end) = self.history.end(index, group_id) else {
            if is_complete
                && current.state() == State::Passed
                && !self.history.is_touched(index, group_id)
                && self.may_start_later(group_id, position)
            {
                outcome.set_state(State::StartedAfter);
            }
            return outcome;
        };
        let is_sent_back = matches!(end.kind(), Kind::SentBack | Kind::DeadLettered);
        if current.state() != State::Passed && !(is_complete && is_sent_back) {
            return outcome;
        }
        outcome.attempt = end.attempt;
        outcome.until_ms = end.until_ms;
        outcome.set_state(match end.kind() {
            Kind::Acked => State::Acknowledged,
            Kind::Filtered => State::Filtered,
            Kind::Expired => State::Expired,
            Kind::OffsetReset => State::SkippedByReset,
            Kind::StartedAfter => State::StartedAfter,
            Kind::OffsetCommitted => State::OffsetCommitted,
            Kind::SentBack => State::SentBack,
            Kind::DeadLettered => self.dead_letter_state(position, end, is_complete),
            _ => State::Passed,
        });
        outcome
    }

    /// Returns whether a subscription can create the group's cursor after existing messages. Such a
    /// command does not contain the offset.
    fn may_start_later(&self, group_id: GroupId, position: &QueuePosition) -> bool {
        let state = self.node.state.read();
        // A cursor that a move has imported may have passed the message for any reason.
        if state
            .topics
            .get(&position.topic_id)
            .is_some_and(|topic| !topic.record.origins.is_empty())
        {
            return false;
        }
        let start = state.groups.get(&group_id).and_then(|group| group.settings().start);
        state::is_lite(position.queue_id)
            || start.is_some_and(|start| start.kind() != wire::start::Kind::Earliest)
    }

    /// Returns what became of the dead letter that `event` created. The log does not record the
    /// offset of a dead letter, so the cause of its removal is found by excluding the others.
    fn dead_letter_state(
        &self,
        position: &QueuePosition,
        event: &wire::HistoryEvent,
        is_complete: bool,
    ) -> State {
        let history = &self.history;
        let created = LogIndex(event.log_index);
        // The dead letter can be newer than the positions with which the scan began.
        let copies = find::requeued(self.node, position.entry.log_index, position.entry.offset);
        let state = self.node.state.read();
        let topic = state.topic(&names::dead_letter_topic(&event.group));
        let topic = topic.filter(|topic| topic.record.created_ms <= event.time_ms);
        let is_dead_letter = |copy: &QueuePosition| {
            topic.is_some_and(|topic| topic.id() == copy.topic_id)
                && copy.entry.enqueued_index() == created
        };
        if history.positions.iter().chain(&copies).any(is_dead_letter) {
            return State::DeadLettered;
        }
        if history.is_redriven_after(event) {
            return State::Redriven;
        }
        let Some(topic) = topic else { return State::DeadLetterRemoved };
        let is_later = |last: Option<&LogIndex>| last.is_some_and(|last| *last > created);
        let may_be_purged = is_later(history.last_purge.get(&topic.id()));
        // A redriven copy outlives an older message of the same topic.
        let may_be_redriven = history.names.topic(position.topic_id) != self.topic
            && (!is_complete || is_later(history.last_redrive.get(&topic.id())));
        let is_untrimmed = topic.queues.iter().all(|queue| queue.min == QueueOffset(0));
        let is_retained = is_complete
            && topic.record.settings().retention_ms() == 0
            && history.last_topic_update < created
            && state.trimmed_before <= created;
        match (may_be_purged, is_untrimmed || is_retained) {
            _ if may_be_redriven => State::DeadLetterRemoved,
            (true, true) => State::Purged,
            (false, false) if is_complete => State::DeadLetterExpired,
            _ => State::DeadLetterRemoved,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use raftmq_core::node::test_util::{
        occupy_blocking_thread, single_node_fixture, with_one_blocking_thread,
    };

    #[tokio::test(flavor = "multi_thread")]
    async fn pops_that_the_state_machine_rejected_are_not_reported_as_deliveries() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
        let group = wire::CreateGroup { name: "g".to_owned(), settings: Some(Default::default()) };
        let message = |offset: u64| {
            let message = wire::Message { message_id: offset.to_string(), ..Default::default() };
            NewMessage {
                message_id: offset.to_string().into(),
                message_group_hash: 7,
                record: raftmq_core::log::Record::new(message).bytes().clone(),
                ..Default::default()
            }
        };
        let send = command::Send { topic_id: TopicId(1), messages: (0..3).map(message).collect() };
        let pop = |offset: u64, predicted_tags| {
            let part = wire::QueuePop {
                from_offset: offset,
                next_offset: offset + 1,
                taken: vec![offset],
                taken_message_groups: vec![7],
                predicted_tags,
                ..Default::default()
            };
            Command::Pop(wire::Pop {
                group_id: 1,
                topic_id: 1,
                queues: vec![part],
                visible_at_ms: (node.log_time() + 600_000).get(),
                ..Default::default()
            })
        };
        for command in [
            Command::CreateTopic(topic),
            Command::CreateGroup(group),
            Command::Send(send),
            pop(0, Vec::new()),
            // The first message of the message group is unconsumed, so this one is deferred.
            pop(1, Vec::new()),
            // The predicted tag is wrong.
            pop(2, vec![9]),
        ] {
            node.proposer.propose(&command).await.unwrap();
        }
        // The scan ends at the applied index, which may lag behind the reply to a proposal.
        node.proposer.propose(&Command::Renew(wire::Renew::default())).await.unwrap();
        let names = Names::from_state(&node.state);
        // Only the pop that the state machine has accepted gets an attempt number.
        for (offset, attempt, state) in
            [(0, 1, State::InFlight), (1, 0, State::HeldBack), (2, 0, State::NotReached)]
        {
            let request = wire::MessageHistoryRequest { offset, ..Default::default() };
            let response = read(&node, TopicId(1), names.clone(), &request).unwrap();
            let kinds: Vec<_> = response.events.iter().map(wire::HistoryEvent::kind).collect();
            assert_eq!(response.outcomes[0].state(), state);
            assert_eq!(kinds, [Kind::Stored, Kind::Selected]);
            assert_eq!(response.events[1].attempt, attempt);
        }
        raft.shutdown().await;
    }

    /// If cancellation released the permit, retries could start ever more concurrent scans.
    #[test]
    fn cancelled_request_holds_its_permit_until_the_scan_ends() {
        with_one_blocking_thread(async {
            let (node, raft, _directory) = single_node_fixture().await;
            node.wait_for_leadership().await;
            let topic =
                wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
            node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
            let busy = occupy_blocking_thread();
            let request =
                wire::MessageHistoryRequest { topic: "t".to_owned(), ..Default::default() };
            assert!(history(&node, request).now_or_never().is_none());
            assert_eq!(SCAN_PERMITS.available_permits(), 1);
            busy.release().await;
            raft.shutdown().await;
        });
    }
}
