//! Gray failures and wrong clocks. The availability of the group is checked while they last.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use raftmq_broker::Timing;
use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::net::{self, LinkQuality};
use raftmq_env::{Process, draw, time, trace};
use raftmq_history::{ALL_CLOCKS_AHEAD, Action, FaultStage};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::group::nodes::{BrokerGroup, Crash, heal_links, transfer, wait_for_healthy};
use crate::load::{producer, topics};
use crate::plan::GrayFault;
use crate::wait::eventually;

/// The time within which sends must resume, with the default election timeouts.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The time for which sends must then stay fast.
const STABLE_TIME: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// The duration of a clock error. It exceeds the time after which a leader believes the clocks.
const CLOCK_ERROR_TIME: Duration = Duration::from_secs(25);
/// The number of unapplied entries that a slow applier has when the leader is killed.
const BACKLOG_ENTRIES: u64 = 200;
const DAY_MS: u64 = 86_400_000;

/// Injects `fault` into a healthy group, and heals it afterwards.
pub async fn inject(cluster: &Arc<Cluster>, group: &BrokerGroup, fault: GrayFault) {
    if !wait_for_healthy(group, PAUSE_MAX).await {
        return;
    }
    let Some(leader) = group.leader() else { return };
    let followers: Vec<_> = group.ids().filter(|node_id| *node_id != leader).collect();
    let is_outbound = draw().one_in(2);
    let disk = group.disk(leader);
    trace::record(format_args!("{fault:?} hits the leader {leader} (outbound: {is_outbound})"));
    match fault {
        GrayFault::LargePacketLoss
        | GrayFault::OneWayPartition
        | GrayFault::PartialPartition
        | GrayFault::DistantLeader => {
            let peers: Vec<_> = followers.iter().map(|node_id| group.host(*node_id)).collect();
            degrade_links(fault, group.host(leader), &peers, is_outbound);
        }
        GrayFault::HungLog => disk.set_faults(|faults| faults.hangs = true),
        GrayFault::StutteringDisk => disk.set_faults(|faults| faults.stutters = true),
        GrayFault::HungStateStore => {
            disk.set_faults(|faults| faults.state_store_hangs = true);
            tokio::spawn(producer::burst(cluster.clone(), group.index));
        }
        GrayFault::StutteringProcess => return stutter(cluster, group, leader, &followers).await,
        GrayFault::EquallySlowDisks => return slow_all_disks(group).await,
        GrayFault::WrongClock => return skew_one_clock(group, leader, &followers).await,
        GrayFault::SlowApplier => {
            return kill_beside_backlog(cluster, group, leader, &followers).await;
        }
        GrayFault::ClockStep => {
            join(step_all_clocks(cluster), check_availability(cluster, group, fault, &followers))
                .await;
            return;
        }
    }
    check_availability(cluster, group, fault, &followers).await;
    let has_quorum = !matches!(fault, GrayFault::OneWayPartition | GrayFault::PartialPartition);
    let still_leads = group.node(leader).is_some_and(|(_, old)| old.leading_term().is_some());
    // Sends can succeed without the leader's disk, so their availability does not prove a failover.
    if fault == GrayFault::HungLog && still_leads {
        trace::violation(format_args!("node {leader} still leads although its log hangs"));
    }
    if !has_quorum && still_leads {
        trace::violation(format_args!("node {leader} still leads without a quorum"));
    }
    disk.set_faults(|faults| {
        faults.hangs = false;
        faults.stutters = false;
        faults.state_store_hangs = false;
    });
    heal_links(group);
    // The node reports its latency for this long, so it does not count as healthy before.
    sleep(PAUSE_MAX).await;
}

