//! Tests a group in controller mode, with seeded random histories and with hand-written tests for
//! the hard cases.
//!
//! [`world::World`] checks after every step that:
//!
//! - Each epoch has one master.
//! - A master has every confirmed message, unless all copies of the message were destroyed.
//! - A sent message has the required number of copies.
//! - A former master acknowledges nothing on its own.
//!
//! `SIMULATION_SEEDS=from..to` selects other seeds.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

mod world;

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::time::Duration;

use controller::election::ControllerAdminError;
use protocol::controller::{ElectionReason, ReplicaHeartbeatResponse};

use self::world::{CONTROLLER, Mode, Volume, World};

const SECOND: Duration = Duration::from_secs(1);
const PREFERRED: Mode = Mode {
    members: 2,
    is_sync: true,
    required: 1,
};
const REQUIRED: Mode = Mode {
    required: 2,
    ..PREFERRED
};
const ASYNC: Mode = Mode {
    is_sync: false,
    ..PREFERRED
};

fn history(seed: u64) {
    let mode = Mode {
        members: 2 + (seed / 3 % 2) as usize,
        ..[PREFERRED, REQUIRED, ASYNC][(seed % 3) as usize]
    };
    let mut world = World::new(mode, seed);
    world.delays = [0, 3, 10][world.rng.usize(..3)];

    for _ in 0..25 {
        let at = world.rng.usize(..mode.members);
        let other = (at + world.rng.usize(1..mode.members)) % mode.members;
        let victim = world.master().filter(|_| world.rng.bool()).unwrap_or(at);
        let fault = world.rng.u8(..24);
        world.note(format!(
            "fault {fault} with members {}, {}",
            victim + 1,
            at + 1
        ));

        match fault {
            0 | 1 => world.kill(victim),
            2 => {
                world.kill(victim);
                world.start(victim);
            }
            3 | 4 => world.cut_power(victim),
            5 => world.replace_volume(victim, Volume::default()),
            6 => world.isolate(victim),
            7 => drop(world.cut.insert((at.min(other), at.max(other)))),
            8 => drop(world.cut.insert((victim, CONTROLLER))),
            9 => world.processes[victim]
                .iter_mut()
                .for_each(|p| p.is_frozen = true),
            10 => world.processes[victim]
                .iter_mut()
                .for_each(|p| p.may_lead = false),
            11 => world.stop_controller(),
            12 => {
                world.stop_controller();
                world.start_controller();
            }
            13 if seed.is_multiple_of(5) => world.lose_controller_volumes(),
            14 | 15 => drop(world.promote(at, false)),
            16 => world.start(at),
            17 => world.cut.clear(),
            _ => world.heal(),
        }

        let most = [3, 8, 40][world.rng.usize(..3)];
        for _ in 0..world.rng.u8(..most) {
            world.step();
        }
    }

    world.settle();
}

#[test]
fn every_history_keeps_the_promises_of_its_mode() {
    let seeds = seeds::selected_seeds(0..240);
    let fails = |seed: &u64| catch_unwind(|| history(*seed)).is_err();
    let failed: Vec<u64> = seeds.filter(fails).take(10).collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}

/// Starts a healthy group. Returns the world, the master and a slave.
fn settled(mode: Mode) -> (World, usize, usize) {
    let mut world = World::new(mode, 0);
    let master = world.settle();
    (world, master, (master + 1) % mode.members)
}

fn takes_sends(world: &mut World) -> bool {
    let before = world.acknowledged;
    world.run(SECOND);
    world.acknowledged > before
}

#[test]
fn a_killed_master_is_replaced_at_once_and_a_silent_one_after_the_timeout() {
    for mode in [PREFERRED, ASYNC] {
        let (mut world, master, slave) = settled(mode);
        world.kill(master);
        world.run(SECOND * 3 / 10);
        assert_eq!(world.master(), Some(slave));
        assert_eq!(world.settle(), slave, "there is no change back");
        let epoch = world.state().epoch;
        let has_led = |world: &mut World| {
            let member = &mut world.processes[slave].as_mut().unwrap().member;
            member.has_led_at(epoch, world.now)
        };
        world.isolate(slave);
        assert!(has_led(&mut world));
        world.run(SECOND * 3 / 2);
        assert!(!has_led(&mut world), "its lease ends before the election");
        assert_eq!(world.master(), Some(slave));
        world.run(SECOND);
        assert_eq!(world.master(), Some(master));
        assert_eq!(world.state().election.reason, ElectionReason::MasterLost);
    }
}

#[test]
fn a_master_that_loses_only_its_slave_stays_and_shrinks_the_in_sync_set() {
    for (mode, goes_on) in [(PREFERRED, true), (ASYNC, true), (REQUIRED, false)] {
        let (mut world, master, _) = settled(mode);
        let epoch = world.state().epoch;
        world.cut.insert((0, 1));
        world.run(3 * SECOND);
        assert_eq!(world.state().epoch, epoch);
        assert_eq!(world.state().in_sync, BTreeSet::from([master as u64 + 1]));
        assert_eq!(takes_sends(&mut world), goes_on);
    }
}

#[test]
fn an_out_of_sync_slave_is_promoted_only_if_data_loss_is_accepted() {
    let (mut world, master, slave) = settled(PREFERRED);
    world.cut.insert((0, 1));
    world.run(5 * SECOND);
    let refusal = world.promote(slave, true).unwrap_err();
    assert!(matches!(
        refusal,
        ControllerAdminError::Behind { bytes: 1.., .. }
    ));

    world.kill(master);
    world.cut.clear();
    world.run(5 * SECOND);
    assert_eq!(world.master(), None);
    assert!(world.problem().unwrap().contains("--accept-loss"));

    let lacks = (world.volumes[master].log.len() - world.volumes[slave].log.len()) as u64;
    let Err(ControllerAdminError::WouldLose { loss, .. }) = world.promote(slave, false) else {
        panic!("a loss must be accepted");
    };
    assert!((lacks - 2..=lacks).contains(&loss.0.unwrap()));

    world.promote(slave, true).unwrap();
    assert_eq!(world.settle(), slave);
}

