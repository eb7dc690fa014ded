//! Detects a full disk, and frees the space that the node has reserved for that case.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_env::{fs, task};

use super::Member;
use crate::ballast;
use crate::timer::sleep_aligned;

const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(1);

/// Deletes the ballast (a file that reserves disk space) when a write blocks on a full disk, and
/// reports the full disk in the node status. Also updates the gauge of the oldest unflushed append.
pub(super) async fn watch_free_space(member: Arc<Member>) {
    loop {
        sleep_aligned(FREE_SPACE_INTERVAL).await;
        let oldest = member.log.flushes().oldest_pending();
        metrics::gauge!("raftmq_log_oldest_unflushed_seconds").set(oldest.as_secs_f64());
        if member.disk_full_message().is_some() {
            let directory = member.config.directory.clone();
            let release = move || ballast::release(&directory, fs::space(&directory)?);
            let released = task::spawn_blocking(release).await;
            if let Err(error) = released.map_err(io::Error::other).and_then(|result| result) {
                tracing::warn!(%error, "failed to delete the ballast file");
            }
        }
    }
}

impl Member {
    /// Returns a message for operators if a write is blocked on a full disk.
    pub(super) fn disk_full_message(&self) -> Option<String> {
        let store_is_waiting = self.shared.store.waiting_for_space().load(Ordering::Relaxed);
        (store_is_waiting || self.log.is_disk_full()).then(|| {
            let directory = self.config.directory.display();
            format!(
                "the disk of {directory} is full: this node stores nothing until space is freed, \
                 then resumes automatically; delete other programs' files or enlarge the disk"
            )
        })
    }
}
