//! Known faults of Raft libraries, and our own guarantees, each as a named test.

use broker_raft::entry::{
    HardState, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog, RaftLogCompactionPoint,
    RaftMemberDataLossState, RaftMembershipChange,
};
use broker_raft::member::{RaftAdminRequestError, RaftMemberError, RaftRole};
use broker_raft::message::{RaftPeerMessage, RaftPeerMessageType, RaftSnapshotMetadata};

use crate::disk::{frame, frame_len};
use crate::world::{SimConfig, Simulation};

pub(crate) fn group(voters: u64, sync: bool) -> (Simulation, u64) {
    group_of(SimConfig::quiet(voters, sync))
}

fn group_of(plan: SimConfig) -> (Simulation, u64) {
    let mut world = Simulation::new(plan, false);
    let leads = |w: &Simulation| w.leader().is_some() && w.all_sound() && w.acknowledged.len() > 10;
    assert!(world.until(10_000, leads), "no leader");
    let leader = world.leader().unwrap();
    (world, leader)
}

pub(crate) fn others(world: &Simulation, leader: u64) -> Vec<u64> {
    world
        .nodes
        .keys()
        .copied()
        .filter(|&id| id != leader)
        .collect()
}

#[test]
fn a_new_group_elects_a_leader_and_takes_records() {
    for voters in [1, 2, 3, 5] {
        let (mut world, _) = group(voters, true);
        world.heal();
    }
}

/// openraft 0.9 chooses its election timeout once per process, so two members with similar timeouts
/// never elect a leader.
#[test]
fn two_survivors_do_not_split_the_vote_forever() {
    for seed in 0..40 {
        let mut plan = SimConfig::quiet(3, true);
        plan.seed = seed;
        plan.max_delay = 60;
        let mut world = Simulation::new(plan, false);
        assert!(world.until(20_000, |w| w.leader().is_some()));
        world.for_ms(2_000);
        let leader = world.leader().unwrap();
        world.kill(leader);
        assert!(world.until(6_000, |w| w.leader().is_some()), "seed {seed}");
    }
}

/// openraft 0.10 alpha (issue 2118): a new leader counted the last entries of its log as flushed
/// while they were still being written.
#[test]
fn an_unflushed_tail_does_not_count_as_flushed() {
    let (mut world, leader) = group(3, true);
    world.resting = true;
    world.for_ms(200);
    for id in others(&world, leader) {
        world.stall_disk(id, 2_000);
    }
    let before = world.acknowledged.len();
    assert!(world.send_to(leader));
    world.on(leader, |m| m.propose_pending());
    world.for_ms(400);
    let has = |w: &Simulation, id: u64| w.nodes[&id].disk.borrow().adopted;
    for id in others(&world, leader) {
        assert_eq!(has(&world, id), has(&world, leader), "the record came");
    }
    assert_eq!(world.acknowledged.len(), before, "only one disk has it");
    assert!(world.until(4_000, |w| w.acknowledged.len() == before + 1));
}

#[test]
fn followers_can_commit_a_record_that_the_leader_has_not_flushed() {
    let (mut world, leader) = group(3, true);
    world.resting = true;
    world.for_ms(200);
    world.stall_disk(leader, 3_000);
    let before = world.acknowledged.len();
    assert!(world.send_to(leader));
    world.on(leader, |m| m.propose_pending());
    assert!(world.until(1_000, |w| w.acknowledged.len() == before + 1));
    let disk = world.nodes[&leader].disk.borrow();
    assert!(disk.flushed < disk.adopted);
}

