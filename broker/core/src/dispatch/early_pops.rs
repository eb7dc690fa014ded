//! Early pops, which deliver messages whose send is not applied yet.
//!
//! A regular selection sees only applied messages, so its pop needs a second commit. A receive
//! request that can take more messages therefore registers here. When the proposer has formed an
//! entry, the leader predicts the offsets of the messages in it and in the entries in flight. It assigns
//! the messages that no earlier pop takes to registered requests, and appends their pops to the entry.
//!
//! A prediction fails if, for example, a message turns out to be a duplicate. The state machine
//! checks each prediction and ignores a failed one. The regular selection delivers every message
//! that no early pop has taken, so this module skips all cases that are rare or expensive.
//!
//! An early pop starts at or after the end of the applied queue, so it never conflicts with an earlier
//! selection. Until it is applied, it hides its messages from later selections.
//!
//! Lock order: the registry first, then the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmq_env::sync::Mutex;
use raftmq_filter::Filter;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_state::claims::Claims;
use raftmq_state::command::{self, Command, EncodedCommand, NewMessage, Visibility};
use raftmq_state::{ConsumerState, Queue, QueueCursor, SharedState, State};
use tokio::sync::oneshot;

use super::holder::Holder;
use super::queues::{INFLIGHT_MAX, Place, QueueSelector};
use super::selection::RESPONSE_BYTES_MAX;
use crate::admission::memory::ResponsePermit;
use crate::admission::state::may_add_deliveries;
use crate::error::Restriction;
use crate::log::proposer::{self, Extension, NewEntry, ProposeResult};

/// The maximum number of (consumer group, topic) pairs that are examined for one log entry. It
/// bounds the time by which the proposer delays the entry.
const GROUPS_MAX: usize = 32;
/// The maximum number of requests per consumer group and topic that are examined for one log entry.
const REQUESTS_MAX: usize = 16;

/// The reason why a request can take more messages. Requests are served in the order of this type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    /// The request has submitted a regular pop that takes the message at this position, and has
    /// room for more. It is served only by the entry with that pop, so its response is not delayed.
    AfterPop(QueueId, QueueOffset),
    /// The request has found no message, and is long-polling at this place in its line.
    Waiting(Place),
}

/// The parameters of a receive request that an early pop needs.
pub(crate) struct EarlyRequest {
    /// The request's filter, which must not be a SQL92 condition.
    pub(crate) filter: Filter,
    pub(crate) count: usize,
    /// The decoded size of the messages that the response already has.
    pub(crate) taken_bytes: usize,
    pub(crate) invisible_ms: u64,
    pub(crate) client_id: String,
    pub(crate) holder: Holder,
    /// The hash of the attempt id, or 0 if the request has none.
    pub(crate) attempt_hash: u64,
    pub(crate) one_per_message_group: bool,
    /// The number of deliveries that the state may hold.
    pub(crate) delivery_capacity: usize,
    pub(crate) response_permit: Arc<ResponsePermit>,
    /// The selector of the regular pops that compete for the same messages.
    pub(crate) selector: Arc<QueueSelector>,
}

/// The registered requests of one consumer group in one topic, each under a unique number.
type Requests = BTreeMap<(Demand, u64), (EarlyRequest, oneshot::Sender<ProposeResult>)>;

/// The receive requests that can take the messages of the next log entry. The limit on concurrent
/// long polls bounds their number.
#[derive(Default)]
pub(crate) struct EarlyPops(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    next_number: u64,
    /// No value of this map is empty.
    requests: BTreeMap<(TopicId, GroupId), Requests>,
}

impl Registry {
    fn groups(&self, topic_id: TopicId) -> impl Iterator<Item = GroupTopic> + '_ {
        let groups = self.requests.range((topic_id, GroupId(0))..=(topic_id, GroupId::MAX));
        groups.map(|((topic_id, group_id), _)| GroupTopic::new(*group_id, *topic_id))
    }

    /// Removes a request, and returns it with the channel for the result of its pop.
    fn remove(
        &mut self,
        ids: GroupTopic,
        key: (Demand, u64),
    ) -> Option<(EarlyRequest, oneshot::Sender<ProposeResult>)> {
        let requests = self.requests.get_mut(&(ids.topic, ids.group))?;
        let removed = requests.remove(&key)?;
        if requests.is_empty() {
            self.requests.remove(&(ids.topic, ids.group));
        }
        Some(removed)
    }
}

