//! The `standalone` command: name server, broker, gRPC and console in one process, for use as a
//! container in an application's tests.
//!
//! With a port mapping, the process does not know at which address clients reach it. gRPC clients
//! include that address in their requests, but remoting clients do not. For remoting clients, the
//! address comes from the HTTP readiness request with which a test waits for the container. The
//! broker's port serves that request, and [`AdvertisedAddresses`] remembers the request's `Host`
//! header. The name server then puts the remembered address into the routes for that client.
//!
//! The broker and the console connect to a second port of the name server. The routes that are
//! served on that port contain the broker's own address.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use admin::{AdminClient, TopicConfigPatch, attribute_patch};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use broker::{Broker, BrokerConfig, BrokerSettings};
use clap::Args;
use namesrv::{NameServer, NamesrvConfig};
use parking_lot::Mutex;
use protocol::body::SubscriptionGroupConfig;
use remoting::RemotingClient;
use remoting::http::{HealthProbeFailure, ReadinessProbe};

use crate::admin::topic::{check_name, default_config};
use crate::console::ConsoleServer;

/// The beginning of the line that is printed once all servers are ready.
const READY_LINE: &str = "RocketCluster is ready";
/// The size of a CommitLog file. It is small because files are preallocated and tests store little.
const LOG_FILE_BYTES: i64 = 64 * 1024 * 1024;
/// The maximum number of client hosts for which a broker address is remembered. When the limit is
/// reached, a new host evicts the oldest entry.
const MAX_CLIENT_HOSTS: usize = 256;
/// The timeout of the broker's first registration, and of each request that creates a topic or a
/// group. These requests go to servers in the same process. The timeout is still generous, because
/// the requests wait for the disk.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const MESSAGE_TYPE: &str = "message.type";
const ROUTE_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Args, Debug)]
pub(crate) struct StandaloneArgs {
    /// Create this topic; may be repeated. TYPE is the kind of messages that gRPC clients send to
    /// it: NORMAL (the default for a new topic), FIFO, DELAY, TRANSACTION, PRIORITY, LITE or MIXED
    #[arg(short = 't', long = "topic", value_name = "NAME[:TYPE]", value_delimiter = ',', value_parser = parse_topic)]
    topics: Vec<(String, TopicConfigPatch)>,
    /// Number of queues of each topic given with --topic (default for a new topic: 8)
    #[arg(short = 'q', long)]
    queues: Option<u16>,
    /// Create this consumer group; may be repeated. With FIFO, its gRPC consumers get the messages
    /// of a message group in order; with LITE=TOPIC, they read the lite topics of this topic
    #[arg(short = 'g', long = "group", value_name = "NAME[:FIFO|:LITE=TOPIC]", value_delimiter = ',', value_parser = parse_group)]
    groups: Vec<SubscriptionGroupConfig>,
    /// Address at which remoting clients on other hosts reach the broker (default: the address at
    /// which their host requested /readyz from the broker's port, or else the broker's own address)
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_endpoint)]
    advertise: Option<String>,
    /// Properties file of the broker. Environment variables such as ROCKETMQ_LISTEN_PORT also set
    /// its keys
    #[arg(short = 'c', long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for messages and settings
    #[arg(
        long,
        value_name = "DIR",
        env = "ROCKETCTL_STANDALONE_DIR",
        default_value = "data"
    )]
    dir: PathBuf,
    /// Port of the name server
    #[arg(long, value_name = "PORT", default_value_t = NamesrvConfig::default().listen_port, value_parser = clap::value_parser!(u16).range(1..))]
    namesrv_port: u16,
    /// Port of the console
    #[arg(long, value_name = "PORT", default_value_t = console::DEFAULT_PORT)]
    console_port: u16,
}

/// Parses `NAME[:TYPE]`. The type is validated later, by the broker.
fn parse_topic(text: &str) -> Result<(String, TopicConfigPatch)> {
    let mut name = text;
    let mut patch = TopicConfigPatch::default();
    if let Some((topic_name, message_type)) = text.split_once(':') {
        name = topic_name;
        patch.attributes = BTreeMap::from([(MESSAGE_TYPE.to_owned(), message_type.to_owned())]);
    }
    check_name(name)?;
    Ok((name.to_owned(), patch))
}

