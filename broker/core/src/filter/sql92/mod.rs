//! SQL92 expressions over the properties of messages (upstream's module `filter`).
//!
//! An expression is parsed once and evaluated on the properties as they lie in the log, without
//! allocation. It is three-valued: what is unknown at the end is not delivered. Grammar and results
//! are upstream's, but where those never delivered what the expression asks for; docs/migration.md
//! lists the differences.

mod like;
mod number;
mod parser;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::cmp::Ordering;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use memchr::memmem::Finder;
use protocol::message::MessagePropertyFinder;

use self::like::SqlLikePattern;
use self::number::SqlNumber;
pub use self::parser::SqlSyntaxError;
use super::ALLOCATION_BYTES;

/// So many properties of an expression are searched for only once in each message.
const CACHED_PROPERTIES: usize = 8;

/// A condition that a message's properties meet or not.
#[derive(Debug)]
pub struct SqlExpression {
    root: SqlNode,
    /// The properties that it names, each once.
    property_finders: Vec<MessagePropertyFinder>,
    /// The first word that was not read ([`Self::first_ignored_word`]).
    first_unparsed_word: Option<String>,
    /// The memory of `properties`.
    properties_bytes: usize,
}

/// A part of an expression: an operand or a condition.
#[derive(Debug)]
enum SqlNode {
    Null,
    Bool(bool),
    Number(SqlNumber),
    Text(Box<[u8]>),
    /// A property by its place in the expression's names.
    Property(usize),
    /// A property with a minus sign.
    Negated(usize),
    /// A property as a condition. Upstream never takes it for true, whatever its text
    /// (`UnaryExpression.createBooleanCast`).
    Flag(usize),
    Not(Box<SqlNode>),
    And(SqlLogicalOperands),
    Or(SqlLogicalOperands),
    Compare(SqlComparisonOperator, Box<SqlNode>, Box<SqlNode>),
    Between(Box<SqlNode>, Box<SqlNode>, Box<SqlNode>),
    IsNull(Box<SqlNode>),
    /// Sorted.
    In(usize, Vec<Box<[u8]>>),
    /// CONTAINS and its kin, or the same with NOT: both are false without a property.
    Part {
        whole: Box<SqlNode>,
        part: SqlSubstringMatcher,
        not: bool,
    },
    Like(Box<SqlNode>, SqlLikePattern),
}

/// The operands of AND or OR.
#[derive(Debug)]
struct SqlLogicalOperands {
    operands: Vec<SqlNode>,
    /// The one that decided last. It is tried first, because it will most likely decide about the
    /// next message, too.
    last_decisive_index: AtomicUsize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SqlComparisonOperator {
    Equal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Debug)]
enum SqlSubstringMatcher {
    Within(Box<Finder<'static>>),
    Start(Box<[u8]>),
    End(Box<[u8]>),
}

/// What an operand is for one message.
#[derive(Clone, Copy)]
enum SqlValue<'m> {
    Null,
    Bool(bool),
    Number(SqlNumber),
    Text(&'m [u8]),
}

/// The properties of one message.
struct SqlEvaluationContext<'m> {
    finders: &'m [MessagePropertyFinder],
    properties: &'m [u8],
    /// What was found. It is empty if the message does not have the property.
    cached_values: [Cell<Option<&'m [u8]>>; CACHED_PROPERTIES],
}

impl<'m> SqlEvaluationContext<'m> {
    /// The text of a property; an empty one does not exist.
    fn get(&self, name: usize) -> Option<&'m [u8]> {
        let find = || self.finders.get(name)?.find(self.properties);
        let Some(cell) = self.cached_values.get(name) else {
            return find();
        };
        let value = cell.get().unwrap_or_else(|| {
            let value = find().unwrap_or_default();
            cell.set(Some(value));
            value
        });
        (!value.is_empty()).then_some(value)
    }
}

impl SqlExpression {
    /// Reads an expression.
    pub fn parse(text: &str) -> Result<Self, SqlSyntaxError> {
        parser::parse(text)
    }

    /// The word at which reading ended, if something is left behind a whole expression. Upstream
    /// ignores the rest without a word, and a running consumer may depend on it.
    pub fn first_ignored_word(&self) -> Option<&str> {
        self.first_unparsed_word.as_deref()
    }

