//! Takes broker groups over from running masters of Apache RocketMQ (`docs/migration.md`).
//!
//! All brokers of a group begin as slaves of the old master, which is called the source. When the
//! user lists the group in `takeOver`, the operator sets keys in the running source:
//!
//! 1. `brokerPermission=4` takes the source out of the producers' routes. The operator then gives
//!    the producers time to notice the change.
//! 2. `brokerRole=SLAVE` makes the source's store reject every message, so its log cannot grow any
//!    more.
//! 3. When the group's first broker has copied the whole log, the topics and the offsets, the
//!    source gets the id [`RETIRED_ID`]. Then the first broker restarts as master.
//!
//! A replica that has deleted its oldest log files can never again be a complete copy of the
//! source. Its group then does not take over. If the takeover has already begun, it is cancelled.
//!
//! Invariant: the group never has two brokers that accept messages, and the new master has every
//! message of the old one.
//!
//! Before the operator changes any key of the source, it saves the original values in the group's
//! record. The rest of the takeover's progress is not saved, but read from the source.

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

/// The `brokerId` that an old master (the source) gets when it hands its group over. No slave in
/// the old or the new cluster is likely to have this id.
pub const RETIRED_ID: i64 = 99;
/// The keys that the operator changes in an old master (the source). The operator restores them if
/// the takeover is cancelled.
pub const SOURCE_KEYS: [&str; 3] = [ID, ROLE, PERMISSION];
/// The keys that are set in an old master (the source) before it is closed to messages.
///
/// `brokerPermission` makes producers leave the source. `slaveReadEnable` lets consumers keep
/// reading from the source once it is a slave. `timerEnableRetryUntilSuccess` keeps the source from
/// dropping the timer messages that it cannot append, which it would otherwise do since 5.3.2
/// (`TimerMessageStore.TimerDequeuePutMessageService`).
const DRAIN_KEYS: [(&str, &str); 3] = [
    (PERMISSION, PERM_READ_ONLY),
    ("slaveReadEnable", "true"),
    ("timerEnableRetryUntilSuccess", "true"),
];
const ID: &str = "brokerId";
const ROLE: &str = "brokerRole";
const SLAVE: &str = "SLAVE";
/// The default time that producers are given to leave an old master. Clients refresh their routes
/// every 30 s.
const DEFAULT_DRAIN_SECONDS: i64 = 35;

/// The Apache broker that is, or was, the master of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedSourceBroker {
    /// The source's address, as `host:port`.
    pub address: String,
    /// The values that the config keys [`SOURCE_KEYS`] have in the source.
    pub keys: BTreeMap<String, String>,
    /// The position of the oldest byte in the source's log.
    pub start: i64,
    /// The position at which the source's log ends. The operator reads this value after it has read
    /// `keys`.
    pub end: i64,
    /// The result of comparing the source's topics and consumer offsets with those of the group's
    /// first broker. An error says what the first broker lacks. The comparison is made only while
    /// the source [is closed](Self::is_closed).
    pub metadata: Option<Result<(), String>>,
}

impl ObservedSourceBroker {
    fn has(&self, key: &str, value: &str) -> bool {
        self.keys.get(key).is_some_and(|current| current == value)
    }

    /// Whether the source's store refuses messages.
    pub fn is_closed(&self) -> bool {
        self.has(ROLE, SLAVE)
    }

    /// Whether the source refuses messages and no longer has the `brokerId` of a master.
    pub fn is_retired(&self) -> bool {
        self.is_closed() && self.has(ID, &RETIRED_ID.to_string())
    }
}

/// Config keys to set in a running old master (the source).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceConfigUpdate {
    /// The address of the source, as `host:port`.
    pub address: String,
    pub changes: BTreeMap<String, String>,
}

/// The migration steps to take now, and the status of each group.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MigrationPlan {
    pub updates: Vec<SourceConfigUpdate>,
    pub rows: Vec<MigrationStatus>,
    /// The reason why a takeover is waiting, if one is.
    pub waiting: Option<String>,
}

impl MigrationPlan {
    /// Whether no takeover is in progress or requested.
    pub fn is_converged(&self) -> bool {
        self.waiting.is_none()
    }
}

