//! Topics, consumer groups and users as objects (`RocketTopic`, `RocketConsumerGroup`,
//! `RocketUser`): decides what each broker has to change, and what the status of each object says.
//!
//! An object sets only the fields that appear in its spec. All other fields keep the values that
//! the broker has. If several objects have the same name in RocketMQ, the oldest object owns the
//! name. Topics and groups without an object are not touched.
//!
//! There are no finalizers, so deleting an object never waits for the operator. Instead, the
//! operator keeps *notes*: a list of the topics, groups and users that must be deleted together
//! with their objects. When the object of a noted topic, group or user is gone, the operator
//! deletes that topic, group or user from the brokers.

pub mod accounts;
mod patch;
mod placement;
pub mod tenants;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use protocol::body::{PERM_READ, PERM_WRITE, PolicyEntryInfo};
use protocol::constants::{PLACEMENT_BROKER, PLACEMENT_CLUSTER};
use protocol::quota::Quota;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::accounts::UserSecretOptions;
pub use self::patch::{BrokerMetadataEntry, UserAccount};
use self::patch::{ConsumerGroupPatch, DELETE, MetadataPatch, TopicPatch, UserPatch};
pub use self::placement::place_ordered_topics;
use self::placement::{awaits_all_groups, existing_ordered_topic};
use crate::api::{
    CleanupPolicy, ClusterReference, DurationSpec, MessageType, MetadataResourceStatus,
    OrderPlacement, PasswordSecretReference, RocketConsumerGroup, RocketTopic, RocketUser,
    RocketUserSpec, TopicPermission, VolumeRetentionPolicy,
};
use crate::names;
use crate::plan::scaling::{COMPACTION, FIFO};
use crate::status::{
    ConditionUpdate, HIBERNATED, INVALID_SPEC, PAUSED, READY, RECONCILING, STALLED, condition,
    count,
};
use crate::text::list;

/// Reason of a condition: the spec of the cluster has a field that the operator does not know.
pub const CLUSTER_NOT_READABLE: &str = "ClusterNotReadable";

/// The group with which tools and the console read messages.
const TOOLS_GROUP: &str = "TOOLS_CONSUMER";

/// Topics, consumer groups or users of a broker, by name.
pub type BrokerMetadataTable = BTreeMap<String, BrokerMetadataEntry>;

/// The kind of metadata that a Kubernetes object declares: a topic, a consumer group or a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MetadataResourceKind {
    Topic,
    ConsumerGroup,
    User,
}

impl MetadataResourceKind {
    /// The name of this kind in status messages.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::ConsumerGroup => "consumer group",
            Self::User => "user",
        }
    }

    /// The Kubernetes kind of the custom resource, such as `RocketTopic`.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Topic => "RocketTopic",
            Self::ConsumerGroup => "RocketConsumerGroup",
            Self::User => "RocketUser",
        }
    }

    /// The spec field that holds the RocketMQ name of the topic, consumer group or user.
    fn name_field(self) -> &'static str {
        match self {
            Self::Topic => "spec.topic",
            Self::ConsumerGroup => "spec.group",
            Self::User => "spec.user",
        }
    }
}

/// An object that stands for a topic, a consumer group or a user.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredMetadata {
    /// `metadata.name`.
    pub object: String,
    pub namespace: String,
    /// Whether the object belongs to a tenant. That is the case if the object and its RocketCluster
    /// are in different namespaces.
    pub is_tenant: bool,
    /// Whether the object belongs to a tenant that had no claim on this RocketMQ name before the
    /// current reconcile. See [`tenants`].
    has_new_claim: bool,
    /// Whether this is a placeholder for an object that cannot be parsed. See [`placeholder`].
    pub is_placeholder: bool,
    pub uid: Option<String>,
    pub created: Option<Time>,
    pub generation: Option<i64>,
    /// The name of the topic, consumer group or user in RocketMQ.
    pub name: String,
    /// The fields that the object's spec sets, as a patch for the brokers' entries.
    patch: MetadataPatch,
    pub when_deleted: VolumeRetentionPolicy,
    /// The name of the Secret that the operator writes for a user. The password in that Secret
    /// becomes part of `patch`.
    pub secret: Option<String>,
    /// The Secret from which a user's password comes; `None` if the operator generates the
    /// password.
    pub password_secret: Option<PasswordSecretReference>,
    pub options: UserSecretOptions,
    pub problem: Option<MetadataProblem>,
    pub status: Option<MetadataResourceStatus>,
}

/// A problem that keeps an object from becoming ready, regardless of the state of the brokers. Each
/// variant holds a status message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataProblem {
    /// A Secret is missing, but another controller may still deliver it.
    WaitsForSecret(String),
    SecretNotUsable(String),
    /// A tenant's object requests something that its grant does not allow.
    NotAllowed(String),
    QuotaExceeded(String),
    WaitsForBrokers(String),
}

