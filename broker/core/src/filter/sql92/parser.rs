//! From text to an [`SqlExpression`]: upstream's grammar (`SelectorParser.jj`), with LIKE.

use std::cmp::Ordering;

use memchr::memmem::Finder;
use protocol::message::MessagePropertyFinder;

use super::like::{MAX_PATTERN, SqlLikePattern};
use super::number::SqlNumber;
use super::{
    ALLOCATION_BYTES, SqlComparisonOperator, SqlExpression, SqlLogicalOperands, SqlNode,
    SqlSubstringMatcher,
};

/// Longest expression; the pulls of some consumers carry theirs each time.
const MAX_LENGTH: usize = 64 * 1024;
/// Most levels of brackets, signs and chained comparisons: an expression is read and evaluated by
/// recursion.
const MAX_DEPTH: usize = 64;
/// Most properties of one expression: each message is searched for all of them.
const MAX_NAMES: usize = 256;

/// Why a text is no expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SqlSyntaxError {
    /// More than `MAX_LENGTH`.
    #[error("the expression has {0} bytes, more than {MAX_LENGTH}")]
    TooLong(usize),
    /// Deeper than `MAX_DEPTH`.
    #[error("the expression is nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    /// More than `MAX_NAMES`.
    #[error("the expression names more than {MAX_NAMES} properties")]
    TooManyNames,
    /// Another word than the grammar wants.
    #[error("expected {expected} at character {at}, found {found}")]
    Unexpected {
        /// What may stand there.
        expected: &'static str,
        /// What stands there.
        found: String,
        /// Where, from 1.
        at: usize,
    },
    /// Behind a property stands a word that is no operator.
    #[error("{0} is not an operator of SQL92 filters")]
    UnknownOperator(String),
    /// A number that has no place in 64 bits.
    #[error("the number {0} is out of range")]
    OutOfRange(String),
    /// `name < 'text'` and the like.
    #[error(
        "only properties and numbers can be compared by <, <=, >, >= and BETWEEN; text and TRUE or FALSE only by = and <>"
    )]
    NoOrder,
    /// `name = NULL`.
    #[error("NULL cannot be compared; write IS NULL or IS NOT NULL")]
    NullOperand,
    /// `TRUE = 5`.
    #[error("TRUE and FALSE cannot be compared with a number or text")]
    BoolOperand,
    /// The first value of BETWEEN is the larger one.
    #[error("the first value of BETWEEN must not be larger than the second")]
    Bounds,
    /// `5 IN ('a')`.
    #[error("before IN stands the name of a property")]
    NotAName,
    /// `-'text'`.
    #[error("a minus sign belongs before a number or the name of a property")]
    Minus,
    /// `5 AND …`.
    #[error("a number or text alone is no condition")]
    NoCondition,
    /// A pattern of LIKE.
    #[error(
        "the pattern of LIKE must not exceed {MAX_PATTERN} bytes, and its escape character stands before %, _ or itself"
    )]
    Pattern,
}

#[derive(Clone, Debug, PartialEq)]
enum SqlToken<'t> {
    End,
    /// A name or a word of the grammar.
    Word(&'t str),
    Number(SqlNumber),
    Text(String),
    Symbol(&'static str),
}

/// Words that cannot name a property. CONTAINS, STARTSWITH, ENDSWITH and LIKE can: they have a
/// meaning only behind an operand.
const RESERVED: &[&str] = &[
    "NOT", "AND", "OR", "BETWEEN", "IN", "TRUE", "FALSE", "NULL", "IS",
];
/// The longer ones first.
const SYMBOLS: &[&str] = &["<>", "<=", ">=", "=", "<", ">", "(", ")", ",", "+", "-"];

struct SqlParser<'t> {
    text: &'t str,
    /// Where the rest begins, behind `token`.
    position: usize,
    token_start: usize,
    token: SqlToken<'t>,
    property_names: Vec<Box<str>>,
    /// Levels of recursion, and all links of chained comparisons.
    depth: usize,
}

type SqlParseResult<T = SqlNode> = Result<T, SqlSyntaxError>;

