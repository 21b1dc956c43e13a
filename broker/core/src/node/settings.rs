//! The validated configuration of a broker, and the settings that are derived from it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use broker_raft::entry::MAX_MEMBERS;
use config::broker::{
    BrokerConfig, BrokerRole, CLAMPED_KEYS, ConfigError, KEYS, parse_delay_levels,
    parse_delete_when,
};
use config::key::{REDACTED, RedactedString};
use protocol::body::UserInfo;
use protocol::controller::ElectionTimeout;
use remoting::http::ReadinessProbe;
use remoting::proxy_protocol::TrustedProxies;
use remoting::tls::{self, TlsContext};
use remoting::{Credentials, HostResolver};
use tokio::time::Instant;

use super::role::ReplicationMode;
use crate::access::users::{AclUser, AclUserType};

impl BrokerSettings {
    /// Validates `config`, including combinations of values, and builds the broker's settings from
    /// it.
    pub fn new(mut config: BrokerConfig) -> Result<Self, ConfigError> {
        check_switches(&config)?;
        normalize_identity(&mut config)?;
        check_ranges(&config)?;

        let Some(delay_levels) = parse_delay_levels(&config.message_delay_level) else {
            return refuse(
                "messageDelayLevel",
                &config.message_delay_level,
                "expected delays such as `1s 5s 1m 2h 1d` separated by blanks",
            );
        };
        let Some(delete_when) = parse_delete_when(&config.delete_when) else {
            return refuse(
                "deleteWhen",
                &config.delete_when,
                "expected hours 00 to 23 separated by `;`",
            );
        };

        normalize_addresses(&mut config);
        let Ok(bind_address) = config.bind_address.parse::<IpAddr>() else {
            return refuse(
                "bindAddress",
                &config.bind_address,
                "expected an IP address of this machine, or 0.0.0.0",
            );
        };

        // The VIP channel listens on `listenPort` minus 2, which must be a valid port.
        if matches!(config.listen_port, 1 | 2) {
            return refuse(
                "listenPort",
                config.listen_port,
                "the VIP channel port would be below 1",
            );
        }

        let host_for_clients = parse_host("brokerIP1", &config.broker_ip1)?;
        // Check that `brokerIP2` is valid. Its parsed value is not needed here.
        parse_host("brokerIP2", &config.broker_ip2)?;

        // Stored messages and message ids need an IP address. If `brokerIP1` is a host name, the
        // address chosen here serves until `resolve_advertised` has resolved that name.
        let advertised_ip = match &host_for_clients {
            Some(AdvertisedHost::Ip(ip)) => *ip,
            _ if !bind_address.is_unspecified() => bind_address,
            _ => local_address(),
        };

        let proxies = &config.proxy_protocol_trusted_addresses;
        let trusted_proxies = proxies
            .parse::<TrustedProxies>()
            .or_else(|error| refuse("proxyProtocolTrustedAddresses", proxies, error.to_string()))?;

        let store_root: PathBuf = config.store_path_root_dir.clone().into();
        check_store_paths(&config)?;

        // For some keys, a value outside the range is not an error, so `check_ranges` has skipped
        // them. Clamp these values to their ranges.
        config.clamp();

        let (credentials, authentication) = auth_settings(&config)?;
        let dledger = dledger_config(&config)?;
        if let Some(group) = &dledger {
            configure_dledger_member(&mut config, credentials.as_deref(), &store_root)?;
            tracing::debug!(group = group.group, "a member of a group");
        }

        Ok(BrokerSettings {
            replication_mode: ReplicationMode::of(&config),
            dledger,
            commit_log_path: (!config.store_path_commit_log.is_empty())
                .then(|| config.store_path_commit_log.clone().into()),
            store_root,
            bind_address,
            advertised_ip,
            host_for_clients,
            trusted_proxies,
            readiness: None,
            delay_levels,
            delete_when_hours: delete_when,
            shutdown_drain: Duration::from_millis(
                u64::try_from(config.shutdown_drain_ms).unwrap_or(0),
            ),
            shutdown_grace_period: Duration::from_millis(
                config.shutdown_grace_period_ms.unsigned_abs().into(),
            ),
            election_timeout: ElectionTimeout::from_millis(
                config.election_timeout_ms.unsigned_abs(),
            ),
            memory_limit_bytes: memory::cgroup::memory_limit(),
            config_file_hash: String::new(),
            config_path: None,
            is_default_http_port: false,
            tls_options: Vec::new(),
            rocketmq_home: None,
            inner_client_credentials: credentials,
            authentication,
            raw_config: config,
        })
    }

    /// The addresses in `controllerAddr`.
    pub fn controller_addresses(&self) -> Vec<String> {
        split_addresses(&self.raw_config.controller_addr)
    }
}

fn split_addresses(list: &str) -> Vec<String> {
    let addresses = list.split(';').map(str::trim).filter(|a| !a.is_empty());
    addresses.map(str::to_owned).collect()
}

fn refuse<T>(
    key: &'static str,
    value: impl ToString,
    reason: impl Into<String>,
) -> Result<T, ConfigError> {
    Err(ConfigError::Refused {
        key,
        value: value.to_string(),
        reason: reason.into(),
    })
}

/// Clears `brokerIP1` and `brokerIP2` if they are set to an unspecified address (`0.0.0.0` or
/// `::`), because nobody can connect to such an address. Also replaces `bindAddress=localhost` by
/// the loopback address.
fn normalize_addresses(config: &mut BrokerConfig) {
    for host in [&mut config.broker_ip1, &mut config.broker_ip2] {
        if host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
            host.clear();
        }
    }

    if config.bind_address == "localhost" {
        config.bind_address = Ipv4Addr::LOCALHOST.to_string();
    }
}

/// Parses the value of `brokerIP1` or `brokerIP2`. Returns `None` if the key is not set.
fn parse_host(key: &'static str, text: &str) -> Result<Option<AdvertisedHost>, ConfigError> {
    if text.is_empty() {
        return Ok(None);
    }
    match AdvertisedHost::parse(text) {
        Some(host) => Ok(Some(host)),
        None => refuse(key, text, "expected an IP address or a host name"),
    }
}

