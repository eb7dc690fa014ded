//! Fuzzes remoting requests: frames in both header encodings, their signatures, header fields and
//! bodies.
#![no_main]

use futures::FutureExt;
use libfuzzer_sys::fuzz_target;
use raftmq_proto::remoting::{Frame, properties, read_frame, record};
use raftmq_proto::signature::SignedRequest;

fuzz_target!(|data: &[u8]| {
    // JSON bodies are fuzzed without a frame, because most mutations would invalidate the frame
    // length.
    raftmq_broker::fuzzing::json_body(data);
    let mut stream = data;
    while let Some(Ok(Some(frame))) = read_frame(&mut stream, |_| true).now_or_never() {
        let _ = SignedRequest::from_frame(&frame).map(|signed| signed.verify("secret"));
        let _ = properties::parse(frame.field("properties"));
        let _ = record::decode_batch(frame.body.clone());
        let _ = record::Record::decode_all(frame.body.clone());
        // `decode` expects the frame without its 4-byte length prefix.
        assert!(Frame::decode(frame.encode().slice(4..)).is_ok(), "{frame:?}");
    }
});
