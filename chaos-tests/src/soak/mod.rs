//! The soak test: a long run of three broker groups with network delay, tiered storage, backups,
//! topic moves and node failures, under steady load from Java clients of all three protocols.
//!
//! The run repeats one cycle of [`Step`]s. A slow machine completes fewer cycles. A fault must
//! explain each failed send and each pause. `chaos-tests/README.md` lists the checks.

mod disruptions;
mod hosts;
mod servers;
mod traffic;
mod usage;
mod verdict;

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use raftmq_history::check::{Finding, Verdict};
use raftmq_history::{Action, FaultStage};
use raftmq_test_cluster::{ClusterFailure, paths};
use raftmq_workload::Recorder;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::{interval, sleep};

use self::disruptions::fault_action;
use self::hosts::{BROKER_GROUPS, Gray};
use self::servers::{Failure, Servers, Victim};
use self::traffic::{TOPICS, Topic, Traffic};
use self::usage::{Sample, Sampler};
use crate::drill::{abort_finding, binary_version};

/// The duration of a cycle, if the machine is fast enough.
const CYCLE_TIME: Duration = Duration::from_secs(300);
/// The shortest run with growth checks. They compare quarters, each of which must hold all steps.
const GROWTH_RUN_MIN: Duration = CYCLE_TIME.saturating_mul(4);
/// The time between two steps.
const PAUSE: Duration = Duration::from_secs(2);
/// The range of durations of a failure, in seconds.
const FAILURE_SECONDS: std::ops::RangeInclusive<u64> = 3..=15;
/// The time after which the run continues although the lagging consumers are still behind.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout for all consumers to finish at the end. A message whose response was lost in a
/// leader crash stays reserved for its push consumer for two minutes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// One step of a cycle. Steps never overlap, so at most one server is down at a time.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Fails a server, and waits until it has recovered.
    Fail(Victim),
    /// Gives the leader of this broker group a gray failure until it is replaced.
    Degrade(usize, Gray),
    /// Moves a FIFO topic to the next broker group.
    Move(&'static Topic),
    /// Sends a burst of large messages, and then lets the lagging consumers catch up.
    CatchUp,
    /// Fails a node of this broker group while it serves a backup, and then backs up the cluster.
    BackUp(usize),
}

impl Step {
    /// Returns whether the step kills its server in the cycle with this number, instead of freezing it.
    /// Every cycle does both to a leader and to a follower.
    fn is_kill(self, number: usize) -> bool {
        match self {
            Self::Fail(Victim::Leader(group) | Victim::Follower(group)) => {
                group != number % BROKER_GROUPS.len()
            }
            _ => number.is_multiple_of(2),
        }
    }

    /// Returns the history's record of the begin or the end of the step.
    fn action(self, failure: Failure, stage: FaultStage) -> Action {
        let verb = if failure.is_kill { "kill" } else { "freeze" };
        let name = match self {
            Self::Fail(Victim::Leader(_)) => format!("{verb} of a leader"),
            Self::Fail(Victim::Follower(_)) => format!("{verb} of a follower"),
            Self::Fail(Victim::NameServer) => format!("{verb} of a name server"),
            Self::Degrade(_, fault) => format!("gray failure {fault:?}"),
            Self::Move(topic) => return fault_action("move", vec![topic.name.to_owned()], stage),
            Self::CatchUp => "leadership transfer and burst".to_owned(),
            Self::BackUp(_) => format!("{verb} during a backup"),
        };
        fault_action(&name, Vec::new(), stage)
    }
}

/// Returns the steps of the cycle with this number.
fn cycle(number: usize, random: &mut ChaCha8Rng) -> Vec<Step> {
    let mut steps = vec![Step::Fail(Victim::NameServer)];
    for group in 0..BROKER_GROUPS.len() {
        steps.extend([Victim::Leader(group), Victim::Follower(group)].map(Step::Fail));
    }
    steps.shuffle(random);
    for (index, fault) in Gray::ALL.into_iter().enumerate() {
        steps.push(Step::Degrade((number + index) % BROKER_GROUPS.len(), fault));
    }
    steps.extend(TOPICS.iter().filter(|topic| topic.fifo_in.is_some()).map(Step::Move));
    steps.extend([Step::CatchUp, Step::BackUp(number % BROKER_GROUPS.len())]);
    steps
}

