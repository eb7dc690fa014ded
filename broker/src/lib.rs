//! The RaftMQ broker: a Raft-replicated, RocketMQ-compatible message broker node.
//!
//! [`Broker`] runs one node from a [`Config`]. The nodes of a *broker group* form one Raft group.
//! This crate only wires the parts together, binds their ports, and starts and stops their tasks:
//!
//! | crate | responsibility |
//! |---|---|
//! | `raftmq-grpc`, `raftmq-remoting`, `raftmq-console` | decode requests and encode responses |
//! | `raftmq-admin` | executes admin requests, also across broker groups |
//! | `raftmq-catalog` | keeps the cluster's definitions, settings and members |
//! | `raftmq-core` | authorizes, forwards and executes requests; runs background tasks |
//! | `raftmq-filter` | evaluates tag and SQL92 filters |
//! | `raftmq-state` | applies commands deterministically on every replica |
//! | `raftmq-raft-store` | replicates and stores the log |
//!
//! All tasks run on the Tokio runtime that starts the broker. `broker/README.md`
//! follows one message through the code.

mod amqp;
mod broker;
mod fatal;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod http;
mod peers;
#[cfg(feature = "simulation")]
pub mod simulation;
mod tasks;

pub use broker::{Broker, StartError};
pub use fatal::{exit_immediately, fatal_exit, set_fatal_exit_hook};
pub use http::http_routes;
pub use peers::requests;
pub use raftmq_core::broker_settings;
pub use raftmq_core::config::{
    Config, Member, Plaintext, Settings, Timing, Tls, check_message_settings, cluster_setting_text,
    cluster_setting_texts, differing_settings, duration_text, durations_text, size_text,
};
pub use raftmq_env::CorruptStateStore;
pub use raftmq_raft_store::FatalError;
