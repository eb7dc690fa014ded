//! Crash recovery of the commit log at startup.
//!
//! Each segment starts at the index in its file name and ends where the next one starts. Only the
//! active (newest) segment is scanned, so startup time does not grow with the log; the `segments`
//! module later checks and repairs the others. A torn write was never acknowledged and is
//! truncated. The *flush checkpoint*, a file that records up to which offset the active segment is
//! durable, helps to tell a torn write from corruption.
//!
//! Frames overwrite only zeros (see `preallocate`), so a sector of an unflushed write that did not
//! reach the disk reads as zeros. Zeros up to the end of the file are unused space, unless the
//! flush checkpoint covers them. The file length does not show where the frames end.
//!
//! Any other data lost from the active segment may have counted toward a quorum, so the node must
//! not vote or accept appends under its old identity, a random `volume_id` (Raft thesis, section
//! 3.8). If it has peers, it rejoins its group with a new identity. Otherwise startup fails.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::flush_checkpoint::{CheckpointFile, FlushCheckpoint};
use super::format::{FrameError, HeaderError, SEGMENT_HEADER_BYTES, SegmentHeader};
use super::frames::{NextFrameError, read_at};
use super::meta::Meta;
use super::segment::{Extent, Segment};
use super::view::{ClosedFile, View};
use super::{DataLoss, Identity, LogConfig, LogPosition, OpenError, format, preallocate, segment};
use crate::files::{list_directory, remove_if_exists, with_path};
use raftmq_env::fs::{self, File, FileExt, OpenOptions};

/// The chunk size for rewriting the unsynced end of the active segment.
const REWRITE_CHUNK_BYTES: u64 = 1 << 20;
/// The file extension of the copy that is kept of a corrupt active segment.
pub(crate) const CORRUPT_COPY_EXTENSION: &str = "damaged";

/// Recovers the log. The caller must set the position of the last entry in the returned view. The
/// flag is set if this node is a member with peers and has no valid flush checkpoint, so that it
/// cannot tell whether the end of its log is missing.
pub(super) fn recover(config: &LogConfig) -> Result<(View, bool), OpenError> {
    let directory = &config.directory;
    let checkpoint = FlushCheckpoint::load(directory)?.unwrap_or_default();
    let mut closed = list(directory)?;
    let (mut meta, mut lost) = match Meta::load(directory) {
        Ok(meta) => (meta.unwrap_or_default(), find_missing_file(directory, meta, &closed)),
        Err(OpenError::Lost(loss)) => (Meta::default(), Some(loss)),
        Err(error) => return Err(error),
    };
    let can_rejoin = meta.can_rejoin(config);
    let mut active = None;
    while let Some((first_index, _)) = closed.pop_last() {
        let path = directory.join(segment::file_name(first_index));
        let file = OpenOptions::new().read(true).write(true).open(&path);
        let file = file.map_err(|error| with_path(&path, error))?;
        // The meta file records a segment only after its header is durable.
        let is_recorded = meta.newest_segment.is_some_and(|newest| first_index <= newest);
        if is_recorded && file.metadata()?.len() < SEGMENT_HEADER_BYTES {
            let reason = "the file is truncated".to_owned();
            lost = Some(DataLoss::Corrupt { path: path.clone(), offset: 0, reason });
            if can_rejoin {
                fs::remove_file(&path)?;
                continue;
            }
            break;
        }
        if !checkpoint.covers(first_index, 0) && was_never_used(&file, first_index)? {
            fs::remove_file(&path)?;
            continue;
        }
        let group_id = meta.identity.segment_group_id(first_index);
        check_header(&file, &path, config.header(first_index, group_id))?;
        let (segment, loss) = open_active(directory, path, file, &checkpoint)?;
        lost = lost.or(loss);
        active = Some(segment);
        break;
    }
    if let Some(loss) = lost {
        if !can_rejoin {
            return Err(OpenError::Lost(loss));
        }
        meta = reset_identity(directory, meta, active.as_ref(), &loss)?;
    }
    if meta.identity.volume_id == 0 {
        meta.identity.volume_id = rand::random();
        meta.store(directory)?;
    }
    if let Some(active) = &active {
        rewrite_unsynced(active, &checkpoint)?;
    }
    remove_if_exists(&preallocate::spare_path(config))?;
    // Also persist the directory entries of the active segment and the meta file.
    File::open(directory)?.sync_all()?;
    if meta.identity.is_member {
        remove_corrupt_copies(directory)?;
    }
    let has_unverified_tail =
        meta.identity.is_member && can_rejoin && FlushCheckpoint::load(directory)?.is_none();
    Ok((
        View { closed, active: active.map(Arc::new), meta, ..View::default() },
        has_unverified_tail,
    ))
}

