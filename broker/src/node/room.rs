//! What the disks of the group still have room for. A full disk is an event, not the end: nodes refuse messages in time and
//! continue with everything else.
//!
//! Of each disk a reserve is kept free. When the leader's disk, or that of a follower without which
//! there is no majority, comes down to its reserve, the leader refuses to store messages. If others have
//! room, it hands leadership over first, and messages may use half of the reserve meanwhile. When that
//! half is gone, it hands out no more messages either: each costs a record of who has it. The
//! rest always finds room: acknowledgements, elections, deletion of topics and groups, retention, and a
//! flush and a compaction of the tables.
//!
//! Invariant: between two looks at the disks, no more is stored than was free at the last one.
//!
//! Not here: looking at the disks (`background::disk`), and making room (`background::retention`).

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering;

use raftmq_env::sync::RwLock;
use raftmq_proto::raftmq as wire;

use crate::refusal::Refusal;

/// What a message costs beside its record: an index entry, and its part of a log entry.
const OVERHEAD_BYTES: usize = 200;

/// Kept free of a disk of `total_bytes`: a tenth, but enough for a compaction of large tables, and not
/// more than that needs. Small disks have small tables.
pub(crate) fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 10).clamp(512 << 20, 2 << 30).min(total_bytes / 4)
}

/// The disk of a node.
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

    /// What is free above the reserve; negative in the reserve.
    pub(crate) fn spare_bytes(&self) -> i64 {
        // The node could not read the size of its disk.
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
            "the disk of node {} ({}) is nearly full: {} of {} MiB are free, and the last {} MiB are kept \
             for consumers and for making room. Messages are taken again when {} MiB are free: let \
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

/// What the leader may still write to the disks of its group.
pub(crate) struct Room {
    /// That messages may take until the next look; none when it is not positive.
    spare_bytes: AtomicI64,
    /// Of all messages so far that were accepted.
    taken_bytes: AtomicI64,
    /// Of those that are no longer being stored. A look at the disks sees what ended before it, and perhaps others.
    ended_bytes: AtomicI64,
    /// The disk that has least.
    scarcest: RwLock<Disk>,
    /// Whether the log says that messages are refused.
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

/// Messages that are being stored.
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
    /// Takes room for messages with records of these sizes, until the result is dropped.
    ///
    /// # Errors
    /// A disk is nearly full.
    pub(crate) fn take(&self, record_bytes: &[usize]) -> Result<Taken<'_>, Refusal> {
        let bytes = record_bytes.iter().map(|bytes| (bytes + OVERHEAD_BYTES) as i64).sum();
        if let Some(why) = self.takes_none() {
            return Err(refusal(why));
        }
        self.spare_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.taken_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(Taken { room: self, bytes })
    }

    /// Whether messages may be handed out.
    ///
    /// # Errors
    /// Half of the reserve of a disk is used up.
    pub(crate) fn check_delivery(&self) -> Result<(), Refusal> {
        self.hands_out_none().map_or(Ok(()), |why| Err(refusal(why)))
    }

    /// Why no message may be stored now; `None`: they may.
    pub(crate) fn takes_none(&self) -> Option<String> {
        let is_short = self.spare_bytes.load(Ordering::Relaxed) <= 0;
        is_short.then(|| self.scarcest.read().to_string())
    }

    /// Why no message may be handed out now; `None`: they may.
    pub(crate) fn hands_out_none(&self) -> Option<String> {
        if self.spare_bytes.load(Ordering::Relaxed) > 0 {
            return None;
        }
        let disk = self.scarcest.read();
        (disk.spare_bytes() < -disk.reserve_bytes() / 2).then(|| disk.to_string())
    }

    /// By how much the scarcest disk has less than twice its reserve.
    pub(crate) fn missing_bytes(&self) -> u64 {
        let disk = self.scarcest.read();
        u64::try_from(disk.reserve_bytes().saturating_sub(disk.spare_bytes())).unwrap_or(0)
    }

    /// How many bytes may be rewritten before their originals are deleted. Zero when little of the reserve is left.
    pub(crate) fn copied_bytes_max(&self) -> u64 {
        let disk = self.scarcest.read();
        match disk.total_bytes {
            0 => u64::MAX,
            total if disk.free_bytes < reserve_bytes(total) / 4 => 0,
            _ => disk.free_bytes / 4,
        }
    }

    /// Bytes of all messages so far that are no longer being stored: read this before a look at the disks begins.
    pub(crate) fn ended_bytes(&self) -> i64 {
        self.ended_bytes.load(Ordering::Relaxed)
    }

    /// What the disk has left above its reserve, without the messages that a look may not have seen.
    fn left_bytes(&self, disk: &Disk, ended_bytes: i64) -> i64 {
        disk.spare_bytes().saturating_sub(self.taken_bytes.load(Ordering::Relaxed) - ended_bytes)
    }

    /// Lets messages use half of the reserve while another node takes over. `false`: that is gone, or messages are refused
    /// already.
    pub(crate) fn lend(&self, scarcest: &Disk, ended_bytes: i64) -> bool {
        let left = self.left_bytes(scarcest, ended_bytes);
        let spare = left.saturating_add(scarcest.reserve_bytes() / 2);
        let lends = spare > 0 && !self.is_told.load(Ordering::Relaxed);
        if lends {
            self.spare_bytes.store(spare, Ordering::Relaxed);
        }
        lends
    }

    /// Notes what a look at the disks has found that began after [`Self::ended_bytes`] was read.
    pub(crate) fn note(&self, scarcest: Disk, ended_bytes: i64) {
        let was_short = self.spare_bytes.load(Ordering::Relaxed) <= 0;
        let mut spare = self.left_bytes(&scarcest, ended_bytes);
        if was_short && spare < scarcest.reserve_bytes() / 4 {
            // Otherwise messages would be taken and refused in turn.
            spare = spare.min(0);
        }
        match (self.is_told.swap(spare <= 0, Ordering::Relaxed), spare <= 0) {
            (false, true) => tracing::error!("{scarcest}"),
            (true, false) => tracing::info!("the disks have room for messages again"),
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
        assert!(room.take(&[1]).is_err(), "not before the low mark");
        room.note(disk(1, 2 * GIB), 0);
        drop(taken);
        assert!(room.take(&[1]).is_ok());
        assert_eq!(room.missing_bytes(), 0);
    }

    /// A node that does not answer delays each check by half a second.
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
        assert!(room.take(&[1]).is_err(), "the disk has no room for all of them");
    }

    #[test]
    fn messages_are_taken_while_another_node_takes_over() {
        let room = Room::default();
        room.note(disk(1, 5 * GIB), 0);
        // Another program has filled the disk.
        let full = disk(1, GIB / 4 * 3);
        assert!(!room.lend(&disk(1, GIB / 2), 0), "half of the reserve is for consumers");
        assert!(room.lend(&full, 0));
        assert!(room.take(&[1]).is_ok());
        room.note(full.clone(), 0);
        assert!(room.take(&[1]).is_err() && !room.lend(&full, 0), "nobody took over");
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
