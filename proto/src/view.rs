//! A view of a stored message, which borrows its strings and its body from the encoding.
//!
//! [`MessageView::parse`] accepts exactly the bytes that the generated decoder of [`wire::Message`] accepts.

use prost::encoding::decode_varint;
use smallvec::SmallVec;

use crate::raftmq as wire;

/// The field number of `Message.body`.
pub const BODY_FIELD: u32 = 4;
/// The size at and above which a body is the last field of its record. Stored index entries depend on it.
pub const LARGE_BODY_BYTES: usize = 4 << 10;
/// The nesting depth that prost allows.
const DEPTH_MAX: u32 = 100;

/// The error for bytes that are not an encoded message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record is not a valid Protobuf encoding of a message")]
pub struct InvalidRecord;

/// The fields of a [`wire::Message`]. In the lists that stand for maps, the last entry of a name counts.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "message.proto documents the fields")]
pub struct MessageView<'a> {
    pub topic: &'a str,
    pub message_id: &'a str,
    pub message_type: i32,
    pub body: &'a [u8],
    pub body_encoding: i32,
    pub tag: Option<&'a str>,
    pub keys: SmallVec<&'a str, 2>,
    pub properties: SmallVec<(&'a str, &'a str), 4>,
    pub message_group: Option<&'a str>,
    pub lite_topic: Option<&'a str>,
    pub priority: Option<u32>,
    pub deliver_at_ms: Option<u64>,
    pub deliver_after_ms: u64,
    pub check_after_ms: u64,
    pub born_ms: Option<u64>,
    pub born_host: &'a str,
    pub store_host: &'a str,
    pub trace_context: Option<&'a str>,
    pub retries: u32,
    pub flag: i32,
    pub uncompressed_bytes: u32,
    pub send_id: u64,
    pub responder_node_id: u64,
    pub first_stored_ms: u64,
    pub extension: Option<ExtensionView<'a>>,
    pub retry_origin: Option<wire::RetryOrigin>,
}

/// The fields of a [`wire::MessageExtension`].
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "message.proto documents the fields")]
pub struct ExtensionView<'a> {
    pub expires_at_ms: u64,
    pub property_types: SmallVec<(&'a str, i32), 2>,
    pub origin_hash: u64,
    pub envelope: &'a [u8],
}

impl<'a> MessageView<'a> {
    /// Parses a record in one pass.
    ///
    /// # Errors
    /// Fails if `record` is not an encoded message.
    pub fn parse(record: &'a [u8]) -> Result<Self, InvalidRecord> {
        let mut view = Self::default();
        let mut fields = Fields { rest: record, depth: DEPTH_MAX };
        while let Some((number, value)) = fields.next()? {
            match number {
                1 => view.topic = value.text()?,
                2 => view.message_id = value.text()?,
                3 => view.message_type = value.varint()? as i32,
                BODY_FIELD => view.body = value.bytes()?,
                5 => view.body_encoding = value.varint()? as i32,
                6 => view.tag = Some(value.text()?),
                7 => view.keys.push(value.text()?),
                8 => view.properties.push(fields.nested(value)?.map_entry(Value::text)?),
                9 => view.message_group = Some(value.text()?),
                10 => view.lite_topic = Some(value.text()?),
                11 => view.priority = Some(value.varint()? as u32),
                12 => view.deliver_at_ms = Some(value.varint()?),
                13 => view.check_after_ms = value.varint()?,
                14 => view.born_ms = Some(value.varint()?),
                15 => view.born_host = value.text()?,
                16 => view.store_host = value.text()?,
                17 => view.trace_context = Some(value.text()?),
                18 => view.retries = value.varint()? as u32,
                19 => view.flag = value.varint()? as i32,
                20 => view.deliver_after_ms = value.varint()?,
                21 => view.uncompressed_bytes = value.varint()? as u32,
                30 => view.send_id = value.fixed()?,
                31 => view.responder_node_id = value.varint()?,
                32 => view.first_stored_ms = value.varint()?,
                33 => view.extension.get_or_insert_default().merge(fields.nested(value)?)?,
                34 => {
                    merge_origin(view.retry_origin.get_or_insert_default(), fields.nested(value)?)?
                }
                _ => (),
            }
        }
        Ok(view)
    }

    /// Returns the type of the message. An unknown number counts as unspecified.
    pub fn message_type(&self) -> wire::MessageType {
        self.message_type.try_into().unwrap_or_default()
    }

    /// Returns the encoding of the body. An unknown number counts as the default.
    pub fn body_encoding(&self) -> wire::Encoding {
        self.body_encoding.try_into().unwrap_or_default()
    }

