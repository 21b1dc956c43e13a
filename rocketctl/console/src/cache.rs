//! A cache of the responses of name servers and brokers. All browsers share it.
//!
//! A request is sent only when a page needs its response, and is not repeated while that response
//! is fresh. A page waits for a response only until the page's deadline. The request continues
//! after the deadline, so that the next page gets the response. If a server does not respond, it is
//! not asked again for a while, so that pages do not keep waiting for it.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin::{
    AdminClient, AdminError, BrokerConsumeProgress, BrokerRuntimeInfo, ConsumerGroupHistory,
    DeadLetterSummary, SCHEDULE_TOPIC, UnresponsiveBrokers, masters, route_brokers,
};
use futures::future::join_all;
use operator_executor::http::{self, HttpError};
use parking_lot::Mutex;
use protocol::body::*;
use protocol::constants::DLQ_GROUP_TOPIC_PREFIX;
use protocol::controller::ReplicaFailoverStatus;
use protocol::controller::admin::GetMetaDataResponseHeader;
use protocol::quota::Quota;
use protocol::response_code;
use tokio::sync::{Semaphore, watch};

use crate::redaction::{UserSettings, redact, user_settings};

/// The maximum time that a page waits for responses.
const PAGE_WAIT: Duration = Duration::from_millis(600);
/// The timeout of a request to a backup sidecar.
const SIDECAR_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent requests to all servers together.
const MAX_REQUESTS: usize = 32;
/// The maximum number of concurrent requests to one server.
const MAX_REQUESTS_PER_SERVER: usize = 8;
/// The delay before a server that did not answer is asked again.
const RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// The time for which an expired response may still be shown while its refresh is in flight.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Responses that no page has used for this long are evicted.
const EVICT_AFTER: Duration = Duration::from_secs(600);
/// The maximum number of points in a *trend*, the time series of a consumer group's lag. With one
/// point for each page refresh, a full trend covers half an hour.
const MAX_POINTS: usize = 360;
/// The maximum number of consumer groups for which a trend (a time series of the lag) is kept.
const MAX_TRENDS: usize = 2_000;

/// How old a response may be on a detail page.
pub(crate) const DETAIL_TTL: Duration = Duration::from_secs(3);
/// How old a response may be in a list.
pub(crate) const LIST_TTL: Duration = Duration::from_secs(12);
/// The average time between two requests of a page that queries all brokers. The TTL of the
/// responses is chosen to keep this spacing, so in a larger cluster each broker is queried less
/// often.
const REQUEST_SPACING: Duration = Duration::from_millis(200);
/// How old a response may be if its content seldom changes.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(30);

/// When a TTL is computed, each request of the overview page about consumers counts as this many
/// requests. Consumer statistics are therefore refreshed less often, and most of the requests that
/// the page sends are for the status of brokers.
const OVERVIEW_REQUEST_WEIGHT: usize = 6;
/// The number of rows (queues or topics) in a response that are considered as costly as one
/// request. A TTL grows with the number of requests, so a large response is refreshed less often.
const ROWS_PER_REQUEST: usize = 200;
/// The maximum age of the consumer statistics on the overview page, no matter how many consumer
/// groups there are.
const MAX_OVERVIEW_TTL: Duration = Duration::from_secs(300);

/// Returns the TTL for data on the overview page. `requests` is the number of requests that are
/// needed to refresh that data.
fn overview_ttl(requests: usize) -> Duration {
    cluster_wide_ttl(requests, OVERVIEW_REQUEST_WEIGHT).min(MAX_OVERVIEW_TTL)
}

/// Parses the quotas in the attributes of topics or groups. Topics and groups without a quota are
/// left out.
fn quotas_in(
    owners: impl Iterator<Item = (String, BTreeMap<String, String>)>,
) -> BTreeMap<String, Quota> {
    let quotas = owners.map(|(name, attributes)| (name, Quota::of_attributes(&attributes)));
    quotas.filter(|(_, quota)| !quota.is_empty()).collect()
}

/// The TTL for the responses on a page about all brokers. It is long enough for the page's requests
/// to be [`REQUEST_SPACING`] apart on average.
fn cluster_wide_ttl(brokers: usize, requests_per_broker: usize) -> Duration {
    let requests = u32::try_from(brokers * requests_per_broker).unwrap_or(u32::MAX);
    DETAIL_TTL.max(REQUEST_SPACING.saturating_mul(requests))
}

/// The last response to a request.
#[derive(Debug)]
pub(crate) struct CachedAdminResponse<T> {
    /// The response, or `None` if the server has not answered.
    pub(crate) value: Option<Arc<T>>,
    pub(crate) fetched_at_ms: i64,
    /// The fetch time and the value of the previous response, for computing rates.
    pub(crate) previous_sample: Option<(i64, Arc<T>)>,
    /// Why the last request failed. If both this and `value` are `None`, the request is still in
    /// flight.
    pub(crate) failure: Option<Arc<AdminError>>,
}

/// Lists the brokers that have not responded, given the name and the cached response of each.
pub(crate) fn missing_brokers<'a, T: 'a>(
    responses: impl Iterator<Item = (&'a String, &'a CachedAdminResponse<T>)>,
) -> UnresponsiveBrokers {
    let mut missing = UnresponsiveBrokers::default();
    for (broker, response) in responses.filter(|(_, response)| response.value.is_none()) {
        missing.add(broker, response.is_refused());
    }
    missing
}

/// The reason why the console cannot show anything about the cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterUnavailable {
    #[error("No name server answers.")]
    ResponsePending,
    #[error("No name server answers. {0}")]
    RequestFailed(Arc<AdminError>),
    #[error("No broker is registered.")]
    NoBroker,
}

/// Implemented by hand, because the derive would require `T: Clone`.
impl<T> Clone for CachedAdminResponse<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            fetched_at_ms: self.fetched_at_ms,
            previous_sample: self.previous_sample.clone(),
            failure: self.failure.clone(),
        }
    }
}

impl<T> Default for CachedAdminResponse<T> {
    fn default() -> Self {
        Self {
            value: None,
            fetched_at_ms: 0,
            previous_sample: None,
            failure: None,
        }
    }
}

struct TtlCacheEntry<T> {
    response: CachedAdminResponse<T>,
    requested_at: Option<Instant>,
    last_used_at: Instant,
    /// Set while a request is in flight. The channel is closed when the response has arrived.
    in_flight: Option<watch::Receiver<()>>,
}

/// The address of the server, and the subject of the request, such as the name of a topic. The
/// subject is empty for a request about the whole server.
type TtlCacheKey = (String, String);

/// The cached responses to one kind of request.
struct TtlCache<T>(Arc<Mutex<HashMap<TtlCacheKey, TtlCacheEntry<T>>>>);

