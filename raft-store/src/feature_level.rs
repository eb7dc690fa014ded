//! Feature levels, which gate new formats during a rolling upgrade (`docs/guides/nodes.md`).
//!
//! The membership records each member's level, and the group's level is the minimum. It rises with
//! the entry that records the last member's upgrade, and only later entries may use the new
//! features. A node below the group's level does not apply that entry, because it could not read
//! the entries that follow.

use crate::types::{Membership, Node, NodeId};

/// A node is below the feature level of its broker group.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "node {node_id} runs raftmq {version} at feature level {level}, but its broker group uses \
     level {group_level}; start it with raftmq {group_version} or later and do not configure a \
     lower feature_level"
)]
pub(crate) struct FeatureLevelError {
    node_id: NodeId,
    version: String,
    level: u32,
    group_version: String,
    group_level: u32,
}

/// Returns the member that determines the group's feature level.
pub(crate) fn lowest(membership: &Membership) -> Option<&Node> {
    membership.nodes().map(|(_, node)| node).min_by_key(|node| node.feature_level)
}

/// Rejects a node below the group's feature level, with a message that names both versions.
pub(crate) fn check(
    membership: &Membership,
    node_id: NodeId,
    node: &Node,
) -> Result<(), FeatureLevelError> {
    let Node { feature_level, version, .. } = node;
    match lowest(membership) {
        Some(group) if group.feature_level > *feature_level => Err(FeatureLevelError {
            node_id,
            version: version.clone(),
            level: *feature_level,
            group_version: group.version.clone(),
            group_level: group.feature_level,
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn node(feature_level: u32, version: &str) -> Node {
        Node { feature_level, version: version.to_owned(), ..Node::default() }
    }

    #[test]
    fn group_level_is_the_minimum_and_older_nodes_are_rejected() {
        let group = |levels: [u32; 3]| {
            let nodes: BTreeMap<u64, Node> =
                (1..).zip(levels.map(|level| node(level, &format!("0.{level}.1")))).collect();
            Membership::new(vec![BTreeSet::from([1, 2])], nodes).expect("valid membership")
        };
        let group_level =
            |membership: &Membership| lowest(membership).map(|node| node.feature_level);
        assert_eq!(group_level(&Membership::default()), None);
        // Node 3 is a learner, and its level counts too.
        assert_eq!(group_level(&group([3, 3, 2])), Some(2));
        assert_eq!(check(&group([3, 3, 2]), 4, &node(2, "0.2.0")), Ok(()));
        let error =
            check(&group([3, 3, 3]), 4, &node(2, "0.2.0")).expect_err("too old").to_string();
        for part in ["node 4 runs raftmq 0.2.0", "level 3", "start it with raftmq 0.3.1 or later"] {
            assert!(error.contains(part), "{error}");
        }
    }
}
