//! Changes a broker's role. In all replication modes, this is the only module that changes the role
//! (upstream `ReplicasManager.changeToMaster` and `changeToSlave`, `DLedgerRoleChangeHandler`).
//!
//! The replication code decides which broker leads, and reports each decision to this module. The
//! replication code also manages the log's write gate, truncation and epochs. After a change of
//! role, the services that run only on a master start or stop accordingly
//! ([`ReplicaRoleWatch::signal`](crate::node::role::ReplicaRoleWatch::signal)).

use protocol::constants::MASTER_ID;
use store::{TIMER_TOPIC, TimerDeliveryProgress};

use crate::node::role::{MasterAddress, ReplicaRole, RoleState};
use crate::state::BrokerState;
use crate::state_log::DelayProgress;

/// Changes the role of one broker. Only [`Self::prepare`] may block.
#[derive(Clone, Copy)]
pub struct Leadership<'a>(&'a BrokerState);

/// Proof that [`Leadership::prepare`] has run. [`Leadership::lead`] requires this token.
#[must_use]
pub struct PromotionToken(());

/// The role that a master takes when it steps down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleAfterStepDown {
    /// The master becomes a slave with this broker id. If the broker was not master, its role does
    /// not change.
    Slave(i64),
    /// The master becomes a broker without a role. Such a broker is removed from the routes.
    Undecided,
}

impl<'a> Leadership<'a> {
    pub fn of(broker: &'a BrokerState) -> Self {
        Self(broker)
    }

    /// Prepares the promotion to master. The *state log* records the broker's metadata and offsets
    /// in the commit log. This function applies the state log's remaining records, and makes this
    /// broker its writer. The call blocks.
    ///
    /// Also corrects the offsets of consumers, delay levels and timers that are past the end of
    /// their queues. Otherwise the next messages in those queues would be skipped.
    pub fn prepare(self) -> PromotionToken {
        let broker = self.0;

        // The log may have been truncated since this broker was last the master. So any send
        // request that is still unanswered from that time now gets the response "outcome unknown".
        broker.pending_send_acks.forget_ended_epoch();

        // `begin_writing` runs the closure after the remaining records are applied, and before this
        // broker becomes the writer.
        broker.state_log.begin_writing(|| {
            broker.store.record_promotion();
            self.clamp_offsets_to_queue_ends();
            self.initial_delivery_progress()
        });

        if broker.node.elects_master() {
            // The next master may have a copy of the log, but none of this broker's metadata files.
            // So append to the log any metadata that exists only in those files.
            broker.state_log.log_detached_metadata();
        }
        PromotionToken(())
    }

    /// Corrects the offsets of delay levels, timers and consumers that are past the end of their
    /// queues.
    fn clamp_offsets_to_queue_ends(self) {
        let broker = self.0;
        broker.schedule.correct_offsets();
        broker.timers.correct_offset();
        broker.metadata.offsets.clamp_to_queue_ends(
            |topic, queue_id| broker.store.cached_end_offset(topic, queue_id),
            |topic, highest_offset| broker.state_log.continue_lite_queue(topic, highest_offset),
        );
    }

    /// Returns the delivery progress of delayed messages with which the new master's state log
    /// starts.
    fn initial_delivery_progress(self) -> DelayProgress {
        let broker = self.0;
        let mut progress = broker.schedule.delivery_progress();

        // The progress of timers is stored both in files and in the state log. The state log
        // overrides the files only if it has a value, so it should have one before the first timer
        // message is delivered.
        //
        // That value is known here only if the timer topic has never been used: it is the default,
        // which says that nothing has been delivered. For a used topic, the default could cause
        // redeliveries, so the timer worker reports the actual progress instead.
        let is_timer_topic_unused = broker.store.max_offset(TIMER_TOPIC, 0) == 0;
        if is_timer_topic_unused {
            progress.timers = Some(TimerDeliveryProgress::default());
        }
        progress
    }

    /// Makes the broker master in `term`. The term is 0 if the brokers have fixed roles.
    pub fn lead(self, _prepared: PromotionToken, term: u64) {
        debug_assert_eq!(term != 0, self.0.node.elects_master());
        self.0.metadata_sync.set_initial_copy(false);

        self.0.node.role.update(|role| {
            *role = RoleState {
                role: ReplicaRole::Master,
                broker_id: MASTER_ID,
                master: MasterAddress::default(),
                term,
            };
        });
    }

    /// Gives up the master role, but lets pending sends and state log writes continue. They finish
    /// while the slaves receive the rest of the log. Call [`Self::step_down`] once the slaves have
    /// the whole log.
    pub fn begin_handover(self, broker_id: i64) {
        self.0.node.role.update(|role| {
            if role.role == ReplicaRole::Master {
                role.role = ReplicaRole::Slave;
                role.broker_id = broker_id;
            }
        });
    }

    /// Gives up the master role, and then abandons all writes that are not confirmed. The log is
    /// known to be committed up to `committed`; see [`BrokerState::mark_unknown_after`].
    ///
    /// The role is given up first. Otherwise a new request could start waiting after the waiting
    /// requests have been answered. Closing the log's write gate would prevent that too, but is not
    /// always possible. With fixed roles the log has no gate, and a gate cannot be closed while the
    /// disk hangs.
    pub fn step_down(self, next: RoleAfterStepDown, committed: u64) {
        match next {
            RoleAfterStepDown::Slave(broker_id) => self.begin_handover(broker_id),
            RoleAfterStepDown::Undecided => self.0.node.role.update(RoleState::withdraw),
        }
        debug_assert!(!self.0.node.is_master());

        self.0.mark_unknown_after(committed);
        debug_assert!(!self.0.state_log.is_writer(), "only a master writes");
    }

    /// Makes the broker a slave in `term`. The broker must not be master. If `master` is `None`,
    /// the broker keeps the master addresses that it already has.
    pub fn follow(self, broker_id: i64, term: u64, master: Option<MasterAddress>) {
        self.update_non_master(|role| {
            role.role = ReplicaRole::Slave;
            role.broker_id = broker_id;
            role.term = term;
            if let Some(master) = master {
                role.master = master;
            }
        });
    }

    /// Clears the broker's role and sets its term to `term`. The broker must not be master.
    pub fn withdraw(self, term: u64) {
        self.update_non_master(|role| {
            role.withdraw();
            role.term = term;
        });
    }

    /// Changes the addresses that this broker has for its master. Does nothing if this broker is
    /// the master itself. With fixed roles, it also does nothing while the role is still undecided,
    /// because such a broker is not a slave.
    pub fn update_master(self, change: impl FnOnce(&mut MasterAddress)) {
        let node = &self.0.node;
        node.role.update(|role| match role.role {
            ReplicaRole::Slave => change(&mut role.master),
            ReplicaRole::Undecided if node.elects_master() => change(&mut role.master),
            ReplicaRole::Undecided | ReplicaRole::Master => {}
        });
    }

    fn update_non_master(self, change: impl FnOnce(&mut RoleState)) {
        self.0.node.role.update(|role| {
            debug_assert_ne!(role.role, ReplicaRole::Master, "a master steps down first");
            change(role);
        });
    }
}
