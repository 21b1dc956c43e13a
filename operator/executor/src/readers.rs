//! Reads which consumer groups have offsets on a broker, and commits initial offsets for groups
//! that have none.

use std::sync::Arc;

use admin::{AdminClient, AdminError};
use futures::future::try_join_all;
use operator_core::plan::scaling::{BrokerMetadataInventory, TopicReaders};
use protocol::body::ConsumerOffsetSerializeWrapper;
use protocol::constants::OFFSETS_AFTER_FIELD;
use protocol::{RemotingCommand, json, request_code};

/// Maximum number of offset commits that are in flight to a broker.
const MAX_COMMITS_IN_FLIGHT: usize = 32;

/// Fills in `inventory.readers`: for each topic of the inventory, the consumer groups that read the
/// topic. A group counts as a reader if it has committed an offset on `broker`. Broadcasting
/// consumers commit no offsets, so they are left out.
pub(crate) async fn add_to(
    mut inventory: Arc<BrokerMetadataInventory>,
    admin: &AdminClient,
    broker: &str,
) -> admin::Result<Arc<BrokerMetadataInventory>> {
    let mut readers = TopicReaders::new();
    let mut last_key = String::new();

    // The broker returns its offsets in pages, sorted by their key `topic@group`. Each request
    // names the last key of the previous page.
    loop {
        let request = RemotingCommand::request(request_code::GET_ALL_CONSUMER_OFFSET)
            .with_ext(OFFSETS_AFTER_FIELD, last_key.as_str());
        let response = admin.call(broker, request).await?;
        let page: ConsumerOffsetSerializeWrapper =
            json::from_slice(&response.body).map_err(|source| AdminError::Body {
                address: broker.to_owned(),
                source,
            })?;

        for (key, offsets) in &page.offset_table {
            if let Some((topic, group)) = key.split_once('@')
                && inventory.topics.contains_key(topic)
                && !offsets.is_empty()
            {
                let groups = readers.entry(topic.to_owned()).or_default();
                groups.insert(group.to_owned());
            }
        }

        // If more pages follow, the response names the last key of this page. Stop if there is no
        // such key. Also stop if the key has not advanced, because the loop would otherwise never
        // end.
        match response.ext(OFFSETS_AFTER_FIELD) {
            Some(key) if *key > *last_key => last_key = key.to_owned(),
            _ => break,
        }
    }

    Arc::make_mut(&mut inventory).readers = readers;
    Ok(inventory)
}

/// Commits an initial offset on `broker` for each consumer group in `readers`, so that the group
/// counts as a reader of its topics there. In every queue, the committed offset is that of the
/// oldest message.
pub(crate) async fn register(
    admin: &AdminClient,
    broker: &str,
    readers: &TopicReaders,
) -> admin::Result<()> {
    for (topic, groups) in readers.iter().filter(|(_, groups)| !groups.is_empty()) {
        let stats = admin.topic_stats(broker, topic).await?;
        let mut offsets = Vec::new();
        for (queue, range) in stats.offset_table.iter() {
            offsets.push((queue.queue_id, range.min_offset));
        }

        for group in groups {
            for batch in offsets.chunks(MAX_COMMITS_IN_FLIGHT) {
                let commits = batch.iter().map(|(queue_id, offset)| {
                    admin.update_consumer_offset(broker, group, topic, *queue_id, *offset)
                });
                try_join_all(commits).await?;
            }
        }
    }
    Ok(())
}
