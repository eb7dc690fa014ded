//! Runs one drill: starts the cluster and the workloads, injects the faults, heals the cluster,
//! drains the consumers, reads every replica, and checks the history.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use raftmq_proto::v2::MessageType;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Drill;
use crate::check::{self, Finding, Verdict, Violation};
use crate::fault::Field;
use crate::history::{Action, Recorder};
use crate::load::{self, Context, Failures, Workload};
use crate::report::{FaultWindow, Run};
use crate::{Unmet, paths, until};

/// The duration of the load before the first fault, which establishes a baseline.
const WARM_UP: Duration = Duration::from_secs(4);
/// The timeout for client processes to get ready. Covers the slowest runtime on a busy machine.
const START_LIMIT: Duration = Duration::from_secs(120);
/// The timeout for in-flight sends to complete. Longer than any client's request timeout.
const SENDING_LIMIT: Duration = Duration::from_secs(75);
/// The timeout for consuming the backlog. Longer than two invisible durations plus one long poll.
const DRAIN_LIMIT: Duration = Duration::from_secs(120);
/// The timeout for workload tasks to stop. Longer than any of their requests.
const END_LIMIT: Duration = Duration::from_secs(40);

/// The options for one run of a drill.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed of the random generators.
    pub seed: u64,
    /// The directory for the run's files, which must not exist yet.
    pub directory: PathBuf,
    /// Extra environment variables for each broker.
    pub environment: Vec<(String, String)>,
}

/// Runs `drill`, writes its report, and returns the result.
///
/// # Errors
/// Fails only if the harness itself fails. Violations by the cluster are returned as findings.
pub async fn run(drill: &Drill, options: &Options) -> anyhow::Result<Run> {
    std::fs::create_dir_all(&options.directory)?;
    let recorder = Recorder::create(&options.directory.join("history.jsonl"))?;
    let began = Instant::now();
    let mut field = Field::start(drill, options, recorder.clone()).await?;
    let failures = Failures::default();
    let stages = Stages { drill, recorder: &recorder, options, failures: &failures };
    let outcome = stages.run(&mut field).await;
    if let Err(error) = &outcome {
        // The history shows what went wrong in the cluster. This marks where the run was aborted.
        recorder.mark("given_up");
        let logs = options.directory.display();
        eprintln!("{}: {error:#}\n  the servers' logs are in {logs}", drill.name);
    }
    recorder.mark("end");
    drop(field);

    let events = recorder.events()?;
    let expect = drill.expectations();
    let mut findings = check::all(&events, &expect);
    if let Err(error) = outcome {
        findings.push(given_up(&error));
    }
    if !failures.all().is_empty() {
        let note = "an official client failed";
        findings.push(finding("clients", Verdict::Fail, failures.all(), note));
    }
    let verdict = Verdict::worst(findings.iter().map(|finding| finding.verdict));
    let run = Run {
        drill: drill.name.to_owned(),
        seed: options.seed,
        subject: subject()?,
        duration_ms: began.elapsed().as_millis() as u64,
        verdict,
        faults: FaultWindow::all(&events),
        findings,
        command: command_line(drill, options),
    };
    crate::report::write(&options.directory, &run, &events)?;
    Ok(run)
}

/// Returns the command line that repeats the run.
fn command_line(drill: &Drill, options: &Options) -> String {
    let variables = options.environment.iter().map(|(name, value)| format!("{name}={value} "));
    let variables: String = variables.collect();
    let benchmark = if drill.benchmark { " --benchmark" } else { "" };
    format!("{variables}chaos drill {} --seed {}{benchmark}", drill.name, options.seed)
}

struct Stages<'a> {
    drill: &'a Drill,
    recorder: &'a Recorder,
    options: &'a Options,
    failures: &'a Failures,
}

