//! A client for `apache.rocketmq.v2.MessagingService` that behaves like the official SDKs on the
//! wire.
//!
//! ```text
//! QueryRoute(endpoint) -> Route: the queues of a topic and their brokers
//! Telemetry(broker)    -> Session: settings are exchanged before the first request to a broker
//! SendMessage(broker), ReceiveMessage(broker), AckMessage(broker)
//! ```
//!
//! [`Producer`] and [`Consumer`] hold one connection per broker. Like the official clients, they
//! fail over to the next broker immediately. A retried message keeps its ID, so that a server with
//! deduplication stores it once. Every error reports whether the request may have taken effect
//! ([`RpcError::outcome`]), which tests need in order to detect lost messages.
//!
//! [`Admin`] calls RaftMQ's admin service, [`wire`] makes single requests without retries,
//! [`probe`] sends diagnostic requests, and [`remoting`] implements RocketMQ's remoting protocol.
//!
//! Compression, local message caches and push consumers are not supported. Transactions are
//! available only through [`wire`].
//!
//! # Examples
//!
//! The addresses in the first three examples are those of `raftmq dev`.
//!
//! Create a topic and a consumer group:
//!
//! ```no_run
//! use raftmq_client::Admin;
//! use raftmq_proto::rpc;
//! use raftmq_proto::raftmq::{CreateGroupRequest, CreateTopicRequest};
//!
//! # async fn example() -> Result<(), raftmq_client::AdminError> {
//! let admin = Admin::discover(vec!["127.0.0.1:8081".to_owned()]);
//! let topic = CreateTopicRequest { name: "orders".to_owned(), ..Default::default() };
//! admin.call(topic, rpc::CREATE_TOPIC).await?;
//! let group = CreateGroupRequest { name: "billing".to_owned(), ..Default::default() };
//! admin.call(group, rpc::CREATE_GROUP).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Send a message:
//!
//! ```no_run
//! use raftmq_client::{OutgoingMessage, Producer, ProducerOptions};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let options = ProducerOptions::new(vec!["127.0.0.1:8081".to_owned()], "orders");
//! let producer = Producer::start(options).await?;
//! let receipt = producer.send(&OutgoingMessage::new("order 17")).await?;
//! println!("stored {} at offset {}", receipt.message_id, receipt.queue_offset);
//! producer.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! Receive a batch and acknowledge it:
//!
//! ```no_run
//! use raftmq_client::{Consumer, ConsumerOptions, ReceiveOptions};
//!
//! # async fn example() -> Result<(), raftmq_client::RpcError> {
//! let options = ConsumerOptions::new(vec!["127.0.0.1:8081".to_owned()], "orders", "billing");
//! let consumer = Consumer::start(options).await?;
//! let received = consumer.receive_round_robin(ReceiveOptions::default()).await?;
//! for delivery in &received.deliveries {
//!     println!("{}", String::from_utf8_lossy(&delivery.body));
//! }
//! for result in consumer.ack(&received.deliveries).await? {
//!     result?;
//! }
//! consumer.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! Find out whether a failed request may have taken effect:
//!
//! ```
//! use raftmq_client::{Outcome, Producer, ProducerOptions};
//!
//! # #[tokio::main]
//! # async fn main() {
//! // Nothing listens on port 1.
//! let options = ProducerOptions::new(vec!["127.0.0.1:1".to_owned()], "orders");
//! let Err(error) = Producer::start(options).await else { panic!("a server responded") };
//! assert_eq!(error.outcome(), Outcome::NotApplied);
//! assert!(error.is_retryable());
//! # }
//! ```

mod admin;
mod connection;
mod consumer;
mod discovery;
mod error;
mod identity;
mod message;
mod message_id;
mod pool;
pub mod probe;
mod producer;
mod pull;
pub mod remoting;
mod route;
mod security;
mod session;

pub use admin::{Admin, AdminError, Missing};
pub use consumer::{Consumer, ConsumerOptions, ReceiveOptions, Received};
pub use error::{ConnectError, Outcome, RpcError};
pub use message::{Delivery, OutgoingMessage};
pub use message_id::{MessageId, ParseMessageIdError};
pub use producer::{FailedAttempt, Producer, ProducerOptions, SendError, SendReceipt};
pub use pull::{PullOptions, Pulled};
pub use route::{Broker, Queue, Route};
pub use security::{Security, UnpairedVariable, credentials};

use std::time::Duration;

/// The layer below [`Producer`] and [`Consumer`]: a connection to one server, on which each call is
/// one request.
pub mod wire {
    pub use crate::connection::Connection;
    pub use crate::identity::Identity;
    pub use crate::message::resource;
    pub use crate::producer::publishing;
    pub use crate::session::{Session, TransactionCheck};
}

/// The timeout of one request, excluding any long-polling time. It matches the default of the
/// official clients.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Splits a list of `host:port` addresses separated by commas or semicolons, as used in options and
/// environment variables.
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
