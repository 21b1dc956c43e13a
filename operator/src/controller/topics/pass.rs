//! One reconciliation pass over the objects of one kind (topics, consumer groups or users). This
//! module decides which objects to examine, and what to do for each.
//!
//! A pass normally examines only the objects that have changed. A *full pass* examines all objects.
//! It is needed if there is no [`MetadataCheckpoint`], if the cluster has changed, or if the
//! version of a broker's table has changed since the last full pass. A checkpoint only saves work:
//! every change is decided from what the brokers have just reported.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future;
use kube::ResourceExt as _;
use operator_core::api::VolumeRetentionPolicy::Retain;
use operator_core::api::{MetadataResourceStatus, RocketCluster};
use operator_core::topics::tenants::{self, Tenants};
use operator_core::topics::{
    self, BrokerGroupMetadata, DesiredMetadata, MetadataChangeFailures, MetadataProblem,
    MetadataReconcileBlocker, MetadataResourceKind, PlannedMetadataDeletion, accounts,
};
use operator_executor::metadata::{MetadataTableVersions, apply_changes, read_group, versions};
use tokio::time::Instant;

use super::cache::MetadataSetKey;
use super::deletion;
use super::users::{UserAccounts, note_problem};
use super::{
    EMPTY_RESYNC_INTERVAL, INITIAL_USER_RESYNC_INTERVAL, KubeMetadataResource,
    MetadataReconcileContext, masters, objects, report_blocked, set_key, write_statuses,
};
use crate::controller::metadata_record::{MetadataRecord, RecordedNames};
use crate::controller::status::now;
use crate::controller::{REQUEUE_INTERVAL, RESYNC_INTERVAL, STALLED_REQUEUE_INTERVAL};
use crate::error::Error;

/// Maximum time between two full passes. Periodic full passes are needed because some events change
/// no table version. An example is the expiry of the messages in a queue that is to be removed.
pub(super) const FULL_PASS_INTERVAL: Duration = Duration::from_secs(600);
/// If this many objects have changed at once, the changes count as a burst, which means that more
/// changes will probably follow.
const BURST_SIZE: usize = 10;
/// Minimum duration of a pass during a burst of changes. A broker writes its whole table after each
/// request, so changes should be collected into a few large requests.
const BURST_PASS_TIME: Duration = Duration::from_secs(1);

/// The facts about the cluster on which the status of every object depends, apart from the brokers'
/// tables.
#[derive(PartialEq)]
struct ClusterView {
    uid: Option<String>,
    generation: Option<i64>,
    blocker: Option<MetadataReconcileBlocker>,
    masters: Vec<(String, Result<String, String>)>,
    /// The broker group that is being removed, if any.
    leaving_group: Option<String>,
}

/// The state that a pass leaves for the next one.
pub(super) struct MetadataCheckpoint {
    view: ClusterView,
    /// When the last full pass started.
    full_pass_at: Instant,
    /// The versions of the brokers' tables before the last full pass.
    versions: Option<MetadataTableVersions>,
    /// The RocketMQ names of the topics, groups or users that still need work.
    pending: BTreeSet<String>,
    /// When the pending names are retried and the table versions are compared.
    due: Instant,
}

/// The passes of one reconcile.
pub(super) struct MetadataPass<'a> {
    shared: &'a MetadataReconcileContext,
    cluster: &'a RocketCluster,
    masters: BTreeMap<&'a str, Result<&'a str, String>>,
    tenants: Tenants<'a>,
    /// The cluster's record, which is read on first use.
    record: Option<MetadataRecord>,
}

impl<'a> MetadataPass<'a> {
    pub(super) fn new(shared: &'a MetadataReconcileContext, cluster: &'a RocketCluster) -> Self {
        Self {
            shared,
            cluster,
            masters: cluster.status.as_ref().map(masters).unwrap_or_default(),
            tenants: Tenants::of(cluster),
            record: None,
        }
    }

