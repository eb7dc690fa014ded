//! Data loss and corruption that can be injected into a disk while its node is down.

use std::path::Path;

use raftmq_env::{Disk, draw};

use crate::log_file;

/// The data that a disk loses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Loss {
    /// No data is lost.
    #[default]
    Nothing,
    /// The whole disk.
    Everything,
    /// A bit flips in an entry near the end of the log.
    NewestEntry,
    /// A bit flips in an entry of a closed segment.
    OldEntry,
    /// A bit flips in the footer of a closed segment.
    Footer,
    /// The newest segment that contains entries.
    NewestSegment,
    /// The oldest segments, as if a cleanup job had deleted old `*.log` files.
    OldSegments,
    /// All segments and the vote.
    Log,
    /// All segments, the vote, the state store and the snapshots.
    LogAndState,
    /// The file that holds the node's Raft vote.
    Vote,
    /// The state store.
    State,
    /// Some files of the state store.
    PartialState,
    /// The state store and the snapshots.
    StateAndSnapshots,
    /// The state store and the snapshots. In addition, a bit flips in the last entry of the closed
    /// segment that lies this many thirds of the way through the closed segments.
    StateAndEntry(usize),
    /// The checkpoint that records how far the log was flushed.
    FlushCheckpoint,
}

impl Loss {
    /// Injects the loss into `disk`. Returns `false` if the disk had no such data.
    pub fn inject(self, disk: &Disk) -> bool {
        let lose = |path: &str| disk.lose(Path::new(path)).is_ok();
        let segments = log_file::segments(disk);
        let closed = segments.split_last().map_or(&[][..], |(_, closed)| closed);
        match self {
            Self::Nothing => false,
            Self::Everything => {
                disk.wipe();
                true
            }
            Self::NewestEntry => log_file::corrupt_newest(disk),
            Self::OldEntry => log_file::corrupt_closed(disk),
            Self::Footer => closed.last().is_some_and(|name| {
                let length = disk.read_durable("log", name, <[u8]>::len).unwrap_or(0);
                // The flipped bit is in the footer's last-index field.
                length > 24 && disk.flip_bit(&log_file::path(name), length - 24).is_ok()
            }),
            Self::NewestSegment => {
                let entries = log_file::entries(disk);
                let Some((last, _)) = entries.last_key_value() else { return false };
                let may_contain_last = |name: &&String| **name <= format!("{last:020}.log");
                let from = segments.iter().rfind(may_contain_last).cloned();
                // Any newer, empty segment is removed too.
                segments.iter().filter(|name| from.as_ref() <= Some(*name)).for_each(|name| {
                    let _ = disk.lose(&log_file::path(name));
                });
                from.is_some()
            }
            Self::OldSegments => {
                let count = draw().between(1, closed.len() as u64) as usize;
                closed.iter().take(count).filter(|name| lose(&format!("log/{name}"))).count() > 0
            }
            Self::Log => lose("log"),
            Self::LogAndState => lose("state") && lose("snapshots") && lose("log"),
            Self::Vote => lose("log/meta"),
            Self::State => lose("state"),
            Self::PartialState => {
                let mut files = disk.files();
                files.retain(|path| path.starts_with("state"));
                let kept = draw().between(0, files.len() as u64) as usize;
                files.iter().skip(kept).filter(|path| disk.lose(path).is_ok()).count() > 0
            }
            Self::StateAndSnapshots => lose("state") && lose("snapshots"),
            Self::StateAndEntry(thirds) => {
                // There may be no snapshot yet.
                lose("snapshots");
                let name = closed.get(closed.len() * thirds / 3);
                let corrupt =
                    |name: &String| log_file::corrupt_segment(disk, name, |n| n.checked_sub(1));
                lose("state") && name.is_some_and(corrupt)
            }
            Self::FlushCheckpoint => lose("log/synced"),
        }
    }

    /// Returns whether the loss affects data that Raft requires to be durable: log entries or the
    /// vote. If so, the node may refuse to start or rejoin with a new identity. Otherwise it must
    /// start normally.
    pub fn affects_durable_state(self) -> bool {
        match self {
            Self::Everything
            | Self::NewestEntry
            | Self::OldEntry
            | Self::NewestSegment
            | Self::OldSegments
            | Self::Log
            | Self::LogAndState
            | Self::StateAndEntry(_)
            | Self::Vote => true,
            Self::Nothing
            | Self::Footer
            | Self::State
            | Self::PartialState
            | Self::StateAndSnapshots
            | Self::FlushCheckpoint => false,
        }
    }
}