/// Returns the migration stage of an existing group. The stage is stored in two places: the group's
/// record, and the role in the config file of the group's first broker. The config file takes
/// precedence, because the operator applies config files before records.
fn recorded_stage(cluster: &str, observed: &ObservedCluster, group: i32) -> Option<MigrationStage> {
    let set = names::broker_group(cluster, group);
    let stage_in_record = observed
        .records
        .get(&set)
        .and_then(|r| r.migration_stage.clone());
    match file_value(observed, &set, 0, ROLE) {
        Some(SLAVE) => Some(stage_in_record.unwrap_or_default()),
        Some(_) => Some(MigrationStage::TakenOver),
        None => stage_in_record,
    }
}

/// Reads the recorded migration stage of each group, and stores it in `cluster`.
///
/// Refuses the spec if the user has removed the migration from it before all groups have taken
/// over. In a group that has not taken over, the first broker would otherwise become a second
/// master, with only a part of the log.
pub fn restore_progress(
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

/// Advances the migration from another cluster. In a migration, each broker group first copies the
/// log of its old master. The group then replaces that master in a *takeover*.
///
/// Takes the next step of each group, and stores the groups' new stages in `cluster`. Problems that
/// only the user can solve are added to `refusals`.
///
/// If `may_act` is false, no step is taken: the function only reports the status and the refusals.
pub(super) fn advance(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
    may_act: bool,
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
            first_broker_pod: names::broker_pod(&cluster.name, group, 0),
        };
        let stage = migration.stages.get(&group).cloned().unwrap_or_default();
        let decision = planner.decide(stage);

        debug_assert!(
            decision.stage != MigrationStage::TakenOver || planner.is_takeover_safe(),
            "group {group} takes over from a master that is open or has more messages"
        );

        // Collect the problems that the user must solve.
        refusals.extend(planner.reject_second_master());
        refusals.extend(planner.reject_incomplete_copy());
        if decision.is_request_older_than_group() {
            refusals.push(RejectedSpecChange {
                reason: RefusalReason::TakeoverRefused,
                message: format!("{}: {}", planner.name, decision.message),
            });
        }

        // Report the group's status. `plan.waiting` names the first group that has not yet reached
        // the stage that the spec asks for.
        if may_act && decision.is_pending {
            plan.waiting
                .get_or_insert_with(|| format!("{}: {}", planner.name, decision.message));
        }
        plan.rows.push(MigrationStatus {
            name: planner.name,
            step: decision.step,
            message: decision.message,
        });

        if may_act {
            plan.updates.extend(decision.update);
            migration.stages.insert(group, decision.stage);
            // Store the stage in `cluster` at once, so that the planner of the next group sees
            // whether this group has begun its takeover.
            cluster.broker.migration = Some(migration.clone());
        }
    }
    plan
}

/// Returns a restart that promotes a broker to master during a migration, if such a restart is due.
///
/// The first broker of a group (ordinal 0) takes over from the old master, but runs as a slave
/// until it restarts. Meanwhile the other slaves have no master, so this restart cannot wait for
/// its turn in a rolling restart.
pub(super) fn promotion(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    outdated: &[OutdatedPod],
) -> Option<PodRestart> {
    // There is nothing to promote unless a migration is configured.
    cluster.broker.migration.as_ref()?;

    let groups = cluster.broker.groups.keys().copied();
    let mut taken_over_groups = groups.filter(|group| !cluster.broker.follows_source(*group));
    taken_over_groups.find_map(|group| promotion_in_group(cluster, observed, outdated, group))
}

/// Returns the restart that makes the first broker of `group` the group's master. Call this after
/// the group has taken over from its old master in a migration. Returns `None` unless the first
/// broker still runs as a slave and may restart now.
fn promotion_in_group(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    outdated: &[OutdatedPod],
    group: i32,
) -> Option<PodRestart> {
    let pod = observed.pod(&names::broker_pod(&cluster.name, group, 0))?;
    let is_slave = matches!(
        pod.server.as_ref()?.replication,
        ReplicationStatus::Slave { .. }
    );

    // The takeover has changed the broker's config to that of a master. A restart helps only if the
    // pod is outdated, that is, still runs with the old config.
    let is_outdated = outdated
        .iter()
        .any(|outdated_pod| outdated_pod.pod == pod.name);

    let stateful_set = names::broker_group(&cluster.name, group);
    let revision = target_revision(observed.stateful_set(&stateful_set))?;
    let gate = SafetyGate::new(cluster, observed);
    let may_stop_pods = gate.check(GatedStep::StopPods(&stateful_set)).is_ok();

    (is_slave && is_outdated && may_stop_pods).then(|| PodRestart {
        pod: pod.name.clone(),
        evict: false,
        uid: pod.uid.clone(),
        why: "it takes over from the old master".to_owned(),
        stateful_set,
        revision,
    })
}

