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
    let finding = match symptom {
        Symptom::Lag { group } => {
            liveness::diagnose(&topology, lag::diagnose(&collector.lag(&topology, group).await?))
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
            liveness::diagnose(&topology, slow::diagnose(&collector.latency().await?))
        }
    };
    output.report(&finding, text)?;
    status::check_available(&topology.broker_groups, &topology.down_groups())
}

fn text(Finding { problem, fix, evidence }: &Finding) -> String {
    let evidence = output::lines(evidence.iter().map(|line| format!("  {line}")));
    output::lines([problem.as_str(), &format!("next: {fix}"), "", "evidence:"]) + &evidence
}
