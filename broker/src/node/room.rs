//! Admission control based on the free disk space of the broker group.
//!
//! A full disk is not fatal: the leader rejects sends early and keeps serving other requests. Each
//! disk has a reserve of free space. When the leader's disk, or the disk of a follower that the
//! quorum needs, reaches its reserve:
//!
//! 1. If other nodes have free space, the leader first transfers leadership. Sends may use half of
//!    the reserve during the transfer.
//! 2. Otherwise the leader rejects sends.
//! 3. Once half of the reserve is used, the leader also stops deliveries, because each delivery
//!    writes a record of its owner.
//!
//! The other half stays available for acknowledgements, elections, deletion of topics and groups,
//! retention, and a flush and a compaction of the state store.
//!
//! Invariant: between two disk checks, no more is stored than was free at the earlier check.
//!
//! `background::disk` checks the disks, and `background::retention` frees space.

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering;

use raftmq_env::sync::RwLock;
use raftmq_proto::raftmq as wire;

use crate::refusal::Refusal;

/// The disk overhead of a message beyond its record: an index entry and its share of a log entry.
const OVERHEAD_BYTES: usize = 200;

/// Returns the reserve for a disk of `total_bytes`: a tenth of the disk, clamped to the range that
/// compacting a large state store needs. A small disk has a small state store and reserves at most
/// a quarter.
pub(crate) fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 10).clamp(512 << 20, 2 << 30).min(total_bytes / 4)
}

/// The disk usage of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Disk {
    pub(crate) node_id: u64,
    directory: String,
    free_bytes: u64,
    total_bytes: u64,
}

impl Disk {
    pub(crate) fn of(status: wire::NodeStatusResponse) -> Self {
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
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes >> 20;
        let reserve = reserve_bytes(self.total_bytes);
        write!(
            f,
            "the disk of node {} ({}) is nearly full: {} of {} MiB are free, and the last {} MiB \
             are reserved for consumers and cleanup; sends resume when {} MiB are free, so let \
             consumers catch up, delete topics, or enlarge the disk",
            self.node_id,
            self.directory,
            mib(self.free_bytes),
            mib(self.total_bytes),
            mib(reserve),
            mib(reserve + reserve / 4),
        )
    }
}

/// The number of bytes that the leader may still write to the disks of its broker group.
pub(crate) struct Room {
    /// The bytes that sends may use until the next disk check. Sends are rejected unless this is
    /// positive.
    spare_bytes: AtomicI64,
    /// The cumulative size of all admitted messages.
    taken_bytes: AtomicI64,
    /// The cumulative size of the admitted messages whose writes have finished. A disk check
    /// reflects all writes that finished before it began, and possibly later ones.
    ended_bytes: AtomicI64,
    /// The disk with the least spare space.
    scarcest: RwLock<Disk>,
    /// Whether the start of send rejection has been logged.
    is_told: AtomicBool,
}

impl Default for Room {
    fn default() -> Self {
        Self {
            spare_bytes: AtomicI64::new(i64::MAX),
            taken_bytes: AtomicI64::new(0),
            ended_bytes: AtomicI64::new(0),
            scarcest: RwLock::default(),
            is_told: AtomicBool::new(false),
        }
    }
}

/// A disk space reservation for messages that are being written.
pub(crate) struct Taken<'a> {
    room: &'a Room,
    bytes: i64,
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        self.room.ended_bytes.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

