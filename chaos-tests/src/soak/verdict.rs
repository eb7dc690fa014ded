//! Checks the history of a soak test, and that the run exercised everything that it claims to.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Write as _;

use raftmq_history::check::{self, Expectations, Finding, HistoryView, Verdict};
use raftmq_history::{Action, Event, Phase};

use super::disruptions::Causes;
use super::hosts::{BROKER_GROUPS, Gray, REPLACEMENT_TIMEOUT};
use super::servers::{QUEUE_ID_STRIDE, REPLICAS, Tally};
use super::traffic::{BULK_TOPIC, TOPICS};

fn judge(checker: &str, violations: Vec<String>, note: &str) -> Finding {
    let verdict = if violations.is_empty() { Verdict::Pass } else { Verdict::Fail };
    Finding::new(checker, verdict, violations, note)
}

/// Runs the checkers whose rules hold for official clients in a cluster of several broker groups.
/// These clients may store a message twice, by retrying in another broker group.
pub(super) fn check_history(events: &[Event]) -> Vec<Finding> {
    let view = HistoryView::new(events);
    let replicas = REPLICAS.map(str::to_owned).into();
    let mut findings = vec![
        check::lost::check(&view, &Expectations { replicas, ..Expectations::default() }),
        check::phantom::check(&view),
        check::one_value::check(&view),
        check::fifo_delivery::check(&view),
    ];
    drop(view);
    // The acknowledgement of a message that is stored twice gives the position of neither copy.
    let repeated = stored_twice(events);
    let is_relevant = |event: &&Event| match &event.action {
        Action::Send { .. } => true,
        Action::Stored { value, .. } => is_first_replica(event) && !repeated.contains(&**value),
        _ => false,
    };
    let relevant: Vec<Event> = events.iter().filter(is_relevant).cloned().collect();
    findings.push(check::order::check(&HistoryView::new(&relevant)));

    findings
}

fn is_first_replica(event: &Event) -> bool {
    event.node.as_deref() == Some(REPLICAS[0])
}

fn stored_twice(events: &[Event]) -> HashSet<&str> {
    let mut seen = HashSet::new();
    let values = events.iter().filter_map(|event| match &event.action {
        Action::Stored { value, .. } if is_first_replica(event) => Some(value.as_str()),
        _ => None,
    });
    values.filter(|value| !seen.insert(*value)).collect()
}

/// The traffic of one topic.
#[derive(Default)]
struct Counts<'a> {
    acknowledged: u64,
    failed: u64,
    last_acknowledged_ns: Option<u64>,
    /// The longest time between two acknowledged sends, or from the last one to the end of the load.
    gap_max_ns: u64,
    /// The number of messages in each broker group.
    stored: [u64; BROKER_GROUPS.len()],
    deliveries: u64,
    /// The distinct deliveries, as group and value.
    delivered: HashSet<(&'a str, &'a str)>,
    /// The quarters of the run in which each group received messages.
    quarters: BTreeMap<&'a str, BTreeSet<u64>>,
}

