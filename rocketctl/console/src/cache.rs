//! The responses of name servers and brokers, shared by all browsers.
//!
//! A response is asked for only when a page needs it, and not again while it is fresh. A page waits
//! for responses only until its own time limit; the request goes on, and the next page has the
//! response. A server that did not answer is left alone for a while, so no page waits for it twice.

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

/// Time that a page waits for responses.
const PAGE_WAIT: Duration = Duration::from_millis(600);
/// Limit of a request to a backup sidecar.
const SIDECAR_TIMEOUT: Duration = Duration::from_secs(2);
/// Requests to all servers at the same time.
const MAX_REQUESTS: usize = 32;
/// Requests to one server at the same time.
const MAX_REQUESTS_PER_SERVER: usize = 8;
/// A server that did not answer is asked again after this time.
const RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// A response that is older than it may be by this time is not shown while the server is asked
/// again.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Responses that no page has used for this time are forgotten.
const EVICT_AFTER: Duration = Duration::from_secs(600);
/// Points of a trend: half an hour with the interval in which pages are refreshed.
const MAX_POINTS: usize = 360;
/// Trends that are kept at the same time.
const MAX_TRENDS: usize = 2_000;

/// How old a response may be on a page about one thing, and in a list.
pub(crate) const DETAIL_TTL: Duration = Duration::from_secs(3);
pub(crate) const LIST_TTL: Duration = Duration::from_secs(12);
/// Time between two requests of a page that asks all brokers. With many brokers, each of them is
/// asked less often.
const REQUEST_SPACING: Duration = Duration::from_millis(200);
/// The same for what seldom changes.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(30);

/// The first page spends most of its requests on the brokers. Those about consumers are spaced as
/// if there were this many times as many.
const OVERVIEW_REQUEST_WEIGHT: usize = 6;
/// A response with this many queues or topics costs about as much as a further request.
const ROWS_PER_REQUEST: usize = 200;
/// However many groups there are, the first page has their figures of at most this age.
const MAX_OVERVIEW_TTL: Duration = Duration::from_secs(300);

/// How old the responses may be of which the first page needs so many.
fn overview_ttl(requests: usize) -> Duration {
    cluster_wide_ttl(requests, OVERVIEW_REQUEST_WEIGHT).min(MAX_OVERVIEW_TTL)
}

/// The quotas in attributes, by the name of their owner.
fn quotas_in(
    owners: impl Iterator<Item = (String, BTreeMap<String, String>)>,
) -> BTreeMap<String, Quota> {
    let quotas = owners.map(|(name, attributes)| (name, Quota::of_attributes(&attributes)));
    quotas.filter(|(_, quota)| !quota.is_empty()).collect()
}

/// How old the responses on a page about all brokers may be.
fn cluster_wide_ttl(brokers: usize, questions_each: usize) -> Duration {
    let requests = u32::try_from(brokers * questions_each).unwrap_or(u32::MAX);
    DETAIL_TTL.max(REQUEST_SPACING.saturating_mul(requests))
}

/// The last response to a request.
#[derive(Debug)]
pub(crate) struct CachedAdminResponse<T> {
    /// `None` if the server has not answered.
    pub(crate) value: Option<Arc<T>>,
    pub(crate) fetched_at_ms: i64,
    /// The response before, for rates.
    pub(crate) previous_time_and_value: Option<(i64, Arc<T>)>,
    /// Why there is no response; `None` if it is still on its way.
    pub(crate) failure: Option<Arc<AdminError>>,
}

/// Looks for missing responses among those of the brokers with these names.
pub(crate) fn missing_brokers<'a, T: 'a>(
    known: impl Iterator<Item = (&'a String, &'a CachedAdminResponse<T>)>,
) -> UnresponsiveBrokers {
    let mut missing = UnresponsiveBrokers::default();
    for (broker, known) in known.filter(|(_, known)| known.value.is_none()) {
        missing.add(broker, known.is_refused());
    }
    missing
}

/// Why nothing of the cluster can be shown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterUnavailable {
    #[error("No name server answers.")]
    ResponsePending,
    #[error("No name server answers. {0}")]
    RequestFailed(Arc<AdminError>),
    #[error("No broker is registered.")]
    NoBroker,
}

/// Cloned by hand, because `T` need not be `Clone`.
impl<T> Clone for CachedAdminResponse<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            fetched_at_ms: self.fetched_at_ms,
            previous_time_and_value: self.previous_time_and_value.clone(),
            failure: self.failure.clone(),
        }
    }
}

impl<T> Default for CachedAdminResponse<T> {
    fn default() -> Self {
        Self {
            value: None,
            fetched_at_ms: 0,
            previous_time_and_value: None,
            failure: None,
        }
    }
}

