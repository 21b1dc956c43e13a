//! Topics, consumer groups and users as objects (`RocketTopic`, `RocketConsumerGroup`,
//! `RocketUser`): decides what each broker has to change, and what the status of each object says.
//!
//! An object sets only the fields that its spec has; everything else stays as a broker has it. If
//! several objects have the same name in RocketMQ, the oldest one counts. Topics and groups without
//! an object are not touched.
//!
//! There are no finalizers, so nobody waits for the operator when an object is deleted. Instead,
//! the operator notes the names that are to be deleted with their objects, and looks for those that
//! have no object any more.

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
use self::placement::{awaits_all_groups, template};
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

/// What an object stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MetadataResourceKind {
    Topic,
    ConsumerGroup,
    User,
}

impl MetadataResourceKind {
    /// For messages.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::ConsumerGroup => "consumer group",
            Self::User => "user",
        }
    }

    /// The kind of the object.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Topic => "RocketTopic",
            Self::ConsumerGroup => "RocketConsumerGroup",
            Self::User => "RocketUser",
        }
    }

    fn name_field(self) -> &'static str {
        match self {
            Self::Topic => "spec.topic",
            Self::ConsumerGroup => "spec.group",
            Self::User => "spec.user",
        }
    }
}

/// An object that stands for a topic or a consumer group.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredMetadata {
    /// `metadata.name`.
    pub object: String,
    pub namespace: String,
    /// Whether its cluster is in another namespace.
    pub is_tenant: bool,
    /// Whether its name has not been recorded for its namespace before: see [`tenants`].
    has_new_claim: bool,
    /// Whether it stands in for an object that cannot be read: see [`placeholder`].
    pub is_placeholder: bool,
    pub uid: Option<String>,
    pub created: Option<Time>,
    pub generation: Option<i64>,
    /// The name in RocketMQ.
    pub name: String,
    /// The fields that the spec has.
    patch: MetadataPatch,
    pub when_deleted: VolumeRetentionPolicy,
    /// The Secret that the operator writes for a user. Its password becomes part of the patch.
    pub secret: Option<String>,
    /// Where that password comes from, unless the operator makes it.
    pub password_secret: Option<PasswordSecretReference>,
    pub options: UserSecretOptions,
    pub problem: Option<MetadataProblem>,
    pub status: Option<MetadataResourceStatus>,
}

/// Why an object cannot become ready, whatever the brokers do. Each has a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataProblem {
    /// Another program may still deliver it.
    WaitsForSecret(String),
    SecretNotUsable(String),
    /// A tenant asks for what it may not have.
    NotAllowed(String),
    QuotaExceeded(String),
    WaitsForBrokers(String),
}

impl MetadataProblem {
    /// The condition that is true meanwhile, its reason and its message.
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
        let (outlook, reason, message) = self.parts();
        vec![
            ConditionUpdate::new(READY, false, reason, message),
            ConditionUpdate::new(outlook, true, reason, message),
        ]
    }
}

/// A kind of object that stands for something in the brokers.
pub trait MetadataCustomResource {
    const KIND: MetadataResourceKind;
    fn cluster(&self) -> &ClusterReference;
    fn declaration(&self) -> DesiredMetadata;
}

impl MetadataCustomResource for RocketTopic {
    const KIND: MetadataResourceKind = MetadataResourceKind::Topic;

    fn cluster(&self) -> &ClusterReference {
        &self.spec.cluster_ref
    }

