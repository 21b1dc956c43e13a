use super::*;
use crate::fixtures::FakeKube;

fn held_by(holder: &str, renewals: i64) -> LeaseSpec {
    LeaseSpec {
        holder_identity: Some(holder.to_owned()),
        lease_duration_seconds: Some(15),
        renew_time: Some(MicroTime(Timestamp::from_second(renewals).unwrap())),
        ..LeaseSpec::default()
    }
}

#[test]
fn a_lease_is_taken_over_only_after_it_was_seen_unchanged_for_its_duration() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut observer = LeaderLeaseObserver::default();
    // The timestamp in the Lease is decades old. The observer still waits, because it measures the
    // Lease's age from the moment when it saw the Lease change.
    assert_eq!(
        observer.decide(&held_by("other", 1), "me", at(0)),
        LeaderLeaseAction::Wait
    );
    assert_eq!(
        observer.decide(&held_by("other", 1), "me", at(14)),
        LeaderLeaseAction::Wait
    );

    // The holder has renewed the Lease, so the observer's wait for the expiry starts over.
    assert_eq!(
        observer.decide(&held_by("other", 2), "me", at(14)),
        LeaderLeaseAction::Wait
    );
    assert_eq!(
        observer.decide(&held_by("other", 2), "me", at(28)),
        LeaderLeaseAction::Wait
    );
    assert_eq!(
        observer.decide(&held_by("other", 2), "me", at(29)),
        LeaderLeaseAction::Take
    );
}

#[test]
fn own_or_released_lease_is_acquired_immediately() {
    let mut observer = LeaderLeaseObserver::default();
    assert_eq!(
        observer.decide(&held_by("me", 1), "me", Instant::now()),
        LeaderLeaseAction::Take
    );
    assert_eq!(
        observer.decide(&held_by("", 1), "me", Instant::now()),
        LeaderLeaseAction::Take
    );
    assert_eq!(
        observer.decide(&LeaseSpec::default(), "me", Instant::now()),
        LeaderLeaseAction::Take
    );
}

fn elector(fake: &FakeKube, identity: &str) -> LeaderElector {
    LeaderElector::new(fake.context().client.clone(), "shop", "operator", identity)
}

#[tokio::test]
async fn standby_becomes_leader_when_the_lease_is_released() {
    let fake = FakeKube::default();
    let mut first = elector(&fake, "first");
    let mut second = elector(&fake, "second");
    assert!(first.try_once().await);
    assert!(!second.try_once().await);
    assert!(first.try_once().await, "renewed");
    assert!(!second.try_once().await);
    first.release().await;
    assert!(second.try_once().await);
    assert!(!first.try_once().await);
    let lease = fake.get("leases", "operator").unwrap();
    assert_eq!(
        (
            lease["spec"]["holderIdentity"].as_str(),
            lease["spec"]["leaseTransitions"].as_i64()
        ),
        (Some("second"), Some(2))
    );
}

#[tokio::test]
async fn shutdown_stops_the_work_and_releases_the_lease() {
    let fake = FakeKube::default();
    let shutdown = CancellationToken::new();
    let stop = shutdown.clone();
    let lost = elector(&fake, "first")
        .lead(shutdown, |term: CancellationToken| async move {
            stop.cancel();
            term.cancelled().await;
        })
        .await;
    assert!(!lost);
    assert!(fake.get("leases", "operator").unwrap()["spec"]["holderIdentity"].is_null());
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_renew_stops() {
    let fake = FakeKube::default();
    let elector = elector(&fake, "first");
    let thief = fake.clone();
    let work = |term: CancellationToken| async move {
        thief.edit("leases", "operator", |lease| {
            lease["spec"]["holderIdentity"] = "thief".into()
        });
        term.cancelled().await;
        // Never finish, like a controller that is still waiting for the initial list of its watch.
        std::future::pending::<()>().await;
    };
    let led = elector.lead(CancellationToken::new(), work);
    let lost = tokio::time::timeout(Duration::from_secs(60), led).await;
    assert_eq!(lost, Ok(true));
    assert_eq!(
        fake.get("leases", "operator").unwrap()["spec"]["holderIdentity"],
        "thief"
    );
}
