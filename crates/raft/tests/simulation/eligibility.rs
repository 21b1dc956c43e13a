//! Tests of members that must not lead, because their disk is full, their disk hangs, or they are
//! about to stop.

use broker_raft::entry::RaftMembershipChange;
use broker_raft::member::{LeaderIneligibility, RaftAdminRequestError, RaftRole};
use broker_raft::message::RaftPeerMessageType;

use crate::cases::{group, others};
use crate::world::{SimConfig, SimNode, Simulation};

const STALLED: u64 = 3_000;

/// A group of three in which the preferred member leads.
fn led_by(preferred: u64) -> Simulation {
    let mut plan = SimConfig::quiet(3, true);
    plan.preferred = Some(preferred);
    let mut world = Simulation::new(plan, false);
    assert!(world.until(30_000, |w| {
        w.leader() == Some(preferred) && w.all_sound()
    }));
    let taken = world.acknowledged.len();
    assert!(world.until(1_000, |w| w.acknowledged.len() > taken + 5));
    world
}

/// A member that was elected but cannot commit anything yet.
fn elected(world: &Simulation) -> Option<u64> {
    let is =
        |n: &SimNode| n.member.is_some() && n.role.is_some_and(|r| r.role == RaftRole::Elected);
    world.nodes.iter().find(|(_, n)| is(n)).map(|(&id, _)| id)
}

/// Runs the simulation for `ms` milliseconds, and checks that the member `who` does not become
/// leader.
fn never_leads(world: &mut Simulation, who: u64, ms: u64) {
    let end = world.now + ms;
    while world.now < end {
        let left = end - world.now;
        let led = world.until(left.min(100), |w| w.leader() == Some(who));
        assert!(!led, "n{who} leads");
    }
}

#[test]
fn a_leader_with_a_full_disk_hands_over_and_leads_again_once_it_has_space() {
    let mut world = led_by(2);
    world.fill_disk(2, true);
    let began = world.now;
    assert!(world.until(2_000, |w| w.leader().is_some_and(|l| l != 2)));
    assert!(world.now - began < 500, "took {} ms", world.now - began);
    assert_eq!(
        world.member(2).ineligibility(),
        Some(LeaderIneligibility::NoRoom)
    );
    let taken = world.acknowledged.len();
    never_leads(&mut world, 2, 25_000);
    assert!(world.acknowledged.len() > taken + 100, "the others go on");
    world.fill_disk(2, false);
    assert!(world.until(30_000, |w| w.leader() == Some(2)));
    world.heal();
}

#[test]
fn a_member_with_a_full_disk_declines_to_lead_and_leaves_the_election_to_others() {
    for seed in 0..10 {
        let mut plan = SimConfig::quiet(3, true);
        plan.seed = seed;
        let mut world = Simulation::new(plan, false);
        assert!(world.until(10_000, |w| w.acknowledged.len() > 5));
        let leader = world.leader().unwrap();
        let [full, third] = others(&world, leader)[..] else {
            panic!()
        };

        world.resting = true;
        world.for_ms(300);
        world.fill_disk(full, true);
        world.for_ms(300);
        assert_eq!(
            world.member(leader).transfer(full),
            Err(RaftAdminRequestError::Ineligible(full))
        );
        assert_eq!(world.member(leader).successor(), Some(third));

        world.kill(leader);
        // One of the two remaining members has a full disk, so nothing can be committed. The other
        // member must still be elected, because consumers need a leader.
        let first = world
            .until(10_000, |w| elected(w).is_some())
            .then(|| elected(&world));
        assert_eq!(first, Some(Some(third)), "seed {seed}");

        world.start(leader);
        world.heal();
    }
}

