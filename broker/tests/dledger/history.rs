//! Records what senders and readers observed, and when. Then checks that all observations are
//! consistent with a single log.
//!
//! The checked guarantees are those of docs/dledger.md:
//!
//! - Each send attempt is in the log at most once, and not at all if it was refused.
//! - The order of the messages is consistent with the times of the sends.
//! - Once a member has acknowledged a message, it shows that message to readers until it restarts.
//! - Every message that a reader has seen is committed and keeps its offset.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use admin::AdminClient;
use harness::eventually;
use protocol::message::MessageId;
use protocol::response_code;
use remoting::client::RemotingClient;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::common::load::{
    CALL_LIMIT, FoundMessages, QUEUES, QueuePosition, TOPIC, message, place,
};

/// The number of roaming senders, which send to whichever member accepts messages. In addition,
/// each member has one sender that sends only to that member.
const ROAMING: usize = 3;
/// The pause before a sender retries a refused send. Readers pause for the same time between two
/// reads.
const PAUSE: Duration = Duration::from_millis(5);
/// A reader begins its pull up to this many messages before the end of the queue.
const LOOK_BACK: i64 = 64;
const BATCH: i32 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendOutcome {
    Acknowledged(QueuePosition),
    /// The member refused the send with a "not the leader" response code. The message must not be
    /// in the log.
    Refused,
    Unknown,
}

#[derive(Debug)]
struct RecordedSend {
    body: String,
    to: usize,
    /// Which life of the member handled the send. A *life*, or session, lasts from a member's start
    /// until it is killed. This is `None` if the member forwarded the send, or if that life ended
    /// during the send.
    life: Option<u64>,
    began: Instant,
    ended: Instant,
    fate: SendOutcome,
}

#[derive(Debug)]
enum ReadOutcome {
    /// The end of the queue, as reported by the member.
    End(i64),
    /// The result of a pull that began at an existing offset. Holds the offset at which the pull
    /// began, and the returned message bodies, keyed by offset.
    From(i64, BTreeMap<i64, String>),
}

#[derive(Debug)]
struct RecordedRead {
    at: usize,
    life: u64,
    queue: i32,
    began: Instant,
    shown: ReadOutcome,
}

#[derive(Default)]
struct RecordedHistory {
    sends: Mutex<Vec<RecordedSend>>,
    reads: Mutex<Vec<RecordedRead>>,
    /// For each member, the number of its current life (session). The number increases each time
    /// the member is killed.
    lives: Vec<AtomicU64>,
    acknowledged: AtomicU64,
    /// The index of the member to which the roaming senders send, because they believe that it
    /// accepts messages.
    to: AtomicUsize,
    stop: AtomicBool,
}

impl RecordedHistory {
    fn life(&self, member: usize) -> u64 {
        self.lives[member].load(Ordering::SeqCst)
    }
}

/// Senders and readers that run until they are stopped.
pub(crate) struct HistoryRecorder {
    recorded: Arc<RecordedHistory>,
    tasks: Vec<JoinHandle<()>>,
}

impl HistoryRecorder {
    /// Starts readers for each member, and the senders.
    pub(crate) fn begin(members: &[String]) -> Self {
        let recorded = Arc::new(RecordedHistory {
            lives: members.iter().map(|_| AtomicU64::new(0)).collect(),
            ..RecordedHistory::default()
        });
        let mut tasks = Vec::new();
        for (at, member) in members.iter().enumerate() {
            let reader = read_on(member.clone(), at, Arc::clone(&recorded));
            tasks.push(runtime::task::spawn(reader));
        }
        for sender in 0..ROAMING + members.len() {
            let only = sender.checked_sub(ROAMING);
            let sending = send_on(members.to_vec(), sender, only, Arc::clone(&recorded));
            tasks.push(runtime::task::spawn(sending));
        }
        Self { recorded, tasks }
    }

    /// Waits until `more` further messages are acknowledged.
    pub(crate) async fn acknowledged(&self, more: u64) {
        let count = || self.recorded.acknowledged.load(Ordering::Relaxed);
        let target = count() + more;
        eventually("enough acknowledgements", async || count() >= target).await;
    }

    /// Records that this member was killed and will be restarted. Just after the restart, the
    /// member may show readers fewer messages than before.
    pub(crate) fn died(&self, member: usize) {
        self.recorded.lives[member].fetch_add(1, Ordering::SeqCst);
    }

