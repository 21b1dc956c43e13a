//! What the objects of other namespaces may do with a cluster (`spec.tenants`).
//!
//! A tenant has the names that begin with its prefix. An object with another name does not count.
//! Of one that asks for too much, only what is allowed is applied.
//!
//! Each name that a tenant uses is recorded as a claim. Claims count against the quota for as long
//! as the brokers have the name, tell where the object of a name has to be looked for, and tell a
//! tenant's users from others.

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt as _;
use protocol::body::PolicyEntryInfo;
use protocol::constants::DLQ_GROUP_TOPIC_PREFIX;
use protocol::quota::Quota;

use super::patch::{MetadataPatch, NEW_TOPIC_QUEUES};
use super::placement::may_exist;
use super::{
    BrokerGroupMetadata, DesiredMetadata, MetadataProblem, MetadataReconcileBlocker,
    MetadataResourceKind, TOOLS_GROUP, accounts, owners,
};
use crate::api::{RocketCluster, TenantSpec, VolumeRetentionPolicy};
use crate::status::INVALID_SPEC;
use crate::text::list;
use crate::validate::tenants::conflicts;

/// The most `retryQueues` of a tenant's consumer group. They count against no quota.
const MAX_RETRY_QUEUES: i32 = 8;
/// With other actions, a user could create and change topics past the quota.
const ALLOWED_ACTIONS: [&str; 3] = ["Pub", "Sub", "Get"];

/// A name that a tenant uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantClaim {
    pub namespace: String,
    /// Of a topic; otherwise 0.
    pub queues: i32,
}

/// The claims of one kind, by name. That of a user covers all its accounts.
pub type TenantClaims = BTreeMap<String, TenantClaim>;

/// What the object of a namespace without a grant is told. It is the same if the cluster does not
/// exist.
pub fn no_grant(namespace: &str, cluster: &str) -> MetadataReconcileBlocker {
    MetadataReconcileBlocker {
        reason: "ClusterNotFound",
        message: format!(
            "the operator sees no RocketCluster {cluster} in {namespace} that has this namespace in spec.tenants"
        ),
    }
}

/// Why nothing is changed while entries of `spec.tenants` conflict. Otherwise a mistake in one would
/// count as its removal, and revoke the users of its tenant.
pub fn blocker(cluster: &RocketCluster) -> Option<MetadataReconcileBlocker> {
    (!conflicts(cluster).is_empty()).then(|| MetadataReconcileBlocker {
        reason: INVALID_SPEC,
        message: format!(
            "the RocketCluster {} has an invalid entry in spec.tenants: its status names it",
            cluster.name_any()
        ),
    })
}

/// Whether the namespace of an object may refer to the cluster.
pub fn has_grant(cluster: &RocketCluster, object: &DesiredMetadata) -> bool {
    !object.is_tenant
        || cluster
            .spec
            .tenants
            .iter()
            .any(|own| own.namespace == object.namespace)
}

/// The valid tenants of a cluster, by namespace.
pub struct Tenants<'a>(BTreeMap<&'a str, &'a TenantSpec>);

impl<'a> Tenants<'a> {
    pub fn of(cluster: &'a RocketCluster) -> Self {
        let conflicts = conflicts(cluster);
        let all = cluster.spec.tenants.iter().enumerate();
        let valid = all.filter(|(index, _)| !conflicts.contains_key(index));
        Self(valid.map(|(_, t)| (t.namespace.as_str(), t)).collect())
    }