    /// About how much memory it has allocated.
    pub(super) fn heap_bytes(&self) -> usize {
        self.root.heap_bytes()
            + self.properties_bytes
            + self.first_ignored_word().map_or(0, str::len)
    }

    /// Whether a message with these properties, as they are stored, is wanted.
    pub fn matches(&self, properties: &[u8]) -> bool {
        let message = SqlEvaluationContext {
            finders: &self.property_finders,
            properties,
            cached_values: Default::default(),
        };
        self.root.evaluate(&message) == Some(true)
    }
}

impl SqlNode {
    /// A condition's result; `None` is unknown.
    fn evaluate<'m>(&'m self, message: &SqlEvaluationContext<'m>) -> Option<bool> {
        match self {
            Self::Flag(name) => message.get(*name).map(|_| false),
            Self::Not(condition) => condition.evaluate(message).map(|holds| !holds),
            Self::And(conditions) => conditions.evaluate(message, false),
            Self::Or(conditions) => conditions.evaluate(message, true),
            Self::Compare(operator, left, right) => match (&**left, &**right) {
                // The usual comparisons, in few steps.
                (Self::Property(name), Self::Text(text))
                    if *operator == SqlComparisonOperator::Equal =>
                {
                    message.get(*name).map(|value| value == &**text)
                }
                (Self::Property(name), Self::Number(number)) => {
                    let value = SqlNumber::parse(message.get(*name)?)?;
                    Some(operator.accepts(value.compare(*number)))
                }
                (left, right) => operator.compare(left.value(message), right.value(message)),
            },
            Self::Between(value, low, high) => {
                let value = value.value(message);
                let above =
                    SqlComparisonOperator::GreaterOrEqual.compare(value, low.value(message));
                if above == Some(false) {
                    return above;
                }
                let below = SqlComparisonOperator::LessOrEqual.compare(value, high.value(message));
                if below == Some(false) {
                    return below;
                }
                above.and(below)
            }
            Self::IsNull(value) => Some(matches!(value.value(message), SqlValue::Null)),
            Self::In(name, texts) => {
                let value = message.get(*name)?;
                Some(texts.binary_search_by(|text| (**text).cmp(value)).is_ok())
            }
            Self::Part { whole, part, not } => {
                let SqlValue::Text(whole) = whole.value(message) else {
                    return Some(false);
                };
                // Nothing is found in anything, with NOT as without (upstream
                // `ContainsExpression`).
                Some(!part.text().is_empty() && part.is_in(whole) != *not)
            }
            Self::Like(value, pattern) => match value.value(message) {
                SqlValue::Text(text) => Some(pattern.matches(text)),
                _ => None,
            },
            Self::Null
            | Self::Bool(_)
            | Self::Number(_)
            | Self::Text(_)
            | Self::Property(_)
            | Self::Negated(_) => match self.value(message) {
                SqlValue::Bool(holds) => Some(holds),
                _ => None,
            },
        }
    }

    fn value<'m>(&'m self, message: &SqlEvaluationContext<'m>) -> SqlValue<'m> {
        match self {
            Self::Null => SqlValue::Null,
            Self::Bool(value) => SqlValue::Bool(*value),
            Self::Number(value) => SqlValue::Number(*value),
            Self::Text(text) => SqlValue::Text(text),
            Self::Property(name) => message.get(*name).map_or(SqlValue::Null, SqlValue::Text),
            Self::Negated(name) => message
                .get(*name)
                .and_then(SqlNumber::parse)
                .map_or(SqlValue::Null, |number| SqlValue::Number(number.negated())),
            condition => condition
                .evaluate(message)
                .map_or(SqlValue::Null, SqlValue::Bool),
        }
    }

    fn heap_bytes(&self) -> usize {
        let boxed = |node: &Self| ALLOCATION_BYTES + size_of::<Self>() + node.heap_bytes();
        let text = |text: &[u8]| ALLOCATION_BYTES + text.len();
        match self {
            Self::Null
            | Self::Bool(_)
            | Self::Number(_)
            | Self::Property(_)
            | Self::Negated(_)
            | Self::Flag(_) => 0,
            Self::Text(value) => text(value),
            Self::Not(node) | Self::IsNull(node) => boxed(node),
            Self::And(SqlLogicalOperands { operands: all, .. })
            | Self::Or(SqlLogicalOperands { operands: all, .. }) => {
                let parts: usize = all.iter().map(Self::heap_bytes).sum();
                ALLOCATION_BYTES + size_of::<Self>() * all.capacity() + parts
            }
            Self::Compare(_, left, right) => boxed(left) + boxed(right),
            Self::Between(value, low, high) => boxed(value) + boxed(low) + boxed(high),
            Self::In(_, all) => {
                let texts: usize = all.iter().map(|value| text(value)).sum();
                size_of::<Box<[u8]>>() * all.capacity() + texts
            }
            Self::Part { whole, part, .. } => {
                boxed(whole) + size_of::<Finder<'_>>() + text(part.text())
            }
            Self::Like(value, pattern) => boxed(value) + ALLOCATION_BYTES + pattern.heap_bytes(),
        }
    }

    /// Whether this condition is true for no message at all.
    fn is_never_true(&self) -> bool {
        match self {
            Self::Flag(_) | Self::Null | Self::Bool(false) => true,
            Self::And(conditions) => conditions.operands.iter().any(Self::is_never_true),
            Self::Or(conditions) => conditions.operands.iter().all(Self::is_never_true),
            _ => false,
        }
    }
}

