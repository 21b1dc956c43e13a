//! The section of a topic's page that shows the topic's lite topics.

use futures::future::join_all;
use protocol::lite::is_parent;

use crate::cache::CacheReader;
use crate::pages::lite::{self, LiteParentTopicSummary, LiteTopicRow};
use crate::pages::topics::TopicBrokerRow;

/// Summarizes the lite topics whose parent topic is `topic`. Returns `None` if `topic` is not a
/// parent topic.
///
/// `searched_name` is the name of a lite topic to look up on every broker. If it is empty, nothing
/// is looked up.
pub(super) async fn parent(
    cache: &CacheReader,
    topic: &str,
    brokers: &[TopicBrokerRow],
    searched_name: &str,
) -> Option<LiteParentTopicSummary> {
    let mut configs = brokers.iter().filter_map(|broker| broker.config.as_ref());
    if !configs.any(|config| is_parent(&config.attributes)) {
        return None;
    }

    // Ask each broker for its totals of the parent topic.
    let parent_requests = brokers.iter().map(async |broker| {
        let address = broker.address.as_ref()?;
        cache.parent_topic(address, topic).await.value
    });

    // Ask each broker for the searched lite topic, if there is one.
    let brokers_to_search: &[TopicBrokerRow] = if searched_name.is_empty() {
        &[]
    } else {
        brokers
    };
    let search_requests = brokers_to_search.iter().map(async |broker| LiteTopicRow {
        broker: broker.broker.clone(),
        info: match &broker.address {
            Some(address) => {
                let response = cache.lite_topic(address, topic, searched_name).await;
                response.value.as_deref().cloned()
            }
            None => None,
        },
    });

    let (parent_responses, search_rows) =
        futures::join!(join_all(parent_requests), join_all(search_requests));
    let parent_totals: Vec<_> = parent_responses.iter().map(Option::as_deref).collect();
    Some(lite::summary(&parent_totals, search_rows))
}