impl<T> Default for TtlCache<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Send + Sync + 'static> TtlCache<T> {
    fn last_value(&self, address: &str, subject: &str) -> Option<Arc<T>> {
        let key = (address.to_owned(), subject.to_owned());
        self.0.lock().get(&key)?.response.value.clone()
    }

    fn invalidate(&self, subject: &str) {
        self.0.lock().retain(|key, _| key.1 != subject);
    }

    /// Returns the cached response of the server at `address` about `subject`.
    ///
    /// If the last request is older than `ttl`, this function starts a refresh with `fetch`. It
    /// waits for a refresh in flight until the reader's deadline. It does not wait if the last
    /// request failed, because the refresh will probably fail too.
    ///
    /// If the refresh is still in flight afterwards, the old value is returned. A value that is
    /// older than `ttl` plus [`STALE_AFTER`] is left out of the response.
    async fn get<F>(
        &self,
        reader: &CacheReader,
        address: &str,
        subject: &str,
        ttl: Duration,
        fetch: impl FnOnce(AdminClient) -> F,
    ) -> CachedAdminResponse<T>
    where
        F: Future<Output = Result<T, AdminError>> + Send + 'static,
    {
        let key = (address.to_owned(), subject.to_owned());
        if let Some(mut refresh) = self.refresh_if_expired(reader, &key, ttl, fetch) {
            let _ = tokio::time::timeout_at(reader.deadline, refresh.changed()).await;
        }
        self.response_unless_stale(&key, ttl)
    }

    /// Marks the entry of `key` as used, and starts a refresh if the entry has expired. Concurrent
    /// pages share one refresh.
    ///
    /// Returns a receiver with which to wait for the running refresh. Returns `None` if there is
    /// nothing worth waiting for: no refresh is running, or the last request failed, so that the
    /// refresh will probably fail too.
    fn refresh_if_expired<F>(
        &self,
        reader: &CacheReader,
        key: &TtlCacheKey,
        ttl: Duration,
        fetch: impl FnOnce(AdminClient) -> F,
    ) -> Option<watch::Receiver<()>>
    where
        F: Future<Output = Result<T, AdminError>> + Send + 'static,
    {
        let mut entries = self.0.lock();
        let now = Instant::now();

        // Evict unused entries, but only when a new one is about to be added.
        if !entries.contains_key(key) {
            entries.retain(|_, entry| now - entry.last_used_at < EVICT_AFTER);
        }
        let entry = entries.entry(key.clone()).or_insert_with(|| TtlCacheEntry {
            response: CachedAdminResponse::default(),
            requested_at: None,
            last_used_at: now,
            in_flight: None,
        });
        entry.last_used_at = now;

        let has_expired = entry
            .requested_at
            .is_none_or(|requested_at| now - requested_at >= ttl);
        if entry.in_flight.is_none() && has_expired {
            let request = fetch(reader.client.admin.clone());
            entry.requested_at = Some(now);
            entry.in_flight = Some(self.spawn_refresh(reader.client.clone(), key.clone(), request));
        }

        // If the last request failed, the refresh will probably fail too, and waiting for it would
        // delay every page.
        if entry.response.failure.is_some() {
            return None;
        }
        entry.in_flight.clone()
    }

    /// Returns the cached response for `key`. If the cached value is stale and its refresh is still
    /// in flight, the value is left out, because the server may have gone down.
    fn response_unless_stale(&self, key: &TtlCacheKey, ttl: Duration) -> CachedAdminResponse<T> {
        let entries = self.0.lock();
        let Some(entry) = entries.get(key) else {
            // The entry has been invalidated.
            return CachedAdminResponse::default();
        };

        let age_ms = now_ms().saturating_sub(entry.response.fetched_at_ms);
        let is_stale = u128::try_from(age_ms).unwrap_or(0) > (ttl + STALE_AFTER).as_millis();
        if entry.in_flight.is_some() && is_stale {
            return CachedAdminResponse {
                failure: entry.response.failure.clone(),
                ..CachedAdminResponse::default()
            };
        }
        entry.response.clone()
    }

    /// Runs `request` in a task that stores its result under `key`. The returned channel is closed
    /// when the result is stored.
    fn spawn_refresh(
        &self,
        client: Arc<ThrottledAdminClient>,
        key: TtlCacheKey,
        request: impl Future<Output = Result<T, AdminError>> + Send + 'static,
    ) -> watch::Receiver<()> {
        let (sender, receiver) = watch::channel(());
        let entries = self.0.clone();
        tokio::spawn(async move {
            let response = client.request(&key.0, request).await;
            if let Some(entry) = entries.lock().get_mut(&key) {
                entry.response.update(response);
                entry.in_flight = None;
            }
            drop(sender);
        });
        receiver
    }
}

impl<T> CachedAdminResponse<T> {
    /// Whether the server responded with an error, for example because the user has no permission.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(self.failure.as_deref(), Some(AdminError::Refused { .. }))
    }

    /// Returns the value of a name server's response, or an error if there is no value. Use this
    /// when the response is essential for the page.
    pub(crate) fn require(self) -> Result<Arc<T>, ClusterUnavailable> {
        match (self.value, self.failure) {
            (Some(value), _) => Ok(value),
            (None, Some(error)) => Err(ClusterUnavailable::RequestFailed(error)),
            (None, None) => Err(ClusterUnavailable::ResponsePending),
        }
    }

    fn update(&mut self, response: Result<T, Arc<AdminError>>) {
        match response {
            Ok(value) => {
                let last = self.value.take().map(|value| (self.fetched_at_ms, value));
                self.previous_sample = last;
                self.value = Some(Arc::new(value));
                self.fetched_at_ms = now_ms();
                self.failure = None;
            }
            // The refresh has failed. Drop the old value, because a page would otherwise show it as
            // current.
            Err(failure) => {
                *self = Self {
                    failure: Some(failure),
                    ..Self::default()
                }
            }
        }
    }
}

pub(crate) fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

/// An [`AdminClient`] with limits on concurrent requests, and a backoff for unresponsive servers.
struct ThrottledAdminClient {
    admin: AdminClient,
    global_permits: Semaphore,
    permits_by_server: Mutex<HashMap<String, Arc<Semaphore>>>,
    /// The servers that did not respond, each with the time and the error of the failure.
    unresponsive_servers: Mutex<HashMap<String, (Instant, Arc<AdminError>)>>,
}

impl ThrottledAdminClient {
    /// Runs `request` to the server at `address` within the concurrency limits.
    ///
    /// If that server failed to respond less than [`RETRY_BACKOFF`] ago, the request is not sent,
    /// and the error of that failure is returned.
    async fn request<T>(
        &self,
        address: &str,
        request: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<T, Arc<AdminError>> {
        let server_permits = self
            .permits_by_server
            .lock()
            .entry(address.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_REQUESTS_PER_SERVER)))
            .clone();

