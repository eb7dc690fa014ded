//! Filter evaluation for messages whose index entry, which holds a hash of the tag, does not decide
//! the match.
//!
//! SQL92 conditions can be slow, so they are evaluated in time-limited rounds on a blocking thread.
//! Selection, in which the leader chooses the messages for a receive request, only looks up the
//! results.

use std::collections::{HashMap, HashSet};
use std::iter::repeat;
use std::time::Duration;

use raftmq_proto::ids::{QueueId, QueueOffset};
use tokio::sync::OwnedSemaphorePermit;

use crate::log::Record;
use raftmq_filter::{Filter, jms};
use raftmq_state::IndexEntry;
use raftmq_state::command::key_hash;

/// The maximum number of messages that one evaluation round reads.
pub(super) const ROUND_MESSAGES_MAX: usize = 256;
/// The size in bytes at which no more messages are added to an evaluation round.
pub(super) const ROUND_BYTES_MAX: u64 = 4 << 20;
/// The time budget of one evaluation round. A condition can take milliseconds per message.
const ROUND_TIME_BUDGET: Duration = Duration::from_millis(50);
/// The maximum number of concurrent evaluations that exceed `QUICK_COST_MAX`. Each occupies a CPU
/// core, which other requests also need.
pub(super) const SLOW_EVALUATIONS_MAX: usize = 1;
/// The maximum cost of a quick evaluation, which takes up to about a millisecond. The cost is the
/// size of the conditions times the size of the messages without their bodies.
const QUICK_COST_MAX: usize = 100_000_000;
/// The fixed cost of evaluating a message without properties, expressed in message bytes.
const MESSAGE_BASE_COST: usize = 512;

/// Returns whether evaluating these filters on these messages is estimated to be quick.
pub(crate) fn is_quick<'a>(
    filters: impl IntoIterator<Item = &'a Filter>,
    messages: impl Iterator<Item = &'a Record>,
) -> bool {
    let conditions: usize = filters.into_iter().map(Filter::condition_bytes).sum();
    let properties = |record: &Record| {
        MESSAGE_BASE_COST + record.bytes().len().saturating_sub(record.body.len())
    };
    conditions.saturating_mul(messages.map(properties).sum()) <= QUICK_COST_MAX
}

/// Evaluates `filter` on each message in order, and returns the messages with whether they match.
///
/// The flag in the input marks a dead letter. An unreadable message counts as a match. The result
/// covers only a prefix of `messages` if the time budget runs out. `permits` limit the number of
/// concurrent evaluations, and are held until this one ends, even if the caller is cancelled.
pub(crate) async fn evaluate_all<E: Send + 'static>(
    filter: &Filter,
    messages: Vec<(bool, Result<Record, E>)>,
    permits: Vec<OwnedSemaphorePermit>,
) -> Vec<(bool, Result<Record, E>)> {
    let needs_properties = filter.needs_properties();
    let filter = filter.clone();
    let evaluate = move || {
        let _permits = permits;
        let started = std::time::Instant::now();
        let results =
            messages.into_iter().enumerate().map_while(|(index, (dead_letter, message))| {
                // Always evaluate the first message, so that the reader makes progress.
                if index > 0 && started.elapsed() > ROUND_TIME_BUDGET {
                    return None;
                }
                let is_match = |record: &Record| filter.matches_message(record, dead_letter);
                Some((message.as_ref().map_or(true, is_match), message))
            });
        results.collect()
    };
    if !needs_properties {
        return evaluate();
    }
    // Joining fails if the node is shutting down.
    raftmq_env::task::spawn_blocking(evaluate).await.unwrap_or_default()
}

/// The results of the SQL92 filter evaluations for one receive request.
#[derive(Debug, Default)]
pub(crate) struct FilterResults {
    /// The filters of the group's other subscriptions. The results are valid only for this list.
    pub(super) other_filters: Vec<Filter>,
    /// The group's absent filters, on which the results depend too.
    pub(super) absent_filters: Vec<Filter>,
    /// The results, by (queue id, offset).
    pub(super) matches: HashMap<(QueueId, QueueOffset), FilterMatch>,
    /// The hash of each evaluated message's correlation ID, if the request's filter selects by that ID.
    pub(super) correlations: HashMap<(QueueId, QueueOffset), Option<u64>>,
    /// Messages that could not be read and so were not evaluated. They count as matches during
    /// selection, but must not be delivered, because the filter may not match them.
    pub(crate) unreadable: HashSet<(QueueId, QueueOffset)>,
    /// Messages that count as matches only because they have expired. They must not be delivered, even
    /// if the clock has stepped back since.
    pub(crate) expired: HashSet<(QueueId, QueueOffset)>,
    /// The message at which the last round stopped, and the number of filters that had already
    /// rejected it.
    unfinished: Option<((QueueId, QueueOffset), usize)>,
    /// The number of evaluation rounds that have run.
    pub(super) round_count: usize,
}

