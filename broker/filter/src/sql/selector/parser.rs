//! A precedence climbing parser for selectors, which also rejects operands of the wrong type.

use std::collections::BTreeSet;

use super::like::Pattern;
use super::number::{Number, Operator};
use super::{Node, Test};
use crate::jms::ESCAPE_PREFIX;
use crate::sql::DEPTH_MAX;
use crate::sql::ast::{Comparison, ValueType};
use crate::sql::lexer::{Keyword, Lexeme, Lexer, ParseError, Token};

type Parsed<T> = Result<T, Box<ParseError>>;

/// Parses the selector that starts at the byte offset `start` of `text`.
pub(super) fn parse(text: &str, start: usize) -> Parsed<Node> {
    let mut lexer = Lexer::for_selector(text, start);
    let next = lexer.next()?;
    let mut parser = Parser { lexer, next, depth: 0 };
    let root = parser.expression(Precedence::Lowest)?;
    parser.expect(&Token::End, "an operator or the end")?;
    root.typed(ValueType::Boolean)
}

/// The precedence of an operator, in ascending order.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Precedence {
    Lowest,
    Or,
    And,
    Not,
    Comparison,
    Sum,
    Product,
}

impl Precedence {
    /// Returns the precedence of a token that follows an operand.
    fn of(token: &Token<'_>) -> Self {
        match token {
            Token::Keyword(Keyword::Or) => Self::Or,
            Token::Keyword(Keyword::And) => Self::And,
            Token::Comparison(_)
            | Token::Keyword(
                Keyword::Not | Keyword::Between | Keyword::In | Keyword::Like | Keyword::Is,
            ) => Self::Comparison,
            Token::Plus | Token::Minus => Self::Sum,
            Token::Star | Token::Slash => Self::Product,
            _ => Self::Lowest,
        }
    }
}

/// A parsed subexpression.
struct Operand {
    node: Node,
    /// The byte offset at which the subexpression starts.
    offset: usize,
    /// The number of operator nodes on the longest path to a leaf.
    height: usize,
}

impl Operand {
    /// Returns an operator node whose highest operand has the height `below`.
    fn new(node: Node, offset: usize, below: usize) -> Parsed<Self> {
        if below >= DEPTH_MAX {
            return Err(too_deep(offset));
        }
        Ok(Self { node, offset, height: below + 1 })
    }

    fn value_type(&self) -> ValueType {
        match self.node {
            Node::Identifier(_) => ValueType::Property,
            Node::Number(_) | Node::Arithmetic(..) => ValueType::Number,
            Node::Text(_) => ValueType::Text,
            _ => ValueType::Boolean,
        }
    }

    /// Returns the node if it has the `expected` type, or is a property, which can have any type.
    fn typed(self, expected: ValueType) -> Parsed<Node> {
        let found = self.value_type();
        if found == expected || found == ValueType::Property {
            return Ok(self.node);
        }
        Err(ParseError::new(
            self.offset,
            format!("{} instead of {}", expected.name(), found.name()),
        ))
    }
}

fn too_deep(offset: usize) -> Box<ParseError> {
    ParseError::new(offset, format!("at most {DEPTH_MAX} levels of nesting"))
}

struct Parser<'a> {
    lexer: Lexer<'a>,
    next: Lexeme<'a>,
    /// The number of enclosing expressions.
    depth: usize,
}

