//! `raftmq site`: the status of the sites, and the commands that change their roles.
//!
//! No command keeps any state. Each derives its next step from the nodes, so it can be repeated.

pub mod promote;
pub mod rejoin;
pub mod switch;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use raftmq_client::Admin;
use raftmq_proto::names::command_line;
use raftmq_proto::raftmq::{ClusterStatusRequest, ClusterStatusResponse, NodeStatusResponse};
use raftmq_proto::rpc;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use crate::status::{self, Overview};
use crate::{Exit, Failure};

/// The time in which a node must report its status. It waits for the lost members for 1 s.
const STATUS_TIMEOUT: Duration = Duration::from_millis(2500);
/// The time in which the broker groups must complete a change of roles.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The part that a site has in a broker group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The site has the voters.
    Active,
    /// The site follows the log.
    Standby,
    /// A promotion has replaced the broker group of the site's nodes.
    Replaced,
}

/// One site of one broker group.
#[derive(Debug, Serialize)]
pub struct SiteStatus {
    /// The name of the site.
    pub site: String,
    /// The name of the broker group.
    pub broker_group: String,
    /// The part that the site has in the broker group.
    pub role: Role,
    /// The number of its nodes.
    pub node_count: usize,
    /// The number of those that respond.
    pub reachable_count: usize,
    /// Whether the leader reports the standby as down.
    pub is_down: bool,
    /// Whether the standby still lacks older messages.
    pub is_fetching: bool,
    /// The number of committed entries that the standby lacks, if a leader knows it.
    pub lag_entries: Option<u64>,
    /// The age of the oldest of these entries.
    pub lag_ms: Option<u64>,
}

/// Returns the overview of the cluster, together with the replaced broker groups whose nodes still run.
///
/// # Errors
/// Fails if no node responds.
pub async fn overview(admin: &Admin) -> Result<Overview, Failure> {
    let mut overview = status::overview(admin).await?;
    let mut nodes = admin.nodes().await?;
    nodes.retain(|node| {
        !node.is_member && admin.broker_group().is_none_or(|name| name == node.broker_group)
    });
    let responses = join_all(nodes.iter().map(|node| Responder::query(admin.for_node(node)))).await;
    for Responder { status, own, .. } in responses.into_iter().flatten() {
        let mut known = overview.broker_groups.iter().map(|known| known.broker_group_id);
        if own.successor.is_some() && !known.any(|id| id == status.broker_group_id) {
            overview.broker_groups.push(status);
        }
    }
    Ok(overview)
}

/// Returns the sites of `broker_groups`, sorted by site and broker group.
pub fn statuses(broker_groups: &[ClusterStatusResponse]) -> Vec<SiteStatus> {
    let mut sites = Vec::new();
    for status in broker_groups {
        let mut by_site = BTreeMap::<_, Vec<_>>::new();
        for member in &status.members {
            by_site.entry(&member.site).or_default().push(member);
        }
        sites.extend(by_site.into_iter().map(|(site, members)| {
            let mut reported = status.leader().into_iter().flat_map(|own| &own.standby_sites);
            let standby =
                reported.find(|standby| standby.site == *site).cloned().unwrap_or_default();
            SiteStatus {
                site: site.clone(),
                broker_group: status.broker_group.clone(),
                role: match status.successor() {
                    Some(_) => Role::Replaced,
                    None if members[0].is_standby => Role::Standby,
                    None => Role::Active,
                },
                node_count: members.len(),
                reachable_count: members.iter().filter(|member| member.status.is_some()).count(),
                is_down: standby.is_down,
                is_fetching: standby.is_fetching,
                lag_entries: standby.lag_entries,
                lag_ms: standby.lag_ms,
            }
        }));
    }
    sites.sort_by(|a, b| (&a.site, &a.broker_group).cmp(&(&b.site, &b.broker_group)));
    sites
}

/// Fails if a promotion has created the broker group, but has not made it a member of the cluster.
pub fn check_promotion_ended(status: &ClusterStatusResponse) -> Result<(), Failure> {
    let is_member = status.catalog.as_ref().is_none_or(|catalog| catalog.is_member);
    let promotion = status.leader().and_then(|own| own.succession.as_ref()).filter(|_| !is_member);
    let Some(promotion) = promotion else { return Ok(()) };
    let name = &status.broker_group;
    let text = format!("broker group {name} was promoted, but is not a member of the cluster yet");
    let repeat = command_line("site promote", &promotion.site, "");
    Err(Failure::new(Exit::Unavailable, text).hint(format!("run `{repeat}` again")))
}

/// Returns whether all voters of a broker group are in `site`.
fn is_active_in(status: &ClusterStatusResponse, site: &str) -> bool {
    let mut active = status.members.iter().filter(|member| !member.is_standby);
    status.has_formed() && active.all(|member| member.site == site)
}

/// A running node.
struct Responder {
    /// The client that contacts only this node.
    admin: Admin,
    /// The node's view of its broker group.
    status: ClusterStatusResponse,
    own: NodeStatusResponse,
}

impl Responder {
    async fn query(admin: Admin) -> Result<Self, Failure> {
        let status =
            timeout(STATUS_TIMEOUT, admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS));
        let silent = || Failure::new(Exit::Unavailable, "a node did not report its status");
        let status = status.await.map_err(|_| silent())??;
        let own = status.responder().ok_or_else(silent)?.clone();
        Ok(Self { admin, status, own })
    }

    /// Returns the position of the node's last entry. The greatest belongs to the most complete log.
    fn log_end(&self) -> (u64, u64) {
        (self.own.last_log_term, self.own.last_log_index)
    }

    /// Returns the names of the other nodes of this node's site that are not among `running`.
    fn absent_peers(&self, running: &[Self]) -> Vec<String> {
        let peers = self.status.members.iter().filter(|member| member.site == self.own.site);
        let absent =
            peers.filter(|peer| running.iter().all(|node| node.own.node_id != peer.node_id));
        absent.map(|peer| peer.broker_name.clone()).collect()
    }
}

/// Returns the running nodes of each known broker group.
async fn responders(admin: &Admin) -> Result<BTreeMap<String, Vec<Responder>>, Failure> {
    let nodes = admin.nodes().await?;
    let responses = join_all(nodes.iter().map(|node| Responder::query(admin.for_node(node)))).await;
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    let mut failures = Vec::new();
    for (node, response) in nodes.into_iter().zip(responses) {
        let running = by_name.entry(node.broker_group).or_default();
        match response {
            Ok(responder) => running.push(responder),
            Err(failure) => failures.push(failure),
        }
    }
    // A rejection, such as that of a wrong key, says more than the silence of a lost node.
    match failures.into_iter().min_by_key(|failure| failure.exit() == Exit::Unavailable) {
        Some(failure) if by_name.values().all(Vec::is_empty) => Err(failure),
        _ => Ok(by_name),
    }
}

/// Repeats `attempt` until it succeeds. After [`CHANGE_TIMEOUT`], returns its last failure.
async fn persist<T>(mut attempt: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        match attempt().await {
            Err(failure) if Instant::now() >= deadline => {
                return Err(failure.hint("run the same command again; it continues from here"));
            }
            Err(failure) => tracing::debug!(reason = failure.message(), "waiting"),
            done => return done,
        }
        sleep(POLL_INTERVAL).await;
    }
}
