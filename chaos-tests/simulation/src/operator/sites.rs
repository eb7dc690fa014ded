//! The operator's site switches, and the promotion of the standby after the loss of the active site.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::{join, join_all};
use raftmq_broker::simulation::AdminService;
use raftmq_env::{draw, trace};
use raftmq_history::{Action, Phase};
use raftmq_proto::raftmq as wire;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use super::catalog;
use super::moves::Move;
use crate::cluster::{ADMIN_TIMEOUT, Cluster, admin, set_cut};
use crate::group::nodes::{
    BrokerGroup, CLIENT_TIMEOUTS_END, Crash, Fate, NAME_SERVERS, heal_links, wait_for_rejoin,
};
use crate::plan::Feature;
use crate::random::random_duration;
use crate::wait::{retry, wait_until_resolved};

/// Makes the standby site active in every broker group, while `fault` hits.
pub async fn switch(cluster: &Cluster, fault: impl Future<Output = ()>) {
    let switches = cluster.groups.iter().map(async |group| {
        let site = group.begin_switch();
        let request = wire::SwitchSiteRequest { site: site.to_owned(), execute: true };
        retry("switch the site", async || {
            admin!(group, switch_site, request.clone())?;
            let leader = group.leader().context("there is no leader")?;
            ensure!(group.site(leader) == site, "node {leader} still leads");
            Ok(())
        })
        .await;
        group.end_switch(site);
    });
    let disruption = async {
        sleep(random_duration(0, 150)).await;
        fault.await;
    };
    join(join_all(switches), disruption).await;
    cluster.record_coverage("action SwitchSite");
}

/// The standby node whose log a broker group continues, as the preview of the promotion shows it.
struct Preview<'a> {
    group: &'a BrokerGroup,
    node_id: u64,
    broker_group_id: u64,
    complete_until_ms: u64,
    /// The nodes of the lost site.
    lost: Vec<u64>,
}

/// Loses the active site while some standbys lag, promotes the standby, and makes the lost site rejoin.
pub async fn lose_active_site(cluster: &Arc<Cluster>) {
    let has_move = cluster.plan.has(Feature::Moves) && !draw().one_in(4);
    let planned = if has_move { Some(Move::choose(cluster).await) } else { None };
    for group in &cluster.groups {
        wait_for_rejoin(group).await;
        wait_until_resolved(|| lagging_standby(group)).await;
    }
    // These links break for less time than it takes to report a standby as down, so moves must wait.
    let lagging: Vec<_> = match planned.as_ref().filter(|_| !draw().one_in(4)) {
        Some(planned) => vec![if draw().one_in(2) { planned.source } else { planned.target }],
        None => cluster.groups.iter().filter(|_| draw().one_in(2)).collect(),
    };
    for group in lagging {
        let [active, standby] = group.site_hosts();
        set_cut(&active, &standby, true);
    }
    let start_move = async {
        if let Some(planned) = &planned {
            planned.start().await;
        }
    };
    let _may_hang = timeout(Duration::from_secs(2), start_move).await;
    sleep(random_duration(0, 5000)).await;

    let lost: Vec<_> = cluster.groups.iter().map(|group| stop_active_site(group)).collect();
    // A standby that restarts now does not learn which of its entries are committed.
    for group in cluster.groups.iter().filter(|_| draw().one_in(3)) {
        group.kill(group.any_id(), Crash::default(), "restarted after the loss of the active site");
    }
    sleep(CLIENT_TIMEOUTS_END).await;
    let previews = cluster.groups.iter().zip(lost).map(|(group, lost)| preview(group, lost));
    let previews = match join_all(previews).await.into_iter().collect::<Result<Vec<_>, _>>() {
        Ok(previews) => previews,
        Err(error) => return trace::violation(format_args!("the preview failed: {error:#}")),
    };
    let unshipped = record_rollback(cluster, &previews);
    join_all(previews.iter().map(promote)).await;
    rebuild_cluster(cluster).await;
    for group in &cluster.groups {
        group.is_reachable.store(true, Ordering::Relaxed);
    }
    cluster.record_coverage("action PromoteSite");

    sleep(random_duration(0, 5000)).await;
    restart_lost_site(cluster, &previews).await;
    let saved = join_all(previews.iter().map(list_unshipped)).await;
    if let Some(id) = unshipped.iter().find(|id| !saved.iter().any(|ids| ids.contains(*id))) {
        trace::violation(format_args!("the lost site does not list the unshipped {id}"));
    }
    join_all(previews.iter().map(rejoin)).await;
    cluster.heal_links();
}

