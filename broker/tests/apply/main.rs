//! The state machine, one replica at a time and without Raft: commands go in, replies come out.
//!
//! `model` compares it with a simple one, `agreement` replicas with each other, `released` this version with earlier
//! ones (`every_kind` helps to write their data); the rest protects one promise each.

#![allow(clippy::unwrap_used, reason = "a test ends where it fails")]
#![allow(missing_docs)]

mod agreement;
mod compacted;
mod dead_letters;
mod definitions;
mod deletion;
mod every_kind;
mod fifo;
mod filters;
mod lite;
mod locks;
mod model;
mod released;
#[path = "../replica/mod.rs"]
mod replica;
mod resets;
mod retention;
mod setup;
mod timers;
mod totals;
mod transactions;
mod undelete;
mod users;
