//! Checks that the messages of a message group are delivered in send order, and that a blocked
//! message group does not block other message groups.
//!
//! **Order.** A producer sends the messages of a message group sequentially, so the send order is
//! the order of their first invocations. When a `receive` completes, every earlier message of the
//! message group must either precede the delivery in the same response or be consumed, meaning that
//! an acknowledgement or a dead-letter request has at least been invoked. A message that is
//! redelivered afterwards was not consumed, whatever the outcome of its acknowledgement.
//!
//! **Progress.** A message is *eligible* once its send is acknowledged and its predecessors are
//! consumed. It must then be delivered promptly. Only time with a pending receive counts as
//! waiting, so busy consumers do not cause violations.
//!
//! A lite topic is treated as a message group with a dedicated queue. Its messages are not eligible
//! until a client subscribes, and a blocked lite topic must not block others in the same parent
//! topic.
//!
//! Consumer groups without the FIFO flag in their `group` event consume concurrently and are not
//! checked.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::judge::{Judge, ms};
use super::operation::{Operation, Outcome};
use super::view::{Places, Receive, View};
use super::window::{SETTLING_NS, Window, calm_after, is_calm};
use super::{Checker, Expectations, Finding};
use crate::history::{Action, Kind};

/// The minimum time between two deliveries of a message for its message group to count as blocked.
const HELD_NS_MIN: u64 = 4_000_000_000;
/// The assumed maximum duration of a receive that has no completion event.
const RECEIVE_NS_MAX: u64 = 10_000_000_000;
/// The time that a consumer needs to retry a receive whose response was lost.
const ASKED_AGAIN_NS: u64 = 1_000_000_000;
/// The maximum time that an eligible message may wait. It is shorter than any invisible time that
/// the workloads use. A typical wait is 100 ms.
const TURN_MS_MAX: u64 = 6000;

/// Checks that each message group is stored in order in a single queue, and that no message is
/// delivered before its predecessors are consumed. While no fault is active, an eligible message
/// must also be delivered within `TURN_MS_MAX`, even if other message groups are blocked.
pub fn check(view: &View<'_>, expect: &Expectations) -> Finding {
    let mut judge = Judge::new(Checker::FifoOrder);
    let lines = Line::all(view);
    let messages: usize = lines.values().map(|line| line.messages.len()).sum();
    let places = view.places();
    for ((topic, message_group), line) in &lines {
        judge_stored(message_group, topic, line, places, &mut judge);
    }
    let mut beside = 0;
    let fifo = view.groups().filter(|(.., fifo)| *fifo);
    let groups: BTreeSet<&str> = fifo.map(|(group, ..)| group).collect();
    for group in &groups {
        let consumed = Consumed::by(view, group);
        judge_deliveries(view, group, &lines, places, &consumed, &mut judge);
        beside += judge_turns(view, expect, group, &lines, places, &consumed, &mut judge);
    }
    if messages == 0 {
        judge.unknown("no message has a message group");
    }
    if groups.is_empty() {
        judge.unknown("no consumer group is FIFO");
    } else if beside == 0 {
        judge.unknown("no message was eligible while another message group was blocked");
    }
    judge.finish(format!(
        "{messages} messages in {} message groups, {beside} eligible while another was blocked",
        lines.len()
    ))
}

/// A topic, paired with either a message group or a message value.
type Name<'a> = (&'a str, &'a str);

/// The messages of a message group.
#[derive(Default)]
struct Line<'a> {
    /// The message values, in send order.
    messages: Vec<&'a str>,
    /// Whether the message group is a lite topic.
    is_lite: bool,
}

impl<'a> Line<'a> {
    fn all(view: &View<'a>) -> BTreeMap<Name<'a>, Self> {
        let mut lines: BTreeMap<Name<'_>, Line<'_>> = BTreeMap::new();
        let mut sends: Vec<_> = view.messages.values().map(|message| message.send).collect();
        sends.sort_by_key(|send| send.operation.invoke.index);
        for send in sends {
            let (message_group, is_lite) = match send.kind {
                Kind::Fifo { message_group } => (message_group, false),
                Kind::Lite { lite_topic } => (lite_topic, true),
                _ => continue,
            };
            if view.is_topic_deleted(send.topic) {
                continue;
            }
            let line = lines.entry((send.topic, message_group)).or_default();
            line.is_lite = is_lite;
            line.messages.push(send.value);
        }
        lines
    }
}

impl Line<'_> {
    /// Returns the key shared by the message groups of a topic that could wrongly block each other:
    /// the queue ID, or one common key for all lite topics.
    fn lane(&self, queue_id: u32) -> u32 {
        if self.is_lite { u32::MAX } else { queue_id }
    }
}

