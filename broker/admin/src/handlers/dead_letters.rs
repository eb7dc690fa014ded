//! Lists dead letters, redrives them to their consumer group, and purges them.
//!
//! Redrive and purge are paginated, so that a request finishes within its timeout and does not
//! flood the log. One page may need several commands. Retrying a page is safe, because processed
//! messages are no longer in the dead-letter queue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::{names, raftmq as wire};
use raftmq_transport::Requester;
use tonic::Status;

use super::{
    execute, group_not_found, invalid_argument, read_if_present, run_blocking, validate_limit,
};
use raftmq_core::api_types;
use raftmq_core::consume::lite_topics;
use raftmq_core::node::Node;
use raftmq_core::produce;
use raftmq_core::request::HandleError;
use raftmq_filter::Filter;
use raftmq_state as state;
use raftmq_state::command::CHANGES_MAX;
use raftmq_state::{IndexEntry, Proposal, Queue, Topic};

/// The default number of dead letters to scan for one page.
const PAGE_DEFAULT: u32 = 100;
const PAGE_MAX: u32 = 1000;
/// The time for which a preview without a count scans further pages.
const PREVIEW_DURATION: Duration = Duration::from_secs(3);

pub async fn list(
    node: &Node,
    _: wire::ListDeadLettersRequest,
) -> Result<wire::ListDeadLettersResponse, Status> {
    let topics =
        node.state.filter_map_topics(|topic| topic.is_dead_letter_topic().then(|| topic.clone()));
    run_blocking(node, move |node| {
        let statuses = topics.iter().map(|topic| status(node, topic));
        let mut queues: Vec<_> = statuses.filter(|status| status.count > 0).collect();
        queues.sort_by(|left, right| left.group.cmp(&right.group));
        Ok(wire::ListDeadLettersResponse { queues, ..Default::default() })
    })
    .await
}

/// Summarizes a dead-letter topic. Redriven and purged messages leave gaps, so the offset range
/// alone does not always give the count.
fn status(node: &Node, topic: &state::Topic) -> wire::DeadLetterQueueStatus {
    let mut status = wire::DeadLetterQueueStatus {
        group: topic.record.dead_letters_of.clone(),
        topic: topic.record.name.clone(),
        oldest_stored_ms: u64::MAX,
        is_group_deleted: node.group_id(&topic.record.dead_letters_of).is_err(),
        ..Default::default()
    };
    for (queue_id, queue) in QueueId::all().zip(&topic.queues) {
        let store = node.raft.store();
        let topic_id = topic.id();
        let Queue { min, max, .. } = *queue;
        let mut add = |count: u64, entry: IndexEntry| {
            status.count += count;
            status.oldest_stored_ms =
                status.oldest_stored_ms.min(node.to_wall(entry.stored_at).get());
            status.newest_stored_ms =
                status.newest_stored_ms.max(node.to_wall(entry.stored_at).get());
        };
        if queue.has_holes() {
            state::index_entries(store, topic_id, queue_id, min, max, |_, entry| {
                add(1, entry);
                true
            });
        } else if let Some((first, entry)) =
            state::first_index_entry(store, topic_id, queue_id, min, max)
        {
            // The queue has no gaps, so avoid scanning what may be millions of entries.
            add(max - first, entry);
            let last = state::index_entry(store, topic_id, queue_id, max.saturating_sub(1));
            add(0, last.unwrap_or(entry));
        }
    }
    status
}

pub async fn redrive(
    node: &Node,
    request: wire::DeadLettersRequest,
) -> Result<wire::DeadLettersResponse, Status> {
    process(request, |request| redrive_page(node, request)).await
}

pub(crate) async fn purge(
    node: &Node,
    request: wire::DeadLettersRequest,
) -> Result<wire::DeadLettersResponse, Status> {
    process(request, |request| purge_page(node, request)).await
}