    fn view(&self, blocker: Option<&MetadataReconcileBlocker>) -> ClusterView {
        let status = self.cluster.status.as_ref();
        let masters = self.masters.iter();
        ClusterView {
            uid: self.cluster.uid(),
            generation: self.cluster.metadata.generation,
            blocker: blocker.cloned(),
            masters: masters
                .map(|(name, master)| ((*name).to_owned(), master.clone().map(str::to_owned)))
                .collect(),
            leaving_group: status.and_then(|status| Some(status.scale_in.as_ref()?.group.clone())),
        }
    }

    /// Runs one pass over the objects of kind `K`. If there is a `blocker`, the pass only reports
    /// it in the objects' status. Returns the time until the next pass.
    ///
    /// Each pass leaves a *checkpoint* for the next one. With a valid checkpoint, a pass examines
    /// only the names that have changed. Without one, it is a *full pass* over all objects.
    ///
    /// A checkpoint becomes *due* after an interval. The pass then also checks the brokers' tables
    /// for changes, and retries the *pending* names, for which work remains.
    pub(super) async fn run<K: KubeMetadataResource>(
        &mut self,
        blocker: Option<&MetadataReconcileBlocker>,
    ) -> Result<Duration, Error> {
        let shared = self.shared;
        let context = &*shared.context;
        let cache = &shared.context.metadata;
        let namespace = self.cluster.namespace().unwrap_or_default();
        let cache_key = set_key::<K>(&namespace, &self.cluster.name_any());
        if cache.is_loading(&cache_key) {
            return Ok(REQUEUE_INTERVAL);
        }

        let started_at = Instant::now();
        let cluster_view = self.view(blocker);
        let (mut names_to_examine, stored_checkpoint) = cache.take_changes(&cache_key);
        let is_burst = names_to_examine.len() >= BURST_SIZE;

        // Discard the checkpoint if the cluster has changed, if the last full pass is too long ago,
        // or if any user has changed. A changed user needs a full pass, because the user's accounts
        // in the brokers are not named like the user. Brokers send all accounts at once anyway.
        let has_changed_users =
            K::KIND == MetadataResourceKind::User && !names_to_examine.is_empty();
        let mut last_checkpoint = stored_checkpoint.filter(|checkpoint| {
            checkpoint.view == cluster_view
                && started_at < checkpoint.full_pass_at + FULL_PASS_INTERVAL
                && !has_changed_users
        });

        // When the checkpoint is due, it stays valid only if the brokers' tables have not changed.
        let is_due = last_checkpoint
            .as_ref()
            .is_none_or(|last_checkpoint| started_at >= last_checkpoint.due);
        let mut current_versions = None;
        if is_due && blocker.is_none() {
            if cache.has_objects(&cache_key) {
                current_versions = versions(&*shared.brokers, K::KIND, &self.masters).await;
            }
            last_checkpoint = last_checkpoint.filter(|last_checkpoint| {
                current_versions.is_some() && current_versions == last_checkpoint.versions
            });
        }

        // If the checkpoint is due and still valid, retry its pending names in this pass.
        if is_due && let Some(last_checkpoint) = &mut last_checkpoint {
            names_to_examine.append(&mut last_checkpoint.pending);
        }

        // A scope of `None` means a full pass.
        let scope = last_checkpoint.is_some().then_some(&names_to_examine);
        let declared = objects::<K>(context, &cache_key, scope).await?;
        let has_no_objects = declared.is_empty() && !cache.has_objects(&cache_key);
        let mut pending = self
            .reconcile_or_report::<K>(&cache_key, declared, scope, blocker)
            .await?;

        // Pending names that this pass has not examined remain pending.
        if let Some(last_checkpoint) = &last_checkpoint {
            pending.extend(
                last_checkpoint
                    .pending
                    .difference(&names_to_examine)
                    .cloned(),
            );
        }

        // Decide when the new checkpoint is due. Even without objects, the cluster's initial user
        // has to be checked now and then.
        let interval = if !pending.is_empty() {
            STALLED_REQUEUE_INTERVAL
        } else if !has_no_objects {
            RESYNC_INTERVAL
        } else if K::KIND == MetadataResourceKind::User && blocker.is_none() {
            INITIAL_USER_RESYNC_INTERVAL
        } else {
            EMPTY_RESYNC_INTERVAL
        };
        let mut due = started_at + interval;
        // If the old checkpoint was not due yet, keep its deadline. Otherwise frequent changes
        // could postpone the comparison of the tables forever.
        if !is_due && let Some(last_checkpoint) = &last_checkpoint {
            due = due.min(last_checkpoint.due);
        }

        // Only a full pass renews the time and the table versions in the checkpoint.
        let (full_pass_at, versions) = match last_checkpoint {
            Some(last_checkpoint) => (last_checkpoint.full_pass_at, last_checkpoint.versions),
            None => (started_at, current_versions),
        };
        let checkpoint = MetadataCheckpoint {
            view: cluster_view,
            full_pass_at,
            versions,
            pending,
            due,
        };
        cache.set_checkpoint(&cache_key, checkpoint);

        // During a burst, let more changes accumulate, so that the brokers get few, large requests.
        if is_burst {
            tokio::time::sleep_until(started_at + BURST_PASS_TIME).await;
        }
        Ok(due - started_at)
    }

