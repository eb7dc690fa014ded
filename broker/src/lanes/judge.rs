//! Filter evaluation for messages whose tag hash does not decide the match.
//!
//! SQL92 conditions can be slow, so they are evaluated in time-limited rounds on a blocking thread,
//! never during selection.

use std::collections::HashMap;
use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use super::filter::Filter;
use crate::log::Record;
use crate::state::IndexEntry;

/// The maximum number of messages that one evaluation round reads.
pub(super) const JUDGED_MAX: usize = 256;
/// The size in bytes at which no more messages are added to an evaluation round.
pub(super) const JUDGED_BYTES_MAX: u64 = 4 << 20;
/// The time budget of one evaluation round. A condition can take milliseconds per message.
const JUDGING_MAX: Duration = Duration::from_millis(50);
/// The maximum number of concurrent slow evaluations. Some conditions are expensive, and one CPU
/// core must stay free for other work.
pub(super) const JUDGES_MAX: usize = 1;
/// The maximum cost (condition bytes times message bytes) of a quick evaluation, which takes up to
/// about a millisecond.
const QUICK_MAX: usize = 100_000_000;
/// The fixed cost of evaluating a message without properties, expressed in message bytes.
const MESSAGE_BYTES: usize = 512;

/// Returns whether evaluating these filters on these messages is estimated to be quick.
pub(crate) fn is_quick<'a>(
    filters: impl IntoIterator<Item = &'a Filter>,
    messages: impl Iterator<Item = &'a Record>,
) -> bool {
    let conditions: usize = filters.into_iter().map(Filter::condition_bytes).sum();
    let properties = |it: &Record| MESSAGE_BYTES + it.bytes().len().saturating_sub(it.body.len());
    conditions.saturating_mul(messages.map(properties).sum()) <= QUICK_MAX
}

/// Evaluates `filter` on each message in order, and returns the messages with whether they match.
///
/// The flag in the input marks a dead letter. An unreadable message counts as a match. The result
/// covers only a prefix of `messages` if the time budget runs out. `turn` comes from
/// [`super::Lanes::turn_to_judge`].
pub(crate) async fn judge_all<E: Send + 'static>(
    filter: &Filter,
    messages: Vec<(bool, Result<Record, E>)>,
    turn: Vec<OwnedSemaphorePermit>,
) -> Vec<(bool, Result<Record, E>)> {
    let needs_properties = filter.needs_properties();
    let filter = filter.clone();
    let judge = move || {
        let (_turn, begun) = (turn, std::time::Instant::now());
        let judged = messages.into_iter().enumerate().map_while(|(at, (dead_letter, message))| {
            // Always evaluate the first message, so that the reader makes progress.
            if at > 0 && begun.elapsed() > JUDGING_MAX {
                return None;
            }
            let wants = |it: &Record| filter.matches_message(it, dead_letter);
            Some((message.as_ref().map_or(true, wants), message))
        });
        judged.collect()
    };
    if !needs_properties {
        return judge();
    }
    // Joining fails if the node is shutting down.
    raftmq_env::task::spawn_blocking(judge).await.unwrap_or_default()
}

/// The results of the SQL92 filter evaluations for one receive request.
#[derive(Debug, Default)]
pub(crate) struct Judged {
    /// The filters of the group's other subscriptions. The results are valid only for this list.
    pub(super) others: Vec<Filter>,
    /// The results, by (queue id, offset).
    pub(super) wanted: HashMap<(u32, u64), Wanted>,
    /// Messages that could not be read and so were not evaluated. They may be selected, but must
    /// not be delivered.
    pub(crate) unread: HashSet<(u32, u64)>,
    /// The message at which the last round stopped, and the number of filters that had already
    /// rejected it.
    unfinished: Option<((u32, u64), usize)>,
}

