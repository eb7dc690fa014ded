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
//! The parser also rejects expressions that can never be true for the types of their operands. The
//! evaluator therefore needs no rules for them, and a consumer does not wait for messages that can
//! never match.

use std::collections::BTreeSet;

use super::DEPTH_MAX;
use super::ast::Comparison;
use super::ast::Kind;
use super::ast::Literal;
use super::ast::Node;
use super::ast::Search;
use super::evaluate::order_numbers;
use super::lexer::Expected;
use super::lexer::Keyword;
use super::lexer::Lexeme;
use super::lexer::Lexer;
use super::lexer::Token;

/// Parses a condition into a syntax tree.
pub(super) fn parse(text: &str) -> Result<Node, Box<Expected>> {
    let mut lexer = Lexer::new(text);
    let next = lexer.next()?;
    let mut parser = Parser { text, lexer, next, taken: "", depth: 0 };
    let operand = parser.disjunction()?;
    let root = condition(operand)?;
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
    taken: &'a str,
    /// The number of enclosing parentheses, signs and NOT operators.
    depth: usize,
}

/// A parsed subexpression.
struct Operand {
    /// Boxed to keep stack frames small while parsing nested parentheses.
    node: Box<Node>,
    /// The byte offset at which the subexpression starts.
    at: usize,
    /// The number of operators on the longest path to a leaf.
    height: usize,
}

