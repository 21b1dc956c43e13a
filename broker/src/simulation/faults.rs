//! The faults that the simulation injects, and the restarts that follow them.
//!
//! An operation that stops the master also restarts it. Every other fault lasts until a later
//! operation ends it, so several such faults can overlap.

use std::ops::Range;
use std::sync::Arc;

use broker_core::delay::delivery::{
    DueMessageDestination, EscapeBridge, EscapeError, EscapeMessage,
};
use config::broker::{BrokerRole, FlushDiskType};
use protocol::body::{HeartbeatData, ProducerData};
use protocol::{RemotingCommand, request_code};
use runtime::sync::Mutex;
use store::StoreBackgroundTaskKind;

use super::history::History;
use super::link::{copy_log, ha_steps};
use super::model::{Event, MessageNumber, Name, PULL_GROUP, all_queues};
use super::process::{BackgroundStep, SimulatedBroker};
use super::producers::{PRODUCER_GROUP, number_of};
use crate::replication::ha::metadata_sync;

/// How much of the end of the log may be lost through a fault of the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AllowedLoss {
    Nothing,
    Unacknowledged,
    Anything,
}

/// A fake master of another broker group. A slave that acts as master sends messages to it. For
/// each message, the fake records the topic, the message number, and whether the message is a half
/// message.
#[derive(Default)]
struct OtherMaster(Mutex<Vec<(Name, MessageNumber, bool)>>);

impl EscapeBridge for OtherMaster {
    fn send(&self, messages: &[EscapeMessage<'_>]) -> Vec<Result<(), EscapeError>> {
        let take = |message: &EscapeMessage<'_>| {
            let (topic, _) = all_queues().find(|(of, _)| *of == message.topic).unwrap();
            let number = number_of(&message.record);
            self.0.lock().push((topic, number, message.is_half_message));
            Ok(())
        };
        messages.iter().map(take).collect()
    }
}

impl History {
    /// Starts a new broker group. Afterwards the log begins with a state snapshot, and every broker
    /// has that snapshot on disk.
    pub(super) fn install(&mut self) {
        self.start_master(0, AllowedLoss::Anything, false);
        self.set_request_mode();
        self.step_master(BackgroundStep::Store(StoreBackgroundTaskKind::Flush));
        self.reconnect();
        self.transfer(u64::MAX);
    }

    /// Ends the master's process, and returns the end position of its log.
    pub(super) fn end_master(&mut self) -> u64 {
        // In a real broker, a store thread writes those records to the log for which no request is
        // waiting. The simulation has no such thread, so write these records here.
        self.store().drive();
        let end = self.log_end();
        self.pending.clear();
        self.environment.link.close();
        self.environment.finish_tasks();
        self.master.take().unwrap().kill();
        end
    }

    fn start_slave(&mut self) {
        if self.slave.is_none() && self.environment.mode.has_slave {
            self.note(format_args!("the slave starts"));
            let role = BrokerRole::Slave;
            let slave = SimulatedBroker::start(&self.environment, &self.slave_volume, role);
            self.slave = Some(slave);
        }
    }

    fn kill_slave(&mut self) {
        self.environment.link.close();
        if let Some(slave) = self.slave.take() {
            slave.kill();
        }
    }

    /// Starts the master, and lets it recover its log and begin to serve. Returns the range of the
    /// log that the master has copied from its slave. The range ends at the end of the log.
    fn recover_master(&mut self, asks_slave: bool) -> Range<u64> {
        if let Some(slave) = self.slave.as_mut().filter(|_| asks_slave) {
            // A real slave runs its `StateLog` step periodically, and a real master needs longer
            // than one such period to start. So run the step now, as a real slave would have done.
            slave.step(BackgroundStep::StateLog);
        }
        let environment = &self.environment;
        let mode = self.environment.mode;
        let mut master = SimulatedBroker::start(environment, &self.master_volume, mode.master_role);
        let store = Arc::clone(&master.state.store);
        let mut copied = master.recovered_end..master.recovered_end;

        if mode.has_slave {
            let slave = self.slave.as_ref().filter(|_| asks_slave);
            let steps = ha_steps(&master, slave);
            let lost = steps.may_have_lost();
            if let Some(slave) = slave
                && let Some(until) = environment.complete(steps.prepare_recovery())
            {
                copy_log(&slave.state.store, &store, until);
            }
            copied.end = store.appended_offset();
            environment.complete(steps.become_master(lost));
        }

        master.step(BackgroundStep::Supervisor);
        self.master = Some(master);
        copied
    }

