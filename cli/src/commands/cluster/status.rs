//! `raftmq cluster status`: shows the nodes of all broker groups, and warns about their problems.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_client::{Admin, AdminError};
use raftmq_proto::names;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::node_status_response::Membership;
use raftmq_proto::raftmq::{
    ClusterStatusResponse, ListGroupsRequest, ListTopicsRequest, MemberStatus, MissingBrokerGroup,
};
use serde::Serialize;

use crate::exit::Failure;
use crate::output::{OutputArgs, Table};
use crate::status::{Overview, has_formed, has_quorum, statuses};
use crate::{output, status};

pub async fn run(admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let overview = status::overview(admin).await.map_err(|error| match error {
        // The usual hint is to run this command.
        AdminError::Unavailable(_) => Failure::from(error).hint(status::NOT_SERVING_HINT),
        error => error.into(),
    })?;
    let broker_groups = cluster_view(admin, &overview).await;
    if let (Some(name), []) = (admin.broker_group(), &broker_groups[..]) {
        return Err(status::unknown_broker_group(name, &overview));
    }
    output.report(&broker_groups, |broker_groups| text(broker_groups))?;
    status::check_available(&overview.broker_groups, &overview.missing)
}

pub fn text(broker_groups: &[BrokerGroupView]) -> String {
    broker_groups.iter().map(broker_group_text).collect::<Vec<_>>().join("\n")
}

/// Returns a view of every broker group in `overview`, including the metadata that it is missing.
/// Unreachable broker groups come last.
pub async fn cluster_view(admin: &Admin, overview: &Overview) -> Vec<BrokerGroupView> {
    let Overview { broker_groups, missing, listed } = overview;
    let mut broker_groups: Vec<_> =
        broker_groups.iter().cloned().map(BrokerGroupView::from).collect();
    for broker_group in &mut broker_groups {
        broker_group.is_draining =
            listed.iter().any(|group| group.name == broker_group.name && group.is_draining);
    }
    let versions = listed.iter().filter_map(|group| group.definitions);
    let versions: BTreeSet<u64> = versions.map(|version| version.hash).collect();
    if versions.len() > 1 {
        record_missing_metadata(admin, &mut broker_groups).await;
    }
    let cluster = broker_groups.first().map(|known| known.cluster.clone()).unwrap_or_default();
    broker_groups.extend(missing.iter().map(|MissingBrokerGroup { name, reason }| {
        BrokerGroupView {
            cluster: cluster.clone(),
            name: name.clone(),
            unreachable: reason.clone(),
            ..BrokerGroupView::default()
        }
    }));
    broker_groups
}

/// Records, for each reachable broker group, the topics and consumer groups that it lacks but other
/// broker groups have. Ignores topics whose names users cannot create, and FIFO-only and compacted
/// topics, which exist in only one broker group.
async fn record_missing_metadata(admin: &Admin, broker_groups: &mut [BrokerGroupView]) {
    let mut known: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for name in broker_groups.iter().filter(|view| view.leader_id != 0).map(|view| &view.name) {
        let admin = admin.for_broker_group(name.as_str());
        let topics = admin.call(ListTopicsRequest::default(), AdminClient::list_topics).await;
        let groups = admin.call(ListGroupsRequest::default(), AdminClient::list_groups).await;
        let (Ok(topics), Ok(groups)) = (topics, groups) else { continue };
        let topics = topics.topics.into_iter().filter(|topic| {
            names::validate_new_topic(&topic.name).is_ok() && !topic.settings().is_ordered()
        });
        let topics = topics.map(|topic| format!("topic {}", topic.name));
        let groups = groups.groups.iter().map(|group| format!("consumer group {}", group.name));
        known.insert(name.clone(), topics.chain(groups).collect());
    }
    let all: BTreeSet<String> = known.values().flatten().cloned().collect();
    for broker_group in broker_groups {
        let own = known.get(&broker_group.name);
        broker_group.missing =
            own.map_or_else(Vec::new, |own| all.difference(own).cloned().collect());
    }
}