    /// The tenant of this namespace, if the name is its own.
    fn with_name(&self, namespace: &str, name: &str) -> Option<&'a TenantSpec> {
        let tenant = self.0.get(namespace).copied();
        tenant.filter(|tenant| name.starts_with(&tenant.prefix))
    }

    /// Ends the claims that no grant covers any more. Such users stay in `notes`, so they are
    /// deleted. Topics and consumer groups are kept, whatever their objects have said.
    pub fn withdraw(
        &self,
        kind: MetadataResourceKind,
        claims: &mut TenantClaims,
        notes: &mut BTreeSet<String>,
    ) {
        claims.retain(|name, claim| {
            let stays = self.with_name(&claim.namespace, name).is_some();
            if !stays && kind != MetadataResourceKind::User {
                notes.remove(name);
            }
            stays
        });
    }

    /// Reduces the objects of tenants to what is allowed, and claims their names. Those that do not
    /// count at all are removed and returned, each with its problem. `claims` are all of the kind.
    pub fn admit(
        &self,
        kind: MetadataResourceKind,
        objects: &mut Vec<DesiredMetadata>,
        claims: &mut TenantClaims,
    ) -> Vec<DesiredMetadata> {
        let is_foreign = |object: &mut DesiredMetadata| {
            object.is_tenant && self.with_name(&object.namespace, &object.name).is_none()
        };
        let mut refused = Vec::from_iter(objects.extract_if(.., is_foreign));
        for object in &mut refused {
            let message = match self.0.get(&*object.namespace) {
                Some(TenantSpec { prefix, .. }) => format!(
                    "{}: the names of this namespace must begin with {prefix}",
                    kind.name_field()
                ),
                None => "this namespace is not in spec.tenants of the RocketCluster".to_owned(),
            };
            object.problem = Some(MetadataProblem::NotAllowed(message));
        }
        let claimed_before: BTreeSet<String> = objects
            .iter()
            .map(|object| &object.name)
            .filter(|name| claims.contains_key(*name))
            .cloned()
            .collect();
        let exceeded = self.claim(kind, objects, claims);
        for object in objects.iter_mut().filter(|object| object.is_tenant) {
            object.has_new_claim = !claimed_before.contains(&object.name);
            if let Some(tenant) = self.0.get(&*object.namespace) {
                confine(object, tenant);
            }
            if let Some(message) = exceeded.get(&object.name) {
                object.problem = Some(MetadataProblem::QuotaExceeded(message.clone()));
                if let MetadataPatch::Topic(patch) = &mut object.patch {
                    patch.queues = claims.get(&object.name).map(|claim| claim.queues);
                }
            }
        }
        refused.extend(objects.extract_if(.., |object| {
            exceeded.contains_key(&object.name) && !claims.contains_key(&object.name)
        }));
        refused
    }

    /// Claims names and queues, for the oldest objects first. Returns the names for which the quota
    /// has no room, each with a sentence.
    fn claim(
        &self,
        kind: MetadataResourceKind,
        objects: &[DesiredMetadata],
        claims: &mut TenantClaims,
    ) -> BTreeMap<String, String> {
        let mut owners = Vec::from_iter(owners(objects).into_values());
        for owner in owners.extract_if(.., |owner| !owner.is_tenant) {
            claims.remove(&owner.name);
        }
        owners.retain(|owner| !owner.is_placeholder);
        owners.sort_by_key(|owner| owner.rank());
        // Names and queues, by namespace.
        let mut usage: BTreeMap<String, (i32, i32)> = BTreeMap::new();
        for claim in claims.values() {
            let (names, queues) = usage.entry(claim.namespace.clone()).or_default();
            (*names, *queues) = (*names + 1, queues.saturating_add(claim.queues));
        }
        let mut exceeded = BTreeMap::new();
        for owner in owners {
            let quota = &self.0[&*owner.namespace].quota;
            let had = claims.get(&owner.name).map(|claim| claim.queues);
            let (most, queues) = match kind {
                // Only `count_queues` lowers a claim.
                MetadataResourceKind::Topic => (
                    quota.topics,
                    owner.patch.queues().max(had).unwrap_or(NEW_TOPIC_QUEUES),
                ),
                MetadataResourceKind::ConsumerGroup => (quota.consumer_groups, 0),
                MetadataResourceKind::User => (quota.users, 0),
            };
            let (used_names, used_queues) = usage.entry(owner.namespace.clone()).or_default();
            let more_queues = queues - had.unwrap_or(0);
            let limit = if had.is_none() && *used_names >= most {
                format!("{most} {}s", kind.noun())
            } else if more_queues > 0 && more_queues > quota.queues - *used_queues {
                format!("{} queues", quota.queues)
            } else {
                *used_names += i32::from(had.is_none());
                *used_queues += more_queues;
                let namespace = owner.namespace.clone();
                claims.insert(owner.name.clone(), TenantClaim { namespace, queues });
                continue;
            };
            let message =
                format!("spec.tenants of the RocketCluster lets this namespace have {limit}");
            exceeded.insert(owner.name.clone(), message);
        }
        exceeded
    }
}

