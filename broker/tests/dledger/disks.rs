//! Disks that fail, fill up or hang, under a leader and under a follower.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use broker::Broker;
use harness::{apply, eventually, simulated_test};
use protocol::body::DLedgerStatus;
use runtime::sync::{Condvar, Mutex};
use store::{Disk, RealDisk};
use tokio::time::Instant;

use crate::group::DLedgerCluster;

const EIO: i32 = 5;
pub(crate) const ENOSPC: i32 = 28;
/// A new leader waits for some time before it transfers the leadership to the preferred member.
/// This duration is longer than that wait.
const AFTER_OFFERS: Duration = Duration::from_millis(2500);

#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum DiskFault {
    #[default]
    Nothing,
    Fails(i32),
    Hangs,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct DiskFaults {
    pub(crate) write: DiskFault,
    pub(crate) sync: DiskFault,
}

/// A disk that the test can break and repair.
#[derive(Default)]
pub(crate) struct FaultyDisk {
    faults: Mutex<DiskFaults>,
    changed: Condvar,
    /// The inode numbers of the two files with the Raft state.
    state_inodes: Mutex<[Option<u64>; 2]>,
}

impl FaultyDisk {
    pub(crate) fn set(&self, faults: DiskFaults) {
        *self.faults.lock() = faults;
        self.changed.notify_all();
    }

    /// Applies the injected fault to one operation: blocks while the disk hangs, and returns an
    /// error if the disk fails.
    fn passes(&self, fault: impl Fn(&DiskFaults) -> DiskFault) -> io::Result<()> {
        let mut faults = self.faults.lock();
        while fault(&faults) == DiskFault::Hangs {
            self.changed.wait(&mut faults);
        }
        match fault(&faults) {
            DiskFault::Fails(error) => Err(io::Error::from_raw_os_error(error)),
            _ => Ok(()),
        }
    }
}

impl Disk for FaultyDisk {
    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<File> {
        let file = RealDisk.open(path, options)?;
        let names = ["state", "state.bak"];
        if let Some(slot) = names.iter().position(|name| path.ends_with(name)) {
            self.state_inodes.lock()[slot] = Some(file.metadata()?.ino());
        }
        Ok(file)
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        // The Raft state is overwritten in place, which needs no free space.
        let inode = file.metadata()?.ino();
        let is_overwrite = self.state_inodes.lock().contains(&Some(inode));
        self.passes(|faults| match faults.write {
            DiskFault::Fails(ENOSPC) if is_overwrite => DiskFault::Nothing,
            fault => fault,
        })?;
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.passes(|faults| faults.sync)?;
        RealDisk.sync_data(file)
    }
}

/// Starts three members. The first member has the faulty disk, and is either the leader or a
/// follower.
async fn group(dir: &Path, leads: bool) -> (DLedgerCluster, Arc<FaultyDisk>, Arc<Broker>) {
    let preferred = if leads {
        "preferredLeaderId=n0\n"
    } else {
        "preferredLeaderId=n1\n"
    };
    let mut cluster = DLedgerCluster::prepare(dir, 3, "SYNC_FLUSH", preferred).await;
    let disk = Arc::new(FaultyDisk::default());
    let on = Arc::clone(&disk) as Arc<dyn Disk>;
    cluster.nodes[0].start_here(on).await;
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    let sick = Arc::clone(cluster.nodes[0].here.as_ref().unwrap());
    (cluster, disk, sick)
}

/// One member's disk fails while messages are sent. The other members must continue, and a restart
/// must repair the failed member.
async fn check_disk_failure(leads: bool, faults: DiskFaults) {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, disk, sick) = group(dir.path(), leads).await;
    let load = cluster.load();
    cluster
        .leader(|s| (s.self_id == "n0") == leads && s.members.iter().all(|m| m.sure))
        .await;
    load.acknowledged(100).await;
    disk.set(faults);
    eventually("a member whose disk failed is not ready", async || {
        sick.ready().is_err()
    })
    .await;
    cluster.leader(|s| s.self_id != "n0").await;
    load.acknowledged(100).await;

    assert!(sick.state.accepts_sends().is_err());
    cluster.nodes[0].here = None;
    sick.shutdown().await;
    drop(sick);
    cluster.nodes[0].start();
    load.acknowledged(20).await;
    let acknowledged = load.stop().await;

    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

