//! Typed functions for administrative requests to name servers and brokers, used by the operator
//! and the command line. Each call sends a request and waits for its response; nothing is cached.

mod copy_metadata;
mod names;
mod paging;
mod produce;
mod roles;
mod runtime_info;
mod users;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use config::properties::{self, Properties};
use protocol::body::*;
use protocol::compression::{DecompressError, decompress};
use protocol::header::*;
use protocol::message::{RecordView, records, sys_flag};
use protocol::{
    DecodeError, HeaderError, LanguageCode, RemotingCommand, json, request_code, response_code,
};
use remoting::client::RemotingClient;
use remoting::connection::InvokeError;
use remoting::signature::Credentials;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::Instrument as _;

pub use self::names::*;
use self::paging::{PageAssembler, PagingStep, TablePage};
pub use self::produce::{SendResult, publish_queues, send_to, unique_id};
pub use self::roles::{ReplicaRoleInfo, apply_dledger_status, combine};
pub use self::runtime_info::{BrokerRuntimeInfo, DailyCounts};
pub use self::users::SignInOutcome;

/// Why a call has no result.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    #[error(transparent)]
    Invoke(#[from] InvokeError),
    #[error("name server list {list:?} cannot be resolved: {source}")]
    Resolve {
        list: String,
        #[source]
        source: std::io::Error,
    },
    /// The server answered with an error code.
    #[error("{} ({code}) from {address}: {remark}", response_code::name(*code))]
    Refused {
        address: String,
        code: i32,
        remark: String,
    },
    #[error("answer of {address}: {source}")]
    Header {
        address: String,
        #[source]
        source: HeaderError,
    },
    #[error("answer of {address}: {source}")]
    Body {
        address: String,
        #[source]
        source: json::JsonError,
    },
    #[error("answer of {address}: {source}")]
    Properties {
        address: String,
        #[source]
        source: properties::PropertiesParseError,
    },
    #[error("answer of {address}: {source}")]
    Record {
        address: String,
        #[source]
        source: DecodeError,
    },
    #[error("the broker does not show the password of {0}: sign in as a super user")]
    HiddenPassword(String),
    #[error("no name server was given")]
    NoNameServer,
    #[error("there is no cluster {name}; there is {}", known.join(", "))]
    ClusterNotFound { name: String, known: Vec<String> },
    #[error("no broker has the topic {0}")]
    TopicNotFound(String),
    #[error("{0} of {1} change faster than they can be read; try again later")]
    Unsettled(&'static str, String),
}

impl AdminError {
    /// The response code, if there was a response.
    pub fn code(&self) -> Option<i32> {
        match self {
            AdminError::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }
}

pub type Result<T> = std::result::Result<T, AdminError>;

/// Rows in one page of a table. This fits into a frame, however long the names are.
const PAGE_SIZE: usize = 2_000;

/// A table that brokers of 5.4 and later return in pages.
struct PagedTableSpec {
    code: i32,
    what: &'static str,
    from: &'static str,
    most: &'static str,
    total: &'static str,
}

const TOPICS: PagedTableSpec = PagedTableSpec {
    code: request_code::GET_ALL_TOPIC_CONFIG,
    what: "the topics",
    from: "topicSeq",
    most: "maxTopicNum",
    total: "totalTopicNum",
};

const GROUPS: PagedTableSpec = PagedTableSpec {
    code: request_code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
    what: "the consumer groups",
    from: "groupSeq",
    most: "maxGroupNum",
    total: "totalGroupNum",
};

/// The configuration that a broker or name server reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedConfig {
    pub values: BTreeMap<String, String>,
    /// Hash of the file with which the broker started. Only our brokers report it.
    pub config_hash: Option<String>,
    /// The DataVersion of the configuration, as JSON text.
    pub version: String,
    /// A remark that comes with a success, such as "changed in memory only".
    pub remark: Option<String>,
}

/// A message in owned form, for tools.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageExt {
    pub topic: String,
    pub queue_id: i32,
    pub queue_offset: i64,
    pub physical_offset: i64,
    pub msg_id: String,
    pub flag: i32,
    pub sys_flag: i32,
    pub born_timestamp: i64,
    pub born_host: SocketAddr,
    pub store_timestamp: i64,
    pub store_host: SocketAddr,
    pub reconsume_times: i32,
    pub body_crc: i32,
    pub size: usize,
    pub body: Vec<u8>,
    pub properties: BTreeMap<String, String>,
}

