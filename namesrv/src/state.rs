//! The state that all connections of a name server share, and two background tasks. One task
//! unregisters brokers in batches, and the other expires brokers that have fallen silent.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use config::namesrv::{ConfigUpdateError, NamesrvConfig};
use config::properties::Properties;
use protocol::{RemotingCommand, request_code as request, response_code as response};
use remoting::http::HealthProbeFailure;
use remoting::{Connection, IgnoredNamespaceLog, LogThrottle, TlsContext};
use runtime::sync::{Mutex, RwLock};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::kv_config::{self, KvConfigManager, read_if_exists, write_atomically};
use crate::metrics::NamesrvMetrics;
use crate::route_info::{
    BrokerRegistration, BrokerUnregistration, ConnectionId, MinBrokerIdChange,
    RegisterBrokerResult, RegistrationError, RouteInfoManager, RouteInfoManagerOptions,
    WritePermChange,
};

/// The time from the name server's start until its first scan for brokers that have fallen silent,
/// as in upstream's `NamesrvController`.
const FIRST_SCAN: Duration = Duration::from_secs(5);
/// After this time, a name server reports that it is ready even if no broker has registered,
/// because the cluster may have no brokers yet.
const READY_WITHOUT_BROKERS: Duration = Duration::from_secs(5);

pub(crate) struct NamesrvState {
    pub(crate) config: ArcSwap<NamesrvConfig>,
    /// The route table. Its lock is held for one lookup, for one registration, or for one slice (a
    /// part of the topics) of a listing or of a large change. The lock is not held while a response
    /// is encoded.
    pub(crate) routes: RwLock<RouteInfoManager>,
    /// Held during [`Self::change_write_perm`], so that the slices of two changes do not alternate.
    write_perm_lock: Mutex<()>,
    /// The KV tables. Readers take no lock, so they never wait while the file is written.
    pub(crate) kv: ArcSwap<KvConfigManager>,
    kv_change_lock: Mutex<()>,
    /// Held while a [listing](crate::listing) is built, so that only one is built at a time.
    pub(crate) listing_lock: tokio::sync::Mutex<()>,
    pub(crate) metrics: NamesrvMetrics,
    pub(crate) tls: Arc<TlsContext>,
    pub(crate) ignored_namespaces: IgnoredNamespaceLog,
    /// The connections through which brokers have registered. They are needed to disconnect expired
    /// brokers, and to notify the members of a broker group (request code 905).
    broker_connections: Mutex<HashMap<ConnectionId, Weak<Connection>>>,
    unregistration_queue: mpsc::Sender<BrokerUnregistration>,
    has_any_broker_registered: AtomicBool,
    started: Instant,
    kv_failure_log_throttle: Mutex<LogThrottle>,
}

impl NamesrvState {
    pub(crate) fn new(
        config: NamesrvConfig,
        kv: KvConfigManager,
        tls: Arc<TlsContext>,
    ) -> (Arc<Self>, mpsc::Receiver<BrokerUnregistration>) {
        let capacity = usize::try_from(config.un_register_broker_queue_capacity)
            .unwrap_or(usize::MAX)
            .clamp(1, 1 << 20);
        let (unregistrations, receiver) = mpsc::channel(capacity);

        let state = Self {
            config: ArcSwap::from_pointee(config),
            routes: RwLock::default(),
            write_perm_lock: Mutex::default(),
            kv: ArcSwap::from_pointee(kv),
            kv_change_lock: Mutex::default(),
            listing_lock: tokio::sync::Mutex::default(),
            metrics: NamesrvMetrics::default(),
            tls,
            ignored_namespaces: IgnoredNamespaceLog::default(),
            broker_connections: Mutex::default(),
            unregistration_queue: unregistrations,
            has_any_broker_registered: AtomicBool::new(false),
            started: Instant::now(),
            kv_failure_log_throttle: Mutex::default(),
        };
        (Arc::new(state), receiver)
    }

    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the monotonic time in milliseconds. The wall clock is not used, because a jump of
    /// that clock could expire brokers.
    pub(crate) fn now_ms(&self) -> i64 {
        i64::try_from(self.uptime().as_millis()).unwrap_or(i64::MAX)
    }

    pub(crate) fn options(&self, config: &NamesrvConfig) -> RouteInfoManagerOptions {
        RouteInfoManagerOptions {
            support_acting_master: config.support_acting_master,
            delete_topic_with_registration: config.delete_topic_with_broker_registration,
            max_brokers: usize::try_from(config.max_brokers).unwrap_or(usize::MAX),
            max_routes: usize::try_from(config.max_routes).unwrap_or(usize::MAX),
        }
    }

