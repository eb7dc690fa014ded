//! Injects one fault into a broker group. Some faults, such as clock skew or the downtime of a killed
//! node, outlast the call.

use std::time::Duration;

use futures::future::join_all;
use raftmq_env::disk::Faults;
use raftmq_env::net::LinkQuality;
use raftmq_env::{draw, net, time, trace};
use tokio::time::Instant;

use super::replicas::{
    corrupt_source, hang_source, interrupt_install, isolate, kill_install, lose_disk, pause,
    run_duplicate, slow_links_to, wait_for_corrupt_pair, wait_for_repair,
};
use super::{between_groups, gray};
use crate::cluster::{Cluster, set_cut, set_quality};
use crate::group::nodes::{
    BrokerGroup, Crash, config, each_link, heal_links, transfer, wait_for_healthy, wait_for_rejoin,
};
use crate::load::producer;
use crate::loss::Loss;
use crate::operator::catalog;
use crate::operator::recovery::Operator;
use crate::plan::Fault;
use crate::random::random_duration;

/// The number of times that one fault disrupts the installation of a snapshot.
const INSTALL_ROUNDS: u32 = 4;
/// The time within which every node must start to purge its Raft log.
const TRIM_TIMEOUT: Duration = Duration::from_secs(60);
/// The time after which no client still repeats a request to stopped nodes.
const RETRIES_END: Duration = Duration::from_secs(15);

/// Clears the faults of the nodes' disks, processes and links.
pub fn heal(group: &BrokerGroup) {
    for node_id in group.ids() {
        let plan = &group.plan;
        group.disk(node_id).set_faults(|faults| {
            *faults = Faults { flush_us: plan.flush_us, ..Faults::default() };
        });
        group.set_impaired(node_id, false);
        if let Some(process) = group.process(node_id) {
            process.set_clock_skew_ms(0);
            process.resume();
        }
    }
    heal_links(group);
}

fn mark_all_impaired(group: &BrokerGroup) {
    group.ids().for_each(|node_id| group.set_impaired(node_id, true));
}

/// Picks the leader half of the time, and otherwise a random node.
fn pick_node(group: &BrokerGroup) -> u64 {
    let any = group.any_id();
    let leader = group.leader();
    if draw().one_in(2) { leader.unwrap_or(any) } else { any }
}

async fn wait_fault_duration(group: &BrokerGroup) {
    let (low, high) = group.plan.fault_ms;
    tokio::time::sleep(Duration::from_millis(draw().between(low, high))).await;
}

