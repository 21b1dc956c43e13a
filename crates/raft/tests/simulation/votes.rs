//! Tests cases in which a member loses its volume, and so forgets how it voted. Random simulations
//! hit these cases too rarely, so the tests build them message by message.

use std::collections::VecDeque;
use std::sync::Arc;

use broker_raft::entry::{Membership, RaftMemberDataLossState};
use broker_raft::gate::RaftProposalGate;
use broker_raft::member::{RaftMember, RaftRole, RaftSettings};
use broker_raft::message::{RaftPeerMessage, RaftPeerMessageType};

use crate::ELECTION_TICKS;
use crate::measure::{InMemoryLog, NullStateStore};

type InMemoryMember = RaftMember<InMemoryLog, NullStateStore>;

struct InMemoryRaftGroup {
    members: Vec<InMemoryMember>,
    /// Messages in flight.
    messages: VecDeque<RaftPeerMessage>,
}

fn member(id: u64, of: u64, life: u64) -> InMemoryMember {
    let settings = RaftSettings {
        id,
        membership: Membership::of_voters((1..=of).map(|id| (id, format!("n{id}:1")))),
        preferred_leader: None,
        election_timeout: crate::ELECTION_TIMEOUT,
        may_have_lost_entries: false,
        now_ms: life,
        election_timeout_seed: 11,
    };
    let gate = Arc::new(RaftProposalGate::new(u64::MAX / 2));
    RaftMember::new(settings, None, InMemoryLog::default(), NullStateStore, gate).unwrap()
}

impl InMemoryRaftGroup {
    fn new(of: u64) -> Self {
        Self {
            members: (1..=of).map(|id| member(id, of, 1)).collect(),
            messages: VecDeque::new(),
        }
    }

    fn at(&mut self, id: u64) -> &mut InMemoryMember {
        &mut self.members[id as usize - 1]
    }

    fn tick(&mut self, id: u64, times: usize) {
        for _ in 0..times {
            self.at(id).tick().unwrap();
        }
        let out = self.at(id).take_output();
        self.messages.extend(out.messages);
    }

    fn step(&mut self, m: RaftPeerMessage) {
        let to = m.to;
        let frames = vec![0; m.frames_len() as usize];
        self.at(to).step(m, &frames).unwrap();
        let out = self.at(to).take_output();
        self.messages.extend(out.messages);
    }

    /// Delivers the messages for which `passes` returns true, until no such message is left. The
    /// other messages stay in flight.
    fn deliver(&mut self, passes: impl Fn(&RaftPeerMessage) -> bool) {
        let mut kept = VecDeque::new();
        while let Some(m) = self.messages.pop_front() {
            if passes(&m) {
                self.step(m);
            } else {
                kept.push_back(m);
            }
        }
        self.messages = kept;
    }

    /// Advances time and delivers all messages until the group has a leader and all members may
    /// vote and acknowledge entries. Returns the leader's id.
    fn settle(&mut self) -> u64 {
        for _ in 0..500 {
            for id in 1..=self.members.len() as u64 {
                self.tick(id, 1);
            }
            self.deliver(|_| true);
            let sound = |m: &InMemoryMember| {
                m.hard_state().data_loss_state == RaftMemberDataLossState::Recovered
            };
            let leads = |m: &InMemoryMember| m.role().role == RaftRole::Leading;
            if self.members.iter().all(sound)
                && let Some(leader) = self.members.iter().position(leads)
            {
                return leader as u64 + 1;
            }
        }
        panic!("nobody leads");
    }

    fn elected(&mut self, id: u64) -> Option<u64> {
        let role = self.at(id).role();
        matches!(role.role, RaftRole::Elected | RaftRole::Leading).then_some(role.term)
    }
}

