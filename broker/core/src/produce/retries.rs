//! Distinguishes the retries of remoting sends from new messages that reuse a message ID.
//!
//! A remoting client keeps the message ID in the message object, which the application may send any
//! number of times, with or without changes. An equal ID and equal content therefore do not prove a
//! retry. A message with a known ID is deduplicated only in these cases:
//!
//! - It has the same send ID as a stored message: a node has repeated the request on a new leader,
//!   or `raftmq migrate` or `raftmq mirror` has repeated a copy.
//! - It has the same content as the latest message with its ID, and the response to the earlier of
//!   the two attempts may have been missed (`clients::sends`). Each missed response accounts for
//!   one retry.
//!
//! `docs/decisions/0008-message-id-window.md` explains the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::ids::TopicId;
use raftmq_raft_store::state::StateStore;

use super::store::store;
use crate::clients::sends::{CLOSE_WINDOW, LATE, ResponseState, SendAttempt};
use crate::log::{Record, clock};
use crate::node::Node;
use crate::request::HandleError;
use raftmq_state as state;
use raftmq_state::command::{IdRule, NewMessage};
use raftmq_state::key_index::DedupEntry;
use raftmq_state::{IndexEntry, Sent, SharedState, command, key_index};

/// The time within which a send can be the retry of one whose response was possibly, but not
/// certainly, missed. It covers several attempts that each time out.
const UNCERTAIN_RETRY_WINDOW: Duration = Duration::from_secs(30);
/// The time for which a node must have outlived a send for its response to count as delivered.
const OUTLIVED_MIN: Duration = Duration::from_secs(3);
/// The time that a busy node may need to notice that a client has closed a connection.
const CLOSE_DETECTION_DELAY: Duration = Duration::from_millis(200);

/// The result of a message, and the replacement ID under which it is stored (empty if none).
type Outcome = (Sent, String);

/// The way to continue with a message.
enum Verdict {
    /// The message ID is unknown, or the state has changed and the message must be examined again.
    Propose,
    /// The message is new, but its ID is not.
    Reused,
    Duplicate(Outcome),
}

/// A message that was stored within the deduplication window.
struct StoredSend {
    /// The outcome for a duplicate of the message.
    outcome: Outcome,
    content_hash: u64,
    attempt: SendAttempt,
    /// Whether the message entered its queue later than it was sent, so that `attempt.handled_ms`
    /// is too late.
    is_requeued: bool,
}

/// A message that has the same ID and content as a stored one.
struct Candidate {
    /// The position of the message among those being examined.
    index: usize,
    stored: StoredSend,
    /// The last attempt that got `stored` as its result.
    previous: SendAttempt,
    current: SendAttempt,
    /// The time since the leader handled `previous`.
    age: Duration,
    /// Whether the producer has deliberately sent this content more than once before.
    is_repetitive: bool,
}

/// Stores `messages` in order, except for retries, and returns the outcome of each. `records` has
/// the record of each message. The ID of the first message must be known to the state machine.
pub(super) async fn store_rest(
    node: &Node,
    topic_id: TopicId,
    records: &[Record],
    messages: Vec<NewMessage>,
) -> Result<Vec<Outcome>, HandleError> {
    let mut outcomes = BTreeMap::new();
    let mut pending: Vec<(usize, NewMessage)> = messages.into_iter().enumerate().collect();
    // Another round is needed only if a concurrent request has used one of the IDs.
    while !pending.is_empty() {
        let examined: Vec<&Record> = pending.iter().map(|(index, _)| &records[*index]).collect();
        let verdicts = examine(node, topic_id, &examined).await;
        let mut proposed = Vec::new();
        let mut messages = Vec::new();
        for ((index, mut message), verdict) in pending.into_iter().zip(verdicts) {
            let record = &records[index];
            let mut new_id = String::new();
            match verdict {
                Verdict::Duplicate(outcome) => {
                    outcomes.insert(index, outcome);
                    continue;
                }
                Verdict::Reused => message.id_rule = IdRule::Reused(record.send_id),
                Verdict::Propose => (),
            }
            if let IdRule::Reused(send_id) = message.id_rule {
                new_id = command::replacement_id(&record.message_id, send_id);
            }
            proposed.push((index, new_id));
            messages.push(message);
        }
        if messages.is_empty() {
            break;
        }
        let (sent, rest) = store(node, topic_id, messages).await?;
        let mut proposed = proposed.into_iter();
        for (sent, (index, new_id)) in sent.into_iter().zip(&mut proposed) {
            outcomes.insert(index, (sent, new_id));
        }
        pending = proposed.map(|(index, _)| index).zip(rest).collect();
    }
    Ok(outcomes.into_values().collect())
}

