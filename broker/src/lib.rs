//! A broker node: topics, queues, groups; the life of a message.
//!
//! Each module uses only modules that come after it here (`layers_test` checks that):
//!
//! | layer | modules | what it does |
//! |---|---|---|
//! | process | `simulation`, `fuzzing`, `broker`, `end` | puts a node together, starts and stops it |
//! | protocols | `http`, `console`, `remoting`, `grpc` | decode a request, encode the answer |
//! | service | [`service`] | checks a call of a client or an operator, brings it to the leader |
//! | rules | `admin`, `background`, `produce`, `consume` | decide what happens to messages, and do what operators ask |
//! | node | `call`, `gauges`, `node`, `lanes`, `metrics`, `refusal`, `config` | what the rules share |
//! | log | [`log`] | a decision becomes part of a log entry |
//! | state | [`state`] | every replica carries it out in the same way |
//!
//! `docs/message-path.md` follows one message through the code.
//!
//! Not here: consensus and files (`raft-store`), routes of other groups (`namesrv`).

mod admin;
mod background;
mod broker;
mod call;
mod config;
mod console;
mod consume;
mod end;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod gauges;
mod grpc;
mod http;
mod lanes;
#[cfg(test)]
mod layers_test;
pub mod log;
mod metrics;
mod node;
mod produce;
mod refusal;
mod remoting;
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
pub use end::end_process;
pub use end::flush_log_at_end;
pub use raftmq_env::DamagedTables;
pub use raftmq_raft_store::RaftEnd;
pub use state::Applier;
pub use state::command;
pub use state::rules::may_send;
