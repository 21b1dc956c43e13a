//! What the page of a topic shows about lite topics.

use futures::future::join_all;
use protocol::lite::is_parent;

use crate::cache::AdminResponseCacheReader;
use crate::pages::lite::{self, LiteParentTopicSummary, LiteTopicRow};
use crate::pages::topics::TopicBrokerRow;

/// `None` unless the topic is a parent of lite topics. `wanted` names one of them, or is empty.
pub(super) async fn parent(
    cache: &AdminResponseCacheReader,
    topic: &str,
    brokers: &[TopicBrokerRow],
    wanted: &str,
) -> Option<LiteParentTopicSummary> {
    let mut configs = brokers.iter().filter_map(|broker| broker.config.as_ref());
    if !configs.any(|config| is_parent(&config.attributes)) {
        return None;
    }
    let parents = brokers.iter().map(async |broker| {
        let address = broker.address.as_ref()?;
        cache.parent_topic(address, topic).await.value
    });
    let searched = brokers.iter().filter(|_| !wanted.is_empty());
    let found = searched.map(async |broker| LiteTopicRow {
        broker: broker.broker.clone(),
        info: match &broker.address {
            Some(address) => {
                let known = cache.lite_topic(address, topic, wanted).await;
                known.value.as_deref().cloned()
            }
            None => None,
        },
    });
    let (parents, found) = futures::join!(join_all(parents), join_all(found));
    let parents: Vec<_> = parents.iter().map(Option::as_deref).collect();
    Some(lite::summary(&parents, found))
}