/// The next migration step of one group.
struct GroupMigrationStep {
    /// The stage to record for the group.
    stage: MigrationStage,
    update: Option<SourceConfigUpdate>,
    /// The step to show in the status.
    step: MigrationStep,
    message: String,
    /// Whether the group has yet to reach the stage that the spec asks for.
    is_pending: bool,
}

impl GroupMigrationStep {
    /// Returns a step that reports a takeover in progress, and changes nothing in the source.
    fn taking_over(stage: MigrationStage, message: impl Into<String>) -> Self {
        Self {
            stage,
            update: None,
            step: MigrationStep::TakingOver,
            message: message.into(),
            is_pending: true,
        }
    }

    /// Whether the spec listed the group in `takeOver` before the group was created. Such a
    /// takeover request may have been meant for an earlier cluster. So the request is refused until
    /// the user removes it from the spec.
    fn is_request_older_than_group(&self) -> bool {
        self.stage == MigrationStage::Created && self.is_pending
    }

    /// Adds an update that sets these keys in the source.
    fn with_source_update<K: ToString, V: ToString>(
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

/// Decides the next migration step of one group.
struct GroupMigrationPlanner<'a> {
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    spec: &'a MigrationSpec,
    group: i32,
    /// The `brokerName` of the group.
    name: String,
    /// The pod of the group's first broker.
    first_broker_pod: String,
}

impl GroupMigrationPlanner<'_> {
    /// Whether it is safe for the group to be in the stage `TakenOver`. If the group still
    /// replicates from its source, two conditions must hold: the source is closed, and the group
    /// has copied the source's whole log.
    fn is_takeover_safe(&self) -> bool {
        if !self.cluster.broker.follows_source(self.group) {
            return true;
        }
        self.observed.source(self.group).is_ok_and(|source| {
            let end = self.observed.slave_end(&self.first_broker_pod);
            source.is_closed() && end.is_ok_and(|end| end >= source.end)
        })
    }

    fn check_gate(&self, step: GatedStep<'_>) -> Result<(), String> {
        let passed = SafetyGate::new(self.cluster, self.observed).check(step);
        passed.map_err(|blocker| blocker.why)
    }

    /// Returns the next migration step of this broker group, which is currently in `stage`.
    ///
    /// The group is being migrated from another cluster. The *source* is the group's old master in
    /// that cluster. The group replicates from the source until the user requests the *takeover*.
    /// In the takeover, the source is closed to new messages, and the group's first broker becomes
    /// the master.
    fn decide(&self, stage: MigrationStage) -> GroupMigrationStep {
        let is_requested = self.spec.take_over.contains(&self.name);
        let source = self.observed.source(self.group);

        match &stage {
            // A group stays in the stage `Created` while `takeOver` has listed it ever since its
            // creation. Such a request may have been meant for an earlier cluster. So the group
            // keeps replicating as if there were no request.
            MigrationStage::Created if is_requested => {
                let message = format!(
                    "the group is newer than its entry in spec.bootstrap.migration.takeOver: to take over from the old master, remove {} there and add it again",
                    self.name
                );
                let counts_as_requested = false;
                GroupMigrationStep {
                    stage,
                    message,
                    is_pending: true,
                    ..self.follow(source, counts_as_requested)
                }
            }
            MigrationStage::Created | MigrationStage::Following => {
                self.follow(source, is_requested)
            }

            // The takeover has begun. It is cancelled if the user withdraws the request, or if the
            // group's copy of the log loses its oldest messages.
            MigrationStage::Closing {
                since: drain_started_at,
                before: original_keys,
            } => {
                let source = match source {
                    Ok(source) => source,
                    Err(why) => return GroupMigrationStep::taking_over(stage, why),
                };
                let may_continue = is_requested
                    && self
                        .observed
                        .check_oldest_messages_kept(self.group, source)
                        .is_ok();
                if may_continue {
                    self.continue_takeover(source, *drain_started_at, original_keys)
                } else {
                    Self::cancel_takeover(&stage, source, original_keys)
                }
            }

            // The takeover is decided, but the first broker has yet to restart as the master.
            MigrationStage::TakenOver if !self.observed.runs_master(&self.first_broker_pod) => {
                GroupMigrationStep::taking_over(
                    stage,
                    format!("{} starts as master", self.first_broker_pod),
                )
            }
            MigrationStage::TakenOver => GroupMigrationStep {
                stage,
                update: None,
                step: MigrationStep::TakenOver,
                message: format!(
                    "{} is the master: stop the old brokers of this group",
                    self.first_broker_pod
                ),
                is_pending: false,
            },
        }
    }

