//! One pass over the objects of one kind: which of them need a look, and what is done for them.
//!
//! A pass looks at the objects that have changed. It looks at all of them if it has no
//! [`MetadataCheckpoint`], if the cluster has changed, or if a broker's table has another version
//! than at the last such pass. A checkpoint only saves work: each change is decided from what the
//! brokers have just answered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future;
use kube::ResourceExt as _;
use operator_core::api::RocketCluster;
use operator_core::api::VolumeRetentionPolicy::Retain;
use operator_core::topics::tenants::{self, Tenants};
use operator_core::topics::{
    self, BrokerGroupMetadata, DesiredMetadata, MetadataProblem, MetadataReconcileBlocker,
    MetadataResourceKind, accounts,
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
use crate::controller::metadata_record::MetadataRecord;
use crate::controller::status::now;
use crate::controller::{REQUEUE_INTERVAL, RESYNC_INTERVAL, STALLED_REQUEUE_INTERVAL};
use crate::error::Error;

/// Longest time between two passes over all objects. No version tells, for example, that the
/// messages in queues to be removed have expired.
pub(super) const FULL_PASS_INTERVAL: Duration = Duration::from_secs(600);
/// So many changed objects at once are probably followed by more.
const BURST_SIZE: usize = 10;
/// The shortest time of a pass in a burst. Brokers write their whole table after each request, so
/// they should get few large ones.
const BURST_PASS_TIME: Duration = Duration::from_secs(1);

/// What the status of every object depends on, besides the brokers' tables.
#[derive(PartialEq)]
struct ClusterView {
    uid: Option<String>,
    generation: Option<i64>,
    blocker: Option<MetadataReconcileBlocker>,
    masters: Vec<(String, Result<String, String>)>,
    leaving: Option<String>,
}

/// Where the last pass has ended.
pub(super) struct MetadataCheckpoint {
    view: ClusterView,
    /// The start of the last pass over all objects, and the versions of the tables before it.
    full_pass: Instant,
    versions: Option<MetadataTableVersions>,
    /// Names in RocketMQ for which something is left to do.
    pending: BTreeSet<String>,
    /// When they are tried again, and the versions are compared.
    due: Instant,
}

/// The passes of one reconcile.
pub(super) struct MetadataPass<'a> {
    shared: &'a MetadataReconcileContext,
    cluster: &'a RocketCluster,
    masters: BTreeMap<&'a str, Result<&'a str, String>>,
    tenants: Tenants<'a>,
    /// It is read when it is needed first.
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
            leaving: status.and_then(|status| Some(status.scale_in.as_ref()?.group.clone())),
        }
    }

    /// Reconciles one kind, or only reports `blocker`. Returns the time until the next pass.
    pub(super) async fn run<K: KubeMetadataResource>(
        &mut self,
        blocker: Option<&MetadataReconcileBlocker>,
    ) -> Result<Duration, Error> {
        let shared = self.shared;
        let context = &*shared.context;
        let cache = &shared.context.metadata;
        let namespace = self.cluster.namespace().unwrap_or_default();
        let key = set_key::<K>(&namespace, &self.cluster.name_any());
        if cache.is_loading(&key) {
            return Ok(REQUEUE_INTERVAL);
        }
        let begun = Instant::now();
        let view = self.view(blocker);
        let (mut names, last) = cache.take_changes(&key);
        let is_burst = names.len() >= BURST_SIZE;
        let last = last.filter(|last| {
            // Brokers send all users at once, and a user's accounts have other names than it has.
            let has_changed_users = K::KIND == MetadataResourceKind::User && !names.is_empty();
            last.view == view && begun < last.full_pass + FULL_PASS_INTERVAL && !has_changed_users
        });
        let is_due = last.as_ref().is_none_or(|last| begun >= last.due);
        let compares = is_due && blocker.is_none();
        let mut current = None;
        if compares && cache.has_objects(&key) {
            current = versions(&*shared.brokers, K::KIND, &self.masters).await;
        }
        let mut last =
            last.filter(|last| !compares || current.is_some() && current == last.versions);
        if let Some(last) = last.as_mut().filter(|_| is_due) {
            names.append(&mut last.pending);
        }

        let scope = last.is_some().then_some(&names);
        let declared = objects::<K>(context, &key, scope).await?;
        let is_empty = declared.is_empty() && !cache.has_objects(&key);
        if blocker.is_some() {
            self.cancel_deletions(K::KIND, &declared).await?;
        }
        // Other namespaces learn nothing about the cluster, not even that it is paused.
        let (declared, strangers): (Vec<_>, Vec<_>) = declared
            .into_iter()
            .partition(|object| tenants::has_grant(self.cluster, object));
        let no_grant = tenants::no_grant(&key.namespace, &key.cluster);
        let mut pending = report_blocked::<K>(context, &key, &strangers, &no_grant).await?;
        if let Some(blocker) = blocker {
            pending.extend(report_blocked::<K>(context, &key, &declared, blocker).await?);
        } else if scope.is_none_or(|names| !names.is_empty()) {
            pending.extend(self.reconcile::<K>(&key, declared, scope).await?);
        }

        if let Some(last) = &last {
            pending.extend(last.pending.difference(&names).cloned());
        }
        let interval = if !pending.is_empty() {
            STALLED_REQUEUE_INTERVAL
        } else if !is_empty {
            RESYNC_INTERVAL
        } else if K::KIND == MetadataResourceKind::User && blocker.is_none() {
            INITIAL_USER_RESYNC_INTERVAL
        } else {
            EMPTY_RESYNC_INTERVAL
        };
        // However often objects change, the brokers' tables are compared in time.
        let earlier = last.as_ref().filter(|_| !is_due).map(|last| last.due);
        let due = earlier.into_iter().fold(begun + interval, Instant::min);
        let (full_pass, versions) =
            last.map_or((begun, current), |last| (last.full_pass, last.versions));
        let checkpoint = MetadataCheckpoint {
            view,
            full_pass,
            versions,
            pending,
            due,
        };
        cache.set_checkpoint(&key, checkpoint);
        if is_burst {
            tokio::time::sleep_until(begun + BURST_PASS_TIME).await;
        }
        Ok(due - begun)
    }

    /// Puts `whenDeleted: Retain` into effect before a status says so, although nothing else is done.
    async fn cancel_deletions(
        &self,
        kind: MetadataResourceKind,
        objects: &[DesiredMetadata],
    ) -> Result<(), Error> {
        let is_new = |object: &DesiredMetadata| {
            let reported = object
                .status
                .as_ref()
                .and_then(|status| status.when_deleted);
            object.when_deleted == Retain && reported != Some(Retain)
        };
        if !objects.iter().any(is_new) {
            return Ok(());
        }
        let context = &*self.shared.context;
        let mut record = MetadataRecord::read(context, self.cluster).await?;
        let recorded = record.of(kind);
        tenants::cancel_deletions(objects, &recorded.claims, &mut recorded.notes);
        record.write(context, self.cluster).await
    }

    /// Reads, plans, changes and reports for the names of `scope`, or for all. `declared` are their
    /// objects. Returns the names for which something is left to do.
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
        let masters = &self.masters;
        let record = match self.record.take() {
            Some(record) => record,
            None => MetadataRecord::read(context, cluster).await?,
        };
        let record = self.record.insert(record);
        let all = record.of(kind);
        self.tenants.withdraw(kind, &mut all.claims, &mut all.notes);
        let mut recorded = all.take(scope);
        let refused = self
            .tenants
            .admit(kind, &mut declared, &mut recorded.claims);
        let mut users = UserAccounts::default();
        if kind == MetadataResourceKind::User {
            users = UserAccounts::prepare(shared, cluster, &mut declared).await?;
        }
        let object_count = declared.len();
        declared.append(&mut users.without_object);

        let mut names: BTreeSet<String> = declared.iter().map(|d| d.name.clone()).collect();
        let in_scope = |name: &&String| scope.is_none_or(|scope| scope.contains(*name));
        names.extend(
            recorded
                .names()
                .filter(in_scope)
                .chain(&users.superseded)
                .cloned(),
        );
        if kind == MetadataResourceKind::User {
            names.extend(tenants::accounts_to_check(&declared));
        }
        let mut brokers = read_brokers(shared, cluster, kind, &declared, &names).await;
        match kind {
            MetadataResourceKind::Topic => {
                let placements = &mut recorded.placements;
                let rebalanced = &cluster.spec.broker.rebalance_topics;
                topics::place_ordered_topics(placements, &declared, &mut brokers, rebalanced);
                tenants::count_queues(&mut recorded.claims, &declared, &brokers);
            }
            MetadataResourceKind::User => {
                let foreign =
                    tenants::check_new_users(&mut declared, &brokers, &mut recorded.claims);
                users
                    .superseded
                    .retain(|name| !foreign.contains(accounts::split(name).0));
                // A restore may have lost the note about an account, or brought the account back.
                for table in brokers.iter().flat_map(|broker| &broker.table) {
                    let superseded = users.superseded.iter();
                    recorded
                        .notes
                        .extend(superseded.filter(|name| table.contains_key(*name)).cloned());
                }
            }
            MetadataResourceKind::ConsumerGroup => {}
        }

        let mut plan = topics::plan(kind, &declared, &brokers, &recorded.notes);
        recorded.notes = plan.notes;
        record.of(kind).extend(recorded);
        if kind == MetadataResourceKind::Topic {
            record
                .follow_volumes(context, cluster, scope.is_none())
                .await?;
        }
        record.write(context, cluster).await?;
        let failures = apply_changes(
            &*shared.brokers,
            kind,
            &key.namespace,
            masters,
            &plan.changes,
        )
        .await;
        let mut pending: BTreeSet<String> = failures.keys().map(|(_, name)| name.clone()).collect();

        // A group that is added again would bring a deleted user back.
        let keeps_notes = kind == MetadataResourceKind::User
            && !plan.deletions.is_empty()
            && deletion::has_kept_volumes(context, cluster).await?;
        plan.deletions
            .retain(|planned| !keeps_notes || !planned.brokers.is_empty());
        pending.extend(plan.deletions.iter().map(|planned| planned.name.clone()));
        let recorded = record.of(kind);
        let known = [&declared[..], &refused];
        let confirmed =
            deletion::confirmed::<K>(context, key, known, &recorded.claims, plan.deletions);
        for planned in confirmed.await? {
            let name = &planned.name;
            match deletion::delete(shared, cluster, kind, &planned, masters).await {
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
        tenants::release(
            &mut recorded.claims,
            &names,
            &declared,
            &recorded.notes,
            &brokers,
        );
        record.write(context, cluster).await?;

        let owners = topics::owners(&declared);
        let time = now();
        let status_of = |object: &DesiredMetadata, owners| {
            topics::status(kind, object, owners, &brokers, &failures, &time)
        };
        // They are not told whether somebody has the name.
        let nobody = BTreeMap::new();
        let mut statuses = Vec::from_iter(refused.iter().map(|o| (o, status_of(o, &nobody))));
        for object in &declared[..object_count] {
            let mut status = status_of(object, &owners);
            if status.is_ready() {
                let published = users.publish(context, object, &mut status).await;
                if published.is_err() {
                    let mut failed = object.clone();
                    note_problem(&mut failed, published)?;
                    status = status_of(&failed, &owners);
                }
            }
            statuses.push((object, status));
        }
        for (object, status) in &statuses {
            // Another object may make room.
            let waits_for_quota = matches!(object.problem, Some(MetadataProblem::QuotaExceeded(_)));
            if waits_for_quota || !status.is_ready() && status.stalled().is_none() {
                pending.insert(object.name.clone());
            }
        }
        pending.extend(write_statuses::<K>(context, key, statuses).await?);
        Ok(pending)
    }
}

/// What each broker group has under these names. Without names, no broker is asked.
async fn read_brokers(
    shared: &MetadataReconcileContext,
    cluster: &RocketCluster,
    kind: MetadataResourceKind,
    declared: &[DesiredMetadata],
    names: &BTreeSet<String>,
) -> Vec<BrokerGroupMetadata> {
    let Some(status) = cluster.status.as_ref().filter(|_| !names.is_empty()) else {
        return Vec::new();
    };
    let masters = masters(status);
    let read = masters
        .iter()
        .map(|(name, master)| read_group(&*shared.brokers, kind, name, master, declared, names));
    let mut brokers = future::join_all(read).await;
    // After a failed reconcile, the status has the new generation and the old groups.
    let is_outdated = status.observed_generation != cluster.metadata.generation
        || cluster
            .spec
            .broker
            .explicit_group_names()
            .iter()
            .any(|name| !masters.contains_key(name.as_str()));
    for broker in &mut brokers {
        broker.is_outdated = is_outdated;
        broker.leaves = status
            .scale_in
            .as_ref()
            .is_some_and(|row| row.group == broker.name);
    }
    brokers
}