    pub(crate) fn register(
        &self,
        registration: BrokerRegistration,
        connection: &Arc<Connection>,
        config: &NamesrvConfig,
    ) -> Result<RegisterBrokerResult, RegistrationError> {
        // Store the connection before adding the broker to the route table. This ensures that every
        // broker in the route table has an entry in `broker_connections`.
        self.broker_connections
            .lock()
            .insert(connection.id(), Arc::downgrade(connection));

        let mut result =
            self.routes
                .write()
                .register(registration, self.options(config), self.now_ms())?;

        self.has_any_broker_registered
            .store(true, Ordering::Release);
        self.notify_min_broker_id_changed(result.min_broker_id_change.take());
        Ok(result)
    }

    /// Changes the write permission of all routes of a broker group, and returns the number of the
    /// group's topics. Blocks the calling thread until all routes are changed.
    pub(crate) fn change_write_perm(&self, broker_name: &str, change: WritePermChange) -> usize {
        let _change_guard = self.write_perm_lock.lock();
        let mut topic_count = 0;
        let mut next_topic = Some(String::new());
        while let Some(topic) = next_topic {
            let mut routes = self.routes.write();
            next_topic =
                routes.change_write_perm_slice(broker_name, change, &topic, &mut topic_count);
        }
        topic_count
    }

    /// Queues an unregistration. Returns `false` if the queue is full.
    pub(crate) fn queue_unregistration(&self, unregistration: BrokerUnregistration) -> bool {
        self.unregistration_queue.try_send(unregistration).is_ok()
    }

    /// Unregisters the brokers that registered through a connection that has closed.
    pub(crate) fn connection_closed(&self, connection: ConnectionId) {
        self.broker_connections.lock().remove(&connection);
        let brokers = self.routes.read().registered_by(connection);
        if brokers.is_empty() {
            return;
        }

        // Queue the unregistrations. If the queue is full, apply the remaining unregistrations
        // right away, so that no dead broker stays in the routes. `run_unregistrations` later
        // finishes the cleanup of those brokers' routes.
        let mut overflow = Vec::new();
        for broker in brokers {
            let is_queued = self.queue_unregistration(broker.clone());
            if !is_queued {
                overflow.push(broker);
            }
        }
        if !overflow.is_empty() {
            self.unregister(&overflow);
        }
    }

    fn unregister(&self, batch: &[BrokerUnregistration]) {
        for broker in batch {
            tracing::info!(
                "the broker {} of {} (brokerId {}) has left",
                broker.broker_addr,
                broker.broker_name,
                broker.broker_id
            );
        }

        let notices = self.routes.write().unregister(batch);
        self.notify_min_broker_id_changed(notices);
    }

    /// Finishes updating the routes of unregistered brokers. Other tasks run between the slices.
    async fn clean_up_routes(&self) {
        while self.routes.write().clean_up_slice() {
            tokio::task::yield_now().await;
        }
    }

    fn notify_min_broker_id_changed(&self, notices: impl IntoIterator<Item = MinBrokerIdChange>) {
        if !self.config.load().notify_min_broker_id_changed {
            return;
        }

        for notice in notices {
            let mut command = RemotingCommand::request(request::NOTIFY_MIN_BROKER_ID_CHANGE)
                .with_ext("minBrokerId", notice.min_broker_id.to_string())
                .with_ext("brokerName", notice.broker_name)
                .with_ext("minBrokerAddr", notice.min_broker_addr);
            if let Some(addr) = notice.offline_broker_addr {
                command = command.with_ext("offlineBrokerAddr", addr);
            }
            if let Some(addr) = notice.ha_broker_addr {
                command = command.with_ext("haBrokerAddr", addr);
            }

            let connections = self.broker_connections.lock();
            for connection in notice
                .recipients
                .iter()
                .filter_map(|id| connections.get(id)?.upgrade())
            {
                connection.oneway(command.clone());
            }
        }
    }

