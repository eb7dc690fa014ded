//! The replicated commit log of one broker group (a Raft group of brokers), built on openraft.
//!
//! ```text
//!        Member::submit --> openraft --> log_store --> commit_log (segments, group commit)
//!                               |  \
//!                               |   network --> the other nodes
//!                               v
//!                         state_machine --> Apply (the broker) --> state (RocksDB)
//! ```
//!
//! Entry bodies are opaque bytes here; topics, queues and messages belong to the broker.
//! [`RaftGroup`] runs a node, and the broker proposes and reads through its [`RaftHandle`]. Only
//! this crate and `raftmq-env` use openraft directly.
//!
//! The replicated `state::manifest` records where each sealed (closed) segment is stored.
//! `segments` reads entries from the local disk, the object store or a peer, and repairs the disk
//! to match the manifest. `offline` creates a new group from the data of a stopped group.
//!
//! Invariant on log indexes: first unpurged <= applied + 1 <= committed + 1 <= last + 1. A
//! committed entry is on the disks of a quorum, which need not include this node.
//!
//! Raft and `apply` run on one dedicated thread, and another one writes the log. "Raft thesis" in
//! comments refers to Ongaro, *Consensus: Bridging Theory and Practice* (2014).
//!
//! # Examples
//!
//! Append an entry to a local commit log and read it back:
//!
//! ```rust
//! use raftmq_raft_store::commit_log::{CommitLog, LogConfig, LogPosition, format};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let directory = tempfile::tempdir()?;
//! let log = CommitLog::open(LogConfig {
//!     directory: directory.path().to_owned(),
//!     node_id: 1,
//!     group_hash: 7,
//!     can_rejoin: false,
//!     on_fatal: std::sync::Arc::new(|error| panic!("disk failure: {error}")),
//! })?;
//!
//! let frame = format::encode_frame(1, 0, format::FrameKind::Normal, b"hello");
//! log.append(vec![(LogPosition { term: 1, index: 0 }, frame)], |_| ()).await?;
//! log.flush().await?;
//!
//! let entry = format::decode_frame(&mut log.read(0)?)?;
//! assert_eq!(&entry.body[..], b"hello");
//! # Ok(())
//! # }
//! ```

mod ballast;
pub mod clock;
pub mod commit_log;
mod config;
mod error;
mod feature_level;
mod files;
mod group_id;
mod latency;
mod log_index;
pub mod log_store;
mod network;
mod node;
pub mod objects;
pub mod offline;
mod outages;
mod problems;
mod segments;
mod sites;
pub mod snapshot;
pub mod state;
pub mod state_machine;
pub mod timer;
mod types;

pub use commit_log::Flush;
pub use config::RaftConfig;
pub use error::{MemberError, ProbeError};

pub use log_index::LogIndex;
pub use network::{broken_connection, connect_for_forwarding, is_refused, status_text};
pub use node::start::effective_segment_bytes;
pub use node::{
    ChangeError, FatalError, ForwardingServer, Leadership, Member, MemberInfo, PeerRoutes,
    ProposeError, RaftGroup, RaftHandle, RecordHint, RecordLocation, StartError, StateSizes,
    TRIAL_BYTES_MAX,
};
pub use problems::Problems;
pub use types::{Body, Node, NodeId, Reply, TypeConfig};

const VERSION: &str = env!("CARGO_PKG_VERSION");