    /// Starts the master and checks its recovered state. `former_end` is the position at which the
    /// master's log ended before the fault.
    fn start_master(&mut self, former_end: u64, allowed: AllowedLoss, asks_slave: bool) {
        self.environment.time.advance(self.rng.i64(1..3_000));
        let copied = self.recover_master(asks_slave);
        let end = copied.end;
        self.note(format_args!(
            "the master has {end} of {former_end}, may lose {allowed:?}, asks its slave: {asks_slave}"
        ));
        let required = match allowed {
            AllowedLoss::Nothing => former_end,
            AllowedLoss::Unacknowledged => self.model.acknowledged_end,
            AllowedLoss::Anything => 0,
        };
        let fork = self.slave_fork.take_if(|_| !copied.is_empty());
        let kept = if fork.is_some() { copied.start } else { end };
        assert!(kept >= required, "acknowledged records are lost");
        assert!(kept <= former_end, "lost records are back");

        self.backup_end.take_if(|backup_end| *backup_end > kept);
        if let Some(fork) = fork {
            self.note(format_args!("the slave's history continues"));
            self.model.switch_to(fork, kept);
            self.forget_after(end);
        } else if end < former_end {
            self.slave_fork.get_or_insert_with(|| self.model.fork());
            self.forget_after(end);
        }

        self.check_recovered_state();
        self.create_missing();
        if end < former_end && self.environment.mode.has_slave {
            if self.environment.mode.writes_at_once {
                self.set_request_mode();
                self.step_master(BackgroundStep::Store(StoreBackgroundTaskKind::Flush));
            }
            self.slave_lacks_until = Some(self.log_end());
        }

        let heartbeat = HeartbeatData {
            client_id: "client".to_owned(),
            producer_data_set: vec![ProducerData {
                group_name: PRODUCER_GROUP.to_owned(),
            }],
            ..HeartbeatData::default()
        };
        let request = RemotingCommand::request(request_code::HEART_BEAT).json_body(&heartbeat);
        assert!(self.call(request).is_success());

        if asks_slave {
            self.reconnect();
        }
    }

    /// Makes the model and the clients forget everything after the log position `end`, because that
    /// part of the log was lost.
    fn forget_after(&mut self, end: u64) {
        let lost = self.model.truncate(end);
        // The lost log positions and queue offsets will be reused for other messages. The clients'
        // handles for popped messages and half messages could then refer to the wrong messages, so
        // drop the handles.
        self.popped.clear();
        self.producers.prepared.clear();
        self.producers.decided.clear();
        for (event, is_torn) in lost {
            if is_torn {
                self.repeat_deletion(&event);
            }
        }
    }

    pub(super) fn stop_master(&mut self) {
        let begin = self.log_end();
        self.master.as_mut().unwrap().close();
        self.record(begin, Event::OffsetsLogged);
        self.kill_master();
    }

    pub(super) fn kill_master(&mut self) {
        let asks_slave = self.environment.link.is_flowing() || self.rng.bool();
        let asks_slave = asks_slave && self.slave.is_some();
        let end = self.end_master();
        self.start_master(end, AllowedLoss::Nothing, asks_slave);
    }

    pub(super) fn cut_master_power(&mut self) {
        let mode = self.environment.mode;
        let end = self.end_master();
        self.master_volume.cut_power(self.rng.u64(..));
        // A restarted synchronous master does not serve clients until it has heard from its slave.
        // So make sure that the slave is running.
        if mode.is_sync_pair() {
            self.start_slave();
        }
        let asks_slave = mode.is_sync_pair() || self.slave.is_some() && self.rng.bool();
        let is_replicated = mode.is_sync_pair() && self.slave_lacks_until.is_none();
        let allowed = if is_replicated || mode.flush == FlushDiskType::SyncFlush {
            AllowedLoss::Unacknowledged
        } else {
            AllowedLoss::Anything
        };
        self.start_master(end, allowed, asks_slave);
    }

    /// Returns how much of the log may be lost when the master loses its volume. Returns `None` if
    /// there is no slave from which the master could restore its log.
    fn allowed_loss_of_volume(&self) -> Option<AllowedLoss> {
        let mode = self.environment.mode;
        let allowed = if mode.is_sync_pair() {
            AllowedLoss::Unacknowledged
        } else {
            AllowedLoss::Anything
        };
        (mode.has_slave && self.slave_lacks_until.is_none()).then_some(allowed)
    }

    /// Flushes the log that the master has copied from its slave. Without the flush, a power cut
    /// could leave a log that has no snapshot. The master would then load its state from the JSON
    /// files, which the model does not track.
    fn sync_copied_log(&mut self) {
        self.step_master(BackgroundStep::Store(StoreBackgroundTaskKind::Flush));
    }

