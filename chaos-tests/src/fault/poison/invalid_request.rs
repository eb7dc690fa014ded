//! Generates well-formed requests with invalid content, such as illegal names and extreme numbers.

use prost::Message as _;
use prost_types::Duration;
use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::framed::{self, Purpose};
use raftmq_proto::{raftmq as wire, v2};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use super::Port;

/// A node id that no broker has.
const UNKNOWN_NODE_ID: u64 = 99;

/// Returns the gRPC path and the encoded message of a random invalid request.
pub(super) fn request(port: Port, random: &mut ChaCha8Rng) -> (&'static str, Vec<u8>) {
    match port {
        Port::Client => client_request(random),
        Port::Peer => peer_request(random),
        Port::Admin | Port::Http => admin_request(random),
        Port::NameServer => register_request(random),
    }
}

fn extreme_number(random: &mut ChaCha8Rng) -> u64 {
    let extremes = [0, 1, u64::MAX, u64::MAX - 1, 1 << 63, u64::from(u32::MAX), 1 << 40];
    extremes.choose(random).copied().unwrap_or(u64::MAX)
}

/// Returns a name that is never valid for a topic or consumer group.
fn invalid_name(random: &mut ChaCha8Rng) -> String {
    let names =
        ["", "../../etc/passwd", "nul\0l", "a topic", "%", "\u{202e}kcab", "DROP TABLE topics;--"];
    match random.random_range(0..4) {
        0 => "x".repeat(random.random_range(256..200_000)),
        _ => format!("{}?", names.choose(random).unwrap_or(&"")),
    }
}

fn resource(random: &mut ChaCha8Rng) -> Option<v2::Resource> {
    let none = random.random_bool(0.1);
    (!none).then(|| v2::Resource {
        name: invalid_name(random),
        resource_namespace: invalid_name(random),
    })
}

fn duration(random: &mut ChaCha8Rng) -> Option<Duration> {
    let seconds = [i64::MIN, -1, 0, i64::MAX].choose(random).copied().unwrap_or(-1);
    Some(Duration { seconds, nanos: random.random() })
}

