//! Finds out whether another cluster has replaced the one in the local copy of the catalog. That happens
//! when a restored owner is promoted, and when an operator merges two clusters.

use raftmq_core::node::Node;
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq as wire;

use crate::error::CatalogError;
use crate::peer;
use crate::report::Report;
use crate::shared::shared;

/// The strength of the evidence that the local cluster has a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Evidence {
    None,
    /// The other cluster may be a test copy, so a reachable owner refutes the evidence.
    Weak,
    /// An operator has admitted a member of the local cluster to the other one.
    Conclusive,
}

/// Examines the copies of all known broker groups that belong to another cluster with data.
pub(crate) async fn find(node: &Node) -> Evidence {
    let catalog = node.catalog();
    let cluster_id = catalog.version().cluster_id;
    let mut others = shared(node).known_broker_groups();
    others.retain(|other| other.catalog().cluster_id != cluster_id && !other.is_catalog_empty);
    let members: Vec<_> = others.iter().map(|other| peer::known_member(&catalog, other)).collect();
    let copies = peer::describe_all(node, &members).await;
    copies.iter().flatten().map(|copy| weigh(node, copy)).max().unwrap_or(Evidence::None)
}

/// Returns the error that fences a broker group whose cluster has a successor.
pub(crate) fn rejection(node: &Node) -> CatalogError {
    CatalogError::NotMember(format!(
        "another cluster has replaced that of broker group {0}; start it on its newest disks, or run \
         `raftmq catalog admit {0}`; if the other cluster is a test copy, stop it, and start or \
         promote the owner",
        shell_quote(&node.config.broker_group)
    ))
}

fn weigh(node: &Node, copy: &wire::CatalogHeader) -> Evidence {
    let catalog = node.catalog();
    let own_id = catalog.version().cluster_id;
    let other_id = copy.version().cluster_id;
    if other_id == own_id {
        return Evidence::None;
    }
    let is_related = copy.original_cluster_id == catalog.original_cluster_id;
    let is_listed =
        |id| shared(node).listed.lock().iter().any(|other| other.catalog().cluster_id == id);
    let is_admitted =
        Report::of(node).member_in(&catalog).is_some_and(|own| has_moved(own, &catalog, copy));
    // Without authentication, the remaining members can miss no revocation. A single member is no evidence.
    let has_taken_member = is_related
        && copy.requires_auth()
        && copy.members.iter().filter(|member| !member.peer_addresses.is_empty()).count() > 1
        && catalog.members.iter().any(|member| has_moved(member, &catalog, copy));
    if is_admitted || has_taken_member && !is_listed(own_id) {
        Evidence::Conclusive
    } else if has_taken_member || is_related && is_listed(other_id) {
        Evidence::Weak
    } else {
        Evidence::None
    }
}

/// Returns whether a member of the cluster `from` has since entered the cluster `to`. A test copy has no
/// such member, because its founding clears the IDs of all other members.
fn has_moved(
    member: &wire::CatalogMember,
    from: &wire::CatalogHeader,
    to: &wire::CatalogHeader,
) -> bool {
    let from_id = from.version().cluster_id;
    let to_id = to.version().cluster_id;
    let Some(admitted) =
        to.members.iter().find(|other| other.is(member.broker_group_id, &member.peer_addresses))
    else {
        return false;
    };
    let is_later_cluster = to.original_cluster_id == from.original_cluster_id && to_id > from_id;
    let has_left = admitted.admitted_version.is_some_and(|left| left.cluster_id == from_id);
    let has_returned = member
        .admitted_version
        .is_some_and(|left| left.cluster_id == to_id && left >= to.version());
    (is_later_cluster || has_left) && !has_returned
}
