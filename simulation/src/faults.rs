//! Injects random faults one after another. Some, such as clock skew or the downtime of a killed
//! node, last while later faults are injected.

use std::time::Duration;

use raftmq_env::disk::Faults;
use raftmq_env::net::LinkQuality;
use raftmq_env::{draw, net, trace};
use tokio::time::Instant;

use crate::cluster::{
    Cluster, Crash, config, each_link, heal_links, transfer, wait_for_healthy, wait_for_rejoin,
};
use crate::load::Load;
use crate::loss::Loss;
use crate::operator::Operator;
use crate::plan::Fault;
use crate::replicas::{
    corrupt_source, hang_source, interrupt_install, isolate, kill_install, lose_disk, pause,
    random_duration, run_duplicate, slow_links_to, wait_for_corrupt_pair, wait_for_repair,
};

/// The number of times that one fault disrupts the installation of a snapshot.
const INSTALL_ROUNDS: u32 = 4;
/// The time within which every node must start to purge its Raft log.
const TRIM_TIMEOUT: Duration = Duration::from_secs(60);

/// Injects faults until the plan's fault phase ends, then clears the faults of the nodes' disks,
/// processes and links. Returns the number of injected faults.
pub async fn run_fault_phase(operator: &Operator, load: &Load) -> u64 {
    let cluster = &operator.cluster;
    let deadline = Instant::now() + cluster.plan.fault_phase;
    let mut count = 0;
    while Instant::now() < deadline {
        let (low, high) = cluster.plan.between_faults_ms;
        tokio::time::sleep(Duration::from_millis(draw().between(low, high))).await;
        let kinds = &cluster.plan.faults;
        let fault = kinds[draw().between(0, kinds.len() as u64 - 1) as usize];
        trace::record(format_args!("fault {fault:?}"));
        inject(operator, load, fault).await;
        count += 1;
    }
    for node_id in cluster.ids() {
        let plan = &cluster.plan;
        cluster.disk(node_id).set_faults(|faults| {
            *faults = Faults { flush_us: plan.flush_us, ..Faults::default() };
        });
        cluster.set_impaired(node_id, false);
        if let Some(process) = cluster.process(node_id) {
            process.set_clock_skew_ms(0);
            process.resume();
        }
    }
    heal_links(cluster);
    count
}

fn mark_all_impaired(cluster: &Cluster) {
    cluster.ids().for_each(|node_id| cluster.set_impaired(node_id, true));
}

/// Picks the leader half of the time, and otherwise a random node.
fn pick_node(cluster: &Cluster) -> u64 {
    let any = cluster.any_id();
    let leader = cluster.leader();
    if draw().one_in(2) { leader.unwrap_or(any) } else { any }
}

async fn wait_fault_duration(cluster: &Cluster) {
    let (low, high) = cluster.plan.fault_ms;
    tokio::time::sleep(Duration::from_millis(draw().between(low, high))).await;
}

