//! SQL92 expressions over the properties of messages (upstream's module `filter`).
//!
//! An expression is parsed once, and evaluated directly on the encoded properties in the log,
//! without allocating. The logic is three-valued: a message for which the result is unknown is not
//! delivered. Grammar and results match upstream's, except in cases where upstream fails to deliver
//! the messages that an expression selects. docs/migration.md lists the differences.

mod cost;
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
use store::FilterCost;

use self::like::SqlLikePattern;
use self::number::SqlNumber;
pub use self::parser::SqlSyntaxError;
use super::ALLOCATION_BYTES;

/// The number of property values that are cached while an expression is evaluated. A cached
/// property is looked up only once per message.
const CACHED_PROPERTIES: usize = 8;

/// A parsed SQL92 condition on a message's properties.
#[derive(Debug)]
pub struct SqlExpression {
    root: SqlNode,
    /// One finder for each distinct property that occurs in the expression.
    property_finders: Vec<MessagePropertyFinder>,
    /// The first word of the ignored trailing text (see [`Self::first_ignored_word`]).
    first_unparsed_word: Option<String>,
    /// The heap memory of `property_finders`.
    properties_bytes: usize,
    cost: FilterCost,
}

/// A part of an expression: an operand or a condition.
#[derive(Debug)]
enum SqlNode {
    Null,
    Bool(bool),
    Number(SqlNumber),
    Text(Box<[u8]>),
    /// A property, by its index in [`SqlExpression::property_finders`].
    Property(usize),
    /// A property with a minus sign.
    Negated(usize),
    /// A property that is used as a condition on its own. Upstream never evaluates such a condition
    /// to true, whatever the property's value (`UnaryExpression.createBooleanCast`).
    PropertyAsCondition(usize),
    Not(Box<SqlNode>),
    And(SqlLogicalOperands),
    Or(SqlLogicalOperands),
    Compare(SqlComparisonOperator, Box<SqlNode>, Box<SqlNode>),
    Between(Box<SqlNode>, Box<SqlNode>, Box<SqlNode>),
    IsNull(Box<SqlNode>),
    /// `IN`: the index of a property, and the sorted list of values.
    In(usize, Vec<Box<[u8]>>),
    /// `CONTAINS`, `STARTSWITH` or `ENDSWITH`, optionally with `NOT`. If the property is missing,
    /// the condition is false, with or without `NOT`.
    Substring {
        operand: Box<SqlNode>,
        matcher: SqlSubstringMatcher,
        is_negated: bool,
    },
    Like(Box<SqlNode>, SqlLikePattern),
}

/// The operands of AND or OR.
#[derive(Debug)]
struct SqlLogicalOperands {
    operands: Vec<SqlNode>,
    /// The index of the operand that most recently decided the result of the AND or OR. This
    /// operand is evaluated first, because it is the most likely to decide the result for the next
    /// message as well.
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

/// The value of an operand for one message.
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
    /// The values looked up so far, by property index. An empty value means that the message lacks
    /// the property.
    cached_values: [Cell<Option<&'m [u8]>>; CACHED_PROPERTIES],
}

impl<'m> SqlEvaluationContext<'m> {
    /// The value of the property with index `name`. An empty value is treated as missing.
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
    /// Parses an expression.
    pub fn parse(text: &str) -> Result<Self, SqlSyntaxError> {
        parser::parse(text)
    }

    /// The word at which parsing stopped, if text remains after a complete expression. Upstream
    /// silently ignores such text, and existing consumers may depend on that.
    pub fn first_ignored_word(&self) -> Option<&str> {
        self.first_unparsed_word.as_deref()
    }

    /// An estimate of the expression's heap memory.
    pub(super) fn heap_bytes(&self) -> usize {
        self.root.heap_bytes()
            + self.properties_bytes
            + self.first_ignored_word().map_or(0, str::len)
    }

    /// An upper bound of the work that one call of [`Self::matches`] takes.
    pub fn cost(&self) -> FilterCost {
        self.cost
    }

