//! The wire formats that RaftMQ clients, brokers, name servers and admin tools exchange.
//!
//! - [`v2`]: the generated types of the RocketMQ 5 gRPC client API.
//! - [`raftmq`]: the generated types of the peer, admin and name server protocols, and of stored
//!   data.
//! - [`ids`]: typed identifiers, and accessors that read them from the generated types.
//! - [`time`]: the types of log time and wall time.
//! - [`view`]: a stored message, read without copying.
//! - [`remoting`]: the codecs of the RocketMQ remoting protocol.
//! - [`framed`]: the protocol for appends, heartbeats and forwarded requests between nodes.
//! - [`json`]: the JSON form of responses, for the HTTP API and the command line.
//! - [`route`]: the topic routes that gRPC clients receive.
//! - [`listener`]: the addresses that the clients of a named listener receive.
//! - [`names`] and [`limits`]: the validation of names and field sizes.
//! - [`signature`] and [`checksum`]: request signatures, and checksums of Raft messages.
//!
//! Protobuf field numbers never change, and the client API is wire-compatible with
//! `apache.rocketmq.v2`.
//!
//! The crate opens no connections or files, spawns no tasks, and contains no consensus, storage or
//! broker logic. The texts that explain a status to an operator are in `raftmq-diagnostics`.

mod catalog;
pub mod checksum;
mod client_key;
pub mod codec;
mod dead_letters;
pub mod destination;
pub mod framed;
pub mod ids;
pub mod json;
mod lag;
pub mod limits;
pub mod listener;
pub mod missing_topics;
pub mod names;
mod permission;
mod problem;
pub mod remoting;
pub mod roles;
pub mod route;
pub mod rpc;
mod settings;
pub mod signature;
mod status;
pub mod time;
pub mod view;

use tonic::metadata::MetadataMap;

pub use client_key::ClientKey;
pub use codec::{Codec, Streamed, move_error_to_body};
pub use generated::apache::rocketmq::v2;
pub use generated::raftmq::v1 as raftmq;

/// The generated code. It refers to other packages by path, so the modules nest like the protobuf
/// packages.
#[allow(missing_docs, clippy::all, reason = "generated; the .proto files carry the comments")]
mod generated {
    pub mod apache {
        pub mod rocketmq {
            pub mod v2 {
                tonic::include_proto!("apache.rocketmq.v2");
            }
        }
    }
    pub mod raftmq {
        pub mod v1 {
            tonic::include_proto!("raftmq.v1");
        }
    }
}

/// The encoded `FileDescriptorSet` of all services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The trailer that holds the [`v2::Code`] when the server rejects a client's settings and ends its
/// telemetry stream. The official clients ignore the trailer and see only that the stream failed.
pub const CODE_TRAILER: &str = "x-mq-code";

/// Returns the value of a gRPC request header, or an empty string if the header is missing or not
/// ASCII.
pub fn header<'a>(metadata: &'a MetadataMap, name: &str) -> &'a str {
    metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or("")
}
