//! Moves the voters of each broker group to a standby site.

use futures::future::{join_all, try_join_all};
use raftmq_client::Admin;
use raftmq_proto::names::command_line;
use raftmq_proto::raftmq::{ClusterStatusRequest, SwitchSiteRequest};
use raftmq_proto::rpc;
use serde::Serialize;

use super::{is_active_in, persist};
use crate::{Exit, Failure, status};

/// A broker group after a switch.
#[derive(Debug, Serialize)]
pub struct Switched {
    /// Its name.
    pub broker_group: String,
    /// Its leader.
    pub leader_id: u64,
    /// Its voters.
    pub voter_ids: Vec<u64>,
    /// Whether the site was already active.
    pub was_active: bool,
}

/// Makes `site` active in the broker groups that `admin` selects, and waits for their new leaders.
///
/// # Errors
/// Changes nothing if any of them is unavailable, or if the site lags in any of them.
pub async fn run(admin: &Admin, site: &str) -> Result<Vec<Switched>, Failure> {
    let overview = status::overview(admin).await?;
    if let Some(name) = admin.broker_group().filter(|_| overview.broker_groups.is_empty()) {
        Failure::check_complete(&overview.missing)?;
        return Err(status::unknown_broker_group(name, &overview));
    }
    let mut members = overview.broker_groups.iter().flat_map(|status| &status.members);
    let has_site = members.any(|member| member.site == site);
    let promote = command_line("site promote", site, "");
    status::check_available(&overview.broker_groups, &overview.missing)
        .map_err(|failure| failure.hint(format!("if the active site is lost, run `{promote}`")))?;
    if !has_site {
        let text = format!("no broker group has a node in site {site}");
        return Err(Failure::new(Exit::NotFound, text).hint(
            "list the sites with `raftmq site status`; a replaced site needs `raftmq site rejoin`",
        ));
    }
    let current = overview.broker_groups.iter().filter(|status| status.successor().is_none());
    let admins: Vec<_> =
        current.map(|status| admin.for_broker_group(&status.broker_group)).collect();
    let request = |execute| SwitchSiteRequest { site: site.to_owned(), execute };
    let checks = admins.iter().map(|admin| admin.call(request(false), rpc::SWITCH_SITE));
    let checked = try_join_all(checks).await?;
    let switches = admins.iter().zip(checked).map(async |(admin, checked)| {
        persist(async || {
            let voter_ids = admin.call(request(true), rpc::SWITCH_SITE).await?.voter_ids;
            let status = admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await?;
            let leader =
                status.leader().filter(|own| own.site == site && is_active_in(&status, site));
            let broker_group = status.broker_group.clone();
            let Some(leader) = leader else {
                let text = format!("broker group {broker_group} has no leader in site {site}");
                return Err(Failure::new(Exit::Unavailable, text));
            };
            let was_active = checked.was_active;
            Ok(Switched { broker_group, leader_id: leader.node_id, voter_ids, was_active })
        })
        .await
    });
    join_all(switches).await.into_iter().collect()
}