impl MessageExt {
    /// The body, decompressed if necessary, and at most this many bytes of it.
    pub fn content(&self, most: u64) -> std::result::Result<Cow<'_, [u8]>, DecompressError> {
        if self.sys_flag & sys_flag::COMPRESSED == 0 {
            let most = usize::try_from(most).unwrap_or(usize::MAX);
            return Ok(Cow::Borrowed(&self.body[..self.body.len().min(most)]));
        }
        decompress(self.sys_flag, &self.body, most).map(Cow::Owned)
    }
}

impl From<&RecordView<'_>> for MessageExt {
    fn from(record: &RecordView<'_>) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            topic: text(record.topic),
            queue_id: record.queue_id,
            queue_offset: record.queue_offset,
            physical_offset: record.physical_offset,
            msg_id: record.message_id().to_string(),
            flag: record.flag,
            sys_flag: record.sys_flag,
            born_timestamp: record.born_timestamp,
            born_host: record.born_host,
            store_timestamp: record.store_timestamp,
            store_host: record.store_host,
            reconsume_times: record.reconsume_times,
            body_crc: record.body_crc,
            size: record.size,
            body: record.body.to_vec(),
            properties: protocol::message::properties(record.properties)
                .map(|(name, value)| (text(name), text(value)))
                .collect(),
        }
    }
}

/// A client for administrative requests. It is cheap to clone.
#[derive(Clone)]
pub struct AdminClient {
    client: RemotingClient,
    name_servers: String,
    timeout: Duration,
}

impl AdminClient {
    /// Limit of one call, the same as in mqadmin.
    pub const TIMEOUT: Duration = Duration::from_secs(5);

    /// `name_servers` is a list such as `host:port;host2:port`. It may be empty if only brokers are
    /// called.
    pub fn new(client: RemotingClient, name_servers: impl Into<String>) -> Self {
        Self {
            client,
            name_servers: name_servers.into(),
            timeout: Self::TIMEOUT,
        }
    }

    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub fn client(&self) -> &RemotingClient {
        &self.client
    }

    /// The same servers as another user sees them.
    #[must_use]
    pub fn signed_as(&self, credentials: Option<Arc<Credentials>>) -> Self {
        Self {
            client: self.client.signed_as(credentials),
            ..self.clone()
        }
    }

    /// All addresses of all name servers.
    pub async fn name_server_addresses(&self) -> Result<Vec<SocketAddr>> {
        let addresses = self
            .client
            .resolver()
            .resolve(&self.name_servers)
            .await
            .map_err(|source| AdminError::Resolve {
                list: self.name_servers.clone(),
                source,
            })?;
        if addresses.is_empty() {
            return Err(AdminError::NoNameServer);
        }
        Ok(addresses)
    }

    /// Sends a request to one address and returns the response, whatever its code.
    pub async fn invoke(&self, address: &str, request: RemotingCommand) -> Result<RemotingCommand> {
        // Names and values of the fields follow the conventions of OpenTelemetry for clients.
        let span = tracing::debug_span!(
            "RocketMQ",
            otel.name = request_code::name(request.code),
            otel.kind = "client",
            server.address = address,
        );
        let response = self.client.invoke(address, request, self.timeout);
        Ok(response.instrument(span).await?)
    }

    /// Sends a request to one address. A response with another code than success is an error.
    pub async fn call(&self, address: &str, request: RemotingCommand) -> Result<RemotingCommand> {
        let response = self.invoke(address, request).await?;
        if response.is_success() {
            return Ok(response);
        }
        Err(AdminError::Refused {
            address: address.to_owned(),
            code: response.code,
            remark: response.remark.unwrap_or_default(),
        })
    }

    /// Sends a request to the name servers in turn, until one answers.
    async fn call_name_server(
        &self,
        request: RemotingCommand,
    ) -> Result<(String, RemotingCommand)> {
        let mut last = AdminError::NoNameServer;
        for address in self.name_server_addresses().await? {
            let address = address.to_string();
            match self.call(&address, request.clone()).await {
                Ok(response) => return Ok((address, response)),
                Err(error @ AdminError::Invoke(_)) => last = error,
                Err(error) => return Err(error),
            }
        }
        Err(last)
    }

