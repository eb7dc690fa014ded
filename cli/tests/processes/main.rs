//! Integration tests that run `raftmq` as child processes, and tests of the client library. They
//! share one test binary, because each binary is slow to build.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod address;
mod alerts;
mod amqp;
#[path = "../../../broker/tests/amqp_client/mod.rs"]
mod amqp_client;
mod audit;
mod backup;
mod binary;
mod catalog;
mod client;
mod client_rates;
mod clocks;
mod cluster;
mod conventions;
mod defaults;
mod definitions;
mod destinations;
mod destructive;
mod dev;
mod diagnosis;
mod examples;
mod fake;
mod groups;
mod json;
mod lag;
mod listeners;
mod members;
mod message_files;
mod moves;
mod observability;
mod permissions;
mod placement;
mod previews;
mod recover;
mod released;
mod routing;
mod security;
mod sign_in;
mod sites;
mod teams;
mod topology;
mod wait;
mod whole_cluster;