/// Messages that must be evaluated before selection can continue, with the filters of the group's
/// other subscriptions.
pub(crate) struct PendingFilter {
    pub entries: Vec<((QueueId, QueueOffset), IndexEntry)>,
    pub(crate) other_filters: Vec<Filter>,
    pub(crate) absent_filters: Vec<Filter>,
}

impl FilterResults {
    /// Returns the number of messages that have a result.
    pub(crate) fn count(&self) -> usize {
        self.matches.len()
    }

    /// Runs one evaluation round, which blocks the thread. `messages` has one item per pending
    /// entry, `None` if it could not be read.
    pub(crate) fn evaluate(
        &mut self,
        own_filter: &Filter,
        pending: PendingFilter,
        messages: &[Option<Record>],
    ) {
        let started = std::time::Instant::now();
        self.evaluate_until(own_filter, pending, messages, || {
            started.elapsed() > ROUND_TIME_BUDGET
        });
    }

    /// Lets the request pop expired messages whatever its filter is, which removes them.
    pub(crate) fn take_expired(&mut self, positions: Vec<(QueueId, QueueOffset)>) {
        self.expired.extend(&positions);
        self.matches
            .extend(positions.into_iter().map(|position| (position, FilterMatch::Requester)));
    }

    fn evaluate_until(
        &mut self,
        own_filter: &Filter,
        pending: PendingFilter,
        messages: &[Option<Record>],
        is_out_of_time: impl Fn() -> bool,
    ) {
        let PendingFilter { entries, other_filters, absent_filters } = pending;
        if self.other_filters != other_filters || self.absent_filters != absent_filters {
            *self = Self { other_filters, absent_filters, ..Self::default() };
        }
        self.round_count += 1;
        // Evaluate at least one filter, so that the receive makes progress.
        let mut has_evaluated = false;
        for ((position, entry), message) in entries.iter().zip(messages) {
            match message {
                None => drop(self.unreadable.insert(*position)),
                Some(record) if own_filter.correlation_id().is_some() => {
                    let id = jms::property(record, jms::CORRELATION_ID);
                    self.correlations.insert(*position, id.map(key_hash));
                }
                Some(_) => (),
            }
            let resumed = self.unfinished.filter(|(at, _)| at == position);
            let filters = std::iter::once((own_filter, FilterMatch::Requester))
                .chain(self.other_filters.iter().zip(repeat(FilterMatch::OtherMember)))
                .chain(self.absent_filters.iter().zip(repeat(FilterMatch::AbsentMember)))
                .enumerate();
            let mut filter_match = FilterMatch::Unmatched;
            for (index, (filter, owner)) in filters.skip(resumed.map_or(0, |(_, count)| count)) {
                if has_evaluated && is_out_of_time() {
                    // Yield to other requests; the next round resumes here.
                    self.unfinished = Some((*position, index));
                    return;
                }
                has_evaluated = true;
                // An unreadable message counts as a match, so that it is not skipped as consumed.
                // The caller finds it in `unreadable` and postpones its delivery.
                let is_match = |record| filter.matches_message(record, entry.dead_letter);
                if message.as_deref().is_none_or(is_match) {
                    filter_match = owner;
                    break;
                }
            }
            self.matches.insert(*position, filter_match);
        }
    }
}

/// The subscription of a consumer group that a message matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FilterMatch {
    /// The filter of the requesting member matches.
    Requester,
    /// Only the filter of another member matches.
    OtherMember,
    /// Only an absent filter matches. The message is deferred, and then becomes a dead letter.
    AbsentMember,
    /// No filter matches, so the message counts as consumed.
    Unmatched,
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;

    use super::*;

    #[test]
    fn unreadable_message_is_recorded_and_counts_as_a_match() {
        let position = (QueueId(0), QueueOffset(1));
        let own_filter = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let pending = PendingFilter {
            absent_filters: Vec::new(),
            entries: vec![(position, IndexEntry::default())],
            other_filters: Vec::new(),
        };
        let mut results = FilterResults::default();
        results.evaluate(&own_filter, pending, &[None]);
        assert_eq!(results.matches[&position], FilterMatch::Requester);
        assert!(results.unreadable.contains(&position));
    }

    #[test]
    fn round_resumes_at_the_filter_where_the_previous_one_stopped() {
        let filter = |tag: &str| Filter::parse(wire::FilterType::Tag, tag).unwrap();
        let message = wire::Message { tag: Some("d".to_owned()), ..Default::default() };
        let messages = [Some(Record::new(message))];
        let mut results = FilterResults::default();
        for _ in 0..4 {
            assert!(results.matches.is_empty());
            let other_filters = ["b", "c", "d"].map(filter).into();
            let pending = PendingFilter {
                absent_filters: Vec::new(),
                entries: vec![((QueueId(0), QueueOffset(1)), IndexEntry::default())],
                other_filters,
            };
            results.evaluate_until(&filter("a"), pending, &messages, || true);
        }
        assert_eq!(results.matches[&(QueueId(0), QueueOffset(1))], FilterMatch::OtherMember);
    }
}
