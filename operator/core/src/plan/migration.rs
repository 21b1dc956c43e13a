//! Takes broker groups over from running masters of Apache RocketMQ (`docs/migration.md`).
//!
//! All brokers of a group begin as slaves of the old master, the source. When the user names the
//! group in `takeOver`, keys are set in the running source:
//!
//! 1. `brokerPermission=4` takes it out of the routes of producers, which get time to notice that.
//! 2. `brokerRole=SLAVE` makes its store refuse every message. Its log cannot grow any more.
//! 3. When the first broker has this log, the topics and the offsets, the source gets the id
//!    [`RETIRED_ID`]. Then the first broker restarts as master.
//!
//! A copy that has deleted its oldest files is never complete again. Its group does not take over,
//! and a takeover that has begun is called off.
//!
//! Invariant: the group never has two brokers that accept messages, and the new master has every
//! message of the old one. The group's record has the source's keys before any of
//! them is changed; all other progress is read from the source.

use std::collections::BTreeMap;

use super::failover::file_value;
use super::gate::{GatedStep, SafetyGate};
use super::{
    ObservedCluster, ObservedServerStatus, OutdatedPod, PodRestart, RefusalReason,
    RejectedSpecChange, ReplicationStatus, target_revision,
};
use crate::api::{DurationSpec, MigrationSpec, MigrationStatus, MigrationStep};
use crate::build::{ANNOTATION_REBUILD, PERM_READ_ONLY, PERMISSION};
use crate::names;
use crate::validate::{MigrationStage, ValidatedClusterSpec};

/// `brokerId` of a source that has handed over. No slave of either cluster is likely to have it.
pub const RETIRED_ID: i64 = 99;
/// The keys that the operator changes in a source, and sets back if the takeover is called off.
pub const SOURCE_KEYS: [&str; 3] = [ID, ROLE, PERMISSION];
/// Set in a source before it is closed. Producers leave it, and consumers go on reading from it when
/// it is a slave. Since 5.3.2, its timer would otherwise drop the messages that it cannot append
/// (`TimerMessageStore.TimerDequeuePutMessageService`).
const DRAIN_KEYS: [(&str, &str); 3] = [
    (PERMISSION, PERM_READ_ONLY),
    ("slaveReadEnable", "true"),
    ("timerEnableRetryUntilSuccess", "true"),
];
const ID: &str = "brokerId";
const ROLE: &str = "brokerRole";
const SLAVE: &str = "SLAVE";
/// Clients ask for routes every 30 s.
const DEFAULT_DRAIN_SECONDS: i64 = 35;

/// The Apache broker that is, or was, the master of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedSourceBroker {
    /// `host:port`
    pub address: String,
    /// The values of [`SOURCE_KEYS`].
    pub keys: BTreeMap<String, String>,
    /// The position of the oldest byte in its log.
    pub start: i64,
    /// The end of its log, read after the keys.
    pub end: i64,
    /// Whether the group's first broker has its topics and consumer offsets, or what it lacks.
    /// They are compared only while the source [is closed](Self::is_closed).
    pub metadata: Option<Result<(), String>>,
}

impl ObservedSourceBroker {
    fn has(&self, key: &str, value: &str) -> bool {
        self.keys.get(key).is_some_and(|own| own == value)
    }

    /// Whether its store refuses messages.
    pub fn is_closed(&self) -> bool {
        self.has(ROLE, SLAVE)
    }

    /// Whether it is closed and has given up the id of a master.
    pub fn is_retired(&self) -> bool {
        self.is_closed() && self.has(ID, &RETIRED_ID.to_string())
    }
}

/// Keys to set in a running source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceConfigUpdate {
    /// `host:port`
    pub address: String,
    pub changes: BTreeMap<String, String>,
}

/// What to do now so that the cluster moves in.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MigrationPlan {
    pub updates: Vec<SourceConfigUpdate>,
    pub rows: Vec<MigrationStatus>,
    /// What a takeover is waiting for.
    pub waiting: Option<String>,
}

impl MigrationPlan {
    /// No takeover goes on or is asked for.
    pub fn is_converged(&self) -> bool {
        self.waiting.is_none()
    }
}

