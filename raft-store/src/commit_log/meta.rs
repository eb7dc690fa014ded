//! The meta file, which persists the node's identity, its vote and the bounds of the log.
//!
//! They share one file so that none can be lost alone: a node that loses its vote also loses its
//! identity and must rejoin as a new node (Raft thesis, section 3.8). The writer replaces the file
//! atomically, so a vote is durable before any later operation.
//!
//! A *volume* is one data directory. Its *epoch* is a counter that grows while the node runs, which
//! exposes stale copies. Layout, little-endian, 104 bytes:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 7 | magic `RMQMETA` |
//! | 7 | 1 | format version, 4 |
//! | 8 | 1 | flags: 1 has vote, 2 vote committed, 4 has `purged`, 8 is member, 16 has segments, 32 has peers |
//! | 16 | 8 | term of the vote |
//! | 24 | 8 | node id of the vote |
//! | 32 | 8 | term of `purged` |
//! | 40 | 8 | index of `purged` |
//! | 48 | 8 | volume id |
//! | 56 | 8 | broker group id; 0: not known yet |
//! | 64 | 8 | first index of the newest segment |
//! | 72 | 8 | epoch of the volume |
//! | 80 | 8 | index before which segments may have another broker group id |
//! | 100 | 4 | CRC32C of bytes 0..100 |
//!
//! Every format version starts with the magic and version and ends with the checksum, so that any
//! release can distinguish an unsupported file from a corrupt one.

use std::io::{self, Write};
use std::path::Path;

use super::{DataLoss, Identity, LogConfig, LogPosition, OpenError, VoteRecord, segment};
use crate::files::with_path;
use raftmq_env::fs::{self, File};

const MAGIC: [u8; 7] = *b"RMQMETA";
/// Increment this whenever the layout changes, or the log or the state store changes incompatibly.
/// A node checks it before it changes anything in the data directory.
const VERSION: u8 = 4;
const BYTES: usize = 104;
const CHECKSUM_AT: usize = BYTES - 4;
pub(super) const FILE_NAME: &str = "meta";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) vote: Option<VoteRecord>,
    /// The last entry that Raft has purged. Its bytes may still be readable.
    pub(super) purged: Option<LogPosition>,
    /// The volume id is 0 if the file does not exist.
    pub(super) identity: Identity,
    /// The first index of the newest segment, unless the log is empty. Its file must exist.
    pub(super) newest_segment: Option<u64>,
}

impl Meta {
    /// Returns whether recovering `self` after a crash upholds every guarantee of `promised`, which
    /// then needs no flush. Following a leader (a committed vote) promises nothing about votes in
    /// its term, and a node that voted for itself (`own_id`) grants no other vote in that term.
    pub(super) fn implies(&self, promised: &Self, own_id: u64) -> bool {
        let vote_holds = match (self.vote, promised.vote) {
            (Some(stored), Some(vote)) if stored.term == vote.term => {
                vote.committed || stored.node_id == vote.node_id || stored.node_id == own_id
            }
            (stored, vote) => stored.map(|stored| stored.term) >= vote.map(|vote| vote.term),
        };
        vote_holds && Self { vote: None, ..*self } == Self { vote: None, ..*promised }
    }

    /// Returns whether the log has other replicas, by the last membership or else the
    /// configuration.
    pub(super) fn can_rejoin(&self, config: &LogConfig) -> bool {
        self.identity.has_peers || !self.identity.is_member && config.can_rejoin
    }

