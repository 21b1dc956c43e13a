//! Episodes that few histories draw, or that promise more than a history checks.

use harness::simulation::{run_seeds, selected_seeds};

use crate::applications::Application;
use crate::cluster::LinkFault;
use crate::faults::{Episode, Fault};
use crate::history::{History, RECOVERY_LIMIT_MS};
use crate::topology::{Mode, ServerId, Topology};

/// A settled group, its master, and one of its slaves.
fn start(mode: Mode, seed: u64) -> (History, ServerId, ServerId) {
    let history = History::start(Topology::of(mode), seed);
    let master = history.master(0);
    let slave = ServerId::Broker(0, u8::from(master.ordinal() == 0));
    (history, master, slave)
}

#[test]
fn a_group_without_the_controller_goes_on_after_a_pause_of_its_master() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, _) = start(Mode::FailoverPreferred, seed);
        for fault in [
            Fault::Kill(ServerId::NameServer(0)),
            Fault::Kill(ServerId::NameServer(1)),
            Fault::Pause(master),
            Fault::WaitMs(4_000),
            Fault::Recover(master),
        ] {
            history.apply(&fault);
        }
        history.await_sends(RECOVERY_LIMIT_MS);
    });
}

#[test]
fn a_master_that_reaches_no_name_server_is_replaced() {
    run_seeds(selected_seeds(0..2), |seed| {
        let mode = [Mode::DLedger, Mode::FailoverAsync][seed as usize % 2];
        let (mut history, master, _) = start(mode, seed);
        let name_servers = Topology::of(mode).name_servers();
        let firewall = Fault::Links(vec![master], name_servers, LinkFault::Reject);
        history.run_episode(&Episode(vec![firewall]));
        assert_ne!(history.master(0), master);
    });
}

#[test]
fn a_route_keeps_its_master_until_the_successor_has_registered() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, _, slave) = start(Mode::DLedger, seed);
        history.run_episode(&Episode(vec![
            Fault::Links(vec![slave], vec![ServerId::NameServer(0)], LinkFault::Stall),
            Fault::Promote(slave),
            Fault::WaitMs(4_000),
        ]));
        assert_eq!(history.master(0), slave);
    });
}

/// In a history, an application may give up before its checks.
#[test]
fn every_application_outlives_its_master() {
    run_seeds(selected_seeds(0..3), |seed| {
        let mode = [Mode::DLedger, Mode::FailoverPreferred, Mode::FixedSync][seed as usize % 3];
        let (mut history, master, _) = start(mode, seed);
        let kill = Episode(vec![Fault::IdleMs(4_000), Fault::Kill(master)]);
        let checked = history.run_with_applications(&kill, 0, &Application::ALL);
        assert_eq!(checked, Application::ALL.len());
    });
}
