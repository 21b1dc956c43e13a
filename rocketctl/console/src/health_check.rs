//! Collects the input of the health model, for the overview page and for `rocketctl health`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin::{AdminClient, ConsumerPace};
use futures::future::{join, join_all};
use health::{
    BrokerGroupObservation, BrokerObservation, BrokerState, ClusterHealth, ClusterObservation,
    ConsumerGroupObservation, NameServerObservation, ProbeResult, Severity,
};
use protocol::body::BrokerData;
use protocol::constants::MASTER_ID;
use tokio::time::Instant;

use crate::cache::{CacheReader, CachedAdminResponse, ClusterCache, DETAIL_TTL};
use crate::consumers::{self, ConsumerGroupStatus, ConsumerOverview};

/// The maximum number of consumer groups for which the health check reports findings. If more
/// groups have findings, those with the most urgent findings are reported.
const MAX_CONSUMER_GROUPS: usize = 20;
/// The time limit for one round of observations. Name servers, brokers and sidecars are queried in
/// turn, and each request may time out.
const ROUND_TIMEOUT: Duration = AdminClient::TIMEOUT.saturating_mul(4);

/// Assesses the health of a cluster.
///
/// If it is unclear whether a consumer group keeps up, this function samples the group's offsets
/// for at most `max_sampling_time`. It does not sample once it has found a critical problem.
///
/// `pod_at` maps a server's address to its pod name. It is used for servers that do not report
/// their pod name.
pub async fn check_health(
    admin: AdminClient,
    max_sampling_time: Duration,
    pod_at: impl Fn(&str) -> Option<String>,
) -> ClusterHealth {
    let cache = Arc::new(ClusterCache::new(admin));
    let started_at = Instant::now();
    loop {
        let reader = cache.reader_within(ROUND_TIMEOUT);
        let (mut servers, consumers) =
            join(observe_servers(&reader), consumers::overview(&reader)).await;
        use_pod_names(&mut servers, &pod_at);
        let health = assess(servers, &consumers);

        let is_critical = health.severity == Some(Severity::Critical);
        let needs_more_samples = consumers
            .groups
            .iter()
            .any(|group| group.needs_more_samples);
        let is_out_of_time = started_at.elapsed() + DETAIL_TTL > max_sampling_time;
        if is_critical || !needs_more_samples || is_out_of_time {
            return health;
        }
        tokio::time::sleep(DETAIL_TTL).await;
    }
}

/// Replaces the addresses of name servers and brokers by the names of their pods, where known.
fn use_pod_names(servers: &mut ClusterObservation, pod_at: &impl Fn(&str) -> Option<String>) {
    let name_servers = servers
        .name_servers
        .iter_mut()
        .map(|server| &mut server.name);
    let brokers = servers
        .broker_groups
        .iter_mut()
        .flat_map(|group| &mut group.brokers);
    for name in name_servers.chain(brokers.map(|broker| &mut broker.name)) {
        if let Some(pod) = pod_at(name) {
            *name = pod;
        }
    }
}

pub(crate) fn assess(servers: ClusterObservation, consumers: &ConsumerOverview) -> ClusterHealth {
    let groups = consumers.groups.iter().map(observe_consumer_group);
    let affected = groups.filter(|group| group.is_falling_behind || group.is_failing);
    health::assess(&ClusterObservation {
        consumer_groups: affected.take(MAX_CONSUMER_GROUPS).collect(),
        ..servers
    })
}

fn observe_consumer_group(group: &ConsumerGroupStatus) -> ConsumerGroupObservation {
    ConsumerGroupObservation {
        name: group.name.clone(),
        lag: group.lag.unwrap_or(0),
        is_falling_behind: match group.trend.pace {
            ConsumerPace::Slow => true,
            ConsumerPace::Stalled => group.trend.produced_per_second > Some(0.0),
            _ => false,
        },
        is_failing: group.is_failing,
    }
}

/// Queries the state of all name servers, and of all brokers that any name server knows. The
/// result's `consumer_groups` is left empty.
pub(crate) async fn observe_servers(cache: &CacheReader) -> ClusterObservation {
    let name_servers = cache.name_servers().await;

    // A name server that has just started does not know all brokers yet. So for each broker group,
    // use the report that lists the most brokers.
    let mut groups: BTreeMap<&String, &BrokerData> = BTreeMap::new();
    let reports = name_servers
        .iter()
        .filter_map(|(_, response)| response.value.as_deref());
    for (name, group) in reports.flat_map(|report| &report.cluster.broker_addr_table) {
        let most_complete = groups.entry(name).or_insert(group);
        if group.broker_addrs.len() > most_complete.broker_addrs.len() {
            *most_complete = group;
        }
    }

    // Query the brokers of all groups concurrently.
    let broker_count = groups.values().map(|group| group.broker_addrs.len()).sum();
    let mut group_futures = Vec::new();
    for (name, group) in groups {
        let requests = group
            .broker_addrs
            .iter()
            .map(|(id, address)| observe_broker(cache, *id, address, broker_count));
        let name = name.clone();
        let all_requests = join_all(requests);
        group_futures.push(async move {
            let brokers = all_requests.await;
            BrokerGroupObservation { name, brokers }
        });
    }

    ClusterObservation {
        broker_groups: join_all(group_futures).await,
        name_servers: name_servers
            .iter()
            .map(|(address, response)| NameServerObservation {
                name: address.clone(),
                missing_broker_groups: probe(response, |report| report.missing_groups.clone()),
                repaired_file: response
                    .value
                    .as_ref()
                    .and_then(|report| report.repaired_file.clone()),
            })
            .collect(),
        consumer_groups: Vec::new(),
    }
}

/// Queries the state of one broker, and of its backup sidecar if it has one. `broker_count` is the
/// total number of brokers in the cluster, which determines how long responses are cached.
async fn observe_broker(
    cache: &CacheReader,
    broker_id: i64,
    address: &str,
    broker_count: usize,
) -> BrokerObservation {
    let response = cache.broker_status(address, broker_count).await;

    // The sidecar runs on the broker's host, at the port that the broker reports.
    let sidecar_address = response.value.as_ref().and_then(|report| {
        let port = report.runtime.health.as_ref()?.backup_sidecar_port?;
        let (host, _) = address.rsplit_once(':')?;
        Some(format!("{host}:{port}"))
    });
    let pod_name = response
        .value
        .as_ref()
        .and_then(|report| report.runtime.pod_name());

    BrokerObservation {
        name: pod_name.unwrap_or_else(|| address.to_owned()),
        is_registered_as_master: broker_id == MASTER_ID,
        state: probe(&response, |report| BrokerState {
            report: report.runtime.health.clone(),
            is_raft_member: report.dledger.is_some(),
            disk_ratio: report.runtime.commit_log_disk_ratio,
        }),
        backup_error: match sidecar_address {
            Some(sidecar_address) => cache.backup_error(&sidecar_address).await,
            None => None,
        },
    }
}

fn probe<T, U>(response: &CachedAdminResponse<T>, read: impl FnOnce(&T) -> U) -> ProbeResult<U> {
    match (&response.value, &response.failure) {
        (Some(value), _) => ProbeResult::Ok(read(value)),
        (None, Some(error)) if response.is_refused() => ProbeResult::Refused(error.to_string()),
        (None, Some(_)) => ProbeResult::Unresponsive,
        (None, None) => ProbeResult::Pending,
    }
}
