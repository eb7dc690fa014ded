//! Disk and clock fault injection for the processes of a cluster.
//!
//! - [`volume`] gives each node a dedicated file system that can lose power or fill up.
//! - [`raftmq_test_cluster::shim`] delays, blocks or fails the system calls of one process, and skews its clocks.
//! - [`corruption`] corrupts the files of a stopped node.
//!
//! These modules never touch a disk, clock or file outside the run, and never set the host's clock.
//! Resources are removed when their owner is dropped. If a run is killed, the next run removes its
//! leftovers.
//!
//! The `fault` module chooses the target, such as the leader, and the time of each fault.

pub mod corruption;
pub mod volume;

mod stop;
