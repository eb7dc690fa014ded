//! Generates random malformed or abusive network input for a server's ports.

use raftmq_proto::framed::Purpose;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;

use super::{Port, http2, invalid_request};

/// The action on a connection after its input is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterWrite {
    /// Reads until the server closes the connection or stops responding.
    Read,
    /// Closes the connection immediately.
    Close,
    /// Closes the connection with a TCP reset.
    Reset,
    /// Keeps the connection open and idle.
    KeepOpen,
}

/// The bytes to send on a connection, and the action afterwards.
pub(super) struct Input {
    pub bytes: Vec<u8>,
    pub after_write: AfterWrite,
    /// The number of consecutive connections on which to send the bytes.
    pub times: u32,
}

impl Input {
    /// Generates a random input for the given kind of port.
    pub fn generate(port: Port, random: &mut ChaCha8Rng) -> Self {
        let kind = random.random_range(0..13);
        let once = |bytes, after_write| Self { bytes, after_write, times: 1 };
        match kind {
            0 => once(garbage(random, 4096), AfterWrite::Read),
            1 => once(garbage(random, 4096), AfterWrite::Reset),
            2 => once(tls_garbage(random), AfterWrite::Read),
            3 => once(frames(random), AfterWrite::Read),
            4 => once(flood(port, random), AfterWrite::Read),
            5 => once(truncated(port, random), AfterWrite::KeepOpen),
            6 => Self { bytes: Vec::new(), after_write: AfterWrite::Close, times: 100 },
            7 => once(oversized_length(port, random), AfterWrite::Read),
            8 => once(oversized_length(port, random), AfterWrite::KeepOpen),
            9 if port == Port::Http => once(http1(random), AfterWrite::KeepOpen),
            _ if port == Port::Http => once(http1(random), AfterWrite::Read),
            9 if port == Port::Peer => {
                let preamble = Purpose::Append.preamble().to_vec();
                once([preamble, garbage(random, 2000)].concat(), AfterWrite::Read)
            }
            11 if port == Port::Peer => once(invalid_request::append(random), AfterWrite::Read),
            9 | 10 => {
                let path = path(port, random);
                once(http2::request(path, &garbage(random, 2000)), AfterWrite::Read)
            }
            _ => {
                let (path, message) = invalid_request::request(port, random);
                once(http2::request(path, &message), AfterWrite::Read)
            }
        }
    }
}

fn garbage(random: &mut ChaCha8Rng, bytes_max: usize) -> Vec<u8> {
    let mut bytes = vec![0; random.random_range(1..bytes_max)];
    random.fill_bytes(&mut bytes);
    bytes
}

/// Returns a TLS handshake record with a random body.
fn tls_garbage(random: &mut ChaCha8Rng) -> Vec<u8> {
    let body = garbage(random, 600);
    let claimed = if random.random_bool(0.5) { body.len() as u16 } else { random.random() };
    let minor = random.random_range(0..5);
    [&[0x16, 3, minor][..], &claimed.to_be_bytes(), &body].concat()
}

/// Returns a valid HTTP/2 preface followed by random frames, some without their declared payload.
fn frames(random: &mut ChaCha8Rng) -> Vec<u8> {
    let mut bytes = http2::opening();
    for _ in 0..random.random_range(1..20) {
        let kind = random.random_range(0..12);
        let flags = random.random();
        let stream = random.random_range(0..5);
        if random.random_bool(0.2) {
            let length = random.random_range(0..1 << 24);
            bytes.extend_from_slice(&http2::frame_header(length, kind, flags, stream));
        } else {
            let payload = garbage(random, 100);
            bytes.extend_from_slice(&http2::frame(kind, flags, stream, &payload));
        }
    }
    bytes
}

/// Returns many cheap frames that each cause work for the server: immediately reset requests,
/// pings, settings, or endless header continuations.
fn flood(port: Port, random: &mut ChaCha8Rng) -> Vec<u8> {
    let mut bytes = http2::opening();
    let count = random.random_range(500..2000);
    match random.random_range(0..4) {
        0 => {
            let path = path(port, random);
            for number in 0..count {
                let stream = 2 * number + 1;
                bytes.extend_from_slice(&http2::request_headers(stream, path, true));
                bytes.extend_from_slice(&http2::frame(http2::RST_STREAM, 0, stream, &[0; 4]));
            }
        }
        1 => (0..count).for_each(|_| bytes.extend(http2::frame(http2::PING, 0, 0, &[0; 8]))),
        2 => {
            let setting = [0, 4, 0, 0, 255, 255];
            (0..count).for_each(|_| bytes.extend(http2::frame(http2::SETTINGS, 0, 0, &setting)));
        }
        _ => {
            bytes.extend_from_slice(&http2::request_headers(1, "/", false));
            for number in 0..count {
                let field = http2::field(&format!("x-{number}"), &"y".repeat(200));
                bytes.extend_from_slice(&http2::frame(http2::CONTINUATION, 0, 1, &field));
            }
        }
    }
    bytes
}