pub(super) fn parse(text: &str) -> SqlParseResult<SqlExpression> {
    if text.len() > MAX_LENGTH {
        return Err(SqlSyntaxError::TooLong(text.len()));
    }
    let mut parser = SqlParser {
        text,
        position: 0,
        token_start: 0,
        token: SqlToken::End,
        property_names: Vec::new(),
        depth: 0,
    };
    parser.advance()?;
    let root = condition(parser.or()?)?;
    let ignored = (parser.token != SqlToken::End).then(|| parser.found());
    match ignored {
        Some(word) if root.is_never_true() => Err(SqlSyntaxError::UnknownOperator(word)),
        first_ignored_word => Ok(SqlExpression {
            root,
            property_finders: parser
                .property_names
                .iter()
                .map(|name| MessagePropertyFinder::new(name))
                .collect(),
            properties_bytes: parser
                .property_names
                .iter()
                .map(|name| size_of::<MessagePropertyFinder>() + ALLOCATION_BYTES + name.len())
                .sum(),
            first_unparsed_word: first_ignored_word,
        }),
    }
}

/// A property may stand for a condition, too.
fn condition(node: SqlNode) -> SqlParseResult {
    match node {
        SqlNode::Property(name) => Ok(SqlNode::Flag(name)),
        SqlNode::Number(_) | SqlNode::Text(_) | SqlNode::Negated(_) => {
            Err(SqlSyntaxError::NoCondition)
        }
        node => Ok(node),
    }
}

fn ordered(node: SqlNode) -> SqlParseResult<Box<SqlNode>> {
    match node {
        SqlNode::Property(_) | SqlNode::Negated(_) | SqlNode::Number(_) => Ok(Box::new(node)),
        _ => Err(SqlSyntaxError::NoOrder),
    }
}

fn equal(mut left: SqlNode, right: SqlNode, differs: bool) -> SqlParseResult {
    match (&left, &right) {
        (SqlNode::Null, _) | (_, SqlNode::Null) => return Err(SqlSyntaxError::NullOperand),
        (SqlNode::Bool(_), SqlNode::Number(_) | SqlNode::Text(_)) => {
            return Err(SqlSyntaxError::BoolOperand);
        }
        _ => {}
    }
    let mut not = differs;
    // NOT binds tighter than `=`. Read so, `NOT region = 'us'` delivers nothing upstream, whatever
    // the message: what it asks for is meant.
    if let SqlNode::Not(flag) = &left
        && let SqlNode::Flag(name) = **flag
        && (matches!(right, SqlNode::Text(_)) || !differs && matches!(right, SqlNode::Number(_)))
    {
        left = SqlNode::Property(name);
        not = !differs;
    }
    let equal = SqlNode::Compare(
        SqlComparisonOperator::Equal,
        Box::new(left),
        Box::new(right),
    );
    Ok(if not {
        SqlNode::Not(Box::new(equal))
    } else {
        equal
    })
}

fn between(value: SqlNode, low: SqlNode, high: SqlNode, not: bool) -> SqlParseResult {
    if let (SqlNode::Number(low), SqlNode::Number(high)) = (&low, &high)
        && !not
        && low.compare(*high) == Ordering::Greater
        // Upstream looks at plain numbers only.
        && high.compare(SqlNumber::Whole(0)) != Ordering::Less
    {
        return Err(SqlSyntaxError::Bounds);
    }
    Ok(SqlNode::Between(
        ordered(value)?,
        ordered(low)?,
        ordered(high)?,
    ))
}

impl<'t> SqlParser<'t> {
    fn or(&mut self) -> SqlParseResult {
        let first = self.and()?;
        if !self.is("OR") {
            return Ok(first);
        }
        let mut conditions = vec![condition(first)?];
        while self.take("OR")? {
            conditions.push(condition(self.and()?)?);
        }
        Ok(SqlNode::Or(SqlLogicalOperands::new(conditions)))
    }

    fn and(&mut self) -> SqlParseResult {
        let first = self.equality()?;
        if !self.is("AND") {
            return Ok(first);
        }
        let mut conditions = vec![condition(first)?];
        while self.take("AND")? {
            conditions.push(condition(self.equality()?)?);
        }
        Ok(SqlNode::And(SqlLogicalOperands::new(conditions)))
    }

