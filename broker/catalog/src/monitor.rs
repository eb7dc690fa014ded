//! Reports the broker groups that are down or rejected, and the settings that have no effect.

use raftmq_core::config::{Config, cluster_setting_texts};
use raftmq_core::node::Node;
use raftmq_proto::raftmq::{BrokerGroup, ListClusterResponse};
use raftmq_raft_store::Problem;
use raftmq_raft_store::outages::{Outage, OutageLog};
use raftmq_raft_store::timer::sleep_aligned;

use crate::peer;
use crate::shared::{POLL_INTERVAL, shared};

/// The number of broker groups for which one more `POLL_INTERVAL` passes between two listings.
const BROKER_GROUPS_PER_INTERVAL: usize = 20;

/// The number of successive rounds after which the monitor reports that retention waits for a member.
const SILENT_ROUNDS_MIN: usize = 3;

/// Monitors the cluster. Never returns.
pub(crate) async fn run(node: &Node) {
    let mut outages = OutageLog::default();
    let mut settings = node.config.cluster_settings().into();
    let mut silent_rounds = 0;
    loop {
        for _ in 0..=node.catalog().members.len() / BROKER_GROUPS_PER_INTERVAL {
            sleep_aligned(POLL_INTERVAL).await;
        }
        if std::mem::replace(&mut settings, node.settings()) != settings {
            report_overridden_settings(node);
        }
        report_applicants(node);
        report_waiting_retention(node, &mut silent_rounds);
        node.raft.problems.update(Problem::Quarantine, describe_quarantine(node));
        let listing = refresh_listing(node).await.unwrap_or_default();
        report_outages(node, &listing.broker_groups, &mut outages);
        let probed = probe_unlisted(node, &listing.broker_groups).await;
        *shared(node).probed.lock() = probed;
    }
}

/// Withdraws the reports of a node that is no longer the leader.
pub(crate) fn clear(node: &Node) {
    node.set_broker_groups_up(Vec::new());
    shared(node).probed.lock().clear();

    node.raft.problems.clear(Problem::Catalog);
    node.raft.problems.clear(Problem::Quarantine);
    node.raft.problems.clear(Problem::UnconfirmedCatalog);
    node.raft.problems.clear(Problem::OtherBrokerGroups);
}

/// Asks the name servers for the broker groups, and caches the running ones. Returns `None` if no name
/// server responds.
pub(crate) async fn refresh_listing(node: &Node) -> Option<ListClusterResponse> {
    let listing = node.query_name_servers().await;
    *shared(node).last_listing.lock() = Some(listing.clone().unwrap_or_default());
    shared(node).first_listed_at.get_or_init(tokio::time::Instant::now);
    let listing = listing?;
    shared(node).listed.lock().clone_from(&listing.broker_groups);
    Some(listing)
}

/// Makes this broker group known to the listed ones that may not find it. A fenced or restored broker
/// group registers no routes, but may be the only one that has a revocation. Never returns.
pub(crate) async fn announce(node: &Node) {
    loop {
        sleep_aligned(POLL_INTERVAL).await;
        let version = node.catalog().version();
        let mut listed = shared(node).listed.lock().clone();
        let is_listed = listed.iter().any(|other| peer::is_local(node, other));
        // A broker group on another timeline may rely on another name server.
        listed.retain(|other| {
            other.catalog().cluster_id == version.cluster_id
                && !peer::is_local(node, other)
                && (!is_listed || other.catalog().timeline_id != version.timeline_id)
        });
        let members: Vec<_> = listed.iter().map(peer::listed_member).collect();
        peer::describe_all(node, &members).await;
    }
}

/// Requests the catalog versions of the members that `listed` lacks, so that a leader finds a newer copy
/// even if its name servers are down or wrong.
async fn probe_unlisted(node: &Node, listed: &[BrokerGroup]) -> Vec<BrokerGroup> {
    // A restored broker group ignores the members in its copy, because it may be a test copy.
    if !node.is_in_catalog() {
        return Vec::new();
    }
    let mut members = node.catalog().members.clone();
    members.retain(|member| {
        member.name != node.config.broker_group
            && listed.iter().all(|other| other.broker_group_id != member.broker_group_id)
    });
    let copies = peer::describe_all(node, &members).await;
    let running = members.into_iter().zip(copies).filter_map(|(member, copy)| {
        let copy = copy?;
        Some(BrokerGroup {
            name: member.name,
            broker_group_id: member.broker_group_id,
            catalog: copy.version,
            is_catalog_owner: copy.owner_member_id == member.member_id,
            ..Default::default()
        })
    });
    running.collect()
}

