//! Finds the access changes that another copy has and the local one lacks. An access change creates,
//! updates or deletes a user, or enables `require_auth`.

use std::collections::BTreeSet;

use futures::future::join_all;
use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;

use crate::error::CatalogError;
use crate::peer;
use crate::report::{Identity, Report};
use crate::shared::shared;

/// An access change that the local copy lacks.
#[derive(Clone)]
pub(crate) struct Missed {
    pub(crate) holder: wire::CatalogMember,
    /// The holder's version when the change was first seen.
    pub(crate) version: wire::CatalogVersion,
    /// Whether a whole round has since failed to fetch the change.
    pub(crate) is_overdue: bool,
}

impl Missed {
    /// Returns whether `catalog` has the change, or an operator has discarded it.
    pub(crate) fn is_settled_in(&self, catalog: &wire::CatalogHeader) -> bool {
        is_settled(catalog, self.version)
    }

    /// Returns the reason for the fence, and the remedy.
    pub(crate) fn to_error(&self) -> CatalogError {
        CatalogError::Rejected(format!(
            "this broker group is fenced, because it cannot fetch a change to users or require_auth \
             that broker group {} has; start the catalog owner on its newest disks, or choose the \
             copy to keep with `raftmq catalog promote BROKER_GROUP`, and then run `raftmq catalog \
             admit` for the rejected broker groups",
            self.holder.name
        ))
    }
}

/// Returns whether `catalog` has all changes up to `version`, or need not have them.
pub(crate) fn is_settled(catalog: &wire::CatalogHeader, version: wire::CatalogVersion) -> bool {
    let is_untraceable = version < catalog.version()
        && catalog.timelines.first().is_some_and(|oldest| version.revision < oldest.first_revision);
    version.cluster_id != catalog.version().cluster_id
        || catalog.descends_from(version)
        || is_untraceable
        || version.epoch < catalog.promotion_epoch
        || catalog.members.iter().any(|member| member.admitted_version == Some(version))
}

/// Examines `extra`, the holders from the `previous` round, and the known copies with unsettled versions.
pub(crate) async fn find_missed(
    node: &Node,
    previous: &[Missed],
    extra: Vec<wire::CatalogMember>,
) -> Vec<Missed> {
    let catalog = node.catalog();
    if catalog.members.is_empty() {
        return Vec::new();
    }
    let mut previous = previous.to_vec();
    previous.retain(|missed| !missed.is_settled_in(&catalog));
    // Without certificates, anyone can register with a name server. A caller has reached the peer port.
    let mut known = if node.trusts_broker_groups() {
        shared(node).known_broker_groups()
    } else {
        shared(node).callers().iter().map(Report::to_broker_group).collect()
    };
    known.retain(|other| !is_settled(&catalog, other.catalog()) && !peer::is_local(node, other));
    let mut holders = extra;
    holders.extend(known.iter().map(|other| peer::known_member(&catalog, other)));
    holders.extend(previous.iter().map(|missed| missed.holder.clone()));
    let mut seen = BTreeSet::new();
    holders.retain(|holder| seen.insert((holder.broker_group_id, holder.peer_addresses.clone())));
    let requests: Vec<_> = holders.iter().map(|holder| examine(node, holder, &previous)).collect();
    join_all(requests).await.into_iter().flatten().collect()
}

/// Returns whether `copy` stems from a broker group that `catalog` has forgotten, and that an operator has
/// promoted on its own. A member's ID is the revision at which it joined.
fn has_seceded(
    catalog: &wire::CatalogHeader,
    holder: &wire::CatalogMember,
    copy: &wire::CatalogHeader,
) -> bool {
    let is_forgotten = copy.owner_member_id <= catalog.last_common_revision(copy)
        && catalog.member(copy.owner_member_id).is_none();
    is_forgotten
        && copy.promotion_epoch > catalog.promotion_epoch
        && !catalog.members.contains(holder)
}

async fn examine(node: &Node, holder: &wire::CatalogMember, previous: &[Missed]) -> Option<Missed> {
    let copy = peer::describe(node, holder).await.filter(wire::CatalogHeader::requires_auth)?;
    let catalog = node.catalog();
    if is_settled(&catalog, copy.version()) || has_seceded(&catalog, holder, &copy) {
        return None;
    }
    // A second comparison would miss `require_auth`, which a fenced copy adopts without a revision.
    if let Some(seen) = previous.iter().find(|seen| copy.descends_from(seen.version)) {
        return Some(Missed { holder: holder.clone(), version: seen.version, is_overdue: true });
    }
    // A forgotten or replaced member can fetch no later change.
    let is_removed =
        copy.descends_from(catalog.version()) && Identity::of(node).member_in(&copy).is_none();
    let lacks_change =
        !catalog.requires_auth() || copy.user_revision > catalog.last_common_revision(&copy);
    let missed = Missed { holder: holder.clone(), version: copy.version(), is_overdue: false };
    (is_removed || lacks_change).then_some(missed)
}
