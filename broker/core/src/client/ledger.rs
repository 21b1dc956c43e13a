//! Limits the memory that the producer and consumer tables use for the registrations in clients'
//! heartbeats.

use std::collections::HashMap;
use std::sync::Arc;

use protocol::body::{ConsumerData, SubscriptionData};
use runtime::sync::Mutex;

/// The memory limit for the registrations of all clients together. It is enough for about 100,000
/// typical group memberships.
pub(super) const MAX_BYTES: usize = 64 << 20;
/// The memory limit for the registrations of one connection. It keeps a few connections from using
/// up the memory that all clients share.
const MAX_BYTES_PER_CONNECTION: usize = 4 << 20;
/// The estimated overhead of a membership or subscription, excluding its strings.
const ENTRY_BYTES: usize = 256;
/// The estimated overhead of a tag, excluding its string.
const TAG_BYTES: usize = 48;

/// An item that the broker stores for a connection. The item's size counts towards the connection's
/// memory limit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ConnectionRegistrationItem {
    /// The connection's client id. A connection normally has only one client id.
    ClientId(Arc<str>),
    /// The connection's membership in the named producer group.
    Producer(String),
    /// The connection's membership in the named consumer group, including its subscriptions.
    Consumer(String),
    /// A gRPC session's own copy of its subscriptions.
    Session,
}

impl ConnectionRegistrationItem {
    fn name(&self) -> &str {
        match self {
            Self::ClientId(id) => id,
            Self::Producer(group) | Self::Consumer(group) => group,
            Self::Session => "",
        }
    }
}

/// Estimates how much memory a subscription takes in the consumer table. The table stores the topic
/// name of each subscription three times.
pub(super) fn subscription_bytes(data: &SubscriptionData) -> usize {
    let texts = 3 * data.topic.len() + data.sub_string.len() + data.expression_type.len();
    let tags: usize = data.tags_set.iter().map(|tag| TAG_BYTES + tag.len()).sum();
    ENTRY_BYTES + texts + tags + size_of::<i64>() * data.code_set.len()
}

/// The estimated memory of each connection's registrations.
#[derive(Debug, Default)]
pub struct ClientRegistrationMemoryTracker(Mutex<ClientRegistrationMemoryTable>);

#[derive(Debug, Default)]
struct ClientRegistrationMemoryTable {
    total_bytes: usize,
    connections: HashMap<u64, ConnectionRegistrationMemory>,
}

#[derive(Debug, Default)]
struct ConnectionRegistrationMemory {
    total_bytes: usize,
    bytes_by_registration: HashMap<ConnectionRegistrationItem, usize>,
}

impl ClientRegistrationMemoryTracker {
    /// Accounts for a new or renewed registration. Returns false if there is no room for it.
    #[must_use]
    pub fn admit(&self, connection: u64, registration: ConnectionRegistrationItem) -> bool {
        self.admit_all(connection, [(registration, 0)])
    }

    /// Charges a client id to the connection's memory limit, and returns the tracker's copy of the
    /// id. All memberships of the connection must share that copy. Returns `None` if there is no
    /// room for the id.
    #[must_use]
    pub fn admit_client_id(&self, connection: u64, id: &Arc<str>) -> Option<Arc<str>> {
        let registration = ConnectionRegistrationItem::ClientId(Arc::clone(id));
        if !self.admit(connection, registration.clone()) {
            return None;
        }

        let accounts = self.0.lock();
        let entries = &accounts.connections.get(&connection)?.bytes_by_registration;
        match entries.get_key_value(&registration)?.0 {
            ConnectionRegistrationItem::ClientId(counted) => Some(Arc::clone(counted)),
            _ => None,
        }
    }

    /// Charges a consumer and its subscriptions to the connection's memory limit. Returns false if
    /// there is no room. A repeated registration that needs no more memory than before is always
    /// admitted.
    #[must_use]
    pub fn admit_consumer(&self, connection: u64, data: &ConsumerData) -> bool {
        let bytes = data.subscription_data_set.iter().map(subscription_bytes);
        let group = ConnectionRegistrationItem::Consumer(data.group_name.clone());
        self.admit_all(connection, [(group, bytes.sum())])
    }

    /// Accounts for the consumer of a gRPC session, including the session's own copy of the topics
    /// and expressions. Returns false if there is no room.
    #[must_use]
    pub fn admit_session(
        &self,
        connection: u64,
        group: &str,
        subscriptions: impl IntoIterator<Item = SubscriptionData>,
    ) -> bool {
        let mut consumer_bytes = 0;
        let mut session_bytes = 0;
        for data in subscriptions {
            consumer_bytes += subscription_bytes(&data);
            session_bytes += ENTRY_BYTES / 2 + data.topic.len() + data.sub_string.len();
        }

        let consumer = ConnectionRegistrationItem::Consumer(group.to_owned());
        self.admit_all(
            connection,
            [
                (consumer, consumer_bytes),
                (ConnectionRegistrationItem::Session, session_bytes),
            ],
        )
    }

