//! Topics, on one broker and in a whole cluster.

use std::collections::BTreeMap;

use futures::future::join_all;
use protocol::body::*;
use protocol::constants::ORDER_TOPIC_CONFIG;
use protocol::header::*;
use protocol::{RemotingCommand, request_code, response_code};

use crate::client::{AdminClient, BATCH_SIZE, PagedTableSpec, request};
use crate::error::Result;

const TOPICS: PagedTableSpec = PagedTableSpec {
    request_code: request_code::GET_ALL_TOPIC_CONFIG,
    description: "the topics",
    start_index_header_key: "topicSeq",
    page_size_header_key: "maxTopicNum",
    total_rows_header_key: "totalTopicNum",
};

/// Selects what happens to the entries of the other brokers when an ordered topic's `orderConf` is
/// updated for only some brokers. The `orderConf` lists each broker's number of write queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderConfUpdateMode {
    /// The entries of other brokers are removed. Use this if the change lists every broker that
    /// should have the topic.
    Replace,
    /// The entries of other brokers are kept.
    Merge,
}

/// The result of a topic change, for each server.
#[derive(Debug)]
#[must_use]
pub struct TopicChangeResultsByServer<T> {
    /// One result for each broker, in the order in which the caller listed the brokers.
    pub broker_results: Vec<Result<()>>,
    /// The result of updating the name servers. It is `None` if the name servers need no change, or
    /// if the change has failed on a broker.
    pub name_server_result: Option<Result<T>>,
}

impl<T> TopicChangeResultsByServer<T> {
    /// Returns the result of updating the name servers, provided that no server has failed.
    ///
    /// # Errors
    ///
    /// The first error of any server.
    pub fn into_result(self) -> Result<Option<T>> {
        self.broker_results.into_iter().collect::<Result<()>>()?;
        self.name_server_result.transpose()
    }
}

impl AdminClient {
    /// Creates or changes a topic on these masters.
    ///
    /// For an ordered topic, this function then writes the masters' `orderConf` entries to the name
    /// servers, and returns those entries, such as `broker-a:4;broker-b:4`. `attributes` lists
    /// attribute changes as for [`AdminClient::change_topic`].
    pub async fn apply_topic(
        &self,
        masters: &[String],
        topic: &TopicConfig,
        attributes: Option<&str>,
        update: OrderConfUpdateMode,
    ) -> TopicChangeResultsByServer<String> {
        let change = |address| self.change_topic(address, topic, attributes);
        let brokers = join_all(masters.iter().map(String::as_str).map(change)).await;
        let mut ordered = Vec::new();
        if topic.order {
            ordered.extend(masters.iter().map(|address| (address.as_str(), topic)));
        }
        self.finish_topic_change(brokers, &ordered, update).await
    }

    /// Completes a topic change by writing the topic's `orderConf` to the name servers, provided
    /// that every broker has accepted the change. `ordered` has the address and the topic config of
    /// each broker that needs an entry in the `orderConf`.
    pub(crate) async fn finish_topic_change(
        &self,
        broker_results: Vec<Result<()>>,
        ordered: &[(&str, &TopicConfig)],
        update: OrderConfUpdateMode,
    ) -> TopicChangeResultsByServer<String> {
        let mut name_server_result = None;
        if let Some((_, topic)) = ordered.first()
            && broker_results.iter().all(Result::is_ok)
        {
            name_server_result = Some(
                self.write_order_conf(&topic.topic_name, ordered, update)
                    .await,
            );
        }
        TopicChangeResultsByServer {
            broker_results,
            name_server_result,
        }
    }