/// Checks that a member of a dledger group has the credentials that it needs, and overrides the
/// keys that dledger mode determines.
fn configure_dledger_member(
    config: &mut BrokerConfig,
    credentials: Option<&Credentials>,
    store_root: &Path,
) -> Result<(), ConfigError> {
    let has_secret = credentials.is_some_and(|c| !c.secret_key.is_empty());
    if config.authentication_enabled && !has_secret {
        return refuse(
            "authenticationEnabled",
            "true",
            "a dledger group needs innerClientAuthenticationCredentials to replicate its users: set the same value on all members",
        );
    }

    // In a dledger group only the election decides who is master, so the configured role and id are
    // ignored.
    config.broker_role = BrokerRole::SyncMaster;
    config.broker_id = 0;

    config.store_path_commit_log = match config.store_path_dledger_commit_log.as_str() {
        "" => store_root
            .join(format!("dledger-{}", config.d_leger_self_id))
            .to_string_lossy()
            .into_owned(),
        directory => directory.to_owned(),
    };
    Ok(())
}

/// Rejects a configuration that enables two conflicting features, or that enables a feature without
/// its prerequisite.
fn check_switches(config: &BrokerConfig) -> Result<(), ConfigError> {
    for (key, is_invalid, reason) in [
        (
            "enableControllerMode",
            config.enable_controller_mode && config.enable_dleger_commit_log,
            "a dledger group (enableDLegerCommitLog=true) elects its master itself",
        ),
        (
            "enableControllerMode",
            config.enable_controller_mode && split_addresses(&config.controller_addr).is_empty(),
            "controllerAddr must list the addresses from the name servers' controllerDLegerPeers",
        ),
        (
            "authorizationEnabled",
            config.authorization_enabled && !config.authentication_enabled,
            "without authenticationEnabled=true, clients could claim to be any user",
        ),
    ] {
        if is_invalid {
            return refuse(key, true, reason);
        }
    }
    Ok(())
}

/// Makes the broker id consistent with the role, and validates the cluster and broker names.
fn normalize_identity(config: &mut BrokerConfig) -> Result<(), ConfigError> {
    match config.broker_role {
        // In controller mode, an election decides the role and the id. When the master fails, a
        // slave is promoted, so no slave needs to act as a stand-in for the master.
        _ if config.enable_controller_mode => config.enable_slave_acting_master = false,
        BrokerRole::Slave if config.broker_id <= 0 => {
            return refuse(
                "brokerId",
                config.broker_id,
                "a slave has an id of 1 or above; the id 0 is reserved for the master",
            );
        }
        BrokerRole::Slave => {}
        // A master always has the id 0, whatever was set (upstream `BrokerStartup`).
        BrokerRole::AsyncMaster | BrokerRole::SyncMaster => config.broker_id = 0,
    }

    for (key, value) in [
        ("brokerClusterName", &config.broker_cluster_name),
        ("brokerName", &config.broker_name),
    ] {
        let is_valid = !value.is_empty()
            && value.len() <= MAX_NAME_BYTES
            && value.bytes().all(|b| {
                b.is_ascii_alphanumeric() || matches!(b, b'%' | b'|' | b'_' | b'-' | b'.')
            });
        if !is_valid {
            return refuse(
                key,
                value,
                format!("must be 1 to {MAX_NAME_BYTES} letters, digits or `%|_-.`"),
            );
        }
    }
    Ok(())
}

/// Rejects a number that is outside of its key's range. The keys in `CLAMPED_KEYS` are not checked,
/// because their values are clamped to the range.
fn check_ranges(config: &BrokerConfig) -> Result<(), ConfigError> {
    for key in KEYS.iter().filter(|key| !CLAMPED_KEYS.contains(&key.name)) {
        if let Some((value, low, high)) = key.out_of_range(config) {
            return refuse(
                key.name,
                value,
                format!("must lie between {low} and {high}"),
            );
        }
    }
    Ok(())
}

fn check_store_paths(config: &BrokerConfig) -> Result<(), ConfigError> {
    if config.store_path_root_dir.is_empty() {
        return refuse("storePathRootDir", "", "the store needs a directory");
    }
    for (key, directories) in [
        ("storePathCommitLog", &config.store_path_commit_log),
        (
            "storePathDLedgerCommitLog",
            &config.store_path_dledger_commit_log,
        ),
    ] {
        if directories.contains(',') {
            return refuse(key, directories, "several log directories are not served");
        }
    }
    Ok(())
}

/// Reads the authentication keys of `config`. Returns the credentials with which this broker calls
/// other brokers, and the settings with which it checks incoming requests.
fn auth_settings(
    config: &BrokerConfig,
) -> Result<(Option<Arc<Credentials>>, AuthSettings), ConfigError> {
    let alternate_credentials = parse_credentials(
        "otherInnerClientAuthenticationCredentials",
        &config.other_inner_client_authentication_credentials,
    )?;
    let credentials = parse_credentials(
        "innerClientAuthenticationCredentials",
        &config.inner_client_authentication_credentials,
    )?;

    // Other brokers sign their requests with `credentials`. While the credentials are being
    // rotated, some brokers use `alternate_credentials` instead. So both accounts are super users,
    // in addition to the initial user from the config.
    let mut super_users = Vec::from_iter(parse_initial_user(config)?);
    super_users.extend(
        credentials
            .iter()
            .chain(&alternate_credentials)
            .filter(|user| !user.access_key.is_empty() && !user.secret_key.is_empty())
            .map(|user| AclUser::administrator(&user.access_key, &user.secret_key)),
    );

    let authentication = AuthSettings {
        super_users,
        alternate_inner_credentials: alternate_credentials,
        authorization_enabled: config.authorization_enabled,
        authentication_exempt_codes: parse_request_codes(
            "authenticationWhitelist",
            &config.authentication_whitelist,
        )?,
        authorization_exempt_codes: parse_request_codes(
            "authorizationWhitelist",
            &config.authorization_whitelist,
        )?,
    };
    Ok((credentials, authentication))
}

