//! Connected producers.

use std::collections::BTreeMap;

use admin::{UnresponsiveBrokers, client_address};
use protocol::body::ProducerTableInfo;
use protocol::version_name;
use serde::Serialize;

use super::Pagination;

/// Every Java client registers this producer group, even a client that only consumes.
const CLIENT_INNER_PRODUCER_GROUP: &str = "CLIENT_INNER_PRODUCER";

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ProducersPage {
    #[serde(flatten)]
    pub(crate) paged: Pagination,
    pub(crate) groups: Vec<ProducerGroupRow>,
    #[serde(flatten)]
    pub(crate) missing: UnresponsiveBrokers,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ProducerGroupRow {
    pub(crate) name: String,
    pub(crate) producers: Vec<ProducerRow>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ProducerRow {
    pub(crate) client_id: String,
    pub(crate) address: String,
    pub(crate) language: String,
    pub(crate) version: String,
    pub(crate) last_heartbeat_ms: i64,
    /// The brokers that the producer is connected to.
    pub(crate) brokers: Vec<String>,
}

/// Returns a row for each producer, by producer group. A producer that is connected to several
/// brokers gets one row. The group that Java clients use internally is left out.
///
/// `tables` has the producer table of each broker, by broker name.
pub(crate) fn producers(
    tables: &BTreeMap<String, &ProducerTableInfo>,
) -> BTreeMap<String, Vec<ProducerRow>> {
    // The inner maps are keyed by client id.
    let mut rows_by_group: BTreeMap<String, BTreeMap<String, ProducerRow>> = BTreeMap::new();
    for (broker, table) in tables {
        for (group, producers) in &table.data {
            for producer in producers {
                let row = rows_by_group
                    .entry(group.clone())
                    .or_default()
                    .entry(producer.client_id.clone())
                    .or_insert_with(|| ProducerRow {
                        client_id: producer.client_id.clone(),
                        address: client_address(&producer.remote_ip).to_owned(),
                        language: producer.language.name().to_owned(),
                        version: version_name(producer.version),
                        last_heartbeat_ms: 0,
                        brokers: Vec::new(),
                    });
                row.last_heartbeat_ms = row.last_heartbeat_ms.max(producer.last_update_timestamp);
                row.brokers.push(broker.clone());
            }
        }
    }

    rows_by_group.remove(CLIENT_INNER_PRODUCER_GROUP);
    rows_by_group
        .into_iter()
        .map(|(group, producers)| (group, producers.into_values().collect()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_internal_group_of_java_clients_is_not_listed() {
        let table = r#"{"data": {"CLIENT_INNER_PRODUCER": [{}], "shop": [{}]}}"#;
        let table: ProducerTableInfo = serde_json::from_str(table).unwrap();
        let groups = producers(&BTreeMap::from([("a".to_owned(), &table)]));
        assert_eq!(Vec::from_iter(groups.keys()), ["shop"]);
    }
}
