//! The lexer for SQL92 conditions and selectors.
//!
//! The longest match wins. Tokens are produced on demand, so the leftmost error is reported first.

mod java;

use super::ast::Comparison;
use super::{Dialect, WHITESPACE};

/// The absolute value of `i64::MIN`, which is valid only after a minus sign.
const MAGNITUDE_MAX: u64 = 1 << 63;

/// A token of a condition.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token<'a> {
    /// A property name, or any other word that is not a keyword.
    Identifier(&'a str),
    /// The unescaped contents of a name in double quotes, in a selector.
    QuotedIdentifier(String),
    Keyword(Keyword),
    /// An unsigned integer literal, at most [`MAGNITUDE_MAX`].
    Integer(u64),
    /// A hexadecimal, octal or binary literal in a selector, in two's complement.
    Bits(u64),
    /// An unsigned, finite float literal. Only in a selector can it be zero.
    Float(f64),
    /// A float literal with the suffix `F`, in a selector.
    SingleFloat(f32),
    /// The unescaped contents of a string literal.
    Text(String),
    Comparison(Comparison),
    LeftParen,
    RightParen,
    Comma,
    Plus,
    Minus,
    Star,
    Slash,
    /// The end of the input.
    End,
}

/// A reserved word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keyword {
    And,
    Between,
    Contains,
    EndsWith,
    Escape,
    False,
    In,
    Is,
    Like,
    Not,
    Null,
    Or,
    StartsWith,
    True,
}

const KEYWORDS: [(&str, Keyword); 12] = [
    ("AND", Keyword::And),
    ("BETWEEN", Keyword::Between),
    ("CONTAINS", Keyword::Contains),
    ("ENDSWITH", Keyword::EndsWith),
    ("FALSE", Keyword::False),
    ("IN", Keyword::In),
    ("IS", Keyword::Is),
    ("NOT", Keyword::Not),
    ("NULL", Keyword::Null),
    ("OR", Keyword::Or),
    ("STARTSWITH", Keyword::StartsWith),
    ("TRUE", Keyword::True),
];

/// A token and its byte range in the input.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Lexeme<'a> {
    pub(super) token: Token<'a>,
    pub(super) start: usize,
    pub(super) end: usize,
}

/// An error that describes the input expected at a byte offset. It is always boxed to keep the
/// parser's stack frames small.
#[derive(Debug)]
pub(super) struct ParseError {
    pub(super) offset: usize,
    pub(super) expected: String,
}

impl ParseError {
    pub(super) fn new(offset: usize, expected: impl Into<String>) -> Box<Self> {
        Box::new(Self { offset, expected: expected.into() })
    }
}