/// A leader may ask a member to take over without knowing yet that this member has become
/// ineligible. The member must ignore such a request.
#[test]
fn an_ineligible_member_ignores_a_handover() {
    let (mut world, leader) = group(3, true);
    world.resting = true;
    world.for_ms(300);
    let to = others(&world, leader)[0];
    world.swallowed =
        Box::new(move |m| m.from == to && m.kind == RaftPeerMessageType::HeartbeatResponse);
    world.on(to, |m| m.retire());
    assert_eq!(world.member(leader).transfer(to), Ok(()));
    world.on(leader, |m| m.propose_pending());
    let term = world.member(leader).role().term;
    world.for_ms(900);
    assert_eq!(world.leader(), Some(leader));
    assert_eq!(world.member(leader).role().term, term);
}

#[test]
fn a_leader_is_elected_even_if_all_disks_are_too_full_for_producers() {
    let (mut world, leader) = group(3, true);
    for id in 1..=3 {
        world.crowd_disk(id, true);
    }
    world.for_ms(5_000);
    assert_eq!(world.leader(), Some(leader), "nobody else can do better");
    world.kill(leader);
    assert!(world.until(10_000, |w| w.leader().is_some()));
    world.start(leader);
    world.heal();
}

#[test]
fn with_all_disks_full_nobody_is_elected_until_a_majority_has_space() {
    let (mut world, leader) = group(3, true);
    for id in 1..=3 {
        world.fill_disk(id, true);
    }
    world.for_ms(5_000);
    assert_eq!(world.leader(), Some(leader), "nobody else can do better");
    world.kill(leader);
    world.for_ms(5_000);
    let left = others(&world, leader);
    world.fill_disk(left[0], false);
    world.for_ms(5_000);
    assert_eq!(world.leader(), None);
    world.fill_disk(left[1], false);
    assert!(world.until(10_000, |w| w.leader().is_some()));
    world.start(leader);
    world.heal();
}

#[test]
fn a_leader_with_a_hung_disk_hands_over_and_does_not_lead_again() {
    let mut world = led_by(2);
    let began = world.now;
    world.stall_disk(2, 20_000);
    assert!(world.until(6_000, |w| w.leader().is_some_and(|l| l != 2)));
    let after = world.now - began;
    assert!((STALLED..STALLED + 500).contains(&after), "took {after} ms");
    assert_eq!(
        world.member(2).ineligibility(),
        Some(LeaderIneligibility::Stalled)
    );
    let taken = world.acknowledged.len();
    let left = 20_000 - after;
    never_leads(&mut world, 2, left);
    assert!(world.acknowledged.len() > taken + 100, "the others go on");
    assert!(world.until(30_000, |w| w.leader() == Some(2)));
    world.heal();
}

#[test]
fn a_slow_disk_does_not_cause_a_leader_change() {
    let (mut world, leader) = group(3, true);
    let term = world.member(leader).role().term;
    for _ in 0..5 {
        world.stall_disk(leader, STALLED / 2);
        world.for_ms(STALLED);
    }
    assert_eq!(world.leader(), Some(leader));
    assert_eq!(world.member(leader).role().term, term);
    world.heal();
}

#[test]
fn a_follower_with_a_hung_disk_does_not_block_the_group() {
    let (mut world, leader) = group(3, true);
    let follower = others(&world, leader)[0];
    world.stall_disk(follower, 10_000);
    let taken = world.acknowledged.len();
    world.for_ms(5_000);
    assert!(world.acknowledged.len() > taken + 100);
    assert_eq!(world.leader(), Some(leader));
    let status = world.member(leader).status();
    let fit = |id: u64| status.peers.iter().any(|m| m.id == id && m.may_lead);
    assert!(!fit(follower));
    assert_eq!(status.peers.iter().filter(|m| m.may_lead).count(), 1);
    world.heal();
}

