//! `raftmq doctor lag`, `send` and `latency`: each finds the most likely cause of a symptom, and
//! suggests the next command to run.

use clap::Subcommand;

use crate::commands::DEFAULT_ENDPOINT;
use crate::diagnose::{Collector, Finding, lag, liveness, not_writable, slow};
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::{output, status};

#[derive(Subcommand)]
pub(super) enum Symptom {
    /// Explain why a consumer group is lagging
    Lag {
        /// Consumer group to diagnose
        group: String,
    },
    /// Explain why messages cannot be sent to a topic
    Send {
        /// Topic to diagnose
        topic: String,
        /// Also check whether this user may send to the topic; only super users can run this check
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Explain why send latency is high
    Latency,
}

pub(super) async fn run(
    symptom: Symptom,
    collector: &Collector,
    output: OutputArgs,
) -> Result<(), Failure> {
    let topology = Box::pin(collector.liveness()).await;
    let in_broker_group = |name: &str, mut finding: Finding| {
        if topology.broker_groups.len() > 1 && !name.is_empty() {
            let scope = format!("measured in broker group {name}; --broker-group selects another");
            finding.evidence.insert(0, scope);
        }
        liveness::diagnose(&topology, finding)
    };
    let finding = match symptom {
        Symptom::Lag { group } => {
            let observations = collector.lag(&topology, group).await?;
            in_broker_group(&observations.broker_group, lag::diagnose(&observations))
        }
        Symptom::Send { topic, user } => {
            let mut observations = collector.topic(topic, user).await?;
            observations.is_default_endpoint = collector.endpoints == [DEFAULT_ENDPOINT];
            let found = not_writable::diagnose(&observations);
            // Producers use the other broker groups, so any other cause is more likely.
            if found.problem.starts_with(not_writable::HEALTHY) {
                liveness::diagnose(&topology, found)
            } else {
                found
            }
        }
        Symptom::Latency => {
            let observations = collector.latency().await?;
            in_broker_group(&observations.broker_group.broker_group, slow::diagnose(&observations))
        }
    };
    output.report(&finding, text)?;
    status::check_available(&topology.broker_groups, &topology.down_groups())
}

fn text(Finding { problem, fix, evidence }: &Finding) -> String {
    let evidence = output::lines(evidence.iter().map(|line| format!("  {line}")));
    output::lines([problem.as_str(), &format!("next: {fix}"), "", "evidence:"]) + &evidence
}
