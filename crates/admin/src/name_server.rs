//! Requests to name servers: clusters, routes, key-value tables and configuration.

use std::collections::BTreeMap;

use protocol::body::*;
use protocol::header::*;
use protocol::health::{MISSING_BROKER_GROUPS_FIELD, NameServerHealthReport, REPAIRED_FILE_FIELD};
use protocol::{RemotingCommand, request_code, response_code};

use crate::client::{AdminClient, body, header, parse_properties, properties_text, request};
use crate::error::{AdminError, Result};
use crate::names::{masters, require_masters};

impl AdminClient {
    /// All clusters and their brokers.
    pub async fn cluster_info(&self) -> Result<ClusterInfo> {
        self.name_server_json(RemotingCommand::request(
            request_code::GET_BROKER_CLUSTER_INFO,
        ))
        .await
    }

    /// The cluster information of one name server.
    pub async fn cluster_info_of(&self, name_server: &str) -> Result<ClusterInfo> {
        self.json(
            name_server,
            RemotingCommand::request(request_code::GET_BROKER_CLUSTER_INFO),
        )
        .await
    }

    /// Returns the cluster information of one name server, and its health report. The report of
    /// Apache's name servers is always empty.
    pub async fn cluster_info_and_health(
        &self,
        name_server: &str,
    ) -> Result<(ClusterInfo, NameServerHealthReport)> {
        let request = RemotingCommand::request(request_code::GET_BROKER_CLUSTER_INFO);
        let response = self.call(name_server, request).await?;
        let missing = response
            .ext(MISSING_BROKER_GROUPS_FIELD)
            .into_iter()
            .flat_map(|names| names.split(';').map(str::to_owned));
        let report = NameServerHealthReport {
            missing_groups: missing.collect(),
            repaired_file: response.ext(REPAIRED_FILE_FIELD).map(str::to_owned),
        };
        Ok((body(name_server, &response)?, report))
    }

