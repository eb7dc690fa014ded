//! What can happen to a disk while its node is down.

use std::path::Path;

use raftmq_env::Disk;
use raftmq_env::draw;

use crate::log_file;

/// What is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Loss {
    /// Nothing.
    #[default]
    Nothing,
    /// The whole disk.
    Everything,
    /// A bit of an entry near the end of the log.
    NewestEntry,
    /// A bit of an entry in a closed segment.
    OldEntry,
    /// A bit of the footer of a closed segment.
    Footer,
    /// The newest segment that holds entries.
    NewestSegment,
    /// The oldest segments, as a job that deletes old `*.log` files does it.
    OldSegments,
    /// All segments and the vote.
    Log,
    /// The same and the tables.
    LogAndTables,
    /// The vote.
    Vote,
    /// The tables.
    Tables,
    /// Some files of the tables.
    SomeTables,
    /// The tables and the last snapshot.
    TablesAndSnapshots,
    /// The tables, the last snapshot, and a bit of an entry after this many thirds of the closed segments.
    TablesAndEntry(usize),
    /// The mark that says how far the log was flushed.
    Mark,
}

impl Loss {
    /// Lets it happen. `false`: there was nothing to lose.
    pub fn happen(self, disk: &Disk) -> bool {
        let lose = |path: &str| disk.lose(Path::new(path)).is_ok();
        let segments = log_file::segments(disk);
        let closed = segments.split_last().map_or(&[][..], |(_, closed)| closed);
        match self {
            Self::Nothing => false,
            Self::Everything => {
                disk.wipe();
                true
            }
            Self::NewestEntry => log_file::damage_newest(disk),
            Self::OldEntry => log_file::damage_closed(disk),
            Self::Footer => closed.last().is_some_and(|name| {
                let length = disk.read_durable("log", name, <[u8]>::len).unwrap_or(0);
                // In the last index that the footer tells.
                length > 24 && disk.flip(&log_file::path(name), length - 24).is_ok()
            }),
            Self::NewestSegment => {
                let entries = log_file::entries(disk);
                let Some((last, _)) = entries.last_key_value() else { return false };
                let holds = |name: &&String| **name <= format!("{last:020}.log");
                let from = segments.iter().rfind(holds).cloned();
                // A newer one without entries goes with it.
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
            Self::LogAndTables => lose("state") && lose("snapshots") && lose("log"),
            Self::Vote => lose("log/meta"),
            Self::Tables => lose("state"),
            Self::SomeTables => {
                let mut tables = disk.files();
                tables.retain(|path| path.starts_with("state"));
                let kept = draw().between(0, tables.len() as u64) as usize;
                tables.iter().skip(kept).filter(|path| disk.lose(path).is_ok()).count() > 0
            }
            Self::TablesAndSnapshots => lose("state") && lose("snapshots"),
            Self::TablesAndEntry(thirds) => {
                // There may be no snapshot yet.
                lose("snapshots");
                let name = closed.get(closed.len() * thirds / 3);
                let damage = |name: &String| log_file::damage(disk, name, |n| n.checked_sub(1));
                lose("state") && name.is_some_and(damage)
            }
            Self::Mark => lose("log/synced"),
        }
    }

    /// Whether something is gone that the node had promised to the others. Then it may refuse to start,
    /// or come back as somebody new; otherwise it must start as if nothing had happened.
    pub fn breaks_promise(self) -> bool {
        match self {
            Self::Everything
            | Self::NewestEntry
            | Self::OldEntry
            | Self::NewestSegment
            | Self::OldSegments
            | Self::Log
            | Self::LogAndTables
            | Self::TablesAndEntry(_)
            | Self::Vote => true,
            Self::Nothing
            | Self::Footer
            | Self::Tables
            | Self::SomeTables
            | Self::TablesAndSnapshots
            | Self::Mark => false,
        }
    }
}
