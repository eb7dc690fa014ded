//! A specialized reader and writer for JSON headers without whitespace.
//!
//! The Java and Go clients send only such headers, and a generic JSON library spends more time on
//! one than the broker needs to store its message. The reader accepts a subset of the valid headers.
//! It never rejects input: `header::from_json` passes every other header to `lenient_json`.

use super::{FIELDS_MAX, Fields, Frame};

/// Reads a header. Returns `None` if it is invalid or contains anything unusual, such as whitespace,
/// an unknown or repeated member, a surrogate pair, or a field value that is not a string.
pub(super) fn read(header: &[u8]) -> Option<Frame> {
    let mut reader = Reader { rest: std::str::from_utf8(header).ok()? };
    let mut frame = Frame::default();
    let mut is_seen = [false; 8];
    reader.object(|reader, name| {
        let (index, outcome) = match name {
            "code" => (0, reader.integer(&mut frame.code)),
            "extFields" => (1, reader.fields(&mut frame.fields)),
            "flag" => (2, reader.integer(&mut frame.flag)),
            "language" => (3, reader.string(&mut frame.language)),
            "opaque" => (4, reader.integer(&mut frame.opaque)),
            "remark" => (5, reader.string(&mut frame.remark)),
            "serializeTypeCurrentRPC" => (6, reader.unescaped_string().map(drop)),
            "version" => (7, reader.integer(&mut frame.version)),
            _ => return None,
        };
        if is_seen[index] {
            return None;
        }
        is_seen[index] = true;
        outcome
    })?;
    let has_code = is_seen[0];
    (has_code && reader.rest.is_empty()).then_some(frame)
}

/// A cursor in a header. Each method consumes one element, or returns `None` if it does not
/// recognize the input.
struct Reader<'a> {
    rest: &'a str,
}

impl<'a> Reader<'a> {
    /// Consumes the ASCII character `expected`. Consumes nothing if another character follows.
    fn skip(&mut self, expected: u8) -> Option<()> {
        if *self.rest.as_bytes().first()? != expected {
            return None;
        }
        self.rest = self.rest.get(1..)?;
        Some(())
    }

    /// Consumes the text before the first byte for which `is_end` holds.
    fn take_until(&mut self, is_end: impl Fn(u8) -> bool) -> Option<&'a str> {
        let (taken, rest) = self.rest.split_at_checked(self.rest.bytes().position(is_end)?)?;
        self.rest = rest;
        Some(taken)
    }

    /// Consumes an object. `value` gets the name of each member, and must consume its value.
    fn object(&mut self, mut value: impl FnMut(&mut Self, &'a str) -> Option<()>) -> Option<()> {
        self.skip(b'{')?;
        if self.skip(b'}').is_some() {
            return Some(());
        }
        loop {
            let name = self.unescaped_string()?;
            self.skip(b':')?;
            value(self, name)?;
            if self.skip(b',').is_none() {
                return self.skip(b'}');
            }
        }
    }

    fn fields(&mut self, fields: &mut Fields) -> Option<()> {
        let mut allowance = 0..FIELDS_MAX;
        self.object(|reader, name| {
            allowance.next()?;
            fields.set_with(name, |text| reader.string(text))
        })
    }

    fn integer(&mut self, number: &mut i32) -> Option<()> {
        let text = self.take_until(|byte| !matches!(byte, b'-' | b'0'..=b'9'))?;
        // JSON has no leading zeros, and `-0` is a floating-point number.
        if matches!(text.as_bytes(), [b'0', _, ..] | [b'-', b'0', ..]) {
            return None;
        }
        *number = text.parse().ok()?;
        Some(())
    }

    /// Consumes a string that contains no escape sequence.
    fn unescaped_string(&mut self) -> Option<&'a str> {
        self.skip(b'"')?;
        let text = self.take_until(needs_escape)?;
        self.skip(b'"').map(|()| text)
    }

    /// Consumes a string and appends its value to `text`.
    fn string(&mut self, text: &mut String) -> Option<()> {
        self.skip(b'"')?;
        loop {
            text.push_str(self.take_until(needs_escape)?);
            if self.skip(b'\\').is_none() {
                return self.skip(b'"');
            }
            text.push(self.escaped_char()?);
        }
    }

    /// Consumes the part of an escape sequence that follows the backslash.
    fn escaped_char(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let escaped = match chars.next()? {
            literal @ ('"' | '\\' | '/') => literal,
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'u' => {
                let mut digit = || chars.next()?.to_digit(16);
                char::from_u32((0..4).try_fold(0, |code, _| Some(code * 16 + digit()?))?)?
            }
            _ => return None,
        };
        self.rest = chars.as_str();
        Some(escaped)
    }
}

fn needs_escape(byte: u8) -> bool {
    matches!(byte, ..b' ' | b'"' | b'\\')
}

