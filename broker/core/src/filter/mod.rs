//! Which messages of a queue a consumer wants.

pub mod sql92;

use std::collections::HashMap;
use std::sync::Arc;

use memory::{LongPollMemoryReservation, MemoryBudget, SharedLongPollReservation};
use protocol::message::{find_property, java_string_hash, property};
use runtime::sync::RwLock;
use smallvec::SmallVec;

use crate::filter::sql92::{SqlExpression, SqlSyntaxError};

/// The expression that stands for every message.
pub const SUBSCRIBE_ALL: &str = "*";
/// Tags of one expression kept without allocation.
const INLINE_TAGS: usize = 4;
/// Longest expression of tags, in bytes: the same as for SQL92.
pub const MAX_TAG_EXPRESSION_BYTES: usize = 64 * 1024;
/// Shorter lists of tags are parsed for each request.
const MIN_CACHED_TAGS_BYTES: usize = 128;
/// Limit of the texts and the parsed forms in the cache.
const MAX_CACHED_BYTES: usize = 4 << 20;
/// What the allocator takes for a small value besides its bytes, at most.
const ALLOCATION_BYTES: usize = 32;

/// Which messages of a queue are wanted.
#[derive(Clone, Debug)]
pub enum SubscriptionFilter {
    /// Every message.
    All,
    /// Those whose tag has one of these hashes, sign-extended.
    Tags(SmallVec<[i64; INLINE_TAGS]>),
    /// The same for a long list, which requests share.
    ManyTags(Arc<ParsedFilter<SubscriptionTagSet>>),
    /// Those with exactly one of these tags.
    ExactTags(Arc<ParsedFilter<SubscriptionTagSet>>),
    /// Those whose properties meet an SQL92 expression.
    Sql(Arc<ParsedFilter<SqlExpression>>),
}

/// A parsed expression with its size.
#[derive(Debug)]
pub struct ParsedFilter<T> {
    parsed: T,
    memory: SharedLongPollReservation,
}

/// Why a text is no expression of tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TagExpressionError {
    /// More than [`MAX_TAG_EXPRESSION_BYTES`].
    #[error("the expression has {0} bytes, more than {MAX_TAG_EXPRESSION_BYTES}")]
    TooLong(usize),
    /// Nothing is left between the bars.
    #[error("the expression names no tag")]
    NoTag,
}

impl SubscriptionFilter {
    /// Tags as consumers write them: `*`, nothing, or names separated by `||`.
    fn tags(expression: &str) -> Result<Self, TagExpressionError> {
        let expression = expression.trim();
        if expression.is_empty() || expression == SUBSCRIBE_ALL {
            return Ok(Self::All);
        }
        let hashes: SmallVec<_> = tag_names(expression)
            .map(|t| java_string_hash(t).into())
            .collect();
        if hashes.is_empty() {
            return Err(TagExpressionError::NoTag);
        }
        Ok(Self::Tags(hashes))
    }

    /// Makes a filter by tags compare their names, too. `expression` is the text it was made from.
    /// Clients that pull do this themselves, but gRPC clients leave it to the server.
    pub fn exact(self, expression: &str) -> Self {
        match self {
            Self::Tags(hashes) => Self::ExactTags(SubscriptionTagSet::parse(hashes, expression)),
            Self::ManyTags(tags) => Self::ExactTags(tags),
            other => other,
        }
    }

    /// Counts the filter for a poll that keeps it. Returns `None` if the budget has no room.
    #[inline]
    pub fn reserve(&self, budget: &MemoryBudget) -> Option<LongPollMemoryReservation> {
        match self {
            Self::All => Some(LongPollMemoryReservation::default()),
            Self::Tags(hashes) => budget.reserve_for_poll(size_of::<i64>() * hashes.capacity()),
            Self::ManyTags(tags) | Self::ExactTags(tags) => tags.memory.reserve(budget),
            Self::Sql(expression) => expression.memory.reserve(budget),
        }
    }

    /// The same for the store.
    pub fn as_filter(&self) -> store::MessageFilter<'_> {
        match self {
            Self::All => store::MessageFilter::All,
            Self::Tags(hashes) => store::MessageFilter::Tags(hashes),
            Self::ManyTags(tags) => store::MessageFilter::Tags(&tags.parsed.hashes),
            Self::ExactTags(tags) => {
                store::MessageFilter::ExactTags(&tags.parsed.hashes, &tags.parsed)
            }
            Self::Sql(expression) => store::MessageFilter::Properties(&expression.parsed),
        }
    }
}

fn tag_names(expression: &str) -> impl Iterator<Item = &str> {
    expression
        .split("||")
        .map(str::trim)
        .filter(|tag| !tag.is_empty())
}

/// The tags of a subscription.
#[derive(Debug)]
pub struct SubscriptionTagSet {
    hashes: SmallVec<[i64; INLINE_TAGS]>,
    names: Vec<Box<str>>,
}

impl SubscriptionTagSet {
    fn parse(hashes: SmallVec<[i64; INLINE_TAGS]>, expression: &str) -> Arc<ParsedFilter<Self>> {
        let names: Vec<Box<str>> = tag_names(expression).map(Box::from).collect();
        let lists = size_of::<i64>() * hashes.capacity() + size_of::<Box<str>>() * names.capacity();
        let bytes = lists + ALLOCATION_BYTES * names.len() + expression.len();
        Arc::new(ParsedFilter {
            parsed: Self { hashes, names },
            memory: SharedLongPollReservation::new(bytes),
        })
    }
}