/// Lets the claims of these topics count the queues that the brokers have, or are about to get.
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
            .filter_map(|broker| broker.row(name)?.as_topic());
        let Some(existing) = rows.map(|topic| topic.write_queue_nums).max() else {
            continue;
        };
        let least = if all_answer {
            owner.patch.queues()
        } else {
            Some(claim.queues)
        };
        claim.queues = existing.max(least.unwrap_or(0));
    }
}

/// Ends the notes of names whose objects now say `Retain`, for a cluster whose brokers are not
/// asked. The object of a tenant counts only for a name that it has claimed.
pub fn cancel_deletions(
    objects: &[DesiredMetadata],
    claims: &TenantClaims,
    notes: &mut BTreeSet<String>,
) {
    for (name, owner) in owners(objects) {
        let has_claim = claims
            .get(name)
            .is_some_and(|claim| claim.namespace == owner.namespace);
        if owner.when_deleted == VolumeRetentionPolicy::Retain && (!owner.is_tenant || has_claim) {
            notes.remove(name);
        }
    }
}

/// Takes from an object what its tenant may not have, and makes that its problem.
fn confine(object: &mut DesiredMetadata, tenant: &TenantSpec) {
    let prefix = &tenant.prefix;
    let mut refused = Vec::new();
    match &mut object.patch {
        MetadataPatch::Topic(_) => {}
        MetadataPatch::ConsumerGroup(group) => {
            if group
                .lite
                .take_if(|lite| !lite.topic.starts_with(prefix))
                .is_some()
            {
                refused.push(format!("spec.lite.topic must begin with {prefix}"));
            }
            if group
                .retry_queues
                .take_if(|queues| *queues > MAX_RETRY_QUEUES)
                .is_some()
            {
                refused.push(format!(
                    "spec.retryQueues may be at most {MAX_RETRY_QUEUES}"
                ));
            }
        }
        MetadataPatch::User(user) => {
            if std::mem::take(&mut user.super_user) {
                refused.push("spec.superUser is only for the cluster's own namespace".to_owned());
            }
            let permissions = user.permissions.get_or_insert_default();
            // All tenants would share its retry topic.
            permissions.retain(|entry| entry.resource.strip_prefix("Group:") != Some(TOOLS_GROUP));
            for entry in permissions.extract_if(.., |entry| !is_allowed(entry, prefix)) {
                refused.push(format!(
                    "{}: this namespace may allow only Pub, Sub and Get, on topics and groups that begin with {prefix}",
                    entry.resource
                ));
            }
            let limits = tenant.quota.per_user.iter().map(Quota::from);
            let mut quota = user.quota.unwrap_or_default();
            for (kind, limit) in limits.flat_map(Quota::limits) {
                quota = quota.with(kind, quota.get(kind).unwrap_or(limit).min(limit).get());
            }
            user.quota = Some(quota);
        }
    }
    if !refused.is_empty() {
        object.problem = Some(MetadataProblem::NotAllowed(list(&refused)));
    }
}