impl Parser<'_> {
    fn disjunction(&mut self) -> Result<Operand, Box<Expected>> {
        let first = self.conjunction()?;
        if self.next.token != Token::Keyword(Keyword::Or) {
            return Ok(first);
        }
        let mut list = List::new(first)?;
        while self.accept(&Token::Keyword(Keyword::Or))? {
            list.push(self.conjunction()?)?;
        }
        list.finish(Node::Or)
    }

    fn conjunction(&mut self) -> Result<Operand, Box<Expected>> {
        let first = self.equality()?;
        if self.next.token != Token::Keyword(Keyword::And) {
            return Ok(first);
        }
        let mut list = List::new(first)?;
        while self.accept(&Token::Keyword(Keyword::And))? {
            list.push(self.equality()?)?;
        }
        list.finish(Node::And)
    }

    fn equality(&mut self) -> Result<Operand, Box<Expected>> {
        let mut left = self.comparison()?;
        loop {
            let comparison = match self.next.token {
                Token::Equal => Comparison::Equal,
                Token::NotEqual => Comparison::NotEqual,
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

    fn null_test(&mut self, value: Operand) -> Result<Operand, Box<Expected>> {
        self.advance()?;
        let negated = self.accept(&Token::Keyword(Keyword::Not))?;
        self.demand(&Token::Keyword(Keyword::Null), "NULL")?;
        let node = Node::IsNull { value: value.node, negated };
        Operand::new(node, value.at, value.height)
    }

    fn comparison(&mut self) -> Result<Operand, Box<Expected>> {
        let mut left = self.unary()?;
        loop {
            let comparison = match self.next.token {
                Token::Less => Comparison::Less,
                Token::LessOrEqual => Comparison::LessOrEqual,
                Token::Greater => Comparison::Greater,
                Token::GreaterOrEqual => Comparison::GreaterOrEqual,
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
    fn predicate(&mut self, left: Operand) -> Result<Operand, Box<Expected>> {
        let negated = self.accept(&Token::Keyword(Keyword::Not))?;
        let search = match self.next.token {
            Token::Keyword(Keyword::Between) => return self.between(left, negated),
            Token::Keyword(Keyword::In) => return self.list_of_texts(left, negated),
            Token::Keyword(Keyword::Contains) => Search::Contains,
            Token::Keyword(Keyword::StartsWith) => Search::StartsWith,
            Token::Keyword(Keyword::EndsWith) => Search::EndsWith,
            _ => return Err(self.expected_next("BETWEEN, IN, CONTAINS, STARTSWITH or ENDSWITH")),
        };
        if !matches!(left.node.kind(), Kind::Property | Kind::Text) {
            return Err(left.expected("a property or a string"));
        }
        self.advance()?;
        let at = self.next.start;
        let text = self.text()?;
        if text.is_empty() {
            return Err(Expected::new(at, "a non-empty string"));
        }
        let node = Node::Search { search, value: left.node, text, negated };
        Operand::new(node, left.at, left.height)
    }

    fn between(&mut self, value: Operand, negated: bool) -> Result<Operand, Box<Expected>> {
        check_ordered(&value)?;
        self.advance()?;
        let low = self.unary()?;
        check_ordered(&low)?;
        self.demand(&Token::Keyword(Keyword::And), "AND")?;
        let high = self.unary()?;
        check_ordered(&high)?;
        if let (Node::Literal(lower), Node::Literal(upper)) = (&*low.node, &*high.node)
            && order_numbers(lower, upper).is_some_and(|order| order.is_gt())
        {
            return Err(Expected::new(low.at, "the lower bound first"));
        }
        let height = value.height.max(low.height).max(high.height);
        let node = Node::Between { value: value.node, low: low.node, high: high.node, negated };
        Operand::new(node, value.at, height)
    }

    fn list_of_texts(&mut self, left: Operand, negated: bool) -> Result<Operand, Box<Expected>> {
        let Node::Property(property) = &*left.node else {
            return Err(left.expected("a property"));
        };
        let property = property.clone();
        self.advance()?;
        self.demand(&Token::Open, "(")?;
        let mut texts = BTreeSet::from([self.text()?]);
        while self.accept(&Token::Comma)? {
            texts.insert(self.text()?);
        }
        self.demand(&Token::Close, ", or )")?;
        Operand::new(Node::In { property, texts, negated }, left.at, left.height)
    }

    /// Parses signs and NOT in a loop rather than recursively, to save stack space.
    fn unary(&mut self) -> Result<Operand, Box<Expected>> {
        let depth = self.depth;
        let mut prefixes = Vec::new();
        let mut operand = loop {
            let at = self.next.start;
            let Some(prefix) = Prefix::of(&self.next.token) else { break self.primary()? };
            self.deeper()?;
            self.advance()?;
            // `i64::MIN` has no positive counterpart, so the sign is parsed as part of the literal.
            if let (Prefix::Minus, Token::Integer(magnitude)) = (prefix, &self.next.token) {
                let value = 0_i64.wrapping_sub_unsigned(*magnitude);
                self.advance()?;
                break Operand::leaf(Node::Literal(Literal::Integer(value)), at);
            }
            prefixes.push((prefix, at));
        };
        self.depth = depth;
        while let Some((prefix, at)) = prefixes.pop() {
            operand = prefix.before(operand, at)?;
        }
        Ok(operand)
    }

    fn primary(&mut self) -> Result<Operand, Box<Expected>> {
        let at = self.next.start;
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
            Token::Open => return self.parenthesized(),
            _ if self.taken.is_empty() => return Err(self.expected_next("a condition")),
            _ => {
                let expected = format!("a property or a literal after {}", self.taken);
                return Err(self.expected_next(expected));
            }
        };
        self.advance()?;
        Ok(Operand::leaf(node, at))
    }

    /// Parses a string literal.
    fn text(&mut self) -> Result<Box<str>, Box<Expected>> {
        let Token::Text(text) = &self.next.token else {
            return Err(self.expected_next(format!("a quoted string after {}", self.taken)));
        };
        let text = text.as_str().into();
        self.advance()?;
        Ok(text)
    }

    fn parenthesized(&mut self) -> Result<Operand, Box<Expected>> {
        let (at, depth) = (self.next.start, self.depth);
        self.deeper()?;
        self.advance()?;
        let operand = self.disjunction()?;
        self.depth = depth;
        if !self.accept(&Token::Close)? {
            return Err(self.expected_operator(")"));
        }
        Ok(Operand { at, ..operand })
    }

    fn deeper(&mut self) -> Result<(), Box<Expected>> {
        if self.depth == DEPTH_MAX {
            return Err(too_deep(self.next.start));
        }
        self.depth += 1;
        Ok(())
    }

    fn advance(&mut self) -> Result<(), Box<Expected>> {
        self.taken = self.text.get(self.next.start..self.next.end).unwrap_or_default();
        self.next = self.lexer.next()?;
        Ok(())
    }

    fn accept(&mut self, token: &Token<'_>) -> Result<bool, Box<Expected>> {
        let found = self.next.token == *token;
        if found {
            self.advance()?;
        }
        Ok(found)
    }

    fn demand(&mut self, token: &Token<'_>, name: &str) -> Result<(), Box<Expected>> {
        if self.accept(token)? { Ok(()) } else { Err(self.expected_next(name)) }
    }

    fn expected_next(&self, expected: impl Into<String>) -> Box<Expected> {
        Expected::new(self.next.start, expected)
    }

    /// Returns the error for an unexpected token after a complete operand. `or` names the token
    /// that is valid there in addition to an operator.
    fn expected_operator(&self, or: &str) -> Box<Expected> {
        if let Token::Identifier(name) = self.next.token
            && name.eq_ignore_ascii_case("LIKE")
        {
            return self.expected_next("CONTAINS, STARTSWITH or ENDSWITH; LIKE is not supported");
        }
        self.expected_next(format!("an operator, AND, OR or {or}"))
    }
}

impl Operand {
    fn leaf(node: Node, at: usize) -> Self {
        Self { node: Box::new(node), at, height: 0 }
    }

    /// Creates an operator node whose tallest operand has the given `height`. Fails if the tree
    /// would exceed the depth limit.
    fn new(node: Node, at: usize, height: usize) -> Result<Self, Box<Expected>> {
        if height == DEPTH_MAX {
            Err(too_deep(at))
        } else {
            Ok(Self { node: Box::new(node), at, height: height + 1 })
        }
    }

    fn compared(comparison: Comparison, left: Self, right: Self) -> Result<Self, Box<Expected>> {
        let height = left.height.max(right.height);
        let at = left.at;
        Self::new(Node::Compare { comparison, left: left.node, right: right.node }, at, height)
    }

    fn expected(&self, expected: &str) -> Box<Expected> {
        Expected::new(self.at, format!("{expected}, not {}", self.node.kind().name()))
    }
}

/// Collects the operands of AND or OR.
struct List {
    nodes: Vec<Node>,
    at: usize,
    height: usize,
}

impl List {
    fn new(first: Operand) -> Result<Self, Box<Expected>> {
        let mut list = Self { nodes: Vec::new(), at: first.at, height: 0 };
        list.push(first)?;
        Ok(list)
    }

    fn push(&mut self, operand: Operand) -> Result<(), Box<Expected>> {
        let operand = condition(operand)?;
        self.height = self.height.max(operand.height);
        self.nodes.push(*operand.node);
        Ok(())
    }

    fn finish(self, node: fn(Vec<Node>) -> Node) -> Result<Operand, Box<Expected>> {
        Operand::new(node(self.nodes), self.at, self.height)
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
    fn of(token: &Token<'_>) -> Option<Self> {
        match token {
            Token::Plus => Some(Self::Plus),
            Token::Minus => Some(Self::Minus),
            Token::Keyword(Keyword::Not) => Some(Self::Not),
            _ => None,
        }
    }

    /// Applies this operator, which starts at byte offset `at`, to `operand`.
    fn before(self, operand: Operand, at: usize) -> Result<Operand, Box<Expected>> {
        match (self, &*operand.node) {
            (Self::Plus, _) => Ok(Operand { at, ..operand }),
            (Self::Not, _) => {
                let operand = condition(operand)?;
                Operand::new(Node::Not(operand.node), at, operand.height)
            }
            (Self::Minus, Node::Literal(Literal::Integer(value))) => {
                let error = || Expected::new(operand.at, "a 64-bit integer");
                let value = value.checked_neg().ok_or_else(error)?;
                Ok(Operand::leaf(Node::Literal(Literal::Integer(value)), at))
            }
            (Self::Minus, Node::Literal(Literal::Float(value))) => {
                Ok(Operand::leaf(Node::Literal(Literal::Float(-value)), at))
            }
            (Self::Minus, _) => Err(Expected::new(operand.at, "a number after -")),
        }
    }
}

fn too_deep(at: usize) -> Box<Expected> {
    Expected::new(at, format!("at most {DEPTH_MAX} levels of nesting"))
}

/// Checks that the operand can be used as a truth value. A property can, because its string is
/// coerced.
fn condition(operand: Operand) -> Result<Operand, Box<Expected>> {
    match operand.node.kind() {
        Kind::Boolean | Kind::Property | Kind::Null => Ok(operand),
        Kind::Number | Kind::Text => Err(operand.expected("a condition")),
    }
}

/// Checks that the operand supports ordering. Only numbers do, and a property may contain a number.
fn check_ordered(operand: &Operand) -> Result<(), Box<Expected>> {
    match operand.node.kind() {
        Kind::Number | Kind::Property => Ok(()),
        Kind::Boolean | Kind::Text | Kind::Null => {
            Err(operand.expected("a number or a property in an ordering comparison"))
        }
    }
}

/// Checks the operands of `=` or `<>`. Neither may be NULL, and a boolean cannot be compared with a
/// number or a string.
fn check_equality(left: &Operand, right: &Operand) -> Result<(), Box<Expected>> {
    if let Some(null) = [left, right].into_iter().find(|side| side.node.kind() == Kind::Null) {
        return Err(Expected::new(null.at, "IS NULL or IS NOT NULL, since nothing equals NULL"));
    }
    let fixed = [Kind::Number, Kind::Text];
    match (left.node.kind(), right.node.kind()) {
        (Kind::Boolean, kind) if fixed.contains(&kind) => Err(right.expected("a condition")),
        (kind, Kind::Boolean) if fixed.contains(&kind) => Err(right.expected(kind.name())),
        _ => Ok(()),
    }
}