    /// The route of a topic; `None` if no name server that answers knows the topic.
    pub async fn topic_route(&self, topic: &str) -> Result<Option<TopicRouteData>> {
        let request = request(
            request_code::GET_ROUTEINFO_BY_TOPIC,
            &GetRouteInfoRequestHeader {
                topic: topic.to_owned(),
                accept_standard_json_only: Some(true),
            },
        );
        match self.name_server_json(request).await {
            Ok(route) => Ok(Some(route)),
            Err(error) if error.code() == Some(response_code::TOPIC_NOT_EXIST) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The route of a topic that must exist.
    ///
    /// # Errors
    ///
    /// [`AdminError::TopicNotFound`] if no broker has registered the topic.
    pub async fn require_route(&self, topic: &str) -> Result<TopicRouteData> {
        self.topic_route(topic)
            .await?
            .ok_or_else(|| AdminError::TopicNotFound(topic.to_owned()))
    }

    /// Returns the addresses of the [`masters`] of one cluster, or of all clusters, keyed by broker
    /// name.
    ///
    /// # Errors
    ///
    /// [`AdminError::ClusterNotFound`] if the name servers do not know the cluster.
    pub async fn masters(&self, cluster: Option<&str>) -> Result<BTreeMap<String, String>> {
        let info = self.cluster_info().await?;
        let mut address_by_broker = masters(&info.broker_addr_table);
        if let Some(cluster) = cluster {
            let Some(names) = info.cluster_addr_table.get(cluster) else {
                return Err(AdminError::ClusterNotFound {
                    name: cluster.to_owned(),
                    known: info.cluster_addr_table.into_keys().collect(),
                });
            };
            address_by_broker.retain(|name, _| names.contains(name));
        }
        Ok(address_by_broker)
    }

    /// Checks that every broker group that hosts `topic` has a master. If `cluster` is given, only
    /// the groups of that cluster are checked. The check succeeds if the topic has no route.
    ///
    /// # Errors
    ///
    /// [`AdminError::NoMaster`] with the first broker group that has no master.
    pub async fn require_topic_masters(&self, topic: &str, cluster: Option<&str>) -> Result<()> {
        let route = self.topic_route(topic).await?;
        let groups = route.iter().flat_map(|route| &route.broker_datas);
        require_masters(groups.filter(|group| cluster.is_none_or(|name| name == group.cluster)))
    }

    /// All topics that the name servers know.
    pub async fn topic_list(&self) -> Result<TopicList> {
        self.name_server_json(RemotingCommand::request(
            request_code::GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
        ))
        .await
    }

    /// The topics of one cluster.
    pub async fn topics_by_cluster(&self, cluster: &str) -> Result<TopicList> {
        self.name_server_json(request(
            request_code::GET_TOPICS_BY_CLUSTER,
            &GetTopicsByClusterRequestHeader {
                cluster: cluster.to_owned(),
            },
        ))
        .await
    }

    /// Writes a key-value pair on every name server.
    pub async fn put_kv(&self, namespace: &str, key: &str, value: &str) -> Result<()> {
        self.call_every_name_server(request(
            request_code::PUT_KV_CONFIG,
            &PutKvConfigRequestHeader {
                namespace: namespace.to_owned(),
                key: key.to_owned(),
                value: value.to_owned(),
            },
        ))
        .await
        .map(drop)
    }

    /// Writes a key-value pair on one name server.
    pub async fn put_kv_on(
        &self,
        name_server: &str,
        namespace: &str,
        key: &str,
        value: &str,
    ) -> Result<()> {
        let header = PutKvConfigRequestHeader {
            namespace: namespace.to_owned(),
            key: key.to_owned(),
            value: value.to_owned(),
        };
        self.call_unit(name_server, request(request_code::PUT_KV_CONFIG, &header))
            .await
    }

    /// The value of a key; `None` if it is not set.
    pub async fn get_kv(&self, namespace: &str, key: &str) -> Result<Option<String>> {
        let request = request(
            request_code::GET_KV_CONFIG,
            &GetKvConfigRequestHeader {
                namespace: namespace.to_owned(),
                key: key.to_owned(),
            },
        );
        match self.call_name_server(request).await {
            Ok((address, response)) => {
                Ok(header::<GetKvConfigResponseHeader>(&address, &response)?.value)
            }
            Err(error) if error.code() == Some(response_code::QUERY_NOT_FOUND) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Deletes a key-value pair on every name server.
    pub async fn delete_kv(&self, namespace: &str, key: &str) -> Result<()> {
        self.call_every_name_server(request(
            request_code::DELETE_KV_CONFIG,
            &DeleteKvConfigRequestHeader {
                namespace: namespace.to_owned(),
                key: key.to_owned(),
            },
        ))
        .await
        .map(drop)
    }

    /// Deletes a key-value pair on one name server.
    pub async fn delete_kv_on(&self, name_server: &str, namespace: &str, key: &str) -> Result<()> {
        let header = DeleteKvConfigRequestHeader {
            namespace: namespace.to_owned(),
            key: key.to_owned(),
        };
        self.call_unit(
            name_server,
            request(request_code::DELETE_KV_CONFIG, &header),
        )
        .await
    }

    /// All pairs of a namespace; empty if there are none.
    pub async fn kv_list(&self, namespace: &str) -> Result<BTreeMap<String, String>> {
        let request = request(
            request_code::GET_KVLIST_BY_NAMESPACE,
            &GetKvListByNamespaceRequestHeader {
                namespace: namespace.to_owned(),
            },
        );
        match self.name_server_json::<KVTable>(request).await {
            Ok(table) => Ok(table.table),
            Err(error) if error.code() == Some(response_code::QUERY_NOT_FOUND) => {
                Ok(BTreeMap::new())
            }
            Err(error) => Err(error),
        }
    }

    /// All pairs of a namespace on one name server; empty if there are none.
    pub async fn kv_list_of(
        &self,
        name_server: &str,
        namespace: &str,
    ) -> Result<BTreeMap<String, String>> {
        let request = request(
            request_code::GET_KVLIST_BY_NAMESPACE,
            &GetKvListByNamespaceRequestHeader {
                namespace: namespace.to_owned(),
            },
        );
        match self.json::<KVTable>(name_server, request).await {
            Ok(table) => Ok(table.table),
            Err(error) if error.code() == Some(response_code::QUERY_NOT_FOUND) => {
                Ok(BTreeMap::new())
            }
            Err(error) => Err(error),
        }
    }

    /// Removes the write permission from all topics of the broker group `broker_name`, on one name
    /// server. Returns the number of changed topics.
    pub async fn wipe_write_perm_on(&self, name_server: &str, broker_name: &str) -> Result<i32> {
        let header = WipeWritePermOfBrokerRequestHeader {
            broker_name: broker_name.to_owned(),
        };
        let request = request(request_code::WIPE_WRITE_PERM_OF_BROKER, &header);
        let response: WipeWritePermOfBrokerResponseHeader =
            self.header(name_server, request).await?;
        Ok(response.wipe_topic_count)
    }

    /// Restores the write permission of all topics of the broker group `broker_name`, on one name
    /// server. Returns the number of changed topics.
    pub async fn add_write_perm_on(&self, name_server: &str, broker_name: &str) -> Result<i32> {
        let header = AddWritePermOfBrokerRequestHeader {
            broker_name: broker_name.to_owned(),
        };
        let request = request(request_code::ADD_WRITE_PERM_OF_BROKER, &header);
        let response: AddWritePermOfBrokerResponseHeader =
            self.header(name_server, request).await?;
        Ok(response.add_topic_count)
    }

    /// Removes a broker from the tables of every name server.
    pub async fn unregister_broker(
        &self,
        cluster: &str,
        broker_name: &str,
        broker_addr: &str,
        broker_id: i64,
    ) -> Result<()> {
        self.call_every_name_server(request(
            request_code::UNREGISTER_BROKER,
            &UnRegisterBrokerRequestHeader {
                broker_name: broker_name.to_owned(),
                broker_addr: broker_addr.to_owned(),
                cluster_name: cluster.to_owned(),
                broker_id,
            },
        ))
        .await
        .map(drop)
    }

    /// Deletes a topic on every name server. Delete the topic on the brokers first, because a
    /// broker that still has the topic registers it again.
    pub async fn delete_topic_in_name_servers(
        &self,
        topic: &str,
        cluster: Option<&str>,
    ) -> Result<()> {
        self.call_every_name_server(request(
            request_code::DELETE_TOPIC_IN_NAMESRV,
            &DeleteTopicFromNamesrvRequestHeader {
                topic: topic.to_owned(),
                cluster_name: cluster.map(str::to_owned),
            },
        ))
        .await
        .map(drop)
    }

    /// The configuration of one name server.
    pub async fn name_server_config(&self, name_server: &str) -> Result<BTreeMap<String, String>> {
        let response = self
            .call(
                name_server,
                RemotingCommand::request(request_code::GET_NAMESRV_CONFIG),
            )
            .await?;
        parse_properties(name_server, &response)
    }

    /// Changes configuration values of a running name server.
    pub async fn update_name_server_config(
        &self,
        name_server: &str,
        changes: &BTreeMap<String, String>,
    ) -> Result<()> {
        let request = RemotingCommand::request(request_code::UPDATE_NAMESRV_CONFIG)
            .with_body(properties_text(changes));
        self.call_unit(name_server, request).await
    }
}
