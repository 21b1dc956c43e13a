//! One process that responds on behalf of the name servers and brokers of all pods. It listens on
//! all addresses, and the destination address of a request identifies the pod.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::BytesMut;
use operator_core::build::config_hash;
use parking_lot::Mutex;
use protocol::body::{
    BrokerData, ClusterInfo, HAConnectionRuntimeInfo, HARuntimeInfo, KVTable, TopicConfig,
    TopicConfigSerializeWrapper,
};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::{Connection, RemotingRequestView, RemotingService, ServerConfig};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

const NAME_SERVER_PORT: u16 = 9876;
pub(crate) const BROKER_PORT: u16 = 10_911;
/// The end offset that every fake broker reports for its log. All brokers report the same offset,
/// so every slave appears to have caught up.
const END: i64 = 1 << 20;

const TOPIC: &str = "orders";

/// The server in a running pod.
#[derive(Clone, Debug, Default)]
pub(crate) struct FakeServer {
    /// Namespace and name of the RocketCluster.
    pub(crate) cluster: (String, String),
    /// The config file with which the server started.
    pub(crate) file: String,
    pub(crate) values: BTreeMap<String, String>,
    /// The `ip:port` under which name servers list a broker.
    pub(crate) registered: Option<String>,
}

/// All pods that run, by address.
#[derive(Default)]
pub(crate) struct FakeServers(Mutex<BTreeMap<IpAddr, FakeServer>>);

impl FakeServers {
    pub(crate) fn start(&self, ip: IpAddr, server: FakeServer) {
        self.0.lock().insert(ip, server);
    }

    pub(crate) fn stop(&self, ip: IpAddr) {
        self.0.lock().remove(&ip);
    }

    /// The brokers that the name servers of this cluster list.
    fn cluster_info(&self, cluster: &(String, String)) -> ClusterInfo {
        let mut info = ClusterInfo::default();
        for server in self.0.lock().values().filter(|s| s.cluster == *cluster) {
            let value = |key| server.values.get(key).cloned().unwrap_or_default();
            let (Some(address), name) = (&server.registered, value("brokerName")) else {
                continue;
            };
            let id = value("brokerId").parse().unwrap_or_default();
            let group = info
                .broker_addr_table
                .entry(name.clone())
                .or_insert_with(|| BrokerData {
                    broker_name: name,
                    cluster: value("brokerClusterName"),
                    ..BrokerData::default()
                });
            group.broker_addrs.insert(id, address.clone());
        }
        info
    }

    /// Returns what a master reports about its slaves, or what a slave reports about itself.
    fn replication(&self, of: &FakeServer) -> HARuntimeInfo {
        let name = of.values.get("brokerName");
        let is_slave = |server: &FakeServer| {
            server
                .values
                .get("brokerRole")
                .is_some_and(|r| r == "SLAVE")
        };

        if is_slave(of) {
            let mut status = HARuntimeInfo::default();
            status.ha_client_runtime_info.max_offset = END;
            return status;
        }

        let servers = self.0.lock();
        let slaves = servers.iter().filter(|(_, server)| {
            server.cluster == of.cluster
                && server.values.get("brokerName") == name
                && is_slave(server)
        });

        HARuntimeInfo {
            master: true,
            master_commit_log_max_offset: END,
            ha_connection_info: slaves
                .map(|(ip, _)| HAConnectionRuntimeInfo {
                    addr: format!("{ip}:1"),
                    in_sync: true,
                    slave_ack_offset: END,
                    ..HAConnectionRuntimeInfo::default()
                })
                .collect(),
            ..HARuntimeInfo::default()
        }
    }

    fn respond(&self, ip: IpAddr, request: &RemotingCommand) -> Option<RemotingCommand> {
        let server = self.0.lock().get(&ip).cloned()?;
        let done = RemotingCommand::response(response_code::SUCCESS);
        let hash = config_hash(server.file.as_bytes());
        let told = |values: &BTreeMap<String, String>| {
            let lines = values.iter().map(|(key, value)| format!("{key}={value}\n"));
            lines.collect::<String>() + &format!("configHash={hash}\n")
        };

        Some(match request.code {
            request_code::GET_NAMESRV_CONFIG => done.with_body(told(&server.values)),
            request_code::GET_BROKER_CLUSTER_INFO => {
                done.json_body(&self.cluster_info(&server.cluster))
            }
            request_code::GET_BROKER_CONFIG => done
                .with_ext("version", "{}")
                .with_ext("configHash", hash.clone())
                .with_body(told(&server.values)),
            request_code::GET_BROKER_RUNTIME_INFO => done.json_body(&KVTable {
                table: [
                    ("brokerVersionDesc".to_owned(), "V4_9_8".to_owned()),
                    ("commitLogMinOffset".to_owned(), "0".to_owned()),
                ]
                .into(),
            }),
            // All brokers have the same topic. The operator asks for the topics before it restarts
            // several masters in parallel.
            request_code::GET_ALL_TOPIC_CONFIG => done.json_body(&TopicConfigSerializeWrapper {
                topic_config_table: [(TOPIC.to_owned(), TopicConfig::new(TOPIC, 4, 6))].into(),
                ..TopicConfigSerializeWrapper::default()
            }),
            request_code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER
            | request_code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG => done.with_body("{}"),
            request_code::GET_BROKER_HA_STATUS => done.json_body(&self.replication(&server)),
            code => RemotingCommand::not_supported(code),
        })
    }
}

struct FakeServerService(Arc<FakeServers>);

impl RemotingService for FakeServerService {
    type ConnectionState = ();

    fn request(
        &self,
        connection: &Arc<Connection>,
        (): &mut (),
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let command = request.to_command();
        match self.0.respond(connection.local().ip(), &command) {
            Some(response) => response.reply_to(&command).encode(out),
            // The pod is gone.
            None => connection.close(),
        }
    }
}

/// Serves requests until the program exits.
pub(crate) async fn serve(servers: Arc<FakeServers>) -> Result<()> {
    for port in [NAME_SERVER_PORT, BROKER_PORT] {
        let listener = TcpListener::bind(("0.0.0.0", port))
            .await
            .with_context(|| format!("port {port}"))?;
        let responses = Arc::new(FakeServerService(servers.clone()));
        let config = ServerConfig {
            max_connections: 100_000,
            ..ServerConfig::default()
        };
        tokio::spawn(remoting::serve(
            listener.into(),
            config,
            responses,
            CancellationToken::new(),
        ));
    }
    Ok(())
}
