//! The admin API of a RaftMQ broker node, which the admin port, the HTTP API and `mqadmin` share.
//!
//! - [`service`] authorizes a request, routes it to the responsible node or to several broker
//!   groups, and writes the audit log.
//! - [`handlers`] executes it, with one module for each kind of resource.
//! - [`shared_ids`] queries all nodes for the client IDs that several processes use.
//! - [`problems`] computes the one list of problems that the status, `raftmq doctor`, the console and
//!   the metrics show.
//! - [`replica`] reads this node's state for a protocol that has its own admin responses.
//! - [`statistics`] computes the lists, rates and time series that the console shows.

mod absent;
pub mod client_error;
pub mod handlers;
pub mod problems;
pub mod replica;
#[cfg(test)]
mod scale_test;
pub mod service;
pub mod shared_ids;
pub mod statistics;
