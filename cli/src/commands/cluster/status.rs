//! `raftmq cluster status`: shows the nodes of all broker groups, and their problems.

use raftmq_client::{Admin, AdminError};
use raftmq_ops::ResponseJson;
use raftmq_ops::status::{self, Overview};
use raftmq_proto::raftmq::node_status_response::Membership;
use raftmq_proto::raftmq::{
    CatalogStatus, ClusterStatusResponse, MemberStatus, NodeStatusResponse,
};

use crate::exit::Failure;
use crate::output::{OutputArgs, Table};
use crate::{moves, output};

pub(crate) async fn run(admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let overview = status::overview(admin).await.map_err(|error| match error {
        // The usual hint is to run this command.
        AdminError::Unavailable(_) => Failure::from(error).hint(status::NOT_SERVING_HINT),
        error => error.into(),
    })?;
    check_selection(admin, &overview)?;
    let mut text = text(&overview);
    let mut json = json(&overview);
    let listed = moves::observe(admin, &overview.broker_groups).await;
    let lines = moves::status_lines(&listed);
    if !lines.is_empty() {
        text += &format!("\n{}", output::lines(lines));
        let fields = serde_json::to_value(ResponseJson::new(&listed)).map_err(Failure::failed)?;
        for name in ["moves", "move_count", "draining_broker_groups"] {
            json = json.with(name, fields[name].clone());
        }
    }
    output.report(&json, |_| text)?;
    status::check_available(&overview.broker_groups, &overview.missing)
}

/// Fails if the user has selected a broker group that the cluster does not have.
pub fn check_selection(admin: &Admin, overview: &Overview) -> Result<(), Failure> {
    match admin.broker_group() {
        Some(name) if overview.broker_groups.is_empty() && overview.missing.is_empty() => {
            Err(status::unknown_broker_group(name, overview))
        }
        _ => Ok(()),
    }
}

/// Returns the status of the first broker group with those of the others inside, as the HTTP API
/// does.
pub fn json(overview: &Overview) -> ResponseJson {
    let mut statuses = overview.broker_groups.iter().cloned();
    let mut first = statuses.next().unwrap_or_default();
    first.other_broker_groups = statuses.collect();
    first.missing_broker_groups.clone_from(&overview.missing);
    first.problems = overview.problems();
    ResponseJson::new(&first)
}

/// Formats the reachable broker groups of `overview`, then the unreachable ones, and then all problems.
pub fn text(overview: &Overview) -> String {
    let Overview { broker_groups, missing, listed } = overview;
    let copies = broker_groups.iter().filter_map(|status| status.catalog.as_ref());
    let newest = copies.filter(|copy| copy.is_member).map(|copy| copy.revision).max().unwrap_or(0);
    let reachable = broker_groups.iter().map(|status| {
        let name = &status.broker_group;
        let is_draining = listed.iter().any(|group| group.name == *name && group.is_draining);
        broker_group_text(status, is_draining, newest)
    });
    let cluster = broker_groups.first().map_or("", |status| status.cluster.as_str());
    let unreachable = missing.iter().map(|down| {
        output::lines([format!("cluster {cluster}, broker group {}: unreachable", down.name)])
    });
    let mut sections: Vec<_> = reachable.chain(unreachable).collect();
    let problems = overview.problems();
    if !problems.is_empty() {
        sections.push(status::problems_text(&problems));
    }
    sections.join("\n")
}

/// Formats one broker group. `newest_revision` is the highest catalog revision in the cluster.
fn broker_group_text(
    status: &ClusterStatusResponse,
    is_draining: bool,
    newest_revision: u64,
) -> String {
    let ClusterStatusResponse { cluster, broker_group: name, members, .. } = status;
    let leader = match status.leader_id {
        _ if let Some(successor) = status.successor() => {
            format!("replaced by site {}", successor.site)
        }
        0 => "no leader".to_owned(),
        node_id => format!("node {node_id} leads"),
    };
    let draining = if is_draining { ", draining" } else { "" };
    let voters = output::plural(status.voter_count, "voter");
    let level = feature_level_text(status);
    let title =
        format!("cluster {cluster}, broker group {name}: {leader}, {voters}, {level}{draining}");

    let catalog = status.catalog.as_ref().map(|copy| catalog_text(copy, newest_revision));
    let lines = [title].into_iter().chain(catalog).chain(leader_zone_text(status));
    output::lines(lines) + &member_table(members)
}