#[test]
fn a_new_controller_leader_waits_for_the_masters_heartbeat_before_an_election() {
    let (mut world, master, slave) = settled(ASYNC);
    world.stop_controller();
    world.cut_power(master);
    world.run(5 * SECOND);
    world.start_controller();
    world.run(SECOND * 3 / 2);
    assert_eq!(world.master(), None);
    world.run(SECOND);
    assert_eq!(world.master(), Some(slave));
}

#[test]
fn without_the_controller_a_healthy_pair_keeps_serving_but_a_lone_master_stops() {
    for mode in [PREFERRED, REQUIRED, ASYNC] {
        let (mut world, _, slave) = settled(mode);
        world.stop_controller();
        world.run(10 * SECOND);
        assert!(takes_sends(&mut world));
        world.kill(slave);
        world.run(2 * SECOND);
        assert!(!takes_sends(&mut world));
    }
}

#[test]
fn a_master_that_may_not_lead_hands_over_and_stays_in_sync() {
    let (mut world, master, slave) = settled(REQUIRED);
    world.processes[master].as_mut().unwrap().may_lead = false;
    world.run(SECOND);
    assert_eq!(world.master(), Some(slave));
    assert_eq!(
        world.state().election.reason,
        ElectionReason::MasterResigned
    );
    assert!(takes_sends(&mut world));

    let refusal = world.promote(master, false);
    assert_eq!(
        refusal,
        Err(ControllerAdminError::MayNotLead(master as u64 + 1))
    );

    world.settle();
    world.promote(master, false).unwrap();
    world.run(SECOND);
    assert_eq!(world.master(), Some(master));
    assert_eq!(world.state().election.reason, ElectionReason::Requested);
}

#[test]
fn a_frozen_master_that_wakes_up_disturbs_nobody() {
    let (mut world, master, slave) = settled(ASYNC);
    world.processes[master].as_mut().unwrap().is_frozen = true;
    world.run(60 * SECOND);
    let epoch = world.state().epoch;
    assert_eq!(world.settle(), slave);
    assert_eq!(world.state().epoch, epoch);
}

#[test]
fn after_a_blackout_the_election_waits_for_all_members() {
    let (mut world, master, slave) = settled(REQUIRED);
    world.cut_power(master);
    world.cut_power(slave);
    world.cut.clear();
    world.start(master);
    world.run(10 * SECOND);
    assert_eq!(world.master(), None);
    assert!(world.problem().unwrap().contains("power cut"));
    world.settle();
    assert_eq!(world.state().election.reason, ElectionReason::LongestLog);
}

#[test]
fn a_lost_table_is_rebuilt_when_all_members_have_reported() {
    let (mut world, master, slave) = settled(REQUIRED);
    let before = world.state().clone();
    world.lose_controller_volumes();
    world.cut.insert((master, CONTROLLER));
    world.start_controller();
    world.run(10 * SECOND);
    assert!(world.problem().unwrap().contains("report of 1 member:"));
    assert!(takes_sends(&mut world));
    assert_ne!(world.settle(), slave);
    assert_eq!(world.state().log_id, before.log_id);
    assert_eq!(world.state().epoch, before.epoch + 1);
}

#[test]
fn a_restored_group_has_a_new_log_and_refuses_an_old_member() {
    let (mut world, master, slave) = settled(PREFERRED);
    let log_id = world.state().log_id;
    let old = world.volumes[slave].clone();
    world.replace_volume(master, Volume::restored(&old.log[..5]));
    world.replace_volume(slave, Volume::restored(&old.log[..9]));
    assert_eq!(world.settle(), slave, "the longer backup wins");
    assert_ne!(world.state().log_id, log_id);
    world.replace_volume(master, old.clone());
    world.start(master);
    world.run(5 * SECOND);
    assert_eq!(world.volumes[master].log, old.log);
    let member = &world.processes[master].as_ref().unwrap().member;
    assert!(member.problem().unwrap().contains("restored"));
}

#[test]
fn an_administrator_must_choose_between_logs_of_different_origin() {
    let (mut world, master, slave) = settled(PREFERRED);
    world.kill(slave);
    world.run(SECOND);
    // Simulate a master that has run with a fixed role while the slave was down. The messages that
    // it acknowledged during that time belong to no epoch.
    world.replace_volume(master, Volume::restored(&world.volumes[master].log));
    world.heal();
    world.run(5 * SECOND);
    assert_eq!(world.master(), None);
    assert!(world.problem().unwrap().contains("different origin"));
    world.promote(master, true).unwrap();
    assert_eq!(world.settle(), master);
}

#[test]
fn a_slave_extends_no_lease_while_its_report_of_a_lost_master_is_pending() {
    let (mut world, _, slave) = settled(ASYNC);
    let epoch = world.state().epoch;
    let now = world.now + 3 * SECOND;
    let member = &mut world.processes[slave].as_mut().unwrap().member;
    member.next_heartbeat(0..1, 2, true, now);
    assert!(!member.master_heard(epoch, now));
    let report = member.next_heartbeat(0..1, 2, true, now);
    assert!(!member.master_heard(epoch, now), "no response yet");
    let response = ReplicaHeartbeatResponse {
        id: member.id(),
        ..ReplicaHeartbeatResponse::default()
    };
    member.accept_response(&report, response, now, now);
    assert!(member.master_heard(epoch, now));
}
