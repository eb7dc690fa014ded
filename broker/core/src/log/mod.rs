//! The broker's interface to the Raft log.
//!
//! - `proposer` batches commands into log entries.
//! - `record` holds a message together with its stored encoding.
//!
//! The `raftmq-state` crate defines the commands and their effects. The `raftmq-raft-store` crate
//! implements the log itself.

mod pipeline;
pub mod proposer;
mod record;
mod window;

pub use self::record::Record;