/// Appends the header of `frame` to `bytes`.
pub(super) fn write(frame: &Frame, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(br#"{"code":"#);
    write_value(&frame.code, bytes);
    bytes.extend_from_slice(br#","language":"#);
    write_string(&frame.language, bytes);
    bytes.extend_from_slice(br#","version":"#);
    write_value(&frame.version, bytes);
    bytes.extend_from_slice(br#","opaque":"#);
    write_value(&frame.opaque, bytes);
    bytes.extend_from_slice(br#","flag":"#);
    write_value(&frame.flag, bytes);
    if !frame.remark.is_empty() {
        bytes.extend_from_slice(br#","remark":"#);
        write_string(&frame.remark, bytes);
    }
    if frame.fields.iter().len() > 0 {
        bytes.extend_from_slice(br#","extFields":"#);
        for (index, (name, value)) in frame.fields.iter().enumerate() {
            bytes.push(if index == 0 { b'{' } else { b',' });
            write_string(name, bytes);
            bytes.push(b':');
            write_string(value, bytes);
        }
        bytes.push(b'}');
    }
    bytes.extend_from_slice(br#","serializeTypeCurrentRPC":"JSON"}"#);
}

fn write_string(text: &str, bytes: &mut Vec<u8>) {
    // Unlike `any`, this loop has no early exit, so the compiler vectorizes it.
    if text.bytes().fold(false, |is_found, byte| is_found | needs_escape(byte)) {
        return write_value(&text, bytes);
    }
    bytes.push(b'"');
    bytes.extend_from_slice(text.as_bytes());
    bytes.push(b'"');
}

fn write_value(value: &impl serde::Serialize, bytes: &mut Vec<u8>) {
    // Serializing a string or a number into a `Vec` cannot fail.
    let _ = serde_json::to_writer(bytes, value);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::super::header::{from_any_json, from_json};
    use super::super::tests::corrupted;
    use super::*;

    const JAVA_SEND: &str = concat!(
        r#"{"code":310,"extFields":{"a":"group","b":"orders","c":"TBW102","d":"4","e":"1","#,
        r#""f":"0","g":"1767000000000","h":"0","#,
        r#""i":"KEYS\u0001é \/\"\u0002UNIQ_KEY\u00017F000001\u0002WAIT\u0001true\u0002","#,
        r#""j":"0","k":"false","m":"false","n":"broker-a.0"},"flag":0,"language":"JAVA","#,
        r#""opaque":-17,"serializeTypeCurrentRPC":"JSON","version":475}"#,
    );

    /// Generates a string literal, which is usually valid.
    fn string() -> impl Strategy<Value = String> {
        let usual = vec!["a", "b", "é", "😀", " ", "}", r"\u0001", r"\u00E9", r"\n", r"\\", r"\/"];
        let unusual = vec![r"\b", r"\x", r"\u+123", r"\ud83d\ude00", r"\ud83d", "\n", "\\", "\""];
        let part = prop_oneof![30 => select(usual), 1 => select(unusual)];
        vec(part, 0..4).prop_map(|parts| format!("\"{}\"", parts.concat()))
    }

    /// Generates text that is usually not valid as the value of a member.
    fn unusual_value() -> impl Strategy<Value = String> {
        let numbers = ["-0", "01", "-", "1-1", "+1", "1.0", "1e2", "2147483648", "-2147483649"];
        let others = ["", " 1", "null", "true", "[]", "{}", "\"1\""];
        select([&numbers[..], &others[..]].concat()).prop_map(str::to_owned)
    }

    fn member() -> impl Strategy<Value = String> {
        let member = |(name, value): (&str, String)| format!("\"{name}\":{value}");
        let integers = vec!["flag", "opaque", "version"];
        let strings = vec!["language", "remark", "serializeTypeCurrentRPC"];
        let all = [&integers[..], &strings[..], &["code", "extFields", "other"][..]].concat();
        let value = prop_oneof![20 => string(), 1 => unusual_value()];
        let field = (select(vec!["a", "b", "ab", "", r"\u0061"]), value).prop_map(member);
        let fields = vec(field, 0..4);
        prop_oneof![
            4 => (select(integers), any::<i32>().prop_map(|n| n.to_string())).prop_map(member),
            4 => (select(strings), string()).prop_map(member),
            4 => fields.prop_map(|fields| format!("\"extFields\":{{{}}}", fields.join(","))),
            1 => (select(all), unusual_value()).prop_map(member),
        ]
    }

    fn header() -> impl Strategy<Value = String> {
        let code = prop_oneof![20 => Just("\"code\":10"), 1 => Just("\"other\":0")];
        let end = prop_oneof![20 => Just("}"), 1 => select(vec!["", ",}", "} ", "}}"])];
        (vec(member(), 0..4), code, any::<Index>(), end).prop_map(|(mut members, code, at, end)| {
            members.insert(at.index(members.len() + 1), code.to_owned());
            format!("{{{}{end}", members.join(","))
        })
    }

    #[test]
    fn reads_the_send_header_of_a_java_client() {
        let frame = read(JAVA_SEND.as_bytes()).unwrap();
        assert!(frame.field("i").starts_with("KEYS\u{1}é /\"\u{2}UNIQ_KEY\u{1}7F"));
        assert_eq!(Ok(frame), from_any_json(JAVA_SEND.as_bytes()));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn reader_agrees_with_serde_json(
            generated in header(),
            damaged in corrupted(Bytes::from_static(JAVA_SEND.as_bytes())),
        ) {
            for header in [generated.as_bytes(), &damaged[..]] {
                prop_assert_eq!(from_json(header), from_any_json(header));
            }
        }

        #[test]
        fn serde_json_reads_what_the_writer_wrote(
            numbers in any::<[i32; 4]>(),
            texts in vec(vec(any::<char>(), 0..4).prop_map(String::from_iter), 2..8),
        ) {
            let [code, version, opaque, flag] = numbers;
            let language = texts[0].clone();
            let remark = texts[1].clone();
            let frame = Frame { code, version, opaque, flag, language, remark, ..Frame::default() };
            let frame = texts[2..].iter().fold(frame, |frame, text| frame.with(text, text));
            let mut header = Vec::new();
            write(&frame, &mut header);
            prop_assert_eq!(from_any_json(&header), Ok(frame));
        }
    }
}
