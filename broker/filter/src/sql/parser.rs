//! A recursive descent parser for SQL92 conditions, with one token of lookahead.
//!
//! Precedence, from lowest to highest:
//!
//! 1. OR
//! 2. AND
//! 3. `=`, `<>`, IS NULL
//! 4. `<`, `<=`, `>`, `>=`, BETWEEN, IN, CONTAINS, STARTSWITH, ENDSWITH
//! 5. signs and NOT
//! 6. parentheses
//!
//! The parser also rejects operands of the wrong type, such as in `a > 'x'` or `a = NULL`. The
//! consumer then gets an error instead of a filter that silently matches nothing.

use std::collections::BTreeSet;

use super::DEPTH_MAX;
use super::ast::{Comparison, Literal, Node, SubstringOp, ValueType};
use super::evaluate::order_numbers;
use super::lexer::{Keyword, Lexeme, Lexer, ParseError, Token};

/// Parses a condition into a syntax tree.
pub(super) fn parse(text: &str) -> Result<Node, Box<ParseError>> {
    let mut lexer = Lexer::new(text);
    let next = lexer.next()?;
    let mut parser = Parser { text, lexer, next, previous: "", depth: 0 };
    let operand = parser.disjunction()?;
    let root = check_condition(operand)?;
    match parser.next.token {
        Token::End => Ok(*root.node),
        _ => Err(parser.expected_operator("the end")),
    }
}

struct Parser<'a> {
    text: &'a str,
    lexer: Lexer<'a>,
    next: Lexeme<'a>,
    /// The source text of the token before `next`.
    previous: &'a str,
    /// The number of enclosing parentheses, signs and NOT operators.
    depth: usize,
}

/// A parsed subexpression.
struct Operand {
    /// Boxed to keep stack frames small while parsing nested parentheses.
    node: Box<Node>,
    /// The byte offset at which the subexpression starts.
    offset: usize,
    /// The number of operator nodes on the longest path to a leaf.
    height: usize,
}

