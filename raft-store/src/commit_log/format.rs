//! On-disk format of a segment file: a header, one frame per log entry, and a footer.
//!
//! All integers are little-endian. `raft-store/FORMAT.md` also describes the layouts.
//!
//! A *repair* rewrites a missing or corrupt segment with entries from peers or tiered storage. An
//! *offline recovery* builds a new broker group from a backup or the data of a stopped group. The
//! *group id* is generated when a broker group is created, and distinguishes groups with the same
//! name. A *placeholder* is an empty frame that stands in for a missing entry.
//!
//! Segment header, 64 bytes:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 7 | magic `RMQSEG\0` |
//! | 7 | 1 | format version, 1 |
//! | 8 | 8 | id of the node that wrote the file; 0 if an offline recovery wrote it |
//! | 16 | 8 | log index of the first frame |
//! | 24 | 8 | hash of cluster and group name |
//! | 32 | 8 | group id; 0 if it was not known yet |
//! | 40 | 8 | 1 + the first index that a repair could not fetch; 0 if there is none |
//! | 48 | 12 | zero |
//! | 60 | 4 | CRC32C of bytes 0..60 |
//!
//! Magic, version and checksum have the same offsets in every format version, so that an older
//! release can distinguish a newer file from a corrupt one.
//!
//! Entry frame, 32 bytes and the body:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | CRC32C of bytes 4..32 and the body |
//! | 4 | 2 | magic `RM` |
//! | 6 | 1 | frame version, 1 |
//! | 7 | 1 | kind: 0 blank, 1 application data, 2 membership, 3 placeholder |
//! | 8 | 4 | body length, at most [`BODY_BYTES_MAX`] |
//! | 12 | 1 | flags: 1 last entry of its segment (seals it), 2 last entry of an offline recovery |
//! | 13 | 3 | zero |
//! | 16 | 8 | term |
//! | 24 | 8 | log index |
//! | 32 | … | body |
//!
//! Checksum, magic, version and length also have the same offsets in every frame version.
//!
//! In the active segment, zeros may follow the last frame. They are unused, preallocated space.
//!
//! Footer of a closed segment: 16 bytes per sparse index point (log index, file offset), then 32
//! bytes: number of points (8), last log index (8), file offset of the footer (8), CRC32C of all
//! preceding footer bytes (4), magic `RMFT` (4).

use bytes::{BufMut, Bytes, BytesMut};

use super::LogPosition;
use crate::VERSION;

/// The size of the header that precedes the first frame of a segment.
pub const SEGMENT_HEADER_BYTES: u64 = 64;
/// The size of the header that precedes the body of a frame.
pub const FRAME_HEADER_BYTES: usize = 32;
/// The maximum body size of an entry. Batches are far smaller; this only rejects corrupt lengths.
pub const BODY_BYTES_MAX: usize = 64 << 20;

/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
const SEGMENT_MAGIC: [u8; 7] = *b"RMQSEG\0";
pub(super) const SEGMENT_VERSION: u8 = 1;
const FRAME_MAGIC: [u8; 2] = *b"RM";
pub(super) const FRAME_VERSION: u8 = 1;
// Frame flags.
const SEALS: u8 = 1;
const RECOVERY_END: u8 = 2;
const FOOTER_MAGIC: [u8; 4] = *b"RMFT";
/// The size of the fixed-length trailer at the end of the footer.
pub(super) const FOOTER_TAIL_BYTES: usize = 32;

/// The type of a log entry. The discriminant is stored in the frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// The empty entry with which a leader starts its term (Raft thesis, section 6.4).
    Blank = 0,
    /// A batch of broker commands.
    Normal = 1,
    /// A membership configuration (Raft thesis, chapter 4).
    Membership = 2,
    /// An empty substitute for an entry that was unavailable when the file was written. It is never
    /// replicated or applied. The replicated list of segments (`state::manifest`) records whether
    /// the entry is permanently lost.
    Placeholder = 3,
}

/// A decoded log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The log index.
    pub index: u64,
    /// The type of the entry.
    pub kind: FrameKind,
    /// Whether the leader marked this entry as the last one of its segment.
    pub seals: bool,
    /// The payload, which shares the buffer that it was decoded from.
    pub body: Bytes,
}

/// Log entries in index order, each both decoded and encoded.
pub type Frames = Vec<(Frame, Bytes)>;