        // Take the server's permit before the global one, so that requests that wait for a slow
        // server do not hold global permits. `acquire` cannot fail, because the semaphores are
        // never closed.
        let _server_permit = server_permits.acquire().await;

        // Check the backoff only after getting the permit, because another request to this server
        // may have failed during the wait.
        if let Some((failed_at, error)) = self.unresponsive_servers.lock().get(address)
            && failed_at.elapsed() < RETRY_BACKOFF
        {
            return Err(error.clone());
        }

        let _global_permit = self.global_permits.acquire().await;
        match request.await {
            Ok(value) => {
                self.unresponsive_servers.lock().remove(address);
                Ok(value)
            }
            Err(error) => {
                let error = Arc::new(error);

                // An error without a response code means that the server did not respond, so start
                // the backoff for that server. The pseudo-address `NAME_SERVERS` stands for any
                // name server, and never gets a backoff.
                if error.code().is_none() && address != NAME_SERVERS {
                    let entry = (Instant::now(), error.clone());
                    self.unresponsive_servers
                        .lock()
                        .insert(address.to_owned(), entry);
                }
                Err(error)
            }
        }
    }
}

/// The status that a broker reports about itself.
#[derive(Debug, Default)]
pub(crate) struct BrokerStatusReport {
    pub(crate) runtime: BrokerRuntimeInfo,
    pub(crate) replication: Option<HARuntimeInfo>,
    pub(crate) dledger: Option<DLedgerStatus>,
    pub(crate) failover: Option<ReplicaFailoverStatus>,
    /// Whether the broker has responded that it is not in dledger mode. If so, its dledger status
    /// is not requested again until it restarts.
    pub(crate) lacks_dledger: bool,
    /// Whether the broker has responded that it is not in controller mode. If so, its failover
    /// status is not requested again until it restarts.
    pub(crate) lacks_failover: bool,
}

/// The view of the cluster that one name server reports.
#[derive(Debug, Default)]
pub(crate) struct NameServerReport {
    pub(crate) cluster: ClusterInfo,
    /// Broker groups that used to accept messages, but no longer have a registered broker.
    pub(crate) missing_groups: Vec<String>,
    /// The corrupted file that the name server's controller has replaced at its start.
    pub(crate) repaired_file: Option<String>,
    pub(crate) latency_ms: u64,
}

/// The history of samples of each consumer group, with the time at which that history was last
/// used.
#[derive(Default)]
struct ConsumerGroupHistories {
    by_group: HashMap<String, (Instant, ConsumerGroupHistory)>,
    swept_at: Option<Instant>,
}

/// The messages that a broker holds back: timer messages, delayed messages and half messages.
#[derive(Debug, Default)]
pub(crate) struct PendingMessageStats {
    /// The number of messages with a delivery time, by topic. `None` if the broker has no timers.
    pub(crate) timer_message_count_by_topic: Option<BTreeMap<String, i64>>,
    /// The offset range of each delay level's queue. The range includes messages that were already
    /// delivered. `None` if no message has ever had a delay level.
    pub(crate) delay_queues: Option<TopicStatsTable>,
    /// The delay of each level, such as `1s 5s 10s`; `None` if the user may not read the
    /// configuration.
    pub(crate) delay_levels: Option<String>,
    /// For each queue of half messages, the offset up to which all transactions have been committed
    /// or rolled back.
    pub(crate) half_queue_progress: Option<ConsumeStats>,
}

/// The most recent route data of each broker group, with the time at which it was seen. Name
/// servers forget a broker that is down, but the broker's row must not disappear from the page.
#[derive(Default)]
struct LastSeenBrokerGroupCache(BTreeMap<String, (Instant, BrokerData)>);

impl LastSeenBrokerGroupCache {
    /// Remembers the broker groups that `info` lists. If a remembered group has recently
    /// disappeared from `info`, adds that group to `info` again.
    fn merge_recent_groups(&mut self, info: &mut ClusterInfo, now: Instant) {
        for (name, data) in &info.broker_addr_table {
            self.0.insert(name.clone(), (now, data.clone()));
        }
        self.0
            .retain(|_, (seen_at, _)| now - *seen_at < EVICT_AFTER);

        for (name, (_, data)) in &self.0 {
            if !info.broker_addr_table.contains_key(name) {
                let cluster = info.cluster_addr_table.entry(data.cluster.clone());
                cluster.or_default().insert(name.clone());
                info.broker_addr_table.insert(name.clone(), data.clone());
            }
        }
    }
}

/// All cached responses from the servers of one cluster.
pub(crate) struct ClusterCache {
    client: Arc<ThrottledAdminClient>,
    cluster_info: TtlCache<ClusterInfo>,
    last_seen_broker_groups: Mutex<LastSeenBrokerGroupCache>,
    name_server_addresses: TtlCache<Vec<String>>,
    name_server_reports: TtlCache<NameServerReport>,
    controllers: TtlCache<GetMetaDataResponseHeader>,
    broker_status_reports: TtlCache<BrokerStatusReport>,
    backup_errors: TtlCache<Option<String>>,
    broker_configs: TtlCache<BTreeMap<String, String>>,
    users: TtlCache<BTreeMap<String, UserSettings>>,
    topic_quotas: TtlCache<(DataVersion, BTreeMap<String, Quota>)>,
    group_quotas: TtlCache<(DataVersion, BTreeMap<String, Quota>)>,
    all_consume_progress: TtlCache<ConsumeStatsList>,
    offset_histories: Mutex<ConsumerGroupHistories>,
    topics: TtlCache<BTreeSet<String>>,
    routes: TtlCache<Option<TopicRouteData>>,
    topic_configs: TtlCache<Option<TopicConfig>>,
    topic_stats: TtlCache<TopicStatsTable>,
    consumer_groups_by_topic: TtlCache<BTreeSet<String>>,
    consumer_groups: TtlCache<(DataVersion, BTreeSet<String>)>,
    consumer_group_configs: TtlCache<Option<SubscriptionGroupConfig>>,
    consume_progress: TtlCache<BrokerConsumeProgress>,
    consumer_connections: TtlCache<Option<ConsumerConnection>>,
    running_info: TtlCache<ConsumerRunningInfo>,
    producers: TtlCache<ProducerTableInfo>,
    pending_message_stats: TtlCache<PendingMessageStats>,
    lite_parent_topics: TtlCache<GetParentTopicInfoResponseBody>,
    lite_topics: TtlCache<GetLiteTopicInfoResponseBody>,
    saved_searches: TtlCache<BTreeMap<String, String>>,
    newest_message_tags: TtlCache<Vec<String>>,
    lag_history_by_consumer_group: Mutex<HashMap<String, VecDeque<(i64, i64)>>>,
}