/// Turns the segments in `directory`, which end at `last`, into the log of a new single-node group.
/// A snapshot must cover all entries.
pub(crate) fn adopt(directory: &Path, group_id: u64, last: LogPosition) -> io::Result<()> {
    let identity =
        Identity { volume_id: rand::random(), group_id, is_member: true, ..Identity::default() };
    let newest_segment = list(directory)?.keys().next_back().copied();
    Meta { vote: None, purged: Some(last), identity, newest_segment }.store(directory)
}

/// Returns the segment files, keyed by first index.
fn list(directory: &Path) -> io::Result<BTreeMap<u64, ClosedFile>> {
    let mut segments = BTreeMap::new();
    for (first_index, path) in segment::files(directory)? {
        let metadata = fs::metadata(&path).map_err(|error| with_path(&path, error))?;
        segments.insert(first_index, ClosedFile { bytes: metadata.len(), ..Default::default() });
    }
    Ok(segments)
}

/// Detects a missing meta file or a missing newest segment.
fn find_missing_file(
    directory: &Path,
    meta: Option<Meta>,
    segments: &BTreeMap<u64, ClosedFile>,
) -> Option<DataLoss> {
    let path = match meta {
        None if segments.is_empty() => return None,
        None => directory.join(super::meta::FILE_NAME),
        Some(meta) => {
            let missing = meta.newest_segment.filter(|newest| !segments.contains_key(newest))?;
            directory.join(segment::file_name(missing))
        }
    };
    Some(DataLoss::Missing { path })
}

/// Opens the active segment up to its last intact frame. Also returns a `DataLoss` if data after
/// that frame may have been acknowledged.
fn open_active(
    directory: &Path,
    path: PathBuf,
    file: File,
    checkpoint: &FlushCheckpoint,
) -> Result<(Segment, Option<DataLoss>), OpenError> {
    let first_index = segment::parse_first_index(&path).unwrap_or_default();
    let length = file.metadata()?.len();
    let mut extent = Extent::empty(first_index);
    let mut reason = None;
    match extent.scan(&file, length) {
        Ok(()) => (),
        Err(NextFrameError::Frame(FrameError::UnsupportedVersion(version))) => {
            return Err(OpenError::UnsupportedVersion {
                path,
                version,
                supported: format::FRAME_VERSION,
            });
        }
        // The segment was closed, but its successor was not created. Trust a footer only where the
        // frames end, because a message body can imitate one.
        Err(NextFrameError::Frame(_)) if has_footer_at(&file, length, extent.frames_end)? => {
            file.set_len(extent.frames_end)?;
        }
        Err(NextFrameError::Io(error)) if segment::is_corruption(&error) => {
            reason = Some(error.to_string());
        }
        Err(NextFrameError::Io(error)) => return Err(error.into()),
        Err(NextFrameError::Frame(error)) => {
            let rest = read_at(&file, extent.frames_end, length - extent.frames_end)?;
            let is_unused = format::is_zeroed(&rest);
            let is_followed = !is_unused && format::later_frame_follows(&rest, extent.next_index);
            let torn = !checkpoint.covers(first_index, extent.frames_end + 1)
                && (!is_followed || format::has_zeroed_sector(&rest, extent.frames_end));
            if torn && is_followed {
                // Record that acknowledged entries may be lost. A zeroed sector suggests a torn
                // write, but the zeros may also be message data in a frame that was corrupted
                // after a flush that the checkpoint does not cover yet.
                FlushCheckpoint::invalidate(directory)?;
            }
            if torn {
                if !is_unused {
                    tracing::warn!(
                        path = %path.display(), offset = extent.frames_end,
                        cut_bytes = length - extent.frames_end, %error,
                        "truncating an unacknowledged torn write"
                    );
                }
                file.set_len(extent.frames_end)?;
                file.sync_data()?;
            } else {
                reason = Some(error.to_string());
            }
        }
    }
    let has_lost_frames = checkpoint.covers(first_index, extent.frames_end + 1);
    if reason.is_none() && has_lost_frames {
        reason = Some(format!("frames synced up to offset {} are missing", checkpoint.offset));
    }
    let loss = reason.map(|reason| {
        let path = path.clone();
        let offset = extent.frames_end;
        DataLoss::Corrupt { path, offset, reason }
    });
    Ok((Segment::new(path, file, extent), loss))
}

