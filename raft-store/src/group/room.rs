//! Lets a node catch up whose disk has not much more room than the log takes.
//!
//! A follower learns from the log which entries retention has deleted, but so late that it would first need room for
//! these entries as well. So it asks the leader, which has deleted them already.
//!
//! Not here: room for messages that clients send (`broker`), and for a start (`spare`).

use std::sync::Arc;

use openraft::raft::AppendEntriesRequest;

use super::Member;
use super::RaftHandle;
use super::bootstrap::ask_status;
use crate::types;
use crate::types::TypeConfig;
use raftmq_env::fs;
use raftmq_env::task;

/// For entries that are under way and a flush of the tables; a quarter of a small disk.
const FREE_BYTES_MIN: u64 = 64 << 20;

impl Member {
    /// Deletes what the leader has deleted, if the disk is short of room for `request`. Returns when that is done, so that
    /// no more arrives meanwhile.
    pub(crate) async fn make_room(self: &Arc<Self>, request: &AppendEntriesRequest<TypeConfig>) {
        let committed = request.leader_commit.map(|id| id.index);
        // Clients may wait for entries that are not committed yet.
        let catches_up =
            request.entries.last().is_some_and(|it| Some(it.log_id.index) <= committed);
        if !catches_up {
            return;
        }
        let directory = self.config.directory.clone();
        // It may wait for the disk. An error means that the node stops.
        let space = task::spawn_blocking(move || fs::space(&directory)).await;
        let under_way = self.log.unflushed_bytes() as u64;
        if !matches!(space, Ok(Ok(space)) if is_short(space, under_way)) {
            return;
        }
        let leader = self.directory.get(types::vote_record(&request.vote).node_id);
        if let Some(leader) = leader {
            Box::pin(self.delete_like(&leader.peer_address, u64::MAX)).await;
        }
    }

    /// Deletes entries before this index that the leader at `address` has deleted.
    pub(super) async fn delete_like(self: &Arc<Self>, address: &str, before: u64) {
        let deleted = async {
            let leader = ask_status(address).await?;
            // Another node may have its address by now, or its log may be in the middle of an installation.
            if leader.role != "leader" || leader.group_id != self.log.identity().group_id {
                return Ok(());
            }
            let applied = self.shared.applied().position.map_or(0, |applied| applied.index + 1);
            let group = RaftHandle { member: self.clone() };
            group.delete_log_before(leader.deleted_before.min(before).min(applied), true).await
        };
        if let Err(error) = deleted.await {
            tracing::warn!(error, "could not make room for the entries that this node lacks");
        }
    }

    /// The group needs no entry before this index. 0: this node cannot tell.
    pub(super) fn deleted_before(&self) -> u64 {
        // Otherwise they are lost here, or lie in the object store.
        let is_deleted = self.log.missing().is_none() && self.config.tier_to.is_none();
        if is_deleted { self.log.message_first() } else { 0 }
    }
}

/// Whether a disk with these bytes free, and in all, is too full for more than what is `under_way` to it.
fn is_short((free_bytes, disk_bytes): (u64, u64), under_way: u64) -> bool {
    free_bytes < FREE_BYTES_MIN.min(disk_bytes / 4) + under_way
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_under_way_count() {
        const MIB: u64 = 1 << 20;
        assert!(is_short((19 * MIB, 80 * MIB), 0));
        assert!(!is_short((21 * MIB, 80 * MIB), 0));
        assert!(is_short((21 * MIB, 80 * MIB), 2 * MIB));
        assert!(!is_short((65 * MIB, 1000 * MIB), 0));
    }
}
