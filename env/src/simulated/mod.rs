//! A deterministic simulation of a broker group's nodes, disks and network, on one thread and in
//! virtual time.
//!
//! Everything runs on one tokio runtime with a paused clock: when no task can make progress, time
//! jumps to the next timer. No real time is spent waiting, and a seed determines the whole run. All
//! randomness comes from one generator ([`draw`]), and every event is recorded in one trace, whose
//! hash identifies the run.
//!
//! Each node is a [`Process`], whose tasks are polled only while it is alive. A killed process is
//! never polled again and performs no cleanup, as with `kill -9`. Its file and network operations
//! no longer have any effect.
//!
//! The `raftmq-simulation` crate injects the faults and checks the invariants.

mod clock;
pub mod disk;
mod draw;
#[allow(dead_code, reason = "mirrors `std::fs`, including items that are currently unused")]
pub mod fs;
mod kv_store;
pub mod net;
mod per_node;
mod process;
pub mod sync;
pub mod task;
mod thread;
pub mod time;
pub mod trace;

pub use self::disk::Disk;
pub use self::draw::draw;
pub use self::kv_store::{KvBatch, KvStore};
pub use self::per_node::PerNode;
pub use self::process::Process;
