//! The gate's rules for a migration. An old master is closed only while its successor has almost
//! caught up. The old master is replaced only when no message can be lost.

use super::{SafetyGate, StepBlocker, StepRisk};
use crate::names;
use crate::validate::MigrationStage;

impl SafetyGate<'_> {
    /// Checks that the old master of a group may be closed. Only one group at a time stops
    /// accepting messages, and only for as long as its takeover needs.
    pub(super) fn can_replace_source(&self, group: i32) -> Result<(), StepBlocker> {
        let first_broker = |group| names::broker_pod(&self.cluster.name, group, 0);
        let mut stages = self.cluster.broker.migration.iter().flat_map(|m| &m.stages);

        // Look for another group that is busy with its takeover. A group is busy from the start of
        // the takeover until its first broker runs as master.
        let busy_group = stages.find(|(other, stage)| match stage {
            MigrationStage::Created | MigrationStage::Following => false,
            MigrationStage::Closing { .. } => **other != group,
            MigrationStage::TakenOver => !self.observed.runs_master(&first_broker(**other)),
        });
        if let Some((other, _)) = busy_group {
            let why = format!("it waits until {} takes messages", self.name(*other));
            return StepRisk::LastWritableQueue.waits(why);
        }

        // The group's first broker must be able to take over soon. So its copy of the old master's
        // log must be complete from the start, and must have almost caught up.
        let can_follow = self.observed.source(group).and_then(|source| {
            self.observed.keeps_log_start(group, source)?;
            self.observed.follows(&first_broker(group), source)
        });
        can_follow.or_else(|why| StepRisk::LastWritableQueue.waits(why))
    }

    /// Checks that the log of the source (the old master) cannot grow any more. Also checks that
    /// the group's first broker has that whole log, as well as the source's topics and offsets.
    pub(super) fn has_all_of_source(&self, group: i32) -> Result<(), StepBlocker> {
        let first_broker = names::broker_pod(&self.cluster.name, group, 0);
        let outcome = self.observed.source(group).and_then(|source| {
            self.observed.keeps_log_start(group, source)?;
            self.observed.follows(&first_broker, source)?;
            if !source.is_closed() || self.observed.slave_end(&first_broker)? < source.end {
                return Err(format!(
                    "{first_broker} does not have the last messages of {}",
                    source.address
                ));
            }

            // The log is complete. The topics and consumer offsets must match too.
            match &source.metadata {
                // The metadata was already compared before the source retired. Nothing is copied
                // from a retired source.
                _ if source.is_retired() => Ok(()),
                Some(comparison) => comparison
                    .clone()
                    .map_err(|why| format!("{first_broker} {why}")),
                None => Err(format!("the offsets of {first_broker} were not compared")),
            }
        });

        outcome.or_else(|why| StepRisk::LastCopy.waits(why))
    }
}