#[test]
fn a_preferred_leader_that_retires_is_not_offered_the_leadership_again() {
    let mut world = led_by(3);
    let doubtful = world.count.doubtful;
    world.on(3, |m| m.retire());
    assert!(world.until(500, |w| w.leader().is_some_and(|l| l != 3)));
    assert_eq!(world.count.doubtful, doubtful);
    never_leads(&mut world, 3, 15_000);
    // The retired member must not become leader even when only one other member is left.
    let leader = world.leader().unwrap();
    world.kill(leader);
    assert!(world.until(10_000, |w| w.leader().is_some()));
    assert_ne!(world.leader(), Some(3));
    world.start(leader);
    world.kill(3);
    world.start(3);
    assert!(world.until(30_000, |w| w.leader() == Some(3)));
    world.heal();
}

#[test]
fn a_retiring_leader_hands_over_as_soon_as_a_member_can_take_over() {
    let (mut world, leader) = group(3, true);
    let [one, other] = others(&world, leader)[..] else {
        panic!()
    };
    world.isolate(one);
    world.kill(other);
    world.on(leader, |m| m.retire());
    world.for_ms(500);
    assert_eq!(world.leader(), Some(leader));
    world.start(other);
    assert!(world.until(3_000, |w| w.leader() == Some(other)));
    world.reconnect();
    world.heal();
}

#[test]
fn a_retiring_leader_steps_down_if_its_handover_fails() {
    let (mut world, leader) = group(3, true);
    world.swallowed = Box::new(|m| m.kind == RaftPeerMessageType::TimeoutNow);
    world.on(leader, |m| m.retire());
    let began = world.now;
    assert!(world.until(6_000, |w| w.leader().is_some_and(|l| l != leader)));
    assert!(world.now - began > 1_000, "it hands over first");
    world.heal();
}

#[test]
fn the_only_voter_leads_until_the_end() {
    let (mut world, leader) = group(1, true);
    world.on(leader, |m| m.retire());
    let taken = world.acknowledged.len();
    world.for_ms(5_000);
    assert_eq!(world.leader(), Some(leader));
    assert!(world.acknowledged.len() > taken);
}

/// After a follower has lost the end of its log, its earlier acknowledgements must not count
/// towards a commit.
#[test]
fn acknowledgements_of_a_followers_lost_tail_do_not_count_towards_a_commit() {
    let (mut world, leader) = group(3, false);
    let [loses, third] = others(&world, leader)[..] else {
        panic!()
    };
    world.resting = true;

    // A membership change makes every member save the commit index.
    let add = RaftMembershipChange::AddLearner {
        id: 4,
        address: "n4:1".into(),
    };
    for change in [add, RaftMembershipChange::Remove { id: 4 }] {
        world.for_ms(500);
        assert!(world.member(leader).propose(change).unwrap().is_ok());
        world.on(leader, |m| m.propose_pending());
    }

    world.for_ms(500);
    let before = world.acknowledged.len();
    let end = world.member(leader).status().commit_index;

    // The message reaches the disk of one follower only.
    world.stall_disk(leader, 2_500);
    let record = end + 1;
    world.swallowed =
        Box::new(move |m| m.to == third && m.entries.iter().any(|e| e.index >= record));
    assert!(world.send_to(leader));

    world.on(leader, |m| m.propose_pending());
    let acknowledged = move |w: &Simulation| {
        let status = w.nodes[&leader].member.as_ref().unwrap().status();
        status
            .peers
            .iter()
            .any(|m| m.id == loses && m.match_index == record)
    };
    assert!(world.until(1_000, acknowledged));

    // The follower that has acknowledged the message loses it in a power cut, and restarts without
    // it.
    world.swallowed = Box::new(move |m| m.entries.iter().any(|e| e.index >= record));
    world.power_cut(loses);
    world.nodes[&loses].disk.borrow_mut().crash(end);
    world.start(loses);
    world.for_ms(3_500);
    assert_eq!(world.leader(), Some(leader));

    let written = world.nodes[&leader].disk.borrow().written;
    assert!(written >= record, "the leader has it at last");
    assert_eq!(world.acknowledged.len(), before, "one of three has it");
    world.swallowed = Box::new(|_| false);
    assert!(world.until(2_000, |w| w.acknowledged.len() == before + 1));
    world.heal();
}