/// Returns the verdict for each record. The ID of the first must be known to the state machine.
async fn examine(node: &Node, topic_id: TopicId, records: &[&Record]) -> Vec<Verdict> {
    let log_time_ms = node.state.read().time_ms;
    let ids: Vec<String> = records.iter().map(|record| record.message_id.clone()).collect();
    let state = node.state.clone();
    let find = move |store: &StateStore| {
        ids.iter()
            .map(|id| find_sends(&state, store, topic_id, id, log_time_ms))
            .collect::<Vec<_>>()
    };
    let found = node.raft.query_state(find).await;
    let mut verdicts = Vec::new();
    let mut candidates = Vec::new();
    let mut seen = BTreeSet::new();
    for (index, (record, found)) in records.iter().zip(found).enumerate() {
        // Only one message of a request can be the retry of the latest message with an ID.
        let is_first_use = seen.insert(record.message_id.as_str());
        let Some((first, latest)) = found.filter(|_| is_first_use) else {
            // The first record's ID has no row if it belongs to a long-pending transaction.
            let is_new = is_first_use && index > 0;
            verdicts.push(if is_new { Verdict::Propose } else { Verdict::Reused });
            continue;
        };
        let first = read(node, first, String::new()).await;
        if let Some(own) = first.as_ref().filter(|first| first.attempt.send_id == record.send_id) {
            verdicts.push(Verdict::Duplicate(own.outcome.clone()));
            continue;
        }
        // The state machine deduplicates a repeated request by its replacement ID.
        verdicts.push(Verdict::Reused);
        if record.responder_node_id == 0 {
            continue;
        }
        let content_hash = command::content_hash(record);
        let is_equal = |stored: &StoredSend| stored.content_hash == content_hash;
        let (is_repetitive, stored) = match latest {
            Some((id, row)) => (first.as_ref().is_some_and(is_equal), read(node, row, id).await),
            None => (false, first),
        };
        let Some(stored) = stored.filter(is_equal) else { continue };
        let previous = node.sends.latest_retry(stored.attempt.send_id);
        let previous = previous.unwrap_or_else(|| stored.attempt.clone());
        let current = attempt(record, clock::not_before(log_time_ms));
        if previous.send_id == current.send_id {
            verdicts[index] = Verdict::Duplicate(stored.outcome);
        } else if previous.node_id != 0 {
            let mut age_ms = current.handled_ms.saturating_sub(previous.handled_ms);
            if stored.is_requeued {
                age_ms = age_ms.max(current.born_ms.saturating_sub(previous.born_ms));
            }
            let age = Duration::from_millis(age_ms);
            candidates.push(Candidate { index, stored, previous, current, age, is_repetitive });
        }
    }
    let mut states = response_states(node, &candidates).await;
    if candidates.iter().zip(&states).any(|(candidate, state)| candidate.may_precede_close(*state))
    {
        tokio::time::sleep(CLOSE_DETECTION_DELAY).await;
        states = response_states(node, &candidates).await;
    }
    for (candidate, state) in candidates.into_iter().zip(states) {
        if !candidate.is_retry(state) {
            continue;
        }
        let is_overtaken = candidate.is_overtaken();
        let Candidate { index, stored, previous, current, .. } = candidate;
        let is_recorded = is_overtaken
            || node.sends.record_retry(stored.attempt.send_id, previous.send_id, current);
        verdicts[index] =
            if is_recorded { Verdict::Duplicate(stored.outcome) } else { Verdict::Propose };
    }
    verdicts
}

impl Candidate {
    /// Returns whether the current attempt is the earlier one, for example because it was stuck in
    /// a frozen node while the producer retried on another node.
    fn is_overtaken(&self) -> bool {
        self.current.born_ms < self.previous.born_ms
    }

    /// Returns the attempt that the producer made first, and its age.
    fn earlier(&self) -> (&SendAttempt, Duration) {
        if self.is_overtaken() {
            (&self.current, Duration::ZERO)
        } else {
            (&self.previous, self.age)
        }
    }

    /// Returns whether the producer's own clock shows that the earlier attempt was late. This
    /// reveals time spent in socket buffers even if the connection had no earlier sends.
    fn is_late_for_producer(&self) -> bool {
        let [previous, current] = [&self.previous, &self.current];
        let [previous_host, current_host] = [previous, current]
            .map(|attempt| attempt.address.rsplit_once(':').map(|(host, _)| host));
        let interval = Duration::from_millis(current.born_ms.abs_diff(previous.born_ms));
        previous_host == current_host
            && previous.born_ms.min(current.born_ms) != 0
            && interval >= self.earlier().1 + LATE
    }

