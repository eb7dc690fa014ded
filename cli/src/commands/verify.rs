//! `raftmq verify`: runs the workloads and the checkers of the failure drills against any cluster.

mod resources;
mod session;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use raftmq_client::Admin;
use raftmq_history::check::{self, Checker, Expectations, Finding, Verdict};
use raftmq_history::report::Run;
use raftmq_workload::{Context, Placed, Recorder, Remoting, write_report};

use self::resources::Resources;
use self::session::Session;
use super::AdminArgs;
use crate::exit::{Exit, Failure};
use crate::output::{self, OutputArgs};
use crate::{logging, parse, stop};

/// The limit on the messages of one run, whose history stays in memory.
const MESSAGES_MAX: f64 = 200_000.0;
/// The number of violations that the text output shows for each check.
const VIOLATIONS_SHOWN: usize = 3;

const AFTER_HELP: &str = "\
Examples:
  raftmq verify --duration 5s                   a quick check after an installation
  raftmq verify --duration 5m --report drill    kill some nodes, then open drill/report.html
  raftmq verify --remoting                      check the protocol of RocketMQ 4 clients

The exit code is 0 if every guarantee held, and 7 if one was violated. It is 4 if the cluster was
unreachable or did not recover in time, which proves no violation. Ctrl-C ends the load early; the
command then still checks the result and deletes its topics. See docs/guides/failure-drill.md.";

/// Check that a running cluster loses, duplicates and reorders no message, even while nodes fail.
///
/// Creates four topics and consumer groups in every broker group, sends and consumes plain, FIFO,
/// delayed and transactional messages, and deletes only these topics and consumer groups again.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct VerifyArgs {
    /// Time for which messages are sent
    #[arg(long, default_value = "1m", value_name = "DURATION", value_parser = parse::interval)]
    duration: Duration,
    /// Messages per second in each broker group
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(8..=10_000))]
    rate: u32,
    /// Use the remoting protocol of RocketMQ 4 clients instead: one topic per broker group, with
    /// sends, pulls, committed offsets and send-backs
    #[arg(long)]
    remoting: bool,
    /// Time after the load within which the cluster must be available and deliver the backlog
    #[arg(long, default_value = "2m", value_name = "DURATION", value_parser = parse::interval)]
    recovery_timeout: Duration,
    /// Time by which a message may arrive early, because this machine's clock differs from the brokers'
    #[arg(long, default_value = "1s", value_name = "DURATION", value_parser = parse::duration)]
    clock_tolerance: Duration,
    /// New directory for the timeline report.html, report.json and the history of all requests
    #[arg(long, value_name = "DIRECTORY")]
    report: Option<PathBuf>,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl VerifyArgs {
    fn check_size(&self, broker_group_count: usize) -> Result<(), Failure> {
        if self.duration < Duration::from_secs(2) {
            return Err(Failure::usage("--duration must be at least 2s"));
        }
        let count = self.duration.as_secs_f64() * f64::from(self.rate) * broker_group_count as f64;
        if count > MESSAGES_MAX {
            let message =
                format!("the run would send {count:.0} messages, but the limit is {MESSAGES_MAX}");
            return Err(Failure::usage(message).hint("lower --rate or --duration"));
        }
        Ok(())
    }

    /// Returns the workloads of one broker group, whose topics have names that start with `prefix`.
    fn workloads(&self, broker_group: &str, prefix: &str) -> Vec<Placed> {
        let rate_per_s = self.rate.into();
        if !self.remoting {
            return Placed::all_message_types(broker_group, prefix, rate_per_s).into();
        }
        let topic = format!("{prefix}-remoting");
        let workload = Remoting { broker_group: broker_group.to_owned(), topic, rate_per_s };
        vec![Placed::new(broker_group, workload)]
    }

    fn expectations(&self) -> Expectations {
        let features: &[Checker] = if self.remoting {
            &[Checker::Order, Checker::Pull]
        } else {
            &[Checker::FifoOrder, Checker::Delays, Checker::Transactions]
        };
        Expectations {
            required: [Checker::Lost, Checker::Duplicate].iter().chain(features).copied().collect(),
            // These checkers need to know which nodes the operator has restarted or wiped.
            skipped: [Checker::Leaders, Checker::Replicas].into(),
            reads_replicas: false,
            records_faults: false,
            benchmark: false,
            clock_slack_ms: self.clock_tolerance.as_millis() as u64,
            ..Expectations::default()
        }
    }
}

pub(crate) async fn run(args: VerifyArgs) -> Result<(), Failure> {
    // The operator stops nodes on purpose, so an incomplete response is no failure of the command.
    let admin = args.admin.admin().ignoring_missing();
    let broker_groups = client_addresses(&admin).await?;
    args.check_size(broker_groups.len())?;
    let names = broker_groups.keys().cloned().collect::<Vec<_>>().join(", ");
    let seed = rand::random::<u64>() >> 16;
    let prefix = format!("verify-{seed:012x}");
    // The name of a broker group may have characters that the name of a topic must not have.
    let workloads: Vec<Placed> = (1..)
        .zip(broker_groups.keys())
        .flat_map(|(number, name)| args.workloads(name, &format!("{prefix}-{number}")))
        .collect();
    let recorder =
        args.report.as_deref().map_or_else(|| Ok(Recorder::in_memory()), create_recorder)?;
    let context =
        Context { broker_groups, ..Context::new(recorder, admin.for_all_broker_groups(), seed) };
    let interrupted = stop::requested()?;
    let stop = context.stop.clone();
    tokio::spawn(async move {
        interrupted.await;
        logging::print(
            "finishing the run; a second Ctrl-C exits at once, and leaves its topics behind\n",
        );
        stop.cancel();
    });

    logging::print(&output::lines([format!("verifying {names} with the topics {prefix}-*")]));
    let mut resources = Resources::new(context.admin.clone());
    let outcome = match resources.create(&workloads, &context.recorder).await {
        Ok(()) if context.stop.is_cancelled() => {
            Err(Failure::failed("the run was interrupted before it began"))
        }
        Ok(()) => Box::pin(verify(&args, &context, &workloads, names)).await,
        Err(failure) => Err(failure),
    };
    let deleted = resources.delete().await;
    if let (Err(_), Err(leftover)) = (&outcome, &deleted) {
        // The failure of the run decides the exit code.
        let _code = crate::exit::report(leftover);
    }
    outcome.and(deleted)
}