    /// Sends a request to every name server, because they do not exchange data. All are tried; the
    /// first error is returned.
    async fn call_every_name_server(
        &self,
        request: RemotingCommand,
    ) -> Result<Vec<RemotingCommand>> {
        let mut responses = Vec::new();
        let mut failure = None;
        for address in self.name_server_addresses().await? {
            match self.call(&address.to_string(), request.clone()).await {
                Ok(response) => responses.push(response),
                Err(error) => {
                    failure.get_or_insert(error);
                }
            }
        }
        match failure {
            Some(error) => Err(error),
            None => Ok(responses),
        }
    }

    async fn name_server_json<T: DeserializeOwned>(&self, request: RemotingCommand) -> Result<T> {
        let (address, response) = self.call_name_server(request).await?;
        body(&address, &response)
    }

    async fn json<T: DeserializeOwned>(
        &self,
        address: &str,
        request: RemotingCommand,
    ) -> Result<T> {
        let response = self.call(address, request).await?;
        body(address, &response)
    }

    /// The body of a response that may have none.
    async fn optional_json<T: DeserializeOwned>(
        &self,
        address: &str,
        request: RemotingCommand,
    ) -> Result<Option<T>> {
        let response = self.call(address, request).await?;
        if response.body.is_empty() {
            Ok(None)
        } else {
            body(address, &response).map(Some)
        }
    }

    async fn header<T: DeserializeOwned>(
        &self,
        address: &str,
        request: RemotingCommand,
    ) -> Result<T> {
        let response = self.call(address, request).await?;
        header(address, &response)
    }

    /// Reads a whole table page by page. Brokers without paging send it at once. Returns `None` if
    /// the table still has the version `known`.
    async fn fetch_paged_table<B: DeserializeOwned, T>(
        &self,
        broker: &str,
        paged: &PagedTableSpec,
        known: Option<DataVersion>,
        mut rows: impl FnMut(B) -> (DataVersion, BTreeMap<String, T>),
    ) -> Result<Option<(DataVersion, BTreeMap<String, T>)>> {
        let mut pages = PageAssembler::default();
        // To compare only the version, one row is enough.
        let (mut from, mut most) = (0, if known.is_some() { 1 } else { PAGE_SIZE });
        loop {
            let version = pages
                .version()
                .and_then(|version| serde_json::to_string(version).ok());
            let request = RemotingCommand::request(paged.code)
                .with_ext(paged.from, from.to_string())
                .with_ext("dataVersion", version.unwrap_or_default())
                .with_ext(paged.most, most.to_string());
            let response = self.call(broker, request).await?;
            let (version, rows) = rows(body(broker, &response)?);
            if Some(version) == known {
                return Ok(None);
            }
            let next = pages.add(TablePage {
                version,
                rows,
                total: response
                    .ext(paged.total)
                    .and_then(|total| total.parse().ok()),
            });
            most = PAGE_SIZE;
            match next {
                PagingStep::From(next) => from = next,
                PagingStep::GiveUp => {
                    return Err(AdminError::Unsettled(paged.what, broker.to_owned()));
                }
                PagingStep::Done => return Ok(Some(pages.into_rows())),
            }
        }
    }

    async fn call_unit(&self, address: &str, request: RemotingCommand) -> Result<()> {
        self.call(address, request).await.map(drop)
    }
}

fn request(code: i32, header: &impl Serialize) -> RemotingCommand {
    RemotingCommand::request(code).with_header(header)
}

fn header<T: DeserializeOwned>(address: &str, response: &RemotingCommand) -> Result<T> {
    response.header().map_err(|source| AdminError::Header {
        address: address.to_owned(),
        source,
    })
}

/// Parses a body. A missing one counts as an empty object, because some of upstream's handlers
/// answer without a body.
fn body<T: DeserializeOwned>(address: &str, response: &RemotingCommand) -> Result<T> {
    let text: &[u8] = if response.body.is_empty() {
        b"{}"
    } else {
        &response.body
    };
    json::from_slice(text).map_err(|source| AdminError::Body {
        address: address.to_owned(),
        source,
    })
}

fn parse_properties(address: &str, response: &RemotingCommand) -> Result<BTreeMap<String, String>> {
    let parsed = Properties::parse(&response.body).map_err(|source| AdminError::Properties {
        address: address.to_owned(),
        source,
    })?;
    Ok(parsed
        .iter()
        .map(|property| (property.key.clone(), property.value.clone()))
        .collect())
}

fn properties_text(changes: &BTreeMap<String, String>) -> String {
    properties::write(
        changes
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str())),
    )
}

