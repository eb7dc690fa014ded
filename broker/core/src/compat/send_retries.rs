//! Distinguishes the retries of remoting sends from new messages that reuse a message ID.
//!
//! A remoting client keeps the message ID in the message object, which the application may send any
//! number of times, with or without changes. An equal ID and equal content therefore do not prove a
//! retry. A message with a known ID is deduplicated only in these cases:
//!
//! - It has the same send ID as a stored message: a node has repeated the request on a new leader,
//!   or `raftmq migrate` or `raftmq mirror` has repeated a copy.
//! - It has the same content as the latest message with its ID, that message was stored within
//!   `RETRY_WINDOW`, and the node that owed its response has failed. This accounts for one retry.
//!
//! Any other retry is stored again, as in RocketMQ. `docs/decisions/0008-message-id-window.md`
//! explains the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_proto::ids::TopicId;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::state::StateStore;

use crate::log::Record;
use crate::node::Node;
use crate::request::HandleError;
use crate::request::store::store;
use raftmq_state as state;
use raftmq_state::command::{IdRule, NewMessage};
use raftmq_state::key_index::DedupEntry;
use raftmq_state::{IndexEntry, Sent, SharedState, command, key_index};

/// The time within which a send can be the retry of one whose node has failed. It covers several
/// attempts that each time out.
const RETRY_WINDOW: Duration = Duration::from_secs(30);
/// The time for which a node must have outlived a send for its response to count as delivered.
const OUTLIVED_MIN: Duration = Duration::from_secs(3);
/// The interval at which the leader checks whether a node has responded or become unreachable.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The maximum number of inferred retries that a node remembers.
const INFERRED_RETRIES_MAX: usize = 65_536;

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
    send_id: u64,
    /// The node that owed the producer the response, or 0 if there is none.
    responder_node_id: u64,
    /// The time at which the send was applied.
    applied_at: LogTime,
}

