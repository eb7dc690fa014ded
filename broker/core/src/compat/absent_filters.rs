//! Turns the messages into dead letters that a pull skips, and that only a departed member wants.
//!
//! `shared_filters` stores the filters of a group whose members differ. A stored filter without a live member is absent.

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::command::{self, NewMessage};
use raftmq_state::{ConsumerState, IndexEntry, Rules};

use super::sent_back::sent_back_id;
use crate::consume::{count_dead_letter, ensure_internal_topic};
use crate::log::Record;
use crate::node::Node;
use crate::request::HandleError;
use crate::request::queue::find_consumer;

/// Returns whether the broker remembers the filters of the members that leave a subscription. A single stored
/// filter belongs to a consumer that pops, because the filters of members that pull are stored only if they differ.
pub(super) fn are_kept(node: &Node, consumer: &ConsumerState) -> bool {
    (consumer.subscriptions.len() > 1 || !consumer.absent_filters.is_empty())
        && Rules::of_group(&node.raft).keeps_unconsumed
        && !node.settings().expire_unconsumed()
}

/// Returns the filters that the members of a group use or have used, unless they were all equal.
pub(crate) fn remembered(node: &Node, group: &str, topic: &str) -> Vec<wire::FilterExpression> {
    let state = node.state.read();
    let consumer = find_consumer(&state, group, topic);
    consumer.filter(|consumer| are_kept(node, consumer)).map_or_else(Vec::new, |consumer| {
        [&consumer.subscriptions[..], &consumer.absent_filters].concat()
    })
}

/// Stores a dead letter for each of `messages` that the group has not committed.
pub(crate) async fn dead_letter(
    node: &Node,
    (group, ids, queue_id): (&str, GroupTopic, QueueId),
    mut messages: Vec<(QueueOffset, IndexEntry, Record)>,
) -> Result<(), HandleError> {
    let (committed, reset_at) = {
        let state = node.state.read();
        let Some(consumer) = state.consumer_states.get(&ids) else { return Ok(()) };
        let committed = consumer.cursor(queue_id).map(|cursor| cursor.commit_offset());
        (committed.unwrap_or_default(), consumer.last_reset_index)
    };
    messages.retain(|(offset, ..)| *offset >= committed);
    if messages.is_empty() {
        return Ok(());
    }
    let topic_id = ensure_internal_topic(node, &names::dead_letter_topic(group)).await?;
    let sizes: Vec<_> = messages.iter().map(|(.., record)| record.bytes().len()).collect();
    let _reservation = node.reserve_disk(&sizes)?;
    let copy = |(offset, entry, record): (QueueOffset, IndexEntry, Record)| NewMessage {
        tag_hash: entry.tag_hash,
        message_group_hash: entry.message_group_hash,
        key_hashes: command::key_hashes(&record.keys),
        // A repeated pull stores no second dead letter.
        message_id: sent_back_id((ids.topic, queue_id, offset), reset_at).into(),
        expansion_bytes: record.expansion_bytes(),
        expires_at: entry.expires_at,
        record: record.bytes().clone(),
        ..Default::default()
    };
    let send = command::Send { topic_id, messages: messages.into_iter().map(copy).collect() };
    for sent in node.proposer.execute(send).await?? {
        if !sent.is_duplicate {
            count_dead_letter(node, ids);
        }
    }
    Ok(())
}
