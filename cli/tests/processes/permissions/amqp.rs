//! The AMQP operations of the permission matrix.

use super::transport::{Outcome, credentials};
use crate::amqp_client::{Client, Reader, SASL_FAILED, SASL_REJECTED, message};
use crate::cluster::Node;

const DENIALS: [&str; 2] = [SASL_REJECTED, "amqp:unauthorized-access"];
const OUTAGES: [&str; 3] = [SASL_FAILED, "amqp:internal-error", "amqp:connection:forced"];

#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Send,
    /// A send on a link without an address, for which only the message names the topic.
    Relay,
    /// A transaction that sends.
    Commit,
    Consume,
    Subscribe,
    Browse,
}

impl Operation {
    pub const ALL: [Self; 6] =
        [Self::Send, Self::Relay, Self::Commit, Self::Consume, Self::Subscribe, Self::Browse];

    /// Runs the operation on a new connection, and returns the outcome with the text of any error.
    pub async fn send(self, node: &Node, user: &str, topic: &str) -> (Outcome, String) {
        let Err(error) = self.run(node, user, topic).await else {
            return (Outcome::Succeeded, String::new());
        };
        let outcome = if DENIALS.iter().any(|text| error.contains(text)) {
            Outcome::Denied
        } else if OUTAGES.iter().any(|text| error.contains(text)) {
            Outcome::Unavailable
        } else {
            Outcome::Failed
        };
        (outcome, error)
    }

    async fn run(self, node: &Node, user: &str, topic: &str) -> Result<(), String> {
        let secret = credentials(user).secret_key;
        let mut client = Client::connect(&node.client(), Some((user, secret.as_str()))).await?;
        match self {
            Self::Send => client.send(Some(topic), &message(topic, 0, b"x")).await,
            Self::Relay => client.send(None, &message(topic, 0, b"x")).await,
            Self::Commit => client.commit(topic, &[message(topic, 0, b"x")]).await,
            Self::Consume => client.attach_reader(topic, Reader::Consumer).await,
            Self::Subscribe => client.attach_reader(topic, Reader::Subscriber).await,
            Self::Browse => {
                client.attach_reader(topic, Reader::Browser).await?;
                client.receive(1).await.map(drop)
            }
        }
    }
}