async fn inject(operator: &Operator, load: &Load, fault: Fault) {
    let cluster = &*operator.cluster;
    let node_id = pick_node(cluster);
    let disk = cluster.disk(node_id);
    match fault {
        Fault::Kill => {
            let crash = Crash { downtime: random_duration(10, 2000), ..Crash::default() };
            cluster.kill(node_id, crash, "killed");
        }
        Fault::PowerCut => {
            let crash = Crash {
                power_lost: true,
                downtime: random_duration(100, 3000),
                ..Crash::default()
            };
            cluster.set_next_crash(node_id, crash);
            // Crash during one of the next disk operations. If the disk does not reach that
            // operation in time, kill the node directly.
            disk.set_faults(|faults| faults.crash_at_change = Some(draw().between(1, 40)));
            tokio::time::sleep(random_duration(50, 1500)).await;
            if disk.faults().crash_at_change.is_some() {
                cluster.kill(node_id, crash, "power cut");
            }
        }
        Fault::PowerCutAll => {
            for node_id in cluster.ids() {
                let crash = Crash {
                    power_lost: true,
                    downtime: random_duration(100, 1500),
                    ..Crash::default()
                };
                cluster.kill(node_id, crash, "power cut on all hosts");
            }
        }
        Fault::Pause => {
            if let Some(process) = cluster.process(node_id) {
                pause(cluster, node_id, &process, wait_fault_duration(cluster)).await;
            }
        }
        Fault::LongPause => {
            if let Some(process) = cluster.process(node_id) {
                let stall = tokio::time::sleep(random_duration(11_000, 15_000));
                pause(cluster, node_id, &process, stall).await;
            }
        }
        Fault::Isolate => {
            let direction = draw().between(0, 2);
            isolate(cluster, node_id, direction != 1, direction != 2);
            wait_fault_duration(cluster).await;
            heal_links(cluster);
        }
        Fault::Partition => {
            mark_all_impaired(cluster);
            let side: Vec<_> = cluster.ids().filter(|_| draw().one_in(2)).collect();
            each_link(cluster, |from, to| {
                net::set_cut(from, to, side.contains(&from) != side.contains(&to));
            });
            wait_fault_duration(cluster).await;
            heal_links(cluster);
        }
        Fault::BadLinks => {
            mark_all_impaired(cluster);
            let high = draw().between(1_000, 80_000);
            let lost_permille = draw().between(0, 100);
            let delay_us = (cluster.plan.delay_us.0, high);
            let quality = LinkQuality { delay_us, lost_permille, ..LinkQuality::default() };
            each_link(cluster, |from, to| {
                if draw().one_in(2) {
                    net::set_quality(from, to, quality);
                }
            });
            wait_fault_duration(cluster).await;
            heal_links(cluster);
        }
        Fault::SlowDisk => {
            disk.set_faults(|faults| faults.flush_us = (10_000, 200_000));
            wait_fault_duration(cluster).await;
            disk.set_faults(|faults| faults.flush_us = cluster.plan.flush_us);
        }
        Fault::HungDisk => {
            cluster.set_impaired(node_id, true);
            disk.set_faults(|faults| faults.hangs = true);
            wait_fault_duration(cluster).await;
            disk.set_faults(|faults| faults.hangs = false);
            cluster.set_impaired(node_id, false);
        }
        Fault::FailedFlush => {
            // The process exits on the error. Its host either keeps running or loses power soon
            // after.
            let power_lost = draw().one_in(2);
            let crash =
                Crash { power_lost, downtime: random_duration(100, 1000), ..Crash::default() };
            cluster.set_next_crash(node_id, crash);
            disk.set_faults(|faults| faults.fail_flush = Some(draw().between(1, 20)));
            wait_fault_duration(cluster).await;
            disk.set_faults(|faults| faults.fail_flush = None);
        }
        Fault::Transfer => transfer(cluster, node_id, None).await,
        Fault::Clock => {
            if let Some(process) = cluster.process(node_id) {
                process.set_clock_skew_ms(draw().between(0, 4000) as i64 - 2000);
            }
        }
        Fault::LongOutage => {
            let crash = Crash { downtime: random_duration(5_000, 15_000), ..Crash::default() };
            cluster.kill(node_id, crash, "long outage");
        }
        Fault::BitFlip => {
            lose_disk(cluster, node_id, Loss::NewestEntry, wait_for_rejoin(cluster)).await
        }
        Fault::EmptyDisk => {
            lose_disk(cluster, node_id, Loss::Everything, wait_for_rejoin(cluster)).await
        }
        Fault::DataLoss(loss) => lose_disk(cluster, node_id, loss, wait_for_rejoin(cluster)).await,
        Fault::InterruptedInstall => {
            wait_for_trim(cluster).await;
            let interrupt = async {
                interrupt_install(cluster, node_id, INSTALL_ROUNDS).await;
                wait_for_rejoin(cluster).await;
            };
            lose_disk(cluster, node_id, Loss::Everything, interrupt).await;
        }
        Fault::KilledInstall => {
            wait_for_trim(cluster).await;
            let kill = async {
                kill_install(cluster, node_id, INSTALL_ROUNDS).await;
                wait_for_rejoin(cluster).await;
            };
            lose_disk(cluster, node_id, Loss::Everything, kill).await;
        }
        Fault::SmallDisk => {
            wait_for_trim(cluster).await;
            // Allow the current usage plus 50% for the messages that arrive during the rejoin.
            let size_bytes = disk.used_bytes() * 3 / 2;
            let shrink = async {
                disk.set_faults(|faults| faults.size_bytes = Some(size_bytes));
                wait_for_rejoin(cluster).await;
                disk.set_faults(|faults| faults.size_bytes = None);
            };
            lose_disk(cluster, node_id, Loss::Everything, shrink).await;
        }
        Fault::SlowJoin => {
            wait_for_trim(cluster).await;
            let slow = async {
                slow_links_to(cluster, node_id);
                wait_for_rejoin(cluster).await;
                heal_links(cluster);
            };
            lose_disk(cluster, node_id, Loss::Everything, slow).await;
        }
        Fault::HungSource => {
            wait_for_trim(cluster).await;
            let hang = async {
                hang_source(cluster, node_id).await;
                wait_for_rejoin(cluster).await;
            };
            lose_disk(cluster, node_id, Loss::Everything, hang).await;
        }
        Fault::CorruptSource => {
            corrupt_source(cluster, node_id, node_id % cluster.plan.node_count + 1).await
        }
        Fault::CorruptPair => corrupt_pair(cluster).await,
        Fault::SlowDisks => {
            for node_id in cluster.ids() {
                let slow = |faults: &mut Faults| faults.flush_us = (800_000, 1_500_000);
                cluster.disk(node_id).set_faults(slow);
            }
            tokio::time::sleep(Duration::from_secs(10)).await;
            if let Some(leader) = cluster.leader() {
                let crash = Crash { downtime: Duration::from_secs(40), ..Crash::default() };
                cluster.kill(leader, crash, "leader killed while disks are slow");
            }
            tokio::time::sleep(Duration::from_secs(50)).await;
        }
        Fault::SlowSnapshots => slow_snapshots(cluster).await,
        Fault::SlowReads => slow_reads(cluster, node_id).await,
        Fault::DuplicateNodeId => start_duplicate_node(cluster, node_id).await,
        Fault::Diverge => diverge(cluster, node_id).await,
        Fault::HungObjectStore => {
            cluster.storage.disk().set_faults(|faults| faults.hangs = true);
            wait_fault_duration(cluster).await;
            cluster.storage.disk().set_faults(|faults| faults.hangs = false);
        }
        Fault::Gray(fault) => Box::pin(crate::gray::inject(load, fault)).await,
        Fault::Burst => drop(tokio::spawn(load.clone().burst())),
        Fault::Replace => operator.replace(node_id).await,
        Fault::LostEntry => operator.lose_entry().await,
        Fault::Recover => operator.recover().await,
        Fault::Restore => operator.restore().await,
    }
}

