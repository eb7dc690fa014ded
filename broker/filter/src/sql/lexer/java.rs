//! The tokens in which selectors differ from SQL92 conditions, mainly Java's names and numbers.

use super::{KEYWORDS, Keyword, Lexer, MAGNITUDE_MAX, ParseError, Token};

const SELECTOR_KEYWORDS: [(&str, Keyword); 2] =
    [("ESCAPE", Keyword::Escape), ("LIKE", Keyword::Like)];

impl<'a> Lexer<'a> {
    pub(super) fn selector_token(&mut self) -> Result<Token<'a>, Box<ParseError>> {
        let start = self.offset;
        let rest = self.rest();
        if rest.strip_prefix('.').unwrap_or(rest).starts_with(|next: char| next.is_ascii_digit()) {
            match self.java_number() {
                Some(number) if !self.rest().starts_with(is_name_part) => Ok(number),
                _ => Err(ParseError::new(start, "a Java number of at most 64 bits")),
            }
        } else if rest.starts_with(is_name_part) {
            Ok(self.java_word())
        } else if self.take("\"") {
            self.quoted(start, "\"").map(Token::QuotedIdentifier)
        } else if self.take("*") {
            Ok(Token::Star)
        } else if self.take("/") {
            Ok(Token::Slash)
        } else if self.take("%") {
            Err(ParseError::new(start, "a property, a literal or an operator"))
        } else {
            self.token()
        }
    }

    fn java_word(&mut self) -> Token<'a> {
        let word = self.rest().split(|next| !is_name_part(next)).next().unwrap_or_default();
        self.offset += word.len();
        let mut keywords = KEYWORDS.iter().chain(&SELECTOR_KEYWORDS);
        match keywords.find(|(name, _)| name.eq_ignore_ascii_case(word)) {
            None | Some((_, Keyword::Contains | Keyword::StartsWith | Keyword::EndsWith)) => {
                Token::Identifier(word)
            }
            Some((_, keyword)) => Token::Keyword(*keyword),
        }
    }

    fn java_number(&mut self) -> Option<Token<'a>> {
        for (prefix, radix) in [("0x", 16), ("0X", 16), ("0b", 2), ("0B", 2)] {
            if self.take(prefix) {
                let digits = self.digits(radix)?;
                return self.integer(digits, radix).map(Token::Bits);
            }
        }
        let start = self.offset;
        let digits = self.digits(10)?;
        let fraction = if self.take(".") { Some(self.digits(10)?) } else { None };
        if self.exponent() || fraction.is_some() || self.rest().starts_with(['f', 'F', 'd', 'D']) {
            return self.float(start);
        }
        if digits.starts_with('0') {
            return self.integer(digits, 8).map(Token::Bits);
        }
        self.integer(digits, 10).filter(|value| *value <= MAGNITUDE_MAX).map(Token::Integer)
    }

    /// Consumes digits and underscores. Returns `None` unless the underscores are between digits.
    fn digits(&mut self, radix: u32) -> Option<&'a str> {
        let digits = self.take_while(|byte| byte == b'_' || char::from(byte).is_digit(radix));
        (digits.trim_matches('_') == digits).then_some(digits)
    }

    /// Consumes the optional suffix of an integer, and converts its digits.
    fn integer(&mut self, digits: &str, radix: u32) -> Option<u64> {
        let _ = self.take("L") || self.take("l");
        u64::from_str_radix(&digits.replace('_', ""), radix).ok()
    }

    /// Consumes the optional suffix of the float at `start`. Returns `None` if it is out of range.
    fn float(&mut self, start: usize) -> Option<Token<'a>> {
        let text = self.text.get(start..self.offset)?.replace('_', "");
        let is_zero = text.split(['e', 'E']).next()?.trim_matches(['0', '.']).is_empty();
        let is_in_range = |value: f64| value.is_finite() && (value > 0.0 || is_zero);
        if self.take("F") || self.take("f") {
            let value: f32 = text.parse().ok()?;
            return is_in_range(value.into()).then_some(Token::SingleFloat(value));
        }
        let _ = self.take("D") || self.take("d");
        let value = text.parse().ok()?;
        is_in_range(value).then_some(Token::Float(value))
    }
}

/// Returns whether a name may contain the character. Beyond ASCII, the lexer accepts more than Java,
/// so that it needs no tables of currency symbols and combining marks.
fn is_name_part(character: char) -> bool {
    character.is_ascii_alphanumeric()
        || matches!(character, '_' | '$')
        || !(character.is_ascii() || character.is_whitespace())
}
