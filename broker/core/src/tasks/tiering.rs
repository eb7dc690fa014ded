//! Tiered storage: moves old segments from the local disks to the object store (`tiered_storage_url`).
//!
//! The leader uploads sealed (closed) segments, oldest first, and marks each as remote in the
//! segment manifest (the replicated list of segments). Every node then deletes its local file and
//! reads the entries from the object store. A corrupt segment stays local until it is repaired or its
//! loss is accepted, and does not hold up the later ones.
//!
//! Each broker group has its own folder in the object store. Disaster recovery creates a new group,
//! which inherits the old group's remote segments and copies them into its own folder.
//!
//! Before an upload, pending delayed and half messages are normally relocated (copied) to the tail
//! of the log, so that their delivery does not depend on the object store. Messages of compacted
//! topics are not relocated here; the cleaner does that before it deletes their segment.
//!
//! The leader also deletes the objects of expired segments. It never deletes an object that it
//! does not know, because a newer copy of the disks may have written it.
//!
//! The `raft-store` crate implements the uploads, reads and deletions.

use std::io;
use std::time::Duration;

use futures::future::{BoxFuture, join};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;
use raftmq_raft_store::state::manifest::{SegmentRecord, State};
use tokio_util::sync::CancellationToken;

use super::{cleaner, retention};
use crate::node::Node;
use raftmq_state::command::Command;

/// The number of segments that are uploaded at once, so that the link is busy while one of them ends.
const UPLOADS_MAX: usize = 2;
/// The number of segments whose objects are deleted before the manifest records it.
const DELETED_MAX: usize = 16;
/// Limits relocation before an upload to this fraction (1/n) of the segment; the rest stays in the
/// object store. Otherwise pending messages could fill the log and be rewritten continuously.
const RELOCATE_DIVISOR: u64 = 4;

/// Runs tiering rounds until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    super::until_cancelled(stop, async move {
        join(run_uploads(&node), run_deletions(&node)).await;
    })
}

async fn run_uploads(node: &Node) {
    // No segment before this log index needs an upload, so rounds skip that part of the manifest.
    let mut cursor = 0;
    // Every node reports before it waits, because an operator deletes the old folder once no
    // reminder is shown, which must not happen after a restart or a leader change.
    find_and_report_inherited(node, &mut cursor).await;
    loop {
        retention::wait_for_next_round(node, false).await;
        let inherited = find_and_report_inherited(node, &mut cursor).await;
        if is_responsible(node) {
            warn_on_failure(upload_due_segments(node, cursor, inherited).await);
        }
    }
}

async fn run_deletions(node: &Node) {
    let mut expiry = None;
    loop {
        retention::wait_for_next_round(node, false).await;
        if is_responsible(node) {
            warn_on_failure(delete_expired(node, &mut expiry).await);
        }
    }
}

/// Returns whether this node changes the object store.
fn is_responsible(node: &Node) -> bool {
    node.leading_term().is_some()
        && node.config.tiered_storage_url.is_some()
        && node.is_in_cluster()
}

fn warn_on_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "failed to update tiered storage; retrying in the next round");
    }
}

/// Returns the inherited segments and reports their number. Advances `cursor` to the first log index
/// that this broker group has not uploaded.
async fn find_and_report_inherited(node: &Node, cursor: &mut u64) -> Vec<SegmentRecord> {
    if node.config.tiered_storage_url.is_none() {
        return Vec::new();
    }
    let from = *cursor;
    let found = node.spawn_blocking(move |node| inherited_segments(node, from)).await;
    let Some((first, inherited)) = found else { return Vec::new() };
    *cursor = first;
    report_inherited(node, inherited.len());
    inherited
}

/// Uploads the `inherited` segments, and the local ones from log index `first` on that are due.
async fn upload_due_segments(
    node: &Node,
    first: u64,
    inherited: Vec<SegmentRecord>,
) -> io::Result<()> {
    let mut remaining = inherited.len();
    let due = node
        .spawn_blocking(move |node| due_segments(node, first, inherited))
        .await
        .unwrap_or_default();
    let relocated = stream::iter(due).then(async |segment| {
        if segment.state() == State::Local {
            let entries = LogIndex(segment.first_index)..LogIndex(segment.next_index);
            cleaner::relocate_pending(node, entries, segment.bytes / RELOCATE_DIVISOR).await;
        }
        segment
    });
    let upload = async |segment| io::Result::Ok((node.raft.upload(&segment).await?, segment));
    let mut uploads = relocated.map(upload).buffered(UPLOADS_MAX).boxed();
    while let Some((uploaded, segment)) = uploads.try_next().await? {
        let written = SegmentRecord { objects: uploaded.clone(), ..segment };
        update(node, wire::UpdateManifest { uploaded, ..Default::default() }).await?;
        // The manifest ignores the objects of a segment that has expired during its upload.
        let expired_end = node.raft.query_state(|store| store.manifest().first_index()).await;
        if segment.next_index <= expired_end {
            node.raft.delete_objects(&[written]).await?;
        }
        if segment.state() == State::Remote {
            remaining -= 1;
            report_inherited(node, remaining);
        }
    }
    Ok(())
}