impl Room {
    /// Reserves space for records of the given sizes. Drop the reservation when the write finishes.
    ///
    /// # Errors
    /// Returns [`Refusal::DiskFull`] if the budget is exhausted.
    pub(crate) fn take(&self, record_bytes: &[usize]) -> Result<Taken<'_>, Refusal> {
        let bytes = record_bytes.iter().map(|bytes| (bytes + OVERHEAD_BYTES) as i64).sum();
        if let Some(why) = self.takes_none() {
            return Err(refusal(why));
        }
        self.spare_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.taken_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(Taken { room: self, bytes })
    }

    /// Checks that enough disk space remains to deliver messages.
    ///
    /// # Errors
    /// Returns [`Refusal::DiskFull`] if more than half of a disk's reserve is used.
    pub(crate) fn check_delivery(&self) -> Result<(), Refusal> {
        self.hands_out_none().map_or(Ok(()), |why| Err(refusal(why)))
    }

    /// Returns the reason why sends are rejected, or `None` if they are accepted.
    pub(crate) fn takes_none(&self) -> Option<String> {
        let is_short = self.spare_bytes.load(Ordering::Relaxed) <= 0;
        is_short.then(|| self.scarcest.read().to_string())
    }

    /// Returns the reason why deliveries are suspended, or `None` if they are allowed.
    pub(crate) fn hands_out_none(&self) -> Option<String> {
        if self.spare_bytes.load(Ordering::Relaxed) > 0 {
            return None;
        }
        let disk = self.scarcest.read();
        (disk.spare_bytes() < -disk.reserve_bytes() / 2).then(|| disk.to_string())
    }

    /// Returns the number of bytes that the fullest disk must free to have twice its reserve
    /// available.
    pub(crate) fn missing_bytes(&self) -> u64 {
        let disk = self.scarcest.read();
        u64::try_from(disk.reserve_bytes().saturating_sub(disk.spare_bytes())).unwrap_or(0)
    }

    /// Returns the number of bytes that may be relocated before the originals are deleted, or zero
    /// if less than a quarter of the reserve is left.
    pub(crate) fn copied_bytes_max(&self) -> u64 {
        let disk = self.scarcest.read();
        match disk.total_bytes {
            0 => u64::MAX,
            total if disk.free_bytes < reserve_bytes(total) / 4 => 0,
            _ => disk.free_bytes / 4,
        }
    }

    /// Returns the cumulative size of finished writes. Read this before starting a disk check.
    pub(crate) fn ended_bytes(&self) -> i64 {
        self.ended_bytes.load(Ordering::Relaxed)
    }

    /// Returns the spare space of `disk`, minus the writes that the disk check may have missed.
    fn left_bytes(&self, disk: &Disk, ended_bytes: i64) -> i64 {
        disk.spare_bytes().saturating_sub(self.taken_bytes.load(Ordering::Relaxed) - ended_bytes)
    }

    /// Lets sends use half of the reserve during a leadership transfer. Returns `false` if that
    /// half is used up or sends are already being rejected.
    pub(crate) fn lend(&self, scarcest: &Disk, ended_bytes: i64) -> bool {
        let left = self.left_bytes(scarcest, ended_bytes);
        let spare = left.saturating_add(scarcest.reserve_bytes() / 2);
        let lends = spare > 0 && !self.is_told.load(Ordering::Relaxed);
        if lends {
            self.spare_bytes.store(spare, Ordering::Relaxed);
        }
        lends
    }

    /// Updates the budget from a disk check. The caller must read [`Self::ended_bytes`] before the
    /// check begins.
    pub(crate) fn note(&self, scarcest: Disk, ended_bytes: i64) {
        let was_short = self.spare_bytes.load(Ordering::Relaxed) <= 0;
        let mut spare = self.left_bytes(&scarcest, ended_bytes);
        if was_short && spare < scarcest.reserve_bytes() / 4 {
            // Hysteresis prevents flapping between accepting and rejecting sends.
            spare = spare.min(0);
        }
        match (self.is_told.swap(spare <= 0, Ordering::Relaxed), spare <= 0) {
            (false, true) => tracing::error!(
                node_id = scarcest.node_id,
                directory = %scarcest.directory,
                free_bytes = scarcest.free_bytes,
                total_bytes = scarcest.total_bytes,
                reserve_bytes = scarcest.reserve_bytes(),
                "disk is nearly full; rejecting sends until consumers catch up, topics are \
                 deleted or the disk is enlarged"
            ),
            (true, false) => tracing::info!("disk space recovered; accepting sends again"),
            _ => (),
        }
        *self.scarcest.write() = scarcest;
        self.spare_bytes.store(spare, Ordering::Relaxed);
    }
}

