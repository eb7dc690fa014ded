//! Splits the input into frames, and decodes their values behind the structural check.

use fe2o3_amqp_types::messaging::{self, DeliveryState, Modified};
use raftmq_proto::destination::NAME_BYTES_MAX;
use serde_amqp::Value;
use serde_amqp::descriptor::Descriptor;
use serde_amqp::primitives::{Array, Symbol};
use serde_amqp::serde::de::DeserializeOwned;

use super::check;
use super::encode::code;
use super::{Condition, Error, Event, IncomingDelivery, Outcome, TransactionId};

const VALUES_MAX: usize = 4096;

pub(super) struct Frame<'a> {
    /// The length in bytes, including the header.
    pub length: usize,
    pub channel: u16,
    pub body: &'a [u8],
}

/// Returns the first frame if it is complete. The header is checked as soon as it has arrived.
pub(super) fn frame(
    input: &[u8],
    expected_type: u8,
    bytes_max: usize,
) -> Result<Option<Frame<'_>>, Error> {
    let Some(&[size @ .., offset, frame_type, high, low]) = input.first_chunk::<8>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(size) as usize;
    let offset = usize::from(offset) * 4;
    let description = if length > bytes_max {
        format!("a frame of {length} bytes exceeds the limit of {bytes_max} bytes")
    } else if !(8..=length).contains(&offset) {
        format!("the body of a frame of {length} bytes cannot begin at byte {offset}")
    } else if frame_type != expected_type {
        format!("a frame has the type {frame_type} instead of {expected_type}")
    } else {
        let channel = u16::from_be_bytes([high, low]);
        return Ok(input.get(offset..length).map(|body| Frame { length, channel, body }));
    };
    Err(Error::new(Condition::Framing, description))
}

/// Decodes the first value, and returns it with the bytes that follow it.
pub(super) fn value<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), Error> {
    let (encoded, rest) = bytes.split_at(check::decodable_length(bytes, VALUES_MAX)?);
    match serde_amqp::from_slice(encoded) {
        Ok(value) => Ok((value, rest)),
        Err(error) => Err(Error::new(Condition::Decode, format!("cannot decode a frame: {error}"))),
    }
}

/// Copies a name, which `field` describes in the error. An absent name becomes empty.
pub(super) fn name(field: &str, name: Option<&str>) -> Result<String, Error> {
    let name = name.unwrap_or_default();
    let length = name.len();
    if length > NAME_BYTES_MAX {
        let description =
            format!("the {field} has {length} bytes; shorten it to {NAME_BYTES_MAX} bytes");
        return Err(Error::new(Condition::InvalidField, description));
    }
    Ok(name.to_owned())
}

pub(super) fn has_capability(capabilities: &Option<Array<Symbol>>, name: &str) -> bool {
    capabilities.as_ref().is_some_and(|symbols| symbols.0.iter().any(|symbol| symbol.0 == name))
}

/// Returns the content of `value` if its descriptor is `code` or `name`.
pub(super) fn described<'a>(value: &'a Value, code: u64, name: &str) -> Option<&'a Value> {
    let Value::Described(described) = value else { return None };
    let matches = match &described.descriptor {
        Descriptor::Code(actual) => *actual == code,
        Descriptor::Name(actual) => actual.0 == name,
    };
    matches.then_some(&described.value)
}

/// Decodes a message to the transaction coordinator (sections 4.2 and 4.3).
pub(super) fn coordinator_request(
    delivery: IncomingDelivery,
    mut message: &[u8],
) -> Result<Event, Error> {
    while !message.is_empty() {
        let (section, rest) = value(message)?;
        let body = described(&section, code::AMQP_VALUE.into(), "amqp:amqp-value:*");
        if let Some(event) = body.and_then(|body| coordinator_event(delivery, body)) {
            return Ok(event);
        }
        message = rest;
    }
    let description = "the coordinator accepts only declare and discharge for local transactions";
    Err(Error::new(Condition::NotImplemented, description))
}

fn coordinator_event(delivery: IncomingDelivery, body: &Value) -> Option<Event> {
    let link = delivery.link;
    if let Some(Value::List(fields)) = described(body, code::DECLARE.into(), "amqp:declare:list") {
        let is_local = matches!(fields.first(), None | Some(Value::Null));
        return is_local.then_some(Event::Declare { link, delivery });
    }
    let Value::List(fields) = described(body, code::DISCHARGE.into(), "amqp:discharge:list")?
    else {
        return None;
    };
    let (id, fail) = match fields.as_slice() {
        [Value::Binary(id)] | [Value::Binary(id), Value::Null] => (id, false),
        [Value::Binary(id), Value::Bool(fail)] => (id, *fail),
        _ => return None,
    };
    Some(Event::Discharge { link, delivery, transaction: transaction_id(id), fail })
}

fn transaction_id(bytes: &[u8]) -> TransactionId {
    TransactionId(bytes.try_into().map_or(0, u64::from_be_bytes))
}

pub(super) fn state_transaction(state: &DeliveryState) -> Option<TransactionId> {
    match state {
        DeliveryState::TransactionalState(state) => Some(transaction_id(&state.txn_id)),
        _ => None,
    }
}

pub(super) fn state_outcome(state: &DeliveryState) -> Option<Outcome> {
    match state {
        DeliveryState::Accepted(_) => Some(Outcome::Accepted),
        DeliveryState::Rejected(_) => Some(Outcome::Rejected),
        DeliveryState::Released(_) => Some(Outcome::Released),
        DeliveryState::Modified(modified) => Some(modified_outcome(modified)),
        DeliveryState::TransactionalState(state) => state.outcome.as_ref().and_then(outcome),
        DeliveryState::Received(_) | DeliveryState::Declared(_) => None,
    }
}

pub(super) fn outcome(outcome: &messaging::Outcome) -> Option<Outcome> {
    match outcome {
        messaging::Outcome::Accepted(_) => Some(Outcome::Accepted),
        messaging::Outcome::Rejected(_) => Some(Outcome::Rejected),
        messaging::Outcome::Released(_) => Some(Outcome::Released),
        messaging::Outcome::Modified(modified) => Some(modified_outcome(modified)),
        messaging::Outcome::Declared(_) => None,
    }
}

fn modified_outcome(modified: &Modified) -> Outcome {
    match (modified.undeliverable_here, modified.delivery_failed) {
        (Some(true), _) => Outcome::Undeliverable,
        (_, Some(true)) => Outcome::Failed,
        _ => Outcome::Released,
    }
}
