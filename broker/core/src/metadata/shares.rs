//! Each user's share of the tables that grow through requests, such as topics and consumer offsets.
//!
//! The entries of these tables outlive the process, but Apache's file formats have no field for an
//! owner. So the rule has to work without knowing who added most entries:
//!
//! - While less than three quarters of a table's capacity are used, anybody may add entries, and
//!   the broker does not record who did.
//! - After that, the table is *crowded*. Each ordinary user may then add only a small part of the
//!   room that is left. A new entry is charged to its user until the entry is deleted.
//!
//! A restart or a failover forgets the charges, so the user gets a new share of what is left then.
//! The share is small so that many restarts still leave room for others.
//!
//! A table's *capacity* is its limit. If the limit has its default value and the process has a
//! memory limit, the capacity is at most what fits into the table's part of that memory. Only
//! ordinary users are held to this lower capacity.

use std::collections::{HashMap, HashSet};

use config::broker::BrokerConfig;
use runtime::sync::Mutex;

use super::subscription::MAX_AUTO_CREATED_GROUPS;
use crate::fair_share::MemoryPart;

/// One user's share of a crowded table is at most the free room divided by this number.
const FREE_ROOM_DIVISOR: usize = 8;
/// One user's share of a crowded table is at most the capacity divided by this number.
const CAPACITY_DIVISOR: usize = 32;
/// The upper bound on any share. It also bounds how long [`TableShares::release`] holds its lock.
const MAX_ENTRIES_PER_USER: usize = 10_000;
/// How long a [deferred](Creation::Deferred) entry stays charged while it has not appeared in its
/// table. The unit is calls of [`TableShares::release`], which runs every 5 s, so this is one hour.
/// The charge must expire because the entry may never appear, for example if a transaction is
/// rolled back.
const DEFERRED_CHARGE_RELEASES: u32 = 720;
/// How many retry and dead-letter topics the users' shares allow for. No configuration key limits
/// these topics separately.
pub(crate) const GROUP_TOPIC_CAPACITY: usize = 4 * MAX_AUTO_CREATED_GROUPS;
/// How many read bans the users' shares allow for. A ban forbids one group to read one topic, and
/// no configuration key limits the number of bans.
pub(crate) const FORBIDDEN_PAIR_CAPACITY: usize = MAX_AUTO_CREATED_GROUPS;
/// How many deleted topics the users' shares allow for. The broker remembers deleted topics, and no
/// configuration key limits their number.
pub(crate) const DELETED_TOPIC_CAPACITY: usize = MAX_AUTO_CREATED_GROUPS;

// In the memory parts below, the size of an entry assumes that the entry is in use and has a long
// name. Statistics take 2.5 KiB after a day, for each topic and for each group on a topic.

/// The memory for topics. An entry is a topic with its statistics and eight open queues.
const TOPICS: MemoryPart = MemoryPart::new(32, 8 << 10);
/// The memory for retry and dead-letter topics. An entry is such a topic with its statistics, one
/// open queue, and the group's offset.
const GROUP_TOPICS: MemoryPart = MemoryPart::new(24, 6 << 10);
/// The memory for the settings of consumer groups.
const GROUPS: MemoryPart = MemoryPart::new(8, 1 << 10);
/// The memory for consumer offsets. An entry is a pair of group and topic, with its statistics and
/// the offsets of eight queues. If the topic has many queues, each extra block of queues counts as
/// another entry, which covers that block's offsets and leases.
const OFFSETS: MemoryPart = MemoryPart::new(32, 4 << 10);
/// The memory for light queues and lite topics.
const LIGHT_QUEUES: MemoryPart = MemoryPart::new(16, 512);
/// The memory for consumer offsets in light queues. The size of an entry assumes an offset that
/// cannot be stored compactly, because its group never commits.
const LIGHT_QUEUE_OFFSETS: MemoryPart = MemoryPart::new(16, 1 << 10);
/// The memory for read bans. An entry is a group and a topic that the group is forbidden to read.
const FORBIDDEN_PAIRS: MemoryPart = MemoryPart::new(2, 1 << 10);
/// The memory for the names of deleted topics. A name is remembered until the topic's messages have
/// left the log.
const DELETED_TOPICS: MemoryPart = MemoryPart::new(2, 256);
/// The memory for the extra queues of large topics. An entry is a block of open queues.
const QUEUE_BLOCKS: MemoryPart = MemoryPart::new(16, 16 << 10);

