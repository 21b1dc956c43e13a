//! Applies the users' [shares](crate::metadata::shares) to new topics, consumer groups, consumer
//! offsets and light queues.
//!
//! In this module, `user` is the ordinary user who has sent the request. It is `None` for an
//! administrator and without access control, and no share applies then. The tables' own limits are
//! checked separately, and apply to everybody.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use config::broker::BrokerConfig;
use protocol::body::SubscriptionGroupConfig;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

use crate::metadata::shares::{
    Creation, DELETED_TOPIC_CAPACITY, FORBIDDEN_PAIR_CAPACITY, GROUP_TOPIC_CAPACITY, ShareUsedUp,
    TableShares, TableUsage, limit_of,
};
use crate::metadata::subscription::{MAX_AUTO_CREATED_GROUPS, may_auto_create};
use crate::metadata::topic::{extra_queue_blocks, is_group_topic};
use crate::pop::PopSourceTopicKind;
use crate::state::BrokerState;

/// Separates the two parts of a charge's name, such as a group and a topic. No name of a topic or
/// light queue contains this character.
const PAIR_SEPARATOR: char = '/';

/// The name of the charge for a group's offsets in one block of a topic's queues. The first block
/// has the number 0.
fn offset_charge_name(group: &str, topic: &str, block: usize) -> String {
    format!("{group}{PAIR_SEPARATOR}{topic}{PAIR_SEPARATOR}{block}")
}

/// The inverse of [`offset_charge_name`].
fn parse_offset_charge_name(name: &str) -> Option<(&str, &str, usize)> {
    let (pair, block) = name.rsplit_once(PAIR_SEPARATOR)?;
    let (group, topic) = pair.rsplit_once(PAIR_SEPARATOR)?;
    Some((group, topic, block.parse().ok()?))
}

impl BrokerState {
    /// Checks that `user` may create the topic, unless the topic exists.
    pub fn admit_topic(&self, user: Option<&str>, topic: &str) -> Result<(), ShareUsedUp> {
        let Some(user) = user else {
            return Ok(());
        };
        if self.metadata.topics.table().get(topic).is_some() {
            return Ok(());
        }

        let shares = &self.metadata.shares;
        let (table, usage) = if is_group_topic(topic) {
            (&shares.group_topics, self.group_topic_usage())
        } else {
            (&shares.topics, self.topic_usage())
        };
        table.admit(user, [topic], Creation::Immediate, usage)
    }

    /// Checks that `user` may create the topic with `queue_count` queues, unless the topic exists.
    pub fn admit_topic_with_queues(
        &self,
        user: Option<&str>,
        topic: &str,
        queue_count: i32,
    ) -> Result<(), ShareUsedUp> {
        if user.is_none() || self.metadata.topics.table().get(topic).is_some() {
            return Ok(());
        }
        self.admit_topic(user, topic)?;
        self.admit_queues(user, topic, queue_count)
    }

    /// Checks that `user` may give a new or existing topic `queue_count` queues.
    pub fn admit_queues(
        &self,
        user: Option<&str>,
        topic: &str,
        queue_count: i32,
    ) -> Result<(), ShareUsedUp> {
        let Some(user) = user else {
            return Ok(());
        };
        let shares = &self.metadata.shares.queue_blocks;
        let usage = self.queue_block_usage();
        if shares.is_unlimited(usage.limit) {
            return Ok(());
        }

        let new_blocks = self.extra_queue_blocks_of(topic)..extra_queue_blocks(queue_count);
        let block_name = |block| format!("{topic}{PAIR_SEPARATOR}{block}");
        shares.admit(
            user,
            new_blocks.clone().map(block_name),
            Creation::Immediate,
            usage,
        )?;
        self.admit_growth_of_offsets(user, topic, new_blocks)
    }

    /// When a topic gets new extra blocks of queues, each of its groups will store more offsets.
    /// Checks that `user` has room for these offsets.
    fn admit_growth_of_offsets(
        &self,
        user: &str,
        topic: &str,
        new_blocks: Range<usize>,
    ) -> Result<(), ShareUsedUp> {
        if new_blocks.is_empty() || self.metadata.topics.table().get(topic).is_none() {
            return Ok(());
        }

        let offsets = &self.metadata.offsets;
        let groups = offsets.groups_paired_with(topic);
        let (table, usage) = self.offset_table(&self.node.config(), false);
        let names = groups.iter().flat_map(|group| {
            let charge_name = move |extra_block| offset_charge_name(group, topic, extra_block + 1);
            new_blocks.clone().map(charge_name)
        });
        table.admit(user, names, Creation::Immediate, usage)?;

        offsets.expect_queue_blocks(groups.len() * new_blocks.len());
        Ok(())
    }