    /// Returns the value of a user property.
    pub fn property(&self, name: &str) -> Option<&'a str> {
        last_value(&self.properties, name)
    }

    /// Returns the Unix time in milliseconds at which the message expires, or 0 if it does not.
    pub fn expires_at_ms(&self) -> u64 {
        self.extension.as_ref().map_or(0, |extension| extension.expires_at_ms)
    }

    /// Copies the fields into a message.
    pub fn to_message(&self) -> wire::Message {
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        wire::Message {
            topic: self.topic.to_owned(),
            message_id: self.message_id.to_owned(),
            message_type: self.message_type,
            body: self.body.to_vec().into(),
            body_encoding: self.body_encoding,
            tag: self.tag.map(str::to_owned),
            keys: self.keys.iter().copied().map(str::to_owned).collect(),
            properties: self.properties.iter().map(pair).collect(),
            message_group: self.message_group.map(str::to_owned),
            lite_topic: self.lite_topic.map(str::to_owned),
            priority: self.priority,
            deliver_at_ms: self.deliver_at_ms,
            deliver_after_ms: self.deliver_after_ms,
            check_after_ms: self.check_after_ms,
            born_ms: self.born_ms,
            born_host: self.born_host.to_owned(),
            store_host: self.store_host.to_owned(),
            trace_context: self.trace_context.map(str::to_owned),
            retries: self.retries,
            flag: self.flag,
            uncompressed_bytes: self.uncompressed_bytes,
            send_id: self.send_id,
            responder_node_id: self.responder_node_id,
            first_stored_ms: self.first_stored_ms,
            extension: self.extension.as_ref().map(|extension| extension.to_extension().into()),
            retry_origin: self.retry_origin,
        }
    }
}

impl wire::Message {
    /// Returns a view that borrows from this message.
    pub fn view(&self) -> MessageView<'_> {
        let extension = self.extension.as_deref().map(|extension| ExtensionView {
            expires_at_ms: extension.expires_at_ms,
            property_types: (extension.property_types.iter())
                .map(|(name, number)| (name.as_str(), *number))
                .collect(),
            origin_hash: extension.origin_hash,
            envelope: &extension.envelope,
        });
        MessageView {
            topic: &self.topic,
            message_id: &self.message_id,
            message_type: self.message_type,
            body: &self.body,
            body_encoding: self.body_encoding,
            tag: self.tag.as_deref(),
            keys: self.keys.iter().map(String::as_str).collect(),
            properties: self.properties.iter().map(|(name, value)| (&**name, &**value)).collect(),
            message_group: self.message_group.as_deref(),
            lite_topic: self.lite_topic.as_deref(),
            priority: self.priority,
            deliver_at_ms: self.deliver_at_ms,
            deliver_after_ms: self.deliver_after_ms,
            check_after_ms: self.check_after_ms,
            born_ms: self.born_ms,
            born_host: &self.born_host,
            store_host: &self.store_host,
            trace_context: self.trace_context.as_deref(),
            retries: self.retries,
            flag: self.flag,
            uncompressed_bytes: self.uncompressed_bytes,
            send_id: self.send_id,
            responder_node_id: self.responder_node_id,
            first_stored_ms: self.first_stored_ms,
            extension,
            retry_origin: self.retry_origin,
        }
    }
}

impl<'a> ExtensionView<'a> {
    /// Returns the number of a property's [`wire::PropertyType`], unless the property is a string.
    pub fn property_type(&self, name: &str) -> Option<i32> {
        last_value(&self.property_types, name)
    }

    /// Copies the fields into an extension.
    pub fn to_extension(&self) -> wire::MessageExtension {
        let types = self.property_types.iter().map(|(name, number)| ((*name).to_owned(), *number));
        wire::MessageExtension {
            expires_at_ms: self.expires_at_ms,
            property_types: types.collect(),
            origin_hash: self.origin_hash,
            envelope: self.envelope.to_vec().into(),
        }
    }

    fn merge(&mut self, mut fields: Fields<'a>) -> Result<(), InvalidRecord> {
        let number_of = |value: Value<'_>| Ok(value.varint()? as i32);
        while let Some((number, value)) = fields.next()? {
            match number {
                1 => self.expires_at_ms = value.varint()?,
                2 => self.property_types.push(fields.nested(value)?.map_entry(number_of)?),
                3 => self.origin_hash = value.fixed()?,
                4 => self.envelope = value.bytes()?,
                _ => (),
            }
        }
        Ok(())
    }
}

