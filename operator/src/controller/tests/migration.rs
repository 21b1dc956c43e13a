//! A cluster takes over from masters of Apache RocketMQ.

use super::*;
use crate::fixtures::migration::FakeSourceBroker;

const NAMES: [&str; 2] = ["broker-a", "broker-b"];

fn spec(take_over: &[&str]) -> Value {
    let migration =
        json!({"nameServers": ["old:9876"], "takeOver": take_over, "drainPeriod": "0s"});
    json!({"mode": "2m-2s-sync", "broker": {"names": NAMES}, "bootstrap": {"migration": migration}})
}

async fn following() -> FakeKube {
    let fake = FakeKube::default();
    fake.state().sources = NAMES
        .map(|name| (name.to_owned(), FakeSourceBroker::default()))
        .into();
    fake.user_applies("demo", spec(&[]));
    converge(&fake, &fake.context(), "demo").await;
    fake
}

/// The value of a config key in the running process of a pod.
fn value(fake: &FakeKube, pod: &str, key: &str) -> String {
    fake.state().values[&format!("demo-broker-{pod}")][key].clone()
}

fn source_keys(fake: &FakeKube, name: &str) -> String {
    let keys = fake.state().sources[name].keys.clone();
    ["brokerId", "brokerRole", "brokerPermission"]
        .map(|key| keys[key].as_str())
        .join(" ")
}

fn first_row(fake: &FakeKube) -> Value {
    fake.get("rocketclusters", "demo").unwrap()["status"]["migration"][0].clone()
}

/// Runs `count` reconciles, each with a new operator process. After each reconcile, asserts that no
/// broker group has two masters, and that at least one group accepts messages.
async fn rounds(fake: &FakeKube, count: usize) {
    for _ in 0..count {
        // A simulated crash appears as an error, so ignore the result.
        let _ = reconcile_once(fake, &fake.context(), "demo").await;
        fake.tick();
        let mut open = 0;
        for (group, name) in NAMES.iter().enumerate() {
            let old = source_keys(fake, name);
            let pod = format!("{group}-0");
            let is_master = value(fake, &pod, "brokerRole") != "SLAVE";
            assert!(!is_master || old == "99 SLAVE 4", "{name}: {old}");
            let pod = fake.get("pods", &format!("demo-broker-{pod}"));
            let serves = is_master && pod.is_some_and(|pod| crate::fixtures::is_ready(&pod));
            open += usize::from(serves || old == "0 SYNC_MASTER 6");
        }
        assert!(open > 0, "no group takes messages");
    }
}

#[tokio::test]
async fn groups_follow_until_the_user_lets_them_take_over_one_after_the_other() {
    let fake = following().await;
    assert_eq!(value(&fake, "1-0", "brokerName"), "broker-b");
    assert_eq!(value(&fake, "1-1", "brokerId"), "101");
    assert!(value(&fake, "1-0", "namesrvAddr").ends_with(":9876;old:9876"));
    assert_eq!(condition(&fake, "demo", "Ready").1, "Following");
    assert_eq!(first_row(&fake)["step"], "InSync");
    assert_eq!(source_keys(&fake, "broker-a"), "0 SYNC_MASTER 6");

    let slave = || fake.get("pods", "demo-broker-0-1").unwrap()["metadata"]["uid"].clone();
    let before = slave();
    fake.user_applies("demo", spec(&NAMES));
    rounds(&fake, 25).await;
    assert_eq!(condition(&fake, "demo", "Ready").1, "AllRegistered");
    assert_eq!(first_row(&fake)["step"], "TakenOver");
    assert_eq!(slave(), before, "consumers read from it meanwhile");

    fake.state()
        .sources
        .insert("broker-a".to_owned(), FakeSourceBroker::default());
    converge(&fake, &fake.context(), "demo").await;
    assert_eq!(condition(&fake, "demo", "Degraded").1, "TwoMasters");

    fake.user_applies(
        "demo",
        json!({"mode": "2m-2s-sync", "broker": {"names": NAMES}}),
    );
    converge(&fake, &fake.context(), "demo").await;
    assert_eq!(condition(&fake, "demo", "Ready").1, "AllRegistered");
    assert_eq!(value(&fake, "1-1", "brokerId"), "1");
    assert!(!value(&fake, "1-0", "namesrvAddr").contains("old"));
}

