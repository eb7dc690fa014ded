//! Compressed message bodies: validation on send, and transcoding for consumers that do not support
//! the codec because the producer used another protocol.

use std::io;
use std::io::{Read, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::{GzDecoder, ZlibDecoder};
use flate2::read::ZlibEncoder;
use lz4_flex::frame::FrameDecoder;
use raftmq_proto::raftmq::{Encoding, Message};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder as ZstdDecoder};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::error::{InvalidMessage, RequestError};
use crate::log::Record;

/// The maximum size of a transcoded body that is sent uncompressed. It is small because one
/// response carries many bodies.
const UNCOMPRESSED_DELIVERY_MAX: usize = 64 << 10;
/// The maximum decompressed size of a body, four times the send limit. It guards against
/// decompression bombs, where a few KiB expand to gigabytes.
const DECOMPRESSED_BYTES_MAX: u64 = 16 << 20;
/// The decompressed bytes per request that are validated inline on the async runtime, which takes
/// less than 1 ms.
const INLINE_BUDGET_BYTES: u64 = 256 << 10;
/// The fixed cost of validating one body, expressed in decompressed bytes.
const SETUP_COST_BYTES: u64 = 8 << 10;
/// The LZ4 frame header that Java clients write, which declares blocks of up to 4 MiB. The decoder
/// first zeroes a whole block buffer, which dominates the decoding time.
const LZ4_JAVA_HEADER: &[u8] = b"\x04\x22\x4d\x18\x60\x70\x73";
/// The same header, but declaring blocks of up to 64 KiB. Inline validation substitutes it, so that
/// the decoder zeroes a smaller buffer.
const LZ4_SMALL_BLOCK_HEADER: &[u8] = b"\x04\x22\x4d\x18\x60\x40\x82";

/// Lets only one body at a time be validated on a blocking thread, which leaves CPU time for other
/// requests.
static VALIDATION_PERMIT: Semaphore = Semaphore::const_new(1);

/// Validates that consumers will be able to decompress the bodies of `messages`. A Java client
/// drops all messages of a response from the first undecodable body onwards, and runs out of memory
/// on an oversized body.
///
/// # Errors
/// Returns [`InvalidMessage::Compression`] if a body cannot be decompressed, or
/// [`RequestError::Unavailable`] if the deadline passes before a large body can be validated.
pub async fn check(messages: &[Record], deadline: Instant) -> Result<(), RequestError> {
    let mut inline_budget = INLINE_BUDGET_BYTES;
    for message in messages {
        let (encoding, body) = (message.body_encoding(), message.body.clone());
        if encoding == Encoding::Identity || body.is_empty() {
            continue;
        }
        if let Some(bytes) = decompressed_len_inline(encoding, &body, inline_budget) {
            inline_budget = inline_budget.saturating_sub(bytes + SETUP_COST_BYTES);
            continue;
        }
        let permit =
            tokio::time::timeout_at(deadline, VALIDATION_PERMIT.acquire()).await.map_err(|_| {
                let text = "this node is busy validating large compressed messages; retry later";
                RequestError::Unavailable(text.to_owned())
            })?;
        let check = move || {
            // Hold the permit until validation finishes, even if the client disconnects.
            let _permit = permit;
            decompressed_len(encoding, &body, DECOMPRESSED_BYTES_MAX)
        };
        let checked = raftmq_env::task::spawn_blocking(check).await;
        let checked = checked.unwrap_or_else(|_| Err(io::Error::other("validation was aborted")));
        checked.map_err(|error| InvalidMessage::Compression(error.to_string()))?;
    }
    Ok(())
}

/// Computes [`decompressed_len`] if that takes little time and memory. Returns `None` if the body
/// may be expensive to decode or is invalid.
fn decompressed_len_inline(encoding: Encoding, body: &[u8], bytes_max: u64) -> Option<u64> {
    if body.len() as u64 > bytes_max {
        return None;
    }
    match encoding {
        // The zstd decoder allocates memory for the whole body.
        Encoding::Zstd => None,
        Encoding::Lz4 => {
            let blocks = body.strip_prefix(LZ4_JAVA_HEADER)?;
            decompressed_len(encoding, &[LZ4_SMALL_BLOCK_HEADER, blocks].concat(), bytes_max).ok()
        }
        _ => decompressed_len(encoding, body, bytes_max).ok(),
    }
}

