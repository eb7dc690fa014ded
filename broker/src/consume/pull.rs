//! Pull consumption: the consumer tracks its offsets and reads a queue from an offset that it
//! chooses.
//!
//! A pull creates no in-flight deliveries. Any number of consumers may read the same messages, and
//! only an offset commit moves a group's cursor. Broadcast consumption relies on this.
//!
//! A follower serves a backlog from its local log and only reports the read to the leader
//! ([`NotePull`]).

use std::sync::Arc;
use std::time::Duration;

use raftmq_raft_store::Leadership;
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::commit_log::ReadError;
use raftmq_raft_store::state::StateStore;
use serde::Deserialize;
use serde::Serialize;
use tokio::time::Instant;

use super::Placed;
use super::offsets;
use super::offsets::Found;
use super::receive::PAUSE_MIN;
use super::unreadable;
use super::waiting_time;
use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Refusal;
use crate::call::Subject;
use crate::lanes::Filter;
use crate::lanes::Lane;
use crate::lanes::is_quick;
use crate::lanes::judge_all;
use crate::log::Record;
use crate::node::Node;
use crate::node::memory::HeldAnswer;
use crate::state;
use crate::state::IndexEntry;
use crate::state::Queue;
use crate::state::Topic;

/// The maximum interval between polls of a waiting pull. New messages wake it earlier.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of index entries that one read scans.
const SCANNED_MAX: usize = 2048;
/// The size in bytes at which no more messages are added to a response.
const ANSWER_BYTES_MAX: usize = 2 << 20;
/// The timeout for a read on a follower.
const FOLLOWER_READS_WITHIN: Duration = Duration::from_millis(200);
/// The period for which a follower forwards all pulls to the leader after a read has timed out.
const LEADER_READS_FOR: Duration = Duration::from_secs(30);

/// A request to read messages starting at an offset. It long-polls if there are none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pull {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) queue_id: i64,
    pub(crate) offset: i64,
    pub(crate) filter: Filter,
    /// The maximum number of messages, from 1 to 32.
    pub(crate) count: usize,
    /// The maximum time to wait for the first message.
    pub(crate) wait: Duration,
    /// The group's commit offset in this queue, if the consumer piggybacks one on the pull.
    pub(crate) commit: Option<u64>,
    /// The applied log index of the receiving node when the request arrived. A pull is retried on
    /// the next leader, and its commit must not undo an offset reset that happened after this
    /// index.
    pub(crate) commit_at: Option<u64>,
}

/// The response to a pull request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Pulled {
    pub(crate) messages: Vec<Placed>,
    /// The offset at which the next pull starts.
    pub(crate) next_offset: u64,
    pub(crate) topic_id: u32,
    /// The first offset of the queue.
    pub(crate) min_offset: u64,
    /// The end offset of the queue (exclusive).
    pub(crate) max_offset: u64,
}

impl Pulled {
    /// Returns the size of each message in bytes.
    fn sizes(&self) -> impl Iterator<Item = u64> {
        self.messages.iter().map(|it| it.message.bytes().len() as u64)
    }
}

/// A follower's report to the leader of the messages that it read for a pull. The response is
/// whether the follower may deliver them, since it may not yet know that the topic was recreated or
/// that the group has a rate limit.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NotePull {
    pull: Pull,
    topic_id: u32,
    /// The size of each message in bytes.
    pub(crate) sizes: Vec<u64>,
}

impl NotePull {
    /// Returns the consumer group, topic id and queue id of the pull.
    pub(crate) fn read_by(&self) -> (String, u32, i64) {
        (self.pull.group.clone(), self.topic_id, self.pull.queue_id)
    }

    /// Returns a report of further messages from the same queue, without a commit offset.
    pub(crate) fn with_further(self, sizes: Vec<u64>) -> Self {
        Self { pull: Pull { commit: None, ..self.pull }, sizes, ..self }
    }
}