/// Parses `NAME`, `NAME:FIFO` or `NAME:LITE=TOPIC`.
fn parse_group(text: &str) -> Result<SubscriptionGroupConfig> {
    let (name, kind) = text.split_once(':').unwrap_or((text, ""));
    let mut group = SubscriptionGroupConfig::new(name);
    if let Some(parent) = kind.strip_prefix("LITE=") {
        let key = protocol::lite::BIND_TOPIC.to_owned();
        group.attributes.insert(key, parent.to_owned());
    } else if kind == "FIFO" {
        group.consume_message_orderly = true;
    } else if !kind.is_empty() {
        bail!("NAME, NAME:FIFO or NAME:LITE=TOPIC is expected");
    }
    Ok(group)
}

fn parse_endpoint(text: &str) -> Result<String> {
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    ensure!(
        !host.is_empty() && port.parse::<u16>().is_ok(),
        "an address such as localhost:10911 is expected"
    );
    Ok(text.to_owned())
}

/// The broker addresses that are advertised to remoting clients, for each client host.
#[derive(Debug, Default)]
struct AdvertisedAddresses {
    /// The address given with `--advertise`.
    configured: Option<String>,
    /// Whether clients must authenticate. If so, the addresses in readiness requests are ignored,
    /// because those requests are not signed.
    has_access_control: bool,
    /// For each client host, the broker address that the host used in its latest readiness request.
    /// The oldest entry comes first. Because the addresses are kept per host, a wrong address
    /// affects only the clients on the host that sent it.
    address_by_client_ip: Mutex<VecDeque<(IpAddr, String)>>,
    is_ready: AtomicBool,
}

impl AdvertisedAddresses {
    /// The broker address to advertise to `client`, or `None` for the broker's own address.
    fn broker_address(&self, client: IpAddr) -> Option<String> {
        // The configured address applies only to other hosts, because a client inside the container
        // may be unable to reach the published port.
        if self.configured.is_some() && !client.is_loopback() {
            return self.configured.clone();
        }

        self.address_by_client_ip
            .lock()
            .iter()
            .find(|(host, _)| *host == client)
            .map(|(_, endpoint)| endpoint.clone())
    }
}

impl ReadinessProbe for AdvertisedAddresses {
    /// Remembers `endpoint`, the address at which `client` reached the broker, and reports whether
    /// the servers are ready.
    fn ready(&self, client: IpAddr, endpoint: Option<String>) -> Result<(), HealthProbeFailure> {
        if let Some(endpoint) = endpoint
            && !self.has_access_control
        {
            let mut addresses = self.address_by_client_ip.lock();
            addresses.retain(|(host, _)| *host != client);
            if addresses.len() == MAX_CLIENT_HOSTS {
                addresses.pop_front();
            }
            addresses.push_back((client, endpoint));
        }

        if self.is_ready.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err(HealthProbeFailure::new("starting or stopping"))
        }
    }
}

/// Runs a name server, a broker and the console in this process, until SIGTERM or SIGINT.
pub(crate) fn run(args: &StandaloneArgs) -> Result<()> {
    logging::init();

    // The closure sets only defaults. The configuration file and the environment override them.
    let settings = broker::cli::embedded_settings(args.config.as_deref(), |config| {
        *config = BrokerConfig {
            broker_name: "broker-a".to_owned(),
            store_path_root_dir: args.dir.join("store").display().to_string(),
            mapped_file_size_commit_log: LOG_FILE_BYTES,
            use_endpoint_port_from_request: true,
            // Do not wait at shutdown for consumers to move away, because there is no other broker.
            shutdown_drain_ms: 0,
            ..config.clone()
        };
        // Without access control, anyone can make changes in the console, so listen only on
        // loopback by default. In a container, however, the servers must listen on all addresses.
        // There, the published ports control who can reach them.
        if !container::is_in_image() {
            config.bind_address = Ipv4Addr::LOCALHOST.to_string();
        }
    })?;

    // Clients are sent to `brokerIP1`, so the broker must be reachable at that address.
    let advertises_external_ip = settings
        .raw_config
        .broker_ip1
        .parse::<IpAddr>()
        .is_ok_and(|ip| !ip.is_loopback());
    let is_unreachable = advertises_external_ip && settings.bind_address.is_loopback();
    ensure!(
        !is_unreachable,
        "brokerIP1 is {}, but the server listens only on {}: set bindAddress",
        settings.raw_config.broker_ip1,
        settings.bind_address
    );

    broker::cli::check_store(&settings)?;
    broker::cli::runtime(&settings)?.block_on(serve(args, settings))
}