/// Prints a line. A closed standard output must not end the run.
fn say(line: &str) {
    let _written = writeln!(std::io::stdout(), "{line}");
}

/// Runs the soak test for `duration`, or for one cycle if that takes longer. Writes `summary.md`,
/// `soak-memory.svg`, `samples.csv`, the history and the logs to `directory`. The servers' data is
/// kept only if a check fails.
///
/// # Errors
/// Fails if the servers or clients cannot be started, or the report cannot be written.
pub async fn run(directory: &Path, duration: Duration, seed: u64) -> anyhow::Result<Verdict> {
    std::fs::create_dir_all(directory)?;
    let directory = &directory.canonicalize()?;
    let launched = Instant::now();
    let subject = describe_binary()?;
    say(&format!("soak test of {subject} in {}", directory.display()));
    tokio::task::spawn_blocking(Traffic::build_drivers).await??;
    let recorder = Recorder::create(&directory.join("history.jsonl"))?;
    let sampler = Sampler::default();
    let mut servers = Box::pin(Servers::start(directory, sampler.clone(), seed)).await?;
    let traffic =
        Traffic::start(directory, &servers.endpoints(), &servers.client_addresses()).await?;
    // Fill the brokers' caches, so that any later growth of their memory is suspect.
    for _ in 0..2 {
        traffic.send_burst().await;
    }
    servers.fill_caches().await;

    recorder.mark("faults");
    let begin = Instant::now();
    let mut samples = Vec::new();
    let mut outcome = tokio::select! {
        outcome = Box::pin(run_cycles(&mut servers, &traffic, &recorder, duration, seed)) => outcome,
        error = monitor(&traffic, &sampler, &mut samples) => Err(error),
    };
    let elapsed = begin.elapsed();
    recorder.mark("stop");
    traffic.stop_sending().await;
    if outcome.is_ok() {
        say("waiting for the consumers to finish");
        // The checkers report the messages that are still missing after the timeout.
        outcome = traffic.catch_up(DRAIN_TIMEOUT).await.map(drop);
    }
    recorder.merge(traffic.finish())?;
    if outcome.is_ok() {
        say("reading all replicas, and restoring the last backups");
        recorder.mark("drained");
        outcome = Box::pin(servers.record_contents(&recorder)).await;
    }
    recorder.mark(if outcome.is_ok() { "end" } else { "given_up" });
    let tally = servers.finish();
    let cores = usage::cpu_seconds() / launched.elapsed().as_secs_f64();

    let events = recorder.events()?;
    let mut findings = verdict::check_history(&events);
    let checks_growth = duration >= GROWTH_RUN_MIN;
    if checks_growth {
        findings.extend(usage::check(&samples));
    }
    findings.extend(verdict::check_run(&events, &tally));
    findings.extend(outcome.as_ref().err().map(abort_finding));
    let verdict = Verdict::worst(findings.iter().map(|finding| finding.verdict));
    let mut summary = format!(
        "# Soak test\n\n**{verdict:?}**: {subject}, seed {seed}, {:.1} minutes under load. The \
         servers, clients and harness\nused {cores:.2} CPU cores on average.\n\n",
        elapsed.as_secs_f64() / 60.0
    );
    summary += &findings_table(&findings)?;
    if !checks_growth {
        summary += "\nThe run is shorter than four cycles, so it omits the growth checks of memory, \
                    descriptors and disk.\n";
    }
    summary += &verdict::describe_traffic(&events)?;
    summary += &tally.describe()?;
    summary += &usage::describe(&samples)?;
    std::fs::write(directory.join("summary.md"), &summary)?;
    std::fs::write(directory.join(usage::PLOT_FILE), usage::plot(&samples)?)?;
    std::fs::write(directory.join("samples.csv"), usage::to_csv(&samples)?)?;
    if verdict == Verdict::Pass {
        std::fs::remove_dir_all(directory.join(servers::DATA_DIRECTORY))?;
    }
    say(&format!("\n{summary}\nThe report is in {}.", directory.display()));
    Ok(verdict)
}

