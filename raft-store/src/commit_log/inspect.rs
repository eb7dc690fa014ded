//! Reads the segments of a log that nobody has open, without changing anything.
//!
//! For operators and tests; `recovery` decides what a node makes of the same bytes.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;

use bytes::Bytes;

use super::Identity;
use super::OpenError;
use super::format;
use super::format::FrameError;
use super::format::FrameKind;
use super::format::HeaderError;
use super::format::SEGMENT_HEADER_BYTES;
use super::format::SegmentHeader;
use super::frames::FrameReader;
use super::frames::NextFrameError;
use super::meta::Meta;
use super::recovery;
use super::segment;
use raftmq_env::fs::File;
use raftmq_env::fs::FileExt;

/// What nobody can tell without the file that has the vote.
const META_LOST: &str = "missing or damaged. It tells where the log ends: without it, the newest messages may be lost, too";

/// One entry as it lies in a file, its checksum verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspected {
    /// The segment file.
    pub path: PathBuf,
    /// Where in the file its frame begins.
    pub offset: u64,
    /// Term of the leader that wrote it.
    pub term: u64,
    /// Position in the log.
    pub index: u64,
    /// What its body is.
    pub kind: FrameKind,
    /// Its body.
    pub body: Bytes,
    /// Checksum of its frame.
    pub crc32c: u32,
}

/// Where a segment stops being readable before its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The segment file.
    pub path: PathBuf,
    /// The first byte that belongs to no frame.
    pub offset: u64,
    /// Bytes from there to the end.
    pub rest_bytes: u64,
    /// The entries from there to the end of the segment, also intact ones. Empty if nothing tells that there are any.
    pub entries: Range<u64>,
    /// What was found there.
    pub what: String,
}

/// Whose log lies in `directory`; `None` when the file that says so is missing or damaged.
///
/// # Errors
/// The file is of another version, or cannot be read.
pub fn identity(directory: &Path) -> Result<Option<Identity>, OpenError> {
    match Meta::load(directory) {
        Err(OpenError::Lost(_)) => Ok(None),
        meta => Ok(meta?.map(|meta| meta.identity)),
    }
}

/// Header of the newest segment in `directory` that has an intact one: it names the node and the group.
///
/// # Errors
/// A file cannot be read.
pub(crate) fn newest_header(directory: &Path) -> io::Result<Option<SegmentHeader>> {
    for (_, path) in segment::files(directory)?.into_iter().rev() {
        if let Ok(Ok(header)) = recovery::read_header(&File::open(path)?) {
            return Ok(Some(header));
        }
    }
    Ok(None)
}

/// Calls `visit` with each entry of the log in `directory`, in order, and returns where segments end too
/// early: in an unfinished last write, in damage, or before the next segment begins. Segments of another node or group
/// count as damage, too.
///
/// # Errors
/// A file cannot be read, or is of another version ([`io::ErrorKind::Unsupported`]).
pub fn inspect(directory: &Path, mut visit: impl FnMut(Inspected)) -> io::Result<Vec<Damage>> {
    let paths = segment::files(directory)?;
    let mut damages = missing_files(directory, paths.first(), paths.last())?;
    // As the file with the vote says, and the newest segment.
    let group_id = identity(directory).map_err(unreadable)?.map_or(0, |it| it.group_id);
    let own = newest_header(directory)?.map(|newest| SegmentHeader { group_id, ..newest });
    for (number, (first_index, path)) in paths.iter().enumerate() {
        damages.extend(check_header(path, own)?);
        let mut next_index = *first_index;
        let damage = segment_frames(path, &mut |entry| {
            next_index = entry.index + 1;
            visit(entry);
        })?;
        let next = paths.get(number + 1);
        // After the last entry comes the footer, which is made again when it is damaged.
        let damage = damage.filter(|_| next.is_none_or(|(next, _)| *next != next_index));
        let damage = damage.map(|damage| {
            let end = next.map(|(next, _)| *next).or_else(|| end_after(&damage, next_index));
            Damage { entries: next_index..end.unwrap_or(next_index), ..damage }
        });
        let missing = next.filter(|(next, _)| *next != next_index);
        let missing = missing.map(|(next, _)| Damage {
            path: path.clone(),
            offset: 0,
            rest_bytes: 0,
            entries: next_index..*next,
            what: format!("entries {next_index} to {} are missing", next - 1),
        });
        damages.extend(damage.or(missing));
    }
    Ok(damages)
}

