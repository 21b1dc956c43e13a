//! The pages about users and quotas.

use std::collections::BTreeSet;

use axum::response::Response;
use futures::future::{join, join_all, join5};

use super::request_context::{ConsolePageError, ConsoleRequestContext};
use crate::cache::{CacheReader, missing_brokers};
use crate::pages::access::{self, AccessPage, BrokerQuotas};

/// Returns the name of the given master, but only if the master's configuration says that it does
/// not authenticate clients.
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
        let (_name, address) = master;
        join(
            cache.users(address, masters.len()),
            name_if_unauthenticated(&cache, master),
        )
    });
    let (responses, unauthenticated_brokers): (Vec<_>, Vec<_>) =
        join_all(requests).await.into_iter().unzip();

    // Collect each master's table of users. A master that has not responded has no table, and the
    // page lists that master as missing.
    let responses_by_broker = || masters.iter().map(|(broker, _)| broker).zip(&responses);
    let user_tables: Vec<_> = responses_by_broker()
        .filter_map(|(broker, response)| Some((broker, response.value.as_deref()?)))
        .collect();

    let user_names: BTreeSet<&String> = user_tables
        .iter()
        .flat_map(|(_, users)| users.keys())
        .collect();
    let paged = visit.paginate(user_names.into_iter().cloned());
    let page = AccessPage {
        rows: access::user_rows(&paged.names, &user_tables),
        paged,
        broker_count: masters.len(),
        without_authentication: unauthenticated_brokers.into_iter().flatten().collect(),
        missing: missing_brokers(responses_by_broker()),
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

    // Ask each master for its three quota tables, its status, and whether it authenticates clients.
    let broker_count = masters.len();
    let requests = masters.iter().map(|master| {
        let (_name, address) = master;
        join5(
            cache.users(address, broker_count),
            cache.topic_quotas(address, broker_count),
            cache.group_quotas(address, broker_count),
            cache.broker_status(address, broker_count),
            name_if_unauthenticated(&cache, master),
        )
    });
    let responses = join_all(requests).await;

    let mut missing = admin::UnresponsiveBrokers::default();
    let mut brokers = Vec::new();
    let mut without_authentication = Vec::new();
    for ((broker, _address), response) in masters.iter().zip(&responses) {
        let (users, topics, groups, report, unauthenticated_name) = response;

        // A master is listed as missing if it has not provided all three quota tables. The tables
        // that it has provided are still shown.
        if users.value.is_none() || topics.value.is_none() || groups.value.is_none() {
            missing.add(
                broker,
                users.is_refused() || topics.is_refused() || groups.is_refused(),
            );
        }

        // Collect the broker's quotas as `(scope, owner, limits)`, beginning with those of users.
        let user_settings = users.value.as_deref().into_iter().flatten();
        let mut quotas: Vec<_> = user_settings
            .map(|(name, user)| ("user", name.as_str(), user.quota))
            .filter(|(_, _, quota)| !quota.is_empty())
            .collect();

        // A broker that does not authenticate clients cannot enforce the quotas of users. Warn
        // about such a broker only if it has user quotas.
        let has_user_quotas = !quotas.is_empty();
        if has_user_quotas && let Some(name) = unauthenticated_name {
            without_authentication.push(name.clone());
        }

        // Add the quotas of topics and of groups.
        for (scope, table) in [("topic", topics), ("group", groups)] {
            if let Some((_version, quota_by_owner)) = table.value.as_deref() {
                for (name, quota) in quota_by_owner {
                    quotas.push((scope, name.as_str(), *quota));
                }
            }
        }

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
    let owner_names: BTreeSet<&str> = quotas.map(|(_, name, _)| *name).collect();
    let paged = visit.paginate(owner_names.into_iter().map(str::to_owned));
    let page = AccessPage {
        rows: access::quota_rows(&paged.names, &brokers),
        paged,
        broker_count,
        without_authentication,
        missing,
    };
    visit.show("quotas.html", &page)
}