impl Parser<'_> {
    fn disjunction(&mut self) -> Result<Operand, Box<ParseError>> {
        let first = self.conjunction()?;
        self.junction(first, Keyword::Or, Self::conjunction, Node::Or)
    }

    fn conjunction(&mut self) -> Result<Operand, Box<ParseError>> {
        let first = self.equality()?;
        self.junction(first, Keyword::And, Self::equality, Node::And)
    }

    /// Parses the operands that follow `first`, separated by `keyword` (AND or OR), and combines
    /// them with `node`. Returns `first` if none follow.
    fn junction(
        &mut self,
        first: Operand,
        keyword: Keyword,
        parse_operand: fn(&mut Self) -> Result<Operand, Box<ParseError>>,
        node: fn(Vec<Node>) -> Node,
    ) -> Result<Operand, Box<ParseError>> {
        if self.next.token != Token::Keyword(keyword) {
            return Ok(first);
        }
        let Operand { node: first, offset, mut height } = check_condition(first)?;
        let mut nodes = vec![*first];
        while self.accept(&Token::Keyword(keyword))? {
            let operand = check_condition(parse_operand(self)?)?;
            height = height.max(operand.height);
            nodes.push(*operand.node);
        }
        Operand::new(node(nodes), offset, height)
    }

    fn equality(&mut self) -> Result<Operand, Box<ParseError>> {
        let mut left = self.comparison()?;
        loop {
            let comparison = match self.next.token {
                Token::Comparison(comparison) if !comparison.is_ordering() => comparison,
                Token::Keyword(Keyword::Is) => {
                    left = self.null_test(left)?;
                    continue;
                }
                _ => return Ok(left),
            };
            self.advance()?;
            let right = self.comparison()?;
            check_equality(&left, &right)?;
            left = Operand::compared(comparison, left, right)?;
        }
    }

    fn null_test(&mut self, value: Operand) -> Result<Operand, Box<ParseError>> {
        self.advance()?;
        let negated = self.accept(&Token::Keyword(Keyword::Not))?;
        self.expect(&Token::Keyword(Keyword::Null), "NULL")?;
        let node = Node::IsNull { value: value.node, negated };
        Operand::new(node, value.offset, value.height)
    }

    fn comparison(&mut self) -> Result<Operand, Box<ParseError>> {
        let mut left = self.unary()?;
        loop {
            let comparison = match self.next.token {
                Token::Comparison(comparison) if comparison.is_ordering() => comparison,
                Token::Keyword(
                    Keyword::Not
                    | Keyword::Between
                    | Keyword::In
                    | Keyword::Contains
                    | Keyword::StartsWith
                    | Keyword::EndsWith,
                ) => {
                    left = self.predicate(left)?;
                    continue;
                }
                _ => return Ok(left),
            };
            check_ordered(&left)?;
            self.advance()?;
            let right = self.unary()?;
            check_ordered(&right)?;
            left = Operand::compared(comparison, left, right)?;
        }
    }

    /// Parses an optionally negated BETWEEN, IN or substring predicate that follows `left`.
    fn predicate(&mut self, left: Operand) -> Result<Operand, Box<ParseError>> {
        let negated = self.accept(&Token::Keyword(Keyword::Not))?;
        let search = match self.next.token {
            Token::Keyword(Keyword::Between) => return self.between(left, negated),
            Token::Keyword(Keyword::In) => return self.in_list(left, negated),
            Token::Keyword(Keyword::Contains) => SubstringOp::Contains,
            Token::Keyword(Keyword::StartsWith) => SubstringOp::StartsWith,
            Token::Keyword(Keyword::EndsWith) => SubstringOp::EndsWith,
            _ => return Err(self.expected_next("BETWEEN, IN, CONTAINS, STARTSWITH or ENDSWITH")),
        };
        if !matches!(left.node.value_type(), ValueType::Property | ValueType::Text) {
            return Err(left.expected("a property or a string"));
        }
        self.advance()?;
        let offset = self.next.start;
        let text = self.string_literal()?;
        if text.is_empty() {
            return Err(ParseError::new(offset, "a non-empty string"));
        }
        let node = Node::Search { search, value: left.node, text, negated };
        Operand::new(node, left.offset, left.height)
    }

    fn between(&mut self, value: Operand, negated: bool) -> Result<Operand, Box<ParseError>> {
        check_ordered(&value)?;
        self.advance()?;
        let low = self.unary()?;
        check_ordered(&low)?;
        self.expect(&Token::Keyword(Keyword::And), "AND")?;
        let high = self.unary()?;
        check_ordered(&high)?;
        if let (Node::Literal(lower), Node::Literal(upper)) = (&*low.node, &*high.node)
            && order_numbers(lower, upper).is_some_and(|order| order.is_gt())
        {
            return Err(ParseError::new(low.offset, "the lower bound first"));
        }
        let height = value.height.max(low.height).max(high.height);
        let node = Node::Between { value: value.node, low: low.node, high: high.node, negated };
        Operand::new(node, value.offset, height)
    }

    fn in_list(&mut self, left: Operand, negated: bool) -> Result<Operand, Box<ParseError>> {
        let Node::Property(property) = &*left.node else {
            return Err(left.expected("a property"));
        };
        let property = property.clone();
        self.advance()?;
        self.expect(&Token::LeftParen, "(")?;
        let mut values = BTreeSet::from([self.string_literal()?]);
        while self.accept(&Token::Comma)? {
            values.insert(self.string_literal()?);
        }
        self.expect(&Token::RightParen, ", or )")?;
        Operand::new(Node::In { property, values, negated }, left.offset, left.height)
    }

    /// Parses signs and NOT in a loop rather than recursively, to save stack space.
    fn unary(&mut self) -> Result<Operand, Box<ParseError>> {
        let depth = self.depth;
        let mut prefixes = Vec::new();
        let mut operand = loop {
            let offset = self.next.start;
            let Some(prefix) = Prefix::from_token(&self.next.token) else { break self.primary()? };
            self.enter_nested()?;
            self.advance()?;
            // `i64::MIN` has no positive counterpart, so the sign is parsed as part of the literal.
            if let (Prefix::Minus, Token::Integer(magnitude)) = (prefix, &self.next.token) {
                let value = 0_i64.wrapping_sub_unsigned(*magnitude);
                self.advance()?;
                break Operand::leaf(Node::Literal(Literal::Integer(value)), offset);
            }
            prefixes.push((prefix, offset));
        };
        self.depth = depth;
        while let Some((prefix, offset)) = prefixes.pop() {
            operand = prefix.apply(operand, offset)?;
        }
        Ok(operand)
    }

    fn primary(&mut self) -> Result<Operand, Box<ParseError>> {
        let offset = self.next.start;
        let node = match &self.next.token {
            Token::Identifier(name) => Node::Property((*name).into()),
            Token::Text(text) => Node::Literal(Literal::Text(text.as_str().into())),
            Token::Float(value) => Node::Literal(Literal::Float(*value)),
            Token::Integer(magnitude) => match i64::try_from(*magnitude) {
                Ok(value) => Node::Literal(Literal::Integer(value)),
                Err(_) => return Err(self.expected_next("a 64-bit integer")),
            },
            Token::Keyword(Keyword::True) => Node::Literal(Literal::Boolean(true)),
            Token::Keyword(Keyword::False) => Node::Literal(Literal::Boolean(false)),
            Token::Keyword(Keyword::Null) => Node::Literal(Literal::Null),
            Token::LeftParen => return self.parenthesized(),
            _ if self.previous.is_empty() => return Err(self.expected_next("a condition")),
            _ => {
                let expected = format!("a property or a literal after {}", self.previous);
                return Err(self.expected_next(expected));
            }
        };
        self.advance()?;
        Ok(Operand::leaf(node, offset))
    }

    /// Parses a string literal.
    fn string_literal(&mut self) -> Result<Box<str>, Box<ParseError>> {
        let Token::Text(text) = &self.next.token else {
            return Err(self.expected_next(format!("a quoted string after {}", self.previous)));
        };
        let text = text.as_str().into();
        self.advance()?;
        Ok(text)
    }

    fn parenthesized(&mut self) -> Result<Operand, Box<ParseError>> {
        let offset = self.next.start;
        let depth = self.depth;
        self.enter_nested()?;
        self.advance()?;
        let operand = self.disjunction()?;
        self.depth = depth;
        if !self.accept(&Token::RightParen)? {
            return Err(self.expected_operator(")"));
        }
        Ok(Operand { offset, ..operand })
    }

    fn enter_nested(&mut self) -> Result<(), Box<ParseError>> {
        if self.depth == DEPTH_MAX {
            return Err(too_deep(self.next.start));
        }
        self.depth += 1;
        Ok(())
    }

    fn advance(&mut self) -> Result<(), Box<ParseError>> {
        self.previous = self.text.get(self.next.start..self.next.end).unwrap_or_default();
        self.next = self.lexer.next()?;
        Ok(())
    }

    fn accept(&mut self, token: &Token<'_>) -> Result<bool, Box<ParseError>> {
        let found = self.next.token == *token;
        if found {
            self.advance()?;
        }
        Ok(found)
    }

    fn expect(&mut self, token: &Token<'_>, name: &str) -> Result<(), Box<ParseError>> {
        if self.accept(token)? { Ok(()) } else { Err(self.expected_next(name)) }
    }

    fn expected_next(&self, expected: impl Into<String>) -> Box<ParseError> {
        ParseError::new(self.next.start, expected)
    }

    /// Returns the error for an unexpected token after a complete operand. `terminator` names the
    /// token that is valid there in addition to an operator.
    fn expected_operator(&self, terminator: &str) -> Box<ParseError> {
        if let Token::Identifier(name) = self.next.token
            && name.eq_ignore_ascii_case("LIKE")
        {
            return self.expected_next("CONTAINS, STARTSWITH or ENDSWITH; LIKE is not supported");
        }
        self.expected_next(format!("an operator, AND, OR or {terminator}"))
    }
}