fn judge_stored(
    message_group: &str,
    topic: &str,
    line: &Line<'_>,
    places: &Places<'_>,
    judge: &mut Judge,
) {
    let placed =
        line.messages.iter().filter_map(|value| Some((value, places.get(&(topic, *value))?)));
    let placed: Vec<_> = placed.collect();
    for pair in placed.windows(2) {
        let ((before, (one, line)), (after, (other, other_line))) = (pair[0], pair[1]);
        let wrong = match one.queue_id == other.queue_id {
            false => "in a different queue from",
            true if other.offset < one.offset => "before",
            true => continue,
        };
        let text = format!(
            "message group {message_group}: {after} is stored {wrong} {before}, which was sent \
             earlier: {other} and {one}"
        );
        judge.violation(text, [*line, *other_line]);
    }
}

/// The times at which a consumer group consumed each message, keyed by topic and value.
struct Consumed<'a> {
    /// The earliest invocation of an acknowledgement or dead-letter request.
    begun_ns: HashMap<Name<'a>, u64>,
    /// The earliest successful completion of an acknowledgement or dead-letter request.
    ok_ns: HashMap<Name<'a>, u64>,
    /// The latest invocation of a receive that returned the message.
    received_ns: HashMap<Name<'a>, u64>,
}

impl<'a> Consumed<'a> {
    fn by(view: &View<'a>, by: &str) -> Self {
        let (begun_ns, ok_ns, received_ns) = (HashMap::new(), HashMap::new(), HashMap::new());
        let mut consumed = Self { begun_ns, ok_ns, received_ns };
        for ((_, topic, value), chain) in view.chains.iter().filter(|((group, ..), _)| *group == by)
        {
            let key = (*topic, *value);
            let ended = || chain.acks.iter().map(|ack| &ack.operation).chain(&chain.given_up);
            consumed.begun_ns.extend(ended().map(Operation::invoke_ns).min().map(|ns| (key, ns)));
            consumed.ok_ns.extend(ended().filter_map(Operation::ok_ns).min().map(|ns| (key, ns)));
            let received_ns = chain.handed.iter().map(|handed| handed.invoke_ns).max();
            consumed.received_ns.extend(received_ns.map(|ns| (key, ns)));
        }
        // The leader dead-lettered these messages at a time that the history does not record.
        let dead = &view.dead_letters;
        for send in view.sends.iter().filter(|send| dead.contains_key(&(by, send.value))) {
            consumed.begun_ns.entry((send.topic, send.value)).or_insert(0);
        }
        consumed
    }
}

fn judge_deliveries(
    view: &View<'_>,
    group: &str,
    lines: &BTreeMap<Name<'_>, Line<'_>>,
    places: &Places<'_>,
    consumed: &Consumed<'_>,
    judge: &mut Judge,
) {
    let mut positions: HashMap<Name<'_>, (&Name<'_>, usize)> = HashMap::new();
    let mut fronts: HashMap<&Name<'_>, Vec<u64>> = HashMap::new();
    for (name, line) in lines {
        let mut front_ns = 0;
        let fronts = fronts.entry(name).or_default();
        for (position, value) in line.messages.iter().enumerate() {
            positions.insert((name.0, value), (name, position));
            fronts.push(front_ns);
            // A message that was never observed in a queue cannot block its successors.
            if places.contains_key(&(name.0, *value)) {
                front_ns = front_ns.max(done_ns(consumed, (name.0, value)));
            }
        }
    }
    for receive in view.receives.iter().filter(|receive| receive.group == group) {
        let Some(end) = receive.operation.end else { continue };
        let mut before: HashSet<&str> = HashSet::new();
        for delivery in receive.deliveries {
            if let Some((name, position)) = positions.get(&(receive.topic, &*delivery.value)) {
                let is_free = fronts[*name][*position] <= end.time_ns;
                let earlier = if is_free { &[][..] } else { &lines[*name].messages[..*position] };
                let in_the_way = earlier.iter().find(|value| {
                    places.contains_key(&(receive.topic, **value))
                        && !before.contains(**value)
                        && done_ns(consumed, (receive.topic, value)) > end.time_ns
                });
                if let Some(in_the_way) = in_the_way {
                    let (value, attempt, message_group) =
                        (&delivery.value, delivery.attempt, name.1);
                    let text = format!(
                        "message group {message_group}, group {group}: {value} (attempt {attempt}) \
                         was delivered before its predecessor {in_the_way} was consumed"
                    );
                    let (_, line) = places[&(receive.topic, *in_the_way)];
                    judge.violation(text, receive.operation.lines().chain([line]));
                }
            }
            before.insert(&delivery.value);
        }
    }
}

