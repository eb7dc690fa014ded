//! Runs a RaftMQ cluster as real processes, loads it, breaks it, and judges.
//!
//! - [`cluster`]: starts, kills and asks the processes of the `raftmq` binary.
//! - [`net`], [`disk`]: what the processes stand on, where it can be broken.
//! - [`fault`]: what is broken. [`drill`]: when, and what must hold then.
//! - [`load`]: what applications do meanwhile.
//! - [`history`]: what was done and seen, one line each.
//! - [`check`]: pure functions from histories to findings.
//! - [`report`]: a run for people and for machines.
//! - [`selftest`]: shows that bugs are caught. [`probe`]: what the machine allows.
//! - [`compare`]: the same load and faults for RaftMQ and for [`rocketmq`], side by side.
//! - [`driver`]: official clients, whose drivers under `clients/` carry out commands; [`driver_load`]: the same under
//!   load; [`figures`]: what faults did to their messages.
//!
//! Invariants: every wait is bounded; every process that was started is killed when its owner is
//! dropped, by its own id; a judgement depends on histories only, never on the running cluster.
//!
//! Not here: any code of the server. The binary is a black box, reached as operators reach it.

pub mod check;
pub mod cluster;
pub mod compare;
pub mod disk;
pub mod drill;
pub mod driver;
pub mod driver_load;
pub mod fault;
pub mod figures;
pub mod history;
pub mod load;
pub mod net;
mod owner;
pub mod paths;
pub mod place;
pub mod probe;
pub mod process;
pub mod report;
pub mod rocketmq;
pub mod selftest;
mod shard;
mod wait;

pub use shard::Shard;
use wait::must;
pub use wait::{Unmet, report_measurement, until};