/// Processes the requested page. A preview without a count sums up as many pages as it has time for.
async fn process<F: Future<Output = Result<wire::DeadLettersResponse, Status>>>(
    request: wire::DeadLettersRequest,
    process_page: impl Fn(wire::DeadLettersRequest) -> F,
) -> Result<wire::DeadLettersResponse, Status> {
    if request.execute || request.count > 0 {
        return process_page(request).await;
    }
    let started = Instant::now();
    let request = wire::DeadLettersRequest { count: PAGE_MAX, ..request };
    let mut sum = process_page(request.clone()).await?;
    let to_offset = sum.end_offsets.values().next().copied();
    while let Some(from_offset) = sum.next_offset.filter(|_| started.elapsed() < PREVIEW_DURATION) {
        let page = wire::DeadLettersRequest { from_offset, to_offset, ..request.clone() };
        let page = process_page(page).await?;
        sum.add_counts(&page);
        sum.unscanned_count = page.unscanned_count;
        sum.next_offset = page.next_offset;
    }
    Ok(sum)
}

async fn redrive_page(
    node: &Node,
    request: wire::DeadLettersRequest,
) -> Result<wire::DeadLettersResponse, Status> {
    let Some(page) = scan_page(node, &request).await? else { return Ok(empty_page(&request)) };
    let topic_id = page.topic_id.get();
    let group_id = node
        .group_id(&request.group)
        .map_err(|_| {
            Status::failed_precondition(format!(
                "consumer group {} no longer exists, and no other group receives its redriven \
             messages; create it again first",
                request.group
            ))
        })?
        .get();
    let lite = if request.execute { Some(lite_queues(node, &page.matches).await?) } else { None };
    let to_redriven = |found: &MatchedDeadLetter| {
        let target = redrive_target(node, found, lite.as_ref())?;
        Some(wire::RedrivenMessage {
            queue_id: DEAD_LETTER_QUEUE.get(),
            offset: found.offset.get(),
            to_topic_id: target.topic.get(),
            to_queue_id: target.queue.get(),
        })
    };
    let messages: Vec<_> = page.matches.iter().filter_map(to_redriven).collect();
    let command = |messages| wire::Redrive { topic_id, messages, group_id };
    let response = page.execute(node, &messages, &request, command).await?;
    let is_stray = |found: &MatchedDeadLetter| {
        node.state.read().catalog.remote_placement(&found.origin).is_some()
    };
    if request.execute && page.matches.iter().any(is_stray) {
        raftmq_catalog::return_dead_letters(node, page.topic_id).await?;
    }
    let undeliverable_count = (page.matches.len() - messages.len()) as u64;
    Ok(wire::DeadLettersResponse { undeliverable_count, ..response })
}

async fn purge_page(
    node: &Node,
    request: wire::DeadLettersRequest,
) -> Result<wire::DeadLettersResponse, Status> {
    let Some(page) = scan_page(node, &request).await? else { return Ok(empty_page(&request)) };
    let topic_id = page.topic_id.get();
    let position =
        |found: &MatchedDeadLetter| wire::QueueOffset::new(DEAD_LETTER_QUEUE, found.offset);
    let messages: Vec<_> = page.matches.iter().map(position).collect();
    let command = |messages| wire::Discard { topic_id, messages };
    page.execute(node, &messages, &request, command).await
}

fn empty_page(request: &wire::DeadLettersRequest) -> wire::DeadLettersResponse {
    wire::DeadLettersResponse { executed: request.execute, ..Default::default() }
}

/// The only queue of a dead-letter topic. With one queue, a single offset serves as the page
/// cursor.
const DEAD_LETTER_QUEUE: QueueId = QueueId(0);

/// Returns the queue to redrive a dead letter to: the queue that a new send would choose in the
/// topic that currently has the original name. Returns `None` if the dead letter must be skipped.
/// In a preview `lite` is `None`, and queue 0 stands in for the queue of a lite topic.
fn redrive_target(
    node: &Node,
    found: &MatchedDeadLetter,
    lite: Option<&LiteQueues>,
) -> Option<TopicQueue> {
    let state = node.state.read();
    // Skip compacted topics, which may have a newer message for the key, and topics that have moved
    // to another broker group. A message that was sent to a dead-letter topic has no other one.
    let is_eligible = |topic: &&Topic| {
        !topic.record.settings().compacted()
            && !topic.move_role.is_fenced()
            && !topic.is_dead_letter_topic()
    };
    let topic = state.topic(&found.origin).filter(is_eligible)?;
    if topic.is_lite() {
        let topic_id = topic.id();
        let name = found.lite_topic.as_ref()?;
        let Some(lite) = lite else { return Some(TopicQueue::new(topic_id, QueueId(0))) };
        return Some(TopicQueue::new(topic_id, *lite.get(&topic_id)?.get(name)?));
    }
    let levels = state.priority_levels(topic.id());
    let priority = levels.map(|levels| found.priority.min(levels as u32 - 1));
    let queue_id = produce::choose_queue(&topic.record, found.message_group_hash, priority);
    Some(TopicQueue::new(topic.id(), queue_id))
}

