//! A whole group in one thread: its nodes, their disks and links, in virtual time.
//!
//! Everything runs on one tokio runtime whose clock is paused: when no task can make progress, time jumps to
//! the next timer. So nothing here waits, and one seed gives one run. What chance decides is drawn
//! from one generator ([`draw`]); every event is noted in one trace whose hash tells two runs apart.
//!
//! A node is a [`Process`]: its tasks are polled only while it lives. A killed one is never polled
//! again, so nothing of it tidies up, as with `kill -9`; files and links know it is dead.
//!
//! Not here: which faults happen and what must hold (the crate `raftmq-simulation`).

pub mod disk;
mod draw;
#[allow(dead_code, reason = "like `std::fs`, it offers more than is used at a time")]
pub mod fs;
pub mod net;
mod per_node;
mod process;
pub mod sync;
mod tables;
pub mod task;
mod thread;
pub mod time;
pub mod trace;

pub use self::disk::Disk;
pub use self::draw::draw;
pub use self::per_node::PerNode;
pub use self::process::Process;
pub use self::tables::Tables;
pub use self::tables::Writes;
