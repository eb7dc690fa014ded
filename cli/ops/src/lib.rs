//! The logic of the larger `raftmq` commands, without a command line.
//!
//! This crate prints nothing and reads no terminal. A function returns its result or a [`Failure`],
//! and a long operation reports its progress to a callback. Errors that an operation survives are
//! logged with `tracing`.
//!
//! - [`backup`] implements `raftmq backup` and the recovery of a broker group.
//! - [`copy`] implements `raftmq migrate`.
//! - [`definitions`] implements `raftmq export` and `raftmq apply`.
//! - [`diagnose`] implements `raftmq doctor`.
//! - [`site`] implements `raftmq site`.
//!
//! The other modules have the queries, values and formats that these share with other commands.

pub mod backup;
pub mod copy;
pub mod definitions;
pub mod diagnose;
mod failure;
pub mod impact;
pub mod membership;
pub mod message_file;
pub mod moves;
pub mod parse;
mod response;
pub mod settings;
pub mod site;
pub mod status;
pub mod text;
pub mod topic;

pub use self::failure::{Exit, Failure};
pub use self::response::ResponseJson;