/// The stage of a group that exists. Its file is applied before its record.
fn recorded_stage(cluster: &str, observed: &ObservedCluster, group: i32) -> Option<MigrationStage> {
    let set = names::broker_group(cluster, group);
    let recorded = observed
        .records
        .get(&set)
        .and_then(|r| r.migration_stage.clone());
    match file_value(observed, &set, 0, ROLE) {
        Some(SLAVE) => Some(recorded.unwrap_or_default()),
        Some(_) => Some(MigrationStage::TakenOver),
        None => recorded,
    }
}

/// Stores in `cluster` how far each group has come. Refuses a spec without the migration while a
/// group has not taken over: its first broker would become a second master, with a part of the log.
pub fn recall(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<RejectedSpecChange> {
    let mut stages = cluster
        .broker
        .group_numbers()
        .into_iter()
        .filter_map(|group| Some((group, recorded_stage(&cluster.name, observed, group)?)));
    if let Some(migration) = &mut cluster.broker.migration {
        migration.stages = stages.collect();
        return None;
    }
    let (group, _) = stages.find(|(_, stage)| *stage != MigrationStage::TakenOver)?;
    Some(RejectedSpecChange {
        reason: RefusalReason::MigrationNotFinished,
        message: format!(
            "{} has not taken over from its old master, so nothing is changed: put spec.bootstrap.migration back, or delete this RocketCluster",
            cluster.broker.name(group)
        ),
    })
}

/// Takes the next step of each group, and stores its stage in `cluster`. Unless `acts`, it only
/// reports.
pub(super) fn advance(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
    acts: bool,
    refusals: &mut Vec<RejectedSpecChange>,
) -> MigrationPlan {
    let mut plan = MigrationPlan::default();
    let Some(mut migration) = cluster.broker.migration.clone() else {
        return plan;
    };
    for group in cluster.broker.group_numbers() {
        let planner = GroupMigrationPlanner {
            cluster,
            observed,
            spec: &migration.spec,
            group,
            name: cluster.broker.name(group),
            pod: names::broker_pod(&cluster.name, group, 0),
        };
        let next = planner.next(migration.stages.get(&group).cloned().unwrap_or_default());
        debug_assert!(
            next.stage != MigrationStage::TakenOver
                || !cluster.broker.follows_source(group)
                || observed.source(group).is_ok_and(|source| {
                    let end = observed.slave_end(&planner.pod);
                    source.is_closed() && end.is_ok_and(|end| end >= source.end)
                }),
            "group {group} takes over from a master that is open or has more messages"
        );
        refusals.extend(planner.second_master());
        refusals.extend(planner.incomplete_copy());
        // A group stays in this stage only until the user removes its entry.
        if next.stage == MigrationStage::Created && next.waits {
            refusals.push(RejectedSpecChange {
                reason: RefusalReason::TakeoverRefused,
                message: format!("{}: {}", planner.name, next.message),
            });
        }
        if acts && next.waits {
            plan.waiting
                .get_or_insert_with(|| format!("{}: {}", planner.name, next.message));
        }
        plan.rows.push(MigrationStatus {
            name: planner.name,
            step: next.step,
            message: next.message,
        });
        if acts {
            plan.updates.extend(next.update);
            migration.stages.insert(group, next.stage);
            // The next group sees that this one has begun.
            cluster.broker.migration = Some(migration.clone());
        }
    }
    plan
}

/// The restart of a first broker that has taken over, and still runs as a slave. The other slaves
/// have no master until then, so it cannot wait for its turn in a rolling restart.
pub(super) fn promotion(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    outdated: &[OutdatedPod],
) -> Option<PodRestart> {
    cluster.broker.migration.as_ref()?;
    let mut taken_over = cluster
        .broker
        .groups
        .keys()
        .copied()
        .filter(|g| !cluster.broker.follows_source(*g));
    taken_over.find_map(|group| {
        let pod = observed.pod(&names::broker_pod(&cluster.name, group, 0))?;
        let is_slave = matches!(
            pod.server.as_ref()?.replication,
            ReplicationStatus::Slave { .. }
        );
        let stateful_set = names::broker_group(&cluster.name, group);
        let revision = target_revision(observed.stateful_set(&stateful_set))?;
        let gate = SafetyGate::new(cluster, observed);
        gate.check(GatedStep::StopPods(&stateful_set)).ok()?;
        (is_slave && outdated.iter().any(|old| old.pod == pod.name)).then(|| PodRestart {
            pod: pod.name.clone(),
            evict: false,
            uid: pod.uid.clone(),
            why: "it takes over from the old master".to_owned(),
            stateful_set,
            revision,
        })
    })
}

/// The decision about one group.
struct GroupMigrationStep {
    stage: MigrationStage,
    update: Option<SourceConfigUpdate>,
    step: MigrationStep,
    message: String,
    /// The group is not as the spec asks.
    waits: bool,
}

impl GroupMigrationStep {
    fn taking_over(stage: MigrationStage, message: impl Into<String>) -> Self {
        Self {
            stage,
            update: None,
            step: MigrationStep::TakingOver,
            message: message.into(),
            waits: true,
        }
    }

    fn setting<K: ToString, V: ToString>(
        self,
        source: &ObservedSourceBroker,
        keys: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        let changes = keys
            .into_iter()
            .map(|(k, v)| (k.to_string(), v.to_string()));
        let update = SourceConfigUpdate {
            address: source.address.clone(),
            changes: changes.collect(),
        };
        Self {
            update: Some(update),
            ..self
        }
    }
}

struct GroupMigrationPlanner<'a> {
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    spec: &'a MigrationSpec,
    group: i32,
    name: String,
    /// The first broker.
    pod: String,
}