fn refusal(why: String) -> Refusal {
    metrics::counter!("raftmq_requests_refused_total", "cause" => "disk_full").increment(1);
    Refusal::DiskFull(why)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn disk(node_id: u64, free_bytes: u64) -> Disk {
        let directory = "/data".to_owned();
        Disk { node_id, directory, free_bytes, total_bytes: 10 * GIB }
    }

    #[test]
    fn the_reserve_fits_the_disk() {
        assert_eq!(reserve_bytes(20 << 20), 5 << 20);
        assert_eq!(reserve_bytes(10 * GIB), GIB);
        assert_eq!(reserve_bytes(1000 * GIB), 2 * GIB);
    }

    #[test]
    fn messages_are_refused_before_the_reserve_and_taken_again_above_it() {
        let room = Room::default();
        room.note(disk(1, GIB + 1000), 0);
        let taken = room.take(&[900]).unwrap();
        let refusal = room.take(&[1]).err().unwrap();
        assert!(matches!(refusal, Refusal::DiskFull(_)));
        for part in ["node 1 (/data)", "1024 of 10240 MiB are free", "when 1280 MiB are free"] {
            assert!(refusal.to_string().contains(part), "{refusal}");
        }
        room.check_delivery().unwrap();
        room.note(disk(1, GIB + 2000), 0);
        assert!(room.take(&[1]).is_err(), "sends resume only above the hysteresis threshold");
        room.note(disk(1, 2 * GIB), 0);
        drop(taken);
        assert!(room.take(&[1]).is_ok());
        assert_eq!(room.missing_bytes(), 0);
    }

    /// A check can take long: an unreachable node delays it by half a second.
    #[test]
    fn messages_that_are_stored_during_a_look_at_the_disks_count() {
        let room = Room::default();
        room.note(disk(1, GIB + 1000), 0);
        let ended_bytes = room.ended_bytes();
        let found = disk(1, GIB + 1000);
        drop(room.take(&[900 - OVERHEAD_BYTES]).unwrap());
        room.note(found.clone(), ended_bytes);
        assert!(room.take(&[100]).is_ok());
        room.note(found, ended_bytes);
        assert!(room.take(&[1]).is_err(), "writes during the check must exhaust the budget");
    }

    #[test]
    fn messages_are_taken_while_another_node_takes_over() {
        let room = Room::default();
        room.note(disk(1, 5 * GIB), 0);
        // Another program has filled the disk.
        let full = disk(1, GIB / 4 * 3);
        assert!(!room.lend(&disk(1, GIB / 2), 0), "half of the reserve is kept for consumers");
        assert!(room.lend(&full, 0));
        assert!(room.take(&[1]).is_ok());
        room.note(full.clone(), 0);
        assert!(room.take(&[1]).is_err() && !room.lend(&full, 0), "the transfer did not happen");
    }

    #[test]
    fn what_is_copied_to_make_room_leaves_room() {
        let room = Room::default();
        room.note(disk(1, GIB / 2), 0);
        assert_eq!(room.copied_bytes_max(), GIB / 8);
        room.note(disk(1, GIB / 5), 0);
        assert_eq!(room.copied_bytes_max(), 0);
    }

    #[test]
    fn in_the_second_half_of_the_reserve_nothing_is_handed_out() {
        let room = Room::default();
        room.note(disk(1, GIB / 2 + 1), 0);
        room.check_delivery().unwrap();
        room.note(disk(1, GIB / 2 - 1), 0);
        assert!(room.check_delivery().is_err());
    }
}
