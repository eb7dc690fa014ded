//! Reads length-prefixed remoting frames from a byte stream (`NettyDecoder` in RocketMQ).

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};

use super::{FRAME_BYTES_MAX, Frame};

/// The maximum buffer size that is allocated for a frame before its bytes arrive.
const PREALLOCATED_BYTES_MAX: usize = 64 << 10;

/// Reads the next frame, or returns `None` if the peer has closed the connection.
///
/// After each read that follows the length prefix, `try_reserve` is called with the number of bytes
/// read. It returns whether they fit in the caller's memory budget.
///
/// # Errors
/// Returns `InvalidData` for a malformed or oversized frame, `OutOfMemory` if `try_reserve` returns
/// `false`, `UnexpectedEof` for a truncated frame, and any I/O error of the stream.
pub async fn read_frame(
    stream: &mut (impl AsyncRead + Unpin),
    mut try_reserve: impl FnMut(usize) -> bool,
) -> io::Result<Option<Frame>> {
    let length = match stream.read_u32().await {
        Ok(length) => length as usize,
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    if length > FRAME_BYTES_MAX {
        let text = format!("the frame has {length} bytes; at most {FRAME_BYTES_MAX} are allowed");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut bytes = BytesMut::with_capacity(length.min(PREALLOCATED_BYTES_MAX));
    while bytes.len() < length {
        let rest = (length - bytes.len()) as u64;
        let read = (&mut *stream).take(rest).read_buf(&mut bytes).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if !try_reserve(read) {
            return Err(budget_exhausted());
        }
    }
    decode(bytes.freeze()).map(Some)
}

/// Reads the next frame if the buffer of `reader` holds all of it. Otherwise returns `None` and
/// consumes nothing. The caller needs no timeout, because this function never waits.
///
/// # Errors
/// Returns `InvalidData` for a malformed frame, and `OutOfMemory` if `try_reserve` returns `false`
/// for the size of the frame.
pub fn read_buffered_frame(
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    try_reserve: impl FnOnce(usize) -> bool,
) -> io::Result<Option<Frame>> {
    let Some((length, rest)) = reader.buffer().split_first_chunk::<4>() else { return Ok(None) };
    let Some(bytes) = rest.get(..u32::from_be_bytes(*length) as usize) else { return Ok(None) };
    if !try_reserve(bytes.len()) {
        return Err(budget_exhausted());
    }
    let bytes = Bytes::copy_from_slice(bytes);
    reader.consume(4 + bytes.len());
    decode(bytes).map(Some)
}

fn decode(bytes: Bytes) -> io::Result<Frame> {
    Frame::decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn budget_exhausted() -> io::Error {
    io::Error::new(io::ErrorKind::OutOfMemory, "the memory budget for requests is exhausted")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_consecutive_frames_and_rejects_invalid_lengths() {
        let frame = Frame::request(105).with("topic", "t");
        let bytes = [frame.encode(), frame.encode()].concat();
        let mut stream = &bytes[..];
        for _ in 0..2 {
            assert_eq!(read_frame(&mut stream, |_| true).await.unwrap(), Some(frame.clone()));
        }
        assert_eq!(read_frame(&mut stream, |_| true).await.unwrap(), None);
        assert!(read_frame(&mut &bytes[..], |_| false).await.is_err());
        for invalid in [&[0, 0, 0, 2, 0, 0][..], &[1, 0, 0, 1, 0], &[0, 0, 0, 8, 0, 0, 0, 9, 1]] {
            assert!(read_frame(&mut &invalid[..], |_| true).await.is_err(), "{invalid:?}");
        }
    }

    #[tokio::test]
    async fn partly_buffered_frame_is_left_for_a_read_that_waits() {
        let frame = Frame::request(105).with("topic", "t").with_body("body");
        let bytes = frame.encode().repeat(2);
        for capacity in bytes.len() / 2..bytes.len() {
            let mut reader = BufReader::with_capacity(capacity, &bytes[..]);
            reader.fill_buf().await.unwrap();
            assert!(read_buffered_frame(&mut reader, |_| false).is_err());
            let is_whole_frame = |size| size == bytes.len() / 2 - 4;
            let first = read_buffered_frame(&mut reader, is_whole_frame).unwrap();
            assert_eq!(read_buffered_frame(&mut reader, |_| true).unwrap(), None);
            let second = read_frame(&mut reader, |_| true).await.unwrap();
            assert_eq!([first.as_ref(), second.as_ref()], [Some(&frame); 2]);
        }
    }
}
