//! What the pages of a topic and of a consumer group show about lite topics.

use admin::{GroupSnapshot, merge_lite_lag};
use futures::future::join_all;
use protocol::body::GetLiteGroupInfoResponseBody;
use protocol::lite::{LiteGroupAttributes, is_parent};

use crate::cache::AdminResponseCacheReader;
use crate::pages::PAGE_SIZE;
use crate::pages::lite::{self, LiteTopicRow, ParentTopicSummary};
use crate::pages::topics::TopicBrokerRow;

/// `None` unless the topic is a parent of lite topics. `wanted` names one of them, or is empty.
pub(super) async fn parent(
    cache: &AdminResponseCacheReader,
    topic: &str,
    brokers: &[TopicBrokerRow],
    wanted: &str,
) -> Option<ParentTopicSummary> {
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

/// The lite topics in which a group has the most lag; `None` unless it is bound to a parent.
pub(super) async fn group_lag(
    cache: &AdminResponseCacheReader,
    group: &str,
    snapshot: &GroupSnapshot,
) -> Option<GetLiteGroupInfoResponseBody> {
    let mut configs = snapshot.configs.values();
    let bound = configs.find_map(|config| LiteGroupAttributes::of(&config.attributes))?;
    let asked = (snapshot.masters.values()).map(|address| cache.lite_lag(address, group));
    let known = join_all(asked).await;
    let mut all = merge_lite_lag(known.iter().filter_map(|known| known.value.as_deref()));
    all.parent_topic = bound.parent.to_owned();
    all.lag_count_top_k.truncate(PAGE_SIZE);
    all.lag_timestamp_top_k.truncate(PAGE_SIZE);
    Some(all)
}
