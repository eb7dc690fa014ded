//! The protocol-independent core of a RaftMQ broker node.
//!
//! A protocol crate decodes a client request and passes it to [`service::Service`], which
//! authorizes it and forwards it to the leader. The leader's handler proposes commands to the Raft
//! log, and every replica applies them with the state machine in `raftmq-state`. Handlers and
//! background tasks share one [`node::Node`].
//!
//! Requests run on the Tokio runtime that starts the broker. Reads that may wait for the disk run
//! on blocking threads. A request may be retried after a leader change, so handlers are idempotent
//! or deduplicate.
//!
//! Each module may depend only on those after it in this table (`layers_test` enforces this):
//!
//! | layer | modules | responsibility |
//! |---|---|---|
//! | service | `service` | authorizes requests and routes them to the leader |
//! | handlers | `api_types`, `tasks`, `commit`, `outbox`, `produce`, `consume` | messaging logic |
//! | compatibility | `compat` | rules for remoting clients, which the handlers apply |
//! | context | `remote`, `request`, `gauges`, `node` | what a handler receives, and requests to other nodes |
//! | components | `clients`, `peers`, `dispatch`, `admission`, `metrics` | node-local state |
//! | base | `error`, `config`, `log` | errors, settings, and batching of commands into entries |

pub mod admission;
pub mod api_types;
pub mod clients;
pub mod commit;
pub mod compat;
pub mod config;
pub mod consume;
pub mod dispatch;
pub(crate) mod error;
pub mod gauges;
#[cfg(test)]
mod layers_test;
pub mod log;
pub mod metrics;
pub mod node;
mod outbox;
pub mod peers;
pub mod produce;
pub mod remote;
pub mod request;
pub mod service;
pub mod tasks;