    /// Whether a message with these encoded properties satisfies the expression.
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
    /// Evaluates the node as a condition in three-valued logic. `None` means unknown, which
    /// typically results from a missing property.
    fn evaluate<'m>(&'m self, message: &SqlEvaluationContext<'m>) -> Option<bool> {
        match self {
            // As in upstream, a property is never true on its own.
            Self::PropertyAsCondition(name) => message.get(*name).map(|_| false),
            Self::Not(condition) => condition.evaluate(message).map(|holds| !holds),
            Self::And(conditions) => conditions.evaluate_and(message),
            Self::Or(conditions) => conditions.evaluate_or(message),
            Self::Compare(operator, left, right) => match (&**left, &**right) {
                // Fast paths for the most common comparisons.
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
            Self::Between(value, low, high) => value.evaluate_between(low, high, message),
            Self::IsNull(value) => Some(matches!(value.value(message), SqlValue::Null)),
            Self::In(name, texts) => {
                let value = message.get(*name)?;
                Some(texts.binary_search_by(|text| (**text).cmp(value)).is_ok())
            }
            Self::Substring {
                operand,
                matcher,
                is_negated,
            } => {
                let SqlValue::Text(text) = operand.value(message) else {
                    // A missing property makes the condition false, with or without NOT.
                    return Some(false);
                };

                // An empty search text never matches, with or without NOT (upstream
                // `ContainsExpression`).
                if matcher.text().is_empty() {
                    return Some(false);
                }
                let is_found = matcher.is_in(text);
                Some(if *is_negated { !is_found } else { is_found })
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

    /// Evaluates `self BETWEEN low AND high`.
    #[inline]
    fn evaluate_between<'m>(
        &'m self,
        low: &'m Self,
        high: &'m Self,
        message: &SqlEvaluationContext<'m>,
    ) -> Option<bool> {
        let value = self.value(message);
        let is_above_low = SqlComparisonOperator::GreaterOrEqual.compare(value, low.value(message));
        if is_above_low == Some(false) {
            return Some(false);
        }

        let is_below_high = SqlComparisonOperator::LessOrEqual.compare(value, high.value(message));
        if is_below_high == Some(false) {
            return Some(false);
        }

        // Neither bound is violated. The result is unknown if either comparison is unknown, and
        // true otherwise.
        is_above_low.and(is_below_high)
    }

    /// Evaluates the node as an operand.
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

    /// An estimate of the heap memory that the node and its children own, excluding the node
    /// itself.
    fn heap_bytes(&self) -> usize {
        let boxed_bytes = |node: &Self| ALLOCATION_BYTES + size_of::<Self>() + node.heap_bytes();
        let text_bytes = |text: &[u8]| ALLOCATION_BYTES + text.len();

        match self {
            Self::Null
            | Self::Bool(_)
            | Self::Number(_)
            | Self::Property(_)
            | Self::Negated(_)
            | Self::PropertyAsCondition(_) => 0,
            Self::Text(value) => text_bytes(value),
            Self::Not(node) | Self::IsNull(node) => boxed_bytes(node),
            Self::And(SqlLogicalOperands { operands, .. })
            | Self::Or(SqlLogicalOperands { operands, .. }) => {
                let operand_bytes: usize = operands.iter().map(Self::heap_bytes).sum();
                ALLOCATION_BYTES + size_of::<Self>() * operands.capacity() + operand_bytes
            }
            Self::Compare(_, left, right) => boxed_bytes(left) + boxed_bytes(right),
            Self::Between(value, low, high) => {
                boxed_bytes(value) + boxed_bytes(low) + boxed_bytes(high)
            }
            Self::In(_, values) => {
                let value_bytes: usize = values.iter().map(|value| text_bytes(value)).sum();
                size_of::<Box<[u8]>>() * values.capacity() + value_bytes
            }
            Self::Substring {
                operand, matcher, ..
            } => boxed_bytes(operand) + size_of::<Finder<'_>>() + text_bytes(matcher.text()),
            Self::Like(value, pattern) => {
                boxed_bytes(value) + ALLOCATION_BYTES + pattern.heap_bytes()
            }
        }
    }

    /// Whether this condition cannot be true for any message.
    fn is_never_true(&self) -> bool {
        match self {
            Self::PropertyAsCondition(_) | Self::Null | Self::Bool(false) => true,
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

    #[inline]
    fn evaluate_and<'m>(&'m self, message: &SqlEvaluationContext<'m>) -> Option<bool> {
        self.evaluate(message, false)
    }

    #[inline]
    fn evaluate_or<'m>(&'m self, message: &SqlEvaluationContext<'m>) -> Option<bool> {
        self.evaluate(message, true)
    }

    /// Evaluates AND (if `decisive` is false) or OR (if it is true).
    ///
    /// Any operand that equals `decisive` determines the result. Otherwise, the result is unknown
    /// if any operand is unknown.
    fn evaluate<'m>(&'m self, message: &SqlEvaluationContext<'m>, decisive: bool) -> Option<bool> {
        let likely_index = self.last_decisive_index.load(Relaxed);
        let mut result = Some(!decisive);
        let other_indexes = (0..self.operands.len()).filter(|index| *index != likely_index);

        for index in std::iter::once(likely_index).chain(other_indexes) {
            match self.operands[index].evaluate(message) {
                Some(holds) if holds == decisive => {
                    if index != likely_index {
                        self.last_decisive_index.store(index, Relaxed);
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

    /// Compares two values as upstream's `ComparisonExpression` does. Returns `None` if the result
    /// is unknown.
    ///
    /// Unlike upstream, this function compares numbers by value. Upstream parses the property as
    /// the literal's type, and so fails on values that do not fit that type.
    fn compare(self, left: SqlValue<'_>, right: SqlValue<'_>) -> Option<bool> {
        // The ordering operators apply only to numbers, and to text that parses as one.
        if self != Self::Equal {
            return Some(self.accepts(left.number()?.compare(right.number()?)));
        }

        Some(match (left, right) {
            (SqlValue::Null, SqlValue::Null) => true,
            (SqlValue::Null, _) => return None,
            // A null on the right gives false rather than unknown, as in upstream. Consumers may
            // depend on `'us' <> region` matching messages that have no region.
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
            // In the remaining cases, a number is compared with a number or with text.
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