    fn equality(&mut self) -> SqlParseResult {
        let mut left = self.comparison()?;
        let mut chained = false;
        loop {
            left = if self.take("=")? {
                equal(left, self.comparison()?, false)?
            } else if self.take("<>")? {
                equal(left, self.comparison()?, true)?
            } else if self.take("IS")? {
                let not = self.take("NOT")?;
                self.expect("NULL", "NULL or NOT NULL")?;
                let is_null = SqlNode::IsNull(Box::new(left));
                if not {
                    SqlNode::Not(Box::new(is_null))
                } else {
                    is_null
                }
            } else {
                return Ok(left);
            };
            if std::mem::replace(&mut chained, true) {
                self.deeper()?;
            }
        }
    }

    fn comparison(&mut self) -> SqlParseResult {
        let mut left = self.unary()?;
        let mut chained = false;
        loop {
            let next = if let Some(operator) = self.operator()? {
                let left = ordered(left)?;
                SqlNode::Compare(operator, left, ordered(self.unary()?)?)
            } else {
                let not = self.take("NOT")?;
                let part = self.part()?;
                let found = if let Some(part) = part {
                    let whole = Box::new(left);
                    SqlNode::Part { whole, part, not }
                } else if self.take("BETWEEN")? {
                    let low = self.unary()?;
                    self.expect("AND", "AND")?;
                    between(left, low, self.unary()?, not)?
                } else if self.take("IN")? {
                    let SqlNode::Property(name) = left else {
                        return Err(SqlSyntaxError::NotAName);
                    };
                    SqlNode::In(name, self.texts()?)
                } else if self.take("LIKE")? {
                    SqlNode::Like(Box::new(left), self.pattern()?)
                } else if not {
                    let expected = "BETWEEN, IN, LIKE, CONTAINS, STARTSWITH or ENDSWITH after NOT";
                    return Err(self.unexpected(expected));
                } else {
                    return Ok(left);
                };
                match found {
                    SqlNode::Part { .. } => found,
                    found if not => SqlNode::Not(Box::new(found)),
                    found => found,
                }
            };
            left = next;
            if std::mem::replace(&mut chained, true) {
                self.deeper()?;
            }
        }
    }

    fn operator(&mut self) -> SqlParseResult<Option<SqlComparisonOperator>> {
        let operator = match self.token {
            SqlToken::Symbol("<") => SqlComparisonOperator::Less,
            SqlToken::Symbol("<=") => SqlComparisonOperator::LessOrEqual,
            SqlToken::Symbol(">") => SqlComparisonOperator::Greater,
            SqlToken::Symbol(">=") => SqlComparisonOperator::GreaterOrEqual,
            _ => return Ok(None),
        };
        self.advance()?;
        Ok(Some(operator))
    }

    fn part(&mut self) -> SqlParseResult<Option<SqlSubstringMatcher>> {
        let part: fn(String) -> SqlSubstringMatcher = if self.take("CONTAINS")? {
            |text| SqlSubstringMatcher::Within(Box::new(Finder::new(&text).into_owned()))
        } else if self.take("STARTSWITH")? {
            |text| SqlSubstringMatcher::Start(text.into_bytes().into())
        } else if self.take("ENDSWITH")? {
            |text| SqlSubstringMatcher::End(text.into_bytes().into())
        } else {
            return Ok(None);
        };
        self.text().map(|text| Some(part(text)))
    }

    fn pattern(&mut self) -> SqlParseResult<SqlLikePattern> {
        let pattern = self.text()?;
        let escape = if self.take("ESCAPE")? {
            let text = self.text()?;
            let mut characters = text.chars();
            let escape = characters.next().filter(|_| characters.next().is_none());
            Some(escape.ok_or(SqlSyntaxError::Pattern)?)
        } else {
            None
        };
        if pattern.len() > MAX_PATTERN {
            return Err(SqlSyntaxError::Pattern);
        }
        SqlLikePattern::new(&pattern, escape).ok_or(SqlSyntaxError::Pattern)
    }