/// A user may not add another entry to a crowded table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this user has used up its share of the {table} that this broker has room for: {remedy}")]
pub struct ShareUsedUp {
    table: &'static str,
    remedy: &'static str,
}

/// How full a table is at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableUsage {
    pub(crate) limit: usize,
    pub(crate) entries: usize,
    /// How many of [`Self::entries`] are exempt from [`Self::limit`]. Exempt entries still need
    /// memory.
    pub(crate) exempt_entries: usize,
}

/// The time at which an admitted entry will appear in its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Creation {
    /// The entry appears while the request is served.
    Immediate,
    /// The entry appears at an unknown time, for example when a delayed message is delivered. The
    /// table may be crowded by then, so such an entry is always charged to its user.
    Deferred,
}

/// The entries that are charged to one user, by name. The value is a countdown for an entry that
/// has not appeared yet: the charge survives this many further calls of [`TableShares::release`].
type Charges = HashMap<Box<str>, u32>;

#[derive(Debug, Default)]
struct Ledger {
    charges_by_user: HashMap<Box<str>, Charges>,
    /// The size that the table will have once the recently admitted entries have appeared. One
    /// request can add many entries, which are all admitted before the table grows.
    expected_entries: usize,
}

/// The users' shares of one table. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct TableShares {
    /// The name of the table in error messages.
    table: &'static str,
    /// The advice that error messages give to the user.
    remedy: &'static str,
    default_limit: usize,
    /// How many entries fit into the table's part of the memory limit.
    memory_capacity: usize,
    /// Lock order: take this lock before any lock of the table.
    ledger: Mutex<Ledger>,
}

impl TableShares {
    fn capacity(&self, usage: TableUsage) -> usize {
        if usage.limit == self.default_limit {
            usage.limit.min(self.memory_capacity)
        } else {
            usage.limit
        }
    }

    /// Whether the process has a memory limit.
    pub(crate) fn has_memory_limit(&self) -> bool {
        self.memory_capacity != usize::MAX
    }

    /// Whether the table may grow without bound: `limit` is `usize::MAX`, and the process has no
    /// memory limit. Users then need no shares.
    pub(crate) fn is_unlimited(&self, limit: usize) -> bool {
        limit == usize::MAX && !self.has_memory_limit()
    }

    /// The number of entries at which the table becomes crowded.
    #[inline]
    fn crowded_size(&self, usage: TableUsage) -> usize {
        let capacity = self.capacity(usage);
        capacity - capacity / 4
    }

    /// Whether new entries are charged to their users.
    #[inline]
    pub(crate) fn is_crowded(&self, usage: TableUsage) -> bool {
        usage.entries >= self.crowded_size(usage)
    }

    /// Lets `user` add the entries `names`, which must be distinct and new to the table. Fails, and
    /// charges nothing, if they do not all fit into the user's share.
    pub(crate) fn admit(
        &self,
        user: &str,
        names: impl IntoIterator<Item: AsRef<str>>,
        creation: Creation,
        usage: TableUsage,
    ) -> Result<(), ShareUsedUp> {
        let mut ledger = self.ledger.lock();
        let mut names = names.into_iter().peekable();

        // The entries that fit before the table is crowded are free of charge.
        let expected_entries = usage.entries.max(ledger.expected_entries);
        let free_room = match creation {
            Creation::Immediate => self.crowded_size(usage).saturating_sub(expected_entries),
            Creation::Deferred => 0,
        };
        let free_count = names.by_ref().take(free_room).count();

        if names.peek().is_some() {
            let charges = ledger.charges_by_user.entry(user.into()).or_default();
            self.charge(charges, names, creation, usage)?;
        }
        if free_count > 0 {
            ledger.expected_entries = expected_entries + free_count;
        }
        Ok(())
    }

    /// Adds all of `names` to a user's `charges`, or none if they exceed the user's share.
    fn charge(
        &self,
        charges: &mut Charges,
        names: impl Iterator<Item: AsRef<str>>,
        creation: Creation,
        usage: TableUsage,
    ) -> Result<(), ShareUsedUp> {
        // Check all names before charging any. A name that is already charged needs no more room.
        let mut held_count = charges.len();
        let mut admitted_names = Vec::new();
        for name in names {
            if !charges.contains_key(name.as_ref()) {
                if held_count >= self.share(usage, held_count) {
                    return Err(ShareUsedUp {
                        table: self.table,
                        remedy: self.remedy,
                    });
                }
                held_count += 1;
            }
            admitted_names.push(name);
        }

        // All names fit, so charge them. A deferred entry appears in the table only later, and
        // until then `release` would mistake it for a deleted entry. So its charge is made to
        // survive `DEFERRED_CHARGE_RELEASES` calls of `release`.
        for name in admitted_names {
            let releases_left = charges.entry(name.as_ref().into()).or_default();
            if creation == Creation::Deferred {
                *releases_left = DEFERRED_CHARGE_RELEASES;
            }
        }
        Ok(())
    }

