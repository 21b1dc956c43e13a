//! The subscriptions to lite topics. For each client, this module also keeps a *ready list* of the
//! lite topics that may have messages for the client.
//!
//! Every subscription change is expressed as a list of rows. The master applies the rows and
//! appends them to the state log, so slaves and followers have the same subscription table.
//!
//! Offsets and leases alone decide which messages a pop receives. A *ready list* only tells the pop
//! which lite topics to check.
//!
//! Invariant: suppose that a group could pop from a lite topic. Then one of two things is true for
//! each subscriber of that topic in the group: the topic is in the subscriber's ready list, or a
//! pop of the subscriber is checking the topic right now.
//!
//! Two rules maintain this invariant. If an event may make a lite topic ready, the topic is added
//! to the ready lists *after* the event has taken effect. A pop removes the topic from its ready
//! list *before* checking the topic.
//!
//! If a topic with new messages has very many subscribers, it is added to their ready lists a
//! little later, to a few lists at a time. The ready list of a wildcard group is bounded, so a lite
//! topic may instead wait for a scan to add it.

mod arrivals;
mod subscribers;
#[cfg(test)]
mod tests;
mod usage;
mod wildcard;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::time::Duration;

use protocol::lite::{LiteSubscriptionAction, parse_queue_name};
use runtime::sync::Mutex;
use serde::{Deserialize, Serialize};
use store::{Clock, DispatchedMessage, StepBudget};

use self::arrivals::DeferredLiteArrivals;
use self::subscribers::{LiteSubscribers, NO_SUBSCRIBERS};
use self::usage::{LiteClientUsage, LiteUsageByUser};
use self::wildcard::WildcardReadyLiteTopics;
use crate::fair_share::{UserCaps, user_share};
use crate::longpolling::{ARRIVAL_STEPS, PullRequestHoldService};

/// Maximum number of clients in the table. This limit is needed because the subscription quotas do
/// not limit clients without subscriptions.
const MAX_CLIENTS: usize = 100_000;
/// The maximum number of lite topic names in one state log row. A longer list takes several rows,
/// so that it can be split between records of the state log.
const NAMES_PER_ROW: usize = 32;
/// [`LiteSubscriptionTable::remove_clients`] releases the table's lock each time that it has handled
/// this many clients and subscriptions.
const REMOVAL_SLICE_ENTRIES: usize = 1_024;

/// Identifies a client that consumes lite topics: by its parent topic, its consumer group and its
/// client id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiteClientKey<'a> {
    /// The parent topic.
    pub parent_topic: &'a str,
    /// The consumer group.
    pub group: &'a str,
    /// The client's id, which is not empty.
    pub client_id: &'a str,
}

/// The parent topic, the consumer group and the client id of a [`LiteClientKey`]. The default value
/// sorts before all clients.
type OwnedLiteClientKey = [String; 3];

impl<'a> From<&'a OwnedLiteClientKey> for LiteClientKey<'a> {
    fn from([parent_topic, group, client_id]: &'a OwnedLiteClientKey) -> Self {
        Self {
            parent_topic,
            group,
            client_id,
        }
    }
}

impl LiteClientKey<'_> {
    fn to_owned_key(self) -> OwnedLiteClientKey {
        [self.parent_topic, self.group, self.client_id].map(str::to_owned)
    }

    /// The pseudo topic name under which the client's pops are suspended. No real topic has such a
    /// name.
    pub fn waiting_name(&self, is_wildcard: bool) -> String {
        waiting_name(
            self.parent_topic,
            if is_wildcard { "" } else { self.client_id },
        )
    }
}

/// Returns the pseudo topic name under which the pops of `client` are suspended. For a wildcard
/// group, pass an empty `client`, because all clients of such a group share one ready list.
fn waiting_name(parent: &str, client: &str) -> String {
    [parent, "$", client].concat()
}

/// The state of a client's subscription to a lite topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum LiteSubscriberStatus {
    Subscribed,
    /// Another client has taken over the lite topic, and the evicted client may not know that yet.
    Evicted,
    Ended,
}

/// A state log row that sets the state of some subscriptions of one client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LiteSubscriptionRow {
    parent: String,
    group: String,
    client: String,
    state: LiteSubscriberStatus,
    lite_topics: Vec<String>,
}

impl LiteSubscriptionRow {
    /// Returns the state log rows that give `state` to the client's subscriptions to the lite
    /// topics in `names`.
    fn for_topics(
        key: LiteClientKey<'_>,
        state: LiteSubscriberStatus,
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

    fn key(&self) -> LiteClientKey<'_> {
        LiteClientKey {
            parent_topic: &self.parent,
            group: &self.group,
            client_id: &self.client,
        }
    }
}

/// The settings that apply to a subscription change.
#[derive(Clone, Copy, Debug, Default)]
pub struct LiteSubscriptionRules<'a> {
    /// Whether a client that subscribes to a lite topic replaces that topic's other subscribers in
    /// the same group.
    pub is_exclusive: bool,
    /// Maximum number of subscriptions of the client.
    pub client_quota: usize,
    /// Maximum number of subscriptions of all clients together.
    pub broker_quota: usize,
    /// The user who sent the request, if access control is enabled. One user may use only a part of
    /// `broker_quota`, and only a part of the limit on clients. [`user_share`] computes that part.
    pub user: Option<&'a str>,
}

/// Why a subscription change was rejected.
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
    /// The user has reached its share of the subscriptions; see [`LiteSubscriptionRules::user`].
    #[error(
        "this user has its share of the subscriptions to lite topics (maxLiteSubscriptionCount), and the rest is kept for others"
    )]
    UserSubscriptions,
    /// The user has reached its share of the clients; see [`LiteSubscriptionRules::user`].
    #[error(
        "this user has its share of the clients of lite topics, and the rest is kept for others"
    )]
    UserClients,
}