impl GroupMigrationPlanner<'_> {
    fn check(&self, step: GatedStep<'_>) -> Result<(), String> {
        let passed = SafetyGate::new(self.cluster, self.observed).check(step);
        passed.map_err(|blocker| blocker.why)
    }

    fn next(&self, stage: MigrationStage) -> GroupMigrationStep {
        let is_wanted = self.spec.take_over.contains(&self.name);
        match (&stage, self.observed.source(self.group)) {
            (MigrationStage::TakenOver, _) if !self.observed.runs_master(&self.pod) => {
                GroupMigrationStep::taking_over(stage, format!("{} starts as master", self.pod))
            }
            (MigrationStage::TakenOver, _) => GroupMigrationStep {
                step: MigrationStep::TakenOver,
                waits: false,
                ..GroupMigrationStep::taking_over(
                    stage,
                    format!(
                        "{} is the master: stop the old brokers of this group",
                        self.pod
                    ),
                )
            },
            (MigrationStage::Created, source) if is_wanted => {
                let follows = self.follow(source, false);
                let message = format!(
                    "the group is newer than its entry in spec.bootstrap.migration.takeOver: to take over from the old master, remove {} there and add it again",
                    self.name
                );
                GroupMigrationStep {
                    stage,
                    message,
                    waits: true,
                    ..follows
                }
            }
            (MigrationStage::Created | MigrationStage::Following, source) => {
                self.follow(source, is_wanted)
            }
            (MigrationStage::Closing { .. }, Err(why)) => {
                GroupMigrationStep::taking_over(stage, why)
            }
            (MigrationStage::Closing { since, before }, Ok(source))
                if is_wanted && self.observed.keeps_log_start(self.group, source).is_ok() =>
            {
                self.close(source, *since, before)
            }
            (MigrationStage::Closing { before, .. }, Ok(source)) if source.keys == *before => {
                GroupMigrationStep::taking_over(
                    MigrationStage::Following,
                    "the takeover is called off",
                )
            }
            (MigrationStage::Closing { before, .. }, Ok(source)) => {
                GroupMigrationStep::taking_over(stage.clone(), "the old master is opened again")
                    .setting(source, before)
            }
        }
    }

    fn follow(
        &self,
        source: Result<&ObservedSourceBroker, String>,
        is_wanted: bool,
    ) -> GroupMigrationStep {
        let stays = |step, message| GroupMigrationStep {
            step,
            waits: is_wanted,
            ..GroupMigrationStep::taking_over(MigrationStage::Following, message)
        };
        let followed_source = source.and_then(|source| {
            self.observed.keeps_log_start(self.group, source)?;
            self.observed.follows(&self.pod, source)?;
            Ok(source)
        });
        let source = match followed_source {
            Ok(source) => source,
            Err(why) => return stays(MigrationStep::Copying, why),
        };
        if !is_wanted {
            let message = format!(
                "{} follows {}; it takes over when spec.bootstrap.migration.takeOver names it",
                self.pod, source.address
            );
            return stays(MigrationStep::InSync, message);
        }
        if let Err(why) = self.check(GatedStep::CloseSource(self.group)) {
            return stays(MigrationStep::InSync, why);
        }
        let stage = MigrationStage::Closing {
            since: self.observed.now.as_second(),
            before: source.keys.clone(),
        };
        GroupMigrationStep::taking_over(stage, "the takeover begins")
    }

    fn close(
        &self,
        source: &ObservedSourceBroker,
        since: i64,
        before: &BTreeMap<String, String>,
    ) -> GroupMigrationStep {
        let now = self.observed.now.as_second();
        let closing = |since, message: &str| {
            let stage = MigrationStage::Closing {
                since,
                before: before.clone(),
            };
            GroupMigrationStep::taking_over(stage, message)
        };
        let default = if self.cluster.broker.groups.len() > 1 {
            DEFAULT_DRAIN_SECONDS
        } else {
            0
        };
        if !source.has(PERMISSION, PERM_READ_ONLY) {
            return closing(now, "the old master leaves the routes of producers")
                .setting(source, DRAIN_KEYS);
        }
        if !source.is_closed() {
            if now - since
                < self
                    .spec
                    .drain_period
                    .map_or(default, DurationSpec::as_secs)
            {
                return closing(since, "producers move to other groups");
            }
            return match self.check(GatedStep::CloseSource(self.group)) {
                // A user may have made it read-only, so that the first step was left out.
                Ok(()) => closing(since, "the old master stops taking messages")
                    .setting(source, DRAIN_KEYS.into_iter().chain([(ROLE, SLAVE)])),
                Err(why) => closing(since, &why),
            };
        }
        match self.check(GatedStep::TakeOver(self.group)) {
            Err(why) => closing(since, &why),
            Ok(()) if source.is_retired() => GroupMigrationStep::taking_over(
                MigrationStage::TakenOver,
                format!("{} becomes the master", self.pod),
            ),
            // A change of the permission makes it register at once.
            Ok(()) => closing(since, "the old master becomes a slave").setting(
                source,
                [
                    (ID, RETIRED_ID.to_string()),
                    (PERMISSION, PERM_READ_ONLY.to_owned()),
                ],
            ),
        }
    }

    /// Waiting does not complete such a copy, so the user has to know of it before `takeOver`.
    fn incomplete_copy(&self) -> Option<RejectedSpecChange> {
        // After the takeover, retention applies as in any cluster.
        if !self.cluster.broker.follows_source(self.group) {
            return None;
        }

        let source = self.observed.source(self.group).ok()?;
        let why = self.observed.keeps_log_start(self.group, source).err()?;
        Some(RejectedSpecChange {
            reason: RefusalReason::CopyIncomplete,
            message: format!("{} cannot take over: {why}", self.name),
        })
    }

    /// An old master that was started again with its former configuration.
    fn second_master(&self) -> Option<RejectedSpecChange> {
        let source = self.observed.source(self.group).ok()?;
        (!self.cluster.broker.follows_source(self.group) && !source.is_closed()).then(|| RejectedSpecChange {
            reason: RefusalReason::TwoMasters,
            message: format!(
                "{} runs as a second master of {}: stop it at once. {} lacks the messages that it accepts",
                source.address, self.name, self.pod
            ),
        })
    }
}

