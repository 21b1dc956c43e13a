//! Measures the CPU time of `RaftMember` alone, without sockets, disks and messages.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_raft::entry::{
    HardState, HardStateStore, Membership, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog,
    RaftLogCompactionPoint,
};
use broker_raft::gate::RaftProposalGate;
use broker_raft::member::{RaftMember, RaftRole, RaftSettings};
use rustix::time::{ClockId, clock_gettime};

const FRAME: u32 = 1200;
const SECONDS: f64 = 2.0;

/// An in-memory log of entry descriptors. An appended entry counts as persisted at once.
#[derive(Default)]
pub(crate) struct InMemoryLog(Vec<RaftEntryDescriptor>);

impl InMemoryLog {
    fn end(&self) -> u64 {
        self.0.last().map_or(0, RaftEntryDescriptor::end)
    }
}

impl RaftEntryLog for InMemoryLog {
    fn base(&self) -> RaftLogCompactionPoint {
        RaftLogCompactionPoint::default()
    }

    fn last_index(&self) -> u64 {
        self.0.len() as u64
    }

    fn term(&self, index: u64) -> Option<u64> {
        match index {
            0 => Some(0),
            _ => self.entry(index).map(|d| d.term),
        }
    }

    fn entry(&self, index: u64) -> Option<RaftEntryDescriptor> {
        self.0.get(index.checked_sub(1)? as usize).copied()
    }

    fn read(&self, _: &RaftEntryDescriptor, _: &mut Vec<u8>) -> std::io::Result<()> {
        Ok(())
    }

    fn payload(&self, _: &RaftEntryDescriptor) -> std::io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn verify(&self, _: &RaftEntryDescriptor, _: &[u8]) -> bool {
        true
    }

    fn has_room(&mut self, _bytes: u64) -> bool {
        true
    }

    fn append(&mut self, entry: &RaftEntryDescriptor, _: &[u8]) -> std::io::Result<()> {
        self.0.push(*entry);
        Ok(())
    }

    fn append_own(
        &mut self,
        index: u64,
        term: u64,
        kind: RaftEntryKind,
        payload: &[u8],
    ) -> std::io::Result<RaftEntryDescriptor> {
        let d = RaftEntryDescriptor {
            index,
            term,
            phy_offset: self.end(),
            frame_len: 48 + payload.len() as u32,
            kind,
        };
        self.0.push(d);
        Ok(d)
    }

    fn adopt(&mut self, entry: &RaftEntryDescriptor) -> std::io::Result<()> {
        self.0.push(*entry);
        Ok(())
    }

    fn truncate_from(&mut self, index: u64) -> std::io::Result<()> {
        self.0.truncate(index as usize - 1);
        Ok(())
    }

    fn reset(&mut self, _: RaftLogCompactionPoint) -> std::io::Result<()> {
        self.0.clear();
        Ok(())
    }

    fn persisted(&self) -> u64 {
        self.last_index()
    }
}

/// CPU time of this thread, independent of other processes.
fn cpu() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

pub(crate) struct NullStateStore;

impl HardStateStore for NullStateStore {
    fn save(&mut self, _: &HardState) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
#[ignore = "a measurement: cargo test --release -p broker-raft --test simulation -- --ignored --nocapture measure_cpu_time"]
fn measure_cpu_time_per_entry() {
    for batch in [1, 4, 16, 64, 256] {
        let conf = Membership::of_voters((1..=3).map(|id| (id, format!("n{id}:1"))));
        let gates: Vec<Arc<RaftProposalGate>> = (0..3)
            .map(|_| Arc::new(RaftProposalGate::new(u64::MAX / 2)))
            .collect();
        let mut members: Vec<RaftMember<InMemoryLog, NullStateStore>> = (1..=3)
            .map(|id| {
                let settings = RaftSettings {
                    id,
                    membership: conf.clone(),
                    preferred_leader: None,
                    election_timeout: crate::ELECTION_TIMEOUT,
                    may_have_lost_entries: false,
                    now_ms: 1,
                    election_timeout_seed: 7,
                };
                let gate = Arc::clone(&gates[id as usize - 1]);
                RaftMember::new(settings, None, InMemoryLog::default(), NullStateStore, gate)
                    .unwrap()
            })
            .collect();

        // Only the leader's calls are measured, not those of the followers.
        let mut lead = Duration::ZERO;
        let mut messages = 0_u64;
        let frames = vec![0; 64 * 1024 * 1024];
        let deliver = |members: &mut Vec<RaftMember<InMemoryLog, NullStateStore>>,
                       lead: &mut Duration,
                       messages: &mut u64| {
            loop {
                let mut quiet = true;
                for at in 0..3 {
                    for m in members[at].take_output().messages {
                        quiet = false;
                        *messages += 1;
                        let to = m.to as usize - 1;
                        let len = m.frames_len() as usize;
                        let begin = cpu();
                        let leads = members[to].role().role == RaftRole::Leading;
                        members[to].step(m, &frames[..len]).unwrap();
                        if leads {
                            *lead += cpu() - begin;
                        }
                    }
                }
                if quiet {
                    break;
                }
            }
        };

        let leader = loop {
            for m in &mut members {
                m.tick().unwrap();
            }
            deliver(&mut members, &mut lead, &mut messages);
            if let Some(at) = members
                .iter()
                .position(|m| m.role().role == RaftRole::Leading)
            {
                break at;
            }
        };

        (lead, messages) = Default::default();
        let mut position = members[leader].log().end();
        let begin = Instant::now();
        let used = cpu();
        let mut entries = 0_u64;
        while begin.elapsed().as_secs_f64() < SECONDS {
            let own = cpu();
            for _ in 0..batch {
                gates[leader]
                    .stamp(RaftEntryKind::Records, position, FRAME)
                    .unwrap();
                position += u64::from(FRAME);
            }
            members[leader].propose_pending().unwrap();
            lead += cpu() - own;
            entries += batch;
            deliver(&mut members, &mut lead, &mut messages);
        }

        let used = cpu() - used;
        let committed = members[leader].status().commit_index;
        assert_eq!(committed, members[leader].log().last_index());
        println!(
            "{batch:>4} frames a turn: {:>5.0} ns of CPU an entry for all three members, {:>5.0} ns of it the leader's, {:.2} messages",
            used.as_nanos() as f64 / entries as f64,
            lead.as_nanos() as f64 / entries as f64,
            messages as f64 / entries as f64,
        );
    }
}
