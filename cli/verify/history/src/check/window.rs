//! Fault windows: the intervals in which faults were active, and their possible effects on nodes.

use serde_json::Value;

use crate::event::{Action, Event, FaultStage};

/// The maximum delay between injecting a fault and recording its begin event. The event is written
/// afterwards, because only then are the targets known.
const BEGIN_EVENT_DELAY_MAX_NS: u64 = 10_000_000_000;

/// The grace period after a fault, during which requests may still be in flight to a failed leader.
pub(super) const RECOVERY_GRACE_NS: u64 = 5_000_000_000;

/// The fault parameter that lists the targets whose disks were wiped.
const WIPED_PARAMETER: &str = "emptied";

/// One fault, from its begin event to its end event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window<'a> {
    pub name: &'a str,
    pub targets: &'a [String],
    pub begin: &'a Event,
    pub end: Option<&'a Event>,
    pub had_effect: Option<bool>,
    pub evidence: Option<&'a str>,
    pub parameters: &'a Value,
}

impl Window<'_> {
    /// Returns the name and targets of the fault, for use in messages.
    pub(super) fn title(&self) -> String {
        match self.targets {
            [] => self.name.to_owned(),
            targets => format!("{} of {}", self.name, targets.join(", ")),
        }
    }

    /// Returns the indexes of the begin and end events.
    pub(super) fn event_indexes(&self) -> impl Iterator<Item = u64> + use<> {
        [Some(self.begin.index), self.end.map(|end| end.index)].into_iter().flatten()
    }

    /// Returns whether the fault may have affected `node` after `from_ns` and up to `until_ns`.
    fn affects(&self, node: &str, from_ns: u64, until_ns: u64) -> bool {
        self.targets.iter().any(|target| target == node) && self.overlaps(from_ns, until_ns)
    }

    /// Returns whether the fault wiped the disk of `node`.
    fn wipes_disk(&self, node: &str) -> bool {
        let names = self.parameters.get(WIPED_PARAMETER).and_then(Value::as_array);
        names.into_iter().flatten().any(|name| name.as_str() == Some(node))
    }

    /// Returns whether the fault may have been active after `from_ns` and up to `until_ns`.
    pub(super) fn overlaps(&self, from_ns: u64, until_ns: u64) -> bool {
        let begin_ns = self.begin.time_ns.saturating_sub(BEGIN_EVENT_DELAY_MAX_NS);
        let end_ns = self.end.map_or(u64::MAX, |end| end.time_ns);
        begin_ns <= until_ns && end_ns > from_ns
    }
}

/// Returns all faults in start order, and the indexes of end events that match no begin event.
pub(super) fn windows(events: &[Event]) -> (Vec<Window<'_>>, Vec<u64>) {
    let mut windows = Vec::<Window<'_>>::new();
    let mut unmatched_ends = Vec::new();
    // Few faults are active at a time, so a linear search is cheap.
    let mut active: Vec<usize> = Vec::new();
    for event in events {
        let Action::Fault { name, targets, stage, bit: had_effect, evidence, parameters } =
            &event.action
        else {
            continue;
        };
        if *stage == FaultStage::Begin {
            active.push(windows.len());
            let begin = event;
            let end = None;
            let had_effect = None;
            let evidence = None;
            windows.push(Window { name, targets, begin, end, had_effect, evidence, parameters });
            continue;
        }
        let same_name = |index: &usize| windows[*index].name == name;
        let same_fault =
            |index: &usize| same_name(index) && windows[*index].targets == targets.as_slice();
        let found =
            active.iter().position(same_fault).or_else(|| active.iter().position(same_name));
        match found {
            Some(position) => {
                let window = &mut windows[active.remove(position)];
                window.end = Some(event);
                window.had_effect = *had_effect;
                window.evidence = evidence.as_deref();
            }
            None => unmatched_ends.push(event.index),
        }
    }
    (windows, unmatched_ends)
}

/// Returns whether `node` may have restarted within the interval. Any fault may restart its
/// targets.
pub(super) fn may_have_restarted(
    windows: &[Window<'_>],
    node: &str,
    (from_ns, until_ns): (u64, u64),
) -> bool {
    windows.iter().any(|window| window.affects(node, from_ns, until_ns))
}

/// Returns whether no fault was active within the interval or in the `grace_ns` before it.
pub(super) fn is_fault_free(windows: &[Window<'_>], interval: (u64, u64), grace_ns: u64) -> bool {
    recovery_time(windows, interval, grace_ns).is_none()
}

/// Returns the time at which the faults that overlap the interval have all ended, or `None` if no
/// fault overlaps it. Each fault is extended by `grace_ns`.
pub(super) fn recovery_time(
    windows: &[Window<'_>],
    (from_ns, until_ns): (u64, u64),
    grace_ns: u64,
) -> Option<u64> {
    let end_ns = |window: &Window<'_>| {
        window.end.map_or(u64::MAX, |end| end.time_ns.saturating_add(grace_ns))
    };
    let started = windows.iter().filter(|window| window.begin.time_ns <= until_ns);
    started.map(end_ns).filter(|end_ns| *end_ns > from_ns).max()
}

/// Returns whether the disk of `node` may have been wiped within the interval.
pub(super) fn may_have_lost_disk(
    windows: &[Window<'_>],
    node: &str,
    (from_ns, until_ns): (u64, u64),
) -> bool {
    let mut wipes = windows.iter().filter(|window| window.wipes_disk(node));
    wipes.any(|window| window.overlaps(from_ns, until_ns))
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    #[test]
    fn fault_ends_are_matched_to_their_begins() {
        let mut history = History::new();
        history.fault_begins("kill", "n1").fault_begins("kill", "n2").fault_begins("pause", "n3");
        history.fault_ends("kill", "n2", true).fault_ends("kill", "?", false);
        history.fault_ends("kill", "n1", true);
        let (windows, unmatched_ends) = windows(&history.events);
        let seen: Vec<_> =
            windows.iter().map(|window| (window.title(), window.had_effect)).collect();
        assert_eq!(seen[0], ("kill of n1".to_owned(), Some(false)));
        assert_eq!(seen[1], ("kill of n2".to_owned(), Some(true)));
        assert_eq!(seen[2], ("pause of n3".to_owned(), None));
        assert_eq!(unmatched_ends, [5]);
    }

    #[test]
    fn node_may_restart_only_near_faults_that_target_it() {
        let mut history = History::new();
        history.at(60_000).fault_begins("kill", "n1").at(70_000).fault_ends("kill", "n1", true);
        let (windows, _) = windows(&history.events);
        let restarted = |node, from_s: u64, until_s: u64| {
            let interval = (from_s * SECOND_NS, until_s * SECOND_NS);
            may_have_restarted(&windows, node, interval)
        };
        assert!(restarted("n1", 55, 65));
        assert!(restarted("n1", 1, 200));
        assert!(!restarted("n1", 10, 40));
        assert!(!restarted("n1", 71, 80));
        assert!(!restarted("n2", 55, 65));
        assert!(!may_have_lost_disk(&windows, "n1", (0, 200 * SECOND_NS)));
    }
}