impl Call for NotePull {
    const NAME: &'static str = "note-pull";
    type Answer = bool;

    fn shares_stream(&self) -> bool {
        true
    }

    fn subject(&self) -> Subject<'_> {
        self.pull.subject()
    }

    async fn carry_out(&self, node: &Node, caller: &Caller) -> Result<bool, Failure> {
        let known = self.pull.unlimited(node).filter(|(_, it)| it.topic_id == self.topic_id);
        let Some((group_id, found)) = known else { return Ok(false) };
        if let Some(offset) = self.pull.committed(node, caller) {
            offsets::commit_soon(node, group_id, &found, offset).await?;
        }
        super::count_out(node, (group_id, found.topic_id), false, self.sizes.iter().copied());
        Ok(true)
    }
}

impl Call for Pull {
    const NAME: &'static str = "pull";
    const CREATES: bool = true;
    type Answer = Pulled;

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    fn decoded_bytes(&self) -> usize {
        self.filter.bytes()
    }

    fn nothing(&self) -> Option<Pulled> {
        let offset = self.offset.max(0) as u64;
        Some(Pulled {
            messages: Vec::new(),
            next_offset: offset,
            topic_id: 0,
            min_offset: offset,
            max_offset: offset,
        })
    }

    async fn carry_out(&self, node: &Node, caller: &Caller) -> Result<Pulled, Failure> {
        let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
        let until = Instant::now() + waiting_time(caller, self.wait);
        let mut commit = self.committed(node, caller);
        let (mut offset, mut topic_id) = (self.offset, None);
        loop {
            if node.state.read().topic(&self.topic).is_some_and(Topic::is_lite) {
                return Err(Refusal::OnlyLiteConsumers(self.topic.clone()).into());
            }
            let found = offsets::find_queue(node, &self.topic, self.queue_id)?;
            if *topic_id.get_or_insert(found.topic_id) != found.topic_id {
                // The topic was recreated, so the consumer's offset does not refer to its messages.
                let Queue { min, max, .. } = found.queue;
                return Err(Refusal::OffsetOutside { offset, min, max }.into());
            }
            let woken = node.pulls.at((found.topic_id, found.queue_id));
            // Register before reading the queue, so that no wakeup is lost.
            let arrived = woken.arrived.notified();
            let group_id = node.group_id(&self.group)?;
            if let Some(offset) = commit.take() {
                offsets::commit_soon(node, group_id, &found, offset).await?;
            }
            let rate_max =
                node.state.read().groups.get(&group_id).map_or(0, |it| it.receive_rate_max);
            let allowed = match caller.answer.has_room() {
                true => node.rates.receive(group_id, rate_max, self.count),
                false => Err(PAUSE_MIN),
            };
            let count = *allowed.as_ref().unwrap_or(&0);
            let lane = || node.lanes.lane(term, (group_id, found.topic_id));
            let judging = self.filter.needs_properties().then(lane);
            let pulled =
                self.read(node, &caller.answer, judging.as_deref(), &found, offset, count).await;
            let read_count = pulled.as_ref().map_or(0, |pulled| pulled.messages.len());
            node.rates.received(group_id, rate_max, count, read_count);
            let pulled = pulled?;
            let now = Instant::now();
            if !pulled.messages.is_empty() || now >= until {
                super::count_out(node, (group_id, found.topic_id), false, pulled.sizes());
                return Ok(pulled);
            }
            caller.answer.hold(0);
            // Do not rescan messages that the filter rejected.
            offset = pulled.next_offset as i64;
            if allowed.is_ok() && pulled.next_offset < found.queue.max {
                tokio::task::yield_now().await;
                continue;
            }
            let pause = match allowed {
                Ok(_) => LOOK_INTERVAL,
                Err(pause) => pause.max(PAUSE_MIN),
            };
            tokio::select! {
                () = arrived, if allowed.is_ok() => (),
                () = tokio::time::sleep_until(until.min(now + pause)) => (),
                () = node.until_not_leading(term) => {
                    return Err(Failure::Elsewhere(ProposeError::NotLeader));
                }
            }
        }
    }
}