/// Parses the JSON value of a key with credentials. Returns `None` if the key is not set.
fn parse_credentials(
    key: &'static str,
    json: &RedactedString,
) -> Result<Option<Arc<Credentials>>, ConfigError> {
    if json.0.is_empty() {
        return Ok(None);
    }
    match serde_json::from_str::<Credentials>(&json.0) {
        Ok(credentials) => Ok(Some(Arc::new(credentials))),
        // The parser's error is omitted, because it could quote the secret.
        Err(_) => {
            let expected = "expected {\"accessKey\":\"…\",\"secretKey\":\"…\"}";
            refuse(key, REDACTED, expected)
        }
    }
}

/// Parses `initAuthenticationUser` as a super user. Returns `None` if the key is not set.
fn parse_initial_user(config: &BrokerConfig) -> Result<Option<AclUser>, ConfigError> {
    let json = config.init_authentication_user.0.as_str();
    if json.is_empty() {
        return Ok(None);
    }

    match serde_json::from_str::<UserInfo>(json).map(|user| AclUser::create(&user)) {
        Ok(Ok(user)) => Ok(Some(AclUser {
            user_type: AclUserType::Super,
            ..user
        })),
        // The error is omitted, because it could quote the password.
        _ => refuse(
            "initAuthenticationUser",
            REDACTED,
            "expected {\"username\":\"…\",\"password\":\"…\"}",
        ),
    }
}

/// Parses a comma-separated list of request codes.
fn parse_request_codes(key: &'static str, text: &str) -> Result<Vec<i32>, ConfigError> {
    let codes: Result<Vec<i32>, _> = text
        .split(',')
        .map(str::trim)
        .filter(|code| !code.is_empty())
        .map(str::parse)
        .collect();
    codes.or_else(|_| refuse(key, text, "expected request codes such as `30,31`"))
}

/// Reads the configuration keys that make this broker a member of a DLedger group. Returns `None`
/// unless `enableDLegerCommitLog` is set.
fn dledger_config(config: &BrokerConfig) -> Result<Option<DLedgerConfig>, ConfigError> {
    if !config.enable_dleger_commit_log {
        return Ok(None);
    }

    let self_name = &config.d_leger_self_id;
    let Some(self_id) = id_of(self_name) else {
        return refuse(
            "dLegerSelfId",
            self_name,
            "must be nK, where K is a number starting at 0",
        );
    };

    // The member listens on the port of its own entry in `dLegerPeers`.
    let peers = parse_dledger_peers(&config.d_leger_peers)?;
    let port_of = |address: &str| {
        let (_host, port) = address.rsplit_once(':')?;
        port.parse::<u16>().ok()
    };
    let Some(port) = peers.get(&self_id).and_then(|address| port_of(address)) else {
        let reason = format!("{self_name} (dLegerSelfId) is not among them");
        return refuse("dLegerPeers", &config.d_leger_peers, reason);
    };

    let preferred_leader = match config.preferred_leader_id.as_str() {
        "" => None,
        name => match id_of(name) {
            Some(id) if peers.contains_key(&id) => Some(id),
            _ => return refuse("preferredLeaderId", name, "is not one of dLegerPeers"),
        },
    };
    let group = match config.d_leger_group.as_str() {
        "" => config.broker_name.clone(),
        name => name.to_owned(),
    };

    Ok(Some(DLedgerConfig {
        group,
        self_id,
        peers,
        port,
        preferred_leader,
    }))
}

/// Parses `dLegerPeers` into the `host:port` of each member, by id.
fn parse_dledger_peers(list: &str) -> Result<BTreeMap<u64, String>, ConfigError> {
    let mut peers = BTreeMap::new();
    for entry in list.split(';').map(str::trim).filter(|e| !e.is_empty()) {
        let Some((id, address)) = parse_dledger_peer(entry) else {
            return refuse("dLegerPeers", list, format!("{entry} is not nK-host:port"));
        };
        if peers.insert(id, address.to_owned()).is_some() {
            return refuse("dLegerPeers", list, format!("{entry} has a duplicate id"));
        }
    }

    if peers.len() > MAX_MEMBERS {
        let reason = format!("a group can have at most {MAX_MEMBERS} members");
        return refuse("dLegerPeers", list, reason);
    }
    Ok(peers)
}

/// Splits `nK-host:port` into the member's id and its address.
fn parse_dledger_peer(entry: &str) -> Option<(u64, &str)> {
    let (name, address) = entry.split_once('-')?;
    let (host, port) = address.rsplit_once(':')?;
    if host.is_empty() || port.parse::<u16>().is_err() {
        return None;
    }
    Some((id_of(name)?, address))
}

/// The settings of a member of a dledger group (`enableDLegerCommitLog`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DLedgerConfig {
    /// `dLegerGroup`.
    pub group: String,
    /// The id of the member: K + 1 for `dLegerSelfId=nK`.
    pub self_id: u64,
    /// `host:port` of each member, by id.
    pub peers: BTreeMap<u64, String>,
    /// The port of this member's own address in `peers`.
    pub port: u16,
    /// `preferredLeaderId`.
    pub preferred_leader: Option<u64>,
}

/// The name `nK` of the member with the id K + 1.
pub fn name_of(id: u64) -> String {
    format!("n{}", id.saturating_sub(1))
}

/// The name of the pod in which this process runs, on Kubernetes or in a local cluster.
pub fn own_pod() -> Option<String> {
    std::env::var("POD_NAME").ok()
}

/// Returns the name of the dledger member `id` for log messages. This is the name of the member's
/// pod, as in `rocketctl status`. If the pod is unknown, the name is `nK`, as in `dLegerPeers`.
/// `own_id` is the id of the local member.
pub fn display_name(own_id: u64, id: u64) -> String {
    let pod = own_pod().and_then(|own| sibling_pod(&own, own_id, id));
    pod.unwrap_or_else(|| name_of(id))
}