    /// Returns the next step of cancelling a takeover. The group stays in `closing_stage` until the
    /// source's config keys have their original values again.
    fn cancel_takeover(
        closing_stage: &MigrationStage,
        source: &ObservedSourceBroker,
        original_keys: &BTreeMap<String, String>,
    ) -> GroupMigrationStep {
        if source.keys == *original_keys {
            GroupMigrationStep::taking_over(MigrationStage::Following, "the takeover is cancelled")
        } else {
            GroupMigrationStep::taking_over(closing_stage.clone(), "the old master is opened again")
                .with_source_update(source, original_keys)
        }
    }

    /// Returns the next migration step of a broker group that replicates from its old master, the
    /// `source`. In a *takeover*, the group's first broker replaces the source as the master. The
    /// takeover begins once three conditions hold: the user has requested it (`is_requested`), the
    /// first broker has caught up, and the operator's safety checks allow the source to stop
    /// accepting messages.
    ///
    /// `source` is an error if the old master could not be observed.
    fn follow(
        &self,
        source: Result<&ObservedSourceBroker, String>,
        is_requested: bool,
    ) -> GroupMigrationStep {
        // Builds a result that keeps the group in the stage `Following`. `status_step` is the step
        // that the status shows. The constructor `taking_over` only supplies the remaining fields.
        let keep_following = |status_step, message| GroupMigrationStep {
            step: status_step,
            is_pending: is_requested,
            ..GroupMigrationStep::taking_over(MigrationStage::Following, message)
        };

        // The group is in sync only if it has the source's oldest messages and has almost caught up
        // with the source. Otherwise report that it is still copying.
        let source_if_in_sync = source.and_then(|source| {
            self.observed
                .check_oldest_messages_kept(self.group, source)?;
            self.observed
                .check_caught_up(&self.first_broker_pod, source)?;
            Ok(source)
        });
        let source = match source_if_in_sync {
            Ok(source) => source,
            Err(why) => return keep_following(MigrationStep::Copying, why),
        };

        if !is_requested {
            let message = format!(
                "{} follows {}; it takes over when spec.bootstrap.migration.takeOver names it",
                self.first_broker_pod, source.address
            );
            return keep_following(MigrationStep::InSync, message);
        }
        if let Err(why) = self.check_gate(GatedStep::CloseSource(self.group)) {
            return keep_following(MigrationStep::InSync, why);
        }

        // The takeover will change some config keys of the source. Record their original values in
        // the stage, so that a cancelled takeover can restore them. Only the next reconcile changes
        // the keys, so the original values are stored before any of them changes.
        let stage = MigrationStage::Closing {
            since: self.observed.now.as_second(),
            before: source.keys.clone(),
        };
        GroupMigrationStep::taking_over(stage, "the takeover begins")
    }

