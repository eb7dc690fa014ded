//! Logs conditions that last for a while, such as an unreachable peer, without flooding the log.
//!
//! An outage has one line when it begins, periodic summaries, and one line when it ends. Servers
//! start in any order and restart during upgrades, so only an outage that lasts for longer than a
//! restart is a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_proto::raftmq::ProblemKind;

use crate::types::NodeId;

/// The age of an outage at its first summary, which is its first warning.
const WARNING_DELAY: Duration = Duration::from_secs(30);
/// The interval between later summaries.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of different descriptions of one node problem that get a line of their own.
const DESCRIPTIONS_MAX: usize = 5;

/// What is failing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// The peer with this node ID and peer address does not respond.
    Peer(NodeId, String),
    /// The follower with this node ID and peer address responds, but replication to it fails.
    Replication(NodeId, String),
    /// This node has no contact with a leader.
    Leader,
    /// The status of this node has a problem with this kind and subject.
    Problem(ProblemKind, String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Began,
    Continues,
    Ended,
}

struct Progress {
    since: Instant,
    /// The age at which the next summary is due.
    summary_due: Duration,
    /// The descriptions that were logged. It is empty until the outage is logged.
    logged: BTreeSet<String>,
}

/// The outages that one periodic task observes.
#[derive(Default)]
pub struct OutageLog(BTreeMap<Outage, Progress>);

impl OutageLog {
    /// Logs what has changed since the last call. `current` has every present outage with its
    /// cause, which may be empty. An outage that only one call reports is not logged.
    pub fn update(&mut self, current: &BTreeMap<Outage, String>) {
        for (outage, phase, age) in self.advance(current) {
            let cause = current.get(&outage).map(String::as_str).filter(|cause| !cause.is_empty());
            log(&outage, phase, age, cause);
        }
    }

    /// Forgets the outages for which `is_relevant` is `false`, without logging that they ended.
    pub fn retain(&mut self, is_relevant: impl Fn(&Outage) -> bool) {
        self.0.retain(|outage, _| is_relevant(outage));
    }

    /// Renames each outage to the result of `rename`, and keeps its age.
    pub(crate) fn rename(&mut self, rename: impl Fn(Outage) -> Outage) {
        let outages = std::mem::take(&mut self.0).into_iter();
        self.0 = outages.map(|(outage, progress)| (rename(outage), progress)).collect();
    }

    /// Returns the lines that are due, each with the age of its outage.
    fn advance(&mut self, current: &BTreeMap<Outage, String>) -> Vec<(Outage, Phase, Duration)> {
        let mut lines = Vec::new();
        self.0.retain(|outage, progress| {
            let age = progress.since.elapsed();
            let is_logged = !progress.logged.is_empty();
            let Some(cause) = current.get(outage) else {
                if is_logged {
                    lines.push((outage.clone(), Phase::Ended, age));
                }
                return false;
            };
            // The description of a problem can change.
            let may_change =
                matches!(outage, Outage::Problem(..)) && progress.logged.len() < DESCRIPTIONS_MAX;
            if (!is_logged || may_change) && progress.logged.insert(cause.clone()) {
                lines.push((outage.clone(), Phase::Began, age));
            } else if age >= progress.summary_due {
                progress.summary_due = age + SUMMARY_INTERVAL;
                lines.push((outage.clone(), Phase::Continues, age));
            }
            true
        });
        for outage in current.keys() {
            self.0.entry(outage.clone()).or_insert_with(|| Progress {
                since: Instant::now(),
                summary_due: WARNING_DELAY,
                logged: BTreeSet::new(),
            });
        }
        lines
    }
}

fn log(outage: &Outage, phase: Phase, age: Duration, cause: Option<&str>) {
    let duration_s = age.as_secs();
    macro_rules! log {
        ([$($field:tt)*], $began:literal, $continues:literal, $ended:literal) => {
            match phase {
                Phase::Began => tracing::info!($($field)* cause, $began),
                Phase::Continues => tracing::warn!($($field)* duration_s, cause, $continues),
                Phase::Ended => tracing::info!($($field)* duration_s, $ended),
            }
        };
    }
    match outage {
        Outage::Peer(node_id, address) => log!(
            [node_id, %address,],
            "peer is unreachable",
            "peer is still unreachable",
            "peer is reachable again"
        ),
        Outage::Replication(node_id, address) => log!(
            [node_id, %address,],
            "replication to a follower fails",
            "replication to a follower still fails",
            "replication to a follower no longer fails"
        ),
        Outage::Leader => log!(
            [],
            "node has no contact with a leader",
            "node still has no contact with a leader",
            "node has contact with a leader again"
        ),
        Outage::Problem(kind, subject) => log!(
            [kind = kind.label(), subject,],
            "problem detected",
            "problem persists",
            "problem cleared"
        ),
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    /// Reports `outage` once a second, with the cause for that second, and returns the lines with
    /// their times.
    fn lines(outage: &Outage, cause: impl Fn(u64) -> Option<String>) -> Vec<(u64, Phase)> {
        let mut log = OutageLog::default();
        let mut lines = Vec::new();
        for second in 0..200 {
            let current = cause(second).map(|cause| (outage.clone(), cause)).into_iter().collect();
            lines.extend(log.advance(&current).into_iter().map(|(_, phase, _)| (second, phase)));
            log.0.values_mut().for_each(|progress| progress.since -= Duration::from_secs(1));
        }
        lines
    }

    #[test]
    fn outage_has_one_line_then_summaries_then_one_line() {
        use Phase::{Began, Continues, Ended};

        let peer = Outage::Peer(2, "host:1".to_owned());
        let logged = lines(&peer, |second| (second < 160).then(|| format!("error {second}")));
        let summaries = [30, 90, 150].map(|second| (second, Continues));
        assert_eq!(logged, [&[(1, Began)][..], &summaries, &[(160, Ended)]].concat());
        assert_eq!(lines(&peer, |second| (second % 2 == 0).then(String::new)), []);
    }

    #[test]
    fn changing_problem_is_logged_a_limited_number_of_times() {
        let problem = Outage::Problem(ProblemKind::NodeNotMember, "a-1".to_owned());
        let logged = lines(&problem, |second| Some(second.to_string()));
        let began = logged.iter().filter(|(_, phase)| *phase == Phase::Began);
        assert_eq!(began.count(), DESCRIPTIONS_MAX);
    }
}
