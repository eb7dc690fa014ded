//! Checks that every acknowledged message is stored on every replica and consumed by every group.
//!
//! These exceptions apply:
//!
//! - Topics and consumer groups that may have been deleted are not checked.
//! - Retention may delete the messages that [`Retention`](super::Retention) permits. It must keep a
//!   message that a group has received but not acknowledged.
//! - A `deleted` event excuses one message, as [`Deletion`] describes.
//! - A group need not acknowledge a message that is in its dead-letter topic.
//!
//! A delayed message counts once it is due, unless it may have been recalled. A half message counts
//! once its commit is acknowledged.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::operation::Outcome;
use super::retention::Trimmed;
use super::view::{HistoryView, SendOp, dead_letter_group};
use super::{Checker, Expectations, Finding};
use crate::event::Deletion;

/// Checks that every acknowledged send is on every replica, and was received and acknowledged by
/// each group that receives from its topic. The *final read* lists the contents of each replica at
/// the end of the run, between the `drained` and `end` marks of the history. Messages are
/// identified by their *value*, a unique body.
pub fn check(view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    let mut report = FindingBuilder::new(Checker::Lost);
    let mut acknowledged = acknowledged(view);
    let summary = format!("acknowledged sends: {}", acknowledged.len());
    if acknowledged.is_empty() {
        report.unknown("no send was acknowledged");
    }
    let Some(drained) = view.drained() else {
        report.unknown("the final read is incomplete: no `drained` mark followed by `end`");
        return report.finish(summary);
    };
    acknowledged.retain(|send| {
        view.must_be_delivered(send, drained)
            || !expect.transactions_expire && view.must_commit(send)
    });
    let storage = Storage::from_final_read(view, expect, drained.index);
    if expect.reads_replicas {
        for node in storage.replicas.iter().filter(|node| !storage.contents.contains_key(**node)) {
            report.unknown(format!("the final read has no messages from {node}"));
        }
        if storage.replicas.is_empty() {
            report.unknown("no replica was read");
        }
    }
    let trimmed = Trimmed::new(view, expect.retention);
    let consumption = Consumption::new(view);
    let mut lost = 0;
    for send in &acknowledged {
        let deletion = view.deleted.get(&(send.topic, send.value));
        if matches!(deletion, Some(Deletion::Expired | Deletion::Lost)) {
            continue;
        }
        let is_trimmed = trimmed.includes(send);
        let not_stored = if is_trimmed || deletion.is_some() {
            None
        } else {
            storage.describe_missing(view, send)
        };
        let not_consumed = consumption.describe_unconsumed(send, is_trimmed);
        let mut problems: Vec<String> = not_stored.into_iter().chain(not_consumed).collect();
        if is_trimmed {
            problems.extend(trimmed.describe_premature(send));
        }
        if !problems.is_empty() {
            lost += 1;
            let at_ms = send.operation.ok_ns().map_or(0, ns_to_ms);
            let SendOp { topic, value, .. } = send;
            let problems = problems.join(", ");
            let text = format!("{value} of topic {topic}, acknowledged at {at_ms} ms: {problems}");
            report.violation(text, send.operation.event_indexes());
        }
    }
    let groups = consumption.groups.values().flatten().collect::<BTreeSet<_>>().len();
    let nodes = if expect.reads_replicas {
        format!(", replicas: {}", storage.replicas.len())
    } else {
        String::new()
    };
    report.finish(format!("{summary}{nodes}, consumer groups: {groups}, lost: {lost}"))
}

fn acknowledged<'a, 'v>(view: &'v HistoryView<'a>) -> Vec<&'v SendOp<'a>> {
    let ok = |send: &&SendOp<'_>| send.operation.outcome() == Outcome::Ok;
    // A message counts once, although a repeated send is acknowledged again.
    let mut seen = HashSet::new();
    let sends = view.sends.iter().filter(ok).filter(|send| seen.insert((send.topic, send.value)));
    sends.filter(|send| !view.is_topic_deleted(send.topic)).collect()
}

/// The contents of each replica in the final read.
struct Storage<'a> {
    replicas: Vec<&'a str>,
    contents: HashMap<&'a str, HashSet<(&'a str, &'a str)>>,
}

impl<'a> Storage<'a> {
    fn from_final_read(view: &'a HistoryView<'_>, expect: &'a Expectations, drained: u64) -> Self {
        let mut contents: HashMap<&str, HashSet<(&str, &str)>> =
            view.broker_groups.keys().map(|node| (*node, HashSet::new())).collect();
        for stored in view.stored.iter().filter(|stored| stored.event.index > drained) {
            contents.entry(stored.node).or_default().insert((stored.position.topic, stored.value));
        }
        let replicas = view.replicas(&expect.replicas);
        contents.retain(|node, _| replicas.contains(node));
        Self { replicas, contents }
    }