async fn run_cycles(
    servers: &mut Servers,
    traffic: &Traffic,
    recorder: &Recorder,
    duration: Duration,
    seed: u64,
) -> anyhow::Result<()> {
    let begin = Instant::now();
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    for number in 0.. {
        let steps = cycle(number, &mut random);
        for step in steps {
            if number > 0 && begin.elapsed() >= duration {
                return Ok(());
            }
            let failure = Failure {
                is_kill: step.is_kill(number),
                duration: Duration::from_secs(random.random_range(FAILURE_SECONDS)),
                choice: random.random(),
            };
            recorder.observe(step.action(failure, FaultStage::Begin), None);
            let outcome = match step {
                Step::Fail(victim) => servers.fail(victim, failure).await,
                Step::Degrade(group, fault) => servers.degrade_leader(group, fault).await,
                Step::Move(topic) => servers.move_topic(topic).await,
                Step::CatchUp => catch_up(servers, traffic).await,
                Step::BackUp(group) => servers.back_up_with_failure(group, failure).await,
            };
            recorder.observe(step.action(failure, FaultStage::End), None);
            match outcome {
                Err(error) if is_timeout(&error) => servers.note(format!("{step:?}: {error:#}")),
                outcome => outcome?,
            }
            servers.restart_crashed()?;
            sleep(PAUSE).await;
        }
        let due = duration.min(CYCLE_TIME * (number as u32 + 1));
        sleep(due.saturating_sub(begin.elapsed())).await;
    }
    Ok(())
}

fn is_timeout(error: &anyhow::Error) -> bool {
    matches!(ClusterFailure::find(error), Some(ClusterFailure::Timeout(_)))
}

/// Pushes the backlog of the lagging consumers out of the caches and off the local disks, and lets
/// them consume it. Nothing else reads old messages meanwhile, so all reads from tiered storage are
/// theirs.
async fn catch_up(servers: &mut Servers, traffic: &Traffic) -> anyhow::Result<()> {
    servers.let_survivors_lead().await?;
    traffic.send_burst().await;
    sleep(servers::OFFLOAD_TIME).await;
    let before = servers.tier_read_bytes().await;
    let missing = traffic.catch_up(CATCH_UP_TIMEOUT).await?;
    servers.count_tier_reads(&before).await;
    if missing > 0 {
        servers.note(format!("{missing} deliveries took more than {CATCH_UP_TIMEOUT:?}"));
    }
    servers.fill_caches().await;
    Ok(())
}

/// Samples the servers' resource usage and prints the progress. Returns only if a client exits.
async fn monitor(traffic: &Traffic, sampler: &Sampler, samples: &mut Vec<Sample>) -> anyhow::Error {
    let begin = Instant::now();
    let mut ticks = interval(SAMPLE_INTERVAL);
    let mut next_progress = PROGRESS_INTERVAL;
    loop {
        ticks.tick().await;
        if let Err(error) = traffic.collect_deliveries() {
            return error;
        }
        let latest = sampler.sample(begin.elapsed());
        if begin.elapsed() >= next_progress {
            next_progress += PROGRESS_INTERVAL;
            let minute = begin.elapsed().as_secs() / 60;
            let memory = usage::progress(&latest);
            say(&format!("minute {minute}: {}; {memory}", traffic.progress()));
        }
        samples.extend(latest);
    }
}

/// Returns the version and checksum of the binary under test.
fn describe_binary() -> anyhow::Result<String> {
    let checksum = Command::new("sha256sum").arg(paths::binary()?).output()?.stdout;
    let checksum: String = String::from_utf8_lossy(&checksum).chars().take(16).collect();
    Ok(format!("{} (SHA-256 `{checksum}…`)", binary_version()?))
}

fn findings_table(findings: &[Finding]) -> anyhow::Result<String> {
    let mut text = "| check | result | details |\n|---|---|---|\n".to_owned();
    for Finding { checker, verdict, note, .. } in findings {
        writeln!(text, "| {checker} | {} | {note} |", format!("{verdict:?}").to_lowercase())?;
    }
    for finding in findings.iter().filter(|finding| finding.violation_count > 0) {
        writeln!(text, "\nViolations of `{}` ({}):\n", finding.checker, finding.violation_count)?;
        for violation in finding.violations.iter().take(10) {
            writeln!(text, "- {}", violation.text)?;
        }
    }
    Ok(text)
}
