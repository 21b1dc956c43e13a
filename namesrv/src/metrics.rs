//! Metrics for `/metrics`.

use prometheus_client::metrics::info::Info;
use remoting::TlsContext;
use remoting::metrics::{MetricLabels, MetricsPage, RequestsByCodeCounter};

use crate::route_info::RouteTableSizes;

#[derive(Default)]
pub(crate) struct NamesrvMetrics {
    pub(crate) requests: RequestsByCodeCounter,
}

impl NamesrvMetrics {
    /// Builds the name server's part of the response to `/metrics`.
    pub(crate) fn page(
        &self,
        sizes: RouteTableSizes,
        config_hash: &str,
        tls: &TlsContext,
    ) -> MetricsPage {
        let mut page = MetricsPage::new(MetricLabels::new());
        page.requests(
            "rocketmq_namesrv_requests",
            "requests received, by code",
            &self.requests,
        );

        for (name, help, value) in [
            (
                "rocketmq_namesrv_brokers",
                "registered brokers, counted by address",
                sizes.brokers,
            ),
            (
                "rocketmq_namesrv_broker_names",
                "registered broker names",
                sizes.broker_names,
            ),
            (
                "rocketmq_namesrv_groups_without_master",
                "broker groups without a registered master",
                sizes.broker_groups_without_master,
            ),
            (
                "rocketmq_namesrv_topics",
                "topics with at least one queue",
                sizes.topics,
            ),
            (
                "rocketmq_namesrv_routes",
                "routes (pairs of a topic and a broker group); limited by maxRoutes",
                sizes.routes,
            ),
        ] {
            page.gauge(name, help, value);
        }

        page.counter(
            "rocketmq_namesrv_tls_refused",
            "connections refused: failed TLS handshakes, and connections without TLS if it is required",
            tls.rejected_count(),
        );
        // One sample without labels, or no sample if there is no certificate.
        let expiry_sample = tls.expires().map(|expiry| (MetricLabels::new(), expiry));
        page.gauges(
            "rocketmq_namesrv_certificate_expiry_timestamp_seconds",
            "earliest expiry of the TLS certificates, in seconds since 1970",
            expiry_sample.into_iter().collect(),
        );

        let hash_label = vec![("hash", config_hash.to_owned())];
        page.register(
            "rocketmq_namesrv_config",
            "hash of the configuration file that the process started with",
            Info::new(hash_label),
        );
        page
    }
}
