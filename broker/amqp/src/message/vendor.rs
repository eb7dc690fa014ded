//! Interprets the message properties of ActiveMQ Classic and Artemis. Each one is honoured or rejected.

use raftmq_proto::raftmq as wire;

use super::sections::{Kind, Section, Sections};
use super::value::Value;
use crate::protocol::{Condition, Error};

/// ActiveMQ Classic's property with the delay of a message in milliseconds.
const DELAY: &str = "AMQ_SCHEDULED_DELAY";
/// The annotation with which both brokers accept that delay from AMQP clients.
const DELAY_ANNOTATION: &str = "x-opt-delivery-delay";
/// Artemis's property with the delivery time, as Unix time in milliseconds.
const DELIVERY_TIME: &str = "_AMQ_SCHED_DELIVERY";
/// Artemis's property by which messages are deduplicated. It needs a setting of the topic.
pub(crate) const DUPLICATE_ID: &str = "_AMQ_DUPL_ID";

/// The delay or the delivery time that a message requests in milliseconds. Each is 0 if it is absent.
#[derive(Default)]
pub(super) struct Schedule {
    delay_ms: u64,
    time_ms: u64,
}

impl Schedule {
    /// Delays a message that has arrived at the Unix time `now_ms`, unless it has a `JMSDeliveryTime`.
    pub(super) fn apply(&self, message: &mut wire::Message, now_ms: u64) {
        if message.deliver_at_ms.is_some() {
            return;
        }
        if self.time_ms > 0 {
            message.deliver_at_ms = Some(self.time_ms);
        } else if self.delay_ms > 0 {
            message.deliver_after_ms = self.delay_ms;
            message.deliver_at_ms = Some(now_ms.saturating_add(self.delay_ms));
        }
    }
}

/// Returns the schedule of a message. As in ActiveMQ Classic, the delay is removed from the properties, so
/// that a consumer can forward the message without delaying it again. `buffer` then holds the others.
///
/// # Errors
/// Fails if a time is not a number, or if a property requests a feature that RaftMQ lacks.
pub(super) fn take_schedule<'a>(
    sections: &mut Sections<'a>,
    buffer: &'a mut Vec<u8>,
) -> Result<Schedule, Error> {
    let annotation = sections.annotations.value.get(DELAY_ANNOTATION);
    let mut schedule =
        Schedule { delay_ms: milliseconds(DELAY_ANNOTATION, annotation)?, time_ms: 0 };
    let mut has_delay_property = false;
    let properties = sections.application_properties.value;
    for (key, value) in properties.entries() {
        match key.text().unwrap_or_default() {
            DELAY => {
                schedule.delay_ms = milliseconds(DELAY, value)?;
                has_delay_property = true;
            }
            DELIVERY_TIME => schedule.time_ms = milliseconds(DELIVERY_TIME, value)?,
            name => check_supported(name, value)?,
        }
    }
    if has_delay_property {
        let kept = properties.entries().filter(|(key, _)| key.text() != Some(DELAY));
        let items: Vec<_> = kept.flat_map(|(key, value)| [key, value]).collect();
        Kind::ApplicationProperties.write_items(buffer, &items);
        (_, sections.application_properties) = Section::first(buffer)?;
    }
    Ok(schedule)
}

fn check_supported(name: &str, value: Value<'_>) -> Result<(), Error> {
    // A period has no effect without repetitions.
    let alternative = match name {
        "AMQ_SCHEDULED_REPEAT" | "AMQ_SCHEDULED_CRON" if !is_unset(value) => {
            "send each message with its own delivery delay"
        }
        "_AMQ_LVQ_NAME" => {
            "use a topic of type compacted, which keeps the last message of each key"
        }
        _ => return Ok(()),
    };
    let text = format!("RaftMQ does not support the message property {name}; {alternative}");
    Err(Error::new(Condition::NotImplemented, text))
}

fn is_unset(value: Value<'_>) -> bool {
    value == Value::Null || value.unsigned() == Some(0) || matches!(value.text(), Some("" | "0"))
}

/// Converts a time. Both brokers also accept a number in a string, and ignore a negative one.
fn milliseconds(name: &str, value: Value<'_>) -> Result<u64, Error> {
    let number = match value {
        Value::Null => Some(0),
        Value::Byte(_) | Value::Short(_) | Value::Int(_) | Value::Long(_) => {
            value.unsigned().or(Some(0))
        }
        // JavaScript clients encode large numbers as doubles. The conversion saturates.
        Value::Double(number) => Some(number as u64),
        Value::String(text) => text.parse::<i64>().ok().map(|number| number.max(0) as u64),
        _ => value.unsigned(),
    };
    number.ok_or_else(|| {
        let text = format!("{name} is not a number; set it to a time in milliseconds");
        Error::new(Condition::InvalidField, text)
    })
}
