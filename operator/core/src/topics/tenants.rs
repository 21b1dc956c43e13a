//! Restricts how topic, consumer group and user objects in other namespaces may use a cluster
//! (`spec.tenants`).
//!
//! A tenant owns the names that begin with its prefix. An object with any other name is rejected.
//! If an object asks for too much, only the allowed part is applied.
//!
//! Each name that a tenant uses is recorded as a claim. Claims have three purposes. A claim counts
//! against the tenant's quota for as long as the name exists in the brokers. It records the
//! namespace of the object that declares the name. And it marks a user as belonging to a tenant.

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt as _;
use protocol::body::PolicyEntryInfo;
use protocol::constants::DLQ_GROUP_TOPIC_PREFIX;
use protocol::quota::Quota;

use super::patch::{ConsumerGroupPatch, MetadataPatch, NEW_TOPIC_QUEUES, TopicPatch, UserPatch};
use super::placement::may_exist;
use super::{
    BrokerGroupMetadata, DesiredMetadata, MetadataProblem, MetadataReconcileBlocker,
    MetadataResourceKind, TOOLS_GROUP, accounts, owners,
};
use crate::api::{RocketCluster, TenantSpec, VolumeRetentionPolicy};
use crate::plan::scaling::COMPACTION;
use crate::status::INVALID_SPEC;
use crate::text::list;
use crate::validate::tenants::conflicts;

/// The maximum `retryQueues` of a tenant's consumer group. Retry queues need a separate limit,
/// because the tenant's quota does not cover them.
const MAX_RETRY_QUEUES: i32 = 8;
/// The ACL actions that a tenant may grant to its users. Any other action would let a user create
/// and change topics, and so bypass the tenant's quota.
const ALLOWED_ACTIONS: [&str; 3] = ["Pub", "Sub", "Get"];
/// The status message of a compacted topic whose tenant may not have one.
const COMPACTION_NOT_ALLOWED: &str = "spec.cleanupPolicy may be Compaction only if spec.tenants of the RocketCluster sets allowCompaction for this namespace";

/// A name that a tenant uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantClaim {
    pub namespace: String,
    /// The number of queues of a topic; 0 for consumer groups and users.
    pub queues: i32,
}

/// The claims for one kind of object (topics, consumer groups or users), by name. The claim of a
/// user covers all accounts of that user.
pub type TenantClaims = BTreeMap<String, TenantClaim>;

/// Returns the reason why an object cannot be reconciled when its namespace has not been granted
/// access to the cluster. The error message does not reveal whether the cluster exists.
pub fn no_grant(namespace: &str, cluster: &str) -> MetadataReconcileBlocker {
    MetadataReconcileBlocker {
        reason: "ClusterNotFound",
        message: format!(
            "the operator sees no RocketCluster {cluster} in {namespace} that has this namespace in spec.tenants"
        ),
    }
}

/// Returns a blocker, which stops all changes, if entries of `spec.tenants` conflict with each
/// other. Without the blocker, a conflicting entry would be treated as if it had been removed, and
/// the users of that tenant would be revoked.
pub fn blocker(cluster: &RocketCluster) -> Option<MetadataReconcileBlocker> {
    (!conflicts(cluster).is_empty()).then(|| MetadataReconcileBlocker {
        reason: INVALID_SPEC,
        message: format!(
            "the RocketCluster {} has an invalid entry in spec.tenants: see its status for details",
            cluster.name_any()
        ),
    })
}

/// Whether `object` is in a namespace whose objects are allowed to use `cluster`.
pub fn has_grant(cluster: &RocketCluster, object: &DesiredMetadata) -> bool {
    !object.is_tenant
        || cluster
            .spec
            .tenants
            .iter()
            .any(|tenant| tenant.namespace == object.namespace)
}

/// The valid tenants of a cluster, by namespace.
pub struct Tenants<'a>(BTreeMap<&'a str, &'a TenantSpec>);

impl<'a> Tenants<'a> {
    pub fn of(cluster: &'a RocketCluster) -> Self {
        let conflicts = conflicts(cluster);
        let entries = cluster.spec.tenants.iter().enumerate();
        let valid_entries = entries.filter(|(index, _)| !conflicts.contains_key(index));
        Self(
            valid_entries
                .map(|(_, t)| (t.namespace.as_str(), t))
                .collect(),
        )
    }