    /// Reconciles the objects in `declared`, or only reports why they are blocked. `declared` holds
    /// the objects whose names are in `scope`, or all objects if `scope` is `None`. Returns the
    /// names that still need work.
    async fn reconcile_or_report<K: KubeMetadataResource>(
        &mut self,
        key: &MetadataSetKey,
        declared: Vec<DesiredMetadata>,
        scope: Option<&BTreeSet<String>>,
        blocker: Option<&MetadataReconcileBlocker>,
    ) -> Result<BTreeSet<String>, Error> {
        let shared = self.shared;
        let context = &*shared.context;
        if blocker.is_some() {
            self.cancel_deletions(K::KIND, &declared).await?;
        }

        // An object in a namespace without a grant must reveal nothing about the cluster, not even
        // that the cluster is paused.
        let (granted, ungranted): (Vec<_>, Vec<_>) = declared
            .into_iter()
            .partition(|object| tenants::has_grant(self.cluster, object));
        let no_grant = tenants::no_grant(&key.namespace, &key.cluster);
        let mut pending = report_blocked::<K>(context, key, &ungranted, &no_grant).await?;

        if let Some(blocker) = blocker {
            pending.extend(report_blocked::<K>(context, key, &granted, blocker).await?);
        } else if scope.is_none_or(|names| !names.is_empty()) {
            pending.extend(self.reconcile::<K>(key, granted, scope).await?);
        }
        Ok(pending)
    }

    /// Puts `whenDeleted: Retain` into effect even though the cluster is blocked. To do so, removes
    /// the deletion notes of the retained objects from the cluster's record. This has to happen
    /// before an object's status reports `Retain`, because the user may then delete the object.
    async fn cancel_deletions(
        &self,
        kind: MetadataResourceKind,
        objects: &[DesiredMetadata],
    ) -> Result<(), Error> {
        let is_newly_retained = |object: &DesiredMetadata| {
            let reported = object
                .status
                .as_ref()
                .and_then(|status| status.when_deleted);
            object.when_deleted == Retain && reported != Some(Retain)
        };
        if !objects.iter().any(is_newly_retained) {
            return Ok(());
        }

        let context = &*self.shared.context;
        let mut record = MetadataRecord::read(context, self.cluster).await?;
        let recorded = record.names_mut(kind);
        tenants::cancel_deletions(objects, &recorded.claims, &mut recorded.notes);
        record.write(context, self.cluster).await
    }