/// A request's registration in [`EarlyPops`], which is withdrawn on drop.
pub(crate) struct Registration<'a> {
    registry: &'a EarlyPops,
    ids: GroupTopic,
    key: (Demand, u64),
    result: oneshot::Receiver<ProposeResult>,
}

impl Registration<'_> {
    /// Waits until an early pop for the request has been applied or has failed. It is cancel safe,
    /// but must not be called again after it has returned.
    pub(crate) async fn outcome(&mut self) -> ProposeResult {
        (&mut self.result).await.unwrap_or_else(|_| Err(proposer::stopped()))
    }

    /// Withdraws the request. Returns `false` if an early pop was already proposed for it.
    pub(crate) fn withdraw(&self) -> bool {
        self.registry.0.lock().remove(self.ids, self.key).is_some()
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl EarlyPops {
    /// Registers a request for at most one early pop.
    pub(crate) fn register(
        &self,
        ids: GroupTopic,
        demand: Demand,
        request: EarlyRequest,
    ) -> Registration<'_> {
        let (reply, result) = oneshot::channel();
        let mut registry = self.0.lock();
        registry.next_number += 1;
        let key = (demand, registry.next_number);
        registry.requests.entry((ids.topic, ids.group)).or_default().insert(key, (request, reply));
        Registration { registry: self, ids, key, result }
    }

    /// Returns the number of registered requests.
    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.0.lock().requests.values().map(BTreeMap::len).sum()
    }

    /// Returns the early pops for `entry`.
    pub(crate) fn extend_entry(&self, state: &SharedState, entry: &NewEntry<'_>) -> Vec<Extension> {
        let mut registry = self.0.lock();
        if registry.requests.is_empty() {
            return Vec::new();
        }
        let sent = sent_messages(&registry, entry);
        if sent.is_empty() {
            return Vec::new();
        }
        let pending = PendingPops {
            inflight: entry.inflight.iter().filter_map(|command| command.decode_pop()).collect(),
            new: entry.commands.iter().filter_map(EncodedCommand::decode_pop).collect(),
        };
        let groups = sent.keys().flat_map(|topic_id| registry.groups(*topic_id));
        let groups: Vec<_> = groups.take(GROUPS_MAX).collect();
        let state = state.read();
        let mut changes_max = entry.changes_max;
        let mut extensions = Vec::new();
        for ids in groups {
            let Some(mut tails) = Tails::new(&state, ids, &sent[&ids.topic], &pending) else {
                continue;
            };
            let requests = registry.requests[&(ids.topic, ids.group)].iter().take(REQUESTS_MAX);
            tails.has_rivals = requests.len() > 1;
            let pops = requests.clone().enumerate().filter_map(|(index, (key, (request, _)))| {
                let capacity = request.delivery_capacity;
                if !may_add_deliveries(&state, capacity, ids.group, &request.client_id) {
                    return None;
                }
                let later = requests.clone().skip(index + 1);
                let competitors = later.filter(|(_, (other, _))| {
                    other.client_id != request.client_id && other.filter == request.filter
                });
                let competitor_count = competitors.count();
                let pop =
                    tails.assign(key.0, request, competitor_count, entry.time, changes_max)?;
                changes_max -= pop.queues.iter().map(|part| part.taken.len()).sum::<usize>();
                Some((*key, pop))
            });
            for (key, pop) in pops.collect::<Vec<_>>() {
                let (request, reply) =
                    registry.remove(ids, key).expect("the request is registered");
                let guard =
                    (!entry.inflight.is_empty()).then(|| request.selector.hide_messages_of(&pop));
                extensions.push(Extension {
                    command: command::encode(&Command::Pop(pop)),
                    reply,
                    guard,
                });
            }
        }
        extensions
    }
}

/// The pops that precede the early pops of an entry, and are not applied yet.
struct PendingPops {
    /// The pops of earlier entries.
    inflight: Vec<wire::Pop>,
    /// The regular pops of the entry itself.
    new: Vec<wire::Pop>,
}

/// The messages that unapplied entries are expected to append to the queues of one topic, in order.
type SentMessages = BTreeMap<QueueId, Vec<NewMessage>>;