impl MetadataProblem {
    /// Returns the type, the reason and the message of the condition that reports this problem.
    fn parts(&self) -> (&'static str, &'static str, &str) {
        match self {
            Self::WaitsForSecret(message) => (RECONCILING, "WaitsForSecret", message),
            Self::SecretNotUsable(message) => (STALLED, "SecretNotUsable", message),
            Self::NotAllowed(message) => (STALLED, "NotAllowed", message),
            Self::QuotaExceeded(message) => (STALLED, "QuotaExceeded", message),
            Self::WaitsForBrokers(message) => (RECONCILING, "WaitsForBrokers", message),
        }
    }

    pub fn message(&self) -> &str {
        self.parts().2
    }

    fn conditions(&self) -> Vec<ConditionUpdate> {
        let (kind, reason, message) = self.parts();
        vec![
            ConditionUpdate::new(READY, false, reason, message),
            ConditionUpdate::new(kind, true, reason, message),
        ]
    }
}

/// A custom resource that declares a topic, a consumer group or a user.
pub trait MetadataCustomResource {
    const KIND: MetadataResourceKind;
    fn cluster(&self) -> &ClusterReference;
    /// Converts the object into the form that topics, consumer groups and users share.
    fn declaration(&self) -> DesiredMetadata;
}

impl MetadataCustomResource for RocketTopic {
    const KIND: MetadataResourceKind = MetadataResourceKind::Topic;

    fn cluster(&self) -> &ClusterReference {
        &self.spec.cluster_ref
    }

    fn declaration(&self) -> DesiredMetadata {
        let spec = &self.spec;

        // Translate the spec's enums into the values that brokers use.
        let perm = spec.permission.map(|perm| match perm {
            TopicPermission::ReadWrite => PERM_READ | PERM_WRITE,
            TopicPermission::ReadOnly => PERM_READ,
            TopicPermission::WriteOnly => PERM_WRITE,
        });
        let message_type = spec.message_type.map(|kind| match kind {
            MessageType::Normal => "NORMAL",
            MessageType::Fifo => FIFO,
            MessageType::Delay => "DELAY",
            MessageType::Transaction => "TRANSACTION",
            MessageType::Mixed => "MIXED",
            MessageType::Lite => protocol::lite::MESSAGE_TYPE,
        });
        let cleanup_policy = spec.cleanup_policy.map(|policy| match policy {
            CleanupPolicy::Delete => DELETE,
            CleanupPolicy::Compaction => COMPACTION,
        });

        let patch = MetadataPatch::Topic(TopicPatch {
            queues: spec.queues,
            perm,
            message_type,
            order_placement: spec.order_placement.map(|placement| match placement {
                OrderPlacement::Cluster => PLACEMENT_CLUSTER,
                OrderPlacement::Broker => PLACEMENT_BROKER,
            }),
            cleanup_policy,
            lite_expiration_minutes: spec.lite_topic_expiration.map(expiration_minutes),
            quota: spec.quota.as_ref().map(Quota::from),
            forbids_creation: false,
        });

        // Combine the topic's patch with the fields that topics, consumer groups and users have in
        // common.
        declaration(
            &self.metadata,
            &spec.cluster_ref,
            spec.topic.as_ref(),
            patch,
            spec.when_deleted,
            self.status.as_ref(),
        )
    }
}

/// Converts an expiration to the value of [`protocol::lite::EXPIRATION`]: minutes, rounded up, or
/// -1 for an expiration of 0.
fn expiration_minutes(expiration: DurationSpec) -> i64 {
    match expiration.as_secs() {
        0 => -1,
        seconds => (seconds + 59) / 60,
    }
}

impl MetadataCustomResource for RocketConsumerGroup {
    const KIND: MetadataResourceKind = MetadataResourceKind::ConsumerGroup;

    fn cluster(&self) -> &ClusterReference {
        &self.spec.cluster_ref
    }

    fn declaration(&self) -> DesiredMetadata {
        let spec = &self.spec;
        let patch = MetadataPatch::ConsumerGroup(ConsumerGroupPatch {
            enabled: spec.enabled,
            broadcasting: spec.broadcasting,
            ordered: spec.ordered,
            max_retries: spec.max_retries,
            retry_queues: spec.retry_queues,
            lite: spec.lite.clone(),
            quota: spec.quota.as_ref().map(Quota::from),
        });
        declaration(
            &self.metadata,
            &spec.cluster_ref,
            spec.group.as_ref(),
            patch,
            spec.when_deleted,
            self.status.as_ref(),
        )
    }
}