fn messages(address: &str, response: &RemotingCommand) -> Result<Vec<MessageExt>> {
    records(&response.body)
        .map(|record| {
            record
                .map(|record| MessageExt::from(&record))
                .map_err(|source| AdminError::Record {
                    address: address.to_owned(),
                    source,
                })
        })
        .collect()
}

/// Requests to name servers.
impl AdminClient {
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

    /// The [`masters`] of a cluster, or of all clusters: addresses by broker name.
    ///
    /// # Errors
    ///
    /// [`AdminError::ClusterNotFound`] if the name servers do not know the cluster.
    pub async fn masters(&self, cluster: Option<&str>) -> Result<BTreeMap<String, String>> {
        let info = self.cluster_info().await?;
        let mut found = masters(&info.broker_addr_table);
        if let Some(cluster) = cluster {
            let Some(names) = info.cluster_addr_table.get(cluster) else {
                return Err(AdminError::ClusterNotFound {
                    name: cluster.to_owned(),
                    known: info.cluster_addr_table.into_keys().collect(),
                });
            };
            found.retain(|name, _| names.contains(name));
        }
        Ok(found)
    }

    pub async fn topic_list(&self) -> Result<TopicList> {
        self.name_server_json(RemotingCommand::request(
            request_code::GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
        ))
        .await
    }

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

    /// Removes the write permission from every topic of a broker name, on one name server. Returns
    /// the number of changed topics.
    pub async fn wipe_write_perm_on(&self, name_server: &str, broker_name: &str) -> Result<i32> {
        let header = WipeWritePermOfBrokerRequestHeader {
            broker_name: broker_name.to_owned(),
        };
        let request = request(request_code::WIPE_WRITE_PERM_OF_BROKER, &header);
        let response: WipeWritePermOfBrokerResponseHeader =
            self.header(name_server, request).await?;
        Ok(response.wipe_topic_count)
    }

    /// Restores the write permission, on one name server. Returns the number of changed topics.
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

    /// Deletes a topic on every name server. Brokers that still have the topic register it again,
    /// so delete it there first.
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

    pub async fn name_server_config(&self, name_server: &str) -> Result<BTreeMap<String, String>> {
        let response = self
            .call(
                name_server,
                RemotingCommand::request(request_code::GET_NAMESRV_CONFIG),
            )
            .await?;
        parse_properties(name_server, &response)
    }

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

/// Requests to one broker: configuration and state.
impl AdminClient {
    /// The state and the statistics of a broker.
    pub async fn broker_runtime_info(&self, broker: &str) -> Result<BrokerRuntimeInfo> {
        let request = RemotingCommand::request(request_code::GET_BROKER_RUNTIME_INFO);
        Ok(self.json::<KVTable>(broker, request).await?.table.into())
    }

    /// The messages that wait for their delivery time, by topic. Brokers without timers refuse
    /// this.
    pub async fn timer_metrics(&self, broker: &str) -> Result<BTreeMap<String, TimerMetric>> {
        let request = RemotingCommand::request(request_code::GET_TIMER_METRICS);
        Ok(self
            .json::<TimerMetrics>(broker, request)
            .await?
            .timing_count)
    }

    pub async fn broker_config(&self, broker: &str) -> Result<ReportedConfig> {
        let response = self
            .call(
                broker,
                RemotingCommand::request(request_code::GET_BROKER_CONFIG),
            )
            .await?;
        let header: GetBrokerConfigResponseHeader = header(broker, &response)?;
        Ok(ReportedConfig {
            values: parse_properties(broker, &response)?,
            config_hash: header.config_hash,
            version: header.version,
            remark: response.remark,
        })
    }

    /// Changes keys in the running broker. Returns the remark of the response, which says whether
    /// the change survives a restart.
    pub async fn update_broker_config(
        &self,
        broker: &str,
        changes: &BTreeMap<String, String>,
    ) -> Result<Option<String>> {
        let request = RemotingCommand::request(request_code::UPDATE_BROKER_CONFIG)
            .with_body(properties_text(changes));
        Ok(self.call(broker, request).await?.remark)
    }

    pub async fn ha_status(&self, broker: &str) -> Result<HARuntimeInfo> {
        self.json(
            broker,
            RemotingCommand::request(request_code::GET_BROKER_HA_STATUS),
        )
        .await
    }

    /// The state of a dledger group, as one of its members reports it.
    pub async fn dledger_status(&self, broker: &str) -> Result<DLedgerStatus> {
        self.json(
            broker,
            RemotingCommand::request(request_code::DLEDGER_STATUS),
        )
        .await
    }