/// Starts the name server, the broker and the console, and runs them until a stop signal arrives or
/// the startup fails.
async fn serve(args: &StandaloneArgs, mut settings: BrokerSettings) -> Result<()> {
    let stop_request = crate::signals::stop_signal().context("cannot listen for signals")?;
    let has_access_control =
        settings.raw_config.acl_enable || settings.raw_config.authentication_enabled;
    let addresses = Arc::new(AdvertisedAddresses {
        configured: args.advertise.clone(),
        has_access_control,
        ..AdvertisedAddresses::default()
    });

    // Bind the console's port now. The console starts serving only after the topics and groups have
    // been created.
    let console = ConsoleServer::open(
        SocketAddr::new(settings.bind_address, args.console_port),
        console::ConsoleSettings {
            allow_changes: true,
            requires_sign_in: has_access_control,
            ..console::ConsoleSettings::default()
        },
    )?;

    let name_server = start_name_server(args, &settings, Arc::clone(&addresses)).await?;
    settings.raw_config.namesrv_addr = reachable_address(name_server.address()).to_string();
    // The broker answers `GET /readyz` according to `addresses.is_ready`, which is set below.
    settings.readiness = Some(Arc::clone(&addresses) as _);
    let broker = Broker::start(settings).await?;

    // This future finishes the startup and then stays pending, so it completes only on failure. It
    // runs in the `select!` below, so that a stop signal can interrupt the startup.
    let finish_startup = async {
        create_topics_and_groups(args, &broker).await?;
        let node = &broker.state.node;
        let console_port = console.address().port();
        let config = node.config();
        console.spawn(config.namesrv_addr.clone())?;

        addresses.is_ready.store(true, Ordering::Release);
        broker::cli::serve_health_check(&broker, Some(config.namesrv_addr.clone()));
        // Also print the line that Apache RocketMQ prints after its start, because tests written
        // for its container image wait for that line.
        tell!("{}", broker::cli::boot_line(&broker));
        tell!(
            "{READY_LINE}: name server on port {}, broker on {}, gRPC on {}, console on {console_port}",
            args.namesrv_port,
            node.listen_address().port(),
            config.grpc_server_port
        );
        std::future::pending::<Result<()>>().await
    };

    let result = tokio::select! {
        failure = finish_startup => failure,
        _ = stop_request => Ok(()),
    };

    addresses.is_ready.store(false, Ordering::Release);
    broker.shutdown().await;
    name_server.shutdown().await;
    result
}

/// Starts the name server with two ports. Clients use the port `--namesrv-port`. The routes on that
/// port contain the broker address from `addresses`. The broker and the console use a second port,
/// which the operating system chooses.
async fn start_name_server(
    args: &StandaloneArgs,
    broker: &BrokerSettings,
    addresses: Arc<AdvertisedAddresses>,
) -> Result<NameServer> {
    let config = NamesrvConfig {
        bind_address: broker.bind_address.to_string(),
        listen_port: 0,
        http_port: 0,
        kv_config_path: args.dir.join("namesrv/kvConfig.json"),
        config_store_path: args.dir.join("namesrv/namesrv.properties"),
        tls_config_file: broker.raw_config.tls_config_file.clone(),
        tls_options: broker.tls_options.clone(),
        enable_namespace_v2: broker.raw_config.enable_namespace_v2,
        ..NamesrvConfig::default()
    };

    let published_address = Arc::new(move |client: IpAddr| addresses.broker_address(client));
    // Format the error instead of chaining it, because the error's message already includes the
    // cause.
    NameServer::start_published(config, args.namesrv_port, published_address)
        .await
        .map_err(|error| anyhow!("the name server cannot start: {error}"))
}

/// The address at which this process reaches one of its own listeners.
fn reachable_address(listening: SocketAddr) -> SocketAddr {
    if listening.ip().is_unspecified() {
        (Ipv4Addr::LOCALHOST, listening.port()).into()
    } else {
        listening
    }
}