impl Operand {
    fn leaf(node: Node, offset: usize) -> Self {
        Self { node: Box::new(node), offset, height: 0 }
    }

    /// Creates an operator node whose tallest operand has the given `height`. Fails if the tree
    /// would exceed the depth limit.
    fn new(node: Node, offset: usize, height: usize) -> Result<Self, Box<ParseError>> {
        if height == DEPTH_MAX {
            Err(too_deep(offset))
        } else {
            Ok(Self { node: Box::new(node), offset, height: height + 1 })
        }
    }

    fn compared(comparison: Comparison, left: Self, right: Self) -> Result<Self, Box<ParseError>> {
        let height = left.height.max(right.height);
        let offset = left.offset;
        Self::new(Node::Compare { comparison, left: left.node, right: right.node }, offset, height)
    }

    fn expected(&self, expected: &str) -> Box<ParseError> {
        ParseError::new(self.offset, format!("{expected}, not {}", self.node.value_type().name()))
    }
}

/// A unary prefix operator, which may be repeated.
#[derive(Clone, Copy)]
enum Prefix {
    Plus,
    Minus,
    Not,
}

impl Prefix {
    fn from_token(token: &Token<'_>) -> Option<Self> {
        match token {
            Token::Plus => Some(Self::Plus),
            Token::Minus => Some(Self::Minus),
            Token::Keyword(Keyword::Not) => Some(Self::Not),
            _ => None,
        }
    }