/// Returns the messages that `entry` and the entries in flight enqueue in topics with registered requests.
fn sent_messages(registry: &Registry, entry: &NewEntry<'_>) -> BTreeMap<TopicId, SentMessages> {
    let has_requests = |topic_id| registry.groups(topic_id).next().is_some();
    let mut sent = BTreeMap::<TopicId, SentMessages>::new();
    let commands = entry.inflight.iter().copied().chain(entry.commands);
    // Requeued messages would take the predicted offsets of later sends. They may pass the state
    // machine's check, and may be too large to share a response.
    let predictable = commands.take_while(|command| !command.may_requeue());
    for send in predictable.filter_map(|command| command.decode_send_if(has_requests)) {
        for message in send.messages {
            if message.visibility == Visibility::Immediate {
                let queues = sent.entry(send.topic_id).or_default();
                queues.entry(message.queue_id).or_default().push(message);
            }
        }
    }
    sent
}

/// The unapplied and unassigned messages of a queue whose earlier messages the group has all popped.
struct Tail<'a> {
    queue_id: QueueId,
    cursor: &'a QueueCursor,
    /// The predicted offset of the first of `messages`.
    offset: QueueOffset,
    messages: &'a [NewMessage],
    /// The hashes of the message groups that earlier requests have been assigned a message of.
    assigned_groups: Vec<u64>,
}

impl<'a> Tail<'a> {
    /// Returns the part of `messages` that remains after `pops`. The first message has the offset `applied_end`.
    /// Returns `None` if the pops leave a backlog of applied messages.
    fn after(
        pops: &[&wire::Pop],
        queue_id: QueueId,
        cursor: &'a QueueCursor,
        applied_end: QueueOffset,
        messages: &'a [NewMessage],
    ) -> Option<Self> {
        let mut offset = cursor.next_offset;
        let mut assigned_groups = Vec::new();
        for part in pops.iter().flat_map(|pop| &pop.queues) {
            // The state machine ignores a part that does not start at the cursor.
            if part.queue_id() == queue_id && part.from_offset() == offset {
                offset = part.next_offset();
                assigned_groups.extend(&part.taken_message_groups);
                assigned_groups.extend(&part.held_message_groups);
            }
        }
        let assigned = offset.get().checked_sub(applied_end.get())?;
        let messages = messages.get(assigned as usize..)?;
        Some(Self { queue_id, cursor, offset, messages, assigned_groups })
    }

    /// Assigns up to `count` leading messages to `request`, and adds their decoded size to `bytes`.
    /// Returns `None` if the request may not have the first one. `may_take` decides about each message group.
    fn take(
        &mut self,
        request: &EarlyRequest,
        count: usize,
        bytes: &mut u64,
        fifo: bool,
        may_take: &mut dyn FnMut(u64) -> bool,
    ) -> Option<wire::QueuePop> {
        let queue_id = self.queue_id.get();
        let from_offset = self.offset.get();
        let mut part = wire::QueuePop { queue_id, from_offset, ..Default::default() };
        for message in self.messages.iter().take(count) {
            let hash = message.message_group_hash;
            let is_blocked = fifo
                && hash != 0
                && (self.cursor.before_in_message_group(hash, self.offset).next().is_some()
                    || self.assigned_groups.contains(&hash)
                    || request.one_per_message_group && part.taken_message_groups.contains(&hash)
                    || !may_take(hash));
            let is_full = *bytes >= RESPONSE_BYTES_MAX;
            if is_blocked || is_full || !request.filter.may_match(message.tag_hash) {
                break;
            }
            *bytes += message.record.len() as u64 + u64::from(message.expansion_bytes);
            part.taken.push(self.offset.get());
            part.predicted_tags.push(message.tag_hash);
            if fifo {
                part.taken_message_groups.push(hash);
            }
            self.offset += 1;
        }
        part.next_offset = self.offset.get();
        self.messages = &self.messages[part.taken.len()..];
        self.assigned_groups.extend(&part.taken_message_groups);
        (!part.taken.is_empty()).then_some(part)
    }
}

/// The unapplied messages that early pops may deliver to one consumer group from one topic.
struct Tails<'a> {
    ids: GroupTopic,
    fifo: bool,
    consumer: &'a ConsumerState,
    claims: &'a Claims,
    queues: Vec<Tail<'a>>,
    /// The group's regular pops from the topic in this entry.
    regular_pops: Vec<&'a wire::Pop>,
    /// The attempt id hashes of the group's unapplied pops.
    attempts: Vec<u64>,
    /// Whether several requests are registered.
    has_rivals: bool,
}

