//! Inspects the Apache RocketMQ masters from which a cluster takes over.

use std::time::Duration;

use admin::AdminClient;
use operator_core::plan::migration::{ObservedSourceBroker, RETIRED_ID, SOURCE_KEYS};
use protocol::body::ConsumerOffsetSerializeWrapper;
use protocol::constants::MASTER_ID;
use protocol::{RemotingCommand, json, request_code};

/// How many times a slave's metadata is compared with a snapshot of its master's before it is
/// reported as incomplete. A slave copies offsets every second, and topics every third second.
const COMPARISONS: u32 = 8;
const COMPARISON_PAUSE: Duration = Duration::from_millis(500);

/// A broker group whose old master is to be inspected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceToInspect {
    /// The old name servers, separated by `;`.
    pub name_servers: String,
    pub cluster_name: String,
    pub broker_name: String,
    /// `ip:port` of the broker that is to take over, while it is a slave.
    pub successor: Option<String>,
}

/// Finds the old Apache master of a group, and returns its report. `admin` must use the old name
/// servers. The error is a sentence for the cluster's status.
pub(crate) async fn inspect(
    admin: &AdminClient,
    target: &SourceToInspect,
) -> Result<ObservedSourceBroker, String> {
    let name = &target.broker_name;
    let cluster = &target.cluster_name;
    let table = admin
        .cluster_info()
        .await
        .map_err(|e| format!("the old name servers do not answer the operator: {e}"))?;

    // The old master is registered with the master's id until it hands over, and with `RETIRED_ID`
    // afterwards.
    let group = table.broker_addr_table.get(name);
    let candidates = [MASTER_ID, RETIRED_ID].map(|id| group?.broker_addrs.get(&id));

    for address in candidates.into_iter().flatten() {
        let describe_failure =
            |e| format!("the old master {address} does not answer the operator: {e}");
        let mut keys = admin
            .broker_config(address)
            .await
            .map_err(describe_failure)?
            .values;
        let runtime = admin
            .broker_runtime_info(address)
            .await
            .map_err(describe_failure)?;

        // Only our brokers report this version. After the handover, one of them has the master's
        // id, so try the other candidate.
        if runtime.rocket_cluster_version.is_some() {
            continue;
        }
        if let Some(other_cluster) = keys
            .get("brokerClusterName")
            .filter(|other_cluster| *other_cluster != cluster)
        {
            return Err(format!(
                "{address} belongs to the cluster {other_cluster}: create this RocketCluster again with that spec.clusterName"
            ));
        }

        keys.retain(|key, _| SOURCE_KEYS.contains(&key.as_str()));
        let (start, end) = runtime
            .commit_log_min_offset
            .zip(runtime.commit_log_max_offset)
            .ok_or_else(|| format!("{address} does not report the range of its log"))?;
        let mut source = ObservedSourceBroker {
            // An empty log reports -1.
            start: start.max(0),
            end,
            address: address.clone(),
            keys,
            metadata: None,
        };

        // Between closing the old master and retiring it, check that the successor has copied all
        // of its topics and consumer offsets.
        if let Some(successor) = &target.successor
            && source.is_closed()
            && !source.is_retired()
        {
            source.metadata = Some(match missing_metadata(admin, address, successor).await {
                Ok(None) => Ok(()),
                Ok(Some(item)) => Err(format!("has not copied {item}")),
                Err(error) => Err(format!("cannot be compared with the old master: {error}")),
            });
        }
        return Ok(source);
    }

    Err(format!(
        "the old name servers list no running Apache RocketMQ master for {name}: start it, or check spec.broker.names"
    ))
}

/// Reads all consumer offsets of a broker.
async fn read_offsets(
    admin: &AdminClient,
    broker: &str,
) -> Result<ConsumerOffsetSerializeWrapper, String> {
    let request = RemotingCommand::request(request_code::GET_ALL_CONSUMER_OFFSET);
    let response = admin
        .call(broker, request)
        .await
        .map_err(|e| e.to_string())?;
    json::from_slice(&response.body).map_err(|e| e.to_string())
}

/// Describes a topic or consumer offset that the source has now, and that the successor still lacks
/// after [`COMPARISONS`] attempts. Returns `None` if the successor has everything, and an error if
/// a request fails.
async fn missing_metadata(
    admin: &AdminClient,
    source: &str,
    successor: &str,
) -> Result<Option<String>, String> {
    let source_topics = admin
        .user_topics(source, None)
        .await
        .map_err(|e| e.to_string())?
        .unwrap_or_default()
        .topic_config_table;
    let mut source_offsets = read_offsets(admin, source).await?.offset_table;
    // The keys have the form `topic@group`. Apache's broker keeps the offsets of deleted topics,
    // which the successor does not need, so ignore those.
    source_offsets.retain(|key, _| {
        key.split_once('@')
            .is_some_and(|(topic, _)| source_topics.contains_key(topic))
    });

    // The successor copies metadata periodically, so give it some time to catch up.
    let mut missing = None;
    for _ in 0..COMPARISONS {
        let copied_topics = admin
            .topic_configs(successor)
            .await
            .map_err(|e| e.to_string())?;
        let copied_offsets = read_offsets(admin, successor).await?.offset_table;

        let missing_topic = source_topics
            .keys()
            .find(|name| !copied_topics.topic_config_table.contains_key(*name));

        // A queue without a copied offset lags too, because `None` is less than any `Some`.
        let lagging_offsets = source_offsets.iter().find(|(key, queues)| {
            let copied_offset = |queue| copied_offsets.get(*key)?.get(queue);
            queues
                .iter()
                .any(|(queue, offset)| copied_offset(queue) < Some(offset))
        });
        missing = missing_topic
            .map(|name| format!("the topic {name}"))
            .or(lagging_offsets.map(|(key, _)| format!("the offsets of {key}")));

        if missing.is_none() {
            break;
        }
        tokio::time::sleep(COMPARISON_PAUSE).await;
    }
    Ok(missing)
}
