//! Subscriptions to lite topics, and for each client the lite topics that may have messages for it.
//!
//! Every change of the subscriptions is a list of rows, which also go into the state log. So slaves
//! and followers have the same table.
//!
//! Offsets and leases alone decide what a pop gets. A *ready list* only says where to look.
//! Invariant: a lite topic from which a group could pop is in the ready list of each of its
//! subscribers there, or a pop of that subscriber is looking at it. So whatever may make a lite
//! topic ready marks it afterwards, and a pop takes it from the list before it looks.

#[cfg(test)]
mod tests;
mod usage;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::time::Duration;

use protocol::lite::{LiteSubscriptionAction, parse_queue_name};
use runtime::sync::Mutex;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use store::{Clock, DispatchedMessage};

use self::usage::{LiteClientUsage, LiteUsageByUser};
use crate::fair_share::user_share;
use crate::longpolling::PullRequestHoldService;

/// Most clients in the table. One without subscriptions counts for no other limit.
const MAX_CLIENTS: usize = 100_000;
/// Most names in a row, so that a long list can be split between records of the log.
const NAMES_PER_ROW: usize = 32;

/// A client of a group that consumes the lite topics of a parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiteParentTopicGroupClientKey<'a> {
    /// The parent topic.
    pub parent_topic: &'a str,
    /// The consumer group.
    pub group: &'a str,
    /// The client's id, which is not empty.
    pub client_id: &'a str,
}

impl LiteParentTopicGroupClientKey<'_> {
    /// What the client's pops wait for, in the place of a topic. No topic has such a name.
    pub fn waiting_name(&self, is_wildcard: bool) -> String {
        waiting_name(
            self.parent_topic,
            if is_wildcard { "" } else { self.client_id },
        )
    }
}

/// `client` is empty for the list that the clients of a wildcard group share.
fn waiting_name(parent: &str, client: &str) -> String {
    [parent, "$", client].concat()
}

/// What a client has to do with a lite topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum LiteTopicSubscriberStatus {
    Subscribed,
    /// Another client has taken it over, and this one may not know that yet.
    Evicted,
    Ended,
}

/// The state of some subscriptions of one client, as the state log has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LiteSubscriptionStateLogRow {
    parent: String,
    group: String,
    client: String,
    state: LiteTopicSubscriberStatus,
    lite_topics: Vec<String>,
}

impl LiteSubscriptionStateLogRow {
    fn all(
        key: LiteParentTopicGroupClientKey<'_>,
        state: LiteTopicSubscriberStatus,
        names: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Vec<Self> {
        let names: Vec<String> = names.into_iter().map(|name| name.as_ref().into()).collect();
        let row = |names: &[String]| Self {
            parent: key.parent_topic.into(),
            group: key.group.into(),
            client: key.client_id.into(),
            state,
            lite_topics: names.to_vec(),
        };
        names.chunks(NAMES_PER_ROW).map(row).collect()
    }

    fn key(&self) -> LiteParentTopicGroupClientKey<'_> {
        LiteParentTopicGroupClientKey {
            parent_topic: &self.parent,
            group: &self.group,
            client_id: &self.client,
        }
    }
}

/// The settings that decide about a change of subscriptions.
#[derive(Clone, Copy, Debug, Default)]
pub struct LiteSubscriptionRules<'a> {
    /// A client that subscribes replaces the other subscribers of its group.
    pub is_exclusive: bool,
    /// Most subscriptions of the client.
    pub client_quota: usize,
    /// Most subscriptions of all clients.
    pub broker_quota: usize,
    /// The user who asks, if there is access control. It gets only its [`user_share`] of
    /// `broker_quota`, and of the clients.
    pub user: Option<&'a str>,
}

/// Why subscriptions were refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LiteQuotaExceeded {
    /// See [`LiteSubscriptionRules::client_quota`].
    #[error("a client of this group may subscribe to {0} lite topics (lite.sub.client.quota)")]
    Client(usize),
    /// See [`LiteSubscriptionRules::broker_quota`].
    #[error("this broker takes {0} subscriptions to lite topics (maxLiteSubscriptionCount)")]
    Broker(usize),
    /// The table has no room for another client.
    #[error("this broker takes {MAX_CLIENTS} clients of lite topics")]
    Clients,
    /// See [`LiteSubscriptionRules::user`].
    #[error(
        "this user has its share of the subscriptions to lite topics (maxLiteSubscriptionCount), and the rest is kept for others"
    )]
    UserSubscriptions,
    /// The same for clients.
    #[error(
        "this user has its share of the clients of lite topics, and the rest is kept for others"
    )]
    UserClients,
}