/// Builds a [`DesiredMetadata`] from the fields that all kinds of objects have in common.
fn declaration(
    meta: &ObjectMeta,
    cluster: &ClusterReference,
    name: Option<&String>,
    patch: MetadataPatch,
    when_deleted: VolumeRetentionPolicy,
    status: Option<&MetadataResourceStatus>,
) -> DesiredMetadata {
    let object = meta.name.clone().unwrap_or_default();
    DesiredMetadata {
        name: name.unwrap_or(&object).clone(),
        namespace: meta.namespace.clone().unwrap_or_default(),
        is_tenant: cluster.namespace.is_some() && cluster.namespace != meta.namespace,
        has_new_claim: false,
        is_placeholder: false,
        uid: meta.uid.clone(),
        created: meta.creation_timestamp.clone(),
        generation: meta.generation,
        patch,
        when_deleted,
        secret: None,
        password_secret: None,
        options: UserSecretOptions::default(),
        problem: None,
        status: status.cloned(),
        object,
    }
}

impl MetadataCustomResource for RocketUser {
    const KIND: MetadataResourceKind = MetadataResourceKind::User;

    fn cluster(&self) -> &ClusterReference {
        &self.spec.cluster_ref
    }

    fn declaration(&self) -> DesiredMetadata {
        let spec = &self.spec;
        let patch = MetadataPatch::User(UserPatch {
            password: None,
            super_user: spec.super_user,
            permissions: Some(permissions(spec)),
            quota: spec.quota.as_ref().map(Quota::from),
        });

        let object = self.metadata.name.as_deref().unwrap_or_default();
        let secret = spec.binding_secret_ref.clone().map(|secret| secret.name);

        DesiredMetadata {
            secret: Some(secret.unwrap_or_else(|| names::user_secret(object))),
            password_secret: spec.password_secret_ref.clone(),
            options: UserSecretOptions {
                renewal: spec.password_renewal.unwrap_or_default(),
                client_certificate: spec.client_certificate,
            },
            ..declaration(
                &self.metadata,
                &spec.cluster_ref,
                spec.user.as_ref(),
                patch,
                VolumeRetentionPolicy::Delete,
                self.status.as_ref(),
            )
        }
    }
}

/// The permissions that a user's spec grants, in the form in which brokers return them: one entry
/// for each resource, sorted by resource.
fn permissions(spec: &RocketUserSpec) -> Vec<PolicyEntryInfo> {
    // Tools and the console read messages as the consumer group `TOOLS_GROUP`. A user who may
    // consume any topic therefore gets access to that group.
    let tools_groups = if spec.consume.is_empty() {
        Vec::new()
    } else {
        vec![TOOLS_GROUP.to_owned()]
    };

    // Turn each name in the spec's lists `publish`, `consume` and `consumerGroups` into actions on
    // a resource. All actions on the same resource go into one entry.
    let mut entries = BTreeMap::new();
    for (names, kind, action) in [
        (&spec.publish, "Topic", "Pub"),
        (&spec.consume, "Topic", "Sub"),
        // Consumers need `Get` to ask where a queue begins and ends.
        (&spec.consume, "Topic", "Get"),
        (&spec.consumer_groups, "Group", "Sub"),
        // The console needs `Get` to show the progress of a consumer group.
        (&spec.consumer_groups, "Group", "Get"),
        (&tools_groups, "Group", "Sub"),
    ] {
        for name in names {
            let entry = entries
                .entry(format!("{kind}:{name}"))
                .or_insert_with_key(|resource| PolicyEntryInfo {
                    resource: resource.clone(),
                    decision: "Allow".to_owned(),
                    ..PolicyEntryInfo::default()
                });
            if !entry.actions.iter().any(|granted| granted == action) {
                entry.actions.push(action.to_owned());
            }
        }
    }

    // An item of `spec.permissions` replaces whatever the lists above grant on the same resource.
    for permission in &spec.permissions {
        let entry = PolicyEntryInfo {
            resource: permission.resource.clone(),
            actions: permission
                .actions
                .iter()
                .map(|action| action.as_str().to_owned())
                .collect(),
            decision: permission.decision.as_str().to_owned(),
            source_ips: permission.source_ips.clone(),
        };
        entries.insert(permission.resource.clone(), entry);
    }

    entries.into_values().collect()
}

/// Builds a placeholder for an object that cannot be parsed. Also returns the reference to the
/// object's cluster.
///
/// The placeholder takes the object's place as the owner of the RocketMQ name. So whatever the
/// operator has recorded about that name is preserved. The placeholder changes nothing in the
/// brokers. Returns `None` if not even the cluster reference and the name can be parsed.
pub fn placeholder<K: MetadataCustomResource + DeserializeOwned>(
    metadata: &ObjectMeta,
    spec: &Value,
) -> Option<(ClusterReference, DesiredMetadata)> {
    let name = K::KIND.name_field().strip_prefix("spec.")?;
    let mut minimal_spec = json!({"clusterRef": spec["clusterRef"], name: spec[name]});
    if spec["whenDeleted"] == json!(VolumeRetentionPolicy::Delete) {
        minimal_spec["whenDeleted"] = spec["whenDeleted"].clone();
    }

    let object: K =
        serde_json::from_value(json!({"metadata": metadata, "spec": minimal_spec})).ok()?;
    let declaration = DesiredMetadata {
        is_placeholder: true,
        ..object.declaration()
    };
    Some((object.cluster().clone(), declaration))
}

