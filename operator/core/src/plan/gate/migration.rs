//! The gate's rules for a migration. An old master stops accepting messages only once the broker
//! that will replace it has almost caught up. The old master is replaced only when no message can
//! be lost.

use super::{SafetyGate, StepBlocker, StepRisk};
use crate::names;
use crate::validate::MigrationStage;

impl SafetyGate<'_> {
    /// Checks that the old master of a group may be closed, which means that it stops accepting
    /// messages. Only one group may be closed at a time, and only for the duration of its takeover.
    pub(super) fn check_can_replace_source(&self, group: i32) -> Result<(), StepBlocker> {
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
            return StepRisk::LastWritableQueue.block_for_now(why);
        }

        // The group's first broker must be able to take over soon. So that broker must have copied
        // the old master's log from the very beginning, and must have almost caught up.
        let can_follow = self.observed.source(group).and_then(|source| {
            self.observed.check_oldest_messages_kept(group, source)?;
            self.observed.check_caught_up(&first_broker(group), source)
        });
        can_follow.or_else(|why| StepRisk::LastWritableQueue.block_for_now(why))
    }

    /// Checks that the log of the source (the old master) cannot grow any more. Also checks that
    /// the group's first broker has that whole log, as well as the source's topics and offsets.
    pub(super) fn check_has_copied_all_of_source(&self, group: i32) -> Result<(), StepBlocker> {
        let first_broker = names::broker_pod(&self.cluster.name, group, 0);
        let outcome = self.observed.source(group).and_then(|source| {
            self.observed.check_oldest_messages_kept(group, source)?;
            self.observed.check_caught_up(&first_broker, source)?;
            if !source.is_closed() || self.observed.slave_end(&first_broker)? < source.end {
                return Err(format!(
                    "{first_broker} does not have the last messages of {}",
                    source.address
                ));
            }

            // The log is complete. The topics and consumer offsets must match too.
            match &source.metadata {
                // A retired source needs no comparison. Its metadata was compared before it
                // retired, and nothing has been copied from it since.
                _ if source.is_retired() => Ok(()),
                Some(comparison) => comparison
                    .clone()
                    .map_err(|why| format!("{first_broker} {why}")),
                None => Err(format!("the offsets of {first_broker} were not compared")),
            }
        });

        outcome.or_else(|why| StepRisk::LastCopy.block_for_now(why))
    }
}