/// A client must be told that it has lost a lite topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiteEvictionNotice {
    /// The client.
    pub client_id: Arc<str>,
    /// Its connection or session; 0 if that is not known.
    pub connection_id: u64,
    /// The lite topic.
    pub lite_topic: String,
}

/// What a change of subscriptions has done.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LiteSubscriptionOutcome {
    /// Whether the state log gets a row.
    pub is_changed: bool,
    /// Lite topics to which the client no longer subscribes.
    pub unsubscribed_topics: Vec<String>,
    /// Clients that have lost a lite topic now, or have missed an earlier notice.
    pub evictions: Vec<LiteEvictionNotice>,
}

/// What tools show of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiteClientInfo {
    /// Time of its last pop or change of subscriptions, in ms since 1970.
    pub last_access_ms: i64,
    /// When it last got messages, in ms since 1970.
    pub last_consume_ms: Option<i64>,
    /// Names of its lite topics, sorted.
    pub lite_topics: Vec<Arc<str>>,
}

/// A set of lite topics that are served in rounds, so that none starves.
#[derive(Debug, Default)]
struct ReadyLiteTopics {
    this_round: BTreeSet<Arc<str>>,
    next_round: BTreeSet<Arc<str>>,
}

impl ReadyLiteTopics {
    /// Returns whether the name is new.
    fn insert(&mut self, name: &Arc<str>) -> bool {
        !self.this_round.contains(name) && self.next_round.insert(Arc::clone(name))
    }

    fn remove(&mut self, name: &str) {
        self.this_round.remove(name);
        self.next_round.remove(name);
    }

    fn take(&mut self) -> Option<Arc<str>> {
        if self.this_round.is_empty() {
            std::mem::swap(&mut self.this_round, &mut self.next_round);
        }
        self.this_round.pop_first()
    }

    fn put_back(&mut self, name: Arc<str>) {
        self.next_round.remove(&name);
        self.this_round.insert(name);
    }

    fn len(&self) -> usize {
        self.this_round.len() + self.next_round.len()
    }
}

#[derive(Debug, Default)]
struct LiteClientState {
    subscribed_topics: BTreeSet<Arc<str>>,
    evicted_topics: BTreeSet<Arc<str>>,
    ready: ReadyLiteTopics,
    /// Where notices go; 0 if that is not known.
    connection_id: u64,
    /// On the monotonic clock.
    last_access_at: Duration,
    last_consume_at: Option<Duration>,
    /// The attempt that last got messages, and their lite topics.
    last_pop_attempt: (Box<str>, Vec<Arc<str>>),
    /// Changes that may still move offsets. The client gets nothing meanwhile.
    pending_offset_change_count: u32,
    usage: Option<LiteClientUsage>,
}

/// The ready list of a group that gets all lite topics.
#[derive(Debug, Default)]
struct WildcardReadyLiteTopics {
    ready: ReadyLiteTopics,
    /// Whether a pop has begun to add the lite topics that were ready before.
    has_begun_initial_scan: bool,
}

#[derive(Debug, Default)]
struct LiteConsumerGroup {
    clients: BTreeMap<Arc<str>, LiteClientState>,
    /// The clients of each lite topic.
    client_ids_by_lite_topic: HashMap<Arc<str>, SmallVec<[Arc<str>; 1]>>,
    wildcard_ready_topics: Option<WildcardReadyLiteTopics>,
}

impl LiteConsumerGroup {
    /// Calls `wake` with each client whose list gets the name; with an empty id for a wildcard.
    fn mark_ready(&mut self, name: &str, mut wake: impl FnMut(&str)) {
        if let Some(wildcard) = &mut self.wildcard_ready_topics
            && wildcard.ready.insert(&name.into())
        {
            wake("");
        }
        let Some((name, ids)) = self.client_ids_by_lite_topic.get_key_value(name) else {
            return;
        };
        for id in ids {
            let client = self.clients.get_mut(id);
            if client.is_some_and(|client| client.ready.insert(name)) {
                wake(id);
            }
        }
    }
}

/// Sorted, so that the same requests always lead to the same log.
type LiteGroupsByParentTopic = BTreeMap<Box<str>, BTreeMap<Box<str>, LiteConsumerGroup>>;