#[derive(Default, Serialize)]
pub struct BrokerGroupView {
    cluster: String,
    #[serde(rename = "broker_group")]
    name: String,
    /// The broker group id in hexadecimal, or empty if the responding node has not joined a group.
    #[serde(rename = "broker_group_id")]
    id: String,
    voter_count: u32,
    /// The lowest feature level (format version) among the members.
    feature_level: u32,
    /// The leader's node id, or 0 if no reachable member knows a leader or a quorum is unreachable.
    leader_id: u64,
    /// Whether producers are being directed to other broker groups.
    is_draining: bool,
    /// Topics and consumer groups that only other broker groups have. This group copies them as
    /// soon as it can.
    missing: Vec<String>,
    /// The reason why no node reported the status, or empty if one did.
    unreachable: String,
    /// The problems of the broker group as a whole. Those of a node are in its `warnings`.
    warnings: Vec<String>,
    members: Vec<MemberView>,
}

#[derive(Serialize)]
struct MemberView {
    node_id: u64,
    broker_name: String,
    /// One of `leader`, `follower`, `learner`, `candidate` or `unreachable`.
    role: String,
    /// One of `voter`, `learner` or `none`.
    membership: String,
    #[serde(skip)]
    is_reachable: bool,
    /// Whether the node is being removed.
    leaving: bool,
    /// The node that is removed once this member has caught up, or 0 if there is none.
    replaces_node_id: u64,
    term: u64,
    last_log_index: u64,
    commit_index: u64,
    applied_index: u64,
    lag_entries: u64,
    state_hash: String,
    flush: String,
    log_bytes: u64,
    /// Free space on the node's data disk, or 0 if unknown.
    disk_free_bytes: u64,
    disk_total_bytes: u64,
    snapshot_index: u64,
    message_first_index: u64,
    client_address: String,
    peer_address: String,
    version: String,
    feature_level: u32,
    /// The bytes received so far of a snapshot or of missing log entries that the node is fetching,
    /// out of `fetch_total_bytes` (0 when no transfer is in progress).
    fetched_bytes: u64,
    fetch_total_bytes: u64,
    /// A description of the node's problems, or empty if it is healthy.
    warnings: String,
}

impl From<ClusterStatusResponse> for BrokerGroupView {
    fn from(status: ClusterStatusResponse) -> Self {
        // A leader without a reachable quorum cannot make progress. If nodes disagree about the
        // leader, the one with the higher term is more recent.
        let has_quorum = has_quorum(&status);
        let leader_id = statuses(&status)
            .filter(|status| has_quorum && status.leader_id != 0)
            .max_by_key(|status| status.term)
            .map_or(0, |status| status.leader_id);
        let absent = status::absent_node_warnings(&status).into_iter();
        let mut warnings: Vec<_> =
            absent.map(|(problem, fix)| format!("{problem}: {fix}")).collect();
        if has_formed(&status) && status::leader(&status).is_none() {
            warnings.insert(0, status::no_leader_text(&status));
        }
        let mut members: Vec<_> = status.members.into_iter().map(MemberView::from).collect();
        mark_divergence(&mut members);
        Self {
            cluster: status.cluster,
            name: status.broker_group,
            id: match status.broker_group_id {
                0 => String::new(),
                id => format!("{id:016x}"),
            },
            voter_count: status.voter_count,
            feature_level: status.feature_level,
            leader_id,
            is_draining: false,
            missing: Vec::new(),
            unreachable: String::new(),
            warnings,
            members,
        }
    }
}