    /// Checks that `user` has room for one more retry topic. The broker may create that topic
    /// later, when the group fails to acknowledge a message that it has popped from `topic`.
    ///
    /// The check applies only if `topic` is a light queue or is itself a retry topic. Popping any
    /// other topic uses the user's share of the offsets, which already limits the number of retry
    /// topics.
    pub fn admit_pop_retry_topic(
        &self,
        user: Option<&str>,
        group: &str,
        topic: &str,
    ) -> Result<(), ShareUsedUp> {
        let Some(user) = user else {
            return Ok(());
        };
        let shares = &self.metadata.shares;
        let is_checked =
            store::is_light_queue(topic) || topic.starts_with(RETRY_GROUP_TOPIC_PREFIX);

        // Room is reserved only under a memory limit, and only for a retry topic that does not
        // exist yet.
        let needs_room = is_checked
            && shares.group_topics.has_memory_limit()
            && !self.has_pop_retry_topic(group, topic);
        if !needs_room {
            return Ok(());
        }

        // Reserve room for the retry topic only once for each pair of group and topic.
        let pair = format!("{group}{PAIR_SEPARATOR}{topic}");
        if shares.expected_retry_topics.lock().contains(&pair) {
            return Ok(());
        }

        let usage = self.group_topic_usage();
        shares
            .group_topics
            .admit(user, [&pair], Creation::Immediate, usage)?;
        shares.expected_retry_topics.lock().insert(pair);
        Ok(())
    }

    /// Checks that `user` may create the consumer group, unless the group exists.
    pub fn admit_group(&self, user: Option<&str>, group: &str) -> Result<(), ShareUsedUp> {
        match user {
            Some(user) if !self.metadata.groups.contains(group) => {
                let shares = &self.metadata.shares.groups;
                shares.admit(user, [group], Creation::Immediate, self.group_usage())
            }
            _ => Ok(()),
        }
    }

    /// Checks that `user` may forbid the group to read the topic, unless that is already forbidden.
    /// `group` must be a valid name.
    pub fn admit_forbidden_pair(
        &self,
        user: &str,
        group: &str,
        topic: &str,
    ) -> Result<(), ShareUsedUp> {
        if self.metadata.groups.has_forbidden_pair(group, topic) {
            return Ok(());
        }

        // Forbidding a topic also stores the group, if the group has existed only implicitly so
        // far.
        self.admit_group(Some(user), group)?;

        let shares = &self.metadata.shares.forbidden_pairs;
        let pair = format!("{group}{PAIR_SEPARATOR}{topic}");
        shares.admit(
            user,
            [pair],
            Creation::Immediate,
            self.forbidden_pair_usage(),
        )
    }

    /// Checks that `user` may delete all of `topics`. The broker remembers each deleted name for as
    /// long as the log may have messages of that topic.
    pub fn admit_topic_deletions(
        &self,
        user: Option<&str>,
        topics: impl IntoIterator<Item = String>,
    ) -> Result<(), ShareUsedUp> {
        let Some(user) = user else {
            return Ok(());
        };

        let new_names: BTreeSet<String> = topics
            .into_iter()
            .filter(|topic| !self.state_log.remembers_deletion(topic))
            .collect();
        let shares = &self.metadata.shares.deleted_topics;
        shares.admit(
            user,
            new_names,
            Creation::Immediate,
            self.deleted_topic_usage(),
        )
    }

    /// Returns the settings of a consumer group. A missing group is created if the configuration
    /// allows that. Fails only if `user` has no room for the new group.
    #[inline]
    pub fn find_or_create_group(
        &self,
        config: &BrokerConfig,
        user: Option<&str>,
        group: &str,
    ) -> Result<Option<Arc<SubscriptionGroupConfig>>, ShareUsedUp> {
        let groups = &self.metadata.groups;
        if let Some(settings) = groups.find(group) {
            return Ok(Some(settings));
        }

        let auto_create = config.auto_create_subscription_group;
        if may_auto_create(group, auto_create) {
            self.admit_group(user, group)?;
        }
        Ok(groups.find_or_create(group, auto_create))
    }

