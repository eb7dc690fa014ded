//! The faults that need several broker groups.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_env::net::{self, LinkQuality};
use raftmq_env::{Process, draw, trace};
use tokio::time::sleep;

use super::gray;
use crate::cluster::{Cluster, call, set_cut, set_quality};
use crate::group::nodes::{BrokerGroup, Crash, NAME_SERVERS, wait_for_rejoin};
use crate::operator::catalog;
use crate::operator::definitions::{make_changes, vandalize};
use crate::operator::recovery::{read_backup, restore_backup};
use crate::plan::GrayFault;
use crate::random::pick;

/// The index of the first test copy, whose hosts follow the hosts of the name servers and tools.
const FIRST_COPY: usize = 30;

pub fn partition(cluster: &Cluster, group: &BrokerGroup) {
    let others = match draw().between(0, 4) {
        0 => pick(cluster.groups_except(group)).map(|other| other.hosts()).unwrap_or_default(),
        1 => NAME_SERVERS.to_vec(),
        2 => [&cluster.hosts_except(group), &NAME_SERVERS[..]].concat(),
        _ => cluster.hosts_except(group),
    };
    set_cut(&group.hosts(), &others, true);
}

pub fn degrade_links(cluster: &Cluster, group: &BrokerGroup) {
    let others = cluster.hosts_except(group);
    let fault = match draw().between(0, 3) {
        0 => GrayFault::LargePacketLoss,
        1 => GrayFault::OneWayPartition,
        2 => GrayFault::DistantLeader,
        _ => {
            return set_quality(
                &group.hosts(),
                &others,
                LinkQuality { delay_us: (100, 50_000), lost_permille: 50, kib_us: 0 },
            );
        }
    };
    if let Some(leader) = group.leader() {
        gray::degrade_links(fault, group.host(leader), &others, draw().one_in(2));
    }
}

/// Kills one or both name servers until `downtime` completes.
pub async fn kill_name_servers(cluster: &Cluster, downtime: impl Future<Output = ()>) {
    let hosts = &NAME_SERVERS[draw().between(0, 1) as usize..];
    hosts.iter().for_each(|host| cluster.kill_name_server(*host));
    downtime.await;
    hosts.iter().for_each(|host| cluster.start_name_server(*host));
}

/// Restarts a broker group at new addresses, while the name servers still list the old ones.
pub async fn change_addresses(group: &BrokerGroup) {
    group.while_stopped(async { group.hosts().into_iter().for_each(net::rename) }).await;
    wait_for_rejoin(group).await;
}

/// Restores a backup as a test copy, changes it, and then connects it to the name servers.
pub async fn connect_test_copy(cluster: &Arc<Cluster>, original: &BrokerGroup) {
    const COVERAGE: &str = "action RestoreTestCopy";
    catalog::wait_for_convergence(cluster).await;
    let backup =
        call(original, Duration::from_secs(60), async |node| Ok(read_backup(node.raft()).await));
    let Ok(Ok(backup)) = backup.await else { return };
    let index = FIRST_COPY + cluster.count(COVERAGE) as usize;
    cluster.record_coverage(COVERAGE);
    let name = if draw().one_in(2) { format!("copy-{index}") } else { original.name.clone() };
    let copy = BrokerGroup::new(index, name, 1, cluster.plan.clone(), original.storage.clone());
    let tool = Process::start(copy.host(0), 0, copy.disk(1));
    let location = copy.storage.directory().join(format!("backup-{index}")).display().to_string();
    let restore = restore_backup(backup, tool.directory(), location, copy.checks.watch_recovery());
    if let Err(error) = tool.run(restore).await {
        return trace::violation(format_args!("the restore of a test copy failed: {error}"));
    }
    copy.has_name_servers.store(false, Ordering::Relaxed);
    copy.start();
    wait_for_rejoin(&copy).await;
    if !draw().one_in(3) {
        catalog::promote(&copy).await;
    }
    vandalize(cluster, &copy).await;
    copy.has_name_servers.store(true, Ordering::Relaxed);
    copy.kill(1, Crash::default(), "restarted with name servers");
    sleep(Duration::from_secs(5)).await;
    vandalize(cluster, &copy).await;
    make_changes(cluster, cluster.groups.iter().collect()).await;
    copy.retire(1);
}

/// Cuts the owner off and promotes another broker group, while the old owner keeps running.
pub async fn replace_isolated_owner(cluster: &Arc<Cluster>) {
    catalog::wait_for_convergence(cluster).await;
    let Some(old) = catalog::owner(cluster) else { return };
    set_cut(&old.hosts(), &cluster.hosts_except(old), true);
    // While it still reaches the name servers, the owner makes changes that the promotion discards.
    let diverges = !draw().one_in(3);
    if diverges {
        vandalize(cluster, old).await;
    }
    // Clients would make it create the topics that the others create during the partition.
    old.is_reachable.store(false, Ordering::Relaxed);
    set_cut(&old.hosts(), &NAME_SERVERS, true);
    catalog::replace_owner(cluster, old).await;
    make_changes(cluster, cluster.groups_except(old)).await;
    cluster.heal_links();
    sleep(Duration::from_secs(10)).await;
    catalog::admit(cluster, old).await;
    old.is_reachable.store(true, Ordering::Relaxed);
}
