//! Tiered storage: moves old messages from the disks of the nodes to the object store (`tier_to`).
//!
//! The leader uploads sealed segments, the oldest first, and marks each as remote in the manifest. Every node then
//! deletes its own file, and reads the entries from the store. A recovered group also copies the objects of the old group
//! into its own folder.
//! What still waits for its time or its transaction is carried to the tail of the log first, as a rule: it needs no
//! store then. Messages of compacted topics are not: they stay in the store until retention carries them.
//!
//! The leader also deletes there what retention has deleted, and what earlier leaders left behind.
//!
//! Not here: copying, reading and deleting (`raft-store`).

use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::manifest::SegmentRecord;
use raftmq_raft_store::manifest::State;
use tokio_util::sync::CancellationToken;

use super::retention;
use super::retention::Usage;
use crate::log::clock::now_ms;
use crate::node::Node;
use crate::state::command::Command;

/// The most segments whose objects one round deletes.
const DELETED_MAX: usize = 1000;
/// Of a segment at most this part is carried, and the rest waits in the store. Otherwise what waits could fill the log,
/// and would be rewritten all the time.
const CARRIED_PART: u64 = 4;
/// How often a leader looks for objects that the group does not use. To list all objects costs money, too.
const ORPHANS_INTERVAL: Duration = Duration::from_secs(86_400);

/// Whether old messages go to the object store.
pub(super) fn is_on(node: &Node) -> bool {
    node.config.tier_to.is_some()
}

/// Runs until `stop`.
pub(crate) async fn run(node: Node, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => (),
        () = rounds(&node) => (),
    }
}

async fn rounds(node: &Node) {
    // When this leader last looked for orphans.
    let mut searched: Option<Instant> = None;
    let mut cursor = 0;
    loop {
        retention::next_round(node, false).await;
        if node.leading_term().is_none() || !is_on(node) {
            searched = None;
            report_inherited(node, 0);
            continue;
        }
        for done in [move_old(node, &mut cursor).await, delete_expired(node).await] {
            if let Err(error) = done {
                tracing::warn!(error, "could not move old messages to the object store yet");
            }
        }
        // After `move_old`, which writes again what the last leader had not finished.
        if searched.is_none_or(|searched| searched.elapsed() >= ORPHANS_INTERVAL) {
            searched = Some(Instant::now());
            if let Err(error) = node.raft.delete_orphans().await {
                tracing::warn!(%error, "could not delete unused objects: the next try is tomorrow");
            }
        }
    }
}

/// Uploads the segments that are due. No segment before `cursor` needs an upload.
async fn move_old(node: &Node, cursor: &mut u64) -> Result<(), String> {
    let from = *cursor;
    let Some((first, due)) = node.reading(move |node| due(node, from)).await else { return Ok(()) };
    *cursor = first;
    let mut inherited = due.iter().filter(|segment| segment.state() == State::Remote).count();
    report_inherited(node, inherited);
    for segment in due {
        if segment.state() == State::Local {
            retention::carry(
                node,
                segment.first_index..segment.next_index,
                segment.bytes / CARRIED_PART,
                false,
            )
            .await;
        }
        let uploaded = node.raft.upload(&segment).await.map_err(|error| error.to_string())?;
        update(node, wire::UpdateManifest { uploaded, ..Default::default() }).await?;
        if segment.state() == State::Remote {
            inherited -= 1;
            report_inherited(node, inherited);
        }
    }
    Ok(())
}

/// Tells operators that the folder of an older group must stay, until `count` is 0.
fn report_inherited(node: &Node, count: usize) {
    let text = format!(
        "{count} segments are still being copied from an older group's folder in tier_to: keep that folder"
    );
    node.raft.note_trouble("inherited", if count > 0 { text } else { String::new() });
}

/// Returns the first index from `from` on that is not in this group's objects, and the segments to upload now: those
/// that are old enough, for which the disks have no room, or that are in another group's objects.
fn due(node: &Node, from: u64) -> (u64, Vec<SegmentRecord>) {
    let (config, manifest) = (&node.config, node.raft.store().manifest());
    let mut first = node.raft.applied().open_segment.first_index;
    let mut due = Vec::new();
    manifest.scan(from, |segment| {
        let is_foreign =
            segment.objects.iter().any(|it| it.group_id != node.raft.broker_group_id());
        let is_inherited = segment.state() == State::Remote && is_foreign;
        if is_inherited || segment.state() == State::Local {
            first = first.min(segment.first_index);
        }
        due.extend(is_inherited.then_some(segment));
        true
    });
    let (mut usage, now_ms) = (Usage::of(node, first), now_ms());
    for segment in std::mem::take(&mut usage.local) {
        let is_old =
            Duration::from_millis(now_ms.saturating_sub(segment.time_ms)) >= config.tier_after;
        let is_too_much = config.retention_bytes > 0 && usage.total > config.retention_bytes;
        if !is_old && !is_too_much && usage.missing == 0 {
            break;
        }
        usage.remove(&segment);
        due.push(segment);
    }
    due.sort_by_key(|segment| segment.first_index);
    (first, due)
}

/// Deletes the objects of expired segments, and then their rows in the manifest.
async fn delete_expired(node: &Node) -> Result<(), String> {
    let expired = node.raft.look_up(|store| {
        let mut expired = Vec::new();
        store.manifest().scan(0, |segment| {
            let is_expired = segment.state() == State::Expired && expired.len() < DELETED_MAX;
            expired.extend(is_expired.then_some(segment));
            is_expired
        });
        expired
    });
    let expired = expired.await;
    let Some(forget_before) = expired.last().map(|last| last.next_index) else { return Ok(()) };
    node.raft.delete_objects(&expired).await.map_err(|error| error.to_string())?;
    update(node, wire::UpdateManifest { forget_before, ..Default::default() }).await
}

async fn update(node: &Node, update: wire::UpdateManifest) -> Result<(), String> {
    let applied = node.proposer.propose(&Command::UpdateManifest(update)).await;
    applied.map(drop).map_err(|error| error.to_string())
}
