//! Splits an encoded message into its sections (AMQP 1.0, section 3.2), and writes sections.

use super::value::{self, DESCRIBED, Value};
use super::{BodyFormat, malformed};
use crate::protocol::check::value_length;
use crate::protocol::{Condition, Error};

/// The maximum number of values in a section other than the body.
const VALUES_MAX: usize = 4096;
/// The maximum number of sections in the body.
const BODY_SECTIONS_MAX: usize = 4096;
/// The format code of a descriptor that fits in one byte.
const SMALL_ULONG: u8 = 0x53;

/// The kind of a section. The numbers are the descriptors, and give the order in a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Header = 0x70,
    DeliveryAnnotations,
    Annotations,
    Properties,
    ApplicationProperties,
    Data,
    Sequence,
    Value,
    Footer,
}

const SYMBOLS: [(Kind, &str); 9] = [
    (Kind::Header, "amqp:header:list"),
    (Kind::DeliveryAnnotations, "amqp:delivery-annotations:map"),
    (Kind::Annotations, "amqp:message-annotations:map"),
    (Kind::Properties, "amqp:properties:list"),
    (Kind::ApplicationProperties, "amqp:application-properties:map"),
    (Kind::Data, "amqp:data:binary"),
    (Kind::Sequence, "amqp:amqp-sequence:list"),
    (Kind::Value, "amqp:amqp-value:*"),
    (Kind::Footer, "amqp:footer:map"),
];

impl Kind {
    /// Consumes the descriptor of a section.
    fn read(rest: &mut &[u8]) -> Option<Self> {
        *rest = rest.strip_prefix(&[DESCRIBED])?;
        let descriptor = Value::read(rest)?;
        let entry = SYMBOLS.iter().find(|(kind, symbol)| {
            descriptor == Value::Ulong(*kind as u64) || descriptor == Value::Symbol(symbol)
        });
        entry.map(|(kind, _)| *kind)
    }

    fn is_body(self) -> bool {
        matches!(self, Self::Data | Self::Sequence | Self::Value)
    }

    fn is_list(self) -> bool {
        matches!(self, Self::Header | Self::Properties | Self::Sequence)
    }

    fn may_follow(self, previous: Self) -> bool {
        if self.is_body() && previous.is_body() {
            self == previous && self != Self::Value
        } else {
            self > previous
        }
    }

    fn may_hold(self, value: Value<'_>) -> bool {
        match value {
            Value::Invalid => false,
            // Some clients encode an empty section as null.
            Value::Null => true,
            _ if self == Self::Value => true,
            Value::Binary(_) => self == Self::Data,
            Value::List(_) => self.is_list(),
            Value::Map(_) => !self.is_list() && self != Self::Data,
            _ => false,
        }
    }

    /// Appends a section that holds a scalar value.
    pub(super) fn write_scalar(self, output: &mut Vec<u8>, value: Value<'_>) {
        output.extend([DESCRIBED, SMALL_ULONG, self as u8]);
        value.write(output);
    }

    /// Appends a section that holds a list, or a map whose keys and values alternate in `items`.
    pub(super) fn write_items(self, output: &mut Vec<u8>, items: &[Value<'_>]) {
        output.extend([DESCRIBED, SMALL_ULONG, self as u8]);
        value::write_compound(output, if self.is_list() { value::LIST } else { value::MAP }, items);
    }
}

/// A section that has passed the structural check. An absent section is empty and null.
#[derive(Clone, Copy)]
pub(super) struct Section<'a> {
    pub(super) encoded: &'a [u8],
    pub(super) value: Value<'a>,
}

impl Default for Section<'_> {
    fn default() -> Self {
        Self { encoded: &[], value: Value::Null }
    }
}

impl<'a> Section<'a> {
    pub(super) fn first(bytes: &'a [u8]) -> Result<(Kind, Self), Error> {
        let mut content = bytes;
        let kind = Kind::read(&mut content)
            .ok_or_else(|| malformed("it contains a value that is not a section"))?;
        // The broker never decodes a body, so only the message size limits its values.
        let length = value_length(bytes, if kind.is_body() { usize::MAX } else { VALUES_MAX })?;
        let value = Value::read(&mut content).unwrap_or(Value::Invalid);
        if !kind.may_hold(value) {
            return Err(malformed(&format!(
                "its {kind:?} section has the wrong type or invalid text"
            )));
        }
        Ok((kind, Self { encoded: &bytes[..length], value }))
    }
}

