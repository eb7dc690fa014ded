//! Preserves the order of messages copied by `raftmq migrate` and `raftmq mirror` when several
//! share a message id.
//!
//! RocketMQ stores a retried send twice, often in different queues. RaftMQ would deduplicate the
//! second copy, and `SendMessages::store_with_new_ids` would then store it after the rest of its
//! batch. The consumer groups' offsets would then refer to different messages than in the source
//! cluster.

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::names::COPY_OF;
use raftmq_raft_store::state::StateStore;

use crate::log::Record;
use crate::node::Node;
use raftmq_state::command::{NewMessage, Visibility};
use raftmq_state::{command, key_index};

/// A guard that reserves message ids, so that concurrent copies cannot use them.
pub(super) struct IdClaim<'a> {
    node: &'a Node,
    ids: Vec<(TopicId, String)>,
}

impl Drop for IdClaim<'_> {
    fn drop(&mut self) {
        let mut copies = self.node.pending_copies.lock();
        for id in &self.ids {
            copies.remove(id);
        }
    }
}

pub(super) fn is_copy(record: &Record) -> bool {
    record.properties.contains_key(COPY_OF)
}

/// Assigns a distinct deduplication id to each copy whose message id belongs to a different
/// message. Consumers still see the original id.
///
/// `messages` must correspond to `records`. Hold the returned guard until the messages are stored.
pub(super) async fn disambiguate_ids<'a>(
    node: &'a Node,
    topic_id: TopicId,
    records: &[Record],
    messages: &mut [NewMessage],
) -> IdClaim<'a> {
    let mut guard = IdClaim { node, ids: Vec::new() };
    let hashes: Vec<_> = records.iter().map(|record| command::content_hash(record)).collect();
    // Claim the ids before reading the state store: an id that is no longer claimed has already
    // been stored.
    let mut claim = |(record, hash): (&Record, &u64)| {
        let id = (topic_id, record.message_id.clone());
        *node.pending_copies.lock().entry(id.clone()).or_insert_with(|| {
            guard.ids.push(id);
            *hash
        })
    };
    let claims: Vec<_> = records.iter().zip(&hashes).map(&mut claim).collect();
    let unique_id = |index: usize| format!("{}-{:x}", records[index].message_id, hashes[index]);
    let ids: Vec<_> = (0..records.len())
        .map(|index| [records[index].message_id.clone(), unique_id(index)])
        .collect();
    let now_ms = node.state.read().time_ms;
    let find = move |store: &StateStore| {
        let find = |id: String| key_index::find_duplicate(store, topic_id, id.as_bytes(), now_ms);
        ids.into_iter().map(|ids| ids.map(find)).collect::<Vec<_>>()
    };
    for (index, [with_id, with_unique_id]) in
        node.raft.query_state(find).await.into_iter().enumerate()
    {
        // This is not a real copy: an application has re-sent a copied message as a delayed or
        // transactional one.
        if messages[index].visibility != Visibility::Immediate {
            continue;
        }
        let first = match with_id {
            Some(stored) => content_hash_at(node, topic_id, stored.position).await,
            None => Some(claims[index]),
        };
        if first != Some(hashes[index]) || with_unique_id.is_some() {
            messages[index].message_id = unique_id(index).into();
        }
    }
    guard
}

/// Returns the content hash of the message at `position`, or `None` if it is not in a queue or
/// cannot be read.
async fn content_hash_at(
    node: &Node,
    topic_id: TopicId,
    position: Option<(QueueId, QueueOffset)>,
) -> Option<u64> {
    let (queue_id, offset) = position?;
    let entry = node.index_entry(topic_id, queue_id, offset).await?;
    node.read_one(&entry).await.ok().map(|record| command::content_hash(&record))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;

    use super::*;
    use crate::node::test_util::single_node_fixture;
    use crate::produce::SendMessages;
    use crate::request::{BrokerRequest, RequestContext};
    use raftmq_state::command::Command;

    #[tokio::test(flavor = "multi_thread")]
    async fn copies_sharing_an_id_keep_their_order_and_are_stored_once() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 3, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        let send = async |queue_id: QueueId, ids: [&str; 3]| {
            let copy = |(offset, id): (usize, &str)| {
                let properties = [(COPY_OF.to_owned(), format!("b:{queue_id}:{offset}"))].into();
                let (topic, message_id, body) = ("t".to_owned(), id.to_owned(), "x".into());
                Record::new(wire::Message {
                    topic,
                    message_id,
                    body,
                    properties,
                    ..Default::default()
                })
            };
            let messages = ids.into_iter().enumerate().map(copy).collect();
            let send = SendMessages::new("t".to_owned(), messages, Some(queue_id));
            let stored = send.handle(&node, &RequestContext::for_test(&node)).await.unwrap();
            assert_eq!(
                stored.iter().map(|message| message.offset.get()).collect::<Vec<_>>(),
                [0, 1, 2],
                "{ids:?}"
            );
        };
        // The second round repeats the requests.
        for _ in 0..2 {
            tokio::join!(
                send(QueueId(0), ["same", "same", "a"]),
                send(QueueId(1), ["same", "b", "c"])
            );
            send(QueueId(2), ["a", "d", "e"]).await;
        }
        assert!(node.pending_copies.lock().is_empty());
        raft.shutdown().await;
    }
}
