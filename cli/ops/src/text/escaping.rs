//! The escaping of text that a command prints.
//!
//! Output contains text from producers, consumers and servers, which must not control the terminal
//! or forge a line. [`escape`] is therefore applied to all output, and no command prints raw bytes.
//! Only line breaks need care, because the layout has its own: `Table`, [`lines`] and `Failure`
//! escape those in their parts, so text that can contain foreign values is assembled with them.

use std::borrow::Cow;

/// Replaces control characters, line separators and bidirectional formatting characters with JSON
/// escape sequences, such as `\n` or `\u001b`. Compact JSON keeps its meaning, because it can contain
/// these characters only in strings.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
            _ if needs_escape(character) => escaped += &format!("\\u{:04x}", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    Cow::Owned(escaped)
}

fn needs_escape(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Escapes `text` except for its line breaks.
pub fn escape_each_line(text: &str) -> String {
    text.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

/// Returns text that has exactly one line for each of `parts`, whatever they contain.
pub fn lines(parts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    parts.into_iter().map(|part| escape(part.as_ref()).into_owned() + "\n").collect()
}
