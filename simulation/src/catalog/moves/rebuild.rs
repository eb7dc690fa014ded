//! Recovers or restores a broker group during a move, and admits it again.
//!
//! Both faults keep everything that the broker group has acknowledged, so all checks still apply.

use std::time::Duration;

use anyhow::Context;
use raftmq_env::{draw, trace};
use raftmq_state::Applier;
use tokio::time::{Instant, sleep_until};

use super::clients::RECEIPT_VALID_MS;
use super::snapshots::Nodes;
use crate::catalog::admin;
use crate::catalog::faults::{back_up, hosts_except, promote_one, restore};
use crate::catalog::world::{MEMBERS, NAME_SERVERS, World, set_cut};
use crate::cluster::{REJOIN_TIMEOUT, eventually};
use crate::operator::{Backup, recover_survivors};
use crate::replicas::Replicas;
use crate::{log_file, votes};

/// The minimum downtime. The new broker group rejects the receipt handles of the old one by design,
/// so it starts only when consumers no longer rely on them.
const DOWNTIME: Duration = Duration::from_millis(RECEIPT_VALID_MS);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Only the most up-to-date disk and the object store survive.
    Recover,
    /// Only a backup from after the last request survives.
    Restore,
}

/// Replaces the broker group `lost` with a recovered or a restored one.
pub async fn inject(world: &World, lost: usize) {
    let fault = if draw().one_in(2) { Fault::Recover } else { Fault::Restore };
    trace::record(format_args!("fault {fault:?} hits broker group {lost}"));
    match Box::pin(rebuild(world, lost, fault)).await {
        Ok(()) => world.record_coverage(&format!("{fault:?}")),
        Err(error) => {
            trace::violation(format_args!("{fault:?} of broker group {lost} failed: {error:#}"))
        }
    }
}

async fn rebuild(world: &World, lost: usize, fault: Fault) -> anyhow::Result<()> {
    let hosts = world.broker_group(lost).hosts;
    let power_lost = draw().one_in(2);
    hosts.iter().for_each(|host| world.crash(*host, power_lost));
    let restart_at = Instant::now() + DOWNTIME;
    let backup = match fault {
        Fault::Recover => None,
        Fault::Restore => Some(back_up_in_isolation(world, lost).await?),
    };
    sleep_until(restart_at).await;
    hosts.iter().copied().for_each(votes::forget);
    let survivors: Vec<_> = MEMBERS.filter(|index| *index != lost).collect();
    if newest_owner(world, &survivors) == Some(world.broker_group(lost).name) {
        promote_one(world, &survivors).await;
        world.record_coverage("LostCatalogOwner");
    }
    if let Some(backup) = backup {
        hosts.iter().for_each(|host| world.disk(*host).wipe());
        Box::pin(restore(world, lost, backup)).await;
    } else {
        recover(world, lost).await?;
    }
    Nodes { world, index: lost }.wait_for_rejoin().await;
    admin::admit(world, survivors[0], lost).await;
    let is_admitted = eventually(REJOIN_TIMEOUT, || is_member(world, lost)).await;
    anyhow::ensure!(is_admitted, "it was not admitted");
    Ok(())
}

/// Backs up a stopped broker group. A backup needs running nodes, so they run in isolation, where
/// they can acknowledge nothing that the backup lacks.
async fn back_up_in_isolation(world: &World, index: usize) -> anyhow::Result<Backup> {
    let hosts = world.broker_group(index).hosts;
    let mut others = hosts_except(world, index);
    others.extend(NAME_SERVERS);
    set_cut(&hosts, &others, true);
    *world.unreachable.lock() = Some(index);
    Box::pin(world.start(index)).await;
    Nodes { world, index }.wait_for_rejoin().await;
    let backup = back_up(world, index).await;
    world.kill_broker_group(index);
    *world.unreachable.lock() = None;
    set_cut(&hosts, &others, false);
    backup.context("its leader provided no backup")
}

/// Recovers a stopped broker group from its most up-to-date disk, wipes the others, and starts it.
async fn recover(world: &World, index: usize) -> anyhow::Result<()> {
    let hosts = world.broker_group(index).hosts;
    let last_position = |host: &u64| {
        let last = log_file::entries(&world.disk(*host)).pop_last();
        last.map(|(log_index, term)| (term, log_index))
    };
    let survivor = hosts.iter().copied().max_by_key(last_position).context("it has no host")?;
    for host in hosts.into_iter().filter(|host| *host != survivor) {
        world.disk(host).wipe();
    }
    let tool = world.start_process(survivor).context("its survivor is still running")?;
    let url = world.tiered_storage_url(index);
    let recovery = recover_survivors(vec![tool.clone()], url, Applier::for_recovery(), true);
    let report = tool.run(recovery).await?;
    trace::record(format_args!("host {survivor} starts a new group: {report:?}"));
    anyhow::ensure!(report.is_complete(), "entries are missing: {report:?}");
    world.kill(survivor);
    Box::pin(world.start(index)).await;
    Ok(())
}

/// Returns the name of the owner in the newest catalog of `survivors`. Their copies can differ,
/// because a drain transfers the ownership.
fn newest_owner(world: &World, survivors: &[usize]) -> Option<String> {
    let nodes = survivors.iter().flat_map(|index| world.nodes(*index));
    let owners = nodes.filter_map(|(_, broker)| {
        let state = broker.state().read();
        let header = &state.catalog.header;
        header.owner().map(|owner| (header.version(), owner.name.clone()))
    });
    owners.max().map(|(_, name)| name)
}

/// Returns whether a broker group's own catalog lists it under its current ID.
fn is_member(world: &World, index: usize) -> bool {
    let Some((_, leader)) = world.leader(index) else { return false };
    let name = world.broker_group(index).name;
    let broker_group_id = leader.raft().broker_group_id();
    let state = leader.state().read();
    let member = state.catalog.header.member_named(&name);
    member.is_some_and(|member| member.broker_group_id == broker_group_id)
}
