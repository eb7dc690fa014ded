//! Attributes each failed send and each pause of the soak test to the fault that caused it.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::time::Duration;

use raftmq_history::{Action, Event, FaultStage, Phase};

use super::traffic::BULK_TOPIC;

/// The shortest time without an acknowledged send that counts as a pause. A topic gets four sends per second.
const PAUSE_MIN: Duration = Duration::from_secs(4);
/// The time between two failures of a topic up to which they have the same cause.
const SAME_CAUSE_MAX: Duration = Duration::from_secs(2);
/// The time for which a disruption may outlast its fault. Remoting clients refresh their routes every 30 s.
const RECOVERY_MAX: Duration = Duration::from_secs(35);

/// A period in which a topic's sends failed or paused. Times are relative to the start of the history.
struct Disruption<'a> {
    topic: &'a str,
    begin: Duration,
    end: Duration,
    failed_sends: u64,
    pause_max: Duration,
    /// The error of the first failed send.
    error: Option<&'a str>,
}

/// An injected fault, until the servers have recovered from it.
struct Fault<'a> {
    name: &'a str,
    /// The topics that the fault can affect, or none if it can affect all.
    topics: &'a [String],
    begin: Duration,
    end: Duration,
}

impl Fault<'_> {
    fn overlaps(&self, disruption: &Disruption<'_>, until: Duration) -> bool {
        (self.topics.is_empty() || self.topics.iter().any(|topic| topic == disruption.topic))
            && self.begin <= until
            && disruption.begin <= self.end
    }
}

fn time(event: &Event) -> Duration {
    Duration::from_nanos(event.time_ns)
}

fn faults(events: &[Event]) -> Vec<Fault<'_>> {
    let mut faults: Vec<Fault<'_>> = Vec::new();
    for event in events {
        let Action::Fault { name, targets: topics, stage, .. } = &event.action else { continue };
        match (stage, faults.last_mut()) {
            (FaultStage::End, Some(fault)) => fault.end = time(event),
            _ => faults.push(Fault { name, topics, begin: time(event), end: Duration::MAX }),
        }
    }
    faults
}

/// Returns one disruption for each failed send and each pause between the marks `faults` and `stop`.
fn failures_and_pauses(events: &[Event]) -> Vec<Disruption<'_>> {
    let is_mark =
        |event: &Event, name| matches!(&event.action, Action::Mark { what } if what == name);
    let mut found = Vec::new();
    let mut invoked = HashMap::new();
    let mut last_acknowledged = BTreeMap::<&str, Duration>::new();
    let pause = |topic, begin: Duration, end: Duration| {
        let pause_max = end - begin;
        let pause = Disruption { topic, begin, end, failed_sends: 0, pause_max, error: None };
        (pause_max >= PAUSE_MIN && topic != BULK_TOPIC).then_some(pause)
    };
    for event in events {
        let end = time(event);
        if is_mark(event, "faults") {
            // The warm-up does not count, but a pause can begin with its last acknowledgement.
            found.clear();
        } else if is_mark(event, "stop") {
            let pauses = last_acknowledged.iter().map(|(topic, last)| pause(topic, *last, end));
            found.extend(pauses.flatten());
            break;
        }
        let Action::Send { topic, value, .. } = &event.action else { continue };
        match event.phase {
            Phase::Invoke => _ = invoked.insert(value, end),
            Phase::Ok => {
                let last = last_acknowledged.insert(topic, end);
                found.extend(last.and_then(|last| pause(topic, last, end)));
            }
            _ => {
                let begin = invoked.remove(value).unwrap_or(end);
                let error = event.error.as_deref();
                let pause_max = Duration::ZERO;
                found.push(Disruption { topic, begin, end, failed_sends: 1, pause_max, error });
            }
        }
    }
    found
}

/// Joins the failures and pauses of a topic that directly follow each other.
fn disruptions(events: &[Event]) -> Vec<Disruption<'_>> {
    let mut parts = failures_and_pauses(events);
    parts.sort_by_key(|part| (part.topic, part.begin));
    parts.dedup_by(|next, joined| {
        let is_continued = next.topic == joined.topic && next.begin <= joined.end + SAME_CAUSE_MAX;
        if is_continued {
            joined.end = joined.end.max(next.end);
            joined.failed_sends += next.failed_sends;
            joined.pause_max = joined.pause_max.max(next.pause_max);
            joined.error = joined.error.or(next.error);
        }
        is_continued
    });
    parts
}

