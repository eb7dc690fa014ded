//! The check of a whole cluster.

use std::collections::BTreeSet;

use raftmq_proto::raftmq::Problem;
use serde::{Serialize, Serializer};

use super::Collector;
use super::probes::{self, SkippedCheck};
use crate::moves;

/// The result of [`Collector::check`]. It serializes to the JSON output of `raftmq doctor`.
#[derive(Serialize)]
pub struct Report {
    /// The problems, most severe first.
    #[serde(serialize_with = "serialize_problems")]
    pub problems: Vec<Problem>,
    /// The number of endpoints that were probed.
    pub endpoint_count: usize,
    /// The number of advertised addresses that were probed.
    pub address_count: usize,
    /// The number of nodes whose problems are included.
    pub node_count: usize,
    /// The restricted topics and paused consumer groups. They are not problems, because an operator
    /// has set them on purpose.
    pub restrictions: BTreeSet<String>,
    /// Descriptions of the drains and the unfinished moves.
    pub moves: Vec<String>,
    /// The checks that could not run.
    pub unchecked: Vec<SkippedCheck>,
}

/// Serializes the problems as the HTTP API returns them.
fn serialize_problems<S: Serializer>(
    problems: &[Problem],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(problems.iter().map(|problem| {
        serde_json::json!({
            "severity": problem.severity().as_str_name(),
            "kind": problem.kind().as_str_name(),
            "subject": problem.subject,
            "summary": problem.summary,
            "remedy": problem.remedy,
            "runbook": problem.runbook,
        })
    }))
}

impl Collector {
    /// Checks the cluster as clients on this machine see it. The route of `topic` supplies the
    /// addresses if no name server or admin port is reachable.
    pub async fn check(&self, topic: Option<&str>) -> Report {
        let observations = Box::pin(self.probe(topic)).await;
        let topology = &observations.topology;
        let moves = moves::observe(&self.admin, &topology.broker_groups).await;
        Report {
            problems: probes::problems(&observations),
            endpoint_count: topology.endpoints.len(),
            address_count: observations.advertised.len(),
            node_count: topology.members().count(),
            restrictions: Box::pin(self.restrictions(topology)).await,
            moves: moves::status_lines(&moves),
            unchecked: observations.unchecked,
        }
    }
}
