//! One accept loop, with limits, for every port of every server.
//!
//! On a port for gRPC, plaintext and TLS are taken alike. Official RocketMQ clients disagree about TLS:
//! Java and Go use it unless told otherwise, Node and Rust do not. So the server looks at the first byte
//! a client sends (22 opens a TLS handshake) and treats the connection accordingly. A node that relays
//! greets as `checked` says.
//!
//! ```text
//! bind -> accept loop -> one task a connection: TLS? HTTP/2 preface? -> Incoming -> tonic
//!           |                  at most `silence_max`                   -> serve_http
//!           at most `connections_max`; the oldest that nobody keeps makes room
//! ```
//!
//! Invariants: what comes out of [`Incoming`] has sent the HTTP/2 preface; a silent, slow or wrong
//! client never delays the accepting of others; every limit that is hit shows in a metric.
//!
//! With the certificate of a CA, servers and operators of one cluster know each other ([`Role`]), and ports may be for them
//! alone. [`channel`] is how they connect.
//!
//! Not here: HTTP/2 itself and its keep-alive (tonic's), the PROXY protocol.

mod accept;
mod authority;
mod checked;
mod connect;
mod connection;
mod handshake;
mod http;
mod inspect;
mod limits;
mod metrics;
mod places;
mod requests;
mod tls;
mod unsent;

pub use self::metrics::RefusalLog;
pub use accept::Incoming;
pub use accept::Listener;
pub use authority::Authority;
pub use authority::Issued;
pub use connect::channel;
pub use connect::checked_channel;
pub use connect::is_loopback;
pub use connect::stream;
pub use connection::Connection;
pub use http::serve_http;
pub use inspect::certificate_end_at;
pub use limits::Limits;
pub use limits::Shares;
pub use places::BegunCall;
pub use places::Caller;
pub use requests::ARRIVAL_MAX;
pub use requests::ByOwner;
pub use requests::Counted;
pub use requests::HeldBytes;
pub use requests::HeldRequest;
pub use requests::Hindrance;
pub use requests::Requests;
pub use tls::Certificates;
pub use tls::NODE_NAME;
pub use tls::Plaintext;
pub use tls::Role;
pub use tls::Tls;
pub use tls::TlsError;
pub use tls::connect_as_operator;
pub use tls::first_certificate_to_end;
pub use tls::reload;
pub use unsent::answered_at_end;
pub use unsent::hold_data_until_sent;
pub use unsent::hold_until_sent;