    /// Returns the tenant of `namespace`, if `name` begins with that tenant's prefix.
    fn tenant_owning_name(&self, namespace: &str, name: &str) -> Option<&'a TenantSpec> {
        let tenant = self.0.get(namespace).copied();
        tenant.filter(|tenant| name.starts_with(&tenant.prefix))
    }

    /// Removes each claim whose name is no longer granted to the claim's namespace by
    /// `spec.tenants`.
    ///
    /// `notes` holds the names to delete from the brokers once no Kubernetes object declares them.
    /// If the removed claim is for a user, the name stays in `notes`, so the user will be deleted.
    /// If the claim is for a topic or consumer group, the name is removed from `notes`. The topic
    /// or group then stays in the brokers, whatever its `whenDeleted` says.
    pub fn withdraw(
        &self,
        kind: MetadataResourceKind,
        claims: &mut TenantClaims,
        notes: &mut BTreeSet<String>,
    ) {
        let withdrawn_claims = claims.extract_if(.., |name, claim| {
            self.tenant_owning_name(&claim.namespace, name).is_none()
        });
        for (name, _) in withdrawn_claims {
            if kind != MetadataResourceKind::User {
                notes.remove(&name);
            }
        }
    }

    /// Restricts each tenant's objects to what the tenant is allowed. A *tenant* is another
    /// namespace that may declare topics, consumer groups and users for this cluster.
    ///
    /// Also records the objects' names in `claims`. A *claim* makes a name count against its
    /// tenant's quota.
    ///
    /// Objects that are rejected entirely are removed from `objects` and returned, with their
    /// `problem` set. `claims` must hold all existing claims for resources of this `kind`.
    pub fn admit(
        &self,
        kind: MetadataResourceKind,
        objects: &mut Vec<DesiredMetadata>,
        claims: &mut TenantClaims,
    ) -> Vec<DesiredMetadata> {
        let mut rejected = self.extract_forbidden_names(kind, objects);
        rejected.extend(self.extract_new_compacted_topics(objects, claims));

        // Remember which names are already claimed, to recognize the new claims afterwards.
        let claimed_before: BTreeSet<String> = objects
            .iter()
            .map(|object| &object.name)
            .filter(|name| claims.contains_key(*name))
            .cloned()
            .collect();

        // Claim the remaining names, as far as the quotas allow.
        let quota_errors = self.claim_within_quotas(kind, objects, claims);

        // Restrict each object to what its tenant is allowed.
        for object in objects.iter_mut().filter(|object| object.is_tenant) {
            object.has_new_claim = !claimed_before.contains(&object.name);
            if let Some(tenant) = self.0.get(&*object.namespace) {
                confine(object, tenant);
            }

            // If the quota has no room for the object, report that. A topic then keeps the number
            // of queues in its existing claim.
            if let Some(message) = quota_errors.get(&object.name) {
                object.problem = Some(MetadataProblem::QuotaExceeded(message.clone()));
                if let MetadataPatch::Topic(patch) = &mut object.patch {
                    patch.queues = claims.get(&object.name).map(|claim| claim.queues);
                }
            }
        }

        // Reject the objects that exceed the quota and have no existing claim.
        rejected.extend(objects.extract_if(.., |object| {
            quota_errors.contains_key(&object.name) && !claims.contains_key(&object.name)
        }));
        rejected
    }

    /// Removes and returns each tenant object whose namespace is not in `spec.tenants`, or whose
    /// name lacks the tenant's prefix. Sets the `problem` of these objects.
    fn extract_forbidden_names(
        &self,
        kind: MetadataResourceKind,
        objects: &mut Vec<DesiredMetadata>,
    ) -> Vec<DesiredMetadata> {
        let has_forbidden_name = |object: &mut DesiredMetadata| {
            object.is_tenant
                && self
                    .tenant_owning_name(&object.namespace, &object.name)
                    .is_none()
        };
        let mut rejected = Vec::from_iter(objects.extract_if(.., has_forbidden_name));

        for object in &mut rejected {
            let message = match self.0.get(&*object.namespace) {
                Some(TenantSpec { prefix, .. }) => format!(
                    "{}: the names of this namespace must begin with {prefix}",
                    kind.name_field()
                ),
                None => "this namespace is not in spec.tenants of the RocketCluster".to_owned(),
            };
            object.problem = Some(MetadataProblem::NotAllowed(message));
        }
        rejected
    }

    /// Removes and returns each new compacted topic whose tenant is not allowed to use compaction.
    /// A topic is new if nobody has claimed its name yet. Sets the `problem` of these objects.
    ///
    /// Such a topic must not be created without compaction instead. Its messages would expire, and
    /// brokers cannot change the policy later.
    fn extract_new_compacted_topics(
        &self,
        objects: &mut Vec<DesiredMetadata>,
        claims: &TenantClaims,
    ) -> Vec<DesiredMetadata> {
        let is_rejected = |object: &mut DesiredMetadata| {
            let MetadataPatch::Topic(topic) = &object.patch else {
                return false;
            };
            let tenant = self.0.get(&*object.namespace);
            object.is_tenant
                && !claims.contains_key(&object.name)
                && tenant.is_some_and(|tenant| has_forbidden_compaction(topic, tenant))
        };
        let mut rejected = Vec::from_iter(objects.extract_if(.., is_rejected));

        for object in &mut rejected {
            let message = COMPACTION_NOT_ALLOWED.to_owned();
            object.problem = Some(MetadataProblem::NotAllowed(message));
        }
        rejected
    }

    /// Charges the tenants' objects to the tenants' quotas, older objects first. The charges are
    /// recorded in `claims`: a *claim* makes one name, and a number of queues, count against the
    /// quota of a tenant's namespace.
    ///
    /// Returns the names for which the quota has no room, each with a status message.
    fn claim_within_quotas(
        &self,
        kind: MetadataResourceKind,
        objects: &[DesiredMetadata],
        claims: &mut TenantClaims,
    ) -> BTreeMap<String, String> {
        // Several objects may declare the same name, but only one of them owns the name. Only
        // owners that belong to tenants need claims. If the owner is in the cluster's own
        // namespace, remove any tenant's claim to the name.
        let mut owners = Vec::from_iter(owners(objects).into_values());
        for owner in owners.extract_if(.., |owner| !owner.is_tenant) {
            claims.remove(&owner.name);
        }

        // A placeholder stands for an unreadable object, and claims nothing.
        owners.retain(|owner| !owner.is_placeholder);
        owners.sort_by_key(|owner| owner.rank());

        let mut usage_by_namespace = quota_usage_by_namespace(claims);

        // Create each owner's claim, or add queues to its existing claim, if the tenant's quota has
        // room.
        let mut quota_errors = BTreeMap::new();
        for owner in owners {
            let tenant = self.0[&*owner.namespace];
            let claimed_queues = claims.get(&owner.name).map(|claim| claim.queues);
            let required_queues = queues_to_claim(kind, owner, claimed_queues);
            let is_new_name = claimed_queues.is_none();
            let added_queues = required_queues - claimed_queues.unwrap_or(0);

            let usage = usage_by_namespace
                .entry(owner.namespace.clone())
                .or_default();
            if let Some(limit) = exceeded_limit(kind, tenant, usage, is_new_name, added_queues) {
                let message =
                    format!("spec.tenants of the RocketCluster lets this namespace have {limit}");
                quota_errors.insert(owner.name.clone(), message);
                continue;
            }

            usage.names += i32::from(is_new_name);
            usage.queues += added_queues;
            let namespace = owner.namespace.clone();
            claims.insert(
                owner.name.clone(),
                TenantClaim {
                    namespace,
                    queues: required_queues,
                },
            );
        }

        quota_errors
    }
}