/// The sections of a message, except for the delivery annotations, which apply to only one link.
#[derive(Default)]
pub(super) struct Sections<'a> {
    pub(super) header: Section<'a>,
    pub(super) annotations: Section<'a>,
    pub(super) properties: Section<'a>,
    pub(super) application_properties: Section<'a>,
    /// The encoding of all body sections.
    pub(super) body: &'a [u8],
    /// The body section, if there is exactly one.
    pub(super) single_body: Option<(Kind, Value<'a>)>,
    body_count: usize,
    pub(super) footer: Section<'a>,
}

impl<'a> Sections<'a> {
    /// Checks the structure and the order of the sections in `bytes`.
    pub(super) fn split(bytes: &'a [u8]) -> Result<Self, Error> {
        let mut sections = Self::default();
        let mut previous = None;
        let mut end = 0;
        while end < bytes.len() {
            let (kind, section) = Section::first(&bytes[end..])?;
            if let Some(previous) = previous.replace(kind)
                && !kind.may_follow(previous)
            {
                return Err(malformed(&format!("the section {kind:?} cannot follow {previous:?}")));
            }
            end += section.encoded.len();
            match kind {
                Kind::Header => sections.header = section,
                Kind::DeliveryAnnotations => {}
                Kind::Annotations => sections.annotations = section,
                Kind::Properties => sections.properties = section,
                Kind::ApplicationProperties => sections.application_properties = section,
                Kind::Data | Kind::Sequence | Kind::Value => {
                    sections.add_body(kind, section, &bytes[..end])?
                }
                Kind::Footer => sections.footer = section,
            }
        }
        Ok(sections)
    }

    /// Adds the body section with which `consumed` ends. Body sections are always adjacent.
    fn add_body(
        &mut self,
        kind: Kind,
        section: Section<'a>,
        consumed: &'a [u8],
    ) -> Result<(), Error> {
        if self.body_count == BODY_SECTIONS_MAX {
            let text =
                format!("the body has more than {BODY_SECTIONS_MAX} sections; use larger sections");
            return Err(Error::new(Condition::ResourceLimit, text));
        }
        self.body_count += 1;
        self.single_body = (self.body_count == 1).then_some((kind, section.value));
        self.body = &consumed[consumed.len() - section.encoded.len() - self.body.len()..];
        Ok(())
    }

    /// Returns the part of the message that is stored as its body.
    pub(super) fn stored_body(&self) -> (BodyFormat, &'a [u8]) {
        match self.single_body {
            Some((Kind::Data, Value::Binary(bytes))) => (BodyFormat::Data, bytes),
            Some((Kind::Value, Value::String(text))) => (BodyFormat::Text, text.as_bytes()),
            Some((Kind::Value, Value::Binary(bytes))) => (BodyFormat::Binary, bytes),
            Some((Kind::Value, Value::Null)) => (BodyFormat::Null, &[]),
            _ => (BodyFormat::Sections, self.body),
        }
    }
}

/// The fields of the header section that belong to the message and not to a delivery.
pub(super) struct Header {
    pub(super) is_durable: bool,
    pub(super) priority: Option<u8>,
    pub(super) ttl_ms: Option<u32>,
}

impl Header {
    /// The size of the longest header that [`Self::write`] produces.
    pub(super) const BYTES_MAX: usize = 26;

    pub(super) fn new(section: Section<'_>) -> Self {
        let [durable, priority, ttl] = section.value.fields();
        Self {
            is_durable: durable == Value::Boolean(true),
            priority: priority.unsigned().and_then(|priority| priority.try_into().ok()),
            ttl_ms: ttl.unsigned().and_then(|ttl_ms| ttl_ms.try_into().ok()),
        }
    }

    pub(super) fn write(&self, output: &mut Vec<u8>, delivery_count: u32) {
        let first_acquirer = Value::Null;
        let fields = [
            Value::Boolean(self.is_durable),
            self.priority.map_or(Value::Null, Value::Ubyte),
            self.ttl_ms.map_or(Value::Null, Value::Uint),
            first_acquirer,
            if delivery_count == 0 { Value::Null } else { Value::Uint(delivery_count) },
        ];
        Kind::Header.write_items(output, &fields);
    }
}

/// The positions of the fields of the properties section (section 3.2.4).
pub(super) mod field {
    pub(crate) const MESSAGE_ID: usize = 0;
    pub(crate) const USER_ID: usize = 1;
    pub(crate) const TO: usize = 2;
    pub(crate) const SUBJECT: usize = 3;
    pub(crate) const REPLY_TO: usize = 4;
    pub(crate) const CORRELATION_ID: usize = 5;
    pub(crate) const CONTENT_TYPE: usize = 6;
    pub(crate) const EXPIRY_TIME: usize = 8;
    pub(crate) const CREATION_TIME: usize = 9;
    pub(crate) const GROUP_ID: usize = 10;
    pub(crate) const GROUP_SEQUENCE: usize = 11;
    pub(crate) const COUNT: usize = 13;
}