    /// Removes the brokers that have been silent for longer than their timeout at `now_ms`, and
    /// closes their connections.
    pub(crate) fn expire(&self, now_ms: i64) {
        // Usually no broker has expired. So search with the read lock first, which does not block
        // route requests.
        if self.routes.read().expired(now_ms).is_empty() {
            return;
        }

        // Search again, and remove the expired brokers, under one write lock. Otherwise a broker
        // that registers between the search and the removal would be removed wrongly.
        let (expired, min_broker_id_notices) = {
            let mut routes = self.routes.write();
            let expired = routes.expired(now_ms);
            let min_broker_id_notices = routes.unregister(&expired);
            (expired, min_broker_id_notices)
        };

        // Close the connection of each expired broker.
        for broker in &expired {
            tracing::warn!(
                "removed the broker {} of {} (brokerId {}), which has been silent for too long",
                broker.broker_addr,
                broker.broker_name,
                broker.broker_id
            );
            let connection = broker
                .observed_connection
                .and_then(|id| self.broker_connections.lock().get(&id)?.upgrade());
            if let Some(connection) = connection {
                connection.close();
            }
        }

        self.notify_min_broker_id_changed(min_broker_id_notices);
    }

    /// Applies queued unregistrations until `shutdown` is cancelled. All unregistrations that are
    /// in the queue at one time are applied as one batch.
    pub(crate) async fn run_unregistrations(
        self: Arc<Self>,
        mut queue: mpsc::Receiver<BrokerUnregistration>,
        shutdown: CancellationToken,
    ) {
        let mut batch = Vec::new();
        loop {
            tokio::select! {
                received = queue.recv_many(&mut batch, queue.max_capacity()) => {
                    if received == 0 {
                        return;
                    }
                }
                () = shutdown.cancelled() => return,
            }
            self.unregister(&batch);
            batch.clear();
            self.clean_up_routes().await;
        }
    }

    /// Periodically expires silent brokers, until `shutdown`.
    pub(crate) async fn run_scan(self: Arc<Self>, shutdown: CancellationToken) {
        let mut pause = FIRST_SCAN;
        while shutdown
            .run_until_cancelled(tokio::time::sleep(pause))
            .await
            .is_some()
        {
            self.expire(self.now_ms());
            self.clean_up_routes().await;
            pause =
                Duration::from_millis(self.config.load().scan_not_active_broker_interval.max(1));
        }
    }

    /// Applies `change` to a copy of the KV tables, and replaces the tables with that copy if the
    /// change succeeds. Returns the response to the request. Blocks while the file is written.
    pub(crate) fn change_kv(
        &self,
        change: impl FnOnce(&mut KvConfigManager) -> Result<(), kv_config::KvConfigError>,
    ) -> RemotingCommand {
        let _change_guard = self.kv_change_lock.lock();
        let mut tables = KvConfigManager::clone(&self.kv.load());
        let result = change(&mut tables).map(|()| self.kv.store(Arc::new(tables)));
        self.kv_change_response(result)
    }

    /// Turns the result of a KV change into a response. A failure is also logged, because the
    /// client may ignore the response.
    fn kv_change_response(&self, result: Result<(), kv_config::KvConfigError>) -> RemotingCommand {
        let mut failure_log_throttle = self.kv_failure_log_throttle.lock();
        let Err(error) = result else {
            if failure_log_throttle
                .record_success(Instant::now())
                .is_some()
            {
                tracing::info!("the KV tables are saved again");
            }
            return RemotingCommand::response(response::SUCCESS);
        };

        if failure_log_throttle.record_failure(Instant::now(), &error.to_string()) {
            tracing::error!("a change of the KV tables was refused: {error}");
        }
        RemotingCommand::error(response::SYSTEM_ERROR, error.to_string())
    }

    /// UPDATE_NAMESRV_CONFIG (318): applies `properties` to the running configuration, and saves
    /// the result to the configuration file. If the file cannot be written, the change still takes
    /// effect in memory, and the response's remark says so.
    pub(crate) fn update_config(&self, properties: &Properties) -> RemotingCommand {
        let (new_config, warnings) = match self.config.load().updated(properties) {
            Ok(updated) => updated,
            Err(e @ ConfigUpdateError::BlackListed) => {
                return RemotingCommand::error(response::NO_PERMISSION, e.to_string());
            }
            Err(e) => return RemotingCommand::error(response::SYSTEM_ERROR, e.to_string()),
        };

        // Rewrite the file. `to_file` needs the old content, because it copies the secrets from
        // there.
        let path = new_config.config_store_path.clone();
        let write_result = read_if_exists(&path).and_then(|old_content| {
            let text = new_config.to_file(&old_content.unwrap_or_default());
            write_atomically(&path, text.map_err(std::io::Error::other)?.as_bytes())
        });
        self.config.store(Arc::new(new_config));

        // From here on, the request succeeds. Warnings and a failed write are only logged and
        // returned in the response's remark.
        let mut remarks: Vec<String> = warnings.iter().map(ToString::to_string).collect();
        if let Err(e) = write_result {
            remarks.push(format!(
                "changed in memory only: cannot write {}: {e}",
                path.display()
            ));
        }
        for remark in &remarks {
            tracing::warn!("{remark}");
        }

        let mut reply = RemotingCommand::response(response::SUCCESS);
        reply.remark = (!remarks.is_empty()).then(|| remarks.join("; "));
        reply
    }