/// The messages selected for one response, based only on their index entries.
#[derive(Default)]
struct Picked {
    entries: Vec<(u64, IndexEntry)>,
    bytes: usize,
    scanned: usize,
    /// The offset at which reading resumes.
    next_offset: u64,
}

impl Picked {
    /// Charges the messages to the response memory budget. If other requests have exhausted the
    /// budget, drops the messages and resumes at `from`.
    fn hold(&mut self, answer: &HeldAnswer, from: u64) {
        if !self.entries.is_empty() && !answer.try_hold(self.bytes) {
            *self = Self { next_offset: from, ..Self::default() };
        }
    }

    fn is_full(&self, count: usize) -> bool {
        self.entries.len() >= count || self.bytes >= ANSWER_BYTES_MAX || self.scanned >= SCANNED_MAX
    }

    fn add(&mut self, filter: &Filter, offset: u64, entry: IndexEntry) {
        self.scanned += 1;
        self.next_offset = offset + 1;
        if filter.may_match(entry.tag_hash) {
            self.bytes += entry.length as usize;
            self.entries.push((offset, entry));
        }
    }
}

impl Pull {
    /// Serves the pull from a follower's local log. Returns the messages and the report that the
    /// leader must approve before they are delivered.
    ///
    /// Returns `None` unless this node is a follower and has more messages than fit in one
    /// response, because near the end of a queue the leader may have newer ones.
    pub(crate) async fn read_at_follower(
        &self,
        node: &Node,
        caller: &Caller,
    ) -> Option<(Pulled, NotePull)> {
        let follows = matches!(*node.leadership.borrow(), Leadership::Remote { .. });
        // SQL92 filters are evaluated on the leader, whose dispatchers limit their concurrency.
        if !follows || self.filter.needs_properties() || node.raft.is_quarantined() {
            return None;
        }
        if node.read_slowly_at.lock().is_some_and(|at| at.elapsed() < LEADER_READS_FOR) {
            return None;
        }
        let (_, found) = self.unlimited(node)?;
        if self.offset >= found.queue.max as i64 - self.count as i64 || !caller.answer.has_room() {
            return None;
        }
        // Use a separate memory permit: after a timeout the read keeps running on its thread, while
        // the caller's permit accounts for the leader's response.
        let reading = node.memory.answer(&caller.client_id, &caller.address);
        let read = self.read(node, &reading, None, &found, self.offset, self.count);
        let Ok(pulled) = tokio::time::timeout(FOLLOWER_READS_WITHIN, read).await else {
            *node.read_slowly_at.lock() = Some(Instant::now());
            return None;
        };
        let pulled = pulled.ok()?;
        let sizes = Vec::from_iter(pulled.sizes());
        caller.answer.hold(sizes.iter().sum::<u64>() as usize);
        // Drop the filter to keep the report small, so that the response memory stays accounted for
        // while the report is forwarded.
        let pull = Self { filter: Filter::All, ..self.clone() };
        let note = NotePull { pull, topic_id: found.topic_id, sizes };
        (!note.sizes.is_empty() && pulled.next_offset < found.queue.max).then_some((pulled, note))
    }

    /// Returns the group id and the queue if both exist and the group has no rate limit.
    fn unlimited(&self, node: &Node) -> Option<(u32, Found)> {
        let group_id =
            node.state.read().group(&self.group).filter(|it| it.receive_rate_max == 0)?.id;
        Some((group_id, offsets::find_queue(node, &self.topic, self.queue_id).ok()?))
    }

