//! `raftmq why`: finds the most likely cause of a symptom and suggests the next command to run.

use clap::{Args, Subcommand};

use super::{AdminArgs, DEFAULT_ENDPOINT};
use crate::diagnose::{Collector, Finding, lag, liveness, not_writable, slow};
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::{output, status};

const AFTER_HELP: &str = "\
Examples:
  raftmq why lag readers            a consumer group is lagging
  raftmq why not-writable orders    sends to a topic fail
  raftmq why slow                   send latency is high

The exit code is 4 if a broker group is unreachable or has no leader.";

/// Diagnose a problem and suggest the next command to run.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct WhyArgs {
    #[command(subcommand)]
    command: WhyCommand,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum WhyCommand {
    /// Explain why a consumer group is lagging
    Lag {
        /// Consumer group to diagnose
        group: String,
    },
    /// Explain why messages cannot be sent to a topic
    NotWritable {
        /// Topic to diagnose
        topic: String,
        /// Also check whether this user may send to the topic; only super users can run this check
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Explain why send latency is high
    Slow,
}

pub async fn run(args: WhyArgs) -> Result<(), Failure> {
    let collector =
        Collector { admin: args.admin.admin(), endpoints: args.admin.endpoint.endpoints() };
    let topology = Box::pin(collector.liveness()).await;
    let finding = match args.command {
        WhyCommand::Lag { group } => {
            liveness::diagnose(&topology, lag::diagnose(&collector.lag(&topology, group).await?))
        }
        WhyCommand::NotWritable { topic, user } => {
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
        WhyCommand::Slow => {
            liveness::diagnose(&topology, slow::diagnose(&collector.latency().await?))
        }
    };
    args.output.report(&finding, text)?;
    status::check_available(&topology.broker_groups, &topology.down_groups())
}

fn text(Finding { problem, fix, evidence }: &Finding) -> String {
    let figures = output::lines(evidence.iter().map(|line| format!("  {line}")));
    output::lines([problem.as_str(), &format!("next: {fix}"), "", "figures:"]) + &figures
}