    fn encode(self) -> [u8; BYTES] {
        let Identity { volume_id, group_id, is_member, has_peers, epoch, inherited_before } =
            self.identity;
        let vote = self.vote.unwrap_or_default();
        let purged = self.purged.unwrap_or_default();
        let has_segments = self.newest_segment.is_some();
        let newest = self.newest_segment;
        let has_vote = self.vote.is_some();
        let has_purged = self.purged.is_some();
        let flags = [has_vote, vote.committed, has_purged, is_member, has_segments, has_peers];
        let positions = [vote.term, vote.node_id, purged.term, purged.index];
        let numbers = [positions, [volume_id, group_id, newest.unwrap_or(0), epoch]];
        let mut bytes = [0; BYTES];
        bytes[..7].copy_from_slice(&MAGIC);
        bytes[7] = VERSION;
        bytes[8] = flags.iter().enumerate().map(|(bit, is_set)| u8::from(*is_set) << bit).sum();
        super::format::put_u64s(&mut bytes[16..], numbers.as_flattened());
        super::format::put_u64s(&mut bytes[80..], &[inherited_before]);
        let checksum = crc32c::crc32c(&bytes[..CHECKSUM_AT]);
        bytes[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; BYTES]) -> Self {
        let number = |at| super::format::u64_at(bytes, at);
        let flags = bytes[8];
        Self {
            vote: (flags & 1 != 0).then(|| VoteRecord {
                term: number(16),
                node_id: number(24),
                committed: flags & 2 != 0,
            }),
            purged: (flags & 4 != 0).then(|| LogPosition { term: number(32), index: number(40) }),
            identity: Identity {
                volume_id: number(48),
                group_id: number(56),
                is_member: flags & 8 != 0,
                has_peers: flags & 32 != 0,
                epoch: number(72),
                inherited_before: number(80),
            },
            newest_segment: (flags & 16 != 0).then(|| number(64)),
        }
    }

    /// Reads the meta file, or returns `None` if it does not exist. A corrupt or unsupported file
    /// is an error, because the vote must never be guessed.
    pub(super) fn load(directory: &Path) -> Result<Option<Self>, OpenError> {
        let path = directory.join(FILE_NAME);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if segment::is_corruption(&error) => Vec::new(),
            Err(error) => return Err(with_path(&path, error).into()),
        };
        let content = bytes.split_last_chunk::<4>();
        let is_intact = content.is_some_and(|(content, checksum)| {
            content.starts_with(&MAGIC) && *checksum == crc32c::crc32c(content).to_le_bytes()
        });
        match (<&[u8; BYTES]>::try_from(&bytes[..]), bytes.get(MAGIC.len())) {
            (Ok(bytes), Some(&VERSION)) if is_intact => Ok(Some(Self::decode(bytes))),
            (_, Some(&version)) if is_intact => {
                Err(OpenError::UnsupportedVersion { path, version, supported: VERSION })
            }
            _ => {
                let reason = "the vote and the node identity are unreadable".to_owned();
                Err(OpenError::Lost(DataLoss::Corrupt { path, offset: 0, reason }))
            }
        }
    }

    /// Atomically and durably replaces the meta file.
    pub(super) fn store(self, directory: &Path) -> io::Result<()> {
        let temporary = directory.join("meta.new");
        let mut file = File::create(&temporary)?;
        file.write_all(&self.encode())?;
        file.sync_data()?;
        fs::rename(&temporary, directory.join(FILE_NAME))?;
        File::open(directory)?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_corrupt_or_unsupported_files() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(Meta::load(directory.path()).unwrap(), None);
        let meta = Meta {
            vote: Some(VoteRecord { term: 7, node_id: 2, committed: true }),
            purged: Some(LogPosition { term: 6, index: 41 }),
            identity: Identity {
                volume_id: 11,
                group_id: 12,
                inherited_before: 19,
                is_member: true,
                has_peers: true,
                epoch: 13,
            },
            newest_segment: Some(14),
        };
        meta.store(directory.path()).unwrap();
        assert_eq!(Meta::load(directory.path()).unwrap(), Some(meta));

        let path = directory.path().join(FILE_NAME);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[20] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert!(matches!(Meta::load(directory.path()), Err(OpenError::Lost(_))));

        // Another format version may have a different length.
        let mut bytes = [0; BYTES + 20];
        bytes[..7].copy_from_slice(&MAGIC);
        bytes[7] = 9;
        let checksum = crc32c::crc32c(&bytes[..BYTES + 16]);
        bytes[BYTES + 16..].copy_from_slice(&checksum.to_le_bytes());
        std::fs::write(&path, bytes).unwrap();
        let result = Meta::load(directory.path());
        assert!(matches!(result, Err(OpenError::UnsupportedVersion { version: 9, .. })));
    }
}