/// Shows in the node's status and log why the owner rejects other broker groups.
pub(crate) fn report_applicants(node: &Node) {
    let mut reasons: Vec<_> =
        shared(node).applicants().iter().map(|applicant| applicant.rejection.to_string()).collect();
    // A member is not rejected for this, because stricter settings reach one broker group at a time.
    let own = crate::report::Report::of(node);
    let is_owner = crate::writer::is_owner(node);
    let followers = shared(node).followers.borrow().clone();
    for other in followers.values().filter(|_| is_owner) {
        if other.tls() != own.tls() {
            let weaker = if other.tls() < own.tls() { &other.name } else { &own.name };
            reasons.push(format!(
                "broker group {weaker} accepts plaintext connections that other members do not; \
                 check its allow_plaintext"
            ));
        }
        if let Some(problem) = other.durability_problem(node) {
            reasons.push(format!("broker group {} may lose messages: {problem}", other.name));
        }
    }
    reasons.sort();
    reasons.dedup();
    node.raft
        .problems
        .update(Problem::OtherBrokerGroups, (!reasons.is_empty()).then(|| reasons.join("; ")));
}

/// Shows in the node's status why retention or tiering waits. `rounds` counts how long it has waited.
fn report_waiting_retention(node: &Node, rounds: &mut usize) {
    let catalog = node.catalog();
    let known = shared(node).silent_member(&catalog).map(|name| (name, "forget it"));
    let unknown =
        shared(node).unknown_member(&catalog).map(|name| (name, "restart the name servers"));
    let unsettled = crate::source::unsettled_copy(node).map(|name| (name, "restart this node"));
    let silent = known.or(unknown).or(unsettled).filter(|_| crate::writer::is_owner(node));
    let text = silent.map(|(name, remedy)| {
        format!(
            "retention waits in all broker groups until their disks are nearly full, because broker \
             group {name} may have a newer catalog; start or admit it, or {remedy} if it is lost"
        )
    });
    let text = text.or_else(|| crate::clone::tiering_problem(node));
    *rounds = if text.is_some() { *rounds + 1 } else { 0 };
    node.raft
        .problems
        .update(Problem::UnconfirmedCatalog, text.filter(|_| *rounds >= SILENT_ROUNDS_MIN));
}

/// Describes a quarantined topic of this broker group and the remedy, if there is one.
pub fn describe_quarantine(node: &Node) -> Option<String> {
    let state = node.state.read();
    let topic = state.quarantined()?;
    Some(format!(
        "a copy of a topic with {} bytes is quarantined, because a broker group has run on older or \
         restored data; it may hold the only copy of some messages, so run `raftmq topic undelete {}`, \
         and then consume or delete that topic",
        topic.stored_bytes(),
        raftmq_proto::names::shell_quote(&topic.record.name)
    ))
}

fn report_outages(node: &Node, listed: &[BrokerGroup], outages: &mut OutageLog) {
    let is_listed = |id: u64| listed.iter().any(|other| other.broker_group_id == id);
    // A name server that does not list this broker group has just started or serves another cluster.
    if !is_listed(node.raft.broker_group_id()) {
        return;
    }
    let members = node.other_members();
    let is_up: Vec<_> = members
        .iter()
        .map(|member| (member.name.clone(), is_listed(member.broker_group_id)))
        .collect();
    outages.retain(|outage| matches!(outage, Outage::BrokerGroup(name) if is_up.iter().any(|(member, _)| member == name)));
    let down = members.into_iter().filter(|member| !is_listed(member.broker_group_id));
    let down = down.map(|member| {
        let cause = format!("no name server lists a leader at {}", member.peer_addresses.join(","));
        (Outage::BrokerGroup(member.name), cause)
    });
    outages.update(&down.collect());
    node.set_broker_groups_up(is_up);
}

fn report_overridden_settings(node: &Node) {
    let has_safeguards = node.catalog().safeguards.is_some();
    let defaults = cluster_setting_texts(&Config::default().cluster_settings());
    let configured = cluster_setting_texts(&node.config.cluster_settings());
    for (own, (key, value)) in configured.iter().zip(cluster_setting_texts(&node.settings())) {
        if own.1 != value && (has_safeguards || !defaults.contains(own)) {
            tracing::warn!(
                key,
                configured = own.1,
                value,
                next = "change it with `raftmq config set`",
                "the catalog overrides a configured setting"
            );
        }
    }
}