/// A cursor that splits the input into tokens.
pub(super) struct Lexer<'a> {
    text: &'a str,
    offset: usize,
    dialect: Dialect,
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, offset: 0, dialect: Dialect::Sql92 }
    }

    /// Returns a lexer for the selector that starts at the byte offset `offset`.
    pub(super) fn for_selector(text: &'a str, offset: usize) -> Self {
        Self { text, offset, dialect: Dialect::Selector }
    }

    /// Returns the next token. At the end of the input, every call returns [`Token::End`].
    pub(super) fn next(&mut self) -> Result<Lexeme<'a>, Box<ParseError>> {
        self.skip_whitespace_and_comments()?;
        let start = self.offset;
        let token = match self.dialect {
            Dialect::Sql92 => self.token()?,
            Dialect::Selector => self.selector_token()?,
        };
        Ok(Lexeme { token, start, end: self.offset })
    }

    fn rest(&self) -> &'a str {
        self.text.get(self.offset..).unwrap_or_default()
    }

    /// Consumes `word` if the remaining input starts with it, and returns whether it did.
    fn take(&mut self, word: &str) -> bool {
        let found = self.rest().starts_with(word);
        if found {
            self.offset += word.len();
        }
        found
    }

    /// Consumes bytes while `predicate` returns true. It must return false for non-ASCII bytes.
    fn take_while(&mut self, predicate: impl Fn(u8) -> bool) -> &'a str {
        let rest = self.rest();
        let length = rest.bytes().take_while(|byte| predicate(*byte)).count();
        self.offset += length;
        rest.get(..length).unwrap_or_default()
    }

    fn skip_whitespace_and_comments(&mut self) -> Result<(), Box<ParseError>> {
        loop {
            self.take_while(|byte| WHITESPACE.contains(&char::from(byte)));
            if self.dialect == Dialect::Selector {
                // Selectors have no comments, so `a--1` is a subtraction.
                return Ok(());
            }
            let start = self.offset;
            if self.take("--") {
                let rest = self.rest();
                self.offset += rest.find(['\n', '\r']).unwrap_or(rest.len());
            } else if self.take("/*") {
                let Some(length) = self.rest().find("*/") else {
                    return Err(ParseError::new(start, "*/ at the end of the comment"));
                };
                self.offset += length + 2;
            } else {
                return Ok(());
            }
        }
    }

    fn token(&mut self) -> Result<Token<'a>, Box<ParseError>> {
        let start = self.offset;
        let mut following = self.rest().bytes();
        let Some(first) = following.next() else { return Ok(Token::End) };
        let second = following.next();
        if is_name_start(first) {
            return Ok(self.word());
        }
        let fraction = first == b'.' && second.is_some_and(|byte| byte.is_ascii_digit());
        if first.is_ascii_digit() || fraction {
            return self.number();
        }
        if self.take("'") {
            return self.quoted(start, "'").map(Token::Text);
        }
        for (symbol, token) in [
            ("<>", Token::Comparison(Comparison::NotEqual)),
            ("<=", Token::Comparison(Comparison::LessOrEqual)),
            (">=", Token::Comparison(Comparison::GreaterOrEqual)),
            ("<", Token::Comparison(Comparison::Less)),
            (">", Token::Comparison(Comparison::Greater)),
            ("=", Token::Comparison(Comparison::Equal)),
            ("(", Token::LeftParen),
            (")", Token::RightParen),
            (",", Token::Comma),
            ("+", Token::Plus),
            ("-", Token::Minus),
        ] {
            if self.take(symbol) {
                return Ok(token);
            }
        }
        Err(ParseError::new(
            start,
            match first {
                b'!' => "<> instead of !=",
                b'"' => "a single-quoted string or an unquoted property name",
                b'*' | b'/' | b'%' => "a comparison; arithmetic is not supported",
                _ => "a property, a literal or an operator",
            },
        ))
    }

    fn word(&mut self) -> Token<'a> {
        let word = self.take_while(|byte| is_name_start(byte) || byte.is_ascii_digit());
        let keyword = KEYWORDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
        keyword.map_or(Token::Identifier(word), |(_, keyword)| Token::Keyword(*keyword))
    }

    fn number(&mut self) -> Result<Token<'a>, Box<ParseError>> {
        let start = self.offset;
        let digits = self.take_while(|byte| byte.is_ascii_digit());
        let fraction = self.take(".");
        if fraction {
            self.take_while(|byte| byte.is_ascii_digit());
        }
        if self.exponent() || fraction {
            return match self.text.get(start..self.offset).unwrap_or_default().parse() {
                Ok(value) if value > 0.0 && f64::is_finite(value) => Ok(Token::Float(value)),
                Ok(0.0) => Err(ParseError::new(start, "the integer 0 or a non-zero float")),
                _ => Err(ParseError::new(start, "a 64-bit float")),
            };
        }
        if digits.len() > 1 && digits.starts_with('0') {
            return Err(ParseError::new(start, "an integer without leading zeros"));
        }
        // An integer may have an `L` suffix.
        let _ = self.take("L") || self.take("l");
        match digits.parse() {
            Ok(magnitude) if magnitude <= MAGNITUDE_MAX => Ok(Token::Integer(magnitude)),
            _ => Err(ParseError::new(start, "a 64-bit integer")),
        }
    }

    /// Consumes an exponent if a complete one follows, and returns whether it did.
    fn exponent(&mut self) -> bool {
        let start = self.offset;
        if self.take("E") || self.take("e") {
            let _ = self.take("+") || self.take("-");
            if !self.take_while(|byte| byte.is_ascii_digit()).is_empty() {
                return true;
            }
        }
        self.offset = start;
        false
    }

    /// Reads the rest of the string or name whose opening quote is at `start`.
    fn quoted(&mut self, start: usize, quote: &str) -> Result<String, Box<ParseError>> {
        let mut text = String::new();
        loop {
            let rest = self.rest();
            let Some(length) = rest.find(quote) else {
                return Err(ParseError::new(start, format!("{quote} at the end of the string")));
            };
            text.push_str(rest.get(..length).unwrap_or_default());
            self.offset += length + 1;
            if !self.take(quote) {
                return Ok(text);
            }
            text.push_str(quote);
        }
    }
}

fn is_name_start(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || byte == b'_' || byte == b'$'
}
