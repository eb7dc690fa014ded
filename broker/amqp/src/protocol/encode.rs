//! Writes frames directly into a buffer.
//!
//! The serializer of `serde_amqp` would allocate for every list, and be compiled for every type.

use bytes::{Buf, BufMut, BytesMut};

use super::{Error, Outcome, TransactionId};

pub(super) const AMQP_FRAME: u8 = 0;
pub(super) const SASL_FRAME: u8 = 1;
/// The values of the field `role`.
pub(super) const SENDER: bool = false;
pub(super) const RECEIVER: bool = true;
/// An upper bound on the size of a frame with an error, without the description.
const ERROR_FRAME_BYTES: usize = 160;
/// The capacity that the control buffer may keep while it is empty.
const IDLE_BUFFER_BYTES: usize = 256;

/// The numeric descriptors of composite types.
pub(super) mod code {
    pub const OPEN: u8 = 0x10;
    pub const BEGIN: u8 = 0x11;
    pub const ATTACH: u8 = 0x12;
    pub const FLOW: u8 = 0x13;
    pub const TRANSFER: u8 = 0x14;
    pub const DISPOSITION: u8 = 0x15;
    pub const DETACH: u8 = 0x16;
    pub const END: u8 = 0x17;
    pub const CLOSE: u8 = 0x18;
    pub const ERROR: u8 = 0x1d;
    pub const ACCEPTED: u8 = 0x24;
    pub const REJECTED: u8 = 0x25;
    pub const RELEASED: u8 = 0x26;
    pub const MODIFIED: u8 = 0x27;
    pub const SOURCE: u8 = 0x28;
    pub const TARGET: u8 = 0x29;
    pub const COORDINATOR: u8 = 0x30;
    pub const DECLARE: u8 = 0x31;
    pub const DISCHARGE: u8 = 0x32;
    pub const DECLARED: u8 = 0x33;
    pub const TRANSACTIONAL_STATE: u8 = 0x34;
    pub const SASL_MECHANISMS: u8 = 0x40;
    pub const SASL_OUTCOME: u8 = 0x44;
    pub const AMQP_VALUE: u8 = 0x77;
}

/// A function that writes the items of a container. It is dynamic to limit the generated code.
pub(super) type Items<'a> = &'a dyn Fn(&mut Writer<'_>);

/// The queued output other than transfers.
pub(super) struct Control {
    pub bytes: BytesMut,
    /// The size of the largest frame that the broker may send.
    pub frame_bytes_max: usize,
}

impl Control {
    pub(super) fn push(&mut self, channel: u16, code: u8, fields: Items<'_>) {
        performative(&mut self.bytes, channel, code, fields, &[]);
    }

    /// Queues a frame unless it is too large for the peer, and returns whether it did.
    pub(super) fn try_push(&mut self, channel: u16, code: u8, fields: Items<'_>) -> bool {
        let start = self.bytes.len();
        self.push(channel, code, fields);
        let fits = self.bytes.len() - start <= self.frame_bytes_max;
        if !fits {
            self.bytes.truncate(start);
        }
        fits
    }

    pub(super) fn push_sasl(&mut self, code: u8, fields: Items<'_>) {
        frame(&mut self.bytes, SASL_FRAME, 0, |out| Writer::new(out).composite(code, fields));
    }

    /// Shortens the description so that any frame with the error fits the peer's frame size.
    pub(super) fn fit(&self, mut error: Error) -> Error {
        let end = error.description.floor_char_boundary(self.frame_bytes_max - ERROR_FRAME_BYTES);
        error.description.truncate(end);
        error
    }

    pub(super) fn move_to(&mut self, out: &mut BytesMut, bytes_max: usize) {
        if self.bytes.len() > bytes_max {
            out.extend_from_slice(&self.bytes[..bytes_max]);
            self.bytes.advance(bytes_max);
            return;
        }
        out.extend_from_slice(&self.bytes);
        self.bytes.clear();
        // Unlike the capacity, this test includes the space that `advance` has skipped.
        if self.bytes.try_reclaim(IDLE_BUFFER_BYTES + 1) {
            self.bytes = BytesMut::new();
        }
    }
}

pub(super) fn frame(
    out: &mut BytesMut,
    frame_type: u8,
    channel: u16,
    body: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    let [high, low] = channel.to_be_bytes();
    out.extend_from_slice(&[0, 0, 0, 0, 2, frame_type, high, low]);
    body(out);
    let length = out.len() - start;
    fill_in(out, start, length);
}

pub(super) fn performative(
    out: &mut BytesMut,
    channel: u16,
    code: u8,
    fields: Items<'_>,
    payload: &[u8],
) {
    frame(out, AMQP_FRAME, channel, |out| {
        Writer::new(out).composite(code, fields);
        out.extend_from_slice(payload);
    });
}

/// Overwrites the placeholder for a size or a count.
fn fill_in(out: &mut [u8], position: usize, number: usize) {
    out[position..position + 4].copy_from_slice(&(number as u32).to_be_bytes());
}

/// Appends the items of one container, and counts them (section 1.6).
pub(super) struct Writer<'a> {
    out: &'a mut BytesMut,
    count: usize,
}