/// An error reading or decoding a frame.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum FrameError {
    /// The buffer ends before the frame does.
    #[error("frame extends beyond the available bytes")]
    Incomplete,
    /// The magic, kind, flags, length or index is invalid.
    #[error("invalid frame header")]
    Header,
    /// The frame is intact but has this unsupported format version.
    #[error(
        "frame has format version {0}, which raftmq {VERSION} cannot read; run the version that \
         wrote it"
    )]
    UnsupportedVersion(u8),
    /// The frame is out of sequence.
    #[error("expected index {expected}, found {found}")]
    Index { found: u64, expected: u64 },
    /// The segment ends before the entry at this index, which it should contain.
    #[error("segment ends before index {0}")]
    Missing(u64),
    /// The file holds a placeholder instead of the entry at this index.
    #[error("entry {0} was unavailable when the file was written")]
    Placeholder(u64),
    /// The segment was written by another node or broker group.
    #[error("segment belongs to another broker group or node")]
    Foreign,
    /// The file cannot be opened, has an unreadable sector, or is truncated.
    #[error("file is inaccessible, unreadable or truncated")]
    Unreadable,
    /// The checksum does not match.
    #[error("checksum mismatch in frame {index}: expected {expected:08x}, found {found:08x}")]
    Checksum { expected: u32, found: u32, index: u64 },
}

impl Frame {
    /// Returns a placeholder for the unavailable entry at `index`, both decoded and encoded.
    pub(crate) fn placeholder(index: u64, seals: bool) -> (Self, Bytes) {
        let kind = FrameKind::Placeholder;
        let frame = Self { term: 0, index, kind, seals, body: Bytes::new() };
        (frame, encode(0, index, kind, seals, &[b""]))
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        self.kind == FrameKind::Placeholder
    }

    pub(crate) fn position(&self) -> LogPosition {
        LogPosition { term: self.term, index: self.index }
    }
}

/// Encodes an entry that does not seal its segment.
pub fn encode_frame(term: u64, index: u64, kind: FrameKind, body: &[u8]) -> Bytes {
    encode(term, index, kind, false, &[body])
}

/// Encodes an entry as a frame whose body is the concatenation of `parts`. Panics if the body
/// exceeds [`BODY_BYTES_MAX`], which `Member::submit` prevents.
pub fn encode(
    term: u64,
    index: u64,
    kind: FrameKind,
    seals: bool,
    parts: &[impl AsRef<[u8]>],
) -> Bytes {
    encode_with(term, index, kind, if seals { SEALS } else { 0 }, parts)
}

/// Encodes the final entry of an offline recovery. Recovery also edits the state machine's data
/// directly, so this entry cannot be replayed: a node must start from a snapshot that covers it.
pub(crate) fn encode_recovery_end(term: u64, index: u64, body: &[u8]) -> Bytes {
    encode_with(term, index, FrameKind::Normal, SEALS | RECOVERY_END, &[body])
}

/// Returns whether the first frame in `bytes` was created by [`encode_recovery_end`].
pub(crate) fn is_recovery_end(bytes: &[u8]) -> bool {
    bytes[12] & RECOVERY_END != 0
}

fn encode_with(
    term: u64,
    index: u64,
    kind: FrameKind,
    flags: u8,
    parts: &[impl AsRef<[u8]>],
) -> Bytes {
    let length: usize = parts.iter().map(|part| part.as_ref().len()).sum();
    assert!(length <= BODY_BYTES_MAX, "entry body is too large: {length} bytes");
    let mut frame = BytesMut::with_capacity(FRAME_HEADER_BYTES + length);
    frame.put_u32_le(0);
    frame.put_slice(&FRAME_MAGIC);
    frame.put_u8(FRAME_VERSION);
    frame.put_u8(kind as u8);
    frame.put_u32_le(length as u32);
    frame.put_u32_le(flags.into());
    frame.put_u64_le(term);
    frame.put_u64_le(index);
    parts.iter().for_each(|part| frame.put_slice(part.as_ref()));
    let checksum = crc32c::crc32c(&frame[4..]);
    frame[..4].copy_from_slice(&checksum.to_le_bytes());
    frame.freeze()
}

/// Returns the total length of the first frame in `bytes`, reading only its header.
///
/// # Errors
/// [`FrameError::Incomplete`] for fewer than 32 bytes, [`FrameError::Header`] for an invalid
/// header.
pub fn frame_length(bytes: &[u8]) -> Result<usize, FrameError> {
    let header = bytes.first_chunk::<FRAME_HEADER_BYTES>().ok_or(FrameError::Incomplete)?;
    let body_bytes = u32_at(header, 8) as usize;
    let has_valid_fields = header[7] <= 3
        && u32_at(header, 12) <= u32::from(SEALS | RECOVERY_END)
        // The next index must not overflow.
        && u64_at(header, 24) < u64::MAX;
    let plausible = header[4..6] == FRAME_MAGIC
        && (has_valid_fields || header[6] != FRAME_VERSION)
        && body_bytes <= BODY_BYTES_MAX;
    if plausible { Ok(FRAME_HEADER_BYTES + body_bytes) } else { Err(FrameError::Header) }
}