/// A member votes for a candidate in a new term, and then loses its volume. It rejoins as a
/// follower of the leader of the earlier term. The member must not vote again in the candidate's
/// term, or that term could have two leaders.
#[test]
fn a_vote_that_was_lost_with_its_volume_is_not_given_twice() {
    let mut group = InMemoryRaftGroup::new(5);
    let leader = group.settle();
    let term = group.at(leader).role().term;
    let rest: Vec<u64> = (1..=5).filter(|&id| id != leader).collect();
    let [early, forgetful, x, late] = rest[..] else {
        panic!()
    };
    // The leader's messages do not arrive for a while.
    group.messages.clear();
    for id in [forgetful, x, late] {
        group.tick(id, ELECTION_TICKS);
    }
    group.messages.clear();
    group.tick(early, 2 * ELECTION_TICKS - 1);
    let among = |m: &RaftPeerMessage, ids: &[u64]| ids.contains(&m.from) && ids.contains(&m.to);
    group.deliver(|m| {
        let pre = matches!(
            m.kind,
            RaftPeerMessageType::PreVote | RaftPeerMessageType::PreVoteResponse
        );
        pre && among(m, &[early, forgetful, x])
    });
    let request = group
        .messages
        .iter()
        .find(|m| m.kind == RaftPeerMessageType::Vote && m.to == x)
        .cloned()
        .expect("a candidate asks for votes");
    assert_eq!(request.term, term + 1);
    group.deliver(|m| among(m, &[early, forgetful]));
    assert_eq!(group.at(forgetful).hard_state().vote, early);
    group.messages.clear();

    // The member `forgetful` loses its volume. The leader has not failed, but was only slow, so
    // `forgetful` rejoins the group under that leader.
    *group.at(forgetful) = member(forgetful, 5, 2);
    let connected = [leader, forgetful, x, late];
    for _ in 0..60 {
        group.tick(leader, 1);
        group.tick(forgetful, 1);
        group.deliver(|m| among(m, &connected));
        group.messages.clear();
    }
    assert_eq!(group.at(leader).role().term, term);
    assert_eq!(
        group.at(forgetful).hard_state().data_loss_state,
        RaftMemberDataLossState::Recovered
    );

    // Now the leader fails. The delayed vote request of the first candidate arrives, and a second
    // candidate also requests votes.
    group.tick(x, ELECTION_TICKS);
    group.messages.clear();
    group.step(request);
    group.deliver(|m| among(m, &[early, x]));
    group.messages.clear();
    group.tick(forgetful, ELECTION_TICKS);
    // Tick the leader for two election timeouts, because it notices only at its second quorum check
    // that it has lost contact with the other members.
    group.tick(leader, 2 * ELECTION_TICKS);
    group.messages.clear();
    group.tick(late, 2 * ELECTION_TICKS - 1);
    group.deliver(|m| among(m, &[late, forgetful, leader]));
    let first = group.elected(early);
    let second = group.elected(late);
    assert!(second.is_some(), "the others go on");
    assert_ne!(first, second, "two leaders in one term");
}

/// A member that has lost its volume has forgotten its votes. A delayed vote request may be older
/// than such a forgotten vote, so the member must ignore the request.
#[test]
fn an_empty_member_ignores_vote_requests_sent_before_it_lost_its_volume() {
    let mut group = InMemoryRaftGroup::new(3);
    let leader = group.settle();
    let asked = leader % 3 + 1;
    group.messages.clear();
    *group.at(asked) = member(asked, 3, 2);
    let mut request = RaftPeerMessage::new(RaftPeerMessageType::Vote, leader, asked);
    (request.term, request.index, request.log_term) = (9, 50, 8);
    request.from_incarnation = 1;
    for (life, granted) in [(0, false), (1, false), (2, true)] {
        request.to_incarnation = life;
        group.step(request.clone());
        let response = group.messages.pop_back();
        let given = response.is_some_and(|m| {
            m.kind == RaftPeerMessageType::VoteResponse && !m.reject && m.is_sender_recovering
        });
        assert_eq!(given, granted, "asked in life {life}");
    }
}
