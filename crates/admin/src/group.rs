//! Consumer and producer groups on one broker.

use std::collections::BTreeMap;

use protocol::body::*;
use protocol::header::*;
use protocol::{RemotingCommand, request_code, response_code};

use crate::client::{AdminClient, BATCH_SIZE, PagedTableSpec, request};
use crate::error::Result;

const GROUPS: PagedTableSpec = PagedTableSpec {
    request_code: request_code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
    description: "the consumer groups",
    start_index_header_key: "groupSeq",
    page_size_header_key: "maxGroupNum",
    total_rows_header_key: "totalGroupNum",
};

impl AdminClient {
    /// The topics that a group consumes.
    pub async fn topics_of_consumer(&self, broker: &str, group: &str) -> Result<TopicList> {
        let header = QueryTopicsByConsumerRequestHeader {
            group: group.to_owned(),
        };
        self.json(
            broker,
            request(request_code::QUERY_TOPICS_BY_CONSUMER, &header),
        )
        .await
    }

    /// Creates or changes a consumer group.
    pub async fn create_subscription_group(
        &self,
        broker: &str,
        group: &SubscriptionGroupConfig,
    ) -> Result<()> {
        let request = RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP)
            .json_body(group);
        self.call_unit(broker, request).await
    }

    /// Sets whether a group consumes a topic in pull mode or in pop mode.
    pub async fn set_request_mode(
        &self,
        broker: &str,
        mode: &SetMessageRequestModeRequestBody,
    ) -> Result<()> {
        let request =
            RemotingCommand::request(request_code::SET_MESSAGE_REQUEST_MODE).json_body(mode);
        self.call_unit(broker, request).await
    }

    /// Creates or changes several consumer groups. A long list is sent in several requests. If one
    /// of them fails, the changes of the earlier requests remain.
    pub async fn create_subscription_groups(
        &self,
        broker: &str,
        groups: &SubscriptionGroupList,
    ) -> Result<()> {
        for batch in groups.group_config_list.chunks(BATCH_SIZE) {
            let list = SubscriptionGroupList {
                group_config_list: batch.to_vec(),
            };
            let request =
                RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST)
                    .json_body(&list);
            self.call_unit(broker, request).await?;
        }
        Ok(())
    }

    /// Returns the config of one group, or `None` if the broker does not have the group. All groups
    /// are read, because 4.9 brokers have no request for a single one.
    pub async fn subscription_group(
        &self,
        broker: &str,
        group: &str,
    ) -> Result<Option<SubscriptionGroupConfig>> {
        let mut groups = self.subscription_groups(broker).await?;
        Ok(groups.subscription_group_table.remove(group))
    }

    /// Deletes a consumer group, and with `clean_offset` also its offsets.
    pub async fn delete_subscription_group(
        &self,
        broker: &str,
        group: &str,
        clean_offset: bool,
    ) -> Result<()> {
        let header = DeleteSubscriptionGroupRequestHeader {
            group_name: group.to_owned(),
            clean_offset: Some(clean_offset),
            remove_offset: Some(clean_offset),
        };
        self.call_unit(
            broker,
            request(request_code::DELETE_SUBSCRIPTIONGROUP, &header),
        )
        .await
    }

    /// All consumer groups of a broker.
    pub async fn subscription_groups(&self, broker: &str) -> Result<SubscriptionGroupWrapper> {
        let table = self.changed_subscription_groups(broker, None).await?;
        Ok(table.unwrap_or_default())
    }

    /// Returns all consumer groups of a broker, or `None` if its group table still has the version
    /// `known_version`.
    pub async fn changed_subscription_groups(
        &self,
        broker: &str,
        known_version: Option<DataVersion>,
    ) -> Result<Option<SubscriptionGroupWrapper>> {
        // The broker sends its groups in pages, and `fetch_paged_table` merges the groups of all
        // pages. But each page also carries a part of a second table, `forbidden_table`, which says
        // which topics are forbidden to which group. `split_page` collects these parts.
        //
        // If the data version changes between two pages, the paging starts over. So `split_page`
        // then discards the parts that it has collected.
        let mut collected_version = DataVersion::default();
        let mut forbidden_table = BTreeMap::new();
        let split_page = |page: SubscriptionGroupWrapper| {
            if collected_version != page.data_version {
                collected_version = page.data_version;
                forbidden_table = BTreeMap::new();
            }
            forbidden_table.extend(page.forbidden_table);
            (page.data_version, page.subscription_group_table)
        };

        let table = self
            .fetch_paged_table(broker, &GROUPS, known_version, split_page)
            .await?;
        Ok(table.map(
            |(data_version, subscription_group_table)| SubscriptionGroupWrapper {
                data_version,
                forbidden_table,
                subscription_group_table,
            },
        ))
    }

    /// The offsets of a group on one broker, for one topic or for all.
    pub async fn consume_stats(
        &self,
        broker: &str,
        group: &str,
        topic: Option<&str>,
    ) -> Result<ConsumeStats> {
        let header = GetConsumeStatsRequestHeader {
            consumer_group: group.to_owned(),
            topic: topic.map(str::to_owned),
            topic_list: None,
        };
        self.json(broker, request(request_code::GET_CONSUME_STATS, &header))
            .await
    }

    /// The members of a consumer group on this broker; `None` if there are none.
    pub async fn consumer_connection(
        &self,
        broker: &str,
        group: &str,
    ) -> Result<Option<ConsumerConnection>> {
        let header = GetConsumerConnectionListRequestHeader {
            consumer_group: group.to_owned(),
        };
        let request = request(request_code::GET_CONSUMER_CONNECTION_LIST, &header);
        match self.json(broker, request).await {
            Ok(connection) => Ok(Some(connection)),
            Err(error) if error.code() == Some(response_code::CONSUMER_NOT_ONLINE) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The connected members of a producer group.
    pub async fn producer_connection(
        &self,
        broker: &str,
        group: &str,
    ) -> Result<ProducerConnection> {
        let header = GetProducerConnectionListRequestHeader {
            producer_group: group.to_owned(),
        };
        self.json(
            broker,
            request(request_code::GET_PRODUCER_CONNECTION_LIST, &header),
        )
        .await
    }

    /// Fetches a consumer's report about itself, through a broker that the consumer is connected
    /// to.
    pub async fn consumer_running_info(
        &self,
        broker: &str,
        group: &str,
        client_id: &str,
        jstack: bool,
    ) -> Result<ConsumerRunningInfo> {
        let header = GetConsumerRunningInfoRequestHeader {
            consumer_group: group.to_owned(),
            client_id: client_id.to_owned(),
            jstack_enable: Some(jstack),
        };
        self.json(
            broker,
            request(request_code::GET_CONSUMER_RUNNING_INFO, &header),
        )
        .await
    }
}
