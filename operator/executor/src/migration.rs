//! Inspects the Apache RocketMQ masters that a cluster replaces in a migration.

use std::time::Duration;

use admin::AdminClient;
use operator_core::plan::migration::{ObservedSourceBroker, RETIRED_ID, SOURCE_KEYS};
use protocol::body::ConsumerOffsetSerializeWrapper;
use protocol::constants::MASTER_ID;
use protocol::{RemotingCommand, json, request_code};

/// The maximum number of attempts to verify that a slave has copied a snapshot of its master's
/// metadata. If all attempts fail, the slave is reported as incomplete. A slave needs time to catch
/// up: it copies offsets every second, and topics every three seconds.
const COMPARISONS: u32 = 8;
const COMPARISON_PAUSE: Duration = Duration::from_millis(500);

/// A broker group whose old master is to be inspected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceToInspect {
    /// The old name servers, separated by `;`.
    pub name_servers: String,
    pub cluster_name: String,
    pub broker_name: String,
    /// The `ip:port` of the broker that will replace the old master. It is set only while that
    /// broker is still a slave.
    pub successor: Option<String>,
}

/// Finds the Apache RocketMQ master that the broker group `target` replaces (the old master), and
/// returns its report. `admin` must use the name servers of the old cluster. The error is a
/// sentence for the status of the RocketCluster.
pub(crate) async fn inspect(
    admin: &AdminClient,
    target: &SourceToInspect,
) -> Result<ObservedSourceBroker, String> {
    let broker_name = &target.broker_name;
    let cluster_info = admin
        .cluster_info()
        .await
        .map_err(|e| format!("the old name servers do not answer the operator: {e}"))?;

    // In a *takeover*, one of our brokers becomes the group's master. The old master is registered
    // with `MASTER_ID` before the takeover, and with `RETIRED_ID` afterwards. So try both ids.
    let group = cluster_info.broker_addr_table.get(broker_name);
    let candidates = [MASTER_ID, RETIRED_ID].map(|id| group?.broker_addrs.get(&id));

    for address in candidates.into_iter().flatten() {
        if let Some(old_master) = inspect_candidate(admin, target, address).await? {
            return Ok(old_master);
        }
    }

    Err(format!(
        "the old name servers list no running Apache RocketMQ master for {broker_name}: start it, or check spec.broker.names"
    ))
}

/// Inspects the broker at `address`, and returns its report if it is the Apache master that
/// `target` replaces. Returns `None` if it is one of our own brokers, which is the case once our
/// broker has taken over as master.
async fn inspect_candidate(
    admin: &AdminClient,
    target: &SourceToInspect,
    address: &str,
) -> Result<Option<ObservedSourceBroker>, String> {
    let describe_failure =
        |e| format!("the old master {address} does not answer the operator: {e}");
    let mut config = admin
        .broker_config(address)
        .await
        .map_err(describe_failure)?
        .values;
    let runtime = admin
        .broker_runtime_info(address)
        .await
        .map_err(describe_failure)?;

    // Only our brokers report `rocket_cluster_version`.
    if runtime.rocket_cluster_version.is_some() {
        return Ok(None);
    }

    // This is the old master. It must belong to the cluster that the spec names.
    let cluster_name = &target.cluster_name;
    if let Some(other_cluster) = config
        .get("brokerClusterName")
        .filter(|other_cluster| *other_cluster != cluster_name)
    {
        return Err(format!(
            "{address} belongs to the cluster {other_cluster}: create this RocketCluster again with that spec.clusterName"
        ));
    }

    // Keep only the config keys that the operator changes during a takeover.
    config.retain(|key, _| SOURCE_KEYS.contains(&key.as_str()));
    let (start, end) = runtime
        .commit_log_min_offset
        .zip(runtime.commit_log_max_offset)
        .ok_or_else(|| format!("{address} does not report the range of its log"))?;
    let mut old_master = ObservedSourceBroker {
        // A broker with an empty log reports the start offset -1, which is treated as 0.
        start: start.max(0),
        end,
        address: address.to_owned(),
        keys: config,
        metadata: None,
    };

    // In a takeover, the old master is first *closed* (it refuses messages), and then *retired*
    // (it gives up `MASTER_ID`). Between these two steps, check that our broker, the successor,
    // has copied all topics and consumer offsets. `old_master.metadata` holds the result, and
    // stays `None` at any other time.
    if let Some(successor) = &target.successor
        && old_master.is_closed()
        && !old_master.is_retired()
    {
        old_master.metadata = Some(check_metadata_copied(admin, address, successor).await);
    }
    Ok(Some(old_master))
}

/// Checks that the broker `successor` has copied the topics and consumer offsets of the old master
/// `source`. The error text completes a sentence whose subject is the successor.
async fn check_metadata_copied(
    admin: &AdminClient,
    source: &str,
    successor: &str,
) -> Result<(), String> {
    match missing_metadata(admin, source, successor).await {
        Ok(None) => Ok(()),
        Ok(Some(item)) => Err(format!("has not copied {item}")),
        Err(error) => Err(format!("cannot be compared with the old master: {error}")),
    }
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

/// Checks that the broker `successor` has copied all topics and consumer offsets that the old
/// master `source` has now. The check is tried up to [`COMPARISONS`] times.
///
/// Returns `None` if the successor has everything. Otherwise returns a description of one missing
/// topic or offset. Fails if a request fails.
async fn missing_metadata(
    admin: &AdminClient,
    source: &str,
    successor: &str,
) -> Result<Option<String>, String> {
    let known_version = None;
    let source_topics = admin
        .changed_user_topics(source, known_version)
        .await
        .map_err(|e| e.to_string())?
        .unwrap_or_default()
        .topic_config_table;
    let mut source_offsets = read_offsets(admin, source).await?.offset_table;
    // The keys have the form `topic@group`. Apache's broker keeps the offsets of deleted topics.
    // Ignore those offsets, because the successor does not need them.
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

        // Find a `topic@group` for which the successor's offset in some queue lags behind the
        // source's offset. A missing offset also counts as lagging, because `None` is less than any
        // `Some`.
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
