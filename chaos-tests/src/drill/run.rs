//! Runs one drill (chaos test): starts the cluster and the workloads, injects the faults, heals the
//! cluster, lets the consumers drain the backlog, reads every replica, and checks the history.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use raftmq_client::Admin;
use raftmq_history::Action;
use raftmq_history::check::{self, Finding, Verdict};
use raftmq_history::report::Run;
use raftmq_proto::v2::MessageType;
use raftmq_test_cluster::cluster::Cluster;
use raftmq_test_cluster::{ClusterFailure, eventually, paths};
use raftmq_workload::Recorder;
use raftmq_workload::{Behavior, Context, Failures, Workload};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use tokio_util::task::TaskTracker;

use super::Drill;
use crate::fault::{FIRST_BROKER_GROUP, Options, Testbed};
use crate::load;

/// The duration of the load before the first fault, which establishes a baseline.
const WARM_UP: Duration = Duration::from_secs(4);
/// The timeout for client processes to get ready. Covers the slowest runtime on a busy machine.
const CLIENT_START_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for in-flight sends to complete. Longer than any client's request timeout.
const PENDING_SENDS_TIMEOUT: Duration = Duration::from_secs(75);
/// The timeout for consuming the backlog. A message whose response was lost in a leader crash stays
/// reserved for its push consumer for two minutes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout for workload tasks to stop. Longer than any of their requests.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(40);

/// Runs `drill`, writes its report, and returns the result.
///
/// # Errors
/// Fails only if the harness itself fails. Violations by the cluster are returned as findings.
pub async fn run(drill: &Drill, options: &Options) -> anyhow::Result<Run> {
    std::fs::create_dir_all(&options.directory)?;
    let recorder = Recorder::create(&options.directory.join("history.jsonl"))?;

    let mut testbed = Testbed::start(
        drill.size,
        drill.other_groups,
        drill.needs,
        drill.broker_options,
        options,
        recorder.clone(),
    )
    .await?;
    let failures = Failures::default();
    let runner = Runner { drill, recorder: &recorder, options, failures: &failures };
    let outcome = runner.run(&mut testbed).await;
    if let Err(error) = &outcome {
        // Mark the point at which the run was aborted. The history up to it is still checked.
        recorder.mark("given_up");
        let logs = options.directory.display();
        eprintln!("{}: {error:#}\n  the servers' logs are in {logs}", drill.name);
    } else {
        recorder.mark("end");
    }
    drop(testbed);

    let events = recorder.events()?;
    let expect = drill.expectations();
    let mut findings = check::all(&events, &expect);
    if let Err(error) = outcome {
        findings.push(abort_finding(&error));
    }
    if !failures.all().is_empty() {
        let note = "a client failed";
        findings.push(Finding::new("clients", Verdict::Fail, failures.all(), note));
    }
    let run = Run::new(
        drill.name,
        options.seed,
        binary_version()?,
        command_line(drill, options),
        &events,
        findings,
    );
    raftmq_workload::write_report(&options.directory, &run, &events)?;
    Ok(run)
}

/// Returns the command line that repeats the run.
fn command_line(drill: &Drill, options: &Options) -> String {
    let variables = options.environment.iter().map(|(name, value)| format!("{name}={value} "));
    let variables: String = variables.collect();
    let benchmark = if drill.benchmark { " --benchmark" } else { "" };
    format!("{variables}chaos drill {} --seed {}{benchmark}", drill.name, options.seed)
}

struct Runner<'a> {
    drill: &'a Drill,
    recorder: &'a Recorder,
    options: &'a Options,
    failures: &'a Failures,
}

