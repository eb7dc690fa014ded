//! Integration tests that run `raftmq` as child processes, and tests of the client library. They
//! share one test binary, because each binary is slow to build.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod backup;
mod binary;
mod client;
mod cluster;
mod diagnosis;
mod fake;
mod groups;
mod members;
mod permissions;
mod recover;
mod security;