/// Builds the declaration of a cluster's initial user, whose name and password come from a Secret.
/// No `RocketUser` may have the same user name.
pub fn initial_user(secret: &str, name: &str, password: &str) -> DesiredMetadata {
    DesiredMetadata {
        object: secret.to_owned(),
        namespace: String::new(),
        is_tenant: false,
        has_new_claim: false,
        is_placeholder: false,
        uid: None,
        // The initial user has no creation time. So it counts as older than all objects, and always
        // owns its user name.
        created: None,
        generation: None,
        name: name.to_owned(),
        patch: MetadataPatch::User(UserPatch {
            password: Some(password.to_owned()),
            super_user: true,
            permissions: None,
            quota: None,
        }),
        when_deleted: VolumeRetentionPolicy::Retain,
        secret: None,
        password_secret: None,
        options: UserSecretOptions::default(),
        problem: None,
        status: None,
    }
}

impl DesiredMetadata {
    /// Namespace and name of the object.
    pub fn id(&self) -> (String, String) {
        (self.namespace.clone(), self.object.clone())
    }

    /// Returns a sort key for objects that have the same name in RocketMQ. The object with the
    /// lowest key owns the name.
    fn rank(&self) -> (bool, Option<&Time>, &str) {
        (self.is_tenant, self.created.as_ref(), &self.object)
    }

    /// Adds the password of a user.
    pub fn set_password(&mut self, password: &str) {
        if let MetadataPatch::User(user) = &mut self.patch {
            user.password = Some(password.to_owned());
        }
    }
}

/// A broker group, with its topics, consumer groups or users.
#[derive(Clone, Debug)]
pub struct BrokerGroupMetadata {
    /// The broker name.
    pub name: String,
    /// The entries that the group's master has, or the reason why they cannot be read. The table
    /// contains only names that have a Kubernetes object or are noted for deletion.
    pub table: Result<BrokerMetadataTable, String>,
    /// The number of queues in use, for each topic that [`shrinking`] returns. A queue counts as in
    /// use if it has messages, or if a queue with a higher id has messages.
    pub queues_in_use: BTreeMap<String, i32>,
    /// Whether the group is being removed. Such a group gets no new entries, except for users and
    /// for the ordered topics that belong on it.
    pub is_leaving: bool,
    /// Whether the information about this group comes from a cluster status that does not reflect
    /// the cluster's current spec yet. If so, broker groups may be about to be added or removed.
    pub is_outdated: bool,
    /// The ordered topics that belong on this group; see [`place_ordered_topics`].
    pub placed_topics: BTreeSet<String>,
    /// The ordered topics that must stay off this group.
    pub excluded_topics: BTreeSet<String>,
}

impl BrokerGroupMetadata {
    pub fn new(name: &str, table: Result<BrokerMetadataTable, String>) -> Self {
        Self {
            name: name.to_owned(),
            table,
            queues_in_use: BTreeMap::new(),
            is_leaving: false,
            is_outdated: false,
            placed_topics: BTreeSet::new(),
            excluded_topics: BTreeSet::new(),
        }
    }

    fn entry(&self, name: &str) -> Option<&BrokerMetadataEntry> {
        self.table.as_ref().ok()?.get(name)
    }
}

/// The changes that make the brokers match the objects.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MetadataReconcilePlan {
    /// The names of the topics, consumer groups or users that must be deleted from the brokers once
    /// their Kubernetes objects are deleted. The caller must store these names before it changes
    /// any broker.
    pub noted_names: BTreeSet<String>,
    pub changes: Vec<PlannedMetadataChange>,
    pub deletions: Vec<PlannedMetadataDeletion>,
}

/// A topic, consumer group or user that must be created or changed on one broker.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedMetadataChange {
    /// The broker name.
    pub broker: String,
    pub name: String,
    /// The broker's current entry; `None` if it has none.
    pub before: Option<BrokerMetadataEntry>,
    pub after: BrokerMetadataEntry,
}

/// A topic or consumer group whose object was deleted.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedMetadataDeletion {
    pub name: String,
    /// The names of the broker groups that still have the topic or consumer group.
    pub brokers: Vec<String>,
    /// Whether all broker groups could be queried, so that `brokers` is complete. If not, the name
    /// stays noted for deletion, and the deletion is retried later.
    pub all_groups_answered: bool,
}