/// Whether the next round of retention deletes the broker's oldest file, however new that is.
fn deletes_for_space(server: &ObservedServerStatus) -> bool {
    let value = |key: &str| server.values.get(key).map(String::as_str);
    let limit_percent: Option<f64> =
        value("diskSpaceCleanForciblyRatio").and_then(|text| text.parse().ok());
    let is_full = server
        .disk_ratio
        .zip(limit_percent)
        .is_some_and(|(ratio, percent)| ratio >= percent / 100.0);

    is_full && value("cleanFileForciblyEnable") != Some("false")
}

/// Whether the log of the source ends before that of its copy. The two ends are read one after the
/// other, so a copy may seem to be slightly ahead.
fn has_lost_log(source: &ObservedSourceBroker, copy: &ObservedServerStatus) -> bool {
    let is_copy_ahead = match copy.replication {
        ReplicationStatus::Slave { end } => end - source.end > super::MAX_LAG_BYTES,
        _ => false,
    };
    is_copy_ahead || copy.log_start > source.end
}

impl ObservedCluster {
    /// The old master of a group, or why it is not known.
    pub(super) fn source(&self, group: i32) -> Result<&ObservedSourceBroker, String> {
        let found = self
            .sources
            .get(&group)
            .ok_or("the old master was not asked")?;
        found.as_ref().map_err(Clone::clone)
    }

