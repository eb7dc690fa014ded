//! Serves the catalog to the leaders of other broker groups.
//!
//! Any member can be the source, so that a new owner and a broker group that is cut off from the
//! owner can catch up. Only the owner adds members, or rejects a broker group of the current epoch.

use std::sync::Arc;

use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use serde::{Deserialize, Serialize};

use crate::error::{CatalogError, Result};
use crate::report::Report;
use crate::shared::{CALLER_TTL, shared};
use crate::writer::{Writer, is_owner, read_after, set_fence};
use crate::{access, admission, monitor};

/// Requests the changes after the version in the report, and confirms that version.
#[derive(Serialize, Deserialize)]
pub(crate) struct Fetch(pub(crate) Report);

#[derive(Serialize, Deserialize)]
pub(crate) struct Changes {
    pub(crate) header: Protobuf<wire::CatalogHeader>,
    /// The entries, sorted by kind and name. A topic comes with the consumer groups that read it.
    pub(crate) entries: Vec<(Protobuf<wire::CatalogEntry>, Vec<String>)>,
    /// Whether `entries` is the whole catalog, so that any other item is deleted.
    pub(crate) is_whole: bool,
    /// Whether the source knows that no member has a newer copy; see [`is_confirmed_owner`].
    pub(crate) is_confirmed: bool,
}

/// Returns whether this broker group owns the catalog, and knows that it does not run on older disks.
/// Name servers can only disprove that, because they forget, and any one member may have missed a change.
pub(crate) fn is_confirmed_owner(node: &Node) -> bool {
    let shared = shared(node);
    let catalog = node.catalog();
    let listed_id = shared.last_listing.lock().as_ref().map(|listing| listing.cluster_id);
    // A broker group that the local copy lacks needs time to find this broker group through the
    // name servers.
    let has_awaited_callers = node.config.name_servers.is_empty()
        || shared.first_listed_at.get().is_some_and(|at| at.elapsed() >= CALLER_TTL);
    is_owner(node)
        && unsettled_copy(node).is_none()
        && has_awaited_callers
        && listed_id.is_some_and(|id| id == 0 || id == catalog.version().cluster_id)
        && shared.silent_member(&catalog).is_none()
        && shared.unknown_member(&catalog).is_none()
}

/// Returns a broker group that this process has seen with changes that the local copy still lacks.
pub(crate) fn unsettled_copy(node: &Node) -> Option<String> {
    let shared = shared(node);
    let known = shared.known_broker_groups();
    let catalog = node.catalog();
    let mut seen = shared.unsettled_copies.lock();
    for other in known.into_iter().filter(|other| !access::is_settled(&catalog, other.catalog())) {
        seen.retain(|old| {
            old.broker_group_id != other.broker_group_id || old.catalog() > other.catalog()
        });
        seen.push(other);
    }
    seen.retain(|other| !access::is_settled(&catalog, other.catalog()));
    seen.iter().map(|other| other.name.clone()).min()
}

impl BrokerRequest for Fetch {
    const NAME: &'static str = "fetch-catalog";
    type Response = Result<Changes>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            node.raft.confirm_leadership().await.map_err(|_| ProposeError::NotLeader)?;
            let report = &self.0;
            let version = node.catalog().version();
            shared(node).record_caller(&node.catalog(), report, false);
            if let Err(error) = check_rollback(node, report) {
                if is_owner(node) {
                    // The member's next fetch repeats this after a failure.
                    let _failed = set_fence(node, version, wire::Fence::RolledBack).await;
                }
                return Ok(Err(error));
            }
            let changes = fetch(node, report).await;
            if !is_owner(node) {
                let has_missed_epoch = report.version().epoch < version.epoch;
                return Ok(changes.map_err(|error| match error {
                    CatalogError::NotMember(_) if has_missed_epoch => error,
                    _ => CatalogError::Unavailable(error.to_string()),
                }));
            }
            let rejection = changes.as_ref().err().filter(|error| !error.is_transient());
            shared(node).record_verdict(report, rejection.cloned());
            if rejection.is_some() {
                monitor::report_applicants(node);
            }
            Ok(changes)
        })
    }
}

async fn fetch(node: &Node, report: &Report) -> Result<Changes> {
    let own = Report::of(node);
    let is_same_cluster = report.version().cluster_id == own.version().cluster_id;
    let is_behind = is_same_cluster && report.is_in_catalog && report.version() > own.version();

    if is_behind || !node.is_in_cluster() {
        return Err(CatalogError::Unavailable(format!(
            "broker group {} has revision {} of the catalog, which is not the newest",
            own.name,
            own.version().revision
        )));
    }
    if report.member_in(&node.catalog()).is_none() {
        admission::join(node, report).await?;
    }
    if own.requires_auth && !node.catalog_requires_auth() {
        // Only this node's configuration differs, so the member keeps its routes.
        return Err(CatalogError::Unavailable(format!(
            "broker group {} sets require_auth, but the cluster does not",
            own.name
        )));
    }
    if own.check_certificates(&own).is_err() {
        return Err(CatalogError::Unavailable(format!(
            "with require_auth, broker group {} needs tls_ca, and must not set allow_plaintext=all",
            own.name
        )));
    }
    report.check_certificates(&own)?;
    let joined_with =
        report.member_in(&node.catalog()).map_or(own.tls(), wire::CatalogMember::tls_level);
    // Stricter settings reach one node at a time, so a member may keep those with which it joined.
    // Only the owner checks them, because a refusal by another source would just withhold revocations.
    if is_owner(node) {
        report.check_plaintext(joined_with.min(own.tls()), &own.name)?;
    }
    check_history(&node.catalog(), report)?;
    if !report.may_be_clone {
        shared(node).followers.send_modify(|followers| {
            followers.insert(report.name.clone(), report.clone());
        });
        if is_owner(node) {
            update_member(node, report).await?;
        }
    }
    let report = report.clone();
    node.spawn_blocking(move |node| read_changes(node, &report))
        .await
        .ok_or_else(CatalogError::stopping)?
}