impl Runner<'_> {
    async fn run(&self, testbed: &mut Testbed) -> anyhow::Result<()> {
        let workloads = self.drill.all_workloads();
        let topics: Vec<String> = workloads.iter().flat_map(|workload| workload.topics()).collect();
        let groups: Vec<String> = workloads.iter().flat_map(|workload| workload.groups()).collect();
        self.create_resources(testbed, &workloads).await?;

        self.recorder.mark("warm_up");
        let context = self.context(testbed);
        let groups_of_nodes = testbed.cluster.broker_groups();
        let nodes = groups_of_nodes
            .flat_map(|group| group.names().into_iter().zip(group.peer_addresses()))
            .collect();
        let mut tasks: Vec<JoinSet<()>> =
            workloads.iter().map(|workload| workload.start(&context)).collect();
        tasks.push(load::observe(&context, nodes));
        let all_ready = wait_for_tasks(&context.starting, CLIENT_START_TIMEOUT).await;
        tokio::time::sleep(WARM_UP).await;

        let injected = if all_ready {
            self.inject_faults(testbed).await
        } else {
            Err(anyhow::anyhow!("timed out waiting for a client to start"))
        };
        let healed = match injected {
            Ok(()) => self.heal(testbed).await,
            Err(error) => Err(error),
        };
        tokio::time::sleep(self.drill.load_after_heal).await;
        self.recorder.mark("stop");
        context.stop.cancel();
        wait_for_tasks(
            &context.sending,
            PENDING_SENDS_TIMEOUT + raftmq_workload::RESOLUTION_TIMEOUT,
        )
        .await;
        let drained = match healed {
            Ok(()) => self.drain(testbed, &groups).await,
            Err(error) => Err(error),
        };
        context.end.cancel();
        for mut tasks in tasks {
            let joined = async { while tasks.join_next().await.is_some() {} };
            if tokio::time::timeout(SHUTDOWN_TIMEOUT, joined).await.is_err() {
                tasks.shutdown().await;
            }
        }
        drained?;
        for broker_group in testbed.cluster.broker_groups() {
            self.read_replicas(broker_group, &topics, &groups).await?;
        }
        for topic in workloads.iter().flat_map(|workload| workload.topic_requests()) {
            if topic.settings().message_types().any(|kind| kind == MessageType::Transaction) {
                raftmq_workload::record_undecided(&context, &topic.name).await?;
            }
        }
        Ok(())
    }

    /// Records the broker group of each node, and returns the context of the workloads.
    fn context(&self, testbed: &Testbed) -> Context {
        let cluster = &testbed.cluster;
        let names = std::iter::once(FIRST_BROKER_GROUP)
            .chain(self.drill.other_groups.iter().map(|(name, _)| *name));
        let mut broker_groups = BTreeMap::new();
        for (name, nodes) in names.zip(cluster.broker_groups()) {
            broker_groups.insert(name.to_owned(), nodes.client_addresses());
            for node in nodes.names() {
                self.recorder
                    .observe(Action::Replica { broker_group: name.to_owned() }, Some(node));
            }
        }
        let admin = Admin::new(cluster.admin_addresses());
        Context {
            endpoints: cluster.endpoints(),
            admin_addresses: cluster.admin_addresses(),
            brokers: cluster.client_addresses(),
            broker_groups,
            behavior: Behavior::Adversarial,
            surge: testbed.surge.clone(),
            sends_may_fail: self.drill.expectations().sends_may_fail,
            failures: self.failures.clone(),
            directory: self.options.directory.clone(),
            ..Context::new(self.recorder.clone(), admin, self.options.seed)
        }
    }

    /// Records the final status and the messages of each node of a broker group.
    async fn read_replicas(
        &self,
        nodes: &Cluster,
        topics: &[String],
        groups: &[String],
    ) -> anyhow::Result<()> {
        let names = nodes.names();
        nodes.wait_for_convergence().await?;
        let peers = nodes.peer_addresses();
        let admins = nodes.admin_addresses();
        // State hashes can be compared only at equal applied indexes. Sample twice, because the
        // leader may append an entry of its own between the responses of two nodes.
        for _ in 0..2 {
            for (name, peer) in names.iter().zip(&peers) {
                self.recorder.observe(load::status(peer).await?, Some(name.clone()));
            }
        }
        let replicas: Vec<_> = names.into_iter().zip(admins).collect();
        load::record_stored_messages(
            self.recorder,
            &replicas,
            topics,
            groups,
            self.drill.retention(),
        )
        .await
    }

    /// Creates the topics and consumer groups, and records the groups' settings in the history.
    async fn create_resources(
        &self,
        testbed: &Testbed,
        workloads: &[Box<dyn Workload>],
    ) -> anyhow::Result<()> {
        let mut topics: Vec<_> =
            workloads.iter().flat_map(|workload| workload.topic_requests()).collect();
        for topic in topics.iter_mut().filter(|topic| topic.broker_groups.is_empty()) {
            topic.broker_groups.push(FIRST_BROKER_GROUP.to_owned());
        }
        let groups: Vec<_> =
            workloads.iter().flat_map(|workload| workload.group_requests()).collect();
        for group in testbed.cluster.create_with(&topics, &groups).await? {
            let max_attempts = group.settings().max_attempts();
            let fifo = group.settings().fifo();
            self.recorder.observe(Action::Group { group: group.name, max_attempts, fifo }, None);
        }
        Ok(())
    }

    async fn inject_faults(&self, testbed: &mut Testbed) -> anyhow::Result<()> {
        self.recorder.mark("faults");
        let mut random = ChaCha8Rng::seed_from_u64(self.options.seed);
        for step in (self.drill.plan)(&mut random) {
            testbed.inject(&step).await?;
            tokio::time::sleep(step.cooldown).await;
        }
        Ok(())
    }

    /// Clears all faults, restarts stopped servers, and waits until every broker has caught up.
    async fn heal(&self, testbed: &mut Testbed) -> anyhow::Result<()> {
        self.recorder.mark("healed");
        testbed.heal().await?;
        for index in 0..testbed.cluster.broker_group_count() {
            let nodes = testbed.cluster.broker_group_mut(index);
            nodes.wait_for_all_caught_up().await?;
            nodes.ensure_alive()?;
        }
        Ok(())
    }

    async fn drain(&self, testbed: &Testbed, groups: &[String]) -> anyhow::Result<()> {
        self.recorder.mark("drain");
        eventually("consumers to drain the backlog", DRAIN_TIMEOUT, async || {
            for group in groups {
                let backlog = testbed.cluster.unconsumed(group).await?;
                ensure!(backlog == 0, "group {group} has {backlog} unacknowledged messages");
            }
            Ok(())
        })
        .await?;
        self.recorder.mark("drained");
        Ok(())
    }
}