    /// Number of sends to this member that began after `since` and were acknowledged.
    pub(crate) fn acknowledged_by(&self, member: usize, since: Instant) -> usize {
        let sends = self.recorded.sends.lock().unwrap();
        let by = |s: &&RecordedSend| {
            s.to == member && s.began > since && matches!(s.fate, SendOutcome::Acknowledged(_))
        };
        sends.iter().filter(by).count()
    }

    /// Stops all senders and readers, and checks their recorded observations against the messages
    /// in the log.
    pub(crate) async fn check(self, read_at_the_end: impl AsyncFnOnce() -> FoundMessages) {
        self.recorded.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        let found = read_at_the_end().await;
        let sends = std::mem::take(&mut *self.recorded.sends.lock().unwrap());
        let reads = std::mem::take(&mut *self.recorded.reads.lock().unwrap());
        check_all(&sends, &reads, &found);
        let of = |fate: fn(&SendOutcome) -> bool| sends.iter().filter(|s| fate(&s.fate)).count();
        println!(
            "{} messages: {} acknowledged, {} refused, {} of unknown fate; {} reads",
            found.len(),
            of(|f| matches!(f, SendOutcome::Acknowledged(_))),
            of(|f| matches!(f, SendOutcome::Refused)),
            of(|f| matches!(f, SendOutcome::Unknown)),
            reads.len()
        );
    }
}