/// Derives the pod name of the member `id` from `own_pod`, the pod name of the local member. The
/// member with the id K + 1 is assumed to run in the pod `<StatefulSet>-K`. Returns `None` if
/// `own_pod` and `own_id` do not follow that rule.
fn sibling_pod(own_pod: &str, own_id: u64, id: u64) -> Option<String> {
    let stateful_set = own_pod.strip_suffix(&format!("-{}", own_id.checked_sub(1)?))?;
    Some(format!("{stateful_set}-{}", id.checked_sub(1)?))
}

/// The id K + 1 of the member with the name `nK`.
pub fn id_of(name: &str) -> Option<u64> {
    let number: u32 = name.strip_prefix('n')?.parse().ok()?;
    Some(u64::from(number) + 1)
}

/// The maximum length of a cluster name or broker name. Both names are also used as topic names, so
/// they have upstream's limit for topic names.
const MAX_NAME_BYTES: usize = 127;
/// Maximum length of a DNS host name.
const MAX_HOST_BYTES: usize = 253;
/// How long startup waits for the name in `advertisedHost` to resolve.
const ADVERTISED_HOST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long startup waits for a name in `brokerIP1` to resolve. After this time the broker starts
/// without having resolved it.
const BROKER_IP1_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two attempts to resolve a host name.
const ADVERTISED_HOST_PAUSE: Duration = Duration::from_millis(500);

/// The host at which clients and other brokers reach this broker.
#[derive(Clone, Debug, PartialEq, Eq)]
enum AdvertisedHost {
    Ip(IpAddr),
    /// A host name, which clients and other brokers resolve themselves.
    Name(String),
}

impl AdvertisedHost {
    /// Parses an IP address, which may be in square brackets, or a host name.
    fn parse(text: &str) -> Option<Self> {
        let literal = text.strip_prefix('[').and_then(|t| t.strip_suffix(']'));
        if let Ok(ip) = literal.unwrap_or(text).parse() {
            return Some(Self::Ip(ip));
        }

        // Text with only digits and dots is a malformed IP address, not a host name.
        let is_host_name = text.len() <= MAX_HOST_BYTES
            && text.bytes().any(|b| b.is_ascii_alphabetic())
            && text
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'));
        is_host_name.then(|| Self::Name(text.to_owned()))
    }

    /// Parses a host. Returns `None` if the text is malformed. Also returns `None` for an
    /// unspecified address such as `0.0.0.0`, because nobody can connect to it.
    fn parse_reachable(text: &str) -> Option<Self> {
        Self::parse(text).filter(|host| !matches!(host, Self::Ip(ip) if ip.is_unspecified()))
    }

    fn with_port(&self, port: u16) -> String {
        match self {
            Self::Ip(ip) => SocketAddr::new(*ip, port).to_string(),
            Self::Name(name) => format!("{name}:{port}"),
        }
    }
}

impl fmt::Display for AdvertisedHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

/// The validated settings of a broker, including those that depend on the machine.
#[derive(Clone, Debug)]
pub struct BrokerSettings {
    /// The configuration values as they were set, without derived values.
    pub raw_config: BrokerConfig,
    /// How the master of the broker's group is chosen.
    pub replication_mode: ReplicationMode,
    /// The dledger group, if the broker is a member of one.
    pub dledger: Option<DLedgerConfig>,
    /// Directory of the store.
    pub store_root: PathBuf,
    /// Directory of the log, if it is not in the root directory.
    pub commit_log_path: Option<PathBuf>,
    /// The address on which the broker listens.
    pub bind_address: IpAddr,
    /// The IP address that the broker writes into stored messages and message ids. It is the
    /// address of `brokerIP1` or `advertisedHost`, or else an address of this machine.
    pub advertised_ip: IpAddr,
    /// `brokerIP1`, if it was set at the start.
    host_for_clients: Option<AdvertisedHost>,

    /// `proxyProtocolTrustedAddresses`.
    pub trusted_proxies: TrustedProxies,
    /// Set if the main port also answers `GET /readyz`.
    pub readiness: Option<Arc<dyn ReadinessProbe>>,
    /// The delay of each message delay level, beginning with level 1.
    pub delay_levels: Vec<Duration>,
    /// Hours of the day at which expired files are deleted.
    pub delete_when_hours: Vec<u8>,
    /// How long a stopping broker keeps serving pulls after it has unregistered from the name
    /// servers.
    pub shutdown_drain: Duration,
    /// How long a stopping master waits for its slaves.
    pub shutdown_grace_period: Duration,
    /// `electionTimeoutMs`.
    pub election_timeout: ElectionTimeout,
    /// The memory limit of the process in bytes, if it has one.
    pub memory_limit_bytes: Option<u64>,
    /// The hash of the configuration file with which the process started. Empty if there was no
    /// such file.
    pub config_file_hash: String,
    /// The file given with `-c`.
    pub config_path: Option<PathBuf>,
    /// Whether `httpPort` was not set explicitly. In that case, the broker runs without its HTTP
    /// port if the port is in use, or if another of our servers is configured with it.
    pub is_default_http_port: bool,
    /// TLS settings from the command line. They take precedence over `tlsConfigFile`.
    pub tls_options: Vec<(String, String)>,
    /// `-Drocketmq.home.dir` or `ROCKETMQ_HOME`.
    pub rocketmq_home: Option<String>,
    /// The credentials with which this broker signs its requests to other brokers.
    pub inner_client_credentials: Option<Arc<Credentials>>,
    /// Settings of the access control that RocketMQ 5.3 introduced.
    pub authentication: AuthSettings,
}

/// Settings of the authentication and authorization that RocketMQ 5.3 introduced.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AuthSettings {
    /// Super users that always exist.
    pub super_users: Vec<AclUser>,
    /// `otherInnerClientAuthenticationCredentials`.
    pub alternate_inner_credentials: Option<Arc<Credentials>>,
    /// Whether permissions are checked.
    pub authorization_enabled: bool,
    /// Request codes that need no user.
    pub authentication_exempt_codes: Vec<i32>,
    /// Request codes that need no permission.
    pub authorization_exempt_codes: Vec<i32>,
}

