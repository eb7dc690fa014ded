//! Finds the versions, settings and backups in which nodes or broker groups differ.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_diagnostics::problem;
use raftmq_proto::raftmq::{ClusterStatusResponse, NodeStatusResponse, Problem, ProblemKind};
use raftmq_state::Rules;

/// The kinds that [`of_broker_groups`] returns.
pub(super) const KINDS: [ProblemKind; 3] =
    [ProblemKind::VersionsDiffer, ProblemKind::SettingsDiffer, ProblemKind::BackupMissing];

/// The settings that only determine where a broker group stores its messages, has its leader and is reached.
const INDIVIDUAL_SETTINGS: [&str; 7] = [
    "segment_size",
    "local_retention",
    "local_retention_size",
    "tiered_storage_url",
    "leader_zone",
    "load_balancer",
    "spare_names",
];

/// The settings that each site of a broker group chooses for itself.
const SITE_SETTINGS: [&str; 4] =
    ["leader_zone", "load_balancer", "name_servers", "tiered_storage_url"];

/// The status of a node, with the name by which a summary refers to it.
type Named<'a> = (String, &'a NodeStatusResponse);

/// Compares the nodes of one broker group.
pub(super) fn of_nodes(status: &ClusterStatusResponse) -> Vec<Problem> {
    let name = &status.broker_group;
    let nodes: Vec<_> =
        status.statuses().map(|own| (format!("node {}", own.node_id), own)).collect();
    let scope = format!("the nodes of {name}");
    let mut by_site = BTreeMap::<_, Vec<_>>::new();
    for member in &status.members {
        let own = nodes.iter().find(|(_, own)| own.node_id == member.node_id);
        by_site.entry(&member.site).or_default().extend(own.cloned());
    }
    let within_sites = by_site.values().flat_map(|nodes| compare(name, &scope, nodes, &[]));
    let mut problems: Vec<_> = within_sites.collect();
    if by_site.len() > 1 {
        problems.extend(compare(name, &scope, &nodes, &SITE_SETTINGS));
    }
    if Rules::of(status.feature_level).is_some_and(Rules::is_retired) {
        let summary = format!(
            "retention frees no disk space in broker group {name}, because a member still has \
             feature level {}, which this version does not support in a running cluster",
            status.feature_level
        );
        problems.push(problem::new(ProblemKind::RetentionHeld, name, summary).with_remedy(
            "restart each remaining node with this version, or remove it with `raftmq cluster remove-node`",
        ));
    }
    problems
}

/// Compares the leaders and the backups of the broker groups of `cluster`.
pub(super) fn of_broker_groups(cluster: &str, statuses: &[ClusterStatusResponse]) -> Vec<Problem> {
    let leaders =
        statuses.iter().filter_map(|status| Some((status.broker_group.clone(), status.leader()?)));
    let mut problems =
        compare(cluster, "broker groups", &leaders.collect::<Vec<_>>(), &INDIVIDUAL_SETTINGS);
    if let Some(protected) = statuses.iter().find(|status| status.backup_begun_ms > 0) {
        for status in statuses.iter().filter(|status| status.backup_begun_ms == 0) {
            let name = &status.broker_group;
            let summary = format!(
                "broker group {name} has no backup, but {} has one",
                protected.broker_group
            );
            problems.push(problem::new(ProblemKind::BackupMissing, name, summary));
        }
    }
    problems
}

/// Returns the problems of `subject` for the differences between `nodes`, which `scope` describes.
fn compare(
    subject: &str,
    scope: &str,
    nodes: &[Named<'_>],
    ignored_settings: &[&str],
) -> Vec<Problem> {
    let describe = |key: &str, value: &dyn Fn(&NodeStatusResponse) -> Option<String>| {
        Some(format!("{key} differs between {scope}: {}", by_value(nodes, value)?))
    };
    let mut problems = Vec::new();
    if let Some(summary) = describe("the version", &|own| Some(own.version.clone())) {
        problems.push(problem::new(ProblemKind::VersionsDiffer, subject, summary));
    } else if let Some(summary) =
        describe("feature_level", &|own| Some(own.feature_level.to_string()))
    {
        problems.push(problem::new(ProblemKind::VersionsDiffer, subject, summary).with_remedy(
            "once you no longer need to roll back, remove feature_level from the configuration of each \
             node, and restart it",
        ));
    }
    let keys: BTreeSet<_> = nodes.iter().flat_map(|(_, own)| own.settings.keys()).collect();
    let compared = keys.into_iter().filter(|key| !ignored_settings.contains(&key.as_str()));
    // During an upgrade, some nodes may not have a setting.
    let differences: Vec<_> =
        compared.filter_map(|key| describe(key, &|own| own.settings.get(key).cloned())).collect();
    if !differences.is_empty() {
        problems.push(problem::new(ProblemKind::SettingsDiffer, subject, differences.join(". ")));
    }
    problems
}

/// Groups nodes by value, as in `a at node 1, node 2; b at node 3`. Returns `None` if all values are equal.
fn by_value(
    nodes: &[Named<'_>],
    value: &dyn Fn(&NodeStatusResponse) -> Option<String>,
) -> Option<String> {
    let mut names: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, own) in nodes {
        if let Some(value) = value(own) {
            names.entry(value).or_default().push(name);
        }
    }
    let texts = names.iter().map(|(value, names)| {
        let value = if value.is_empty() { "nothing" } else { value };
        format!("{value} at {}", names.join(", "))
    });
    (names.len() > 1).then(|| texts.collect::<Vec<_>>().join("; "))
}