impl store::PropertyFilter for SubscriptionTagSet {
    fn matches(&self, properties: &[u8]) -> bool {
        find_property(properties, property::TAGS)
            .is_some_and(|tag| self.names.iter().any(|name| name.as_bytes() == tag))
    }
}

impl store::PropertyFilter for SqlExpression {
    fn matches(&self, properties: &[u8]) -> bool {
        Self::matches(self, properties)
    }
}

/// Expressions that were read already: polls name theirs by its text, and share the parsed form.
#[derive(Debug, Default)]
pub struct FilterCache {
    filters: RwLock<CachedFilters>,
}

#[derive(Debug, Default)]
struct CachedFilters {
    tags: HashMap<Box<str>, Arc<ParsedFilter<SubscriptionTagSet>>>,
    sql: HashMap<Box<str>, Arc<ParsedFilter<SqlExpression>>>,
    memory_bytes: usize,
}

impl CachedFilters {
    /// Counts a new entry, and forgets all others if they leave no room for it.
    fn make_room<T>(&mut self, text: &str, filter: &ParsedFilter<T>) {
        let bytes = text.len() + size_of_val(filter) + filter.memory.bytes();
        if self.memory_bytes + bytes > MAX_CACHED_BYTES {
            *self = Self::default();
        }
        self.memory_bytes += bytes;
    }
}

impl FilterCache {
    /// The filter for `*`, for an empty text, or for tags that are separated by `||`.
    #[inline]
    pub fn tags(&self, text: &str) -> Result<SubscriptionFilter, TagExpressionError> {
        if text.len() < MIN_CACHED_TAGS_BYTES {
            SubscriptionFilter::tags(text)
        } else {
            self.many_tags(text)
        }
    }

    fn many_tags(&self, text: &str) -> Result<SubscriptionFilter, TagExpressionError> {
        if text.len() > MAX_TAG_EXPRESSION_BYTES {
            return Err(TagExpressionError::TooLong(text.len()));
        }
        if let Some(known) = self.filters.read().tags.get(text) {
            return Ok(SubscriptionFilter::ManyTags(Arc::clone(known)));
        }
        let tags = match SubscriptionFilter::tags(text)? {
            SubscriptionFilter::Tags(hashes) => SubscriptionTagSet::parse(hashes, text),
            all => return Ok(all),
        };
        let mut known = self.filters.write();
        known.make_room(text, &tags);
        let tags = known.tags.entry(text.into()).or_insert(tags);
        Ok(SubscriptionFilter::ManyTags(Arc::clone(tags)))
    }

    /// The filter for an SQL92 expression.
    pub fn sql(&self, text: &str) -> Result<SubscriptionFilter, SqlSyntaxError> {
        if let Some(known) = self.filters.read().sql.get(text) {
            return Ok(SubscriptionFilter::Sql(Arc::clone(known)));
        }
        let parsed = SqlExpression::parse(text)?;
        if let Some(from) = parsed.first_ignored_word() {
            tracing::warn!(
                expression = text,
                from,
                "a consumer's SQL92 expression goes on behind its end: what begins with this word is ignored"
            );
        }
        let memory = SharedLongPollReservation::new(parsed.heap_bytes());
        let expression = Arc::new(ParsedFilter { parsed, memory });
        let mut known = self.filters.write();
        known.make_room(text, &expression);
        let expression = known.sql.entry(text.into()).or_insert(expression);
        Ok(SubscriptionFilter::Sql(Arc::clone(expression)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_is_read_once_and_what_is_kept_is_bounded() {
        let cache = FilterCache::default();
        let sql = |text: &str| match cache.sql(text) {
            Ok(SubscriptionFilter::Sql(expression)) => Some(expression),
            _ => None,
        };
        assert!(Arc::ptr_eq(&sql("a = 1").unwrap(), &sql("a = 1").unwrap()));
        assert!(sql("a =").is_none());
        for number in 0..100 {
            sql(&format!("a = {number}{}", " OR a = 1".repeat(500))).unwrap();
            cache
                .tags(&format!("{number}{}", "||t".repeat(500)))
                .unwrap();
            let known = cache.filters.read();
            let tags = known.tags.values().map(|tags| tags.memory.bytes());
            let parsed = known.sql.values().map(|sql| sql.memory.bytes());
            assert!(tags.chain(parsed).sum::<usize>() <= MAX_CACHED_BYTES);
        }
    }

    #[test]
    fn a_filter_counts_with_its_parsed_form() {
        const PARTS: usize = 1_000;
        let cache = FilterCache::default();
        let budget = MemoryBudget::unlimited();
        let bytes_of_part = |filter: SubscriptionFilter| {
            let _memory = filter.reserve(&budget).unwrap();
            budget.long_polls.used() / PARTS
        };
        let tags = cache.tags(&["t"; PARTS].join("||")).unwrap();
        assert!(bytes_of_part(tags) > size_of::<(i64, Box<str>)>());

        let long = "x".repeat(40);
        for (part, least) in [
            ("a = 1".to_owned(), 3 * size_of::<[usize; 4]>()),
            (
                "a CONTAINS 'x'".to_owned(),
                size_of::<memchr::memmem::Finder<'_>>(),
            ),
            (format!("a LIKE '{long}'"), 5 * long.len()),
            (
                format!("a IN ({})", ["''"; 10].join(",")),
                10 * size_of::<Box<[u8]>>(),
            ),
        ] {
            let filter = cache.sql(&[&*part; PARTS].join(" OR ")).unwrap();
            assert!(bytes_of_part(filter) > least, "{part}");
        }
    }
}
