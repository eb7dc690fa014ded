//! The RaftMQ broker: a Raft-replicated, RocketMQ-compatible message broker node.
//!
//! [`Broker`] runs one node from a [`Config`]. The nodes of a *broker group* form one Raft group.
//! Any node accepts gRPC and remoting requests and forwards them to the leader. The leader proposes
//! commands to the Raft log, and every replica applies the committed commands deterministically
//! with its [`Applier`].
//!
//! Requests run on the Tokio runtime that starts the broker. Reads that may wait for the disk run
//! on blocking threads.
//!
//! Each module may depend only on the modules listed after it (`layers_test` enforces this):
//!
//! | layer | modules | responsibility |
//! |---|---|---|
//! | process | `simulation`, `fuzzing`, `broker`, `fatal` | assembles, starts and stops a node |
//! | protocols | `http`, `console`, `remoting`, `grpc` | decodes requests and encodes responses |
//! | service | [`service`] | authorizes requests and routes them to the leader |
//! | handlers | `admin`, `background`, `produce`, `consume` | messaging and admin logic |
//! | node | `request`, `gauges`, `node`, `dispatch`, `metrics`, `error`, `config` | shared context |
//! | log | [`log`] | batches commands into log entries |
//! | state | [`state`] | applies commands deterministically on every replica |
//!
//! `docs/message-path.md` follows one message through the code. Consensus and storage are in the
//! `raft-store` crate, and cluster-wide routing is in `namesrv`.

mod admin;
mod background;
mod broker;
mod config;
mod console;
mod consume;
mod dispatch;
mod error;
mod fatal;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod gauges;
mod grpc;
mod http;
#[cfg(test)]
mod layers_test;
pub mod log;
mod metrics;
mod node;
mod produce;
mod remoting;
mod request;
#[cfg(test)]
mod scale_test;
mod service;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod state;

pub use broker::Broker;
pub use broker::StartError;
pub use config::Config;
pub use config::FlushMode;
pub use config::Member;
pub use config::Plaintext;
pub use config::Settings;
pub use config::Timing;
pub use config::Tls;
pub use fatal::fatal_exit;
pub use fatal::set_fatal_exit_hook;
pub use raftmq_env::CorruptStateStore;
pub use raftmq_raft_store::FatalError;
pub use state::Applier;
pub use state::acl::may_send;
pub use state::command;