impl<'a> Tails<'a> {
    /// Returns `None` if the group may not get any message early.
    fn new(
        state: &'a State,
        ids: GroupTopic,
        sent: &'a SentMessages,
        pending: &'a PendingPops,
    ) -> Option<Self> {
        let group = state.groups.get(&ids.group)?;
        let topic = state.topics.get(&ids.topic)?;
        let consumer = state.consumer_states.get(&ids)?;
        let has_messages = |(queue_id, queue): &(QueueId, &Queue)| {
            sent.contains_key(queue_id)
                || consumer.cursor(*queue_id).is_none_or(|cursor| cursor.next_offset < queue.max)
        };
        let busy_queues = topic.queues_from(QueueId(0)).filter(has_messages);
        // Only the regular selection charges the rate limit and compares the queues by priority.
        if group.settings().receive_rate_max() != 0
            || topic.record.settings().has_priorities() && busy_queues.count() > 1
            || Restriction::of_delivery(state, ids).is_some()
        {
            return None;
        }
        // A new message must not overtake the messages that were returned to the queue.
        let returned = Default::default()..(LogTime(1), QueueId(0), QueueOffset(0));
        if group.settings().binding.is_some() && consumer.unowned(.., returned).next().is_some() {
            return None;
        }
        let fifo = state.keeps_order(ids);
        let regular_pops: Vec<_> = pending.new.iter().filter(|pop| pop.ids() == ids).collect();
        let pops: Vec<_> =
            pending.inflight.iter().chain(&pending.new).filter(|pop| pop.ids() == ids).collect();
        let queues = sent.iter().filter_map(|(&queue_id, messages)| {
            let queue = topic.queue(queue_id)?;
            let cursor = consumer.cursor(queue_id)?;
            let popped = queue.max.get().saturating_sub(cursor.next_offset.get()) as usize;
            let is_eligible = queue.is_contiguous()
                && cursor.inflight.len() + popped + messages.len() <= INFLIGHT_MAX
                && !(fifo && topic.waits_for_parent(Some(consumer), queue_id));
            if !is_eligible {
                return None;
            }
            Tail::after(&pops, queue_id, cursor, queue.max, messages)
        });
        let queues: Vec<_> = queues.collect();
        let attempts = pops.iter().map(|pop| pop.attempt_hash).collect();
        let claims = &state.claims;
        (!queues.is_empty()).then_some(Self {
            ids,
            fifo,
            consumer,
            claims,
            queues,
            regular_pops,
            attempts,
            has_rivals: false,
        })
    }