/// Messages that must be evaluated before selection can continue, with the filters of the group's
/// other subscriptions.
pub(crate) struct Unjudged {
    pub(crate) entries: Vec<((u32, u64), IndexEntry)>,
    pub(crate) others: Vec<Filter>,
}

impl Judged {
    /// Runs one evaluation round, which blocks the thread. `messages` has one item per pending
    /// entry, `None` if it could not be read.
    pub(crate) fn judge(&mut self, own: &Filter, unjudged: Unjudged, messages: &[Option<Record>]) {
        let begun = std::time::Instant::now();
        self.judge_until(own, unjudged, messages, || begun.elapsed() > JUDGING_MAX);
    }

    fn judge_until(
        &mut self,
        own: &Filter,
        unjudged: Unjudged,
        messages: &[Option<Record>],
        is_over: impl Fn() -> bool,
    ) {
        if self.others != unjudged.others {
            *self = Self { others: unjudged.others, ..Self::default() };
        }
        // Evaluate at least one filter, so that the receive makes progress.
        let mut has_asked = false;
        for ((position, entry), message) in unjudged.entries.iter().zip(messages) {
            if message.is_none() {
                self.unread.insert(*position);
            }
            let before = self.unfinished.filter(|(at, _)| at == position);
            let filters = std::iter::once(own).chain(&self.others).enumerate();
            let mut wanted = Wanted::Nowhere;
            for (number, filter) in filters.skip(before.map_or(0, |(_, count)| count)) {
                if has_asked && is_over() {
                    // Yield to other requests; the next round resumes here.
                    self.unfinished = Some((*position, number));
                    return;
                }
                has_asked = true;
                // An unreadable message counts as a match. The caller pops it but postpones its
                // delivery.
                if message.as_ref().is_none_or(|it| filter.matches_message(it, entry.dead_letter)) {
                    wanted = if number == 0 { Wanted::Here } else { Wanted::Elsewhere };
                    break;
                }
            }
            self.wanted.insert(*position, wanted);
        }
    }
}

/// The subscription of a consumer group that a message matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The filter of the requesting member matches.
    Here,
    /// Only the filter of another member matches.
    Elsewhere,
    /// No filter matches, so the message counts as consumed.
    Nowhere,
}

impl Wanted {
    pub(super) fn by(own: &Filter, others: &[Filter], wants: impl Fn(&Filter) -> bool) -> Self {
        if wants(own) {
            Self::Here
        } else if others.iter().any(wants) {
            Self::Elsewhere
        } else {
            Self::Nowhere
        }
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;

    use super::*;

    const ENTRY: IndexEntry = IndexEntry {
        log_index: 1,
        offset: 0,
        length: 0,
        tag_hash: 0,
        message_group_hash: 0,
        stored_ms: 0,
        dead_letter: false,
        requeued_index: None,
    };

    #[test]
    fn a_message_that_no_filter_could_read_is_noted() {
        let position = (0, 1);
        let own = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let unjudged = Unjudged { entries: vec![(position, ENTRY)], others: Vec::new() };
        let mut judged = Judged::default();
        judged.judge(&own, unjudged, &[None]);
        assert_eq!(judged.wanted[&position], Wanted::Here);
        assert!(judged.unread.contains(&position));
    }

    #[test]
    fn a_round_goes_on_with_the_next_filter_where_the_last_one_ended() {
        let filter = |tag: &str| Filter::parse(wire::FilterType::Tag, tag).unwrap();
        let message = wire::Message { tag: Some("d".to_owned()), ..Default::default() };
        let messages = [Some(Record::new(message))];
        let mut judged = Judged::default();
        for _ in 0..4 {
            assert!(judged.wanted.is_empty());
            let others = ["b", "c", "d"].map(filter).into();
            let unjudged = Unjudged { entries: vec![((0, 1), ENTRY)], others };
            judged.judge_until(&filter("a"), unjudged, &messages, || true);
        }
        assert_eq!(judged.wanted[&(0, 1)], Wanted::Elsewhere);
    }
}