    /// Charges `registrations` to the memory accounts of the connection and of the broker. If that
    /// would exceed the limit of either account, charges none of them and returns false.
    ///
    /// The estimated size of a registration is the fixed overhead `ENTRY_BYTES`, twice the length
    /// of its name, and the extra bytes with which it is paired in `registrations`.
    fn admit_all<const N: usize>(
        &self,
        connection_id: u64,
        registrations: [(ConnectionRegistrationItem, usize); N],
    ) -> bool {
        let sized_registrations = registrations.map(|(registration, extra_bytes)| {
            let bytes = ENTRY_BYTES + 2 * registration.name().len() + extra_bytes;
            (registration, bytes)
        });

        // Compute the new totals. If a registration is already charged, its new size replaces its
        // old size.
        let accounts = &mut *self.0.lock();
        let account = accounts.connections.entry(connection_id).or_default();
        let mut connection_total = account.total_bytes;
        let mut broker_total = accounts.total_bytes;
        for (registration, bytes) in &sized_registrations {
            let old_bytes = account
                .bytes_by_registration
                .get(registration)
                .copied()
                .unwrap_or(0);
            connection_total = connection_total - old_bytes + bytes;
            broker_total = broker_total - old_bytes + bytes;
        }
        if connection_total > MAX_BYTES_PER_CONNECTION || broker_total > MAX_BYTES {
            return false;
        }

        account.bytes_by_registration.extend(sized_registrations);
        account.total_bytes = connection_total;
        accounts.total_bytes = broker_total;
        true
    }

    /// Releases the memory accounted for one registration.
    pub fn release(&self, connection: u64, registration: &ConnectionRegistrationItem) {
        let accounts = &mut *self.0.lock();
        if let Some(account) = accounts.connections.get_mut(&connection) {
            let bytes = account
                .bytes_by_registration
                .remove(registration)
                .unwrap_or(0);
            account.total_bytes -= bytes;
            accounts.total_bytes -= bytes;
        }
    }

    /// Releases the memory accounted for all registrations of a connection.
    pub fn connection_closed(&self, connection: u64) {
        let mut accounts = self.0.lock();
        let closed = accounts.connections.remove(&connection);
        accounts.total_bytes -= closed.map_or(0, |account| account.total_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a consumer so large that only three fit within a connection's limit.
    fn consumer(group: &str) -> ConsumerData {
        let subscription = SubscriptionData {
            sub_string: "a".repeat(MAX_BYTES_PER_CONNECTION / 4),
            ..SubscriptionData::default()
        };
        ConsumerData {
            group_name: group.to_owned(),
            subscription_data_set: vec![subscription],
            ..ConsumerData::default()
        }
    }

    #[test]
    fn a_connection_has_a_limit_and_can_always_renew() {
        let ledger = ClientRegistrationMemoryTracker::default();
        let admit = |connection, group| ledger.admit_consumer(connection, &consumer(group));
        let admitted = ["A", "B", "C", "D", "A"].map(|group| admit(1, group));
        assert_eq!(admitted, [true, true, true, false, true]);
        assert!(admit(2, "D"));
        ledger.release(1, &ConnectionRegistrationItem::Consumer("B".to_owned()));
        assert!(admit(1, "D"));
    }

    #[test]
    fn a_session_counts_its_own_copy_and_a_refusal_counts_nothing() {
        let ledger = ClientRegistrationMemoryTracker::default();
        let admit = |group| ledger.admit_session(1, group, consumer(group).subscription_data_set);
        let admitted = ["A", "B", "C"].map(admit);
        assert_eq!(admitted, [true, true, false]);
        ledger.release(1, &ConnectionRegistrationItem::Session);
        assert!(ledger.admit_consumer(1, &consumer("D")));
    }

    #[test]
    fn the_heartbeats_of_a_connection_share_their_client_id() {
        let ledger = ClientRegistrationMemoryTracker::default();
        let [first, second] = [(); 2].map(|()| ledger.admit_client_id(1, &"id".into()).unwrap());
        assert!(Arc::ptr_eq(&first, &second));
    }

    #[test]
    fn all_connections_together_have_a_limit() {
        let ledger = ClientRegistrationMemoryTracker::default();
        let data = consumer("G");
        let refused = (0..100).find(|connection| !ledger.admit_consumer(*connection, &data));
        assert_eq!(refused, Some(63));
        ledger.connection_closed(0);
        assert!(ledger.admit_consumer(63, &data));
    }
}
