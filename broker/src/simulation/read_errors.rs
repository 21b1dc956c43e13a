//! Tests in which reads of the log fail for a while. Afterwards, every message must still reach its
//! consumers.

use broker_core::leadership::Leadership;
use broker_core::state_log::StateLogRecordError;

use super::checks::popping_groups;
use super::history::History;
use super::producers::LONG_DELAY_MS;

/// A seed that produces a simulation with one master and no slave.
const SEED: u64 = 0;
/// The number of messages to send. It is large enough for the random choices to include every kind
/// of delay and transaction decision.
const MESSAGES: usize = 12;

/// Checks that failed reads lose no message. Calls `read` while the messages from `send` are due
/// but unreadable. The reads fail at three different points of a restart: before the queues are
/// loaded, before the services have loaded their state, and after the queues and the services'
/// state are loaded.
fn check_nothing_is_lost(send: fn(&mut History), read: fn(&mut History)) {
    for (are_queues_loaded, is_loaded) in [(false, false), (true, false), (true, true)] {
        let mut history = History::new(SEED);
        history.install();
        (0..MESSAGES).for_each(|_| send(&mut history));

        // The restart empties the tail cache, so that reads go to the disk.
        history.stop_master();

        // Loading a queue may read the log, too.
        if are_queues_loaded {
            let store = history.store();
            store.load_queues(store.queues().keys()).unwrap();
        }
        if is_loaded {
            step_services(&mut history);
        }
        history.environment.time.advance(2 * LONG_DELAY_MS);
        history.master_volume.set_reads_fail(true);
        read(&mut history);
        history.master_volume.set_reads_fail(false);

        assert!(is_loaded || history.master_volume.failed_reads() > 0);
        history.drain(i64::MAX);
    }
}

/// Runs the steps of the master's services. Unlike [`History::step_master`], this lets a step fail.
fn step_services(history: &mut History) {
    let begin = history.log_end();
    let services = &history.master().services;
    services.timer_message_delivery.step();
    services.master_only.delay_level_delivery.step();
    services.master_only.transaction_check.step();
    services.master_only.pop_revive.step();
    history.end_step(begin);
}

fn pop_all(history: &mut History) {
    for (group, topic) in popping_groups() {
        history.pop_from(group, topic, 32);
    }
}

#[test]
fn half_messages_survive_failed_reads() {
    check_nothing_is_lost(History::prepare_transaction, step_services);
}

#[test]
fn delayed_messages_survive_failed_reads() {
    check_nothing_is_lost(History::send_with_level, step_services);
}

#[test]
fn timer_messages_survive_failed_reads() {
    check_nothing_is_lost(History::send_with_time, step_services);
}

#[test]
fn popped_messages_survive_failed_reads() {
    let send_and_pop = |history: &mut History| {
        history.send_plain();
        pop_all(history);
    };
    check_nothing_is_lost(send_and_pop, step_services);
}

#[test]
fn consumers_skip_nothing_after_failed_reads() {
    check_nothing_is_lost(History::send_plain, pop_all);
}

#[test]
fn a_master_rejects_writes_while_its_state_records_are_unreadable() {
    for is_repaired in [false, true] {
        let mut history = History::new(SEED);
        history.install();
        history.stop_master();
        let state = &history.master().state;
        state.state_log.end_writing();
        history.master_volume.set_reads_fail(true);
        assert_eq!(
            state.state_log.catch_up(),
            Err(StateLogRecordError::Unreadable)
        );
        assert!(state.state_log.is_attached());
        history.master_volume.set_reads_fail(!is_repaired);
        let _prepared = Leadership::of(state).prepare();
        assert_eq!(state.store.writable().is_ok(), is_repaired);
    }
}