pub async fn inject(operator: &Operator, fault: Fault) {
    let cluster = &operator.cluster;
    let group = &*operator.group;
    let node_id = pick_node(group);
    let disk = group.disk(node_id);
    match fault {
        Fault::Kill => {
            let crash = Crash { downtime: random_duration(10, 2000), ..Crash::default() };
            group.kill(node_id, crash, "killed");
        }
        Fault::PowerCut => {
            let crash = Crash {
                power_lost: true,
                downtime: random_duration(100, 3000),
                ..Crash::default()
            };
            group.set_next_crash(node_id, crash);
            // Crash during one of the next disk operations. If the disk does not reach that
            // operation in time, kill the node directly.
            disk.set_faults(|faults| faults.crash_at_change = Some(draw().between(1, 40)));
            tokio::time::sleep(random_duration(50, 1500)).await;
            if disk.faults().crash_at_change.is_some() {
                group.kill(node_id, crash, "power cut");
            }
        }
        Fault::PowerCutAll => cluster.groups.iter().for_each(|group| kill_all(group, true, 1500)),
        Fault::Pause => {
            if let Some(process) = group.process(node_id) {
                pause(group, node_id, &process, wait_fault_duration(group)).await;
            }
        }
        Fault::LongPause => {
            if let Some(process) = group.process(node_id) {
                let stall = tokio::time::sleep(random_duration(11_000, 15_000));
                pause(group, node_id, &process, stall).await;
            }
        }
        Fault::Isolate => {
            let direction = draw().between(0, 2);
            isolate(group, node_id, direction != 1, direction != 2);
            wait_fault_duration(group).await;
            heal_links(group);
        }
        Fault::Partition => {
            mark_all_impaired(group);
            let side: Vec<_> = group.hosts().into_iter().filter(|_| draw().one_in(2)).collect();
            each_link(group, |from, to| {
                net::set_cut(from, to, side.contains(&from) != side.contains(&to));
            });
            wait_fault_duration(group).await;
            heal_links(group);
        }
        Fault::BadLinks => {
            mark_all_impaired(group);
            let high = draw().between(1_000, 80_000);
            let lost_permille = draw().between(0, 100);
            let delay_us = (group.plan.delay_us.0, high);
            let quality = LinkQuality { delay_us, lost_permille, ..LinkQuality::default() };
            each_link(group, |from, to| {
                if draw().one_in(2) {
                    net::set_quality(from, to, quality);
                }
            });
            wait_fault_duration(group).await;
            heal_links(group);
        }
        Fault::SlowDisk => {
            disk.set_faults(|faults| faults.flush_us = (10_000, 200_000));
            wait_fault_duration(group).await;
            disk.set_faults(|faults| faults.flush_us = group.plan.flush_us);
        }
        Fault::HungDisk => {
            group.set_impaired(node_id, true);
            disk.set_faults(|faults| faults.hangs = true);
            wait_fault_duration(group).await;
            disk.set_faults(|faults| faults.hangs = false);
            group.set_impaired(node_id, false);
        }
        Fault::FailedFlush => {
            // The process exits on the error. Its host either keeps running or loses power soon
            // after.
            let power_lost = draw().one_in(2);
            let crash =
                Crash { power_lost, downtime: random_duration(100, 1000), ..Crash::default() };
            group.set_next_crash(node_id, crash);
            disk.set_faults(|faults| faults.fail_flush = Some(draw().between(1, 20)));
            wait_fault_duration(group).await;
            disk.set_faults(|faults| faults.fail_flush = None);
        }
        Fault::Transfer => transfer(group, node_id, None).await,
        Fault::Clock => {
            if let Some(process) = group.process(node_id) {
                process.set_clock_skew_ms(draw().between(0, 4000) as i64 - 2000);
            }
        }
        Fault::LongOutage => {
            let crash = Crash { downtime: random_duration(5_000, 15_000), ..Crash::default() };
            group.kill(node_id, crash, "long outage");
        }
        Fault::SiteLink => {
            let [active, standby] = group.site_hosts();
            let slow =
                LinkQuality { delay_us: (15_000, 300_000), lost_permille: 30, kib_us: 20_000 };
            if draw().one_in(2) {
                set_cut(&active, &standby, true);
            } else {
                set_quality(&active, &standby, slow);
            }
            tokio::time::sleep(random_duration(500, 15_000)).await;
            heal_links(group);
        }
        Fault::LoseSite => unreachable!("the schedule loses the site of all broker groups at once"),
        Fault::StopForWeeks => stop_for_weeks(cluster).await,
        Fault::BitFlip => {
            lose_disk(group, node_id, Loss::NewestEntry, wait_for_rejoin(group)).await
        }
        Fault::EmptyDisk => {
            lose_disk(group, node_id, Loss::Everything, wait_for_rejoin(group)).await
        }
        Fault::DataLoss(loss) => lose_disk(group, node_id, loss, wait_for_rejoin(group)).await,
        Fault::InterruptedInstall => {
            wait_for_trim(group).await;
            let interrupt = async {
                interrupt_install(group, node_id, INSTALL_ROUNDS).await;
                wait_for_rejoin(group).await;
            };
            lose_disk(group, node_id, Loss::Everything, interrupt).await;
        }
        Fault::KilledInstall => {
            wait_for_trim(group).await;
            let kill = async {
                kill_install(group, node_id, INSTALL_ROUNDS).await;
                wait_for_rejoin(group).await;
            };
            lose_disk(group, node_id, Loss::Everything, kill).await;
        }
        Fault::SmallDisk => {
            wait_for_trim(group).await;
            // Nodes trim their logs at different times, and the wiped node may copy the longest one.
            // Allow another 50% for the messages that arrive during the rejoin.
            let largest = group.ids().map(|id| group.disk(id).used_bytes()).max();
            let size_bytes = largest.expect("the broker group has nodes") * 3 / 2;
            let shrink = async {
                disk.set_faults(|faults| faults.quota_bytes = Some(size_bytes));
                wait_for_rejoin(group).await;
                disk.set_faults(|faults| faults.quota_bytes = None);
            };
            lose_disk(group, node_id, Loss::Everything, shrink).await;
        }
        Fault::SlowJoin => {
            wait_for_trim(group).await;
            let slow = async {
                slow_links_to(group, node_id);
                wait_for_rejoin(group).await;
                heal_links(group);
            };
            lose_disk(group, node_id, Loss::Everything, slow).await;
        }
        Fault::HungSource => {
            wait_for_trim(group).await;
            let hang = async {
                hang_source(group, node_id).await;
                wait_for_rejoin(group).await;
            };
            lose_disk(group, node_id, Loss::Everything, hang).await;
        }
        Fault::CorruptSource => {
            let other = group
                .ids()
                .find(|other| *other != node_id)
                .expect("the broker group is replicated");
            corrupt_source(group, node_id, other).await
        }
        Fault::CorruptPair => corrupt_pair(group).await,
        Fault::SlowDisks => {
            for node_id in group.ids() {
                let slow = |faults: &mut Faults| faults.flush_us = (800_000, 1_500_000);
                group.disk(node_id).set_faults(slow);
            }
            tokio::time::sleep(Duration::from_secs(10)).await;
            if let Some(leader) = group.leader() {
                let crash = Crash { downtime: Duration::from_secs(40), ..Crash::default() };
                group.kill(leader, crash, "leader killed while disks are slow");
            }
            tokio::time::sleep(Duration::from_secs(50)).await;
        }
        Fault::SlowSnapshots => slow_snapshots(group).await,
        Fault::SlowReads => slow_reads(group, node_id).await,
        Fault::DuplicateNodeId => start_duplicate_node(group, node_id).await,
        Fault::Diverge => diverge(group, node_id).await,
        Fault::HungObjectStore => {
            group.storage.disk().set_faults(|faults| faults.hangs = true);
            wait_fault_duration(group).await;
            group.storage.disk().set_faults(|faults| faults.hangs = false);
        }
        Fault::Gray(fault) => Box::pin(gray::inject(cluster, group, fault)).await,
        Fault::Burst => drop(tokio::spawn(producer::burst(cluster.clone(), group.index))),
        Fault::StalledDisk => stall_disk(group, node_id).await,
        Fault::KillBrokerGroup => kill_all(group, draw().one_in(2), group.plan.fault_ms.1),
        Fault::PartitionBrokerGroup => {
            between_groups::partition(cluster, group);
            wait_fault_duration(group).await;
            cluster.heal_links();
        }
        Fault::BadLinksBetweenGroups => {
            between_groups::degrade_links(cluster, group);
            wait_fault_duration(group).await;
            cluster.heal_links();
        }
        Fault::KillNameServers => {
            between_groups::kill_name_servers(cluster, wait_fault_duration(group)).await
        }
        Fault::TransferCatalog => catalog::transfer(cluster, group).await,
        Fault::ChangeAddresses => between_groups::change_addresses(group).await,
        Fault::TestCopy => Box::pin(between_groups::connect_test_copy(cluster, group)).await,
        Fault::IsolatedOwner => Box::pin(between_groups::replace_isolated_owner(cluster)).await,
        Fault::Replace => operator.replace(node_id).await,
        Fault::LostEntry => operator.lose_entry().await,
        Fault::Recover => Box::pin(operator.recover()).await,
        Fault::Restore => Box::pin(operator.restore()).await,
    }
}

