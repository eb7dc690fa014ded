//! Tests of the broker's state machine without Raft: each test applies commands to a replica and
//! checks the replies and the resulting state.
//!
//! - `model` compares the state machine with a reference model, using random commands.
//! - `determinism` checks that replicas stay identical, whether or not they restart.
//! - `arbitrary` checks that no command can make the state machine panic.
//! - `released` checks this version against data directories written by released versions.
//!   `every_kind` helps to generate that data.
//! - `setup`, `move_steps` and `replica` provide fixtures. Each remaining module covers one feature.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(missing_docs)]

mod arbitrary;
mod backlog;
mod catalog;
mod claims;
mod commits;
mod compacted;
mod dead_letters;
mod deduplication;
mod deletion;
mod determinism;
mod early_pops;
mod every_kind;
mod fifo;
mod filters;
mod gaps;
mod index;
mod kept;
mod lite;
mod locks;
mod model;
mod move_steps;
mod moves;
mod outbox;
mod quarantine;
mod released;
#[path = "../replica/mod.rs"]
mod replica;
mod resets;
mod retention;
mod retries;
mod setup;
mod sizes;
mod timers;
mod totals;
mod transactions;
mod undelete;
mod users;