    /// Returns the next step of a takeover that has begun. In a takeover, this broker group
    /// replaces its old master (`source`), a broker of the cluster that is being migrated. The
    /// source goes through three steps, and its current config keys tell which step is next:
    /// 1. It is drained: it becomes read-only, so that producers move to other groups.
    /// 2. It is closed: its store rejects messages.
    /// 3. It is retired: it gives up the master's broker id.
    ///
    /// Then the group's first broker takes over.
    ///
    /// `drain_started_at` is in seconds since 1970. `original_keys` holds the values that the
    /// source's config keys had before the takeover.
    fn continue_takeover(
        &self,
        source: &ObservedSourceBroker,
        drain_started_at: i64,
        original_keys: &BTreeMap<String, String>,
    ) -> GroupMigrationStep {
        let now = self.observed.now.as_second();
        let keep_closing = |drain_started_at, message: &str| {
            let stage = MigrationStage::Closing {
                since: drain_started_at,
                before: original_keys.clone(),
            };
            GroupMigrationStep::taking_over(stage, message)
        };

        // Drain: make the source read-only with `DRAIN_KEYS`, which takes it out of the producers'
        // routes. The drain period starts now.
        if !source.has(PERMISSION, PERM_READ_ONLY) {
            return keep_closing(
                now,
                "the old master is being removed from the producers' routes",
            )
            .with_source_update(source, DRAIN_KEYS);
        }

        // Close: after the drain period, make the source's store reject messages.
        if !source.is_closed() {
            if now - drain_started_at < self.drain_seconds() {
                return keep_closing(drain_started_at, "producers move to other groups");
            }
            return match self.check_gate(GatedStep::CloseSource(self.group)) {
                // Give the source the role of a slave, because a slave rejects messages. Also set
                // `DRAIN_KEYS`, because the drain step above is skipped if the user had already
                // made the source read-only.
                Ok(()) => keep_closing(drain_started_at, "the old master stops taking messages")
                    .with_source_update(source, DRAIN_KEYS.into_iter().chain([(ROLE, SLAVE)])),
                Err(why) => keep_closing(drain_started_at, &why),
            };
        }

        // Retire: the safety gate allows this step once the first broker has all messages and
        // metadata of the source. The source then gets another broker id. A later reconcile sees
        // that the source has retired, and lets the first broker take over.
        match self.check_gate(GatedStep::TakeOver(self.group)) {
            Err(why) => keep_closing(drain_started_at, &why),
            Ok(()) if source.is_retired() => GroupMigrationStep::taking_over(
                MigrationStage::TakenOver,
                format!("{} becomes the master", self.first_broker_pod),
            ),
            // Change the source's broker id. The permission is already read-only, but setting it
            // again makes the source register with the name servers at once, under the new id.
            Ok(()) => keep_closing(drain_started_at, "the old master becomes a slave")
                .with_source_update(
                    source,
                    [
                        (ID, RETIRED_ID.to_string()),
                        (PERMISSION, PERM_READ_ONLY.to_owned()),
                    ],
                ),
        }
    }

    /// How long producers are given to leave the source. The default is 0 if the producers have no
    /// other broker group to move to.
    fn drain_seconds(&self) -> i64 {
        match self.spec.drain_period {
            Some(period) => DurationSpec::as_secs(period),
            None if self.cluster.broker.groups.len() > 1 => DEFAULT_DRAIN_SECONDS,
            None => 0,
        }
    }

    /// Returns a refusal if a replica lacks the oldest messages of the source, or is about to
    /// delete them. Such a replica never becomes complete by itself, so the refusal is reported
    /// even before the user requests the takeover.
    fn reject_incomplete_copy(&self) -> Option<RejectedSpecChange> {
        // After the takeover there is nothing to check, because retention may then delete old
        // messages as in any cluster.
        if !self.cluster.broker.follows_source(self.group) {
            return None;
        }

        let source = self.observed.source(self.group).ok()?;
        let why = self
            .observed
            .check_oldest_messages_kept(self.group, source)
            .err()?;
        Some(RejectedSpecChange {
            reason: RefusalReason::CopyIncomplete,
            message: format!("{} cannot take over: {why}", self.name),
        })
    }

    /// Returns a refusal if the old master was started again with its former configuration after
    /// the takeover.
    fn reject_second_master(&self) -> Option<RejectedSpecChange> {
        let source = self.observed.source(self.group).ok()?;
        if self.cluster.broker.follows_source(self.group) || source.is_closed() {
            return None;
        }

        Some(RejectedSpecChange {
            reason: RefusalReason::TwoMasters,
            message: format!(
                "{} runs as a second master of {}: stop it at once. {} lacks the messages that it accepts",
                source.address, self.name, self.first_broker_pod
            ),
        })
    }
}

/// Whether the broker's disk is so full that the next round of retention deletes the oldest log
/// file, regardless of the file's age.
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

/// Whether the source has lost part of its log, so that its log ends before the log of the replica
/// `copy`. A small difference is tolerated. The two end positions are not read at the same time, so
/// the replica may seem to be slightly ahead.
fn has_lost_log(source: &ObservedSourceBroker, copy: &ObservedServerStatus) -> bool {
    let is_copy_ahead = match copy.replication {
        ReplicationStatus::Slave { end } => end - source.end > super::MAX_LAG_BYTES,
        _ => false,
    };
    is_copy_ahead || copy.log_start > source.end
}

