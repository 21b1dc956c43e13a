//! Tracks the slaves of a master: how much of the log each slave has, and up to which position
//! enough slaves have replicated the log.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use config::broker::BrokerConfig;
use runtime::sync::Mutex;
use store::Clock;

/// The addresses of a master that is catching up with its slaves. No name server lists it yet.
#[derive(Clone, Debug)]
pub struct StartingMaster {
    /// The address at which clients reach the master's main port.
    pub for_clients: String,
    /// The address at which other brokers reach the master's main port.
    pub for_brokers: String,
}

/// The conditions that must hold before a synchronous master acknowledges a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InSyncReplicaPolicy {
    /// Number of replicas that must have a message, including the master.
    pub in_sync_replicas: usize,
    /// Minimum number of replicas, including the master, that must be in sync.
    pub min_in_sync_replicas: usize,
    /// If set, a message is acknowledged only when every in-sync slave has it.
    pub needs_all_acks: bool,
    /// If set, the required number of copies of a message drops to the number of replicas that are
    /// in sync. It never drops below `min_in_sync_replicas`.
    pub auto_in_sync_replicas: bool,
    /// The maximum number of bytes by which a slave may lag behind the master and still count as in
    /// sync.
    pub max_gap_bytes: u64,
}

impl InSyncReplicaPolicy {
    /// Derives the policy from the configuration. As in RocketMQ 4.9, the policy always requires
    /// that a message reaches at least one slave before the message is acknowledged.
    pub fn new(config: &BrokerConfig) -> Self {
        let count = |n: i32| usize::try_from(n).unwrap_or(0).max(2);
        Self {
            in_sync_replicas: count(config.in_sync_replicas.max(config.min_in_sync_replicas)),
            min_in_sync_replicas: count(config.min_in_sync_replicas),
            needs_all_acks: config.all_ack_in_sync_state_set,
            auto_in_sync_replicas: config.enable_auto_in_sync_replicas,
            max_gap_bytes: u64::try_from(config.ha_max_gap_not_in_sync).unwrap_or(0),
        }
    }
}

/// The replication progress that follows from the reports of all slaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InSyncReplicaStatus {
    /// Number of connected slaves that are in sync.
    pub in_sync_slaves: usize,
    /// The log position that the required number of slaves have reached; `None` if too few slaves
    /// are connected.
    pub replicated_offset: Option<u64>,
}

/// Computes how many slaves are in sync, and up to which position the log is replicated.
///
/// `acked` are the positions that the connected slaves have reported, and `end` is the end of the
/// master's log.
pub fn evaluate(acked: &mut [u64], end: u64, policy: &InSyncReplicaPolicy) -> InSyncReplicaStatus {
    acked.sort_unstable_by(|a, b| b.cmp(a));
    let in_sync_slaves = acked
        .iter()
        .take_while(|acked| end.saturating_sub(**acked) <= policy.max_gap_bytes)
        .count();

    // `in_sync_replicas` includes the master, so subtract one to get the number of slaves.
    let mut required_slaves = policy.in_sync_replicas - 1;
    if policy.auto_in_sync_replicas {
        required_slaves = required_slaves
            .min(in_sync_slaves)
            .max(policy.min_in_sync_replicas - 1);
    }
    if policy.needs_all_acks {
        required_slaves = in_sync_slaves.max(policy.min_in_sync_replicas - 1);
    }

    // `acked` is sorted in descending order. So at least `required_slaves` slaves have reached the
    // position at the index `required_slaves - 1`.
    InSyncReplicaStatus {
        in_sync_slaves,
        replicated_offset: acked.get(required_slaves - 1).copied(),
    }
}

/// A connected slave.
#[derive(Debug)]
pub struct SlaveReplica {
    /// The slave's address on this connection.
    pub peer: SocketAddr,
    /// The slave's broker id in controller mode.
    pub replica_id: Option<u64>,
    /// The end of the slave's log, according to its last report.
    pub acked_offset: AtomicU64,
    /// Time of the slave's last report, in ms since 1970.
    pub acked_at_ms: AtomicI64,
    /// Position of the next chunk to send to the slave.
    pub sent_offset: AtomicU64,
    /// Bytes of the log that were sent to the slave.
    pub transferred_bytes: AtomicU64,
    /// Bytes sent in the last full second.
    pub bytes_per_second: AtomicU64,
}

