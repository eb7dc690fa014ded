//! Reads and writes single AMQP values (AMQP 1.0, section 1.6) without building a tree.

use bytes::BufMut;

/// The format code of a described value.
pub(super) const DESCRIBED: u8 = 0x00;
/// The bit that selects a size of four bytes instead of one in a format code.
const WIDE: u8 = 0x10;
const BINARY: u8 = 0xa0;
const STRING: u8 = 0xa1;
const SYMBOL: u8 = 0xa3;
pub(super) const LIST: u8 = 0xc0;
pub(super) const MAP: u8 = 0xc1;

/// A value that borrows from its encoding.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Value<'a> {
    Null,
    Boolean(bool),
    Byte(i8),
    Short(i16),
    Int(i32),
    Long(i64),
    Ubyte(u8),
    Ushort(u16),
    Uint(u32),
    Ulong(u64),
    Float(f32),
    Double(f64),
    Char(char),
    Timestamp(i64),
    Uuid([u8; 16]),
    Binary(&'a [u8]),
    String(&'a str),
    Symbol(&'a str),
    /// The encoded items of a list.
    List(&'a [u8]),
    /// The encoded keys and values of a map.
    Map(&'a [u8]),
    /// An array, a decimal or a described value.
    Other,
    /// A value with invalid content, such as a string that is not UTF-8.
    Invalid,
}

impl<'a> Value<'a> {
    /// Consumes one value of `rest`. Returns `None` if no complete value remains.
    pub(super) fn read(rest: &mut &'a [u8]) -> Option<Self> {
        let mut is_described = false;
        while let Some(descriptor) = rest.strip_prefix(&[DESCRIBED]) {
            *rest = descriptor;
            take_primitive(rest)?;
            is_described = true;
        }
        let (code, content) = take_primitive(rest)?;
        if is_described {
            return Some(Self::Other);
        }
        Some(Self::from_content(code, content).unwrap_or(Self::Invalid))
    }

    fn from_content(code: u8, content: &'a [u8]) -> Option<Self> {
        let bits = || big_endian(content);
        Some(match code {
            0x40 => Self::Null,
            0x41 => Self::Boolean(true),
            0x42 | 0x56 => Self::Boolean(bits() != 0),
            0x50 => Self::Ubyte(bits() as u8),
            0x60 => Self::Ushort(bits() as u16),
            0x43 | 0x52 | 0x70 => Self::Uint(bits() as u32),
            0x44 | 0x53 | 0x80 => Self::Ulong(bits()),
            0x51 => Self::Byte(bits() as i8),
            0x61 => Self::Short(bits() as i16),
            0x54 => Self::Int((bits() as i8).into()),
            0x71 => Self::Int(bits() as i32),
            0x55 => Self::Long((bits() as i8).into()),
            0x81 => Self::Long(bits() as i64),
            0x72 => Self::Float(f32::from_bits(bits() as u32)),
            0x82 => Self::Double(f64::from_bits(bits())),
            0x73 => Self::Char(char::from_u32(bits() as u32)?),
            0x83 => Self::Timestamp(bits() as i64),
            0x98 => Self::Uuid(content.try_into().ok()?),
            0xa0 | 0xb0 => Self::Binary(content),
            0xa1 | 0xb1 => Self::String(str::from_utf8(content).ok()?),
            0xa3 | 0xb3 => Self::Symbol(str::from_utf8(content).ok()?),
            0x45 => Self::List(content),
            0xc0 | 0xd0 => Self::List(content.get(size_width(code)..)?),
            0xc1 | 0xd1 => Self::Map(content.get(size_width(code)..)?),
            _ => Self::Other,
        })
    }

    /// Returns the content of a string or symbol.
    pub(super) fn text(self) -> Option<&'a str> {
        match self {
            Self::String(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of an integer or timestamp, unless it is negative.
    pub(super) fn unsigned(self) -> Option<u64> {
        match self {
            Self::Byte(value) => value.try_into().ok(),
            Self::Short(value) => value.try_into().ok(),
            Self::Int(value) => value.try_into().ok(),
            Self::Long(value) | Self::Timestamp(value) => value.try_into().ok(),
            Self::Ubyte(value) => Some(value.into()),
            Self::Ushort(value) => Some(value.into()),
            Self::Uint(value) => Some(value.into()),
            Self::Ulong(value) => Some(value),
            _ => None,
        }
    }

    /// Returns the first fields of a list. Missing fields are null.
    pub(super) fn fields<const COUNT: usize>(self) -> [Self; COUNT] {
        let mut rest = if let Self::List(items) = self { items } else { &[] };
        std::array::from_fn(|_| Self::read(&mut rest).unwrap_or(Self::Null))
    }

    /// Returns the keys and values of a map.
    pub(super) fn entries(self) -> impl Iterator<Item = (Self, Self)> {
        let mut rest = if let Self::Map(items) = self { items } else { &[] };
        std::iter::from_fn(move || Self::read(&mut rest).zip(Self::read(&mut rest)))
    }

    /// Returns the value that a map has for a string or symbol, or null.
    pub(super) fn get(self, name: &str) -> Self {
        let entry = self.entries().find(|(key, _)| key.text() == Some(name));
        entry.map_or(Self::Null, |(_, value)| value)
    }

    /// Appends the encoding of a scalar value. Any other value is written as null.
    pub(super) fn write(self, output: &mut Vec<u8>) {
        match self {
            Self::Null | Self::List(_) | Self::Map(_) | Self::Other | Self::Invalid => {
                output.push(0x40)
            }
            Self::Boolean(value) => output.push(if value { 0x41 } else { 0x42 }),
            Self::Byte(value) => write_fixed(output, 0x51, &value.to_be_bytes()),
            Self::Short(value) => write_fixed(output, 0x61, &value.to_be_bytes()),
            Self::Int(value) => write_fixed(output, 0x71, &value.to_be_bytes()),
            Self::Long(value) => write_fixed(output, 0x81, &value.to_be_bytes()),
            Self::Ubyte(value) => write_fixed(output, 0x50, &[value]),
            Self::Ushort(value) => write_fixed(output, 0x60, &value.to_be_bytes()),
            Self::Uint(value) => write_fixed(output, 0x70, &value.to_be_bytes()),
            Self::Ulong(value) => write_fixed(output, 0x80, &value.to_be_bytes()),
            Self::Float(value) => write_fixed(output, 0x72, &value.to_be_bytes()),
            Self::Double(value) => write_fixed(output, 0x82, &value.to_be_bytes()),
            Self::Char(value) => write_fixed(output, 0x73, &u32::from(value).to_be_bytes()),
            Self::Timestamp(value) => write_fixed(output, 0x83, &value.to_be_bytes()),
            Self::Uuid(bytes) => write_fixed(output, 0x98, &bytes),
            Self::Binary(bytes) => write_variable(output, BINARY, bytes),
            Self::String(text) => write_variable(output, STRING, text.as_bytes()),
            Self::Symbol(text) => write_variable(output, SYMBOL, text.as_bytes()),
        }
    }
}

/// Consumes a value that is not described, and returns its format code and its content.
fn take_primitive<'a>(rest: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let code = *rest.split_off_first()?;
    // The upper half of the format code determines the width (section 1.2).
    let length = match code >> 4 {
        0x0..=0x3 => return None,
        0x4 => 0,
        category @ 0x5..=0x9 => 1 << (category - 0x5),
        _ => big_endian(rest.split_off(..size_width(code))?) as usize,
    };
    Some((code, rest.split_off(..length)?))
}

fn size_width(code: u8) -> usize {
    if code & WIDE == 0 { 1 } else { 4 }
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

fn write_fixed(output: &mut Vec<u8>, code: u8, content: &[u8]) {
    output.push(code);
    output.put_slice(content);
}

fn write_variable(output: &mut Vec<u8>, code: u8, content: &[u8]) {
    match u8::try_from(content.len()) {
        Ok(length) => write_fixed(output, code, &[length]),
        Err(_) => write_fixed(output, code | WIDE, &(content.len() as u32).to_be_bytes()),
    }
    output.put_slice(content);
}

/// Appends a [`LIST`], or a [`MAP`] whose keys and values alternate in `items`.
pub(super) fn write_compound(output: &mut Vec<u8>, code: u8, items: &[Value<'_>]) {
    // The size is filled in after the items.
    write_fixed(output, code | WIDE, &[0; 4]);
    let start = output.len();
    output.put_u32(items.len() as u32);
    for item in items {
        item.write(output);
    }
    let size = (output.len() - start) as u32;
    output[start - 4..start].copy_from_slice(&size.to_be_bytes());
}
