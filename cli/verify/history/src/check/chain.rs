//! Groups the deliveries, acknowledgements and other consumer operations by consumer group and
//! message.

use std::collections::{BTreeMap, HashMap};

use super::operation::{Operation, Outcome};
use crate::event::Action;

/// The consumer group, topic and message body. A body is unique within a test run.
pub(super) type ChainKey<'a> = (&'a str, &'a str, &'a str);

/// The operations of one consumer group on one message. Operations that definitely failed are
/// omitted.
#[derive(Default)]
pub(super) struct DeliveryChain<'a> {
    /// The deliveries, sorted by attempt.
    pub deliveries: Vec<TimedDelivery<'a>>,
    pub acks: Vec<Ack<'a>>,
    /// The changes of the invisible time, in invocation order.
    pub changes: Vec<VisibilityChange<'a>>,
    /// The consumers' requests to dead-letter the message.
    pub dead_letter_requests: Vec<Operation<'a>>,
}

/// One delivery, with the timing of the receive that returned it.
#[derive(Clone, Copy)]
pub(super) struct TimedDelivery<'a> {
    pub attempt: u32,
    pub attempt_id: Option<&'a str>,
    pub invoke_ns: u64,
    pub end_ns: u64,
    /// The invisible time in milliseconds, or 0 if unknown.
    pub invisible_ms: u64,
    pub event_index: u64,
}

pub(super) struct Ack<'a> {
    pub attempt: u32,
    pub operation: Operation<'a>,
}

/// A request to change the invisible time of a delivery.
pub(super) struct VisibilityChange<'a> {
    pub attempt: u32,
    pub invisible_ms: u64,
    pub operation: Operation<'a>,
}

pub(super) fn chains<'a>(
    operations: &[Operation<'a>],
) -> BTreeMap<ChainKey<'a>, DeliveryChain<'a>> {
    let mut chains: HashMap<ChainKey<'a>, DeliveryChain<'a>> = HashMap::new();
    for operation in
        operations.iter().filter(|operation| operation.outcome() != Outcome::Fail).copied()
    {
        match operation.action() {
            Action::Receive { group, topic, deliveries, invisible_ms, attempt_id, .. } => {
                let Some(end) = operation.end else { continue };
                for delivery in deliveries {
                    let chain = chains.entry((group, topic, &delivery.value)).or_default();
                    chain.deliveries.push(TimedDelivery {
                        attempt: delivery.attempt,
                        attempt_id: attempt_id.as_deref(),
                        invoke_ns: operation.invoke_ns(),
                        end_ns: end.time_ns,
                        invisible_ms: *invisible_ms,
                        event_index: end.index,
                    });
                }
            }
            Action::Ack { group, topic, value, attempt } => {
                let chain = chains.entry((group, topic, value)).or_default();
                chain.acks.push(Ack { attempt: *attempt, operation });
            }
            Action::ChangeInvisible { group, topic, value, attempt, invisible_ms } => {
                let attempt = *attempt;
                let invisible_ms = *invisible_ms;
                let chain = chains.entry((group, topic, value)).or_default();
                chain.changes.push(VisibilityChange { attempt, invisible_ms, operation });
            }
            Action::DeadLetter { group, topic, value, .. } => {
                chains
                    .entry((group, topic, value))
                    .or_default()
                    .dead_letter_requests
                    .push(operation);
            }
            _ => (),
        }
    }
    for chain in chains.values_mut() {
        chain
            .deliveries
            .sort_by_key(|delivery| (delivery.attempt, delivery.end_ns, delivery.event_index));
    }
    chains.into_iter().collect()
}
