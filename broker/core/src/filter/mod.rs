//! Subscription filters, which select the messages of a queue that a consumer receives.

pub mod sql92;

use std::collections::HashMap;
use std::sync::Arc;

use memory::{LongPollReservation, MemoryBudget, SharedLongPollReservation};
use protocol::message::{find_property, java_string_hash, property};
use runtime::sync::RwLock;
use smallvec::SmallVec;
use store::FilterCost;

use crate::filter::sql92::{SqlExpression, SqlSyntaxError};

/// The expression that stands for every message.
pub const SUBSCRIBE_ALL: &str = "*";
/// The number of tag hashes that a filter stores without allocating.
const INLINE_TAGS: usize = 4;
/// The maximum length of a tag expression in bytes, the same as for SQL92.
pub const MAX_TAG_EXPRESSION_BYTES: usize = 64 * 1024;
/// Tag expressions of at least this length are cached. Shorter ones are parsed for each request.
const MIN_CACHED_TAGS_BYTES: usize = 128;
/// The memory limit of the filter cache. It covers both the texts of the expressions and their
/// parsed forms.
const MAX_CACHED_BYTES: usize = 4 << 20;
/// An upper bound of the allocator's overhead for one small allocation.
const ALLOCATION_BYTES: usize = 32;
/// The cost of finding one property among the encoded properties of a message.
const PROPERTY_LOOKUP_COST: FilterCost = FilterCost {
    fixed_steps: 16,
    steps_per_byte: 2,
};

/// Selects the messages of a queue that a consumer receives.
#[derive(Clone, Debug)]
pub enum SubscriptionFilter {
    /// Every message.
    All,
    /// Messages whose tag has one of these hashes, which are sign-extended to 64 bits and sorted.
    Tags(SmallVec<i64, INLINE_TAGS>),
    /// Like `Tags`, for a long tag list that is shared between requests.
    ManyTags(Arc<ParsedFilter<SubscriptionTagSet>>),
    /// Messages whose tag equals one of these tags, compared by name as well as by hash.
    ExactTags(Arc<ParsedFilter<SubscriptionTagSet>>),
    /// Messages whose properties satisfy an SQL92 expression.
    Sql(Arc<ParsedFilter<SqlExpression>>),
}

/// A parsed filter expression, together with a record of how much memory it uses.
#[derive(Debug)]
pub struct ParsedFilter<T> {
    parsed: T,
    memory: SharedLongPollReservation,
}

/// Why a tag expression is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TagExpressionError {
    /// The expression is longer than [`MAX_TAG_EXPRESSION_BYTES`].
    #[error("the expression has {0} bytes, more than {MAX_TAG_EXPRESSION_BYTES}")]
    TooLong(usize),
    /// The expression consists only of `||` separators and whitespace.
    #[error("the expression names no tag")]
    NoTag,
}

impl SubscriptionFilter {
    /// Parses a tag expression: `*`, the empty string, or tag names separated by `||`.
    fn tags(expression: &str) -> Result<Self, TagExpressionError> {
        let expression = expression.trim();
        if expression.is_empty() || expression == SUBSCRIBE_ALL {
            return Ok(Self::All);
        }
        let mut hashes: SmallVec<i64, INLINE_TAGS> = tag_names(expression)
            .map(|t| java_string_hash(t).into())
            .collect();
        if hashes.is_empty() {
            return Err(TagExpressionError::NoTag);
        }
        hashes.sort_unstable();
        Ok(Self::Tags(hashes))
    }

    /// Makes a tag filter compare tag names as well as hashes. `expression` is the text that the
    /// filter was parsed from.
    ///
    /// gRPC clients need such a filter, because they leave the comparison of names to the server.
    /// Remoting clients compare the names themselves.
    pub fn exact(self, expression: &str) -> Self {
        match self {
            Self::Tags(hashes) => Self::ExactTags(SubscriptionTagSet::parse(hashes, expression)),
            Self::ManyTags(tags) => Self::ExactTags(tags),
            other => other,
        }
    }