impl BrokerSettings {
    /// The directory of the ACL files, which define accounts.
    pub fn acl_dir(&self) -> PathBuf {
        let home = self.rocketmq_home.as_ref().filter(|home| !home.is_empty());
        match (&*self.raw_config.acl_config_path, home, &self.config_path) {
            ("", Some(home), _) => Path::new(&home).join("conf"),
            ("", None, Some(file)) => file.parent().unwrap_or(Path::new("")).to_owned(),
            ("", None, None) => PathBuf::from("conf"),
            (directory, ..) => directory.into(),
        }
    }

    /// Reads the TLS settings. Also returns warnings for the user.
    pub fn tls_settings(&self) -> Result<(tls::TlsSettings, Vec<String>), tls::TlsSetupError> {
        let path = &self.raw_config.tls_config_file;
        let file = (!path.is_empty()).then(|| Path::new(path));
        let mut options = self.tls_options.clone();
        if self.raw_config.use_tls {
            options.push(("tls.enable".to_owned(), "true".to_owned()));
        }
        tls::TlsSettings::read(file, &options)
    }

    /// Reads the certificates. Warnings are logged.
    pub fn tls(&self) -> Result<Arc<TlsContext>, tls::TlsSetupError> {
        let (settings, warnings) = self.tls_settings()?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        TlsContext::for_server(settings)
    }

    /// The configuration with all derived values filled in.
    pub fn effective_config(&self) -> BrokerConfig {
        self.complete(self.raw_config.clone())
    }

    /// Fills in the values that are derived from the machine or from other keys.
    pub fn complete(&self, mut config: BrokerConfig) -> BrokerConfig {
        if config.advertised_host.is_empty() {
            config.broker_ip1 = self.client_host(&config).to_string();
            if config.broker_ip2.is_empty() {
                config.broker_ip2 = self.client_host(&self.raw_config).to_string();
            }
        }

        if config.ha_listen_port == 0 && self.raw_config.listen_port > 0 {
            config.ha_listen_port = self.raw_config.listen_port.saturating_add(1);
        }

        config.store_path_root_dir = self.store_root.to_string_lossy().into_owned();
        if config.store_path_commit_log.is_empty() {
            let path = self.store_root.join("commitlog");
            config.store_path_commit_log = path.to_string_lossy().into_owned();
        }
        config
    }

    /// The host for clients: `brokerIP1` in `config`, or else [`Self::advertised_ip`].
    fn client_host(&self, config: &BrokerConfig) -> AdvertisedHost {
        AdvertisedHost::parse_reachable(&config.broker_ip1)
            .unwrap_or(AdvertisedHost::Ip(self.advertised_ip))
    }

    /// The address that clients and name servers use for this broker, according to `config`.
    pub fn address_for_clients(&self, config: &BrokerConfig, port: u16) -> String {
        self.client_host(config).with_port(port)
    }

    /// The address that the other brokers of the group use for this broker: `brokerIP2`, or else
    /// the `brokerIP1` with which the broker started. A later change of `brokerIP1` is ignored,
    /// because the new value is often an address that only clients can reach.
    pub fn address_for_brokers(&self, config: &BrokerConfig, port: u16) -> String {
        AdvertisedHost::parse_reachable(&config.broker_ip2)
            .unwrap_or_else(|| self.client_host(&self.raw_config))
            .with_port(port)
    }

    /// Resolves the broker's host name, and stores the address in [`Self::advertised_ip`].
    ///
    /// The name comes from `brokerIP1`, whose parsed value is `host_for_clients`. If `brokerIP1` is
    /// not set, the name comes from `advertisedHost`. Does nothing if `brokerIP1` is an IP address,
    /// or if neither key is set.
    ///
    /// A failed lookup is retried for a while, because the DNS name of a new Kubernetes Service may
    /// not exist yet.
    ///
    /// # Errors
    ///
    /// If `advertisedHost` cannot be resolved in time. An unresolved `brokerIP1` only causes a
    /// warning.
    pub async fn resolve_advertised(&mut self) -> Result<(), ConfigError> {
        let (name, timeout) = match &self.host_for_clients {
            Some(AdvertisedHost::Ip(_)) => return Ok(()),
            Some(AdvertisedHost::Name(name)) => (name.clone(), BROKER_IP1_TIMEOUT),
            None if self.raw_config.advertised_host.is_empty() => return Ok(()),
            None => (
                self.raw_config.advertised_host.clone(),
                ADVERTISED_HOST_TIMEOUT,
            ),
        };

        let resolver = HostResolver::from_env();
        let host_and_port = format!("{name}:{}", self.raw_config.listen_port);
        let deadline = Instant::now() + timeout;
        loop {
            match resolver.lookup(&host_and_port).await {
                Ok(addresses) if !addresses.is_empty() => {
                    // A name may have both IPv4 and IPv6 addresses. Clients can connect only with
                    // the address family on which the broker listens.
                    let is_same_family =
                        |a: &&SocketAddr| a.is_ipv4() == self.bind_address.is_ipv4();
                    let preferred_address = addresses
                        .iter()
                        .find(is_same_family)
                        .unwrap_or(&addresses[0]);
                    self.advertised_ip = preferred_address.ip();
                    return Ok(());
                }
                Err(error) if Instant::now() >= deadline => {
                    let is_name_from_broker_ip1 = self.host_for_clients.is_some();
                    if is_name_from_broker_ip1 {
                        // This is not fatal: clients are given the host name, and may be able to
                        // resolve it themselves.
                        tracing::warn!(
                            "brokerIP1={name} cannot be resolved here ({error}): message ids carry {} instead",
                            self.advertised_ip
                        );
                        return Ok(());
                    }
                    return Err(ConfigError::Refused {
                        key: "advertisedHost",
                        value: name,
                        reason: format!("cannot be resolved: {error}"),
                    });
                }
                _ => tokio::time::sleep(ADVERTISED_HOST_PAUSE).await,
            }
        }
    }

    /// Directory of the log.
    pub fn commit_log_dir(&self) -> PathBuf {
        self.commit_log_path
            .clone()
            .unwrap_or_else(|| self.store_root.join("commitlog"))
    }
}