struct AdminResponseCacheEntry<T> {
    response: CachedAdminResponse<T>,
    requested_at: Option<Instant>,
    last_used_at: Instant,
    /// Closed when the request that is on its way has its response.
    in_flight: Option<watch::Receiver<()>>,
}

/// Server and subject of a request.
type AdminResponseCacheKey = (String, String);

/// Responses to one kind of request.
struct TtlCache<T>(Arc<Mutex<HashMap<AdminResponseCacheKey, AdminResponseCacheEntry<T>>>>);

impl<T> Default for TtlCache<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Send + Sync + 'static> TtlCache<T> {
    fn last(&self, address: &str, subject: &str) -> Option<Arc<T>> {
        let key = (address.to_owned(), subject.to_owned());
        self.0.lock().get(&key)?.response.value.clone()
    }

    fn invalidate(&self, subject: &str) {
        self.0.lock().retain(|key, _| key.1 != subject);
    }

    async fn get<F>(
        &self,
        cache: &AdminResponseCacheReader,
        address: &str,
        subject: &str,
        fresh: Duration,
        ask: impl FnOnce(AdminClient) -> F,
    ) -> CachedAdminResponse<T>
    where
        F: Future<Output = Result<T, AdminError>> + Send + 'static,
    {
        let key = (address.to_owned(), subject.to_owned());
        let waiting = {
            let mut entries = self.0.lock();
            let now = Instant::now();
            if !entries.contains_key(&key) {
                entries.retain(|_, entry| now - entry.last_used_at < EVICT_AFTER);
            }
            let entry = entries
                .entry(key.clone())
                .or_insert_with(|| AdminResponseCacheEntry {
                    response: CachedAdminResponse::default(),
                    requested_at: None,
                    last_used_at: now,
                    in_flight: None,
                });
            entry.last_used_at = now;
            if entry.in_flight.is_none()
                && entry.requested_at.is_none_or(|asked| now - asked >= fresh)
            {
                let (done, running) = watch::channel(());
                entry.requested_at = Some(now);
                entry.in_flight = Some(running);
                let memo = self.0.clone();
                let servers = cache.client.clone();
                let key = key.clone();
                let request = ask(servers.admin.clone());
                tokio::spawn(async move {
                    let response = servers.request(&key.0, request).await;
                    if let Some(entry) = memo.lock().get_mut(&key) {
                        entry.response.update(response);
                        entry.in_flight = None;
                    }
                    drop(done);
                });
            }
            // Nobody waits for a server that did not answer last time.
            let silent = entry.response.failure.is_some();
            entry.in_flight.clone().filter(|_| !silent)
        };
        if let Some(mut running) = waiting {
            let _ = tokio::time::timeout_at(cache.deadline, running.changed()).await;
        }
        let entries = self.0.lock();
        let Some(entry) = entries.get(&key) else {
            return CachedAdminResponse::default();
        };
        let age = now_ms().saturating_sub(entry.response.fetched_at_ms);
        if entry.in_flight.is_some()
            && u128::try_from(age).unwrap_or(0) > (fresh + STALE_AFTER).as_millis()
        {
            // The server may be gone since.
            return CachedAdminResponse {
                failure: entry.response.failure.clone(),
                ..CachedAdminResponse::default()
            };
        }
        entry.response.clone()
    }
}

impl<T> CachedAdminResponse<T> {
    /// The server did answer, but with an error, for example because the user has no permission.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(self.failure.as_deref(), Some(AdminError::Refused { .. }))
    }

    /// A response of the name servers without which there is no page.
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
                self.previous_time_and_value = last;
                self.value = Some(Arc::new(value));
                self.fetched_at_ms = now_ms();
                self.failure = None;
            }
            // An old value would look like a current one.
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

/// The connections, and their limits.
struct ThrottledAdminClient {
    admin: AdminClient,
    global_permits: Semaphore,
    permits_by_server: Mutex<HashMap<String, Arc<Semaphore>>>,
    /// Servers that did not answer, and when.
    unresponsive_servers: Mutex<HashMap<String, (Instant, Arc<AdminError>)>>,
}