/// Decides which entries the brokers have to create, change and delete, so that they match
/// `declarations`. Each declaration is a Kubernetes object that stands for one name in RocketMQ: a
/// topic, a consumer group or a user.
///
/// Some entries must be deleted from the brokers when their object is deleted. The plan *notes* the
/// name of such an entry, so that the name is still known once the object is gone. `noted_names`
/// has the names that the previous plan has noted. The caller passes the noted names of the
/// returned plan to the next call.
pub fn plan(
    kind: MetadataResourceKind,
    declarations: &[DesiredMetadata],
    brokers: &[BrokerGroupMetadata],
    noted_names: &BTreeSet<String>,
) -> MetadataReconcilePlan {
    // Several objects may declare the same name. Only one of them, the owner, takes effect.
    let mut owners = owners(declarations);

    // Some user objects have never had an account and cannot get one now. Do not let such an object
    // own its user name. If the brokers have an account with that name, this object did not create
    // it, and owning it would do harm:
    // - If the account belongs to somebody else, deleting this object would delete that account.
    // - If the account is left from a deleted object, this object would prevent its deletion.
    owners.retain(|_, owner| !owner.lacks_account());

    // A *placeholder* stands in for an object that exists but cannot be parsed. For each owner that
    // is not a placeholder, create or update the entry. Also note the name, if the entry is to be
    // deleted with the object.
    let mut plan = MetadataReconcilePlan::default();
    for (name, owner) in owners.iter().filter(|(_, owner)| !owner.is_placeholder) {
        if owner.when_deleted == VolumeRetentionPolicy::Delete {
            plan.noted_names.insert((*name).to_owned());
        }
        let changes = brokers
            .iter()
            .filter_map(|broker| plan_change(kind, owner, broker, brokers));
        plan.changes.extend(changes);
    }

    // Delete each noted name that no longer has an object.
    for name in noted_names {
        // A placeholder stands for an object that exists but cannot be parsed. If a placeholder
        // owns the name, delete nothing, and keep the name noted for deletion. A user's numbered
        // accounts (`name@2` and so on) belong to the object that declares their `base_name`.
        let (base_name, _) = accounts::split(name);
        let placeholder = owners.get(base_name).filter(|owner| owner.is_placeholder);
        if let Some(placeholder) = placeholder {
            if placeholder.when_deleted == VolumeRetentionPolicy::Delete {
                plan.noted_names.insert(name.clone());
            }
            continue;
        }

        // The loop above has handled the names that still have a readable object.
        let has_object = owners.contains_key(name.as_str());
        if has_object {
            continue;
        }

        // The object is gone, so plan the deletion. The name stays noted until the caller has
        // deleted it from all groups.
        let groups_with_entry = brokers.iter().filter(|broker| broker.entry(name).is_some());
        plan.noted_names.insert(name.clone());
        plan.deletions.push(PlannedMetadataDeletion {
            name: name.clone(),
            brokers: groups_with_entry
                .map(|broker| broker.name.clone())
                .collect(),
            all_groups_answered: brokers.iter().all(|broker| broker.table.is_ok()),
        });
    }

    plan
}

/// Plans the change that makes the broker group `broker` match `declaration`, which is the
/// Kubernetes object for a topic, a consumer group or a user. Returns `None` if no change is
/// needed, or if no change is possible now.
fn plan_change(
    kind: MetadataResourceKind,
    declaration: &DesiredMetadata,
    broker: &BrokerGroupMetadata,
    all_brokers: &[BrokerGroupMetadata],
) -> Option<PlannedMetadataChange> {
    let name = &declaration.name;

    // The table is an error if the broker group did not answer. Nothing can be planned then.
    let table = broker.table.as_ref().ok()?;
    let current_entry = table.get(name);

    // A broker cannot change the cleanup policy of an existing topic.
    let conflicting_policy = declaration.patch.conflicting_cleanup_policy(current_entry);
    if conflicting_policy.is_some() {
        return None;
    }

    // The declared fields are applied to a base: the current entry, or `None` for the defaults.
    let base_entry = match current_entry {
        Some(entry) => Some(entry),
        None if !may_create_entry(kind, declaration, broker, all_brokers) => return None,
        // An ordered topic that another group has is created from that group's entry, which may
        // have settings that the declaration omits.
        None => existing_ordered_topic(all_brokers, name),
    };

    // Do not create a tenant's topic if it asks for a cleanup policy that the tenant may not use.
    // The topic would get the default policy, which brokers cannot change later. The exception is a
    // topic that is created from an existing entry (`base_entry`).
    let has_forbidden_policy =
        matches!(&declaration.patch, MetadataPatch::Topic(topic) if topic.forbids_creation);
    if base_entry.is_none() && has_forbidden_policy {
        return None;
    }

    // `queues_in_use` keeps the patch from removing queues that still have messages.
    let queues_in_use = broker.queues_in_use.get(name).copied();
    let desired_entry = declaration.patch.apply(name, base_entry, queues_in_use);
    if current_entry == Some(&desired_entry) {
        return None;
    }

    Some(PlannedMetadataChange {
        broker: broker.name.clone(),
        name: name.clone(),
        before: current_entry.cloned(),
        after: desired_entry,
    })
}

