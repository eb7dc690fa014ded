//! Settles many deliveries with one request.

use raftmq_proto::raftmq as wire;
use raftmq_state::ApplyError;
use raftmq_state::command::{CHANGES_MAX, Command};
use serde::{Deserialize, Serialize};

use super::ack::{count_dead_letter, decode_receipt, resolve_ids};
use crate::node::Node;
use crate::request::{BrokerRequest, HandlerFuture, RequestContext, Resources, TopicAccess};

/// The outcome of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Settlement {
    /// The message is consumed.
    Ack,
    /// The message returns to its queue without costing an attempt.
    Release,
    /// The message returns to its queue, after the consumer group's backoff if it has one.
    Fail,
    /// The message moves to the dead-letter topic.
    DeadLetter,
}

/// A request to settle deliveries. It skips stale receipt handles, so a retry is safe.
#[derive(Debug, Serialize, Deserialize)]
pub struct Settle {
    /// The topic from which the messages were received.
    pub topic: String,
    /// The consumer group that received the messages.
    pub group: String,
    /// The receipt handle and the outcome of up to [`Self::DELIVERIES_MAX`] deliveries.
    pub deliveries: Vec<(String, Settlement)>,
}

impl Settle {
    /// The maximum number of deliveries in one request.
    pub const DELIVERIES_MAX: usize = CHANGES_MAX;
}

impl BrokerRequest for Settle {
    const NAME: &'static str = "settle";
    type Response = ();

    fn is_multiplexed(&self) -> bool {
        true
    }

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Consume)
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            let ids = resolve_ids(node, caller, &self.group, &self.topic)?;
            let mut commands = Vec::new();
            let mut release = wire::Release::default();
            for (receipt_handle, settlement) in &self.deliveries {
                let Ok(receipt) = decode_receipt(node, ids, receipt_handle) else { continue };
                match settlement {
                    Settlement::Ack => commands.push(Command::Ack(wire::Ack {
                        receipt: Some(receipt),
                        ..Default::default()
                    })),
                    Settlement::Release => release.unprocessed.push(receipt),
                    Settlement::Fail => match postponement(node, receipt) {
                        Some(change) => commands.push(Command::ChangeInvisible(change)),
                        None => release.failed.push(receipt),
                    },
                    Settlement::DeadLetter => {
                        count_dead_letter(node, ids);
                        commands.push(Command::DeadLetter(wire::DeadLetter {
                            receipt: Some(receipt),
                            exhausted: false,
                        }));
                    }
                }
            }
            if release != wire::Release::default() {
                commands.push(Command::Release(release));
            }
            let mut submitted = Vec::with_capacity(commands.len());
            for command in &commands {
                submitted.push(node.proposer.slot().await?.submit(command));
            }
            for submitted in submitted {
                if submitted.outcome().await?.into_result() == Err(ApplyError::TopicMoved) {
                    return Err(ApplyError::TopicMoved.into());
                }
            }
            Ok(())
        })
    }
}

/// A request to return the deliveries of an ended claim, if a move has carried them to another broker
/// group. The release of the claim cannot do that, because a claim does not move with its topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReleaseMoved {
    /// The topic from which the messages were received.
    pub topic: String,
    /// The owner of the claim.
    pub owner: String,
    /// Whether the messages are marked as redelivered.
    pub is_abrupt: bool,
}

impl BrokerRequest for ReleaseMoved {
    const NAME: &'static str = "release_moved";
    type Response = ();

    fn is_multiplexed(&self) -> bool {
        true
    }

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Consume)
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic(&self.topic)
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            if node.state.read().consumer_states.ids_for_client(&self.owner).next().is_none() {
                return Ok(());
            }
            let owner = self.owner.clone();
            node.release_claim(wire::ReleaseClaim {
                id: None,
                is_abrupt: self.is_abrupt,
                owner,
                makes_dormant: false,
            })
            .await
        })
    }
}

/// Returns the command that delays the next attempt, if there is one and an operator has set a backoff.
fn postponement(node: &Node, receipt: wire::Receipt) -> Option<wire::ChangeInvisible> {
    let now = node.log_time();
    let state = node.state.read();
    let settings = state.groups.get(&receipt.group_id())?.settings();
    let backoff = settings.backoff.as_ref()?;
    let attempt = state.delivery(&receipt)?.attempt();
    let change = wire::ChangeInvisible {
        receipt: Some(receipt),
        visible_at_ms: (now + backoff.delay_ms(attempt)).get(),
        suspended: false,
        undelivered: false,
    };
    (attempt < settings.max_attempts()).then_some(change)
}