/// The result of the attribution.
#[derive(Default)]
pub(super) struct Causes<'a> {
    /// The failed sends and the longest pause that each kind of fault caused, keyed by fault and topic.
    effects: BTreeMap<(&'a str, &'a str), (u64, Duration)>,
    /// A description of each disruption without a cause.
    pub unexplained: Vec<String>,
}

impl<'a> Causes<'a> {
    /// A fault explains a disruption that begins during the fault, and that ends in time after it or after
    /// a further fault.
    pub(super) fn find(events: &'a [Event]) -> Self {
        let faults = faults(events);
        let mut causes = Self::default();
        for disruption in disruptions(events) {
            let Disruption { topic, begin, end, failed_sends, pause_max, error } = disruption;
            // A pause begins with the last acknowledgement, which precedes the fault.
            let noticed = end.min(begin + SAME_CAUSE_MAX);
            let first = faults.iter().find(|fault| fault.overlaps(&disruption, noticed));
            let last = faults.iter().rfind(|fault| fault.overlaps(&disruption, end));
            let has_recovered =
                last.is_some_and(|last| end.saturating_sub(last.end) <= RECOVERY_MAX);
            match first.filter(|_| has_recovered) {
                Some(fault) => {
                    let (failed, longest) = causes.effects.entry((fault.name, topic)).or_default();
                    *failed += failed_sends;
                    *longest = pause_max.max(*longest);
                }
                None => causes.unexplained.push(format!(
                    "no fault explains that {topic} had {failed_sends} failed sends and a pause of \
                     {pause_max:.1?} from {begin:.1?} to {end:.1?}: {}",
                    error.unwrap_or("no error")
                )),
            }
        }
        causes
    }

    pub(super) fn describe(&self) -> anyhow::Result<String> {
        let mut text = "\n## Causes of failed sends and pauses\n\n".to_owned();
        text += "| fault | topic | failed sends | longest pause |\n|---|---|---|---|\n";
        for ((fault, topic), (failed_sends, pause)) in &self.effects {
            writeln!(
                text,
                "| {fault} | {topic} | {failed_sends} | {:.1} s |",
                pause.as_secs_f64()
            )?;
        }
        Ok(text)
    }
}

/// Returns the event of the begin or the end of a fault that can affect `topics`, or all topics if it is empty.
pub(super) fn fault_action(name: &str, topics: Vec<String>, stage: FaultStage) -> Action {
    let name = name.to_owned();
    let parameters = serde_json::Value::Null;
    Action::Fault { name, targets: topics, stage, bit: None, evidence: None, parameters }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use raftmq_history::MessageKind;
    use raftmq_workload::Recorder;

    use super::*;

    /// Returns the number of unexplained disruptions of 100 s with one send per second, and with a fault
    /// of `topics` from second 10 to 20.
    fn unexplained(topics: &[&str], failing: Range<u64>, silent: Range<u64>) -> usize {
        let recorder = Recorder::in_memory();
        recorder.mark("faults");
        let mut events = recorder.events().unwrap();
        let first = events[0].clone();
        let mut push = |second: u64, phase, action| {
            events.push(Event { time_ns: second * 1_000_000_000, phase, action, ..first.clone() });
        };
        for second in 1..100 {
            let stages = [(10, FaultStage::Begin), (20, FaultStage::End)];
            if let Some((_, stage)) = stages.into_iter().find(|(at, _)| *at == second) {
                let topics = topics.iter().map(ToString::to_string).collect();
                push(second, Phase::Info, fault_action("kill", topics, stage));
            }
            if !silent.contains(&second) {
                let phase = if failing.contains(&second) { Phase::Fail } else { Phase::Ok };
                push(second, phase, Action::send("t", "v", None, None, MessageKind::Normal));
            }
        }
        push(100, Phase::Info, Action::Mark { what: "stop".to_owned() });
        Causes::find(&events).unexplained.len()
    }

    #[test]
    fn disruption_needs_a_fault_of_its_topic_and_must_end_soon_after_it() {
        assert_eq!(unexplained(&[], 12..50, 0..0), 0);
        assert_eq!(unexplained(&["t"], 0..0, 10..25), 0);
        assert_eq!(unexplained(&["other"], 12..13, 0..0), 1);
        assert_eq!(unexplained(&[], 25..26, 0..0), 1);
        assert_eq!(unexplained(&[], 0..0, 4..15), 1);
        assert_eq!(unexplained(&[], 12..60, 0..0), 1);
        assert_eq!(unexplained(&[], 0..0, 90..100), 1);
    }
}
