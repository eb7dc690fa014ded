//! Jepsen-style fault injection tests for RaftMQ.
//!
//! A *drill* starts a cluster of real processes, runs workloads against it, injects faults, and
//! records every operation in a history. Checkers then search the history for violations.
//!
//! [`raftmq_test_cluster`] starts the processes, [`raftmq_workload`] records the history, and
//! [`raftmq_history`] checks it.
//!
//! - [`disk`] provides file systems that can be made to fail.
//! - [`fault`] is the nemesis: it injects and heals faults.
//! - [`drill`] combines a fault schedule with workloads and expectations.
//! - [`load`] contains the workloads that need official clients or access to each node.
//! - [`selftest`] verifies that the drills detect injected bugs.
//! - [`soak`] runs three broker groups for a long time, and also checks their resource usage.
//! - [`probe`] detects which drill requirements the machine meets.
//! - [`compare`] runs the same workload and faults against RaftMQ and [`rocketmq`].
//! - [`driver`] controls the official clients through the driver programs in `clients/`.
//!   [`driver_workload`] runs workloads with them, and [`fault_stats`] computes per-fault
//!   statistics.
//! - [`mod@bench`] contains the benchmark programs that are not part of the product.
//!
//! # Invariants
//!
//! - Every wait has a timeout.
//! - Every child process is killed, by its process ID, when its owner is dropped.
//! - Checkers read only the history, never the running cluster.
//! - The server is a black box: the harness uses the same interfaces as an operator.

pub mod bench;
pub mod compare;
pub mod disk;
pub mod drill;
pub mod driver;
pub mod driver_workload;
pub mod fault;
pub mod fault_stats;
pub mod load;
pub mod probe;
pub mod rocketmq;
pub mod selftest;
mod shard;
pub mod soak;
mod system;

pub use shard::Shard;
