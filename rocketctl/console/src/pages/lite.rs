//! The lite topics of a parent topic.

use std::collections::BTreeSet;

use protocol::body::{GetLiteTopicInfoResponseBody, GetParentTopicInfoResponseBody};
use serde::Serialize;

/// A summary of the lite topics of one parent topic, across all brokers that have the parent topic.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LiteParentTopicSummary {
    /// The number of lite topics, or `None` if a broker has not responded.
    pub(crate) count: Option<i64>,
    /// How long a lite topic may be idle before a broker removes it, in ms. If the brokers differ,
    /// this is the shortest time. `None` if idle lite topics are never removed.
    pub(crate) expiration_ms: Option<i64>,
    /// The consumer groups that are bound to the parent topic.
    pub(crate) groups: BTreeSet<String>,
    /// One row for each broker, with the details of the lite topic that the user has searched for.
    pub(crate) found: Vec<LiteTopicRow>,
}

/// A lite topic on one broker.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LiteTopicRow {
    pub(crate) broker: String,
    /// The broker's report about the lite topic; `None` if the broker has not answered.
    pub(crate) info: Option<GetLiteTopicInfoResponseBody>,
}

/// Summarizes a parent topic. `brokers` has the response of each of its brokers.
pub(crate) fn summary(
    brokers: &[Option<&GetParentTopicInfoResponseBody>],
    found: Vec<LiteTopicRow>,
) -> LiteParentTopicSummary {
    let responses = || brokers.iter().flatten();
    let minutes = responses()
        .map(|info| info.ttl)
        .filter(|ttl| *ttl > 0)
        .min();
    LiteParentTopicSummary {
        count: brokers
            .iter()
            .map(|info| info.map(|info| i64::from(info.lite_topic_count)))
            .sum(),
        expiration_ms: minutes.map(|minutes| i64::from(minutes) * 60_000),
        groups: responses().flat_map(|info| info.groups.clone()).collect(),
        found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_broker_makes_the_count_unknown() {
        let broker = |ttl| GetParentTopicInfoResponseBody {
            ttl,
            lite_topic_count: 3,
            ..GetParentTopicInfoResponseBody::default()
        };
        let never = broker(-1);
        let hourly = broker(60);
        let both = summary(&[Some(&never), Some(&hourly)], Vec::new());
        assert_eq!((both.count, both.expiration_ms), (Some(6), Some(3_600_000)));
        let one = summary(&[Some(&never), None], Vec::new());
        assert_eq!((one.count, one.expiration_ms), (None, None));
    }
}