    /// Asks the leader to transfer its leadership to a member, or to the follower with the most
    /// complete log. Returns when the transfer has begun. The leader refuses if the member is too
    /// far behind. Other members answer `SERVICE_NOT_AVAILABLE` (14) and name the leader.
    pub async fn dledger_transfer_leadership(
        &self,
        leader: &str,
        target: Option<&str>,
    ) -> Result<()> {
        let header = DLedgerTransferLeadershipRequestHeader {
            target_id: target.map(str::to_owned),
        };
        self.call_unit(
            leader,
            request(request_code::DLEDGER_TRANSFER_LEADERSHIP, &header),
        )
        .await
    }

    /// Asks the leader to add a member as a learner. The learner becomes a voter when it has caught
    /// up. Returns when the change is proposed. Only one change is possible at a time, so after an
    /// error the caller may try again. It also succeeds if the member is already in the group.
    pub async fn dledger_add_member(&self, leader: &str, id: &str, address: &str) -> Result<()> {
        let header = DLedgerAddMemberRequestHeader {
            id: id.to_owned(),
            address: address.to_owned(),
        };
        self.call_unit(leader, request(request_code::DLEDGER_ADD_MEMBER, &header))
            .await
    }

    /// Asks the leader to remove a member other than itself. It also succeeds if the member is not
    /// in the group.
    pub async fn dledger_remove_member(&self, leader: &str, id: &str) -> Result<()> {
        let header = DLedgerRemoveMemberRequestHeader { id: id.to_owned() };
        self.call_unit(
            leader,
            request(request_code::DLEDGER_REMOVE_MEMBER, &header),
        )
        .await
    }

    pub async fn broker_stats(
        &self,
        broker: &str,
        name: &str,
        key: &str,
    ) -> Result<BrokerStatsData> {
        let header = ViewBrokerStatsDataRequestHeader {
            stats_name: name.to_owned(),
            stats_key: key.to_owned(),
        };
        self.json(
            broker,
            request(request_code::VIEW_BROKER_STATS_DATA, &header),
        )
        .await
    }

    /// The offsets of all groups of a broker.
    pub async fn broker_consume_stats(
        &self,
        broker: &str,
        only_ordered: bool,
    ) -> Result<ConsumeStatsList> {
        let header = GetConsumeStatsInBrokerHeader {
            is_order: only_ordered,
        };
        self.json(
            broker,
            request(request_code::GET_BROKER_CONSUME_STATS, &header),
        )
        .await
    }

    /// All producers that are connected to a broker.
    pub async fn producers(&self, broker: &str) -> Result<ProducerTableInfo> {
        self.json(
            broker,
            RemotingCommand::request(request_code::GET_ALL_PRODUCER_INFO),
        )
        .await
    }

    pub async fn clean_expired_consume_queue(&self, broker: &str) -> Result<()> {
        self.call_unit(
            broker,
            RemotingCommand::request(request_code::CLEAN_EXPIRED_CONSUMEQUEUE),
        )
        .await
    }

    pub async fn clean_unused_topic(&self, broker: &str) -> Result<()> {
        self.call_unit(
            broker,
            RemotingCommand::request(request_code::CLEAN_UNUSED_TOPIC),
        )
        .await
    }

    pub async fn delete_expired_commit_log(&self, broker: &str) -> Result<()> {
        self.call_unit(
            broker,
            RemotingCommand::request(request_code::DELETE_EXPIRED_COMMITLOG),
        )
        .await
    }
}

/// Requests to one broker: topics and groups.
impl AdminClient {
    pub async fn create_topic(&self, broker: &str, topic: &TopicConfig) -> Result<()> {
        let attributes: Vec<String> = topic
            .attributes
            .iter()
            .map(|(key, value)| format!("+{key}={value}"))
            .collect();
        let attributes = (!attributes.is_empty()).then(|| attributes.join(","));
        self.change_topic(broker, topic, attributes.as_deref())
            .await
    }

    /// Like [`AdminClient::create_topic`], with changes of attributes as the protocol has them:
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

    pub async fn create_topics(
        &self,
        broker: &str,
        topics: &CreateTopicListRequestBody,
    ) -> Result<()> {
        let request =
            RemotingCommand::request(request_code::UPDATE_AND_CREATE_TOPIC_LIST).json_body(topics);
        self.call_unit(broker, request).await
    }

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