    /// Writes the `orderConf` of the topic `name` to the name servers. The `orderConf` has one
    /// entry per broker with that broker's number of write queues, as in `broker-a:4;broker-b:4`.
    ///
    /// `config_by_address` has the address and the topic config of each broker that needs an entry.
    /// `mode` says whether the stored entries of other brokers are kept. The returned string has
    /// only the entries of the brokers in `config_by_address`.
    async fn write_order_conf(
        &self,
        name: &str,
        config_by_address: &[(&str, &TopicConfig)],
        mode: OrderConfUpdateMode,
    ) -> Result<String> {
        // An entry needs the broker's name, so look up the name that belongs to each address.
        let mut queue_count_by_broker = BTreeMap::new();
        for (broker, address) in self.masters(None).await? {
            if let Some((_, topic)) = config_by_address
                .iter()
                .find(|(config_address, _)| *config_address == address)
            {
                queue_count_by_broker.insert(broker, topic.write_queue_nums);
            }
        }

        let mut entries: Vec<String> = queue_count_by_broker
            .iter()
            .map(|(broker, queues)| format!("{broker}:{queues}"))
            .collect();
        let new_entries_text = entries.join(";");

        // For a merge, add the stored entries of all other brokers.
        if mode == OrderConfUpdateMode::Merge
            && let Some(stored_conf) = self.get_kv(ORDER_TOPIC_CONFIG, name).await?
        {
            let broker_of = |entry: &str| Some(entry.split_once(':')?.0.to_owned());
            let is_entry_of_other_broker = |entry: &&str| {
                broker_of(entry).is_some_and(|b| !queue_count_by_broker.contains_key(&b))
            };
            entries.extend(
                stored_conf
                    .split(';')
                    .filter(is_entry_of_other_broker)
                    .map(str::to_owned),
            );
            entries.sort_by_key(|entry| broker_of(entry));
        }

        self.put_kv(ORDER_TOPIC_CONFIG, name, &entries.join(";"))
            .await?;
        Ok(new_entries_text)
    }

    /// Deletes a topic on these masters and then, if all of them have succeeded, deletes the
    /// topic's route from the name servers, for one cluster or for all clusters. If the route were
    /// deleted first, a broker would register the topic again.
    pub async fn delete_topic(
        &self,
        masters: impl IntoIterator<Item = &String>,
        topic: &str,
        cluster: Option<&str>,
    ) -> TopicChangeResultsByServer<()> {
        let broker_results = join_all(
            masters
                .into_iter()
                .map(|address| self.delete_topic_in_broker(address, topic)),
        )
        .await;

        let mut name_servers = None;
        if broker_results.iter().all(Result::is_ok) {
            name_servers = Some(self.delete_topic_in_name_servers(topic, cluster).await);
        }
        TopicChangeResultsByServer {
            broker_results,
            name_server_result: name_servers,
        }
    }

    /// Creates or changes a topic on one broker. See also [`AdminClient::apply_topic`].
    pub async fn create_topic(&self, broker: &str, topic: &TopicConfig) -> Result<()> {
        let attributes = attribute_changes(&BTreeMap::new(), &topic.attributes);
        self.change_topic(broker, topic, attributes.as_deref())
            .await
    }

    /// Like [`AdminClient::create_topic`], but takes attribute changes in the protocol's format:
    /// `+key=value,-key`.
    pub async fn change_topic(
        &self,
        broker: &str,
        topic: &TopicConfig,
        attributes: Option<&str>,
    ) -> Result<()> {
        let header = CreateTopicRequestHeader {
            topic: topic.topic_name.clone(),
            default_topic: "TBW102".to_owned(),
            read_queue_nums: topic.read_queue_nums,
            write_queue_nums: topic.write_queue_nums,
            perm: topic.perm,
            topic_filter_type: Some(topic.topic_filter_type.to_string()),
            topic_sys_flag: Some(topic.topic_sys_flag),
            order: topic.order,
            attributes: attributes.map(str::to_owned),
            force: None,
        };
        self.call_unit(
            broker,
            request(request_code::UPDATE_AND_CREATE_TOPIC, &header),
        )
        .await
    }

    /// Creates or changes several topics on one broker. A long list is sent in several requests. If
    /// one of them fails, the changes of the earlier requests remain.
    pub async fn create_topics(
        &self,
        broker: &str,
        topics: &CreateTopicListRequestBody,
    ) -> Result<()> {
        for batch in topics.topic_config_list.chunks(BATCH_SIZE) {
            let list = CreateTopicListRequestBody {
                topic_config_list: batch.to_vec(),
            };
            let request = RemotingCommand::request(request_code::UPDATE_AND_CREATE_TOPIC_LIST)
                .json_body(&list);
            self.call_unit(broker, request).await?;
        }
        Ok(())
    }

    /// Deletes a topic on one broker. See also [`AdminClient::delete_topic`].
    pub async fn delete_topic_in_broker(&self, broker: &str, topic: &str) -> Result<()> {
        let header = DeleteTopicRequestHeader {
            topic: topic.to_owned(),
        };
        self.call_unit(
            broker,
            request(request_code::DELETE_TOPIC_IN_BROKER, &header),
        )
        .await
    }

    /// All topics of a broker.
    pub async fn topic_configs(&self, broker: &str) -> Result<TopicConfigSerializeWrapper> {
        let table = self.changed_topic_configs(broker, None).await?;
        Ok(table.unwrap_or_default())
    }