/// Returns the source address that this machine uses for packets to other machines, preferring
/// IPv4. No packet is sent. If there is no route to other machines, returns the loopback address.
fn local_address() -> IpAddr {
    // Each pair has a local address to bind and a remote address that is reserved for
    // documentation. Connecting a datagram socket only looks up the route.
    let routes: [(IpAddr, IpAddr); 2] = [
        (
            Ipv4Addr::UNSPECIFIED.into(),
            Ipv4Addr::new(192, 0, 2, 1).into(),
        ),
        (
            Ipv6Addr::UNSPECIFIED.into(),
            Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
        ),
    ];

    let probe = |(unspecified, remote): (IpAddr, IpAddr)| -> std::io::Result<IpAddr> {
        let socket = UdpSocket::bind((unspecified, 0))?;
        socket.connect((remote, 9))?;
        Ok(socket.local_addr()?.ip())
    };
    routes
        .into_iter()
        .find_map(|route| probe(route).ok().filter(|ip| !ip.is_loopback()))
        .unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

#[cfg(test)]
mod tests {
    use config::broker::*;

    use super::*;

    #[test]
    fn members_are_named_after_pods_only_if_their_ids_follow_the_ordinals() {
        let third = sibling_pod("demo-broker-0-1", 2, 3);
        assert_eq!(third.as_deref(), Some("demo-broker-0-2"));
        assert_eq!(sibling_pod("demo-broker-0-11", 2, 3), None);
        assert_eq!(sibling_pod("mq-7d9f-x2x", 1, 3), None);
    }

    fn read(text: &str) -> (BrokerConfig, Vec<String>) {
        let mut config = BrokerConfig::default();
        let warnings = config
            .apply_file(Path::new("broker.conf"), text.as_bytes())
            .unwrap();
        (config, warnings.iter().map(ToString::to_string).collect())
    }

    fn refusal(text: &str) -> String {
        let mut config = BrokerConfig::default();
        match config.apply_file(Path::new("broker.conf"), text.as_bytes()) {
            Err(error) => error.to_string(),
            Ok(_) => BrokerSettings::new(config).unwrap_err().to_string(),
        }
    }

    #[test]
    fn real_world_config_files_are_applied_completely() {
        let directory = Path::new("../tests/fixtures/conf");
        let mut seen = 0;
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let mut config = BrokerConfig::default();
            let warnings = config
                .apply_file(&path, &std::fs::read(&path).unwrap())
                .unwrap();
            assert_eq!(
                config.mapped_file_size_consume_queue, 6_000_000,
                "{path:?}: releases that may take the store back do not read the historic spelling"
            );

            let (historic, others): (Vec<_>, Vec<_>) = warnings
                .into_iter()
                .partition(|w| w.key.starts_with("mapedFileSize"));
            let nearest: Vec<_> = historic.iter().filter_map(|w| w.similar_key).collect();
            assert_eq!(
                nearest,
                ["mappedFileSizeCommitLog", "mappedFileSizeConsumeQueue"],
                "{path:?}"
            );

            let warnings = others;
            assert_eq!(config.max_message_size, 65_536, "{path:?}");
            assert_eq!(config.file_reserved_time, 120, "{path:?}");
            assert!(
                config.broker_cluster_name.starts_with("rocketmq-"),
                "{path:?}"
            );
            assert!(!config.broker_cluster_name.ends_with('\r'), "{path:?}");
            for warning in &warnings {
                assert_eq!(warning.key, "flushDiskTyp", "{path:?}");
                assert_eq!(warning.similar_key, Some("flushDiskType"), "{path:?}");
            }

            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if name == "2m-2s-async-a.properties" {
                assert_eq!(
                    config.broker_role,
                    BrokerRole::AsyncMaster,
                    "blanks around ="
                );
                assert!(warnings.is_empty());
            }

            let settings = BrokerSettings::new(config).unwrap();
            assert_eq!(settings.delete_when_hours, [4]);
            let elected = name
                .strip_prefix("dledger-")
                .and_then(|rest| rest.strip_suffix(".properties"));
            assert_eq!(settings.dledger.is_some(), elected.is_some(), "{path:?}");

            if let (Some(member), Some(group)) = (elected, settings.dledger) {
                assert_eq!(
                    settings.store_root,
                    Path::new("data/store/dledger"),
                    "the last value of a repeated key counts"
                );
                assert_eq!(
                    settings.commit_log_path,
                    Some(settings.store_root.join(format!("dledger-{member}")))
                );
                assert_eq!(group.group, "broker-m1");
                assert_eq!(name_of(group.self_id), member);
                let peers: Vec<&str> = group.peers.values().map(String::as_str).collect();
                assert_eq!(
                    peers,
                    ["127.0.0.1:40911", "127.0.0.2:40911", "127.0.0.3:40911"]
                );
                assert_eq!((group.port, group.preferred_leader), (40_911, None));
            }

            seen += 1;
        }

        assert_eq!(seen, 14);
    }

    #[test]
    fn an_unknown_key_is_one_warning_with_the_nearest_known_key() {
        let (_, warnings) =
            read("brokerName=b\n\nflushDiskTyp=ASYNC_FLUSH\nstoreCheckpoint=x\nzzz=1\n");
        assert_eq!(
            warnings,
            [
                "broker.conf:3: flushDiskTyp: unknown key, ignored; did you mean flushDiskType?",
                "broker.conf:5: zzz: unknown key, ignored",
            ]
        );
    }

    #[test]
    fn keys_that_upstream_wrote_back_with_their_defaults_are_one_warning() {
        let (_, warnings) = read(
            "appendAckAsync=false\ntransRocksDBEnable=true\ncombineCQLoadingCQTypes=default;defaultRocksDB\nsocksProxyConfig={}\n",
        );
        assert_eq!(
            warnings,
            [
                "broker.conf:2: transRocksDBEnable: this key of Apache's broker has no effect here",
                "broker.conf:1: keys of Apache's broker that are set to their defaults have no effect here (3 in total, beginning with appendAckAsync)",
            ]
        );
    }

    #[test]
    fn a_value_that_cannot_be_read_names_file_line_key_and_what_was_expected() {
        assert_eq!(
            refusal("# c\nlistenPort=ten\n"),
            "broker.conf:2: listenPort=ten: expected a port number (0 to 65535)"
        );
        assert_eq!(
            refusal("flushDiskType=SYNC\n"),
            "broker.conf:1: flushDiskType=SYNC: expected ASYNC_FLUSH or SYNC_FLUSH"
        );
        assert_eq!(
            refusal("tailRingBytes=32M\n"),
            "broker.conf:1: tailRingBytes=32M: expected a whole number of bytes from 1048576 to 17179869184, such as 33554432"
        );
    }

    #[test]
    fn an_unparsable_number_keeps_the_default_as_in_upstream() {
        for value in [
            "1024*1024*1024",
            "1G",
            "1048576L",
            "1048576 # 1 MiB",
            "1_048_576",
            "",
        ] {
            let (config, warnings) = read(&format!("mappedFileSizeCommitLog={value}\n"));
            assert_eq!(config, BrokerConfig::default(), "{value}");
            assert_eq!(
                warnings,
                [format!(
                    "broker.conf:1: mappedFileSizeCommitLog={value}: expected a whole number of bytes from 65536 to 2147483647, such as 1073741824; 1073741824 is used, as in Apache RocketMQ"
                )]
            );
        }

        let (config, warnings) = read("mappedFileSizeCommitLog = 1048576 \t\r\n");
        assert_eq!(config.mapped_file_size_commit_log, 1_048_576);
        assert!(warnings.is_empty());
    }

    #[test]
    fn values_are_parsed_leniently() {
        let text = "flushDiskType=sync_flush\nbrokerRole=Sync_Master\nbindAddress=localhost\nbrokerIP1=0.0.0.0\n";
        let (config, warnings) = read(text);
        assert!(warnings.is_empty(), "{warnings:?}");
        assert_eq!(config.flush_disk_type, FlushDiskType::SyncFlush);
        assert_eq!(config.broker_role, BrokerRole::SyncMaster);
        let settings = BrokerSettings::new(config).unwrap();
        assert_eq!(
            settings.address_for_clients(&settings.raw_config, 1),
            "127.0.0.1:1"
        );
    }

    #[test]
    fn trailing_comments_do_not_prevent_startup() {
        for (text, line) in [
            // This line seems to enable the automatic creation of topics, but Apache's broker reads
            // the value as false.
            ("autoCreateTopicEnable=true # for tests\n", "false"),
            ("autoCreateTopicEnable=yes\n", "false"),
            ("flushDiskType=ASYNC_FLUSH # fast\n", "ASYNC_FLUSH"),
            ("listenPort=10911 // clients\n", "10911"),
        ] {
            let (config, warnings) = read(text);
            let key = text.split('=').next().unwrap();
            assert_eq!(find_key(key).unwrap().value(&config), line);
            let says = format!("; {line} is used, as in Apache RocketMQ");
            assert!(warnings[0].ends_with(&says), "{warnings:?}");
        }

        for text in [
            "flushDiskType=SYNC_FLUSH # safe\n",
            "listenPort=10921 # clients\n",
            "aclEnable=true # safe\n",
        ] {
            assert!(refusal(text).contains(": expected "), "{text}");
        }
    }

    #[test]
    fn the_max_message_size_is_clamped_to_the_largest_frame() {
        let mut config = read("maxMessageSize=67108864\n").0;
        config.clamp();
        assert_eq!(config.max_message_size, 16_711_680);
        BrokerSettings::new(config).unwrap();
    }

    #[test]
    fn a_switch_that_only_permits_a_feature_does_not_prevent_startup() {
        let (config, warnings) =
            read("enablePropertyFilter=true\nenableLmq=true\nenableControllerInNamesrv=false\n");
        assert_eq!(warnings.len(), 1, "{warnings:?}: a key of the name server");
        BrokerSettings::new(config).unwrap();
    }

    #[test]
    fn a_host_name_is_advertised_unresolved() {
        for (text, clients, slaves) in [
            ("brokerIP1=broker-a\n", "broker-a:1", "broker-a:2"),
            (
                "brokerIP1=10.0.0.1\nbrokerIP2=inner.shop_1\n",
                "10.0.0.1:1",
                "inner.shop_1:2",
            ),
            (
                "brokerIP1=fd00::7\nbrokerIP2=[fd00::8]\n",
                "[fd00::7]:1",
                "[fd00::8]:2",
            ),
        ] {
            let settings = BrokerSettings::new(read(text).0).unwrap();
            assert_eq!(
                (
                    &*settings.address_for_clients(&settings.raw_config, 1),
                    &*settings.address_for_brokers(&settings.raw_config, 2)
                ),
                (clients, slaves)
            );
            assert!(
                text.contains(&settings.effective_config().broker_ip1),
                "{text}"
            );
        }

        for text in [
            "brokerIP1=10.0.0.300\n",
            "brokerIP2=${POD_IP}\n",
            "brokerIP1=a b\n",
            "brokerIP1=a:10911\n",
        ] {
            assert!(
                refusal(text).ends_with("expected an IP address or a host name"),
                "{text}"
            );
        }
    }

    #[test]
    fn unsupported_settings_are_rejected_with_a_reason() {
        for (text, beginning) in [
            (
                "brokerRole=SLAVE\n",
                "brokerId=0: a slave has an id of 1 or above",
            ),
            ("enableDLegerCommitLog=true\n", "dLegerSelfId=: must be nK"),
            (
                "enableDLegerCommitLog=true\ndLegerSelfId=n1\ndLegerPeers=n0-a:1\n",
                "dLegerPeers=n0-a:1: n1 (dLegerSelfId) is not among them",
            ),
            (
                "enableDLegerCommitLog=true\ndLegerSelfId=n0\ndLegerPeers=n0-a\n",
                "dLegerPeers=n0-a: n0-a is not nK-host:port",
            ),
            (
                "innerClientAuthenticationCredentials={hidden}\n",
                "innerClientAuthenticationCredentials=******: expected {\"accessKey\"",
            ),
            (
                "otherInnerClientAuthenticationCredentials={hidden}\n",
                "otherInnerClientAuthenticationCredentials=******: expected {\"accessKey\"",
            ),
            (
                "messageStorePlugIn=org.apache.rocketmq.tieredstore.TieredMessageStore\n",
                "messageStorePlugIn=org.apache.rocketmq.tieredstore.TieredMessageStore: plug-ins",
            ),
            (
                "messageDelayLevel=1s 5x\n",
                "messageDelayLevel=1s 5x: expected delays",
            ),
            ("deleteWhen=4;25\n", "deleteWhen=4;25: expected hours"),
            (
                "defaultTopicQueueNums=0\n",
                "defaultTopicQueueNums=0: must lie between 1 and 65536",
            ),
            ("brokerName=a b\n", "brokerName=a b: must be"),
        ] {
            let refusal = refusal(text);
            assert!(refusal.starts_with(beginning), "{refusal}");
        }
    }

    #[test]
    fn the_line_of_a_refused_value_is_found() {
        let text = b"deleteWhen=4\n# c\nhaSlaveFallbehindMax=1\ndeleteWhen=25\n";
        assert_eq!(line_of(text, "deleteWhen"), Some(4));
        assert_eq!(line_of(text, "haMaxGapNotInSync"), Some(3));
        assert_eq!(line_of(text, "brokerName"), None);
    }

    #[test]
    fn the_environment_overrides_the_file() {
        let (mut config, _) = read("brokerName=from-file\nlistenPort=1111\nbrokerIP1=10.0.0.1\n");
        config
            .apply_environment(|name| match name {
                "ROCKETMQ_BROKER_NAME" => Some("from-environment".to_owned()),
                "ROCKETMQ_BROKER_IP1" => Some("10.0.0.2".to_owned()),
                _ => None,
            })
            .unwrap();
        assert_eq!(config.broker_name, "from-environment");
        assert_eq!(config.broker_ip1, "10.0.0.2");
        assert_eq!(config.listen_port, 1111);
        let bad = config
            .apply_environment(|name| (name == "ROCKETMQ_LISTEN_PORT").then(|| "x".to_owned()));
        assert!(
            bad.unwrap_err()
                .to_string()
                .starts_with("environment ROCKETMQ_LISTEN_PORT: listenPort=x: expected")
        );
    }

    #[test]
    fn the_printed_config_round_trips() {
        let (config, _) = read(
            "brokerName=b\nnamesrvAddr=a:1;b:2\nmessageDelayLevel=1s 2s\nbrokerRole=SYNC_MASTER\n",
        );
        let (again, warnings) = read(&config.to_properties());
        assert_eq!(again, config);
        assert!(warnings.is_empty());
    }

    #[test]
    fn the_effective_config_is_completed_and_clamped() {
        let (config, _) = read(
            "storePathRootDir=/data/store\nlistenPort=20911\nbrokerIP1=10.0.0.7\ndiskSpaceWarningLevelRatio=99\ndiskMaxUsedSpaceRatio=1\n",
        );
        let config = BrokerSettings::new(config).unwrap().effective_config();
        assert_eq!(config.store_path_commit_log, "/data/store/commitlog");
        assert_eq!(
            (config.ha_listen_port, &*config.broker_ip2),
            (20_912, "10.0.0.7")
        );
        let ratios = (
            config.disk_space_warning_level_ratio,
            config.disk_max_used_space_ratio,
        );
        assert_eq!(ratios, (90, 10));
    }

    #[test]
    fn a_key_changed_by_request_changes_its_line_and_leaves_the_rest() {
        let text = "# mine\nbrokerName = a\nhaSlaveFallbehindMax=1\nlist=x,\\\n  y\n";
        let merged = merge_file(
            text.as_bytes(),
            [
                ("brokerName", "b"),
                ("haMaxGapNotInSync", "2"),
                ("list", "z"),
                ("new", "1"),
            ],
        )
        .unwrap();
        assert_eq!(
            merged,
            "# mine\nbrokerName=b\nhaMaxGapNotInSync=2\nlist=z\n\nnew=1\n"
        );
    }

    #[test]
    fn no_key_is_defined_twice() {
        let mut names: Vec<&str> = KEYS
            .iter()
            .map(|k| k.name)
            .chain(NOT_APPLICABLE.iter().map(|(k, _)| *k))
            .chain(UNSUPPORTED_KEYS.iter().map(|(k, ..)| *k))
            .chain(TUNING.iter().copied())
            .collect();
        let all = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all);
    }

    #[test]
    fn every_number_has_a_range_that_holds_its_default() {
        for key in KEYS {
            let is_number = matches!(key.type_name, "int" | "long");
            assert_eq!(key.range.is_some(), is_number, "{}", key.name);
            let default = key.out_of_range(&BrokerConfig::default());
            assert_eq!(default, None, "{}", key.name);
            let Some((low, high)) = key.range else {
                continue;
            };

            for value in [low.checked_sub(1), high.checked_add(1)]
                .into_iter()
                .flatten()
            {
                let text = value.to_string();
                // Some of these values overflow the key's type, so they cannot be set at all.
                if let Some(config) = key.parse(&text)
                    && !CLAMPED_KEYS.contains(&key.name)
                    && key.name != "brokerId"
                {
                    let error = BrokerSettings::new(config).unwrap_err().to_string();
                    let says = format!("{}={text}: must lie between {low} and {high}", key.name);
                    assert!(error.contains(&says), "{error}");
                }
            }
        }
    }

    #[test]
    fn delay_levels() {
        let seconds = |text: &str| {
            parse_delay_levels(text).map(|l| l.iter().map(Duration::as_secs).collect::<Vec<_>>())
        };
        assert_eq!(seconds("1s 2m 3h 1d"), Some(vec![1, 120, 10_800, 86_400]));
        assert_eq!(seconds(""), None);
        assert_eq!(seconds("1"), None);
        assert_eq!(seconds("s"), None);
        assert_eq!(seconds("1s \u{e9}"), None);
    }
}
