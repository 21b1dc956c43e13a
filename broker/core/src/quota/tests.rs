use protocol::quota::QuotaKind::*;

use super::*;

const START: Duration = Duration::from_hours(24);
const SECOND: Duration = Duration::from_secs(1);
const ZERO: Duration = Duration::ZERO;

fn limiter(scope: QuotaScope, limits: &[(QuotaKind, u64)]) -> Arc<QuotaLimiter> {
    QuotaLimiter::new(scope, limits.iter().copied().collect(), None).unwrap()
}

fn of_topic(topic: &QuotaLimiter) -> RequestQuotaLimiters<'_> {
    RequestQuotaLimiters {
        user: None,
        topic: Some(topic),
        group: None,
    }
}

#[test]
fn a_throttled_sender_gets_its_rate_plus_a_one_second_burst() {
    for (kind, rate, size) in [
        (MessagesIn, 1, 1),
        (MessagesIn, 300, 1),
        (MessagesIn, 5_000, 3),
        (MessagesIn, 10, 64),
        (BytesIn, 1_000, 4_000),
        (BytesIn, 300_000_000, 1 << 20),
        (BytesIn, 7_000_000_000, 4 << 20),
    ] {
        let topic = limiter(QuotaScope::Topic, &[(kind, rate)]);
        let mut now = START;
        let mut sent = 0;
        while now < START + 100 * SECOND {
            let delay = of_topic(&topic).admit_send((size, size), Duration::MAX, || now);
            now += delay.unwrap();
            sent += size;
        }
        let allowed = 99 * rate..=101 * rate + 2 * size;
        assert!(allowed.contains(&sent), "{kind:?} {rate}: {sent}");
    }
}

#[test]
fn a_message_larger_than_the_burst_is_admitted_and_delays_the_next() {
    let topic = limiter(QuotaScope::Topic, &[(BytesIn, 1_000)]);
    let send = |bytes, now| of_topic(&topic).admit_send((1, bytes), 2 * SECOND, || now);
    assert_eq!(send(10_000, START), Ok(ZERO));
    let refused = send(1, START).unwrap_err().to_string();
    assert_eq!(
        refused,
        "the topic is over its quota of 1000 bytesInPerSecond"
    );
    assert_eq!(send(1_000, START + 7 * SECOND), Ok(2 * SECOND));
    // Unused quota accumulates for at most one second.
    let later = START + 1_000 * SECOND;
    assert_eq!(send(2_000, later), Ok(ZERO));
    assert_eq!(send(1, later), Ok(SECOND));
}

#[test]
fn the_stricter_quota_applies_and_a_rejected_send_is_not_charged() {
    let user = limiter(QuotaScope::User, &[(MessagesIn, 10)]);
    let topic = limiter(QuotaScope::Topic, &[(MessagesIn, 100), (BytesOut, 50)]);
    let both = RequestQuotaLimiters {
        user: Some(&user),
        ..of_topic(&topic)
    };
    assert_eq!(both.admit_send((20, 1), ZERO, || START), Ok(ZERO));
    let refused = both.admit_send((500, 1), ZERO, || START).unwrap_err();
    assert_eq!(refused.scope, QuotaScope::User);
    assert_eq!(
        of_topic(&topic).admit_send((1, 1), ZERO, || START),
        Ok(ZERO)
    );
    // Polls are charged separately from sends.
    assert!(both.may_poll(START));
    both.charge_poll((1, 150), || START);
    assert!(!both.may_poll(START + SECOND));
    assert_eq!(both.admit_poll(Duration::MAX, START), Ok(2 * SECOND));
}

#[test]
fn connections_and_polls_count_until_they_end_also_after_a_change_of_the_quota() {
    let user = limiter(QuotaScope::User, &[(Connections, 2), (WaitingPolls, 2)]);
    let topic = limiter(QuotaScope::Topic, &[(Connections, 1), (WaitingPolls, 1)]);
    let both = RequestQuotaLimiters {
        user: Some(&user),
        ..of_topic(&topic)
    };
    let [first, second] = [(); 2].map(|()| ConnectionQuotaPermits::default());
    both.admit_connection(&first).unwrap();
    both.admit_connection(&first).unwrap();
    let poll = both.admit_waiting_poll().unwrap();
    assert!(both.admit_connection(&second).is_err());
    assert!(both.admit_waiting_poll().is_err());
    for kind in [Connections, WaitingPolls] {
        assert_eq!(user.counters(kind).usage.load(Ordering::Relaxed), 1);
    }

    let changed = topic.quota().with(BytesIn, 1);
    let changed = QuotaLimiter::new(QuotaScope::Topic, changed, Some(&topic)).unwrap();
    let changed = of_topic(&changed);
    changed.admit_connection(&first).unwrap();
    assert!(changed.admit_connection(&second).is_err());
    assert!(changed.admit_waiting_poll().is_err());
    drop((first, poll));
    changed.admit_connection(&second).unwrap();
    changed.admit_waiting_poll().unwrap();
}

#[test]
fn sends_within_the_quota_seldom_read_the_clock() {
    let topic = limiter(QuotaScope::Topic, &[(MessagesIn, 10_000)]);
    let mut passed = 0;
    let mut reads = 0;
    let mut now = || {
        reads += 1;
        START
    };
    while of_topic(&topic).admit_send((1, 1), ZERO, &mut now).is_ok() {
        passed += 1;
    }
    assert_eq!(passed, 10_001);
    assert!(reads < 200, "{reads}");
}