fn is_allowed(entry: &PolicyEntryInfo, prefix: &str) -> bool {
    let is_own = match entry.resource.split_once(':') {
        Some(("Topic", name)) => name
            .strip_prefix(DLQ_GROUP_TOPIC_PREFIX)
            .unwrap_or(name)
            .starts_with(prefix),
        Some(("Group", name)) => name.starts_with(prefix),
        _ => false,
    };
    let mut actions = entry.actions.iter();
    entry.decision == "Deny" || is_own && actions.all(|a| ALLOWED_ACTIONS.contains(&a.as_str()))
}

/// The other accounts of the users with new claims, whose rows [`check_new_users`] needs.
pub fn accounts_to_check(users: &[DesiredMetadata]) -> impl Iterator<Item = String> {
    let new = users
        .iter()
        .filter(|user| user.has_new_claim && !user.lacks_password());
    new.flat_map(|user| accounts::predecessors(&user.name).chain(accounts::successors(&user.name)))
}

/// Ends the new claims of users whose accounts the brokers have already, unless the user knows the
/// password of the latest one. `users` have the names and passwords of their accounts.
/// Returns the names whose accounts must not be touched.
pub fn check_new_users(
    users: &mut [DesiredMetadata],
    brokers: &[BrokerGroupMetadata],
    claims: &mut TenantClaims,
) -> BTreeSet<String> {
    let name_of = |user: &DesiredMetadata| accounts::split(&user.name).0.to_owned();
    let mut refused: BTreeSet<String> = users
        .iter()
        .filter(|user| user.has_new_claim)
        .map(name_of)
        .collect();
    for user in users.iter_mut().filter(|user| user.has_new_claim) {
        let MetadataPatch::User(patch) = &mut user.patch else {
            continue;
        };
        let Some(password) = patch.password.take() else {
            continue;
        };
        match check_account(&user.name, &password, brokers) {
            Ok(()) => {
                patch.password = Some(password);
                refused.remove(&name_of(user));
            }
            Err(problem) => user.problem = Some(problem),
        }
    }
    for user in users.iter_mut().filter(|user| user.has_new_claim) {
        // This is also how the account in an overlap stops counting.
        if user.problem.is_none() && refused.contains(&name_of(user)) {
            user.problem = Some(taken(&user.name));
        }
    }
    claims.retain(|name, _| !refused.contains(name));
    refused
}

fn check_account(
    account: &str,
    password: &str,
    brokers: &[BrokerGroupMetadata],
) -> Result<(), MetadataProblem> {
    if let Some(why) = brokers.iter().find_map(|b| b.table.as_ref().err()) {
        let message = format!("a tenant gets a new user only while all groups answer: {why}");
        return Err(MetadataProblem::WaitsForBrokers(message));
    }
    let rows = Vec::from_iter(brokers.iter().filter_map(|b| b.row(account)?.as_user()));
    let is_free_or_own = if rows.is_empty() {
        !accounts::predecessors(account).any(|earlier| may_exist(brokers, &earlier))
    } else {
        rows.iter()
            .all(|row| row.info.password.as_deref() == Some(password))
    };
    let is_latest = !accounts::successors(account).any(|later| may_exist(brokers, &later));
    (is_free_or_own && is_latest)
        .then_some(())
        .ok_or_else(|| taken(account))
}

fn taken(account: &str) -> MetadataProblem {
    MetadataProblem::NotAllowed(format!(
        "spec.user: the brokers have a user {} that is not this object's: choose another name, or bring its password in spec.passwordSecretRef",
        accounts::split(account).0
    ))
}

/// Ends the claims among `names` that have neither an object nor a note, and that no broker has.
pub fn release(
    claims: &mut TenantClaims,
    names: &BTreeSet<String>,
    objects: &[DesiredMetadata],
    notes: &BTreeSet<String>,
    brokers: &[BrokerGroupMetadata],
) {
    let in_use = objects.iter().map(|object| &object.name).chain(notes);
    let in_use: BTreeSet<&str> = in_use.map(|name| accounts::split(name).0).collect();
    claims.retain(|name, _| {
        !names.contains(name) || in_use.contains(name.as_str()) || may_exist(brokers, name)
    });
}

#[cfg(test)]
mod tests;