    /// The list of IN, sorted.
    fn texts(&mut self) -> SqlParseResult<Vec<Box<[u8]>>> {
        self.expect("(", "( after IN")?;
        let mut texts = vec![self.text()?.into_bytes().into()];
        while self.take(",")? {
            texts.push(self.text()?.into_bytes().into());
        }
        self.expect(")", ", or )")?;
        texts.sort_unstable();
        Ok(texts)
    }

    fn text(&mut self) -> SqlParseResult<String> {
        match &mut self.token {
            SqlToken::Text(text) => {
                let text = std::mem::take(text);
                self.advance()?;
                Ok(text)
            }
            _ => Err(self.unexpected("text in single quotes")),
        }
    }

    fn unary(&mut self) -> SqlParseResult {
        self.deeper()?;
        let node = if self.take("+")? {
            self.unary()?
        } else if self.take("-")? {
            match self.unary()? {
                SqlNode::Number(number) => SqlNode::Number(number.negated()),
                SqlNode::Property(name) => SqlNode::Negated(name),
                _ => return Err(SqlSyntaxError::Minus),
            }
        } else if self.take("NOT")? {
            SqlNode::Not(Box::new(condition(self.unary()?)?))
        } else {
            self.primary()?
        };
        self.depth -= 1;
        Ok(node)
    }

    fn primary(&mut self) -> SqlParseResult {
        let node = match &mut self.token {
            SqlToken::Text(text) => SqlNode::Text(std::mem::take(text).into_bytes().into()),
            SqlToken::Number(number) => SqlNode::Number(*number),
            SqlToken::Symbol("(") => {
                self.advance()?;
                let inner = self.or()?;
                self.expect(")", ")")?;
                return Ok(inner);
            }
            SqlToken::Word(word) if word.eq_ignore_ascii_case("TRUE") => SqlNode::Bool(true),
            SqlToken::Word(word) if word.eq_ignore_ascii_case("FALSE") => SqlNode::Bool(false),
            SqlToken::Word(word) if word.eq_ignore_ascii_case("NULL") => SqlNode::Null,
            SqlToken::Word(word) if !RESERVED.iter().any(|r| word.eq_ignore_ascii_case(r)) => {
                let word = *word;
                SqlNode::Property(self.name(word)?)
            }
            _ => return Err(self.unexpected("a property, a value or (")),
        };
        self.advance()?;
        Ok(node)
    }

    fn name(&mut self, name: &str) -> SqlParseResult<usize> {
        if let Some(known) = self
            .property_names
            .iter()
            .position(|known| **known == *name)
        {
            return Ok(known);
        }
        if self.property_names.len() == MAX_NAMES {
            return Err(SqlSyntaxError::TooManyNames);
        }
        self.property_names.push(name.into());
        Ok(self.property_names.len() - 1)
    }