    pub(super) fn empty_master_volume(&mut self) {
        if let Some(allowed) = self.allowed_loss_of_volume() {
            let end = self.end_master();
            self.master_volume.clear();
            self.start_slave();
            self.start_master(end, allowed, true);
            self.sync_copied_log();
        }
    }

    /// Swaps the roles of master and slave, as an administrator would. The former master is started
    /// later, as the slave.
    pub(super) fn promote_slave(&mut self) {
        if let Some(allowed) = self.allowed_loss_of_volume() {
            let end = self.end_master();
            self.kill_slave();
            std::mem::swap(&mut self.master_volume, &mut self.slave_volume);
            self.start_master(end, allowed, false);
            self.sync_copied_log();
        }
    }

    pub(super) fn restore(&mut self) {
        if self.backup_end.is_some() {
            let end = self.end_master();
            self.kill_slave();
            self.slave_volume.clear();
            self.master_volume.copy_backup_from(&self.backup);
            self.model.acknowledged_end = self.backup_end.unwrap();
            self.start_master(end, AllowedLoss::Unacknowledged, false);
            self.slave_lacks_until = Some(self.log_end());
        }
    }

    /// Kills the master. A fully caught-up slave then acts as master, and sends the messages that
    /// become due to another broker group. When the master has restarted, it must not deliver these
    /// messages again.
    pub(super) fn let_slave_act(&mut self) {
        if !self.environment.link.is_flowing() {
            return;
        }
        self.transfer(u64::MAX);
        if !self.is_slave_caught_up() {
            return;
        }
        self.step_slave(BackgroundStep::StateLog);
        let end = self.end_master();

        self.environment.time.advance(self.rng.i64(0..10_000));
        let slave = self.slave.as_mut().unwrap();
        let other = Arc::<OtherMaster>::default();
        let client = slave.state.node.client();
        let merged = metadata_sync::merge_slave_progress(&slave.state, &client, &[]);
        self.environment.complete(merged);
        let destination = DueMessageDestination::OtherMasters(other.clone());
        slave.services.master_only.start(&destination).unwrap();

        for step in [
            BackgroundStep::DelayLevels,
            BackgroundStep::Timers,
            BackgroundStep::Transactions,
        ] {
            while slave.step(step) {}
        }

        slave.services.master_only.stop();
        // Stopping the master-only services has woken the timer service, so let that service run.
        slave.step(BackgroundStep::Timers);
        let now = self.environment.time.latest_ms();
        if self.one_in(3) {
            self.master_volume.clear();
        }
        self.start_master(end, AllowedLoss::Nothing, true);

        // Let the master record in its log which messages the slave has delivered. This must happen
        // before the next fault, because that fault would otherwise cause the messages to be
        // delivered twice.
        for step in [
            BackgroundStep::Timers,
            BackgroundStep::Transactions,
            BackgroundStep::StateLog,
        ] {
            self.step_master(step);
        }

        for (topic, number, is_half) in other.0.lock().drain(..) {
            let state = &self.model.state;
            if is_half {
                let delivery = state.deliveries.get(&(topic, number));
                let is_open = delivery.is_some_and(|delivery| !delivery.is_decided);
                assert!(is_open, "{number} is handed over, but it is not open");
            } else {
                state.check_arrival(topic, number, now);
            }
            self.record(end, Event::Escaped(topic, number));
        }

        self.sync_copied_log();
        self.catch_up();
    }

    /// Lets a consumer commit an offset to a stale slave. The slave is cut off from its master, and
    /// has therefore missed an offset reset or a deletion. The stale commit must not reach the
    /// master, even if the master restarts before the slave reconnects.
    pub(super) fn commit_to_stale_slave(&mut self) {
        if !self.environment.link.is_flowing() {
            return;
        }
        self.catch_up();
        self.environment.link.close();
        let queue @ (topic, queue_id) = self.choose_queue();
        let slave = &self.slave.as_ref().unwrap().state;
        let end = slave.store.max_offset(topic, queue_id);
        slave
            .metadata
            .offsets
            .commit(PULL_GROUP, topic, queue_id, end);

        if self.rng.bool() {
            self.reset_queue(PULL_GROUP, queue);
        } else {
            self.delete_topic(topic);
            self.create_missing();
        }

        self.send_plain();
        self.pull_from(queue, 1, false);
        self.step_master(BackgroundStep::StateLog);
        if self.one_in(3) {
            self.step_slave(BackgroundStep::Export);
            self.step_slave(BackgroundStep::WriteConfigFiles);
            self.kill_slave();
            self.start_slave();
        }

        if self.rng.bool() {
            let end = self.end_master();
            self.start_master(end, AllowedLoss::Nothing, true);
        }
        self.catch_up();
    }