/// Whether the entry for `declaration` may be created on the broker group `broker` now.
fn may_create_entry(
    kind: MetadataResourceKind,
    declaration: &DesiredMetadata,
    broker: &BrokerGroupMetadata,
    all_brokers: &[BrokerGroupMetadata],
) -> bool {
    let name = &declaration.name;

    // A broker group that is being removed gets a new entry only for a user, or for an ordered
    // topic that is placed on this group. It needs the users because consumers must be able to read
    // from the group until the group is gone.
    let is_needed_while_leaving =
        kind == MetadataResourceKind::User || broker.placed_topics.contains(name);
    if broker.is_leaving && !is_needed_while_leaving {
        return false;
    }
    if broker.excluded_topics.contains(name) {
        return false;
    }
    !awaits_all_groups(declaration, all_brokers) && !declaration.lacks_password()
}

/// Returns the object that owns each RocketMQ name. An object in the cluster's own namespace wins
/// over the objects of tenants. Otherwise the oldest object wins. Objects that were created in the
/// same second are ordered by their object names.
pub fn owners(declarations: &[DesiredMetadata]) -> BTreeMap<&str, &DesiredMetadata> {
    let mut owners: BTreeMap<&str, &DesiredMetadata> = BTreeMap::new();
    for declaration in declarations {
        let owner = owners.entry(&declaration.name).or_insert(declaration);
        if declaration.rank() < owner.rank() {
            *owner = declaration;
        }
    }
    owners
}

/// Returns the topics whose read queues must be reduced. Such a topic has more read queues than its
/// object specifies, and its write queues have already been reduced. Before the surplus read queues
/// are removed, the caller has to find out which of them still have messages.
pub fn shrinking(declarations: &[DesiredMetadata], table: &BrokerMetadataTable) -> Vec<String> {
    let shrinks = |(name, owner): (&str, &DesiredMetadata)| {
        let desired_queues = owner.patch.queues()?;
        let topic = table.get(name)?.as_topic()?;
        // As long as the topic has more write queues than desired, producers still write to the
        // surplus queues.
        let no_more_writes = topic.write_queue_nums <= desired_queues;
        (no_more_writes && topic.read_queue_nums > desired_queues).then(|| name.to_owned())
    };
    owners(declarations)
        .into_iter()
        .filter_map(shrinks)
        .collect()
}

/// Why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataChangeFailure {
    /// Whether the broker has rejected the change. If this is false, a retry may succeed.
    pub refused: bool,
    pub why: String,
}

/// The changes that were not made. The key is a pair: the broker name, and the name of the topic,
/// consumer group or user.
pub type MetadataChangeFailures = BTreeMap<(String, String), MetadataChangeFailure>;

/// Why the topics, consumer groups and users of a cluster cannot be reconciled now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataReconcileBlocker {
    pub reason: &'static str,
    /// A sentence for the status.
    pub message: String,
}

impl MetadataReconcileBlocker {
    /// Whether the cluster is paused, is hibernated, or has a rejected spec. Only the user can end
    /// these states.
    pub fn is_stopped_by_user(&self) -> bool {
        [PAUSED, HIBERNATED, INVALID_SPEC, CLUSTER_NOT_READABLE].contains(&self.reason)
    }
}

/// The status of an object while its cluster blocks all changes.
pub fn blocked_status(
    declaration: &DesiredMetadata,
    blocker: &MetadataReconcileBlocker,
    now: &Time,
) -> MetadataResourceStatus {
    let ready = ConditionUpdate::new(READY, false, blocker.reason, &blocker.message);
    let kind = if blocker.is_stopped_by_user() {
        STALLED
    } else {
        RECONCILING
    };
    let progress = ConditionUpdate::new(kind, true, blocker.reason, &blocker.message);

    // Keep the last known counts of ready and total broker groups.
    let last = declaration.status.as_ref();
    let groups = last.and_then(|last| last.ready_broker_groups.zip(last.total_broker_groups));
    let mut status = status_with(declaration, vec![ready, progress], groups, now);

    // `whenDeleted: Delete` takes effect only after a plan has added the name to the list of names
    // to delete. No plan runs while the cluster is blocked. So the status keeps its previous value
    // of `whenDeleted`.
    if status.when_deleted == Some(VolumeRetentionPolicy::Delete) {
        status.when_deleted = last.and_then(|last| last.when_deleted);
    }

    status
}

