//! Compressed message bodies: validation on send, and transcoding for consumers that do not support
//! the codec because the producer used another protocol.

use std::io;
use std::io::Read;
use std::io::Write;

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::bufread::ZlibDecoder;
use flate2::read::ZlibEncoder;
use lz4_flex::frame::FrameDecoder;
use raftmq_proto::raftmq::Encoding;
use raftmq_proto::raftmq::Message;
use ruzstd::decoding::BlockDecodingStrategy;
use ruzstd::decoding::FrameDecoder as ZstdDecoder;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::log::Record;
use crate::refusal::Fault;
use crate::refusal::Refusal;

/// The maximum size of a transcoded body that is sent uncompressed. It is small because one
/// response carries many bodies.
const SENT_PLAIN_MAX: usize = 64 << 10;
/// The maximum decompressed size of a body, four times the send limit. It guards against
/// decompression bombs, where a few KiB expand to gigabytes.
const PLAIN_BYTES_MAX: u64 = 16 << 20;
/// The decompressed bytes per request that are validated inline on the async runtime, which takes
/// less than 1 ms.
const CHECKED_AT_ONCE_BYTES: u64 = 256 << 10;
/// The fixed cost of validating one body, expressed in decompressed bytes.
const BEGIN_BYTES: u64 = 8 << 10;
/// The LZ4 frame header that Java clients write, which declares blocks of up to 4 MiB. The decoder
/// first zeroes a whole block buffer, which dominates the decoding time.
const LZ4_OF_JAVA: &[u8] = b"\x04\x22\x4d\x18\x60\x70\x73";
/// An equivalent LZ4 frame header that declares blocks of up to 64 KiB.
const LZ4_SMALL_BLOCKS: &[u8] = b"\x04\x22\x4d\x18\x60\x40\x82";

/// Limits the validation of large bodies to one at a time, which leaves CPU time for other
/// requests.
static CHECKING: Semaphore = Semaphore::const_new(1);

/// Validates that consumers will be able to decompress the bodies of `messages`. A Java client
/// drops all messages of a response from the first undecodable body onwards, and runs out of memory
/// on an oversized body.
///
/// # Errors
/// Returns [`Fault::Compression`] if a body cannot be decompressed, or [`Refusal::Unavailable`] if
/// the deadline passes before a large body can be validated.
pub(crate) async fn check(messages: &[Record], deadline: Instant) -> Result<(), Refusal> {
    let mut at_once = CHECKED_AT_ONCE_BYTES;
    for message in messages {
        let (encoding, body) = (message.body_encoding(), message.body.clone());
        if encoding == Encoding::Identity || body.is_empty() {
            continue;
        }
        if let Some(bytes) = plain_bytes_at_once(encoding, &body, at_once) {
            at_once = at_once.saturating_sub(bytes + BEGIN_BYTES);
            continue;
        }
        let turn = tokio::time::timeout_at(deadline, CHECKING.acquire()).await.map_err(|_| {
            let text = "this node is busy validating large compressed messages; retry later";
            Refusal::Unavailable(text.to_owned())
        })?;
        let check = move || {
            // Hold the permit until validation finishes, even if the client disconnects.
            let _turn = turn;
            plain_bytes(encoding, &body, PLAIN_BYTES_MAX)
        };
        let checked = raftmq_env::task::spawn_blocking(check).await;
        let checked = checked.unwrap_or_else(|_| Err(io::Error::other("validation was aborted")));
        checked.map_err(|error| Fault::Compression(error.to_string()))?;
    }
    Ok(())
}

/// Computes [`plain_bytes`] if that takes little time and memory. Returns `None` if the body may be
/// expensive to decode or is invalid.
fn plain_bytes_at_once(encoding: Encoding, body: &[u8], bytes_max: u64) -> Option<u64> {
    if body.len() as u64 > bytes_max {
        return None;
    }
    match encoding {
        // The zstd decoder allocates memory for the whole body.
        Encoding::Zstd => None,
        Encoding::Lz4 => {
            let blocks = body.strip_prefix(LZ4_OF_JAVA)?;
            plain_bytes(encoding, &[LZ4_SMALL_BLOCKS, blocks].concat(), bytes_max).ok()
        }
        _ => plain_bytes(encoding, body, bytes_max).ok(),
    }
}

