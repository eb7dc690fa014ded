//! The replicated commit log of one broker group: bytes, indexes and terms.
//!
//! ```text
//!   RaftHandle::propose --> openraft --> log_store --> commit_log (segments, group commit)
//!                               |  \
//!                               |   network --> the other nodes
//!                               v
//!                         state_machine --> Apply (the broker) --> state (RocksDB)
//! ```
//!
//! The replicated `manifest` says where each sealed segment is. `segments` obtains entries from the
//! disk, the object store or a peer, and makes the disk match the manifest. `offline` makes a new
//! group from the data of a stopped one.
//!
//! Positions, each of which never passes the next:
//! `raft_first <= applied + 1 <= committed + 1 <= last + 1`. What is committed is on
//! the disks of a majority, though not necessarily on this node's.
//!
//! Not here: topics, queues, messages. openraft is named here and in `env` only.

pub mod apply;
pub mod commit_log;
mod feature_level;
mod files;
mod group;
mod group_file;
pub mod log_store;
pub mod manifest;
mod network;
pub mod objects;
pub mod offline;
mod recent;
mod segments;
pub mod snapshot;
mod start_clock;
pub mod state;
pub mod state_machine;
mod types;

pub use commit_log::FlushMode;
pub use group::Added;
pub use group::ChangeError;
pub use group::Leadership;
pub use group::MemberInfo;
pub use group::ProposeError;
pub use group::RaftConfig;
pub use group::RaftEnd;
pub use group::RaftGroup;
pub use group::RaftHandle;
pub use group::RecordPlace;
pub use group::StartError;
pub use start_clock::ahead_ms;
pub use types::Body;
pub use types::Node;
pub use types::NodeId;
pub use types::Reply;
pub use types::TypeConfig;