/// How much of its quota a tenant uses, for one kind of object.
#[derive(Default)]
struct QuotaUsage {
    names: i32,
    queues: i32,
}

/// Adds up the names and queues that the `claims` of each namespace use.
fn quota_usage_by_namespace(claims: &TenantClaims) -> BTreeMap<String, QuotaUsage> {
    let mut usage_by_namespace: BTreeMap<String, QuotaUsage> = BTreeMap::new();
    for claim in claims.values() {
        let usage = usage_by_namespace
            .entry(claim.namespace.clone())
            .or_default();
        usage.names += 1;
        usage.queues = usage.queues.saturating_add(claim.queues);
    }
    usage_by_namespace
}

/// Returns the number of queues that the claim for `object` must cover. `claimed_queues` is the
/// number in the existing claim, if there is one.
fn queues_to_claim(
    kind: MetadataResourceKind,
    object: &DesiredMetadata,
    claimed_queues: Option<i32>,
) -> i32 {
    if kind != MetadataResourceKind::Topic {
        return 0;
    }

    // The brokers may still have the queues that were claimed earlier, so keep the claim even if
    // the object now requests fewer queues. Only `count_queues` lowers a claim.
    let requested_or_claimed = object.patch.queues().max(claimed_queues);
    requested_or_claimed.unwrap_or(NEW_TOPIC_QUEUES)
}