/// The index after the last intact entry that follows `damage`, which is in the entry at `index`.
fn end_after(damage: &Damage, index: u64) -> Option<u64> {
    let mut rest = vec![0; damage.rest_bytes as usize];
    File::open(&damage.path).ok()?.read_exact_at(&mut rest, damage.offset).ok()?;
    Some(format::last_intact_index(&rest.into(), index)? + 1)
}

/// What the log should have: the file with the vote, and the segments that it names.
fn missing_files(
    directory: &Path,
    first: Option<&(u64, PathBuf)>,
    last: Option<&(u64, PathBuf)>,
) -> io::Result<Vec<Damage>> {
    let damage = |path, what| Damage { path, offset: 0, rest_bytes: 0, entries: 0..0, what };
    let gone = |index: u64| Damage {
        // Nothing tells where the newest one ended.
        entries: index..first.map_or(index, |(first, _)| index.max(*first)),
        ..damage(directory.join(segment::file_name(index)), "the file is missing".to_owned())
    };
    let path = directory.join(super::meta::FILE_NAME);
    let segments = match Meta::load(directory) {
        Ok(Some(meta)) => meta.segments,
        Ok(None) if first.is_none() => None,
        Ok(None) | Err(OpenError::Lost(_)) => return Ok(vec![damage(path, META_LOST.to_owned())]),
        Err(error) => return Err(unreadable(error)),
    };
    let Some((oldest, newest)) = segments else { return Ok(Vec::new()) };
    let oldest = (first.is_none_or(|(first, _)| *first > oldest)).then_some(oldest);
    let newest = (last.is_none_or(|(last, _)| *last < newest)).then_some(newest);
    let files: BTreeSet<u64> = oldest.into_iter().chain(newest).collect();
    Ok(files.into_iter().map(gone).collect())
}

/// The disk's error, or one for a file of another version.
fn unreadable(error: OpenError) -> io::Error {
    match error {
        OpenError::Io(error) => error,
        error => io::Error::new(io::ErrorKind::Unsupported, error),
    }
}

/// Finds a segment of another node or group than that of the header `own`. A damaged or unreadable header says nothing.
fn check_header(path: &Path, own: Option<SegmentHeader>) -> io::Result<Option<Damage>> {
    let path = path.to_owned();
    match (recovery::read_header(&File::open(&path)?), own) {
        (Ok(Err(HeaderError::OtherVersion { version })), _) => {
            Err(unreadable(OpenError::OtherVersion { path, version }))
        }
        (Ok(Ok(header)), Some(own)) if !header.has_owner_of(&own) => {
            let what = FrameError::Foreign.to_string();
            Ok(Some(Damage { path, offset: 0, rest_bytes: 0, entries: 0..0, what }))
        }
        _ => Ok(None),
    }
}

fn segment_frames(path: &Path, visit: &mut impl FnMut(Inspected)) -> io::Result<Option<Damage>> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let footer = segment::read_footer(&file, length).unwrap_or_default();
    let end = footer.map_or(length, |footer| footer.frames_end);
    let mut frames = FrameReader::new(&file, SEGMENT_HEADER_BYTES.min(end), end);
    loop {
        let offset = frames.offset;
        let (frame, raw) = match frames.next() {
            Ok(Some(next)) => next,
            Ok(None) => return Ok(None),
            Err(NextFrameError::Frame(FrameError::OtherVersion { version })) => {
                return Err(unreadable(OpenError::OtherVersion { path: path.to_owned(), version }));
            }
            // Also what the disk cannot read: the rest may be all that is left of a group.
            Err(error) => {
                let (path, what) = (path.to_owned(), error.to_string());
                return Ok(Some(Damage {
                    path,
                    offset,
                    rest_bytes: length - offset,
                    entries: 0..0,
                    what,
                }));
            }
        };
        visit(Inspected {
            path: path.to_owned(),
            offset,
            term: frame.term,
            index: frame.index,
            kind: frame.kind,
            body: frame.body,
            crc32c: format::frame_checksum(&raw),
        });
    }
}