/// openraft 0.10.0-alpha.2: a vote response with a higher term was counted as a granted vote, so
/// the old leader continued and data was lost.
#[test]
fn a_partitioned_leader_is_not_followed_and_its_uncommitted_entries_are_truncated() {
    let (mut world, old) = group(3, true);
    world.resting = true;
    world.for_ms(200);
    world.isolate(old);
    let before = world.acknowledged.len();
    for _ in 0..5 {
        assert!(world.send_to(old));
    }
    world.on(old, |m| m.propose_pending());
    let other = move |w: &Simulation| w.leader().is_some_and(|now| now != old);
    assert!(world.until(5_000, other));
    assert_eq!(world.acknowledged.len(), before);
    world.reconnect();
    world.heal();
    let status = world.member(old).status();
    assert_eq!(status.role.role, RaftRole::Following);
}

/// raft-rs keeps entries in `unstable` until they are written (tikv issue 19593: 20 GB). Our member
/// releases each entry immediately.
#[test]
fn a_disk_that_stalls_leaves_nothing_in_the_librarys_memory() {
    let (mut world, leader) = group(3, true);
    world.resting = true;
    for id in 1..=3 {
        world.stall_disk(id, 5_000);
    }
    let mut taken = 0;
    while world.send_to(leader) {
        taken += 1;
        world.on(leader, |m| m.propose_pending());
        assert_eq!(world.member(leader).unstable(), 0);
    }
    assert!(
        taken > 100,
        "the gate says when it is enough, after {taken}"
    );
    world.heal();
}

/// When a member campaigns, raft-rs reads all entries that have not been applied yet (tikv issue
/// 15770).
#[test]
fn an_election_does_not_read_the_log_again() {
    let (mut world, leader) = group(3, true);
    world.fill_segments(leader, 20);
    world.resting = true;
    world.for_ms(500);
    world.kill(leader);
    let looked = |w: &Simulation, id: u64| w.nodes[&id].disk.borrow().looked.get();
    let survivors = others(&world, leader);
    let before: Vec<u64> = survivors.iter().map(|&id| looked(&world, id)).collect();
    assert!(world.until(5_000, |w| w.leader().is_some()));
    for (&id, before) in survivors.iter().zip(before) {
        let cost = looked(&world, id) - before;
        assert!(
            cost < 100,
            "n{id} looked up {cost} of {} entries",
            world.nodes[&id].disk.borrow().adopted
        );
    }
}

#[test]
fn a_stopped_leaders_late_writes_are_refused() {
    let (mut world, old) = group(3, true);
    world.resting = true;
    world.for_ms(200);
    world.freeze(old, 8_000);
    assert!(world.until(7_900, move |w| w.leader().is_some_and(|now| now != old)));
    let before = world.acknowledged.len();
    // The paused leader resumes, and receives messages before its first tick.
    for _ in 0..3 {
        world.send_to(old);
    }
    world.for_ms(8_000);
    assert_eq!(world.acknowledged.len(), before);
    let role = world.member(old).status().role.role;
    assert_eq!(role, RaftRole::Following);
    assert!(!world.send_to(old), "its gate is closed");
    world.heal();
}

#[test]
fn a_member_with_an_empty_volume_rejoins_and_votes_only_after_catching_up() {
    let (mut world, leader) = group(3, true);
    world.fill_segments(leader, 6);
    for id in 1..=3 {
        world.compact(id);
    }
    assert!(world.nodes[&leader].disk.borrow().base.index > 0);

    let lost = others(&world, leader)[0];
    let third = others(&world, leader)[1];
    world.resting = true;
    world.for_ms(300);
    world.empty(lost);
    world.isolate(lost);
    world.start(lost);

    // Without the leader there is no quorum, because the member with the empty volume is not
    // allowed to vote yet.
    world.kill(leader);
    world.reconnect();
    world.for_ms(5_000);
    assert_eq!(world.leader(), None, "one of two has nothing");
    assert_eq!(
        world.member(lost).hard_state().data_loss_state,
        RaftMemberDataLossState::Empty
    );

    world.start(leader);
    assert!(world.until(10_000, move |w| {
        let member = w.nodes[&lost].member.as_ref().unwrap();
        member.hard_state().data_loss_state == RaftMemberDataLossState::Recovered
    }));
    assert_eq!(
        world.nodes[&lost].disk.borrow().base.index,
        world.nodes[&third].disk.borrow().base.index
    );

    // The recovered member is now allowed to vote. Once the third member is killed, the quorum
    // depends on it.
    world.kill(third);
    world.resting = false;
    let before = world.acknowledged.len();
    assert!(world.until(10_000, |w| w.acknowledged.len() > before + 5));
    world.heal();
}