/// Injects a network fault into the links from or to the host `leader`.
pub fn degrade_links(fault: GrayFault, leader: u64, peers: &[u64], is_outbound: bool) {
    let links =
        peers.iter().map(|other| if is_outbound { (leader, *other) } else { (*other, leader) });
    match fault {
        GrayFault::LargePacketLoss => {
            links.for_each(|(from, to)| net::set_packet_bytes_max(from, to, 1500))
        }
        GrayFault::OneWayPartition => links.for_each(|(from, to)| net::set_cut(from, to, true)),
        // The leader keeps one follower less than it needs.
        GrayFault::PartialPartition => {
            for (from, to) in links.skip(peers.len() / 2 - 1) {
                net::set_cut(from, to, true);
                net::set_cut(to, from, true);
            }
        }
        GrayFault::DistantLeader => {
            let quality = LinkQuality { delay_us: (500_000, 600_000), ..LinkQuality::default() };
            links.for_each(|(from, to)| net::set_quality(from, to, quality));
        }
        _ => unreachable!("{fault:?} is not a network fault"),
    }
}

/// Sends through the `healthy` nodes, and checks that all slow or failed sends start within one
/// pause. A leader that stays, returns or flaps causes later ones.
async fn check_availability(
    cluster: &Arc<Cluster>,
    group: &BrokerGroup,
    fault: GrayFault,
    healthy: &[u64],
) {
    let scale = group.plan.timing.election_max.div_duration_f64(Timing::default().election_max);
    let pause_max = PAUSE_MAX.mul_f64(scale.max(1.0));
    let started_at = Instant::now();
    // After a drain, the probes would depend on another broker group.
    let is_local = cluster.placement(&topics::local(group.index)) == [group.index];
    let mut first_failure = None;
    for node_id in healthy.iter().cycle() {
        let sent_at = Instant::now();
        if sent_at - first_failure.unwrap_or(started_at) > pause_max + STABLE_TIME {
            return;
        }
        if is_local
            && !producer::probe(cluster, group.index, *node_id).await
            && sent_at - *first_failure.get_or_insert(sent_at) > pause_max
        {
            return trace::violation(format_args!(
                "sends through node {node_id} did not resume within {pause_max:?} of {fault:?}"
            ));
        }
        tokio::time::sleep_until(sent_at + PROBE_INTERVAL).await;
    }
}

async fn stutter(cluster: &Arc<Cluster>, group: &BrokerGroup, leader: u64, followers: &[u64]) {
    let Some((process, _)) = group.node(leader) else { return };
    stutter_during(
        &process,
        check_availability(cluster, group, GrayFault::StutteringProcess, followers),
    )
    .await;
    sleep(PAUSE_MAX).await;
}

