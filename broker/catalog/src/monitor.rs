//! Reports the broker groups that are down or rejected, and the settings that have no effect.

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_proto::raftmq::BrokerGroup;
use raftmq_raft_store::Problem;
use raftmq_raft_store::outages::{Outage, OutageLog};
use raftmq_raft_store::timer::{sleep_aligned, until_aligned};
use tokio_util::sync::CancellationToken;

use crate::settings;
use crate::shared::{POLL_INTERVAL, shared};

/// Monitors the cluster. Never returns.
pub(crate) async fn run(node: &Node) {
    let mut outages = OutageLog::default();
    loop {
        sleep_aligned(POLL_INTERVAL).await;
        report_applicants(node);
        node.raft.problems.update(Problem::Quarantine, describe_quarantine(node));
        report_outages(
            node,
            &node.refresh_listing().await.unwrap_or_default().broker_groups,
            &mut outages,
        );
    }
}

/// Withdraws the reports of a node that is no longer the leader.
pub(crate) fn clear(node: &Node) {
    node.set_broker_groups_up(Vec::new());

    node.raft.problems.clear(Problem::Catalog);
    node.raft.problems.clear(Problem::Quarantine);
    node.raft.problems.clear(Problem::OtherBrokerGroups);
}

/// Shows in the node's status and log why the owner rejects other broker groups.
pub(crate) fn report_applicants(node: &Node) {
    let reasons: Vec<_> =
        shared(node).applicants().iter().map(|applicant| applicant.rejection.to_string()).collect();
    node.raft
        .problems
        .update(Problem::OtherBrokerGroups, (!reasons.is_empty()).then(|| reasons.join("; ")));
}

/// Describes a quarantined topic of this broker group and the remedy, if there is one.
pub fn describe_quarantine(node: &Node) -> Option<String> {
    let state = node.state.read();
    let topic = state.quarantined()?;
    Some(format!(
        "a copy of a topic with {} bytes is quarantined, because a broker group was admitted, restored \
         or forgotten; it may hold the only copy of some messages, so run `raftmq topic undelete {}`, \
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
        let cause = "no name server lists a leader".to_owned();
        (Outage::BrokerGroup(member.name), cause)
    });
    outages.update(&down.collect());
    node.set_broker_groups_up(is_up);
}

/// Shows in the node's status and log which configured values have no effect, until `stop` is cancelled.
pub fn report_ignored_settings(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut delay = POLL_INTERVAL;
        // The first pause lets a restarted leader store its values.
        while stop.run_until_cancelled(tokio::time::sleep(delay)).await.is_some() {
            let mut texts = settings::ignored(&node.config, &node.catalog());
            texts.retain(|_| node.is_in_cluster());
            node.raft
                .problems
                .update(Problem::IgnoredSettings, (!texts.is_empty()).then(|| texts.join("; ")));
            delay = until_aligned(POLL_INTERVAL);
        }
    })
}
