use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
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
    /// The groups and client ids of each connection, so that no request has to search all groups. A
    /// connection is in this map only while it belongs to a group.
    registrations_by_connection: HashMap<u64, ProducerRegistrations>,
    /// The user and the connections of each client id. This map routes request-reply messages.
    owners_by_client_id: HashMap<Arc<str>, ClientIdOwner>,
}

#[derive(Debug, Default)]
struct ProducerRegistrations {
    groups: BTreeSet<String>,
    client_ids: BTreeSet<Arc<str>>,
}

/// The user who owns a client id, and that user's connections with this id. No other user can take
/// over the id while one of these connections is registered.
#[derive(Debug, Default)]
struct ClientIdOwner {
    user: Option<Arc<str>>,
    /// The connection of the client's last heartbeat.
    newest_connection: u64,
    /// The time of the last heartbeat on each connection. A client has a second connection if
    /// another member of this broker group forwards the client's requests to this broker.
    heartbeats_by_connection: HashMap<u64, Duration>,
}

impl ProducerManager {
    /// Registers the client `info` as a producer of `group`, or renews its registration. The client
    /// is recorded by connection, by client id and by group.
    pub fn register(&self, group: &str, info: ClientChannelInfo) {
        let tables = &mut *self.tables.write();
        let connection = info.connection_id;

        let registrations = tables
            .registrations_by_connection
            .entry(connection)
            .or_default();
        if registrations.groups.insert(group.to_owned()) {
            tracing::info!(group, client = %info.client_id, peer = %info.peer, "a producer joined");
        }

        // Route replies for this client id to this connection, unless another user owns the id.
        let owner = tables
            .owners_by_client_id
            .entry(Arc::clone(&info.client_id))
            .or_insert_with(|| ClientIdOwner {
                user: info.user.clone(),
                ..ClientIdOwner::default()
            });
        if owner.user == info.user {
            owner.newest_connection = connection;
            owner
                .heartbeats_by_connection
                .insert(connection, info.last_heartbeat_at);
            registrations.client_ids.insert(Arc::clone(&info.client_id));
        }

        let members = tables
            .channels_by_group
            .entry(group.to_owned())
            .or_default();
        members.insert(connection, info);
    }

    pub fn unregister(&self, group: &str, connection: u64) {
        self.tables.write().remove_member(group, connection);
    }

    pub fn connection_closed(&self, connection: u64) {
        let mut tables = self.tables.write();
        let Some(registrations) = tables.registrations_by_connection.get(&connection) else {
            return;
        };
        for group in registrations.groups.clone() {
            tables.remove_member(&group, connection);
        }
    }

    /// Removes clients whose last heartbeat was before `oldest`. Returns their connections, which
    /// must be closed.
    pub fn expire(&self, oldest: Duration) -> Vec<u64> {
        let mut expired_memberships = Vec::new();
        for (group, members) in &self.tables.read().channels_by_group {
            for info in members.values().filter(|info| info.is_expired(oldest)) {
                expired_memberships.push((group.clone(), info.connection_id));
            }
        }

        // Take the lock for one membership at a time, because heartbeats need it too. A membership
        // may therefore have been renewed since the search.
        let mut connections = Vec::new();
        for (group, connection) in expired_memberships {
            let mut tables = self.tables.write();
            let members = tables.channels_by_group.get(&group);
            if let Some(info) = members.and_then(|members| members.get(&connection))
                && info.is_expired(oldest)
            {
                tracing::warn!(group, client = %info.client_id, peer = %info.peer, "removed a producer that sends no heartbeats");
                tables.remove_member(&group, connection);
                connections.push(connection);
            }
        }
        connections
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
        let groups = &tables.registrations_by_connection.get(&connection)?.groups;
        let newest = groups
            .iter()
            .filter_map(|group| tables.channels_by_group.get(group)?.get(&connection))
            .max_by_key(|info| info.last_heartbeat_at)?;
        Some((newest.clone(), groups.iter().cloned().collect()))
    }

    /// The connection of the producer with this client id, for request-reply.
    pub fn connection_of_client(&self, client_id: &str) -> Option<u64> {
        self.tables
            .read()
            .owners_by_client_id
            .get(client_id)
            .map(|owner| owner.newest_connection)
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
    /// Removes a connection from a group. If that was its last group, the connection also gives up
    /// its client ids.
    fn remove_member(&mut self, group: &str, connection: u64) {
        if let Some(members) = self.channels_by_group.get_mut(group) {
            members.remove(&connection);
            if members.is_empty() {
                self.channels_by_group.remove(group);
            }
        }

        let Entry::Occupied(mut registrations) = self.registrations_by_connection.entry(connection)
        else {
            return;
        };
        registrations.get_mut().groups.remove(group);
        if registrations.get().groups.is_empty() {
            for client_id in registrations.remove().client_ids {
                self.release_client_id(&client_id, connection);
            }
        }
    }

    /// Records that `connection` no longer uses a client id. If the client has another connection,
    /// replies are routed to that connection from now on. Otherwise the id becomes free.
    fn release_client_id(&mut self, client_id: &str, connection: u64) {
        let Some(owner) = self.owners_by_client_id.get_mut(client_id) else {
            return;
        };
        owner.heartbeats_by_connection.remove(&connection);
        if owner.newest_connection != connection {
            return;
        }

        let heartbeats = owner.heartbeats_by_connection.iter();
        match heartbeats.max_by_key(|(connection, time)| (**time, **connection)) {
            Some((fallback, _)) => owner.newest_connection = *fallback,
            None => drop(self.owners_by_client_id.remove(client_id)),
        }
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

    #[test]
    fn a_client_id_moves_to_another_connection_of_its_user_and_is_then_released() {
        let producers = ProducerManager::default();
        let of_other_user = ClientChannelInfo {
            user: Some("other".into()),
            ..client(3, "p", 30)
        };
        producers.register("A", client(1, "p", 10));
        producers.register("B", client(2, "p", 20));
        producers.register("A", of_other_user.clone());
        assert_eq!(producers.connection_of_client("p"), Some(2));

        producers.connection_closed(2);
        assert_eq!(producers.connection_of_client("p"), Some(1));
        producers.unregister("A", 1);
        assert_eq!(producers.connection_of_client("p"), None);
        producers.register("A", of_other_user);
        assert_eq!(producers.connection_of_client("p"), Some(3));

        producers.connection_closed(3);
        let tables = producers.tables.read();
        assert!(tables.registrations_by_connection.is_empty());
        assert!(tables.owners_by_client_id.is_empty());
    }
}