#[test]
fn a_machine_that_went_down_under_async_flush_does_not_vote_until_it_has_caught_up() {
    let (mut world, leader) = group(3, false);
    let [lost, third] = others(&world, leader)[..] else {
        panic!()
    };

    // Isolate the third member, so that it gets none of the following messages. The other two
    // members acknowledge those messages without having synced them to disk.
    world.isolate(third);
    for id in [leader, lost] {
        let mut disk = world.nodes[&id].disk.borrow_mut();
        disk.flushed = disk.written.min(1);
        drop(disk);
        world.stall_disk(id, 0);
    }

    let before = world.acknowledged.len();
    world.fill_segments(leader, 1);
    assert!(world.acknowledged.len() > before);
    world.resting = true;
    world.for_ms(100);
    world.isolate(lost);
    world.power_cut(lost);
    world.nodes[&lost].disk.borrow_mut().crash(3);
    world.start(lost);
    assert_eq!(
        world.member(lost).hard_state().data_loss_state,
        RaftMemberDataLossState::LostTail
    );

    // The leader's process also stops for a while. If the third member were elected now, messages
    // would be lost.
    world.kill(leader);
    world.reconnect();
    world.for_ms(5_000);
    assert_eq!(world.leader(), None);

    world.start(leader);
    world.heal();
    assert_eq!(
        world.member(lost).hard_state().data_loss_state,
        RaftMemberDataLossState::Recovered
    );
}

#[test]
fn after_a_blackout_under_async_flush_the_member_with_the_longest_log_leads() {
    let (mut world, _) = group(3, false);
    world.resting = true;
    world.for_ms(300);
    world.acknowledged.clear();
    for id in 1..=3 {
        world.power_cut(id);
    }
    let most = (1..=3)
        .map(|id| world.nodes[&id].disk.borrow().adopted)
        .max()
        .unwrap();

    for id in 1..=2 {
        world.start(id);
    }
    world.for_ms(5_000);
    assert_eq!(
        world.leader(),
        None,
        "the third may have more than these two"
    );

    world.start(3);
    assert!(world.until(10_000, |w| w.leader().is_some()));
    let leader = world.leader().unwrap();
    assert!(world.nodes[&leader].disk.borrow().adopted >= most);
    world.heal();
}

#[test]
fn a_follower_behind_the_compaction_point_resets_its_log_to_that_point() {
    let (mut world, leader) = group(3, true);
    let late = others(&world, leader)[0];
    world.kill(late);
    world.fill_segments(leader, 6);
    world.compact(leader);
    let base = world.nodes[&leader].disk.borrow().base;
    assert!(base.index > world.nodes[&late].disk.borrow().adopted);
    world.start(late);
    world.heal();
    assert_eq!(world.nodes[&late].disk.borrow().base, base);
}

#[test]
fn a_follower_that_resets_its_log_reports_the_truncation_of_unreadable_entries() {
    let (mut world, leader) = group(3, true);
    let late = others(&world, leader)[0];
    world.kill(late);
    world.fill_segments(leader, 6);
    world.compact(leader);
    let base = world.nodes[&leader].disk.borrow().base;
    let cuts = world.count.cuts;
    world.start(late);
    let first = world.nodes[&late].disk.borrow().base.index + 1;
    world.nodes[&late].disk.borrow_mut().unreadable = Some(first);
    assert!(
        world.until(10_000, |w| w.nodes[&late].disk.borrow().base.index
            >= base.index)
    );
    assert_eq!(world.count.cuts, cuts + 1);
}