impl ObservedCluster {
    /// Returns the old master of a group. The error says why the old master is not known.
    pub(super) fn source(&self, group: i32) -> Result<&ObservedSourceBroker, String> {
        let source = self
            .sources
            .get(&group)
            .ok_or("the old master has not been queried")?;
        source.as_ref().map_err(Clone::clone)
    }

    /// Whether this pod is ready and runs as a master with a fixed role.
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

    /// Checks that the brokers of a migrating group have the oldest messages of their old master
    /// (`source`), and enough disk space to keep those messages. The error tells the user what to
    /// do.
    ///
    /// The first broker (ordinal 0) is always checked. The other brokers may become the master
    /// later, so they are checked too, unless the user has marked their pods as ignored.
    pub(super) fn check_oldest_messages_kept(
        &self,
        group: i32,
        source: &ObservedSourceBroker,
    ) -> Result<(), String> {
        let mut pods_without_oldest_messages = Vec::new();
        let mut full_pod = None;
        for pod in &self.pods {
            let is_ignored_slave = pod.ignored && names::ordinal_of(&pod.name) != Some(0);
            if names::group_of(&pod.name) != Some(group) || is_ignored_slave {
                continue;
            }

            match &pod.server {
                // This broker's copy of the log begins later than the source's log. Either the
                // broker has deleted its oldest files, or the source has lost its log and has begun
                // a new one.
                Some(server) if server.log_start > source.start => {
                    if has_lost_log(source, server) {
                        return Err(format!(
                            "{} has lost its log, so {} may have the only copy of its messages: keep that volume, and give the old master its store back",
                            source.address, pod.name
                        ));
                    }
                    pods_without_oldest_messages.push(pod.name.as_str());
                }
                // This broker's disk is so full that retention is about to delete the oldest file.
                Some(server) if deletes_for_space(server) => full_pod = Some(&pod.name),
                _ => {}
            }
        }

        if !pods_without_oldest_messages.is_empty() {
            return Err(format!(
                "the oldest messages of {} were deleted from the copy: raise storage.size, or fileReservedTime if the old master keeps its files longer. Then `kubectl annotate pod {} {ANNOTATION_REBUILD}=true` copies the log again",
                source.address,
                pods_without_oldest_messages.join(" ")
            ));
        }
        match full_pod {
            Some(pod) => Err(format!(
                "the volume of {pod} is so full that the oldest messages are about to be deleted: raise storage.size, or free space on it"
            )),
            None => Ok(()),
        }
    }

    /// Whether the broker in `pod` holds a partial copy of its source's log: the broker still
    /// replicates from the source, lacks the source's oldest messages, and has no message that the
    /// source lacks. Deleting the volume of such a broker loses nothing.
    pub(super) fn is_partial_copy_of_source(
        &self,
        cluster: &ValidatedClusterSpec,
        pod: &str,
    ) -> bool {
        let group = names::group_of(pod).filter(|group| cluster.broker.follows_source(*group));
        let source = group.and_then(|group| self.source(group).ok());
        let server = self.pod(pod).and_then(|pod| pod.server.as_ref());

        source.zip(server).is_some_and(|(source, server)| {
            !source.is_retired() && source.start < server.log_start && !has_lost_log(source, server)
        })
    }

    /// Checks that the pod `name` is connected to the source and has almost caught up. The
    /// connection is not required if the source has retired, because a retired source accepts no
    /// slaves.
    pub(super) fn check_caught_up(
        &self,
        name: &str,
        source: &ObservedSourceBroker,
    ) -> Result<(), String> {
        let lag = source.end - self.slave_end(name)?;
        let pod = self.pod(name);
        let not_ready_reason = pod.and_then(|pod| pod.server.as_ref()?.not_ready.as_deref());

        if lag > super::MAX_LAG_BYTES {
            Err(format!("{name} has not caught up"))
        } else if source.is_retired()
            || (pod.is_some_and(|pod| pod.ready) && not_ready_reason.is_none())
        {
            Ok(())
        } else {
            Err(format!(
                "{name} does not follow {}: {}",
                source.address,
                not_ready_reason.unwrap_or("it is not ready")
            ))
        }
    }
}