#[derive(Debug, Default)]
struct LiteSubscriptionTableInner {
    groups_by_parent_topic: LiteGroupsByParentTopic,
    client_count: usize,
    subscription_count: usize,
    eviction_count: usize,
    usage_by_user: LiteUsageByUser,
    /// On a master: changes that the state log does not have yet, in their order.
    pending_state_log_rows: Vec<LiteSubscriptionStateLogRow>,
}

impl LiteSubscriptionTableInner {
    fn group(&self, parent: &str, group: &str) -> Option<&LiteConsumerGroup> {
        self.groups_by_parent_topic.get(parent)?.get(group)
    }

    fn group_mut(&mut self, parent: &str, group: &str) -> Option<&mut LiteConsumerGroup> {
        self.groups_by_parent_topic.get_mut(parent)?.get_mut(group)
    }

    fn client(&self, key: LiteParentTopicGroupClientKey<'_>) -> Option<&LiteClientState> {
        self.group(key.parent_topic, key.group)?
            .clients
            .get(key.client_id)
    }

    fn client_mut(
        &mut self,
        key: LiteParentTopicGroupClientKey<'_>,
    ) -> Option<&mut LiteClientState> {
        let group = self.group_mut(key.parent_topic, key.group)?;
        group.clients.get_mut(key.client_id)
    }

    fn all_clients(
        &self,
    ) -> impl Iterator<Item = (LiteParentTopicGroupClientKey<'_>, &LiteClientState)> {
        self.groups_by_parent_topic
            .iter()
            .flat_map(|(parent_topic, groups)| {
                groups.iter().flat_map(move |(group, members)| {
                    members.clients.iter().map(move |(client_id, state)| {
                        let key = LiteParentTopicGroupClientKey {
                            parent_topic,
                            group,
                            client_id,
                        };
                        (key, state)
                    })
                })
            })
    }

    /// Adds the client if it is missing.
    fn insert_client(&mut self, key: LiteParentTopicGroupClientKey<'_>) {
        if self.client(key).is_none() {
            let groups = self
                .groups_by_parent_topic
                .entry(key.parent_topic.into())
                .or_default();
            let clients = &mut groups.entry(key.group.into()).or_default().clients;
            clients.insert(key.client_id.into(), LiteClientState::default());
            self.client_count += 1;
        }
    }

    /// Checks that the table has this client, or room for it.
    fn check_room(
        &self,
        key: LiteParentTopicGroupClientKey<'_>,
        user: Option<&str>,
    ) -> Result<(), LiteQuotaExceeded> {
        let has_share = |user| {
            let own = self.usage_by_user.clients(user);
            own >= user_share(MAX_CLIENTS, self.client_count.saturating_sub(own))
        };
        if self.client(key).is_some() {
            Ok(())
        } else if self.client_count >= MAX_CLIENTS {
            Err(LiteQuotaExceeded::Clients)
        } else if user.is_some_and(has_share) {
            Err(LiteQuotaExceeded::UserClients)
        } else {
            Ok(())
        }
    }

    /// From now on, the client and its subscriptions count for this user.
    fn set_user(
        &mut self,
        key: LiteParentTopicGroupClientKey<'_>,
        user: Option<&str>,
    ) -> Option<()> {
        let user = user?;
        let subscriptions = self.client(key)?.subscribed_topics.len();
        let usage = self.usage_by_user.add_client(user, subscriptions);
        self.client_mut(key)?.usage = Some(usage);
        Some(())
    }

    fn remove_client_if_empty(&mut self, key: LiteParentTopicGroupClientKey<'_>) -> Option<()> {
        let groups = self.groups_by_parent_topic.get_mut(key.parent_topic)?;
        let clients = &mut groups.get_mut(key.group)?.clients;
        let client = clients.get(key.client_id)?;
        if client.subscribed_topics.is_empty() && client.evicted_topics.is_empty() {
            clients.remove(key.client_id);
            self.client_count -= 1;
        }
        if clients.is_empty() {
            groups.remove(key.group);
        }
        if groups.is_empty() {
            self.groups_by_parent_topic.remove(key.parent_topic);
        }
        Some(())
    }

