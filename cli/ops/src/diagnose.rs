//! Cluster diagnosis for `raftmq doctor`.
//!
//! A diagnosis has two steps. The [`Collector`] performs all I/O and returns observations. Pure
//! functions then derive problems or a [`Finding`] from them, so they are tested without a cluster.
//!
//! - `report` and `symptoms` have the entry points.
//! - `probes` adds what only a client's machine can see to the problems that the servers report.
//! - `not_writable`, `slow` and [`raftmq_diagnostics::lag`] each report the most likely cause of one symptom.
//!   Their checks run in order of priority, and the first match wins.
//! - `liveness` detects broker groups that are entirely down.

mod collector;
mod listeners;
mod liveness;
mod not_writable;
mod probes;
mod report;
mod slow;
mod symptoms;

use std::time::Duration;

use raftmq_diagnostics::lag::is_at_rate_limit;
use raftmq_proto::names;
use serde::Serialize;

pub use self::collector::Collector;
pub use self::probes::SkippedCheck;
pub use self::report::Report;
pub use self::slow::SLOW_DISK_WAIT_MS;
pub use self::symptoms::Diagnosis;

/// The most likely cause of a symptom, and its remedy. It serializes to the JSON output of `raftmq doctor lag`.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The cause, as a sentence.
    #[serde(rename = "cause")]
    pub problem: String,
    /// The remedy, or the command to run next.
    #[serde(rename = "next")]
    pub fix: String,
    /// The measurements that support the finding, one per line.
    pub evidence: Vec<String>,
    /// Whether a diagnosis of sends has found no cause.
    #[serde(skip)]
    is_healthy: bool,
}

impl Finding {
    fn new(problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { problem: problem.into(), fix: fix.into(), evidence: Vec::new(), is_healthy: false }
    }
}

/// Returns the command that checks the cluster at `endpoint`.
fn doctor_command(endpoint: &str) -> String {
    format!("raftmq doctor --endpoint {}", names::shell_quote(endpoint))
}

fn per_second(count: u64, interval: Duration) -> f64 {
    count as f64 / interval.as_secs_f64().max(0.001)
}

/// Returns `address` without its port.
pub fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
