//! `raftmq doctor lag`, `send` and `latency`: each finds the most likely cause of a symptom, and
//! suggests the next command to run.

use clap::Subcommand;
use raftmq_ops::diagnose::{Collector, Diagnosis, Finding};

use crate::commands::DEFAULT_ENDPOINT;
use crate::exit::Failure;
use crate::output::{self, OutputArgs};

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
    let Diagnosis { finding, availability } = match symptom {
        Symptom::Lag { group } => collector.explain_lag(group).await?,
        Symptom::Send { topic, user } => {
            let is_default_endpoint = collector.endpoints == [DEFAULT_ENDPOINT];
            collector.explain_send(topic, user, is_default_endpoint).await?
        }
        Symptom::Latency => collector.explain_latency().await?,
    };
    output.report(&finding, text)?;
    availability
}

fn text(Finding { problem, fix, evidence, .. }: &Finding) -> String {
    let evidence = output::lines(evidence.iter().map(|line| format!("  {line}")));
    output::lines([problem.as_str(), &format!("next: {fix}"), "", "evidence:"]) + &evidence
}
