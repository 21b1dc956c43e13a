//! One reconciliation pass over the objects of one kind (topics, consumer groups or users). This
//! module decides which objects to examine, and what to do for each.
//!
//! A pass normally examines only the objects that have changed. A *full pass* examines all objects.
//! A full pass is needed if there is no [`MetadataCheckpoint`], if the cluster has changed, or if
//! the version of a broker's table has changed since the last full pass. A checkpoint is the state
//! that one pass leaves for the next, and serves only to avoid work. The operator decides on every
//! change from what the brokers have just reported, and not from the checkpoint.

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
use super::users::{UserAccounts, catch_user_problem};
use super::{
    EMPTY_RESYNC_INTERVAL, INITIAL_USER_RESYNC_INTERVAL, KubeMetadataResource,
    MetadataReconcileContext, masters, objects, report_blocked, set_key, write_statuses,
};
use crate::controller::metadata_record::{MetadataRecord, RecordedNames};
use crate::controller::status::now;
use crate::controller::{REQUEUE_INTERVAL, RESYNC_INTERVAL, STALLED_REQUEUE_INTERVAL};
use crate::error::Error;

/// Maximum time between two full passes, which examine all objects.
///
/// A full pass normally follows when the version of a broker's table changes, but some events
/// change no version. For example, a queue that is waiting to be removed can become empty because
/// its messages expire.
pub(super) const FULL_PASS_INTERVAL: Duration = Duration::from_secs(600);
/// The number of simultaneously changed objects that counts as a *burst*. During a burst, more
/// changes will probably follow.
const BURST_SIZE: usize = 10;
/// Minimum duration of a pass during a burst of changes. A broker rewrites its whole table after
/// each request. Slowing down the passes collects the changes into a few large requests.
const BURST_PASS_TIME: Duration = Duration::from_secs(1);

/// The facts about the cluster that affect the status of every topic, consumer group and user
/// object. If the view changes between two passes, all objects are examined again. Changes in the
/// brokers' tables are detected separately, from the tables' versions.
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
    /// The time at which the next pass is due. That pass retries the names in `pending`, and checks
    /// whether the versions of the brokers' tables have changed.
    due: Instant,
}

/// Returns how long after the start of a pass the next pass over the same kind of objects is due.
fn checkpoint_interval(
    kind: MetadataResourceKind,
    pending: &BTreeSet<String>,
    has_objects: bool,
    blocker: Option<&MetadataReconcileBlocker>,
) -> Duration {
    if !pending.is_empty() {
        STALLED_REQUEUE_INTERVAL
    } else if has_objects {
        RESYNC_INTERVAL
    } else if kind == MetadataResourceKind::User && blocker.is_none() {
        // Even if no user objects exist, check periodically whether the password of the cluster's
        // initial user has changed.
        INITIAL_USER_RESYNC_INTERVAL
    } else {
        EMPTY_RESYNC_INTERVAL
    }
}