#[test]
#[should_panic(expected = "the last committed entry cannot be read")]
fn a_member_does_not_start_if_it_cannot_read_its_last_committed_entry() {
    let (mut world, leader) = group(3, true);
    world.kill(leader);
    let mut disk = world.nodes[&leader].disk.borrow_mut();
    let mut state = HardState::decode(disk.state.as_ref().unwrap()).unwrap();
    state.commit = disk.base.index + 1;
    (disk.state, disk.unreadable) = (Some(state.encode()), Some(state.commit));
    drop(disk);
    world.start(leader);
}

#[test]
fn a_follower_that_cannot_read_a_term_stops_and_keeps_its_entries() {
    use RaftPeerMessageType::{Append, Snapshot};
    // A delayed Raft message will reach the follower. Its first entry is either the entry whose
    // term cannot be read, or a later one.
    for (kind, is_behind) in [(Append, false), (Append, true), (Snapshot, false)] {
        let (mut world, leader) = group(3, true);
        let follower = others(&world, leader)[0];
        let disk = world.nodes[&follower].disk.clone();
        let incarnation = world.member(leader).hard_state().incarnation;
        let member = world.member(follower);
        let status = member.status();
        let term = status.role.term;
        let previous = status.last_index;
        let message = |kind| RaftPeerMessage {
            term,
            from_incarnation: incarnation,
            ..RaftPeerMessage::new(kind, leader, follower)
        };
        let append = |entry: RaftEntryDescriptor| {
            let message = RaftPeerMessage {
                index: entry.index - 1,
                log_term: term,
                entries: vec![entry],
                ..message(Append)
            };
            let frame = frame(entry.index, term, entry.phy_offset, entry.kind, &[]);
            (message, frame)
        };
        // The follower does not learn that these two entries are committed.
        let [first, last] = [previous + 1, previous + 2].map(|index| {
            let entry = RaftEntryDescriptor {
                index,
                term,
                phy_offset: disk.borrow().place(frame_len(&[]).into()),
                frame_len: frame_len(&[]),
                kind: RaftEntryKind::Empty,
            };
            let (message, frame) = append(entry);
            member.step(message, &frame).unwrap();
            entry
        });
        // The library reads an entry from the log only if it no longer has the entry in memory.
        // Mark the entries as flushed, so that the library releases them.
        {
            let mut disk = disk.borrow_mut();
            (disk.written, disk.flushed) = (last.index, last.index);
        }
        member.tick().unwrap();
        disk.borrow_mut().unreadable_term = Some(first.index);

        let (mut late, mut frames) = append(if is_behind { last } else { first });
        if kind == Snapshot {
            (late, frames) = (message(kind), Vec::new());
            late.snapshot = Some(Box::new(RaftSnapshotMetadata {
                compaction_point: RaftLogCompactionPoint {
                    index: first.index,
                    term,
                    phy_offset: first.end(),
                },
                membership: status.membership,
            }));
        }
        let result = member.step(late, &frames);
        assert_eq!(member.log().entry(last.index), Some(last), "{kind:?}");
        assert!(matches!(result, Err(RaftMemberError::Io(_))), "{kind:?}");
    }
}

