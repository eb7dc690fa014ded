//! Tiered storage: moves old messages from the disks of the nodes to the object store (`tier_to`).
//!
//! The leader copies closed segments there, the oldest first, and has the group note each part. From then on every node
//! deletes its own copy, as it does with what retention deletes (`retention`), and reads the entries from the store.
//! What still waits for its time or its transaction is carried to the tail of the log first, as a rule: it needs no
//! store then. Messages of compacted topics are not: they stay in the store until retention carries them.
//!
//! The leader also deletes there what retention has deleted, and what earlier leaders left behind.
//!
//! Not here: copying, reading and deleting (`raft-store`).

use std::ops::Range;
use std::time::Duration;

use raftmq_env::time;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::WrittenObject;
use raftmq_raft_store::commit_log::ClosedSegment;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::retention;
use crate::node::Node;
use crate::state::command::Command;

/// Objects that are deleted before the group notes it.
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
    loop {
        retention::next_round(node, false).await;
        if node.leading_term().is_none() || !is_on(node) {
            searched = None;
            continue;
        }
        for done in [move_old(node).await, delete_expired(node).await] {
            if let Err(error) = done {
                tracing::warn!(error, "could not move old messages to the object store yet");
            }
        }
        // After `move_old`, which writes again what the last leader had not finished.
        if searched.is_none_or(|searched| searched.elapsed() >= ORPHANS_INTERVAL) {
            searched = Some(Instant::now());
            if let Err(error) = node.raft.delete_orphans().await {
                tracing::warn!(error, "could not delete unused objects: the next try is tomorrow");
            }
        }
    }
}

/// Writes the next object while it reads back the one before: a link carries both directions at once. At most three objects
/// are on their way: one is written, one waits, one is read back.
async fn move_old(node: &Node) -> Result<(), String> {
    let (sender, receiver) = mpsc::channel(1);
    let (written, noted) = tokio::join!(write_due(node, sender), note_written(node, receiver));
    noted.and(written)
}

async fn write_due(node: &Node, written: mpsc::Sender<WrittenObject>) -> Result<(), String> {
    for (entries, ClosedSegment { bytes, closed_at }) in due(node) {
        let mut next = entries.start.max(node.raft.store().remote_end());
        if next < entries.end {
            retention::carry(node, next..entries.end, bytes / CARRIED_PART, false).await;
        }
        while next < entries.end {
            let object = node.raft.copy_to_store(next..entries.end, closed_at).await?;
            next = object.next_index();
            if written.send(object).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Reads each object back, and has the group note it.
async fn note_written(
    node: &Node,
    mut written: mpsc::Receiver<WrittenObject>,
) -> Result<(), String> {
    while let Some(object) = written.recv().await {
        let segment = node.raft.check_in_store(object).await?;
        note(node, wire::NoteRemote { segment: Some(segment), forget_before: 0 }).await?;
        // Another leader has noted another part meanwhile, so this one was ignored. The next one could leave a gap: the next
        // round resumes where the group is.
        if node.raft.store().remote_end() != segment.next_index {
            break;
        }
    }
    Ok(())
}

/// Closed segments that are old enough, or for which there is no room, with their entries.
fn due(node: &Node) -> Vec<(Range<u64>, ClosedSegment)> {
    let (config, log) = (&node.config, node.raft.log());
    // What is not applied could still be replaced by another leader.
    let applied = node.raft.applied().position.map_or(0, |applied| applied.index + 1);
    let (mut total, mut missing) = (log.disk_bytes(), node.room.missing_bytes());
    let (mut segments, mut due_count, now) = (Vec::new(), 0, time::wall());
    for (entries, segment) in log.closed_segments() {
        let age = now.duration_since(segment.closed_at).unwrap_or_default();
        let is_too_much = config.retention_bytes > 0 && total > config.retention_bytes;
        let is_due = age >= config.tier_after || is_too_much || missing > 0;
        // Closed while the clock was ahead, maybe by years: it goes with the next one.
        let is_misdated = segment.closed_at > now;
        if entries.end > applied || !(is_due || is_misdated) {
            break;
        }
        total = total.saturating_sub(segment.bytes);
        missing = missing.saturating_sub(segment.bytes);
        segments.push((entries, segment));
        if is_due {
            due_count = segments.len();
        }
    }
    segments.truncate(due_count);
    segments
}

async fn delete_expired(node: &Node) -> Result<(), String> {
    let store = node.raft.store();
    let needed = node.state.read().needed_from(store);
    let mut expired = Vec::new();
    store.remote_segments(0, |segment| {
        let is_expired = segment.next_index <= needed && expired.len() < DELETED_MAX;
        if is_expired {
            expired.push(segment);
        }
        is_expired
    });
    let Some(last) = expired.last() else { return Ok(()) };
    let forget_before = last.next_index;
    node.raft.delete_from_store(&expired).await?;
    note(node, wire::NoteRemote { segment: None, forget_before }).await
}

async fn note(node: &Node, what: wire::NoteRemote) -> Result<(), String> {
    let noted = node.proposer.propose(&Command::NoteRemote(what)).await;
    noted.map(drop).map_err(|error| error.to_string())
}