/// Describes why the leader does not report a standby that follows it closely.
fn lagging_standby(group: &BrokerGroup) -> Option<String> {
    let sites = group.leader_node().map(|(_, leader)| leader.raft().status().standby_sites);
    let is_close = |site: &wire::StandbyStatus| {
        !site.is_down && !site.is_fetching && site.lag_ms.is_some_and(|lag_ms| lag_ms < 1000)
    };
    let has_standby = sites.iter().flatten().any(is_close);
    (!has_standby).then(|| format!("the standby of {} lags: {sites:?}", group.name))
}

/// Cuts the power of the active site, and returns its nodes.
fn stop_active_site(group: &BrokerGroup) -> Vec<u64> {
    group.is_reachable.store(false, Ordering::Relaxed);
    let lost = group.active_ids();
    let site = group.begin_switch();
    for node_id in &lost {
        group.set_fate(*node_id, Fate::Lost);
        group.kill(*node_id, Crash { power_lost: true, ..Crash::default() }, "site lost");
    }
    group.end_switch(site);
    lost
}

/// Calls an admin method on one node.
async fn call_node<T: Send + 'static, F>(
    group: &BrokerGroup,
    node_id: u64,
    request: impl FnOnce(AdminService) -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
{
    let (process, broker) = group.node(node_id).context("the node is down")?;
    let response = timeout(ADMIN_TIMEOUT, process.run(Box::pin(request(broker.admin()))));
    tokio::select! {
        biased;
        response = response => Ok(response??.into_inner()),
        _ = process.wait_for_exit() => anyhow::bail!("the node died"),
    }
}

async fn preview(group: &BrokerGroup, lost: Vec<u64>) -> anyhow::Result<Preview<'_>> {
    let log_end = |node_id: &u64| group.node(*node_id).map(|(_, node)| node.raft().log().last());
    let node_id = group.ids().max_by_key(log_end).context("there is no standby")?;
    let status = call_node(group, node_id, async |admin| {
        admin.cluster_status(Request::new(wire::ClusterStatusRequest {})).await
    });
    let wire::ClusterStatusResponse { broker_group_id, complete_until_ms, .. } = status.await?;
    Ok(Preview { group, node_id, broker_group_id, complete_until_ms, lost })
}