    /// Assigns up to `count_max` messages to a request, and returns their pop. It leaves an equal share
    /// for each of the later requests that compete with it.
    fn assign(
        &mut self,
        demand: Demand,
        request: &EarlyRequest,
        competitor_count: usize,
        time: LogTime,
        count_max: usize,
    ) -> Option<wire::Pop> {
        self.queues.retain(|tail| !tail.messages.is_empty());
        if self.queues.is_empty() {
            return None;
        }
        // As in a regular pop, only FIFO and auto-renewed deliveries record the attempt id.
        let attempt_hash =
            if self.fifo || request.holder.is_renewed() { request.attempt_hash } else { 0 };
        let is_eligible = match demand {
            Demand::AfterPop(queue_id, offset) => {
                let mut parts = self.regular_pops.iter().flat_map(|pop| &pop.queues);
                parts.any(|part| part.queue_id() == queue_id && part.taken.contains(&offset.get()))
            }
            // A retried request must get the messages of its attempt id again, and no others.
            Demand::Waiting(_) => {
                attempt_hash == 0
                    || !(self.attempts.contains(&attempt_hash)
                        || self.consumer.by_attempt_id.contains_key(&attempt_hash))
            }
        };
        if !is_eligible || !request.response_permit.has_capacity() {
            return None;
        }
        let mut queues = Vec::new();
        let available: usize = self.queues.iter().map(|tail| tail.messages.len()).sum();
        let mut count = request.count.min(count_max).min(available.div_ceil(competitor_count + 1));
        // A claim keeps its message groups, so the regular selection divides those of a burst.
        let takes_new_groups =
            !self.has_rivals || available == 1 || request.holder.owner().is_none();
        let mut may_take = |hash| match self.claims.assignee(self.ids, hash) {
            Some(owner) => owner == request.client_id,
            None => takes_new_groups,
        };
        let mut bytes = request.taken_bytes as u64;
        for tail in &mut self.queues {
            if let Some(part) = tail.take(request, count, &mut bytes, self.fifo, &mut may_take) {
                count -= part.taken.len();
                queues.push(part);
            }
        }
        if queues.is_empty() {
            return None;
        }
        self.attempts.push(attempt_hash);
        Some(wire::Pop {
            group_id: self.ids.group.get(),
            topic_id: self.ids.topic.get(),
            queues,
            visible_at_ms: (time + request.invisible_ms).get(),
            attempt_hash,
            filter_hash: request.filter.hash(),
            ..request.holder.new_pop(&request.client_id)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatch::{new_pop, take_new};
    use crate::node::Node;
    use crate::node::test_util::single_node_fixture;

    const IDS: GroupTopic = GroupTopic::new(GroupId(1), TopicId(1));

    /// Creates topic 1 with one queue, and subscribes group 1 to it.
    async fn subscribe(node: &Node, fifo: bool) {
        node.wait_for_leadership().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
        let group = wire::CreateGroup {
            name: "g".to_owned(),
            settings: Some(wire::GroupSettings { fifo: Some(fifo), ..Default::default() }),
        };
        let subscription = Some(Filter::All.subscription());
        let subscribe = wire::AddFilter {
            group_id: 1,
            topic_id: 1,
            subscription,
            from_first: true,
            keeps_cursors: false,
        };
        for command in [
            Command::CreateTopic(topic),
            Command::CreateGroup(group),
            Command::AddFilter(subscribe),
        ] {
            node.proposer.propose(&command).await.unwrap().into_result().unwrap();
        }
    }

    fn request(node: &Node, count: usize) -> EarlyRequest {
        EarlyRequest {
            filter: Filter::All,
            count,
            invisible_ms: 30_000,
            client_id: "c".to_owned(),
            holder: Holder::Renewed,
            attempt_hash: 0,
            one_per_message_group: false,
            taken_bytes: 0,
            delivery_capacity: usize::MAX,
            response_permit: node.memory.response_permit("c", ""),
            selector: Arc::default(),
        }
    }

    fn send(messages: impl IntoIterator<Item = NewMessage>) -> Command {
        Command::Send(command::Send { topic_id: IDS.topic, messages: Vec::from_iter(messages) })
    }

    fn in_group(message_group_hash: u64) -> NewMessage {
        NewMessage { message_group_hash, ..NewMessage::default() }
    }

    /// Registers the requests, and returns the offsets of each early pop for an entry.
    fn assigned(
        node: &Node,
        demand: Demand,
        requests: impl IntoIterator<Item = EarlyRequest>,
        entry: &[Command],
    ) -> Vec<Vec<u64>> {
        assigned_after(node, demand, requests, &[], entry)
    }

    /// Like [`assigned`], with the commands of entries that are in flight.
    fn assigned_after(
        node: &Node,
        demand: Demand,
        requests: impl IntoIterator<Item = EarlyRequest>,
        inflight: &[Command],
        entry: &[Command],
    ) -> Vec<Vec<u64>> {
        let pops = EarlyPops::default();
        let _registrations: Vec<_> =
            requests.into_iter().map(|request| pops.register(IDS, demand, request)).collect();
        let inflight: Vec<_> = inflight.iter().map(command::encode).collect();
        let inflight: Vec<_> = inflight.iter().collect();
        let commands: Vec<_> = entry.iter().map(command::encode).collect();
        let entry =
            NewEntry { inflight: &inflight, commands: &commands, time: LogTime(0), changes_max: 5 };
        let extensions = pops.extend_entry(&node.state, &entry);
        extensions
            .iter()
            .map(|pop| pop.command.decode_pop().unwrap().queues.remove(0).taken)
            .collect()
    }

    fn waiting() -> Demand {
        Demand::Waiting(Place::FIRST)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn visible_messages_are_split_among_the_requests_that_may_have_them() {
        let (node, raft, _directory) = single_node_fixture().await;
        subscribe(&node, false).await;
        let hidden = [Visibility::Delayed(u64::MAX), Visibility::OnCommit(1)]
            .map(|visibility| NewMessage { visibility, ..NewMessage::default() });
        let entry = [send(hidden), send([0; 9].map(in_group))];
        let filter = Filter::parse(wire::FilterType::Tag, "other").unwrap();
        let over_budget = node.memory.response_permit("slow", "");
        over_budget.resize(32 << 20);
        let requests = [
            EarlyRequest { filter, ..request(&node, 32) },
            EarlyRequest { response_permit: over_budget, ..request(&node, 32) },
            EarlyRequest { attempt_hash: 7, ..request(&node, 2) },
            EarlyRequest { attempt_hash: 7, ..request(&node, 1) },
            request(&node, 32),
            request(&node, 32),
        ];
        // The entry has capacity for five deliveries.
        assert_eq!(assigned(&node, waiting(), requests, &entry), [vec![0, 1], vec![2, 3, 4]]);
        assert!(assigned(&node, waiting(), [request(&node, 1)], &entry[..1]).is_empty());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn message_group_goes_to_one_request_at_a_time() {
        let (node, raft, _directory) = single_node_fixture().await;
        subscribe(&node, true).await;
        let entry = [send([7, 8, 8, 7].map(in_group))];
        let requests = [request(&node, 1), request(&node, 32), request(&node, 32)];
        assert_eq!(assigned(&node, waiting(), requests, &entry), [vec![0], vec![1, 2]]);
        let one_each = EarlyRequest { one_per_message_group: true, ..request(&node, 32) };
        assert_eq!(assigned(&node, waiting(), [one_each], &entry), [[0, 1]]);

        let part = wire::QueuePop { taken_message_groups: vec![8], ..take_new(0, 0..1) };
        for command in [send([in_group(8)]), Command::Pop(new_pop(vec![part], 1 << 50))] {
            node.proposer.propose(&command).await.unwrap();
        }
        assert_eq!(assigned(&node, waiting(), [request(&node, 32)], &entry), [[1]]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn early_pop_continues_after_the_sends_and_pops_in_flight() {
        let (node, raft, _directory) = single_node_fixture().await;
        subscribe(&node, true).await;
        let pop = |offsets| {
            let part = wire::QueuePop { taken_message_groups: vec![7], ..take_new(0, offsets) };
            Command::Pop(new_pop(vec![part], 1 << 50))
        };
        let entry = [send([9, 7].map(in_group))];
        // The second pop is stale, so it takes no message.
        for (pop, expected) in [(pop(0..1), vec![1, 2]), (pop(1..2), vec![0, 1, 2, 3])] {
            let inflight = [send([7, 8].map(in_group)), pop];
            assert_eq!(
                assigned_after(&node, waiting(), [request(&node, 32)], &inflight, &entry),
                [expected]
            );
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn new_messages_do_not_overtake_the_backlog_of_their_queue() {
        let (node, raft, _directory) = single_node_fixture().await;
        subscribe(&node, false).await;
        node.proposer.propose(&send([in_group(0)])).await.unwrap();
        let entry = [send([in_group(0)]), Command::Pop(new_pop(vec![take_new(0, 0..1)], 1))];
        assert!(assigned(&node, waiting(), [request(&node, 1)], &entry[..1]).is_empty());
        // A request whose regular pop is in another entry must not wait for this one.
        for (offset, expected) in [(0, vec![vec![1]]), (9, Vec::new())] {
            let demand = Demand::AfterPop(QueueId(0), QueueOffset(offset));
            assert_eq!(assigned(&node, demand, [request(&node, 1)], &entry), expected);
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn offsets_are_not_predicted_after_a_command_that_requeues_messages() {
        let (node, raft, _directory) = single_node_fixture().await;
        subscribe(&node, false).await;
        let commit = Command::EndTransaction(wire::EndTransaction::default());
        let entry = [send([in_group(0)]), commit, send([in_group(0)])];
        assert_eq!(assigned(&node, waiting(), [request(&node, 32)], &entry), [[0]]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn paused_or_rate_limited_group_gets_no_early_pop() {
        let (node, raft, _directory) = single_node_fixture().await;
        subscribe(&node, false).await;
        for (paused, rate_max, pop_count) in [(true, 0, 0), (false, 9, 0), (false, 0, 1)] {
            let update = wire::UpdateGroup {
                name: "g".to_owned(),
                settings: Some(wire::GroupSettings {
                    paused: Some(paused),
                    receive_rate_max: Some(rate_max),
                    ..Default::default()
                }),
            };
            node.proposer.propose(&Command::UpdateGroup(update)).await.unwrap();
            let pops = assigned(&node, waiting(), [request(&node, 1)], &[send([in_group(0)])]);
            assert_eq!(pops.len(), pop_count);
        }
        raft.shutdown().await;
    }
}
