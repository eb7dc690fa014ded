//! Fuzzes gRPC client and admin requests, including their `authorization` header and the limit
//! checks that precede decoding. Input that starts with `?`, which no protobuf message does, is
//! also treated as a request to the web console's JSON API.
#![no_main]

use bytes::Bytes;
use futures::FutureExt;
use http_body_util::Full;
use libfuzzer_sys::fuzz_target;
use prost::{Message, Name};
use raftmq_proto::signature::SignedRequest;
use raftmq_proto::{Codec, raftmq, v2};
use tonic::Streaming;
use tonic::codec::Codec as _;
use tonic::codegen::http::{HeaderMap, HeaderValue};

fn decode<M: Message + Name + Default + Send + 'static>(data: &[u8]) {
    // The gRPC frame header: a compression flag of zero, followed by the length.
    let mut frame = vec![0];
    frame.extend_from_slice(&(data.len() as u32).to_be_bytes());
    frame.extend_from_slice(data);
    let body = Full::new(Bytes::from(frame));
    let decoder = Codec::<M, M>::default().decoder();
    let mut messages = Streaming::new_request(decoder, body, None, None);
    let _ = messages.message().now_or_never();
}

fuzz_target!(|data: &[u8]| {
    if let Some(request) = data.strip_prefix(b"?") {
        raftmq_broker::fuzzing::console_request(&String::from_utf8_lossy(request));
    }
    raftmq_broker::fuzzing::policies(data);
    decode::<v2::SendMessageRequest>(data);
    decode::<v2::TelemetryCommand>(data);
    decode::<raftmq::CommitTransactionRequest>(data);
    decode::<raftmq::UpdatePoliciesRequest>(data);
    if let Ok(authorization) = HeaderValue::from_bytes(data) {
        let mut headers = HeaderMap::new();
        headers.insert("authorization", authorization);
        headers.insert("x-mq-date-time", HeaderValue::from_static("20260301T120000Z"));
        let _ = SignedRequest::from_headers(&headers).map(|signed| signed.verify("secret"));
    }
});