    /// Returns all topics of a broker, or `None` if its topic table still has the version
    /// `known_version`.
    pub async fn changed_topic_configs(
        &self,
        broker: &str,
        known_version: Option<DataVersion>,
    ) -> Result<Option<TopicConfigSerializeWrapper>> {
        let split_page = |mut page: TopicConfigSerializeWrapper| {
            // Apache's brokers return the mappings of static topics in a separate table.
            for (name, mapping) in page.topic_queue_mapping_detail_map.unwrap_or_default() {
                if let Some(topic) = page.topic_config_table.get_mut(&name) {
                    topic.mapping_detail = Some(Box::new(mapping));
                }
            }
            (page.data_version, page.topic_config_table)
        };

        let table = self
            .fetch_paged_table(broker, &TOPICS, known_version, split_page)
            .await?;
        Ok(table.map(
            |(data_version, topic_config_table)| TopicConfigSerializeWrapper {
                data_version,
                topic_config_table,
                ..TopicConfigSerializeWrapper::default()
            },
        ))
    }

    /// The settings of one topic; `None` if the broker does not have it.
    pub async fn topic_config(&self, broker: &str, topic: &str) -> Result<Option<TopicConfig>> {
        let header = GetTopicConfigRequestHeader {
            topic: topic.to_owned(),
            lo: None,
        };
        match self
            .json(broker, request(request_code::GET_TOPIC_CONFIG, &header))
            .await
        {
            Ok(config) => Ok(Some(config)),
            Err(error) if error.code() == Some(response_code::TOPIC_NOT_EXIST) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the system topics, which the broker creates itself.
    pub async fn system_topics(&self, broker: &str) -> Result<TopicList> {
        let code = request_code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER;
        self.json(broker, RemotingCommand::request(code)).await
    }

    /// Returns the unconsumed messages that would be lost if the broker were removed. Only
    /// RocketCluster masters support this request.
    pub async fn unread_messages(&self, broker: &str) -> Result<UnreadMessages> {
        let code = request_code::GET_UNREAD_MESSAGES;
        self.json(broker, RemotingCommand::request(code)).await
    }

    /// The first and last offset of each queue of a topic.
    pub async fn topic_stats(&self, broker: &str, topic: &str) -> Result<TopicStatsTable> {
        let header = GetTopicStatsInfoRequestHeader {
            topic: topic.to_owned(),
        };
        self.json(broker, request(request_code::GET_TOPIC_STATS_INFO, &header))
            .await
    }

    /// The groups that consume a topic.
    pub async fn topic_consume_by_who(&self, broker: &str, topic: &str) -> Result<GroupList> {
        let header = QueryTopicConsumeByWhoRequestHeader {
            topic: topic.to_owned(),
        };
        self.json(
            broker,
            request(request_code::QUERY_TOPIC_CONSUME_BY_WHO, &header),
        )
        .await
    }
}

/// Returns the attribute changes for a request about a topic or consumer group: `+key` with a value
/// to set it, and `-key` to remove it. Unchanged attributes are omitted, because brokers refuse to
/// set an immutable attribute again, even to the same value.
pub fn attribute_patch(
    before: &BTreeMap<String, String>,
    after: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let set = after
        .iter()
        .filter(|(key, value)| before.get(*key) != Some(*value))
        .map(|(key, value)| (format!("+{key}"), value.clone()));
    let removed = before
        .keys()
        .filter(|key| !after.contains_key(*key))
        .map(|key| (format!("-{key}"), String::new()));
    set.chain(removed).collect()
}

/// Formats the result of [`attribute_patch`] for a request header: `+key=value,-key`.
pub fn attribute_changes(
    before: &BTreeMap<String, String>,
    after: &BTreeMap<String, String>,
) -> Option<String> {
    let text = |(key, value): (String, String)| {
        if key.starts_with('+') {
            format!("{key}={value}")
        } else {
            key
        }
    };
    let changes = Vec::from_iter(attribute_patch(before, after).into_iter().map(text));
    (!changes.is_empty()).then(|| changes.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_attributes_are_sent() {
        let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect()
        };
        let before = map(&[
            ("message.type", "FIFO"),
            ("queue.type", "SimpleCQ"),
            ("x", "1"),
        ]);
        let after = map(&[("message.type", "NORMAL"), ("queue.type", "SimpleCQ")]);
        assert_eq!(
            attribute_changes(&before, &after).as_deref(),
            Some("+message.type=NORMAL,-x")
        );
        assert_eq!(attribute_changes(&before, &before), None);
    }
}
