//! Fuzzes the decoder of the framed protocol, on which nodes exchange appends, heartbeats and
//! forwarded requests.
#![no_main]

use libfuzzer_sys::fuzz_target;
use prost::Message;
use raftmq_proto::framed::Decoder;
use raftmq_proto::raftmq;
use raftmq_raft_store::commit_log::format;

const HEADER_BYTES: usize = 16;
/// The limit of an append connection. It exceeds the fuzzer's allocation limit.
const FRAME_BYTES_MAX: usize = 80 << 20;

/// Corrects the checksums of all frames in `bytes`, which the fuzzer would rarely guess.
fn correct_checksums(mut bytes: &mut [u8]) {
    while let Some((header, rest)) = bytes.split_first_chunk_mut::<HEADER_BYTES>() {
        let field = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().unwrap());
        // A keepalive ends with its header.
        let lengths = if field(0) == u32::MAX { [0, 0] } else { [field(0), field(4)] };
        let [message_bytes, payload_bytes] = lengths.map(|bytes| bytes as usize);
        let checksum = crc32c::crc32c(&rest[..message_bytes.min(rest.len())]);
        header[8..12].copy_from_slice(&checksum.to_le_bytes());
        let checksum = crc32c::crc32c(&header[..12]);
        header[12..].copy_from_slice(&checksum.to_le_bytes());
        let end = (message_bytes + payload_bytes).min(rest.len());
        bytes = &mut rest[end..];
    }
}

/// Decodes `bytes` in reads of `read_bytes`. Returns the number of frames before the first error.
fn decode<M: Message + Default>(bytes: &[u8], read_bytes: usize) -> usize {
    let mut decoder = Decoder::new(FRAME_BYTES_MAX);
    let mut count = 0;
    for read in bytes.chunks(read_bytes) {
        let buffer = decoder.buffer();
        assert!(buffer.capacity() > buffer.len());
        buffer.extend_from_slice(read);
        while let Some(frame) = decoder.next_frame::<M>().transpose() {
            let Ok((_, payload)) = frame else { return count };
            let _ = format::decode_frames(payload);
            count += 1;
        }
    }
    count
}

fuzz_target!(|data: &[u8]| {
    let mut corrected = data.to_vec();
    correct_checksums(&mut corrected);
    for bytes in [data, &corrected] {
        for decode in [
            decode::<raftmq::Hello>,
            decode::<raftmq::AppendRequest>,
            decode::<raftmq::AppendResponse>,
            decode::<raftmq::Heartbeat>,
            decode::<raftmq::ForwardedRequest>,
            decode::<raftmq::ForwardedResponse>,
        ] {
            assert_eq!(decode(bytes, 7), decode(bytes, usize::MAX));
        }
    }
});
