//! Members with different settings.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use harness::{apply, eventually, simulated_test};
use store::RealDisk;

use crate::group::DLedgerCluster;

/// Sets a key in a member's property file.
fn set(conf: &Path, key: &str, value: &str) {
    let text = fs::read_to_string(conf).unwrap();
    let begin = format!("{key}=");
    let lines = text.lines().map(|line| {
        if line.starts_with(&begin) {
            format!("{begin}{value}\n")
        } else {
            format!("{line}\n")
        }
    });
    fs::write(conf, lines.collect::<String>()).unwrap();
}

#[apply(simulated_test!)]
async fn members_may_differ_in_flush_type_but_not_in_log_file_size() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::prepare(dir.path(), 3, "SYNC_FLUSH", "").await;
    set(&cluster.nodes[1].conf, "flushDiskType", "ASYNC_FLUSH");
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.all_sure().await;
    let load = cluster.load();
    load.acknowledged(50).await;

    // The member returns with an empty volume and another size of log files.
    cluster.nodes[2].kill();
    fs::remove_dir_all(&cluster.nodes[2].store).unwrap();
    set(&cluster.nodes[2].conf, "mappedFileSizeCommitLog", "2097152");
    cluster.nodes[2].start_here(Arc::new(RealDisk)).await;
    load.acknowledged(50).await;
    let leader = cluster
        .leader(|s| s.members.iter().filter(|m| m.recently_active).count() == 2)
        .await;
    let status = cluster.status(leader).await.unwrap();
    let modes: Vec<_> = status
        .members
        .iter()
        .map(|m| m.flush_disk_type.as_str())
        .collect();
    assert_eq!(modes, ["SYNC_FLUSH", "ASYNC_FLUSH", "SYNC_FLUSH"]);

    let other = Arc::clone(cluster.nodes[2].here.as_ref().unwrap());
    eventually("who is left out says why", async || {
        let expected = "mappedFileSizeCommitLog=1048576 and this member 2097152";
        other
            .ready()
            .is_err_and(|failure| failure.to_string().contains(expected))
    })
    .await;
    let acknowledged = load.stop().await;
    cluster.check([leader], &acknowledged).await;
    other.shutdown().await;
    cluster.end().await;
}