/// The connection id that is stored for a client whose connection is not known.
const UNKNOWN_CONNECTION_ID: u64 = 0;

/// A notification for a client that has lost a lite topic to another client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiteEvictionNotice {
    /// The evicted client.
    pub client_id: Arc<str>,
    /// The client's connection or session; 0 if that is not known.
    pub connection_id: u64,
    /// The lite topic that the client has lost.
    pub lite_topic: String,
}

/// The effects of a subscription change.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LiteSubscriptionOutcome {
    /// Whether the change added any rows to the state log.
    pub is_changed: bool,
    /// Lite topics to which the client no longer subscribes.
    pub unsubscribed_topics: Vec<String>,
    /// The notices to send. They go to clients that lose a lite topic through this change, and to
    /// clients that have missed an earlier notice.
    pub evictions: Vec<LiteEvictionNotice>,
}

/// The details of a client that admin tools show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiteClientInfo {
    /// Time of the client's last pop or subscription change, in ms since 1970.
    pub last_access_ms: i64,
    /// When the client last received messages, in ms since 1970.
    pub last_consume_ms: Option<i64>,
    /// The sorted names of the lite topics to which the client subscribes.
    pub lite_topics: Vec<Arc<str>>,
}

/// A set of lite topics that may have messages. The topics are served in rounds, so that none
/// starves.
#[derive(Debug, Default)]
struct ReadyLiteTopics {
    this_round: BTreeSet<Arc<str>>,
    next_round: BTreeSet<Arc<str>>,
}

impl ReadyLiteTopics {
    /// Adds a lite topic to the next round, unless it is already in the set. Returns whether it was
    /// added.
    fn insert(&mut self, name: &Arc<str>) -> bool {
        !self.this_round.contains(name) && self.next_round.insert(Arc::clone(name))
    }

    fn contains(&self, name: &str) -> bool {
        self.this_round.contains(name) || self.next_round.contains(name)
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
    /// The connection that receives eviction notices; 0 if it is not known.
    connection_id: u64,
    /// Time of the last pop or subscription change, on the monotonic clock.
    last_access_at: Duration,
    last_consume_at: Option<Duration>,
    /// The id of the client's last pop attempt that received messages, and the lite topics from
    /// which those messages came.
    last_pop_attempt: (Box<str>, Vec<Arc<str>>),
    /// The number of subscription changes in progress that may still move consumer offsets. The
    /// client receives no messages until these changes have finished.
    pending_offset_change_count: u32,
    usage: Option<LiteClientUsage>,
}

impl LiteClientState {
    /// The lite topics to which the client subscribes, or from which it was evicted.
    fn tracked_topics(&self) -> impl Iterator<Item = &str> {
        self.subscribed_topics
            .iter()
            .chain(&self.evicted_topics)
            .map(|name| &**name)
    }

    /// The number of lite topics to which the client subscribes, or from which it was evicted.
    fn tracked_topic_count(&self) -> usize {
        self.subscribed_topics.len() + self.evicted_topics.len()
    }

    /// Returns the lite topics that the client tracks now, but will no longer track after a request
    /// with this `action` and these `names`.
    fn topics_ended_by<'a>(
        &'a self,
        action: LiteSubscriptionAction,
        names: &'a BTreeSet<String>,
    ) -> Vec<&'a str> {
        use LiteSubscriptionAction::{CompleteAdd, CompleteRemove, PartialAdd, PartialRemove};

        let tracked_topics = self.tracked_topics();
        match action {
            PartialAdd => Vec::new(),
            // Iterate over the shorter of the two lists.
            PartialRemove if names.len() > self.tracked_topic_count() => tracked_topics
                .filter(|name| names.contains(*name))
                .collect(),
            PartialRemove => names
                .iter()
                .map(String::as_str)
                .filter(|name| {
                    self.subscribed_topics.contains(*name) || self.evicted_topics.contains(*name)
                })
                .collect(),
            CompleteAdd => tracked_topics
                .filter(|name| !names.contains(*name))
                .collect(),
            CompleteRemove => tracked_topics.collect(),
        }
    }

    /// Handles a repeated pop attempt. If `attempt` is the id of the client's last attempt, the
    /// client has not received the response to that attempt. The lite topics in the lost response
    /// are then marked as ready again.
    fn mark_repeated_attempt_ready(&mut self, attempt: &str, is_wildcard: bool) {
        let (last_attempt, names) = &self.last_pop_attempt;
        if attempt.is_empty() || **last_attempt != *attempt {
            return;
        }
        for name in names {
            if is_wildcard || self.subscribed_topics.contains(name) {
                self.ready.insert(name);
            }
        }
    }
}

#[derive(Debug, Default)]
struct LiteConsumerGroup {
    clients: BTreeMap<Arc<str>, LiteClientState>,
    /// The clients that subscribe to each lite topic.
    client_ids_by_lite_topic: HashMap<Arc<str>, LiteSubscribers>,
    wildcard_ready_topics: Option<WildcardReadyLiteTopics>,
}

impl LiteConsumerGroup {
    /// Adds a lite topic to the ready lists of its subscribers. Calls `wake` with the id of each
    /// client whose list did not have the topic yet. For the shared list of a wildcard group,
    /// `wake` gets an empty id.
    fn mark_ready(&mut self, name: &str, mut wake: impl FnMut(&str)) {
        if let Some(wildcard) = &mut self.wildcard_ready_topics
            && wildcard.mark_ready(name)
        {
            wake("");
        }

        let Some((name, ids)) = self.client_ids_by_lite_topic.get_key_value(name) else {
            return;
        };
        for id in ids.iter() {
            let client = self.clients.get_mut(id);
            if client.is_some_and(|client| client.ready.insert(name)) {
                wake(id);
            }
        }
    }