/// Returns the decompressed size of a body in bytes.
///
/// # Errors
/// Fails if the body is invalid for `encoding`, has trailing data, or expands beyond `bytes_max`.
pub fn decompressed_len(encoding: Encoding, body: &[u8], bytes_max: u64) -> io::Result<u64> {
    let mut rest = body;
    let bytes = decompress(encoding, &mut rest, bytes_max, &mut io::sink())?;
    match rest.len() {
        0 => Ok(bytes),
        // Clients disagree on whether to decode trailing data.
        count => Err(io::Error::other(format!("{count} trailing bytes after compressed data"))),
    }
}

/// Returns the decompressed body of a message.
///
/// # Errors
/// Fails if the body is invalid for its encoding or expands beyond the size limit.
pub(crate) fn decompressed_body(message: &Message) -> io::Result<Bytes> {
    let encoding = message.body_encoding();
    if encoding == Encoding::Identity {
        return Ok(message.body.clone());
    }
    let mut plain = Vec::new();
    decompress(encoding, &mut &message.body[..], DECOMPRESSED_BYTES_MAX, &mut plain)?;
    Ok(plain.into())
}

/// Transcodes a body for clients without gzip support: small bodies are returned uncompressed, and
/// large bodies are recompressed with zlib.
///
/// # Errors
/// Fails if the body is invalid for its encoding or expands beyond the size limit.
pub fn transcode_gzip(message: &Message) -> io::Result<(Encoding, Bytes)> {
    let plain = decompressed_body(message)?;
    if plain.len() <= UNCOMPRESSED_DELIVERY_MAX {
        return Ok((Encoding::Identity, plain));
    }
    let mut compressed = Vec::new();
    ZlibEncoder::new(&*plain, Compression::fast()).read_to_end(&mut compressed)?;
    Ok((Encoding::Zlib, compressed.into()))
}

/// Decompresses `body` into `plain` and returns the number of bytes written. Trailing data is left
/// in `body`.
fn decompress(
    encoding: Encoding,
    body: &mut &[u8],
    bytes_max: u64,
    plain: &mut impl Write,
) -> io::Result<u64> {
    let mut copy = |decoder: &mut dyn Read| io::copy(&mut decoder.take(bytes_max + 1), plain);
    let too_large = || io::Error::other(format!("decompressed size exceeds {bytes_max} bytes"));
    let bytes = match encoding {
        Encoding::Identity => copy(body)?,
        Encoding::Gzip => copy(&mut GzDecoder::new(body))?,
        Encoding::Zlib => copy(&mut ZlibDecoder::new(body))?,
        Encoding::Lz4 => copy(&mut FrameDecoder::new(body.chain(TruncationGuard)))?,
        Encoding::Zstd => {
            // Avoid the streaming decoder: it yields nothing until it has buffered a whole window,
            // and the sender controls the window size.
            let mut frame = ZstdDecoder::new();
            frame.init(&mut *body).map_err(io::Error::other)?;
            let limit = BlockDecodingStrategy::UptoBytes(bytes_max as usize + 1);
            if !frame.decode_blocks(&mut *body, limit).map_err(io::Error::other)? {
                return Err(too_large());
            }
            let bytes = copy(&mut frame)?;
            let checksum = frame.get_checksum_from_data();
            if checksum.is_some() && checksum != frame.get_calculated_checksum() {
                return Err(io::Error::other("checksum mismatch"));
            }
            bytes
        }
    };
    if bytes <= bytes_max { Ok(bytes) } else { Err(too_large()) }
}

/// A reader that always fails. It is chained after an LZ4 body to detect truncation, which the
/// decoder would otherwise accept.
struct TruncationGuard;

impl Read for TruncationGuard {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("compressed data is truncated"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flate2::write::{GzEncoder, ZlibEncoder};
    use futures::FutureExt;
    use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

    use super::*;
    use crate::node::test_util::{occupy_blocking_thread, with_one_blocking_thread};

    fn zlib(length: usize) -> Message {
        let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&vec![7; length]).unwrap();
        let body = encoder.finish().unwrap().into();
        Message { body, body_encoding: Encoding::Zlib.into(), ..Default::default() }
    }