impl SqlLogicalOperands {
    fn new(operands: Vec<SqlNode>) -> Self {
        Self {
            operands,
            last_decisive_index: AtomicUsize::new(0),
        }
    }

    /// The result of AND (`decisive` false) or OR (true): one decisive condition decides, whatever
    /// the others are. Else one that is unknown makes all unknown.
    fn evaluate<'m>(&'m self, message: &SqlEvaluationContext<'m>, decisive: bool) -> Option<bool> {
        let likely = self.last_decisive_index.load(Relaxed);
        let mut result = Some(!decisive);
        let others = (0..self.operands.len()).filter(|at| *at != likely);
        for at in std::iter::once(likely).chain(others) {
            match self.operands[at].evaluate(message) {
                Some(holds) if holds == decisive => {
                    if at != likely {
                        self.last_decisive_index.store(at, Relaxed);
                    }
                    return Some(decisive);
                }
                Some(_) => {}
                None => result = None,
            }
        }
        result
    }
}

impl SqlComparisonOperator {
    fn accepts(self, order: Ordering) -> bool {
        match self {
            Self::Equal => order == Ordering::Equal,
            Self::Less => order == Ordering::Less,
            Self::LessOrEqual => order != Ordering::Greater,
            Self::Greater => order == Ordering::Greater,
            Self::GreaterOrEqual => order != Ordering::Less,
        }
    }

    /// Upstream `ComparisonExpression`, but numbers are compared as numbers: it reads the property
    /// in the type of the literal, where many do not fit.
    fn compare(self, left: SqlValue<'_>, right: SqlValue<'_>) -> Option<bool> {
        if self != Self::Equal {
            return Some(self.accepts(left.number()?.compare(right.number()?)));
        }
        Some(match (left, right) {
            (SqlValue::Null, SqlValue::Null) => true,
            (SqlValue::Null, _) => return None,
            // Not unknown: consumers may depend on `'us' <> region` for messages without a region.
            (_, SqlValue::Null) => false,
            (SqlValue::Text(left), SqlValue::Text(right)) => left == right,
            (SqlValue::Bool(left), SqlValue::Bool(right)) => left == right,
            (SqlValue::Text(text), SqlValue::Bool(value))
            | (SqlValue::Bool(value), SqlValue::Text(text)) => {
                text.eq_ignore_ascii_case(b"true") == value
            }
            (SqlValue::Bool(_), SqlValue::Number(_)) | (SqlValue::Number(_), SqlValue::Bool(_)) => {
                false
            }
            _ => left.number()?.compare(right.number()?) == Ordering::Equal,
        })
    }
}

impl SqlValue<'_> {
    fn number(self) -> Option<SqlNumber> {
        match self {
            Self::Number(number) => Some(number),
            Self::Text(text) => SqlNumber::parse(text),
            Self::Null | Self::Bool(_) => None,
        }
    }
}

impl SqlSubstringMatcher {
    fn text(&self) -> &[u8] {
        match self {
            Self::Within(part) => part.needle(),
            Self::Start(part) | Self::End(part) => part,
        }
    }

    fn is_in(&self, whole: &[u8]) -> bool {
        match self {
            Self::Within(part) => part.find(whole).is_some(),
            Self::Start(part) => whole.starts_with(part),
            Self::End(part) => whole.ends_with(part),
        }
    }
}
