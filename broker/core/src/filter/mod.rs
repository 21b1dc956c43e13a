//! Which messages of a queue a consumer wants.

pub mod sql92;

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use protocol::message::{find_property, java_string_hash, property};
use smallvec::SmallVec;

use crate::filter::sql92::{SqlExpression, SqlSyntaxError};

/// The expression that stands for every message.
pub const SUBSCRIBE_ALL: &str = "*";
/// Tags of one expression kept without allocation.
const INLINE_TAGS: usize = 4;
/// Expressions that are kept, by the bytes of their texts.
const MAX_CACHED_BYTES: usize = 1024 * 1024;

/// Which messages of a queue are wanted.
#[derive(Clone, Debug)]
pub enum SubscriptionFilter {
    /// Every message.
    All,
    /// Those whose tag has one of these hashes, sign-extended.
    Tags(SmallVec<[i64; INLINE_TAGS]>),
    /// Those with exactly one of these tags.
    ExactTags(Arc<TagSet>),
    /// Those whose properties meet an SQL92 expression.
    Sql(Arc<SqlExpression>),
}

impl SubscriptionFilter {
    /// Tags as consumers write them: `*`, nothing, or names separated by `||`; `None` when nothing
    /// is left between the bars.
    pub fn tags(expression: &str) -> Option<Self> {
        let expression = expression.trim();
        if expression.is_empty() || expression == SUBSCRIBE_ALL {
            return Some(Self::All);
        }
        let hashes: SmallVec<_> = tag_names(expression)
            .map(|t| java_string_hash(t).into())
            .collect();
        (!hashes.is_empty()).then_some(Self::Tags(hashes))
    }

    /// Makes a filter by tags compare their names, too. `expression` is the text it was made from.
    /// Clients that pull do this themselves, but gRPC clients leave it to the server.
    pub fn exact(self, expression: &str) -> Self {
        let Self::Tags(hashes) = self else {
            return self;
        };
        let names = tag_names(expression).map(Box::from).collect();
        Self::ExactTags(Arc::new(TagSet { hashes, names }))
    }

    /// The same for the store.
    pub fn as_filter(&self) -> store::MessageFilter<'_> {
        match self {
            Self::All => store::MessageFilter::All,
            Self::Tags(hashes) => store::MessageFilter::Tags(hashes),
            Self::ExactTags(tags) => store::MessageFilter::ExactTags(&tags.hashes, &**tags),
            Self::Sql(expression) => store::MessageFilter::Properties(&**expression),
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
pub struct TagSet {
    hashes: SmallVec<[i64; INLINE_TAGS]>,
    names: Vec<Box<str>>,
}

impl store::PropertyFilter for TagSet {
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

/// SQL92 expressions that were read already: pulls name theirs by its text.
#[derive(Debug, Default)]
pub struct SqlExpressionCache {
    known: RwLock<CachedSqlExpressions>,
}

#[derive(Debug, Default)]
struct CachedSqlExpressions {
    by_text: HashMap<Box<str>, Arc<SqlExpression>>,
    bytes: usize,
}

impl SqlExpressionCache {
    /// The expression of a text.
    pub fn get(&self, text: &str) -> Result<Arc<SqlExpression>, SqlSyntaxError> {
        if let Some(known) = self.known.read().by_text.get(text) {
            return Ok(Arc::clone(known));
        }
        let expression = Arc::new(SqlExpression::parse(text)?);
        if let Some(from) = expression.ignored() {
            tracing::warn!(
                expression = text,
                from,
                "a consumer's SQL92 expression goes on behind its end: what begins with this word is ignored"
            );
        }
        let mut known = self.known.write();
        if known.bytes + text.len() > MAX_CACHED_BYTES {
            *known = CachedSqlExpressions::default();
        }
        let before = known.by_text.insert(text.into(), Arc::clone(&expression));
        if before.is_none() {
            known.bytes += text.len();
        }
        Ok(expression)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_is_read_once_and_what_is_kept_is_bounded() {
        let expressions = SqlExpressionCache::default();
        let first = expressions.get("a = 1").unwrap();
        assert!(Arc::ptr_eq(&first, &expressions.get("a = 1").unwrap()));
        assert!(expressions.get("a =").is_err());
        for number in 0..100 {
            let text = format!("a = '{number}{}'", "x".repeat(50_000));
            expressions.get(&text).unwrap();
            let known = expressions.known.read();
            let bytes: usize = known.by_text.keys().map(|text| text.len()).sum();
            assert_eq!(bytes, known.bytes);
            assert!(bytes <= MAX_CACHED_BYTES);
        }
    }
}