fn count(events: &[Event]) -> BTreeMap<&str, Counts<'_>> {
    let mark_ns = |name: &str| {
        let is_mark =
            |event: &&Event| matches!(&event.action, Action::Mark { what } if what == name);
        events.iter().find(is_mark).map_or(0, |event| event.time_ns)
    };
    let run = mark_ns("faults")..mark_ns("stop");
    let mut topics = BTreeMap::<&str, Counts<'_>>::new();
    for event in events.iter().filter(|event| event.phase != Phase::Invoke) {
        match &event.action {
            Action::Send { topic, .. } if event.phase == Phase::Ok => {
                let counts = topics.entry(topic).or_default();
                counts.acknowledged += 1;
                let previous_ns = counts.last_acknowledged_ns.replace(event.time_ns);
                let gap_ns = previous_ns.map_or(0, |previous_ns| event.time_ns - previous_ns);
                counts.gap_max_ns = counts.gap_max_ns.max(gap_ns);
            }
            Action::Send { topic, .. } => topics.entry(topic).or_default().failed += 1,
            Action::Stored { topic, queue_id, .. } if is_first_replica(event) => {
                let group = (*queue_id / QUEUE_ID_STRIDE) as usize;
                topics.entry(topic).or_default().stored[group] += 1;
            }
            Action::Receive { topic, group, deliveries, .. } => {
                let counts = topics.entry(topic).or_default();
                counts.deliveries += deliveries.len() as u64;
                let values = deliveries.iter().map(|delivery| delivery.value.as_str());
                counts.delivered.extend(values.map(|value| (group.as_str(), value)));
                let quarter = (run.contains(&event.time_ns))
                    .then(|| (event.time_ns - run.start) * 4 / (run.end - run.start));
                counts.quarters.entry(group).or_default().extend(quarter);
            }
            _ => (),
        }
    }
    for counts in topics.values_mut() {
        let last_ns = counts.last_acknowledged_ns.unwrap_or(run.start);
        counts.gap_max_ns = counts.gap_max_ns.max(run.end.saturating_sub(last_ns));
    }
    topics
}

/// Checks that no broker crashed, that the cluster stayed available, and that the run was not vacuous.
pub(super) fn check_run(events: &[Event], tally: &Tally) -> [Finding; 4] {
    let topics = count(events);
    let unexplained = Causes::find(events).unexplained;
    let replaced = format!("each faulty leader was replaced within {REPLACEMENT_TIMEOUT:?}");
    [
        judge("crashes", tally.crashes.clone(), "no broker exited on its own"),
        judge("gray_failures", tally.unreplaced_leaders.clone(), &replaced),
        judge("disruptions", unexplained, "a fault explains each failed send and each pause"),
        check_vacuity(topics, tally),
    ]
}

fn check_vacuity(mut topics: BTreeMap<&str, Counts<'_>>, tally: &Tally) -> Finding {
    let mut missing = Vec::new();
    let mut require = |holds: bool, text: String| {
        if !holds {
            missing.push(text);
        }
    };
    for topic in &TOPICS {
        let counts = topics.remove(topic.name).unwrap_or_default();
        for (group, name) in BROKER_GROUPS.iter().enumerate() {
            let text = format!("{name} has no message of {}", topic.name);
            require(!topic.is_spread() || counts.stored[group] > 0, text);
        }
        let is_stored = counts.stored.iter().any(|stored| *stored > 0);
        require(is_stored, format!("no message of {} is stored", topic.name));
        let has_moved = tally.moves.contains_key(topic.name);
        require(topic.fifo_in.is_none() || has_moved, format!("{} never moved", topic.name));
        for (group, quarters_min) in [(topic.group(false), 4), (topic.group(true), 1)] {
            let quarters = counts.quarters.get(group.as_str()).map_or(0, BTreeSet::len);
            let text = format!("{group} received messages in only {quarters} quarters of the run");
            require(quarters >= quarters_min, text);
        }
    }
    for (group, name) in BROKER_GROUPS.iter().enumerate() {
        require(tally.has_delay[group], format!("no traffic within {name} was delayed"));
        require(tally.elections[group] > 0, format!("no failure made {name} elect a leader"));
        require(tally.tiered_bytes[group] > 0, format!("{name} offloaded nothing"));
        let text = format!("no consumer read from the tiered storage of {name}");
        require(tally.tier_read_bytes[group] > 0, text);
    }
    for (fault, count) in Gray::ALL.iter().zip(tally.gray_failures) {
        require(count > 0, format!("no leader had the gray failure {fault:?}"));
    }
    require(tally.failures_during_backups > 0, "no node failed during a backup".to_owned());
    // The last backup is made after the producers have stopped.
    require(tally.verified_backups > 1, "no backup was made under load".to_owned());
    let note = "each protocol had traffic throughout and a topic move; each broker group had network \
                delay, stored, offloaded and read back messages, and replaced a failed leader; each \
                gray failure occurred; a node failed during a backup";
    judge("vacuity", missing, note)
}