    /// Checks that `user` may let a group begin to consume a topic or light queue, unless the group
    /// already has offsets there.
    #[inline]
    pub fn admit_offsets(
        &self,
        config: &BrokerConfig,
        user: Option<&str>,
        group: &str,
        topic: &str,
    ) -> Result<(), ShareUsedUp> {
        let Some(user) = user else {
            return Ok(());
        };
        if !self.needs_share_of_offsets(config, group, topic) {
            return Ok(());
        }

        self.charge_offsets(config, user, group, topic)
    }

    /// Charges a new pair of group and topic to `user`, with one entry for each block of queues.
    #[cold]
    fn charge_offsets(
        &self,
        config: &BrokerConfig,
        user: &str,
        group: &str,
        topic: &str,
    ) -> Result<(), ShareUsedUp> {
        let (table, usage) = self.offset_table(config, store::is_light_queue(topic));
        let blocks = 0..=self.metadata.offsets.extra_blocks_per_pair(topic);
        let names = blocks.map(|block| offset_charge_name(group, topic, block));

        // A pull stores an offset only when it finds a message, which may be much later.
        table.admit(user, names, Creation::Deferred, usage)
    }

    /// Whether the table of offsets is crowded, and the group has no offsets for the topic yet. A
    /// group's own retry topic needs no share, because retried messages would otherwise be stuck.
    #[inline]
    pub fn needs_share_of_offsets(&self, config: &BrokerConfig, group: &str, topic: &str) -> bool {
        let (table, usage) = self.offset_table(config, store::is_light_queue(topic));
        table.is_crowded(usage)
            && topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) != Some(group)
            && !self.metadata.offsets.contains(group, topic)
    }

    /// Checks that `user` may create the light queue, unless the queue exists or `queue` is not the
    /// name of a light queue.
    pub fn admit_light_queue(
        &self,
        user: Option<&str>,
        queue: &str,
        creation: Creation,
    ) -> Result<(), ShareUsedUp> {
        let Some(user) = user else {
            return Ok(());
        };
        let shares = &self.metadata.shares.light_queues;
        if shares.is_unlimited(self.store.config().max_light_queues)
            || !self.store.is_light_queue(queue)
            || self.store.light_queue(queue).is_some()
        {
            return Ok(());
        }
        shares.admit(user, [queue], creation, self.light_queue_usage())
    }

    /// Releases the charges for deleted entries, such as topics and offsets, so that their users
    /// have room again. Call this every few seconds.
    pub fn release_metadata_shares(&self) {
        let metadata = &self.metadata;
        let shares = &metadata.shares;

        // Each table's `release` gets the table's usage, and a test of whether an entry still
        // exists.
        let has_topic = |topic: &str| metadata.topics.table().get(topic).is_some();
        shares.topics.release(self.topic_usage(), has_topic);
        self.release_group_topic_shares();

        let has_block = |name: &str| self.has_charged_queue_block(name);
        shares
            .queue_blocks
            .release(self.queue_block_usage(), has_block);

        let has_group = |group: &str| metadata.groups.contains(group);
        shares.groups.release(self.group_usage(), has_group);

        let is_forbidden = |pair: &str| {
            pair.split_once(PAIR_SEPARATOR)
                .is_some_and(|(group, topic)| metadata.groups.has_forbidden_pair(group, topic))
        };
        shares
            .forbidden_pairs
            .release(self.forbidden_pair_usage(), is_forbidden);

        let is_remembered = |topic: &str| self.state_log.remembers_deletion(topic);
        shares
            .deleted_topics
            .release(self.deleted_topic_usage(), is_remembered);

        let has_queue = |queue: &str| self.store.light_queue(queue).is_some();
        shares
            .light_queues
            .release(self.light_queue_usage(), has_queue);

        self.release_offset_shares();
    }

    /// Whether the extra block of queues that a charge names still exists. `name` consists of a
    /// topic and a block number.
    fn has_charged_queue_block(&self, name: &str) -> bool {
        let Some((topic, block)) = name.rsplit_once(PAIR_SEPARATOR) else {
            return false;
        };
        block
            .parse::<usize>()
            .is_ok_and(|block| block < self.extra_queue_blocks_of(topic))
    }

    /// Releases the charges for consumer offsets that no longer exist, both on topics and on light
    /// queues.
    fn release_offset_shares(&self) {
        let offsets = &self.metadata.offsets;
        if self.node.config().has_access_control() {
            offsets.recount_queue_blocks();
        }

        let has_offsets = |name: &str| {
            let Some((group, topic, block)) = parse_offset_charge_name(name) else {
                return false;
            };
            offsets.contains(group, topic) && block <= offsets.extra_blocks_per_pair(topic)
        };
        for is_for_light_queues in [false, true] {
            let (table, usage) = self.offset_table(&self.node.config(), is_for_light_queues);
            table.release(usage, has_offsets);
        }
    }

    /// Releases the charges for retry and dead-letter topics that neither exist nor are expected. A
    /// pop retry topic is *expected* while it does not exist yet, but its group has an entry in the
    /// lease table for the popped topic.
    fn release_group_topic_shares(&self) {
        let shares = &self.metadata.shares;
        shares.expected_retry_topics.lock().retain(|pair| {
            pair.rsplit_once(PAIR_SEPARATOR)
                .is_some_and(|(group, topic)| {
                    self.pop_leases.find(group, topic).is_some()
                        && !self.has_pop_retry_topic(group, topic)
                })
        });

        // A charge is named after its topic. The charge for a pop retry topic is instead named
        // after the group and the popped topic.
        let exists = |name: &str| match name.rsplit_once(PAIR_SEPARATOR) {
            Some((group, topic)) => {
                let is_expected = shares.expected_retry_topics.lock().contains(name);
                is_expected || self.has_pop_retry_topic(group, topic)
            }
            None => self.metadata.topics.table().get(name).is_some(),
        };
        shares
            .group_topics
            .release(self.group_topic_usage(), exists);
    }

    fn has_pop_retry_topic(&self, group: &str, topic: &str) -> bool {
        let table = self.metadata.topics.table();
        [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2]
            .iter()
            .any(|kind| table.get(&kind.topic(group, topic)).is_some())
    }

    fn topic_usage(&self) -> TableUsage {
        let table = self.metadata.topics.table();
        TableUsage {
            limit: limit_of(self.node.config().max_topics),
            entries: table.len() - table.group_topic_count(),
            exempt_entries: 0,
        }
    }

    fn group_topic_usage(&self) -> TableUsage {
        let expected_count = self.metadata.shares.expected_retry_topics.lock().len();
        let entries = self.metadata.topics.table().group_topic_count() + expected_count;
        TableUsage {
            limit: GROUP_TOPIC_CAPACITY,
            entries,
            exempt_entries: entries,
        }
    }

    fn extra_queue_blocks_of(&self, topic: &str) -> usize {
        let table = self.metadata.topics.table();
        table
            .get(topic)
            .map_or(0, |topic| topic.extra_queue_blocks())
    }

    fn queue_block_usage(&self) -> TableUsage {
        let entries = self.metadata.topics.table().extra_queue_blocks();
        TableUsage {
            limit: usize::MAX,
            entries,
            exempt_entries: entries,
        }
    }

    fn group_usage(&self) -> TableUsage {
        TableUsage {
            limit: MAX_AUTO_CREATED_GROUPS,
            entries: self.metadata.groups.count(),
            exempt_entries: 0,
        }
    }

    fn forbidden_pair_usage(&self) -> TableUsage {
        let entries = self.metadata.groups.forbidden_pair_count();
        TableUsage {
            limit: FORBIDDEN_PAIR_CAPACITY,
            entries,
            exempt_entries: entries,
        }
    }

    fn deleted_topic_usage(&self) -> TableUsage {
        let entries = self.state_log.remembered_deletion_count();
        TableUsage {
            limit: DELETED_TOPIC_CAPACITY,
            entries,
            exempt_entries: entries,
        }
    }

    fn light_queue_usage(&self) -> TableUsage {
        TableUsage {
            limit: self.store.config().max_light_queues,
            entries: self.store.light_queue_count(),
            exempt_entries: 0,
        }
    }

    #[inline]
    fn offset_table(
        &self,
        config: &BrokerConfig,
        is_for_light_queues: bool,
    ) -> (&TableShares, TableUsage) {
        let shares = &self.metadata.shares;
        let table = if is_for_light_queues {
            &shares.light_queue_offsets
        } else {
            &shares.offsets
        };
        let usage = self.metadata.offsets.usage(config, is_for_light_queues);
        (table, usage)
    }
}