#[test]
fn a_group_grows_to_five_and_shrinks_to_three_one_step_at_a_time() {
    let (mut world, leader) = group(3, true);
    world.fill_segments(leader, 4);
    world.compact(leader);
    let whole = |w: &Simulation, voters: usize| {
        w.leader().is_some_and(|l| {
            let status = w.nodes[&l].member.as_ref().unwrap().status();
            status.membership.voters.len() == voters && status.membership.learners.is_empty()
        })
    };

    for id in [4, 5] {
        let add = RaftMembershipChange::AddLearner {
            id,
            address: format!("n{id}:1"),
        };
        assert!(world.member(leader).propose(add.clone()).unwrap().is_ok());
        assert_eq!(
            world.member(leader).propose(add).unwrap(),
            Err(RaftAdminRequestError::Busy)
        );

        world.on(leader, |m| m.propose_pending());
        world.start(id);
        let promoted = |w: &mut Simulation| {
            let done = w
                .member(leader)
                .propose(RaftMembershipChange::Promote { id })
                .unwrap()
                .is_ok();
            w.on(leader, |m| m.propose_pending());
            done
        };

        // The promotion is refused while the member is still copying the log and is not allowed to
        // vote.
        assert!(!promoted(&mut world));
        let tries = 200;
        assert!((0..tries).any(|_| {
            world.for_ms(50);
            promoted(&mut world)
        }));
        assert!(world.until(2_000, |w| whole(w, id as usize)));
    }

    for id in others(&world, leader)
        .into_iter()
        .filter(|&id| id != 5)
        .take(2)
    {
        let tries = 200;
        assert!((0..tries).any(|_| {
            world.for_ms(50);
            let done = world
                .member(leader)
                .propose(RaftMembershipChange::Remove { id })
                .unwrap()
                .is_ok();
            world.on(leader, |m| m.propose_pending());
            done
        }));
        world.for_ms(500);
        world.kill(id);
    }

    assert!(world.until(2_000, |w| whole(w, 3)));
    world.heal();
    assert_eq!(
        world
            .member(leader)
            .propose(RaftMembershipChange::Remove { id: leader })
            .unwrap(),
        Err(RaftAdminRequestError::Member(leader))
    );
}

#[test]
fn a_removal_that_would_leave_no_quorum_is_refused_with_the_member_counts() {
    let (mut world, leader) = group(3, true);
    let [dead, alive] = others(&world, leader)[..] else {
        panic!()
    };
    world.kill(dead);
    world.for_ms(5_000);
    let refused = world
        .member(leader)
        .propose(RaftMembershipChange::Remove { id: alive })
        .unwrap();
    assert_eq!(
        refused,
        Err(RaftAdminRequestError::Quorum {
            active: 1,
            voters: 2
        })
    );
}

#[test]
fn a_planned_hand_over_leaves_no_record_in_doubt() {
    let (mut world, leader) = group(3, true);
    world.for_ms(500);
    let doubtful = world.count.doubtful;
    let to = world.member(leader).successor().unwrap();
    let begin = world.now;
    assert_eq!(world.member(leader).transfer(to), Ok(()));
    assert!(!world.send_to(leader));
    world.on(leader, |m| m.propose_pending());
    assert!(world.until(1_000, move |w| w.leader() == Some(to)));
    assert!(world.now - begin <= 200, "took {} ms", world.now - begin);
    assert_eq!(world.count.doubtful, doubtful);
    world.heal();
}

#[test]
fn a_successor_that_is_late_leaves_no_record_in_doubt() {
    let (mut world, leader) = group(3, true);
    world.resting = true;
    world.for_ms(500);
    let doubtful = world.count.doubtful;
    let to = others(&world, leader)[0];
    world.freeze(to, 800);
    assert_eq!(world.member(leader).transfer(to), Ok(()));
    world.on(leader, |m| m.propose_pending());
    world.resting = false;
    world.for_ms(700);
    assert!(!world.send_to(leader));
    assert!(world.until(1_000, move |w| w.leader() == Some(to)));
    assert_eq!(world.count.doubtful, doubtful);
    world.heal();
}

#[test]
fn a_handover_to_an_unresponsive_member_is_aborted() {
    let (mut world, leader) = group(3, true);
    let to = others(&world, leader)[0];
    // Retry the leadership transfer until the leader accepts it. The leader does so as soon as it
    // knows that the target member is ready.
    assert!((0..100).any(|_| {
        world.for_ms(20);
        world.member(leader).transfer(to).is_ok()
    }));
    world.isolate(to);
    world.on(leader, |m| m.propose_pending());
    let before = world.acknowledged.len();
    assert!(world.until(3_000, |w| w.acknowledged.len() > before + 3));
    assert_eq!(world.leader(), Some(leader));
}