/// Gives one page access to the cached responses, and limits how long that page waits for them.
pub(crate) struct CacheReader {
    client: Arc<ThrottledAdminClient>,
    cluster: Arc<ClusterCache>,
    deadline: tokio::time::Instant,
}

impl ClusterCache {
    /// Creates an empty cache that sends its requests through `admin`.
    pub(crate) fn new(admin: AdminClient) -> Self {
        Self {
            client: Arc::new(ThrottledAdminClient {
                admin,
                global_permits: Semaphore::new(MAX_REQUESTS),
                permits_by_server: Mutex::default(),
                unresponsive_servers: Mutex::default(),
            }),
            cluster_info: TtlCache::default(),
            last_seen_broker_groups: Mutex::default(),
            name_server_addresses: TtlCache::default(),
            name_server_reports: TtlCache::default(),
            controllers: TtlCache::default(),
            broker_status_reports: TtlCache::default(),
            backup_errors: TtlCache::default(),
            broker_configs: TtlCache::default(),
            users: TtlCache::default(),
            topic_quotas: TtlCache::default(),
            group_quotas: TtlCache::default(),
            all_consume_progress: TtlCache::default(),
            offset_histories: Mutex::default(),
            topics: TtlCache::default(),
            routes: TtlCache::default(),
            topic_configs: TtlCache::default(),
            topic_stats: TtlCache::default(),
            consumer_groups_by_topic: TtlCache::default(),
            consumer_groups: TtlCache::default(),
            consumer_group_configs: TtlCache::default(),
            consume_progress: TtlCache::default(),
            consumer_connections: TtlCache::default(),
            running_info: TtlCache::default(),
            producers: TtlCache::default(),
            pending_message_stats: TtlCache::default(),
            lite_parent_topics: TtlCache::default(),
            lite_topics: TtlCache::default(),
            saved_searches: TtlCache::default(),
            newest_message_tags: TtlCache::default(),
            lag_history_by_consumer_group: Mutex::default(),
        }
    }

    pub(crate) fn reader(self: &Arc<Self>) -> CacheReader {
        self.reader_within(PAGE_WAIT)
    }

    /// Creates a reader that waits at most `wait` in total for all its responses.
    pub(crate) fn reader_within(self: &Arc<Self>, wait: Duration) -> CacheReader {
        CacheReader {
            client: self.client.clone(),
            cluster: self.clone(),
            deadline: tokio::time::Instant::now() + wait,
        }
    }

    /// The admin client, which bypasses the cache. Use it to make changes and to read messages.
    pub(crate) fn admin(&self) -> &AdminClient {
        &self.client.admin
    }

    /// Drops the cached responses about a topic or group that was just changed, so that the next
    /// page fetches them again.
    pub(crate) fn invalidate(&self, subject: &str) {
        self.saved_searches.invalidate("");
        self.topics.invalidate("");
        self.consumer_groups.invalidate("");
        self.routes.invalidate(subject);
        self.topic_configs.invalidate(subject);
        self.topic_stats.invalidate(subject);
        self.consumer_group_configs.invalidate(subject);
        self.consume_progress.invalidate(subject);
    }
}

/// The system consumer group with which a broker checks the state of transactions. Its offsets show
/// which transactions have been committed or rolled back.
const TRANSACTION_CHECKS: &str = "CID_RMQ_SYS_TRANS";
/// The topic of half messages.
pub(crate) const HALF_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
/// The key-value namespace in which name servers store the saved searches of all users.
pub(crate) const SEARCHES_NAMESPACE: &str = "CONSOLE_SEARCHES";

/// The placeholder address under which responses from name servers are cached. No real address is
/// used, because [`AdminClient`] chooses any name server that responds.
const NAME_SERVERS: &str = "";
/// The subject under which the response to a request about a whole server is cached.
const NO_SUBJECT: &str = "";

impl CacheReader {
    pub(crate) async fn cluster_info(&self) -> CachedAdminResponse<ClusterInfo> {
        let cluster = Arc::clone(&self.cluster);
        let fetch = |admin: AdminClient| async move {
            let mut info = admin.cluster_info().await?;
            cluster
                .last_seen_broker_groups
                .lock()
                .merge_recent_groups(&mut info, Instant::now());
            Ok(info)
        };
        self.cluster
            .cluster_info
            .get(self, NAME_SERVERS, NO_SUBJECT, DETAIL_TTL, fetch)
            .await
    }

    /// Returns the names and addresses of the masters. Fails if no name server answers, or if no
    /// name server knows any broker.
    pub(crate) async fn masters(&self) -> Result<Vec<(String, String)>, ClusterUnavailable> {
        let table = self.cluster_info().await.require()?;
        if table.broker_addr_table.is_empty() {
            return Err(ClusterUnavailable::NoBroker);
        }
        Ok(masters(&table.broker_addr_table).into_iter().collect())
    }

    /// Returns the status of a broker: its runtime info and, where available, its replication,
    /// dledger and failover state. The TTL grows with `broker_count`, the number of brokers on the
    /// page.
    pub(crate) async fn broker_status(
        &self,
        address: &str,
        broker_count: usize,
    ) -> CachedAdminResponse<BrokerStatusReport> {
        let broker = address.to_owned();
        let last_report = self
            .cluster
            .broker_status_reports
            .last_value(address, NO_SUBJECT);
        let fetch = |admin: AdminClient| async move {
            let (runtime, replication) =
                futures::join!(admin.broker_runtime_info(&broker), admin.ha_status(&broker));
            let runtime = runtime?;

            // Skip the dledger and failover requests if the broker has already rejected them as
            // unsupported. After a restart the broker may run in another mode, so rely on the last
            // report only if it has the same boot timestamp.
            let report_of_same_boot = last_report
                .filter(|last_report| last_report.runtime.boot_timestamp == runtime.boot_timestamp);
            let skips_dledger = report_of_same_boot
                .as_ref()
                .is_some_and(|report| report.lacks_dledger);
            let skips_failover = report_of_same_boot.is_some_and(|report| report.lacks_failover);

            let ((dledger, lacks_dledger), (failover, lacks_failover)) = futures::join!(
                unless_unsupported(skips_dledger, admin.dledger_status(&broker)),
                unless_unsupported(skips_failover, admin.failover_status(&broker)),
            );

            // Only the runtime info is required. The replication, dledger and failover requests may
            // fail, because Apache's brokers may not support them, and not every broker takes part
            // in elections.
            Ok(BrokerStatusReport {
                runtime,
                replication: replication.ok(),
                dledger,
                failover,
                lacks_dledger,
                lacks_failover,
            })
        };

        let requests_per_broker = 4;
        let ttl = cluster_wide_ttl(broker_count, requests_per_broker);
        self.cluster
            .broker_status_reports
            .get(self, address, NO_SUBJECT, ttl, fetch)
            .await
    }

