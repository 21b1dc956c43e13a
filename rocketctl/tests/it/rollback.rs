//! Tests that a local cluster rolls back bad changes.

use super::*;

#[test]
fn setting_that_breaks_startup_is_rolled_back_and_a_good_one_passes_the_send_check() {
    let f = LocalClusterFixture::new();
    let file = |flush: &str, env: &str| {
        f.file(&format!(
            "{{mode: single-master, security: {{authentication: {{}}, tls: {{mode: Permissive}}}}, broker: {{config: {{mappedFileSizeCommitLog: 1048576, flushDiskType: {flush}}}, pod: {{env: [{env}]}}}}}}"
        ))
    };
    f.up(&file("ASYNC_FLUSH", ""), &[]);
    f.ok(&["topic", "create", "orders"]);
    // Invalid keys are rejected before anything restarts.
    let bad = file("ASYNC_FLUSH", "{name: JAVA_OPT, value: '@options'}");
    let why = f.fails(1, &["up", "-d", "-f", bad.to_str().unwrap()]);
    assert!(
        why.contains("return to their last good settings") && why.contains("@options"),
        "{why}"
    );
    assert!(
        f.ok(&["send", "-t", "orders", "-m", "x"])
            .contains("SEND_OK")
    );

    let status: Value = serde_json::from_str(&f.ok(&["status", "-o", "json"])).unwrap();
    let log = Path::new(status[0]["data"].as_str().unwrap())
        .join("demo-broker-0-0/data/store/commitlog/00000000000000000000");
    let checks = || {
        text(&std::fs::read(&log).unwrap())
            .matches("send check of")
            .count()
    };
    let before = checks();
    f.up(&file("SYNC_FLUSH", ""), &[]);
    // Expect two send checks: one before the restart and one after it. The second check runs only
    // if the broker group has passed the first.
    assert!(checks() >= before + 2);
}