/// Returns the earliest time at which a message may have been consumed. A later redelivery proves
/// that it was not yet consumed.
fn done_ns(consumed: &Consumed<'_>, message: Name<'_>) -> u64 {
    let begun_ns = consumed.begun_ns.get(&message).copied().unwrap_or(u64::MAX);
    begun_ns.max(consumed.received_ns.get(&message).copied().unwrap_or(0))
}

/// Reports eligible messages that waited too long. Returns the number of messages that became
/// eligible while another message group was blocked.
fn judge_turns(
    view: &View<'_>,
    expect: &Expectations,
    group: &str,
    lines: &BTreeMap<Name<'_>, Line<'_>>,
    places: &Places<'_>,
    consumed: &Consumed<'_>,
    judge: &mut Judge,
) -> usize {
    let mut beside_held = 0;
    let receives = || view.receives.iter().filter(|receive| receive.group == group);
    let lost = receives().filter(|receive| receive.operation.outcome() == Outcome::Unknown);
    let lost: Vec<(u64, u64)> = lost.map(abandoned).collect();
    let asking = Asking::of(receives());
    let held = held(view, group, lines, places);
    let subscribed = subscribed(view, group);
    let max_ns = TURN_MS_MAX * 1_000_000;
    // After an overload, the backlog delays deliveries, so extend the grace period.
    let after_load_ns = expect.settling_max_ms.unwrap_or(0).saturating_mul(1_000_000);
    let settling_ns = SETTLING_NS.saturating_add(after_load_ns);
    for (name, line) in lines {
        let mut free_ns = match line.is_lite {
            true => subscribed.get(name).copied().unwrap_or(u64::MAX),
            false => 0,
        };
        for value in &line.messages {
            let key = (name.0, *value);
            let place = places.get(&key);
            let turn_ns = view.messages[&key].ok_ns.map(|ok_ns| free_ns.max(ok_ns));
            let turn_ns = turn_ns.filter(|turn_ns| *turn_ns < u64::MAX);
            if place.is_some() {
                free_ns = free_ns.max(consumed.ok_ns.get(&key).copied().unwrap_or(u64::MAX));
            }
            let chain = view.chains.get(&(group, name.0, *value));
            let first = chain.and_then(|chain| chain.handed.first());
            let first = first.filter(|handed| handed.attempt == 1);
            let (Some(turn_ns), Some(first), Some((place, _))) = (turn_ns, first, place) else {
                continue;
            };
            let came = (turn_ns, first.end_ns);
            let Some(due_ns) = due(&view.windows, came, max_ns, settling_ns) else { continue };
            let waited_ns = asking.time_ns(due_ns, first.end_ns);
            // The deadline for the delivery, counting only time with a pending receive.
            let wanted_ns = asking.asked_for(due_ns, max_ns);
            let between = (due_ns.min(first.end_ns), first.end_ns.min(wanted_ns));
            let swallowed =
                lost.iter().any(|(from, until)| *from < between.1 && *until > between.0);
            if swallowed || !is_calm(&view.windows, between, settling_ns) {
                continue;
            }
            let wait_ms = ms(waited_ns);
            let beside =
                held.get(&(name.0, line.lane(place.queue_id))).into_iter().flatten().find(|one| {
                    one.message_group != name.1 && (one.from_ns..one.until_ns).contains(&due_ns)
                });
            beside_held += usize::from(beside.is_some());
            if wait_ms > TURN_MS_MAX {
                let message_group = name.1;
                let beside = beside.map_or_else(String::new, |one| {
                    format!(", while message group {} was blocked", one.message_group)
                });
                let text = format!(
                    "message group {message_group}, group {group}: {value} waited {wait_ms} ms \
                     after becoming eligible, limit {TURN_MS_MAX} ms{beside}"
                );
                judge.violation(text, [first.line]);
            }
        }
    }
    beside_held
}

