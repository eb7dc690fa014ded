//! Follows the standby sites of the group: which nodes are in one, and what each site lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use raftmq_diagnostics::problem;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq::{self as wire, ProblemKind, StandbyStatus};

use super::{Member, Metrics, match_index};
use crate::commit_log::format::FrameKind;
use crate::network::probe::STATUS_TIMEOUT;
use crate::segments::Sources;
use crate::sites;
use crate::timer::sleep_aligned;
use crate::types::{Membership, Node, NodeId};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time without a following node after which a site is down. It is longer than a restart.
const DOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The lag from which a site is behind.
const LAG_MAX: Duration = Duration::from_secs(30);
/// The time for which a node still serves clients after a switch. Clients fetch their routes every 30 s.
const DRAIN_TIME: Duration = Duration::from_secs(60);

/// A node's view of the standby sites.
#[derive(Default)]
pub(super) struct Standby {
    /// Whether this node is in a standby site.
    is_local: AtomicBool,
    /// Each member of the last membership.
    roles: Mutex<BTreeMap<NodeId, Role>>,
    /// The result of the leader's last poll, with its term.
    sites: Mutex<(u64, Vec<StandbyStatus>)>,
}

#[derive(Clone, Copy)]
enum Role {
    Active,
    /// The value is the time of the switch, if this node has seen the member as active.
    Standby(Option<Instant>),
}

impl Member {
    /// Records the roles of the members in a new membership.
    pub(super) fn update_site_roles(&self, membership: &Membership) {
        let standby = sites::standby_nodes(membership);
        let mut roles = self.standby.roles.lock();
        let role = |node_id: &NodeId| match roles.get(node_id) {
            _ if !standby.contains_key(node_id) => Role::Active,
            Some(Role::Active) => Role::Standby(Some(Instant::now())),
            previous => previous.copied().unwrap_or(Role::Standby(None)),
        };
        *roles = membership.nodes().map(|(node_id, _)| (*node_id, role(node_id))).collect();
        self.standby.is_local.store(standby.contains_key(&self.config.node_id), Ordering::Relaxed);
    }

    /// Returns whether this node is in a standby site.
    pub fn is_standby(&self) -> bool {
        self.standby.is_local.load(Ordering::Relaxed)
    }

    /// Returns whether a member may have clients, which a standby node has only shortly after a switch.
    pub fn serves_clients(&self, node_id: NodeId) -> bool {
        match self.standby.roles.lock().get(&node_id) {
            Some(Role::Standby(since)) => since.is_some_and(|since| since.elapsed() < DRAIN_TIME),
            Some(Role::Active) | None => true,
        }
    }

    /// Returns the progress of each standby site. It is empty unless this node leads and has polled them.
    pub(super) fn standby_sites(&self) -> Vec<StandbyStatus> {
        let metrics = self.server_metrics();
        let (term, sites) = &*self.standby.sites.lock();
        let is_current =
            metrics.state == ServerState::Leader && *term == metrics.vote.leader_id.term;
        if is_current { sites.clone() } else { Vec::new() }
    }

    /// Returns whether every standby site has the entry at `index`, or is reported as down. Only the leader
    /// knows that.
    pub fn is_shipped(&self, index: u64) -> bool {
        self.holds_for_each_site(|site| site.is_down || has_entry(site, index))
    }

    /// Like [`Self::is_shipped`], without the exception for a site that is down.
    pub fn is_at_every_site(&self, index: u64) -> bool {
        self.holds_for_each_site(|site| has_entry(site, index))
    }

    fn holds_for_each_site(&self, condition: impl Fn(&StandbyStatus) -> bool) -> bool {
        let reported = self.standby_sites();
        let metrics = self.server_metrics();
        sites::standby_nodes(metrics.membership_config.membership())
            .values()
            .all(|node| reported.iter().any(|site| site.site == node.site() && condition(site)))
    }

    fn publish_standby_sites(&self, term: u64, sites: Vec<StandbyStatus>) {
        let group = &self.config.group;
        let subject = |site: &StandbyStatus| format!("{group}@{}", site.site);
        let down = sites.iter().filter(|site| site.is_down).map(|site| {
            let summary = format!("no node of standby site {} follows {group}", site.site);
            problem::new(ProblemKind::StandbyDown, subject(site), summary)
        });
        self.problems.replace(ProblemKind::StandbyDown, down);
        let behind = sites.iter().filter(|site| !site.is_down).filter_map(|site| {
            let lack = match Duration::from_millis(site.lag_ms()) {
                _ if site.is_fetching => "older messages, which it is copying".to_owned(),
                lag if lag >= LAG_MAX => format!("the last {} s", lag.as_secs()),
                _ => return None,
            };
            let summary = format!("standby site {} of {group} lacks {lack}", site.site);
            Some(problem::new(ProblemKind::StandbyBehind, subject(site), summary))
        });
        self.problems.replace(ProblemKind::StandbyBehind, behind);
        *self.standby.sites.lock() = (term, sites);
    }
}