    /// Returns the offset that this pull commits: the piggybacked offset, or the pull's start
    /// offset if the group has no offset in the queue yet.
    ///
    /// `GetOffset` normally stores the initial offset, but cannot if the group starts at a
    /// timestamp that only its members know. Storing it before the first commit prevents a member
    /// that takes over the queue from starting at a later timestamp and skipping messages.
    fn committed(&self, node: &Node, caller: &Caller) -> Option<u64> {
        let reset_at = {
            let state = node.state.read();
            let ids = state.group(&self.group).zip(state.topic(&self.topic));
            let own = ids.and_then(|(group, it)| state.consumptions.get(&(group.id, it.record.id)));
            own.filter(|it| it.progress(self.queue_id as u32).is_some()).map(|it| it.reset_at)
        };
        if self.commit.is_some() {
            return self.commit.filter(|_| self.commit_at.is_none() || self.commit_at >= reset_at);
        }
        if reset_at.is_some() || node.clients.start(&caller.client_id, &self.group).is_none() {
            return None;
        }
        u64::try_from(self.offset).ok()
    }

    /// Selects at most `count` messages starting at offset `from`, and reads them. The index
    /// entries of recent messages come from memory, and the rest from the state store.
    async fn pick(
        &self,
        node: &Node,
        answer: &Arc<HeldAnswer>,
        found: &Found,
        from: u64,
        count: usize,
    ) -> (Picked, Vec<Result<Record, ReadError>>) {
        let Found { topic_id, queue_id, queue } = *found;
        let mut picked = Picked { next_offset: from, ..Picked::default() };
        {
            let state = node.state.read();
            let recent = |offset| state.recent.get(state.topics.get(&topic_id)?, queue_id, offset);
            while picked.next_offset < queue.max
                && !picked.is_full(count)
                && let Some(entry) = recent(picked.next_offset)
            {
                picked.add(&self.filter, picked.next_offset, entry);
            }
        }
        if picked.next_offset >= queue.max || picked.is_full(count) {
            picked.hold(answer, from);
            let read = node.read_all(picked.entries.iter().map(|(_, entry)| entry)).await;
            return (picked, read);
        }
        let (filter, answer) = (self.filter.clone(), answer.clone());
        let look_up = move |store: &StateStore| {
            let next = picked.next_offset;
            state::index_entries(store, topic_id, queue_id, next, queue.max, |offset, entry| {
                picked.add(&filter, offset, entry);
                !picked.is_full(count)
            });
            if !picked.is_full(count) {
                // The remaining offsets have no index entry, because their messages were removed.
                picked.next_offset = queue.max;
            }
            picked.hold(&answer, from);
            let places = Vec::from_iter(picked.entries.iter().map(|(_, entry)| entry.record()));
            (picked, places)
        };
        node.look_up_all(look_up).await
    }

