//! The name servers.

use std::collections::{BTreeMap, BTreeSet};

use protocol::controller::admin::GetMetaDataResponseHeader;
use serde::Serialize;

use crate::cache::{CachedAdminResponse, NameServerReport};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NameServersPage {
    pub(crate) name_servers: Vec<NameServerRow>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NameServerRow {
    address: String,
    answers: bool,
    /// Why the name server has not responded, or `None` while the request is in flight.
    failure: Option<String>,
    latency_ms: Option<u64>,
    /// The number of registered brokers.
    brokers: Option<usize>,
    /// The addresses of brokers that are registered with other name servers, but not with this one.
    missing_brokers: Vec<String>,
    /// The name server's role in the controller, `leader` or `follower`; `None` if it runs no
    /// controller.
    controller_role: Option<&'static str>,
}

/// Builds a table row for each name server. `reports` holds each name server's address and
/// response. `controllers` maps the address of a name server to the metadata of the controller that
/// runs in it.
pub(crate) fn name_servers(
    reports: &[(String, CachedAdminResponse<NameServerReport>)],
    controllers: &BTreeMap<String, GetMetaDataResponseHeader>,
) -> Vec<NameServerRow> {
    let registered_brokers = |report: &NameServerReport| -> BTreeSet<String> {
        let groups = report.cluster.broker_addr_table.values();
        groups
            .flat_map(|group| group.broker_addrs.values().cloned())
            .collect()
    };

    // Collect the brokers that any name server knows. Each row shows which of these brokers are
    // missing on that row's name server.
    let responses = reports
        .iter()
        .filter_map(|(_, response)| response.value.as_deref());
    let all_brokers: BTreeSet<String> = responses.flat_map(registered_brokers).collect();

    let build_row = |(address, response): &(String, CachedAdminResponse<NameServerReport>)| {
        let brokers = response.value.as_deref().map(registered_brokers);
        let missing_brokers = brokers
            .iter()
            .flat_map(|brokers| all_brokers.difference(brokers).cloned());
        let role = |is_leader| if is_leader { "leader" } else { "follower" };
        NameServerRow {
            address: address.clone(),
            answers: brokers.is_some(),
            failure: response.failure.as_ref().map(ToString::to_string),
            latency_ms: response.value.as_ref().map(|report| report.latency_ms),
            brokers: brokers.as_ref().map(BTreeSet::len),
            missing_brokers: missing_brokers.collect(),
            controller_role: controllers
                .get(address)
                .map(|controller| role(controller.is_leader)),
        }
    };
    reports.iter().map(build_row).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_missing_broker_is_distinguished_from_an_unresponsive_name_server() {
        let report = |brokers: &str| {
            let table = format!(r#"{{"brokerAddrTable": {{"a": {{"brokerAddrs": {brokers}}}}}}}"#);
            let report = NameServerReport {
                cluster: serde_json::from_str(&table).unwrap(),
                ..NameServerReport::default()
            };
            CachedAdminResponse {
                value: Some(Arc::new(report)),
                ..CachedAdminResponse::default()
            }
        };
        let reports = [
            ("n0".to_owned(), report(r#"{"0": "m:1", "1": "s:1"}"#)),
            ("n1".to_owned(), report(r#"{"0": "m:1"}"#)),
            ("n2".to_owned(), CachedAdminResponse::default()),
        ];
        let rows = name_servers(&reports, &BTreeMap::new());
        let seen = rows.iter().map(|r| (r.brokers, r.missing_brokers.concat()));
        let expected = [(Some(2), ""), (Some(1), "s:1"), (None, "")];
        assert_eq!(
            Vec::from_iter(seen),
            expected.map(|(count, missing)| (count, missing.to_owned()))
        );
    }
}