/// Returns the term and index of the first frame. `bytes` must hold a complete header.
pub fn frame_position(bytes: &[u8]) -> (u64, u64) {
    (u64_at(bytes, 16), u64_at(bytes, 24))
}

/// Returns whether the first frame seals its segment. `bytes` must hold a complete header.
pub(super) fn frame_seals(bytes: &[u8]) -> bool {
    bytes[12] & SEALS != 0
}

/// Returns the stored checksum of the first frame. `bytes` must hold a complete header.
pub(super) fn frame_checksum(bytes: &[u8]) -> u32 {
    u32_at(bytes, 0)
}

/// Splits the first frame off `bytes`, verifies its checksum and decodes it.
///
/// # Errors
/// Returns a [`FrameError`] and leaves `bytes` unchanged if the frame is incomplete, corrupt or of
/// another format version.
pub fn decode_frame(bytes: &mut Bytes) -> Result<Frame, FrameError> {
    let length = frame_length(bytes)?;
    if bytes.len() < length {
        return Err(FrameError::Incomplete);
    }
    let expected = u32_at(bytes, 0);
    let found = crc32c::crc32c(&bytes[4..length]);
    if expected != found {
        let (_, index) = frame_position(bytes);
        return Err(FrameError::Checksum { expected, found, index });
    }
    decode_frame_without_checksum(bytes)
}

/// Decodes concatenated frames with [`decode_frame`] and returns each one with its encoded bytes.
pub fn decode_frames(mut bytes: Bytes) -> Result<Frames, FrameError> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let whole = bytes.clone();
        let frame = decode_frame(&mut bytes)?;
        frames.push((frame, whole.slice(..whole.len() - bytes.len())));
    }
    Ok(frames)
}

/// Like [`decode_frame`], but for a frame whose checksum has already been verified.
pub(super) fn decode_frame_without_checksum(bytes: &mut Bytes) -> Result<Frame, FrameError> {
    let length = frame_length(bytes)?;
    if bytes.len() < length {
        return Err(FrameError::Incomplete);
    }
    if bytes[6] != FRAME_VERSION {
        return Err(FrameError::UnsupportedVersion(bytes[6]));
    }
    let (term, index) = frame_position(bytes);
    let kind = match bytes[7] {
        0 => FrameKind::Blank,
        1 => FrameKind::Normal,
        2 => FrameKind::Membership,
        _ => FrameKind::Placeholder,
    };
    let seals = frame_seals(bytes);
    let body = bytes.split_to(length).slice(FRAME_HEADER_BYTES..);
    Ok(Frame { term, index, kind, seals, body })
}

/// The header of a segment file, which identifies its owner and its first entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) node_id: u64,
    pub(crate) first_index: u64,
    pub(crate) group_hash: u64,
    pub(crate) group_id: u64,
    /// The first entry that was unavailable when a repair wrote this file.
    pub(crate) first_missing: Option<u64>,
}

impl SegmentHeader {
    /// Returns whether both segments belong to the same node and group. A group id of 0 (not known
    /// yet) matches any group id. A node id of 0 matches any node and group name: an offline
    /// recovery writes it, because any node may start from the recovered files.
    pub(super) fn has_same_owner(&self, other: &Self) -> bool {
        let is_recovered = self.node_id == 0 || other.node_id == 0;
        (is_recovered || (self.node_id, self.group_hash) == (other.node_id, other.group_hash))
            && (self.group_id == other.group_id || self.group_id == 0 || other.group_id == 0)
    }

