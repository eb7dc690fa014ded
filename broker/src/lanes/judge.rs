//! Decides who wants a message when its tag does not tell: conditions on properties are evaluated on a thread that
//! serves no client, and not while messages are selected.

use std::collections::HashMap;
use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use super::filter::Filter;
use crate::log::Record;
use crate::state::IndexEntry;

/// Messages that one round of judging reads, and their bytes.
pub(super) const JUDGED_MAX: usize = 256;
pub(super) const JUDGED_BYTES_MAX: u64 = 4 << 20;
/// How long one round takes. A condition may take milliseconds for one message.
const JUDGING_MAX: Duration = Duration::from_millis(50);
/// Receives that judge at the same time, unless it is quick: some conditions take long, and one processor is to be left for others.
pub(super) const JUDGES_MAX: usize = 1;
/// Bytes of conditions times bytes of messages that take about a millisecond at the most.
const QUICK_MAX: usize = 100_000_000;
/// What a condition takes for a message without properties, in such bytes.
const MESSAGE_BYTES: usize = 512;

/// Whether it takes little time to judge these messages with these filters.
pub(crate) fn is_quick<'a>(
    filters: impl IntoIterator<Item = &'a Filter>,
    messages: impl Iterator<Item = &'a Record>,
) -> bool {
    let conditions: usize = filters.into_iter().map(Filter::condition_bytes).sum();
    let properties = |it: &Record| MESSAGE_BYTES + it.bytes().len().saturating_sub(it.body.len());
    conditions.saturating_mul(messages.map(properties).sum()) <= QUICK_MAX
}

/// Whether a filter wants each message, in their order; told of fewer when that takes long. `true` stands for a dead
/// letter. What could not be read is wanted. `turn`: see [`super::Lanes::turn_to_judge`].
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
            // Always judge the first message, so that the reader makes progress.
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
    // An error means that the node is ending.
    raftmq_env::task::spawn_blocking(judge).await.unwrap_or_default()
}

/// Who wants the messages whose tags do not tell.
#[derive(Debug, Default)]
pub(crate) struct Judged {
    /// The filters of the group's other subscriptions, for which this holds.
    pub(super) others: Vec<Filter>,
    /// By queue id and offset.
    pub(super) wanted: HashMap<(u32, u64), Wanted>,
    /// Those that could not be read, so that no filter has looked at them. They may be chosen, and not handed out.
    pub(crate) unread: HashSet<(u32, u64)>,
    /// The message with which the last round ended, and how many filters were asked and do not want it.
    unfinished: Option<((u32, u64), usize)>,
}

/// Messages that are to be judged before more can be chosen, for these other filters.
pub(crate) struct Unjudged {
    pub(crate) entries: Vec<((u32, u64), IndexEntry)>,
    pub(crate) others: Vec<Filter>,
}

impl Judged {
    /// Judges what was read of `unjudged`: takes time.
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
                    // The rest is for the next round, after others.
                    self.unfinished = Some((*position, number));
                    return;
                }
                has_asked = true;
                // What cannot be read now is chosen, and comes back: see `unread`.
                if message.as_ref().is_none_or(|it| filter.matches_message(it, entry.dead_letter)) {
                    wanted = if number == 0 { Wanted::Here } else { Wanted::Elsewhere };
                    break;
                }
            }
            self.wanted.insert(*position, wanted);
        }
    }
}

/// Who wants a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The one who asks.
    Here,
    /// Another member of the group.
    Elsewhere,
    /// Nobody: it is consumed.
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
