//! The property files of name servers and brokers.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use config::properties::DYNAMIC_MARK;

use super::{
    BROKER_GRPC_PORT, BROKER_HA_PORT, BROKER_HTTP_PORT, BROKER_PORT, BROKER_RAFT_PORT, DATA_DIR,
    NAME_SERVER_HTTP_PORT, NAME_SERVER_PORT, STORE_DIR, configured_role, failover, names,
};
use crate::api::{BrokerStatusRole, ClusterMode};
use crate::keys;
use crate::validate::ValidatedClusterSpec;

/// `namesrv.conf` of one name server.
pub fn name_server_conf(cluster: &ValidatedClusterSpec, ordinal: i32) -> String {
    let mut pairs = vec![
        ("listenPort".to_owned(), NAME_SERVER_PORT.to_string()),
        ("httpPort".to_owned(), NAME_SERVER_HTTP_PORT.to_string()),
        (
            "kvConfigPath".to_owned(),
            format!("{DATA_DIR}/namesrv/kvConfig.json"),
        ),
    ];
    // Otherwise a broker that was away while a topic was deleted would bring it back. The user may
    // change this.
    if !cluster
        .name_server
        .config
        .contains_key(DELETE_TOPIC_WITH_REGISTRATION)
    {
        pairs.push((DELETE_TOPIC_WITH_REGISTRATION.to_owned(), "true".to_owned()));
    }
    pairs.extend(
        cluster
            .name_server
            .config
            .iter()
            .map(|(key, value)| (key.clone(), value.clone())),
    );
    pairs.extend(failover::name_server_keys(cluster, ordinal));
    write_properties(&pairs)
}

const DELETE_TOPIC_WITH_REGISTRATION: &str = "deleteTopicWithBrokerRegistration";

/// [`DYNAMIC_MARK`] as a line of its own. A value may end with the same text.
const DYNAMIC_LINE: &str = "\n# dynamic\n";

/// `broker.conf` of one broker.
pub fn broker_conf(cluster: &ValidatedClusterSpec, group: i32, ordinal: i32) -> String {
    let name_servers =
        names::service_host(&names::name_server_nodes(&cluster.name), &cluster.namespace);
    let own_service = names::service_host(
        &names::broker_pod(&cluster.name, group, ordinal),
        &cluster.namespace,
    );
    let broker_name = cluster.broker.name(group);
    let mut pairs = vec![
        ("brokerClusterName".to_owned(), cluster.cluster_name.clone()),
        ("brokerName".to_owned(), broker_name.clone()),
    ];
    let role = configured_role(cluster, group, ordinal);
    match role {
        Some(role) => {
            let in_file = match (role, cluster.mode) {
                (BrokerStatusRole::Slave, _) => "SLAVE",
                (BrokerStatusRole::Master, ClusterMode::MasterSlaveSync) => "SYNC_MASTER",
                (BrokerStatusRole::Master, _) => "ASYNC_MASTER",
            };
            let id = cluster.broker.fixed_id(group, ordinal);
            pairs.push(("brokerId".to_owned(), id.to_string()));
            pairs.push(("brokerRole".to_owned(), in_file.to_owned()));
        }
        None if cluster.mode != ClusterMode::DLedger => {
            pairs.extend(failover::broker_keys(cluster, ordinal));
        }
        None => {
            pairs.push(("enableDLegerCommitLog".to_owned(), "true".to_owned()));
            pairs.push(("dLegerGroup".to_owned(), broker_name));
            pairs.push(("dLegerSelfId".to_owned(), names::member_id(ordinal)));
        }
    }
    let migration = cluster.broker.migration.as_ref();
    let mut name_servers = vec![format!("{name_servers}:{NAME_SERVER_PORT}")];
    name_servers.extend(migration.iter().flat_map(|m| m.spec.name_servers.clone()));
    pairs.extend([
        ("namesrvAddr".to_owned(), name_servers.join(";")),
        ("advertisedHost".to_owned(), own_service),
        ("listenPort".to_owned(), BROKER_PORT.to_string()),
        ("httpPort".to_owned(), BROKER_HTTP_PORT.to_string()),
        ("grpcServerPort".to_owned(), BROKER_GRPC_PORT.to_string()),
        ("storePathRootDir".to_owned(), STORE_DIR.to_owned()),
        (
            "shutdownDrainMs".to_owned(),
            cluster.broker.shutdown_drain_ms.to_string(),
        ),
    ]);
    if cluster.mode != ClusterMode::DLedger {
        pairs.push(("haListenPort".to_owned(), BROKER_HA_PORT.to_string()));
    }
    // While the cluster moves in, slaves follow the master that the name servers know.
    if role == Some(BrokerStatusRole::Slave) && migration.is_none() {
        let master = names::broker_pod_host(&cluster.name, &cluster.namespace, group, 0);
        pairs.push((
            "haMasterAddress".to_owned(),
            format!("{master}:{BROKER_HA_PORT}"),
        ));
    }
    let config = cluster.broker.config.iter();
    pairs.extend(
        config
            .filter(|(key, _)| !keys::is_dynamic(key))
            .map(|(key, value)| (key.clone(), value.clone())),
    );
    let pod = names::broker_pod(&cluster.name, group, ordinal);
    let mut below: Vec<(String, String)> = broker_dynamic(cluster, &pod).into_iter().collect();
    if cluster.mode == ClusterMode::DLedger {
        below.push(("dLegerPeers".to_owned(), peers(cluster, group)));
    }
    let mut text = write_properties(&pairs);
    if !below.is_empty() {
        text.push_str(DYNAMIC_MARK);
        text.push('\n');
        text.push_str(&write_properties(&below));
    }
    text
}

