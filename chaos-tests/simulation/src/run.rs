//! Runs one seed: starts the cluster, injects faults, heals them, and verifies the final state.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use raftmq_env::{Process, draw, time, trace};
use raftmq_history::{Action, Phase};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::cluster::{Cluster, Stage};
use crate::faults::{schedule, zones};
use crate::group::nodes::BrokerGroup;
use crate::group::votes;
use crate::load::consumer::{self, Consumer};
use crate::load::topics::{self, BACKLOG, GROUP, MAIN, SPREAD};
use crate::load::transactions::Transactions;
use crate::load::{absent, latency, producer, pulls, send_backs};
use crate::operator::recovery::Operator;
use crate::operator::{audit, catalog, definitions, moves};
use crate::plan::{Feature, Plan};
use crate::verdict;

/// The time for a new group to start serving.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time within which a healthy quorum must elect a leader.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(25);

/// The result and statistics of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The first invariant violation, if any.
    pub violation: Option<String>,
    /// Whether the run was killed at its wall-clock timeout, which `violation` then describes.
    pub timed_out: bool,
    /// The hash of all trace events.
    pub trace_hash: String,
    /// The number of trace events.
    pub events: u64,
    /// The virtual time that elapsed.
    pub simulated_ms: u64,
    /// The number of nodes in all broker groups.
    pub node_count: u64,
    /// The number of injected faults.
    pub faults: u64,
    /// The number of times that each fault and each action of the operator occurred.
    pub coverage: BTreeMap<String, u64>,
    /// The median latency of each kind of request. Only the plan `latency` reports this.
    pub medians_us: BTreeMap<String, u64>,
    /// The number of client requests.
    pub calls: u64,
    /// The number of client requests with an unknown outcome.
    pub unknown: u64,
    /// The number of messages whose send was acknowledged.
    pub acknowledged: u64,
    /// The number of consumed messages.
    pub consumed: u64,
    /// The number of committed entries.
    pub entries: u64,
    /// The number of terms that had a leader.
    pub leaders: u64,
    /// The number of node restarts.
    pub restarts: u64,
    /// The number of installed snapshots.
    pub snapshots_installed: u64,
    /// The number of modifying disk operations.
    pub disk_changes: u64,
}

/// Runs `seed`. The simulation uses process-wide state, so each run needs its own process.
///
/// # Errors
/// Fails if the process was not started by `sim run`, or the trace file or the
/// runtime cannot be created. An invariant violation is not an error; it is part of the report.
pub fn run(seed: u64, plan: Plan, trace_file: Option<&Path>) -> anyhow::Result<Report> {
    anyhow::ensure!(
        std::env::var("RAFTMQ_SIM_SEED").is_ok_and(|text| text == seed.to_string()),
        "system entropy is not deterministic in this process; use: sim run --seeds {seed}"
    );
    draw().seed(seed);
    votes::install_subscriber();
    if let Some(path) = trace_file {
        let file = std::fs::File::create(path);
        trace::to_file(file.with_context(|| format!("failed to create {}", path.display()))?);
    }
    std::panic::set_hook(Box::new(|panic| {
        let process = Process::try_current();
        // Ignore panics in a killed simulated process: a real one would no longer be running.
        if process.as_ref().is_none_or(|process| !process.is_dead()) {
            trace::violation(format_args!("{process:?} panicked: {panic}"));
        }
    }));
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let report = runtime.block_on(simulate(seed, plan));
    // Leak the runtime, because dropping it would run the destructors of the tasks of killed
    // simulated processes.
    std::mem::forget(runtime);
    Ok(report)
}

async fn simulate(seed: u64, plan: Plan) -> Report {
    time::elapsed();
    trace::record(format_args!("{plan:?}"));
    let cluster = Cluster::new(plan);
    cluster.record_coverage(&format!("runs with {} broker groups", cluster.groups.len()));
    for group in &cluster.groups {
        tokio::spawn(watch_for_missing_leader(group.clone()));
    }
    let mut medians_us = BTreeMap::new();
    tokio::select! {
        biased;
        () = wait_for_violation(&cluster) => (),
        () = Box::pin(run_scenario(&cluster, &mut medians_us)) => (),
    }
    let (hash, events) = trace::finish();
    let history = cluster.history.lock();
    let coverage = cluster.coverage.lock().clone();
    let in_phase = |phase| history.events.0.iter().filter(move |event| event.phase == phase);
    let sum =
        |count: fn(&BrokerGroup) -> u64| cluster.groups.iter().map(|group| count(group)).sum();
    Report {
        seed,
        violation: trace::first_violation(),
        timed_out: false,
        trace_hash: format!("{hash:016x}"),
        events,
        simulated_ms: (time::elapsed() - time::skipped()).as_millis() as u64,
        node_count: sum(|group| group.size),
        faults: coverage
            .iter()
            .filter(|(kind, _)| kind.starts_with("fault"))
            .map(|(_, count)| count)
            .sum(),
        coverage,
        medians_us,
        calls: in_phase(Phase::Invoke).count() as u64,
        unknown: in_phase(Phase::Unknown).count() as u64,
        acknowledged: history.messages.values().filter(|sent| sent.is_acknowledged).count() as u64,
        consumed: in_phase(Phase::Ok)
            .filter(|event| matches!(event.action, Action::Ack { .. }))
            .count() as u64,
        entries: sum(|group| group.checks.committed_count() as u64),
        leaders: sum(|group| group.checks.leader_count() as u64),
        restarts: sum(|group| {
            group
                .ids()
                .filter_map(|id| group.process(id))
                .map(|process| process.incarnation())
                .sum()
        }),
        snapshots_installed: sum(|group| group.checks.installed()),
        disk_changes: sum(|group| group.ids().map(|id| group.disk(id).changes()).sum()),
    }
}

