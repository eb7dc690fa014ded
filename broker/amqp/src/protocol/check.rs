//! The structural check that bytes from a client must pass before they are decoded.
//!
//! `serde_amqp` trusts every size and count, and recurses without a limit. The check walks the
//! encoding (AMQP 1.0, section 1.2), and allocates only to describe an error.

use super::types::{Condition, Error};

/// The number of lists, maps, arrays and described values that can enclose a value of a message.
const MESSAGE_DEPTH_MAX: usize = 128;
/// The maximum nesting depth of a frame. The decoder needs much more stack for each level than the check.
const FRAME_DEPTH_MAX: usize = 16;
/// The number of array elements in one value that occupy no bytes, such as nulls. Every other value
/// occupies a byte, so the memory of a decoded value is proportional to its length.
const EMPTY_ELEMENTS_MAX: usize = 256;

/// Checks the first encoded value in `bytes`, and returns its length in bytes.
///
/// # Errors
///
/// Fails with [`Condition::Decode`] if the value is truncated, has an unknown format code or a size
/// that differs from its content, is nested too deeply, or consists of more than `values_max`
/// values. Containers, descriptors and array elements count as values.
pub(crate) fn value_length(bytes: &[u8], values_max: usize) -> Result<usize, Error> {
    Walk { values_max, depth_max: MESSAGE_DEPTH_MAX, ..Walk::default() }.length(bytes)
}

/// Like [`value_length`], but also refuses the valid arrays that `serde_amqp` 0.18 misreads.
///
/// The decoder does not skip the constructor of an empty array, and mishandles the shared
/// constructor of containers and described values. It would then interpret unchecked bytes, such as
/// the content of a binary, as format codes and sizes. All of its input must pass this function.
pub(crate) fn decodable_length(bytes: &[u8], values_max: usize) -> Result<usize, Error> {
    Walk { values_max, depth_max: FRAME_DEPTH_MAX, needs_simple_arrays: true, ..Walk::default() }
        .length(bytes)
}

#[derive(Default)]
struct Walk {
    values: usize,
    values_max: usize,
    depth_max: usize,
    empty_elements: usize,
    needs_simple_arrays: bool,
}

impl Walk {
    fn length(mut self, bytes: &[u8]) -> Result<usize, Error> {
        let mut rest = bytes;
        self.value(&mut rest, 0)?;
        Ok(bytes.len() - rest.len())
    }

    fn value(&mut self, rest: &mut &[u8], depth: usize) -> Result<(), Error> {
        let code = take_number(rest, 1)?;
        self.content(code, rest, depth)
    }

    /// Skips the bytes that follow the format code `code`.
    fn content(&mut self, code: usize, rest: &mut &[u8], depth: usize) -> Result<(), Error> {
        self.count_value(depth)?;
        let length = match code {
            0x00 => {
                self.descriptor(rest, depth + 1)?;
                return self.value(rest, depth + 1);
            }
            0x40..=0x45 => 0,
            0x50..=0x56 => 1,
            0x60 | 0x61 => 2,
            0x70..=0x74 => 4,
            0x80..=0x84 => 8,
            0x94 | 0x98 => 16,
            0xa0 | 0xa1 | 0xa3 => take_number(rest, 1)?,
            0xb0 | 0xb1 | 0xb3 => take_number(rest, 4)?,
            0xc0 | 0xc1 | 0xd0 | 0xd1 | 0xe0 | 0xf0 => {
                return self.container(code, rest, depth + 1);
            }
            _ => return Err(invalid(format!("the format code {code:#04x} is unknown"))),
        };
        take(rest, length).map(|_| ())
    }

    fn count_value(&mut self, depth: usize) -> Result<(), Error> {
        let depth_max = self.depth_max;
        if depth > depth_max {
            return Err(invalid(format!("its nesting exceeds the limit of {depth_max} levels")));
        }
        if self.values == self.values_max {
            return Err(invalid(format!("it exceeds the limit of {} values", self.values_max)));
        }
        self.values += 1;
        Ok(())
    }

    /// Skips a descriptor. Section 1.5 reserves all types of descriptor except symbol and ulong.
    fn descriptor(&mut self, rest: &mut &[u8], depth: usize) -> Result<(), Error> {
        match take_number(rest, 1)? {
            code @ (0x44 | 0x53 | 0x80 | 0xa3 | 0xb3) => self.content(code, rest, depth),
            code => Err(invalid(format!(
                "a descriptor has the format code {code:#04x}, but must be a symbol or a ulong"
            ))),
        }
    }

