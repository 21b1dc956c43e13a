//! Tests the limits on how much of the log a leader reads and sends to a member that is catching up
//! after an absence. The limits matter because producers have to wait while the leader does this
//! work.

use std::cell::Cell;
use std::rc::Rc;

use broker_raft::member::MAX_INFLIGHT_CATCHING_UP;
use broker_raft::message::APPEND_BYTES;

use crate::cases::{group, others};
use crate::world::{SimMember, Simulation};

/// Counts the bytes of the entries that are sent to a member from now on.
fn count_bytes_to(world: &mut Simulation, id: u64) -> Rc<Cell<u64>> {
    let bytes = Rc::new(Cell::new(0));
    let counted = Rc::clone(&bytes);
    world.swallowed = Box::new(move |m| {
        if m.to == id {
            counted.set(counted.get() + m.frames_len());
        }
        false
    });
    bytes
}

fn log_end(world: &Simulation, id: u64) -> u64 {
    world.nodes[&id].disk.borrow().place(0)
}

/// When a frozen former leader resumes, it answers all queued heartbeats at once. The new leader
/// must not resend the missing entries for each of these responses, as it once did.
#[test]
fn a_leader_that_was_frozen_is_not_sent_the_same_entries_again_and_again() {
    const FROZEN_MS: u64 = 20_000;
    let (mut world, old) = group(3, true);
    world.freeze(old, FROZEN_MS);
    world.for_ms(FROZEN_MS - 100);
    world.resting = true;
    let new = world.leader().unwrap();
    assert_ne!(new, old);
    let missing = log_end(&world, new) - log_end(&world, old);
    let sent = count_bytes_to(&mut world, old);
    assert!(world.until(5_000, |w| log_end(w, old) == log_end(w, new)));
    world.for_ms(1_000);
    assert!(sent.get() <= 4 * missing, "{sent:?} for {missing} bytes");
    assert_eq!(world.leader(), Some(new));
    world.heal();
}

#[test]
fn a_member_that_is_far_behind_gets_its_entries_a_few_messages_at_a_time() {
    const AWAY_MS: u64 = 30_000;
    let window = MAX_INFLIGHT_CATCHING_UP as u64 * APPEND_BYTES;

    // The messages in flight to a frozen member arrive later; those to an isolated one are lost.
    for is_frozen in [true, false] {
        let (mut world, leader) = group(3, true);
        let late = others(&world, leader)[0];
        let returns_at = world.now + AWAY_MS;
        if is_frozen {
            world.freeze(late, AWAY_MS);
        } else {
            world.isolate(late);
        }

        world.resting = true;
        world.padding = 1_800;

        // Deliver messages in order, as TCP does. Otherwise the member would reject each message
        // that overtakes another, and each rejection would let the leader send a whole new window.
        world.plan.max_delay = 1;
        while log_end(&world, leader) < 2 * window {
            for _ in 0..8 {
                world.send_to(leader);
            }
            world.on(leader, SimMember::propose_pending);
            world.for_ms(10);
        }

        world.for_ms(returns_at - 1 - world.now);
        world.reconnect();
        let sent = count_bytes_to(&mut world, late);
        while log_end(&world, late) < log_end(&world, leader) {
            assert!(world.now < returns_at + 2_000, "it does not catch up");
            world.for_ms(1);
            // A burst may exceed the flow control window by one append message, because a heartbeat
            // allows the leader to send one such message beyond the window.
            let burst = sent.take();
            assert!(burst <= window + APPEND_BYTES, "{burst} bytes at once");
        }

        world.heal();
    }
}