/// The sorted, disjoint intervals during which at least one successful receive was pending.
struct Asking(Vec<(u64, u64)>);

impl Asking {
    fn of<'v>(receives: impl Iterator<Item = &'v Receive<'v>>) -> Self {
        let answered = receives.filter(|receive| receive.operation.outcome() == Outcome::Ok);
        let times = answered.filter_map(|receive| {
            Some((receive.operation.invoke_ns(), receive.operation.end?.time_ns))
        });
        let mut times: Vec<(u64, u64)> = times.collect();
        times.sort_unstable();
        let mut joined: Vec<(u64, u64)> = Vec::new();
        for (begin, end) in times {
            match joined.last_mut() {
                Some((_, until)) if begin <= *until => *until = end.max(*until),
                _ => joined.push((begin, end)),
            }
        }
        Self(joined)
    }

    /// Returns the total polling time between `from_ns` and `until_ns`.
    fn time_ns(&self, from_ns: u64, until_ns: u64) -> u64 {
        let first = self.0.partition_point(|(_, end)| *end <= from_ns);
        let overlapping = self.0[first..].iter().take_while(|(begin, _)| *begin < until_ns);
        overlapping
            .map(|(begin, end)| (*end).min(until_ns).saturating_sub((*begin).max(from_ns)))
            .sum()
    }

    /// Returns the time at which `length_ns` of polling has accumulated since `from_ns`, or
    /// `u64::MAX` if it never does.
    fn asked_for(&self, from_ns: u64, mut length_ns: u64) -> u64 {
        let first = self.0.partition_point(|(_, end)| *end <= from_ns);
        for (begin, end) in &self.0[first..] {
            let begin_ns = (*begin).max(from_ns);
            let asked_ns = end.saturating_sub(begin_ns);
            if asked_ns >= length_ns {
                return begin_ns.saturating_add(length_ns);
            }
            length_ns -= asked_ns;
        }
        u64::MAX
    }
}

/// Returns the time from which a message's wait is measured: the start of the first fault-free
/// period at or after `turn_ns` that lasts for `max_ns` or until the delivery. Faults are extended
/// by `settling_ns`. Returns `None` if faults lasted until the delivery.
fn due(
    windows: &[Window<'_>],
    (turn_ns, came_ns): (u64, u64),
    max_ns: u64,
    settling_ns: u64,
) -> Option<u64> {
    let mut due_ns = turn_ns;
    loop {
        let until_ns = came_ns.min(due_ns.saturating_add(max_ns));
        match calm_after(windows, (due_ns.min(came_ns), until_ns), settling_ns) {
            None => return Some(due_ns),
            Some(calm_ns) if calm_ns >= came_ns => return None,
            Some(calm_ns) => due_ns = calm_ns,
        }
    }
}

/// Returns the interval in which a receive with a lost response may have delayed a message that the
/// retry then returned as attempt 1. Without a retry, the message arrives as attempt 2.
fn abandoned(receive: &Receive<'_>) -> (u64, u64) {
    let begin_ns = receive.operation.invoke_ns();
    let end_ns = receive.operation.end.map(|end| end.time_ns.saturating_add(ASKED_AGAIN_NS));
    (begin_ns, end_ns.unwrap_or_else(|| begin_ns.saturating_add(RECEIVE_NS_MAX)))
}

/// An interval in which a message group was blocked because one of its messages was in flight.
struct Held<'a> {
    message_group: &'a str,
    from_ns: u64,
    until_ns: u64,
}

