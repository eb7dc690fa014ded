//! Read-only inspection of a stopped node's log (its segment files, and the meta file with its
//! identity and bounds), for admin tools and tests. It reports corruption but repairs nothing.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::flush_checkpoint::FlushCheckpoint;
use super::format::{
    FRAME_HEADER_BYTES, Frame, FrameError, FrameKind, HeaderError, SEGMENT_HEADER_BYTES,
    SegmentHeader,
};
use super::frames::{FrameReader, NextFrameError, read_at};
use super::meta::Meta;
use super::{Identity, OpenError, format, recovery, segment};
use raftmq_env::fs::File;

const META_LOST: &str =
    "missing or corrupt; it records where the log ends, so the newest messages may be lost too";

/// A log entry with a verified checksum, and its location on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InspectedEntry {
    /// The segment file.
    pub path: PathBuf,
    /// The file offset of the entry's frame, which is its encoding on disk.
    pub offset: u64,
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The log index.
    pub index: u64,
    /// The type of the entry.
    pub kind: FrameKind,
    /// The payload.
    pub body: Bytes,
    /// The checksum of the frame.
    pub crc32c: u32,
}

/// A corrupt or missing part of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The affected file.
    pub path: PathBuf,
    /// The file offset of the first byte that belongs to no intact frame.
    pub offset: u64,
    /// The number of bytes from `offset` to the next intact frame or the end of the frames.
    pub corrupt_bytes: u64,
    /// The indexes of the lost entries. Empty if no later entry or segment shows where they end.
    pub entries: Range<u64>,
    /// A description of the problem.
    pub reason: String,
}

impl Corruption {
    /// Describes a problem with a whole file or directory, rather than with particular entries.
    pub(crate) fn of_path(path: PathBuf, reason: impl Into<String>) -> Self {
        Self { path, offset: 0, corrupt_bytes: 0, entries: 0..0, reason: reason.into() }
    }
}

/// Reads the node identity from the meta file. Returns `None` if that is missing or corrupt.
///
/// # Errors
/// [`OpenError::UnsupportedVersion`] for an unsupported format, [`OpenError::Io`] if the read
/// fails.
pub fn identity(directory: &Path) -> Result<Option<Identity>, OpenError> {
    match Meta::load(directory) {
        Err(OpenError::Lost(_)) => Ok(None),
        meta => Ok(meta?.map(|meta| meta.identity)),
    }
}

/// Returns the newest intact segment header in `directory`, which identifies the node and group.
pub(crate) fn newest_header(directory: &Path) -> io::Result<Option<SegmentHeader>> {
    for (_, path) in segment::files(directory)?.into_iter().rev() {
        if let Ok(Ok(header)) = recovery::read_header(&File::open(path)?) {
            return Ok(Some(header));
        }
    }
    Ok(None)
}

/// Returns a function from the first index of a segment to the header that shows who should own it: the
/// newest header with the meta file's group id.
fn expected_header(directory: &Path) -> io::Result<impl Fn(u64) -> Option<SegmentHeader>> {
    let identity = identity(directory).map_err(to_io_error)?.unwrap_or_default();
    let newest = newest_header(directory)?;
    Ok(move |first_index| {
        Some(SegmentHeader { group_id: identity.segment_group_id(first_index), ..newest? })
    })
}

/// Lists the segment files in `directory`, oldest first, except for another node's or group's.
pub(crate) fn own_files(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let expected = expected_header(directory)?;
    let mut files = Vec::new();
    for (first_index, path) in segment::files(directory)? {
        if check_header(&path, expected(first_index))?.is_none() {
            files.push((first_index, path));
        }
    }
    Ok(files)
}

/// Calls `visit` with each intact entry of the log in `directory`, in order. Returns the problems
/// found: gaps, corrupt frames, a torn final write, and segments of another node or group.
///
/// # Errors
/// Fails if a file cannot be read or has another format version ([`io::ErrorKind::Unsupported`]).
pub fn inspect(
    directory: &Path,
    mut visit: impl FnMut(InspectedEntry),
) -> io::Result<Vec<Corruption>> {
    let paths = segment::files(directory)?;
    let mut corruptions: Vec<_> = missing_file(directory, paths.last())?.into_iter().collect();
    let expected = expected_header(directory)?;
    let checkpoint = FlushCheckpoint::load(directory).ok().flatten().unwrap_or_default();
    for (number, (first_index, path)) in paths.iter().enumerate() {
        corruptions.extend(check_header(path, expected(*first_index))?);
        let mut next_index = *first_index;
        let mut offset = SEGMENT_HEADER_BYTES;
        let mut gaps = Vec::new();
        let (end, error) = segment_frames(path, &mut |entry| {
            if entry.index > next_index {
                gaps.push((offset..entry.offset, next_index..entry.index));
            }
            next_index = entry.index + 1;
            offset = entry.offset + (FRAME_HEADER_BYTES + entry.body.len()) as u64;
            visit(entry);
        })?;
        let is_flushed = checkpoint.covers(*first_index, offset + 1);
        match paths.get(number + 1) {
            Some((next, _)) if *next != next_index => gaps.push((offset..end, next_index..*next)),
            None if !is_flushed && is_zeroed(path, offset..end) => (),
            None if offset < end => gaps.push((offset..end, next_index..next_index)),
            // No entry is missing. Any other bytes belong to the footer, which can be rebuilt.
            _ => (),
        }
        for (bytes, entries) in gaps {
            let offset = bytes.start;
            let corrupt_bytes = bytes.end.saturating_sub(bytes.start);
            let first = entries.start;
            let last = entries.end.saturating_sub(1);
            let reason = match &error {
                Some((at, error)) if *at == offset => error.clone(),
                _ => format!("entries {first} to {last} are missing"),
            };
            let path = path.clone();
            corruptions.push(Corruption { path, offset, corrupt_bytes, entries, reason });
        }
    }
    Ok(corruptions)
}

