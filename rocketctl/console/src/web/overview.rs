//! The pages about brokers, about producers, and about messages that brokers hold back.

use std::collections::BTreeMap;

use axum::response::Response;
use futures::future::join_all;

use super::request_context::{ConsolePageError, ConsoleRequestContext};
use crate::cache::missing_brokers;
use crate::pages::{self, clients, pending};
use crate::{consumers, health_check};

/// Consumer groups on the first page.
const MAX_OVERVIEW_GROUPS: usize = 8;

pub(super) async fn cluster(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    // Without a name server, the page still has the finding and its remedy.
    let table = cache.cluster_info().await.value.unwrap_or_default();
    let groups = table.broker_addr_table.values();
    let addresses: Vec<_> = groups
        .flat_map(|group| group.broker_addrs.values())
        .collect();
    let brokers = addresses.len();
    let asked = addresses
        .into_iter()
        .map(async |address| (address.clone(), cache.report(address, brokers).await));
    let (reports, name_servers, servers, mut consumers) = futures::join!(
        join_all(asked),
        cache.name_servers(),
        health_check::observe_servers(&cache),
        consumers::overview(&cache)
    );
    let reports: BTreeMap<_, _> = reports.into_iter().collect();
    let health = health_check::assess(servers, &consumers);
    consumers.groups.truncate(MAX_OVERVIEW_GROUPS);
    let page = pages::cluster::ClusterPage {
        name_servers: pages::servers::name_servers(&name_servers, &BTreeMap::new()),
        consumers,
        health,
        ..pages::cluster::page(&table, &reports)
    };
    visit.show("cluster.html", &page)
}

pub(super) async fn clients(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let masters = match cache.masters().await {
        Ok(masters) => masters,
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };
    let asked = masters.iter().map(async |(broker, address)| {
        let known = cache.producers(address, masters.len()).await;
        (broker.clone(), known)
    });
    let known = join_all(asked).await;
    let answered = known
        .iter()
        .filter_map(|(broker, known)| Some((broker.clone(), known.value.as_deref()?)))
        .collect();
    let mut producers = clients::producers(&answered);
    let paged = visit.paginate(producers.keys().cloned());
    let groups = paged.names.iter().map(|name| clients::ProducerGroupRow {
        producers: producers.remove(name).unwrap_or_default(),
        name: name.clone(),
    });
    let page = clients::ProducersPage {
        groups: groups.collect(),
        missing: missing_brokers(known.iter().map(|(broker, known)| (broker, known))),
        paged,
    };
    visit.show("clients.html", &page)
}

pub(super) async fn waiting(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let masters = match cache.masters().await {
        Ok(masters) => masters,
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };
    let brokers = masters.len();
    let asked = masters.iter().map(|(_, address)| {
        futures::future::join(
            cache.report(address, brokers),
            cache.pending_messages(address, brokers),
        )
    });
    let known = join_all(asked).await;
    let responses = masters.into_iter().zip(&known).map(|((name, _), known)| {
        let responses = known.0.value.as_deref().zip(known.1.value.as_deref());
        let refused = known.0.is_refused() || known.1.is_refused();
        (name, responses.ok_or(refused))
    });
    visit.show(
        "waiting.html",
        &pending::page(&responses.collect::<Vec<_>>()),
    )
}