fn has_entry(site: &StandbyStatus, index: u64) -> bool {
    !site.is_fetching && site.shipped_index >= Some(index)
}

/// Polls the standby nodes while this node leads. Their statuses also name a successor of its group.
pub(super) async fn watch(member: Arc<Member>) {
    let mut changes = member.role_changes.clone();
    let mut followed_at = BTreeMap::<String, Instant>::new();
    loop {
        changes.mark_unchanged();
        let metrics = member.metrics();
        let nodes = sites::standby_nodes(metrics.membership_config.membership());
        if metrics.state != ServerState::Leader || nodes.is_empty() {
            member.publish_standby_sites(0, Vec::new());
            followed_at.clear();
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        }
        let polls: Vec<_> = nodes.keys().map(|node_id| request_status(&member, *node_id)).collect();
        let mut statuses: Vec<_> = join_all(polls).await.into_iter().flatten().collect();
        if let Some(successor) = member.find_successor(statuses.iter()) {
            return member.obey_successor(successor).await;
        }
        statuses.retain(|status| {
            let is_member = |node: &&Node| node.volume_id == status.volume_id;
            status.has_leader_contact && nodes.get(&status.node_id).is_some_and(is_member)
        });
        let metrics = member.metrics();
        let mut sites = Vec::new();
        for site in progress(&metrics, &statuses, &mut followed_at) {
            sites.push(with_lag(&member, &metrics, site).await);
        }
        member.publish_standby_sites(metrics.current_term, sites);
        sleep_aligned(POLL_INTERVAL).await;
    }
}

/// Returns the progress of each standby site, given the statuses of the nodes that follow this leader.
fn progress(
    metrics: &Metrics,
    statuses: &[wire::NodeStatusResponse],
    followed_at: &mut BTreeMap<String, Instant>,
) -> Vec<StandbyStatus> {
    let nodes = sites::standby_nodes(metrics.membership_config.membership());
    let names: BTreeSet<_> = nodes.values().map(|node| node.site()).collect();
    let site = |name: &str| {
        let following = || statuses.iter().filter(|status| status.site == name);
        let is_following = following().next().is_some();
        let last = followed_at.entry(name.to_owned()).or_insert_with(Instant::now);
        if is_following {
            *last = Instant::now();
        }
        let is_fetching = |id| following().any(|own| own.node_id == id && own.is_fetching);
        let complete = nodes.iter().filter(|(id, node)| node.site() == name && !is_fetching(**id));
        StandbyStatus {
            site: name.to_owned(),
            is_down: last.elapsed() >= DOWN_TIMEOUT,
            is_fetching: is_following && following().all(|own| own.is_fetching),
            shipped_index: complete.filter_map(|(id, _)| match_index(metrics, *id)).max(),
            ..Default::default()
        }
    };
    names.into_iter().map(site).collect()
}

async fn request_status(member: &Member, node_id: NodeId) -> Option<wire::NodeStatusResponse> {
    let mut client = member.segments.peers.client(&member.address_book.get(node_id)?.peer_address);
    let status = client.node_status(wire::NodeStatusRequest {});
    Some(tokio::time::timeout(STATUS_TIMEOUT, status).await.ok()?.ok()?.into_inner())
}

/// Adds the lag after the shipped entry to `site`.
async fn with_lag(member: &Member, metrics: &Metrics, site: StandbyStatus) -> StandbyStatus {
    let Some(shipped) = site.shipped_index else { return site };
    let committed = metrics.local_committed.map_or(0, |id| id.index);
    // If the oldest of these entries has left the disk, the age of the next one is a lower bound.
    let mut lacking = (shipped + 1).max(member.log.log_start_index())..committed + 1;
    let mut lag_ms = Some(0);
    while let Some(index) = lacking.next() {
        let frames = member.segments.fetch(index..lacking.end, 0, Sources::NoPeers).await;
        let Some((frame, _)) = frames.ok().and_then(|frames| frames.into_iter().next()) else {
            lag_ms = None;
            break;
        };
        if frame.kind == FrameKind::Normal {
            let written = member.replica.lock().await.machine.entry_time(&frame.body);
            lag_ms = Some(member.clock.now().log_ms.get().saturating_sub(written.log_ms.get()));
            break;
        }
    }
    StandbyStatus { lag_entries: Some(committed.saturating_sub(shipped)), lag_ms, ..site }
}
