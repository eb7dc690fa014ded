//! Integration tests that run broker groups of real nodes inside the test process.
//!
//! The modules share one test binary, because each binary takes long to build. The `tls` test has a
//! separate binary, because a node's certificate is process-wide. Tests that compare running times
//! are in `benches/complexity.rs`.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(missing_docs)]

mod access;
mod admin;
#[path = "../amqp_client/mod.rs"]
mod amqp_client;
mod amqp_port;
mod broadcasting;
#[path = "../cluster/mod.rs"]
mod cluster;
mod commit_api;
mod compressed;
mod console;
mod corruption;
mod find;
mod flow;
mod group;
mod jms_destinations;
mod limits;
mod lite;
mod neighbours;
mod outcomes;
mod pull;
mod readers;
mod registry;
mod remoting;
#[path = "../../state/tests/replica/mod.rs"]
mod replica;
mod retention;
mod scan;
mod tiering;
mod tools;
mod workloads;