/// Returns the limit of the tenant's quota that a new or larger claim would exceed, such as
/// "10 topics". Returns `None` if the quota has room. `usage` does not include the addition yet.
fn exceeded_limit(
    kind: MetadataResourceKind,
    tenant: &TenantSpec,
    usage: &QuotaUsage,
    is_new_name: bool,
    added_queues: i32,
) -> Option<String> {
    let quota = &tenant.quota;
    let max_names = match kind {
        MetadataResourceKind::Topic => quota.topics,
        MetadataResourceKind::ConsumerGroup => quota.consumer_groups,
        MetadataResourceKind::User => quota.users,
    };

    if is_new_name && usage.names >= max_names {
        Some(format!("{max_names} {}s", kind.noun()))
    } else if added_queues > 0 && added_queues > quota.queues - usage.queues {
        Some(format!("{} queues", quota.queues))
    } else {
        None
    }
}

/// Sets the queue count in each topic's claim to the number of queues that the topic has in the
/// brokers, or is about to get.
pub fn count_queues(
    claims: &mut TenantClaims,
    topics: &[DesiredMetadata],
    brokers: &[BrokerGroupMetadata],
) {
    let all_answer = brokers.iter().all(|broker| broker.table.is_ok());
    for (name, owner) in owners(topics) {
        let Some(claim) = claims.get_mut(name) else {
            continue;
        };
        let rows = brokers
            .iter()
            .filter_map(|broker| broker.entry(name)?.as_topic());
        let Some(existing_queues) = rows.map(|topic| topic.write_queue_nums).max() else {
            continue;
        };

        // A broker group that does not answer may have more queues, so the claim's queue count is
        // lowered only while all broker groups answer.
        let minimum = if all_answer {
            owner.patch.queues()
        } else {
            Some(claim.queues)
        };
        claim.queues = existing_queues.max(minimum.unwrap_or(0));
    }
}

/// Cancels the pending deletion of each name whose object now has `whenDeleted: Retain`. To do so,
/// removes the name from `notes`, the set of names to delete from the brokers. A tenant's object
/// can cancel a deletion only if the tenant has claimed the name.
///
/// Use this function when a cluster's brokers are not queried, so that no plan is made for the
/// cluster.
pub fn cancel_deletions(
    objects: &[DesiredMetadata],
    claims: &TenantClaims,
    notes: &mut BTreeSet<String>,
) {
    for (name, owner) in owners(objects) {
        let has_claim = claims
            .get(name)
            .is_some_and(|claim| claim.namespace == owner.namespace);
        let may_decide = !owner.is_tenant || has_claim;
        if owner.when_deleted == VolumeRetentionPolicy::Retain && may_decide {
            notes.remove(name);
        }
    }
}

/// Removes the settings that `tenant` is not allowed to use from `object`, and records the
/// violations as the object's problem.
fn confine(object: &mut DesiredMetadata, tenant: &TenantSpec) {
    let violations = match &mut object.patch {
        MetadataPatch::Topic(topic) => confine_topic(topic, tenant),
        MetadataPatch::ConsumerGroup(group) => confine_consumer_group(group, &tenant.prefix),
        MetadataPatch::User(user) => confine_user(user, tenant),
    };
    if !violations.is_empty() {
        object.problem = Some(MetadataProblem::NotAllowed(list(&violations)));
    }
}

fn has_forbidden_compaction(topic: &TopicPatch, tenant: &TenantSpec) -> bool {
    topic.cleanup_policy == Some(COMPACTION) && !tenant.allow_compaction
}