impl Stages<'_> {
    async fn run(&self, field: &mut Field) -> anyhow::Result<()> {
        let workloads = self.drill.all_workloads();
        let topics: Vec<String> = workloads.iter().flat_map(|it| it.topics()).collect();
        let groups: Vec<String> = workloads.iter().flat_map(|it| it.groups()).collect();
        self.make(field, &workloads).await?;

        self.recorder.mark("warm_up");
        let context = Context {
            recorder: self.recorder.clone(),
            endpoints: field.cluster.endpoints(),
            admin: field.cluster.admin_addresses(),
            brokers: field.cluster.client_addresses(),
            seed: self.options.seed,
            surge: field.surge.clone(),
            stop: CancellationToken::new(),
            end: CancellationToken::new(),
            starting: TaskTracker::new(),
            sending: TaskTracker::new(),
            sends_may_fail: self.drill.expectations().sends_may_fail,
            failures: self.failures.clone(),
            directory: self.options.directory.clone(),
        };
        let names = field.cluster.names();
        let nodes = names.iter().cloned().zip(field.cluster.peer_addresses()).collect();
        let mut tasks: Vec<JoinSet<()>> =
            workloads.iter().map(|workload| workload.start(&context)).collect();
        tasks.push(load::observe(&context, nodes));
        let all_ready = none_left(&context.starting, START_LIMIT).await;
        tokio::time::sleep(WARM_UP).await;

        let broken = match all_ready {
            true => self.break_it(field).await,
            false => Err(anyhow::anyhow!("timed out waiting for a client to start")),
        };
        let healed = match broken {
            Ok(()) => self.heal(field).await,
            Err(error) => Err(error),
        };
        tokio::time::sleep(self.drill.load_after).await;
        self.recorder.mark("stop");
        context.stop.cancel();
        none_left(&context.sending, SENDING_LIMIT).await;
        let drained = match healed {
            Ok(()) => self.drain(field, &groups).await,
            Err(error) => Err(error),
        };
        context.end.cancel();
        for mut tasks in tasks {
            let ended = async { while tasks.join_next().await.is_some() {} };
            if tokio::time::timeout(END_LIMIT, ended).await.is_err() {
                tasks.shutdown().await;
            }
        }
        drained?;
        field.cluster.agree().await?;
        let (peers, admins) = (field.cluster.peer_addresses(), field.cluster.admin_addresses());
        // Sample twice, because the leader may append an internal entry between two responses.
        for _ in 0..2 {
            for (name, peer) in names.iter().zip(&peers) {
                self.recorder.observe(load::status(peer).await?, Some(name.clone()));
            }
        }
        for (name, admin) in names.iter().zip(&admins) {
            load::read_everything(self.recorder, name, admin, &topics, &groups).await?;
        }
        for topic in workloads.iter().flat_map(|it| it.make_topics()) {
            if topic.message_types().any(|kind| kind == MessageType::Transaction) {
                load::undecided(self.recorder, &admins[0], &topic.name).await?;
            }
        }
        Ok(())
    }

    /// Creates the topics and consumer groups, and records the groups' settings in the history.
    async fn make(&self, field: &Field, workloads: &[Box<dyn Workload>]) -> anyhow::Result<()> {
        let topics: Vec<_> = workloads.iter().flat_map(|it| it.make_topics()).collect();
        let groups: Vec<_> = workloads.iter().flat_map(|it| it.make_groups()).collect();
        for group in field.cluster.create_as(&topics, &groups).await? {
            let (max_attempts, fifo) = (group.max_attempts, group.fifo);
            self.recorder.observe(Action::Group { group: group.name, max_attempts, fifo }, None);
        }
        Ok(())
    }

    async fn break_it(&self, field: &mut Field) -> anyhow::Result<()> {
        self.recorder.mark("faults");
        let mut random = ChaCha8Rng::seed_from_u64(self.options.seed);
        for step in (self.drill.plan)(&mut random) {
            field.make(&step).await?;
            tokio::time::sleep(step.rest).await;
        }
        Ok(())
    }

    /// Clears all faults, restarts stopped servers, and waits until every broker has caught up.
    async fn heal(&self, field: &mut Field) -> anyhow::Result<()> {
        self.recorder.mark("healed");
        field.heal().await?;
        field.cluster.all_caught_up().await?;
        field.cluster.ensure_alive()
    }

    async fn drain(&self, field: &Field, groups: &[String]) -> anyhow::Result<()> {
        self.recorder.mark("drain");
        until("consumers to drain the backlog", DRAIN_LIMIT, async || {
            for group in groups {
                let left = field.cluster.unconsumed(group).await?;
                ensure!(left == 0, "group {group} has {left} unacknowledged messages");
            }
            Ok(())
        })
        .await?;
        self.recorder.mark("drained");
        Ok(())
    }
}

/// Waits until all tracked tasks and tokens are gone. Returns `false` on timeout.
async fn none_left(tracker: &TaskTracker, limit: Duration) -> bool {
    tracker.close();
    tokio::time::timeout(limit, tracker.wait()).await.is_ok()
}

/// Converts the error that aborted a run into a finding. A safety or liveness violation fails the
/// run. A harness error proves nothing about the cluster, so its verdict is unknown.
fn given_up(error: &anyhow::Error) -> Finding {
    let (checker, verdict, note) = match Unmet::find(error) {
        Some(Unmet::Wrong(_)) => ("assertion", Verdict::Fail, "the cluster violated an assertion"),
        Some(Unmet::Late(_)) => ("liveness", Verdict::Fail, "the cluster failed to make progress"),
        None => ("harness", Verdict::Unknown, "the harness failed to run the drill"),
    };
    finding(checker, verdict, vec![format!("{error:#}")], note)
}

/// Builds a finding for violations that no checker can detect in the history.
fn finding(checker: &str, verdict: Verdict, texts: Vec<String>, note: &str) -> Finding {
    let violation = |text| Violation { text, events: Vec::new() };
    Finding {
        checker: checker.to_owned(),
        verdict,
        violation_count: texts.len() as u64,
        violations: texts.into_iter().map(violation).collect(),
        note: note.to_owned(),
    }
}

/// Builds the client drivers that a drill's workloads need. This can take minutes, so call it
/// before the run's clock starts.
///
/// # Errors
/// Fails if a driver cannot be built on this machine, in which case the drill has no verdict.
pub fn prepare(drill: &Drill) -> anyhow::Result<()> {
    drill.all_workloads().iter().try_for_each(|workload| workload.prepare())
}

/// Returns the output of `raftmq --version`.
pub(crate) fn subject() -> anyhow::Result<String> {
    let version = Command::new(paths::binary()?).arg("--version").output()?;
    Ok(String::from_utf8_lossy(&version.stdout).trim().to_owned())
}

/// Returns an unused path in `runs` for the directory of a new run.
pub fn directory(runs: &Path, drill: &str, seed: u64) -> PathBuf {
    let mut number = 0;
    loop {
        let suffix = if number == 0 { String::new() } else { format!("-{number}") };
        let directory = runs.join(format!("{drill}-{seed}{suffix}"));
        if !directory.exists() {
            return directory;
        }
        number += 1;
    }
}