    pub(super) fn encode(self) -> [u8; SEGMENT_HEADER_BYTES as usize] {
        let mut bytes = [0; SEGMENT_HEADER_BYTES as usize];
        bytes[..7].copy_from_slice(&SEGMENT_MAGIC);
        bytes[7] = SEGMENT_VERSION;
        let Self { node_id, first_index, group_hash, group_id, first_missing } = self;
        let missing = first_missing.map_or(0, |index| index + 1);
        put_u64s(&mut bytes[8..], &[node_id, first_index, group_hash, group_id, missing]);
        let checksum = crc32c::crc32c(&bytes[..60]);
        bytes[60..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8; SEGMENT_HEADER_BYTES as usize]) -> Result<Self, HeaderError> {
        if bytes[..7] != SEGMENT_MAGIC || u32_at(bytes, 60) != crc32c::crc32c(&bytes[..60]) {
            return Err(HeaderError::Corrupt);
        }
        if bytes[7] != SEGMENT_VERSION {
            return Err(HeaderError::UnsupportedVersion(bytes[7]));
        }
        Ok(Self {
            node_id: u64_at(bytes, 8),
            first_index: u64_at(bytes, 16),
            group_hash: u64_at(bytes, 24),
            group_id: u64_at(bytes, 32),
            first_missing: u64_at(bytes, 40).checked_sub(1),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    Corrupt,
    /// The header is intact but has this unsupported format version.
    UnsupportedVersion(u8),
}

/// A point in a segment's sparse index: a log index and the file offset of its frame.
pub(super) type IndexPoint = (u64, u64);
/// The distance between sparse index points. Reading a small entry takes one read of about this
/// size.
pub(super) const INDEX_INTERVAL_BYTES: u64 = 64 << 10;

/// The sparse index of a closed segment. It can be rebuilt by scanning the frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Footer {
    pub(super) sparse_index: Vec<IndexPoint>,
    pub(super) last_index: u64,
    /// The file offset where the frames end and the footer begins.
    pub(super) frames_end: u64,
}

impl Footer {
    pub(super) fn encode(&self) -> Vec<u8> {
        let points = self.sparse_index.iter().flat_map(|(index, offset)| [*index, *offset]);
        let tail = [self.sparse_index.len() as u64, self.last_index, self.frames_end];
        let mut bytes: Vec<u8> = points.chain(tail).flat_map(u64::to_le_bytes).collect();
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.extend_from_slice(&FOOTER_MAGIC);
        bytes
    }

    /// Returns the file offset of the footer, given the last 32 bytes and the size of the file.
    pub(super) fn start(tail: &[u8], file_bytes: u64) -> Option<u64> {
        let tail = tail.last_chunk::<FOOTER_TAIL_BYTES>()?;
        let point_count = u64_at(tail, 0);
        let start = u64_at(tail, 16);
        let length = point_count.checked_mul(16)?.checked_add(FOOTER_TAIL_BYTES as u64)?;
        let plausible = tail[28..] == FOOTER_MAGIC
            && start >= SEGMENT_HEADER_BYTES
            // Otherwise a corrupt count could make a reader load a whole segment into memory.
            && point_count <= start / INDEX_INTERVAL_BYTES + 1
            && start.checked_add(length)? == file_bytes;
        plausible.then_some(start)
    }

    /// Returns `None` if the footer is truncated or corrupt.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (points, tail) = bytes.split_at_checked(bytes.len().checked_sub(FOOTER_TAIL_BYTES)?)?;
        let checksummed = bytes.len() - 8;
        let last_index = u64_at(tail, 8);
        if u32_at(tail, 24) != crc32c::crc32c(&bytes[..checksummed]) || last_index == u64::MAX {
            return None;
        }
        let points =
            points.as_chunks::<16>().0.iter().map(|point| (u64_at(point, 0), u64_at(point, 8)));
        Some(Self { sparse_index: points.collect(), last_index, frames_end: u64_at(tail, 16) })
    }
}

/// Returns whether an intact frame follows the corrupt frame of `expected_index` that starts
/// `bytes`.
///
/// This distinguishes corruption from a torn write, which usually has nothing after it (see
/// [`has_zeroed_sector`] for the exception). A frame embedded in the body of the corrupt frame is
/// message data and is ignored.
pub(super) fn later_frame_follows(bytes: &Bytes, expected_index: u64) -> bool {
    candidate_offsets(bytes, frame_length(bytes).unwrap_or(1)).any(|at| {
        let rest = bytes.slice(at..);
        // Every entry in between occupies at least a frame header.
        let last = expected_index.saturating_add((at / FRAME_HEADER_BYTES) as u64);
        // Check the index first: a body can be full of forged frames, and checksums are costly.
        frame_length(&rest).is_ok()
            && (expected_index..=last).contains(&frame_position(&rest).1)
            && is_intact(&rest)
    })
}

/// Returns the offsets from `from` on at which a frame may start, judging only by its magic.
fn candidate_offsets(bytes: &[u8], from: usize) -> impl Iterator<Item = usize> {
    let windows = bytes.get(from..).unwrap_or_default().windows(6).zip(from..);
    windows.filter(|(window, _)| window[4..6] == FRAME_MAGIC).map(|(_, at)| at)
}

/// Returns every intact frame in `bytes`, including placeholders, and skips the corrupt ones.
/// `bytes` must start with the frame of `first_index`.
pub(crate) fn salvage(bytes: &Bytes, first_index: u64) -> Frames {
    let intact_at = |at: usize, indexes: std::ops::RangeInclusive<u64>| {
        let mut rest = bytes.slice(at.min(bytes.len())..);
        let length = frame_length(&rest).ok()?;
        // Check the index first: a body can be full of forged frames, and checksums are costly.
        indexes.contains(&frame_position(&rest).1).then_some(())?;
        Some((at, decode_frame(&mut rest).ok()?, length))
    };
    let mut frames = Vec::new();
    let mut at = 0;
    let mut next = first_index;
    loop {
        let after = next.saturating_add(1);
        // Trust the length of a corrupt frame if the next entry follows it. A search could mistake
        // a frame embedded in its body for an entry.
        let by_length = || intact_at(at + frame_length(&bytes[at..]).ok()?, after..=after);
        let by_search = || {
            candidate_offsets(bytes, at + 1).find_map(|start| {
                let last = next.saturating_add(((start - at) / FRAME_HEADER_BYTES) as u64);
                intact_at(start, after..=last)
            })
        };
        let found = intact_at(at, next..=next).or_else(by_length).or_else(by_search);
        let Some((start, frame, length)) = found else { return frames };
        at = start + length;
        next = frame.index + 1;
        frames.push((frame, bytes.slice(start..at)));
    }
}

/// Returns whether the first frame in `bytes`, at file offset `offset`, overlaps a zeroed sector.
///
/// The sectors of one flush reach the disk in any order, so a power failure can leave a sector of
/// zeros followed by intact but unacknowledged frames. A message body can also contain such a
/// sector.
pub fn has_zeroed_sector(bytes: &[u8], offset: u64) -> bool {
    let end = frame_length(bytes).unwrap_or(FRAME_HEADER_BYTES).min(bytes.len());
    let mut start = 0;
    while start < end {
        let next = start + SECTOR_BYTES - (offset as usize + start) % SECTOR_BYTES;
        if is_zeroed(&bytes[start..next.min(bytes.len())]) {
            return true;
        }
        start = next;
    }
    false
}

/// Returns whether `bytes` holds only zeros, like the unused space of a segment.
pub(super) fn is_zeroed(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Returns whether `bytes` starts with an intact frame of any format version.
pub(super) fn is_intact(bytes: &Bytes) -> bool {
    matches!(decode_frame(&mut bytes.clone()), Ok(_) | Err(FrameError::UnsupportedVersion(_)))
}

/// Writes `numbers` to the start of `bytes`.
pub(super) fn put_u64s(mut bytes: &mut [u8], numbers: &[u64]) {
    numbers.iter().for_each(|number| bytes.put_u64_le(*number));
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("the caller checked the length"))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("the caller checked the length"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frame_round_trips_and_bit_flip_is_detected(
            term: u64,
            index in 0..u64::MAX,
            body in proptest::collection::vec(any::<u8>(), 0..200),
            flip in any::<prop::sample::Index>(),
        ) {
            let frame = encode_frame(term, index, FrameKind::Normal, &body);
            let decoded = decode_frame(&mut frame.clone()).unwrap();
            prop_assert_eq!(&decoded.body[..], &body[..]);
            prop_assert_eq!((decoded.term, decoded.index), (term, index));

            let mut corrupt = frame.to_vec();
            let bit = flip.index(corrupt.len() * 8);
            corrupt[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(decode_frame(&mut Bytes::from(corrupt)).is_err());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let bytes = Bytes::from(bytes);
            let _ = decode_frame(&mut bytes.clone());
            let _ = later_frame_follows(&bytes, 0);
            let _ = has_zeroed_sector(&bytes, 4000);
            if let Some(header) = bytes.first_chunk() {
                let _ = SegmentHeader::decode(header);
            }
            let _ = Footer::decode(&bytes);
        }
    }

    #[test]
    fn footer_round_trip() {
        let footer =
            Footer { sparse_index: vec![(5, 64), (9, 70_000)], last_index: 12, frames_end: 70_500 };
        let bytes = footer.encode();
        let file_bytes = footer.frames_end + bytes.len() as u64;
        assert_eq!(Footer::start(&bytes, file_bytes), Some(70_500));
        assert_eq!(Footer::decode(&bytes), Some(footer));
    }
}
