//! Admission control based on the free disk space of the broker group.
//!
//! A full disk is not fatal: the leader rejects sends early and keeps serving other requests. Each
//! disk has a reserve of free space. As the disks fill up:
//!
//! 1. Shortly before only the reserve is left on its own disk, the leader transfers leadership if a
//!    quorum of other nodes has free space. Sends may use half of the reserve during the transfer.
//! 2. The leader rejects sends when only the reserve is left on its own disk, or on the disk of a
//!    follower that the quorum needs.
//! 3. Once half of that reserve is used, the leader also stops deliveries, because they too are
//!    written to the log.
//!
//! The other half stays available for acknowledgements, elections, deletion of topics and groups,
//! the copies of the cleaner, and a flush and a compaction of the state store.
//!
//! A periodic *disk check* measures the free space. Every send admitted since the last check is
//! deducted from its result, so that a burst of sends cannot fill a disk between two checks.
//!
//! `tasks::disk` checks the disks, and `tasks::cleaner` frees space.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use raftmq_env::sync::RwLock;
use raftmq_proto::raftmq as wire;

use crate::error::RequestError;

/// The disk overhead of a message beyond its record: an index entry and its share of a log entry.
const OVERHEAD_BYTES: usize = 200;
/// See [`DiskBudget::cleaning_room_bytes`].
const CLEANING_ROOM_MIN: u64 = 1 << 20;

/// Returns the reserve for a disk of `total_bytes`: a tenth of the disk, clamped to the range that
/// compacting a large state store needs. A small disk has a small state store and reserves at most
/// a quarter.
pub fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 10).clamp(512 << 20, 2 << 30).min(total_bytes / 4)
}

/// The disk usage of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    pub(crate) node_id: u64,
    directory: String,
    free_bytes: u64,
    total_bytes: u64,
}

impl DiskUsage {
    /// Returns the disk usage that a node reports in its status.
    pub fn from_status(status: wire::NodeStatusResponse) -> Self {
        Self {
            node_id: status.node_id,
            directory: status.data_dir,
            free_bytes: status.disk_free_bytes,
            total_bytes: status.disk_total_bytes,
        }
    }

    pub(crate) fn reserve_bytes(&self) -> i64 {
        reserve_bytes(self.total_bytes) as i64
    }

    /// Returns the free space above the reserve, which is negative once the reserve is in use.
    pub(crate) fn spare_bytes(&self) -> i64 {
        // The node failed to read its disk size, so no limit applies.
        if self.total_bytes == 0 {
            return i64::MAX;
        }
        self.free_bytes as i64 - self.reserve_bytes()
    }

    /// Returns the free space above the reserve at which rejected sends resume. This hysteresis
    /// prevents flapping between accepting and rejecting sends.
    fn hysteresis_bytes(&self) -> i64 {
        self.reserve_bytes() / 4
    }

    /// Returns whether the free space is below the level at which rejected sends resume.
    pub fn is_nearly_full(&self) -> bool {
        self.spare_bytes() < self.hysteresis_bytes()
    }

    /// Returns the reason and the remedy for a request that this disk blocks.
    fn block_reason(&self) -> String {
        format!(
            "{self}; sends resume when {} MiB are free, so let consumers catch up, delete topics, \
             or enlarge the disk",
            (self.reserve_bytes() + self.hysteresis_bytes()) >> 20
        )
    }
}

impl fmt::Display for DiskUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the disk of node {} ({}) is nearly full: {} of {} MiB are free, and the last {} MiB \
             are reserved for consumers and cleanup",
            self.node_id,
            self.directory,
            self.free_bytes >> 20,
            self.total_bytes >> 20,
            self.reserve_bytes() >> 20,
        )
    }
}

/// The number of bytes that the leader may still write to the disks of its broker group.
pub struct DiskBudget {
    /// The bytes that sends may use until the next disk check. Sends are rejected unless this is
    /// positive.
    spare_bytes: AtomicI64,
    /// The cumulative size of all admitted messages.
    admitted_bytes: AtomicI64,
    /// The cumulative size of the admitted messages whose writes have finished. A disk check
    /// reflects all writes that finished before it began, and possibly later ones.
    written_bytes: AtomicI64,
    /// The disk with the least free space above its reserve, among those that the quorum needs.
    fullest_disk: RwLock<DiskUsage>,
    /// Whether the last `update` left sends rejected, so that each transition is logged only once.
    is_logged: AtomicBool,
}

impl Default for DiskBudget {
    fn default() -> Self {
        Self {
            spare_bytes: AtomicI64::new(i64::MAX),
            admitted_bytes: AtomicI64::new(0),
            written_bytes: AtomicI64::new(0),
            fullest_disk: RwLock::default(),
            is_logged: AtomicBool::new(false),
        }
    }
}

/// A disk space reservation for messages that are being written.
pub struct DiskReservation<'a> {
    budget: &'a DiskBudget,
    bytes: i64,
}