    pub async fn topic_configs(&self, broker: &str) -> Result<TopicConfigSerializeWrapper> {
        let table = self.changed_topic_configs(broker, None).await?;
        Ok(table.unwrap_or_default())
    }

    /// All topics of a broker; `None` if its table still has this version.
    pub async fn changed_topic_configs(
        &self,
        broker: &str,
        known: Option<DataVersion>,
    ) -> Result<Option<TopicConfigSerializeWrapper>> {
        let rows = |page: TopicConfigSerializeWrapper| (page.data_version, page.topic_config_table);
        let table = self.fetch_paged_table(broker, &TOPICS, known, rows).await?;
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

    /// The topics that the broker makes itself.
    pub async fn system_topics(&self, broker: &str) -> Result<TopicList> {
        let code = request_code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER;
        self.json(broker, RemotingCommand::request(code)).await
    }

    /// What would be missing if the broker were removed. Only our masters answer this.
    pub async fn unread_messages(&self, broker: &str) -> Result<UnreadMessages> {
        let code = request_code::GET_UNREAD_MESSAGES;
        self.json(broker, RemotingCommand::request(code)).await
    }

    pub async fn topic_stats(&self, broker: &str, topic: &str) -> Result<TopicStatsTable> {
        let header = GetTopicStatsInfoRequestHeader {
            topic: topic.to_owned(),
        };
        self.json(broker, request(request_code::GET_TOPIC_STATS_INFO, &header))
            .await
    }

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

    pub async fn create_subscription_group(
        &self,
        broker: &str,
        group: &SubscriptionGroupConfig,
    ) -> Result<()> {
        let request = RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP)
            .json_body(group);
        self.call_unit(broker, request).await
    }

    /// Decides whether a group consumes a topic with pulls or with pops.
    pub async fn set_request_mode(
        &self,
        broker: &str,
        mode: &SetMessageRequestModeRequestBody,
    ) -> Result<()> {
        let request =
            RemotingCommand::request(request_code::SET_MESSAGE_REQUEST_MODE).json_body(mode);
        self.call_unit(broker, request).await
    }

    pub async fn create_subscription_groups(
        &self,
        broker: &str,
        groups: &SubscriptionGroupList,
    ) -> Result<()> {
        let request =
            RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST)
                .json_body(groups);
        self.call_unit(broker, request).await
    }

    /// The configuration of one group; `None` if the broker does not have the group. This reads all
    /// groups, because brokers of 4.9 have no request for one.
    pub async fn subscription_group(
        &self,
        broker: &str,
        group: &str,
    ) -> Result<Option<SubscriptionGroupConfig>> {
        let mut groups = self.subscription_groups(broker).await?;
        Ok(groups.subscription_group_table.remove(group))
    }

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

    pub async fn subscription_groups(&self, broker: &str) -> Result<SubscriptionGroupWrapper> {
        let table = self.changed_subscription_groups(broker, None).await?;
        Ok(table.unwrap_or_default())
    }

    /// All consumer groups of a broker; `None` if its table still has this version.
    pub async fn changed_subscription_groups(
        &self,
        broker: &str,
        known: Option<DataVersion>,
    ) -> Result<Option<SubscriptionGroupWrapper>> {
        let mut forbidden = (DataVersion::default(), BTreeMap::new());
        let rows = |page: SubscriptionGroupWrapper| {
            if forbidden.0 != page.data_version {
                forbidden = (page.data_version, BTreeMap::new());
            }
            forbidden.1.extend(page.forbidden_table);
            (page.data_version, page.subscription_group_table)
        };
        let table = self.fetch_paged_table(broker, &GROUPS, known, rows).await?;
        Ok(table.map(
            |(data_version, subscription_group_table)| SubscriptionGroupWrapper {
                data_version,
                forbidden_table: forbidden.1,
                subscription_group_table,
            },
        ))
    }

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

/// Requests to one broker: offsets and messages.
impl AdminClient {
    pub async fn max_offset(&self, broker: &str, topic: &str, queue_id: i32) -> Result<i64> {
        let header = GetMaxOffsetRequestHeader {
            topic: topic.to_owned(),
            queue_id,
            committed: None,
        };
        let request = request(request_code::GET_MAX_OFFSET, &header);
        let response: GetMaxOffsetResponseHeader = self.header(broker, request).await?;
        Ok(response.offset)
    }