    /// Applies this operator, which starts at byte offset `offset`, to `operand`.
    fn apply(self, operand: Operand, offset: usize) -> Result<Operand, Box<ParseError>> {
        match (self, &*operand.node) {
            (Self::Plus, _) => Ok(Operand { offset, ..operand }),
            (Self::Not, _) => {
                let operand = check_condition(operand)?;
                Operand::new(Node::Not(operand.node), offset, operand.height)
            }
            (Self::Minus, Node::Literal(Literal::Integer(value))) => {
                let error = || ParseError::new(operand.offset, "a 64-bit integer");
                let value = value.checked_neg().ok_or_else(error)?;
                Ok(Operand::leaf(Node::Literal(Literal::Integer(value)), offset))
            }
            (Self::Minus, Node::Literal(Literal::Float(value))) => {
                Ok(Operand::leaf(Node::Literal(Literal::Float(-value)), offset))
            }
            (Self::Minus, _) => Err(ParseError::new(operand.offset, "a number after -")),
        }
    }
}

fn too_deep(offset: usize) -> Box<ParseError> {
    ParseError::new(offset, format!("at most {DEPTH_MAX} levels of nesting"))
}

/// Checks that the operand can be used as a truth value. A property can: it is true if its value is
/// "true", ignoring case.
fn check_condition(operand: Operand) -> Result<Operand, Box<ParseError>> {
    match operand.node.value_type() {
        ValueType::Boolean | ValueType::Property | ValueType::Null => Ok(operand),
        ValueType::Number | ValueType::Text => Err(operand.expected("a condition")),
    }
}

/// Checks that the operand supports ordering. Only numbers do, and a property may contain a number.
fn check_ordered(operand: &Operand) -> Result<(), Box<ParseError>> {
    match operand.node.value_type() {
        ValueType::Number | ValueType::Property => Ok(()),
        ValueType::Boolean | ValueType::Text | ValueType::Null => {
            Err(operand.expected("a number or a property in an ordering comparison"))
        }
    }
}

/// Checks the operands of `=` or `<>`. Neither may be NULL, and a boolean cannot be compared with a
/// number or a string.
fn check_equality(left: &Operand, right: &Operand) -> Result<(), Box<ParseError>> {
    if let Some(null) =
        [left, right].into_iter().find(|side| side.node.value_type() == ValueType::Null)
    {
        return Err(ParseError::new(
            null.offset,
            "IS NULL or IS NOT NULL, since nothing equals NULL",
        ));
    }
    let non_boolean = [ValueType::Number, ValueType::Text];
    match (left.node.value_type(), right.node.value_type()) {
        (ValueType::Boolean, kind) if non_boolean.contains(&kind) => {
            Err(right.expected("a condition"))
        }
        (kind, ValueType::Boolean) if non_boolean.contains(&kind) => {
            Err(right.expected(kind.name()))
        }
        _ => Ok(()),
    }
}