impl Drop for DiskReservation<'_> {
    fn drop(&mut self) {
        self.budget.written_bytes.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

impl DiskBudget {
    /// Reserves space for records of the given sizes. Drop the reservation when the write finishes.
    ///
    /// # Errors
    /// Returns [`RequestError::DiskFull`] if the budget is exhausted.
    pub fn reserve(&self, record_bytes: &[usize]) -> Result<DiskReservation<'_>, RequestError> {
        let bytes = record_bytes.iter().map(|bytes| (bytes + OVERHEAD_BYTES) as i64).sum();
        if let Some(reason) = self.send_block_reason() {
            return Err(disk_full_error(reason));
        }
        self.spare_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.admitted_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(DiskReservation { budget: self, bytes })
    }

    /// Returns the bytes that the fullest disk can take before the cleaner must free space. The number is
    /// negative if it already must.
    pub fn headroom_bytes(&self) -> i64 {
        let disk = self.fullest_disk.read();
        disk.spare_bytes().saturating_sub(disk.reserve_bytes())
    }

    /// Checks that enough disk space remains to deliver messages.
    ///
    /// # Errors
    /// Returns [`RequestError::DiskFull`] if more than half of a disk's reserve is used.
    pub(crate) fn check_delivery(&self) -> Result<(), RequestError> {
        self.delivery_block_reason().map_or(Ok(()), |reason| Err(disk_full_error(reason)))
    }

    /// Returns the reason why sends are rejected, or `None` if they are accepted.
    pub fn send_block_reason(&self) -> Option<String> {
        let is_exhausted = self.spare_bytes.load(Ordering::Relaxed) <= 0;
        is_exhausted.then(|| self.fullest_disk.read().block_reason())
    }

    /// Returns the reason why deliveries are suspended, or `None` if they are allowed.
    pub fn delivery_block_reason(&self) -> Option<String> {
        if self.spare_bytes.load(Ordering::Relaxed) > 0 {
            return None;
        }
        let disk = self.fullest_disk.read();
        (disk.spare_bytes() < -disk.reserve_bytes() / 2).then(|| disk.block_reason())
    }

    /// Returns the number of bytes that must be freed on the fullest disk for its free space to
    /// reach twice its reserve.
    pub(crate) fn shortfall_bytes(&self) -> u64 {
        self.headroom_bytes().min(0).unsigned_abs()
    }

    /// Returns the number of bytes that the cleaner may copy before it deletes a segment. While messages are
    /// delivered, that is at least one segment. Even a full disk takes a small copy, for which the node
    /// deletes its ballast file.
    pub(crate) fn cleaning_room_bytes(&self) -> u64 {
        let disk = self.fullest_disk.read();
        match disk.total_bytes {
            0 => u64::MAX,
            total => {
                disk.free_bytes.saturating_sub(reserve_bytes(total) / 8).max(CLEANING_ROOM_MIN)
            }
        }
    }

    /// Returns the cumulative size of finished writes. Read this before starting a disk check.
    pub(crate) fn written_bytes(&self) -> i64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Returns the free space of `disk` above its reserve, minus the writes that the disk check may
    /// have missed: those that had not finished when `written_bytes` was read.
    fn remaining_bytes(&self, disk: &DiskUsage, written_bytes: i64) -> i64 {
        disk.spare_bytes()
            .saturating_sub(self.admitted_bytes.load(Ordering::Relaxed) - written_bytes)
    }

    /// Lets sends use half of the reserve during a leadership transfer. Returns `false` if that
    /// half is used up or sends are already being rejected.
    pub(crate) fn borrow_reserve(&self, fullest_disk: &DiskUsage, written_bytes: i64) -> bool {
        let remaining = self.remaining_bytes(fullest_disk, written_bytes);
        let spare = remaining.saturating_add(fullest_disk.reserve_bytes() / 2);
        let is_granted = spare > 0 && !self.is_logged.load(Ordering::Relaxed);
        if is_granted {
            self.spare_bytes.store(spare, Ordering::Relaxed);
        }
        is_granted
    }

    /// Updates the budget from a disk check. The caller must read `written_bytes` before the
    /// check begins.
    pub fn update(&self, fullest_disk: DiskUsage, written_bytes: i64) {
        let was_exhausted = self.spare_bytes.load(Ordering::Relaxed) <= 0;
        let mut spare = self.remaining_bytes(&fullest_disk, written_bytes);
        if was_exhausted && spare < fullest_disk.hysteresis_bytes() {
            spare = spare.min(0);
        }
        match (self.is_logged.swap(spare <= 0, Ordering::Relaxed), spare <= 0) {
            (false, true) => tracing::error!(
                node_id = fullest_disk.node_id,
                directory = %fullest_disk.directory,
                free_bytes = fullest_disk.free_bytes,
                total_bytes = fullest_disk.total_bytes,
                reserve_bytes = fullest_disk.reserve_bytes(),
                "disk is nearly full; rejecting sends until consumers catch up, topics are \
                 deleted or the disk is enlarged"
            ),
            (true, false) => tracing::info!("disk space recovered; accepting sends again"),
            _ => (),
        }
        *self.fullest_disk.write() = fullest_disk;
        self.spare_bytes.store(spare, Ordering::Relaxed);
    }
}