/// Blocks the disk of one member for a while. The other members must continue, and the blocked
/// member must not become leader meanwhile. Once its disk works again, that member rejoins the
/// group.
async fn check_temporary_disk_outage(leads: bool, faults: DiskFaults) {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, disk, sick) = group(dir.path(), leads).await;
    let load = cluster.load();
    cluster
        .leader(|s| (s.self_id == "n0") == leads && s.members.iter().all(|m| m.sure))
        .await;
    load.acknowledged(100).await;
    load.longest_gap();
    disk.set(faults);
    eventually(
        "a member whose disk takes nothing is not ready",
        async || sick.ready().is_err(),
    )
    .await;
    cluster.leader(|s| s.self_id != "n0").await;
    load.acknowledged(100).await;

    if leads {
        eventually("it steps down", async || !sick.state.node.is_master()).await;
        let began = Instant::now();
        eventually("the time for offers is over", async || {
            for at in 1..3 {
                let status = cluster.status(at).await;
                assert!(status.is_none_or(|s| s.leader_id != "n0"));
            }
            assert!(sick.state.accepts_sends().is_err());
            began.elapsed() > AFTER_OFFERS
        })
        .await;
        load.acknowledged(100).await;
    }

    let gap = load.longest_gap();
    println!("longest gap between two acknowledgements of a sender: {gap:?}");
    disk.set(DiskFaults::default());
    load.acknowledged(100).await;
    cluster
        .leader(|s| {
            (s.self_id == "n0") == leads && s.members.iter().all(|m| m.recently_active && m.sure)
        })
        .await;
    load.acknowledged(20).await;
    let acknowledged = load.stop().await;

    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    sick.shutdown().await;
    cluster.end().await;
}

pub(crate) fn write(fault: DiskFault) -> DiskFaults {
    DiskFaults {
        write: fault,
        ..DiskFaults::default()
    }
}

fn sync(fault: DiskFault) -> DiskFaults {
    DiskFaults {
        sync: fault,
        ..DiskFaults::default()
    }
}

#[apply(simulated_test!)]
async fn a_leader_that_cannot_sync_its_disk_steps_down() {
    check_disk_failure(true, sync(DiskFault::Fails(EIO))).await;
}

#[apply(simulated_test!)]
async fn a_leader_that_cannot_write_its_disk_steps_down() {
    check_temporary_disk_outage(true, write(DiskFault::Fails(EIO))).await;
}

#[apply(simulated_test!)]
async fn a_follower_that_cannot_sync_its_disk_does_not_block_the_group() {
    check_disk_failure(false, sync(DiskFault::Fails(EIO))).await;
}

#[apply(simulated_test!)]
async fn a_follower_that_cannot_write_its_disk_does_not_block_the_group() {
    check_temporary_disk_outage(false, write(DiskFault::Fails(EIO))).await;
}

#[apply(simulated_test!)]
async fn a_leader_whose_disk_is_full_steps_down_until_space_is_freed() {
    check_temporary_disk_outage(true, write(DiskFault::Fails(ENOSPC))).await;
}

#[apply(simulated_test!)]
async fn a_follower_whose_disk_is_full_does_not_block_the_group_and_recovers() {
    check_temporary_disk_outage(false, write(DiskFault::Fails(ENOSPC))).await;
}

#[apply(simulated_test!)]
async fn a_leader_whose_writes_hang_steps_down_until_they_return() {
    check_temporary_disk_outage(true, write(DiskFault::Hangs)).await;
}

/// The Raft thread itself hangs in this test, so the member cannot step down on its own.
#[apply(simulated_test!)]
async fn a_leader_whose_raft_thread_hangs_stops_being_master_and_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, disk, sick) = group(dir.path(), true).await;
    cluster
        .leader(|s| s.self_id == "n0" && s.members.iter().all(|m| m.sure))
        .await;
    cluster.known_as_master(0).await;
    disk.set(write(DiskFault::Hangs));

    // Add a member. The Raft thread writes the membership entry to disk itself, before any other
    // thread can. So the thread that hangs on the disk is the Raft thread.
    let address = &cluster.nodes[0].address;
    let asked = cluster
        .admin
        .dledger_add_member(address, "n9", "127.0.0.1:1");
    asked.await.unwrap();
    eventually("who hangs is no master", async || {
        !sick.state.node.is_master()
    })
    .await;
    let leader = cluster.leader(|s| s.self_id != "n0").await;
    cluster.known_as_master(leader).await;

    assert!(sick.ready().is_err());
    let load = cluster.load();
    load.acknowledged(100).await;
    disk.set(DiskFaults::default());
    let all = |s: &DLedgerStatus| s.members.len() == 3 && s.members.iter().all(|m| m.sure);
    let leader = cluster.leader(|s| s.self_id == "n0" && all(s)).await;
    cluster.known_as_master(leader).await;
    load.acknowledged(20).await;
    let acknowledged = load.stop().await;

    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    sick.shutdown().await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_leader_whose_syncs_hang_steps_down_until_they_return() {
    check_temporary_disk_outage(true, sync(DiskFault::Hangs)).await;
}

#[apply(simulated_test!)]
async fn a_follower_whose_writes_hang_does_not_block_the_group_and_recovers() {
    check_temporary_disk_outage(false, write(DiskFault::Hangs)).await;
}

#[apply(simulated_test!)]
async fn a_follower_whose_syncs_hang_does_not_block_the_group_and_recovers() {
    check_temporary_disk_outage(false, sync(DiskFault::Hangs)).await;
}