/// Rejects a copy that has diverged without a promotion, or the owner's copy if it has diverged in an earlier
/// epoch. Both mean that the owner has made changes on older data. It then stops serving until an operator
/// chooses one of the copies.
fn check_rollback(node: &Node, report: &Report) -> Result<()> {
    let catalog = node.catalog();
    if let Some(owner) = catalog.owner().filter(|_| node.fence() == wire::Fence::RolledBack) {
        let shares_history = catalog.descends_from(report.version());
        return Err(CatalogError::RolledBack { owner: owner.name.clone(), shares_history });
    }
    let version = report.version();
    let is_same_epoch = (version.cluster_id, version.epoch)
        == (catalog.version().cluster_id, catalog.version().epoch);
    let oldest = catalog.timelines.first().map_or(u64::MAX, |timeline| timeline.first_revision);
    let is_earlier_epoch = version.cluster_id == catalog.version().cluster_id
        && version.epoch < catalog.version().epoch;
    let member = report.member_in(&catalog);
    // Unlike a promotion, a transfer must not discard changes, even those of a member that was forgotten.
    let was_only_transferred =
        catalog.promotion_epoch <= version.epoch && version.revision >= oldest;
    let is_comparable = report.is_in_catalog
        && (is_earlier_epoch && (member == catalog.owner() || was_only_transferred)
            || is_same_epoch && (oldest..=catalog.version().revision).contains(&version.revision));
    let Some(owner) =
        catalog.owner().filter(|_| is_comparable && check_history(&catalog, report).is_err())
    else {
        return Ok(());
    };
    Err(CatalogError::RolledBack { owner: owner.name.clone(), shares_history: false })
}

/// Checks that following `catalog` discards no change in the copy of a member without consent.
fn check_history(catalog: &wire::CatalogHeader, report: &Report) -> Result<()> {
    let version = report.version();
    let is_admitted =
        report.member_in(catalog).is_some_and(|member| member.admitted_version == Some(version));
    if is_admitted || catalog.descends_from(version) {
        return Ok(());
    }
    let name = shell_quote(&report.name);
    Err(report.rejection(&format!("its catalog has changes that the cluster lacks; review them with `raftmq catalog admit {name}`")))
}

/// Records the addresses of a member, that it has tiered storage, and the owner's TLS level.
pub(crate) async fn update_member(node: &Node, report: &Report) -> Result<()> {
    if updated_member(node, &node.catalog(), report).is_none() {
        return Ok(());
    }
    let mut writer = Writer::acquire_as_owner(node).await?;
    let Some(member) = updated_member(node, &writer.header, report) else { return Ok(()) };
    writer.next_revision();
    writer.put_member(member);
    writer.commit().await
}

/// Returns the member that `report` describes, if `catalog` lists it with other values.
fn updated_member(
    node: &Node,
    catalog: &wire::CatalogHeader,
    report: &Report,
) -> Option<wire::CatalogMember> {
    let listed = report.member_in(catalog)?;
    let mut member = listed.clone();
    member.peer_addresses.clone_from(&report.peer_addresses);
    // Without a size limit, the member may report a flag that the operator has just cleared.
    let has_size_limit = node.settings().retention_bytes() > 0;
    member.is_tiered |= report.has_tiered_storage || report.is_tiered && has_size_limit;
    if member.member_id == catalog.owner_member_id {
        member.set_tls_level(report.tls());
    }
    (member != *listed).then_some(member)
}

fn read_changes(node: &Node, report: &Report) -> Result<Changes> {
    let is_confirmed = is_confirmed_owner(node);
    let before = node.state.read().catalog.record();
    let start = before.header.unwrap_or_default();
    let version = report.version();
    // An unchanged entry has other effects on a broker group that was admitted as another member.
    let is_same_member =
        report.member_in(&start).is_some_and(|member| member.member_id == report.local_member_id);
    // The entries of complete deletions are gone, so an older copy must compare all entries.
    let is_whole = report.is_partial
        || !is_same_member
        || !start.descends_from(version)
        || version.revision < start.confirmed_revision;
    let (record, entries) = read_after(node, if is_whole { 0 } else { version.revision });
    let header = record.header.unwrap_or_default();
    let complete_max = if is_whole { start.version().revision } else { version.revision };
    let is_consistent =
        header.descends_from(start.version()) && header.confirmed_revision <= complete_max;
    if before.is_partial || record.is_partial || !is_consistent {
        return Err(CatalogError::Conflict);
    }
    let entries = node.state.flat_map_in_steps(&entries, |state, entry| {
        let topic = entry.topic().and(state.topic(&entry.name));
        let consumers = topic.map_or_else(Vec::new, |topic| state.consumers(topic.id()));
        [(Protobuf(Arc::unwrap_or_clone(entry.clone())), consumers)]
    });
    Ok(Changes { header: Protobuf(header), entries, is_whole, is_confirmed })
}