/// Creates the topics and groups given with `--topic` and `--group`, and returns once the name
/// server has the routes of the topics.
///
/// A topic or group may already exist from an earlier run. It then keeps each setting that the
/// options do not specify. A topic's number of read queues is never reduced.
async fn create_topics_and_groups(args: &StandaloneArgs, broker: &Broker) -> Result<()> {
    let node = &broker.state.node;
    tokio::time::timeout(SETUP_TIMEOUT, node.registrar.wait_registered())
        .await
        .context("the broker cannot register with the name server")?;

    let address = reachable_address(node.listen_address()).to_string();

    // Sign the requests with the credentials that the user has supplied. If there are none, use the
    // broker's internal credentials.
    let mut client_config = crate::client::client_config(&address);
    client_config.credentials = client_config
        .credentials
        .or(node.settings.inner_client_credentials.clone());
    let admin = AdminClient::new(
        RemotingClient::new(client_config),
        node.config().namesrv_addr.clone(),
    )
    .with_timeout(SETUP_TIMEOUT);

    // Create the groups before the topics. A client that waits for the last topic to appear can
    // then use all groups too.
    for requested in &args.groups {
        let name = &requested.group_name;
        admin
            .create_subscription_group(&address, &group_update(broker, requested))
            .await
            .with_context(|| format!("cannot create the group {name}"))?;
    }

    let masters = [address];
    for (name, patch) in &args.topics {
        create_topic(&admin, &masters, name, patch, args.queues)
            .await
            .with_context(|| format!("cannot create the topic {name}"))?;

        // The broker responds to the creation after at most a second, even if it has not registered
        // the topic with the name server yet. So wait until the topic's route appears.
        while admin.topic_route(name).await?.is_none() {
            tokio::time::sleep(ROUTE_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Builds the request body for a `--group` option. The body starts from the group's current
/// settings on the broker, or from the defaults if the group is new. The `requested` settings are
/// applied on top.
fn group_update(broker: &Broker, requested: &SubscriptionGroupConfig) -> SubscriptionGroupConfig {
    let name = &requested.group_name;
    let mut group = match broker.state.metadata.groups.find(name) {
        Some(existing) => SubscriptionGroupConfig::clone(&existing),
        None => SubscriptionGroupConfig::new(name),
    };
    group.consume_message_orderly |= requested.consume_message_orderly;

    // A request to the broker carries changes to the attributes (`+key`, `-key`), not the full set.
    // So replace the attributes by their difference from the old ones.
    let old_attributes = group.attributes.clone();
    group.attributes.extend(requested.attributes.clone());
    group.attributes = attribute_patch(&old_attributes, &group.attributes);
    group
}

/// Creates the topic of a `--topic` option, or applies the option to the existing topic.
async fn create_topic(
    admin: &AdminClient,
    masters: &[String],
    name: &str,
    requested: &TopicConfigPatch,
    queue_count: Option<u16>,
) -> Result<()> {
    let mut defaults = default_config(name);
    defaults.attributes = BTreeMap::from([(MESSAGE_TYPE.to_owned(), "NORMAL".to_owned())]);
    let patch = TopicConfigPatch {
        read_queues: queue_count.map(i32::from),
        write_queues: queue_count.map(i32::from),
        never_shrinks_read_queues: true,
        ..requested.clone()
    };

    let changes = admin.plan_topic_patch(masters, &defaults, &patch).await?;
    admin.apply_topic_changes(&changes).await.into_result()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(ports: &AdvertisedAddresses, client: IpAddr, endpoint: &str) {
        ports.ready(client, Some(endpoint.to_owned())).unwrap_err();
    }

    #[test]
    fn each_host_gets_the_broker_address_of_its_readiness_request() {
        let ports = AdvertisedAddresses::default();
        let gateway = [172, 17, 0, 1].into();
        let neighbour = [172, 17, 0, 3].into();
        probe(&ports, gateway, "localhost:32768");
        probe(&ports, gateway, "localhost:32769");
        assert_eq!(ports.broker_address(gateway).unwrap(), "localhost:32769");
        assert_eq!(ports.broker_address(neighbour), None);

        for host in 0..MAX_CLIENT_HOSTS as u32 {
            probe(&ports, Ipv4Addr::from(host).into(), "mq:10911");
        }
        assert_eq!(ports.broker_address(gateway), None);
    }

    #[test]
    fn a_configured_address_is_advertised_to_all_other_hosts() {
        let ports = AdvertisedAddresses {
            configured: Some("mq.example.org:20911".to_owned()),
            ..AdvertisedAddresses::default()
        };
        let node = [10, 0, 0, 1].into();
        probe(&ports, node, "10.1.0.7:10911");
        assert_eq!(ports.broker_address(node), ports.configured);
        assert_eq!(ports.broker_address(Ipv4Addr::LOCALHOST.into()), None);
    }

    #[test]
    fn with_access_control_a_readiness_request_changes_no_route() {
        let ports = AdvertisedAddresses {
            has_access_control: true,
            ..AdvertisedAddresses::default()
        };
        let gateway = [172, 17, 0, 1].into();
        probe(&ports, gateway, "localhost:32768");
        assert_eq!(ports.broker_address(gateway), None);
    }
}