    fn deeper(&mut self) -> SqlParseResult<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(SqlSyntaxError::TooDeep);
        }
        Ok(())
    }

    /// Whether the token is this word, in any case, or this symbol.
    fn is(&self, word: &str) -> bool {
        match self.token {
            SqlToken::Word(found) => found.eq_ignore_ascii_case(word),
            SqlToken::Symbol(found) => found == word,
            _ => false,
        }
    }

    fn take(&mut self, word: &str) -> SqlParseResult<bool> {
        let is = self.is(word);
        if is {
            self.advance()?;
        }
        Ok(is)
    }

    fn expect(&mut self, word: &str, expected: &'static str) -> SqlParseResult<()> {
        if self.take(word)? {
            Ok(())
        } else {
            Err(self.unexpected(expected))
        }
    }

    /// The token as it is written.
    fn found(&self) -> String {
        match self.token {
            SqlToken::End => "the end".to_owned(),
            _ => self.text[self.token_start..self.position].to_owned(),
        }
    }

    fn unexpected(&self, expected: &'static str) -> SqlSyntaxError {
        SqlSyntaxError::Unexpected {
            expected,
            found: self.found(),
            at: self.text[..self.token_start].chars().count() + 1,
        }
    }

    /// Reads the next token. What lies behind the last one that the grammar looks at is not read at
    /// all, as upstream.
    fn advance(&mut self) -> SqlParseResult<()> {
        self.skip();
        self.token_start = self.position;
        let rest = &self.text[self.position..];
        let Some(first) = rest.bytes().next() else {
            self.token = SqlToken::End;
            return Ok(());
        };
        let second = rest.as_bytes().get(1).copied().unwrap_or(0);
        let (token, len) = if first.is_ascii_digit() || first == b'.' && second.is_ascii_digit() {
            number(rest)?
        } else if first == b'\'' {
            text(rest).ok_or_else(|| SqlSyntaxError::Unexpected {
                expected: "a closing quote",
                found: "the end".to_owned(),
                at: self.text.chars().count() + 1,
            })?
        } else if is_name(first) {
            let len = rest
                .bytes()
                .position(|byte| !is_name(byte) && !byte.is_ascii_digit());
            let word = &rest[..len.unwrap_or(rest.len())];
            (SqlToken::Word(word), word.len())
        } else if let Some(symbol) = SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol)) {
            (SqlToken::Symbol(symbol), symbol.len())
        } else {
            return Err(SqlSyntaxError::Unexpected {
                expected: "a name, a value or an operator",
                found: rest.chars().take(1).collect(),
                at: self.text[..self.token_start].chars().count() + 1,
            });
        };
        self.token = token;
        self.position += len;
        Ok(())
    }

    /// Passes spaces and comments. A line comment ends with its line: without that it is two minus
    /// signs.
    fn skip(&mut self) {
        loop {
            let rest = &self.text[self.position..];
            let space = rest.trim_start_matches([' ', '\t', '\n', '\r', '\x0c']);
            self.position += rest.len() - space.len();
            let comment = if space.starts_with("--") {
                space.find(['\n', '\r']).map(|end| end + 1)
            } else if let Some(inner) = space.strip_prefix("/*") {
                inner.find("*/").map(|end| end + "/**/".len())
            } else {
                None
            };
            match comment {
                Some(len) => self.position += len,
                None => return,
            }
        }
    }
}

fn is_name(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || matches!(byte, b'_' | b'$')
}

/// `5`, `5L`, `5.`, `.5`, `5.5E10`.
fn number(rest: &str) -> SqlParseResult<(SqlToken<'_>, usize)> {
    let digits = |at: usize| {
        let rest = rest.as_bytes().get(at..).unwrap_or_default();
        rest.iter().take_while(|byte| byte.is_ascii_digit()).count()
    };
    let byte = |at: usize| rest.as_bytes().get(at).copied().unwrap_or(0);
    let whole = digits(0);
    let mut len = whole;
    if byte(len) == b'.' {
        len += 1 + digits(len + 1);
    }
    if matches!(byte(len), b'e' | b'E') {
        let sign = usize::from(matches!(byte(len + 1), b'+' | b'-'));
        let exponent = digits(len + 1 + sign);
        if exponent > 0 {
            len += 1 + sign + exponent;
        }
    }
    let literal = &rest[..len];
    let out_of_range = || SqlSyntaxError::OutOfRange(literal.to_owned());
    if len == whole {
        let number = literal.parse().map_err(|_| out_of_range())?;
        let suffix = usize::from(matches!(byte(len), b'l' | b'L'));
        return Ok((SqlToken::Number(SqlNumber::Whole(number)), len + suffix));
    }
    let number: f64 = literal.parse().map_err(|_| out_of_range())?;
    let mantissa = literal.split(['e', 'E']).next().unwrap_or_default();
    let is_zero = mantissa.bytes().all(|byte| matches!(byte, b'0' | b'.'));
    if number.is_infinite() || number == 0.0 && !is_zero {
        return Err(out_of_range());
    }
    Ok((SqlToken::Number(SqlNumber::Decimal(number)), len))
}

/// The text up to its closing quote, and how long it is written.
fn text(rest: &str) -> Option<(SqlToken<'_>, usize)> {
    let mut at = 1;
    loop {
        at += rest[at..].find('\'')? + 1;
        if !rest[at..].starts_with('\'') {
            return Some((SqlToken::Text(rest[1..at - 1].replace("''", "'")), at));
        }
        at += 1;
    }
}