impl Parser<'_> {
    /// Parses an expression whose operators bind more tightly than `outer`.
    fn expression(&mut self, outer: Precedence) -> Parsed<Operand> {
        if self.depth > DEPTH_MAX {
            return Err(too_deep(self.next.start));
        }
        self.depth += 1;
        let mut left = self.operand()?;
        while Precedence::of(&self.next.token) > outer {
            left = self.operation(left)?;
        }
        self.depth -= 1;
        Ok(left)
    }

    fn operand(&mut self) -> Parsed<Operand> {
        match self.next.token {
            Token::LeftParen => self.parenthesized(),
            Token::Keyword(Keyword::Not) => self.negation(),
            Token::Plus => self.signed(1),
            Token::Minus => self.signed(-1),
            _ => self.leaf(),
        }
    }

    fn operation(&mut self, left: Operand) -> Parsed<Operand> {
        match self.next.token {
            Token::Keyword(Keyword::Or) => self.junction(left, Node::Or),
            Token::Keyword(Keyword::And) => self.junction(left, Node::And),
            Token::Comparison(comparison) => self.comparison(left, comparison),
            Token::Plus => self.arithmetic(left, Operator::Add),
            Token::Minus => self.arithmetic(left, Operator::Subtract),
            Token::Star => self.arithmetic(left, Operator::Multiply),
            Token::Slash => self.arithmetic(left, Operator::Divide),
            _ => self.test(left),
        }
    }

    fn parenthesized(&mut self) -> Parsed<Operand> {
        let offset = self.advance()?;
        let inner = self.expression(Precedence::Lowest)?;
        self.expect(&Token::RightParen, "an operator or )")?;
        Ok(Operand { offset, ..inner })
    }

    fn negation(&mut self) -> Parsed<Operand> {
        let offset = self.advance()?;
        let inner = self.expression(Precedence::Not)?;
        let height = inner.height;
        Operand::new(Node::Not(Box::new(inner.typed(ValueType::Boolean)?)), offset, height)
    }

    /// Parses a sign, which multiplies its operand by `factor`.
    fn signed(&mut self, factor: i64) -> Parsed<Operand> {
        let offset = self.advance()?;
        if factor < 0 && self.accept(&Token::Integer(i64::MIN.unsigned_abs()))? {
            return Ok(Operand { node: Node::Number(Number::Long(i64::MIN)), offset, height: 0 });
        }
        let inner = self.expression(Precedence::Product)?;
        let height = inner.height;
        let operands = [Node::Number(Number::Long(factor)), inner.typed(ValueType::Number)?];
        Operand::new(Node::Arithmetic(Operator::Multiply, Box::new(operands)), offset, height)
    }

    fn leaf(&mut self) -> Parsed<Operand> {
        let identifier = |name: &str| Node::Identifier([ESCAPE_PREFIX, name].concat().into());
        let node = match &self.next.token {
            Token::Identifier(name) => identifier(name),
            Token::QuotedIdentifier(name) => identifier(name),
            Token::Text(text) => Node::Text(text.as_str().into()),
            Token::Integer(magnitude) => match i64::try_from(*magnitude) {
                Ok(value) => Node::Number(Number::Long(value)),
                Err(_) => return Err(self.expected("a 64-bit integer")),
            },
            Token::Bits(bits) => Node::Number(Number::Long(*bits as i64)),
            Token::Float(value) => Node::Number(Number::Double(*value)),
            Token::SingleFloat(value) => Node::Number(Number::Float(*value)),
            Token::Keyword(Keyword::True) => Node::Boolean(true),
            Token::Keyword(Keyword::False) => Node::Boolean(false),
            Token::Keyword(Keyword::Null) => return Err(self.expected("IS NULL or IS NOT NULL")),
            _ => return Err(self.expected("a property or a literal")),
        };
        Ok(Operand { node, offset: self.advance()?, height: 0 })
    }

    /// Consumes a binary operator and parses its right operand.
    fn right_operand(&mut self) -> Parsed<Operand> {
        let precedence = Precedence::of(&self.next.token);
        self.advance()?;
        self.expression(precedence)
    }

    fn junction(&mut self, first: Operand, combine: fn(Vec<Node>) -> Node) -> Parsed<Operand> {
        let keyword = self.next.token.clone();
        let offset = first.offset;
        let mut height = first.height;
        let mut nodes = vec![first.typed(ValueType::Boolean)?];
        while self.next.token == keyword {
            let operand = self.right_operand()?;
            height = height.max(operand.height);
            nodes.push(operand.typed(ValueType::Boolean)?);
        }
        Operand::new(combine(nodes), offset, height)
    }

    fn arithmetic(&mut self, left: Operand, operator: Operator) -> Parsed<Operand> {
        let right = self.right_operand()?;
        let offset = left.offset;
        let height = left.height.max(right.height);
        let operands = [left.typed(ValueType::Number)?, right.typed(ValueType::Number)?];
        Operand::new(Node::Arithmetic(operator, Box::new(operands)), offset, height)
    }

    fn comparison(&mut self, left: Operand, comparison: Comparison) -> Parsed<Operand> {
        let right = self.right_operand()?;
        let common_type = match left.value_type() {
            _ if comparison.is_ordering() => ValueType::Number,
            ValueType::Property => right.value_type(),
            left_type => left_type,
        };
        let offset = left.offset;
        let height = left.height.max(right.height);
        let operands = [left.typed(common_type)?, right.typed(common_type)?];
        Operand::new(Node::Compare(comparison, Box::new(operands)), offset, height)
    }

    /// Parses IS NULL, BETWEEN, IN or LIKE, or the negated form of one of them.
    fn test(&mut self, left: Operand) -> Parsed<Operand> {
        let is_null_test = self.accept(&Token::Keyword(Keyword::Is))?;
        let negated = self.accept(&Token::Keyword(Keyword::Not))?;
        let test = match self.next.token {
            _ if is_null_test => {
                self.expect(&Token::Keyword(Keyword::Null), "NULL")?;
                Test::Null
            }
            Token::Keyword(Keyword::Between) => return self.between(left, negated),
            Token::Keyword(Keyword::In) => self.in_list()?,
            Token::Keyword(Keyword::Like) => self.like()?,
            _ => return Err(self.expected("BETWEEN, IN or LIKE")),
        };
        let offset = left.offset;
        let value = Box::new(left.typed(ValueType::Property)?);
        Operand::new(Node::Test { value, test: Box::new(test), negated }, offset, 0)
    }

    fn between(&mut self, left: Operand, negated: bool) -> Parsed<Operand> {
        let low = self.right_operand()?;
        self.expect(&Token::Keyword(Keyword::And), "AND")?;
        let high = self.expression(Precedence::Comparison)?;
        let offset = left.offset;
        let height = left.height.max(low.height).max(high.height);
        let value = Box::new(left.typed(ValueType::Number)?);
        let test = Test::Between(low.typed(ValueType::Number)?, high.typed(ValueType::Number)?);
        Operand::new(Node::Test { value, test: Box::new(test), negated }, offset, height)
    }

    fn in_list(&mut self) -> Parsed<Test> {
        self.advance()?;
        self.expect(&Token::LeftParen, "(")?;
        let mut texts = BTreeSet::from([self.text()?]);
        while self.accept(&Token::Comma)? {
            texts.insert(self.text()?);
        }
        self.expect(&Token::RightParen, ", or )")?;
        Ok(Test::In(texts))
    }

    fn like(&mut self) -> Parsed<Test> {
        self.advance()?;
        let offset = self.next.start;
        let text = self.text()?;
        let pattern = Pattern::new(&text, self.escape()?);
        let error = || ParseError::new(offset, "a character after the last escape character");
        pattern.map(Test::Like).ok_or_else(error)
    }

    fn escape(&mut self) -> Parsed<Option<char>> {
        if !self.accept(&Token::Keyword(Keyword::Escape))? {
            return Ok(None);
        }
        let offset = self.next.start;
        let character = self.text()?.parse();
        character.map(Some).map_err(|_| ParseError::new(offset, "a string of one character"))
    }

    fn text(&mut self) -> Parsed<Box<str>> {
        let Token::Text(text) = &self.next.token else { return Err(self.expected("a string")) };
        let text = text.as_str().into();
        self.advance()?;
        Ok(text)
    }

    /// Consumes the next token and returns its byte offset.
    fn advance(&mut self) -> Parsed<usize> {
        let offset = self.next.start;
        self.next = self.lexer.next()?;
        Ok(offset)
    }

    fn accept(&mut self, token: &Token<'_>) -> Parsed<bool> {
        let is_next = self.next.token == *token;
        if is_next {
            self.advance()?;
        }
        Ok(is_next)
    }

    fn expect(&mut self, token: &Token<'_>, description: &str) -> Parsed<()> {
        if self.accept(token)? { Ok(()) } else { Err(self.expected(description)) }
    }

    fn expected(&self, description: &str) -> Box<ParseError> {
        ParseError::new(self.next.start, description)
    }
}