/// Removes compaction from a topic if its tenant may not use compaction, and returns a sentence
/// that explains the removal. The topic is then not created on brokers that lack it. Brokers that
/// already have the topic keep its cleanup policy, even if that is compaction.
fn confine_topic(topic: &mut TopicPatch, tenant: &TenantSpec) -> Vec<String> {
    if !has_forbidden_compaction(topic, tenant) {
        return Vec::new();
    }
    topic.cleanup_policy = None;
    topic.forbids_creation = true;
    vec![COMPACTION_NOT_ALLOWED.to_owned()]
}

/// Removes the settings that a tenant's consumer group may not have. Returns one explanatory
/// sentence for each removed setting.
fn confine_consumer_group(group: &mut ConsumerGroupPatch, prefix: &str) -> Vec<String> {
    let mut violations = Vec::new();

    if group
        .lite
        .as_ref()
        .is_some_and(|lite| !lite.topic.starts_with(prefix))
    {
        group.lite = None;
        violations.push(format!("spec.lite.topic must begin with {prefix}"));
    }
    if group
        .retry_queues
        .is_some_and(|queues| queues > MAX_RETRY_QUEUES)
    {
        group.retry_queues = None;
        violations.push(format!(
            "spec.retryQueues may be at most {MAX_RETRY_QUEUES}"
        ));
    }

    violations
}

/// Removes the privileges that a tenant's user may not have, and caps the user's quota at the
/// tenant's limits. Returns a status message for each violation.
fn confine_user(user: &mut UserPatch, tenant: &TenantSpec) -> Vec<String> {
    let prefix = &tenant.prefix;
    let mut violations = Vec::new();

    if user.super_user {
        user.super_user = false;
        violations.push("spec.superUser is only for the cluster's own namespace".to_owned());
    }

    let permissions = user.permissions.get_or_insert_default();
    // The operator adds a permission on the consumer group of the admin tools. Drop that
    // permission, because all tenants would share that group's retry topic. This is no violation,
    // because the tenant did not ask for the permission.
    permissions.retain(|entry| entry.resource.strip_prefix("Group:") != Some(TOOLS_GROUP));
    for entry in permissions.extract_if(.., |entry| !is_allowed(entry, prefix)) {
        violations.push(format!(
            "{}: this namespace may allow only Pub, Sub and Get, on topics and groups that begin with {prefix}",
            entry.resource
        ));
    }

    // Set each limit of the user to the tenant's limit, unless the user's own limit is lower.
    let tenant_quota = tenant.quota.per_user.iter().map(Quota::from);
    let mut quota = user.quota.unwrap_or_default();
    for (kind, tenant_limit) in tenant_quota.flat_map(Quota::limits) {
        let capped = quota.get(kind).unwrap_or(tenant_limit).min(tenant_limit);
        quota = quota.with(kind, capped.get());
    }
    user.quota = Some(quota);

    violations
}

/// Whether a tenant with this prefix may give a user this permission.
fn is_allowed(entry: &PolicyEntryInfo, prefix: &str) -> bool {
    let is_own_resource = match entry.resource.split_once(':') {
        Some(("Topic", name)) => name
            .strip_prefix(DLQ_GROUP_TOPIC_PREFIX)
            .unwrap_or(name)
            .starts_with(prefix),
        Some(("Group", name)) => name.starts_with(prefix),
        _ => false,
    };
    let has_allowed_actions = entry
        .actions
        .iter()
        .all(|action| ALLOWED_ACTIONS.contains(&action.as_str()));

    entry.decision == "Deny" || (is_own_resource && has_allowed_actions)
}

/// Returns the account names that the caller must look up in the brokers before it calls
/// [`check_new_users`]. Each password renewal gives a user a new account. For each newly claimed
/// user, the result has the accounts that precede and follow the current account.
pub fn accounts_to_check(users: &[DesiredMetadata]) -> impl Iterator<Item = String> {
    let new_users = users
        .iter()
        .filter(|user| user.has_new_claim && !user.lacks_password());
    new_users
        .flat_map(|user| accounts::predecessors(&user.name).chain(accounts::successors(&user.name)))
}

