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

/// Returns the `namesrv.conf` of one name server.
pub fn name_server_conf(cluster: &ValidatedClusterSpec, ordinal: i32) -> String {
    let mut pairs = vec![
        ("listenPort".to_owned(), NAME_SERVER_PORT.to_string()),
        ("httpPort".to_owned(), NAME_SERVER_HTTP_PORT.to_string()),
        (
            "kvConfigPath".to_owned(),
            format!("{DATA_DIR}/namesrv/kvConfig.json"),
        ),
    ];

    // Enable `DELETE_TOPIC_WITH_REGISTRATION` unless the user has set that key. Without this
    // setting, a broker that was down while a topic was deleted would recreate the topic.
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

/// [`DYNAMIC_MARK`] with a newline before and after it. The newlines keep a search for the mark
/// from matching a property value that ends with the same text.
const DYNAMIC_LINE: &str = "\n# dynamic\n";

/// Returns the `broker.conf` of one broker.
///
/// The static keys, whose change needs a restart, come first. The dynamic keys, which can be
/// changed in a running broker, follow after [`DYNAMIC_MARK`].
pub fn broker_conf(cluster: &ValidatedClusterSpec, group: i32, ordinal: i32) -> String {
    let mut static_keys = vec![
        ("brokerClusterName".to_owned(), cluster.cluster_name.clone()),
        ("brokerName".to_owned(), cluster.broker.name(group)),
    ];
    static_keys.extend(role_keys(cluster, group, ordinal));
    static_keys.extend(server_keys(cluster, group, ordinal));
    let static_user_keys = cluster
        .broker
        .config
        .iter()
        .filter(|(key, _)| !keys::is_dynamic(key));
    static_keys.extend(static_user_keys.map(|(key, value)| (key.clone(), value.clone())));

    let pod = names::broker_pod(&cluster.name, group, ordinal);
    let mut dynamic_keys = Vec::from_iter(broker_dynamic(cluster, &pod));

    // The list of DLedger peers is a dynamic key, so that resizing the group restarts no broker.
    if cluster.mode == ClusterMode::DLedger {
        dynamic_keys.push(("dLegerPeers".to_owned(), peers(cluster, group)));
    }

    let mut text = write_properties(&static_keys);
    if !dynamic_keys.is_empty() {
        text.push_str(DYNAMIC_MARK);
        text.push('\n');
        text.push_str(&write_properties(&dynamic_keys));
    }
    text
}

/// Returns the keys that give a broker its fixed role, or that let it take part in elections.
fn role_keys(cluster: &ValidatedClusterSpec, group: i32, ordinal: i32) -> Vec<(String, String)> {
    match configured_role(cluster, group, ordinal) {
        Some(role) => {
            let role_name = match (role, cluster.mode) {
                (BrokerStatusRole::Slave, _) => "SLAVE",
                (BrokerStatusRole::Master, ClusterMode::MasterSlaveSync) => "SYNC_MASTER",
                (BrokerStatusRole::Master, _) => "ASYNC_MASTER",
            };
            let id = cluster.broker.fixed_id(group, ordinal);
            vec![
                ("brokerId".to_owned(), id.to_string()),
                ("brokerRole".to_owned(), role_name.to_owned()),
            ]
        }
        None if cluster.mode == ClusterMode::DLedger => vec![
            ("enableDLegerCommitLog".to_owned(), "true".to_owned()),
            ("dLegerGroup".to_owned(), cluster.broker.name(group)),
            ("dLegerSelfId".to_owned(), names::member_id(ordinal)),
        ],

        // With failover, the controller assigns the roles.
        None => failover::broker_keys(cluster, ordinal),
    }
}

/// Returns the keys for a broker's addresses, ports, store path and shutdown.
fn server_keys(cluster: &ValidatedClusterSpec, group: i32, ordinal: i32) -> Vec<(String, String)> {
    // During a migration from another RocketMQ cluster, the broker also registers with that
    // cluster's name servers.
    let migration = cluster.broker.migration.as_ref();
    let name_server_host =
        names::service_host(&names::name_server_nodes(&cluster.name), &cluster.namespace);
    let mut name_servers = vec![format!("{name_server_host}:{NAME_SERVER_PORT}")];
    name_servers.extend(migration.iter().flat_map(|m| m.spec.name_servers.clone()));

    let pod = names::broker_pod(&cluster.name, group, ordinal);
    let advertised_host = names::service_host(&pod, &cluster.namespace);
    let mut pairs = vec![
        ("namesrvAddr".to_owned(), name_servers.join(";")),
        ("advertisedHost".to_owned(), advertised_host),
        ("listenPort".to_owned(), BROKER_PORT.to_string()),
        ("httpPort".to_owned(), BROKER_HTTP_PORT.to_string()),
        ("grpcServerPort".to_owned(), BROKER_GRPC_PORT.to_string()),
        ("storePathRootDir".to_owned(), STORE_DIR.to_owned()),
        (
            "shutdownDrainMs".to_owned(),
            cluster.broker.shutdown_drain_ms.to_string(),
        ),
    ];
    if cluster.mode != ClusterMode::DLedger {
        pairs.push(("haListenPort".to_owned(), BROKER_HA_PORT.to_string()));
    }

    // A slave with a fixed role replicates from the first broker of its group. During a migration,
    // it gets the address of its master from the name servers instead.
    let is_slave = configured_role(cluster, group, ordinal) == Some(BrokerStatusRole::Slave);
    if is_slave && migration.is_none() {
        let master_ordinal = 0;
        let master =
            names::broker_pod_host(&cluster.name, &cluster.namespace, group, master_ordinal);
        pairs.push((
            "haMasterAddress".to_owned(),
            format!("{master}:{BROKER_HA_PORT}"),
        ));
    }

    pairs
}

/// Returns the dynamic keys, which can be changed in a running broker, with the values that the
/// broker in `pod` should have. The result combines the dynamic keys that the user has set with
/// those that the operator derives.
pub fn broker_dynamic(cluster: &ValidatedClusterSpec, pod: &str) -> BTreeMap<String, String> {
    let mut dynamic: BTreeMap<String, String> = cluster
        .broker
        .config
        .iter()
        .filter(|(key, _)| keys::is_dynamic(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();

    // In a group with replicas, consumers may read from slaves, so that they can continue while the
    // master is down or lagging. The user may override this key.
    if cluster.broker.replicas_per_group > 1 {
        dynamic
            .entry(SLAVE_READ.to_owned())
            .or_insert_with(|| "true".to_owned());
    }

    // `totalReplicas` tells a master that it has a slave. If the master loses its volume, it then
    // waits for that slave instead of starting a new log. The user may override this key.
    let group = names::group_of(pod);
    if cluster.mode == ClusterMode::MasterSlaveSync
        && let Some(group) = group
    {
        let replicas = cluster.broker.replicas(group).max(1).to_string();
        dynamic
            .entry("totalReplicas".to_owned())
            .or_insert(replicas);
    }

    // A broker is made read-only if the operator has closed its group to new messages, or if the
    // user has fenced it.
    let is_closed = group.is_some_and(|group| cluster.broker.closed.contains_key(&group));
    if is_closed || cluster.broker.fenced.contains(pod) {
        dynamic.insert(PERMISSION.to_owned(), PERM_READ_ONLY.to_owned());
    }

    // This key lists the broker groups that were lost and have been removed. The remaining brokers
    // take over the message groups (ordering keys) of those broker groups.
    let lost_groups = removed_lost_groups(cluster);
    if !lost_groups.is_empty() {
        dynamic.insert("lostBrokerGroups".to_owned(), lost_groups.join(";"));
    }

    dynamic.extend(failover::broker_dynamic(cluster, pod));
    dynamic
}

/// Returns the names in `scaleIn.lostBrokerGroups` whose groups have already been removed.
///
/// The remaining brokers take over the ordering keys (message groups) of the groups in this list.
/// Until a lost broker group has been removed, messages with its keys keep waiting.
fn removed_lost_groups(cluster: &ValidatedClusterSpec) -> Vec<&str> {
    let broker = &cluster.broker;
    let exists = |name: &str| {
        broker
            .groups
            .keys()
            .any(|group| broker.name(*group) == name)
    };
    broker
        .scale_in
        .lost_broker_groups
        .iter()
        .map(String::as_str)
        .filter(|name| !exists(name))
        .collect()
}

/// The key for the permission of a whole broker. Its value is a bit mask of 2 (write) and 4 (read).
pub const PERMISSION: &str = "brokerPermission";
pub const PERM_READ_ONLY: &str = "4";

/// Returns whether a broker with this value of [`PERMISSION`] accepts messages. A broker accepts
/// them if the key is not set.
pub(crate) fn allows_writes(permission: Option<&String>) -> bool {
    let bits = permission.and_then(|text| text.trim().parse::<i32>().ok());
    bits.is_none_or(|bits| bits & protocol::body::PERM_WRITE != 0)
}

const SLAVE_READ: &str = "slaveReadEnable";

/// Returns the initial members of a dledger group, as `id-host:port` separated by `;`. Once the
/// group runs, its membership is changed with requests to the leader. A change to this list
/// therefore does not restart the brokers.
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

/// Returns the `host:port` at which the other members of a dledger group reach this broker.
pub fn raft_address(cluster: &ValidatedClusterSpec, group: i32, ordinal: i32) -> String {
    let host = names::broker_pod_host(&cluster.name, &cluster.namespace, group, ordinal);
    format!("{host}:{BROKER_RAFT_PORT}")
}

/// Formats the pairs as Java properties, with one `key=value` line each. Characters are escaped
/// where necessary, so that both Java's parser and ours read the same pairs back.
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

/// Appends `text` to `out`, escaped as a key or as a value of a Java properties file.
fn escape_into(out: &mut String, text: &str, is_key: bool) {
    let last_index = text.chars().count().saturating_sub(1);
    for (index, c) in text.chars().enumerate() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\x0c' => out.push_str("\\f"),
            // Escape all spaces in a key, and a leading space in a value, as the format requires.
            // Also escape a trailing space, because editors and some parsers drop it.
            ' ' if is_key || index == 0 || index == last_index => out.push_str("\\u0020"),
            '=' | ':' | '#' | '!' if is_key => {
                out.push('\\');
                out.push(c);
            }
            ' '..='~' => out.push(c),

            // Everything but printable ASCII becomes UTF-16 escapes.
            c => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    // Writing to a String cannot fail.
                    let _ = write!(out, "\\u{unit:04x}");
                }
            }
        }
    }
}

/// Combines two versions of a `broker.conf`: the keys that need a restart come from `old`, and the
/// dynamic keys from `new`.
pub(crate) fn with_dynamic_part(old: &str, new: &str) -> String {
    let split = |text: &str| {
        let index = text
            .find(DYNAMIC_LINE)
            .map_or(text.len(), |index| index + 1);
        (text[..index].to_owned(), text[index..].to_owned())
    };

    let (old_static, _) = split(old);
    let (_, new_dynamic) = split(new);
    old_static + &new_dynamic
}
