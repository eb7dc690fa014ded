//! Sequential reading of a log segment's frames (one per log entry) with bounded memory.

use std::io;

use bytes::{Buf, Bytes};

use super::format::{self, FRAME_HEADER_BYTES, Frame, FrameError};
use raftmq_env::fs::{File, FileExt};

/// The size of one file read, unless a frame is larger or less data remains.
pub(super) const READ_BYTES: u64 = 1 << 20;

/// Reads and verifies the frames between two file offsets.
pub(super) struct FrameReader<'file> {
    file: &'file File,
    /// The file offset of the next frame.
    pub(super) offset: u64,
    end: u64,
    /// Read-ahead data that starts at `offset`.
    buffer: Bytes,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum NextFrameError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl<'file> FrameReader<'file> {
    /// Creates a reader for the file range `offset..end`. `offset` must be a frame boundary.
    pub(super) fn new(file: &'file File, offset: u64, end: u64) -> Self {
        Self { file, offset, end, buffer: Bytes::new() }
    }

    /// Skips the frames before `index`. It checks only headers, so a corrupt body does not hide
    /// later frames.
    pub(super) fn skip_to(&mut self, index: u64) -> Result<(), NextFrameError> {
        let mut expected = None;
        while self.offset < self.end {
            self.fill(FRAME_HEADER_BYTES)?;
            let length = format::frame_length(&self.buffer)?;
            let (_, found) = format::frame_position(&self.buffer);
            if let Some(expected) = expected.filter(|expected| *expected != found) {
                return Err(FrameError::Index { found, expected }.into());
            }
            if found >= index {
                break;
            }
            // Skipping a frame whose length exceeds the range would make the log seem to end here.
            if self.offset + length as u64 > self.end {
                return Err(FrameError::Incomplete.into());
            }
            expected = Some(found + 1);
            self.offset += length as u64;
            self.buffer.advance(length.min(self.buffer.len()));
        }
        Ok(())
    }

    /// Returns the next frame, decoded and encoded, or `None` at the end. Does not advance on
    /// error.
    pub(super) fn next(&mut self) -> Result<Option<(Frame, Bytes)>, NextFrameError> {
        if self.offset >= self.end {
            return Ok(None);
        }
        self.fill(FRAME_HEADER_BYTES)?;
        let length = format::frame_length(&self.buffer)?;
        if self.offset + length as u64 > self.end {
            return Err(FrameError::Incomplete.into());
        }
        self.fill(length)?;
        let raw = self.buffer.slice(..length);
        let frame = format::decode_frame(&mut self.buffer)?;
        self.offset += length as u64;
        Ok(Some((frame, raw)))
    }

    /// Ensures that the buffer holds at least `needed` bytes, or all that remain.
    fn fill(&mut self, needed: usize) -> io::Result<()> {
        if self.buffer.len() < needed {
            let length = READ_BYTES.max(needed as u64).min(self.end - self.offset);
            self.buffer = read_at(self.file, self.offset, length)?;
        }
        Ok(())
    }
}

/// Reads exactly `length` bytes of `file`, starting at `offset`.
pub(super) fn read_at(file: &File, offset: u64, length: u64) -> io::Result<Bytes> {
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes.into())
}