/// Returns the decompressed size of a body in bytes.
///
/// # Errors
/// Fails if the body is invalid for `encoding`, has trailing data, or expands beyond `bytes_max`.
pub(crate) fn plain_bytes(encoding: Encoding, body: &[u8], bytes_max: u64) -> io::Result<u64> {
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
pub(crate) fn plain_body(message: &Message) -> io::Result<Bytes> {
    let encoding = message.body_encoding();
    if encoding == Encoding::Identity {
        return Ok(message.body.clone());
    }
    let mut plain = Vec::new();
    decompress(encoding, &mut &message.body[..], PLAIN_BYTES_MAX, &mut plain)?;
    Ok(plain.into())
}

/// Transcodes a body for clients without gzip support: small bodies are returned uncompressed, and
/// large bodies are recompressed with zlib.
///
/// # Errors
/// See [`plain_body`].
pub(crate) fn without_gzip(message: &Message) -> io::Result<(Encoding, Bytes)> {
    let plain = plain_body(message)?;
    if plain.len() <= SENT_PLAIN_MAX {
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
        Encoding::Lz4 => copy(&mut FrameDecoder::new(body.chain(Missing)))?,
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
    match bytes <= bytes_max {
        true => Ok(bytes),
        false => Err(too_large()),
    }
}

/// A reader that always fails. It is chained after an LZ4 body to detect truncation, which the
/// decoder would otherwise accept.
struct Missing;

impl Read for Missing {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("compressed data is truncated"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flate2::write::GzEncoder;
    use flate2::write::ZlibEncoder;
    use futures::FutureExt;
    use lz4_flex::frame::BlockSize;
    use lz4_flex::frame::FrameEncoder;
    use lz4_flex::frame::FrameInfo;

    use super::*;
    use crate::broker::hold_up_blocking_thread;
    use crate::broker::with_one_blocking_thread;

    fn zlib(length: usize) -> Message {
        let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&vec![7; length]).unwrap();
        let body = encoder.finish().unwrap().into();
        Message { body, body_encoding: Encoding::Zlib.into(), ..Default::default() }
    }

    #[test]
    fn a_body_comes_back_unless_it_is_a_bomb_or_something_else() {
        assert_eq!(plain_body(&zlib(100)).unwrap(), vec![7; 100]);
        assert!(plain_body(&zlib(17 << 20)).is_err());
        for (length, expected) in [(100, Encoding::Identity), (1 << 20, Encoding::Zlib)] {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&vec![7; length]).unwrap();
            let body = encoder.finish().unwrap().into();
            let sent = Message { body, body_encoding: Encoding::Gzip.into(), ..Default::default() };
            let (encoding, body) = without_gzip(&sent).unwrap();
            assert!(encoding == expected && body.len() < 10 << 10);
            let got = Message { body, body_encoding: encoding.into(), ..Default::default() };
            assert_eq!(plain_body(&got).unwrap(), vec![7; length]);
        }
        let wrong = Message { body_encoding: Encoding::Lz4.into(), ..zlib(100) };
        assert!(plain_body(&wrong).is_err());
    }

    #[test]
    fn zstd_stops_at_the_limit_whatever_window_a_frame_names() {
        // The frame declares a 64 MiB window. Each 4-byte block expands to 128 KiB.
        let mut body = b"\x28\xb5\x2f\xfd\0\x80".to_vec();
        body.extend(b"\x02\0\x10a".repeat(200));
        let mut rest = &body[..];
        let error = decompress(Encoding::Zstd, &mut rest, 1 << 20, &mut io::sink()).unwrap_err();
        assert_eq!(error.to_string(), "decompressed size exceeds 1048576 bytes");
        assert_eq!(rest.len() / 4, 200 - 9, "decoding must stop at the limit");
    }

    #[tokio::test]
    async fn only_what_consumers_can_decompress_is_taken() {
        let check = async |messages: &[Message]| {
            let messages = Vec::from_iter(messages.iter().cloned().map(Record::new));
            super::check(&messages, Instant::now() + Duration::from_secs(10)).await
        };
        let (small, large) = (zlib(100), zlib(1 << 20));
        assert_eq!(check(&[small.clone(), large, small.clone()]).await, Ok(()));
        let named = |encoding: Encoding, body: &[u8]| Message {
            body: Bytes::copy_from_slice(body),
            body_encoding: encoding.into(),
            ..Default::default()
        };
        // A valid zstd frame, and a frame with a bad checksum.
        let zstd = b"\x28\xb5\x2f\xfd\x20\x01\x09\0\0a";
        let wrong = b"\x28\xb5\x2f\xfd\x24\x01\x09\0\0a\0\0\0\0";
        assert_eq!(check(&[named(Encoding::Zstd, zstd)]).await, Ok(()));
        let of_java = FrameInfo::new().block_size(BlockSize::Max4MB);
        let mut lz4 = FrameEncoder::with_frame_info(of_java, Vec::new());
        lz4.write_all(b"a").unwrap();
        let lz4 = lz4.finish().unwrap();
        assert_eq!(check(&[named(Encoding::Lz4, &lz4)]).await, Ok(()));
        assert_eq!(plain_bytes_at_once(Encoding::Lz4, &lz4, 100), Some(1), "must run inline");
        for bad in [
            zlib(17 << 20),
            named(Encoding::Zlib, b"plain"),
            named(Encoding::Zlib, &small.body[..small.body.len() - 1]),
            named(Encoding::Zstd, wrong),
            named(Encoding::Zstd, &zstd.repeat(2)),
            named(Encoding::Lz4, &lz4[..lz4.len() - 4]),
            named(Encoding::Lz4, &lz4.repeat(2)),
        ] {
            let refused = check(&[small.clone(), bad]).await;
            assert!(matches!(refused, Err(Refusal::Message(Fault::Compression(_)))), "{refused:?}");
        }
    }

    /// If cancellation released the permit, a client could saturate all CPUs by repeatedly
    /// cancelling sends.
    #[test]
    fn a_check_keeps_its_turn_until_it_ends() {
        with_one_blocking_thread(async {
            let busy = hold_up_blocking_thread();
            let messages = [Record::new(zlib(1 << 20))];
            let mut is_kept = false;
            for _ in 0..100 {
                // A concurrent test may hold the permit.
                drop(CHECKING.acquire().await);
                let deadline = Instant::now() + Duration::from_secs(10);
                assert!(check(&messages, deadline).now_or_never().is_none());
                is_kept = CHECKING.try_acquire().is_err();
                if is_kept {
                    break;
                }
            }
            busy.release().await;
            assert!(is_kept);
        });
    }
}
