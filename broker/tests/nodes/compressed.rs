//! Tests that limits count the decoded size of messages, however small they are as sent.

use std::io::Write;
use std::time::Duration;

use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::{raftmq as wire, v2};
use tokio::net::TcpStream;

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, request};

const MIB: usize = 1 << 20;
/// The system flag of a body that is compressed with Zstandard.
const ZSTD: i32 = 0x201;

/// Returns a Zstandard frame of `mib` MiB of zeros, in which each block of 128 KiB takes 4 bytes.
fn zstd_zeros(mib: usize) -> Vec<u8> {
    let blocks = b"\x02\0\x10\0".repeat(8 * mib - 1);
    [&b"\x28\xb5\x2f\xfd\0\x70"[..], &blocks, b"\x03\0\x10\0"].concat()
}

fn remoting_request(code: i32) -> Frame {
    Frame::request(code).with("topic", "t").with("queueId", 0)
}

async fn call(cluster: &Cluster, index: usize, request: Frame) -> Frame {
    let mut stream = TcpStream::connect(cluster.address(index)).await.unwrap();
    cluster::invoke(&mut stream, &request).await
}

fn batch(body: &[u8], count: usize) -> Vec<u8> {
    let length = body.len() as u32;
    let header = [22 + length, 0, 0, 0, length].map(u32::to_be_bytes).concat();
    [&header, body, &[0, 0]].concat().repeat(count)
}

/// Repeats a send while it times out, which may store its messages more than once.
async fn store(cluster: &Cluster, node: usize, send: &Frame) {
    let mut stream = TcpStream::connect(cluster.address(node)).await.unwrap();
    let sent = cluster::invoke_with_retry(&mut stream, send).await;
    assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_receive_gets_one_huge_message_and_no_attempt_is_lost() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    let follower = (cluster.leader().await + 1) % 3;
    let client = cluster.client(follower).await;
    // The first receive subscribes the group, so that the others can take messages as they are sent.
    assert!(cluster::receive(&mut client.clone(), "t", "g", Duration::ZERO).await.is_empty());
    let receives = (0..4).map(async |_| {
        let mut client = client.clone().max_decoding_message_size(usize::MAX);
        cluster::receive_for(&mut client, "t", "g", Duration::from_secs(20), TEST_TIMEOUT).await
    });
    let send = remoting_request(codes::SEND_MESSAGE).with("batch", true).with("sysFlag", ZSTD);
    // Larger batches would often miss their deadline on a busy machine.
    let send = send.with_body(batch(&zstd_zeros(16), 2));
    let sends = async {
        for _ in 0..2 {
            store(&cluster, follower, &send).await;
        }
    };
    let (responses, ()) = tokio::join!(futures::future::join_all(receives), sends);
    for messages in responses {
        assert_eq!(messages.len(), 1);
        let attempt = messages[0].system_properties.as_ref().unwrap().delivery_attempt;
        assert_eq!((messages[0].body.len(), attempt), (16 * MIB, Some(1)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peek_and_search_count_uncompressed_bodies() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    for _ in 0..5 {
        let send = remoting_request(codes::SEND_MESSAGE).with("sysFlag", ZSTD);
        let send = send.with("properties", "KEYS\u{1}k\u{2}").with_body(zstd_zeros(16));
        store(&cluster, 0, &send).await;
    }
    let mut admin = cluster.admin(0).await.max_decoding_message_size(usize::MAX);
    let peek = |count| wire::PeekMessagesRequest { topic: "t".into(), count, ..Default::default() };
    let one = admin.peek_messages(peek(1)).await.unwrap().into_inner();
    assert_eq!(one.messages[0].body.len(), 16 * MIB);
    let error = admin.peek_messages(peek(3)).await.map(drop).unwrap_err();
    assert_eq!(error.code(), tonic::Code::ResourceExhausted, "{error}");
    let by = Some(wire::find_messages_request::By::Key("k".into()));
    let find = wire::FindMessagesRequest { topic: "t".into(), by, count: 3, ..Default::default() };
    let error = admin.find_messages(find).await.map(drop).unwrap_err();
    assert_eq!(error.code(), tonic::Code::ResourceExhausted, "{error}");
    // A scan matches the decompressed body, and stops at its byte limit or when a page is full.
    for (text, count) in [("absent", 0), ("\0\0\0\0\0\0\0\0", 1)] {
        let scan = wire::Scan { body_contains: text.into(), ..Default::default() };
        let topic = "t".into();
        let by = Some(wire::find_messages_request::By::Scan(scan));
        let find = wire::FindMessagesRequest { topic, by, count: 3, ..Default::default() };
        let found = admin.find_messages(find).await.unwrap().into_inner();
        assert_eq!(found.messages.len(), count);
        assert!(found.scan.unwrap().remaining_count > 0 && (found.is_truncated || count > 0));
    }
    let json = cluster.http_get(0, "/v1/topics/t/messages?count=1").await;
    assert!(json.len() > 21 * MIB, "{json:.300}");
    let found = call(&cluster, 0, remoting_request(codes::QUERY_MESSAGE).with("key", "k")).await;
    assert_eq!(Record::decode_all(found.body).unwrap().len(), 1, "{}", found.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn remoting_pop_counts_and_transcodes_gzip_bodies() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&vec![0; MIB]).unwrap();
    let body = bytes::Bytes::from(encoder.finish().unwrap());
    let gzipped = |id| {
        let mut sent = v2::Message { body: body.clone(), ..message("t", id, "") };
        sent.system_properties.as_mut().unwrap().set_body_encoding(v2::Encoding::Gzip);
        sent
    };
    let send = v2::SendMessageRequest { messages: ["1", "2", "3", "4"].map(gzipped).into() };
    let sent = cluster.client(0).await.send_message(request(send, TEST_TIMEOUT)).await.unwrap();
    assert_eq!(code(&sent.get_ref().status), v2::Code::Ok);
    for _ in 0..2 {
        let pop = remoting_request(codes::POP_MESSAGE).with("consumerGroup", "g");
        let popped = call(&cluster, 0, pop.with("maxMsgNums", 32).with("exp", "*")).await;
        let records = Record::decode_all(popped.body).unwrap();
        let seen: Vec<_> =
            records.iter().map(|one| (one.system_flag, one.reconsume_times)).collect();
        // Both messages are compressed with zlib, and are delivered for the first time.
        assert_eq!(seen, [(0x301, 0); 2], "{}", popped.remark);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_header_field_is_rejected_with_its_name_and_limit() {
    let cluster = Cluster::start(1).await;
    for field in ["topic", "producerGroup", "unknown"] {
        let send = remoting_request(codes::SEND_MESSAGE).with(field, "x".repeat(250_000));
        let response = call(&cluster, 0, send.with("batch", true).with_body(batch(b"b", 9))).await;
        let remark = format!("the header field {field} has 250000 bytes; at most 4096 are allowed");
        assert_eq!((response.code, response.remark), (codes::SYSTEM_ERROR, remark));
    }
}