#[tokio::test]
async fn a_new_cluster_ignores_a_takeover_in_its_first_spec() {
    let fake = FakeKube::default();
    fake.state().sources = following().await.state().sources.clone();
    fake.user_applies("demo", spec(&NAMES));
    for _ in 0..15 {
        reconcile_once(&fake, &fake.context(), "demo")
            .await
            .unwrap();
        fake.tick();
    }
    assert_eq!(source_keys(&fake, "broker-a"), "0 SYNC_MASTER 6");
    let row = first_row(&fake).to_string();
    assert!(
        row.contains("InSync") && row.contains("remove broker-a there and add it again"),
        "{row}"
    );
    assert_eq!(condition(&fake, "demo", "Stalled").1, "TakeoverRefused");

    fake.user_applies("demo", spec(&NAMES[1..]));
    rounds(&fake, 1).await;
    fake.user_applies("demo", spec(&NAMES));
    rounds(&fake, 15).await;
    assert_eq!(first_row(&fake)["step"], "TakenOver");
    assert_eq!(source_keys(&fake, "broker-b"), "0 SYNC_MASTER 6");
}

#[tokio::test]
async fn a_master_that_was_read_only_before_keeps_its_timer_messages() {
    let fake = following().await;
    let read_only = ("brokerPermission".to_owned(), "4".to_owned());
    fake.state()
        .sources
        .get_mut("broker-a")
        .unwrap()
        .keys
        .extend([read_only]);
    fake.user_applies("demo", spec(&NAMES[..1]));
    rounds(&fake, 11).await;
    assert_eq!(first_row(&fake)["step"], "TakenOver");
    let keys = fake.state().sources["broker-a"].keys.clone();
    assert_eq!(keys["timerEnableRetryUntilSuccess"], "true");
}

#[tokio::test]
async fn a_takeover_survives_a_crash_after_any_write() {
    let start = following().await;
    start.user_applies("demo", spec(&NAMES[..1]));
    // Each reconcile runs in a new operator process, which applies all objects and so makes many
    // API calls. Testing a crash after each call would be slow, so test only every 13th call.
    for calls in (1..120).step_by(13) {
        let fake = FakeKube::default();
        *fake.state() = start.state().clone();
        fake.crash_after(calls, CrashPoint::After);
        rounds(&fake, 11).await;
        assert_eq!(first_row(&fake)["step"], "TakenOver", "{calls}");
    }
}

#[tokio::test]
async fn a_takeover_waits_while_anything_is_missing_and_can_be_cancelled() {
    let fake = following().await;
    let lag = |bytes| fake.state().lag.insert("demo-broker-0-0".to_owned(), bytes);
    let withhold = |on| {
        fake.state()
            .sources
            .get_mut("broker-a")
            .unwrap()
            .withholds_offsets = on
    };
    let expect = async |keys: &str, message: &str| {
        rounds(&fake, 6).await;
        assert_eq!(source_keys(&fake, "broker-a"), keys);
        let detail = first_row(&fake)["message"].to_string();
        assert!(detail.contains(message), "{detail}");
        assert_eq!(value(&fake, "0-0", "brokerRole"), "SLAVE");
    };
    lag(1 << 30);
    let mut asked = spec(&NAMES[..1]);
    asked["bootstrap"]["migration"]["drainPeriod"] = json!("4m");
    fake.user_applies("demo", asked);
    expect("0 SYNC_MASTER 6", "has not caught up").await;
    lag(1);
    expect("0 SYNC_MASTER 4", "producers move").await;
    let keys = fake.state().sources["broker-a"].keys.clone();
    assert_eq!(keys["timerEnableRetryUntilSuccess"], "true");
    fake.user_applies("demo", spec(&NAMES[..1]));
    expect("0 SLAVE 4", "does not have the last messages").await;
    lag(0);
    withhold(true);
    expect("0 SLAVE 4", "has not copied the offsets").await;
    fake.user_applies("demo", spec(&[]));
    expect("0 SYNC_MASTER 6", "follows broker-a").await;

    fake.user_applies(
        "demo",
        json!({"mode": "2m-2s-sync", "broker": {"names": NAMES}}),
    );
    rounds(&fake, 6).await;
    assert_eq!(
        condition(&fake, "demo", "Degraded").1,
        "MigrationNotFinished"
    );
}

#[tokio::test]
async fn only_a_group_that_was_never_ready_can_be_removed() {
    let fake = following().await;
    fake.state().no_pods = [("demo-broker-2".to_owned(), "no room".to_owned())].into();
    for (groups, expected) in [(3, 3), (1, 2), (2, 2)] {
        let mut asked = spec(&[]);
        asked["broker"]["groups"] = json!(groups);
        fake.user_applies("demo", asked);
        rounds(&fake, 6).await;
        assert_eq!(fake.names("statefulsets").len(), 1 + expected);
    }
    assert_eq!(condition(&fake, "demo", "Ready").1, "Following");
}

/// The position at which the second file of a log begins.
const SECOND_FILE: i64 = 100;