async fn send_on(
    members: Vec<String>,
    sender: usize,
    only: Option<usize>,
    recorded: Arc<RecordedHistory>,
) {
    let client = RemotingClient::default();
    for n in 0.. {
        if recorded.stop.load(Ordering::Relaxed) {
            return;
        }
        let body = format!("{sender}-{n} {}", "x".repeat(200));
        let to = only.unwrap_or_else(|| recorded.to.load(Ordering::Relaxed));
        let began = Instant::now();
        let life = recorded.life(to);
        let response = client
            .invoke(&members[to], message(&body), CALL_LIMIT)
            .await;
        let ended = Instant::now();
        let fate = match &response {
            Ok(response) if response.code == response_code::SERVICE_NOT_AVAILABLE => {
                SendOutcome::Refused
            }
            Ok(response) => place(response).map_or(SendOutcome::Unknown, SendOutcome::Acknowledged),
            Err(_) => SendOutcome::Unknown,
        };

        // Detect whether the member forwarded the send to another member. A forwarded message may
        // not be visible on the forwarding member yet when the response arrives, so `check_visible`
        // must skip it.
        let stored_by = |r: &protocol::RemotingCommand| MessageId::parse(r.ext("msgId")?);
        let id = response.as_ref().ok().and_then(stored_by);
        let is_forwarded = id.is_some_and(|id| id.host.to_string() != members[to]);
        recorded.sends.lock().unwrap().push(RecordedSend {
            body,
            to,
            life: (recorded.life(to) == life && !is_forwarded).then_some(life),
            began,
            ended,
            fate,
        });

        if let SendOutcome::Acknowledged(_) = fate {
            recorded.acknowledged.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        if only.is_none() {
            let next = (to + 1) % members.len();
            let _ = recorded
                .to
                .compare_exchange(to, next, Ordering::Relaxed, Ordering::Relaxed);
        }

        tokio::time::sleep(PAUSE).await;
    }
}

async fn read_on(member: String, at: usize, recorded: Arc<RecordedHistory>) {
    let admin = AdminClient::new(RemotingClient::default(), "");
    let record = |life, queue, began, shown| {
        if life != recorded.life(at) {
            return;
        }
        recorded.reads.lock().unwrap().push(RecordedRead {
            at,
            life,
            queue,
            began,
            shown,
        });
    };

    for n in 0_i64.. {
        if recorded.stop.load(Ordering::Relaxed) {
            return;
        }
        tokio::time::sleep(PAUSE).await;
        let queue = (n % i64::from(QUEUES)) as i32;
        let began = Instant::now();
        let life = recorded.life(at);
        let Ok(end) = admin.max_offset(&member, TOPIC, queue).await else {
            continue;
        };

        record(life, queue, began, ReadOutcome::End(end));
        let from = (end - 1 - n % LOOK_BACK).max(0);
        if from >= end {
            continue;
        }
        let began = Instant::now();

        if let Ok((messages, _)) = admin.pull(&member, TOPIC, queue, from, BATCH).await {
            let shown = messages
                .into_iter()
                .map(|m| (m.queue_offset, String::from_utf8(m.body).unwrap()));
            record(life, queue, began, ReadOutcome::From(from, shown.collect()));
        }
    }
}

fn check_all(sends: &[RecordedSend], reads: &[RecordedRead], found: &FoundMessages) {
    let mut of_body: BTreeMap<&str, QueuePosition> = BTreeMap::new();
    for (place, body) in found {
        let before = of_body.insert(body, *place);
        assert_eq!(
            before, None,
            "a try to send is there twice: {body}, {place:?}"
        );
    }
    check_places(sends, found, &of_body);
    check_order(sends, &of_body);
    check_shown(reads, found);
    check_visible(sends, reads);
}

/// Checks that acknowledged messages are at their queue positions, and that refused messages are
/// not in the log.
fn check_places(
    sends: &[RecordedSend],
    found: &FoundMessages,
    of_body: &BTreeMap<&str, QueuePosition>,
) {
    let mut taken = BTreeSet::new();
    for send in sends {
        match send.fate {
            SendOutcome::Acknowledged(place) => {
                assert!(taken.insert(place), "two were told {place:?}");
                assert_eq!(found.get(&place), Some(&send.body), "{place:?}");
            }
            SendOutcome::Refused => assert_eq!(of_body.get(&*send.body), None, "{send:?}"),
            SendOutcome::Unknown => {}
        }
    }
}

/// Checks the order of the messages in each queue. If message B was sent after message A was
/// acknowledged, B must have a higher offset than A.
fn check_order(sends: &[RecordedSend], of_body: &BTreeMap<&str, QueuePosition>) {
    let mut placed: Vec<(QueuePosition, &RecordedSend)> = sends
        .iter()
        .filter_map(|s| Some((*of_body.get(&*s.body)?, s)))
        .collect();
    placed.sort_unstable_by_key(|(place, _)| std::cmp::Reverse(*place));

    // Walk backwards through the queue, and track the earliest acknowledgement among the messages
    // at later offsets.
    let mut first: Option<(i32, &RecordedSend)> = None;
    for ((queue, offset), send) in placed {
        if first.is_some_and(|(of, _)| of != queue) {
            first = None;
        }
        if let Some((_, behind)) = first {
            assert!(
                behind.ended >= send.began,
                "{send:?} came to lie at {offset} of queue {queue}, before {behind:?}"
            );
        }
        if matches!(send.fate, SendOutcome::Acknowledged(_))
            && first.is_none_or(|(_, behind)| send.ended < behind.ended)
        {
            first = Some((queue, send));
        }
    }
}

/// Checks that every message that a reader has seen is in the final log. Also checks that the queue
/// end reported by a member never decreased while that member kept running.
fn check_shown(reads: &[RecordedRead], found: &FoundMessages) {
    let mut ends: BTreeMap<(usize, u64, i32), i64> = BTreeMap::new();
    for read in reads {
        match &read.shown {
            ReadOutcome::End(end) => {
                let who = (read.at, read.life, read.queue);
                let before = ends.insert(who, *end).unwrap_or(0);
                assert!(before <= *end, "it showed {before} before: {read:?}");
                let last = found.contains_key(&(read.queue, end - 1));
                assert!(*end == 0 || last, "{read:?}");
            }
            ReadOutcome::From(from, messages) => {
                assert!(messages.contains_key(from), "{read:?}");
                for (offset, body) in messages {
                    assert_eq!(found.get(&(read.queue, *offset)), Some(body), "{read:?}");
                }
            }
        }
    }
}

/// Checks that once a member has acknowledged a message, it shows that message to readers.
fn check_visible(sends: &[RecordedSend], reads: &[RecordedRead]) {
    // For each member, life and queue, collect the time of each acknowledgement, together with the
    // highest offset that was acknowledged by that time.
    let mut acknowledged: BTreeMap<(usize, u64, i32), Vec<(Instant, i64)>> = BTreeMap::new();
    for send in sends {
        if let (SendOutcome::Acknowledged((queue, offset)), Some(life)) = (send.fate, send.life) {
            let of = acknowledged.entry((send.to, life, queue)).or_default();
            of.push((send.ended, offset));
        }
    }

    for of in acknowledged.values_mut() {
        of.sort_unstable();
        let mut last = -1;
        for (_, offset) in of {
            last = last.max(*offset);
            *offset = last;
        }
    }

    for read in reads {
        let ReadOutcome::End(end) = read.shown else {
            continue;
        };
        let Some(of) = acknowledged.get(&(read.at, read.life, read.queue)) else {
            continue;
        };
        let before = of.partition_point(|(ended, _)| *ended < read.began);
        if let Some((_, offset)) = before.checked_sub(1).map(|i| of[i]) {
            assert!(
                end > offset,
                "{read:?}: it had acknowledged {offset} already"
            );
        }
    }
}

/// Tests of the checks themselves: each forbidden history must be detected.
mod tests {
    use super::*;

    struct HistoryFixture {
        began: Instant,
        found: FoundMessages,
        sends: Vec<RecordedSend>,
        reads: Vec<RecordedRead>,
    }

    impl HistoryFixture {
        /// A valid history: member 0 acknowledged `a`, then `b`, and showed both.
        fn good() -> Self {
            let mut story = Self {
                began: Instant::now(),
                found: FoundMessages::from([((0, 0), "a".into()), ((0, 1), "b".into())]),
                sends: Vec::new(),
                reads: Vec::new(),
            };
            story.sent("a", 0, 1, SendOutcome::Acknowledged((0, 0)));
            story.sent("b", 2, 3, SendOutcome::Acknowledged((0, 1)));
            story.read(4, ReadOutcome::End(2));
            let both = [(0, "a".into()), (1, "b".into())];
            story.read(5, ReadOutcome::From(0, BTreeMap::from(both)));
            story
        }

        fn at(&self, ms: u64) -> Instant {
            self.began + Duration::from_millis(ms)
        }

        fn sent(&mut self, body: &str, began: u64, ended: u64, fate: SendOutcome) {
            self.sends.push(RecordedSend {
                body: body.into(),
                to: 0,
                life: Some(0),
                began: self.at(began),
                ended: self.at(ended),
                fate,
            });
        }

        fn read(&mut self, began: u64, shown: ReadOutcome) {
            self.reads.push(RecordedRead {
                at: 0,
                life: 0,
                queue: 0,
                began: self.at(began),
                shown,
            });
        }

        fn fits(self) -> bool {
            std::panic::catch_unwind(|| check_all(&self.sends, &self.reads, &self.found)).is_ok()
        }
    }

    #[test]
    fn the_checker_accepts_consistent_histories_and_rejects_inconsistent_ones() {
        assert!(HistoryFixture::good().fits());
        type HistoryMutation = fn(&mut HistoryFixture);
        let bad: [(&str, HistoryMutation); 9] = [
            ("lost", |s| drop(s.found.remove(&(0, 1)))),
            ("changed", |s| drop(s.found.insert((0, 1), "c".into()))),
            ("twice", |s| drop(s.found.insert((0, 2), "a".into()))),
            ("two in one place", |s| {
                s.sent("c", 4, 5, SendOutcome::Acknowledged((0, 1)));
            }),
            ("refused and there", |s| {
                s.sends[0].fate = SendOutcome::Refused
            }),
            ("out of order", |s| {
                s.sends[0].fate = SendOutcome::Acknowledged((0, 1));
                s.sends[1].fate = SendOutcome::Acknowledged((0, 0));
                s.found = FoundMessages::from([((0, 0), "b".into()), ((0, 1), "a".into())]);
                s.reads.clear();
            }),
            ("shown and gone", |s| s.read(6, ReadOutcome::End(3))),
            ("shown no more", |s| s.read(6, ReadOutcome::End(1))),
            ("acknowledged and not shown", |s| {
                s.reads.clear();
                s.read(4, ReadOutcome::End(1));
            }),
        ];
        for (what, happens) in bad {
            let mut story = HistoryFixture::good();
            happens(&mut story);
            assert!(!story.fits(), "{what}");
        }

        // If the outcome of a send is unknown, its message may or may not be in the log, and
        // readers need not have seen the message yet.
        let mut story = HistoryFixture::good();
        story.sends[1].fate = SendOutcome::Unknown;
        story.reads.clear();
        story.read(4, ReadOutcome::End(1));
        assert!(story.fits());
    }
}