fn client_request(random: &mut ChaCha8Rng) -> (&'static str, Vec<u8>) {
    match random.random_range(0..6) {
        0 => {
            let message = v2::Message {
                topic: resource(random),
                body: vec![b'x'; random.random_range(0..100_000)].into(),
                system_properties: Some(v2::SystemProperties {
                    message_id: invalid_name(random),
                    message_type: random.random(),
                    queue_id: random.random(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let messages = vec![message; random.random_range(0..3)];
            let request = v2::SendMessageRequest { messages };
            ("/apache.rocketmq.v2.MessagingService/SendMessage", request.encode_to_vec())
        }
        1 => {
            let request = v2::ReceiveMessageRequest {
                group: resource(random),
                message_queue: Some(v2::MessageQueue {
                    topic: resource(random),
                    id: random.random(),
                    ..Default::default()
                }),
                batch_size: random.random(),
                invisible_duration: duration(random),
                long_polling_timeout: duration(random),
                ..Default::default()
            };
            ("/apache.rocketmq.v2.MessagingService/ReceiveMessage", request.encode_to_vec())
        }
        2 => {
            let entry = v2::AckMessageEntry {
                message_id: invalid_name(random),
                receipt_handle: invalid_name(random),
                ..Default::default()
            };
            let request = v2::AckMessageRequest {
                group: resource(random),
                topic: resource(random),
                entries: vec![entry; random.random_range(0..20)],
            };
            ("/apache.rocketmq.v2.MessagingService/AckMessage", request.encode_to_vec())
        }
        3 => {
            let request = v2::ChangeInvisibleDurationRequest {
                group: resource(random),
                topic: resource(random),
                receipt_handle: invalid_name(random),
                invisible_duration: duration(random),
                ..Default::default()
            };
            let path = "/apache.rocketmq.v2.MessagingService/ChangeInvisibleDuration";
            (path, request.encode_to_vec())
        }
        4 => {
            let request =
                v2::HeartbeatRequest { group: resource(random), client_type: random.random() };
            ("/apache.rocketmq.v2.MessagingService/Heartbeat", request.encode_to_vec())
        }
        _ => {
            let request = v2::QueryRouteRequest { topic: resource(random), ..Default::default() };
            ("/apache.rocketmq.v2.MessagingService/QueryRoute", request.encode_to_vec())
        }
    }
}

fn vote(random: &mut ChaCha8Rng) -> wire::Vote {
    wire::Vote {
        term: extreme_number(random),
        node_id: [1, 2, 3, UNKNOWN_NODE_ID].choose(random).copied().unwrap_or(UNKNOWN_NODE_ID),
        committed: random.random_bool(0.7),
    }
}

fn log_id(random: &mut ChaCha8Rng) -> Option<wire::LogId> {
    let absent = random.random_bool(0.2);
    (!absent).then(|| wire::LogId { term: extreme_number(random), index: extreme_number(random) })
}

/// Returns the bytes of a framed connection to a node of another broker group, with an append or a
/// heartbeat that has arbitrary terms and log indexes.
pub(super) fn append(random: &mut ChaCha8Rng) -> Vec<u8> {
    let append = wire::AppendRequest {
        vote: Some(vote(random)),
        prev_log_id: log_id(random),
        leader_commit: log_id(random),
    };
    let (purpose, frame) = if random.random() {
        (Purpose::Append, framed::encode(&append))
    } else {
        let heartbeat = wire::Heartbeat { append: Some(append), ..Default::default() };
        (Purpose::Heartbeat, framed::encode(&heartbeat))
    };
    let target = format!("{:016x}/1/0000000000000000", extreme_number(random));
    [&purpose.preamble()[..], &framed::encode(&wire::Hello { target })[..], &frame[..]].concat()
}

/// Returns a Raft request with a valid checksum but arbitrary terms and log indexes, or a request
/// to join a nonexistent broker group. A node of another broker group could send such requests to a
/// stale address.
fn peer_request(random: &mut ChaCha8Rng) -> (&'static str, Vec<u8>) {
    let vote = Some(vote(random));
    match random.random_range(0..4) {
        0 => {
            let request = wire::VoteRequest {
                vote,
                last_log_id: log_id(random),
                leadership_transfer_from: random.random::<bool>().then(Default::default),
                pre_vote: random.random(),
                ..Default::default()
            };
            ("/raftmq.v1.Peer/Vote", request.with_checksum().encode_to_vec())
        }
        1 => {
            let request = wire::TransferLeaderRequest {
                from_leader: vote,
                to_node_id: random.random_range(1..4),
                last_log_id: log_id(random),
                ..Default::default()
            };
            ("/raftmq.v1.Peer/TransferLeader", request.with_checksum().encode_to_vec())
        }
        2 => {
            let file = wire::SnapshotFile {
                name: invalid_name(random),
                size_bytes: extreme_number(random),
            };
            let request = wire::SnapshotOffer {
                vote,
                snapshot_id: invalid_name(random),
                manifest: Some(wire::SnapshotManifest {
                    last_log_id: log_id(random),
                    files: vec![file; random.random_range(0..5)],
                    ..Default::default()
                }),
                ..Default::default()
            };
            ("/raftmq.v1.Peer/InstallSnapshot", request.with_checksum().encode_to_vec())
        }
        _ => {
            let request = wire::JoinRequest {
                cluster: invalid_name(random),
                broker_group: invalid_name(random),
                node_id: random.random_range(1..4),
                volume_id: "0000000000000000".to_owned(),
                peer_address: "localhost:1".to_owned(),
                client_address: "localhost:1".to_owned(),
                broker_group_id: extreme_number(random),
                run_id: extreme_number(random),
                remoting_port: random.random(),
                ..Default::default()
            };
            ("/raftmq.v1.Peer/Join", request.encode_to_vec())
        }
    }
}

fn admin_request(random: &mut ChaCha8Rng) -> (&'static str, Vec<u8>) {
    match random.random_range(0..5) {
        0 => {
            let request = wire::CreateTopicRequest {
                name: invalid_name(random),
                queue_count: random.random(),
                validate_only: false,
                per_broker_group: false,
                broker_groups: (0..random.random_range(0..2))
                    .map(|_| invalid_name(random))
                    .collect(),
                settings: Some(wire::TopicSettings {
                    message_types: vec![random.random()],
                    retention_ms: Some(extreme_number(random)),
                    until_consumed: Some(random.random()),
                    unconsumed_bytes_max: Some(extreme_number(random)),
                    send_rate_max: Some(random.random()),
                    compacted: Some(random.random()),
                    destination_kind: Some(random.random_range(0..4)),
                    lite_topics_max: Some(random.random()),
                    lite_expiration_ms: Some(extreme_number(random)),
                    deduplication_property: Some(invalid_name(random)),
                    permission: Some(random.random()),
                }),
            };
            ("/raftmq.v1.Admin/CreateTopic", request.encode_to_vec())
        }
        1 => {
            let request = wire::CreateTopicRequest {
                name: "too-many-queues".to_owned(),
                queue_count: random.random_range(1025..u32::MAX),
                ..Default::default()
            };
            ("/raftmq.v1.Admin/CreateTopic", request.encode_to_vec())
        }
        2 => {
            let request = wire::CreateGroupRequest {
                name: invalid_name(random),
                settings: Some(wire::GroupSettings {
                    max_attempts: Some(random.random()),
                    fifo: Some(random.random()),
                    backoff: Some(wire::Backoff {
                        delays_ms: vec![extreme_number(random); random.random_range(0..3)],
                        initial_ms: extreme_number(random),
                        max_ms: extreme_number(random),
                        multiplier: random.random(),
                    }),
                    ..Default::default()
                }),
                ..Default::default()
            };
            ("/raftmq.v1.Admin/CreateGroup", request.encode_to_vec())
        }
        3 => {
            let request = wire::PeekMessagesRequest {
                topic: invalid_name(random),
                queue_id: Some(random.random()),
                offset: Some(extreme_number(random)),
                count: random.random(),
                local: random.random(),
                ..Default::default()
            };
            ("/raftmq.v1.Admin/PeekMessages", request.encode_to_vec())
        }
        _ => {
            let request = wire::TransferLeaderCommand {
                to_node_id: UNKNOWN_NODE_ID + u64::from(random.random::<u32>()),
                ..Default::default()
            };
            ("/raftmq.v1.Admin/TransferLeader", request.encode_to_vec())
        }
    }
}

fn register_request(random: &mut ChaCha8Rng) -> (&'static str, Vec<u8>) {
    let member = wire::RouteMember {
        node_id: extreme_number(random),
        broker_name: invalid_name(random),
        client_address: invalid_name(random),
        is_unavailable: random.random(),
        remoting_port: random.random(),
        listeners: Vec::new(),
    };
    let topic = wire::RouteTopic {
        name: invalid_name(random),
        queue_count: random.random(),
        message_types: vec![random.random(); 3],
        compacted: random.random(),
        permission: random.random(),
        id: extreme_number(random),
        is_deleted: random.random(),
    };
    let route = wire::GroupRoute {
        cluster: invalid_name(random),
        broker_group: invalid_name(random),
        term: extreme_number(random),
        leader_id: extreme_number(random),
        members: vec![member; random.random_range(0..20)],
        topics: vec![topic; random.random_range(0..5)],
        revision: extreme_number(random),
        auto_create_topics: random.random(),
        broker_group_id: extreme_number(random),
        base_revision: random.random::<bool>().then(|| extreme_number(random)),
        catalog: random.random::<bool>().then(|| wire::CatalogVersion {
            epoch: extreme_number(random),
            revision: extreme_number(random),
            ..Default::default()
        }),
        is_draining: random.random(),
        leader_peer_address: invalid_name(random),
        was_rejected: random.random(),
        ..Default::default()
    };
    let request = wire::RegisterRequest { route: Some(route), ttl_ms: extreme_number(random) };
    ("/raftmq.v1.NameServer/Register", request.encode_to_vec())
}