    /// The maximum number of entries that may be charged to a user, given that `held` entries are
    /// charged to that user now.
    fn share(&self, usage: TableUsage, held: usize) -> usize {
        let counted_entries = usage.entries.saturating_sub(usage.exempt_entries);
        let room = usage
            .limit
            .saturating_sub(counted_entries.saturating_sub(held));
        (room / FREE_ROOM_DIVISOR)
            .min(self.capacity(usage) / CAPACITY_DIVISOR)
            .min(MAX_ENTRIES_PER_USER)
    }

    /// Gives users back the room of their deleted entries, by releasing the charges for them.
    ///
    /// Charges are needed only while the table is crowded. If it is not, the charges for existing
    /// entries are released too. An admitted entry that has yet to appear in the table stays
    /// charged.
    pub(crate) fn release(&self, usage: TableUsage, exists: impl Fn(&str) -> bool) {
        let is_crowded = self.is_crowded(usage);
        let users: Vec<Box<str>> = {
            let mut ledger = self.ledger.lock();
            ledger.expected_entries = 0;
            ledger.charges_by_user.retain(|_, held| !held.is_empty());
            ledger.charges_by_user.keys().cloned().collect()
        };

        // Lock the ledger separately for each user, so that requests can take the lock in between.
        for user in users {
            let mut ledger = self.ledger.lock();
            let Some(charges) = ledger.charges_by_user.get_mut(&user) else {
                continue;
            };
            charges.retain(|name, releases_left| {
                if exists(name) {
                    *releases_left = 0;
                    return is_crowded;
                }
                *releases_left = releases_left.saturating_sub(1);
                *releases_left > 0
            });
        }
    }
}

/// The users' shares of all tables.
#[derive(Debug)]
pub struct MetadataShares {
    /// All topics except retry and dead-letter topics.
    pub(crate) topics: TableShares,
    /// Retry and dead-letter topics.
    pub(crate) group_topics: TableShares,
    /// The pairs of group and topic for which [`Self::group_topics`] keeps room for a pop retry
    /// topic. Lock order: take this lock after the lock of a [`TableShares`].
    pub(crate) expected_retry_topics: Mutex<HashSet<String>>,
    pub(crate) groups: TableShares,
    pub(crate) offsets: TableShares,
    pub(crate) light_queues: TableShares,
    pub(crate) light_queue_offsets: TableShares,
    /// Pairs of a group and a topic that the group is forbidden to read.
    pub(crate) forbidden_pairs: TableShares,
    /// Topics whose deletion is still remembered.
    pub(crate) deleted_topics: TableShares,
    /// The [extra blocks of queues](super::topic::extra_queue_blocks) of all topics.
    pub(crate) queue_blocks: TableShares,
}

impl MetadataShares {
    /// Creates the shares for a process that has this memory limit, in bytes.
    pub fn new(memory_limit: Option<u64>) -> Self {
        let table = |table, default_limit, part: MemoryPart| TableShares {
            table,
            remedy: "delete unused ones, or raise the broker's limits or its memory",
            default_limit,
            memory_capacity: part.capacity(memory_limit),
            ledger: Mutex::default(),
        };
        let defaults = BrokerConfig::default();

        Self {
            topics: table("topics (maxTopics)", limit_of(defaults.max_topics), TOPICS),
            group_topics: table(
                "retry and dead-letter topics",
                GROUP_TOPIC_CAPACITY,
                GROUP_TOPICS,
            ),
            expected_retry_topics: Mutex::default(),
            groups: table("consumer groups", MAX_AUTO_CREATED_GROUPS, GROUPS),
            offsets: table(
                "consumer offsets (maxConsumerOffsets)",
                limit_of(defaults.max_consumer_offsets),
                OFFSETS,
            ),
            light_queues: table(
                "light queues (maxLmqConsumeQueueNum)",
                usize::MAX,
                LIGHT_QUEUES,
            ),
            light_queue_offsets: table(
                "offsets in light queues (maxLmqConsumerOffsets)",
                limit_of(defaults.max_lmq_consumer_offsets),
                LIGHT_QUEUE_OFFSETS,
            ),
            forbidden_pairs: table(
                "forbidden pairs of group and topic",
                FORBIDDEN_PAIR_CAPACITY,
                FORBIDDEN_PAIRS,
            ),
            deleted_topics: TableShares {
                remedy: "wait until their messages have expired, or ask an administrator",
                ..table(
                    "recently deleted topics",
                    DELETED_TOPIC_CAPACITY,
                    DELETED_TOPICS,
                )
            },
            queue_blocks: table("queues", usize::MAX, QUEUE_BLOCKS),
        }
    }
}