/// Returns the time of the consumer group's first successful subscription, keyed by topic and lite
/// topic.
fn subscribed<'a>(view: &View<'a>, by: &str) -> HashMap<Name<'a>, u64> {
    let mut first_ns = HashMap::new();
    for operation in &view.operations {
        let Action::Subscribe { group, topic, lite_topics } = operation.action() else { continue };
        let Some(ok_ns) = operation.ok_ns().filter(|_| group == by) else { continue };
        for lite_topic in lite_topics {
            let first_ns = first_ns.entry((topic.as_str(), lite_topic.as_str())).or_insert(ok_ns);
            *first_ns = ok_ns.min(*first_ns);
        }
    }
    first_ns
}

/// Returns the intervals in which message groups were blocked, keyed by topic and `lane`.
fn held<'a>(
    view: &View<'a>,
    group: &str,
    lines: &BTreeMap<Name<'a>, Line<'a>>,
    places: &Places<'a>,
) -> HashMap<(&'a str, u32), Vec<Held<'a>>> {
    let mut held: HashMap<(&str, u32), Vec<Held<'_>>> = HashMap::new();
    for ((topic, message_group), line) in lines {
        for value in &line.messages {
            let chain = view.chains.get(&(group, *topic, *value));
            let (Some(chain), Some((place, _))) = (chain, places.get(&(*topic, *value))) else {
                continue;
            };
            let lane = held.entry((*topic, line.lane(place.queue_id))).or_default();
            for pair in chain.handed.windows(2) {
                let (from_ns, until_ns) = (pair[0].end_ns, pair[1].end_ns);
                if until_ns.saturating_sub(from_ns) >= HELD_NS_MIN {
                    lane.push(Held { message_group, from_ns, until_ns });
                }
            }
        }
    }
    held
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::FifoOrder;
    use crate::history::Phase;

    /// Returns a history with three messages of message group `x` and one of `y`, all in one queue.
    fn sent() -> History {
        let mut history = History::new();
        history.group("g", 17, true);
        history.sent_in("x", "x1").sent_in("x", "x2").sent_in("x", "x3").sent_in("y", "y1");
        for (offset, value) in (0..).zip(["x1", "x2", "x3", "y1"]) {
            history.stored("n1", 0, offset, value);
        }
        history
    }

    #[test]
    fn one_after_the_other_or_together_is_in_order() {
        let mut history = sent();
        history.received("g", &[("x1", 1), ("y1", 1)], 10_000).acked("g", "x1", 1);
        history.received("g", &[("x2", 1), ("x3", 1)], 10_000);
        assert_eq!(history.texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn a_later_message_must_not_come_while_an_earlier_one_is_out() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000).received("g", &[("x2", 1)], 10_000);
        let text = "message group x, group g: x2 (attempt 1) was delivered before its predecessor \
                    x1 was consumed";
        assert_eq!(history.texts(FifoOrder), [text]);
        // A consumer group that is not FIFO may receive out of order.
        let mut history = sent();
        history.received("h", &[("x1", 1)], 10_000).received("h", &[("x2", 1)], 10_000);
        assert_eq!(history.texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn an_acknowledgement_that_may_have_taken_effect_is_enough() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10).ack_begins(4, "g", "x1", 1);
        history.ack_ends(4, Phase::Unknown, "g", "x1", 1).received("g", &[("x2", 1)], 10);
        assert_eq!(history.texts(FifoOrder), [""; 0]);
        // The redelivery proves that the acknowledgement had no effect.
        history.at(5_000).received("g", &[("x1", 2)], 10);
        assert_eq!(history.texts(FifoOrder).len(), 1);
    }

    #[test]
    fn a_refused_acknowledgement_consumes_nothing() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10).ack_begins(4, "g", "x1", 1);
        history.ack_ends(4, Phase::Fail, "g", "x1", 1).received("g", &[("x2", 1)], 10);
        assert_eq!(history.texts(FifoOrder).len(), 1);
    }

    #[test]
    fn a_redelivery_keeps_the_order_too() {
        let mut history = sent();
        history.received("g", &[("x1", 1), ("x2", 1)], 10);
        history.at(5_000).received("g", &[("x2", 2)], 10);
        assert_eq!(history.texts(FifoOrder).len(), 1);
        let mut history = sent();
        history.received("g", &[("x1", 1), ("x2", 1)], 10);
        history.at(5_000).received("g", &[("x1", 2), ("x2", 2)], 10);
        assert_eq!(history.texts(FifoOrder), [""; 0]);
        // The order is also checked within one response.
        let mut history = sent();
        history.received("g", &[("x2", 1), ("x1", 1)], 10);
        assert_eq!(history.texts(FifoOrder).len(), 1);
    }

    #[test]
    fn what_the_group_gave_up_on_holds_up_nothing() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10).gave_up("g", "x1", 1).received(
            "g",
            &[("x2", 1)],
            10,
        );
        assert_eq!(history.texts(FifoOrder), [""; 0]);
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10).received("g", &[("x2", 1)], 10);
        history.stored_in("%DLQ%g", "n1", 0, 0, "x1");
        assert_eq!(history.texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn a_message_group_lies_in_one_queue_in_its_order() {
        let mut history = History::new();
        history.group("g", 17, true).sent_in("x", "x1").sent_in("x", "x2").sent_in("x", "x3");
        history.stored("n1", 0, 5, "x1").stored("n1", 0, 4, "x2").stored("n1", 1, 9, "x3");
        let texts = history.texts(FifoOrder);
        assert!(texts[0].starts_with("message group x: x2 is stored before x1"), "{texts:?}");
        assert!(texts[1].starts_with("message group x: x3 is stored in a different queue from x2"));
    }

    #[test]
    fn a_message_that_nobody_has_is_in_nobodys_way() {
        let mut history = History::new();
        history.group("g", 17, true).send_begins_in(1, "x", "x1").sent_in("x", "x2");
        history.stored("n1", 0, 0, "x2").received("g", &[("x2", 1)], 10);
        assert_eq!(history.texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn a_message_group_that_is_held_up_holds_up_no_other() {
        let waiting = |asked_ms: u64, until_ms: u64| {
            let mut history = sent();
            history.received("g", &[("x1", 1)], 10_000).at(2_000).sent_in("y", "y2");
            history.received("g", &[("y1", 1)], 10_000).acked("g", "y1", 1);
            history.stored("n1", 0, 4, "y2").at(asked_ms).receive_begins(7, "g");
            history.at(until_ms).receive_ends(7, "g", &[], 0);
            history.received("g", &[("y2", 1)], 10_000);
            history.at(until_ms + 10_000).received("g", &[("x1", 2)], 10_000);
            history.judged(FifoOrder)
        };
        assert_eq!(waiting(2_100, 2_500).verdict, Verdict::Pass);
        assert_eq!(waiting(12_000, 15_000).verdict, Verdict::Pass, "no receive was pending");
        let finding = waiting(2_100, 15_000);
        let text = "message group y, group g: y2 waited 12901 ms after becoming eligible, limit \
                    6000 ms, while message group x was blocked";
        assert_eq!(finding.violations[0].text, text);
    }

    #[test]
    fn what_a_fault_or_a_lost_answer_delayed_is_not_judged() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000).fault_begins("kill", "n1");
        history.at(20_000).fault_ends("kill", "n1", true).received("g", &[("y1", 1)], 10_000);
        assert_eq!(history.texts(FifoOrder), [""; 0]);
        // A delivery soon after the fault is not a violation either.
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000).fault_begins("kill", "n1");
        history.at(20_000).fault_ends("kill", "n1", true);
        history.at(32_000).received("g", &[("y1", 1)], 10_000);
        assert_eq!(history.texts(FifoOrder), [""; 0]);
        let mut history = sent();
        history.at(5_000).receive_begins(8, "g").at(12_000).received("g", &[("y1", 1)], 10_000);
        assert_eq!(history.texts(FifoOrder), [""; 0]);
    }

    #[test]
    fn what_a_fault_delayed_has_its_turn_again_when_all_is_calm() {
        let mut history = sent();
        history.received("g", &[("x1", 1)], 10_000).fault_begins("kill", "n1");
        history.at(20_000).fault_ends("kill", "n1", true).receive_begins(7, "g");
        // A later fault does not excuse a delivery that was overdue before the fault began.
        history.at(34_000).fault_begins("kill", "n2").at(36_000).fault_ends("kill", "n2", true);
        history.receive_ends(7, "g", &[], 0).at(37_000).received("g", &[("y1", 1)], 10_000);
        let texts = history.texts(FifoOrder);
        assert!(texts[0].starts_with("message group y, group g: y1 waited 11"), "{texts:?}");
        assert_eq!(texts.len(), 1);
    }
}
