//! Stores the messages whose message ID an earlier message has.
//!
//! A remoting client keeps the message ID in the message object, which the application may send any
//! number of times. An equal ID and equal content therefore do not prove a retry. Only an equal send ID
//! does: a node has repeated the request on a new leader, or `raftmq migrate` has
//! repeated a copy. Any other message is stored, as in RocketMQ
//! (`DESIGN.md#deduplication`).
//!
//! A gRPC client creates an ID for each send, from its MAC address, process ID and a counter. Two containers can
//! therefore create the same ID, so a message with other content is stored too.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_proto::ids::TopicId;
use raftmq_proto::time::LogTime;
use raftmq_proto::view::MessageView;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::state::StateStore;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::log::Record;
use crate::node::Node;
use crate::request::HandleError;
use crate::request::store::store;
use raftmq_state as state;
use raftmq_state::command::{IdRule, NewMessage};
use raftmq_state::key_index::DedupEntry;
use raftmq_state::{IndexEntry, Sent, SharedState, command, key_index};

/// Returns the send ID that `message` has if `raftmq migrate` has sent it, or `None` if it names no origin. Its
/// content includes its position in the source cluster, so equal content proves a retry.
pub fn copy_send_id(message: &wire::Message) -> Option<u64> {
    message.properties.contains_key(names::COPY_OF).then(|| command::content_hash(message).max(1))
}

/// The result of a message, and the replacement ID under which it is stored (empty if none).
type Outcome = (Sent, String);

/// The way to continue with a message.
enum Verdict {
    /// The message ID is unknown, or the state has changed and the message must be examined again.
    Propose,
    /// The message is new, but its ID is not. The number identifies its send.
    Reused(u64),
    /// Nothing suggests another message with the ID, so the state machine decides.
    Unique,
    /// The request has already stored the message.
    Duplicate(Sent),
}

/// Stores `messages` in order, except for those that the request has already stored, and returns the outcome
/// of each. `records` has the record of each message. The state machine must know the ID of the first.
pub(crate) async fn store_rest(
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
                Verdict::Duplicate(sent) => {
                    outcomes.insert(index, (sent, String::new()));
                    continue;
                }
                Verdict::Reused(send_id) => message.id_rule = IdRule::Reused(send_id),
                Verdict::Unique => message.id_rule = IdRule::Unique,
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
        let (sent, rest) = store(node, topic_id, messages, None).await?;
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
    let now = node.state.read().log_time;
    let ids: Vec<String> = records.iter().map(|record| record.message_id.clone()).collect();
    let state = node.state.clone();
    let find = move |store: &StateStore| {
        ids.iter().map(|id| find_first(&state, store, topic_id, id, now)).collect::<Vec<_>>()
    };
    let found = node.raft.query_state(find).await;
    let mut verdicts = Vec::new();
    let mut seen = BTreeSet::new();
    for (index, (record, found)) in records.iter().zip(found).enumerate() {
        let is_first_use = seen.insert(record.message_id.as_str());
        verdicts.push(match found {
            // The first record's ID has no row if it belongs to a long-pending transaction.
            None if is_first_use && index > 0 => Verdict::Propose,
            Some((_, Some(entry))) if record.send_id == 0 => compare(node, &entry, record).await,
            _ if record.send_id == 0 => Verdict::Unique,
            Some((row, Some(entry))) if has_send_id(node, &entry, record.send_id).await => {
                Verdict::Duplicate(row.to_duplicate())
            }
            // The state machine deduplicates a repeated request by its replacement ID.
            _ => Verdict::Reused(record.send_id),
        });
    }
    verdicts
}

/// Returns the verdict for a message without a send ID, whose message ID belongs to `entry`.
async fn compare(node: &Node, entry: &IndexEntry, record: &Record) -> Verdict {
    let hash = content_hash(&record.view());
    match node.read_one(entry).await {
        Ok(stored)
            if stored.view().message_id == record.message_id
                && content_hash(stored.view()) != hash =>
        {
            Verdict::Reused(hash)
        }
        _ => Verdict::Unique,
    }
}

fn content_hash(record: &MessageView<'_>) -> u64 {
    let properties: BTreeMap<_, _> = record.properties.iter().copied().collect();
    let labels = format!("{:?}", (record.tag, &record.keys[..], record.message_group, properties));
    xxh3_64_with_seed(record.body, command::key_hash(&labels))
}

async fn has_send_id(node: &Node, entry: &IndexEntry, send_id: u64) -> bool {
    node.read_one(entry).await.is_ok_and(|stored| stored.view().send_id == send_id)
}

/// Returns the row of the first message with an ID, and its index entry. There is no entry if the message
/// was recalled, rolled back, compacted away or deleted.
fn find_first(
    state: &SharedState,
    store: &StateStore,
    topic_id: TopicId,
    message_id: &str,
    now: LogTime,
) -> Option<(DedupEntry, Option<IndexEntry>)> {
    let id = message_id.as_bytes();
    let row = key_index::find_duplicate(state, store, topic_id, id, now)?;
    let entry = match row.position {
        Some((queue_id, offset)) => state::index_entry(store, topic_id, queue_id, offset),
        None => {
            let check = || key_index::half_message(store, topic_id, id)?.timer;
            let timer = row.timer.or_else(check);
            timer.and_then(|timer| state::timer(store, &timer)).map(|(_, entry)| entry)
        }
    };
    Some((row, entry))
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
    async fn equal_message_is_stored_again_unless_it_has_the_same_send_id() {
        let (node, raft, _directory) = single_node_fixture().await;
        create_topic(&node).await;
        // A repeated send ID is the request that a node repeats on a new leader.
        for (send_id, offset) in [(1, 0), (1, 0), (2, 1), (2, 1), (3, 2), (1, 0)] {
            let offsets = send(&node, 0, vec![message("one", "tick", send_id)]).await;
            assert_eq!(offsets, [offset], "send {send_id}");
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn message_without_a_send_id_is_a_duplicate_only_if_its_content_is_equal() {
        let (node, raft, _directory) = single_node_fixture().await;
        create_topic(&node).await;
        for (body, offset) in [("a", 0), ("a", 0), ("b", 1), ("b", 1), ("c", 2), ("a", 0)] {
            assert_eq!(send(&node, 0, vec![message("one", body, 0)]).await, [offset], "{body}");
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