fn has_footer_at(file: &File, length: u64, offset: u64) -> io::Result<bool> {
    Ok(segment::read_footer(file, length)?.is_some_and(|footer| footer.frames_end == offset))
}

/// Assigns a new identity that has yet to join the group, and truncates the active segment to its
/// intact prefix. A copy of the corrupt file is kept until the first start after the rejoin.
fn reset_identity(
    directory: &Path,
    previous: Meta,
    active: Option<&Segment>,
    loss: &DataLoss,
) -> io::Result<Meta> {
    tracing::error!(
        %loss,
        "acknowledged log entries may be lost; this node joins its broker group again as a \
         learner"
    );
    metrics::counter!("raftmq_log_lost_total").increment(1);
    let meta = Meta {
        identity: Identity { volume_id: rand::random(), is_member: false, ..previous.identity },
        // Keep tracking the newest segment, so that a further loss is also detected.
        newest_segment: active.map(|active| active.first_index),
        ..previous
    };
    meta.store(directory)?;
    if let Some(active) = active
        && active.file.metadata()?.len() > active.frames_end()
    {
        let copy = active.path.with_extension(CORRUPT_COPY_EXTENSION);
        if let Err(error) = fs::copy(&active.path, copy) {
            tracing::warn!(%error, "failed to keep a copy of the corrupt segment");
        }
        active.file.set_len(active.frames_end())?;
        active.file.sync_data()?;
    }
    // The checkpoint covers frames that no longer exist.
    CheckpointFile::open(directory, Arc::default())?.reset()?;
    Ok(meta)
}

fn remove_corrupt_copies(directory: &Path) -> io::Result<()> {
    for path in list_directory(directory)? {
        if path.extension().is_some_and(|extension| extension == CORRUPT_COPY_EXTENSION) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Rewrites and syncs the part of the active segment after the flush checkpoint.
///
/// A killed process leaves unflushed data in the page cache, which Raft will assume to be durable.
/// After a failed flush, the kernel marks those pages clean, so a sync alone would not write them.
fn rewrite_unsynced(segment: &Segment, checkpoint: &FlushCheckpoint) -> io::Result<()> {
    let length = segment.file.metadata()?.len();
    let mut offset = if checkpoint.covers(segment.first_index, 0) { checkpoint.offset } else { 0 };
    while offset < length {
        let bytes = read_at(&segment.file, offset, REWRITE_CHUNK_BYTES.min(length - offset))?;
        segment.file.write_all_at(&bytes, offset)?;
        offset += bytes.len() as u64;
    }
    segment.file.sync_data()
}

/// Returns whether the node crashed while creating this segment. The header is synced before the
/// first frame, so a file with neither an intact header nor frames never held an entry.
fn was_never_used(file: &File, first_index: u64) -> io::Result<bool> {
    let length = file.metadata()?.len();
    if length < SEGMENT_HEADER_BYTES {
        return Ok(true);
    }
    if !matches!(read_header(file)?, Err(HeaderError::Corrupt)) {
        return Ok(false);
    }
    let bytes = read_at(file, SEGMENT_HEADER_BYTES, length - SEGMENT_HEADER_BYTES)?;
    Ok(!format::is_intact(&bytes) && !format::later_frame_follows(&bytes, first_index))
}

pub(super) fn read_header(file: &File) -> io::Result<Result<SegmentHeader, HeaderError>> {
    let mut bytes = [0; SEGMENT_HEADER_BYTES as usize];
    match file.read_exact_at(&mut bytes, 0) {
        Ok(()) => Ok(SegmentHeader::decode(&bytes)),
        Err(error) if segment::is_corruption(&error) => Ok(Err(HeaderError::Corrupt)),
        Err(error) => Err(error),
    }
}

/// Rejects a segment of another node, group or format version, and rewrites a corrupt header.
fn check_header(file: &File, path: &Path, expected: SegmentHeader) -> Result<(), OpenError> {
    let path = path.to_owned();
    match read_header(file)? {
        Ok(header) if header.has_same_owner(&expected) => Ok(()),
        Ok(header) => Err(OpenError::Foreign { path, node_id: header.node_id }),
        Err(HeaderError::UnsupportedVersion(version)) => {
            Err(OpenError::UnsupportedVersion { path, version, supported: format::SEGMENT_VERSION })
        }
        // The file name gives the first index, and each frame stores its own index.
        Err(HeaderError::Corrupt) => {
            tracing::warn!(path = %path.display(), "rewriting a corrupt segment header");
            Ok(file.write_all_at(&expected.encode(), 0)?)
        }
    }
}
