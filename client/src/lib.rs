//! A client of `apache.rocketmq.v2.MessagingService`, as an official SDK behaves on the wire.
//!
//! ```text
//! QueryRoute(endpoint) -> Route: the queues of a topic, each at a broker
//! Telemetry(broker)    -> Session: settings are exchanged before the first call to a broker
//! SendMessage(broker), ReceiveMessage(broker), AckMessage(broker)
//! ```
//!
//! [`Producer`] and [`Consumer`] hold one connection to each broker. A failed call goes to the next
//! broker name at once, as all official clients do; a message keeps its id, so that a server which
//! remembers ids stores it once. Every error says whether the call may have taken effect
//! ([`CallError::outcome`]), which is what an oracle of lost messages needs to know.
//!
//! Not here: compression, local caches, push consumers, attempt ids, transactions.

mod admin;
mod consumer;
mod error;
mod identity;
mod link;
mod links;
mod message;
mod message_id;
pub mod probe;
mod producer;
mod pull;
pub mod remoting;
mod route;
mod session;

pub use admin::Admin;
pub use admin::AdminError;
pub use admin::Answers;
pub use admin::gather;
pub use consumer::Consumer;
pub use consumer::ConsumerOptions;
pub use consumer::ReceiveOptions;
pub use consumer::Received;
pub use error::CallError;
pub use error::Outcome;
pub use message::Delivery;
pub use message::OutgoingMessage;
pub use message_id::MessageId;
pub use message_id::ParseMessageIdError;
pub use producer::Attempt;
pub use producer::Producer;
pub use producer::ProducerOptions;
pub use producer::SendError;
pub use producer::Sent;
pub use pull::PullOptions;
pub use pull::Pulled;
pub use route::Broker;
pub use route::Queue;
pub use route::Route;

use std::env;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use raftmq_listener::Plaintext;
use raftmq_listener::TlsError;
use raftmq_listener::connect_as_operator;
use raftmq_proto::signature::Credentials;

/// How long a client waits for the answer to one call, without counting what it asked the server
/// to wait: what official clients wait.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// As whom this process signs its calls: `RAFTMQ_ACCESS_KEY` and `RAFTMQ_SECRET_KEY`, where both are set. In the
/// environment of a broker, it is otherwise the first user.
pub fn credentials() -> Option<Credentials> {
    let keys = env::var("RAFTMQ_ACCESS_KEY").ok().zip(env::var("RAFTMQ_SECRET_KEY").ok());
    if let Some((access_key, secret_key)) = keys {
        return Some(Credentials { access_key, secret_key });
    }
    let first_user = env::var("RAFTMQ_FIRST_USER").ok()?;
    let first_user = match first_user.strip_prefix('@') {
        Some(file) => fs::read_to_string(file).ok()?,
        None => first_user,
    };
    first_user.trim_end().parse().ok()
}

/// Makes new connections use TLS, if `RAFTMQ_TLS_CA` names the file of a CA. The client certificate is in the files
/// `RAFTMQ_TLS_CERTIFICATE` and `RAFTMQ_TLS_KEY`. With `RAFTMQ_PLAINTEXT=everybody`, servers without TLS are reached,
/// too. Must be called once, and within a tokio runtime.
///
/// # Errors
/// A file that is of no use.
pub fn use_certificates() -> Result<(), TlsError> {
    let file = |name| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let Some(ca) = file("RAFTMQ_TLS_CA") else { return Ok(()) };
    let own = file("RAFTMQ_TLS_CERTIFICATE").zip(file("RAFTMQ_TLS_KEY"));
    let is_for_all = env::var("RAFTMQ_PLAINTEXT").is_ok_and(|who| who == "everybody");
    connect_as_operator(ca, own, is_for_all.then_some(Plaintext::Everybody))
}

/// `host:port,host:port` as a list, the way endpoints are written in options and variables.
pub fn addresses(list: &str) -> Vec<String> {
    list.split([',', ';'])
        .map(str::trim)
        .filter(|address| !address.is_empty())
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn addresses_are_separated_by_commas_or_semicolons() {
        assert_eq!(super::addresses("a:1, b:2;c:3,"), ["a:1", "b:2", "c:3"]);
        assert!(super::addresses(" ").is_empty());
    }
}