fn leader_zone_text(broker_group: &ClusterStatusResponse) -> Option<String> {
    let leader = broker_group.leader()?;
    let zone = leader.leader_zone()?;
    let is_overridden =
        leader.zone != zone && broker_group.statuses().any(|own| own.pinned_term == leader.term);
    let note = if is_overridden { " (overridden by a manual transfer)" } else { "" };
    Some(format!("preferred leader zone: {zone}{note}"))
}

fn catalog_text(copy: &CatalogStatus, newest_revision: u64) -> String {
    let CatalogStatus { owner, epoch, revision, .. } = copy;
    if copy.state() == raftmq_proto::raftmq::CatalogState::New {
        return "catalog: none, because the broker group has not joined a cluster".to_owned();
    }
    let note = match newest_revision.saturating_sub(*revision) {
        _ if !copy.is_member => " (detached)".to_owned(),
        0 => String::new(),
        lag => format!(" ({lag} behind)"),
    };
    format!("catalog: owner {owner}, epoch {epoch}, revision {revision}{note}")
}

fn member_table(members: &[MemberStatus]) -> String {
    let mut table = Table::new(members).column(">NODE", |member| member.node_id);
    if members.iter().any(|member| member.is_standby) {
        table = table.column("SITE", |member| &member.site);
    }
    if members.iter().filter_map(|member| member.status.as_ref()).any(|own| !own.zone.is_empty()) {
        table = table.column("ZONE", |member| reported(member, |own| own.zone.clone()));
    }
    table
        .column("ROLE", |member| {
            member.status.as_ref().map_or("unreachable".to_owned(), |own| own.role().to_string())
        })
        .column("MEMBERSHIP", |member| reported(member, |own| membership_text(member, own)))
        .column("VERSION", |member| reported(member, |own| own.version.clone()))
        .column(">APPLIED", |member| reported(member, |own| own.applied_index.to_string()))
        .column(">LAG", |member| member.lag_entries)
        .column(">LOG", |member| reported(member, |own| output::bytes(own.log_bytes)))
        .column(">DISK FREE", |member| reported(member, disk_free_text))
        .column("CLIENT ADDRESS", |member| reported(member, |own| own.client_address.clone()))
        .to_string()
}

/// Formats a value that the node itself reports, or returns `-` if the node is unreachable.
fn reported(member: &MemberStatus, text: impl FnOnce(&NodeStatusResponse) -> String) -> String {
    member.status.as_ref().map_or_else(|| "-".to_owned(), text)
}

fn membership_text(member: &MemberStatus, own: &NodeStatusResponse) -> String {
    let membership = own.membership();
    // A removed node may still be marked as leaving.
    let is_leaving = member.leaving && membership != Membership::None;
    let role = if member.is_standby { "standby".to_owned() } else { membership.to_string() };
    if is_leaving { format!("{role}, leaving") } else { role }
}

/// Formats the free disk space, for example `1.2 GiB (12%)`.
fn disk_free_text(own: &NodeStatusResponse) -> String {
    match (own.disk_free_bytes * 100).checked_div(own.disk_total_bytes) {
        Some(percent) => format!("{} ({percent}%)", output::bytes(own.disk_free_bytes)),
        None => "?".to_owned(),
    }
}

/// Describes the broker group's feature level and names the nodes that block the next level.
fn feature_level_text(broker_group: &ClusterStatusResponse) -> String {
    let level = |member: &MemberStatus| member.status.as_ref().map_or(0, |own| own.feature_level);
    let levels = broker_group.members.iter().map(level);
    let next = levels.filter(|level| *level > broker_group.feature_level).min().unwrap_or(0);
    let behind = broker_group.members.iter().filter(|member| level(member) < next);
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
    use raftmq_ops::status::by_broker_group;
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

    fn text_of(members: Vec<MemberStatus>) -> String {
        let status = ClusterStatusResponse {
            members,
            voter_count: 3,
            feature_level: 1,
            ..Default::default()
        };
        broker_group_text(&status, false, 0)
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
    fn unfinished_upgrade_shows_the_outdated_nodes() {
        let mut members = vec![member(1, 10, 7), member(2, 10, 7), member(3, 10, 7)];
        let levels = |members: &[MemberStatus]| text_of(members.to_vec());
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
        assert!(text_of(vec![member.clone()]).contains("leaving"));
        member.status.as_mut().unwrap().membership = Membership::None.into();
        assert!(!text_of(vec![member]).contains("leaving"));
    }

    #[test]
    fn table_fits_100_columns_with_long_addresses() {
        let mut member = member(1, 10_000_000_000, 7);
        let status = member.status.as_mut().unwrap();
        status.client_address =
            "raftmq-broker-1.raftmq-broker.raftmq.svc.cluster.local:8081".into();
        let table = member_table(&[member]);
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