    /// The clients that have subscribed to a lite topic by its name.
    fn subscriber_ids(&self, name: &str) -> &LiteSubscribers {
        self.client_ids_by_lite_topic
            .get(name)
            .unwrap_or(&NO_SUBSCRIBERS)
    }
}

/// Consumer groups by parent topic and group name. The maps are sorted, so that the same requests
/// always produce the same state log.
type LiteGroupsByParentTopic = BTreeMap<Box<str>, BTreeMap<Box<str>, LiteConsumerGroup>>;

#[derive(Debug, Default)]
struct TableInner {
    groups_by_parent_topic: LiteGroupsByParentTopic,
    client_count: usize,
    subscription_count: usize,
    eviction_count: usize,
    usage_by_user: LiteUsageByUser,
    user_caps: Option<UserCaps>,
    deferred_arrivals: DeferredLiteArrivals,
    /// On a master: the changes that are not in the state log yet, oldest first.
    pending_state_log_rows: Vec<LiteSubscriptionRow>,
}

impl TableInner {
    fn group(&self, parent: &str, group: &str) -> Option<&LiteConsumerGroup> {
        self.groups_by_parent_topic.get(parent)?.get(group)
    }

    fn group_mut(&mut self, parent: &str, group: &str) -> Option<&mut LiteConsumerGroup> {
        self.groups_by_parent_topic.get_mut(parent)?.get_mut(group)
    }

    fn client(&self, key: LiteClientKey<'_>) -> Option<&LiteClientState> {
        self.group(key.parent_topic, key.group)?
            .clients
            .get(key.client_id)
    }

    fn client_mut(&mut self, key: LiteClientKey<'_>) -> Option<&mut LiteClientState> {
        let group = self.group_mut(key.parent_topic, key.group)?;
        group.clients.get_mut(key.client_id)
    }

    fn all_clients(&self) -> impl Iterator<Item = (LiteClientKey<'_>, &LiteClientState)> {
        self.clients_from(LiteClientKey {
            parent_topic: "",
            group: "",
            client_id: "",
        })
    }