    /// Reads and filters at most `count` messages. A SQL92 filter first waits for a permit from
    /// `judging`, and may process fewer messages within its time budget.
    async fn read(
        &self,
        node: &Node,
        answer: &Arc<HeldAnswer>,
        judging: Option<&Lane>,
        found: &Found,
        offset: i64,
        count: usize,
    ) -> Result<Pulled, Refusal> {
        let Found { topic_id, queue_id, queue } = *found;
        let from = offsets::within(offset, queue)?;
        let (Picked { entries, mut next_offset, .. }, read) =
            self.pick(node, answer, found, from, count).await;
        let is_quick = is_quick([&self.filter], read.iter().flatten());
        let read = entries.iter().map(|(_, entry)| entry.dead_letter).zip(read).collect();
        let turn = match judging.filter(|_| !entries.is_empty()) {
            Some(lane) => node.lanes.turn_to_judge(lane, None, is_quick).await,
            None => Vec::new(),
        };
        let judged = judge_all(&self.filter, read, turn).await;
        if let Some((offset, _)) = entries.get(judged.len()) {
            next_offset = *offset;
        }
        let mut messages = Vec::with_capacity(judged.len());
        for ((offset, entry), (is_wanted, message)) in entries.iter().zip(judged) {
            match message {
                Ok(message) if is_wanted => {
                    messages.push(Placed::new(message, queue_id, *offset, entry));
                }
                Ok(_) => (),
                Err(error) => {
                    let refusal = unreadable(&error, *offset);
                    if messages.is_empty() {
                        return Err(refusal);
                    }
                    next_offset = *offset;
                    break;
                }
            }
        }
        let Queue { min: min_offset, max: max_offset, .. } = queue;
        Ok(Pulled { messages, next_offset, topic_id, min_offset, max_offset })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use raftmq_proto::raftmq as wire;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::consume::GetOffset;
    use crate::consume::commit_pulled;
    use crate::consume::receive::tests::fill;
    use crate::consume::receive::tests::make_anew;
    use crate::log::clock;
    use crate::node::clients::ClientKind;
    use crate::node::clients::Member;
    use crate::node::clients::Start;
    use crate::node::clients::profile;
    use crate::state::command::Command;
    use crate::state::command::NewMessage;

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
                commit_at: None,
            }
        }
    }

    /// Registers the caller as a remoting member of the group that uses client-side rebalancing.
    fn join(node: &Node, caller: &Caller, group: &str, start: Start) {
        let mut profile = profile(ClientKind::Classic, &[group]);
        let member = Member { pushes: true, start, ..Member::default() };
        profile.groups.insert(group.to_owned(), member);
        node.clients.introduce(&caller.client_id, profile, None).unwrap();
    }

    fn get_offset(group: &str, queue_id: i64) -> GetOffset {
        let (topic, group) = ("t".to_owned(), group.to_owned());
        GetOffset { topic, group, queue_id, whole_if_younger: true }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pull_that_waits_does_not_go_on_in_the_middle_of_a_topic_that_is_made_anew() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node, false, vec![NewMessage::default()]).await;
        let (pull, caller) = (Pull::for_test(1, Duration::from_secs(5)), Caller::for_test(&node));
        let mut pulling = Box::pin(pull.carry_out(&node, &caller));
        assert!(pulling.as_mut().now_or_never().is_none(), "there is no second message");
        let message = |message_id: &'static str| NewMessage {
            message_id: message_id.into(),
            ..NewMessage::default()
        };
        make_anew(&node, vec![message("1"), message("2")]).await;
        node.pulls.wake(&[(1, 0)]);
        let pulled = pulling.await;
        let begins_anew = matches!(pulled, Err(Failure::Refused(Refusal::OffsetOutside { .. })));
        assert!(begins_anew, "{pulled:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_pulls_from_lite_topics_is_told_that_nothing_will_come() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let topic = wire::CreateTopic {
            name: "t".to_owned(),
            queue_count: 1,
            message_types: vec![wire::MessageType::Lite.into()],
            ..Default::default()
        };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        let caller = Caller::for_test(&node);
        let pulled = Pull::for_test(0, Duration::ZERO).carry_out(&node, &caller).await;
        let refused = matches!(pulled, Err(Failure::Refused(Refusal::OnlyLiteConsumers(_))));
        assert!(refused, "{pulled:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_takes_a_queue_over_before_the_first_commit_begins_where_the_group_did() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node, false, vec![NewMessage::default()]).await;
        let caller = Caller::for_test(&node);
        join(&node, &caller, "g", Start::Timestamp);
        Pull::for_test(1, Duration::ZERO).carry_out(&node, &caller).await.unwrap();
        let offset = get_offset("g", 0).carry_out(&node, &caller).await;
        assert!(matches!(offset, Ok(1)), "{offset:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_pulls_commit_takes_one_entry_and_undoes_no_reset() {
        let (node, raft, _directory) = assemble_alone().await;
        let message =
            |id: u64| NewMessage { message_id: id.to_string().into(), ..Default::default() };
        fill(&node, false, (0..9).map(message).collect()).await;
        let caller = Caller::for_test(&node);
        let commit = async |offset| {
            let pull = Pull { commit: Some(offset), ..Pull::for_test(9, Duration::ZERO) };
            pull.carry_out(&node, &caller).await.unwrap();
        };
        let stored = || node.state.read().consumptions.get(&(1, 1)).unwrap().queues[&0].next_offset;
        for offset in 1..=4 {
            commit(offset).await;
        }
        assert_eq!(stored(), 1, "the first offset is stored immediately");
        commit_pulled(&node).await;
        assert_eq!(stored(), 4);
        commit(5).await;
        assert!(matches!(get_offset("g", 0).carry_out(&node, &caller).await, Ok(5)));
        commit(6).await;
        let queues = vec![wire::QueueOffset { queue_id: 0, offset: 2 }];
        let reset = wire::SetOffsets { group_id: 1, topic_id: 1, queues };
        node.proposer.propose(&Command::SetOffsets(reset)).await.unwrap();
        commit_pulled(&node).await;
        assert_eq!(stored(), 2);
        let before_reset =
            Pull { commit: Some(7), commit_at: Some(1), ..Pull::for_test(9, Duration::ZERO) };
        before_reset.carry_out(&node, &caller).await.unwrap();
        commit_pulled(&node).await;
        assert_eq!(stored(), 2, "a retried pull must not undo the reset");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_group_begins_in_all_queues_of_a_topic_at_once() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node, false, vec![NewMessage::default()]).await;
        let name = "t".to_owned();
        let update = wire::UpdateTopic { name, queue_count: Some(2), ..Default::default() };
        let message = NewMessage { queue_id: 1, message_id: "1".into(), ..Default::default() };
        let send = state::command::Send { topic_id: 1, messages: vec![message] };
        for command in [Command::UpdateTopic(update), Command::Send(send)] {
            node.proposer.propose(&command).await.unwrap();
        }
        // Wait for the clock to advance, because a group that is not newer than the topic starts at
        // its beginning.
        let filled_ms = node.state.read().time_ms;
        while clock::now_ms() <= filled_ms {
            tokio::task::yield_now().await;
        }
        let caller = Caller::for_test(&node);
        for (group, start, begins_at) in [("first", Start::First, 0), ("last", Start::Last, 1)] {
            let create = wire::CreateGroup { name: group.to_owned(), ..Default::default() };
            node.proposer.propose(&Command::CreateGroup(create)).await.unwrap();
            join(&node, &caller, group, start);
            let offset = get_offset(group, 1).carry_out(&node, &caller).await;
            assert!(matches!(offset, Ok(offset) if offset == begins_at), "{group}: {offset:?}");
            let ids = (node.group_id(group).unwrap(), 1);
            let state = node.state.read();
            let queues = state.consumptions.get(&ids).unwrap().queues.values();
            assert_eq!(Vec::from_iter(queues.map(|it| it.next_offset)), [begins_at; 2]);
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pulls_that_look_at_the_same_time_do_not_read_more_than_there_is_room_for() {
        let (node, raft, _directory) = assemble_alone().await;
        // The record is an encoded message with topic `t`.
        let message = NewMessage { record: "\n\u{1}t".into(), ..NewMessage::default() };
        fill(&node, false, vec![message]).await;
        let pull = Pull::for_test(0, Duration::ZERO);
        let (caller, found) =
            (Caller::for_test(&node), offsets::find_queue(&node, "t", 0).unwrap());
        let read = async || pull.read(&node, &caller.answer, None, &found, 0, 32).await.unwrap();
        assert_eq!(read().await.messages.len(), 1);
        let other = node.memory.answer(&caller.client_id, &caller.address);
        other.hold(32 << 20);
        let pulled = read().await;
        assert_eq!((pulled.messages.len(), pulled.next_offset), (0, 0));
        raft.shutdown().await;
    }
}
