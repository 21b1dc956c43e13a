//! The data of each page, computed by pure functions from the responses of name servers and
//! brokers. A figure that a broker has not provided is `None`, never 0.

pub(crate) mod access;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod groups;
pub(crate) mod lite;
pub(crate) mod messages;
pub(crate) mod pending;
pub(crate) mod servers;
pub(crate) mod topics;

use admin::is_system_topic;
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use serde::Serialize;

/// The number of rows on one page of a list. Figures are requested only for the rows that are
/// shown.
pub(crate) const PAGE_SIZE: usize = 20;

/// The kind of a topic, as derived from the topic's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum TopicKind {
    Normal,
    Retry,
    DeadLetters,
    System,
}

impl TopicKind {
    pub(crate) fn of(topic: &str) -> Self {
        if topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
            Self::Retry
        } else if topic.starts_with(DLQ_GROUP_TOPIC_PREFIX) {
            Self::DeadLetters
        } else if is_system_topic(topic) {
            Self::System
        } else {
            Self::Normal
        }
    }
}

/// One page of a long list of names.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Pagination {
    /// The number of the page, starting at 1.
    pub(crate) page: usize,
    pub(crate) pages: usize,
    /// The number of names in the whole list that match the search.
    pub(crate) total: usize,
    pub(crate) search: String,
    #[serde(skip)]
    pub(crate) names: Vec<String>,
}

/// Selects the names that contain `search`, ignoring case, and splits them into pages.
pub(crate) fn paginate(
    names: impl Iterator<Item = String>,
    search: &str,
    page: usize,
) -> Pagination {
    let needle = search.trim().to_lowercase();
    let mut matching_names: Vec<String> = names
        .filter(|name| name.to_lowercase().contains(&needle))
        .collect();
    matching_names.sort_by_cached_key(|name| (name.to_lowercase(), name.clone()));

    let total = matching_names.len();
    let pages = total.div_ceil(PAGE_SIZE).max(1);
    let page = page.clamp(1, pages);
    Pagination {
        page,
        pages,
        total,
        search: search.trim().to_owned(),
        names: matching_names
            .into_iter()
            .skip((page - 1) * PAGE_SIZE)
            .take(PAGE_SIZE)
            .collect(),
    }
}

/// The change of a counter per second between two samples. Each sample is a time in milliseconds
/// and a value. Returns `None` if the counter was reset, or if less than half a second has passed.
pub(crate) fn rate(before: (i64, i64), now: (i64, i64)) -> Option<f64> {
    let seconds = (now.0 - before.0) as f64 / 1000.0;
    let change = now.1 - before.1;
    (seconds >= 0.5 && change >= 0).then(|| change as f64 / seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_paginated_and_searched() {
        let names = || (0..2_000).map(|n| format!("Topic-{n:04}"));
        let last = paginate(names(), "", 999);
        assert_eq!((last.page, last.pages, last.total), (100, 100, 2_000));
        assert_eq!(last.names[19], "Topic-1999");
        let found = paginate(names(), " tOPIC-12 ", 5);
        assert_eq!((found.total, found.names.len()), (100, 20));
        let none = paginate(names(), "x", 0);
        assert_eq!((none.page, none.pages, none.total), (1, 1, 0));
    }

    #[test]
    fn rates_need_time_and_a_counter_that_only_grows() {
        assert_eq!(rate((1_000, 5), (3_000, 25)), Some(10.0));
        assert_eq!(rate((1_000, 5), (1_000, 25)), None);
        assert_eq!(rate((1_000, 5), (3_000, 4)), None);
    }
}
