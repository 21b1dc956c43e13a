//! The pages about users and quotas.

use std::collections::BTreeSet;

use axum::response::Response;
use futures::future::{join, join_all, join5};

use super::request_context::{ConsolePageError, ConsoleRequestContext};
use crate::cache::{CacheReader, missing_brokers};
use crate::pages::access::{self, AccessPage, BrokerQuotas};

/// Returns the name of a master if its configuration says that it does not authenticate clients.
async fn name_if_unauthenticated(
    cache: &CacheReader,
    (broker, address): &(String, String),
) -> Option<String> {
    let config = cache.broker_config(address).await.value?;
    let is_on = |key: &str| config.get(key).is_some_and(|value| value == "true");
    (!is_on("authenticationEnabled") && !is_on("aclEnable")).then(|| broker.clone())
}

/// The page that lists the users of all masters, with their permissions.
pub(super) async fn users(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let masters = match cache.masters().await {
        Ok(masters) => masters,
        Err(error) => return ConsolePageError::offline(error).show(&visit),
    };

    // Ask each master for its users, and whether it authenticates clients at all.
    let requests = masters.iter().map(|master| {
        join(
            cache.users(&master.1, masters.len()),
            name_if_unauthenticated(&cache, master),
        )
    });
    let (responses, unauthenticated_brokers): (Vec<_>, Vec<_>) =
        join_all(requests).await.into_iter().unzip();

    // Masters that have not responded have no table, and are listed as missing.
    let by_broker = || masters.iter().map(|(broker, _)| broker).zip(&responses);
    let tables: Vec<_> = by_broker()
        .filter_map(|(broker, response)| Some((broker, response.value.as_deref()?)))
        .collect();

    let names: BTreeSet<&String> = tables.iter().flat_map(|(_, users)| users.keys()).collect();
    let paged = visit.paginate(names.into_iter().cloned());
    let page = AccessPage {
        rows: access::user_rows(&paged.names, &tables),
        paged,
        broker_count: masters.len(),
        without_authentication: unauthenticated_brokers.into_iter().flatten().collect(),
        missing: missing_brokers(by_broker()),
    };
    visit.show("users.html", &page)
}

/// The page that lists the quotas of users, topics and groups on all masters, and shows which of
/// them are exhausted.
pub(super) async fn quotas(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let masters = match cache.masters().await {
        Ok(masters) => masters,
        Err(error) => return ConsolePageError::offline(error).show(&visit),
    };

    let broker_count = masters.len();
    let requests = masters.iter().map(|master| {
        join5(
            cache.users(&master.1, broker_count),
            cache.topic_quotas(&master.1, broker_count),
            cache.group_quotas(&master.1, broker_count),
            cache.broker_status(&master.1, broker_count),
            name_if_unauthenticated(&cache, master),
        )
    });
    let responses = join_all(requests).await;

    let mut missing = admin::UnresponsiveBrokers::default();
    let mut brokers = Vec::new();
    let mut without_authentication = Vec::new();
    for ((broker, _), (users, topics, groups, report, unauthenticated_name)) in
        masters.iter().zip(&responses)
    {
        // A master is listed as missing if any of its three quota tables is. The tables that it has
        // provided are still shown.
        if users.value.is_none() || topics.value.is_none() || groups.value.is_none() {
            missing.add(
                broker,
                users.is_refused() || topics.is_refused() || groups.is_refused(),
            );
        }

        // Collect the broker's quotas as `(scope, owner, limits)`.
        let user_settings = users.value.as_deref().into_iter().flatten();
        let mut quotas: Vec<_> = user_settings
            .map(|(name, user)| ("user", name.as_str(), user.quota))
            .filter(|(_, _, quota)| !quota.is_empty())
            .collect();
        // A broker that does not authenticate clients cannot enforce the quotas of users. Warn
        // about it only if it has such quotas.
        if !quotas.is_empty() {
            without_authentication.extend(unauthenticated_name.clone());
        }

        let topic_quotas = topics.value.iter().flat_map(|topics| &topics.1);
        quotas.extend(topic_quotas.map(|(name, quota)| ("topic", name.as_str(), *quota)));
        let group_quotas = groups.value.iter().flat_map(|groups| &groups.1);
        quotas.extend(group_quotas.map(|(name, quota)| ("group", name.as_str(), *quota)));

        // The broker's health report says which quotas are exhausted.
        let health = report
            .value
            .as_ref()
            .and_then(|report| report.runtime.health.as_ref());
        brokers.push(BrokerQuotas {
            broker,
            quotas,
            exhausted: health.map_or(&[], |health| &health.exhausted_quotas),
        });
    }

    // The list is paginated by the names of the quotas' owners.
    let quotas = brokers.iter().flat_map(|broker| &broker.quotas);
    let names: BTreeSet<&str> = quotas.map(|(_, name, _)| *name).collect();
    let paged = visit.paginate(names.into_iter().map(str::to_owned));
    let page = AccessPage {
        rows: access::quota_rows(&paged.names, &brokers),
        paged,
        broker_count,
        without_authentication,
        missing,
    };
    visit.show("quotas.html", &page)
}