/// Returns the client addresses of the selected broker group, or else of all.
async fn client_addresses(admin: &Admin) -> Result<BTreeMap<String, Vec<String>>, Failure> {
    let (mut names, _) = admin.for_all_broker_groups().broker_group_names().await?;
    if let Some(selected) = admin.broker_group() {
        names.retain(|name| name == selected);
        if names.is_empty() {
            let failure =
                Failure::new(Exit::NotFound, format!("the cluster has no broker group {selected}"));
            return Err(failure.hint("`raftmq cluster status` lists the broker groups"));
        }
    }
    let nodes = admin.nodes().await?;
    let mut addresses = BTreeMap::new();
    for name in names {
        let own: Vec<_> = nodes.iter().filter(|node| node.broker_group == name).collect();
        if !own.iter().any(|node| node.has_leader && !node.is_unavailable) {
            let failure =
                Failure::new(Exit::Unavailable, format!("broker group {name} has no leader"));
            return Err(failure
                .hint("check `raftmq cluster status`, or select another one with --broker-group"));
        }
        addresses.insert(name, own.iter().map(|node| node.client_address.clone()).collect());
    }
    Ok(addresses)
}

fn create_recorder(directory: &Path) -> Result<Recorder, Failure> {
    let failure = |cause: String| {
        Failure::usage(format!("failed to create the report: {cause}"))
            .hint("pass a new, writable directory in --report")
    };
    std::fs::create_dir_all(directory)
        .map_err(|error| failure(format!("{}: {error}", directory.display())))?;
    Recorder::create(&directory.join("history.jsonl"))
        .map_err(|error| failure(format!("{error:#}")))
}

/// Runs the workloads, checks their history, and prints the result.
async fn verify(
    args: &VerifyArgs,
    context: &Context,
    workloads: &[Placed],
    subject: String,
) -> Result<(), Failure> {
    let expect = args.expectations();
    let session = Session { context, workloads, expect: &expect };
    let obstacle = session.run(args.duration, args.recovery_timeout).await.err();
    if let Some(denial) = context.failures.all().first() {
        return Err(Failure::failed(denial).hint("use the credentials of a super user"));
    }
    let events =
        context.recorder.events().map_err(|error| Failure::failed(format!("{error:#}")))?;
    let mut findings = check::all(&events, &expect);
    if let Some(obstacle) = obstacle {
        findings.insert(
            0,
            Finding::new("availability", Verdict::Unknown, Vec::new(), obstacle.message()),
        );
    }
    let command = std::env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .collect::<Vec<_>>()
        .join(" ");
    let run = Run::new("raftmq verify", context.seed, subject, command, &events, findings);
    args.output.report(&run, text)?;
    if let Some(directory) = &args.report {
        // A report that cannot be written must not hide the verdict.
        let line = match write_report(directory, &run, &events) {
            Ok(()) => format!("the timeline is in {}", directory.join("report.html").display()),
            Err(error) => format!("error: failed to write the report: {error:#}"),
        };
        logging::print(&output::lines([line]));
    }
    match run.verdict {
        Verdict::Pass => Ok(()),
        Verdict::Fail => Err(Failure::new(Exit::Violation, "the cluster violated a guarantee")
            .hint("see \"Read the result\" in docs/guides/failure-drill.md")),
        Verdict::Unknown => Err(Failure::new(
            Exit::Unavailable,
            "the run found no violation, but could not be completed",
        )
        .hint(
            "check `raftmq doctor`; if the cluster only needs more time, raise --recovery-timeout",
        )),
    }
}

fn text(run: &Run) -> String {
    let verdict = match run.verdict {
        Verdict::Pass => "PASS",
        Verdict::Unknown => "INCONCLUSIVE",
        Verdict::Fail => "FAIL",
    };
    let mut lines = vec![format!("{verdict}: {}", run.subject)];
    lines.extend(run.totals.rows().iter().map(|(label, value)| format!("  {label:<17}{value}")));
    for finding in run.findings.iter().filter(|finding| finding.verdict == Verdict::Fail) {
        lines.push(format!(
            "{}: {}",
            finding.checker,
            output::plural(finding.violation_count, "violation")
        ));
        lines.extend(
            finding
                .violations
                .iter()
                .take(VIOLATIONS_SHOWN)
                .map(|violation| format!("  {}", violation.text)),
        );
    }
    // The first incomplete check is the cause of the others.
    if let Some(finding) = run.findings.iter().find(|finding| finding.verdict == Verdict::Unknown) {
        lines.push(format!("{}: {}", finding.checker, finding.note));
    }
    output::lines(lines)
}
