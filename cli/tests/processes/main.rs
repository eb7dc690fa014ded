//! `raftmq` in processes of its own, and its client library. One program, since each takes long to build.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod backup;
mod binary;
mod client;
mod cluster;
mod diagnosis;
mod fake;
mod groups;
mod members;
mod recover;
mod security;