    fn apply(&mut self, row: &LiteSubscriptionStateLogRow) -> Option<()> {
        let key = row.key();
        self.insert_client(key);
        let group = self
            .groups_by_parent_topic
            .get_mut(key.parent_topic)?
            .get_mut(key.group)?;
        let id = Arc::clone(group.clients.get_key_value(key.client_id)?.0);
        let client = group.clients.get_mut(key.client_id)?;
        for name in &row.lite_topics {
            let known = group.client_ids_by_lite_topic.get_key_value(name.as_str());
            let name = known.map_or_else(|| name.as_str().into(), |(name, _)| Arc::clone(name));
            if row.state == LiteTopicSubscriberStatus::Evicted {
                self.eviction_count += usize::from(client.evicted_topics.insert(Arc::clone(&name)));
            } else {
                self.eviction_count -= usize::from(client.evicted_topics.remove(&name));
            }
            if row.state == LiteTopicSubscriberStatus::Subscribed {
                if client.subscribed_topics.insert(Arc::clone(&name)) {
                    self.subscription_count += 1;
                    client.ready.insert(&name);
                    let ids = group.client_ids_by_lite_topic.entry(name).or_default();
                    ids.push(Arc::clone(&id));
                }
            } else if client.subscribed_topics.remove(&name) {
                self.subscription_count -= 1;
                client.ready.remove(&name);
                let ids = group.client_ids_by_lite_topic.get_mut(&name)?;
                ids.retain(|other| *other != id);
                if ids.is_empty() {
                    group.client_ids_by_lite_topic.remove(&name);
                }
            }
        }
        if let Some(usage) = &mut client.usage {
            usage.set_subscriptions(client.subscribed_topics.len());
        }
        Some(())
    }

    /// Carries out changes of the master.
    fn commit(&mut self, rows: Vec<LiteSubscriptionStateLogRow>) {
        for row in rows {
            self.apply(&row);
            self.pending_state_log_rows.push(row);
        }
    }

    /// Refuses to add so many names that a quota is exceeded whichever they are. So the quotas also
    /// limit for how long [`Self::plan`] keeps the table locked.
    fn check_count(
        &self,
        client: &LiteClientState,
        names: usize,
        rules: LiteSubscriptionRules<'_>,
    ) -> Result<(), LiteQuotaExceeded> {
        let new =
            names.saturating_sub(client.subscribed_topics.len() + client.evicted_topics.len());
        if new > 0 && client.subscribed_topics.len() + new > rules.client_quota {
            Err(LiteQuotaExceeded::Client(rules.client_quota))
        } else if new > rules.broker_quota.max(self.subscription_count) {
            Err(LiteQuotaExceeded::Broker(rules.broker_quota))
        } else {
            Ok(())
        }
    }

