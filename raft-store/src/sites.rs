//! The sites of a membership (`docs/guides/standby.md`).
//!
//! A site is *active* if it has a voter, so during the joint configuration of a switch, two are. Every
//! other site is a *standby*, whose nodes stay learners.

use std::collections::BTreeMap;

use raftmq_proto::raftmq::Succession;

use crate::types::{Membership, Node, NodeId};

/// Returns whether `site` has no voter in a group that has any.
pub(crate) fn is_standby(membership: &Membership, site: &str) -> bool {
    let mut voters = membership.voter_ids().filter_map(|id| membership.get_node(&id)).peekable();
    voters.peek().is_some() && voters.all(|voter| voter.site() != site)
}

/// Returns the nodes of the standby sites.
pub(crate) fn standby_nodes(membership: &Membership) -> BTreeMap<NodeId, &Node> {
    let standby = membership.nodes().filter(|(_, node)| is_standby(membership, node.site()));
    standby.map(|(node_id, node)| (*node_id, node)).collect()
}

/// Returns whether `site` is a standby, or the target of a switch that has not completed.
pub(crate) fn may_succeed(membership: &Membership, site: &str) -> bool {
    let is_elsewhere = |id| membership.get_node(id).is_some_and(|voter| voter.site() != site);
    membership.get_joint_config().first().is_some_and(|voters| voters.iter().all(is_elsewhere))
}

/// Returns the promotion that has created the group `group_id`.
pub(crate) fn succession(membership: &Membership, group_id: u64) -> Option<Succession> {
    let mut recorded = membership.nodes().filter_map(|(_, node)| node.succession.as_ref());
    recorded.find(|succession| succession.broker_group_id == group_id).cloned()
}

/// A member has another site than the membership records.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "node {node_id} belongs to site {recorded}, but is configured for site {configured}; set site = \
     \"{recorded}\", because a site can be renamed only while the broker group has no standby"
)]
pub(crate) struct SiteError {
    node_id: NodeId,
    recorded: String,
    configured: String,
}

/// Rejects a new site for a member, if that could turn a standby node into a voter or the reverse.
pub(crate) fn check(
    membership: &Membership,
    node_id: NodeId,
    node: &Node,
) -> Result<(), SiteError> {
    match membership.get_node(&node_id) {
        Some(known) if known.site() != node.site() && !standby_nodes(membership).is_empty() => {
            let [recorded, configured] = [known, node].map(|node| node.site().to_owned());
            Err(SiteError { node_id, recorded, configured })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(site: &str) -> Node {
        Node { site: site.to_owned(), ..Node::default() }
    }

    fn membership(sites: &[&str], configs: &[&[NodeId]]) -> Membership {
        let nodes: BTreeMap<_, _> = (1..).zip(sites.iter().copied().map(node)).collect();
        let configs = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        Membership::new(configs, nodes).unwrap()
    }

    #[test]
    fn site_without_a_voter_is_a_standby() {
        let sites = ["", "main", "west", "west"];
        for (configs, standby, successors) in [
            (&[&[1][..]][..], vec![3, 4], [false, true]),
            (&[&[1, 2], &[3]], vec![], [false, true]),
            (&[&[3]], vec![1, 2], [true, false]),
        ] {
            let membership = membership(&sites, configs);
            assert_eq!(Vec::from_iter(standby_nodes(&membership).into_keys()), standby);
            assert_eq!(["main", "west"].map(|site| may_succeed(&membership, site)), successors);
        }
        assert!(!is_standby(&Membership::default(), "west"));
    }

    #[test]
    fn site_is_renamed_only_without_a_standby() {
        assert_eq!(check(&membership(&["", ""], &[&[1, 2]]), 1, &node("east")), Ok(()));
        let two_sites = membership(&["", "west"], &[&[1]]);
        assert_eq!(check(&two_sites, 1, &node("main")), Ok(()));
        assert!(check(&two_sites, 1, &node("west")).is_err());
        assert!(check(&two_sites, 2, &node("main")).is_err());
    }
}
