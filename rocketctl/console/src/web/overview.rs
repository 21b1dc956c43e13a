//! Serves the console pages about brokers, about producers, and about waiting messages. A message
//! waits until its delivery time, or until its transaction is decided.

use std::collections::BTreeMap;

use axum::response::Response;
use futures::future::join_all;

use super::request_context::{ConsolePageError, ConsoleRequestContext};
use crate::cache::missing_brokers;
use crate::pages::pending::{self, MissingDataReason};
use crate::pages::{self, clients};
use crate::{consumers, health_check};

/// The maximum number of consumer groups on the overview page.
const MAX_OVERVIEW_GROUPS: usize = 8;

/// Serves the overview page: the brokers, the name servers, the health findings, and the first few
/// consumer groups.
pub(super) async fn cluster(context: ConsoleRequestContext) -> Response {
    let cache = context.cluster.reader();
    // If no name server responds, continue with an empty cluster. The page then shows a health
    // finding that says what to do about the name servers.
    let cluster_info = cache.cluster_info().await.value.unwrap_or_default();
    let broker_groups = cluster_info.broker_addr_table.values();
    let addresses: Vec<_> = broker_groups
        .flat_map(|group| group.broker_addrs.values())
        .collect();
    let broker_count = addresses.len();

    let report_requests = addresses.into_iter().map(async |address| {
        (
            address.clone(),
            cache.broker_status(address, broker_count).await,
        )
    });
    let (broker_reports, name_servers, server_observations, mut consumers) = futures::join!(
        join_all(report_requests),
        cache.name_servers(),
        health_check::observe_servers(&cache),
        consumers::overview(&cache)
    );
    let reports: BTreeMap<_, _> = broker_reports.into_iter().collect();

    // The health assessment needs all consumer groups, so shorten the list only afterwards.
    let health = health_check::assess(server_observations, &consumers);
    consumers.groups.truncate(MAX_OVERVIEW_GROUPS);

    // The overview shows nothing about the controllers that run in the name servers.
    let no_controllers = BTreeMap::new();
    let page = pages::cluster::ClusterPage {
        name_servers: pages::servers::name_servers(&name_servers, &no_controllers),
        consumers,
        health,
        ..pages::cluster::page(&cluster_info, &reports)
    };
    context.show("cluster.html", &page)
}

/// Serves one page of the list of producer groups, each with its connected producers.
pub(super) async fn clients(context: ConsoleRequestContext) -> Response {
    let cache = context.cluster.reader();
    let masters = match cache.masters().await {
        Ok(masters) => masters,
        Err(why) => return ConsolePageError::offline(why).show(&context),
    };

    let requests = masters.iter().map(async |(broker, address)| {
        let response = cache.producers(address, masters.len()).await;
        (broker.clone(), response)
    });
    let responses = join_all(requests).await;

    // Masters without a response are left out here, and are listed as missing on the page.
    let producers_by_broker = responses
        .iter()
        .filter_map(|(broker, response)| Some((broker.clone(), response.value.as_deref()?)))
        .collect();

    let mut producers = clients::producers(&producers_by_broker);
    let pagination = context.paginate(producers.keys().cloned());
    let groups = pagination
        .names
        .iter()
        .map(|name| clients::ProducerGroupRow {
            producers: producers.remove(name).unwrap_or_default(),
            name: name.clone(),
        });

    let page = clients::ProducersPage {
        groups: groups.collect(),
        missing: missing_brokers(
            responses
                .iter()
                .map(|(broker, response)| (broker, response)),
        ),
        paged: pagination,
    };
    context.show("clients.html", &page)
}

/// Serves the page about the messages that the masters hold back: delayed messages, and the
/// messages of undecided transactions.
pub(super) async fn waiting(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let masters = match cache.masters().await {
        Ok(masters) => masters,
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };

    let broker_count = masters.len();
    let requests = masters.iter().map(|(_, address)| {
        futures::future::join(
            cache.broker_status(address, broker_count),
            cache.pending_messages(address, broker_count),
        )
    });
    let responses = join_all(requests).await;

    // A broker's data can be used only if both its report and its statistics have arrived.
    let mut brokers = Vec::new();
    for ((name, _), (report, stats)) in masters.into_iter().zip(&responses) {
        let data = match report.value.as_deref().zip(stats.value.as_deref()) {
            Some(values) => Ok(values),
            None if report.is_refused() || stats.is_refused() => Err(MissingDataReason::Refused),
            None => Err(MissingDataReason::NoResponse),
        };
        brokers.push((name, data));
    }

    visit.show("waiting.html", &pending::page(&brokers))
}
