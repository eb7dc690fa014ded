//! Runs one seed: starts the group, injects faults, heals them, and verifies the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::heal_links;
use crate::votes;
use anyhow::Context;
use parking_lot::Mutex;
use raftmq_broker::simulation::StoredMessage;
use raftmq_env::{Process, draw, time, trace};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::checks::History;
use crate::cluster::Cluster;
use crate::load::Load;
use crate::operator::Operator;
use crate::plan::{Feature, Plan};
use crate::transactions::Transactions;
use crate::{catalog, faults, latency, zones};

/// The time for the group to converge after all faults are healed.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(240);
/// The time for a new group to start serving.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for a node to fetch the data that its disk lost.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for reading all messages of a node.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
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
    /// The number of nodes in the group.
    pub node_count: u64,
    /// The number of injected faults.
    pub faults: u64,
    /// The number of times that each kind of fault took effect. Only the plan `moves` reports this.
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

/// Runs `seed`. `plan` optionally names a predefined plan that targets one failure scenario. The
/// simulation uses process-wide state, so each run needs its own operating system process.
///
/// # Errors
/// Fails if the plan is unknown, the process was not started by `sim run`, or the trace file or the
/// runtime cannot be created. An invariant violation is not an error; it is part of the report.
pub fn run(seed: u64, plan: Option<&str>, trace_file: Option<&Path>) -> anyhow::Result<Report> {
    let has_one_broker_group = plan.is_none_or(|name| !catalog::PLANS.contains(&name));
    let single_group_plan = has_one_broker_group.then(|| Plan::new(seed, plan)).transpose()?;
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
    let report = match single_group_plan {
        Some(plan) => runtime.block_on(simulate(seed, plan)),
        None => runtime.block_on(simulate_broker_groups(seed, plan)),
    };
    // Leak the runtime, because dropping it would run the destructors of the tasks of killed
    // simulated processes.
    std::mem::forget(runtime);
    Ok(report)
}

async fn simulate(seed: u64, plan: Plan) -> Report {
    time::elapsed();
    trace::record(format_args!("{plan:?}"));
    let cluster = Cluster::new(plan);
    let history = Arc::new(Mutex::new(History::default()));
    let load = Load { cluster: cluster.clone(), history: history.clone() };
    let mut scenario =
        Scenario { cluster: cluster.clone(), load, faults: 0, medians_us: BTreeMap::new() };
    tokio::select! {
        biased;
        () = wait_for_violation() => (),
        () = watch_for_missing_leader(&cluster) => (),
        () = scenario.run() => (),
    }
    let (hash, events) = trace::finish();
    let history = history.lock();
    let incarnations =
        |node_id| cluster.process(node_id).map_or(0, |process| process.incarnation());
    Report {
        seed,
        violation: trace::first_violation(),
        timed_out: false,
        trace_hash: format!("{hash:016x}"),
        events,
        simulated_ms: time::elapsed().as_millis() as u64,
        node_count: cluster.plan.node_count,
        faults: scenario.faults,
        coverage: BTreeMap::new(),
        medians_us: scenario.medians_us,
        calls: history.requests,
        unknown: history.unknown,
        acknowledged: history.acknowledged.len() as u64,
        consumed: history.consumed.len() as u64,
        entries: cluster.checks.committed_count() as u64,
        leaders: cluster.checks.leader_count() as u64,
        restarts: cluster.ids().map(incarnations).sum(),
        snapshots_installed: cluster.checks.installed(),
        disk_changes: cluster.ids().map(|node_id| cluster.disk(node_id).changes()).sum(),
    }
}

async fn simulate_broker_groups(seed: u64, plan: Option<&str>) -> Report {
    time::elapsed();
    let world = catalog::World::new(plan);
    tokio::select! {
        biased;
        () = wait_for_violation() => (),
        () = Box::pin(catalog::run(&world)) => (),
    }
    let (hash, events) = trace::finish();
    let counts = world.counts.lock().clone();
    Report {
        seed,
        violation: trace::first_violation(),
        trace_hash: format!("{hash:016x}"),
        events,
        simulated_ms: time::elapsed().as_millis() as u64,
        faults: counts.faults,
        coverage: counts.coverage,
        calls: counts.calls,
        unknown: counts.unknown,
        acknowledged: counts.acknowledged,
        consumed: counts.consumed,
        restarts: counts.restarts,
        ..Report::default()
    }
}

