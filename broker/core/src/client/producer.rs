use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use runtime::sync::RwLock;

use super::ClientChannelInfo;

/// Producer groups and their connections (upstream `ProducerManager`).
#[derive(Debug, Default)]
pub struct ProducerManager {
    tables: RwLock<ProducerTables>,
}

#[derive(Debug, Default)]
struct ProducerTables {
    channels_by_group: HashMap<String, HashMap<u64, ClientChannelInfo>>,
    /// Maps each client id to its newest connection and to the user of that connection. The map is
    /// used to route request-reply messages. No other user can take over the client id while that
    /// connection is registered.
    connection_by_client_id: HashMap<Arc<str>, (u64, Option<Arc<str>>)>,
}

impl ProducerManager {
    pub fn register(&self, group: &str, info: ClientChannelInfo) {
        let mut tables = self.tables.write();
        let ProducerTables {
            channels_by_group: groups,
            connection_by_client_id,
        } = &mut *tables;

        let members = match groups.get_mut(group) {
            Some(members) => members,
            None => groups.entry(group.to_owned()).or_default(),
        };
        if !members.contains_key(&info.connection_id) {
            tracing::info!(group, client = %info.client_id, peer = %info.peer, "a producer joined");
        }

        // Another user must not take over a client id that is in use.
        let owner = connection_by_client_id.get(&info.client_id);
        if owner.is_none_or(|(_, user)| *user == info.user) {
            let new_owner = (info.connection_id, info.user.clone());
            connection_by_client_id.insert(Arc::clone(&info.client_id), new_owner);
        }

        members.insert(info.connection_id, info);
    }

    pub fn unregister(&self, group: &str, connection: u64) {
        let mut tables = self.tables.write();
        if let Some(members) = tables.channels_by_group.get_mut(group) {
            members.remove(&connection);
            if members.is_empty() {
                tables.channels_by_group.remove(group);
            }
        }
        tables.unindex_if_unused(connection);
    }

    pub fn connection_closed(&self, connection: u64) {
        let mut tables = self.tables.write();
        tables.channels_by_group.retain(|_, members| {
            members.remove(&connection);
            !members.is_empty()
        });
        tables.unindex_if_unused(connection);
    }

    /// Removes clients whose last heartbeat was before `oldest`. Returns their connections, which
    /// must be closed.
    pub fn expire(&self, oldest: Duration) -> Vec<u64> {
        let mut tables = self.tables.write();
        let mut expired = Vec::new();

        tables.channels_by_group.retain(|group, members| {
            members.retain(|connection, info| {
                let keep = !info.is_expired(oldest);
                if !keep {
                    tracing::warn!(group, client = %info.client_id, peer = %info.peer, "removed a producer that sends no heartbeats");
                    expired.push(*connection);
                }
                keep
            });
            !members.is_empty()
        });

        for connection in &expired {
            tables.unindex_if_unused(*connection);
        }
        expired
    }

    /// The members of a group; empty for an unknown group.
    pub fn members(&self, group: &str) -> Vec<ClientChannelInfo> {
        let tables = self.tables.read();
        let mut members: Vec<_> = tables
            .channels_by_group
            .get(group)
            .into_iter()
            .flat_map(HashMap::values)
            .cloned()
            .collect();
        members.sort_by_key(|info| info.connection_id);
        members
    }

    /// Returns the connections of a group's eligible members, for round-robin selection. The list
    /// is sorted, and then rotated so that it starts at index `n` modulo its length.
    pub fn connections_from(
        &self,
        group: &str,
        n: usize,
        is_eligible: impl Fn(&ClientChannelInfo) -> bool,
    ) -> Vec<u64> {
        let tables = self.tables.read();
        let Some(members) = tables.channels_by_group.get(group) else {
            return Vec::new();
        };

        let eligible = members.values().filter(|member| is_eligible(member));
        let mut connections: Vec<u64> = eligible.map(|member| member.connection_id).collect();
        connections.sort_unstable();
        let first = n.checked_rem(connections.len()).unwrap_or(0);
        connections.rotate_left(first);
        connections
    }

    /// All groups with their members, for GET_ALL_PRODUCER_INFO (328).
    pub fn all(&self) -> BTreeMap<String, Vec<ClientChannelInfo>> {
        let tables = self.tables.read();
        tables
            .channels_by_group
            .iter()
            .map(|(group, members)| (group.clone(), members.values().cloned().collect()))
            .collect()
    }

    /// The client on a connection, and its groups.
    pub fn of_connection(&self, connection: u64) -> Option<(ClientChannelInfo, Vec<String>)> {
        let tables = self.tables.read();
        let (groups, infos): (Vec<String>, Vec<&ClientChannelInfo>) = tables
            .channels_by_group
            .iter()
            .filter_map(|(group, members)| members.get(&connection).map(|i| (group.clone(), i)))
            .unzip();
        let newest = infos
            .into_iter()
            .max_by_key(|info| info.last_heartbeat_at)?;
        Some((newest.clone(), groups))
    }

    /// The connection of the producer with this client id, for request-reply.
    pub fn connection_of_client(&self, client_id: &str) -> Option<u64> {
        self.tables
            .read()
            .connection_by_client_id
            .get(client_id)
            .map(|(connection, _)| *connection)
    }

    pub fn group_online(&self, group: &str) -> bool {
        self.tables.read().channels_by_group.contains_key(group)
    }

    pub fn count(&self) -> usize {
        self.tables
            .read()
            .channels_by_group
            .values()
            .map(HashMap::len)
            .sum()
    }
}

impl ProducerTables {
    /// Removes `connection` from the index by client id, unless the connection still belongs to a
    /// producer group. If the same client has another connection, that other connection takes the
    /// place of `connection` in the index.
    fn unindex_if_unused(&mut self, connection: u64) {
        let groups = &self.channels_by_group;
        if groups
            .values()
            .any(|members| members.contains_key(&connection))
        {
            return;
        }

        self.connection_by_client_id
            .retain(|client_id, (indexed_connection, user)| {
                if *indexed_connection != connection {
                    return true;
                }

                // Fall back to another connection of the same client. A client has a second
                // connection if another member of this broker group forwards the client's requests
                // to this broker.
                let fallback = groups
                    .values()
                    .flat_map(HashMap::values)
                    .filter(|other| other.client_id == *client_id && other.user == *user)
                    .max_by_key(|other| other.last_heartbeat_at);
                if let Some(fallback) = fallback {
                    *indexed_connection = fallback.connection_id;
                }
                fallback.is_some()
            });
    }
}

#[cfg(test)]
mod tests {
    use super::super::consumer::tests::client;
    use super::*;

    #[test]
    fn a_producer_is_removed_on_unregister_close_or_heartbeat_timeout() {
        let producers = ProducerManager::default();
        producers.register("A", client(1, "p1", 0));
        producers.register("B", client(1, "p1", 0));
        producers.register("A", client(2, "p2", 50_000));
        assert_eq!(producers.connection_of_client("p1"), Some(1));
        producers.unregister("B", 1);
        assert!(!producers.group_online("B"));
        assert_eq!(producers.connection_of_client("p1"), Some(1));
        assert_eq!(producers.expire(Duration::from_millis(1)), [1]);
        assert_eq!(producers.connection_of_client("p1"), None);
        assert_eq!(producers.members("A").len(), 1);
        assert_eq!(producers.connections_from("A", 7, |_| true), [2]);
        assert!(producers.connections_from("B", 7, |_| true).is_empty());
        producers.connection_closed(2);
        assert!(producers.all().is_empty());
    }
}