    /// Reserves memory in `budget` for this filter, on behalf of a long poll that keeps the filter
    /// alive. Returns `None` if the budget has no room.
    #[inline]
    pub fn reserve(&self, budget: &MemoryBudget) -> Option<LongPollReservation> {
        match self {
            Self::All => Some(LongPollReservation::default()),
            Self::Tags(hashes) => budget.reserve_for_poll(size_of::<i64>() * hashes.capacity()),
            Self::ManyTags(tags) | Self::ExactTags(tags) => tags.memory.reserve(budget),
            Self::Sql(expression) => expression.memory.reserve(budget),
        }
    }

    /// Borrows the filter in the form that the store uses.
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

/// The tags of a subscription. Both lists are sorted.
#[derive(Debug)]
pub struct SubscriptionTagSet {
    hashes: SmallVec<i64, INLINE_TAGS>,
    names: Vec<Box<str>>,
}

impl SubscriptionTagSet {
    fn parse(hashes: SmallVec<i64, INLINE_TAGS>, expression: &str) -> Arc<ParsedFilter<Self>> {
        let mut names: Vec<Box<str>> = tag_names(expression).map(Box::from).collect();
        names.sort_unstable();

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
        let Some(tag) = find_property(properties, property::TAGS) else {
            return false;
        };
        self.names
            .binary_search_by(|name| name.as_bytes().cmp(tag))
            .is_ok()
    }

    fn cost(&self) -> FilterCost {
        PROPERTY_LOOKUP_COST
    }
}

impl store::PropertyFilter for SqlExpression {
    fn matches(&self, properties: &[u8]) -> bool {
        Self::matches(self, properties)
    }

    fn cost(&self) -> FilterCost {
        Self::cost(self)
    }
}

/// A cache of parsed expressions, keyed by their text, so that requests can share the parsed form.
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
    /// Accounts for a new entry, clearing the cache first if there is no room for it.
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

        if let Some(cached) = self.filters.read().tags.get(text) {
            return Ok(SubscriptionFilter::ManyTags(Arc::clone(cached)));
        }

        let tags = match SubscriptionFilter::tags(text)? {
            SubscriptionFilter::Tags(hashes) => SubscriptionTagSet::parse(hashes, text),
            match_all => return Ok(match_all),
        };

        let mut cache = self.filters.write();
        cache.make_room(text, &tags);
        let tags = cache.tags.entry(text.into()).or_insert(tags);
        Ok(SubscriptionFilter::ManyTags(Arc::clone(tags)))
    }

    /// The filter for an SQL92 expression.
    pub fn sql(&self, text: &str) -> Result<SubscriptionFilter, SqlSyntaxError> {
        if let Some(cached) = self.filters.read().sql.get(text) {
            return Ok(SubscriptionFilter::Sql(Arc::clone(cached)));
        }

        let parsed = SqlExpression::parse(text)?;
        if let Some(from) = parsed.first_ignored_word() {
            tracing::warn!(
                expression = text,
                from,
                "a consumer's SQL92 expression has trailing text: everything from this word on is ignored"
            );
        }

        let memory = SharedLongPollReservation::new(parsed.heap_bytes());
        let expression = Arc::new(ParsedFilter { parsed, memory });
        let mut cache = self.filters.write();
        cache.make_room(text, &expression);
        let expression = cache.sql.entry(text.into()).or_insert(expression);
        Ok(SubscriptionFilter::Sql(Arc::clone(expression)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_is_parsed_once_and_the_cache_is_bounded() {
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
    fn every_tag_of_an_unsorted_list_is_found_by_binary_search() {
        let text = "pear || apple || zucchini || fig || a long name with a negative hash";
        let filter = SubscriptionFilter::tags(text).unwrap().exact(text);
        let store::MessageFilter::ExactTags(hashes, names) = filter.as_filter() else {
            panic!("{filter:?}");
        };

        assert!(hashes.is_sorted());
        for tag in tag_names(text) {
            assert!(names.matches(format!("TAGS\u{1}{tag}\u{2}").as_bytes()));
        }
        assert!(!names.matches(b"TAGS\x01plum\x02"));
    }

    #[test]
    fn a_filter_reserves_the_memory_of_its_parsed_form() {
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