/// Makes a node's state diverge, and waits until the node has detected that and rebuilt its state.
async fn diverge(group: &BrokerGroup, node_id: u64) {
    if !wait_for_healthy(group, Duration::from_secs(10)).await {
        return;
    }
    group.checks.diverge(Some(group.host(node_id)));
    let checks = &group.checks;
    wait_for_repair(group, node_id, || checks.has_diverged().then(|| checks.diverged_until()))
        .await;
    group.checks.diverge(None);
}

/// Waits until every node has purged old Raft entries, so that a wiped node needs a snapshot.
async fn wait_for_trim(group: &BrokerGroup) {
    wait_for_purge(group, 1, TRIM_TIMEOUT).await;
}

/// Waits until every node has purged the Raft entry at `index`.
async fn wait_for_purge(group: &BrokerGroup, index: u64, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        let first = |node_id| {
            let (_, broker) = group.node(node_id)?;
            Some(broker.raft().status().raft_first_index)
        };
        if group.ids().all(|node_id| first(node_id) > Some(index)) {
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
async fn corrupt_pair(group: &BrokerGroup) {
    // Let the log grow to several segments.
    tokio::time::sleep(Duration::from_secs(5)).await;
    if !wait_for_healthy(group, Duration::from_secs(10)).await {
        return;
    }
    for node_id in group.ids() {
        let (seconds, loss) = match node_id {
            1 | 2 => (1, Loss::StateAndEntry(node_id as usize)),
            _ => (60, Loss::Nothing),
        };
        let crash = Crash { downtime: Duration::from_secs(seconds), loss, ..Crash::default() };
        group.kill(node_id, crash, "whole group stopped");
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    wait_for_corrupt_pair(group).await;
    wait_for_rejoin(group).await;
}

/// Makes all snapshots slow until every entry that is now in the log has been purged.
async fn slow_snapshots(group: &BrokerGroup) {
    wait_for_trim(group).await;
    let slow = |checkpoint_us| {
        for node_id in group.ids() {
            group.disk(node_id).set_faults(|faults| faults.checkpoint_us = checkpoint_us);
        }
    };
    slow(11_000_000);
    let nodes = group.ids().filter_map(|node_id| group.node(node_id));
    let newest = nodes.map(|(_, broker)| broker.raft().status().last_log_index).max();
    wait_for_purge(group, newest.unwrap_or(0), 4 * TRIM_TIMEOUT).await;
    slow(0);
}

/// Checks that a leader keeps its leadership while it builds a snapshot and slowly reads the
/// entries that a returning follower lacks. The other nodes restart while the follower is down, so
/// that these entries are not cached.
async fn slow_reads(group: &BrokerGroup, follower: u64) {
    if !wait_for_healthy(group, Duration::from_secs(10)).await {
        return;
    }
    let outage = Crash { downtime: Duration::from_secs(20), ..Crash::default() };
    group.kill(follower, outage, "long outage");
    tokio::time::sleep(Duration::from_secs(8)).await;
    for other in group.ids().filter(|other| *other != follower) {
        group.kill(other, Crash::default(), "restarted to clear its caches");
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    let leader_and_term = || {
        let node_id = group.leader()?;
        Some((node_id, group.node(node_id)?.1.leading_term()?))
    };
    let before = leader_and_term();
    let Some((process, broker)) = before.and_then(|(leader, _)| group.node(leader)) else {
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
    let raft = broker.raft();
    tokio::spawn(process.run(async move { raft.snapshot().await }));
    tokio::time::sleep(Duration::from_secs(15)).await;
    slow(0, 0);
    let after = leader_and_term();
    if after != before {
        trace::violation(format_args!(
            "a leader with slow reads lost leadership: {before:?} became {after:?}"
        ));
    }
    wait_for_rejoin(group).await;
}

/// Starts a second process with a member's node id, an empty disk and a different address.
async fn start_duplicate_node(group: &BrokerGroup, node_id: u64) {
    if !wait_for_healthy(group, Duration::from_secs(10)).await {
        return;
    }
    run_duplicate(|process| config(group, process, node_id)).await;
    wait_for_rejoin(group).await;
}

fn kill_all(group: &BrokerGroup, power_lost: bool, downtime_max_ms: u64) {
    for node_id in group.ids() {
        let crash = Crash {
            power_lost,
            downtime: random_duration(100, downtime_max_ms),
            ..Crash::default()
        };
        group.kill(node_id, crash, "killed with its broker group");
    }
}

async fn stop_for_weeks(cluster: &Cluster) {
    let are_healthy =
        || join_all(cluster.groups.iter().map(|group| wait_for_healthy(group, TRIM_TIMEOUT)));
    // A node that is already down would restart too early.
    are_healthy().await;
    let crash = Crash { downtime: RETRIES_END + Duration::from_secs(1), ..Crash::default() };
    for group in &cluster.groups {
        group.ids().for_each(|node_id| group.kill(node_id, crash, "stopped for weeks"));
    }
    tokio::time::sleep(RETRIES_END).await;
    time::skip(Duration::from_hours(draw().between(7 * 24, 21 * 24)));
    tokio::time::sleep(Duration::from_secs(2)).await;
    are_healthy().await;
}

async fn stall_disk(group: &BrokerGroup, node_id: u64) {
    let Some((process, broker)) = group.node(node_id) else { return };
    let disk = process.disk();
    match draw().between(0, 3) {
        0 => disk.set_faults(|faults| faults.read_us = 20_000),
        1 => disk.set_faults(|faults| faults.stutters = true),
        2 => disk.set_faults(|faults| faults.state_store_hangs = true),
        _ => {
            disk.set_faults(|faults| faults.checkpoint_us = 3_000_000);
            tokio::spawn(process.run(async move { broker.raft().snapshot().await }));
        }
    }
    wait_fault_duration(group).await;
    disk.set_faults(|faults| {
        *faults = Faults { flush_us: group.plan.flush_us, ..Faults::default() }
    });
}