    /// Describes the replicas that were read and lack the message, if there are any. A message
    /// belongs to the broker groups in which some replica has it.
    fn describe_missing(&self, view: &HistoryView<'_>, send: &SendOp<'_>) -> Option<String> {
        let read = self.replicas.iter().copied().filter(|node| self.contents.contains_key(node));
        let (holders, mut missing): (Vec<&str>, Vec<&str>) =
            read.partition(|node| self.contents[node].contains(&(send.topic, send.value)));
        if !holders.is_empty() {
            missing.retain(|node| {
                holders.iter().any(|holder| view.broker_group(holder) == view.broker_group(node))
            });
        }
        (!missing.is_empty()).then(|| format!("not stored at {}", missing.join(", ")))
    }
}

/// The consumption progress of all consumer groups.
struct Consumption<'v> {
    /// The groups that receive from each topic.
    groups: BTreeMap<&'v str, BTreeSet<&'v str>>,
    view: &'v HistoryView<'v>,
    /// The group and value of each dead letter that a replica stored or a consumer received.
    dead_letters: HashSet<(&'v str, &'v str)>,
}

impl<'v> Consumption<'v> {
    fn new(view: &'v HistoryView<'v>) -> Self {
        let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
        let mut dead_letters: HashSet<(&str, &str)> = view.dead_letters.keys().copied().collect();
        for receive in &view.receives {
            if !view.is_group_deleted(receive.group) {
                groups.entry(receive.topic).or_default().insert(receive.group);
            }
            if let Some(group) = dead_letter_group(receive.topic) {
                dead_letters
                    .extend(receive.deliveries.iter().map(|letter| (group, &*letter.value)));
            }
        }
        Self { groups, view, dead_letters }
    }