#[test]
fn the_preferred_member_takes_the_leadership_back_when_it_has_caught_up() {
    let mut plan = SimConfig::quiet(3, true);
    plan.preferred = Some(2);
    let mut world = Simulation::new(plan, false);
    assert!(world.until(5_000, |w| w.leader() == Some(2) && w.all_sound()));
    world.kill(2);
    assert!(world.until(5_000, |w| w.leader().is_some()));
    world.for_ms(500);
    world.start(2);
    assert!(world.until(30_000, |w| w.leader() == Some(2)));
    world.heal();
}

/// Regression test: with the election priorities of the Raft library, the preferred member refused
/// to vote for a member whose log was shorter but newer. As a result, no leader was elected.
#[test]
fn a_preferred_member_does_not_block_the_election_of_a_newer_log() {
    let mut plan = SimConfig::quiet(3, true);
    plan.preferred = Some(1);
    let mut world = Simulation::new(plan, false);
    assert!(world.until(30_000, |w| w.leader() == Some(1) && w.all_sound()));

    // The preferred member stores messages that no other member has, while the others elect a new
    // leader.
    world.isolate(1);
    for _ in 0..40 {
        world.send_to(1);
    }
    world.on(1, |m| m.propose_pending());
    assert!(world.until(5_000, |w| w.leader().is_some_and(|l| l != 1)));

    world.resting = true;
    let newer = world.leader().unwrap();
    let third = 5 - newer;
    world.kill(third);
    world.kill(newer);
    world.start(newer);
    assert!(world.member(1).log().last_index() > world.member(newer).log().last_index());

    world.reconnect();
    assert!(world.until(5_000, |w| w.leader().is_some()));
    world.start(third);
    world.heal();
}

#[test]
fn a_follower_campaigns_immediately_when_the_leaders_connection_closes() {
    const GROUPS: u64 = 20;
    let took = |seed| {
        let mut plan = SimConfig::quiet(3, true);
        plan.seed = seed;
        let (mut world, leader) = group_of(plan);
        world.resting = true;
        world.for_ms(200);
        world.kill(leader);
        let begin = world.now;
        for id in others(&world, leader) {
            world.member(id).peer_lost(leader);
        }
        assert!(world.until(4_000, |w| w.leader().is_some()));
        world.now - begin
    };
    // Sometimes both members campaign at the same moment, and have to retry.
    let quick = (0..GROUPS).filter(|seed| took(*seed) <= 400).count();
    assert!(quick as u64 >= GROUPS * 3 / 4, "{quick} of {GROUPS}");
}

/// A member with an empty volume does not know where the log begins. It refuses entries until it
/// has learned that from a snapshot message. So the leader must send the snapshot message again if
/// it is lost.
#[test]
fn a_lost_snapshot_message_is_resent() {
    let (mut world, leader) = group(3, true);
    world.fill_segments(leader, 6);
    world.compact(leader);
    let late = others(&world, leader)[0];
    world.empty(late);
    world.plan.loss = 700;
    world.start(late);
    world.for_ms(3_000);
    world.heal();
}

/// Regression test: a member restarts with a clock that shows an earlier time than in its previous
/// session. The other members, which knew the previous session, used to ignore the restarted
/// member's messages, even when it was the leader.
#[test]
fn a_member_whose_volume_was_lost_and_whose_clock_went_back_is_not_ignored() {
    let mut plan = SimConfig::quiet(3, true);
    plan.preferred = Some(1);
    let mut world = Simulation::new(plan, false);
    world.now = 1_000_000;
    assert!(world.until(10_000, |w| w.leader() == Some(1) && w.all_sound()));
    world.kill(1);
    world.start(1);
    assert!(world.until(30_000, |w| w.leader() == Some(1)));
    world.empty(1);
    world.late = 500_000;
    world.start(1);
    assert!(world.until(30_000, |w| w.leader() == Some(1)));
    world.heal();
}