    /// Makes the brokers match the objects in `declared`, and writes the objects' statuses. Returns
    /// the names for which work remains.
    ///
    /// Only the names in `scope` are reconciled, or all names if `scope` is `None`. `declared` has
    /// the objects with those names.
    async fn reconcile<K: KubeMetadataResource>(
        &mut self,
        key: &MetadataSetKey,
        mut declared: Vec<DesiredMetadata>,
        scope: Option<&BTreeSet<String>>,
    ) -> Result<BTreeSet<String>, Error> {
        let shared = self.shared;
        let cluster = self.cluster;
        let kind = K::KIND;
        let context = &*shared.context;

        // The *record* is the state that the operator persists between passes. It holds the *notes*
        // (names to delete once their objects are gone), the tenants' claims on names, and the
        // placements of ordered topics.
        let mut record = match self.record.take() {
            Some(record) => record,
            None => MetadataRecord::read(context, cluster).await?,
        };

        // Withdraw the claims that no grant covers any more, and take the part of the record that
        // is in `scope`.
        let all_recorded = record.names_mut(kind);
        self.tenants
            .withdraw(kind, &mut all_recorded.claims, &mut all_recorded.notes);
        let mut recorded = all_recorded.take(scope);

        // Restrict the objects of tenants to what their grants allow. `refused` gets the objects
        // that are not allowed at all.
        let refused = self
            .tenants
            .admit(kind, &mut declared, &mut recorded.claims);

        // Some accounts, such as the initial user, have no Kubernetes object. Append these accounts
        // to `declared`, after its `object_count` objects. They are planned like objects, but get
        // no status.
        let mut users = UserAccounts::default();
        if kind == MetadataResourceKind::User {
            users = UserAccounts::prepare(shared, cluster, &mut declared).await?;
        }
        let object_count = declared.len();
        declared.append(&mut users.without_object);

        // Read the brokers' tables, and use them to update the recorded placements and claims.
        let names = names_to_read(kind, &declared, &recorded, &users, scope);
        let mut brokers = read_brokers(shared, cluster, kind, &declared, &names).await;
        match kind {
            MetadataResourceKind::Topic => {
                let placements = &mut recorded.placements;
                let rebalanced = &cluster.spec.broker.rebalance_topics;
                topics::place_ordered_topics(placements, &declared, &mut brokers, rebalanced);
                tenants::count_queues(&mut recorded.claims, &declared, &brokers);
            }
            MetadataResourceKind::User => {
                check_accounts(&mut declared, &mut users, &brokers, &mut recorded)
            }
            MetadataResourceKind::ConsumerGroup => {}
        }

        // Plan, and write the record before any broker is changed. Otherwise a crash could leave a
        // name in the brokers without the note that later deletes it.
        let plan = topics::plan(kind, &declared, &brokers, &recorded.notes);
        recorded.notes = plan.notes;
        record.names_mut(kind).extend(recorded);
        if kind == MetadataResourceKind::Topic {
            let is_full_pass = scope.is_none();
            record
                .follow_volumes(context, cluster, is_full_pass)
                .await?;
        }
        record.write(context, cluster).await?;

        // Create and update the topics, consumer groups or users in the brokers.
        let failures = apply_changes(
            &*shared.brokers,
            kind,
            &key.namespace,
            &self.masters,
            &plan.changes,
        )
        .await;
        let mut pending: BTreeSet<String> = failures.keys().map(|(_, name)| name.clone()).collect();

        // Delete the names whose objects are gone, release the claims that are no longer used, and
        // record both.
        let all_recorded = record.names_mut(kind);
        let planned_from = [&declared[..], &refused];
        self.delete::<K>(
            key,
            plan.deletions,
            planned_from,
            all_recorded,
            &mut brokers,
            &mut pending,
        )
        .await?;
        tenants::release(
            &mut all_recorded.claims,
            &names,
            &declared,
            &all_recorded.notes,
            &brokers,
        );
        record.write(context, cluster).await?;
        self.record = Some(record);

        // Write the statuses. A name stays pending if its object may still become ready, or if its
        // status could not be written.
        let statuses = self
            .build_statuses::<K>(
                &declared,
                object_count,
                &refused,
                &mut users,
                &brokers,
                &failures,
            )
            .await?;
        for (object, status) in &statuses {
            if needs_retry(object, status) {
                pending.insert(object.name.clone());
            }
        }
        pending.extend(write_statuses::<K>(context, key, statuses).await?);
        Ok(pending)
    }

