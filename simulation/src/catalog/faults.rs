//! The episodes of a run. Each starts with a healthy cluster, and heals it at the end.

use std::time::Duration;

use futures::future::{join, join_all};
use raftmq_env::{draw, trace};
use raftmq_state::Applier;
use tokio::time::sleep;

use super::world::{BrokerGroup, MEMBERS, NAME_SERVERS, World, any_member, pick, set_cut};
use super::{admin, checks};
use crate::cluster::eventually;
use crate::operator::{Backup, read_backup, restore_backup};

/// Starts all broker groups at about the same time, while the name servers restart. Each broker
/// group creates a topic as soon as it can.
pub async fn start_together(world: &World) {
    let name_servers = NAME_SERVERS.map(async |host| {
        world.start_name_server(host);
        for _ in 0..draw().between(0, 2) {
            sleep(draw().micros(0, 4_000_000)).await;
            world.kill(host);
            sleep(draw().micros(0, 1_000_000)).await;
            world.start_name_server(host);
        }
    });
    let delay_max_us = if draw().one_in(2) { 1_000 } else { 5_000_000 };
    let broker_groups = MEMBERS.map(async |index| {
        sleep(draw().micros(0, delay_max_us)).await;
        world.start(index).await;
        admin::create_topic(world, index, &format!("first-{index}"), false).await;
    });
    join(join_all(name_servers), join_all(broker_groups)).await;
}

pub async fn run_episode(world: &World) {
    world.counts.lock().faults += 1;
    match draw().between(0, 9) {
        0..=1 => connect_test_copy(world).await,
        2 => restore_member(world).await,
        3 => replace_isolated_owner(world).await,
        _ => drop(join(disrupt(world), make_changes(world, MEMBERS.collect())).await),
    }
    trace::record(format_args!("all faults are healed"));
    world.heal().await;
}

/// Makes several changes, each through one of the broker groups in `via`.
async fn make_changes(world: &World, via: Vec<usize>) {
    for _ in 0..draw().between(3, 10) {
        admin::change(world, pick(via.iter().copied()).unwrap_or_default()).await;
        sleep(draw().micros(0, 1_000_000)).await;
    }
}

/// Returns the hosts of all other broker groups of the cluster.
pub fn hosts_except(world: &World, index: usize) -> Vec<u64> {
    MEMBERS
        .filter(|other| *other != index)
        .flat_map(|other| world.broker_group(other).hosts)
        .collect()
}

/// Injects crashes and partitions. The first one often hits a change in progress.
async fn disrupt(world: &World) {
    sleep(draw().micros(0, 10_000)).await;
    for _ in 0..draw().between(1, 3) {
        let index = any_member();
        let hosts = world.broker_group(index).hosts;
        let other = (index + 1) % MEMBERS.end;
        let kind = draw().between(0, 6);
        trace::record(format_args!("fault {kind} hits broker group {index}"));
        match kind {
            0 => world.kill_broker_group(index),
            1 => world
                .leader(index)
                .into_iter()
                .for_each(|(process, _)| world.kill(process.node_id())),
            2 => set_cut(&hosts, &world.broker_group(other).hosts, true),
            3 => set_cut(&hosts, &NAME_SERVERS, true),
            4 => NAME_SERVERS[index % 2..].iter().for_each(|host| world.kill(*host)),
            _ => set_cut(&hosts, &hosts_except(world, index), true),
        }
        sleep(draw().micros(0, 4_000_000)).await;
    }
}

/// Reads a backup from the leader of a broker group.
pub async fn back_up(world: &World, index: usize) -> Option<Backup> {
    let (process, leader) = world.leader(index)?;
    process.run(read_backup(leader.raft())).await.ok()
}

/// Restores a backup on the first host of a broker group, and starts all its nodes.
pub async fn restore(world: &World, index: usize, backup: Backup) {
    let host = world.broker_group(index).hosts[0];
    let tool = world.start_process(host).expect("the host is stopped");
    tool.disk().wipe();
    let storage = world.start_process(1000 + host).expect("no other restore is running");
    let location =
        storage.directory().join(world.model.lock().new_name("backup")).display().to_string();
    let machine = Applier::for_recovery();
    if let Err(error) = tool.run(restore_backup(backup, tool.directory(), location, machine)).await
    {
        trace::violation(format_args!("the restore failed: {error}"));
    }
    world.kill(storage.node_id());
    world.kill(host);
    world.start(index).await;
    eventually(Duration::from_secs(10), || world.leader(index).is_some()).await;
}