    /// Describes each group that has not finished consuming the message. With `is_trimmed`,
    /// only groups that received the message are reported.
    fn describe_unconsumed(&self, send: &SendOp<'_>, is_trimmed: bool) -> Vec<String> {
        let groups = self.groups.get(send.topic).into_iter().flatten();
        let missing = groups.filter_map(|group| {
            if !self.view.is_subscribed(group, send) {
                return None;
            }
            let chain = self.view.chains.get(&(*group, send.topic, send.value));
            let is_acked = chain.is_some_and(|chain| !chain.acks.is_empty());
            // The retention may have deleted the dead letter together with the message.
            let is_deleted_dead_letter = self.view.deleted.contains_key(&(send.topic, send.value))
                && chain.is_some_and(|chain| !chain.dead_letter_requests.is_empty());
            if is_acked
                || is_deleted_dead_letter
                || self.dead_letters.contains(&(*group, send.value))
            {
                None
            } else if chain.is_some_and(|chain| !chain.deliveries.is_empty()) {
                Some(format!("received and never acknowledged by group {group}"))
            } else {
                (!is_trimmed).then(|| format!("never received by group {group}"))
            }
        });
        missing.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::super::{Verdict, Violation};
    use super::Checker::Lost;
    use super::{Checker, Deletion};
    use crate::event::{Action, Phase, RaftRole};

    #[test]
    fn message_missing_on_one_replica_is_lost() {
        let mut history = History::new();
        history.sent("a").sent("b").mark("drained");
        history.stored("n1", 0, 0, "a").stored("n1", 0, 1, "b").stored("n2", 0, 0, "a").mark("end");
        let finding = history.check(Lost);
        let text = "b of topic t, acknowledged at 3 ms: not stored at n2".to_owned();
        assert_eq!(finding.violations, [Violation { text, events: vec![2, 3] }]);
        assert_eq!(finding.verdict, Verdict::Fail);
    }

    #[test]
    fn failed_or_unknown_sends_may_be_missing() {
        let mut history = History::new();
        history.sent("a").send_begins(2, "b").send_fails(2, "b").send_begins(2, "c");
        history.send_unknown(2, "c").send_begins(2, "d");
        history.mark("drained").stored("n1", 0, 0, "a").mark("end");
        assert_eq!(history.check(Lost).verdict, Verdict::Pass);
    }

    #[test]
    fn message_not_consumed_by_a_group_is_lost() {
        let mut history = History::new();
        history.sent("a").sent("b").received("g", &[("a", 1)], 10).acked("g", "a", 1);
        history.received("h", &[("a", 1), ("b", 1)], 10).acked("h", "a", 1);
        history.ack_begins(4, "h", "b", 1).ack_ends(4, Phase::Fail, "h", "b", 1);
        history.mark("drained").stored("n1", 0, 0, "a").stored("n1", 0, 1, "b").mark("end");
        let finding = history.check(Lost);
        let problems = "never received by group g, received and never acknowledged by group h";
        let text = format!("b of topic t, acknowledged at 3 ms: {problems}");
        assert_eq!(finding.violations, [Violation { text, events: vec![2, 3] }]);
    }

    #[test]
    fn missing_due_or_committed_message_is_lost() {
        let mut history = History::new();
        history.sent_delayed("due", 1_000).sent_delayed("far", 90_000).sent_delayed("back", 1_000);
        history.recall(Phase::Ok, "back").sent_half("yes").decided("yes", true).sent_half("no");
        history
            .received("g", &[], 10)
            .at(5_000)
            .mark("drained")
            .stored("n1", 0, 0, "x")
            .mark("end");
        let problems = "not stored at n1, never received by group g";
        let expected = [("due", 1), ("yes", 9)].map(|(value, at_ms)| {
            format!("{value} of topic t, acknowledged at {at_ms} ms: {problems}")
        });
        assert_eq!(history.violation_texts(Lost), expected);
    }

    #[test]
    fn unknown_ack_or_dead_letter_counts_as_consumed() {
        let mut history = History::new();
        history.sent("a").sent("b").received("g", &[("a", 1), ("b", 17)], 10);
        history.ack_begins(4, "g", "a", 1).ack_ends(4, Phase::Unknown, "g", "a", 1);
        history.mark("drained").stored("n1", 0, 0, "a").stored("n1", 0, 1, "b");
        history.stored_in("%DLQ%g", "n1", 0, 0, "b").mark("end");
        let finding = history.check(Lost);
        assert_eq!(finding.verdict, Verdict::Pass, "{finding:?}");
    }

    #[test]
    fn incomplete_final_read_is_unknown() {
        let mut history = History::new();
        history.sent("a").mark("drained").stored("n1", 0, 0, "a");
        assert_eq!(history.check(Lost).verdict, Verdict::Unknown);
        let mut history = History::new();
        history.sent("a").status("n2", RaftRole::Follower, 1, 1, 1).mark("drained");
        history.stored("n1", 0, 0, "a").mark("end");
        let finding = history.check(Lost);
        assert_eq!(finding.verdict, Verdict::Unknown);
        assert!(
            finding.note.contains("the final read has no messages from n2"),
            "{}",
            finding.note
        );
        // A `stored` event before the `drained` mark is not part of the final read.
        let mut history = History::new();
        history.sent("a").stored("n1", 0, 0, "a").mark("drained").mark("end");
        assert_eq!(history.check(Lost).verdict, Verdict::Unknown);
    }

    #[test]
    fn messages_of_a_deleted_topic_may_be_gone() {
        let mut history = History::new();
        history.sent("a").admin(2, "topic", "t", "delete", Some(true)).mark("drained");
        history.status("n1", RaftRole::Leader, 1, 1, 1).mark("end");
        assert_eq!(history.check(Lost).violation_count, 0);
    }

    #[test]
    fn message_must_be_on_all_replicas_of_one_broker_group() {
        let lost = |holders: &[&str]| {
            let mut history = History::new();
            history
                .replica("a1", "a")
                .replica("a2", "a")
                .replica("b1", "b")
                .sent("x")
                .mark("drained");
            for node in holders {
                history.stored(node, 0, 0, "x");
            }
            history.mark("end").check(Checker::Lost).violation_count
        };
        assert_eq!([lost(&["a1", "a2"]), lost(&["b1"])], [0, 0]);
        assert_eq!([lost(&["a1"]), lost(&[])], [1, 1]);
    }

    #[test]
    fn message_that_is_kept_until_consumed_must_still_be_delivered() {
        for (reason, expected) in
            [(Deletion::Consumed, 1), (Deletion::Expired, 0), (Deletion::Lost, 0)]
        {
            let mut history = History::new();
            history.replica("n1", "a").sent("x").received("g", &[], 1000);
            history.observe(Action::Deleted { topic: "t".into(), value: "x".into(), reason });
            assert_eq!(
                history.mark("drained").mark("end").check(Checker::Lost).violation_count,
                expected
            );
        }
    }
}