    /// Executes those planned deletions that the API server confirms, because the plan may rest on
    /// outdated objects. Removes the deleted names from `recorded`, `brokers` and `pending`. The
    /// names of unconfirmed or failed deletions are added to `pending`.
    ///
    /// `planned_from` has the two lists of objects from which the plan was made: the admitted
    /// objects and the refused objects.
    async fn delete<K: KubeMetadataResource>(
        &self,
        key: &MetadataSetKey,
        mut deletions: Vec<PlannedMetadataDeletion>,
        planned_from: [&[DesiredMetadata]; 2],
        recorded: &mut RecordedNames,
        brokers: &mut [BrokerGroupMetadata],
        pending: &mut BTreeSet<String>,
    ) -> Result<(), Error> {
        let context = &*self.shared.context;

        // A *note* in `recorded` says that a name must be deleted once its object is gone. A
        // removed broker group that returns with its old volumes would bring a deleted user back.
        // As long as such volumes exist, keep the user's note, so that the user is deleted again.
        let keeps_notes = K::KIND == MetadataResourceKind::User
            && !deletions.is_empty()
            && deletion::has_kept_volumes(context, self.cluster).await?;
        if keeps_notes {
            // If no broker has the user, only the note is left, so there is nothing to do.
            deletions.retain(|planned| !planned.brokers.is_empty());
        }

        // Each name is pending until its deletion has succeeded.
        pending.extend(deletions.iter().map(|planned| planned.name.clone()));

        let confirmed =
            deletion::confirmed::<K>(context, key, planned_from, &recorded.claims, deletions)
                .await?;
        for planned in confirmed {
            let name = &planned.name;
            match deletion::delete(self.shared, self.cluster, K::KIND, &planned, &self.masters)
                .await
            {
                Ok(()) => {
                    if !keeps_notes {
                        recorded.remove(name);
                    }
                    for table in brokers.iter_mut().flat_map(|broker| &mut broker.table) {
                        table.remove(name);
                    }
                    pending.remove(name);
                }
                Err(why) => tracing::info!(key.namespace, name, %why, "not deleted yet"),
            }
        }
        Ok(())
    }

    /// Returns the new status of each object. For each user that is ready, also completes the
    /// user's Secret.
    ///
    /// Only the first `object_count` entries of `declared` stand for Kubernetes objects, and so get
    /// a status. `refused` are the objects that their tenants' grants do not allow.
    async fn build_statuses<'o, K: KubeMetadataResource>(
        &self,
        declared: &'o [DesiredMetadata],
        object_count: usize,
        refused: &'o [DesiredMetadata],
        users: &mut UserAccounts,
        brokers: &[BrokerGroupMetadata],
        failures: &MetadataChangeFailures,
    ) -> Result<Vec<(&'o DesiredMetadata, MetadataResourceStatus)>, Error> {
        let context = &*self.shared.context;
        let owners = topics::owners(declared);
        let time = now();
        let status_of = |object: &DesiredMetadata, owners| {
            topics::status(K::KIND, object, owners, brokers, failures, &time)
        };

        // The status of a refused object is computed as if no name had an owner. So its tenant does
        // not learn whether somebody else uses the object's name.
        let no_owners = BTreeMap::new();
        let mut statuses = Vec::from_iter(
            refused
                .iter()
                .map(|object| (object, status_of(object, &no_owners))),
        );

        for object in &declared[..object_count] {
            let mut status = status_of(object, &owners);
            if status.is_ready() {
                // `publish` writes a user's Secret, and does nothing for other kinds. If the Secret
                // cannot be written, the status reports that problem instead of being ready.
                let result = users.publish(context, object, &mut status).await;
                if result.is_err() {
                    let mut failed_object = object.clone();
                    note_problem(&mut failed_object, result)?;
                    status = status_of(&failed_object, &owners);
                }
            }
            statuses.push((object, status));
        }
        Ok(statuses)
    }
}

