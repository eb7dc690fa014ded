//! Fetches another broker group's copy of the catalog, and applies it to the local one.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_proto::raftmq::{self as wire, CatalogState};
use raftmq_state::catalog::Kind;

use crate::effects::Deletion;
use crate::error::{CatalogError, Result};
use crate::peer;
use crate::report::Report;
use crate::rules::{self, Step};
use crate::shared::shared;
use crate::source::{Changes, Fetch};
use crate::writer::{Writer, read_all};

/// The time that a fetch gets for each revision that the local copy lacks.
const FETCH_TIME_PER_REVISION: Duration = Duration::from_micros(200);
const FETCH_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Fetches from the Raft group `source_id`, and takes the step that its copy demands. Returns whether the
/// local copy now has the version of the source.
pub(crate) async fn fetch(node: &Node, source_id: u64) -> Result<bool> {
    if !node.trusts_broker_groups() {
        return Err(CatalogError::Rejected(rules::NEEDS_CERTIFICATES.to_owned()));
    }
    let request = Fetch(Report::of(node));
    let Fetch(own) = &request;
    let response = peer::call(node, source_id, &request, fetch_timeout(node, own)).await;
    let changes =
        response.map_err(|status| CatalogError::Unavailable(status.message().to_owned()))??;
    let Protobuf(header) = &changes.header;
    let version = header.version();
    let step = rules::next_step(own, header);
    if step != Step::Detach {
        rules::check_auth(own, header)?;
    }
    match step {
        Step::Stay if version == own.version() && completes_deletion(node, header) => {
            let mut writer = Writer::acquire_at(node, version).await?;
            writer.header.confirmed_revision = header.confirmed_revision;
            writer.commit().await?;
        }
        Step::Stay => return Ok(version == own.version()),
        Step::Detach => detach(node, own, version).await?,
        Step::Replace if own.state() == CatalogState::Member => {
            apply(node, own, CatalogState::Detached, changes).await?
        }
        Step::Follow | Step::Replace => apply(node, own, own.state(), changes).await?,
    }
    // The next fetch reports the result to the owner.
    shared(node).request_round();
    Ok(step != Step::Detach)
}

fn completes_deletion(node: &Node, header: &wire::CatalogHeader) -> bool {
    let oldest = node.state.read().catalog.deletions().next().map(|position| position.0);
    oldest.is_some_and(|revision| revision <= header.confirmed_revision)
}

async fn detach(node: &Node, own: &Report, newer: wire::CatalogVersion) -> Result<()> {
    let mut writer = Writer::acquire_at(node, own.version()).await?;
    writer.state = CatalogState::Detached;
    writer.commit().await?;
    tracing::warn!(
        revision = own.version().revision,
        newer_epoch = newer.epoch,
        newer_revision = newer.revision,
        "broker group is detached, because a newer catalog lacks it or some of its changes"
    );
    Ok(())
}

/// Returns a timeout that grows with the expected size of the response.
fn fetch_timeout(node: &Node, own: &Report) -> Duration {
    let listed = node.listing().unwrap_or_default().broker_groups;
    let newest = listed.iter().map(wire::BrokerGroup::catalog).max().unwrap_or_default();
    // Any lag may require the whole catalog, which has at most one entry per revision.
    let is_current = own.version() == newest && !own.is_partial;
    let has_failed = shared(node).completed_round.borrow().1.is_some();
    let count = if has_failed && !is_current {
        u32::try_from(newest.revision).unwrap_or(u32::MAX)
    } else {
        0
    };
    FETCH_TIMEOUT_MAX.min(peer::TIMEOUT + FETCH_TIME_PER_REVISION * count)
}

