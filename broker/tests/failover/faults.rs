//! Tests in which the master fails under load.

use std::fs;
use std::sync::Arc;

use harness::{apply, eventually, simulated_test};
use protocol::controller::ElectionReason;
use rustix::process::Signal;

use crate::common::load::{AcknowledgedMessages, LoadGenerator, read_all};
use crate::filling_disk::FillingDisk;
use crate::group::{ASYNC, FailoverGroup, GROUP, PREFERRED, REQUIRED};

/// The number of messages that are sent between two faults. The messages of a whole test fill
/// several log files.
const MESSAGES: u64 = 150;

/// Makes the master fail in each possible way. `before` is called with the master before each
/// fault.
pub(crate) async fn fail_masters(
    group: &mut FailoverGroup,
    load: &LoadGenerator,
    mut before: impl AsyncFnMut(&str),
) {
    for fault in ["kill", "freeze", "stop", "empty", "promote", "kill all"] {
        load.acknowledged(MESSAGES).await;
        let master = group.settled().await;
        let others: Vec<_> = (0..group.members.len()).filter(|k| *k != master).collect();
        before(&group.members[master].address).await;
        load.longest_gap();
        let member = &mut group.members[master];

        match fault {
            "kill" => member.kill(),
            "freeze" => member.signal(Signal::STOP),
            "stop" => {
                member.signal(Signal::TERM);
                member.wait();
            }
            "empty" => {
                member.kill();
                fs::remove_dir_all(&member.store).unwrap();
                member.start();
            }
            "promote" => {
                let promote = async || group.admin.promote(GROUP, None, false).await;
                eventually("a switchover", promote).await;
            }
            _ => {
                group.members.iter_mut().for_each(|member| member.kill());
                group.start_all();
            }
        }

        if matches!(fault, "kill" | "freeze" | "stop") {
            let (next, _) = group.in_sync(&others).await;
            group.known_as_master(next).await;
        }
        load.acknowledged(MESSAGES).await;
        if fault == "freeze" {
            group.members[master].signal(Signal::CONT);
        }
        println!("{fault}: longest gap {:?}", load.longest_gap());
        group.start_all();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_that_require_two_replicas_survive_the_loss_of_one() {
    let dir = tempfile::tempdir().unwrap();
    let config = format!("{REQUIRED}flushDiskType=SYNC_FLUSH\nhaSlaveAckAfterFlush=true\n");
    let mut group = FailoverGroup::start(dir.path(), 3, &config).await;
    let load = group.load();
    fail_masters(&mut group, &load, async |_| {}).await;
    group.check(&load.stop().await).await;
    group.end().await;
}

#[apply(simulated_test!)]
async fn an_asynchronous_pair_loses_no_message_that_consumers_could_read() {
    let dir = tempfile::tempdir().unwrap();
    let mut group = FailoverGroup::start(dir.path(), 2, ASYNC).await;
    let load = group.load();
    let mut shown = AcknowledgedMessages::new();
    fail_masters(&mut group, &load, async |master| {
        let found = read_all(master).await;
        shown.extend(found.into_iter().map(|(at, body)| (body, at)));
    })
    .await;
    load.stop().await;
    group.check(&shown).await;
    group.end().await;
}

#[apply(simulated_test!)]
async fn a_master_whose_disk_is_full_hands_over() {
    let dir = tempfile::tempdir().unwrap();
    // By default, the broker deletes its oldest messages when the disk is full. Disable that,
    // because the last check of this test reads those messages.
    let config = format!("{PREFERRED}cleanFileForciblyEnable=false\ncleanResourceInterval=100\n");
    let mut group = FailoverGroup::prepare(dir.path(), 2, &config).await;
    let disks = [(); 2].map(|()| Arc::new(FillingDisk::default()));
    for (member, disk) in group.members.iter_mut().zip(&disks) {
        member.start_here(disk.clone()).await;
    }
    let load = group.load();

    // Fill several log files, so that there are old files that retention could delete.
    load.acknowledged(6 * MESSAGES).await;
    let full = group.settled().await;
    disks[full].fill(91);
    let status = eventually("the other member serves", async || {
        Some(group.status(1 - full).await).filter(|status| status.is_master)
    })
    .await;
    let election = status.state.unwrap().election;
    assert_eq!(election.reason, ElectionReason::MasterResigned);

    load.acknowledged(MESSAGES).await;
    disks[full].fill(0);
    group.check(&load.stop().await).await;
    group.end().await;
}

/// A broker group starts again with empty logs. Then one member's log is replaced by the log from
/// before the restart.
#[apply(simulated_test!)]
async fn the_epochs_of_another_log_do_not_truncate_a_log_that_is_put_back() {
    let dir = tempfile::tempdir().unwrap();
    let log_dir = |group: &FailoverGroup, at: usize| group.members[at].store.join("commitlog");
    let run_group = async |name: &str, messages: u64| {
        let group_dir = dir.path().join(name);
        fs::create_dir(&group_dir).unwrap();
        let group = FailoverGroup::start(&group_dir, 2, REQUIRED).await;
        group.settled().await;
        let load = group.load();
        load.acknowledged(messages).await;
        load.stop().await;
        group
    };

    let old_group = run_group("old", 10 * MESSAGES).await;
    let old_log = log_dir(&old_group, old_group.settled().await);
    old_group.end().await;
    let file_count = fs::read_dir(&old_log).unwrap().count();

    let mut group = run_group("new", 1).await;
    let slave = 1 - group.settled().await;
    // Wait long enough for the store to save its checkpoint.
    tokio::time::sleep(std::time::Duration::from_mins(1)).await;
    group.members[slave].kill();
    let slave_log = log_dir(&group, slave);
    fs::remove_dir_all(&slave_log).unwrap();
    fs::rename(&old_log, &slave_log).unwrap();

    group.members[slave].start();
    tokio::time::sleep(std::time::Duration::from_mins(1)).await;
    assert!(file_count > 2);
    assert!(fs::read_dir(&slave_log).unwrap().count() >= file_count - 1);
    group.end().await;
}