/// Whether an object with this status may still become ready without an edit, so that a retry is
/// worthwhile.
fn needs_retry(object: &DesiredMetadata, status: &MetadataResourceStatus) -> bool {
    // A change to another object may free some of the quota.
    let waits_for_quota = matches!(object.problem, Some(MetadataProblem::QuotaExceeded(_)));
    let is_in_progress = !status.is_ready() && status.stalled().is_none();
    waits_for_quota || is_in_progress
}

/// Returns the names whose rows have to be read from the brokers for a pass over `scope`.
fn names_to_read(
    kind: MetadataResourceKind,
    declared: &[DesiredMetadata],
    recorded: &RecordedNames,
    users: &UserAccounts,
    scope: Option<&BTreeSet<String>>,
) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = declared.iter().map(|d| d.name.clone()).collect();
    let is_in_scope = |name: &&String| scope.is_none_or(|scope| scope.contains(*name));
    names.extend(recorded.names().filter(is_in_scope).cloned());
    names.extend(users.superseded.iter().cloned());
    if kind == MetadataResourceKind::User {
        names.extend(tenants::accounts_to_check(declared));
    }
    names
}

/// Compares the declared users with the accounts on the brokers. Prevents a tenant's new user from
/// taking over an existing account, and adds deletion notes for superseded accounts.
fn check_accounts(
    declared: &mut [DesiredMetadata],
    users: &mut UserAccounts,
    brokers: &[BrokerGroupMetadata],
    recorded: &mut RecordedNames,
) {
    let foreign_names = tenants::check_new_users(declared, brokers, &mut recorded.claims);
    users
        .superseded
        .retain(|name| !foreign_names.contains(accounts::split(name).0));

    // Add a deletion note for every superseded account that a broker still has. A restore may have
    // lost the earlier note, or may have brought the account back.
    for table in brokers.iter().flat_map(|broker| &broker.table) {
        let leftovers = users
            .superseded
            .iter()
            .filter(|name| table.contains_key(*name));
        recorded.notes.extend(leftovers.cloned());
    }
}

/// Reads the topics, consumer groups or users with these `names` from each broker group in the
/// cluster's status. Each result also says whether its broker group is being removed, and whether
/// the status is outdated. If `names` is empty, no broker is queried.
async fn read_brokers(
    shared: &MetadataReconcileContext,
    cluster: &RocketCluster,
    kind: MetadataResourceKind,
    declared: &[DesiredMetadata],
    names: &BTreeSet<String>,
) -> Vec<BrokerGroupMetadata> {
    let Some(status) = &cluster.status else {
        return Vec::new();
    };
    if names.is_empty() {
        return Vec::new();
    }

    let masters = masters(status);
    let requests = masters
        .iter()
        .map(|(name, master)| read_group(&*shared.brokers, kind, name, master, declared, names));
    let mut broker_groups = future::join_all(requests).await;

    // The status has an outdated list of broker groups if it does not reflect the spec yet.
    // Comparing generations is not enough: after a failed reconcile, the status has the new
    // generation, but still the old groups.
    let lacks_a_group = cluster
        .spec
        .broker
        .explicit_group_names()
        .iter()
        .any(|name| !masters.contains_key(name.as_str()));
    let is_outdated = status.observed_generation != cluster.metadata.generation || lacks_a_group;
    for broker in &mut broker_groups {
        broker.is_outdated = is_outdated;
        broker.is_leaving = status
            .scale_in
            .as_ref()
            .is_some_and(|scale_in| scale_in.group == broker.name);
    }
    broker_groups
}