/// Returns whether `range` of the file is readable and holds only zeros, like preallocated space.
fn is_zeroed(path: &Path, range: Range<u64>) -> bool {
    let length = range.end.saturating_sub(range.start);
    let bytes = File::open(path).and_then(|file| read_at(&file, range.start, length));
    bytes.is_ok_and(|bytes| format::is_zeroed(&bytes))
}

/// Reports a missing or corrupt meta file, or a missing newest segment.
fn missing_file(directory: &Path, last: Option<&(u64, PathBuf)>) -> io::Result<Option<Corruption>> {
    let (name, reason) = match Meta::load(directory) {
        Ok(Some(Meta { newest_segment: Some(newest), .. }))
            if last.is_none_or(|(last, _)| *last < newest) =>
        {
            (segment::file_name(newest), "the file is missing")
        }
        Ok(Some(_)) => return Ok(None),
        Ok(None) if last.is_none() => return Ok(None),
        Ok(None) | Err(OpenError::Lost(_)) => (super::meta::FILE_NAME.to_owned(), META_LOST),
        Err(error) => return Err(to_io_error(error)),
    };
    Ok(Some(Corruption::of_path(directory.join(name), reason)))
}

/// Converts an `OpenError`, mapping an unsupported format version to `Unsupported`.
fn to_io_error(error: OpenError) -> io::Error {
    match error {
        OpenError::Io(error) => error,
        error => io::Error::new(io::ErrorKind::Unsupported, error),
    }
}

/// Reports a segment whose owner differs from `expected`. Corrupt or unreadable headers are
/// ignored.
fn check_header(path: &Path, expected: Option<SegmentHeader>) -> io::Result<Option<Corruption>> {
    let path = path.to_owned();
    match (recovery::read_header(&File::open(&path)?), expected) {
        (Ok(Err(HeaderError::UnsupportedVersion(version))), _) => {
            Err(to_io_error(OpenError::UnsupportedVersion {
                path,
                version,
                supported: format::SEGMENT_VERSION,
            }))
        }
        (Ok(Ok(header)), Some(expected)) if !header.has_same_owner(&expected) => {
            Ok(Some(Corruption::of_path(path, FrameError::Foreign.to_string())))
        }
        _ => Ok(None),
    }
}

/// Visits the intact entries of a segment. Returns the offset at which its frames end, and the
/// offset and description of the first error.
fn segment_frames(
    path: &Path,
    visit: &mut impl FnMut(InspectedEntry),
) -> io::Result<(u64, Option<(u64, String)>)> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let footer = segment::read_footer(&file, length).unwrap_or_default();
    let end = footer.map_or(length, |footer| footer.frames_end);
    let mut visit = |offset, (frame, raw): (Frame, Bytes)| {
        let Frame { term, index, kind, body, .. } = frame;
        if kind != FrameKind::Placeholder {
            let crc32c = format::frame_checksum(&raw);
            visit(InspectedEntry { path: path.into(), offset, term, index, kind, body, crc32c });
        }
    };
    let mut frames = FrameReader::new(&file, SEGMENT_HEADER_BYTES.min(end), end);
    loop {
        let offset = frames.offset;
        match frames.next() {
            Ok(Some(frame)) => visit(offset, frame),
            Ok(None) => return Ok((end, None)),
            Err(NextFrameError::Frame(FrameError::UnsupportedVersion(version))) => {
                let path = path.to_owned();
                return Err(to_io_error(OpenError::UnsupportedVersion {
                    path,
                    version,
                    supported: format::FRAME_VERSION,
                }));
            }
            // Look for later intact frames even after an I/O error: this may be their last copy.
            Err(error) => {
                let salvaged = segment::salvage_with_offsets(path).unwrap_or_default().into_iter();
                salvaged.filter(|(at, _)| *at > offset).for_each(|(at, frame)| visit(at, frame));
                return Ok((end, Some((offset, error.to_string()))));
            }
        }
    }
}
