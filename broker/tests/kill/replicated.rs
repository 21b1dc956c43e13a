//! Kills a master, its slave, or both. A synchronous master acknowledges a message (code 0) only
//! after the slave has received it, so neither broker may lose an acknowledged message. With an
//! asynchronous master, the slave may lack the end of the log. The test measures how much the slave
//! lacks at each kill. The slave must receive the missing part when the master is back.
//!
//! `ROCKETCLUSTER_KILLS` sets the number of random kills. `ROCKETCLUSTER_SEED` selects a different
//! sequence of faults.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use harness::{env_number, eventually, free_port, name_server, seeded_rng};
use namesrv::NameServer;

use crate::common::load::{
    AcknowledgedMessages, FoundMessages, LoadGenerator, TOPIC, check, read_all,
};
use crate::common::process::BrokerProcess;

const SENDERS: u64 = 8;
/// The number of messages that are acknowledged before each kill.
const ACKNOWLEDGED_BEFORE_KILL: u64 = 300;

struct TestBroker {
    conf: PathBuf,
    address: String,
    process: Option<BrokerProcess>,
}

impl TestBroker {
    fn new(dir: &Path, name: &str, names: &NameServer, more: &str) -> Self {
        let port = free_port();
        let conf = dir.join(format!("{name}.conf"));
        fs::write(
            &conf,
            format!(
                "brokerName=kill\nbrokerClusterName=kill\nnamesrvAddr={}\nbrokerIP1=127.0.0.1\nbindAddress=127.0.0.1\nlistenPort={port}\nhttpPort=0\nstorePathRootDir={}\nmappedFileSizeCommitLog=262144\nhaSendHeartbeatInterval=200\nslaveTimeout=2000\n{more}",
                names.address(),
                dir.join(name).display(),
            ),
        )
        .unwrap();
        Self {
            conf,
            address: format!("127.0.0.1:{port}"),
            process: None,
        }
    }

    fn start(&mut self) {
        self.process = Some(BrokerProcess::start(&self.conf));
    }

    fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_synchronous_group_loses_no_acknowledged_message_whichever_member_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let mut master = TestBroker::new(
        dir.path(),
        "master",
        &names,
        "brokerRole=SYNC_MASTER\nslaveReadEnable=true\n",
    );
    let more = "brokerRole=SLAVE\nbrokerId=1\nslaveReadEnable=true\n";
    let mut slave = TestBroker::new(dir.path(), "slave", &names, more);

    master.start();
    slave.start();
    let load = LoadGenerator::start(std::slice::from_ref(&master.address), SENDERS);
    for round in 0..6 {
        load.acknowledged(ACKNOWLEDGED_BEFORE_KILL + round * 37)
            .await;
        let of_master = round % 3 != 1;
        let of_slave = round % 3 != 0;
        if of_master {
            master.kill();
        }
        if of_slave {
            slave.kill();
        }
        if of_slave {
            slave.start();
        }
        if of_master {
            master.start();
        }
    }

    load.acknowledged(ACKNOWLEDGED_BEFORE_KILL).await;
    println!("longest gap of a sender: {:?}", load.longest_gap());
    let acknowledged = load.stop().await;
    let admin = harness::admin_client("");
    eventually("the slave has everything", async || {
        let status = admin.ha_status(&master.address).await.unwrap();
        status.ha_connection_info.iter().any(|c| c.diff == 0)
    })
    .await;
    eventually("the slave has the topic", async || {
        let topic = admin.topic_config(&slave.address, TOPIC).await;
        topic.is_ok_and(|t| t.is_some())
    })
    .await;

    let on_master = read_all(&master.address).await;
    let on_slave = read_all(&slave.address).await;
    check("master", &acknowledged, &on_master);
    check("slave", &acknowledged, &on_slave);
    assert!(on_master == on_slave, "master and slave differ");
    names.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_asynchronous_slave_lacks_only_the_log_tail_and_catches_up_when_the_master_returns() {
    let mut rng = seeded_rng();
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let more = "brokerRole=ASYNC_MASTER\nslaveReadEnable=true\n";
    let mut master = TestBroker::new(dir.path(), "master", &names, more);
    let more = "brokerRole=SLAVE\nbrokerId=1\nslaveReadEnable=true\n";
    let mut slave = TestBroker::new(dir.path(), "slave", &names, more);

    master.start();
    slave.start();
    let load = LoadGenerator::start(std::slice::from_ref(&master.address), SENDERS);
    let admin = harness::admin_client("");
    let address = slave.address.clone();
    let copied = async || {
        let info = admin.broker_runtime_info(&address).await.ok()?;
        info.commit_log_max_offset
    };

    for round in 0..env_number("ROCKETCLUSTER_KILLS").unwrap_or(4) {
        load.acknowledged(100 + rng.u64(..400)).await;
        // Wait until the slave has nearly caught up. Otherwise the lag that this round measures
        // could be left over from an earlier kill.
        let begun = Instant::now();
        eventually("the slave follows", async || {
            let status = admin.ha_status(&master.address).await;
            status.is_ok_and(|s| s.ha_connection_info.iter().any(|c| c.diff < 100_000))
        })
        .await;
        println!("round {round}: it followed after {:?}", begun.elapsed());

        // The first round always kills the master, so that the slave's lag is measured at least
        // once.
        match if round == 0 { 0 } else { rng.u64(..3) } {
            0 => {
                eventually("the slave has the topic", async || {
                    let topic = admin.topic_config(&slave.address, TOPIC).await;
                    topic.is_ok_and(|t| t.is_some())
                })
                .await;
                master.kill();
                // Data that is already in the sockets still reaches the slave, so wait until the
                // slave's log stops growing.
                let mut end = None;
                eventually("the slave stands still", async || {
                    let before = std::mem::replace(&mut end, copied().await);
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    end.is_some() && before == end
                })
                .await;
                let acknowledged = load.so_far();
                let found = read_all(&slave.address).await;
                let lacks = lost_tail(&acknowledged, &found);
                println!(
                    "round {round}: of {} acknowledged the slave lacks the last {lacks}",
                    acknowledged.len()
                );
                master.start();
            }
            1 => {
                slave.kill();
                slave.start();
            }
            _ => {
                master.kill();
                slave.kill();
                slave.start();
                master.start();
            }
        }
    }

    let acknowledged = load.stop().await;
    eventually("the slave has everything", async || {
        let status = admin.ha_status(&master.address).await;
        status.is_ok_and(|s| s.ha_connection_info.iter().any(|c| c.diff == 0))
    })
    .await;
    let on_master = read_all(&master.address).await;
    let on_slave = read_all(&slave.address).await;

    check("master", &acknowledged, &on_master);
    check("slave", &acknowledged, &on_slave);
    assert!(on_master == on_slave, "master and slave differ");
    names.shutdown().await;
}

/// Returns the number of acknowledged messages that are missing. Asserts that messages are missing
/// only at the ends of their queues.
fn lost_tail(seen: &AcknowledgedMessages, found: &FoundMessages) -> usize {
    let mut lost = 0;
    for (body, (queue, offset)) in seen {
        if found.get(&(*queue, *offset)) != Some(body) {
            let later = found.range((*queue, *offset)..(queue + 1, 0)).next();
            assert_eq!(later, None, "a hole at {queue} {offset}");
            lost += 1;
        }
    }
    lost
}