    fn container(&mut self, code: usize, rest: &mut &[u8], depth: usize) -> Result<(), Error> {
        let width = if code & 0x10 == 0 { 1 } else { 4 };
        let size = take_number(rest, width)?;
        let mut content = take(rest, size)?;
        let count = take_number(&mut content, width)?;
        match code {
            0xe0 | 0xf0 => self.elements(count, &mut content, depth)?,
            0xc1 | 0xd1 if count % 2 == 1 => {
                return Err(invalid(format!("a map of {count} items has a key without a value")));
            }
            _ => (0..count).try_for_each(|_| self.value(&mut content, depth))?,
        }
        match content.len() {
            0 => Ok(()),
            unused => Err(invalid(format!("a container of {size} bytes leaves {unused} unused"))),
        }
    }

    /// Skips the shared constructor and the elements of an array.
    fn elements(&mut self, count: usize, rest: &mut &[u8], depth: usize) -> Result<(), Error> {
        // Some encoders omit the constructor of an empty array.
        if count == 0 && rest.is_empty() {
            return Ok(());
        }
        let mut code = take_number(rest, 1)?;
        if self.needs_simple_arrays && (count == 0 || !(0x40..0xc0).contains(&code)) {
            let reason = "an array outside a message must contain at least one value, and no \
                          containers or described values; send a null or a list instead";
            return Err(invalid(reason.to_owned()));
        }
        while code == 0x00 {
            self.descriptor(rest, depth)?;
            code = take_number(rest, 1)?;
        }
        if (0x40..=0x45).contains(&code) {
            self.empty_elements = self.empty_elements.saturating_add(count);
        }
        if self.empty_elements > EMPTY_ELEMENTS_MAX {
            return Err(invalid(format!(
                "its arrays exceed the limit of {EMPTY_ELEMENTS_MAX} elements without content"
            )));
        }
        (0..count).try_for_each(|_| self.content(code, rest, depth))
    }
}

fn take<'a>(rest: &mut &'a [u8], length: usize) -> Result<&'a [u8], Error> {
    let Some((taken, remainder)) = rest.split_at_checked(length) else {
        return Err(invalid(format!("it needs {length} bytes where {} remain", rest.len())));
    };
    *rest = remainder;
    Ok(taken)
}

/// Reads a big-endian number of `width` bytes.
fn take_number(rest: &mut &[u8], width: usize) -> Result<usize, Error> {
    Ok(take(rest, width)?.iter().fold(0, |number, byte| (number << 8) | usize::from(*byte)))
}

#[cold]
fn invalid(reason: String) -> Error {
    Error::new(Condition::Decode, format!("cannot decode an AMQP value: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_the_first_value_and_refuses_each_prefix() {
        let values: [&[u8]; 6] = [
            b"\x40",
            b"\xb1\0\0\0\x02hi",
            b"\x00\x53\x77\xc1\x05\x02\xa1\x01k\x41",
            b"\xe0\x06\x02\xa3\x01a\x01b",
            b"\xe0\x07\x02\x00\x53\x01\x50\x01\x02",
            b"\xe0\x02\x00\xa3",
        ];
        for value in values {
            assert_eq!(value_length(&[value, b"\xff"].concat(), 16).unwrap(), value.len());
            assert!((0..value.len()).all(|end| value_length(&value[..end], 16).is_err()));
        }
    }

    #[test]
    fn limits_are_inclusive() {
        let nested = |depth| [b"\x00\x44".repeat(depth), vec![0x40]].concat();
        assert!(value_length(&nested(16), 33).is_ok());
        assert!(value_length(&nested(16), 32).unwrap_err().description.contains("32 values"));
        assert!(decodable_length(&nested(17), 99).unwrap_err().description.contains("16 levels"));
        assert!(value_length(&nested(128), 999).is_ok());
        assert!(value_length(&nested(129), 999).unwrap_err().description.contains("128 levels"));
        assert!(value_length(b"\xf0\0\0\0\x05\0\0\x01\x00\x40", usize::MAX).is_ok());
        assert!(value_length(b"\xf0\0\0\0\x05\0\0\x01\x01\x40", usize::MAX).is_err());
    }

    #[test]
    fn refuses_inconsistent_values() {
        let values: [&[u8]; 5] = [
            b"\xc0\x03\x01\x40\x40",
            b"\xc0\x02\x02\x40\x40",
            b"\xc1\x02\x01\x40",
            b"\x57\0",
            b"\0\x40\x40",
        ];
        for value in values {
            assert_eq!(value_length(value, 16).unwrap_err().condition, Condition::Decode);
        }
    }
}