/// Returns a request that is truncated at a random point.
fn truncated(port: Port, random: &mut ChaCha8Rng) -> Vec<u8> {
    let mut bytes = if port == Port::Http {
        b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec()
    } else {
        http2::request(path(port, random), &garbage(random, 200))
    };
    bytes.truncate(random.random_range(1..bytes.len()));
    bytes
}

/// Returns a gRPC request that declares a huge message but contains a small one.
fn oversized_length(port: Port, random: &mut ChaCha8Rng) -> Vec<u8> {
    let length = [u32::MAX, 1 << 31, 200 << 20, 120 << 20, 60 << 20].choose(random);
    let message = http2::message(1, length.copied().unwrap_or(u32::MAX), &garbage(random, 30_000));
    [http2::opening(), http2::request_headers(1, path(port, random), true), message].concat()
}

fn http1(random: &mut ChaCha8Rng) -> Vec<u8> {
    let long = "a".repeat(random.random_range(1..100_000));
    let requests = [
        format!("GET /{long} HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        format!("GET /metrics HTTP/1.1\r\nHost: localhost\r\nX-Long: {long}\r\n\r\n"),
        "GET /../../etc/passwd HTTP/1.1\r\nHost: localhost\r\n\r\n".to_owned(),
        "POST /metrics HTTP/1.1\r\nHost: localhost\r\nContent-Length: 999999999999\r\n\r\nx"
            .to_owned(),
        "POST /livez HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n\r\n".to_owned(),
        "POST /livez HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nFFFFFFFFFF\r\n"
            .to_owned(),
        format!("GET /readyz HTTP/1.1\r\n{}\r\n", "X: y\r\n".repeat(random.random_range(1..5000))),
        "GET /metrics HTTP/1.0\r\n\r\n".repeat(20),
    ];
    requests.choose(random).cloned().unwrap_or_default().into_bytes()
}

fn path(port: Port, random: &mut ChaCha8Rng) -> &'static str {
    let paths: &[&str] = match port {
        Port::Client => &[
            "/apache.rocketmq.v2.MessagingService/SendMessage",
            "/apache.rocketmq.v2.MessagingService/ReceiveMessage",
            "/apache.rocketmq.v2.MessagingService/AckMessage",
            "/apache.rocketmq.v2.MessagingService/Telemetry",
            "/apache.rocketmq.v2.MessagingService/QueryRoute",
            "/apache.rocketmq.v2.MessagingService/EndTransaction",
            "/apache.rocketmq.v2.MessagingService/NoSuchCall",
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
            "/grpc.health.v1.Health/Check",
        ],
        Port::Peer => &[
            "/raftmq.v1.Peer/Vote",
            "/raftmq.v1.Peer/TransferLeader",
            "/raftmq.v1.Peer/OfferSnapshot",
            "/raftmq.v1.Peer/InstallSnapshot",
            "/raftmq.v1.Peer/Join",
            "/raftmq.v1.Peer/NodeStatus",
        ],
        Port::Admin | Port::Http => &[
            "/raftmq.v1.Admin/CreateTopic",
            "/raftmq.v1.Admin/DescribeTopic",
            "/raftmq.v1.Admin/PeekMessages",
            "/raftmq.v1.Admin/DescribeGroup",
            "/raftmq.v1.Admin/ClusterStatus",
            "/raftmq.v1.Admin/NoSuchCall",
        ],
        Port::NameServer => &[
            "/raftmq.v1.NameServer/Register",
            "/raftmq.v1.NameServer/ListRoutes",
            "/apache.rocketmq.v2.MessagingService/QueryRoute",
            "/apache.rocketmq.v2.MessagingService/SendMessage",
        ],
    };
    paths.choose(random).copied().unwrap_or("/")
}