fn disk_full_error(reason: String) -> RequestError {
    metrics::counter!("raftmq_requests_rejected_total", "cause" => "disk_full").increment(1);
    RequestError::DiskFull(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn disk(node_id: u64, free_bytes: u64) -> DiskUsage {
        let directory = "/data".to_owned();
        DiskUsage { node_id, directory, free_bytes, total_bytes: 10 * GIB }
    }

    #[test]
    fn reserve_scales_with_disk_size() {
        assert_eq!(reserve_bytes(20 << 20), 5 << 20);
        assert_eq!(reserve_bytes(10 * GIB), GIB);
        assert_eq!(reserve_bytes(1000 * GIB), 2 * GIB);
    }

    #[test]
    fn disk_is_nearly_full_until_sends_resume() {
        assert!(disk(1, GIB / 4 * 5 - 1).is_nearly_full());
        assert!(!disk(1, GIB / 4 * 5).is_nearly_full());
        assert!(!DiskUsage::default().is_nearly_full(), "no limit applies to an unknown size");
    }

    #[test]
    fn sends_are_rejected_at_the_reserve_and_resume_above_it() {
        let budget = DiskBudget::default();
        budget.update(disk(1, GIB + 1000), 0);
        let reservation = budget.reserve(&[900]).unwrap();
        let error = budget.reserve(&[1]).err().unwrap();
        assert!(matches!(error, RequestError::DiskFull(_)));
        for part in ["node 1 (/data)", "1024 of 10240 MiB are free", "when 1280 MiB are free"] {
            assert!(error.to_string().contains(part), "{error}");
        }
        budget.check_delivery().unwrap();
        budget.update(disk(1, GIB + 2000), 0);
        assert!(budget.reserve(&[1]).is_err(), "sends resume only above the hysteresis threshold");
        budget.update(disk(1, 2 * GIB), 0);
        drop(reservation);
        assert!(budget.reserve(&[1]).is_ok());
        assert_eq!(budget.shortfall_bytes(), 0);
    }

    /// Many writes can happen during a disk check: an unreachable node delays it by half a second.
    #[test]
    fn writes_during_a_disk_check_count_against_the_budget() {
        let budget = DiskBudget::default();
        budget.update(disk(1, GIB + 1000), 0);
        let written_bytes = budget.written_bytes();
        let usage = disk(1, GIB + 1000);
        drop(budget.reserve(&[900 - OVERHEAD_BYTES]).unwrap());
        budget.update(usage.clone(), written_bytes);
        assert!(budget.reserve(&[100]).is_ok());
        budget.update(usage, written_bytes);
        assert!(budget.reserve(&[1]).is_err(), "writes during the check must exhaust the budget");
    }

    #[test]
    fn sends_are_accepted_during_a_leadership_transfer() {
        let budget = DiskBudget::default();
        budget.update(disk(1, 5 * GIB), 0);
        // Another program has filled the disk.
        let full = disk(1, GIB / 4 * 3);
        assert!(
            !budget.borrow_reserve(&disk(1, GIB / 2), 0),
            "half of the reserve is kept for consumers"
        );
        assert!(budget.borrow_reserve(&full, 0));
        assert!(budget.reserve(&[1]).is_ok());
        budget.update(full.clone(), 0);
        assert!(
            budget.reserve(&[1]).is_err() && !budget.borrow_reserve(&full, 0),
            "the transfer did not happen"
        );
    }

    #[test]
    fn reserve_has_room_for_a_segment_when_deliveries_stop() {
        let sizes = (24..46).flat_map(|shift| [1_u64 << shift, 3 << shift, 5 << shift]);
        for total_bytes in sizes {
            let budget = DiskBudget::default();
            let free_bytes = reserve_bytes(total_bytes) / 2;
            budget.update(DiskUsage { total_bytes, free_bytes, ..Default::default() }, 0);
            let segment_bytes = raftmq_raft_store::effective_segment_bytes(u64::MAX, total_bytes);
            // A segment can exceed its size by one entry.
            assert!(budget.cleaning_room_bytes() >= 2 * segment_bytes, "{total_bytes}");
        }
    }

    #[test]
    fn deliveries_stop_when_half_of_the_reserve_is_used() {
        let budget = DiskBudget::default();
        budget.update(disk(1, GIB / 2 + 1), 0);
        budget.check_delivery().unwrap();
        budget.update(disk(1, GIB / 2 - 1), 0);
        assert!(budget.check_delivery().is_err());
    }
}