    pub(crate) fn ready(&self) -> Result<(), HealthProbeFailure> {
        if self.has_any_broker_registered.load(Ordering::Acquire)
            || self.uptime() >= READY_WITHOUT_BROKERS
        {
            return Ok(());
        }
        Err(HealthProbeFailure::new("no broker has registered yet"))
    }
}

#[cfg(test)]
mod tests {
    use protocol::body::TopicConfig;

    use super::*;
    use crate::route_info::{DEFAULT_BROKER_EXPIRED_MS, ROUTES_PER_SLICE};

    fn state() -> (
        Arc<NamesrvState>,
        mpsc::Receiver<BrokerUnregistration>,
        tempfile::TempDir,
    ) {
        let directory = tempfile::tempdir().unwrap();
        let config = NamesrvConfig {
            un_register_broker_queue_capacity: 1,
            ..NamesrvConfig::default()
        };
        let kv = KvConfigManager::load(&directory.path().join("kv.json")).unwrap();
        let (state, waiting) = NamesrvState::new(config, kv, TlsContext::disabled());
        (state, waiting, directory)
    }

    fn register(state: &NamesrvState, name: &str) -> Arc<Connection> {
        register_topics(state, name, 2)
    }

    fn register_topics(state: &NamesrvState, name: &str, topic_count: usize) -> Arc<Connection> {
        let address = "127.0.0.1:1".parse().unwrap();
        let connection = Connection::detached(address, address);
        let registration = BrokerRegistration {
            cluster: "c".to_owned(),
            broker_name: name.to_owned(),
            broker_addr: format!("{name}:1"),
            topics: (0..topic_count)
                .map(|number| format!("T{number}"))
                .map(|topic| (topic.clone(), TopicConfig::new(&topic, 4, 6)))
                .collect(),
            connection: connection.id(),
            ..BrokerRegistration::default()
        };
        let config = state.config.load();
        state.register(registration, &connection, &config).unwrap();
        connection
    }

    #[test]
    fn silent_brokers_expire_and_their_connections_are_closed() {
        let (state, _waiting, _directory) = state();
        let connection = register(&state, "b");
        state.expire(state.now_ms());
        assert!(connection.is_open() && state.routes.read().sizes().brokers == 1);
        state.expire(state.now_ms() + DEFAULT_BROKER_EXPIRED_MS + 1);
        assert!(!connection.is_open());
        assert_eq!(state.routes.read().sizes().broker_names, 0);
    }

    #[test]
    fn a_full_queue_keeps_no_dead_broker_in_the_routes() {
        let (state, mut waiting, _directory) = state();
        let first = register(&state, "a");
        let second = register(&state, "b");
        assert!(state.ready().is_ok());
        state.connection_closed(first.id());
        state.connection_closed(second.id());
        assert_eq!(
            waiting.try_recv().unwrap().broker_name,
            "a",
            "waits for its batch"
        );
        assert_eq!(
            state.routes.read().sizes().broker_names,
            1,
            "the second found the queue full and left at once"
        );
        assert!(state.broker_connections.lock().is_empty());
    }

    #[test]
    fn a_change_of_permissions_reaches_the_topics_of_all_slices() {
        let (state, _waiting, _directory) = state();
        let topic_count = 2 * ROUTES_PER_SLICE + 1;
        register_topics(&state, "b", topic_count);
        assert_eq!(
            state.change_write_perm("b", WritePermChange::Wipe),
            topic_count
        );
    }

    #[tokio::test]
    async fn unregistrations_are_applied_by_their_task_until_shutdown() {
        let (state, waiting, _directory) = state();
        let connection = register_topics(&state, "b", 2 * ROUTES_PER_SLICE + 1);
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(state.clone().run_unregistrations(waiting, shutdown.clone()));
        state.connection_closed(connection.id());
        while state.routes.read().sizes().brokers > 0 {
            tokio::task::yield_now().await;
        }
        shutdown.cancel();
        task.await.unwrap();
        assert_eq!(state.routes.read().sizes().topics, 0);
    }
}