    /// Returns whether the current attempt may be a retry that arrived before the other node noticed
    /// the end of the earlier connection. A Java client closes a connection and retries at once.
    fn may_precede_close(&self, state: ResponseState) -> bool {
        !self.is_retry(state)
            && !self.is_repetitive
            && self.age < CLOSE_WINDOW
            && self.previous.address != self.current.address
    }

    /// Returns whether one attempt is a retry of the other, given the state of the earlier one's
    /// response.
    fn is_retry(&self, state: ResponseState) -> bool {
        let is_uncertain = state == ResponseState::Uncertain || self.is_late_for_producer();
        state == ResponseState::Missed
            || is_uncertain && !self.is_repetitive && self.earlier().1 < UNCERTAIN_RETRY_WINDOW
    }
}

/// Returns the state of the response to the earlier attempt of each candidate.
async fn response_states(node: &Node, candidates: &[Candidate]) -> Vec<ResponseState> {
    let mut by_node = BTreeMap::<u64, Vec<usize>>::new();
    for (index, candidate) in candidates.iter().enumerate() {
        by_node.entry(candidate.earlier().0.node_id).or_default().push(index);
    }
    let queries = by_node.into_iter().map(|(node_id, indexes)| async move {
        let attempts = indexes.iter().map(|index| candidates[*index].earlier());
        let attempts: Vec<_> = attempts.map(|(attempt, age)| (attempt.clone(), age)).collect();
        // If the node is unreachable, the time of its last heartbeat shows which sends it outlived.
        let silence = node.raft.silence(node_id);
        let assumed = attempts.iter().map(|(_, age)| match silence {
            Some(silence) if *age >= silence + OUTLIVED_MIN => ResponseState::Delivered,
            _ => ResponseState::Uncertain,
        });
        let assumed: Vec<_> = assumed.collect();
        indexes.into_iter().zip(node.response_states(node_id, attempts).await.unwrap_or(assumed))
    });
    let mut states = vec![ResponseState::Delivered; candidates.len()];
    for (index, state) in join_all(queries).await.into_iter().flatten() {
        states[index] = state;
    }
    states
}

/// A row of the message ID table, with the index entry of its message. There is none if the message
/// was recalled, rolled back, compacted away or deleted.
type Row = (DedupEntry, Option<IndexEntry>);

/// Returns the row of the first message with an ID and, if the ID was reused, the replacement ID
/// and row of the latest one.
fn find_sends(
    state: &SharedState,
    store: &StateStore,
    topic_id: TopicId,
    message_id: &str,
    now_ms: u64,
) -> Option<(Row, Option<(String, Row)>)> {
    let find = |id: &str| -> Option<Row> {
        let row = key_index::find_duplicate(state, store, topic_id, id.as_bytes(), now_ms)?;
        let entry = match row.position {
            Some((queue_id, offset)) => state::index_entry(store, topic_id, queue_id, offset),
            None => {
                let check = || key_index::half_message(store, topic_id, id.as_bytes())?.timer;
                let timer = row.timer.or_else(check);
                timer.and_then(|timer| state::timer(store, &timer)).map(|(_, entry)| entry)
            }
        };
        Some((row, entry))
    };
    let first = find(message_id)?;
    let latest_id = first.0.latest_send_id.map(|id| command::replacement_id(message_id, id));
    let latest = latest_id.and_then(|id| find(&id).map(|row| (id, row)));
    Some((first, latest))
}

/// Reads the message of a row. Returns `None` if it is gone or unreadable.
async fn read(node: &Node, (row, entry): Row, new_id: String) -> Option<StoredSend> {
    let entry = entry?;
    let record = node.read_one(&entry).await.ok()?;
    Some(StoredSend {
        outcome: (row.to_duplicate(), new_id),
        content_hash: command::content_hash(&record),
        attempt: attempt(&record, entry.stored_ms),
        is_requeued: entry.requeued_index.is_some(),
    })
}