    pub async fn min_offset(&self, broker: &str, topic: &str, queue_id: i32) -> Result<i64> {
        let header = GetMinOffsetRequestHeader {
            topic: topic.to_owned(),
            queue_id,
        };
        let request = request(request_code::GET_MIN_OFFSET, &header);
        let response: GetMinOffsetResponseHeader = self.header(broker, request).await?;
        Ok(response.offset)
    }

    pub async fn search_offset(
        &self,
        broker: &str,
        topic: &str,
        queue_id: i32,
        timestamp_ms: i64,
    ) -> Result<i64> {
        let header = SearchOffsetRequestHeader {
            topic: topic.to_owned(),
            queue_id,
            timestamp: timestamp_ms,
            boundary_type: None,
        };
        let request = request(request_code::SEARCH_OFFSET_BY_TIMESTAMP, &header);
        let response: SearchOffsetResponseHeader = self.header(broker, request).await?;
        Ok(response.offset)
    }

    /// The committed offset of a group; `None` if there is none.
    pub async fn consumer_offset(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        queue_id: i32,
    ) -> Result<Option<i64>> {
        let header = QueryConsumerOffsetRequestHeader {
            consumer_group: group.to_owned(),
            topic: topic.to_owned(),
            queue_id,
            set_zero_if_not_found: Some(false),
        };
        let request = request(request_code::QUERY_CONSUMER_OFFSET, &header);
        match self
            .header::<QueryConsumerOffsetResponseHeader>(broker, request)
            .await
        {
            Ok(response) => Ok(Some(response.offset)),
            Err(error) if error.code() == Some(response_code::QUERY_NOT_FOUND) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub async fn update_consumer_offset(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        queue_id: i32,
        commit_offset: i64,
    ) -> Result<()> {
        let header = UpdateConsumerOffsetRequestHeader {
            consumer_group: group.to_owned(),
            topic: topic.to_owned(),
            queue_id,
            commit_offset,
        };
        self.call_unit(
            broker,
            request(request_code::UPDATE_CONSUMER_OFFSET, &header),
        )
        .await
    }

    /// Sets the offset of one queue. A consumer of the queue continues from there.
    pub async fn reset_queue_offset(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> Result<()> {
        let header = ResetOffsetRequestHeader {
            topic: topic.to_owned(),
            group: group.to_owned(),
            timestamp: 0,
            is_force: true,
            offset: Some(offset),
            queue_id: Some(queue_id),
        };
        let mut request = request(request_code::INVOKE_BROKER_TO_RESET_OFFSET, &header);
        request.language = LanguageCode::Java;
        self.call_unit(broker, request).await
    }

    /// Sends a stored message to a member of a group, which consumes it at once.
    pub async fn consume_directly(
        &self,
        broker: &str,
        group: &str,
        client_id: &str,
        message: &MessageExt,
        broker_name: &str,
    ) -> Result<ConsumeMessageDirectlyResult> {
        let header = ConsumeMessageDirectlyResultRequestHeader {
            consumer_group: group.to_owned(),
            client_id: Some(client_id.to_owned()),
            msg_id: Some(message.msg_id.clone()),
            broker_name: Some(broker_name.to_owned()),
            topic: Some(message.topic.clone()),
            topic_sys_flag: None,
            group_sys_flag: None,
        };
        self.json(
            broker,
            request(request_code::CONSUME_MESSAGE_DIRECTLY, &header),
        )
        .await
    }

    /// For each queue of a topic on one broker: the times of its first and last message and of the
    /// last one that the group has consumed, and how long the next one has been waiting.
    pub async fn consume_time_span(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
    ) -> Result<Vec<QueueTimeSpan>> {
        let header = QueryConsumeTimeSpanRequestHeader {
            topic: topic.to_owned(),
            group: group.to_owned(),
        };
        Ok(self
            .json::<QueryConsumeTimeSpanBody>(
                broker,
                request(request_code::QUERY_CONSUME_TIME_SPAN, &header),
            )
            .await?
            .consume_time_span_set)
    }

    /// Resets the offsets of a group to a time; −1 means the end of each queue.
    pub async fn reset_offset(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        timestamp_ms: i64,
        force: bool,
    ) -> Result<MessageQueueMap<i64>> {
        let header = ResetOffsetRequestHeader {
            topic: topic.to_owned(),
            group: group.to_owned(),
            timestamp: timestamp_ms,
            is_force: force,
            offset: None,
            queue_id: None,
        };
        let mut request = request(request_code::INVOKE_BROKER_TO_RESET_OFFSET, &header);
        // The broker writes objects as keys only for languages that can read them.
        request.language = LanguageCode::Java;
        Ok(self
            .json::<ResetOffsetBody>(broker, request)
            .await?
            .offset_table)
    }

    pub async fn clone_group_offset(
        &self,
        broker: &str,
        from: &str,
        to: &str,
        topic: Option<&str>,
        offline: bool,
    ) -> Result<()> {
        let header = CloneGroupOffsetRequestHeader {
            src_group: from.to_owned(),
            dest_group: to.to_owned(),
            topic: topic.map(str::to_owned),
            offline: Some(offline),
        };
        self.call_unit(broker, request(request_code::CLONE_GROUP_OFFSET, &header))
            .await
    }

    /// The message at a position of the log.
    pub async fn view_message(&self, broker: &str, offset: i64) -> Result<Option<MessageExt>> {
        let header = ViewMessageRequestHeader {
            topic: None,
            offset,
        };
        let response = self
            .call(broker, request(request_code::VIEW_MESSAGE_BY_ID, &header))
            .await?;
        Ok(messages(broker, &response)?.into_iter().next())
    }

    /// Messages with this key or unique key. The broker compares only hashes, so other keys are
    /// removed here.
    pub async fn query_message(
        &self,
        broker: &str,
        topic: &str,
        key: &str,
        max: i32,
        between_ms: (i64, i64),
        unique: bool,
    ) -> Result<Vec<MessageExt>> {
        let header = QueryMessageRequestHeader {
            topic: topic.to_owned(),
            key: key.to_owned(),
            max_num: max,
            begin_timestamp: between_ms.0,
            end_timestamp: between_ms.1,
            unique_key_query: Some(unique),
        };
        let response = self
            .invoke(broker, request(request_code::QUERY_MESSAGE, &header))
            .await?;
        if response.code == response_code::QUERY_NOT_FOUND {
            return Ok(Vec::new());
        }
        if !response.is_success() {
            return Err(AdminError::Refused {
                address: broker.to_owned(),
                code: response.code,
                remark: response.remark.unwrap_or_default(),
            });
        }
        let mut found = messages(broker, &response)?;
        found.retain(|message| {
            let value = |name| {
                message
                    .properties
                    .get(name)
                    .map(String::as_str)
                    .unwrap_or_default()
            };
            message.topic == topic
                && if unique {
                    value("UNIQ_KEY") == key
                } else {
                    value("KEYS").split_whitespace().any(|word| word == key)
                }
        });
        Ok(found)
    }

    pub async fn query_consume_queue(
        &self,
        broker: &str,
        topic: &str,
        queue_id: i32,
        index: i64,
        count: i32,
        group: Option<&str>,
    ) -> Result<QueryConsumeQueueResponseBody> {
        let header = QueryConsumeQueueRequestHeader {
            topic: topic.to_owned(),
            queue_id,
            index,
            count,
            consumer_group: group.map(str::to_owned),
        };
        self.json(broker, request(request_code::QUERY_CONSUME_QUEUE, &header))
            .await
    }

    /// Pulls once without waiting: returns the messages from `queue_offset` on, and the next
    /// offset.
    pub async fn pull(
        &self,
        broker: &str,
        topic: &str,
        queue_id: i32,
        queue_offset: i64,
        max: i32,
    ) -> Result<(Vec<MessageExt>, PullMessageResponseHeader)> {
        let request_header = PullMessageRequestHeader {
            consumer_group: TOOLS_GROUP.to_owned(),
            topic: topic.to_owned(),
            queue_id,
            queue_offset,
            max_msg_nums: max,
            sys_flag: protocol::message::pull_sys_flag::SUBSCRIPTION,
            subscription: Some("*".to_owned()),
            expression_type: Some("TAG".to_owned()),
            ..PullMessageRequestHeader::default()
        };
        let response = self
            .invoke(broker, request(request_code::PULL_MESSAGE, &request_header))
            .await?;
        match response.code {
            response_code::SUCCESS
            | response_code::PULL_NOT_FOUND
            | response_code::PULL_RETRY_IMMEDIATELY
            | response_code::PULL_OFFSET_MOVED => {
                Ok((messages(broker, &response)?, header(broker, &response)?))
            }
            code => Err(AdminError::Refused {
                address: broker.to_owned(),
                code,
                remark: response.remark.unwrap_or_default(),
            }),
        }
    }
}
