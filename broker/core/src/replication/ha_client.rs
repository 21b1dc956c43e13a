//! The state of a slave's connection to its master, for probes, metrics and requests.

use runtime::sync::Mutex;

/// The state of a slave's replication connection to its master.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HaClientStatus {
    /// The master's replication address, if the slave is connected to a master.
    pub master_ha_address: Option<String>,
    /// The broker address that a restarted master has announced to this slave with
    /// EXCHANGE_BROKER_HA_INFO. The address is kept until a name server lists that master.
    pub announced_master_address: Option<String>,
    /// Whether the connection is open.
    pub connected: bool,
    /// Whether anything has been received on the connection. An open connection alone proves
    /// little, because the kernel of a frozen master still accepts connections.
    pub has_heard_master: bool,
    /// Whether the master is a RocketCluster broker.
    pub is_rocketcluster_master: bool,
    /// Why the connection is not open.
    pub disconnect_reason: Option<String>,
    /// The last known end of the master's log.
    pub master_max_offset: Option<u64>,
    /// The number of log bytes received since the broker started.
    pub received_bytes: u64,
    /// Bytes received in the last full second.
    pub bytes_per_second: u64,
    /// When data was last received from the master, in ms since 1970.
    pub last_read_ms: i64,
    /// When data was last sent to the master.
    pub last_write_ms: i64,
    /// Number of connections that were opened.
    pub connect_count: u64,
    /// Number of connections that broke or could not be opened.
    pub failure_count: u64,
    /// Whether the slave has refused the master's log because the two brokers' logs have nothing in
    /// common. `None` if the logs have not been compared yet.
    pub is_master_log_unrelated: Option<bool>,
    /// Bytes that were truncated from this slave's log because the master did not have them.
    pub truncated_bytes: u64,
}

/// Why a slave with a fixed role is not ready.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SlaveNotReadyReason {
    /// The connection is not open. Contains [`HaClientStatus::disconnect_reason`].
    #[error("not connected to its master: {}", .0.as_deref().unwrap_or("not tried yet"))]
    Disconnected(Option<String>),
    /// The master has not yet reported where its log ends.
    #[error("the end of the master's log is not known yet")]
    MasterEndUnknown,
    /// The slave is this many bytes behind its master, which is more than allowed.
    #[error("{0} bytes behind its master")]
    Lagging(u64),
}

/// A [`HaClientStatus`] that is shared between threads.
#[derive(Debug, Default)]
pub struct SharedHaClientStatus(Mutex<HaClientStatus>);

impl SharedHaClientStatus {
    /// The current state.
    pub fn status(&self) -> HaClientStatus {
        self.0.lock().clone()
    }

    /// Changes the state under the lock.
    pub fn update(&self, change: impl FnOnce(&mut HaClientStatus)) {
        change(&mut self.0.lock());
    }

    /// Notes that the connection is not open, with the reason.
    pub fn set_disconnected(&self, reason: String) {
        self.update(|ha_client| {
            ha_client.connected = false;
            ha_client.has_heard_master = false;
            ha_client.failure_count += 1;
            ha_client.bytes_per_second = 0;
            // The next connection compares the slave's log with the master's log again. So if the
            // logs were found to be related, forget that result. If they were found to be
            // unrelated, keep that result in the status until the next comparison.
            ha_client.is_master_log_unrelated = ha_client
                .is_master_log_unrelated
                .filter(|is_unrelated| *is_unrelated);
            ha_client.disconnect_reason = Some(reason);
        });
    }

    /// Notes that the master's log ends at this position or later.
    pub fn observe_master_end(&self, master_end: u64) {
        self.update(|ha_client| {
            ha_client.master_max_offset = ha_client.master_max_offset.max(Some(master_end))
        });
    }

    /// How many bytes this slave is behind; `None` if the end of the master's log is unknown.
    pub fn lag(&self, own_end: u64) -> Option<u64> {
        self.0
            .lock()
            .master_max_offset
            .map(|end| end.saturating_sub(own_end))
    }

    /// Checks that the slave is ready. The connection must be open, and the slave must be at most
    /// `max_lag` bytes behind its master.
    pub fn ready(&self, own_end: u64, max_lag: u64) -> Result<(), SlaveNotReadyReason> {
        let ha_client = self.0.lock();
        if !ha_client.connected {
            return Err(SlaveNotReadyReason::Disconnected(
                ha_client.disconnect_reason.clone(),
            ));
        }
        match ha_client.master_max_offset {
            None => Err(SlaveNotReadyReason::MasterEndUnknown),
            Some(end) if end.saturating_sub(own_end) > max_lag => {
                Err(SlaveNotReadyReason::Lagging(end - own_end))
            }
            Some(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slave_is_ready_when_connected_and_near_its_master() {
        let ha_client = SharedHaClientStatus::default();
        assert!(ha_client.ready(0, 10).is_err());
        ha_client.update(|l| l.connected = true);
        assert!(ha_client.ready(0, 10).is_err(), "nothing heard yet");
        ha_client.observe_master_end(100);
        assert_eq!(
            ha_client.ready(89, 10).unwrap_err().to_string(),
            "11 bytes behind its master"
        );
        assert_eq!(ha_client.ready(90, 10), Ok(()));
        ha_client.observe_master_end(50);
        assert_eq!(ha_client.lag(90), Some(10));
        ha_client.set_disconnected("gone".into());
        assert_eq!(
            ha_client.ready(100, 10).unwrap_err().to_string(),
            "not connected to its master: gone"
        );
    }
}