    /// Returns why the backup sidecar at this address is failing, or `None` if it reports no
    /// failure. A sidecar that does not respond is not treated as failing, because sidecars cannot
    /// be reached from outside Kubernetes.
    pub(crate) async fn backup_error(&self, sidecar: &str) -> Option<String> {
        let url = format!("http://{sidecar}/health");
        let fetch = |_| async move {
            Ok(match http::get(&url, SIDECAR_TIMEOUT).await {
                Err(HttpError::Status { status, body }) if status.is_server_error() => Some(body),
                _ => None,
            })
        };
        let cache = &self.cluster.backup_errors;
        let response = cache.get(self, sidecar, NO_SUBJECT, LIST_TTL, fetch).await;
        response.value?.as_ref().clone()
    }

    /// The configuration of a broker, without its secrets.
    pub(crate) async fn broker_config(
        &self,
        address: &str,
    ) -> CachedAdminResponse<BTreeMap<String, String>> {
        let broker = address.to_owned();
        let fetch = |admin: AdminClient| async move {
            let mut values = admin.broker_config(&broker).await?.values;
            redact(&mut values);
            Ok(values)
        };
        let cache = &self.cluster.broker_configs;
        cache.get(self, address, NO_SUBJECT, LONG_TTL, fetch).await
    }

    pub(crate) async fn name_server_addresses(&self) -> CachedAdminResponse<Vec<String>> {
        let fetch = |admin: AdminClient| async move {
            let addresses = admin.name_server_addresses().await?;
            let sorted: BTreeSet<String> = addresses.iter().map(ToString::to_string).collect();
            Ok(sorted.into_iter().collect())
        };
        let cache = &self.cluster.name_server_addresses;
        cache
            .get(self, NAME_SERVERS, NO_SUBJECT, DETAIL_TTL, fetch)
            .await
    }

    /// The report of each name server, with its address.
    pub(crate) async fn name_servers(
        &self,
    ) -> Vec<(String, CachedAdminResponse<NameServerReport>)> {
        let addresses = self.name_server_addresses().await.value.unwrap_or_default();
        let requests = addresses.iter().map(async |address| {
            let server = address.clone();
            let fetch = |admin: AdminClient| async move {
                let started_at = Instant::now();
                let (cluster, health) = admin.cluster_info_and_health(&server).await?;
                Ok(NameServerReport {
                    cluster,
                    missing_groups: health.missing_groups,
                    repaired_file: health.repaired_file,
                    latency_ms: u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
                })
            };

            let cache = &self.cluster.name_server_reports;
            let report = cache
                .get(self, address, NO_SUBJECT, DETAIL_TTL, fetch)
                .await;
            (address.clone(), report)
        });
        join_all(requests).await
    }

    /// The metadata of the controller in a name server. A name server without a controller rejects
    /// the request.
    pub(crate) async fn controller(
        &self,
        address: &str,
    ) -> CachedAdminResponse<GetMetaDataResponseHeader> {
        let server = address.to_owned();
        let fetch = |admin: AdminClient| async move { admin.controller_metadata(&server).await };
        let cache = &self.cluster.controllers;
        cache
            .get(self, address, NO_SUBJECT, DETAIL_TTL, fetch)
            .await
    }

    /// The users of a broker, by name. The TTL grows with `broker_count`.
    pub(crate) async fn users(
        &self,
        address: &str,
        broker_count: usize,
    ) -> CachedAdminResponse<BTreeMap<String, UserSettings>> {
        let broker = address.to_owned();
        let fetch = |admin: AdminClient| async move {
            let (users, acls) =
                futures::join!(admin.users(&broker, ""), admin.acls(&broker, "", ""));
            let users = refusal_as_none(users)?;
            let acls = refusal_as_none(acls)?;
            Ok(user_settings(
                users.unwrap_or_default(),
                acls.unwrap_or_default(),
            ))
        };

        let cache = &self.cluster.users;
        let ttl = cluster_wide_ttl(broker_count, 8);
        cache.get(self, address, NO_SUBJECT, ttl, fetch).await
    }

    /// The quotas of the topics on a broker, and the version of its topic table. The TTL grows with
    /// `broker_count`.
    pub(crate) async fn topic_quotas(
        &self,
        address: &str,
        broker_count: usize,
    ) -> CachedAdminResponse<(DataVersion, BTreeMap<String, Quota>)> {
        let broker = address.to_owned();
        let last = self.cluster.topic_quotas.last_value(address, NO_SUBJECT);
        let fetch = |admin: AdminClient| async move {
            let version = last.as_ref().map(|last| last.0);
            let Some(table) = admin.changed_topic_configs(&broker, version).await? else {
                // The table has not changed, so keep the cached quotas.
                return Ok(last.as_deref().cloned().unwrap_or_default());
            };
            let topics = table.topic_config_table.into_iter();
            Ok((
                table.data_version,
                quotas_in(topics.map(|(name, topic)| (name, topic.attributes))),
            ))
        };

        let cache = &self.cluster.topic_quotas;
        let ttl = cluster_wide_ttl(broker_count, 8);
        cache.get(self, address, NO_SUBJECT, ttl, fetch).await
    }

    /// The quotas of the consumer groups on a broker, and the version of its group table. The TTL
    /// grows with `broker_count`.
    pub(crate) async fn group_quotas(
        &self,
        address: &str,
        broker_count: usize,
    ) -> CachedAdminResponse<(DataVersion, BTreeMap<String, Quota>)> {
        let broker = address.to_owned();
        let last = self.cluster.group_quotas.last_value(address, NO_SUBJECT);
        let fetch = |admin: AdminClient| async move {
            let version = last.as_ref().map(|last| last.0);
            let Some(table) = admin.changed_subscription_groups(&broker, version).await? else {
                // The table has not changed, so keep the cached quotas.
                return Ok(last.as_deref().cloned().unwrap_or_default());
            };
            let groups = table.subscription_group_table.into_iter();
            Ok((
                table.data_version,
                quotas_in(groups.map(|(name, group)| (name, group.attributes))),
            ))
        };

        let cache = &self.cluster.group_quotas;
        let ttl = cluster_wide_ttl(broker_count, 8);
        cache.get(self, address, NO_SUBJECT, ttl, fetch).await
    }