impl<'a> Writer<'a> {
    pub(super) fn new(out: &'a mut BytesMut) -> Self {
        Self { out, count: 0 }
    }

    fn item(&mut self, format: u8, bytes: &[u8]) {
        self.count += 1;
        self.out.put_u8(format);
        self.out.extend_from_slice(bytes);
    }

    fn variable(&mut self, short_format: u8, bytes: &[u8]) {
        match u8::try_from(bytes.len()) {
            Ok(length) => self.item(short_format, &[length]),
            Err(_) => self.item(short_format | 0x10, &(bytes.len() as u32).to_be_bytes()),
        }
        self.out.extend_from_slice(bytes);
    }

    fn container(&mut self, format: u8, items: Items<'_>) {
        self.item(format, &[0; 8]);
        let start = self.out.len();
        let mut content = Writer::new(self.out);
        items(&mut content);
        let count = content.count;
        if format == 0xd0 && count == 0 {
            self.out.truncate(start - 9);
            return self.out.put_u8(0x45);
        }
        let size = self.out.len() - start + 4;
        fill_in(self.out, start - 8, size);
        fill_in(self.out, start - 4, count);
    }

    /// Writes `count` nulls, which leave fields at their defaults.
    pub(super) fn skip(&mut self, count: usize) {
        self.count += count;
        self.out.put_bytes(0x40, count);
    }

    pub(super) fn boolean(&mut self, value: bool) {
        self.item(if value { 0x41 } else { 0x42 }, &[]);
    }

    pub(super) fn ubyte(&mut self, value: u8) {
        self.item(0x50, &[value]);
    }

    pub(super) fn ushort(&mut self, value: u16) {
        self.item(0x60, &value.to_be_bytes());
    }

    pub(super) fn uint(&mut self, value: u32) {
        match u8::try_from(value) {
            Ok(small) => self.item(0x52, &[small]),
            Err(_) => self.item(0x70, &value.to_be_bytes()),
        }
    }

    pub(super) fn ulong(&mut self, value: u64) {
        self.item(0x80, &value.to_be_bytes());
    }

    pub(super) fn binary(&mut self, value: &[u8]) {
        self.variable(0xa0, value);
    }

    pub(super) fn string(&mut self, value: &str) {
        self.variable(0xa1, value.as_bytes());
    }

    pub(super) fn symbol(&mut self, value: &str) {
        self.variable(0xa3, value.as_bytes());
    }

    /// Writes an array of symbols, each of which must be shorter than 256 bytes.
    pub(super) fn symbols(&mut self, values: &[&'static str]) {
        self.container(0xf0, &|array| {
            array.count = values.len();
            array.out.put_u8(0xa3);
            for value in values {
                array.out.put_u8(value.len() as u8);
                array.out.extend_from_slice(value.as_bytes());
            }
        });
    }

    pub(super) fn list(&mut self, items: Items<'_>) {
        self.container(0xd0, items);
    }

    /// Writes a map, whose items alternate between keys and values.
    pub(super) fn map(&mut self, items: Items<'_>) {
        self.container(0xd1, items);
    }

    /// Writes the descriptor of the next item.
    pub(super) fn descriptor(&mut self, code: u64) {
        self.out.extend_from_slice(&[0x00, 0x80]);
        self.out.put_u64(code);
    }

    pub(super) fn composite(&mut self, code: u8, fields: Items<'_>) {
        self.out.extend_from_slice(&[0x00, 0x53, code]);
        self.list(fields);
    }

    pub(super) fn error(&mut self, error: &Error, info: Option<Items<'_>>) {
        self.composite(code::ERROR, &|fields| {
            fields.symbol(error.condition.symbol());
            fields.string(&error.description);
            if let Some(info) = info {
                fields.map(info);
            }
        });
    }

    pub(super) fn outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Accepted => self.composite(code::ACCEPTED, &|_| {}),
            Outcome::Released => self.composite(code::RELEASED, &|_| {}),
            Outcome::Rejected => self.composite(code::REJECTED, &|_| {}),
            Outcome::Failed | Outcome::Undeliverable => self.composite(code::MODIFIED, &|fields| {
                fields.boolean(true);
                fields.boolean(outcome == Outcome::Undeliverable);
            }),
        }
    }

    /// Writes an outcome, inside a transactional state if there is a transaction.
    pub(super) fn state(&mut self, transaction: Option<TransactionId>, outcome: Items<'_>) {
        let Some(transaction) = transaction else { return outcome(self) };
        self.composite(code::TRANSACTIONAL_STATE, &|fields| {
            fields.binary(&transaction.0.to_be_bytes());
            outcome(fields);
        });
    }
}