impl SlaveReplica {
    /// A slave whose log ends at this position.
    pub fn new(peer: SocketAddr, position: u64, now_ms: i64) -> Self {
        Self {
            peer,
            replica_id: None,
            acked_offset: AtomicU64::new(position),
            acked_at_ms: AtomicI64::new(now_ms),
            sent_offset: AtomicU64::new(position),
            transferred_bytes: AtomicU64::new(0),
            bytes_per_second: AtomicU64::new(0),
        }
    }
}

/// Maximum number of slaves whose addresses are recorded. A group has only a few.
const MAX_SLAVE_ADDRESSES: usize = 64;
/// How long a disconnected slave still counts as a replica. During this period, the slave is
/// expected to reconnect. The period does not apply if `totalReplicas` sets the number of replicas.
const SLAVE_RETURN_PERIOD: Duration = Duration::from_secs(3600);
/// The value of [`SlaveReplicaSet::in_sync_replicated_offset`] while too few slaves are in sync.
const NOT_REPLICATED: i64 = -1;

/// All connected slaves.
pub struct SlaveReplicaSet {
    clock: Arc<dyn Clock>,
    slaves: Mutex<Vec<Arc<SlaveReplica>>>,
    /// The number of slave hosts just before the most recent disconnect, and the time of that
    /// disconnect on the monotonic clock.
    host_count_before_loss: Mutex<(usize, Duration)>,
    /// The highest position that enough slaves have ever reported.
    max_replicated_offset: AtomicU64,
    /// The time at which this master's lease expires, in ms on the monotonic clock; 0 if there is
    /// no lease. Only an elected master with asynchronous replication holds a lease.
    master_lease_until_ms: AtomicU64,
    has_enough_in_sync: AtomicBool,
    /// The log position that the required number of currently connected slaves have reached, or
    /// [`NOT_REPLICATED`]. Unlike [`Self::max_replicated_offset`], this position can decrease.
    in_sync_replicated_offset: AtomicI64,
    /// Maps a slave's client-facing address to its broker-facing address. A slave is added when it
    /// contacts this broker to ask whether this broker is its master.
    internal_by_external_address: Mutex<BTreeMap<String, String>>,
    /// On a slave: the master that has most recently announced that it is starting.
    starting_master: Mutex<Option<StartingMaster>>,
}