/// Freezes a process repeatedly until `duration` completes.
async fn stutter_during(process: &Process, duration: impl Future<Output = ()>) {
    let freeze = async {
        loop {
            process.pause();
            sleep(Duration::from_millis(600)).await;
            process.resume();
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        () = freeze => (),
        () = duration => (),
    }
    process.resume();
}

/// Kills the leader while the follower that would campaign first has a backlog of unapplied entries.
async fn kill_beside_backlog(
    cluster: &Arc<Cluster>,
    group: &BrokerGroup,
    leader: u64,
    followers: &[u64],
) {
    let slow = followers[0];
    let current = &followers[1..];
    group.disk(slow).set_faults(|faults| faults.apply_us = 500_000);
    let has_backlog = || {
        let status = group.node(slow).map(|(_, broker)| broker.raft().status());
        status.is_some_and(|status| status.commit_index > status.applied_index + BACKLOG_ENTRIES)
    };
    let deadline = Instant::now() + 2 * PAUSE_MAX;
    while !has_backlog() && Instant::now() < deadline {
        join(producer::probe(cluster, group.index, leader), sleep(Duration::from_millis(10))).await;
    }
    if has_backlog() {
        let downtime = PAUSE_MAX + STABLE_TIME;
        group.kill(
            leader,
            Crash { downtime, ..Crash::default() },
            "killed while a follower has a backlog",
        );
        check_availability(cluster, group, GrayFault::SlowApplier, current).await;
    }
    group.disk(slow).set_faults(|faults| faults.apply_us = 0);
    sleep(PAUSE_MAX).await;
}

async fn slow_all_disks(group: &BrokerGroup) {
    let set = |flush_us| {
        group.ids().for_each(|node_id| {
            group.disk(node_id).set_faults(|faults| faults.flush_us = flush_us)
        });
    };
    // An earlier fault may still justify a change of leader.
    sleep(PAUSE_MAX).await;
    let before = group.checks.leader_count();
    let flush_us = draw().between(100_000, 1_000_000);
    set((flush_us * 3 / 4, flush_us));
    sleep(2 * PAUSE_MAX).await;
    if group.checks.leader_count() != before {
        trace::violation(format_args!(
            "the leader changed although all flushes took {flush_us} µs"
        ));
    }
    set(group.plan.flush_us);
    sleep(PAUSE_MAX + STABLE_TIME).await;
}

/// Returns a clock error of 8 hours to 400 days in either direction.
fn random_error_ms() -> i64 {
    let error_ms = draw().between(DAY_MS / 3, 400 * DAY_MS) as i64;
    if draw().one_in(3) { -error_ms } else { error_ms }
}

/// Restarts a node with a wrong clock and makes it the leader, while another node may be down.
/// `checks` compares the time of each entry with the true time.
async fn skew_one_clock(group: &BrokerGroup, leader: u64, followers: &[u64]) {
    let wrong = followers[0];
    group.set_clock_error_ms(wrong, random_error_ms());
    group.kill(wrong, Crash::default(), "restarted with a wrong clock");
    if draw().one_in(2) {
        group.kill(
            followers[1],
            Crash { downtime: CLOCK_ERROR_TIME, ..Crash::default() },
            "killed",
        );
    }
    if draw().one_in(2) {
        group.kill(leader, Crash::default(), "killed");
    }
    sleep(STABLE_TIME).await;
    transfer(group, group.leader().unwrap_or(leader), Some(wrong)).await;
    sleep(CLOCK_ERROR_TIME).await;
    group.set_clock_error_ms(wrong, 0);
}

/// Steps all clocks and then corrects them. The wall time must follow, but not the log time.
async fn step_all_clocks(cluster: &Cluster) {
    let record = |stage| {
        for group in &cluster.groups {
            group.checks.set_wall_time_wrong(stage == FaultStage::Begin);
        }
        cluster.history.lock().events.observe(Action::Fault {
            name: ALL_CLOCKS_AHEAD.to_owned(),
            targets: Vec::new(),
            stage,
            bit: None,
            evidence: None,
            parameters: serde_json::Value::Null,
        });
    };
    record(FaultStage::Begin);
    for error_ms in [random_error_ms(), 0] {
        for group in &cluster.groups {
            group.ids().for_each(|node_id| group.set_clock_error_ms(node_id, error_ms));
        }
        let has_followed = |group: &Arc<BrokerGroup>| {
            group.leader_node().is_some_and(|(_, leader)| has_wall_time_error(&leader, error_ms))
        };
        if !eventually(Duration::from_secs(60), || cluster.groups.iter().all(has_followed)).await {
            trace::violation(format_args!(
                "the wall time did not follow the clocks within a minute"
            ));
        }
    }
    // Delayed messages that the wrong time has released are due by then.
    sleep(STABLE_TIME).await;
    record(FaultStage::End);
}

/// Returns whether the wall time of a leader differs from the true time by `error_ms`.
fn has_wall_time_error(leader: &SimulatedBroker, error_ms: i64) -> bool {
    let expected_ms = time::true_wall_ms().saturating_add_signed(error_ms);
    let offset_ms = leader.state().clock_history().offset_ms();
    let wall_ms = leader.raft().clock().now().log_ms.get().saturating_add_signed(offset_ms);
    wall_ms.abs_diff(expected_ms) < 1000
}