/// The keys that can be changed in a running broker, with the values that this one should have.
pub fn broker_dynamic(cluster: &ValidatedClusterSpec, pod: &str) -> BTreeMap<String, String> {
    let mut dynamic: BTreeMap<String, String> = cluster
        .broker
        .config
        .iter()
        .filter(|(key, _)| keys::is_dynamic(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    // If a group has copies, consumers may read them, so that they can continue while the master is
    // down or behind. The user may change this.
    if cluster.broker.replicas_per_group > 1 {
        dynamic
            .entry(SLAVE_READ.to_owned())
            .or_insert_with(|| "true".to_owned());
    }
    if let Some(group) =
        names::group_of(pod).filter(|_| cluster.mode == ClusterMode::MasterSlaveSync)
    {
        // A master that has lost its volume then waits for its slave, instead of beginning a new log.
        let replicas = cluster.broker.replicas(group).max(1).to_string();
        dynamic
            .entry("totalReplicas".to_owned())
            .or_insert(replicas);
    }
    let closed = names::group_of(pod).is_some_and(|g| cluster.broker.closed.contains_key(&g));
    if closed || cluster.broker.fenced.contains(pod) {
        dynamic.insert(PERMISSION.to_owned(), PERM_READ_ONLY.to_owned());
    }
    // Their message groups wait for them until they are removed, not as soon as they are named.
    let exists = |name: &str| {
        cluster
            .broker
            .groups
            .keys()
            .any(|g| cluster.broker.name(*g) == name)
    };
    let lost = cluster.broker.scale_in.lost_broker_groups.iter();
    let removed = Vec::from_iter(lost.map(String::as_str).filter(|name| !exists(name)));
    if !removed.is_empty() {
        dynamic.insert("lostBrokerGroups".to_owned(), removed.join(";"));
    }
    dynamic.extend(failover::broker_dynamic(cluster, pod));
    dynamic
}

/// The permission of a whole broker: a sum of 2 (write) and 4 (read).
pub const PERMISSION: &str = "brokerPermission";
pub const PERM_READ_ONLY: &str = "4";

/// Whether a broker with this value of [`PERMISSION`] takes messages. By default it does.
pub(crate) fn allows_writes(permission: Option<&String>) -> bool {
    let permission = permission.and_then(|text| text.trim().parse::<i32>().ok());
    permission.is_none_or(|bits| bits & protocol::body::PERM_WRITE != 0)
}

const SLAVE_READ: &str = "slaveReadEnable";

/// The first members of a group. Later members are added and removed by requests to the leader, so
/// a change of this list causes no restart.
fn peers(cluster: &ValidatedClusterSpec, group: i32) -> String {
    let peers: Vec<String> = (0..cluster.broker.replicas(group))
        .map(|ordinal| {
            format!(
                "{}-{}",
                names::member_id(ordinal),
                raft_address(cluster, group, ordinal)
            )
        })
        .collect();
    peers.join(";")
}

/// The `host:port` at which the other members of a dledger group reach this one.
pub fn raft_address(cluster: &ValidatedClusterSpec, group: i32, ordinal: i32) -> String {
    let host = names::broker_pod_host(&cluster.name, &cluster.namespace, group, ordinal);
    format!("{host}:{BROKER_RAFT_PORT}")
}

/// Writes Java properties: `key=value` lines. Java's reader and ours get the same pairs back,
/// whatever characters they contain.
pub fn write_properties(pairs: &[(String, String)]) -> String {
    let mut out = String::new();
    for (key, value) in pairs {
        escape_into(&mut out, key, true);
        out.push('=');
        escape_into(&mut out, value, false);
        out.push('\n');
    }
    out
}

fn escape_into(out: &mut String, text: &str, key: bool) {
    let last = text.chars().count().saturating_sub(1);
    for (at, c) in text.chars().enumerate() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\x0c' => out.push_str("\\f"),
            // Spaces at the end are also escaped, because editors and some readers drop them.
            ' ' if key || at == 0 || at == last => out.push_str("\\u0020"),
            '=' | ':' | '#' | '!' if key => {
                out.push('\\');
                out.push(c);
            }
            ' '..='~' => out.push(c),
            c => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    // Writing to a String cannot fail.
                    let _ = write!(out, "\\u{unit:04x}");
                }
            }
        }
    }
}

/// The part of `old` that needs a restart, and the part of `new` that does not.
pub(crate) fn with_dynamic_part(old: &str, new: &str) -> String {
    let split = |text: &str| {
        let at = text.find(DYNAMIC_LINE).map_or(text.len(), |at| at + 1);
        (text[..at].to_owned(), text[at..].to_owned())
    };
    split(old).0 + &split(new).1
}