/// Reports that `count` inherited segments still exist only in the old broker group's folder.
/// Clears the problem if `count` is 0.
fn report_inherited(node: &Node, count: usize) {
    let text = format!(
        "{count} segments are still being copied from an older broker group's folder in \
         tiered_storage_url"
    );
    node.update_problem(ProblemKind::SegmentsInherited, (count > 0).then_some(text));
}

/// Returns the first log index at or after `from` that this broker group has not uploaded, and the
/// segments that exist only in an older broker group's folder.
fn inherited_segments(node: &Node, from: u64) -> (u64, Vec<SegmentRecord>) {
    let manifest = node.raft.store().manifest();
    let mut first = node.raft.applied().open_segment.first_index;
    let mut inherited = Vec::new();
    manifest.scan(from, |segment| {
        let is_foreign =
            segment.objects.iter().any(|object| object.group_id != node.raft.broker_group_id());
        let is_inherited = segment.state() == State::Remote && is_foreign;
        if is_inherited || segment.state() == State::Local {
            first = first.min(segment.first_index);
        }
        if is_inherited {
            inherited.push(segment);
        }
        true
    });
    (first, inherited)
}

/// Returns the segments to upload now: the `inherited` ones, and the local ones from log index
/// `first` on that are due. A local segment is due if it is older than `local_retention`, if the local
/// log exceeds `local_retention_size`, or if a node is short of disk space.
fn due_segments(node: &Node, first: u64, inherited: Vec<SegmentRecord>) -> Vec<SegmentRecord> {
    let config = &node.config;
    let retention_bytes = config.local_retention_bytes;
    let mut due = inherited;
    due.retain(|segment| !node.raft.is_damaged(segment));
    let mut local = Vec::new();
    node.raft.store().manifest().scan(first, |segment| {
        local.extend(Some(segment).filter(|segment| segment.state() == State::Local));
        true
    });
    let closed_bytes: u64 = local.iter().map(|segment| segment.bytes).sum();
    let mut local_bytes = closed_bytes + node.raft.applied().open_segment.bytes;
    let mut shortfall_bytes = cleaner::shortfall_bytes(node, local_bytes);
    local.retain(|segment| !node.raft.is_damaged(segment));
    let now = node.log_time();
    for segment in local {
        let is_old =
            Duration::from_millis(now.ms_since(LogTime(segment.time_ms))) >= config.local_retention;
        let exceeds_size_limit = retention_bytes > 0 && local_bytes > retention_bytes;
        if !is_old && !exceeds_size_limit && shortfall_bytes == 0 {
            break;
        }
        local_bytes -= segment.bytes;
        shortfall_bytes = shortfall_bytes.saturating_sub(segment.bytes);
        due.push(segment);
    }
    due.sort_by_key(|segment| segment.first_index);
    due
}

/// The segments that had expired at an applied entry.
#[derive(Clone, Copy)]
struct Expiry {
    expired_before: u64,
    applied_index: u64,
}

/// Deletes the objects of expired segments, and then their rows in the manifest. `awaited` is an expiry that a
/// standby site lacked in an earlier round. Until it has that entry, it needs the objects for a promotion.
async fn delete_expired(node: &Node, awaited: &mut Option<Expiry>) -> io::Result<()> {
    let current = node.raft.query_state(|store| store.manifest().first_index());
    let current = Expiry { expired_before: current.await, applied_index: node.applied_index() };
    let Expiry { expired_before, applied_index } = *awaited.get_or_insert(current);
    if !node.raft.is_at_every_site(applied_index) {
        return Ok(());
    }
    *awaited = None;
    while is_responsible(node) {
        let expired = node.raft.query_state(move |store| first_expired(store, expired_before));
        let expired = expired.await;
        let Some(forget_before) = expired.last().map(|last| last.next_index) else { break };
        node.raft.delete_objects(&expired).await?;
        update(node, wire::UpdateManifest { forget_before, ..Default::default() }).await?;
    }
    Ok(())
}

/// Returns the first expired segments that end at or before the log index `end`.
fn first_expired(store: &StateStore, end: u64) -> Vec<SegmentRecord> {
    let mut expired = Vec::new();
    store.manifest().scan(0, |segment| {
        let is_expired = segment.state() == State::Expired
            && segment.next_index <= end
            && expired.len() < DELETED_MAX;
        if is_expired {
            expired.push(segment);
        }
        is_expired
    });
    expired
}

async fn update(node: &Node, update: wire::UpdateManifest) -> io::Result<()> {
    let applied = node.proposer.propose(&Command::UpdateManifest(update)).await;
    applied.map(drop).map_err(io::Error::other)
}