fn attempt(record: &Record, handled_ms: u64) -> SendAttempt {
    SendAttempt {
        send_id: record.send_id,
        node_id: record.responder_node_id,
        address: record.born_host.clone(),
        born_ms: record.born_ms.unwrap_or(0),
        handled_ms,
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::QueueId;
    use raftmq_proto::raftmq as wire;

    use super::*;
    use crate::clients::sends::TrackedSend;
    use crate::node::test_util::single_node_fixture;
    use crate::produce::SendMessages;
    use crate::request::{BrokerRequest, RequestContext};
    use raftmq_state::command::Command;

    async fn create_topic(node: &Node) {
        node.wait_for_leadership().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 3, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
    }

    fn message(id: &str, body: &'static str, send_id: u64) -> wire::Message {
        let topic = "t".to_owned();
        let message_id = id.to_owned();
        wire::Message { topic, message_id, body: body.into(), send_id, ..Default::default() }
    }

    /// Returns a message that this node has received in the request `tracked`.
    fn received(id: &str, body: &'static str, tracked: &TrackedSend) -> wire::Message {
        wire::Message { responder_node_id: 1, ..message(id, body, tracked.send_id(0)) }
    }

    /// Stores the messages in a queue and returns their offsets.
    async fn send(node: &Node, queue_id: u32, messages: Vec<wire::Message>) -> Vec<u64> {
        let messages = messages.into_iter().map(Record::new).collect();
        let send = SendMessages::new("t".to_owned(), messages, Some(QueueId(queue_id)));
        let stored = send.handle(node, &RequestContext::for_test(node)).await.unwrap();
        stored.iter().map(|stored| stored.offset.get()).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_missed_response_accounts_for_one_retry() {
        let (node, raft, _directory) = single_node_fixture().await;
        create_topic(&node).await;
        // Each attempt has its body, whether its response is delivered, and the expected offset.
        let attempts = [
            ("on", false, 0),
            ("on", false, 0),
            ("on", true, 0),
            ("on", true, 1),
            ("off", false, 2),
            ("off", true, 2),
            ("on", false, 3),
            ("off", true, 4),
            ("on", true, 5),
        ];
        for (number, (body, is_delivered, offset)) in attempts.into_iter().enumerate() {
            let tracked = node.sends.begin(1, Duration::ZERO);
            // The second round is the request that a node repeats on a new leader.
            for _ in 0..2 {
                let offsets = send(&node, 0, vec![received("one", body, &tracked)]).await;
                assert_eq!(offsets, [offset], "attempt {number}");
            }
            if is_delivered {
                tracked.succeed();
            }
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn attempts_that_were_stuck_before_the_node_read_them_are_stored_once() {
        let (node, raft, _directory) = single_node_fixture().await;
        create_topic(&node).await;
        // Each pair of attempts arrives together, and has these creation times.
        let hour_ms = 3_600_000;
        for (id, born_ms, offsets) in
            [("a", [1, hour_ms], [0, 0]), ("b", [hour_ms, 1], [1, 1]), ("c", [2, 1], [2, 3])]
        {
            for (born_ms, offset) in born_ms.into_iter().zip(offsets) {
                let tracked = node.sends.begin(1, Duration::ZERO);
                let message =
                    wire::Message { born_ms: Some(born_ms), ..received(id, "x", &tracked) };
                assert_eq!(send(&node, 0, vec![message]).await, [offset], "{id}");
                tracked.succeed();
            }
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn failed_node_causes_no_loss_for_a_producer_that_repeats_messages() {
        let (node, raft, _directory) = single_node_fixture().await;
        create_topic(&node).await;
        // Node 9 does not respond.
        for (send_id, responder_node_id, offset) in [(1, 9, 0), (2, 1, 0), (3, 9, 1), (4, 1, 2)] {
            let message = wire::Message { responder_node_id, ..message("one", "tick", send_id) };
            assert_eq!(send(&node, 0, vec![message]).await, [offset], "send {send_id}");
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn repetition_that_another_broker_group_forwards_is_stored() {
        let (node, raft, _directory) = single_node_fixture().await;
        create_topic(&node).await;
        // Node 9 belongs to the other group. The last request repeats the second on a new leader.
        for (send_id, offset) in [(1, 0), (2, 1), (2, 1)] {
            let message = wire::Message { responder_node_id: 9, ..message("one", "tick", send_id) };
            let send =
                SendMessages::new("t".to_owned(), vec![Record::new(message)], Some(QueueId(0)));
            let forwarded = send.for_other_broker_group().unwrap();
            let stored = forwarded.handle(&node, &RequestContext::for_test(&node)).await.unwrap();
            assert_eq!(stored[0].offset.get(), offset, "send {send_id}");
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn batches_that_share_ids_keep_their_order_and_are_stored_once() {
        let (node, raft, _directory) = single_node_fixture().await;
        create_topic(&node).await;
        let send_batch = async |queue_id: u32, ids: [&str; 3]| {
            let send_ids = u64::from(10 * queue_id + 1)..;
            let batch =
                ids.into_iter().zip(send_ids).map(|(id, send_id)| message(id, "x", send_id));
            assert_eq!(send(&node, queue_id, batch.collect()).await, [0, 1, 2], "{ids:?}");
        };
        // The second round repeats the requests.
        for _ in 0..2 {
            tokio::join!(send_batch(0, ["same", "same", "a"]), send_batch(1, ["same", "b", "c"]));
            send_batch(2, ["d", "a", "e"]).await;
        }
        raft.shutdown().await;
    }
}
