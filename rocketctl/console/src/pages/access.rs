//! The pages that list users with their permissions, and quotas. Each broker group stores its own
//! users and quotas, so each table row names the brokers to which the row applies. If a setting
//! differs between brokers, each variant gets its own row.

use std::collections::BTreeMap;

use admin::UnresponsiveBrokers;
use protocol::health::ExhaustedQuota;
use protocol::quota::Quota;
use serde::Serialize;

use super::Pagination;
use crate::redaction::UserSettings;

/// A page of users or of quotas.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AccessPage<T> {
    #[serde(flatten)]
    pub(crate) paged: Pagination,
    pub(crate) rows: Vec<T>,
    /// The number of broker groups.
    pub(crate) broker_count: usize,
    /// The brokers that do not authenticate clients. On these brokers, users and their quotas have
    /// no effect.
    pub(crate) without_authentication: Vec<String>,
    #[serde(flatten)]
    pub(crate) missing: UnresponsiveBrokers,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct UserRow {
    name: String,
    #[serde(flatten)]
    settings: UserSettings,
    brokers: Vec<String>,
}

/// Builds the table rows for the users with the given names. `tables` holds, for each broker, the
/// broker's name and its users.
pub(crate) fn user_rows(
    names: &[String],
    tables: &[(&String, &BTreeMap<String, UserSettings>)],
) -> Vec<UserRow> {
    let mut rows: Vec<UserRow> = Vec::new();
    for name in names {
        for (broker, table) in tables {
            let Some(settings) = table.get(name) else {
                continue;
            };

            let is_same = |row: &&mut UserRow| row.name == *name && row.settings == *settings;
            match rows.iter_mut().find(is_same) {
                Some(row) => row.brokers.push((*broker).clone()),
                None => rows.push(UserRow {
                    name: name.clone(),
                    settings: settings.clone(),
                    brokers: vec![(*broker).clone()],
                }),
            }
        }
    }
    rows
}

/// The quotas of one broker.
pub(crate) struct BrokerQuotas<'a> {
    pub(crate) broker: &'a str,
    /// For each quota: its scope (`user`, `topic` or `group`), the name of its owner, and its
    /// limits.
    pub(crate) quotas: Vec<(&'static str, &'a str, Quota)>,
    pub(crate) exhausted: &'a [ExhaustedQuota],
}

/// The table row for one quota limit.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QuotaRow {
    name: String,
    scope: &'static str,
    quota: &'static str,
    /// The limit, which applies to each broker separately.
    limit: u64,
    brokers: Vec<String>,
    /// The brokers on which this limit has recently delayed or rejected requests.
    exhausted_on: Vec<String>,
}

/// Builds a row for each quota limit of the users, topics and groups that are listed in `names`.
/// The rows follow the order of `names`. If the brokers have different values for a limit, each
/// value gets its own row.
pub(crate) fn quota_rows(names: &[String], brokers: &[BrokerQuotas<'_>]) -> Vec<QuotaRow> {
    let mut rows = BTreeMap::new();
    for broker_quotas in brokers {
        for &(scope, name, quota) in &broker_quotas.quotas {
            let Some(name_index) = names.iter().position(|listed| listed == name) else {
                continue;
            };
            for (kind, limit) in quota.limits() {
                // Brokers with the same limit get the same key, so they share a row. The rows are
                // sorted by this key.
                let key = (name_index, scope, kind as u8, limit);
                let row = rows.entry(key).or_insert_with(|| QuotaRow {
                    name: name.to_owned(),
                    scope,
                    quota: kind.name(),
                    limit: limit.get(),
                    brokers: Vec::new(),
                    exhausted_on: Vec::new(),
                });
                row.brokers.push(broker_quotas.broker.to_owned());

                let is_exhausted = broker_quotas.exhausted.iter().any(|exhausted| {
                    exhausted.scope == scope
                        && exhausted.name == name
                        && exhausted.quota == kind.name()
                });
                if is_exhausted {
                    row.exhausted_on.push(broker_quotas.broker.to_owned());
                }
            }
        }
    }
    rows.into_values().collect()
}

#[cfg(test)]
mod tests {
    use protocol::quota::QuotaKind;

    use protocol::body::UserInfo;

    use super::*;
    use crate::redaction::user_settings;

    #[test]
    fn a_user_who_differs_between_brokers_has_a_row_for_each_form() {
        let table = |status: &str| {
            let user = UserInfo {
                username: "clerk".to_owned(),
                user_status: Some(status.to_owned()),
                ..UserInfo::default()
            };
            user_settings(vec![user], Vec::new())
        };
        let on = table("enable");
        let off = table("disable");
        let [a, b, c] = ["a", "b", "c"].map(str::to_owned);
        let rows = user_rows(&["clerk".to_owned()], &[(&a, &on), (&b, &off), (&c, &on)]);
        let seen = rows
            .iter()
            .map(|row| (row.settings.is_enabled, row.brokers.concat()));
        assert_eq!(
            Vec::from_iter(seen),
            [(true, "ac".to_owned()), (false, "b".to_owned())]
        );
    }

    #[test]
    fn only_the_limit_that_is_reached_is_exhausted() {
        let quota = Quota::from_iter([(QuotaKind::MessagesIn, 5), (QuotaKind::BytesIn, 9)]);
        let reached = [ExhaustedQuota {
            scope: "topic".to_owned(),
            name: "orders".to_owned(),
            quota: QuotaKind::BytesIn.name().to_owned(),
            limit: 9,
        }];
        let of = |broker, exhausted| BrokerQuotas {
            broker,
            quotas: vec![("topic", "orders", quota), ("user", "orders", quota)],
            exhausted,
        };
        let rows = quota_rows(&["orders".to_owned()], &[of("a", &[]), of("b", &reached)]);
        assert!(rows.iter().all(|row| row.brokers == ["a", "b"]));
        let exhausted = rows.iter().map(|row| row.exhausted_on.concat());
        assert_eq!(Vec::from_iter(exhausted), ["", "b", "", ""]);
    }
}
