//! The pages about name servers and about one broker.

use std::collections::BTreeMap;

use axum::extract::Path;
use axum::response::Response;
use futures::future::{join, join_all};

use super::request_context::{ConsolePageError, ConsoleRequestContext};
use crate::pages::{cluster, servers};

pub(super) async fn name_servers(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let addresses = match cache.name_server_addresses().await.require() {
        Ok(addresses) => addresses,
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };

    let controller_requests = addresses.iter().map(async |address| {
        let metadata = cache.controller(address).await.value?;
        Some((address.clone(), metadata.as_ref().clone()))
    });
    let (reports, controller_responses) =
        join(cache.name_servers(), join_all(controller_requests)).await;
    let controllers = controller_responses.into_iter().flatten().collect();

    let name_servers = servers::name_servers(&reports, &controllers);
    visit.show(
        "name_servers.html",
        &servers::NameServersPage { name_servers },
    )
}

/// Serves the page of the broker at `address`: its status, the other brokers of its group, and its
/// config and statistics.
pub(super) async fn broker(Path(address): Path<String>, visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let mut cluster_info = match cache.cluster_info().await.require() {
        Ok(cluster_info) => cluster_info.as_ref().clone(),
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };

    // The address comes from the URL and cannot be trusted, so send signed requests to it only if
    // it belongs to a registered broker. Keep only that broker's group in `cluster_info`.
    let registered_groups = &mut cluster_info.broker_addr_table;
    registered_groups
        .retain(|_, group| group.broker_addrs.values().any(|member| *member == address));
    let not_registered =
        || ConsolePageError::not_found("No broker with this address is registered.");
    let Some(registered_group) = registered_groups.values().next() else {
        return not_registered().show(&visit);
    };

    // Fetch the status of each member of the group, and this broker's config. The TTL of a cached
    // status grows with the number of brokers, so pass a count of 1 to get the freshest status.
    let broker_count = 1;
    let report_requests = registered_group.broker_addrs.values().map(async |member| {
        (
            member.clone(),
            cache.broker_status(member, broker_count).await,
        )
    });
    let (member_reports, config) =
        join(join_all(report_requests), cache.broker_config(&address)).await;
    let reports: BTreeMap<_, _> = member_reports.into_iter().collect();

    // Build the group's rows as on the cluster page. Then take out this broker's row, which leaves
    // the rows of its peers.
    let group_rows = cluster::page(&cluster_info, &reports).groups;
    let broker_and_group = take_broker_row(group_rows, &address);
    let Some((broker, group)) = broker_and_group else {
        return not_registered().show(&visit);
    };

    // The query parameter `search` filters the config and the statistics by key.
    let search_text = visit.get("search").to_lowercase();
    let report = reports.get(&address).and_then(|r| r.value.as_deref());
    let page = cluster::BrokerDetailPage {
        cluster: group.cluster,
        name: group.name,
        broker,
        peers: group.brokers,
        not_ready_reason: report.and_then(|report| report.runtime.not_ready_reason.clone()),
        health: report.and_then(|report| report.runtime.health.clone()),
        config: config
            .value
            .as_deref()
            .map(|values| filter_by_key(values, &search_text)),
        statistics: report.map(|report| filter_by_key(&report.runtime.raw_table, &search_text)),
    };
    visit.show("broker.html", &page)
}

/// Removes the row of the broker at `address` from its group. Returns that row and the group.
fn take_broker_row(
    groups: Vec<cluster::BrokerGroupRow>,
    address: &str,
) -> Option<(cluster::ClusterPageBrokerRow, cluster::BrokerGroupRow)> {
    for mut group in groups {
        if let Some(index) = group.brokers.iter().position(|row| row.address == address) {
            return Some((group.brokers.remove(index), group));
        }
    }
    None
}

/// Returns the entries whose key, in lowercase, contains `search_text`.
fn filter_by_key(values: &BTreeMap<String, String>, search_text: &str) -> BTreeMap<String, String> {
    let mut matches = values.clone();
    matches.retain(|key, _| key.to_lowercase().contains(search_text));
    matches
}