/// Stores `messages` in order, except for retries, and returns the outcome of each. `records` has
/// the record of each message. The ID of the first message must be known to the state machine,
/// according to a command that the caller proposed after `started`.
pub(crate) async fn store_rest(
    node: &Node,
    topic_id: TopicId,
    records: &[Record],
    messages: Vec<NewMessage>,
    started: Instant,
) -> Result<Vec<Outcome>, HandleError> {
    let mut outcomes = BTreeMap::new();
    let mut pending: Vec<(usize, NewMessage)> = messages.into_iter().enumerate().collect();
    // Another round is needed only if a concurrent request has used one of the IDs.
    while !pending.is_empty() {
        let examined: Vec<&Record> = pending.iter().map(|(index, _)| &records[*index]).collect();
        let verdicts = examine(node, topic_id, &examined, started).await;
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
async fn examine(
    node: &Node,
    topic_id: TopicId,
    records: &[&Record],
    started: Instant,
) -> Vec<Verdict> {
    let now = node.state.read().log_time;
    let ids: Vec<String> = records.iter().map(|record| record.message_id.clone()).collect();
    let state = node.state.clone();
    let find = move |store: &StateStore| {
        ids.iter().map(|id| find_sends(&state, store, topic_id, id, now)).collect::<Vec<_>>()
    };
    let found = node.raft.query_state(find).await;
    let mut verdicts = Vec::new();
    let mut seen = BTreeSet::new();
    for (index, (record, found)) in records.iter().zip(found).enumerate() {
        // Only one message of a request can be the retry of the latest message with an ID.
        let is_first_use = seen.insert(record.message_id.as_str());
        if !is_first_use {
            verdicts.push(Verdict::Reused);
            continue;
        }
        let Some((first, latest)) = found else {
            // The first record's ID has no row if it belongs to a long-pending transaction.
            verdicts.push(if index > 0 { Verdict::Propose } else { Verdict::Reused });
            continue;
        };
        let first = read(node, first, String::new()).await;
        if let Some(own) = first.as_ref().filter(|first| first.send_id == record.send_id) {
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
        let stored = match latest {
            // The producer has deliberately sent this content more than once before.
            Some(_) if first.as_ref().is_some_and(is_equal) => continue,
            Some((id, row)) => read(node, row, id).await,
            None => first,
        };
        let Some(stored) = stored.filter(is_equal) else { continue };
        let age_ms = node.log_time().ms_since(stored.applied_at);
        let age = Duration::from_millis(age_ms);
        if age < RETRY_WINDOW
            && stored.responder_node_id != 0
            && stored.send_id != record.send_id
            && has_failed(node, stored.responder_node_id, age, started).await
            && claim_retry(node, stored.send_id, record.send_id)
        {
            verdicts[index] = Verdict::Duplicate(stored.outcome);
        }
    }
    verdicts
}

/// Returns whether the node `node_id` may have failed before it responded to a send of this `age`.
///
/// A retry can arrive before the leader has noticed the failure. This therefore waits until the node
/// is unreachable or has responded since `started`. A healthy node does so at once, because the
/// leader has replicated an entry since then. The deadline of the request limits the wait.
async fn has_failed(node: &Node, node_id: u64, age: Duration, started: Instant) -> bool {
    if node_id == node.config.node_id {
        // This node has failed only if it has restarted since the send.
        return node.clients.uptime() < age;
    }
    loop {
        let waited = started.elapsed();
        let silence = node.raft.silence(node_id);
        let members = node.raft.members();
        if !members.iter().any(|member| member.node_id == node_id && !member.unreachable) {
            return silence.is_none_or(|silence| age < silence + OUTLIVED_MIN);
        }
        if silence.is_some_and(|silence| silence < waited) {
            return false;
        }
        tokio::time::sleep(LIVENESS_POLL_INTERVAL).await;
    }
}

/// Records `send_id` as the retry of the stored send. Returns `false` if that send already has
/// another retry, so that a failure drops at most one repetition of a message.
fn claim_retry(node: &Node, stored_send_id: u64, send_id: u64) -> bool {
    let mut retries = node.inferred_retries.lock();
    let is_claimed = *retries.get_or_insert(stored_send_id, || send_id) == send_id;
    if retries.len() > INFERRED_RETRIES_MAX {
        retries.pop_lru();
    }
    is_claimed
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
    now: LogTime,
) -> Option<(Row, Option<(String, Row)>)> {
    let find = |id: &str| -> Option<Row> {
        let row = key_index::find_duplicate(state, store, topic_id, id.as_bytes(), now)?;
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
        send_id: record.send_id,
        // A row is newer than its message after a move, and the responder is then a foreign node.
        responder_node_id: if entry.stored_at < row.written_at {
            0
        } else {
            record.responder_node_id
        },
        applied_at: row.written_at,
    })
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::QueueId;
    use raftmq_proto::raftmq as wire;

    use super::*;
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

    /// Stores the messages in a queue and returns their offsets.
    async fn send(node: &Node, queue_id: u32, messages: Vec<wire::Message>) -> Vec<u64> {
        let messages = messages.into_iter().map(Record::new).collect();
        let send = SendMessages::new("t".to_owned(), messages, Some(QueueId(queue_id)));
        let stored = send.handle(node, &RequestContext::for_test(node)).await.unwrap();
        stored.iter().map(|stored| stored.offset.get()).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_send_of_a_failed_node_accounts_for_one_retry() {
        let (node, raft, _directory) = single_node_fixture().await;
        create_topic(&node).await;
        // Each attempt has its body, its node and the expected offset. Node 9 has failed.
        let attempts = [
            ("on", 1, 0),
            ("on", 1, 1),
            ("off", 9, 2),
            ("off", 1, 2),
            ("off", 1, 3),
            ("idle", 9, 4),
            ("off", 1, 5),
            ("idle", 1, 6),
        ];
        for (send_id, (body, responder_node_id, offset)) in (1..).zip(attempts) {
            // The second round is the request that a node repeats on a new leader.
            for _ in 0..2 {
                let message = wire::Message { responder_node_id, ..message("one", body, send_id) };
                assert_eq!(send(&node, 0, vec![message]).await, [offset], "send {send_id}");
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
            let forwarded = send.for_other_broker_group(&Default::default()).unwrap();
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