    #[test]
    fn bodies_round_trip_unless_oversized_or_invalid() {
        assert_eq!(decompressed_body(&zlib(100)).unwrap(), vec![7; 100]);
        assert!(decompressed_body(&zlib(17 << 20)).is_err());
        for (length, expected) in [(100, Encoding::Identity), (1 << 20, Encoding::Zlib)] {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&vec![7; length]).unwrap();
            let body = encoder.finish().unwrap().into();
            let sent = Message { body, body_encoding: Encoding::Gzip.into(), ..Default::default() };
            let (encoding, body) = transcode_gzip(&sent).unwrap();
            assert!(encoding == expected && body.len() < 10 << 10);
            let got = Message { body, body_encoding: encoding.into(), ..Default::default() };
            assert_eq!(decompressed_body(&got).unwrap(), vec![7; length]);
        }
        let wrong = Message { body_encoding: Encoding::Lz4.into(), ..zlib(100) };
        assert!(decompressed_body(&wrong).is_err());
    }

    #[test]
    fn zstd_stops_at_the_limit_regardless_of_window_size() {
        // The frame declares a 64 MiB window. Each 4-byte block expands to 128 KiB.
        let mut body = b"\x28\xb5\x2f\xfd\0\x80".to_vec();
        body.extend(b"\x02\0\x10a".repeat(200));
        let mut rest = &body[..];
        let error = decompress(Encoding::Zstd, &mut rest, 1 << 20, &mut io::sink()).unwrap_err();
        assert_eq!(error.to_string(), "decompressed size exceeds 1048576 bytes");
        assert_eq!(rest.len() / 4, 200 - 9, "decoding must stop at the limit");
    }

    #[tokio::test]
    async fn only_decompressible_bodies_are_accepted() {
        let check = async |messages: &[Message]| {
            let messages: Vec<_> = messages.iter().cloned().map(Record::new).collect();
            super::check(&messages, Instant::now() + Duration::from_secs(10)).await
        };
        let (small, large) = (zlib(100), zlib(1 << 20));
        assert_eq!(check(&[small.clone(), large, small.clone()]).await, Ok(()));
        let encoded_as = |encoding: Encoding, body: &[u8]| Message {
            body: Bytes::copy_from_slice(body),
            body_encoding: encoding.into(),
            ..Default::default()
        };
        // A valid zstd frame, and a frame with a bad checksum.
        let zstd = b"\x28\xb5\x2f\xfd\x20\x01\x09\0\0a";
        let bad_checksum = b"\x28\xb5\x2f\xfd\x24\x01\x09\0\0a\0\0\0\0";
        assert_eq!(check(&[encoded_as(Encoding::Zstd, zstd)]).await, Ok(()));
        let java_frame_info = FrameInfo::new().block_size(BlockSize::Max4MB);
        let mut lz4 = FrameEncoder::with_frame_info(java_frame_info, Vec::new());
        lz4.write_all(b"a").unwrap();
        let lz4 = lz4.finish().unwrap();
        assert_eq!(check(&[encoded_as(Encoding::Lz4, &lz4)]).await, Ok(()));
        assert_eq!(decompressed_len_inline(Encoding::Lz4, &lz4, 100), Some(1), "must run inline");
        for bad in [
            zlib(17 << 20),
            encoded_as(Encoding::Zlib, b"plain"),
            encoded_as(Encoding::Zlib, &small.body[..small.body.len() - 1]),
            encoded_as(Encoding::Zstd, bad_checksum),
            encoded_as(Encoding::Zstd, &zstd.repeat(2)),
            encoded_as(Encoding::Lz4, &lz4[..lz4.len() - 4]),
            encoded_as(Encoding::Lz4, &lz4.repeat(2)),
        ] {
            let result = check(&[small.clone(), bad]).await;
            assert!(
                matches!(result, Err(RequestError::Message(InvalidMessage::Compression(_)))),
                "{result:?}"
            );
        }
    }

    /// If cancellation released the permit, a client could saturate all CPUs by repeatedly
    /// cancelling sends.
    #[test]
    fn cancelled_validation_holds_its_permit_until_it_finishes() {
        with_one_blocking_thread(async {
            let busy = occupy_blocking_thread();
            let messages = [Record::new(zlib(1 << 20))];
            let mut is_kept = false;
            for _ in 0..100 {
                // A concurrent test may hold the permit.
                drop(VALIDATION_PERMIT.acquire().await);
                let deadline = Instant::now() + Duration::from_secs(10);
                assert!(check(&messages, deadline).now_or_never().is_none());
                is_kept = VALIDATION_PERMIT.try_acquire().is_err();
                if is_kept {
                    break;
                }
            }
            busy.release().await;
            assert!(is_kept);
        });
    }
}
