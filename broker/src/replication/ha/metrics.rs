//! Replication in `/metrics`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_core::BrokerState;
use broker_core::node::role::ReplicaRole;
use broker_core::replication::replicas::SlaveReplica;
use remoting::metrics::{MetricLabels, MetricsPage};

/// Writes the replication metrics of a master or a slave.
pub(crate) fn write_metrics(page: &mut MetricsPage, broker: &BrokerState) {
    if let Some(status) = super::member_status(broker) {
        super::member_status::write_metrics(page, &status);
    }
    match broker.node.role.current().role {
        ReplicaRole::Slave => write_slave_metrics(page, broker),
        _ => write_master_metrics(page, broker),
    }
}

/// Writes the metrics of a master: how far each connected slave has copied the log.
fn write_master_metrics(page: &mut MetricsPage, broker: &BrokerState) {
    page.flag(
        "rocketmq_ha_unsettled",
        "1 while a master waits for slaves that may have messages which it lost",
        broker.node.catch_up_reason().is_some(),
    );

    let slaves = broker.replicas.slaves();
    let written_offset = broker.store.written_offset();
    page.gauge("rocketmq_ha_slaves", "connected slaves", slaves.len());
    page.gauge(
        "rocketmq_ha_replicated_position",
        "position up to which enough slaves have the log",
        broker.replicas.replicated_position().min(written_offset),
    );

    let lag = |acked: u64| written_offset.saturating_sub(acked);
    page.gauges(
        "rocketmq_ha_slave_lag_bytes",
        "bytes of the log that a slave has not acknowledged",
        sample_per_slave(&slaves, |slave| {
            lag(slave.acked_offset.load(Ordering::Relaxed))
        }),
    );
    page.gauges(
        "rocketmq_ha_slave_in_sync",
        "1 when a slave is in sync",
        sample_per_slave(&slaves, |slave| u64::from(super::is_in_sync(broker, slave))),
    );
    page.counters(
        "rocketmq_ha_slave_transferred_bytes",
        "bytes of the log sent to a slave",
        sample_per_slave(&slaves, |slave| {
            slave.transferred_bytes.load(Ordering::Relaxed)
        }),
    );
}

/// Returns one sample for each slave, with the value that `value_of` computes for that slave.
///
/// A slave is labelled by its host only. Its port changes with each connection, and every new port
/// would start a new time series. Further slaves on the same host are numbered, for example
/// "10.0.0.1 (2)".
fn sample_per_slave(
    slaves: &[Arc<SlaveReplica>],
    value_of: impl Fn(&SlaveReplica) -> u64,
) -> Vec<(MetricLabels, u64)> {
    let mut samples = Vec::new();
    for (index, slave) in slaves.iter().enumerate() {
        let host = slave.peer.ip();
        let earlier_on_same_host = slaves[..index]
            .iter()
            .filter(|other| other.peer.ip() == host);
        let label = match earlier_on_same_host.count() {
            0 => host.to_string(),
            count => format!("{host} ({})", count + 1),
        };
        samples.push((vec![("slave", label)], value_of(slave)));
    }
    samples
}

/// Writes a slave's metrics, which describe its connection to the master.
fn write_slave_metrics(page: &mut MetricsPage, broker: &BrokerState) {
    let status = broker.ha_client.status();
    page.flag(
        "rocketmq_ha_connected",
        "1 while the slave follows its master",
        status.connected,
    );

    // The gauge has no sample while the lag is unknown.
    let lag = broker.ha_client.lag(broker.store.written_offset());
    let lag_sample = lag.map(|lag| (MetricLabels::new(), lag));
    page.gauges(
        "rocketmq_ha_lag_bytes",
        "bytes of the master's log that this slave does not have yet",
        Vec::from_iter(lag_sample),
    );

    for (name, help, value) in [
        (
            "rocketmq_ha_received_bytes",
            "bytes of the log received from the master",
            status.received_bytes,
        ),
        (
            "rocketmq_ha_connects",
            "number of replication connections that the slave has opened",
            status.connect_count,
        ),
        (
            "rocketmq_ha_cut_bytes",
            "bytes cut off this log because the master did not have them",
            status.truncated_bytes,
        ),
    ] {
        page.counter(name, help, value);
    }
}