    pub(super) fn fail_slave(&mut self) {
        if self.slave.is_none() {
            return;
        }
        self.kill_slave();
        let fault = self.choose(&["kill", "power cut", "empty volume"]);
        self.note(format_args!("{fault}"));
        match fault {
            "power cut" => self.slave_volume.cut_power(self.rng.u64(..)),
            "empty volume" => self.slave_volume.clear(),
            _ => return,
        }
        self.slave_lacks_until = Some(self.log_end());
    }

    /// Partitions master and slave: the connection either closes, or stalls as if the slave were
    /// frozen.
    pub(super) fn partition(&mut self) {
        if self.rng.bool() {
            self.environment.link.close();
        } else {
            self.environment.link.set_stalled(true);
        }
    }

    /// Ends a partition, and starts the slave if it is down.
    pub(super) fn reconnect(&mut self) {
        let link = self.environment.link.clone();
        link.set_stalled(false);
        if link.is_connected() || !self.environment.mode.has_slave {
            return;
        }
        self.start_slave();
        let master = self.master();
        let slave = self.slave.as_ref().unwrap();
        let before = slave.state.store.written_offset();
        let aligned = self
            .environment
            .complete(ha_steps(slave, Some(master)).align());
        let after = slave.state.store.written_offset();

        if let Err(reason) = &aligned {
            assert_eq!(
                slave.state.ha_client.status().is_master_log_unrelated,
                Some(true),
                "{reason}"
            );
        }

        // Detect whether the slave has lost messages for good. Messages from an old log file may
        // have been copied to the end of the log, after which the slave may have deleted the old
        // file. If the slave's log was then truncated, the copies may be gone too.
        let min = slave.state.store.min_phy_offset();
        let lacks_files = after < before && min > self.store().min_phy_offset();
        if aligned.is_err() || lacks_files {
            self.note(format_args!("a person empties the slave's volume"));
            self.kill_slave();
            self.slave_volume.clear();
            self.slave_lacks_until = Some(self.log_end());
            return self.reconnect();
        }

        link.connect(&master.state, &slave.state);
        self.slave_fork = None;
        self.note(format_args!(
            "the slave has {before} and follows from {after}"
        ));
        if after > before || after == min {
            self.slave_lacks_until = Some(self.log_end());
        }
        self.end_step(self.log_end());
    }

    /// Changes the simulated disk usage. At 87 %, the broker deletes log files before they expire.
    /// At 93 %, it also rejects sends.
    pub(super) fn fill_disk(&mut self) {
        let percent = self.choose(&[87, 93, 93]);
        let on_master = self.slave.is_none() || !self.one_in(3);
        let volume = [&self.slave_volume, &self.master_volume][usize::from(on_master)];
        let percent = if volume.used_percent() == 0 {
            percent
        } else {
            0
        };
        volume.set_used_percent(percent);
        self.note(format_args!("{percent} %, on the master: {on_master}"));
        self.clean(on_master);
    }

    pub(super) fn expire_files(&mut self) {
        let position = self.rng.u64(..=self.log_end());
        let on_master = self.slave.is_none() || !self.one_in(3);
        self.note(format_args!(
            "before {position}, on the master: {on_master}"
        ));
        self.expire_before(position, on_master);
    }

    pub(super) fn expire_before(&mut self, position: u64, on_master: bool) {
        let (broker, volume) = if on_master {
            (&self.master, &self.master_volume)
        } else {
            (&self.slave, &self.slave_volume)
        };
        volume.age_log_before(position);
        broker.as_ref().unwrap().state.store.delete_expired_now();
        self.clean(on_master);
    }

    /// Runs retention, which takes two `Clean` steps. The first `Clean` step hands work to the
    /// compaction thread. When that work is done, the compaction thread requests the second `Clean`
    /// step.
    fn clean(&mut self, on_master: bool) {
        for step in [
            BackgroundStep::Store(StoreBackgroundTaskKind::Flush),
            BackgroundStep::Store(StoreBackgroundTaskKind::Clean),
            BackgroundStep::Compaction,
            BackgroundStep::Store(StoreBackgroundTaskKind::Clean),
        ] {
            if on_master {
                self.step_master(step);
            } else {
                self.step_slave(step);
            }
        }
    }

    pub(super) fn set_clock(&mut self) {
        let ms = self.choose(&[-600_000, -20_000, -1_500, 20_000, 600_000]);
        self.note(format_args!("by {ms} ms"));
        self.environment.time.jump(ms);
    }
}