pub(super) fn describe_traffic(events: &[Event]) -> anyhow::Result<String> {
    let mut text = "\n## Traffic\n\n| topic | acknowledged sends | failed sends | longest time \
                    without an acknowledged send | stored in each broker group | deliveries to two \
                    groups | of which repeated |\n|---|---|---|---|---|---|---|\n"
        .to_owned();
    for (topic, counts) in count(events) {
        let Counts { acknowledged, failed, stored, deliveries, .. } = counts;
        let stored = stored.map(|count| count.to_string()).join(", ");
        let gap = match topic {
            BULK_TOPIC => "–".to_owned(),
            _ => format!("{:.1} s", counts.gap_max_ns as f64 / 1e9),
        };
        let repeated = deliveries - counts.delivered.len() as u64;
        writeln!(
            text,
            "| {topic} | {acknowledged} | {failed} | {gap} | {stored} | {deliveries} | \
             {repeated} |"
        )?;
    }
    let twice = stored_twice(events).len();
    writeln!(text, "\nMessages that were stored more than once: {twice}.")?;
    Ok(text + &Causes::find(events).describe()?)
}

#[cfg(test)]
mod tests {
    use raftmq_history::MessageKind;

    use super::*;
    use crate::driver_workload::delivery_operations;
    use raftmq_workload::{ExternalOperation, Recorder, monotonic_ns};

    /// Returns the checks that fail after the FIFO messages `a`, `b` and `c` were acknowledged.
    /// Each argument lists messages by their letters.
    fn failures(delivered: &str, stored: &str, restored: &str) -> Vec<String> {
        let name = format!("soak-{delivered}-{stored}-{restored}");
        let path = raftmq_test_cluster::paths::scratch(&name).unwrap().join("history.jsonl");
        let recorder = Recorder::create(&path).unwrap();
        let mut operations = Vec::new();
        let mut time_ns = monotonic_ns();
        for value in ["a", "b", "c"] {
            let kind = MessageKind::Fifo { message_group: "key".to_owned() };
            let send = Action::send("t", value, None, None, kind);
            time_ns += 2;
            operations.push(ExternalOperation {
                begin_ns: time_ns,
                end_ns: time_ns + 1,
                invocation: send.clone(),
                completion: send,
                phase: Phase::Ok,
                error: None,
            });
        }
        for value in delivered.chars() {
            time_ns += 2;
            let event = serde_json::json!({ "at_ns": time_ns, "body": value });
            operations.extend(delivery_operations("t", "g", time_ns - 1, &event));
        }
        recorder.merge(operations).unwrap();
        recorder.mark("drained");
        for (replica, values) in REPLICAS.iter().zip([stored, stored, stored, restored]) {
            for (offset, value) in (0..).zip(values.chars().map(String::from)) {
                let topic = "t".to_owned();
                let message_id = value.clone();
                let stored = Action::Stored { topic, queue_id: 0, offset, value, message_id };
                recorder.observe(stored, Some((*replica).to_owned()));
            }
        }
        recorder.mark("end");
        let findings = check_history(&recorder.events().unwrap()).into_iter();
        let failed = findings.filter(|finding| finding.verdict != Verdict::Pass);
        failed.map(|finding| finding.checker).collect()
    }

    #[test]
    fn loss_and_reordering_fail_but_repetition_passes() {
        assert_eq!(failures("ababc", "abca", "abca"), [""; 0]);
        assert_eq!(failures("ab", "abc", "abc"), ["lost"]);
        assert_eq!(failures("abc", "abc", "ab"), ["lost"]);
        assert_eq!(failures("acb", "abc", "abc"), ["fifo_delivery"]);
        assert_eq!(failures("abc", "bac", "bac"), ["order"]);
    }

    #[test]
    fn run_without_activity_is_vacuous() {
        let [.., vacuity] = check_run(&[], &Tally::default());
        assert_eq!((vacuity.verdict, vacuity.violation_count), (Verdict::Fail, 44));
    }
}