impl ThrottledAdminClient {
    async fn request<T>(
        &self,
        address: &str,
        question: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<T, Arc<AdminError>> {
        let each = self
            .permits_by_server
            .lock()
            .entry(address.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_REQUESTS_PER_SERVER)))
            .clone();
        // The permits of one server come first, so that a slow one does not hold those of all.
        // The semaphores are never closed, so each result has a permit.
        let _one = each.acquire().await;
        if let Some((when, error)) = self.unresponsive_servers.lock().get(address)
            && when.elapsed() < RETRY_BACKOFF
        {
            return Err(error.clone());
        }
        let _all = self.global_permits.acquire().await;
        match question.await {
            Ok(value) => {
                self.unresponsive_servers.lock().remove(address);
                Ok(value)
            }
            Err(error) => {
                let error = Arc::new(error);
                if error.code().is_none() && !address.is_empty() {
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

/// What a broker says of itself.
#[derive(Debug, Default)]
pub(crate) struct BrokerStatusReport {
    pub(crate) runtime: BrokerRuntimeInfo,
    pub(crate) replication: Option<HARuntimeInfo>,
    pub(crate) dledger: Option<DLedgerStatus>,
    pub(crate) failover: Option<ReplicaFailoverStatus>,
    /// Whether it has said that it is not in this mode. It is not asked again until it restarts.
    pub(crate) lacks_dledger: bool,
    pub(crate) lacks_failover: bool,
}

/// What one name server says.
#[derive(Debug, Default)]
pub(crate) struct NameServerReport {
    pub(crate) cluster: ClusterInfo,
    /// Broker groups that took messages, and of which no broker is registered any more.
    pub(crate) missing_groups: Vec<String>,
    pub(crate) latency_ms: u64,
}

/// The samples of all groups, each with the time of its last use.
#[derive(Default)]
struct ConsumerGroupHistories {
    by_group: HashMap<String, (Instant, ConsumerGroupHistory)>,
    swept_at: Option<Instant>,
}

/// Messages that a broker holds back.
#[derive(Debug, Default)]
pub(crate) struct DelayedAndHalfMessageStats {
    /// Those with a delivery time, by topic; `None` if the broker has no timers.
    pub(crate) timer_message_count_by_topic: Option<BTreeMap<String, i64>>,
    /// The queues of all levels, also with messages that were delivered; `None` if no message ever
    /// had one.
    pub(crate) delay_queues: Option<TopicStatsTable>,
    /// The delay of each level, such as `1s 5s 10s`; `None` if the user may not read the
    /// configuration.
    pub(crate) delay_levels: Option<String>,
    /// Up to where the transactions of each queue are decided.
    pub(crate) half_queue_progress: Option<ConsumeStats>,
}

/// What name servers have said of each broker group last, and when. They forget a broker that is
/// down. Its row must not disappear with it.
#[derive(Default)]
struct LastSeenBrokerGroupCache(BTreeMap<String, (Instant, BrokerData)>);

impl LastSeenBrokerGroupCache {
    /// Adds the groups that have disappeared a short time ago.
    fn complete(&mut self, info: &mut ClusterInfo, now: Instant) {
        for (name, data) in &info.broker_addr_table {
            self.0.insert(name.clone(), (now, data.clone()));
        }
        self.0.retain(|_, (at, _)| now - *at < EVICT_AFTER);
        for (name, (_, data)) in &self.0 {
            if !info.broker_addr_table.contains_key(name) {
                let cluster = info.cluster_addr_table.entry(data.cluster.clone());
                cluster.or_default().insert(name.clone());
                info.broker_addr_table.insert(name.clone(), data.clone());
            }
        }
    }
}

/// All responses of one cluster.
pub(crate) struct ClusterAdminResponseCache {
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
    delayed_and_half_stats: TtlCache<DelayedAndHalfMessageStats>,
    lite_parent_topics: TtlCache<GetParentTopicInfoResponseBody>,
    lite_topics: TtlCache<GetLiteTopicInfoResponseBody>,
    saved_searches: TtlCache<BTreeMap<String, String>>,
    newest_message_tags: TtlCache<Vec<String>>,
    lag_history_by_consumer_group: Mutex<HashMap<String, VecDeque<(i64, i64)>>>,
}

/// One page's view of the responses, with its time limit.
pub(crate) struct AdminResponseCacheReader {
    client: Arc<ThrottledAdminClient>,
    cluster: Arc<ClusterAdminResponseCache>,
    deadline: tokio::time::Instant,
}

impl ClusterAdminResponseCache {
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
            delayed_and_half_stats: TtlCache::default(),
            lite_parent_topics: TtlCache::default(),
            lite_topics: TtlCache::default(),
            saved_searches: TtlCache::default(),
            newest_message_tags: TtlCache::default(),
            lag_history_by_consumer_group: Mutex::default(),
        }
    }

    pub(crate) fn reader(self: &Arc<Self>) -> AdminResponseCacheReader {
        self.reader_within(PAGE_WAIT)
    }

    /// A reader that waits this long for all its responses together.
    pub(crate) fn reader_within(self: &Arc<Self>, wait: Duration) -> AdminResponseCacheReader {
        AdminResponseCacheReader {
            client: self.client.clone(),
            cluster: self.clone(),
            deadline: tokio::time::Instant::now() + wait,
        }
    }

    /// For changes and for messages, which are not shared.
    pub(crate) fn admin(&self) -> &AdminClient {
        &self.client.admin
    }

    /// The next page asks again about a topic or a group that was just changed.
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

/// The group and the topic of transactions that are not decided yet.
const TRANSACTION_CHECKS: &str = "CID_RMQ_SYS_TRANS";
pub(crate) const HALF_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
/// Name servers keep the searches of all users in this namespace.
pub(crate) const SEARCHES: &str = "CONSOLE_SEARCHES";

/// The key of what name servers answer. [`AdminClient`] chooses one that answers.
const NAME_SERVERS: &str = "";

impl AdminResponseCacheReader {
    pub(crate) async fn cluster_info(&self) -> CachedAdminResponse<ClusterInfo> {
        let cluster = Arc::clone(&self.cluster);
        let ask = |admin: AdminClient| async move {
            let mut info = admin.cluster_info().await?;
            cluster
                .last_seen_broker_groups
                .lock()
                .complete(&mut info, Instant::now());
            Ok(info)
        };
        self.cluster
            .cluster_info
            .get(self, NAME_SERVERS, "", DETAIL_TTL, ask)
            .await
    }

    /// Names and addresses of the masters. Fails if no name server answers, or none knows a broker.
    pub(crate) async fn masters(&self) -> Result<Vec<(String, String)>, ClusterUnavailable> {
        let table = self.cluster_info().await.require()?;
        if table.broker_addr_table.is_empty() {
            return Err(ClusterUnavailable::NoBroker);
        }
        Ok(masters(&table.broker_addr_table).into_iter().collect())
    }

    /// The state of one of so many brokers.
    pub(crate) async fn report(
        &self,
        address: &str,
        brokers: usize,
    ) -> CachedAdminResponse<BrokerStatusReport> {
        let broker = address.to_owned();
        let last = self.cluster.broker_status_reports.last(address, "");
        let ask = |admin: AdminClient| async move {
            let (runtime, replication) =
                futures::join!(admin.broker_runtime_info(&broker), admin.ha_status(&broker));
            let runtime = runtime?;
            let last = last.filter(|last| last.runtime.boot_timestamp == runtime.boot_timestamp);
            let lacks = last.map_or((false, false), |l| (l.lacks_dledger, l.lacks_failover));
            let ((dledger, lacks_dledger), (failover, lacks_failover)) = futures::join!(
                unless_unsupported(lacks.0, admin.dledger_status(&broker)),
                unless_unsupported(lacks.1, admin.failover_status(&broker)),
            );
            // Apache's brokers do not know the last three requests, and others have no elections.
            Ok(BrokerStatusReport {
                runtime,
                replication: replication.ok(),
                dledger,
                failover,
                lacks_dledger,
                lacks_failover,
            })
        };
        self.cluster
            .broker_status_reports
            .get(self, address, "", cluster_wide_ttl(brokers, 4), ask)
            .await
    }

    /// Why the sidecar at this address makes no backups. Clients outside of Kubernetes do not reach
    /// it, so its silence is no error.
    pub(crate) async fn backup_error(&self, sidecar: &str) -> Option<String> {
        let url = format!("http://{sidecar}/health");
        let ask = |_| async move {
            Ok(match http::get(&url, SIDECAR_TIMEOUT).await {
                Err(HttpError::Status { status, body }) if status.is_server_error() => Some(body),
                _ => None,
            })
        };
        let known = &self.cluster.backup_errors;
        let response = known.get(self, sidecar, "", LIST_TTL, ask).await;
        response.value?.as_ref().clone()
    }

    /// The configuration of a broker, without its secrets.
    pub(crate) async fn broker_config(
        &self,
        address: &str,
    ) -> CachedAdminResponse<BTreeMap<String, String>> {
        let broker = address.to_owned();
        let ask = |admin: AdminClient| async move {
            let mut values = admin.broker_config(&broker).await?.values;
            redact(&mut values);
            Ok(values)
        };
        let known = &self.cluster.broker_configs;
        known.get(self, address, "", LONG_TTL, ask).await
    }

    pub(crate) async fn name_server_addresses(&self) -> CachedAdminResponse<Vec<String>> {
        let ask = |admin: AdminClient| async move {
            let addresses = admin.name_server_addresses().await?;
            let sorted: BTreeSet<String> = addresses.iter().map(ToString::to_string).collect();
            Ok(sorted.into_iter().collect())
        };
        let known = &self.cluster.name_server_addresses;
        known.get(self, NAME_SERVERS, "", DETAIL_TTL, ask).await
    }

    /// What each name server says by itself, with its address.
    pub(crate) async fn name_servers(
        &self,
    ) -> Vec<(String, CachedAdminResponse<NameServerReport>)> {
        let addresses = self.name_server_addresses().await.value.unwrap_or_default();
        let asked = addresses.iter().map(async |address| {
            let server = address.clone();
            let ask = |admin: AdminClient| async move {
                let began = Instant::now();
                let (cluster, missing_groups) =
                    admin.cluster_info_and_missing_groups(&server).await?;
                Ok(NameServerReport {
                    cluster,
                    missing_groups,
                    latency_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
                })
            };
            let known = &self.cluster.name_server_reports;
            let report = known.get(self, address, "", DETAIL_TTL, ask).await;
            (address.clone(), report)
        });
        join_all(asked).await
    }

    /// The controller in a name server. One without a controller refuses.
    pub(crate) async fn controller(
        &self,
        address: &str,
    ) -> CachedAdminResponse<GetMetaDataResponseHeader> {
        let server = address.to_owned();
        let ask = |admin: AdminClient| async move { admin.controller_metadata(&server).await };
        let known = &self.cluster.controllers;
        known.get(self, address, "", DETAIL_TTL, ask).await
    }

    /// The users of one of so many brokers, by name.
    pub(crate) async fn users(
        &self,
        address: &str,
        brokers: usize,
    ) -> CachedAdminResponse<BTreeMap<String, UserSettings>> {
        let broker = address.to_owned();
        let ask = |admin: AdminClient| async move {
            let (users, acls) =
                futures::join!(admin.users(&broker, ""), admin.acls(&broker, "", ""));
            let users = unless_forbidden(users)?;
            let acls = unless_forbidden(acls)?;
            Ok(user_settings(
                users.unwrap_or_default(),
                acls.unwrap_or_default(),
            ))
        };
        let known = &self.cluster.users;
        let fresh = cluster_wide_ttl(brokers, 8);
        known.get(self, address, "", fresh, ask).await
    }

    /// The topics with a quota on one of so many brokers, and the version of its table.
    pub(crate) async fn topic_quotas(
        &self,
        address: &str,
        brokers: usize,
    ) -> CachedAdminResponse<(DataVersion, BTreeMap<String, Quota>)> {
        let broker = address.to_owned();
        let last = self.cluster.topic_quotas.last(address, "");
        let ask = |admin: AdminClient| async move {
            let version = last.as_ref().map(|last| last.0);
            let Some(table) = admin.changed_topic_configs(&broker, version).await? else {
                return Ok(last.as_deref().cloned().unwrap_or_default());
            };
            let topics = table.topic_config_table.into_iter();
            Ok((
                table.data_version,
                quotas_in(topics.map(|(name, topic)| (name, topic.attributes))),
            ))
        };
        let known = &self.cluster.topic_quotas;
        let fresh = cluster_wide_ttl(brokers, 8);
        known.get(self, address, "", fresh, ask).await
    }

    /// The same for consumer groups.
    pub(crate) async fn group_quotas(
        &self,
        address: &str,
        brokers: usize,
    ) -> CachedAdminResponse<(DataVersion, BTreeMap<String, Quota>)> {
        let broker = address.to_owned();
        let last = self.cluster.group_quotas.last(address, "");
        let ask = |admin: AdminClient| async move {
            let version = last.as_ref().map(|last| last.0);
            let Some(table) = admin.changed_subscription_groups(&broker, version).await? else {
                return Ok(last.as_deref().cloned().unwrap_or_default());
            };
            let groups = table.subscription_group_table.into_iter();
            Ok((
                table.data_version,
                quotas_in(groups.map(|(name, group)| (name, group.attributes))),
            ))
        };
        let known = &self.cluster.group_quotas;
        let fresh = cluster_wide_ttl(brokers, 8);
        known.get(self, address, "", fresh, ask).await
    }

    /// The offsets of all groups on one of so many brokers.
    pub(crate) async fn all_progress(
        &self,
        address: &str,
        brokers: usize,
    ) -> CachedAdminResponse<ConsumeStatsList> {
        let broker = address.to_owned();
        let ask = |admin: AdminClient| async move {
            // A broker with very many groups may be too slow for this, but not for the rest.
            let told = admin.broker_consume_stats(&broker, false).await;
            told.map_err(|error| as_refusal(&broker, error))
        };
        let known = &self.cluster.all_consume_progress;
        let fresh = known.last(address, "").map_or(LIST_TTL, |last| {
            let groups = last.consume_stats_list.iter().flat_map(BTreeMap::values);
            let queues: usize = groups.flatten().map(|s| s.offset_table.len()).sum();
            overview_ttl(brokers * (1 + queues / ROWS_PER_REQUEST))
        });
        let fresh = fresh.max(overview_ttl(brokers));
        known.get(self, address, "", fresh, ask).await
    }

    /// Adds the statistics of all masters, with the times of their responses, to the history of a
    /// group, and reads it.
    pub(crate) fn with_history<T>(
        &self,
        group: &str,
        reports: &[(i64, &ConsumeStats)],
        read: impl FnOnce(&ConsumerGroupHistory) -> T,
    ) -> T {
        // Anybody can ask for a group that does not exist.
        if reports.iter().all(|(_, s)| s.offset_table.is_empty()) {
            return read(&ConsumerGroupHistory::default());
        }
        let mut histories = self.cluster.offset_histories.lock();
        let now = Instant::now();
        if histories.swept_at.is_none_or(|at| now - at >= LONG_TTL) {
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
        let route = self.route_within(&topic, DETAIL_TTL).await.value?;
        self.sum_dead_letters(&topic, route.as_ref().as_ref(), DETAIL_TTL)
            .await
    }

    /// The same for each group with a dead-letter topic; `None` if the topics are not known.
    pub(crate) async fn all_dead_letters(
        &self,
    ) -> Option<BTreeMap<String, Option<DeadLetterSummary>>> {
        let last = self.cluster.topics.last(NAME_SERVERS, "");
        let fresh = overview_ttl(last.map_or(0, |names| names.len()) / ROWS_PER_REQUEST);
        let names = self.topics_within(fresh).await.value?;
        let topics: Vec<(&String, &str)> = names
            .iter()
            .filter_map(|name| Some((name, name.strip_prefix(DLQ_GROUP_TOPIC_PREFIX)?)))
            .collect();
        let fresh = overview_ttl(topics.len());
        let routes = join_all(topics.iter().map(|t| self.route_within(t.0, fresh))).await;
        let known = routes.iter().filter_map(|route| route.value.as_deref());
        let fresh = overview_ttl(known.flatten().map(|route| route.broker_datas.len()).sum());
        let mut sums = Vec::new();
        for ((topic, _), route) in topics.iter().zip(&routes) {
            sums.push(async move {
                let route = route.value.as_deref()?.as_ref();
                self.sum_dead_letters(topic, route, fresh).await
            });
        }
        let sums = join_all(sums).await;
        Some(topics.iter().map(|t| t.1.to_owned()).zip(sums).collect())
    }

    async fn sum_dead_letters(
        &self,
        topic: &str,
        route: Option<&TopicRouteData>,
        fresh: Duration,
    ) -> Option<DeadLetterSummary> {
        let brokers = route.map(route_brokers).unwrap_or_default();
        let stats = join_all(
            brokers
                .values()
                .map(|at| self.topic_stats(at, topic, fresh)),
        )
        .await;
        let tables: Option<Vec<_>> = stats.iter().map(|known| known.value.as_deref()).collect();
        tables.map(DeadLetterSummary::of)
    }

    pub(crate) async fn topics(&self) -> CachedAdminResponse<BTreeSet<String>> {
        self.topics_within(DETAIL_TTL).await
    }

    async fn topics_within(&self, fresh: Duration) -> CachedAdminResponse<BTreeSet<String>> {
        let ask = |admin: AdminClient| async move { Ok(admin.topic_list().await?.topic_list) };
        self.cluster
            .topics
            .get(self, NAME_SERVERS, "", fresh, ask)
            .await
    }

    pub(crate) async fn route(&self, topic: &str) -> CachedAdminResponse<Option<TopicRouteData>> {
        let last = self.cluster.routes.last(NAME_SERVERS, topic);
        let brokers = last.iter().flat_map(|route| &**route);
        let mut addresses = brokers
            .flat_map(|route| &route.broker_datas)
            .flat_map(|data| data.broker_addrs.values());
        // Another broker may have become master.
        let is_doubtful = {
            let silent = self.client.unresponsive_servers.lock();
            addresses.any(|address| silent.contains_key(address))
        };
        let fresh = if is_doubtful { DETAIL_TTL } else { LONG_TTL };
        self.route_within(topic, fresh).await
    }

    async fn route_within(
        &self,
        topic: &str,
        fresh: Duration,
    ) -> CachedAdminResponse<Option<TopicRouteData>> {
        let name = topic.to_owned();
        let ask = |admin: AdminClient| async move { admin.topic_route(&name).await };
        self.cluster
            .routes
            .get(self, NAME_SERVERS, topic, fresh, ask)
            .await
    }

    pub(crate) async fn topic_config(
        &self,
        address: &str,
        topic: &str,
    ) -> CachedAdminResponse<Option<TopicConfig>> {
        let broker = address.to_owned();
        let name = topic.to_owned();
        let ask = |admin: AdminClient| async move { admin.topic_config(&broker, &name).await };
        self.cluster
            .topic_configs
            .get(self, address, topic, LONG_TTL, ask)
            .await
    }

    pub(crate) async fn topic_stats(
        &self,
        address: &str,
        topic: &str,
        fresh: Duration,
    ) -> CachedAdminResponse<TopicStatsTable> {
        let broker = address.to_owned();
        let name = topic.to_owned();
        let ask = |admin: AdminClient| async move { admin.topic_stats(&broker, &name).await };
        self.cluster
            .topic_stats
            .get(self, address, topic, fresh, ask)
            .await
    }

    pub(crate) async fn parent_topic(
        &self,
        address: &str,
        topic: &str,
    ) -> CachedAdminResponse<GetParentTopicInfoResponseBody> {
        let broker = address.to_owned();
        let name = topic.to_owned();
        let ask = |admin: AdminClient| async move { admin.parent_topic_info(&broker, &name).await };
        let known = &self.cluster.lite_parent_topics;
        known.get(self, address, topic, DETAIL_TTL, ask).await
    }

    pub(crate) async fn lite_topic(
        &self,
        address: &str,
        parent: &str,
        lite_topic: &str,
    ) -> CachedAdminResponse<GetLiteTopicInfoResponseBody> {
        let subject = format!("{parent}/{lite_topic}");
        let [broker, parent, name] = [address, parent, lite_topic].map(str::to_owned);
        let ask = |admin: AdminClient| async move {
            admin.lite_topic_info(&broker, &parent, &name).await
        };
        let known = &self.cluster.lite_topics;
        known.get(self, address, &subject, DETAIL_TTL, ask).await
    }

    /// The groups that consume a topic, and whether all masters have told theirs.
    pub(crate) async fn groups_of(&self, topic: &str) -> (BTreeSet<String>, bool) {
        let masters = self.masters().await.unwrap_or_default();
        let asked = masters.iter().map(|(_, address)| {
            let broker = address.clone();
            let name = topic.to_owned();
            let ask = |admin: AdminClient| async move {
                Ok(admin.topic_consume_by_who(&broker, &name).await?.group_list)
            };
            self.cluster
                .consumer_groups_by_topic
                .get(self, address, topic, LONG_TTL, ask)
        });
        let known = join_all(asked).await;
        let is_complete = !known.is_empty() && known.iter().all(|known| known.value.is_some());
        let groups = known
            .iter()
            .filter_map(|known| known.value.as_ref())
            .flat_map(|groups| groups.iter().cloned());
        (groups.collect(), is_complete)
    }

    /// The names of all groups, and the brokers that have not answered.
    pub(crate) async fn groups(
        &self,
    ) -> Result<(BTreeSet<String>, UnresponsiveBrokers), ClusterUnavailable> {
        let masters = self.masters().await?;
        let asked = masters.iter().map(|(_, address)| {
            let broker = address.clone();
            let last = self.cluster.consumer_groups.last(address, "");
            let ask = |admin: AdminClient| async move {
                let version = last.as_ref().map(|last| last.0);
                match (
                    admin.changed_subscription_groups(&broker, version).await?,
                    last,
                ) {
                    (Some(new), _) => Ok((
                        new.data_version,
                        new.subscription_group_table.into_keys().collect(),
                    )),
                    (None, Some(last)) => Ok((last.0, last.1.clone())),
                    (None, None) => Ok((DataVersion::default(), BTreeSet::new())),
                }
            };
            self.cluster
                .consumer_groups
                .get(self, address, "", LIST_TTL, ask)
        });
        let known = join_all(asked).await;
        let values = known.iter().filter_map(|known| known.value.as_ref());
        let names = values.flat_map(|groups| groups.1.iter().cloned()).collect();
        let brokers = masters.iter().map(|(broker, _)| broker);
        Ok((names, missing_brokers(brokers.zip(&known))))
    }

    pub(crate) async fn group_config(
        &self,
        address: &str,
        group: &str,
    ) -> CachedAdminResponse<Option<SubscriptionGroupConfig>> {
        let broker = address.to_owned();
        let name = group.to_owned();
        let ask =
            |admin: AdminClient| async move { admin.subscription_group(&broker, &name).await };
        self.cluster
            .consumer_group_configs
            .get(self, address, group, LONG_TTL, ask)
            .await
    }

    pub(crate) async fn progress(
        &self,
        address: &str,
        group: &str,
        fresh: Duration,
    ) -> CachedAdminResponse<BrokerConsumeProgress> {
        let broker = address.to_owned();
        let name = group.to_owned();
        let ask = |admin: AdminClient| async move { admin.consume_progress(&broker, &name).await };
        self.cluster
            .consume_progress
            .get(self, address, group, fresh, ask)
            .await
    }

    /// The connected consumers of a group; `None` within the response if there are none.
    pub(crate) async fn members(
        &self,
        address: &str,
        group: &str,
        fresh: Duration,
    ) -> CachedAdminResponse<Option<ConsumerConnection>> {
        let broker = address.to_owned();
        let name = group.to_owned();
        let ask =
            |admin: AdminClient| async move { admin.consumer_connection(&broker, &name).await };
        self.cluster
            .consumer_connections
            .get(self, address, group, fresh, ask)
            .await
    }

    /// What a consumer says of itself, through a broker that it is connected to.
    pub(crate) async fn consumer_running_info(
        &self,
        address: &str,
        group: &str,
        client: &str,
    ) -> CachedAdminResponse<ConsumerRunningInfo> {
        let broker = address.to_owned();
        let name = group.to_owned();
        let id = client.to_owned();
        let ask = |admin: AdminClient| async move {
            let told = admin.consumer_running_info(&broker, &name, &id, false);
            // If the client is slow, this says nothing about its broker.
            told.await.map_err(|error| as_refusal(&id, error))
        };
        let subject = format!("{group}\n{client}");
        self.cluster
            .running_info
            .get(self, address, &subject, DETAIL_TTL, ask)
            .await
    }

    /// The producers of one of so many brokers.
    pub(crate) async fn producers(
        &self,
        address: &str,
        brokers: usize,
    ) -> CachedAdminResponse<ProducerTableInfo> {
        let broker = address.to_owned();
        let ask = |admin: AdminClient| async move { admin.producers(&broker).await };
        self.cluster
            .producers
            .get(self, address, "", cluster_wide_ttl(brokers, 1), ask)
            .await
    }

    /// What one of so many brokers holds back.
    pub(crate) async fn pending_messages(
        &self,
        address: &str,
        brokers: usize,
    ) -> CachedAdminResponse<DelayedAndHalfMessageStats> {
        let broker = address.to_owned();
        let ask = |admin: AdminClient| async move {
            let (timers, levels, config, transactions) = futures::join!(
                admin.timer_metrics(&broker),
                admin.topic_stats(&broker, SCHEDULE_TOPIC),
                admin.broker_config(&broker),
                admin.consume_stats(&broker, TRANSACTION_CHECKS, Some(HALF_TOPIC)),
            );
            let timers = unless_forbidden(timers)?;
            Ok(DelayedAndHalfMessageStats {
                timer_message_count_by_topic: timers
                    .map(|topics| topics.into_iter().map(|(t, m)| (t, m.count)).collect()),
                delay_queues: unless_forbidden(levels)?,
                delay_levels: config
                    .ok()
                    .and_then(|c| c.values.get("messageDelayLevel").cloned()),
                half_queue_progress: unless_forbidden(transactions)?,
            })
        };
        self.cluster
            .delayed_and_half_stats
            .get(self, address, "", cluster_wide_ttl(brokers, 4), ask)
            .await
    }

    /// Searches that somebody has kept, by name.
    pub(crate) async fn saved_searches(&self) -> CachedAdminResponse<BTreeMap<String, String>> {
        let ask = |admin: AdminClient| async move { admin.kv_list(SEARCHES).await };
        self.cluster
            .saved_searches
            .get(self, NAME_SERVERS, "", DETAIL_TTL, ask)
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
        let ask = |admin: AdminClient| async move { admin.newest_tags(&broker, &sampled).await };
        let subject = format!("{}\n{}", queue.topic, queue.queue_id);
        self.cluster
            .newest_message_tags
            .get(self, address, &subject, LONG_TTL, ask)
            .await
    }

    /// Adds a value to a trend, and returns the trend: times in milliseconds, and values.
    pub(crate) fn trend(&self, name: String, value: Option<i64>) -> Vec<(i64, i64)> {
        let mut trends = self.cluster.lag_history_by_consumer_group.lock();
        let now = now_ms();
        if !trends.contains_key(&name) && trends.len() >= MAX_TRENDS {
            let forget = i64::try_from(EVICT_AFTER.as_millis()).unwrap_or(i64::MAX);
            trends.retain(|_, points| points.back().is_some_and(|last| now - last.0 < forget));
            if trends.len() >= MAX_TRENDS {
                return Vec::new();
            }
        }
        let points = trends.entry(name).or_default();
        let apart = i64::try_from(DETAIL_TTL.as_millis()).unwrap_or(0);
        if let Some(value) = value
            && points.back().is_none_or(|last| now - last.0 >= apart)
        {
            points.push_back((now, value));
            if points.len() > MAX_POINTS {
                points.pop_front();
            }
        }
        points.iter().copied().collect()
    }
}

/// An error after which the server does not count as unresponsive.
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

/// Sends a request unless the broker is known not to serve it. Returns the response, and whether
/// that is known now.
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

/// A broker that refuses a request has nothing of this kind, unless the user has no permission to
/// ask.
fn unless_forbidden<T>(response: Result<T, AdminError>) -> Result<Option<T>, AdminError> {
    match response {
        Ok(value) => Ok(Some(value)),
        Err(AdminError::Refused { code, .. }) if code != response_code::NO_PERMISSION => Ok(None),
        Err(error) => Err(error),
    }
}
