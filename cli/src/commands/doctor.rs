//! `raftmq doctor`: checks a cluster from a client's point of view and reports problems with their
//! remedies.

mod symptom;

use clap::Args;
use raftmq_ops::diagnose::{Collector, Report, SkippedCheck};
use raftmq_ops::status;
use raftmq_proto::raftmq::problem::Severity;

use super::AdminArgs;
use crate::exit::Failure;
use crate::output;
use crate::output::OutputArgs;

const AFTER_HELP: &str = "\
Examples:
  raftmq doctor                       on the machine that runs `raftmq dev`
  raftmq doctor --endpoint namesrv-1:8081,namesrv-2:8081
  raftmq doctor --endpoint broker-1:8081 --topic orders      without a name server or admin port
  raftmq doctor lag readers           a consumer group is lagging
  raftmq doctor send orders           sends to a topic fail
  raftmq doctor latency               send latency is high

Run this command on a client's machine. Without an admin port, it checks only addresses,
certificates and clocks, and lists the checks that it skipped.
The exit code is 1 for a warning or a critical problem. A subcommand exits with 4 if a broker group
is unreachable or has no leader.";

/// Check a cluster as clients on this machine see it, and suggest a fix for each problem.
///
/// Lists the problems that the servers report. Also connects to every address that brokers advertise
/// to clients, and compares the servers' clocks with this machine's clock.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct DoctorArgs {
    #[command(subcommand)]
    symptom: Option<symptom::Symptom>,
    /// Check the addresses in this topic's route; needed only if no name server or admin port is
    /// reachable
    #[arg(long, value_name = "TOPIC")]
    topic: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(args: DoctorArgs) -> Result<(), Failure> {
    let collector =
        Collector { admin: args.admin.admin(), endpoints: args.admin.endpoint.endpoints() };
    if let Some(symptom) = args.symptom {
        return Box::pin(symptom::run(symptom, &collector, args.output)).await;
    }
    let report = collector.check(args.topic.as_deref()).await;
    args.output.report(&report, text)?;
    // Any client can cause an info, for example with a mistyped topic name.
    if report.problems.iter().all(|problem| problem.severity() == Severity::Info) {
        return Ok(());
    }
    Err(Failure::failed("problems were found"))
}

pub(super) fn text(report: &Report) -> String {
    let mut text = status::problems_text(&report.problems);
    if text.is_empty() {
        text.push_str("found nothing wrong\n");
    }
    for note in report.restrictions.iter().chain(&report.moves) {
        text.push_str(&output::lines([format!("note: {note}")]));
    }
    let Report { endpoint_count, address_count, node_count, unchecked, .. } = report;
    text.push_str(&format!(
        "checked {}, {} and {}\n",
        output::plural(endpoint_count, "endpoint"),
        output::plural(address_count, "broker port"),
        output::plural(node_count, "node")
    ));
    for SkippedCheck { what, how } in unchecked {
        text.push_str(&output::lines([format!("not checked: {what}"), format!("  {how}")]));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_cluster_is_reported_as_such() {
        let endpoint_count = 1;
        let address_count = 4;
        let node_count = 1;
        let problems = Vec::new();
        let unchecked = Vec::new();
        let restrictions = ["consumer group g is paused".to_owned()].into();
        let report = Report {
            problems,
            endpoint_count,
            address_count,
            node_count,
            restrictions,
            moves: Vec::new(),
            unchecked,
        };
        assert!(
            text(&report).starts_with("found nothing wrong\nnote: consumer group g is paused\n")
        );
    }
}
