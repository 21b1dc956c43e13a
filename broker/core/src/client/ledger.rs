//! Limits what heartbeats add to the tables of producers and consumers.

use std::collections::HashMap;

use parking_lot::Mutex;
use protocol::body::{ConsumerData, SubscriptionData};

/// Limit for all clients: about 100,000 usual memberships.
const MAX_BYTES: usize = 64 << 20;
/// Limit for one connection, so that a few cannot keep all others out.
const MAX_BYTES_PER_CONNECTION: usize = 4 << 20;
/// What a membership or a subscription takes besides its texts, and the same for a tag.
const ENTRY_BYTES: usize = 256;
const TAG_BYTES: usize = 48;

/// Something that is kept for a connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ClientRegistration {
    /// Its client id; a connection should have only one.
    ClientId(String),
    /// Its membership in this producer group.
    Producer(String),
    /// Its membership in this consumer group, with its subscriptions.
    Consumer(String),
}

/// The estimated memory of each connection's registrations.
#[derive(Debug, Default)]
pub struct RegistrationLedger(Mutex<RegistrationAccounts>);

#[derive(Debug, Default)]
struct RegistrationAccounts {
    total: usize,
    connections: HashMap<u64, RegistrationAccount>,
}

#[derive(Debug, Default)]
struct RegistrationAccount {
    total: usize,
    entries: HashMap<ClientRegistration, usize>,
}

impl RegistrationLedger {
    /// Counts a registration, or its renewal. Returns false if there is no room for it.
    #[must_use]
    pub fn admit(&self, connection: u64, registration: ClientRegistration) -> bool {
        self.admit_with(connection, registration, 0)
    }

    /// The same for a consumer. A renewal that does not grow is always admitted.
    #[must_use]
    pub fn admit_consumer(&self, connection: u64, data: &ConsumerData) -> bool {
        let size = |data: &SubscriptionData| {
            let texts = data.topic.len() + data.sub_string.len() + data.expression_type.len();
            let tags: usize = data.tags_set.iter().map(|tag| TAG_BYTES + tag.len()).sum();
            ENTRY_BYTES + texts + tags + size_of::<i64>() * data.code_set.len()
        };
        let bytes = data.subscription_data_set.iter().map(size).sum();
        let group = ClientRegistration::Consumer(data.group_name.clone());
        self.admit_with(connection, group, bytes)
    }

    fn admit_with(&self, connection: u64, registration: ClientRegistration, more: usize) -> bool {
        use ClientRegistration::{ClientId, Consumer, Producer};
        let (ClientId(name) | Producer(name) | Consumer(name)) = &registration;
        let bytes = ENTRY_BYTES + 2 * name.len() + more;
        let accounts = &mut *self.0.lock();
        let account = accounts.connections.entry(connection).or_default();
        let before = account.entries.get(&registration).copied().unwrap_or(0);
        let [own, all] = [account.total, accounts.total].map(|total| total - before + bytes);
        if own > MAX_BYTES_PER_CONNECTION || all > MAX_BYTES {
            return false;
        }
        account.entries.insert(registration, bytes);
        (account.total, accounts.total) = (own, all);
        true
    }

    /// Ends the count of one registration.
    pub fn release(&self, connection: u64, registration: &ClientRegistration) {
        let accounts = &mut *self.0.lock();
        if let Some(account) = accounts.connections.get_mut(&connection) {
            let bytes = account.entries.remove(registration).unwrap_or(0);
            account.total -= bytes;
            accounts.total -= bytes;
        }
    }

    /// Ends the count of all registrations of a connection.
    pub fn connection_closed(&self, connection: u64) {
        let mut accounts = self.0.lock();
        let closed = accounts.connections.remove(&connection);
        accounts.total -= closed.map_or(0, |account| account.total);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A consumer of which three fit on a connection.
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
        let ledger = RegistrationLedger::default();
        let admit = |connection, group| ledger.admit_consumer(connection, &consumer(group));
        let admitted = ["A", "B", "C", "D", "A"].map(|group| admit(1, group));
        assert_eq!(admitted, [true, true, true, false, true]);
        assert!(admit(2, "D"));
        ledger.release(1, &ClientRegistration::Consumer("B".to_owned()));
        assert!(admit(1, "D"));
    }

    #[test]
    fn all_connections_together_have_a_limit() {
        let (ledger, data) = (RegistrationLedger::default(), consumer("G"));
        let refused = (0..100).find(|connection| !ledger.admit_consumer(*connection, &data));
        assert_eq!(refused, Some(63));
        ledger.connection_closed(0);
        assert!(ledger.admit_consumer(63, &data));
    }
}
