//! The nouns and bytes of RaftMQ: what travels between clients, nodes, name servers and operators.
//!
//! Invariants: field numbers never change; the client API is wire-compatible with
//! `apache.rocketmq.v2`.
//!
//! Not here: I/O, consensus, storage, any decision.

pub mod checksum;
mod codec;
pub mod limits;
pub mod names;
pub mod remoting;
pub mod route;
pub mod signature;

use tonic::metadata::MetadataMap;

pub use codec::Codec;
pub use codec::refusal_in_body;
pub use generated::apache::rocketmq::v2;
pub use generated::raftmq::v1 as raftmq;

/// Generated code refers across packages by path, so the modules nest as the packages do.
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

/// Encoded descriptors of every service, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// A trailer of a telemetry stream that ends because its settings were refused: the [`v2::Code`]. Official clients know no
/// more than that the stream has failed.
pub const CODE_TRAILER: &str = "x-mq-code";

/// A header of a gRPC request. Empty if the header is missing.
pub fn header<'a>(metadata: &'a MetadataMap, name: &str) -> &'a str {
    metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or("")
}