async fn wait_for_violation() {
    while trace::first_violation().is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reports a violation and returns if a healthy quorum has had no leader for too long.
async fn watch_for_missing_leader(cluster: &Cluster) {
    let mut leaderless_since = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        cluster.refresh_voters();
        if cluster.leader().is_some() || !cluster.is_healthy() {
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

struct Scenario {
    cluster: Arc<Cluster>,
    load: Load,
    faults: u64,
    medians_us: BTreeMap<String, u64>,
}

impl Scenario {
    async fn run(&mut self) {
        heal_links(&self.cluster);
        for node_id in self.cluster.ids() {
            tokio::spawn(self.cluster.clone().supervise(node_id));
        }
        if tokio::time::timeout(BOOTSTRAP_TIMEOUT, self.load.prepare()).await.is_err() {
            trace::violation(format_args!("the new group did not start serving"));
            return;
        }
        if self.cluster.plan.has(Feature::Latency) {
            self.medians_us = latency::check(&self.load).await;
        }
        let (stop, stopped) = watch::channel(false);
        let (heal, healed) = watch::channel(false);
        let mut producers = Vec::new();
        for number in 0..self.cluster.plan.producers {
            producers.push(tokio::spawn(self.load.clone().produce(number, stopped.clone())));
        }
        for number in 0..self.cluster.plan.consumers {
            tokio::spawn(self.load.clone().consume(number, healed.clone()));
        }
        tokio::spawn(self.load.clone().serve_transaction_checks());
        let transactions = Transactions::new(self.load.clone(), stopped.clone());
        let transacted_clients = self
            .cluster
            .plan
            .has(Feature::Transactions)
            .then(|| tokio::spawn(transactions.clone().run()));
        let operator = Operator::start(self.cluster.clone(), self.load.history.clone());
        if self.cluster.plan.has(Feature::Zones) {
            zones::check_return(&self.cluster).await;
        }
        self.faults = faults::run_fault_phase(&operator, &self.load).await;
        trace::record(format_args!("all faults are healed"));
        heal.send_replace(true);
        operator.check_group_works().await;
        stop.send_replace(true);
        if let Some(clients) = transacted_clients {
            transactions.finish(clients).await;
        }
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        for producer in producers {
            // A producer that does not stop is abandoned at the deadline.
            let _ = tokio::time::timeout_at(deadline, producer).await;
        }
        self.load.check_prefetch_window().await;
        while let Some(pending) = self.pending_condition() {
            if Instant::now() >= deadline {
                // Inspect the messages first, because a problem with them may be the root cause.
                self.inspect().await;
                trace::violation(format_args!("the group did not converge: {pending}"));
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.inspect().await;
    }

    /// Returns the reason why the group has not converged yet, or `None` if it has.
    fn pending_condition(&self) -> Option<String> {
        if self.cluster.leader().is_none() {
            return Some("there is no leader".to_owned());
        }
        if !self.cluster.has_converged() {
            let summarize = |node_id| {
                let (_, broker) = self.cluster.node(node_id)?;
                let status = broker.raft().status();
                Some((
                    status.role(),
                    status.membership(),
                    status.applied_index,
                    status.last_log_index,
                ))
            };
            let nodes: Vec<_> = self.cluster.ids().map(summarize).collect();
            return Some(format!("the nodes differ: {nodes:?}"));
        }
        if self
            .cluster
            .ids()
            .any(|id| self.cluster.node(id).is_some_and(|node| node.1.has_timers()))
        {
            return Some("timers are still pending".to_owned());
        }
        if !self.cluster.checks.is_sync_flush() {
            return None;
        }
        // A trim does not excuse a missing delivery if the topic keeps its unconsumed messages.
        let keeps_unconsumed = self.cluster.plan.has(Feature::KeptTopics);
        let trimmed = if keeps_unconsumed { 0 } else { self.trimmed_before() };
        let history = self.load.history.lock();
        let is_expected = |id: &&String| {
            !history.consumed.contains(*id)
                && !history.lost.contains(*id)
                && self.cluster.checks.stored_at(id).is_none_or(|index| index >= trimmed)
        };
        if let Some(id) = history.postponed.keys().find(is_expected) {
            return Some(format!("postponed message {id} was not redelivered"));
        }
        let missing: Vec<&String> = history
            .acknowledged
            .keys()
            .filter(|id| !history.unread.contains_key(*id) && !history.maybe_consumed.contains(*id))
            .filter(is_expected)
            .collect();
        let first = missing.first()?;
        Some(format!("{} acknowledged messages are unconsumed, first {first}", missing.len()))
    }

    fn trimmed_before(&self) -> u64 {
        let nodes = self.cluster.ids().filter_map(|node_id| self.cluster.node(node_id));
        nodes.map(|(_, broker)| broker.trimmed_before()).max().unwrap_or(0)
    }

    /// Verifies the logs and messages of all nodes at the end of the run.
    async fn inspect(&self) {
        self.cluster.checks.check_logs_match(self.cluster.ids());
        // Retention keeps deleting messages, so compare the messages of two nodes only if their
        // replicated states had the same hash when they were read.
        let mut contents_by_hash = BTreeMap::new();
        for node_id in self.cluster.ids() {
            let Some((process, broker)) = self.cluster.node(node_id) else { continue };
            let deadline = Instant::now() + REPAIR_TIMEOUT;
            loop {
                let reader = broker.clone();
                let hash = broker.raft().applied().state_hash;
                let contents = process.run(async move { reader.contents() });
                let Ok(contents) = tokio::time::timeout(READ_TIMEOUT, contents).await else {
                    return trace::violation(format_args!(
                        "reading the messages of node {node_id} timed out"
                    ));
                };
                // The node may still be fetching lost data from a peer.
                let is_complete = contents.iter().all(|message| message.body.is_ok());
                if is_complete || Instant::now() >= deadline {
                    self.check_node(node_id, &contents);
                    if hash == broker.raft().applied().state_hash {
                        let (first, expected) =
                            contents_by_hash.entry(hash).or_insert((node_id, contents.clone()));
                        if *expected != contents {
                            trace::violation(format_args!(
                                "nodes {first} and {node_id} have equal state hashes but different \
                                 messages"
                            ));
                        }
                    }
                    break;
                }
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
        }
    }

    /// Checks that a node's messages are intact and unique. With synchronous flushing, also checks
    /// that it holds every acknowledged message, unless retention deleted it, a newer message with
    /// the same key replaced it, or an operator declared it lost.
    fn check_node(&self, node_id: u64, contents: &[StoredMessage]) {
        let checks = &self.cluster.checks;
        let trimmed = checks.trimmed_before();
        let history = self.load.history.lock();
        check_contents(node_id, contents, &history);
        let held: BTreeMap<&str, i64> =
            contents.iter().map(|m| (m.message_id.as_str(), m.offset.get() as i64)).collect();
        // For each key of the compacted topic, find the log index of its newest message that is
        // present or declared lost.
        let mut newest = BTreeMap::new();
        for (id, key) in &history.unread {
            if key.is_some() && (held.contains_key(id.as_str()) || history.lost.contains(id)) {
                let index: &mut Option<u64> = newest.entry(key).or_default();
                *index = checks.stored_at(id).max(*index);
            }
        }
        let keeps_unconsumed = self.cluster.plan.has(Feature::KeptTopics);
        for (id, offset) in history.acknowledged.iter().filter(|_| checks.is_sync_flush()) {
            let stored = checks.stored_at(id);
            let may_be_consumed =
                history.consumed.contains(id) || history.maybe_consumed.contains(id);
            let is_gone = match history.unread.get(id) {
                Some(key @ Some(_)) => newest.get(key).is_some_and(|newest| *newest >= stored),
                _ if history.archived.contains(id) => false,
                None if keeps_unconsumed && !may_be_consumed => false,
                _ => stored.is_some_and(|index| index < trimmed),
            };
            let is_present =
                held.get(id.as_str()).is_some_and(|actual| *offset < 0 || actual == offset);
            if !is_gone && !is_present && !history.lost.contains(id) {
                trace::violation(format_args!(
                    "message {id} was acknowledged at offset {offset}; node {node_id} lacks it"
                ));
            }
        }
    }
}

fn check_contents(node_id: u64, contents: &[StoredMessage], history: &History) {
    let mut ids = BTreeSet::new();
    let mut keys = BTreeSet::new();
    for message in contents.iter().filter(|message| !message.topic.starts_with('%')) {
        let id = &message.message_id;
        match &message.body {
            Err(error) => trace::violation(format_args!(
                "node {node_id} cannot read offset {} of queue {}: {error}",
                message.offset, message.queue_id
            )),
            Ok(body) if !body.starts_with(format!("{id}:").as_bytes()) => {
                trace::violation(format_args!("node {node_id} has the wrong body for message {id}"))
            }
            Ok(_) => (),
        }
        if !history.sent.contains_key(id) {
            trace::violation(format_args!("node {node_id} has {id:?}, which was never sent"));
        }
        if let Some(Some(key)) = history.unread.get(id)
            && !keys.insert(key)
        {
            trace::violation(format_args!("node {node_id} has two messages with key {key}"));
        }
        if !ids.insert(id) {
            trace::violation(format_args!("node {node_id} has message {id} twice"));
        }
    }
}
