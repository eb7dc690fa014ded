//! Finds the access changes that another copy has and the local one lacks. An access change creates,
//! updates or deletes a user, or enables `require_auth`.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_proto::raftmq as wire;
use raftmq_state::catalog::Kind;
use serde::{Deserialize, Serialize};

use crate::error::CatalogError;
use crate::peer;
use crate::report::Report;
use crate::shared::shared;
use crate::writer::read_after;

/// An access change that the local copy lacks.
#[derive(Clone)]
pub(crate) struct Missed {
    pub(crate) holder: wire::CatalogMember,
    /// The holder's version when the change was first seen.
    version: wire::CatalogVersion,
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

fn is_settled(catalog: &wire::CatalogHeader, version: wire::CatalogVersion) -> bool {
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
    if catalog.members.is_empty() || !node.trusts_broker_groups() {
        return Vec::new();
    }
    let mut previous = previous.to_vec();
    previous.retain(|missed| !missed.is_settled_in(&catalog));
    let mut known = shared(node).known_broker_groups();
    known.retain(|other| !is_settled(&catalog, other.catalog()) && !peer::is_local(node, other));
    let mut holders = extra;
    holders.extend(known.iter().map(|other| peer::known_member(&catalog, other)));
    holders.extend(previous.iter().map(|missed| missed.holder.clone()));
    let mut seen = BTreeSet::new();
    holders.retain(|holder| seen.insert((holder.broker_group_id, holder.peer_addresses.clone())));
    let requests: Vec<_> = holders.iter().map(|holder| examine(node, holder, &previous)).collect();
    join_all(requests).await.into_iter().flatten().collect()
}

async fn examine(node: &Node, holder: &wire::CatalogMember, previous: &[Missed]) -> Option<Missed> {
    let copy = peer::call(node, holder, &DescribeAccess, peer::TIMEOUT).await.ok()??;
    let header = &copy.header.0;
    let catalog = node.catalog();
    if is_settled(&catalog, header.version()) || !is_witness(&catalog, holder, header) {
        return None;
    }
    // A second comparison would miss `require_auth`, which a fenced copy adopts without a revision.
    if let Some(seen) = previous.iter().find(|seen| header.descends_from(seen.version)) {
        return Some(Missed { holder: holder.clone(), version: seen.version, is_overdue: true });
    }
    let own = node.spawn_blocking(Access::read).await?;
    let missed = Missed { holder: holder.clone(), version: header.version(), is_overdue: false };
    // A forgotten or replaced member can fetch no later change.
    let is_removed =
        header.descends_from(catalog.version()) && Report::of(node).member_in(header).is_none();
    (is_removed || own.lacks_change_in(&copy)).then_some(missed)
}

/// Returns whether the changes in `copy` stem from the cluster, and not from a forgotten broker group.
fn is_witness(
    catalog: &wire::CatalogHeader,
    holder: &wire::CatalogMember,
    copy: &wire::CatalogHeader,
) -> bool {
    let is_member = |other: &wire::CatalogMember| {
        catalog.find_member(&other.name, other.broker_group_id, &other.peer_addresses).is_some()
    };
    let common = last_common_revision(catalog, copy);
    // A member's ID is the revision at which it joined, and a replacement inherits it. A replaced member
    // becomes an owner only by a promotion.
    let is_removed = |owner: &wire::CatalogMember| {
        let has_joined_on_fork = common > 0 && owner.member_id > common;
        let is_forgotten = catalog.member(owner.member_id).is_none();
        let is_replaced = !is_member(owner) && copy.promotion_epoch != catalog.promotion_epoch;
        !has_joined_on_fork && (is_forgotten || is_replaced)
    };
    is_member(holder)
        || copy.descends_from(catalog.version())
        || !copy.owner().is_some_and(is_removed)
}

/// The part of a copy that determines who has access.
#[derive(Serialize, Deserialize)]
pub(crate) struct Access {
    header: Protobuf<wire::CatalogHeader>,
    is_partial: bool,
    /// The revision of each user that exists, by its ID.
    user_revisions: BTreeMap<u64, u64>,
    /// The revision of the last user entry, which may be an incomplete deletion.
    last_revision: u64,
}

impl Access {
    /// Reads the local copy. It blocks, and releases the state lock between steps.
    fn read(node: &Node) -> Self {
        let (record, mut users) = read_after(node, 0);
        users.retain(|entry| entry.kind() == Kind::User);
        let existing = users.iter().filter(|entry| !entry.is_deleted());
        Self {
            header: Protobuf(record.header.unwrap_or_default()),
            is_partial: record.is_partial,
            user_revisions: existing.map(|entry| (entry.id, entry.revision)).collect(),
            last_revision: users.iter().map(|entry| entry.revision).max().unwrap_or(0),
        }
    }

    fn lacks_change_in(&self, other: &Self) -> bool {
        let common = last_common_revision(&self.header.0, &other.header.0);
        // A complete deletion leaves no entry, so only the absence of the user shows it.
        // A user with a later revision may be new, or an update of the deleted one.
        let may_have_deleted = other.header.0.confirmed_revision > common;
        let is_deleted = |(id, revision): (&u64, &u64)| {
            !other.user_revisions.contains_key(id) && (*revision <= common || may_have_deleted)
        };
        other.is_partial
            || !self.header.0.requires_auth()
            || other.last_revision > common
            || self.user_revisions.iter().any(is_deleted)
    }
}

/// Returns the last revision that both histories contain, or 0 if they can trace none.
fn last_common_revision(left: &wire::CatalogHeader, right: &wire::CatalogHeader) -> u64 {
    let end = |header: &wire::CatalogHeader, timeline: &wire::Timeline| {
        let index = header.timelines.iter().position(|other| other == timeline)?;
        let next = header.timelines.get(index + 1);
        Some(next.map_or(header.version().revision, |next| next.first_revision.saturating_sub(1)))
    };
    let mut timelines = left.timelines.iter().rev();
    timelines
        .find_map(|timeline| Some(end(left, timeline)?.min(end(right, timeline)?)))
        .unwrap_or(0)
}

/// Requests the receiver's [`Access`], if its copy requires authentication. A fenced receiver responds too.
#[derive(Serialize, Deserialize)]
pub(crate) struct DescribeAccess;

impl BrokerRequest for DescribeAccess {
    const NAME: &'static str = "describe-catalog-access";
    type Response = Option<Access>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            if !node.catalog().requires_auth() {
                return Ok(None);
            }
            Ok(node.spawn_blocking(Access::read).await)
        })
    }
}
