//! Limits the memory that the producer and consumer tables use for the registrations in clients'
//! heartbeats.

use std::collections::HashMap;
use std::sync::Arc;

use protocol::body::{ConsumerData, SubscriptionData};
use runtime::sync::Mutex;

use crate::shared_limit::{SharePermit, SharedLimit};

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

/// The estimated memory of each connection's registrations. A connection's memory counts toward the
/// share of the first user who registered on that connection.
#[derive(Debug)]
pub struct ClientRegistrationMemoryTracker {
    memory: SharedLimit,
    accounts: Mutex<HashMap<u64, ConnectionRegistrationMemory>>,
}

impl Default for ClientRegistrationMemoryTracker {
    fn default() -> Self {
        Self {
            memory: SharedLimit::new(MAX_BYTES),
            accounts: Mutex::default(),
        }
    }
}

#[derive(Debug)]
struct ConnectionRegistrationMemory {
    /// A permit whose size is the sum of `bytes_by_registration`.
    memory: SharePermit,
    bytes_by_registration: HashMap<ConnectionRegistrationItem, usize>,
}

impl ClientRegistrationMemoryTracker {
    /// The memory that the registrations of each user take, in bytes.
    pub fn memory(&self) -> &SharedLimit {
        &self.memory
    }

    /// Accounts for a new or renewed registration. Returns false if there is no room for it.
    #[must_use]
    pub fn admit(
        &self,
        connection: u64,
        user: Option<&Arc<str>>,
        registration: ConnectionRegistrationItem,
    ) -> bool {
        self.admit_all(connection, user, [(registration, 0)])
    }

    /// Charges a client id to the connection's memory limit, and returns the tracker's copy of the
    /// id. All memberships of the connection must share that copy. Returns `None` if there is no
    /// room for the id.
    #[must_use]
    pub fn admit_client_id(
        &self,
        connection: u64,
        user: Option<&Arc<str>>,
        id: &Arc<str>,
    ) -> Option<Arc<str>> {
        let registration = ConnectionRegistrationItem::ClientId(Arc::clone(id));
        if !self.admit(connection, user, registration.clone()) {
            return None;
        }

        let accounts = self.accounts.lock();
        let entries = &accounts.get(&connection)?.bytes_by_registration;
        match entries.get_key_value(&registration)?.0 {
            ConnectionRegistrationItem::ClientId(counted) => Some(Arc::clone(counted)),
            _ => None,
        }
    }

    /// Charges a consumer and its subscriptions to the connection's memory limit. Returns false if
    /// there is no room. A repeated registration that needs no more memory than before is always
    /// admitted.
    #[must_use]
    pub fn admit_consumer(
        &self,
        connection: u64,
        user: Option<&Arc<str>>,
        data: &ConsumerData,
    ) -> bool {
        let bytes = data.subscription_data_set.iter().map(subscription_bytes);
        let group = ConnectionRegistrationItem::Consumer(data.group_name.clone());
        self.admit_all(connection, user, [(group, bytes.sum())])
    }