    /// The offsets of all consumer groups on a broker. The TTL grows with `broker_count`.
    pub(crate) async fn all_progress(
        &self,
        address: &str,
        broker_count: usize,
    ) -> CachedAdminResponse<ConsumeStatsList> {
        let broker = address.to_owned();
        let fetch = |admin: AdminClient| async move {
            // A broker with very many groups may be too slow for this request, but still respond to
            // other requests. Report the failure as a refusal, so that the broker does not count as
            // unresponsive.
            let result = admin.broker_consume_stats(&broker, false).await;
            result.map_err(|error| as_refusal(&broker, error))
        };

        // A large response costs as much as several requests, so it is refreshed less often.
        let cache = &self.cluster.all_consume_progress;
        let ttl_by_size = cache
            .last_value(address, NO_SUBJECT)
            .map_or(LIST_TTL, |last| {
                let groups = last.consume_stats_list.iter().flat_map(BTreeMap::values);
                let queues: usize = groups.flatten().map(|stats| stats.offset_table.len()).sum();
                overview_ttl(broker_count * (1 + queues / ROWS_PER_REQUEST))
            });
        let ttl = ttl_by_size.max(overview_ttl(broker_count));
        cache.get(self, address, NO_SUBJECT, ttl, fetch).await
    }

    /// Records `reports` in the offset history of a consumer group, and passes that history to
    /// `read`. `reports` has one pair for each master: the time of the master's response, and the
    /// group's statistics on that master.
    pub(crate) fn with_history<T>(
        &self,
        group: &str,
        reports: &[(i64, &ConsumeStats)],
        read: impl FnOnce(&ConsumerGroupHistory) -> T,
    ) -> T {
        // Keep no history for a group without offsets. Otherwise anybody could fill the memory by
        // requesting pages of groups that do not exist.
        if reports
            .iter()
            .all(|(_, stats)| stats.offset_table.is_empty())
        {
            return read(&ConsumerGroupHistory::default());
        }

        let mut histories = self.cluster.offset_histories.lock();
        let now = Instant::now();

        // Evict the histories that are no longer used, at most once per `LONG_TTL`.
        if histories
            .swept_at
            .is_none_or(|swept_at| now - swept_at >= LONG_TTL)
        {
            histories.swept_at = Some(now);
            histories
                .by_group
                .retain(|_, (used_at, _)| now - *used_at < EVICT_AFTER);
        }

        let entry = histories.by_group.entry(group.to_owned());
        let (used_at, history) = entry.or_insert_with(|| (now, ConsumerGroupHistory::default()));
        *used_at = now;
        history.record(reports.iter().copied());
        read(history)
    }

    /// The dead letters of one group; `None` if a server has not answered.
    pub(crate) async fn dead_letters(&self, group: &str) -> Option<DeadLetterSummary> {
        let topic = format!("{DLQ_GROUP_TOPIC_PREFIX}{group}");
        let route = self.route_with_ttl(&topic, DETAIL_TTL).await.value?;
        self.sum_dead_letters(&topic, route.as_ref().as_ref(), DETAIL_TTL)
            .await
    }

    /// Returns a summary of the dead letters of each consumer group that has a dead-letter topic. A
    /// group's summary is `None` if a server has not answered for that group. The whole result is
    /// `None` if the list of topics is not available.
    pub(crate) async fn all_dead_letters(
        &self,
    ) -> Option<BTreeMap<String, Option<DeadLetterSummary>>> {
        // Each of the three steps below uses the cache. The more requests a step needs, the longer
        // its TTL.
        //
        // Step 1: list the dead-letter topics. For the TTL, a list of topics counts as one request
        // per `ROWS_PER_REQUEST` names. The number of names is estimated from the previous list.
        let previous_names = self.cluster.topics.last_value(NAME_SERVERS, NO_SUBJECT);
        let previous_topic_count = previous_names.map_or(0, |names| names.len());
        let list_ttl = overview_ttl(previous_topic_count / ROWS_PER_REQUEST);
        let names = self.topics_with_ttl(list_ttl).await.value?;
        let (topics, groups): (Vec<&String>, Vec<&str>) = names
            .iter()
            .filter_map(|name| Some((name, name.strip_prefix(DLQ_GROUP_TOPIC_PREFIX)?)))
            .unzip();

        // Step 2: get the route of each topic.
        let route_ttl = overview_ttl(topics.len());
        let routes = join_all(
            topics
                .iter()
                .map(|topic| self.route_with_ttl(topic, route_ttl)),
        )
        .await;

        // Step 3: sum the messages of each topic, which takes one request for each broker in its
        // route.
        let stats_request_count = routes
            .iter()
            .filter_map(|response| response.value.as_deref()?.as_ref())
            .map(|route| route.broker_datas.len())
            .sum();
        let stats_ttl = overview_ttl(stats_request_count);
        let mut requests = Vec::new();
        for (topic, response) in topics.iter().zip(&routes) {
            requests.push(async move {
                // The summary is unknown if no name server has answered.
                let route_if_any = response.value.as_deref()?;
                self.sum_dead_letters(topic, route_if_any.as_ref(), stats_ttl)
                    .await
            });
        }
        let summaries = join_all(requests).await;

        let group_names = groups.into_iter().map(str::to_owned);
        Some(group_names.zip(summaries).collect())
    }

    /// Sums the messages of a dead-letter topic over the brokers in its route. A topic without a
    /// route has none. Returns `None` if a broker has not answered.
    async fn sum_dead_letters(
        &self,
        topic: &str,
        route: Option<&TopicRouteData>,
        ttl: Duration,
    ) -> Option<DeadLetterSummary> {
        let brokers = route.map(route_brokers).unwrap_or_default();
        let stats = join_all(
            brokers
                .values()
                .map(|address| self.topic_stats(address, topic, ttl)),
        )
        .await;
        let tables: Option<Vec<_>> = stats
            .iter()
            .map(|response| response.value.as_deref())
            .collect();
        tables.map(DeadLetterSummary::of)
    }

    pub(crate) async fn topics(&self) -> CachedAdminResponse<BTreeSet<String>> {
        self.topics_with_ttl(DETAIL_TTL).await
    }

    async fn topics_with_ttl(&self, ttl: Duration) -> CachedAdminResponse<BTreeSet<String>> {
        let fetch = |admin: AdminClient| async move { Ok(admin.topic_list().await?.topic_list) };
        self.cluster
            .topics
            .get(self, NAME_SERVERS, NO_SUBJECT, ttl, fetch)
            .await
    }