impl From<MemberStatus> for MemberView {
    fn from(member: MemberStatus) -> Self {
        let is_reachable = member.unreachable.is_empty();
        let mut status = member.status.unwrap_or_default();
        // A removed node may still be marked as leaving.
        let leaving = member.leaving && status.membership() != Membership::None;
        let reserve = member.disk_reserve_bytes;
        if status.disk_total_bytes > 0 && status.disk_free_bytes < reserve {
            let text = format!(
                "disk nearly full, less than {} free: the leader rejects sends",
                output::bytes(reserve)
            );
            prepend_problem(&mut status.warnings, text);
        }
        Self {
            node_id: member.node_id,
            broker_name: member.broker_name,
            role: if is_reachable { status.role().to_string() } else { "unreachable".to_owned() },
            membership: status.membership().to_string(),
            is_reachable,
            leaving,
            replaces_node_id: member.replaces,
            term: status.term,
            last_log_index: status.last_log_index,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            lag_entries: member.lag_entries,
            state_hash: format!("{:016x}", status.state_hash),
            flush: status.flush,
            log_bytes: status.log_bytes,
            disk_free_bytes: status.disk_free_bytes,
            disk_total_bytes: status.disk_total_bytes,
            snapshot_index: status.snapshot_index,
            message_first_index: status.message_first_index,
            client_address: status.client_address,
            peer_address: member.peer_address,
            version: status.version,
            feature_level: status.feature_level,
            fetched_bytes: status.fetched_bytes,
            fetch_total_bytes: status.fetch_total_bytes,
            warnings: if is_reachable { status.warnings } else { member.unreachable },
        }
    }
}

impl MemberView {
    /// Formats a value that the node itself reports, or returns `-` if the node is unreachable.
    fn if_reachable(&self, value: impl ToString) -> String {
        if self.is_reachable { value.to_string() } else { "-".to_owned() }
    }

    fn membership_text(&self) -> String {
        match (self.leaving, self.replaces_node_id) {
            (true, _) => format!("{}, leaving", self.membership),
            (false, 0) => self.membership.clone(),
            (false, old) => format!("{}, replaces {old}", self.membership),
        }
    }

    /// Formats the free disk space, for example `1.2 GiB (12%)`.
    fn disk_free(&self) -> String {
        match (self.disk_free_bytes * 100).checked_div(self.disk_total_bytes) {
            Some(percent) => format!("{} ({percent}%)", output::bytes(self.disk_free_bytes)),
            None => "?".to_owned(),
        }
    }
}

/// Prepends `text` to a node's list of problems.
fn prepend_problem(problems: &mut String, text: String) {
    *problems = if problems.is_empty() { text } else { format!("{text}; {problems}") };
}

/// Flags each member whose state hash differs from that of the first member at the same applied
/// index. Divergence is the most serious problem, so it is listed first.
fn mark_divergence(members: &mut [MemberView]) {
    let mut hashes: BTreeMap<u64, String> = BTreeMap::new();
    for member in members.iter_mut().filter(|member| member.is_reachable) {
        let first = hashes.entry(member.applied_index).or_insert_with(|| member.state_hash.clone());
        if *first != member.state_hash {
            let text = format!("STATE DIFFERS at index {}", member.applied_index);
            prepend_problem(&mut member.warnings, text);
        }
    }
}

fn broker_group_text(broker_group: &BrokerGroupView) -> String {
    let BrokerGroupView { cluster, name, members, missing, unreachable, .. } = broker_group;
    let title = format!("cluster {cluster}, broker group {name}");
    if !unreachable.is_empty() {
        return output::lines([format!("{title}: unreachable"), format!("warning: {unreachable}")]);
    }
    let leader = match broker_group.leader_id {
        0 => "no leader".to_owned(),
        node_id => format!("node {node_id} leads"),
    };
    let draining = if broker_group.is_draining { ", draining" } else { "" };
    let voters = output::plural(broker_group.voter_count, "voter");
    let title =
        format!("{title}: {leader}, {voters}, {}{draining}", feature_level_text(broker_group));

    let of_nodes = members.iter().filter(|member| !member.warnings.is_empty()).map(|member| {
        let MemberView { node_id, peer_address, warnings, .. } = member;
        if member.is_reachable {
            format!("node {node_id}: {warnings}")
        } else {
            format!("node {node_id} is unreachable at {peer_address}: {warnings}")
        }
    });
    let lacks = (!missing.is_empty()).then(|| format!("lacks {}", missing.join(", ")));
    let warnings = broker_group.warnings.iter().cloned().chain(of_nodes).chain(lacks);
    let warnings = warnings.map(|text| format!("warning: {text}"));
    output::lines([title].into_iter().chain(warnings)) + &member_table(members)
}

