//! The network transport of RaftMQ's servers: accept loop, connection limits, TLS and outbound
//! connections.
//!
//! A gRPC port accepts both plaintext and TLS, because the official RocketMQ clients have different
//! defaults: Java and Go use TLS, Node and Rust do not. The server detects the protocol from the
//! first byte of a connection (22 starts a TLS handshake). A node that forwards admin requests
//! without TLS starts with a magic prefix and then sends CRC-protected records; see
//! [`crc_channel`]. The peer port also accepts the framed protocol; see
//! [`Listener::route_framed_to`].
//!
//! ```text
//! bind -> accept loop -> handshake task per connection -> Incoming -> tonic, remoting, AMQP or HTTP/1
//!              |                      |
//!       connection limit      handshake timeout
//! ```
//!
//! [`Listener`] binds a port and applies its [`Limits`]. [`RequestBudget`] bounds the memory of
//! in-flight requests. If a CA is configured, the servers and operators of a cluster authenticate
//! each other with mutual TLS, and a port can require a minimum [`Role`]. [`channel`] opens the
//! corresponding outbound connections.
//!
//! # Invariants
//!
//! - Every connection that [`Incoming`] yields has completed protocol detection; a gRPC connection
//!   has sent the HTTP/2 preface.
//! - An idle, slow or malformed client never delays accepting other clients.
//! - Every connection that the accept loop rejects or evicts is counted in a metric, except for a
//!   [`probe`] whose handshake fails.
//!
//! HTTP/2 itself and its keep-alive are left to tonic.

mod accept;
mod authority;
mod budgeted_service;
mod connect;
mod connection;
mod connection_slots;
mod crc_stream;
mod handshake;
mod handshake_error;
mod http;
mod inspect;
mod limits;
mod metrics;
mod named_listener;
mod pings;
pub mod probe;
mod proxy;
mod quota;
pub mod rejections;
mod requests;
mod resolver;
mod response_body;
mod role;
mod streams;
mod tls;
mod trial;

pub use self::metrics::RejectionLogLimiter;
pub use accept::{Incoming, Listener};
pub use authority::{Authority, IssuedCertificate};
pub use budgeted_service::{AdmissionError, BudgetedService};
pub use connect::{
    broker_channel, broker_crc_channel, broker_stream, channel, connect_tcp, crc_channel,
    is_certificate_error, is_loopback, stream,
};
pub use connection::Connection;
pub use connection_slots::{ConnectionHandle, ConnectionInfo, RequestGuard, track_response};
pub use handshake::FRAMED_FIRST_BYTE;
pub use http::serve_http;
pub use inspect::fetch_certificate_expiry;
pub use ipnet::IpNet;
pub use limits::{ConnectionBudget, Limits, TRANSFER_TIMEOUT};
pub use named_listener::NamedListener;
pub use pings::{ArrivalWatch, confirm_arrival};
pub use quota::{BytesByOwner, Quota, QuotaPermit, Requester, Tenant, UserId, is_fair_share};
pub use requests::{MemoryUsage, RequestBudget, RequestPermit};
pub use resolver::{remember, resolve};
pub use response_body::{hold_data_until_sent, hold_until_sent};
pub use role::{BROKER_NAME, NAME_SERVER_NAME, NODE_NAME, Role};
pub use streams::{StreamBudget, read_ahead};
pub use tls::{
    Certificates, Plaintext, Tls, TlsError, earliest_certificate_expiry, init_operator_tls, reload,
};