async fn run_scenario(cluster: &Arc<Cluster>, medians_us: &mut BTreeMap<String, u64>) {
    let plan = &cluster.plan;
    if tokio::time::timeout(BOOTSTRAP_TIMEOUT, bootstrap(cluster)).await.is_err() {
        return trace::violation(format_args!("the new cluster did not start serving"));
    }
    if plan.has(Feature::Latency) {
        *medians_us = latency::check(cluster).await;
        medians_us.extend(pulls::check(cluster).await);
    }
    let transactions = if plan.has(Feature::Transactions) {
        Some(Transactions::start(cluster).await)
    } else {
        None
    };
    let send_backs =
        if plan.has(Feature::SendBacks) { Some(send_backs::start(cluster).await) } else { None };
    if plan.has(Feature::AbsentConsumers) {
        absent::start(cluster).await;
    }
    if plan.has(Feature::Audit) {
        audit::start(cluster).await;
    }
    let producers = start_clients(cluster);
    let operators: Vec<_> = cluster
        .groups
        .iter()
        .map(|group| Operator::start(group.clone(), cluster.clone()))
        .collect();
    if plan.has(Feature::Zones) {
        for group in cluster.groups.iter().filter(|group| group.size > 1) {
            zones::check_return(group).await;
        }
    }
    schedule::run(cluster, &operators).await;
    if plan.has(Feature::Moves) {
        moves::ensure_completed_move(cluster).await;
    }

    *cluster.stage.lock() = Stage::Healed;
    if plan.has(Feature::SmallDisks) {
        tokio::spawn(Consumer::new(cluster, BACKLOG, GROUP, plan.fifo, false).run());
    }
    join_all(operators.iter().map(Operator::check_group_works)).await;
    if plan.has(Feature::AbsentConsumers) {
        tokio::spawn(absent::consume(cluster.clone()));
    }

    *cluster.stage.lock() = Stage::Draining;
    if let Some(transactions) = transactions
        && let Err(error) = Box::pin(transactions.finish()).await
    {
        return trace::violation(format_args!("{error:#}"));
    }
    join_all(producers).await;
    if plan.has(Feature::PushConsumers) {
        consumer::check_prefetch_window(cluster).await;
    }
    catalog::wait_for_convergence(cluster).await;
    definitions::read_all(cluster);
    verdict::check(cluster).await;
    if plan.has(Feature::AbsentConsumers) {
        absent::check_dead_letters(cluster).await;
    }
    if plan.has(Feature::Audit) {
        audit::check(cluster).await;
    }
    if let Some(task) = send_backs {
        send_backs::check(cluster, task.await.expect("a panic ends the run")).await;
    }
    if plan.has_several_groups() {
        definitions::check_routes_follow_changes(cluster).await;
    }
}

/// Starts the cluster. Each of several broker groups creates a topic as soon as it can.
async fn bootstrap(cluster: &Cluster) {
    cluster
        .start(async |group| {
            definitions::create_topic(cluster, group, &format!("first-{}", group.index)).await;
        })
        .await;
    catalog::wait_for_convergence(cluster).await;
    topics::create_all(cluster).await;
    if cluster.plan.has(Feature::CatalogChanges) {
        // The cluster needs one super user that is never deleted.
        definitions::create_user(cluster.any_group(), "root").await;
    }
    catalog::wait_for_convergence(cluster).await;
}

/// Starts the producers and the consumers, and returns the tasks of the producers.
fn start_clients(cluster: &Arc<Cluster>) -> Vec<JoinHandle<()>> {
    let plan = &cluster.plan;
    let mut producers: Vec<_> =
        (0..plan.producers).map(|_| tokio::spawn(producer::produce(cluster.clone()))).collect();
    for number in 0..plan.consumers {
        let is_push = number == 0 && plan.has(Feature::PushConsumers);
        tokio::spawn(Consumer::new(cluster, MAIN, GROUP, plan.fifo, is_push).run());
    }
    for via in 0..cluster.groups.len() {
        tokio::spawn(producer::serve_transaction_checks(cluster.clone(), MAIN, via));
        if plan.has(Feature::SpreadTopics) {
            tokio::spawn(Consumer::new(cluster, SPREAD, GROUP, plan.fifo, false).run());
            tokio::spawn(producer::serve_transaction_checks(cluster.clone(), SPREAD, via));
        }
        if plan.has(Feature::CatalogChanges) {
            producers
                .push(tokio::spawn(producer::produce_to_temporary_topics(cluster.clone(), via)));
        }
        if plan.has_several_groups() {
            producers.push(tokio::spawn(producer::keep_log_growing(cluster.clone(), via)));
        }
    }
    producers
}

async fn wait_for_violation(cluster: &Cluster) {
    while trace::first_violation().is_none() {
        if let Some(text) = catalog::false_alarm(cluster) {
            trace::violation(format_args!("{text}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reports a violation and returns if a healthy quorum has had no leader for too long.
async fn watch_for_missing_leader(group: Arc<BrokerGroup>) {
    let mut leaderless_since = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        group.refresh_voters();
        if group.leader().is_some() || !group.is_healthy() {
            leaderless_since = Instant::now();
        } else if leaderless_since.elapsed() > LEADERLESS_TIMEOUT {
            trace::violation(format_args!(
                "no leader was elected for {} s although a quorum is healthy",
                LEADERLESS_TIMEOUT.as_secs()
            ));
            return;
        }
    }
}
