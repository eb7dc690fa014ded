//! Reports the broker groups that are down or rejected, and the settings that have no effect.

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_diagnostics::problem;
use raftmq_proto::raftmq::{BrokerGroup, CatalogState, ProblemKind};
use raftmq_raft_store::timer::{sleep_aligned, until_aligned};
use tokio_util::sync::CancellationToken;

use crate::error::CatalogError;
use crate::settings;
use crate::shared::{POLL_INTERVAL, shared};

/// Monitors the cluster. Never returns.
pub(crate) async fn run(node: &Node) {
    loop {
        sleep_aligned(POLL_INTERVAL).await;
        report_applicants(node);
        node.update_problem(ProblemKind::TopicQuarantined, describe_quarantine(node));
        report_outages(node, &node.refresh_listing().await.unwrap_or_default().broker_groups);
    }
}

/// Withdraws the reports of a node that is no longer the leader.
pub(crate) fn clear(node: &Node) {
    report_catalog_error(node, None);
    node.raft.problems.clear(ProblemKind::BrokerGroupDown);
    node.raft.problems.clear(ProblemKind::BrokerGroupRejected);
    node.raft.problems.clear(ProblemKind::TopicQuarantined);
}

/// Reports why this broker group cannot join its cluster or follow the catalog.
pub(crate) fn report_catalog_error(node: &Node, error: Option<&CatalogError>) {
    let summary = error.map(ToString::to_string);
    // A drained broker group leaves its cluster on purpose, and has no clients.
    let is_drained = node.state.read().catalog.is_vacated();
    let (detached, unavailable) = match node.catalog_state() {
        CatalogState::Detached if is_drained => (None, None),
        CatalogState::Detached => (summary, None),
        CatalogState::New | CatalogState::Member => (None, summary),
    };
    node.update_problem(ProblemKind::BrokerGroupDetached, detached);
    node.update_problem(ProblemKind::CatalogUnavailable, unavailable);
}

/// Reports why the owner rejects other broker groups.
pub(crate) fn report_applicants(node: &Node) {
    let shared = shared(node);
    let applicants = shared.applicants();
    // A drained broker group has left on purpose, and may keep running for a while.
    let rejected = applicants.iter().filter(|applicant| !applicant.report.is_vacated);
    let reasons: Vec<_> = rejected.map(|applicant| applicant.rejection.to_string()).collect();
    let summary = (!reasons.is_empty()).then(|| reasons.join("; "));
    node.update_problem(ProblemKind::BrokerGroupRejected, summary);
}

/// Describes a quarantined topic of this broker group and the remedy, if there is one.
pub fn describe_quarantine(node: &Node) -> Option<String> {
    let state = node.state.read();
    let topic = state.quarantined()?;
    Some(format!(
        "a copy of a topic with {} bytes is quarantined, because a broker group was admitted, restored \
         or forgotten; it may hold the only copy of some messages, so run `{}`, \
         and then consume or delete that topic",
        topic.stored_bytes(),
        raftmq_proto::names::command_line("topic undelete", &topic.record.name, "")
    ))
}

fn report_outages(node: &Node, listed: &[BrokerGroup]) {
    let is_listed = |id: u64| listed.iter().any(|other| other.broker_group_id == id);
    let mut down = node.other_members();
    // A name server that does not list this broker group has just started or serves another cluster.
    let is_informed = is_listed(node.raft.broker_group_id());
    down.retain(|member| is_informed && !is_listed(member.broker_group_id));
    let problems = down
        .iter()
        .map(|member| problem::broker_group_down(&member.name, "no name server lists a leader"));
    node.raft.problems.replace(ProblemKind::BrokerGroupDown, problems);
}

/// Reports which configured values have no effect, until `stop` is cancelled.
pub fn report_ignored_settings(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut delay = POLL_INTERVAL;
        // The first pause lets a restarted leader store its values.
        while stop.run_until_cancelled(tokio::time::sleep(delay)).await.is_some() {
            let texts = if node.is_in_cluster() {
                settings::ignored(&node.config, &node.catalog())
            } else {
                Vec::new()
            };
            node.raft
                .problems
                .update(ProblemKind::SettingIgnored, (!texts.is_empty()).then(|| texts.join("; ")));
            delay = until_aligned(POLL_INTERVAL);
        }
    })
}
