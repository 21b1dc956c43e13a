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
    let controllers = addresses.iter().map(async |address| {
        let known = cache.controller(address).await.value?;
        Some((address.clone(), known.as_ref().clone()))
    });
    let (reports, controllers) = join(cache.name_servers(), join_all(controllers)).await;
    let controllers = controllers.into_iter().flatten().collect();
    let name_servers = servers::name_servers(&reports, &controllers);
    visit.show(
        "name_servers.html",
        &servers::NameServersPage { name_servers },
    )
}

pub(super) async fn broker(Path(address): Path<String>, visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let mut table = match cache.cluster_info().await.require() {
        Ok(table) => table.as_ref().clone(),
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };
    // Signed requests go only to registered brokers, whatever address a link names.
    let groups = &mut table.broker_addr_table;
    groups.retain(|_, group| group.broker_addrs.values().any(|at| *at == address));
    let unknown = || ConsolePageError::not_found("No broker with this address is registered.");
    let Some(group) = groups.values().next() else {
        return unknown().show(&visit);
    };
    let members = &group.broker_addrs;
    let asked = members
        .values()
        .map(async |at| (at.clone(), cache.report(at, 1).await));
    let (reports, config) = join(join_all(asked), cache.broker_config(&address)).await;
    let reports: BTreeMap<_, _> = reports.into_iter().collect();
    let groups = cluster::page(&table, &reports).groups;
    let found = groups.into_iter().find_map(|mut group| {
        let index = group.brokers.iter().position(|b| b.address == address)?;
        Some((group.brokers.remove(index), group))
    });
    let Some((broker, group)) = found else {
        return unknown().show(&visit);
    };
    let report = reports.get(&address).and_then(|r| r.value.as_deref());
    let wanted = visit.get("search").to_lowercase();
    let matching = |values: &BTreeMap<String, String>| {
        let mut values = values.clone();
        values.retain(|key, _| key.to_lowercase().contains(&wanted));
        values
    };
    let page = cluster::BrokerDetailPage {
        cluster: group.cluster,
        name: group.name,
        broker,
        peers: group.brokers,
        not_ready_reason: report.and_then(|report| report.runtime.not_ready_reason.clone()),
        health: report.and_then(|report| report.runtime.health.clone()),
        config: config.value.as_deref().map(matching),
        statistics: report.map(|report| matching(&report.runtime.raw_table)),
    };
    visit.show("broker.html", &page)
}
