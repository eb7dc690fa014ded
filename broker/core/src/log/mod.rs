//! The broker's interface to the Raft log.
//!
//! - `proposer` batches commands into log entries.
//! - `clock` provides the timestamps of the entries.
//! - `record` holds a message together with its stored encoding.
//!
//! The `raftmq-state` crate defines the commands and their effects. The `raftmq-raft-store` crate
//! implements the log itself.

pub mod clock;
pub mod proposer;
mod record;

pub use self::record::Record;