    /// Decides what a request changes.
    fn plan(
        &self,
        key: LiteParentTopicGroupClientKey<'_>,
        action: LiteSubscriptionAction,
        names: &BTreeSet<String>,
        rules: LiteSubscriptionRules<'_>,
        is_owner: impl Fn(&str) -> bool,
    ) -> Result<(Vec<LiteSubscriptionStateLogRow>, LiteSubscriptionOutcome), LiteQuotaExceeded>
    {
        use LiteSubscriptionAction::{CompleteAdd, CompleteRemove, PartialAdd, PartialRemove};
        use LiteTopicSubscriberStatus::{Ended, Evicted, Subscribed};
        let unknown = LiteClientState::default();
        let client = self.client(key).unwrap_or(&unknown);
        let to_add = matches!(action, PartialAdd | CompleteAdd).then_some(names);
        self.check_count(client, to_add.map_or(0, BTreeSet::len), rules)?;
        let known = client
            .subscribed_topics
            .iter()
            .chain(&client.evicted_topics);
        let known = known.map(|name| &**name);
        let ended: Vec<&str> = match action {
            PartialAdd => Vec::new(),
            // The shorter of the two lists is walked through.
            PartialRemove
                if names.len() > client.subscribed_topics.len() + client.evicted_topics.len() =>
            {
                known.filter(|name| names.contains(*name)).collect()
            }
            PartialRemove => names
                .iter()
                .map(String::as_str)
                .filter(|name| {
                    client.subscribed_topics.contains(*name)
                        || client.evicted_topics.contains(*name)
                })
                .collect(),
            CompleteAdd => known.filter(|name| !names.contains(*name)).collect(),
            CompleteRemove => known.collect(),
        };
        let mut added = Vec::new();
        let mut outcome = LiteSubscriptionOutcome::default();
        let group = self.group(key.parent_topic, key.group);
        let mut rows = LiteSubscriptionStateLogRow::all(key, Ended, &ended);
        let mut taken_over = 0;
        for name in to_add.into_iter().flatten().map(String::as_str) {
            let eviction = |client_id: Arc<str>, connection_id| LiteEvictionNotice {
                client_id,
                connection_id,
                lite_topic: name.to_owned(),
            };
            // Only the owner is sure that the client has not subscribed again since its eviction.
            if action == CompleteAdd
                && rules.is_exclusive
                && client.evicted_topics.contains(name)
                && is_owner(name)
            {
                let missed = eviction(key.client_id.into(), client.connection_id);
                outcome.evictions.push(missed);
                continue;
            }
            if !client.subscribed_topics.contains(name) {
                added.push(name);
            }
            // A complete set replaces nobody, because it does not tell who subscribed last.
            let Some(group) = group.filter(|_| action == PartialAdd && rules.is_exclusive) else {
                continue;
            };
            let others = group
                .client_ids_by_lite_topic
                .get(name)
                .into_iter()
                .flatten();
            for other in others.filter(|other| ***other != *key.client_id) {
                let connection = group.clients.get(other).map_or(0, |c| c.connection_id);
                let has_room = self.eviction_count + taken_over < rules.broker_quota;
                let state = if has_room { Evicted } else { Ended };
                let client_id = &**other;
                let other_key = LiteParentTopicGroupClientKey { client_id, ..key };
                rows.extend(LiteSubscriptionStateLogRow::all(other_key, state, [name]));
                outcome
                    .evictions
                    .push(eviction(client_id.into(), connection));
                taken_over += 1;
            }
        }
        let removed = ended
            .iter()
            .filter(|name| client.subscribed_topics.contains(**name));
        outcome.unsubscribed_topics = removed.map(|name| (*name).to_owned()).collect();
        // Below a lowered quota, clients keep what they have.
        let more = added
            .len()
            .saturating_sub(outcome.unsubscribed_topics.len());
        if more > 0 && client.subscribed_topics.len() + more > rules.client_quota {
            return Err(LiteQuotaExceeded::Client(rules.client_quota));
        }
        if more > taken_over && self.subscription_count + more - taken_over > rules.broker_quota {
            return Err(LiteQuotaExceeded::Broker(rules.broker_quota));
        }
        if let Some(user) = rules.user.filter(|_| more > taken_over) {
            let own = self.usage_by_user.subscriptions(user);
            let share = user_share(
                rules.broker_quota,
                self.subscription_count.saturating_sub(own),
            );
            if own + more - taken_over > share {
                return Err(LiteQuotaExceeded::UserSubscriptions);
            }
        }
        rows.extend(LiteSubscriptionStateLogRow::all(key, Subscribed, added));
        outcome.is_changed = !rows.is_empty();
        Ok((rows, outcome))
    }
}

/// See the description of this module.
pub struct LiteSubscriptionTable {
    table: Mutex<LiteSubscriptionTableInner>,
    /// False while the table is empty, so that new messages need not lock it.
    has_entries: AtomicBool,
    clock: Arc<dyn Clock>,
}