fn merge_origin(
    origin: &mut wire::RetryOrigin,
    mut fields: Fields<'_>,
) -> Result<(), InvalidRecord> {
    while let Some((number, value)) = fields.next()? {
        match number {
            1 => origin.topic_id = value.varint()? as u32,
            2 => origin.queue_id = value.varint()? as u32,
            3 => origin.failed_index = value.varint()?,
            _ => (),
        }
    }
    Ok(())
}

fn last_value<T: Copy>(entries: &[(&str, T)], name: &str) -> Option<T> {
    entries.iter().rfind(|(other, _)| *other == name).map(|(_, value)| *value)
}

/// Returns the *head* of a record that ends with its body: all other fields, which are a valid record too.
pub fn head_of(record: &[u8]) -> Option<&[u8]> {
    let mut fields = Fields { rest: record, depth: DEPTH_MAX };
    loop {
        let head = &record[..record.len() - fields.rest.len()];
        if fields.next().ok()??.0 == BODY_FIELD {
            return fields.rest.is_empty().then_some(head);
        }
    }
}

/// The value of a field, by wire type.
#[derive(Clone, Copy)]
enum Value<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
    /// The end of a group, with its field number.
    EndGroup(u32),
    /// A type that no known field has.
    Other,
}

impl<'a> Value<'a> {
    fn varint(self) -> Result<u64, InvalidRecord> {
        if let Self::Varint(number) = self { Ok(number) } else { Err(InvalidRecord) }
    }

    fn fixed(self) -> Result<u64, InvalidRecord> {
        if let Self::Fixed64(number) = self { Ok(number) } else { Err(InvalidRecord) }
    }

    fn bytes(self) -> Result<&'a [u8], InvalidRecord> {
        if let Self::Bytes(bytes) = self { Ok(bytes) } else { Err(InvalidRecord) }
    }

    /// A record has many short strings, for which `is_ascii` is several times as fast as `from_utf8`.
    #[inline]
    #[expect(unsafe_code, reason = "the safe `as_ascii` is not stable")]
    fn text(self) -> Result<&'a str, InvalidRecord> {
        let bytes = self.bytes()?;
        if bytes.is_ascii() {
            // SAFETY: ASCII is valid UTF-8.
            return Ok(unsafe { str::from_utf8_unchecked(bytes) });
        }
        str::from_utf8(bytes).map_err(|_| InvalidRecord)
    }
}

/// The remaining fields of one message.
struct Fields<'a> {
    rest: &'a [u8],
    /// The number of levels that may still be nested.
    depth: u32,
}