/// Keeps a tenant from taking over a user that already exists in the brokers. Returns the names of
/// the refused users, whose accounts must not be touched.
///
/// A tenant *claims* a user name by declaring that user, and `claims` records these names. Only
/// users with a new claim are checked.
///
/// A user can have several *accounts* in the brokers, because each password renewal creates a new
/// account. If the brokers already have accounts of a newly claimed user, the tenant must know the
/// password of the latest account. Otherwise the user is refused: its claim is removed from
/// `claims`, and its entries in `desired_accounts` get a `problem`.
pub fn check_new_users(
    desired_accounts: &mut [DesiredMetadata],
    brokers: &[BrokerGroupMetadata],
    claims: &mut TenantClaims,
) -> BTreeSet<String> {
    let user_name_of = |account: &DesiredMetadata| accounts::split(&account.name).0.to_owned();

    // Each newly claimed user counts as refused until one of its accounts passes the check.
    let mut refused_user_names: BTreeSet<String> = desired_accounts
        .iter()
        .filter(|account| account.has_new_claim)
        .map(user_name_of)
        .collect();

    // The *patch* holds the settings that will be sent to the brokers. Take the password out of the
    // patch, and put it back only if the check passes. Without a password, no account is created or
    // overwritten.
    for account in desired_accounts
        .iter_mut()
        .filter(|account| account.has_new_claim)
    {
        let MetadataPatch::User(patch) = &mut account.patch else {
            continue;
        };
        let Some(password) = patch.password.take() else {
            continue;
        };
        match check_account(&account.name, &password, brokers) {
            Ok(()) => {
                patch.password = Some(password);
                refused_user_names.remove(&user_name_of(account));
            }
            Err(problem) => account.problem = Some(problem),
        }
    }

    // During a password renewal, a user also has an entry for its previous account. That entry has
    // no password, so the loop above has skipped it. If the user is refused, set `problem` in that
    // entry too.
    for account in desired_accounts
        .iter_mut()
        .filter(|account| account.has_new_claim)
    {
        if account.problem.is_none() && refused_user_names.contains(&user_name_of(account)) {
            account.problem = Some(name_taken(&account.name));
        }
    }

    claims.retain(|name, _| !refused_user_names.contains(name));
    refused_user_names
}

/// Checks that a tenant may use `account`. On the brokers, `account` must either be unused or
/// already have `password`. In addition, the same user must not have a newer account from a
/// password renewal.
fn check_account(
    account: &str,
    password: &str,
    brokers: &[BrokerGroupMetadata],
) -> Result<(), MetadataProblem> {
    if let Some(why) = brokers.iter().find_map(|b| b.table.as_ref().err()) {
        let message = format!("a tenant gets a new user only while all groups answer: {why}");
        return Err(MetadataProblem::WaitsForBrokers(message));
    }

    // An existing account is the tenant's own if it has `password` on every broker group that has
    // the account. An account that does not exist is free only if the user has no earlier account
    // (`billing` for `billing@2`), because that user may be somebody else's.
    let rows = Vec::from_iter(brokers.iter().filter_map(|b| b.entry(account)?.as_user()));
    let is_free_or_own = if rows.is_empty() {
        !accounts::predecessors(account).any(|earlier| may_exist(brokers, &earlier))
    } else {
        rows.iter()
            .all(|row| row.info.password.as_deref() == Some(password))
    };
    let is_latest = !accounts::successors(account).any(|later| may_exist(brokers, &later));

    if is_free_or_own && is_latest {
        Ok(())
    } else {
        Err(name_taken(account))
    }
}

fn name_taken(account: &str) -> MetadataProblem {
    MetadataProblem::NotAllowed(format!(
        "spec.user: the brokers already have a user {} that does not belong to this object: choose another name, or provide its password in spec.passwordSecretRef",
        accounts::split(account).0
    ))
}

/// Releases the claims for those of `names` that are no longer in use. A name is in use if an
/// object declares it, if `notes` lists it for deletion, or if a broker may still have it.
pub fn release(
    claims: &mut TenantClaims,
    names: &BTreeSet<String>,
    objects: &[DesiredMetadata],
    notes: &BTreeSet<String>,
    brokers: &[BrokerGroupMetadata],
) {
    let in_use: BTreeSet<&str> = objects
        .iter()
        .map(|object| &object.name)
        .chain(notes)
        .map(|name| accounts::split(name).0)
        .collect();
    claims.retain(|name, _| {
        !names.contains(name) || in_use.contains(name.as_str()) || may_exist(brokers, name)
    });
}

#[cfg(test)]
mod tests;