impl LiteSubscriptionTable {
    /// An empty table.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            table: Mutex::default(),
            has_entries: AtomicBool::new(false),
            clock,
        }
    }

    /// For all changes that may add or remove clients.
    fn update<T>(&self, change: impl FnOnce(&mut LiteSubscriptionTableInner) -> T) -> T {
        let mut table = self.table.lock();
        let result = change(&mut table);
        self.has_entries
            .store(table.client_count > 0, Ordering::Relaxed);
        // The counterpart is in `arrived`.
        fence(Ordering::SeqCst);
        result
    }

    /// Changes the subscriptions of a client. Notices go to `connection` from now on, unless it is
    /// 0. The client gets no message until [`Self::resume`], so that offsets can be moved first.
    /// `is_owner` says whether a lite topic belongs to this broker group; others may miss a change.
    ///
    /// # Errors
    ///
    /// If a quota would be exceeded. Nothing has changed then.
    pub fn change(
        &self,
        key: LiteParentTopicGroupClientKey<'_>,
        action: LiteSubscriptionAction,
        names: &BTreeSet<String>,
        rules: LiteSubscriptionRules<'_>,
        is_owner: impl Fn(&str) -> bool,
        connection: u64,
    ) -> Result<LiteSubscriptionOutcome, LiteQuotaExceeded> {
        self.update(|table| {
            table.check_room(key, rules.user)?;
            table.set_user(key, rules.user);
            if let Some(client) = table.client_mut(key) {
                client.last_access_at = self.clock.monotonic();
            }
            let (rows, mut outcome) = table.plan(key, action, names, rules, is_owner)?;
            table.insert_client(key);
            table.set_user(key, rules.user);
            table.commit(rows);
            if let Some(client) = table.client_mut(key) {
                client.last_access_at = self.clock.monotonic();
                client.pending_offset_change_count += 1;
                if connection != 0 {
                    client.connection_id = connection;
                }
                for own in &mut outcome.evictions {
                    if *own.client_id == *key.client_id {
                        own.connection_id = client.connection_id;
                    }
                }
            }
            if action == LiteSubscriptionAction::CompleteRemove {
                table.remove_client_if_empty(key);
            }
            Ok(outcome)
        })
    }

    /// Must follow each successful [`Self::change`].
    pub fn resume(
        &self,
        key: LiteParentTopicGroupClientKey<'_>,
        suspended_polls: &PullRequestHoldService,
    ) {
        if let Some(client) = self.table.lock().client_mut(key) {
            client.pending_offset_change_count =
                client.pending_offset_change_count.saturating_sub(1);
        }
        self.wake_if_ready(key, suspended_polls);
    }

    /// Ends all subscriptions of the clients that `is_gone` selects. It also gets the time since
    /// the client's last request. Only for a master.
    pub fn remove_clients(
        &self,
        is_gone: impl Fn(LiteParentTopicGroupClientKey<'_>, Duration) -> bool,
    ) {
        let now = self.clock.monotonic();
        self.update(|table| {
            let mut rows = Vec::new();
            let mut gone = Vec::new();
            for (key, client) in table.all_clients() {
                if is_gone(key, now.saturating_sub(client.last_access_at)) {
                    let names = client
                        .subscribed_topics
                        .iter()
                        .chain(&client.evicted_topics);
                    let ended = LiteTopicSubscriberStatus::Ended;
                    rows.extend(LiteSubscriptionStateLogRow::all(key, ended, names));
                    gone.push([key.parent_topic, key.group, key.client_id].map(str::to_owned));
                }
            }
            table.commit(rows);
            for [parent_topic, group, client_id] in &gone {
                table.remove_client_if_empty(LiteParentTopicGroupClientKey {
                    parent_topic,
                    group,
                    client_id,
                });
            }
        });
    }

    /// Marks the lite topics of new messages.
    pub fn arrived(
        &self,
        arrivals: &[DispatchedMessage],
        suspended_polls: &PullRequestHoldService,
    ) {
        // This comes after the queues have moved; the counterpart is in `update`.
        fence(Ordering::SeqCst);
        if !self.has_entries.load(Ordering::Relaxed) {
            return;
        }
        let mut table = None;
        for arrival in arrivals {
            let Some((parent, name)) = parse_queue_name(arrival.queue.topic()) else {
                continue;
            };
            let table = table.get_or_insert_with(|| self.table.lock());
            for (group, members) in table
                .groups_by_parent_topic
                .get_mut(parent)
                .into_iter()
                .flatten()
            {
                let wake =
                    |client: &str| suspended_polls.wake_pop(&waiting_name(parent, client), group);
                members.mark_ready(name, wake);
            }
        }
    }

    /// Marks a lite topic for one group, whose offset or leases there have changed.
    pub fn mark_ready(
        &self,
        parent: &str,
        group: &str,
        name: &str,
        suspended_polls: &PullRequestHoldService,
    ) {
        if let Some(members) = self.table.lock().group_mut(parent, group) {
            let wake =
                |client: &str| suspended_polls.wake_pop(&waiting_name(parent, client), group);
            members.mark_ready(name, wake);
        }
    }

    /// Marks all lite topics of the selected clients, and gives these the whole time until they
    /// expire.
    pub fn mark_all_ready(
        &self,
        is_selected: impl Fn(LiteParentTopicGroupClientKey<'_>) -> bool,
        suspended_polls: &PullRequestHoldService,
    ) {
        let now = self.clock.monotonic();
        for (parent_topic, groups) in &mut self.table.lock().groups_by_parent_topic {
            for (group, members) in groups {
                for (client_id, state) in &mut members.clients {
                    let key = LiteParentTopicGroupClientKey {
                        parent_topic,
                        group,
                        client_id,
                    };
                    if !is_selected(key) {
                        continue;
                    }
                    state.last_access_at = now;
                    for name in &state.subscribed_topics {
                        state.ready.insert(name);
                    }
                    if let Some(wildcard) = &mut members.wildcard_ready_topics {
                        wildcard.has_begun_initial_scan = false;
                    }
                    suspended_polls.wake_pop(
                        &key.waiting_name(members.wildcard_ready_topics.is_some()),
                        group,
                    );
                }
            }
        }
    }

    /// Notes that a client pops. If it repeats an attempt, it has not got the response, so those
    /// lite topics are ready for it again. Returns whether [`Self::begin_scan`] is due.
    ///
    /// # Errors
    ///
    /// If a new client of a wildcard group finds no room.
    pub fn begin_pop(
        &self,
        key: LiteParentTopicGroupClientKey<'_>,
        user: Option<&str>,
        is_wildcard: bool,
        attempt: &str,
        connection: u64,
    ) -> Result<bool, LiteQuotaExceeded> {
        self.update(|table| {
            if is_wildcard {
                table.check_room(key, user)?;
                table.insert_client(key);
                table.set_user(key, user);
            }
            let Some(group) = table.group_mut(key.parent_topic, key.group) else {
                return Ok(false);
            };
            if let Some(client) = group.clients.get_mut(key.client_id) {
                client.last_access_at = self.clock.monotonic();
                if client.connection_id == 0 {
                    client.connection_id = connection;
                }
                let (last, names) = &client.last_pop_attempt;
                if !attempt.is_empty() && **last == *attempt {
                    for name in names {
                        if is_wildcard || client.subscribed_topics.contains(name) {
                            client.ready.insert(name);
                        }
                    }
                }
            }
            if !is_wildcard {
                group.wildcard_ready_topics = None;
                return Ok(false);
            }
            Ok(!group
                .wildcard_ready_topics
                .get_or_insert_default()
                .has_begun_initial_scan)
        })
    }

    /// Returns whether the caller must mark all lite topics that have messages for this wildcard
    /// group. Later messages mark theirs as usual.
    pub fn begin_scan(&self, parent: &str, group: &str) -> bool {
        let mut table = self.table.lock();
        let group = table.group_mut(parent, group);
        let wildcard = group.and_then(|group| group.wildcard_ready_topics.as_mut());
        wildcard.is_some_and(|list| !std::mem::replace(&mut list.has_begun_initial_scan, true))
    }

    /// Takes the next lite topic that may have messages for the client.
    pub fn take_ready(&self, key: LiteParentTopicGroupClientKey<'_>) -> Option<Arc<str>> {
        let mut table = self.table.lock();
        let group = table.group_mut(key.parent_topic, key.group)?;
        let client = group.clients.get_mut(key.client_id)?;
        if client.pending_offset_change_count > 0 {
            return None;
        }
        let own = client.ready.take();
        own.or_else(|| group.wildcard_ready_topics.as_mut()?.ready.take())
    }

    /// Undoes [`Self::take_ready`], because the pop could not finish with this lite topic.
    pub fn put_back(&self, key: LiteParentTopicGroupClientKey<'_>, name: Arc<str>) {
        let mut table = self.table.lock();
        let Some(group) = table.group_mut(key.parent_topic, key.group) else {
            return;
        };
        if let Some(wildcard) = &mut group.wildcard_ready_topics {
            wildcard.ready.put_back(Arc::clone(&name));
        }
        let client = group.clients.get_mut(key.client_id);
        if let Some(client) = client.filter(|client| client.subscribed_topics.contains(&name)) {
            client.ready.put_back(name);
        }
    }

    /// Notes that an attempt of the client has got messages of these lite topics.
    pub fn note_delivery(
        &self,
        key: LiteParentTopicGroupClientKey<'_>,
        attempt: &str,
        names: Vec<Arc<str>>,
    ) {
        if let Some(client) = self.table.lock().client_mut(key) {
            client.last_consume_at = Some(self.clock.monotonic());
            client.last_pop_attempt = (attempt.into(), names);
        }
    }

    /// Wakes a pop that waits for the client's ready list, if that is not empty.
    pub fn wake_if_ready(
        &self,
        key: LiteParentTopicGroupClientKey<'_>,
        suspended_polls: &PullRequestHoldService,
    ) {
        let table = self.table.lock();
        let Some(group) = table.group(key.parent_topic, key.group) else {
            return;
        };
        let ready = match &group.wildcard_ready_topics {
            Some(wildcard) => Some(&wildcard.ready),
            None => group.clients.get(key.client_id).map(|client| &client.ready),
        };
        if ready.is_some_and(|ready| ready.len() > 0) {
            suspended_polls.wake_pop(
                &key.waiting_name(group.wildcard_ready_topics.is_some()),
                key.group,
            );
        }
    }

    /// Number of subscriptions of all clients.
    pub fn len(&self) -> usize {
        self.table.lock().subscription_count
    }

    /// Whether nobody has a subscription.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of entries in all ready lists.
    pub fn ready_len(&self) -> usize {
        let table = self.table.lock();
        let groups = table
            .groups_by_parent_topic
            .values()
            .flat_map(BTreeMap::values);
        let shared =
            groups.filter_map(|group| Some(group.wildcard_ready_topics.as_ref()?.ready.len()));
        let own = table.all_clients().map(|(_, client)| client.ready.len());
        shared.chain(own).sum()
    }

    /// The group and the id of each client that gets this lite topic, also by a wildcard.
    pub fn subscribers(&self, parent: &str, name: &str) -> Vec<(String, String)> {
        let table = self.table.lock();
        let mut found = Vec::new();
        for (group, members) in table
            .groups_by_parent_topic
            .get(parent)
            .into_iter()
            .flatten()
        {
            let pair = |id: &Arc<str>| (group.to_string(), id.to_string());
            if members.wildcard_ready_topics.is_some() {
                found.extend(members.clients.keys().map(pair));
            } else {
                let ids = members
                    .client_ids_by_lite_topic
                    .get(name)
                    .into_iter()
                    .flatten();
                found.extend(ids.map(pair));
            }
        }
        found
    }

    /// Whether a client of the group has subscribed to the lite topic by its name.
    pub fn has_subscriber(&self, parent: &str, group: &str, name: &str) -> bool {
        let table = self.table.lock();
        table
            .group(parent, group)
            .is_some_and(|group| group.client_ids_by_lite_topic.contains_key(name))
    }

    /// What is known of a client.
    pub fn client(&self, parent: &str, group: &str, client: &str) -> Option<LiteClientInfo> {
        let now = self.clock.monotonic();
        let now_ms = self.clock.now_ms();
        let to_ms = |time: Duration| {
            let age = now.saturating_sub(time).as_millis();
            now_ms.saturating_sub(i64::try_from(age).unwrap_or(i64::MAX))
        };
        let table = self.table.lock();
        let client = table.group(parent, group)?.clients.get(client)?;
        Some(LiteClientInfo {
            last_access_ms: to_ms(client.last_access_at),
            last_consume_ms: client.last_consume_at.map(to_ms),
            lite_topics: client.subscribed_topics.iter().cloned().collect(),
        })
    }

    pub(crate) fn has_unlogged(&self) -> bool {
        !self.table.lock().pending_state_log_rows.is_empty()
    }

    pub(crate) fn take_unlogged(&self) -> Vec<LiteSubscriptionStateLogRow> {
        std::mem::take(&mut self.table.lock().pending_state_log_rows)
    }

    /// The rows of a snapshot. They include the changes that are not logged.
    pub(crate) fn snapshot_rows(&self) -> Vec<LiteSubscriptionStateLogRow> {
        use LiteTopicSubscriberStatus::{Evicted, Subscribed};
        let mut table = self.table.lock();
        table.pending_state_log_rows.clear();
        let mut rows = Vec::new();
        for (key, client) in table.all_clients() {
            rows.extend(LiteSubscriptionStateLogRow::all(
                key,
                Evicted,
                &client.evicted_topics,
            ));
            rows.extend(LiteSubscriptionStateLogRow::all(
                key,
                Subscribed,
                &client.subscribed_topics,
            ));
        }
        rows
    }

    /// Applies rows of the log. Those of a snapshot replace the table.
    pub(crate) fn apply_logged(&self, rows: &[LiteSubscriptionStateLogRow], is_snapshot: bool) {
        self.update(|table| {
            if is_snapshot {
                *table = LiteSubscriptionTableInner::default();
            }
            for row in rows {
                table.apply(row);
                table.remove_client_if_empty(row.key());
            }
        });
    }
}