/// Makes a node's state diverge, and waits until the node has detected that and rebuilt its state.
async fn diverge(cluster: &Cluster, node_id: u64) {
    if !wait_for_healthy(cluster, Duration::from_secs(10)).await {
        return;
    }
    cluster.checks.diverge(Some(node_id));
    let checks = &cluster.checks;
    wait_for_repair(cluster, node_id, || checks.has_diverged().then(|| checks.diverged_until()))
        .await;
    cluster.checks.diverge(None);
}

/// Waits until every node has purged old Raft entries, so that a wiped node needs a snapshot.
async fn wait_for_trim(cluster: &Cluster) {
    wait_for_purge(cluster, 1, TRIM_TIMEOUT).await;
}

/// Waits until every node has purged the Raft entry at `index`.
async fn wait_for_purge(cluster: &Cluster, index: u64, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        let first = |node_id| {
            let (_, broker) = cluster.node(node_id)?;
            Some(broker.raft().status().raft_first_index)
        };
        if cluster.ids().all(|node_id| first(node_id) > Some(index)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    trace::violation(format_args!(
        "retention did not purge entry {index} within {} s",
        timeout.as_secs()
    ));
}

/// Kills all nodes. Nodes 1 and 2 each lose their state store and a different log entry. The other
/// nodes stay down for a minute, so the two must repair their logs from each other.
async fn corrupt_pair(cluster: &Cluster) {
    // Let the log grow to several segments.
    tokio::time::sleep(Duration::from_secs(5)).await;
    if !wait_for_healthy(cluster, Duration::from_secs(10)).await {
        return;
    }
    for node_id in cluster.ids() {
        let (seconds, loss) = match node_id {
            1 | 2 => (1, Loss::StateAndEntry(node_id as usize)),
            _ => (60, Loss::Nothing),
        };
        let crash = Crash { downtime: Duration::from_secs(seconds), loss, ..Crash::default() };
        cluster.kill(node_id, crash, "whole group stopped");
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    wait_for_corrupt_pair(cluster).await;
    wait_for_rejoin(cluster).await;
}

/// Makes all snapshots slow until every entry that is now in the log has been purged.
async fn slow_snapshots(cluster: &Cluster) {
    wait_for_trim(cluster).await;
    let slow = |checkpoint_us| {
        for node_id in cluster.ids() {
            cluster.disk(node_id).set_faults(|faults| faults.checkpoint_us = checkpoint_us);
        }
    };
    slow(11_000_000);
    let nodes = cluster.ids().filter_map(|node_id| cluster.node(node_id));
    let newest = nodes.map(|(_, broker)| broker.raft().status().last_log_index).max();
    wait_for_purge(cluster, newest.unwrap_or(0), 4 * TRIM_TIMEOUT).await;
    slow(0);
}

/// Checks that a leader keeps its leadership while it builds a snapshot and slowly reads the
/// entries that a returning follower lacks. The other nodes restart while the follower is down, so
/// that these entries are not cached.
async fn slow_reads(cluster: &Cluster, follower: u64) {
    if !wait_for_healthy(cluster, Duration::from_secs(10)).await {
        return;
    }
    let outage = Crash { downtime: Duration::from_secs(20), ..Crash::default() };
    cluster.kill(follower, outage, "long outage");
    tokio::time::sleep(Duration::from_secs(8)).await;
    for other in cluster.ids().filter(|other| *other != follower) {
        cluster.kill(other, Crash::default(), "restarted to clear its caches");
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    let leader_and_term = || {
        let node_id = cluster.leader()?;
        Some((node_id, cluster.node(node_id)?.1.leading_term()?))
    };
    let before = leader_and_term();
    let Some((process, broker)) = before.and_then(|(leader, _)| cluster.node(leader)) else {
        return;
    };
    let slow = |read_us, checkpoint_us| {
        let change = |faults: &mut Faults| {
            faults.read_us = read_us;
            faults.checkpoint_us = checkpoint_us;
        };
        process.disk().set_faults(change);
    };
    slow(50_000, 3_000_000);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let group = broker.raft();
    tokio::spawn(process.run(async move { group.snapshot().await }));
    tokio::time::sleep(Duration::from_secs(15)).await;
    slow(0, 0);
    let after = leader_and_term();
    if after != before {
        trace::violation(format_args!(
            "a leader with slow reads lost leadership: {before:?} became {after:?}"
        ));
    }
    wait_for_rejoin(cluster).await;
}

/// Starts a second process with a member's node id, an empty disk and a different address.
async fn start_duplicate_node(cluster: &Cluster, node_id: u64) {
    if !wait_for_healthy(cluster, Duration::from_secs(10)).await {
        return;
    }
    run_duplicate(|process| config(cluster, process, node_id)).await;
    wait_for_rejoin(cluster).await;
}
