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
use operator_core::topics::{
    self, BrokerGroupMetadata, DesiredMetadata, MetadataProblem, MetadataReconcileBlocker,
    MetadataResourceKind,
};
use operator_executor::metadata::{MetadataTableVersions, apply_changes, read_group, versions};
use tokio::time::Instant;

use super::cache::MetadataSetKey;
use super::deletion;
use super::record::MetadataRecord;
use super::users::UserAccounts;
use super::{
    EMPTY_RESYNC_INTERVAL, INITIAL_USER_RESYNC_INTERVAL, KubeMetadataResource,
    MetadataReconcileContext, masters, objects, report_blocked, set_key, write_statuses,
};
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
    /// It is read when it is needed first.
    record: Option<MetadataRecord>,
}

impl<'a> MetadataPass<'a> {
    pub(super) fn new(shared: &'a MetadataReconcileContext, cluster: &'a RocketCluster) -> Self {
        Self {
            shared,
            cluster,
            masters: cluster.status.as_ref().map(masters).unwrap_or_default(),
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
        let (context, cache) = (&*shared.context, &shared.context.metadata);
        let namespace = self.cluster.namespace().unwrap_or_default();
        let key = set_key::<K>(&namespace, &self.cluster.name_any());
        if cache.is_loading(&key) {
            return Ok(REQUEUE_INTERVAL);
        }
        let (begun, view) = (Instant::now(), self.view(blocker));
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
        let mut pending = BTreeSet::new();
        if let Some(blocker) = blocker {
            report_blocked::<K>(context, &key, &declared, blocker).await?;
        } else if scope.is_none_or(|names| !names.is_empty()) {
            pending = self.reconcile::<K>(&key, declared, scope).await?;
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

    /// Reads, plans, changes and reports for the names of `scope`, or for all. `declared` are their
    /// objects. Returns the names for which something is left to do.
    async fn reconcile<K: KubeMetadataResource>(
        &mut self,
        key: &MetadataSetKey,
        mut declared: Vec<DesiredMetadata>,
        scope: Option<&BTreeSet<String>>,
    ) -> Result<BTreeSet<String>, Error> {
        let (shared, cluster, kind) = (self.shared, self.cluster, K::KIND);
        let (context, masters) = (&*shared.context, &self.masters);
        let record = match self.record.take() {
            Some(record) => record,
            None => MetadataRecord::read(context, cluster).await?,
        };
        let record = self.record.insert(record);
        let mut accounts = UserAccounts::default();
        if kind == MetadataResourceKind::User {
            accounts = UserAccounts::prepare(shared, cluster, &mut declared).await?;
        }
        let object_count = declared.len();
        declared.append(&mut accounts.without_object);
        let mut recorded = record.of(kind).take(scope);
        let mut names: BTreeSet<String> = declared.iter().map(|d| d.name.clone()).collect();
        names.extend(recorded.names().chain(&accounts.superseded).cloned());
        if names.is_empty() {
            return Ok(BTreeSet::new());
        }

        let read = masters.iter().map(|(name, master)| {
            read_group(&*shared.brokers, kind, name, master, &declared, &names)
        });
        let mut brokers: Vec<BrokerGroupMetadata> = future::join_all(read).await;
        let scale_in = cluster.status.as_ref().and_then(|s| s.scale_in.as_ref());
        for broker in &mut brokers {
            broker.leaves = scale_in.is_some_and(|row| row.group == broker.name);
            // A restore may have lost the note about an account, or brought the account back.
            for table in broker.table.iter() {
                let superseded = accounts.superseded.iter();
                recorded
                    .notes
                    .extend(superseded.filter(|name| table.contains_key(*name)).cloned());
            }
        }
        if kind == MetadataResourceKind::Topic {
            let rebalanced = &cluster.spec.broker.rebalance_topics;
            topics::place_ordered_topics(
                &mut recorded.placements,
                &declared,
                &mut brokers,
                rebalanced,
            );
        }

        let mut plan = topics::plan(kind, &declared, &brokers, &recorded.notes);
        recorded.notes = plan.notes;
        record.of(kind).extend(recorded);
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
        for planned in deletion::confirmed::<K>(context, key, &declared, plan.deletions).await? {
            let name = &planned.name;
            match deletion::delete(shared, cluster, kind, &planned, masters).await {
                Ok(()) => {
                    if !keeps_notes {
                        record.of(kind).remove(name);
                    }
                    pending.remove(name);
                }
                Err(why) => tracing::info!(key.namespace, name, %why, "not deleted yet"),
            }
        }
        record.write(context, cluster).await?;

        let (owners, time) = (topics::owners(&declared), now());
        let status_of = |object: &DesiredMetadata| {
            topics::status(kind, object, &owners, &brokers, &failures, &time)
        };
        let mut statuses = Vec::new();
        for object in &declared[..object_count] {
            let mut status = status_of(object);
            if status.is_ready() {
                let published = accounts.publish(context, cluster, object, &mut status);
                match published.await {
                    Err(error) if error.is_permanent() => {
                        let mut refused = object.clone();
                        refused.problem = Some(MetadataProblem::SecretNotUsable(error.to_string()));
                        status = status_of(&refused);
                    }
                    other => other?,
                }
            } else if status.stalled().is_none() {
                pending.insert(object.name.clone());
            }
            statuses.push((object, status));
        }
        write_statuses::<K>(context, key, statuses).await?;
        Ok(pending)
    }
}