    /// Accounts for the consumer of a gRPC session, including the session's own copy of the topics
    /// and expressions. Returns false if there is no room.
    #[must_use]
    pub fn admit_session(
        &self,
        connection: u64,
        user: Option<&Arc<str>>,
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
            user,
            [
                (consumer, consumer_bytes),
                (ConnectionRegistrationItem::Session, session_bytes),
            ],
        )
    }

    /// Charges `registrations` to the connection. If that would exceed the connection's limit, the
    /// broker's limit or the user's share, charges none of them and returns false.
    ///
    /// The estimated size of a registration is the fixed overhead `ENTRY_BYTES`, twice the length
    /// of its name, and the extra bytes with which it is paired in `registrations`.
    fn admit_all<const N: usize>(
        &self,
        connection_id: u64,
        user: Option<&Arc<str>>,
        registrations: [(ConnectionRegistrationItem, usize); N],
    ) -> bool {
        let sized_registrations = registrations.map(|(registration, extra_bytes)| {
            let bytes = ENTRY_BYTES + 2 * registration.name().len() + extra_bytes;
            (registration, bytes)
        });

        let mut accounts = self.accounts.lock();
        let account =
            accounts
                .entry(connection_id)
                .or_insert_with(|| ConnectionRegistrationMemory {
                    memory: self.memory.empty_permit(user),
                    bytes_by_registration: HashMap::new(),
                });

        // Compute the new total. If a registration is already charged, its new size replaces its
        // old size.
        let mut total_bytes = account.memory.amount();
        for (registration, bytes) in &sized_registrations {
            let old_bytes = account
                .bytes_by_registration
                .get(registration)
                .copied()
                .unwrap_or(0);
            total_bytes = total_bytes - old_bytes + bytes;
        }
        if total_bytes > MAX_BYTES_PER_CONNECTION || !account.memory.try_resize(total_bytes) {
            return false;
        }

        account.bytes_by_registration.extend(sized_registrations);
        true
    }

    /// The memory accounted for all registrations of a connection, in bytes.
    pub fn bytes_of(&self, connection: u64) -> usize {
        let accounts = self.accounts.lock();
        let account = accounts.get(&connection);
        account.map_or(0, |account| account.memory.amount())
    }

    /// Releases the memory accounted for one registration.
    pub fn release(&self, connection: u64, registration: &ConnectionRegistrationItem) {
        if let Some(account) = self.accounts.lock().get_mut(&connection)
            && let Some(bytes) = account.bytes_by_registration.remove(registration)
        {
            account.memory.release(bytes);
        }
    }

    /// Releases the memory accounted for all registrations of a connection.
    pub fn connection_closed(&self, connection: u64) {
        self.accounts.lock().remove(&connection);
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
        let admit = |connection, group| ledger.admit_consumer(connection, None, &consumer(group));
        let admitted = ["A", "B", "C", "D", "A"].map(|group| admit(1, group));
        assert_eq!(admitted, [true, true, true, false, true]);
        assert!(admit(2, "D"));
        ledger.release(1, &ConnectionRegistrationItem::Consumer("B".to_owned()));
        assert!(admit(1, "D"));
    }

    #[test]
    fn a_session_counts_its_own_copy_and_a_refusal_counts_nothing() {
        let ledger = ClientRegistrationMemoryTracker::default();
        let admit =
            |group| ledger.admit_session(1, None, group, consumer(group).subscription_data_set);
        let admitted = ["A", "B", "C"].map(admit);
        assert_eq!(admitted, [true, true, false]);
        ledger.release(1, &ConnectionRegistrationItem::Session);
        assert!(ledger.admit_consumer(1, None, &consumer("D")));
    }

    #[test]
    fn the_heartbeats_of_a_connection_share_their_client_id() {
        let ledger = ClientRegistrationMemoryTracker::default();
        let [first, second] =
            [(); 2].map(|()| ledger.admit_client_id(1, None, &"id".into()).unwrap());
        assert!(Arc::ptr_eq(&first, &second));
    }

    #[test]
    fn all_connections_together_have_a_limit() {
        let ledger = ClientRegistrationMemoryTracker::default();
        let data = consumer("G");
        let refused = (0..100).find(|connection| !ledger.admit_consumer(*connection, None, &data));
        assert_eq!(refused, Some(63));
        ledger.connection_closed(0);
        assert!(ledger.admit_consumer(63, None, &data));
    }

    #[test]
    fn one_user_cannot_use_up_the_memory_for_registrations() {
        let ledger = ClientRegistrationMemoryTracker::default();
        let data = consumer("G");
        let admit =
            |connection, user: &str| ledger.admit_consumer(connection, Some(&user.into()), &data);

        assert_eq!((0..100).find(|id| !admit(*id, "noisy")), Some(47));
        assert!(admit(100, "quiet"));
        assert!(admit(0, "noisy"), "a renewal needs no room");
    }
}