/// The status of an object after a plan was carried out.
///
/// `failures` are the changes of that plan that were not made. `owners` is the result of
/// [`owners`].
pub fn status(
    kind: MetadataResourceKind,
    declaration: &DesiredMetadata,
    owners: &BTreeMap<&str, &DesiredMetadata>,
    brokers: &[BrokerGroupMetadata],
    failures: &MetadataChangeFailures,
    now: &Time,
) -> MetadataResourceStatus {
    if let Some(owner) = owners.get(declaration.name.as_str())
        && owner.id() != declaration.id()
    {
        return name_conflict_status(kind, declaration, owner, now);
    }

    let reconciled = |updates, groups| MetadataResourceStatus {
        credentials: declaration.unrevoked_credentials(),
        ..status_with(declaration, updates, groups, now)
    };
    if let Some(problem) = &declaration.problem {
        return reconciled(problem.conditions(), None);
    }

    let findings = GroupFindings::collect(kind, declaration, brokers, failures);
    let groups = (count(findings.ready_groups()), count(findings.total_groups));
    reconciled(findings.conditions(kind, declaration), Some(groups))
}

/// Returns the status of `declaration` when another object, `owner`, declares the same name in
/// RocketMQ and takes precedence.
fn name_conflict_status(
    kind: MetadataResourceKind,
    declaration: &DesiredMetadata,
    owner: &DesiredMetadata,
    now: &Time,
) -> MetadataResourceStatus {
    // A *tenant's* object is one outside the RocketCluster's namespace. An object inside that
    // namespace wins over a tenant's object. Between two objects of the same sort, the older one
    // wins.
    let is_decided_by_age = owner.is_tenant == declaration.is_tenant;
    let owner_and_remedy = if is_decided_by_age {
        let resource = kind.resource();
        let object = &owner.object;
        format!("{resource} {object}, which is older: delete one of the two")
    } else {
        "the namespace of the RocketCluster: choose another name".to_owned()
    };
    let message = format!(
        "{}: the {} {} belongs to {owner_and_remedy}",
        kind.name_field(),
        kind.noun(),
        declaration.name
    );
    let ready = ConditionUpdate::new(READY, false, "NotTheOldest", &message);
    let stalled = ConditionUpdate::new(STALLED, true, "NotTheOldest", &message);

    // If the objects declare a user, that user now has the password of `owner`. So `declaration` no
    // longer has valid credentials.
    MetadataResourceStatus {
        credentials: None,
        binding: None,
        ..status_with(declaration, vec![ready, stalled], None, now)
    }
}

/// The state of one topic, consumer group or user across the broker groups: how many groups have
/// it, and why the others do not. Broker groups that are being removed are left out.
#[derive(Default)]
struct GroupFindings {
    total_groups: usize,
    /// A sentence for each group that rejects the object.
    refusals: Vec<String>,
    /// A sentence for each group that is expected to get the object later.
    waits: Vec<String>,
    /// A sentence for each group that keeps more read queues than the object asks for.
    surplus_queues: Vec<String>,
    /// For an ordered topic, the names of the broker groups on which it must not be created.
    excluded_groups: Vec<String>,
}

impl GroupFindings {
    fn collect(
        kind: MetadataResourceKind,
        declaration: &DesiredMetadata,
        brokers: &[BrokerGroupMetadata],
        failures: &MetadataChangeFailures,
    ) -> Self {
        let is_creation_held = awaits_all_groups(declaration, brokers);
        let mut findings = Self::default();
        for broker in brokers.iter().filter(|broker| !broker.is_leaving) {
            findings.total_groups += 1;
            findings.add_group(kind, declaration, broker, failures, is_creation_held);
        }
        findings
    }

    /// Compares the broker group `broker` with the declared topic, consumer group or user. Adds at
    /// most one *finding* to `self`, and none if they match. A finding is a reason to wait, a
    /// refusal, or a remark, and later appears in the status of the Kubernetes object.
    ///
    /// `failures` has the changes that were attempted and have failed.
    ///
    /// `is_creation_held` says that `declaration` is an ordered topic that may not be created on
    /// any broker group yet; see [`awaits_all_groups`].
    fn add_group(
        &mut self,
        kind: MetadataResourceKind,
        declaration: &DesiredMetadata,
        broker: &BrokerGroupMetadata,
        failures: &MetadataChangeFailures,
        is_creation_held: bool,
    ) {
        let name = &declaration.name;
        let group = &broker.name;

        // First handle the cases in which no change could be planned: the broker group did not
        // answer, the topic is excluded from the group, the creation is held, or the cleanup policy
        // conflicts.
        let current_entry = match &broker.table {
            Ok(table) => table.get(name),
            Err(why) => {
                self.waits.push(why.clone());
                return;
            }
        };
        if broker.excluded_topics.contains(name) {
            self.excluded_groups.push(group.clone());
            return;
        }
        if is_creation_held && current_entry.is_none() {
            let sentence = format!("{group} gets an ordered topic only while all groups answer");
            self.waits.push(sentence);
            return;
        }
        if let Some(policy) = declaration.patch.conflicting_cleanup_policy(current_entry) {
            self.refusals.push(format!(
                "spec.cleanupPolicy: {group} has the topic {name} with {policy}, and brokers cannot change it: remove the field, or delete the topic first"
            ));
            return;
        }

        // A change was planned, but has failed.
        if let Some(failure) = failures.get(&(group.clone(), name.clone())) {
            let noun = kind.noun();
            let why = &failure.why;
            if failure.refused {
                self.refusals
                    .push(format!("{group} refuses the {noun} {name}: {why}"));
            } else {
                self.waits.push(format!("{group} did not answer: {why}"));
            }
            return;
        }

        // The broker group has the declared entry. One finding is still possible: the declaration
        // may have reduced the number of a topic's queues. The topic then keeps its surplus read
        // queues as long as these queues have messages.
        let queues_in_use = broker.queues_in_use.get(name).copied();
        let planned_entry = declaration.patch.apply(name, current_entry, queues_in_use);
        let read_queues = planned_entry
            .as_topic()
            .map_or(0, |topic| topic.read_queue_nums);
        let declared_queues = declaration.patch.queues().unwrap_or(read_queues);
        if read_queues > declared_queues {
            self.surplus_queues.push(format!(
                "consumers still read {read_queues} queues of {group}, until the messages in them have expired"
            ));
        }
    }

