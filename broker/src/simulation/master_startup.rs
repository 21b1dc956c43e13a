//! Tests in which a master starts with a log that may be incomplete.

use std::fs;

use store::LastShutdown;

use super::history::History;
use super::link::ha_steps;
use super::process::SimulatedBroker;

/// A seed that produces a simulation with one master and no slave.
const SINGLE_MASTER_SEED: u64 = 0;
/// A seed that produces a simulation with a synchronous master and a slave.
const SYNC_PAIR_SEED: u64 = 2;

/// The log was removed, but `config/` was kept. The delivery service also clamps its offsets, but
/// only to the current end of a queue, so it would skip a message that arrived before its step.
#[test]
fn delay_offsets_beyond_the_log_skip_no_new_message() {
    let mut history = History::new(SINGLE_MASTER_SEED);
    let config_dir = history.master_volume.root.join("config");
    let offsets = r#"{"offsetTable":{1:100,2:100,3:100}}"#;
    fs::create_dir_all(&config_dir).unwrap();
    fs::write(config_dir.join("delayOffset.json"), offsets).unwrap();

    history.install();
    history.send_with_level();

    // This panics if the message is never delivered.
    history.drain(i64::MAX);
}

/// Starts a broker on the master's volume. The broker does not serve until it has caught up.
fn start_undecided(history: &History) -> SimulatedBroker {
    let environment = &history.environment;
    let role = environment.mode.master_role;
    SimulatedBroker::start(environment, &history.master_volume, role)
}

fn restart_cleanly(history: &History, mut master: SimulatedBroker) -> SimulatedBroker {
    master.close();
    history.environment.finish_tasks();
    master.kill();

    let restarted_master = start_undecided(history);
    let last_shutdown = restarted_master.state.store.last_shutdown();
    assert_eq!(last_shutdown, LastShutdown::Clean);
    restarted_master
}

/// A master that forgot the power cut would serve without waiting for its slave. The slave would
/// then truncate the acknowledged messages that the master has lost.
#[test]
fn a_power_cut_is_remembered_across_restarts_until_the_master_serves() {
    let mut history = History::new(SYNC_PAIR_SEED);
    history.install();
    history.end_master();
    history.master_volume.cut_power(0);

    let mut master = start_undecided(&history);
    assert!(ha_steps(&master, None).may_have_lost());

    master = restart_cleanly(&history, master);
    assert!(ha_steps(&master, None).may_have_lost());

    let may_lack_messages = true;
    let environment = &history.environment;
    environment.complete(ha_steps(&master, None).become_master(may_lack_messages));
    master = restart_cleanly(&history, master);
    assert!(!ha_steps(&master, None).may_have_lost());
}