    pub(crate) async fn route(&self, topic: &str) -> CachedAdminResponse<Option<TopicRouteData>> {
        let last = self.cluster.routes.last_value(NAME_SERVERS, topic);
        let last_route = last.iter().flat_map(|route| &**route);
        let mut addresses = last_route
            .flat_map(|route| &route.broker_datas)
            .flat_map(|data| data.broker_addrs.values());

        // If a broker in the cached route is unresponsive, another broker may have become master.
        // So refresh the route sooner.
        let has_unresponsive_broker = {
            let unresponsive = self.client.unresponsive_servers.lock();
            addresses.any(|address| unresponsive.contains_key(address))
        };
        let ttl = if has_unresponsive_broker {
            DETAIL_TTL
        } else {
            LONG_TTL
        };
        self.route_with_ttl(topic, ttl).await
    }

    async fn route_with_ttl(
        &self,
        topic: &str,
        ttl: Duration,
    ) -> CachedAdminResponse<Option<TopicRouteData>> {
        let name = topic.to_owned();
        let fetch = |admin: AdminClient| async move { admin.topic_route(&name).await };
        self.cluster
            .routes
            .get(self, NAME_SERVERS, topic, ttl, fetch)
            .await
    }

    pub(crate) async fn topic_config(
        &self,
        address: &str,
        topic: &str,
    ) -> CachedAdminResponse<Option<TopicConfig>> {
        let broker = address.to_owned();
        let name = topic.to_owned();
        let fetch = |admin: AdminClient| async move { admin.topic_config(&broker, &name).await };
        self.cluster
            .topic_configs
            .get(self, address, topic, LONG_TTL, fetch)
            .await
    }

    pub(crate) async fn topic_stats(
        &self,
        address: &str,
        topic: &str,
        ttl: Duration,
    ) -> CachedAdminResponse<TopicStatsTable> {
        let broker = address.to_owned();
        let name = topic.to_owned();
        let fetch = |admin: AdminClient| async move { admin.topic_stats(&broker, &name).await };
        self.cluster
            .topic_stats
            .get(self, address, topic, ttl, fetch)
            .await
    }

    pub(crate) async fn parent_topic(
        &self,
        address: &str,
        topic: &str,
    ) -> CachedAdminResponse<GetParentTopicInfoResponseBody> {
        let broker = address.to_owned();
        let name = topic.to_owned();
        let fetch =
            |admin: AdminClient| async move { admin.parent_topic_info(&broker, &name).await };
        let cache = &self.cluster.lite_parent_topics;
        cache.get(self, address, topic, DETAIL_TTL, fetch).await
    }

    pub(crate) async fn lite_topic(
        &self,
        address: &str,
        parent: &str,
        lite_topic: &str,
    ) -> CachedAdminResponse<GetLiteTopicInfoResponseBody> {
        let subject = format!("{parent}/{lite_topic}");
        let [broker, parent, name] = [address, parent, lite_topic].map(str::to_owned);
        let fetch = |admin: AdminClient| async move {
            admin.lite_topic_info(&broker, &parent, &name).await
        };
        let cache = &self.cluster.lite_topics;
        cache.get(self, address, &subject, DETAIL_TTL, fetch).await
    }

    /// The groups that consume a topic, and whether all masters have responded.
    pub(crate) async fn groups_of(&self, topic: &str) -> (BTreeSet<String>, bool) {
        let masters = self.masters().await.unwrap_or_default();
        let requests = masters.iter().map(|(_, address)| {
            let broker = address.clone();
            let name = topic.to_owned();
            let fetch = |admin: AdminClient| async move {
                Ok(admin.topic_consume_by_who(&broker, &name).await?.group_list)
            };
            self.cluster
                .consumer_groups_by_topic
                .get(self, address, topic, LONG_TTL, fetch)
        });

        let responses = join_all(requests).await;
        let is_complete =
            !responses.is_empty() && responses.iter().all(|response| response.value.is_some());
        let groups = responses
            .iter()
            .filter_map(|response| response.value.as_ref())
            .flat_map(|groups| groups.iter().cloned());
        (groups.collect(), is_complete)
    }

    /// The names of all groups, and the brokers that have not answered.
    pub(crate) async fn groups(
        &self,
    ) -> Result<(BTreeSet<String>, UnresponsiveBrokers), ClusterUnavailable> {
        let masters = self.masters().await?;
        let requests = masters.iter().map(|(_, address)| {
            let broker = address.clone();
            let last = self.cluster.consumer_groups.last_value(address, NO_SUBJECT);
            let fetch = |admin: AdminClient| async move {
                let version = last.as_ref().map(|last| last.0);
                let Some(table) = admin.changed_subscription_groups(&broker, version).await? else {
                    // The table has not changed, so keep the cached names.
                    return Ok(last.as_deref().cloned().unwrap_or_default());
                };
                let names: BTreeSet<String> = table.subscription_group_table.into_keys().collect();
                Ok((table.data_version, names))
            };
            self.cluster
                .consumer_groups
                .get(self, address, NO_SUBJECT, LIST_TTL, fetch)
        });

        let responses = join_all(requests).await;
        let values = responses
            .iter()
            .filter_map(|response| response.value.as_ref());
        let names = values.flat_map(|groups| groups.1.iter().cloned()).collect();
        let brokers = masters.iter().map(|(broker, _)| broker);
        Ok((names, missing_brokers(brokers.zip(&responses))))
    }

    pub(crate) async fn group_config(
        &self,
        address: &str,
        group: &str,
    ) -> CachedAdminResponse<Option<SubscriptionGroupConfig>> {
        let broker = address.to_owned();
        let name = group.to_owned();
        let fetch =
            |admin: AdminClient| async move { admin.subscription_group(&broker, &name).await };
        self.cluster
            .consumer_group_configs
            .get(self, address, group, LONG_TTL, fetch)
            .await
    }

    pub(crate) async fn progress(
        &self,
        address: &str,
        group: &str,
        ttl: Duration,
    ) -> CachedAdminResponse<BrokerConsumeProgress> {
        let broker = address.to_owned();
        let name = group.to_owned();
        let fetch =
            |admin: AdminClient| async move { admin.consume_progress(&broker, &name).await };
        self.cluster
            .consume_progress
            .get(self, address, group, ttl, fetch)
            .await
    }

    /// The connected consumers of a group. The response holds `None` if no consumer is connected.
    pub(crate) async fn members(
        &self,
        address: &str,
        group: &str,
        ttl: Duration,
    ) -> CachedAdminResponse<Option<ConsumerConnection>> {
        let broker = address.to_owned();
        let name = group.to_owned();
        let fetch =
            |admin: AdminClient| async move { admin.consumer_connection(&broker, &name).await };
        self.cluster
            .consumer_connections
            .get(self, address, group, ttl, fetch)
            .await
    }