/// The passes of one reconcile.
pub(super) struct MetadataPass<'a> {
    shared: &'a MetadataReconcileContext,
    cluster: &'a RocketCluster,
    masters: BTreeMap<&'a str, Result<&'a str, String>>,
    tenants: Tenants<'a>,
    /// The content of the ConfigMap in which the operator records the cluster's topics, consumer
    /// groups and users. The ConfigMap is read on first use.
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

    /// Runs one reconcile pass over the objects of kind `K` (topics, consumer groups or users), and
    /// returns the time until the next pass. A `blocker` is a reason why nothing can be reconciled
    /// now. With a blocker, the pass only reports that blocker in the objects' status.
    ///
    /// A *full pass* examines all objects, which is expensive. So each pass leaves a *checkpoint*.
    /// If the next pass finds that checkpoint still valid, it examines only the names that have
    /// changed.
    ///
    /// The checkpoint lists the *pending* names, for which work remains, and it has a time at which
    /// it is *due*. Once it is due, a pass also retries the pending names, and checks whether the
    /// brokers' tables of this kind have changed.
    pub(super) async fn run<K: KubeMetadataResource>(
        &mut self,
        blocker: Option<&MetadataReconcileBlocker>,
    ) -> Result<Duration, Error> {
        let shared = self.shared;
        let context = &*shared.context;
        let cache = &shared.context.metadata;
        let namespace = self.cluster.namespace().unwrap_or_default();
        let cache_key = set_key::<K>(&namespace, &self.cluster.name_any());

        // Wait until the watch has listed all objects, so that none is mistaken for deleted.
        if cache.is_loading(&cache_key) {
            return Ok(REQUEUE_INTERVAL);
        }

        // Take the names that have changed since the last pass, and the checkpoint of that pass.
        let started_at = Instant::now();
        let cluster_view = self.view(blocker);
        let (mut names_to_examine, stored_checkpoint) = cache.take_changes(&cache_key);

        // A *burst* is a large number of changes at once.
        let is_burst = names_to_examine.len() >= BURST_SIZE;

        // Discard the checkpoint, and so run a full pass, if the cluster has changed, if the last
        // full pass is too long ago, or if any user has changed.
        //
        // A changed user cannot be looked up in the brokers by its name, because each password
        // renewal gives its account a new name, such as `billing@2`. Brokers send all accounts in
        // one response anyway.
        let has_changed_users =
            K::KIND == MetadataResourceKind::User && !names_to_examine.is_empty();
        let mut last_checkpoint = stored_checkpoint.filter(|checkpoint| {
            checkpoint.view == cluster_view
                && started_at < checkpoint.full_pass_at + FULL_PASS_INTERVAL
                && !has_changed_users
        });

        // If the checkpoint is due or missing, read the versions of the brokers' tables. Discard
        // the checkpoint if the versions are unknown, or have changed since the last full pass.
        let is_due = match &last_checkpoint {
            Some(checkpoint) => started_at >= checkpoint.due,
            None => true,
        };
        let mut table_versions = None;
        if is_due && blocker.is_none() {
            if cache.has_objects(&cache_key) {
                table_versions = versions(&*shared.brokers, K::KIND, &self.masters).await;
            }
            last_checkpoint = last_checkpoint.filter(|checkpoint| {
                table_versions.is_some() && table_versions == checkpoint.versions
            });
        }

        // If the checkpoint is due and still valid, retry its pending names in this pass.
        if is_due && let Some(last_checkpoint) = &mut last_checkpoint {
            names_to_examine.append(&mut last_checkpoint.pending);
        }

        // Reconcile the objects. Without a valid checkpoint, `scope` is `None`, which selects all
        // objects.
        let scope = last_checkpoint.is_some().then_some(&names_to_examine);
        let declared = objects::<K>(context, &cache_key, scope).await?;
        let has_objects = !declared.is_empty() || cache.has_objects(&cache_key);
        let mut pending = self
            .reconcile_or_report::<K>(&cache_key, declared, scope, blocker)
            .await?;

        // Pending names that this pass has not examined remain pending.
        if let Some(last) = &last_checkpoint {
            pending.extend(last.pending.difference(&names_to_examine).cloned());
        }

        // Store the checkpoint for the next pass.
        let next_due = started_at + checkpoint_interval(K::KIND, &pending, has_objects, blocker);
        let checkpoint = match last_checkpoint {
            // This was a full pass. Only a full pass renews `full_pass_at` and `versions`.
            None => MetadataCheckpoint {
                view: cluster_view,
                full_pass_at: started_at,
                versions: table_versions,
                due: next_due,
                pending,
            },
            // The old checkpoint was due, so a new interval begins.
            Some(last) if is_due => MetadataCheckpoint {
                pending,
                due: next_due,
                ..last
            },
            // Changed objects have triggered this pass before the checkpoint was due. Do not delay
            // the due time, or frequent changes could postpone the check of the brokers' tables
            // forever.
            Some(last) => MetadataCheckpoint {
                pending,
                due: next_due.min(last.due),
                ..last
            },
        };
        let due = checkpoint.due;
        cache.set_checkpoint(&cache_key, checkpoint);

        // During a burst, let more changes accumulate, so that the brokers get few, large requests.
        if is_burst {
            tokio::time::sleep_until(started_at + BURST_PASS_TIME).await;
        }
        Ok(due - started_at)
    }

    /// Reconciles the objects in `declared`. If `blocker` is set, only reports why the objects
    /// cannot be reconciled. `declared` holds the objects whose names are in `scope`, or all
    /// objects if `scope` is `None`. Returns the names that still need work.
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

        // If an object's namespace has no grant for this cluster, the object's status must reveal
        // nothing about the cluster, not even that the cluster is paused.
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

    /// Makes `whenDeleted: Retain` take effect even while the objects cannot be reconciled.
    ///
    /// The cluster's metadata record lists the names to delete from the brokers once their objects
    /// are gone. This method removes the names of retained objects from that list. It must run
    /// before an object's status reports `Retain`, because the user may delete the object as soon
    /// as they see that status.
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
        tenants::cancel_deletions(objects, &recorded.claims, &mut recorded.noted_names);
        record.write(context, self.cluster).await
    }

    /// Makes the topics, consumer groups or users in the brokers match the Kubernetes objects in
    /// `declared`, and writes the objects' statuses. Returns the *pending* names, for which work
    /// remains.
    ///
    /// Only the names in `scope` are reconciled, or all names if `scope` is `None`. `declared` has
    /// the objects with those names.
    ///
    /// Objects outside the cluster's namespace belong to *tenants*. The cluster's spec has
    /// *grants*, which say what each tenant may declare. A tenant holds a *claim* on each name that
    /// it uses.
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

        // The *record* is the state that the operator persists between passes. It holds:
        // - the tenants' claims;
        // - the *placements*, which say on which broker groups each ordered topic is;
        // - the *notes* (`noted_names`), each of which says that a name must be deleted from the
        //   brokers once its object is gone.
        let mut record = match self.record.take() {
            Some(record) => record,
            None => MetadataRecord::read(context, cluster).await?,
        };

        // Phase 1: decide which objects take part. First release the names that a tenant has
        // claimed but is no longer allowed to use under the cluster's grants.
        let all_recorded = record.names_mut(kind);
        self.tenants.withdraw(
            kind,
            &mut all_recorded.claims,
            &mut all_recorded.noted_names,
        );

        // The part of the record that is in `scope` is taken out here, and put back in phase 3.
        let mut recorded_in_scope = all_recorded.take(scope);

        // Restrict the objects of tenants to what their grants allow. `refused` gets the objects
        // that are not allowed at all.
        let refused = self
            .tenants
            .admit(kind, &mut declared, &mut recorded_in_scope.claims);

        // Some accounts, such as the initial user, have no Kubernetes object. Append these accounts
        // to `declared`, after its `object_count` objects. They are planned like objects, but get
        // no status.
        let mut users = UserAccounts::default();
        if kind == MetadataResourceKind::User {
            users = UserAccounts::prepare(shared, cluster, &mut declared).await?;
        }
        let object_count = declared.len();
        declared.append(&mut users.accounts_without_object);

        // Phase 2: read the brokers' tables, and update the record from them.
        let names = names_to_read(kind, &declared, &recorded_in_scope, &users, scope);
        let mut broker_groups = read_brokers(shared, cluster, kind, &declared, &names).await;
        update_record_from_brokers(
            cluster,
            kind,
            &mut declared,
            &mut users,
            &mut broker_groups,
            &mut recorded_in_scope,
        );

        // Phase 3: plan the changes. Also note in the record which names must be deleted from the
        // brokers once their objects are gone.
        let plan = topics::plan(
            kind,
            &declared,
            &broker_groups,
            &recorded_in_scope.noted_names,
        );
        recorded_in_scope.noted_names = plan.noted_names;
        record.names_mut(kind).extend(recorded_in_scope);

        // The record says on which broker groups each ordered topic is placed. That information
        // must last as long as the stored messages, so make the brokers' volumes owners of the
        // record's ConfigMap.
        if kind == MetadataResourceKind::Topic {
            let is_full_pass = scope.is_none();
            record
                .make_volumes_owners(context, cluster, is_full_pass)
                .await?;
        }

        // Write the record before any broker is changed. Otherwise, after a crash, the brokers
        // could have a name that the record does not list, and the operator would not delete that
        // name when its object is deleted.
        record.write(context, cluster).await?;

        // Phase 4: change the brokers. First create and update. A failed change stays pending.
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
            &mut broker_groups,
            &mut pending,
        )
        .await?;
        tenants::release(
            &mut all_recorded.claims,
            &names,
            &declared,
            &all_recorded.noted_names,
            &broker_groups,
        );
        record.write(context, cluster).await?;
        self.record = Some(record);

        // Phase 5: write the statuses. A name stays pending if its object may still become ready,
        // or if its status could not be written.
        let statuses = self
            .build_statuses::<K>(
                &declared,
                object_count,
                &refused,
                &mut users,
                &broker_groups,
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

    /// Deletes the topics, consumer groups or users in `deletions` from the brokers. The plan may
    /// be based on outdated objects from the cache, so each deletion is first confirmed with the
    /// API server.
    ///
    /// `pending` has the names to retry. A deleted name is removed from `pending`, from the
    /// operator's record `recorded`, and from the tables in `brokers`. A name whose deletion is
    /// unconfirmed or has failed is added to `pending`.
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

        // A *note* in `recorded` says that a name must be deleted from the brokers once its object
        // is gone. The note is normally removed after the deletion. But the retained volumes of a
        // removed broker group may still hold a deleted user. So keep the notes of users while such
        // volumes exist: if the group is added again, the note gets the user deleted there too.
        let keeps_deletion_notes = K::KIND == MetadataResourceKind::User
            && !deletions.is_empty()
            && deletion::has_kept_volumes(context, self.cluster).await?;
        if keeps_deletion_notes {
            // A user that is already gone from all brokers needs no deletion. It is in `deletions`
            // only because its note is being kept.
            deletions.retain(|planned| !planned.brokers.is_empty());
        }

        // Each name is pending until its deletion has succeeded.
        pending.extend(deletions.iter().map(|planned| planned.name.clone()));

        // Delete the names that the API server confirms to have no object.
        let confirmed =
            deletion::confirmed::<K>(context, key, planned_from, &recorded.claims, deletions)
                .await?;
        for planned in confirmed {
            let name = &planned.name;
            match deletion::delete(self.shared, self.cluster, K::KIND, &planned, &self.masters)
                .await
            {
                Ok(()) => {
                    if !keeps_deletion_notes {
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

    /// Returns the new status of each object, which declares a topic, a consumer group or a user.
    /// For each user that is ready, also completes the user's Secret by writing any new account to
    /// it.
    ///
    /// Only the first `object_count` entries of `declared` stand for Kubernetes objects, and so get
    /// a status. The objects in `refused`, which their tenants are not allowed to declare, also get
    /// a status.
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

        // Several objects may declare the same name. `owners` says which object owns each name.
        let owners = topics::owners(declared);

        let time = now();
        let status_of = |object: &DesiredMetadata, owners| {
            topics::status(K::KIND, object, owners, brokers, failures, &time)
        };

        // Hide the owners of names when computing the status of a refused object. Otherwise the
        // status would tell the object's tenant whether somebody else uses the same name.
        let no_owners = BTreeMap::new();
        let mut statuses = Vec::from_iter(
            refused
                .iter()
                .map(|object| (object, status_of(object, &no_owners))),
        );

        for object in &declared[..object_count] {
            let mut status = status_of(object, &owners);
            if status.is_ready() {
                // Finish the user's Secret. If that fails, the user must not be reported as ready.
                // For topics and consumer groups, the call does nothing.
                let secret_result = users
                    .complete_secret_and_status(context, object, &mut status)
                    .await;
                if secret_result.is_err() {
                    // If the error concerns only this user, `catch_user_problem` stores it in a
                    // copy of the object, and the status reports it. Any other error ends the pass.
                    let mut failed_object = object.clone();
                    catch_user_problem(&mut failed_object, secret_result)?;
                    status = status_of(&failed_object, &owners);
                }
            }
            statuses.push((object, status));
        }
        Ok(statuses)
    }
}

/// Returns true if the object should be retried, because it may still become ready without being
/// edited.
fn needs_retry(object: &DesiredMetadata, status: &MetadataResourceStatus) -> bool {
    // An object that exceeds a quota is retried, because a change to another object may free some
    // of that quota.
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
/// taking over an existing account. Also marks for deletion the accounts that a password renewal
/// has superseded.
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

    // Mark every superseded account for deletion if a broker still has it. The account may have
    // been marked before, but a restore from a backup can lose the mark or bring the account back.
    for table in brokers.iter().flat_map(|broker| &broker.table) {
        let leftovers = users
            .superseded
            .iter()
            .filter(|name| table.contains_key(*name));
        recorded.noted_names.extend(leftovers.cloned());
    }
}

/// Updates the operator's record (`recorded`) from the tables that were read from `brokers`. For
/// topics, it records on which broker groups each ordered topic is placed, and how many queues each
/// topic of a tenant has. For users, it calls [`check_accounts`].
fn update_record_from_brokers(
    cluster: &RocketCluster,
    kind: MetadataResourceKind,
    declared: &mut [DesiredMetadata],
    users: &mut UserAccounts,
    brokers: &mut [BrokerGroupMetadata],
    recorded: &mut RecordedNames,
) {
    match kind {
        MetadataResourceKind::Topic => {
            let rebalanced = &cluster.spec.broker.rebalance_topics;
            topics::place_ordered_topics(&mut recorded.placements, declared, brokers, rebalanced);
            tenants::count_queues(&mut recorded.claims, declared, brokers);
        }
        MetadataResourceKind::User => check_accounts(declared, users, brokers, recorded),
        MetadataResourceKind::ConsumerGroup => {}
    }
}

/// Reads the topics, consumer groups or users with these `names` from each broker group that the
/// cluster's status lists. If `names` is empty, no broker is queried.
///
/// Returns one result for each group. A result also says whether its group is being removed, and
/// whether the status's list of groups is outdated.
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

    // The list of groups is outdated if the status does not reflect the spec yet. Comparing
    // generations is not enough, because after a failed reconcile the status has the new generation
    // but still the old groups. So also check that the status has each group that the spec names.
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
