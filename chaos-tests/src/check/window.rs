//! Fault windows: the intervals in which faults were active, and their possible effects on nodes.

use serde_json::Value;

use crate::history::{Action, Event, Stage};

/// The maximum delay between injecting a fault and recording its begin event. The event is written
/// afterwards, because only then are the targets known.
const LATE_NS: u64 = 10_000_000_000;

/// The grace period after a fault, during which requests may still be in flight to a failed leader.
pub(super) const SETTLING_NS: u64 = 5_000_000_000;

/// The fault parameter that lists the targets whose disks were wiped.
const EMPTIED: &str = "emptied";

/// One fault, from its begin event to its end event.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window<'a> {
    pub name: &'a str,
    pub targets: &'a [String],
    pub begin: &'a Event,
    pub end: Option<&'a Event>,
    pub bit: Option<bool>,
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
    pub(super) fn lines(&self) -> impl Iterator<Item = u64> + use<> {
        [Some(self.begin.index), self.end.map(|end| end.index)].into_iter().flatten()
    }

    /// Returns whether the fault may have affected `node` after `from_ns` and up to `until_ns`.
    fn touches(&self, node: &str, from_ns: u64, until_ns: u64) -> bool {
        self.targets.iter().any(|target| target == node) && self.overlaps(from_ns, until_ns)
    }

    /// Returns whether the fault wiped the disk of `node`.
    fn empties(&self, node: &str) -> bool {
        let names = self.parameters.get(EMPTIED).and_then(Value::as_array);
        names.into_iter().flatten().any(|name| name.as_str() == Some(node))
    }

    fn overlaps(&self, from_ns: u64, until_ns: u64) -> bool {
        let begin_ns = self.begin.time_ns.saturating_sub(LATE_NS);
        let end_ns = self.end.map_or(u64::MAX, |end| end.time_ns);
        begin_ns <= until_ns && end_ns > from_ns
    }
}

/// Returns all faults in start order, and the indexes of end events that match no begin event.
pub(super) fn windows(events: &[Event]) -> (Vec<Window<'_>>, Vec<u64>) {
    let (mut windows, mut stray) = (Vec::<Window<'_>>::new(), Vec::new());
    // Few faults are active at a time, so a linear search is cheap.
    let mut open: Vec<usize> = Vec::new();
    for event in events {
        let Action::Fault { name, targets, stage, bit, evidence, parameters } = &event.action
        else {
            continue;
        };
        if *stage == Stage::Begin {
            open.push(windows.len());
            let (begin, end, bit, evidence) = (event, None, None, None);
            windows.push(Window { name, targets, begin, end, bit, evidence, parameters });
            continue;
        }
        let same_name = |at: &usize| windows[*at].name == name;
        let same = |at: &usize| same_name(at) && windows[*at].targets == targets.as_slice();
        let found = open.iter().position(same).or_else(|| open.iter().position(same_name));
        match found {
            Some(place) => {
                let window = &mut windows[open.remove(place)];
                (window.end, window.bit, window.evidence) =
                    (Some(event), *bit, evidence.as_deref());
            }
            None => stray.push(event.index),
        }
    }
    (windows, stray)
}

/// Returns whether `node` may have restarted within the interval. Any fault may restart its
/// targets.
pub(super) fn may_have_restarted(
    windows: &[Window<'_>],
    node: &str,
    (from_ns, until_ns): (u64, u64),
) -> bool {
    windows.iter().any(|window| window.touches(node, from_ns, until_ns))
}

/// Returns whether no fault was active within the interval or in the `settling_ns` before it.
pub(super) fn is_calm(windows: &[Window<'_>], between: (u64, u64), settling_ns: u64) -> bool {
    calm_after(windows, between, settling_ns).is_none()
}

/// Returns the time at which the faults that overlap the interval have all ended, or `None` if no
/// fault overlaps it. Each fault is extended by `settling_ns`.
pub(super) fn calm_after(
    windows: &[Window<'_>],
    (from_ns, until_ns): (u64, u64),
    settling_ns: u64,
) -> Option<u64> {
    let end_ns = |window: &Window<'_>| {
        window.end.map_or(u64::MAX, |end| end.time_ns.saturating_add(settling_ns))
    };
    let broken = windows.iter().filter(|window| window.begin.time_ns <= until_ns);
    broken.map(end_ns).filter(|end_ns| *end_ns > from_ns).max()
}

/// Returns whether the disk of `node` may have been wiped within the interval.
pub(super) fn may_be_emptied(
    windows: &[Window<'_>],
    node: &str,
    (from_ns, until_ns): (u64, u64),
) -> bool {
    let mut emptied = windows.iter().filter(|window| window.empties(node));
    emptied.any(|window| window.overlaps(from_ns, until_ns))
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    #[test]
    fn ends_find_their_begins() {
        let mut history = History::new();
        history.fault_begins("kill", "n1").fault_begins("kill", "n2").fault_begins("pause", "n3");
        history.fault_ends("kill", "n2", true).fault_ends("kill", "?", false);
        history.fault_ends("kill", "n1", true);
        let (windows, stray) = windows(&history.events);
        let seen: Vec<_> = windows.iter().map(|one| (one.title(), one.bit)).collect();
        assert_eq!(seen[0], ("kill of n1".to_owned(), Some(false)));
        assert_eq!(seen[1], ("kill of n2".to_owned(), Some(true)));
        assert_eq!(seen[2], ("pause of n3".to_owned(), None));
        assert_eq!(stray, [5]);
    }

    #[test]
    fn a_node_restarts_only_near_faults_that_name_it() {
        let mut history = History::new();
        history.at(60_000).fault_begins("kill", "n1").at(70_000).fault_ends("kill", "n1", true);
        let (windows, _) = windows(&history.events);
        let restarted = |node, from_s: u64, until_s: u64| {
            let between = (from_s * SECOND_NS, until_s * SECOND_NS);
            may_have_restarted(&windows, node, between)
        };
        assert!(restarted("n1", 55, 65));
        assert!(restarted("n1", 1, 200));
        assert!(!restarted("n1", 10, 40));
        assert!(!restarted("n1", 71, 80));
        assert!(!restarted("n2", 55, 65));
        assert!(!may_be_emptied(&windows, "n1", (0, 200 * SECOND_NS)));
    }
}