    /// The running info of a consumer. It is requested through a broker to which the consumer is
    /// connected.
    pub(crate) async fn consumer_running_info(
        &self,
        address: &str,
        group: &str,
        client: &str,
    ) -> CachedAdminResponse<ConsumerRunningInfo> {
        let broker = address.to_owned();
        let name = group.to_owned();
        let id = client.to_owned();
        let fetch = |admin: AdminClient| async move {
            let request = admin.consumer_running_info(&broker, &name, &id, false);
            // A slow client must not make its broker count as unresponsive.
            request.await.map_err(|error| as_refusal(&id, error))
        };

        let subject = format!("{group}\n{client}");
        self.cluster
            .running_info
            .get(self, address, &subject, DETAIL_TTL, fetch)
            .await
    }

    /// The producers that are connected to a broker. The TTL grows with `broker_count`.
    pub(crate) async fn producers(
        &self,
        address: &str,
        broker_count: usize,
    ) -> CachedAdminResponse<ProducerTableInfo> {
        let broker = address.to_owned();
        let fetch = |admin: AdminClient| async move { admin.producers(&broker).await };
        self.cluster
            .producers
            .get(
                self,
                address,
                NO_SUBJECT,
                cluster_wide_ttl(broker_count, 1),
                fetch,
            )
            .await
    }

    /// Returns statistics about the messages that a broker has not delivered yet: timer messages,
    /// delayed messages and half messages. The TTL grows with `broker_count`.
    pub(crate) async fn pending_messages(
        &self,
        address: &str,
        broker_count: usize,
    ) -> CachedAdminResponse<PendingMessageStats> {
        let broker = address.to_owned();
        let fetch = |admin: AdminClient| async move {
            let (timers, delay_queues, config, transactions) = futures::join!(
                admin.timer_metrics(&broker),
                admin.topic_stats(&broker, SCHEDULE_TOPIC),
                admin.broker_config(&broker),
                admin.consume_stats(&broker, TRANSACTION_CHECKS, Some(HALF_TOPIC)),
            );

            // A broker refuses a request if it has no messages of that kind or lacks the feature,
            // so a refusal is not an error. The configuration is needed only for the durations of
            // the delay levels, so any failure to read it is ignored.
            let timers = refusal_as_none(timers)?;
            Ok(PendingMessageStats {
                timer_message_count_by_topic: timers.map(|topics| {
                    topics
                        .into_iter()
                        .map(|(topic, metric)| (topic, metric.count))
                        .collect()
                }),
                delay_queues: refusal_as_none(delay_queues)?,
                delay_levels: config
                    .ok()
                    .and_then(|config| config.values.get("messageDelayLevel").cloned()),
                half_queue_progress: refusal_as_none(transactions)?,
            })
        };

        let requests_per_broker = 4;
        let ttl = cluster_wide_ttl(broker_count, requests_per_broker);
        self.cluster
            .pending_message_stats
            .get(self, address, NO_SUBJECT, ttl, fetch)
            .await
    }

    /// The searches that users have saved, by name.
    pub(crate) async fn saved_searches(&self) -> CachedAdminResponse<BTreeMap<String, String>> {
        let fetch = |admin: AdminClient| async move { admin.kv_list(SEARCHES_NAMESPACE).await };
        self.cluster
            .saved_searches
            .get(self, NAME_SERVERS, NO_SUBJECT, DETAIL_TTL, fetch)
            .await
    }

    /// The tags of the newest messages of a queue.
    pub(crate) async fn newest_tags(
        &self,
        address: &str,
        queue: &MessageQueue,
    ) -> CachedAdminResponse<Vec<String>> {
        let broker = address.to_owned();
        let sampled = queue.clone();
        let fetch = |admin: AdminClient| async move { admin.newest_tags(&broker, &sampled).await };
        let subject = format!("{}\n{}", queue.topic, queue.queue_id);
        self.cluster
            .newest_message_tags
            .get(self, address, &subject, LONG_TTL, fetch)
            .await
    }

    /// Adds `lag` as a new point to the lag trend (time series) of the consumer group `group`. Adds
    /// no point if `lag` is `None` or the previous point is too recent. Returns all points of the
    /// trend, as pairs of a time in milliseconds and a lag.
    pub(crate) fn record_lag_sample(&self, group: String, lag: Option<i64>) -> Vec<(i64, i64)> {
        let mut trends = self.cluster.lag_history_by_consumer_group.lock();
        let now = now_ms();

        // If a new trend would exceed `MAX_TRENDS`, evict the trends that have no recent point. If
        // that frees no room, do not record the new trend.
        if !trends.contains_key(&group) && trends.len() >= MAX_TRENDS {
            let evict_after_ms = i64::try_from(EVICT_AFTER.as_millis()).unwrap_or(i64::MAX);
            trends.retain(|_, points| {
                points
                    .back()
                    .is_some_and(|(time_ms, _)| now - time_ms < evict_after_ms)
            });
            if trends.len() >= MAX_TRENDS {
                return Vec::new();
            }
        }

        let points = trends.entry(group).or_default();
        let min_interval_ms = i64::try_from(DETAIL_TTL.as_millis()).unwrap_or(0);
        let is_point_due = points
            .back()
            .is_none_or(|(time_ms, _)| now - time_ms >= min_interval_ms);
        if let Some(lag) = lag
            && is_point_due
        {
            points.push_back((now, lag));
            if points.len() > MAX_POINTS {
                points.pop_front();
            }
        }
        points.iter().copied().collect()
    }
}

/// Converts any error into `AdminError::Refused`, as if the server had responded with an error
/// code. Unlike a timeout, a refusal does not make the server count as unresponsive.
fn as_refusal(address: &str, error: AdminError) -> AdminError {
    match error {
        AdminError::Refused { .. } => error,
        other => AdminError::Refused {
            address: address.to_owned(),
            code: response_code::SYSTEM_ERROR,
            remark: other.to_string(),
        },
    }
}

/// Sends a request, unless the broker is known not to support it. Returns the response, and whether
/// the request is now known to be unsupported.
async fn unless_unsupported<T>(
    is_unsupported: bool,
    request: impl Future<Output = Result<T, AdminError>>,
) -> (Option<T>, bool) {
    if is_unsupported {
        return (None, true);
    }
    match request.await {
        Ok(value) => (Some(value), false),
        Err(error) => {
            let code = Some(response_code::REQUEST_CODE_NOT_SUPPORTED);
            (None, error.code() == code)
        }
    }
}

/// Converts a refusal into `None`, which means that the broker has no data of the requested kind. A
/// refusal for lack of permission remains an error.
fn refusal_as_none<T>(response: Result<T, AdminError>) -> Result<Option<T>, AdminError> {
    match response {
        Ok(value) => Ok(Some(value)),
        Err(AdminError::Refused { code, .. }) if code != response_code::NO_PERMISSION => Ok(None),
        Err(error) => Err(error),
    }
}