/// Converts the value of a configuration key, which is never negative.
#[inline]
pub(crate) fn limit_of(value: i32) -> usize {
    usize::try_from(value).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use memory::{MAX_UNIDENTIFIED, MemoryBudget};

    use super::*;
    use crate::fair_share::{self, UserCaps};

    fn usage(limit: usize, entries: usize) -> TableUsage {
        TableUsage {
            limit,
            entries,
            exempt_entries: 0,
        }
    }

    /// Adds entries for `user` until one is refused, and returns their number.
    fn fill(shares: &TableShares, user: &str, table: &mut TableUsage) -> usize {
        let entries_before = table.entries;
        loop {
            let name = table.entries.to_string();
            if shares
                .admit(user, [name], Creation::Immediate, *table)
                .is_err()
            {
                return table.entries - entries_before;
            }
            table.entries += 1;
            assert!(table.entries <= table.limit);
        }
    }

    #[test]
    fn a_user_who_fills_a_table_after_each_restart_still_leaves_room_for_others() {
        let mut table = usage(3200, 0);
        let first_run = MetadataShares::new(None).topics;
        assert_eq!(fill(&first_run, "noisy", &mut table), 2400 + 100);

        for _ in 0..20 {
            fill(&MetadataShares::new(None).topics, "noisy", &mut table);
        }
        let last_run = MetadataShares::new(None).topics;
        assert_eq!(fill(&last_run, "quiet", &mut table), 6);
    }

    #[test]
    fn a_user_gets_back_only_the_charges_for_its_own_deleted_entries() {
        let shares = MetadataShares::new(None).topics;
        let mut table = usage(320, 240);
        assert_eq!(fill(&shares, "noisy", &mut table), 10);
        assert_eq!(fill(&shares, "quiet", &mut table), 8);

        shares.release(table, |name| name != "250");
        table.entries -= 1;
        let admit = |user| shares.admit(user, ["new"], Creation::Immediate, table);
        assert!(admit("noisy").is_err());
        assert!(admit("quiet").is_ok());
    }

    #[test]
    fn entries_count_before_they_appear_in_the_table() {
        let shares = MetadataShares::new(None).topics;
        let empty_table = usage(320, 0);
        let admitted_count = |creation, names: std::ops::Range<usize>| {
            let admit = |name: &usize| shares.admit("a", [name.to_string()], creation, empty_table);
            names.filter(|name| admit(name).is_ok()).count()
        };
        assert_eq!(admitted_count(Creation::Immediate, 0..320), 240 + 10);

        shares.release(empty_table, |_| false);
        assert_eq!(admitted_count(Creation::Deferred, 0..20), 10);
        shares.release(empty_table, |name| name == "0");
        assert_eq!(admitted_count(Creation::Deferred, 20..40), 1);

        // The charges for entries that never appear end, too.
        for _ in 0..DEFERRED_CHARGE_RELEASES {
            shares.release(empty_table, |_| false);
        }
        assert_eq!(admitted_count(Creation::Deferred, 40..60), 10);
    }

    #[test]
    fn a_refused_list_of_entries_takes_no_room() {
        for (creation, room) in [(Creation::Immediate, 240 + 10), (Creation::Deferred, 10)] {
            let shares = MetadataShares::new(None).topics;
            let admit = |prefix: &str, count: usize| {
                let names = (0..count).map(|number| format!("{prefix}{number}"));
                shares.admit("a", names, creation, usage(320, 0))
            };

            assert!(admit("refused", room + 1).is_err());
            assert!(admit("admitted", room).is_ok());
            assert!(admit("late", 1).is_err());
        }
    }

    #[test]
    fn the_memory_limit_lowers_a_capacity_unless_the_limit_was_configured() {
        let default_limit = limit_of(BrokerConfig::default().max_topics);
        for (limit, entries, added_count) in [
            (default_limit, 0, 3072 + 128),
            (default_limit, 100_000, 128),
            (32_000, 0, 24_000 + 1000),
        ] {
            let shares = MetadataShares::new(Some(1 << 30)).topics;
            assert_eq!(fill(&shares, "a", &mut usage(limit, entries)), added_count);
        }
    }

    const GIB: u64 = 1 << 30;

    /// The most memory that one user can hold in the pools of the budget.
    fn pool_bytes_of_one_user() -> u64 {
        let budget = MemoryBudget::within(GIB).for_user(&"a".into());
        let mut total_bytes = 0;
        for (name, share) in budget.pools() {
            // A share that is half full still admits one request of the largest size.
            let largest_request_bytes = match name {
                "decoding" | "decoded" => 60 << 20,
                "polls" | "oneway" => 0,
                _ => 16 << 20,
            };
            total_bytes += share.limit().max(share.limit() / 2 + largest_request_bytes);
        }
        total_bytes as u64
    }

    /// The estimated memory of a link to the master: two small buffers and a TLS record.
    const MASTER_LINK_BYTES: u64 = 48 << 10;

    /// The estimated memory that one user can hold within its [`UserCaps`].
    fn capped_bytes_of_one_user() -> u64 {
        let UserCaps {
            connections,
            waiting_pulls,
            waiting_pops,
            pop_batches,
            transactions,
            lite_clients,
            lite_subscriptions,
            registration_bytes,
            subscription_bytes,
            queue_lock_bytes,
            timer_bytes,
        } = UserCaps::new(&BrokerConfig::default(), Some(GIB));

        // Only a master has waiting pops, and only the other members have links to the master.
        let link_bytes = connections as u64 * MASTER_LINK_BYTES;
        assert!(link_bytes <= waiting_pops as u64 * fair_share::WAITING_POPS.entry_bytes);

        let mut total_bytes =
            (registration_bytes + subscription_bytes + queue_lock_bytes + timer_bytes) as u64;
        for (count, part) in [
            (connections + MAX_UNIDENTIFIED, fair_share::CONNECTIONS),
            (waiting_pulls, fair_share::WAITING_PULLS),
            (waiting_pops, fair_share::WAITING_POPS),
            (pop_batches, fair_share::POP_BATCHES),
            (transactions, fair_share::TRANSACTIONS),
            (lite_clients, fair_share::LITE_CLIENTS),
            (lite_subscriptions, fair_share::LITE_SUBSCRIPTIONS),
        ] {
            total_bytes += count as u64 * part.entry_bytes;
        }
        total_bytes
    }

    /// The estimated memory of the entries that one user can add to the empty tables.
    fn table_bytes_of_one_user() -> u64 {
        let MetadataShares {
            topics,
            group_topics,
            expected_retry_topics: _,
            groups,
            offsets,
            light_queues,
            light_queue_offsets,
            forbidden_pairs,
            deleted_topics,
            queue_blocks,
        } = MetadataShares::new(Some(GIB));

        let mut total_bytes = 0;
        for (shares, entry_bytes) in [
            (topics, TOPICS.entry_bytes),
            (group_topics, GROUP_TOPICS.entry_bytes),
            (groups, GROUPS.entry_bytes),
            // The broker may create a pop retry topic for each pair of group and topic.
            (offsets, OFFSETS.entry_bytes + GROUP_TOPICS.entry_bytes),
            (light_queues, LIGHT_QUEUES.entry_bytes),
            (light_queue_offsets, LIGHT_QUEUE_OFFSETS.entry_bytes),
            (forbidden_pairs, FORBIDDEN_PAIRS.entry_bytes),
            (deleted_topics, DELETED_TOPICS.entry_bytes),
            (queue_blocks, QUEUE_BLOCKS.entry_bytes),
        ] {
            let entry_count = fill(&shares, "a", &mut usage(shares.default_limit, 0));
            total_bytes += entry_count as u64 * entry_bytes;
        }
        total_bytes
    }

    /// The rest of the limit is for the program, the newest part of the log, caches and other users.
    #[test]
    fn all_shares_of_one_user_fit_into_the_memory_limit() {
        let bytes = [
            pool_bytes_of_one_user(),
            capped_bytes_of_one_user(),
            table_bytes_of_one_user(),
        ];
        assert!(bytes.iter().sum::<u64>() <= 898 << 20, "{bytes:?}");
    }
}