    /// The clients whose keys sort at or after `start`, in ascending order.
    fn clients_from<'a>(
        &'a self,
        start: LiteClientKey<'a>,
    ) -> impl Iterator<Item = (LiteClientKey<'a>, &'a LiteClientState)> {
        let from = |name: &'a str| (Bound::Included(name), Bound::Unbounded);

        // The clients are nested by parent topic, group and client id. `start` bounds the groups
        // only within its own parent topic, and the client ids only within its own group.
        // Everywhere else, the bound is the empty name, which excludes nothing.
        let parents = self
            .groups_by_parent_topic
            .range::<str, _>(from(start.parent_topic));
        parents.flat_map(move |(parent_topic, groups)| {
            let is_first_parent = **parent_topic == *start.parent_topic;
            let first_group = if is_first_parent { start.group } else { "" };

            let groups = groups.range::<str, _>(from(first_group));
            groups.flat_map(move |(group, members)| {
                let is_first_group = is_first_parent && **group == *start.group;
                let first_id = if is_first_group { start.client_id } else { "" };

                let clients = members.clients.range::<str, _>(from(first_id));
                clients.map(move |(client_id, state)| {
                    let key = LiteClientKey {
                        parent_topic,
                        group,
                        client_id,
                    };
                    (key, state)
                })
            })
        })
    }

    /// Removes the clients for which `is_gone` returns true, from the client `start` on. Stops
    /// after a *slice* of about [`REMOVAL_SLICE_ENTRIES`] clients and subscriptions. Returns the
    /// client at which the next slice begins, or `None` if no client is left.
    fn remove_slice(
        &mut self,
        start: LiteClientKey<'_>,
        is_gone: impl Fn(LiteClientKey<'_>, &LiteClientState) -> bool,
    ) -> Option<OwnedLiteClientKey> {
        // Collect the clients to remove. Each visited client counts toward the size of the slice,
        // and so does each lite topic of a removed client.
        let mut rows = Vec::new();
        let mut removed_keys = Vec::new();
        let mut entry_count = 0;
        let mut next_start = None;
        for (key, client) in self.clients_from(start) {
            if entry_count >= REMOVAL_SLICE_ENTRIES {
                next_start = Some(key.to_owned_key());
                break;
            }

            entry_count += 1;
            if is_gone(key, client) {
                entry_count += client.tracked_topic_count();
                let names = client.tracked_topics();
                let ended = LiteSubscriberStatus::Ended;
                rows.extend(LiteSubscriptionRow::for_topics(key, ended, names));
                removed_keys.push(key.to_owned_key());
            }
        }

        // End the subscriptions first, because only a client without lite topics can be removed.
        self.apply_and_queue_for_log(rows);
        for key in &removed_keys {
            self.remove_client_if_empty(key.into());
        }
        next_start
    }

    /// Adds the client if it is missing.
    fn insert_client(&mut self, key: LiteClientKey<'_>) {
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

    /// Checks that the table already has this client, or has room for it.
    fn check_room_for_client(
        &self,
        key: LiteClientKey<'_>,
        user: Option<&str>,
    ) -> Result<(), LiteQuotaExceeded> {
        let has_reached_share = |user| {
            let user_clients = self.usage_by_user.clients(user);
            let share = user_share(MAX_CLIENTS, self.client_count.saturating_sub(user_clients));
            let cap = self.user_caps.map_or(usize::MAX, |caps| caps.lite_clients);
            user_clients >= share.min(cap)
        };

        if self.client(key).is_some() {
            Ok(())
        } else if self.client_count >= MAX_CLIENTS {
            Err(LiteQuotaExceeded::Clients)
        } else if user.is_some_and(has_reached_share) {
            Err(LiteQuotaExceeded::UserClients)
        } else {
            Ok(())
        }
    }

    /// From now on, counts the client and its subscriptions against the share of `user`. Returns
    /// `None`, and does nothing, if there is no user or the client is not in the table.
    fn charge_to_user(&mut self, key: LiteClientKey<'_>, user: Option<&str>) -> Option<()> {
        let user = user?;
        let mut usage = self.usage_by_user.add_client(user);
        let client = self.client_mut(key)?;
        usage.set_counts(client.subscribed_topics.len(), client.evicted_topics.len());
        client.usage = Some(usage);
        Some(())
    }

    /// Removes the client from the table if it tracks no lite topics. Also removes the entries of
    /// the client's group and parent topic if that leaves them empty. Returns `None` if the client
    /// is not in the table.
    fn remove_client_if_empty(&mut self, key: LiteClientKey<'_>) -> Option<()> {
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

    /// Applies a row of the state log, which persists the subscriptions. A row names a client, some
    /// lite topics, and the new state of the client's subscriptions to those topics: subscribed,
    /// ended, or evicted (taken over by another client). Adds the client if it is missing.
    ///
    /// Callers can ignore the result. It is an `Option` only so that lookups can use `?`, and all
    /// these lookups succeed in a consistent table.
    fn apply(&mut self, row: &LiteSubscriptionRow) -> Option<()> {
        let key = row.key();
        self.insert_client(key);
        let group = self
            .groups_by_parent_topic
            .get_mut(key.parent_topic)?
            .get_mut(key.group)?;
        let (client_id, _) = group.clients.get_key_value(key.client_id)?;
        let client_id = Arc::clone(client_id);
        let client = group.clients.get_mut(key.client_id)?;

        for name in &row.lite_topics {
            // Reuse the group's copy of the name, so that all clients share one allocation.
            let name: Arc<str> = match group.client_ids_by_lite_topic.get_key_value(name.as_str()) {
                Some((shared_name, _)) => Arc::clone(shared_name),
                None => name.as_str().into(),
            };

            // Update the client's evicted topics.
            if row.state == LiteSubscriberStatus::Evicted {
                if client.evicted_topics.insert(Arc::clone(&name)) {
                    self.eviction_count += 1;
                }
            } else if client.evicted_topics.remove(&name) {
                self.eviction_count -= 1;
            }

            // Update three things together: the client's subscriptions, the client's `ready`
            // topics, which its next pop checks for messages, and the group's index of subscribers.
            // A newly subscribed topic may already have messages, so it starts as ready.
            if row.state == LiteSubscriberStatus::Subscribed {
                if client.subscribed_topics.insert(Arc::clone(&name)) {
                    self.subscription_count += 1;
                    client.ready.insert(&name);
                    let subscriber_ids = group.client_ids_by_lite_topic.entry(name).or_default();
                    subscriber_ids.insert(Arc::clone(&client_id));
                }
            } else if client.subscribed_topics.remove(&name) {
                self.subscription_count -= 1;
                client.ready.remove(&name);
                let subscriber_ids = group.client_ids_by_lite_topic.get_mut(&name)?;
                subscriber_ids.remove(&client_id);
                if subscriber_ids.is_empty() {
                    group.client_ids_by_lite_topic.remove(&name);
                }
            }
        }

        // Charge the new numbers of subscriptions and evictions to the client's user.
        if let Some(usage) = &mut client.usage {
            usage.set_counts(client.subscribed_topics.len(), client.evicted_topics.len());
        }
        Some(())
    }

    /// On a master: applies the rows, and queues them for the state log.
    fn apply_and_queue_for_log(&mut self, rows: Vec<LiteSubscriptionRow>) {
        for row in rows {
            self.apply(&row);
            self.pending_state_log_rows.push(row);
        }
    }

    /// Rejects a request if its number of lite topics, `name_count`, is enough to exceed a quota,
    /// no matter which topics they are. Call this before [`Self::plan`]. It limits the number of
    /// names that `plan` has to examine while the table is locked.
    fn check_request_size(
        &self,
        client: &LiteClientState,
        name_count: usize,
        rules: LiteSubscriptionRules<'_>,
    ) -> Result<(), LiteQuotaExceeded> {
        // Compute a lower bound for the number of new topics. In the best case, the request
        // includes every topic that the client already tracks.
        let min_new_count = name_count.saturating_sub(client.tracked_topic_count());
        if min_new_count > 0 && client.subscribed_topics.len() + min_new_count > rules.client_quota
        {
            Err(LiteQuotaExceeded::Client(rules.client_quota))
        } else if min_new_count > rules.broker_quota.max(self.subscription_count) {
            Err(LiteQuotaExceeded::Broker(rules.broker_quota))
        } else {
            Ok(())
        }
    }

    /// Plans a change of a client's subscriptions without applying it. Returns the state log rows
    /// that describe the change, and the outcome that the change will have. Fails if the change
    /// would exceed a quota.
    ///
    /// `PartialAdd` and `PartialRemove` add or remove the lite topics in `names`. `CompleteAdd`
    /// replaces the client's subscriptions with `names`, and `CompleteRemove` ends all of them.
    ///
    /// In an *exclusive* consumer group, a lite topic should have only one subscriber. So
    /// `PartialAdd` *evicts* the topic's other subscribers, which get eviction notices.
    ///
    /// `is_owner` returns whether a lite topic belongs to this broker group.
    fn plan(
        &self,
        key: LiteClientKey<'_>,
        action: LiteSubscriptionAction,
        names: &BTreeSet<String>,
        rules: LiteSubscriptionRules<'_>,
        is_owner: impl Fn(&str) -> bool,
    ) -> Result<(Vec<LiteSubscriptionRow>, LiteSubscriptionOutcome), LiteQuotaExceeded> {
        use LiteSubscriberStatus::{Ended, Subscribed};
        use LiteSubscriptionAction::{CompleteAdd, PartialAdd};

        let empty_client = LiteClientState::default();
        let client = self.client(key).unwrap_or(&empty_client);
        let names_to_add = matches!(action, PartialAdd | CompleteAdd).then_some(names);
        self.check_request_size(client, names_to_add.map_or(0, BTreeSet::len), rules)?;

        // First, end the subscriptions that the request removes.
        let ended_topics = client.topics_ended_by(action, names);
        let mut rows = LiteSubscriptionRow::for_topics(key, Ended, &ended_topics);

        // `ended_topics` may include topics from which the client was evicted. Report only those
        // that it still subscribes to.
        let mut outcome = LiteSubscriptionOutcome {
            unsubscribed_topics: ended_topics
                .iter()
                .filter(|name| client.subscribed_topics.contains(**name))
                .map(|name| (*name).to_owned())
                .collect(),
            ..LiteSubscriptionOutcome::default()
        };

        // Only `PartialAdd` evicts. `CompleteAdd` does not, because a complete list does not show
        // which client subscribed last.
        let evicts_others = action == PartialAdd && rules.is_exclusive;

        // If a complete list has a topic from which the client was evicted, the client may have
        // missed the eviction notice.
        let may_have_missed_evictions = action == CompleteAdd && rules.is_exclusive;

        // Then collect the new subscriptions, and the evictions that they cause.
        let mut added_topics = Vec::new();
        let mut new_eviction_count = 0;
        let eviction_room = self.eviction_room(rules);
        for name in names_to_add.into_iter().flatten().map(String::as_str) {
            // Repeat the missed notice instead of subscribing. Do so only if this broker group owns
            // the topic. Any other broker group may not know that the client has subscribed again
            // since the eviction.
            if may_have_missed_evictions && client.evicted_topics.contains(name) && is_owner(name) {
                outcome.evictions.push(LiteEvictionNotice {
                    client_id: key.client_id.into(),
                    connection_id: client.connection_id,
                    lite_topic: name.to_owned(),
                });
                continue;
            }

            if !client.subscribed_topics.contains(name) {
                added_topics.push(name);
            }

            if evicts_others {
                let notices = self.notices_for_other_subscribers(key, name);

                let free_count = eviction_room.saturating_sub(new_eviction_count);
                rows.extend(Self::eviction_rows(key, &notices, free_count));
                new_eviction_count += notices.len();
                outcome.evictions.extend(notices);
            }
        }

        // Finally, check the quotas against the net number of new subscriptions.
        let client_growth = added_topics
            .len()
            .saturating_sub(outcome.unsubscribed_topics.len());
        self.check_growth(client, client_growth, new_eviction_count, rules)?;

        rows.extend(LiteSubscriptionRow::for_topics(
            key,
            Subscribed,
            added_topics,
        ));
        outcome.is_changed = !rows.is_empty();
        Ok((rows, outcome))
    }

    /// Returns how many more evictions the table can remember, so that their notices can be
    /// repeated. It remembers at most `broker_quota` of them, of which each user gets a share.
    fn eviction_room(&self, rules: LiteSubscriptionRules<'_>) -> usize {
        let Some(user) = rules.user else {
            return rules.broker_quota.saturating_sub(self.eviction_count);
        };

        let user_evictions = self.usage_by_user.evictions(user);
        let other_evictions = self.eviction_count.saturating_sub(user_evictions);
        user_share(rules.broker_quota, other_evictions).saturating_sub(user_evictions)
    }

    /// Returns the state log rows that end the subscriptions named in `notices`. The evicted
    /// clients belong to the group of `key`.
    ///
    /// The first `free_count` subscriptions get the state `Evicted`, which remembers the eviction
    /// so that its notice can be repeated. The others just end.
    fn eviction_rows(
        key: LiteClientKey<'_>,
        notices: &[LiteEvictionNotice],
        free_count: usize,
    ) -> Vec<LiteSubscriptionRow> {
        let mut rows = Vec::new();
        for (index, notice) in notices.iter().enumerate() {
            let state = if index < free_count {
                LiteSubscriberStatus::Evicted
            } else {
                LiteSubscriberStatus::Ended
            };
            let evicted_key = LiteClientKey {
                client_id: &notice.client_id,
                ..key
            };
            rows.extend(LiteSubscriptionRow::for_topics(
                evicted_key,
                state,
                [&notice.lite_topic],
            ));
        }
        rows
    }

    /// Returns an eviction notice for each other client of the group that subscribes to
    /// `lite_topic`.
    fn notices_for_other_subscribers(
        &self,
        key: LiteClientKey<'_>,
        lite_topic: &str,
    ) -> Vec<LiteEvictionNotice> {
        let Some(group) = self.group(key.parent_topic, key.group) else {
            return Vec::new();
        };
        let subscribers = group.subscriber_ids(lite_topic).iter().map(|id| &**id);
        subscribers
            .filter(|client_id| *client_id != key.client_id)
            .map(|client_id| LiteEvictionNotice {
                client_id: client_id.into(),
                connection_id: group
                    .clients
                    .get(client_id)
                    .map_or(UNKNOWN_CONNECTION_ID, |other| other.connection_id),
                lite_topic: lite_topic.to_owned(),
            })
            .collect()
    }

    /// Checks the quotas for a change of the subscriptions of `client`. `client_growth` is the net
    /// number of subscriptions that the client gains. `takeover_count` is the number of
    /// subscriptions that other clients lose to this client.
    ///
    /// Only growth is rejected, so clients keep their subscriptions when a quota is lowered.
    fn check_growth(
        &self,
        client: &LiteClientState,
        client_growth: usize,
        takeover_count: usize,
        rules: LiteSubscriptionRules<'_>,
    ) -> Result<(), LiteQuotaExceeded> {
        if client_growth > 0 && client.subscribed_topics.len() + client_growth > rules.client_quota
        {
            return Err(LiteQuotaExceeded::Client(rules.client_quota));
        }

        // A subscription that is taken over from another client does not add to the broker's total.
        let broker_growth = client_growth.saturating_sub(takeover_count);
        if broker_growth == 0 {
            return Ok(());
        }
        if self.subscription_count + broker_growth > rules.broker_quota {
            return Err(LiteQuotaExceeded::Broker(rules.broker_quota));
        }

        // An authenticated user has a further limit. The user may hold only a share of what the
        // other users leave free of the broker quota.
        if let Some(user) = rules.user {
            let user_subscriptions = self.usage_by_user.subscriptions(user);
            let other_subscriptions = self.subscription_count.saturating_sub(user_subscriptions);
            let share = user_share(rules.broker_quota, other_subscriptions);
            let cap = self
                .user_caps
                .map_or(usize::MAX, |caps| caps.lite_subscriptions);
            if user_subscriptions + broker_growth > share.min(cap) {
                return Err(LiteQuotaExceeded::UserSubscriptions);
            }
        }
        Ok(())
    }
}

/// The lite topic subscriptions of all clients, and their ready lists. See the [module
/// documentation](self).
pub struct LiteSubscriptionTable {
    table: Mutex<TableInner>,
    /// Whether the table has any clients. When messages arrive and this flag is false, the table
    /// does not have to be locked.
    has_entries: AtomicBool,
    clock: Arc<dyn Clock>,
}

impl LiteSubscriptionTable {
    /// Sets upper bounds on each user's shares of the clients and subscriptions.
    pub(crate) fn set_user_caps(&self, user_caps: UserCaps) {
        self.table.lock().user_caps = Some(user_caps);
    }

    /// An empty table.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            table: Mutex::default(),
            has_entries: AtomicBool::new(false),
            clock,
        }
    }

    /// Changes the table under its lock, and updates `has_entries`. Every change that may add or
    /// remove clients must go through this method.
    fn update<T>(&self, change: impl FnOnce(&mut TableInner) -> T) -> T {
        let mut table = self.table.lock();
        let result = change(&mut table);
        self.has_entries
            .store(table.client_count > 0, Ordering::Relaxed);
        // Pairs with the fence in `mark_arrivals_ready`: either that method sees the new
        // `has_entries`, or the client's next pop sees the new messages.
        fence(Ordering::SeqCst);
        result
    }

    /// Adds or removes the lite topics `names` in a client's subscriptions, as `action` says. The
    /// client then receives no messages until [`Self::resume`] is called, so that the caller can
    /// first move the client's offsets.
    ///
    /// In an exclusive consumer group, `PartialAdd` *evicts* the topic's other subscribers. The
    /// outcome has an eviction notice for each evicted client. From now on, notices for this client
    /// go to `connection_id`, unless that is `UNKNOWN_CONNECTION_ID`.
    ///
    /// If the client may have missed an eviction notice, the notice is repeated, but only by the
    /// broker group that owns the lite topic. Other broker groups may not have seen every change.
    /// `is_owner` returns whether this broker group owns a lite topic.
    ///
    /// # Errors
    ///
    /// Fails if a quota would be exceeded. The subscriptions are then unchanged.
    pub fn change(
        &self,
        key: LiteClientKey<'_>,
        action: LiteSubscriptionAction,
        names: &BTreeSet<String>,
        rules: LiteSubscriptionRules<'_>,
        is_owner: impl Fn(&str) -> bool,
        connection_id: u64,
    ) -> Result<LiteSubscriptionOutcome, LiteQuotaExceeded> {
        self.update(|table| {
            table.check_room_for_client(key, rules.user)?;

            // If the client exists already, do two things before planning. Charge its subscriptions
            // to its user, because `plan` checks the user's share of the quota. And record the
            // access, because even a rejected change must keep the client from expiring.
            table.charge_to_user(key, rules.user);
            if let Some(client) = table.client_mut(key) {
                client.last_access_at = self.clock.monotonic();
            }

            let (rows, mut outcome) = table.plan(key, action, names, rules, is_owner)?;

            // The change is accepted, so a new client can be added and charged now.
            table.insert_client(key);
            table.charge_to_user(key, rules.user);
            table.apply_and_queue_for_log(rows);

            // Pause deliveries to the client until `resume`, and remember its connection.
            if let Some(client) = table.client_mut(key) {
                client.last_access_at = self.clock.monotonic();
                client.pending_offset_change_count += 1;
                if connection_id != UNKNOWN_CONNECTION_ID {
                    client.connection_id = connection_id;
                }

                // `plan` may have repeated an eviction notice for this client itself. That notice
                // has the client's old connection, so redirect it to the current connection.
                for notice in &mut outcome.evictions {
                    if *notice.client_id == *key.client_id {
                        notice.connection_id = client.connection_id;
                    }
                }
            }

            if action == LiteSubscriptionAction::CompleteRemove {
                table.remove_client_if_empty(key);
            }
            Ok(outcome)
        })
    }

    /// Lets the client receive messages again after a subscription change. Must be called after
    /// each successful [`Self::change`].
    pub fn resume(&self, key: LiteClientKey<'_>, suspended_polls: &PullRequestHoldService) {
        if let Some(client) = self.table.lock().client_mut(key) {
            client.pending_offset_change_count =
                client.pending_offset_change_count.saturating_sub(1);
        }
        self.wake_if_ready(key, suspended_polls);
    }

    /// Ends all subscriptions of the clients for which `is_gone` returns true. `is_gone` receives a
    /// client's key and the time since the client's last request. Call this only on a master.
    ///
    /// This method visits all clients, so it must not run on the event loop. It works in slices,
    /// because the thread that writes the log needs the table's lock.
    pub fn remove_clients(&self, is_gone: impl Fn(LiteClientKey<'_>, Duration) -> bool) {
        runtime::blocking::debug_assert_may_block();
        let now = self.clock.monotonic();
        let is_client_gone = |key: LiteClientKey<'_>, client: &LiteClientState| {
            is_gone(key, now.saturating_sub(client.last_access_at))
        };

        let mut next_start = Some(OwnedLiteClientKey::default());
        while let Some(start) = next_start {
            next_start = self.update(|table| table.remove_slice((&start).into(), is_client_gone));
        }
    }

    /// Marks the lite topics of newly dispatched messages as *ready*, so that the next pop checks
    /// them. Also wakes the waiting pops of their subscribers. Work beyond a budget of
    /// [`ARRIVAL_STEPS`] steps is left to [`Self::mark_deferred_slice`].
    pub fn mark_arrivals_ready(
        &self,
        arrivals: &[DispatchedMessage],
        suspended_polls: &PullRequestHoldService,
    ) {
        // The new messages are already visible in their queues. This fence pairs with the fence in
        // `update`: if this thread does not see a new subscriber yet, that subscriber's first pop
        // will see the messages.
        fence(Ordering::SeqCst);
        if !self.has_entries.load(Ordering::Relaxed) {
            return;
        }

        // The lock is taken only if the batch has a message of a lite topic.
        let mut guard = None;
        let budget = StepBudget::new(ARRIVAL_STEPS);
        for arrival in arrivals {
            let Some((parent, name)) = parse_queue_name(arrival.queue.topic()) else {
                continue;
            };
            let table = guard.get_or_insert_with(|| self.table.lock());
            table.mark_arrival_ready(parent, name, &budget, suspended_polls);
        }
    }

    /// Does a small part of the work that [`Self::mark_arrivals_ready`] has deferred. The
    /// maintenance task of `suspended_polls` calls this, and is woken again if work remains.
    pub fn mark_deferred_slice(&self, suspended_polls: &PullRequestHoldService) {
        self.table.lock().mark_deferred_slice(suspended_polls);
    }

    /// Marks a lite topic as ready for one group. Call this after the group's offset or leases for
    /// that lite topic have changed.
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

    /// Makes clients check all their lite topics for messages again. For each client that
    /// `is_selected` accepts, marks all the client's lite topics as *ready* (worth checking), wakes
    /// the client's waiting pops, and postpones the client's expiry.
    pub fn mark_all_ready(
        &self,
        is_selected: impl Fn(LiteClientKey<'_>) -> bool,
        suspended_polls: &PullRequestHoldService,
    ) {
        let now = self.clock.monotonic();
        for (parent_topic, groups) in &mut self.table.lock().groups_by_parent_topic {
            for (group, group_state) in groups {
                for (client_id, client) in &mut group_state.clients {
                    let key = LiteClientKey {
                        parent_topic,
                        group,
                        client_id,
                    };
                    if !is_selected(key) {
                        continue;
                    }

                    client.last_access_at = now;
                    for name in &client.subscribed_topics {
                        client.ready.insert(name);
                    }

                    // A *wildcard* group consumes all lite topics, so its clients have no
                    // `subscribed_topics` to mark. Instead, make the group's next pop scan again
                    // for lite topics that have messages.
                    if let Some(wildcard) = &mut group_state.wildcard_ready_topics {
                        wildcard.request_scan();
                    }

                    let is_wildcard = group_state.wildcard_ready_topics.is_some();
                    suspended_polls.wake_pop(&key.waiting_name(is_wildcard), group);
                }
            }
        }
    }

    /// Records the start of a client's pop from lite topics. A pop checks only the lite topics that
    /// are marked as *ready*, which means that they may have messages.
    ///
    /// `is_wildcard` says whether the client's group is a *wildcard group*, which consumes all lite
    /// topics of the parent topic. Such a group must scan for lite topics with messages. Returns
    /// true if a step of that scan is due. The caller should then call [`Self::continue_scan`].
    ///
    /// If `attempt_id` is the same as in the client's previous pop, the client did not receive the
    /// previous response. The lite topics of that response then become ready again.
    ///
    /// # Errors
    ///
    /// Fails if there is no room for a new client of a wildcard group.
    pub fn begin_pop(
        &self,
        key: LiteClientKey<'_>,
        user: Option<&str>,
        is_wildcard: bool,
        attempt_id: &str,
        connection_id: u64,
    ) -> Result<bool, LiteQuotaExceeded> {
        self.update(|table| {
            // A wildcard client never subscribes, so its first pop adds it to the table.
            if is_wildcard {
                table.check_room_for_client(key, user)?;
                table.insert_client(key);
                table.charge_to_user(key, user);
            }

            let Some(group) = table.group_mut(key.parent_topic, key.group) else {
                return Ok(false);
            };
            if let Some(client) = group.clients.get_mut(key.client_id) {
                client.last_access_at = self.clock.monotonic();

                // Eviction notices need a connection. Use the pop's if none is known yet.
                if client.connection_id == UNKNOWN_CONNECTION_ID {
                    client.connection_id = connection_id;
                }

                client.mark_repeated_attempt_ready(attempt_id, is_wildcard);
            }

            // The clients of a wildcard group share `wildcard_ready_topics`. A group's config can
            // change, so create or drop that list to match `is_wildcard`.
            let needs_scan = if is_wildcard {
                let ready_topics = group.wildcard_ready_topics.get_or_insert_default();
                ready_topics.is_scan_due()
            } else {
                group.wildcard_ready_topics = None;
                false
            };
            Ok(needs_scan)
        })
    }

    /// Takes the next lite topic that may have messages for the client.
    pub fn take_ready(&self, key: LiteClientKey<'_>) -> Option<Arc<str>> {
        let mut table = self.table.lock();
        let group = table.group_mut(key.parent_topic, key.group)?;
        let client = group.clients.get_mut(key.client_id)?;
        if client.pending_offset_change_count > 0 {
            return None;
        }
        client
            .ready
            .take()
            .or_else(|| group.wildcard_ready_topics.as_mut()?.ready.take())
    }

    /// Undoes [`Self::take_ready`]: returns a lite topic to the ready list when a pop could not
    /// finish processing the topic.
    pub fn put_back(&self, key: LiteClientKey<'_>, name: Arc<str>) {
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

    /// Records that a pop attempt of the client has received messages from these lite topics.
    pub fn note_delivery(&self, key: LiteClientKey<'_>, attempt: &str, names: Vec<Arc<str>>) {
        if let Some(client) = self.table.lock().client_mut(key) {
            client.last_consume_at = Some(self.clock.monotonic());
            client.last_pop_attempt = (attempt.into(), names);
        }
    }

    /// Wakes a suspended pop of the client, if its ready list is not empty or a scan is due.
    pub fn wake_if_ready(&self, key: LiteClientKey<'_>, suspended_polls: &PullRequestHoldService) {
        let table = self.table.lock();
        let Some(group) = table.group(key.parent_topic, key.group) else {
            return;
        };

        let has_work = match &group.wildcard_ready_topics {
            Some(wildcard) => wildcard.has_work(),
            None => group
                .clients
                .get(key.client_id)
                .is_some_and(|client| client.ready.len() > 0),
        };
        if has_work {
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
        let wildcard_lens =
            groups.filter_map(|group| Some(group.wildcard_ready_topics.as_ref()?.ready.len()));
        let client_lens = table.all_clients().map(|(_, client)| client.ready.len());
        wildcard_lens.chain(client_lens).sum()
    }

    /// The group and the client id of each client that consumes this lite topic, including the
    /// clients of wildcard groups.
    pub fn subscribers(&self, parent: &str, name: &str) -> Vec<(String, String)> {
        let table = self.table.lock();
        let Some(groups) = table.groups_by_parent_topic.get(parent) else {
            return Vec::new();
        };

        let mut subscribers = Vec::new();
        for (group, members) in groups {
            let with_group = |id: &Arc<str>| (group.to_string(), id.to_string());
            if members.wildcard_ready_topics.is_some() {
                subscribers.extend(members.clients.keys().map(with_group));
            } else {
                subscribers.extend(members.subscriber_ids(name).iter().map(with_group));
            }
        }
        subscribers
    }

    /// Whether a client of the group has subscribed to the lite topic by its name.
    pub fn has_subscriber(&self, parent: &str, group: &str, name: &str) -> bool {
        let table = self.table.lock();
        table
            .group(parent, group)
            .is_some_and(|group| group.client_ids_by_lite_topic.contains_key(name))
    }

    /// The details of a client for admin tools, or `None` if the client is not in the table.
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

    pub(crate) fn take_unlogged(&self) -> Vec<LiteSubscriptionRow> {
        std::mem::take(&mut self.table.lock().pending_state_log_rows)
    }

    /// Returns the rows for a snapshot of the state log. Also discards the pending rows, which are
    /// the changes that are not logged yet, because the snapshot already includes those changes.
    pub(crate) fn snapshot_rows(&self) -> Vec<LiteSubscriptionRow> {
        use LiteSubscriberStatus::{Evicted, Subscribed};
        let mut table = self.table.lock();
        table.pending_state_log_rows.clear();

        let mut rows = Vec::new();
        for (key, client) in table.all_clients() {
            rows.extend(LiteSubscriptionRow::for_topics(
                key,
                Evicted,
                &client.evicted_topics,
            ));
            rows.extend(LiteSubscriptionRow::for_topics(
                key,
                Subscribed,
                &client.subscribed_topics,
            ));
        }
        rows
    }

    /// Applies rows from the state log. The rows of a snapshot replace the whole table.
    pub(crate) fn apply_logged(&self, rows: &[LiteSubscriptionRow], is_snapshot: bool) {
        self.update(|table| {
            if is_snapshot {
                *table = TableInner {
                    user_caps: table.user_caps,
                    ..TableInner::default()
                };
            }
            for row in rows {
                table.apply(row);
                table.remove_client_if_empty(row.key());
            }
        });
    }
}