impl<'a> Fields<'a> {
    #[inline(always)]
    fn next(&mut self) -> Result<Option<(u32, Value<'a>)>, InvalidRecord> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        match self.field()? {
            (_, Value::EndGroup(_)) => Err(InvalidRecord),
            field => Ok(Some(field)),
        }
    }

    #[inline(always)]
    fn field(&mut self) -> Result<(u32, Value<'a>), InvalidRecord> {
        let key = u32::try_from(self.varint()?).map_err(|_| InvalidRecord)?;
        let number = key >> 3;
        let value = match key & 7 {
            _ if number == 0 => return Err(InvalidRecord),
            0 => Value::Varint(self.varint()?),
            1 => {
                let (bytes, rest) = self.rest.split_first_chunk().ok_or(InvalidRecord)?;
                self.rest = rest;
                Value::Fixed64(u64::from_le_bytes(*bytes))
            }
            2 => {
                let length = self.varint()?;
                Value::Bytes(self.take(length)?)
            }
            3 => self.skip_group(number).map(|()| Value::Other)?,
            4 => Value::EndGroup(number),
            5 => self.take(4).map(|_| Value::Other)?,
            _ => return Err(InvalidRecord),
        };
        Ok((number, value))
    }

    #[cold]
    fn skip_group(&mut self, number: u32) -> Result<(), InvalidRecord> {
        self.depth = self.depth.checked_sub(1).ok_or(InvalidRecord)?;
        loop {
            match self.field()?.1 {
                Value::EndGroup(ended) if ended == number => break,
                Value::EndGroup(_) => return Err(InvalidRecord),
                _ if self.depth == 0 => return Err(InvalidRecord),
                _ => (),
            }
        }
        self.depth += 1;
        Ok(())
    }

    #[inline(always)]
    fn varint(&mut self) -> Result<u64, InvalidRecord> {
        if let [byte @ ..0x80, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok(u64::from(*byte));
        }
        decode_varint(&mut self.rest).map_err(|_| InvalidRecord)
    }

    #[inline(always)]
    fn take(&mut self, length: u64) -> Result<&'a [u8], InvalidRecord> {
        let length = usize::try_from(length).map_err(|_| InvalidRecord)?;
        self.rest.split_off(..length).ok_or(InvalidRecord)
    }

    /// Returns the fields of the message in `value`.
    #[inline(always)]
    fn nested(&self, value: Value<'a>) -> Result<Self, InvalidRecord> {
        Ok(Self { rest: value.bytes()?, depth: self.depth - 1 })
    }

    #[inline(always)]
    fn map_entry<T: Default>(
        mut self,
        convert: impl Fn(Value<'a>) -> Result<T, InvalidRecord>,
    ) -> Result<(&'a str, T), InvalidRecord> {
        let mut entry = ("", T::default());
        while let Some((number, value)) = self.next()? {
            match number {
                1 => entry.0 = value.text()?,
                2 => entry.1 = convert(value)?,
                _ => (),
            }
        }
        Ok(entry)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;
    use prost::Message;

    use super::*;

    /// The literal has no default fields, so a new field must be added here.
    fn full_message() -> wire::Message {
        let extension = wire::MessageExtension {
            expires_at_ms: 1 << 40,
            property_types: [("größe".to_owned(), 4)].into(),
            origin_hash: u64::MAX,
            envelope: vec![0xff; 3].into(),
        };
        wire::Message {
            topic: "t".to_owned(),
            message_id: "id".to_owned(),
            message_type: 2,
            body: vec![0x80; 130].into(),
            body_encoding: 1,
            tag: Some(String::new()),
            keys: vec!["a".to_owned(), String::new(), "é".to_owned()],
            properties: [("größe".to_owned(), "12".to_owned())].into(),
            message_group: Some("g".to_owned()),
            lite_topic: Some("l".to_owned()),
            priority: Some(0),
            deliver_at_ms: Some(u64::MAX),
            deliver_after_ms: 5,
            check_after_ms: 6,
            born_ms: Some(7),
            born_host: "b:1".to_owned(),
            store_host: "s:2".to_owned(),
            trace_context: Some("c".to_owned()),
            retries: u32::MAX,
            flag: -1,
            uncompressed_bytes: 9,
            send_id: 10,
            responder_node_id: 11,
            first_stored_ms: 12,
            extension: Some(Box::new(extension)),
            retry_origin: Some(wire::RetryOrigin { topic_id: 1, queue_id: 2, failed_index: 3 }),
        }
    }

    fn assert_agrees(bytes: &[u8]) {
        let viewed = MessageView::parse(bytes).ok().map(|view| view.to_message());
        assert_eq!(viewed, wire::Message::decode(bytes).ok(), "{bytes:?}");
    }

    #[test]
    fn view_has_every_field() {
        let message = full_message();
        assert_eq!(message.view().to_message(), message);
        assert_eq!(MessageView::parse(&message.encode_to_vec()).unwrap().to_message(), message);
    }

    #[test]
    fn nested_groups_have_the_limit_of_the_decoder() {
        for depth in 96..103 {
            for inner in [&[][..], &[0x08, 0x01]] {
                // No message has a field 100.
                let groups = [&[0xa3, 0x06].repeat(depth), inner, &[0xa4, 0x06].repeat(depth)];
                let groups = groups.concat();
                assert_agrees(&groups);
                let mut in_property = Vec::new();
                prost::encoding::bytes::encode(8, &groups, &mut in_property);
                assert_agrees(&in_property);
            }
        }
    }

    #[test]
    fn only_a_record_that_ends_with_its_body_has_a_head() {
        let head = wire::Message { body: Default::default(), ..full_message() }.encode_to_vec();
        let body = wire::Message { body: "x".into(), ..Default::default() }.encode_to_vec();
        assert_eq!(head_of(&[&head[..], &body].concat()), Some(&head[..]));
        assert_eq!((head_of(&head), head_of(&full_message().encode_to_vec())), (None, None));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 5000, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn view_and_decoder_agree_on_a_corrupt_record(
            copies in 1..3usize,
            edits in vec((any::<Index>(), 0..3usize, vec(any::<u8>(), 0..3)), 0..3),
        ) {
            let mut bytes = full_message().encode_to_vec().repeat(copies);
            for (index, removed, inserted) in edits {
                let start = index.index(bytes.len() - removed);
                bytes.splice(start..start + removed, inserted);
            }
            assert_agrees(&bytes);
        }
    }
}
