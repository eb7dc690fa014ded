//! Samples the cluster for a symptom, and combines its diagnosis with the broker groups that are down.

use raftmq_diagnostics::problem;
use raftmq_proto::raftmq::LagDiagnosis;

use super::liveness::{self, Topology};
use super::{Collector, Finding, not_writable, slow};
use crate::{Failure, status};

/// The explanation of a symptom.
#[derive(Debug)]
pub struct Diagnosis {
    /// The most likely cause.
    pub finding: Finding,
    /// An error if a broker group is down or has no leader.
    pub availability: Result<(), Failure>,
}

impl Diagnosis {
    fn new(topology: &Topology, finding: Finding) -> Self {
        let availability =
            status::check_available(&topology.broker_groups, &topology.down_groups());
        Self { finding, availability }
    }

    /// Completes a `finding` that was measured in the broker group `name`.
    fn measured_in(name: &str, topology: &Topology, mut finding: Finding) -> Self {
        if topology.broker_groups.len() > 1 && !name.is_empty() {
            let scope = format!("measured in broker group {name}; --broker-group selects another");
            finding.evidence.insert(0, scope);
        }
        Self::new(topology, liveness::diagnose(topology, finding))
    }
}

impl Collector {
    /// Explains why the consumer group `group` is lagging.
    pub async fn explain_lag(&self, group: String) -> Result<Diagnosis, Failure> {
        let topology = Box::pin(self.liveness()).await;
        let mut broker_groups = topology.broker_groups.iter();
        let finding = if let Some(status) = broker_groups.find(|status| status.leader().is_none()) {
            let problem =
                format!("messages are not delivered: {}", problem::no_leader_text(status));
            let count = status.statuses().count();
            let evidence = vec![format!("reachable nodes: {count} of {}", status.members.len())];
            Finding { evidence, ..Finding::new(problem, "raftmq cluster status") }
        } else {
            let LagDiagnosis { cause, next, evidence, .. } = self.lag(group).await?.diagnose();
            Finding { evidence, ..Finding::new(cause, next) }
        };
        Ok(Diagnosis::new(&topology, liveness::diagnose(&topology, finding)))
    }

    /// Explains why messages cannot be sent to `topic`, by anyone or by `user`. If
    /// `is_default_endpoint` is set, producers may use other addresses than the endpoints.
    pub async fn explain_send(
        &self,
        topic: String,
        user: Option<String>,
        is_default_endpoint: bool,
    ) -> Result<Diagnosis, Failure> {
        let topology = Box::pin(self.liveness()).await;
        let mut observations = self.topic(topic, user).await?;
        observations.is_default_endpoint = is_default_endpoint;
        let mut finding = not_writable::diagnose(&observations);
        // Producers use the other broker groups, so any other cause is more likely.
        if finding.is_healthy {
            finding = liveness::diagnose(&topology, finding);
        }
        Ok(Diagnosis::new(&topology, finding))
    }

    /// Explains why send latency is high.
    pub async fn explain_latency(&self) -> Result<Diagnosis, Failure> {
        let topology = Box::pin(self.liveness()).await;
        let observations = self.latency().await?;
        let finding = slow::diagnose(&observations);
        Ok(Diagnosis::measured_in(&observations.broker_group.broker_group, &topology, finding))
    }
}