fn delete_oldest_file(fake: &FakeKube, pod: &str) {
    fake.state().log_starts.insert(pod.to_owned(), SECOND_FILE);
}

/// Asserts that the first group still replicates from a writable master, and that the `Degraded`
/// condition explains why the group does not take over.
fn assert_incomplete(fake: &FakeKube, remedy: &str) {
    assert_eq!(first_row(fake)["step"], "Copying");
    assert_eq!(source_keys(fake, "broker-a"), "0 SYNC_MASTER 6");

    let (_, reason, message) = condition(fake, "demo", "Degraded");
    assert_eq!(reason, "CopyIncomplete");
    assert!(message.contains("storage.size"), "{message}");
    assert!(message.contains(remedy), "{message}");
}

#[tokio::test]
async fn a_copy_without_the_oldest_messages_takes_over_only_after_a_rebuild() {
    for pod in ["demo-broker-0-0", "demo-broker-0-1"] {
        let fake = following().await;
        let command = format!("kubectl annotate pod {pod} {REBUILD}=true");
        delete_oldest_file(&fake, pod);
        rounds(&fake, 1).await;
        assert_incomplete(&fake, &command);

        fake.user_applies("demo", spec(&NAMES[..1]));
        rounds(&fake, 11).await;
        assert_incomplete(&fake, &command);

        let claim = format!("data-{pod}");
        let old_uid = claims(&fake)[&claim].clone();
        annotate(&fake, pod, REBUILD, "true");
        rounds(&fake, 6).await;
        assert_ne!(claims(&fake)[&claim], old_uid);

        fake.state().log_starts.clear();
        rounds(&fake, 11).await;
        assert_eq!(first_row(&fake)["step"], "TakenOver");

        // After the takeover, retention may delete log files that the old master still has. That
        // must not make the cluster degraded.
        delete_oldest_file(&fake, pod);
        converge(&fake, &fake.context(), "demo").await;
        assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
    }
}

#[tokio::test]
async fn a_takeover_is_cancelled_when_the_copy_loses_its_oldest_messages() {
    for keys in ["0 SYNC_MASTER 4", "0 SLAVE 4", "99 SLAVE 4"] {
        let fake = following().await;
        fake.user_applies("demo", spec(&NAMES[..1]));
        for _ in 0..11 {
            if source_keys(&fake, "broker-a") != keys {
                rounds(&fake, 1).await;
            }
        }
        assert_eq!(source_keys(&fake, "broker-a"), keys);

        delete_oldest_file(&fake, "demo-broker-0-0");
        rounds(&fake, 6).await;
        assert_incomplete(&fake, "demo-broker-0-0");
    }
}

#[tokio::test]
async fn a_copy_need_not_have_what_the_old_master_has_deleted() {
    let fake = following().await;
    delete_oldest_file(&fake, "demo-broker-0-0");
    fake.state().sources.get_mut("broker-a").unwrap().log_start = SECOND_FILE;

    fake.user_applies("demo", spec(&NAMES[..1]));
    rounds(&fake, 11).await;
    assert_eq!(first_row(&fake)["step"], "TakenOver");
}

#[tokio::test]
async fn a_copy_that_is_about_to_delete_files_for_space_does_not_take_over() {
    const POD: &str = "demo-broker-0-0";
    let fake = following().await;
    let limit = ("diskSpaceCleanForciblyRatio".to_owned(), "85".to_owned());
    fake.state().values.get_mut(POD).unwrap().extend([limit]);
    fake.state().disk_ratios.insert(POD.to_owned(), 0.87);

    fake.user_applies("demo", spec(&NAMES[..1]));
    rounds(&fake, 11).await;
    assert_incomplete(&fake, "about to be deleted");

    fake.state().disk_ratios.insert(POD.to_owned(), 0.5);
    rounds(&fake, 11).await;
    assert_eq!(first_row(&fake)["step"], "TakenOver");
}

#[tokio::test]
async fn a_copy_keeps_its_volume_if_the_old_master_has_lost_its_store() {
    const POD: &str = "demo-broker-0-0";
    // The old master has started a new log. That log ends either before the start of the pod's
    // copy, or within the range of the copy.
    for log_end in [SECOND_FILE - 1, SECOND_FILE + 1] {
        let fake = following().await;
        let old_claims = claims(&fake);
        delete_oldest_file(&fake, POD);
        fake.state().sources.get_mut("broker-a").unwrap().log_end = log_end;

        rounds(&fake, 1).await;
        let (_, _, message) = condition(&fake, "demo", "Degraded");
        assert!(message.contains("has lost its log"), "{message}");

        annotate(&fake, POD, REBUILD, "true");
        rounds(&fake, 6).await;
        assert_eq!(claims(&fake), old_claims);
    }
}