    pub(super) fn runs_master(&self, pod: &str) -> bool {
        let pod = self.pod(pod).filter(|pod| pod.ready && !pod.terminating);
        pod.and_then(|pod| pod.server.as_ref())
            .is_some_and(|server| matches!(server.replication, ReplicationStatus::Master { .. }))
    }

    /// The end of the log of this pod, if it runs as a slave.
    pub(super) fn slave_end(&self, pod: &str) -> Result<i64, String> {
        let server = self.pod(pod).and_then(|pod| pod.server.as_ref());
        match server.map(|server| &server.replication) {
            Some(ReplicationStatus::Slave { end }) => Ok(*end),
            _ => Err(format!("{pod} does not report the end of its log")),
        }
    }

    /// Whether the brokers of a group have the oldest messages of the source, and room to keep
    /// them. Slaves count, too, because they may become the master later. The error has the remedy.
    pub(super) fn keeps_log_start(
        &self,
        group: i32,
        source: &ObservedSourceBroker,
    ) -> Result<(), String> {
        let mut truncated_pods = Vec::new();
        let mut full_pod = None;
        for pod in &self.pods {
            let is_ignored_slave = pod.ignored && names::ordinal_of(&pod.name) != Some(0);
            if names::group_of(&pod.name) != Some(group) || is_ignored_slave {
                continue;
            }
            match &pod.server {
                Some(server) if server.log_start > source.start => {
                    if has_lost_log(source, server) {
                        return Err(format!(
                            "{} has lost its log, so {} may have the only copy of its messages: keep that volume, and give the old master its store back",
                            source.address, pod.name
                        ));
                    }
                    truncated_pods.push(pod.name.as_str());
                }
                Some(server) if deletes_for_space(server) => full_pod = Some(&pod.name),
                _ => {}
            }
        }

        if !truncated_pods.is_empty() {
            return Err(format!(
                "the oldest messages of {} were deleted from the copy: raise storage.size, or fileReservedTime if the old master keeps its files longer. Then `kubectl annotate pod {} {ANNOTATION_REBUILD}=true` copies the log again",
                source.address,
                truncated_pods.join(" ")
            ));
        }
        match full_pod {
            Some(pod) => Err(format!(
                "the volume of {pod} is so full that the oldest messages are about to be deleted: raise storage.size, or free space on it"
            )),
            None => Ok(()),
        }
    }

    /// Whether the source has all that this broker of a following group has, and older messages,
    /// too. Then the broker loses nothing with its volume.
    pub(super) fn is_truncated_copy(&self, cluster: &ValidatedClusterSpec, pod: &str) -> bool {
        let group = names::group_of(pod).filter(|group| cluster.broker.follows_source(*group));
        let source = group.and_then(|group| self.source(group).ok());
        let server = self.pod(pod).and_then(|pod| pod.server.as_ref());

        source.zip(server).is_some_and(|(source, server)| {
            !source.is_retired() && source.start < server.log_start && !has_lost_log(source, server)
        })
    }

    /// Whether this pod is connected to the source and close behind it. Nobody can connect to one
    /// that has retired.
    pub(super) fn follows(&self, name: &str, source: &ObservedSourceBroker) -> Result<(), String> {
        let lag = source.end - self.slave_end(name)?;
        let pod = self.pod(name);
        let message = pod.and_then(|pod| pod.server.as_ref()?.not_ready.as_deref());
        if lag > super::MAX_LAG_BYTES {
            Err(format!("{name} has not caught up"))
        } else if source.is_retired() || pod.is_some_and(|pod| pod.ready) && message.is_none() {
            Ok(())
        } else {
            Err(format!(
                "{name} does not follow {}: {}",
                source.address,
                message.unwrap_or("it is not ready")
            ))
        }
    }
}
