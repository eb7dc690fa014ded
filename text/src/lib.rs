//! Reads the text files and secrets that users write.
//!
//! A file is UTF-8, or else UTF-16 with a byte order mark, as Windows PowerShell writes it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use encoding_rs::Encoding;
use encoding_rs_io::DecodeReaderBytesBuilder;

/// Converts `input` to UTF-8 if it starts with a byte order mark, and otherwise leaves it unchanged.
///
/// # Errors
/// Fails if the first read does.
pub fn decode<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    // The decoder waits for three bytes, which would delay a short first line from a pipe.
    if Encoding::for_bom(input.fill_buf()?).is_none() {
        return Ok(Box::new(input));
    }
    let decoder = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
    Ok(Box::new(BufReader::new(decoder)))
}

/// Reads all text of `input`.
///
/// # Errors
/// Fails if a read does, and names the first line that is not text.
pub fn read(input: impl BufRead) -> io::Result<String> {
    let mut bytes = Vec::new();
    decode(input)?.read_to_end(&mut bytes)?;
    // UTF-16 without a byte order mark is often valid UTF-8, with a null after each character.
    let text = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let text = text.split('\0').next().unwrap_or_default();
    if text.len() == bytes.len() {
        return Ok(text.to_owned());
    }
    let line = text.matches('\n').count() + 1;
    let reason = format!("line {line} is not UTF-8 text; save the file as UTF-8");
    Err(io::Error::new(io::ErrorKind::InvalidData, reason))
}

/// Reads the text file at `path`.
///
/// # Errors
/// Fails like [`read`], with an error that names the file.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<String> {
    let path = path.as_ref();
    File::open(path).map(BufReader::new).and_then(read).map_err(|error| {
        io::Error::new(error.kind(), format!("failed to read {}: {error}", path.display()))
    })
}

/// Reads the secret in the file at `path`, without the white space around it.
///
/// # Errors
/// Fails like [`read_file`].
pub fn read_secret(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(read_file(path)?.trim().replace("\r\n", "\n"))
}

/// Returns `value`, or the secret in FILE if `value` is `@FILE`.
///
/// # Errors
/// Fails like [`read_file`].
pub fn secret(value: &str) -> io::Result<String> {
    value.strip_prefix('@').map_or_else(|| Ok(value.to_owned()), read_secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn a_secret_is_the_same_in_every_form_of_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [
            "密钥 key".into(),
            "\u{feff}密钥 key\r\n".into(),
            "\n  密钥 key \n\n".into(),
            utf16("\u{feff}密钥 key\r\n", u16::to_le_bytes),
            utf16("\u{feff}密钥 key", u16::to_be_bytes),
        ] {
            std::fs::write(&file, &bytes).unwrap();
            let value = format!("@{}", file.path().display());
            assert_eq!(secret(&value).unwrap(), "密钥 key", "{bytes:?}");
        }
    }

    #[test]
    fn the_line_with_another_encoding_is_named() {
        let gbk = b"a = 1\n# \xc3\xdc\xd4\xbf\n".to_vec();
        for (bytes, line) in [(gbk, 2), (utf16("key", u16::to_le_bytes), 1)] {
            let error = read(&bytes[..]).unwrap_err().to_string();
            assert_eq!(error, format!("line {line} is not UTF-8 text; save the file as UTF-8"));
        }
    }

    #[test]
    fn bytes_without_a_mark_are_not_decoded() {
        let mut bytes = Vec::new();
        decode(&b"\xc3\x28\0"[..]).unwrap().read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes, b"\xc3\x28\0");
    }
}