fn member_table(members: &[MemberView]) -> String {
    Table::new(members)
        .column(">NODE", |member| member.node_id)
        .column("ROLE", |member| &member.role)
        .column("MEMBERSHIP", |member| member.if_reachable(member.membership_text()))
        .column("VERSION", |member| member.if_reachable(&member.version))
        .column(">APPLIED", |member| member.if_reachable(member.applied_index))
        .column(">LAG", |member| member.lag_entries)
        .column(">LOG", |member| member.if_reachable(output::bytes(member.log_bytes)))
        .column(">DISK FREE", |member| member.if_reachable(member.disk_free()))
        .column("CLIENT ADDRESS", |member| member.if_reachable(&member.client_address))
        .to_string()
}

/// Describes the broker group's feature level and names the nodes that block the next level.
fn feature_level_text(broker_group: &BrokerGroupView) -> String {
    let levels = broker_group.members.iter().map(|member| member.feature_level);
    let next = levels.filter(|level| *level > broker_group.feature_level).min().unwrap_or(0);
    let behind = broker_group.members.iter().filter(|member| member.feature_level < next);
    let behind: Vec<_> = behind.map(|member| member.node_id.to_string()).collect();
    let wait = if behind.is_empty() {
        String::new()
    } else {
        format!(" ({next} as soon as node {} supports it)", behind.join(", "))
    };
    format!("feature level {}{wait}", broker_group.feature_level)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::status::{by_broker_group, no_leader_text};
    use raftmq_proto::raftmq::NodeStatusResponse;
    use raftmq_proto::raftmq::RaftRole;

    pub fn member(node_id: u64, applied_index: u64, state_hash: u64) -> MemberStatus {
        let status = NodeStatusResponse {
            node_id,
            role: if node_id == 1 { RaftRole::Leader } else { RaftRole::Follower }.into(),
            membership: Membership::Voter.into(),
            term: 3,
            leader_id: 1,
            applied_index,
            state_hash,
            ..NodeStatusResponse::default()
        };
        MemberStatus { node_id, status: Some(status), ..MemberStatus::default() }
    }

    fn view(members: Vec<MemberStatus>) -> BrokerGroupView {
        BrokerGroupView::from(ClusterStatusResponse { members, ..ClusterStatusResponse::default() })
    }

    #[test]
    fn state_divergence_at_the_same_index_is_reported() {
        let broker_group = view(vec![member(1, 10, 7), member(2, 10, 8), member(3, 9, 6)]);
        let problems: Vec<_> =
            broker_group.members.iter().map(|member| &*member.warnings).collect();
        assert_eq!(problems, ["", "STATE DIFFERS at index 10", ""]);
        assert_eq!(broker_group.leader_id, 1);

        let members = vec![member(1, 10, 7)];
        let alone = ClusterStatusResponse { members, voter_count: 3, ..Default::default() };
        assert!(broker_group_text(&alone.into()).contains(": no leader, 3 voters"));
    }

    #[test]
    fn two_groups_with_one_name_are_both_shown() {
        let response = |broker_group_id, count| ClusterStatusResponse {
            broker_group: "broker-a".to_owned(),
            broker_group_id,
            members: (1..=count).map(|node_id| member(node_id, 10, 7)).collect(),
            ..Default::default()
        };
        // The first node has not joined a group yet.
        let broker_groups =
            by_broker_group(vec![response(0, 1), response(5, 2), response(5, 3), response(6, 1)]);
        let broker_groups =
            broker_groups.iter().map(|group| (group.broker_group_id, group.members.len()));
        assert_eq!(broker_groups.collect::<Vec<_>>(), [(5, 3), (6, 1)]);
    }

    #[test]
    fn pending_election_is_distinguished_from_lost_quorum() {
        let unreachable_member = |node_id| MemberStatus {
            node_id,
            unreachable: "timed out".to_owned(),
            ..MemberStatus::default()
        };
        let broker_group =
            |members| ClusterStatusResponse { members, voter_count: 3, ..Default::default() };
        let text = no_leader_text(&broker_group(vec![
            unreachable_member(1),
            member(2, 10, 7),
            member(3, 10, 7),
        ]));
        assert!(text.contains("node 1 is unreachable, and the others have not elected one yet"));
        let text = no_leader_text(&broker_group(vec![
            unreachable_member(1),
            unreachable_member(2),
            member(3, 10, 7),
        ]));
        assert!(text.ends_with("nodes 1, 2 are unreachable, and a majority of 3 voters is needed"));
    }

    #[test]
    fn unfinished_upgrade_shows_the_outdated_nodes() {
        let mut members = vec![member(1, 10, 7), member(2, 10, 7), member(3, 10, 7)];
        let levels = |members: &[MemberStatus]| {
            broker_group_text(&BrokerGroupView { feature_level: 1, ..view(members.to_vec()) })
        };
        for member in &mut members {
            member.status.as_mut().unwrap().feature_level = 1;
        }
        assert!(levels(&members).contains("voters, feature level 1\n"));
        for member in &mut members[..2] {
            member.status.as_mut().unwrap().feature_level = 2;
        }
        let text = levels(&members);
        assert!(text.contains("feature level 1 (2 as soon as node 3 supports it)\n"), "{text}");
    }

    #[test]
    fn a_node_that_was_removed_is_no_longer_leaving() {
        let mut member = MemberStatus { leaving: true, ..member(2, 10, 7) };
        assert!(MemberView::from(member.clone()).leaving);
        member.status.as_mut().unwrap().membership = Membership::None.into();
        assert!(!MemberView::from(member).leaving);
    }

    #[test]
    fn nearly_full_disk_is_reported() {
        let mut member = member(1, 10, 7);
        let status = member.status.as_mut().unwrap();
        (status.disk_free_bytes, status.disk_total_bytes) = (70 << 20, 300 << 20);
        assert_eq!(MemberView::from(member.clone()).warnings, "");
        member.disk_reserve_bytes = 75 << 20;
        assert!(
            MemberView::from(member).warnings.starts_with("disk nearly full, less than 75.0 MiB")
        );
    }

    #[test]
    fn unreachable_member_shows_the_error() {
        let unreachable_member = MemberStatus {
            node_id: 2,
            unreachable: "connection refused".to_owned(),
            ..MemberStatus::default()
        };
        let text = broker_group_text(&view(vec![member(1, 10, 7), unreachable_member]));
        let line = text.lines().nth(1).unwrap();
        assert!(line.starts_with("warning: node 2 is unreachable"), "{text}");
        assert!(line.ends_with("connection refused"), "{text}");
    }

    #[test]
    fn table_fits_100_columns_with_long_addresses() {
        let mut member = member(1, 10_000_000_000, 7);
        let status = member.status.as_mut().unwrap();
        status.client_address =
            "raftmq-broker-1.raftmq-broker.raftmq.svc.cluster.local:8081".into();
        let table = member_table(&[member.into()]);
        assert!(table.lines().all(|line| line.len() <= 100), "{table}");
    }

    #[test]
    fn view_of_a_removed_node_does_not_replace_that_of_the_leader() {
        let response = |responding_node_id, count| ClusterStatusResponse {
            responding_node_id,
            broker_group_id: 5,
            members: (1..=count).map(|node_id| member(node_id, 10, 7)).collect(),
            ..Default::default()
        };
        assert_eq!(by_broker_group(vec![response(4, 4), response(1, 3)])[0].members.len(), 3);
    }
}