    fn declaration(&self) -> DesiredMetadata {
        let spec = &self.spec;
        let permission = spec.permission.map(|permission| match permission {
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
        let cleanup = spec.cleanup_policy.map(|policy| match policy {
            CleanupPolicy::Delete => DELETE,
            CleanupPolicy::Compaction => COMPACTION,
        });
        let patch = MetadataPatch::Topic(TopicPatch {
            queues: spec.queues,
            perm: permission,
            message_type,
            order_placement: spec.order_placement.map(|placement| match placement {
                OrderPlacement::Cluster => PLACEMENT_CLUSTER,
                OrderPlacement::Broker => PLACEMENT_BROKER,
            }),
            cleanup_policy: cleanup,
            lite_expiration_minutes: spec.lite_topic_expiration.map(expiration_minutes),
            quota: spec.quota.as_ref().map(Quota::from),
        });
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

/// The value of [`protocol::lite::EXPIRATION`].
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

/// The permissions as brokers return them: one for each resource.
fn permissions(spec: &RocketUserSpec) -> Vec<PolicyEntryInfo> {
    let tools = if spec.consume.is_empty() {
        Vec::new()
    } else {
        vec![TOOLS_GROUP.to_owned()]
    };
    let mut all = BTreeMap::new();
    for (names, kind, action) in [
        (&spec.publish, "Topic", "Pub"),
        (&spec.consume, "Topic", "Sub"),
        // Consumers ask where a queue begins and ends.
        (&spec.consume, "Topic", "Get"),
        (&spec.consumer_groups, "Group", "Sub"),
        // For the group's progress, which the console shows.
        (&spec.consumer_groups, "Group", "Get"),
        // Tools and the console read messages as this group.
        (&tools, "Group", "Sub"),
    ] {
        for name in names {
            let entry = all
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
        all.insert(permission.resource.clone(), entry);
    }
    all.into_values().collect()
}

/// The cluster of an object that cannot be read, and what stands in for the object: it owns the
/// name and keeps what is recorded about it, but changes nothing. `None` if not even the cluster
/// and the name can be read.
pub fn placeholder<K: MetadataCustomResource + DeserializeOwned>(
    metadata: &ObjectMeta,
    spec: &Value,
) -> Option<(ClusterReference, DesiredMetadata)> {
    let name = K::KIND.name_field().strip_prefix("spec.")?;
    let mut known = json!({"clusterRef": spec["clusterRef"], name: spec[name]});
    if spec["whenDeleted"] == json!(VolumeRetentionPolicy::Delete) {
        known["whenDeleted"] = spec["whenDeleted"].clone();
    }
    let object: K = serde_json::from_value(json!({"metadata": metadata, "spec": known})).ok()?;
    let declaration = DesiredMetadata {
        is_placeholder: true,
        ..object.declaration()
    };
    Some((object.cluster().clone(), declaration))
}

/// The first user of a cluster, whose name and password are in a Secret. No object may have the
/// same name.
pub fn initial_user(secret: &str, name: &str, password: &str) -> DesiredMetadata {
    DesiredMetadata {
        object: secret.to_owned(),
        namespace: String::new(),
        is_tenant: false,
        has_new_claim: false,
        is_placeholder: false,
        uid: None,
        // This makes it the oldest.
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

    /// Of several objects with one name in RocketMQ, the lowest counts.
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

/// A broker group, as far as objects are concerned.
#[derive(Clone, Debug)]
pub struct BrokerGroupMetadata {
    /// The broker name.
    pub name: String,
    /// What its master has under the names of the objects and notes, or why it cannot be read.
    pub table: Result<BrokerMetadataTable, String>,
    /// For the topics of [`shrinking`]: the number of queues up to the last one that has messages.
    pub in_use: BTreeMap<String, i32>,
    /// It is being removed, so nothing new is created there.
    pub leaves: bool,
    /// The status that lists it is behind the spec, so the cluster is about to have other groups.
    pub is_outdated: bool,
    /// The ordered topics that belong here, and those that do not: see [`place_ordered_topics`].
    pub placed: BTreeSet<String>,
    pub without: BTreeSet<String>,
}

impl BrokerGroupMetadata {
    pub fn new(name: &str, table: Result<BrokerMetadataTable, String>) -> Self {
        Self {
            name: name.to_owned(),
            table,
            in_use: BTreeMap::new(),
            leaves: false,
            is_outdated: false,
            placed: BTreeSet::new(),
            without: BTreeSet::new(),
        }
    }

    fn row(&self, name: &str) -> Option<&BrokerMetadataEntry> {
        self.table.as_ref().ok()?.get(name)
    }
}

/// What has to be done.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MetadataReconcilePlan {
    /// The names that are deleted when their objects are gone. They have to be noted before
    /// anything is changed.
    pub notes: BTreeSet<String>,
    pub changes: Vec<PlannedMetadataChange>,
    pub deletions: Vec<PlannedMetadataDeletion>,
}

/// A row that a broker has to create or change.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedMetadataChange {
    /// The broker name.
    pub broker: String,
    pub name: String,
    /// `None` if the broker does not have it.
    pub before: Option<BrokerMetadataEntry>,
    pub after: BrokerMetadataEntry,
}

/// A topic or consumer group whose object was deleted.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedMetadataDeletion {
    pub name: String,
    /// The broker names that have it.
    pub brokers: Vec<String>,
    /// Whether all brokers can be asked. Otherwise it stays noted.
    pub everywhere: bool,
}

/// Decides what the brokers have to change. `noted` are the notes of the last plan.
pub fn plan(
    kind: MetadataResourceKind,
    declarations: &[DesiredMetadata],
    brokers: &[BrokerGroupMetadata],
    noted: &BTreeSet<String>,
) -> MetadataReconcilePlan {
    let mut owners = owners(declarations);
    // It must not keep the account of a deleted object alive, nor take another one along.
    owners.retain(|_, owner| !owner.lacks_account());
    let mut plan = MetadataReconcilePlan::default();
    for (name, owner) in owners.iter().filter(|(_, owner)| !owner.is_placeholder) {
        if owner.when_deleted == VolumeRetentionPolicy::Delete {
            plan.notes.insert((*name).to_owned());
        }
        for broker in brokers {
            let Ok(table) = &broker.table else { continue };
            let before = table.get(*name);
            // Until a group is gone, consumers read from it.
            let is_left_out = broker.leaves
                && kind != MetadataResourceKind::User
                && !broker.placed.contains(*name)
                || broker.without.contains(*name)
                || awaits_all_groups(owner, brokers);
            let is_impossible = owner.lacks_password() && before.is_none()
                || owner.patch.conflicting_cleanup_policy(before).is_some();
            if before.is_none() && is_left_out || is_impossible {
                continue;
            }
            let in_use = broker.in_use.get(*name).copied();
            let base = before.or_else(|| template(brokers, name));
            let after = owner.patch.apply(name, base, in_use);
            if before != Some(&after) {
                plan.changes.push(PlannedMetadataChange {
                    broker: broker.name.clone(),
                    name: (*name).to_owned(),
                    before: before.cloned(),
                    after,
                });
            }
        }
    }
    for name in noted {
        let owner = owners.get(accounts::split(name).0);
        if let Some(owner) = owner.filter(|owner| owner.is_placeholder) {
            if owner.when_deleted == VolumeRetentionPolicy::Delete {
                plan.notes.insert(name.clone());
            }
            continue;
        }
        if owners.contains_key(name.as_str()) {
            continue;
        }
        plan.notes.insert(name.clone());
        let has = |broker: &&BrokerGroupMetadata| broker.row(name).is_some();
        plan.deletions.push(PlannedMetadataDeletion {
            name: name.clone(),
            brokers: brokers.iter().filter(has).map(|b| b.name.clone()).collect(),
            everywhere: brokers.iter().all(|broker| broker.table.is_ok()),
        });
    }
    plan
}

/// The oldest object of each name; those of tenants come last. Objects of the same second are
/// ordered by their names.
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

/// The topics that have more queues to read than their objects ask for. Before these queues are
/// taken away, somebody has to find out which of them still have messages.
pub fn shrinking(declarations: &[DesiredMetadata], table: &BrokerMetadataTable) -> Vec<String> {
    let shrinks = |(name, owner): (&str, &DesiredMetadata)| {
        let wanted = owner.patch.queues()?;
        let there = table.get(name)?.as_topic()?;
        // Producers still write to them otherwise.
        let no_more_writes = there.write_queue_nums <= wanted;
        (no_more_writes && there.read_queue_nums > wanted).then(|| name.to_owned())
    };
    owners(declarations)
        .into_iter()
        .filter_map(shrinks)
        .collect()
}

/// Why a change was not made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataChangeFailure {
    /// The broker has answered that it does not make this change. Otherwise the next attempt may
    /// work.
    pub refused: bool,
    pub why: String,
}

/// The changes that were not made, by broker name and name.
pub type MetadataChangeFailures = BTreeMap<(String, String), MetadataChangeFailure>;

/// Why nothing can be done for a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataReconcileBlocker {
    pub reason: &'static str,
    /// A sentence.
    pub message: String,
}

impl MetadataReconcileBlocker {
    /// Whether the cluster is paused, hibernated or refused, which lasts until a person ends it.
    pub fn is_stopped_by_user(&self) -> bool {
        [PAUSED, HIBERNATED, INVALID_SPEC, CLUSTER_NOT_READABLE].contains(&self.reason)
    }
}

/// The status of an object while nothing can be done.
pub fn blocked_status(
    declaration: &DesiredMetadata,
    held: &MetadataReconcileBlocker,
    now: &Time,
) -> MetadataResourceStatus {
    let ready = ConditionUpdate::new(READY, false, held.reason, &held.message);
    let kind = if held.is_stopped_by_user() {
        STALLED
    } else {
        RECONCILING
    };
    let goes_on = ConditionUpdate::new(kind, true, held.reason, &held.message);
    // The last known numbers stay.
    let last = declaration.status.as_ref();
    let groups = last.and_then(|last| last.ready_broker_groups.zip(last.total_broker_groups));
    let mut status = status_with(declaration, vec![ready, goes_on], groups, now);
    // A deletion is recorded only by a plan.
    if status.when_deleted == Some(VolumeRetentionPolicy::Delete) {
        status.when_deleted = last.and_then(|last| last.when_deleted);
    }
    status
}

/// The status of an object after the changes of a plan were made, other than `failures`. `owners`
/// is the result of [`owners`].
pub fn status(
    kind: MetadataResourceKind,
    declaration: &DesiredMetadata,
    owners: &BTreeMap<&str, &DesiredMetadata>,
    brokers: &[BrokerGroupMetadata],
    failures: &MetadataChangeFailures,
    now: &Time,
) -> MetadataResourceStatus {
    let name = &declaration.name;
    let noun = kind.noun();
    let owner = owners.get(name.as_str());
    if let Some(owner) = owner.filter(|owner| owner.id() != declaration.id()) {
        let other = if owner.is_tenant == declaration.is_tenant {
            let resource = kind.resource();
            let object = &owner.object;
            format!("{resource} {object}, which is older: delete one of the two")
        } else {
            "the namespace of the RocketCluster: choose another name".to_owned()
        };
        let message = format!(
            "{}: the {noun} {name} belongs to {other}",
            kind.name_field()
        );
        let ready = ConditionUpdate::new(READY, false, "NotTheOldest", &message);
        let stalled = ConditionUpdate::new(STALLED, true, "NotTheOldest", &message);
        // The account has the password of the other object now.
        return MetadataResourceStatus {
            credentials: None,
            binding: None,
            ..status_with(declaration, vec![ready, stalled], None, now)
        };
    }
    let reconciled = |says, groups| MetadataResourceStatus {
        credentials: declaration.unrevoked_credentials(),
        ..status_with(declaration, says, groups, now)
    };
    if let Some(problem) = &declaration.problem {
        return reconciled(problem.conditions(), None);
    }
    let mut refused = Vec::new();
    let mut waits = Vec::new();
    let mut left = Vec::new();
    if let Some(secret) = &declaration.secret {
        left.push(format!("its password is in the Secret {secret}"));
    }
    let is_held = awaits_all_groups(declaration, brokers);
    let brokers: Vec<&BrokerGroupMetadata> =
        brokers.iter().filter(|broker| !broker.leaves).collect();
    let mut without = Vec::new();
    for broker in &brokers {
        let own = &broker.name;
        let before = match &broker.table {
            Ok(table) => table.get(name),
            Err(why) => {
                waits.push(why.clone());
                continue;
            }
        };
        if broker.without.contains(name) {
            without.push(own.clone());
            continue;
        }
        if is_held && before.is_none() {
            waits.push(format!(
                "{own} gets an ordered topic only while all groups answer"
            ));
            continue;
        }
        if let Some(there) = declaration.patch.conflicting_cleanup_policy(before) {
            refused.push(format!("spec.cleanupPolicy: {own} has the topic {name} with {there}, and brokers cannot change it: remove the field, or delete the topic first"));
            continue;
        }
        match failures.get(&(own.clone(), name.clone())) {
            Some(failure) if failure.refused => {
                refused.push(format!("{own} refuses the {noun} {name}: {}", failure.why));
            }
            Some(failure) => waits.push(format!("{own} did not answer: {}", failure.why)),
            None => {
                let in_use = broker.in_use.get(name).copied();
                let after = declaration.patch.apply(name, before, in_use);
                let readable = after.as_topic().map_or(0, |topic| topic.read_queue_nums);
                let asked = declaration.patch.queues().unwrap_or(readable);
                if readable > asked {
                    left.push(format!(
                        "consumers still read {readable} queues of {own}, until the messages in them have expired"
                    ));
                }
            }
        }
    }
    let there = brokers.len() - refused.len() - waits.len() - without.len();
    if !without.is_empty() {
        left.push(format!(
            "{} without it, because more queues would change the order of its messages: spec.broker.rebalanceTopics of the RocketCluster can name it",
            match &without[..] {
                [one] => format!("{one} stays"),
                all => format!("{} stay", list(all)),
            }
        ));
    }
    let groups = (count(there), count(brokers.len()));
    let says = if !refused.is_empty() {
        let message = list(&refused);
        vec![
            ConditionUpdate::new(READY, false, "Refused", &message),
            ConditionUpdate::new(STALLED, true, "Refused", &message),
        ]
    } else if !waits.is_empty() {
        let message = format!(
            "the {noun} {name} is on {there} of {} broker groups; the others get it as soon as possible: {}",
            brokers.len(),
            list(&waits)
        );
        vec![
            ConditionUpdate::new(READY, false, "WaitsForBrokers", &message),
            ConditionUpdate::new(RECONCILING, true, "WaitsForBrokers", &message),
        ]
    } else {
        let mut sentences = vec![format!(
            "the {noun} {name} is on {there} of {} broker groups",
            brokers.len()
        )];
        sentences.extend(left);
        vec![ConditionUpdate::new(
            READY,
            true,
            "AsAsked",
            list(&sentences),
        )]
    };
    reconciled(says, Some(groups))
}

fn status_with(
    declaration: &DesiredMetadata,
    says: Vec<ConditionUpdate>,
    ready_and_total_groups: Option<(i32, i32)>,
    now: &Time,
) -> MetadataResourceStatus {
    let last = declaration.status.as_ref();
    let before = last.map_or(&[][..], |status| &status.conditions);
    let conditions = says.into_iter();
    let (ready_broker_groups, total_broker_groups) = ready_and_total_groups.unzip();
    MetadataResourceStatus {
        observed_generation: declaration.generation,
        conditions: conditions
            .map(|say| condition(say, declaration.generation, before, now))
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
    /// Whether the brokers have the object as it asks.
    pub fn is_ready(&self) -> bool {
        let mut all = self.conditions.iter();
        all.any(|condition| condition.type_ == READY && condition.status == "True")
    }

    /// The condition that says why only the user can help.
    pub fn stalled(&self) -> Option<&Condition> {
        self.conditions.iter().find(|c| c.type_ == STALLED)
    }
}

#[cfg(test)]
mod tests;
