//! Sequential reading of a segment's frames with bounded memory.

use std::io;

use bytes::{Buf, Bytes};

use super::format;
use super::format::{FRAME_HEADER_BYTES, Frame, FrameError};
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

    /// Skips the frames before `index` and returns the term and index of the next frame. It checks
    /// only headers, so a corrupt body does not hide later frames.
    pub(super) fn skip_to(&mut self, index: u64) -> Result<Option<(u64, u64)>, NextFrameError> {
        let mut expected = None;
        while self.offset < self.end {
            if self.buffer.len() < FRAME_HEADER_BYTES {
                self.read(FRAME_HEADER_BYTES as u64)?;
            }
            let length = format::frame_length(&self.buffer)?;
            let (term, found) = format::frame_position(&self.buffer);
            if let Some(expected) = expected.filter(|expected| *expected != found) {
                return Err(FrameError::Index { found, expected }.into());
            }
            if found >= index {
                return Ok(Some((term, found)));
            }
            // The length is corrupt. Skipping the frame would make the log appear to end here.
            if self.offset + length as u64 > self.end {
                return Err(FrameError::Incomplete.into());
            }
            expected = Some(found + 1);
            self.offset += length as u64;
            self.buffer.advance(length.min(self.buffer.len()));
        }
        Ok(None)
    }

    /// Returns the next frame, decoded and encoded, or `None` at the end. Does not advance on
    /// error.
    pub(super) fn next(&mut self) -> Result<Option<(Frame, Bytes)>, NextFrameError> {
        if self.offset >= self.end {
            return Ok(None);
        }
        let mut needed = FRAME_HEADER_BYTES;
        loop {
            if self.buffer.len() < needed {
                self.read(needed as u64)?;
            }
            let whole = self.buffer.clone();
            match format::decode_frame(&mut self.buffer) {
                Ok(frame) => {
                    let length = whole.len() - self.buffer.len();
                    self.offset += length as u64;
                    return Ok(Some((frame, whole.slice(..length))));
                }
                Err(FrameError::Incomplete) => {
                    needed = format::frame_length(&self.buffer)?;
                    if self.offset + needed as u64 > self.end {
                        return Err(FrameError::Incomplete.into());
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Fills the buffer with at least `needed` bytes from `offset`, or with all that remain.
    fn read(&mut self, needed: u64) -> io::Result<()> {
        let length = needed.max(READ_BYTES).min(self.end - self.offset);
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, self.offset)?;
        self.buffer = bytes.into();
        Ok(())
    }
}
