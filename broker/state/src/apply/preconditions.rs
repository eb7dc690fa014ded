//! The preconditions that every correct leader ensures. A command that violates one is rejected, because a
//! failed assertion in `apply` would stop every replica at every start.
//!
//! The commands themselves check what can change between their proposal and their application. An assertion
//! in this crate may therefore fail only if the state is inconsistent, whatever the command contains.
//! `tests/apply/arbitrary.rs` tests that.

use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::raftmq as wire;

use super::ApplyContext;
use crate::command::Command;
use crate::moves::QUEUES_MAX;

/// The limit of times, durations and offsets, below which their sums cannot overflow.
const NUMBER_MAX: u64 = 1 << 60;

/// The text of the violated precondition.
type Checked = Result<(), &'static str>;

fn require(is_true: bool, precondition: &'static str) -> Checked {
    if is_true { Ok(()) } else { Err(precondition) }
}

fn check_numbers(numbers: impl IntoIterator<Item = u64>) -> Checked {
    let are_bounded = numbers.into_iter().all(|number| number <= NUMBER_MAX);
    require(are_bounded, "a time, a duration or an offset must be at most 2^60")
}

fn check_queue_count(count: u32) -> Checked {
    require(count <= QUEUES_MAX, "a topic must have at most 1,024 queues")
}

impl ApplyContext<'_> {
    pub(super) fn check_preconditions(&self, command: &Command) -> Checked {
        match command {
            Command::CreateTopic(create) => check_queue_count(create.queue_count),
            Command::SplitQueues(split) => check_queue_count(split.queue_count),
            Command::UpdateTopic(update) => self.check_update(update),
            Command::Pop(pop) => {
                check_numbers([pop.visible_at_ms])?;
                pop.queues.iter().try_for_each(check_queue_pop)
            }
            Command::ChangeInvisible(change) => check_numbers([change.visible_at_ms]),
            Command::Renew(renew) => check_numbers([renew.visible_at_ms, renew.messages_out]),
            Command::ReleaseClient(release) => check_numbers([release.visible_at_ms]),
            Command::LockQueues(lock) => check_numbers([lock.duration_ms]),
            Command::FireTimers(fire) => check_numbers([fire.check_interval_ms]),
            Command::CountChecks(count) => check_numbers([count.check_interval_ms]),
            Command::Trim(wire::Trim { before_log_index, .. })
            | Command::TrimQueues(wire::TrimQueues { before_log_index, .. }) => require(
                *before_log_index <= self.index.get(),
                "a trim must not pass its own log entry",
            ),
            Command::Discard(wire::Discard { topic_id, .. })
            | Command::Redrive(wire::Redrive { topic_id, .. }) => {
                let topic = self.state.topics.get(&TopicId(*topic_id));
                require(
                    topic.is_none_or(|topic| !topic.record.settings().compacted()),
                    "a compacted topic has no dead letters to discard or redrive",
                )
            }
            Command::AcquireClaim(acquire) => check_claim(acquire),
            Command::ImportTopic(step) => self.check_import(step),
            Command::AppendMoved(append) => self.check_append(append),
            _ => Ok(()),
        }
    }

    fn check_update(&self, update: &wire::UpdateTopic) -> Checked {
        check_queue_count(update.queue_count.unwrap_or(0))?;
        let Some(topic) = self.state.topic(&update.name) else { return Ok(()) };
        let previous = topic.record.settings();
        let next = previous.merged(update.settings());
        require(
            previous.compacted() == next.compacted(),
            "the compaction of a topic must not change",
        )
    }

    fn check_import(&self, step: &wire::ImportTopic) -> Checked {
        step.leases.iter().try_for_each(check_claim)?;
        check_moved(&step.queues, &step.pending, step.records.len(), step.source_time_ms)?;
        check_numbers(step.consumer_rows.iter().flat_map(row_numbers))?;
        let import = self.state.moves.import(&step.topic);
        let Some(topic) =
            import.and_then(|import| self.state.topics.get(&TopicId(import.topic_id)))
        else {
            return Ok(());
        };
        let is_compacted = topic.record.settings().compacted();
        for queue in &step.queues {
            let is_lite = crate::is_lite(QueueId(queue.queue_id));
            require(
                !is_lite || topic.is_lite() && topic.queues.is_empty(),
                "only a new LITE topic can import a lite topic",
            )?;
            let has_key = |message: &wire::MovedMessage| message.compacted_key_hash.is_some();
            let is_consistent =
                queue.messages.iter().all(|message| has_key(message) == is_compacted);
            require(is_consistent, "exactly the messages of a compacted topic must have a key")?;
        }
        require(
            !is_compacted || step.pending.is_empty(),
            "a compacted topic has no pending messages",
        )
    }

    fn check_append(&self, append: &wire::AppendMoved) -> Checked {
        check_moved(&append.queues, &append.pending, append.records.len(), append.source_time_ms)?;
        let topic = self.state.topics.get(&TopicId(append.topic_id));
        let is_plain = topic
            .is_none_or(|topic| !topic.record.settings().compacted() && !topic.queues.is_empty());
        require(is_plain, "messages are appended only to an open topic that is not compacted")
    }
}

fn check_queue_pop(part: &wire::QueuePop) -> Checked {
    let passed = part.from_offset..part.next_offset;
    require(passed.start <= passed.end, "a pop must not move the cursor back")?;
    let is_ascending = |offsets: &[u64]| offsets.is_sorted_by(|one, next| one < next);
    let is_valid = [&part.taken, &part.held].into_iter().all(|offsets| {
        is_ascending(offsets) && offsets.iter().all(|offset| passed.contains(offset))
    });
    let is_disjoint = part.taken.iter().all(|offset| part.held.binary_search(offset).is_err());
    require(
        is_valid && is_disjoint,
        "a pop must list each new message once, and pass it with its cursor",
    )
}

fn check_claim(acquire: &wire::AcquireClaim) -> Checked {
    require(
        acquire.claim.as_ref().is_some_and(|claim| claim.id.is_some()),
        "a claim must have an ID",
    )
}

fn check_moved(
    queues: &[wire::MovedQueue],
    pending: &[wire::MovedMessage],
    record_bytes: usize,
    source_time_ms: u64,
) -> Checked {
    check_numbers(queues.iter().map(|queue| queue.end_offset).chain([source_time_ms]))?;
    for message in queues.iter().flat_map(|queue| &queue.messages).chain(pending) {
        check_numbers([message.offset, message.stored_ms, message.due_ms])?;
        let end = u64::from(message.record_start) + u64::from(message.record_length);
        require(end <= record_bytes as u64, "a moved record must be part of its command")?;
    }
    Ok(())
}

fn row_numbers(row: &wire::MovedConsumerRow) -> [u64; 3] {
    use wire::moved_consumer_row::Value;
    match &row.value {
        Some(Value::Delivery(record) | Value::WaitingRetry(record)) => {
            [row.offset, record.visible_at_ms, record.delivered_ms]
        }
        Some(Value::Lock(lock)) => [row.offset, lock.until_ms, 0],
        _ => [row.offset, 0, 0],
    }
}
