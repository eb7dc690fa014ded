//! The staging directory of a snapshot that `node::install` is downloading.
//!
//! Once the marker file `COMPLETE` is written, the snapshot will be installed, at the next startup
//! if necessary. An interrupted transfer resumes with the first incomplete file.

use std::io;
use std::path::PathBuf;

use prost::Message;
use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::raftmq as wire;

use super::{STATE_DIRECTORY, SnapshotFiles, write_manifest};
use crate::files::{remove_file_if_exists, remove_if_exists, write_durably};
use raftmq_env::fs::{self, File};

const COMPLETE: &str = "COMPLETE";
const ID: &str = "ID";
/// The temporary name of the file being downloaded.
const PART: &str = "part";

/// The staging directory for the single snapshot that a node receives at a time.
#[derive(Clone, Debug)]
pub struct Incoming {
    directory: PathBuf,
}

/// A fully received snapshot that is not installed yet.
pub(crate) struct ReceivedSnapshot {
    pub(crate) files: SnapshotFiles,
    /// The local entries before this index match the sender's log.
    pub(crate) keep_before: u64,
}

impl Incoming {
    /// Creates a handle for `directory`, which exists only while a snapshot is being received.
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Returns the fully received snapshot, or `None` if there is none or it is corrupt.
    pub(crate) fn received(&self) -> io::Result<Option<ReceivedSnapshot>> {
        let bytes = match fs::read(self.directory.join(COMPLETE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes?,
        };
        let incoming = wire::IncomingSnapshot::decode(&bytes[..]).ok();
        let incoming = incoming.and_then(|incoming| incoming.verified().ok());
        let received = incoming.map(|wire::IncomingSnapshot { manifest, keep_before, .. }| {
            let files = SnapshotFiles::new(self.directory.clone(), manifest.unwrap_or_default());
            ReceivedSnapshot { files, keep_before }
        });
        let received = received.filter(|received| received.files.has_all_files());
        if received.is_none() {
            tracing::warn!("received snapshot is corrupt; ignoring it");
        }
        Ok(received)
    }

    /// Deletes the staging directory.
    pub(crate) fn remove(&self) -> io::Result<()> {
        if fs::metadata(&self.directory).is_err() {
            return Ok(());
        }
        // Delete the marker first, so that a crash cannot leave a partial snapshot marked complete.
        self.unmark_complete()?;
        File::open(&self.directory)?.sync_all()?;
        remove_if_exists(&self.directory)
    }

    /// Cancels the installation but keeps the received files for the next attempt.
    pub(crate) fn unmark_complete(&self) -> io::Result<()> {
        remove_file_if_exists(&self.directory.join(COMPLETE))
    }

    /// Deletes the received RocksDB files.
    pub(crate) fn remove_state_files(&self) -> io::Result<()> {
        remove_if_exists(&self.directory.join(STATE_DIRECTORY))?;
        fs::create_dir_all(self.directory.join(STATE_DIRECTORY))
    }

    /// Returns whether a partial download exists whose last log index is at most `applied`.
    pub(crate) fn is_obsolete(&self, applied: u64) -> bool {
        // A complete snapshot is being installed, or will be at the next startup.
        if fs::metadata(self.directory.join(COMPLETE)).is_ok() {
            return false;
        }
        // A snapshot id ends with the index of its last entry.
        let id = fs::read_to_string(self.directory.join(ID)).unwrap_or_default();
        let last = id.rsplit('-').next().and_then(|index| index.parse::<u64>().ok());
        last.is_some_and(|last| last <= applied)
    }

    /// Starts receiving `offer`. Existing files are reused only for the same sender and snapshot.
    pub(crate) fn begin(&self, offer: &wire::SnapshotOffer) -> io::Result<()> {
        let id = format!("{}/{}", offer.source_address, offer.snapshot_id);
        self.unmark_complete()?;
        if fs::read_to_string(self.directory.join(ID)).is_ok_and(|stored| stored == id) {
            return fs::create_dir_all(self.directory.join(STATE_DIRECTORY));
        }
        self.remove_state_files()?;
        write_durably(&self.directory.join(ID), id.as_bytes())
    }

    /// Returns whether `file` has been fully received.
    pub(crate) fn has(&self, file: &wire::SnapshotFile) -> io::Result<bool> {
        let path = self.directory.join(STATE_DIRECTORY).join(safe_name(&file.name)?);
        Ok(fs::metadata(path).is_ok_and(|metadata| metadata.len() == file.size_bytes))
    }

    /// Creates the temporary file for the next download.
    pub(crate) fn create_part(&self) -> io::Result<File> {
        File::create(self.directory.join(PART))
    }

    /// Checks the size of the temporary file `written`, syncs it and gives it the name of `file`.
    pub(crate) fn finish_file(&self, file: &wire::SnapshotFile, written: File) -> io::Result<()> {
        let length = written.metadata()?.len();
        if length != file.size_bytes {
            let text =
                format!("received {} bytes of {}, expected {}", length, file.name, file.size_bytes);
            return Err(io::Error::other(text));
        }
        written.sync_all()?;
        let path = self.directory.join(STATE_DIRECTORY).join(safe_name(&file.name)?);
        fs::rename(self.directory.join(PART), path)
    }

    /// Marks the snapshot as complete. All its files must have been received.
    pub(crate) fn finish(&self, offer: &wire::SnapshotOffer, keep_before: u64) -> io::Result<()> {
        File::open(self.directory.join(STATE_DIRECTORY))?.sync_all()?;
        let manifest = self.describe(offer).manifest;
        write_manifest(&self.directory, &manifest)?;
        let complete = wire::IncomingSnapshot { manifest: Some(manifest), keep_before, crc32c: 0 };
        write_durably(&self.directory.join(COMPLETE), &complete.with_checksum().encode_to_vec())
    }

    /// Returns the snapshot that `offer` describes, whether or not its files have been received.
    pub(crate) fn describe(&self, offer: &wire::SnapshotOffer) -> SnapshotFiles {
        SnapshotFiles::new(self.directory.clone(), offer.manifest.clone().unwrap_or_default())
    }
}

/// Rejects a file name from a peer or a backup that could escape the directory.
pub(super) fn safe_name(name: &str) -> io::Result<&str> {
    let plain = !matches!(name, "" | "." | "..")
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if plain { Ok(name) } else { Err(io::Error::other(format!("invalid file name {name:?}"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_snapshot_is_obsolete_once_its_index_is_applied() {
        let directory = tempfile::tempdir().unwrap();
        let incoming = Incoming::new(directory.path().join("incoming"));
        assert!(!incoming.is_obsolete(u64::MAX), "nothing has been received");
        let last_log_id = Some(wire::LogId { term: 2, index: 100 });
        let manifest = wire::SnapshotManifest { last_log_id, ..Default::default() };
        let offer = wire::SnapshotOffer {
            snapshot_id: crate::snapshot::snapshot_name(&manifest),
            source_address: "broker-1:8181".to_owned(),
            ..Default::default()
        };
        incoming.begin(&offer).unwrap();
        assert!(!incoming.is_obsolete(99));
        incoming.remove_state_files().unwrap();
        assert!(incoming.is_obsolete(100), "obsolete even after its files were discarded");
    }

    /// If such a snapshot counted as received, every startup would try and fail to install it.
    #[test]
    fn snapshot_with_a_missing_file_is_not_installed() {
        let directory = tempfile::tempdir().unwrap();
        let incoming = Incoming::new(directory.path().join("incoming"));
        let file = wire::SnapshotFile { name: "1.sst".to_owned(), size_bytes: 0 };
        let manifest = wire::SnapshotManifest { files: vec![file.clone()], ..Default::default() };
        let offer = wire::SnapshotOffer { manifest: Some(manifest), ..Default::default() };
        incoming.begin(&offer).unwrap();
        incoming.finish_file(&file, incoming.create_part().unwrap()).unwrap();
        incoming.finish(&offer, 0).unwrap();
        assert!(incoming.received().unwrap().is_some());
        remove_if_exists(&incoming.directory.join(STATE_DIRECTORY).join(&file.name)).unwrap();
        assert!(incoming.received().unwrap().is_none());
    }
}