/// Waits until all tracked tasks and tokens are gone. Returns `false` on timeout.
async fn wait_for_tasks(tracker: &TaskTracker, timeout: Duration) -> bool {
    tracker.close();
    tokio::time::timeout(timeout, tracker.wait()).await.is_ok()
}

/// Converts the error that aborted a run into a finding. A safety or liveness violation fails the
/// run. A harness error proves nothing about the cluster, so its verdict is unknown.
pub(crate) fn abort_finding(error: &anyhow::Error) -> Finding {
    let (checker, verdict, note) = match ClusterFailure::find(error) {
        Some(ClusterFailure::Assertion(_)) => {
            ("assertion", Verdict::Fail, "the cluster violated an assertion")
        }
        Some(ClusterFailure::Timeout(_)) => {
            ("liveness", Verdict::Fail, "the cluster failed to make progress")
        }
        None => ("harness", Verdict::Unknown, "the harness failed to run the drill"),
    };
    Finding::new(checker, verdict, vec![format!("{error:#}")], note)
}

/// Builds the client drivers (wrappers of the official clients) that a drill's workloads need. This
/// can take minutes, so call it before `run`.
///
/// # Errors
/// Fails if a driver cannot be built on this machine, in which case the drill has no verdict.
pub fn prepare(drill: &Drill) -> anyhow::Result<()> {
    drill.all_workloads().iter().try_for_each(|workload| workload.prepare())
}

/// Returns the output of `raftmq --version`.
pub(crate) fn binary_version() -> anyhow::Result<String> {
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
