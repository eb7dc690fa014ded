//! The broker's front end for the RocketMQ 5 gRPC API (`apache.rocketmq.v2`) and the admin gRPC
//! service.
//!
//! This crate decodes each request, translates it for the protocol-independent `Service`, and
//! encodes the response. In RocketMQ, the proxy has this role.
//!
//! # Structure
//!
//! - [`AdmissionLayer`] wraps the client API. It authenticates each request and limits its size,
//!   arrival time and memory before the body is decoded.
//! - [`MessagingService`] implements the client API, with helpers in `receive`, `telemetry` and
//!   `subscribe_lite`. `message` converts messages to and from log records.
//! - `commit` implements RaftMQ's own `TransactionService`, which [`TransactionLayer`] serves.
//! - [`admin`] builds the routes of the admin port. `raftmq-core` implements the `Admin` service.
//! - [`json_api`] translates the console's JSON sends and receives into client API requests.
//!
//! # Errors
//!
//! RocketMQ clients expect almost every error as a successful gRPC response with an error status in
//! its body, and `codes` maps broker errors to these statuses. Rejected telemetry settings and the
//! `Admin` service use ordinary gRPC errors.
//!
//! # Concurrency
//!
//! Requests run concurrently in tonic's tasks, and this crate spawns no tasks. A request counts
//! against the node's memory budget from its first byte, and a large response counts until it has
//! been sent.

pub mod admin;
mod admission;
mod client_kind;
mod codes;
mod commit;
pub mod json_api;
mod message;
mod messaging;
mod receive;
mod subscribe_lite;
mod telemetry;

pub use self::admission::{AdmissionLayer, STREAM_BYTES, TransactionLayer};
pub use self::messaging::MessagingService;