/// Queue IDs of lite topics, by parent topic ID and lite topic name.
type LiteQueues = BTreeMap<TopicId, BTreeMap<String, QueueId>>;

/// Returns the queues of the lite topics that the dead letters came from, and recreates missing
/// ones.
async fn lite_queues(node: &Node, found: &[MatchedDeadLetter]) -> Result<LiteQueues, Status> {
    let mut names: BTreeMap<TopicId, BTreeSet<String>> = BTreeMap::new();
    {
        let state = node.state.read();
        for letter in found {
            if let Some(lite_topic) = &letter.lite_topic
                && let Some(topic) = state.topic(&letter.origin).filter(|topic| topic.is_lite())
            {
                names.entry(topic.id()).or_default().insert(lite_topic.clone());
            }
        }
    }
    let mut queues = LiteQueues::new();
    for (topic_id, names) in names {
        // The empty client key charges the lite topics to no user.
        let queue_ids = lite_topics::queue_ids(node, "", topic_id, &names).await;
        let queue_ids = queue_ids.map_err(|error| match error {
            HandleError::Rejected(error) => Status::failed_precondition(error.to_string()),
            HandleError::RetryOnLeader(error) => Status::unavailable(error.to_string()),
        });
        queues.insert(topic_id, queue_ids?);
    }
    Ok(queues)
}

/// One scanned page of a dead-letter queue.
struct Page {
    /// The dead-letter topic.
    topic_id: TopicId,
    matches: Vec<MatchedDeadLetter>,
    scanned_count: u64,
    next_offset: Option<QueueOffset>,
    /// The offset after the last dead letter of all pages.
    end_offset: QueueOffset,
}

/// A dead letter that matches the request.
struct MatchedDeadLetter {
    offset: QueueOffset,
    /// The topic that the message was originally sent to.
    origin: String,
    /// The hash of the message group, or 0 if the message has none.
    message_group_hash: u64,
    priority: u32,
    lite_topic: Option<String>,
}

/// Scans the requested page of a consumer group's dead-letter queue. Returns `None` if the group
/// exists but has no dead-letter topic.
async fn scan_page(
    node: &Node,
    request: &wire::DeadLettersRequest,
) -> Result<Option<Page>, Status> {
    let (topic_id, queue) = {
        let state = node.state.read();
        // Dead letters outlive their consumer group.
        match state.topic(&names::dead_letter_topic(&request.group)) {
            Some(topic) => (topic.id(), topic.queues.first().copied().unwrap_or_default()),
            None if state.group(&request.group).is_some() => return Ok(None),
            None => return Err(group_not_found(&request.group)),
        }
    };
    let count = validate_limit("count", request.count, PAGE_DEFAULT, PAGE_MAX)? as usize;
    let selected: BTreeSet<_> = request.offsets.iter().copied().map(QueueOffset).collect();
    // All operators share the node's own turn at the workers.
    let filter = api_types::parse_filter(node, Requester::default(), request.filter.as_ref()).await;
    let filter = filter.map_err(invalid_argument)?;
    let from = QueueOffset(request.from_offset).max(queue.min);
    let topic = request.topic.clone();
    let to = request.to_offset.map_or(QueueOffset::MAX, QueueOffset).min(queue.max).max(from);
    run_blocking(node, move |node| {
        let mut entries = Vec::new();
        let store = node.raft.store();
        let mut next_offset = None;
        if selected.is_empty() {
            state::index_entries(store, topic_id, DEAD_LETTER_QUEUE, from, to, |offset, entry| {
                if entries.len() < count {
                    entries.push((offset, entry));
                } else {
                    next_offset = Some(offset);
                }
                next_offset.is_none()
            });
        }
        for &offset in selected.range(queue.min..queue.max) {
            let entry = state::index_entry(store, topic_id, DEAD_LETTER_QUEUE, offset);
            entries.extend(entry.map(|entry| (offset, entry)));
        }
        let scanned_count = entries.len().max(selected.len()) as u64;
        let mut matches = Vec::new();
        for (offset, entry) in &entries {
            matches.extend(read_if_matching(node, *offset, entry, &topic, &filter)?);
        }
        Ok(Some(Page { topic_id, matches, scanned_count, next_offset, end_offset: to }))
    })
    .await
}

