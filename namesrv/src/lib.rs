//! The name server, which lets clients discover the brokers that serve a topic.
//!
//! ```text
//! leaders of broker groups --Register--> RouteTable <--QueryRoute, QueryAssignment-- clients
//! ```
//!
//! [`NameServer`] serves gRPC and the RocketMQ remoting protocol. It handles route queries from the
//! in-memory [`route_table::RouteTable`] and forwards other gRPC client requests to a broker. All
//! Tokio tasks share the table behind a read-write lock. A broker group is one Raft group of
//! brokers.
//!
//! # Invariants
//!
//! - Nothing is persisted. Every route was registered by a leader within the last
//!   [`route_table::TTL_MAX`], so a restarted name server is up to date after one heartbeat from
//!   each broker group.
//! - If two nodes claim to lead the same group, the higher Raft term wins.
//! - Every size and count that a remote peer controls is bounded.
//!
//! Name servers do not communicate with each other. Route queries are not authenticated. If a CA is
//! configured, registration requires a broker certificate.

mod admission;
pub mod config;
pub mod http;
mod metrics;
mod remoting;
mod response_budget;
pub mod route_table;
mod rpc;
mod server;
pub mod simulation;

pub use config::Config;
pub use server::{NameServer, StartError};
