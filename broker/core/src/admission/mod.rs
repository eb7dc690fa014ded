//! Admission control: the limits that decide whether a node accepts a request.
//!
//! [`memory`] bounds the bytes of requests and responses in flight, `disk` rejects sends when a
//! disk of the broker group is nearly full, `rate` enforces the rate limits of topics and consumer
//! groups, `audit` limits the rate of audit log lines, `trail` bounds the events of the audit trail,
//! and `authentication` throttles the guessing of secret keys.
//! `state` bounds the replicated state that clients add. [`limits`] sizes the
//! budgets. [`workers`] shares the CPU time for heavy steps between tenants. All state is local to
//! the node.

pub mod audit;
pub(crate) mod authentication;
pub mod disk;
pub mod limits;
pub mod memory;
pub mod rate;
pub(crate) mod state;
pub(crate) mod trail;
pub mod workers;