impl SlaveReplicaSet {
    /// A set without slaves.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            slaves: Mutex::default(),
            host_count_before_loss: Mutex::default(),
            max_replicated_offset: AtomicU64::new(0),
            master_lease_until_ms: AtomicU64::new(0),
            has_enough_in_sync: AtomicBool::new(true),
            in_sync_replicated_offset: AtomicI64::new(NOT_REPLICATED),
            internal_by_external_address: Mutex::default(),
            starting_master: Mutex::default(),
        }
    }

    /// Sets the replicated position and the master's lease. Controller mode calls this instead of
    /// [`Self::evaluate`]. See [`controller::in_sync::MasterWatermarks`].
    pub fn set_watermarks(&self, replicated: u64, lease_until: Option<Duration>, has_enough: bool) {
        let until = lease_until.map_or(0, |until| until.as_millis() as u64);
        self.max_replicated_offset
            .store(replicated, Ordering::Release);
        self.master_lease_until_ms.store(until, Ordering::Release);
        self.has_enough_in_sync.store(has_enough, Ordering::Release);
    }

    /// False while an elected master has too few in-sync slaves to accept sends.
    pub fn has_enough_in_sync(&self) -> bool {
        self.has_enough_in_sync.load(Ordering::Acquire)
    }

    /// Records the client-facing and the broker-facing address of a slave that has contacted this
    /// broker. The mapping is needed because the name servers know only the slave's client-facing
    /// address.
    pub fn record_slave_address(&self, for_clients: &str, for_brokers: &str) {
        let mut addresses = self.internal_by_external_address.lock();
        if addresses.len() < MAX_SLAVE_ADDRESSES || addresses.contains_key(for_clients) {
            addresses.insert(for_clients.to_owned(), for_brokers.to_owned());
        }
    }

    /// Returns the broker-facing address of the slave with this client-facing address; `None` if
    /// that slave has never contacted this broker.
    pub fn address_for_brokers(&self, for_clients: &str) -> Option<String> {
        self.internal_by_external_address
            .lock()
            .get(for_clients)
            .cloned()
    }

    /// The client-facing addresses of the slaves that have contacted this broker since its start.
    pub fn slave_addresses(&self) -> Vec<String> {
        let addresses = self.internal_by_external_address.lock();
        addresses.keys().cloned().collect()
    }

    /// Records the addresses of a starting master that has contacted this slave.
    pub fn record_starting_master(&self, master: StartingMaster) {
        *self.starting_master.lock() = Some(master);
    }

    /// The starting master that has contacted this slave most recently. It may have begun to serve,
    /// or have stopped, since then.
    pub fn starting_master(&self) -> Option<StartingMaster> {
        self.starting_master.lock().clone()
    }

    /// Adds a connected slave.
    pub fn add(&self, replica: Arc<SlaveReplica>) {
        self.slaves.lock().push(replica);
    }

    /// Removes a slave whose connection has closed.
    pub fn remove(&self, replica: &Arc<SlaveReplica>) {
        let loss = (self.recent_slave_count(), self.clock.monotonic());
        *self.host_count_before_loss.lock() = loss;
        self.slaves
            .lock()
            .retain(|slave| !Arc::ptr_eq(slave, replica));
    }

    /// Returns the number of slaves, including those that have disconnected within the last hour.
    /// Hosts are counted rather than connections, because a slave may reconnect before its old
    /// connection is closed.
    pub fn recent_slave_count(&self) -> usize {
        let hosts = BTreeSet::from_iter(self.slaves().iter().map(|slave| slave.peer.ip())).len();
        let (hosts_before_loss, lost_at) = *self.host_count_before_loss.lock();
        if self.clock.monotonic() < lost_at + SLAVE_RETURN_PERIOD {
            hosts.max(hosts_before_loss)
        } else {
            hosts
        }
    }

    /// All connected slaves.
    pub fn slaves(&self) -> Vec<Arc<SlaveReplica>> {
        self.slaves.lock().clone()
    }

    /// Recomputes the replicated position from the reports of all slaves. Returns true if the
    /// position has advanced.
    pub fn evaluate(&self, end: u64, policy: &InSyncReplicaPolicy) -> bool {
        let slaves = self.slaves.lock();
        let mut acked: smallvec::SmallVec<u64, 8> = slaves
            .iter()
            .map(|replica| replica.acked_offset.load(Ordering::Relaxed))
            .collect();
        let status = evaluate(&mut acked, end, policy);

        let current_offset = status
            .replicated_offset
            .map_or(NOT_REPLICATED, |p| i64::try_from(p).unwrap_or(i64::MAX));
        self.in_sync_replicated_offset
            .store(current_offset, Ordering::Release);

        match status.replicated_offset {
            Some(offset) => {
                self.max_replicated_offset
                    .fetch_max(offset, Ordering::AcqRel)
                    < offset
            }
            None => false,
        }
    }

    /// Returns the position up to which enough slaves have the log. The position does not decrease
    /// when slaves disconnect. While this master holds a lease, the result is `u64::MAX`, because
    /// the master then acknowledges messages without waiting for a slave.
    pub fn replicated_position(&self) -> u64 {
        let lease_until_ms = self.master_lease_until_ms.load(Ordering::Acquire);
        if lease_until_ms > 0 && self.clock.monotonic() < Duration::from_millis(lease_until_ms) {
            return u64::MAX;
        }
        self.max_replicated_offset.load(Ordering::Acquire)
    }

    /// Whether enough slaves are available to replicate a record that ends at `end`. If so, the
    /// send request waits until these slaves have the record. If not, the request gets the response
    /// SLAVE_NOT_AVAILABLE.
    pub fn has_slaves_to_wait_for(&self, config: &BrokerConfig, end: u64) -> bool {
        let max_gap = u64::try_from(config.ha_max_gap_not_in_sync).unwrap_or(0);
        self.available(end, max_gap)
    }

    /// Whether the required number of slaves is connected and at most `max_gap` bytes behind `end`.
    pub fn available(&self, end: u64, max_gap: u64) -> bool {
        let current = self.in_sync_replicated_offset.load(Ordering::Acquire);
        u64::try_from(current).is_ok_and(|reached| end.saturating_sub(reached) <= max_gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> InSyncReplicaPolicy {
        let mut config = BrokerConfig::default();
        config
            .apply_file(std::path::Path::new("x"), text.as_bytes())
            .unwrap();
        InSyncReplicaPolicy::new(&config)
    }

    fn verdict(acked: &[u64], text: &str) -> (usize, Option<u64>) {
        let text = format!("haMaxGapNotInSync=100\n{text}");
        let verdict = evaluate(&mut acked.to_vec(), 1_000, &rule(&text));
        (verdict.in_sync_slaves, verdict.replicated_offset)
    }

    #[test]
    fn one_slave_ack_is_required_even_when_5x_would_require_none() {
        assert_eq!(verdict(&[], ""), (0, None));
        assert_eq!(verdict(&[950], ""), (1, Some(950)));
        assert_eq!(verdict(&[10, 980, 950], ""), (2, Some(980)));
        assert_eq!(verdict(&[10], "inSyncReplicas=1\n"), (0, Some(10)));
    }

    #[test]
    fn more_replicas_are_required_when_configured() {
        assert_eq!(verdict(&[950], "inSyncReplicas=3\n"), (1, None));
        assert_eq!(verdict(&[950, 990], "inSyncReplicas=3\n"), (2, Some(950)));
        assert_eq!(
            verdict(&[950, 990], "inSyncReplicas=2\nminInSyncReplicas=3\n"),
            (2, Some(950))
        );
    }

    #[test]
    fn the_required_replicas_adapt_to_the_in_sync_slaves() {
        let auto = "inSyncReplicas=3\nenableAutoInSyncReplicas=true\n";
        assert_eq!(verdict(&[990, 970], auto), (2, Some(970)));
        assert_eq!(verdict(&[990, 100], auto), (1, Some(990)));
        assert_eq!(verdict(&[100], auto), (0, Some(100)));
        assert_eq!(verdict(&[], auto), (0, None));
        let all = "allAckInSyncStateSet=true\n";
        assert_eq!(verdict(&[990, 970, 940], all), (3, Some(940)));
        assert_eq!(verdict(&[990, 970, 100], all), (2, Some(970)));
    }

    #[test]
    fn the_replicated_position_never_decreases_and_current_slaves_decide_whether_to_wait() {
        let replicas = SlaveReplicaSet::new(Arc::new(store::SystemClock));
        let peer = "10.0.0.1:1".parse().unwrap();
        let one = Arc::new(SlaveReplica::new(peer, 500, 0));
        let rule = rule("haMaxGapNotInSync=100\n");
        assert!(!replicas.evaluate(500, &rule));
        assert!(!replicas.available(500, 100));
        replicas.add(Arc::clone(&one));
        assert!(replicas.evaluate(500, &rule));
        assert_eq!(replicas.replicated_position(), 500);
        assert!(replicas.available(600, 100));
        assert!(!replicas.available(601, 100));
        replicas.remove(&one);
        assert_eq!(replicas.recent_slave_count(), 1);
        assert!(!replicas.evaluate(600, &rule));
        assert_eq!(replicas.replicated_position(), 500);
        assert!(!replicas.available(500, 100));
    }
}
