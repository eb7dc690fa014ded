//! Admission control: the limits that decide whether a node accepts a request.
//!
//! [`memory`] bounds the bytes of requests and responses in flight, `disk` rejects sends when a
//! disk of the broker group is nearly full, `rate` enforces the rate limits of topics and consumer
//! groups, and `audit` limits the rate of audit log lines. All state is local to the node.

pub(crate) mod audit;
pub mod disk;
pub mod memory;
pub mod rate;
