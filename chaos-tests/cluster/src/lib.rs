//! Starts clusters of `raftmq` processes, for the CLI's tests, the client tests and the drills.
//!
//! - [`node`] starts the servers. Its functions block, and need no runtime.
//! - [`cluster`] combines name servers and broker groups, and queries them through the admin API.
//! - [`site`] and [`shim`] determine a server's address, network, disk and clocks.
//! - [`net`] injects faults between the servers.
//!
//! Every wait has a timeout, and every process is killed when its owner is dropped.

pub mod cluster;
pub mod compile;
pub mod host;
pub mod launch;
pub mod net;
pub mod node;
pub mod owner;
pub mod paths;
pub mod process;
pub mod shim;
pub mod site;
pub mod tool;
mod wait;

pub use wait::{ClusterFailure, eventually, eventually_blocking, report_measurement};