    /// The number of groups that have the object.
    fn ready_groups(&self) -> usize {
        self.total_groups - self.refusals.len() - self.waits.len() - self.excluded_groups.len()
    }

    /// Turns the findings into status conditions. The result always has the condition `Ready`. If
    /// `Ready` is false, the result also has `Stalled` (the change was refused) or `Reconciling`
    /// (the change waits for brokers).
    fn conditions(
        self,
        kind: MetadataResourceKind,
        declaration: &DesiredMetadata,
    ) -> Vec<ConditionUpdate> {
        if !self.refusals.is_empty() {
            let message = list(&self.refusals);
            return vec![
                ConditionUpdate::new(READY, false, "Refused", &message),
                ConditionUpdate::new(STALLED, true, "Refused", &message),
            ];
        }

        let summary = format!(
            "the {} {} is on {} of {} broker groups",
            kind.noun(),
            declaration.name,
            self.ready_groups(),
            self.total_groups
        );
        if !self.waits.is_empty() {
            let message = format!(
                "{summary}; the others get it as soon as possible: {}",
                list(&self.waits)
            );
            return vec![
                ConditionUpdate::new(READY, false, "WaitsForBrokers", &message),
                ConditionUpdate::new(RECONCILING, true, "WaitsForBrokers", &message),
            ];
        }

        // The declared topic, consumer group or user is ready. Extend the summary with details that
        // are useful to know.
        let mut sentences = vec![summary];
        if let Some(secret) = &declaration.secret {
            sentences.push(format!("its password is in the Secret {secret}"));
        }
        sentences.extend(self.surplus_queues);
        if !self.excluded_groups.is_empty() {
            let subject_and_verb = match &self.excluded_groups[..] {
                [group] => format!("{group} stays"),
                groups => format!("{} stay", list(groups)),
            };
            sentences.push(format!(
                "{subject_and_verb} without it, because more queues would change the order of its messages: to add them anyway, list the topic in spec.broker.rebalanceTopics of the RocketCluster"
            ));
        }

        vec![ConditionUpdate::new(
            READY,
            true,
            "AsAsked",
            list(&sentences),
        )]
    }
}

/// Builds an object's status with the given conditions. The fields `credentials` and `binding` are
/// copied from the previous status.
fn status_with(
    declaration: &DesiredMetadata,
    updates: Vec<ConditionUpdate>,
    ready_and_total_groups: Option<(i32, i32)>,
    now: &Time,
) -> MetadataResourceStatus {
    let last = declaration.status.as_ref();
    let before = last.map_or(&[][..], |status| &status.conditions);
    let (ready_broker_groups, total_broker_groups) = ready_and_total_groups.unzip();

    MetadataResourceStatus {
        observed_generation: declaration.generation,
        conditions: updates
            .into_iter()
            .map(|update| condition(update, declaration.generation, before, now))
            .collect(),
        name: Some(declaration.name.clone()),
        total_broker_groups,
        ready_broker_groups,
        when_deleted: (!matches!(declaration.patch, MetadataPatch::User(_)))
            .then_some(declaration.when_deleted),
        credentials: declaration.credentials().cloned(),
        binding: last.and_then(|status| status.binding.clone()),
    }
}

impl MetadataResourceStatus {
    /// Whether the brokers match the object.
    pub fn is_ready(&self) -> bool {
        self.conditions
            .iter()
            .any(|condition| condition.type_ == READY && condition.status == "True")
    }

    /// The condition `Stalled`, which says why the user has to act.
    pub fn stalled(&self) -> Option<&Condition> {
        self.conditions.iter().find(|c| c.type_ == STALLED)
    }
}

#[cfg(test)]
mod tests;