/// Restores a backup as a test copy, changes it, and then connects it to the name servers.
async fn connect_test_copy(world: &World) {
    let original = any_member();
    let Some(backup) = back_up(world, original).await else { return };
    let copy = world.broker_groups.lock().len();
    let name =
        if draw().one_in(2) { format!("copy-{copy}") } else { world.broker_group(original).name };
    trace::record(format_args!("a test copy of broker group {original} starts as {name}"));
    let hosts = vec![100 + copy as u64];
    world.broker_groups.lock().push(BrokerGroup { name, hosts, has_name_servers: false });
    restore(world, copy, backup).await;
    if !draw().one_in(3) {
        admin::promote(world, copy).await;
    }
    vandalize(world, copy).await;
    world.kill_broker_group(copy);
    world.broker_groups.lock()[copy].has_name_servers = true;
    world.start(copy).await;
    sleep(Duration::from_secs(5)).await;
    vandalize(world, copy).await;
    make_changes(world, MEMBERS.collect()).await;
    world.kill_broker_group(copy);
}

/// Deletes a topic and creates a user in a broker group that must have no say in the cluster.
async fn vandalize(world: &World, index: usize) {
    // A member's producer would create the deleted topic again, unless another member that stores it
    // must confirm the deletion. The admission of a deposed owner then deletes that new topic.
    let is_shared = |placement: Vec<usize>| placement.len() > 1 && placement.contains(&index);
    let mut topics = world.model.lock().topics.clone();
    topics.retain(|name, _| !MEMBERS.contains(&index) || is_shared(world.placement(name)));
    let topic = pick(topics.into_keys());
    admin::delete_topic(world, index, &topic.unwrap_or_default()).await;
    let name = world.model.lock().new_name("intruder");
    admin::create_user(world, index, &name).await;
    world.model.lock().revoked_users.insert(name);
}

/// Returns the owner of the catalog in a converged cluster.
pub fn owner(world: &World) -> Option<usize> {
    let (_, leader) = world.leader(0)?;
    let name = leader.state().read().catalog.header.owner()?.name.clone();
    MEMBERS.into_iter().find(|index| world.broker_group(*index).name == name)
}

/// Promotes the first of `survivors` that has the newest copy.
pub async fn promote_one(world: &World, survivors: &[usize]) {
    for survivor in survivors {
        if admin::promote(world, *survivor).await {
            return;
        }
    }
    trace::violation(format_args!("no surviving broker group could be promoted"));
}

/// Destroys a broker group, which may be the owner, and restores an outdated backup of it.
async fn restore_member(world: &World) {
    let Some(lost) = pick(MEMBERS.filter(|index| world.broker_group(*index).hosts.len() == 1))
    else {
        return;
    };
    let acknowledged: Vec<_> = world
        .model
        .lock()
        .topics
        .values()
        .flat_map(|topic| topic.messages.keys().cloned())
        .collect();
    let Some(backup) = back_up(world, lost).await else { return };
    make_changes(world, MEMBERS.collect()).await;
    checks::wait_for_convergence(world).await;
    let was_owner = owner(world) == Some(lost);
    trace::record(format_args!("broker group {lost} loses its disk (owner: {was_owner})"));
    world.kill_broker_group(lost);
    let survivors: Vec<_> = MEMBERS.filter(|index| *index != lost).collect();
    if was_owner {
        promote_one(world, &survivors).await;
    }
    make_changes(world, survivors.clone()).await;
    restore(world, lost, backup).await;
    admin::admit(world, survivors[0], lost).await;
    checks::wait_for_convergence(world).await;
    // Until its admission, the restored broker group had no routes and outdated topics.
    for topic in world.model.lock().topics.values_mut() {
        topic.messages.retain(|id, stored_in| *stored_in != lost || acknowledged.contains(id));
    }
}

/// Cuts the owner off and promotes another broker group, while the old owner keeps running.
async fn replace_isolated_owner(world: &World) {
    let Some(old) = owner(world) else { return };
    trace::record(format_args!("the owner, broker group {old}, is isolated"));
    let hosts = world.broker_group(old).hosts;
    set_cut(&hosts, &hosts_except(world, old), true);
    // While it still reaches the name servers, the owner makes changes that the promotion discards.
    let has_diverged = !draw().one_in(3);
    if has_diverged {
        vandalize(world, old).await;
    }
    set_cut(&hosts, &NAME_SERVERS, true);
    let survivors: Vec<_> = MEMBERS.filter(|index| *index != old).collect();
    promote_one(world, &survivors).await;
    make_changes(world, survivors.clone()).await;
    world.heal().await;
    if has_diverged {
        sleep(Duration::from_secs(10)).await;
        vandalize(world, old).await;
        admin::admit(world, survivors[0], old).await;
    }
}