/// Cuts the models at the ends of the promoted logs, and records that the later messages may be missing.
/// Returns those that were acknowledged. None may be older than the previewed time.
fn record_rollback(cluster: &Cluster, previews: &[Preview<'_>]) -> BTreeSet<String> {
    let mut cut = Vec::new();
    for Preview { group, node_id, complete_until_ms, .. } in previews {
        let applied =
            group.node(*node_id).map_or(0, |(_, node)| node.raft().status().applied_index);
        let last = group.checks.last_committed_on(&group.disk(*node_id)).max(applied);
        cut.extend(group.checks.cut_after(last).into_iter().map(|cut| (cut, *complete_until_ms)));
        group.checks.begin_group();
        group.ids().for_each(|node_id| group.forget(node_id));
    }
    let mut history = cluster.history.lock();
    let acknowledged_ms: BTreeMap<_, _> = (history.events.0.iter())
        .filter_map(|event| match (&event.action, event.phase) {
            (Action::Send { value, .. }, Phase::Ok) => Some((value.clone(), event.wall_ms)),
            _ => None,
        })
        .collect();
    let mut unshipped = BTreeSet::new();
    for ((id, stored_ms), complete_until_ms) in cut {
        // A move or an outbox has copied a message that its first broker group had shipped.
        let was_shipped = cluster
            .groups
            .iter()
            .any(|group| group.checks.stored_ms(&id).is_some_and(|first_ms| first_ms <= stored_ms));
        let Some(message) = history.messages.get_mut(&id).filter(|_| !was_shipped) else {
            continue;
        };
        message.is_lost = true;
        let Some(acknowledged_ms) = acknowledged_ms.get(&id) else { continue };
        if stored_ms.max(*acknowledged_ms) < complete_until_ms {
            trace::violation(format_args!(
                "{id} was acknowledged at {acknowledged_ms}, but a log that is complete until \
                 {complete_until_ms} lacks it"
            ));
        }
        if !message.rolls_back {
            unshipped.insert(id);
        }
    }
    history.record_rollback();
    unshipped
}

/// May crash a node during its next step, which its next start must then repeat.
fn crash_sometimes(group: &BrokerGroup, node_id: u64) {
    if draw().one_in(2) {
        let change = draw().between(1, 60);
        group.set_next_crash(node_id, Crash { power_lost: draw().one_in(2), ..Crash::default() });
        group.disk(node_id).set_faults(|faults| faults.crash_at_change = Some(change));
    }
}

async fn promote(&Preview { group, node_id, broker_group_id, .. }: &Preview<'_>) {
    crash_sometimes(group, node_id);
    // The restart of a simulated node ends its process before the response.
    retry("promote a standby", async || {
        let (_, node) = group.node(node_id).context("the node is down")?;
        if node.raft().broker_group_id() == broker_group_id {
            let request = Request::new(wire::PromoteStandbyRequest { broker_group_id });
            call_node(group, node_id, async |admin| admin.promote_standby(request).await).await?;
        }
        Ok(())
    })
    .await;
    wait_for_rejoin(group).await;
}

/// Promotes the newest catalog, and admits the other broker groups.
async fn rebuild_cluster(cluster: &Cluster) {
    let version = |group: &&Arc<BrokerGroup>| {
        group.leader_node().map(|(_, leader)| leader.state().read().catalog.header.version())
    };
    let owner = cluster.groups.iter().max_by_key(version).expect("a cluster has a broker group");
    if cluster.plan.has_several_groups() {
        retry("promote the catalog", async || {
            ensure!(catalog::promote(owner).await, "{} was rejected", owner.name);
            Ok(())
        })
        .await;
        cluster.record_coverage("action Promote");
    }
    for group in cluster.groups_except(owner) {
        catalog::admit_via(owner, group).await;
    }
}

/// Restarts the lost site, which may first run on its own. Its nodes must then stop by themselves.
async fn restart_lost_site(cluster: &Cluster, previews: &[Preview<'_>]) {
    let lost = || previews.iter().flat_map(|own| own.lost.iter().map(|id| (own.group, *id)));
    let lost_hosts: Vec<_> = lost().map(|(group, node_id)| group.host(node_id)).collect();
    let others: Vec<_> = cluster.groups.iter().flat_map(|group| group.hosts()).collect();
    set_cut(&lost_hosts, &others, true);
    set_cut(&lost_hosts, &NAME_SERVERS, true);
    lost().for_each(|(group, node_id)| group.set_fate(node_id, Fate::Replaced));
    if draw().one_in(2) {
        sleep(random_duration(0, 5000)).await;
    }
    // Either a name server or a peer must suffice.
    let hears_name_servers = cluster.plan.has_several_groups() && draw().one_in(2);
    set_cut(&lost_hosts, if hears_name_servers { &NAME_SERVERS } else { &others }, false);
    wait_until_resolved(|| {
        let has_stopped = |(group, node_id): &(&BrokerGroup, u64)| {
            group.node(*node_id).is_some_and(|(_, node)| node.raft().successor().is_some())
        };
        let (group, node_id) = lost().find(|node| !has_stopped(node))?;
        Some(format!("the replaced node {node_id} of {} has not stopped", group.name))
    })
    .await;
    set_cut(&lost_hosts, &others, false);
    set_cut(&lost_hosts, &NAME_SERVERS, false);
}

/// Returns the IDs of the unshipped messages in the longest log of the lost site.
async fn list_unshipped(Preview { group, lost, .. }: &Preview<'_>) -> BTreeSet<String> {
    let log_end = |node_id: &&u64| group.node(**node_id).map(|(_, node)| node.raft().log().last());
    let node_id = *lost.iter().max_by_key(log_end).expect("the lost site has a node");
    let mut ids = BTreeSet::new();
    let mut next_index = Some(0);
    retry("list the unshipped messages", async || {
        while let Some(from_index) = next_index {
            let request = Request::new(wire::ListUnshippedRequest { from_index });
            let page = call_node(group, node_id, async |admin| admin.list_unshipped(request).await);
            let page = page.await?;
            ids.extend(page.messages.into_iter().filter_map(|own| Some(own.message?.message_id)));
            next_index = page.next_index;
        }
        Ok(())
    })
    .await;
    ids
}

async fn rejoin(Preview { group, broker_group_id, lost, .. }: &Preview<'_>) {
    for node_id in lost.iter().copied() {
        // The checks begin with the next start.
        group.forget(node_id);
        group.set_fate(node_id, Fate::Member);
        retry("make a replaced node rejoin", async || {
            let (_, node) = group.node(node_id).context("the node is down")?;
            if node.raft().successor().is_some() {
                let request = wire::RejoinSuccessorRequest { broker_group_id: *broker_group_id };
                let request = Request::new(request);
                let rejoin = async |admin: AdminService| admin.rejoin_successor(request).await;
                call_node(group, node_id, rejoin).await?;
            }
            Ok(())
        })
        .await;
    }
    heal_links(group);
    wait_for_rejoin(group).await;
    group.checks.set_quorum(group.quorum_min());
}