/// Reads a dead letter. Returns `None` if it is missing, does not match `filter`, or was not
/// originally sent to `topic`. An empty `topic` matches all topics.
fn read_if_matching(
    node: &Node,
    offset: QueueOffset,
    entry: &IndexEntry,
    topic: &str,
    filter: &Filter,
) -> Result<Option<MatchedDeadLetter>, Status> {
    if !filter.may_match(entry.tag_hash) {
        return Ok(None);
    }
    let Some(message) = read_if_present(node, entry)? else { return Ok(None) };
    let is_other_topic = !topic.is_empty() && message.view().topic != topic;
    if is_other_topic || !filter.matches_message(message.view(), entry.dead_letter) {
        return Ok(None);
    }
    let message = message.to_message();
    let origin = node.state.read().topic(&message.topic).map(|topic| topic.record.clone());
    let priority = origin.and_then(|origin| produce::priority_of(origin.settings(), &message));
    Ok(Some(MatchedDeadLetter {
        offset,
        origin: message.topic,
        message_group_hash: entry.message_group_hash,
        priority: priority.unwrap_or(0),
        lite_topic: message.lite_topic,
    }))
}

impl Page {
    /// Proposes `command` for `messages` in batches. A preview only counts the messages.
    async fn execute<T: Clone, P: Proposal<Reply = u64>>(
        &self,
        node: &Node,
        messages: &[T],
        request: &wire::DeadLettersRequest,
        command: impl Fn(Vec<T>) -> P,
    ) -> Result<wire::DeadLettersResponse, Status> {
        // A command may make at most `CHANGES_MAX` state changes. Each message costs one to remove
        // it from its queue, up to one to add it to another, and one for each consumer group that
        // reads the dead-letter topic.
        let changes = 2 + node.state.read().consumer_states.for_topic(self.topic_id).count();
        let mut done_count: u64 = 0;
        for batch in messages.chunks((CHANGES_MAX / changes).max(1)) {
            done_count += if !request.execute {
                batch.len() as u64
            } else {
                execute(node, command(batch.to_vec())).await?
            };
        }
        Ok(wire::DeadLettersResponse {
            executed: request.execute,
            done_count,
            skipped_count: self.scanned_count.saturating_sub(done_count),
            next_offset: self.next_offset.map(QueueOffset::get),
            unscanned_count: self.next_offset.map_or(0, |next| self.end_offset - next),
            end_offsets: [(node.config.broker_group.clone(), self.end_offset.get())].into(),
            ..Default::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftmq_core::node::test_util::single_node_fixture;
    use raftmq_state::command::{NewMessage, Send};

    #[tokio::test(flavor = "multi_thread")]
    async fn large_page_is_split_across_log_entries() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic = wire::CreateTopic { name: "t".to_owned(), ..Default::default() };
        execute(&node, topic).await.unwrap();
        let message = |number: u32| {
            let message_id = number.to_be_bytes().to_vec().into();
            NewMessage { message_id, ..Default::default() }
        };
        let send = Send { topic_id: TopicId(1), messages: (0..600).map(message).collect() };
        execute(&node, send).await.unwrap();
        let applied = || node.raft.applied().position.unwrap().index;
        let before = applied();
        let page = Page {
            topic_id: TopicId(1),
            matches: Vec::new(),
            scanned_count: 600,
            next_offset: None,
            end_offset: QueueOffset(600),
        };
        let all: Vec<_> =
            (0..600).map(|offset| wire::QueueOffset { queue_id: 0, offset }).collect();
        let request = wire::DeadLettersRequest { execute: true, ..Default::default() };
        let command = |messages| wire::Discard { topic_id: 1, messages };
        let response = page.execute(&node, &all, &request, command).await.unwrap();
        assert_eq!(response.done_count, 600);
        assert!(applied() - before >= 3);
        raft.shutdown().await;
    }
}