/// Replaces the copy that `own` describes. If that takes several commands, the copy is partial
/// and in `state` until the last one, so that the next leader fetches the whole catalog after a crash.
async fn apply(node: &Node, own: &Report, state: CatalogState, changes: Changes) -> Result<()> {
    let mut writer = Writer::acquire_at(node, own.version()).await?;
    let member = own.member_in(&changes.header.0).ok_or(CatalogError::Conflict)?;
    writer.local_member_id = member.member_id;
    let mut first = classify(state, &changes, deletions(node, &changes).await?);
    writer.header = changes.header.0;
    writer.state = state;
    writer.is_partial = true;
    // The deletions are committed first, because they free names and make topics restorable.
    let mut has_deletions = !first.is_empty();
    // Revocations share the first command with the header, so that a crash cannot separate them.
    let (updated_users, rest): (Vec<_>, Vec<_>) =
        changes.entries.into_iter().partition(|(Protobuf(entry), _)| updates_user(node, entry));
    let position = first.partition_point(|(entry, _)| entry.kind() == Kind::User);
    let updates = updated_users.into_iter().map(|(entry, _)| (entry.0, Deletion::Trusted));
    first.splice(position..position, updates);
    for (entry, deletion) in first {
        writer.deletion = deletion;
        if writer.is_full() {
            writer.commit().await?;
        }
        audit(&entry);
        writer.put(entry, &[]);
    }
    for (Protobuf(entry), consumers) in rest {
        if entry.is_deleted() {
            continue;
        }
        if std::mem::take(&mut has_deletions) || writer.is_full() {
            writer.commit().await?;
        }
        audit(&entry);
        writer.put(entry, &consumers);
    }
    writer.is_partial = false;
    writer.state = CatalogState::Member;
    writer.commit().await?;
    let cluster_id = writer.header.version().cluster_id;
    if state != CatalogState::Member {
        tracing::info!(
            cluster_id = format!("{cluster_id:016x}"),
            "broker group joined the cluster"
        );
    }
    Ok(())
}

/// Returns whether `entry` defines a user or a team that the local copy already has.
fn updates_user(node: &Node, entry: &wire::CatalogEntry) -> bool {
    (entry.user().is_some() || entry.team().is_some())
        && node
            .state
            .read()
            .catalog
            .get(entry.kind(), &entry.name)
            .is_some_and(|local| local.id == entry.id)
}

/// Pairs each deletion with its meaning. Only a member knows that a deletion was issued for its data
/// (rule 6).
fn classify(
    state: CatalogState,
    changes: &Changes,
    deletions: Vec<wire::CatalogEntry>,
) -> Vec<(wire::CatalogEntry, Deletion)> {
    let topic_ids: BTreeSet<_> = changes
        .entries
        .iter()
        .filter_map(|(Protobuf(entry), _)| entry.topic().map(|_| entry.id))
        .collect();
    let pairs = deletions.into_iter().map(|entry| {
        let deletion = if state != CatalogState::Detached && entry.revision > 0 {
            Deletion::Trusted
        } else if topic_ids.contains(&entry.id) {
            Deletion::Undone
        } else {
            Deletion::Untrusted
        };
        (entry, deletion)
    });
    pairs.collect()
}

/// Returns the deletions in `changes`, and those that it implies because they are already complete.
/// The latter have no revision, so `effects` quarantines their messages, unless they are undone.
async fn deletions(node: &Node, changes: &Changes) -> Result<Vec<wire::CatalogEntry>> {
    let complete = |local: &wire::CatalogEntry| wire::CatalogEntry {
        revision: 0,
        placement: Vec::new(),
        ..local.deleted()
    };
    let mut deletions =
        node.state.flat_map_in_steps(&changes.entries, |state, (Protobuf(entry), _)| {
            if entry.is_deleted() {
                return Some(entry.clone());
            }
            let local = state.catalog.get(entry.kind(), &entry.name)?;
            (local.id != entry.id).then(|| complete(local))
        });
    if changes.is_whole {
        let names: BTreeSet<_> =
            changes.entries.iter().map(|(Protobuf(entry), _)| (entry.kind, &entry.name)).collect();
        for local in read_all(node).await? {
            if !names.contains(&(local.kind, &local.name)) {
                deletions.push(complete(&local));
            }
        }
    }
    // A topic that was deleted under several names must end with the settings of its last deletion.
    deletions.sort_by_key(|entry| (entry.kind, entry.revision));
    Ok(deletions)
}

/// Logs a deletion or a change to a user or team. The line precedes the command, whose outcome may stay unknown.
fn audit(entry: &wire::CatalogEntry) {
    if entry.is_deleted() || matches!(entry.kind(), Kind::User | Kind::Team) {
        let kind = entry.kind().noun();
        let change = if entry.is_deleted() { "delete" } else { "put" };
        tracing::info!(target: "audit", kind, name = entry.name, change, "applying a change of the catalog");
    }
}
