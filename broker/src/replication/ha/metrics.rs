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
        ReplicaRole::Slave => write_link(page, broker),
        _ => write_replicas(page, broker),
    }
}

/// Writes the metrics of a master: how far each connected slave has copied the log.
fn write_replicas(page: &mut MetricsPage, broker: &BrokerState) {
    page.flag(
        "rocketmq_ha_unsettled",
        "1 while a master waits for slaves that may have messages which it lost",
        broker.node.catch_up_reason().is_some(),
    );

    let replicas = broker.replicas.slaves();
    let written = broker.store.written_offset();
    page.gauge("rocketmq_ha_slaves", "connected slaves", replicas.len());
    page.gauge(
        "rocketmq_ha_replicated_position",
        "position up to which enough slaves have the log",
        broker.replicas.replicated_position().min(written),
    );

    let lag = |acked: u64| written.saturating_sub(acked);
    let per_slave = |value_of: &dyn Fn(&SlaveReplica) -> u64| -> Vec<(MetricLabels, u64)> {
        let row = |(index, replica): (usize, &Arc<SlaveReplica>)| {
            // Label a slave by its host only: its port changes with each connection, which would
            // begin a new series. Further slaves on the same host get a number, as in "10.0.0.1
            // (2)".
            let host = replica.peer.ip();
            let same_host = replicas[..index].iter().filter(|r| r.peer.ip() == host);
            let label = match same_host.count() {
                0 => host.to_string(),
                count => format!("{host} ({})", count + 1),
            };
            (vec![("slave", label)], value_of(replica))
        };
        replicas.iter().enumerate().map(row).collect()
    };

    page.gauges(
        "rocketmq_ha_slave_lag_bytes",
        "bytes of the log that a slave has not acknowledged",
        per_slave(&|replica| lag(replica.acked_offset.load(Ordering::Relaxed))),
    );
    page.gauges(
        "rocketmq_ha_slave_in_sync",
        "1 when a slave is in sync",
        per_slave(&|replica| u64::from(super::is_in_sync(broker, replica))),
    );
    page.counters(
        "rocketmq_ha_slave_transferred_bytes",
        "bytes of the log sent to a slave",
        per_slave(&|replica| replica.transferred_bytes.load(Ordering::Relaxed)),
    );
}

/// Writes the metrics of a slave: the state of its connection to the master.
fn write_link(page: &mut MetricsPage, broker: &BrokerState) {
    let ha_client = broker.ha_client.status();
    page.flag(
        "rocketmq_ha_connected",
        "1 while the slave follows its master",
        ha_client.connected,
    );

    // The gauge has no sample while the lag is unknown.
    let lag = broker.ha_client.lag(broker.store.written_offset());
    page.gauges(
        "rocketmq_ha_lag_bytes",
        "bytes of the master's log that this slave does not have yet",
        lag.map(|lag| (MetricLabels::new(), lag))
            .into_iter()
            .collect(),
    );

    for (name, help, value) in [
        (
            "rocketmq_ha_received_bytes",
            "bytes of the log received from the master",
            ha_client.received_bytes,
        ),
        (
            "rocketmq_ha_connects",
            "number of replication connections that the slave has opened",
            ha_client.connect_count,
        ),
        (
            "rocketmq_ha_cut_bytes",
            "bytes cut off this log because the master did not have them",
            ha_client.truncated_bytes,
        ),
    ] {
        page.counter(name, help, value);
    }
}
