//! Tests of when a synchronous master responds to a send request.

use std::sync::Arc;
use std::time::Duration;

use broker::{Broker, BrokerConfig};
use harness::{apply, eventually, simulated_test, start_broker};
use protocol::response_code::{FLUSH_SLAVE_TIMEOUT, SLAVE_NOT_AVAILABLE, SUCCESS};
use runtime::net::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::support::*;
use crate::support::*;

/// A fake slave that receives the whole replication stream, and acknowledges the data after a
/// delay, or never.
struct FakeSlave {
    reading: JoinHandle<()>,
    reports: watch::Sender<bool>,
}

impl FakeSlave {
    async fn follow(master: &Broker, delay: Duration) -> Self {
        let (reports, mut allowed) = watch::channel(true);
        let before = master.state.replicas.slaves().len();
        let stream = TcpStream::connect(master.state.node.ha_address().parse().unwrap())
            .await
            .unwrap();
        let end = master.state.store.written_offset();
        let (mut reader, mut writer) = tokio::io::split(stream);
        writer.write_all(&end.to_be_bytes()).await.unwrap();

        let reading = runtime::task::spawn(async move {
            let (seen, mut latest) = watch::channel(end);
            let telling = async {
                loop {
                    let end = *latest.borrow_and_update();
                    tokio::time::sleep(delay).await;
                    if allowed.wait_for(|reports| *reports).await.is_err()
                        || writer.write_all(&end.to_be_bytes()).await.is_err()
                    {
                        return;
                    }
                    if latest.changed().await.is_err() {
                        return;
                    }
                }
            };

            let taking = async {
                let mut chunks =
                    broker::replication::ha::protocol::HaTransferStreamDecoder::default();
                let mut input = vec![0; 64 << 10];
                while let Ok(n @ 1..) = reader.read(&mut input).await {
                    let mut bytes = &input[..n];
                    while let Some(piece) = chunks.next(&mut bytes).unwrap() {
                        if let broker::replication::ha::protocol::HaStreamEvent::Data {
                            position,
                            bytes,
                            ..
                        } = piece
                        {
                            seen.send_replace(position + bytes.len() as u64);
                        }
                    }
                }
            };
            tokio::select! {
                () = telling => {}
                () = taking => {}
            }
        });
        let puppet = Self { reading, reports };

        eventually("the slave is known", async || {
            master.state.replicas.slaves().len() == before + 1
        })
        .await;
        puppet
    }

    fn falls_silent(&self) {
        self.reports.send_replace(false);
    }

    fn reports_again(&self) {
        self.reports.send_replace(true);
    }
}

impl Drop for FakeSlave {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

async fn sync_master(dir: &std::path::Path, change: impl FnOnce(&mut BrokerConfig)) -> Arc<Broker> {
    let mut config = master(dir, "SYNC_MASTER");
    change(&mut config);
    start_broker(config).await
}

#[apply(simulated_test!)]
async fn without_a_slave_a_send_is_stored_and_gets_slave_not_available_at_once() {
    let dir = tempfile::tempdir().unwrap();
    // The timeout is practically infinite, so a send that wrongly waited for a slave would get no
    // response.
    let master = sync_master(dir.path(), |c| c.slave_timeout = i32::MAX).await;
    let client = TestClient::of(&master);
    client.sent("alone", SLAVE_NOT_AVAILABLE).await;
    let no_wait = client
        .call(send("T", "WAIT\u{1}false\u{2}", b"no copy asked for"))
        .await;
    assert_eq!(no_wait.code, SUCCESS);
    assert_eq!(client.bodies(0).await, ["alone", "no copy asked for"]);
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn an_acknowledged_send_is_on_a_real_slave() {
    for flush in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let disk = if flush {
            config::broker::FlushDiskType::SyncFlush
        } else {
            config::broker::FlushDiskType::AsyncFlush
        };
        let master = sync_master(dir.path(), |c| c.flush_disk_type = disk).await;
        let config = BrokerConfig {
            ha_slave_ack_after_flush: flush,
            ..slave(dir.path(), 1)
        };
        let slave = start_broker(config).await;
        points_at(&slave, &master);
        eventually("the slave follows", async || has_slave(&master)).await;

        let client = TestClient::of(&master);
        for n in 0..100 {
            client.sent(&format!("{n}"), SUCCESS).await;
            let end = master.state.store.confirm_offset();
            assert!(slave.state.store.written_offset() >= end);
            if flush {
                assert!(
                    slave.state.store.flushed_offset() >= end
                        && master.state.store.flushed_offset() >= end
                );
            }
        }

        slave.shutdown().await;
        eventually("the slave is gone", async || !has_slave(&master)).await;
        client.sent("alone again", SLAVE_NOT_AVAILABLE).await;
        master.shutdown().await;
    }
}

#[apply(simulated_test!)]
async fn sends_time_out_for_a_silent_slave_and_do_not_wait_for_a_lagging_one() {
    let dir = tempfile::tempdir().unwrap();
    let master = sync_master(dir.path(), |c| {
        c.ha_max_gap_not_in_sync = 10_000;
    })
    .await;
    let slave = FakeSlave::follow(&master, Duration::ZERO).await;
    eventually("the slave counts", async || has_slave(&master)).await;
    let client = TestClient::of(&master);
    client.sent("replicated", SUCCESS).await;
    master.state.update_config(|c| c.slave_timeout = 300);
    slave.falls_silent();
    let begun = Instant::now();

    client.sent("waited for", FLUSH_SLAVE_TIMEOUT).await;
    assert!(begun.elapsed() >= Duration::from_millis(300));

    // The slave is too far behind, so no send waits for it.
    client.sent(&"x".repeat(10_000), SLAVE_NOT_AVAILABLE).await;
    drop(slave);
    eventually("the slave is gone", async || {
        master.state.replicas.slaves().is_empty()
    })
    .await;
    assert_eq!(client.bodies(0).await.len(), 3, "all are stored");
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn three_in_sync_replicas_require_two_slaves() {
    let dir = tempfile::tempdir().unwrap();
    let master = sync_master(dir.path(), |c| c.in_sync_replicas = 3).await;
    let client = TestClient::of(&master);
    let _one = FakeSlave::follow(&master, Duration::ZERO).await;
    client.sent("one is too few", SLAVE_NOT_AVAILABLE).await;
    let _two = FakeSlave::follow(&master, Duration::from_millis(20)).await;
    eventually("both count", async || has_slave(&master)).await;
    client.sent("two", SUCCESS).await;
    master.state.update_config(|c| {
        c.in_sync_replicas = 1;
        c.all_ack_in_sync_state_set = true;
    });
    let begun = Instant::now();
    client.sent("all", SUCCESS).await;
    assert!(begun.elapsed() >= Duration::from_millis(20));
    master.shutdown().await;
}

/// Many sends wait for a slow slave to acknowledge their messages. A waiting send does not occupy a
/// thread, so all the sends can wait at the same time.
#[apply(simulated_test!)]
async fn many_clients_wait_for_a_slow_slave_at_once() {
    const CLIENTS: usize = 512;
    let dir = tempfile::tempdir().unwrap();
    let master = sync_master(dir.path(), |_| {}).await;
    let client = Arc::new(TestClient::of(&master));
    client.sent("the topic", SLAVE_NOT_AVAILABLE).await;
    let slave = FakeSlave::follow(&master, Duration::ZERO).await;
    eventually("the slave counts", async || has_slave(&master)).await;
    slave.falls_silent();
    let mut sends = tokio::task::JoinSet::new();

    for n in 0..CLIENTS {
        let client = Arc::clone(&client);
        runtime::task::spawn_in(&mut sends, async move {
            client.sent(&format!("{n}"), SUCCESS).await
        });
    }

    eventually("all of them wait", async || {
        master.state.pending_send_acks.waiting() == CLIENTS
    })
    .await;
    slave.reports_again();
    while let Some(sent) = sends.join_next().await {
        sent.unwrap();
    }
    assert_eq!(master.state.pending_send_acks.waiting(), 0);
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn shutdown_responds_to_all_sends_that_wait_for_a_slave() {
    let dir = tempfile::tempdir().unwrap();
    let master = sync_master(dir.path(), |c| {
        c.slave_timeout = 60_000;
        c.shutdown_grace_period_ms = 100;
    })
    .await;
    let slave = FakeSlave::follow(&master, Duration::ZERO).await;

    eventually("the slave counts", async || has_slave(&master)).await;
    let client = Arc::new(TestClient::of(&master));
    client.sent("first", SUCCESS).await;
    slave.falls_silent();
    let waiting = {
        let client = Arc::clone(&client);
        runtime::task::spawn(async move { client.call(send("T", "", b"waits")).await.code })
    };
    eventually("it waits", async || {
        master.state.pending_send_acks.waiting() == 1
    })
    .await;
    master.shutdown().await;

    assert_eq!(waiting.await.unwrap(), FLUSH_SLAVE_TIMEOUT);
}

#[apply(simulated_test!)]
async fn ha_status_lists_the_slaves_of_a_master_and_the_master_of_a_slave() {
    let dir = tempfile::tempdir().unwrap();
    let master = sync_master(dir.path(), |_| {}).await;
    let slave = start_broker(slave(dir.path(), 1)).await;
    points_at(&slave, &master);
    eventually("the slave follows", async || has_slave(&master)).await;
    TestClient::of(&master).sent("x", SUCCESS).await;
    let admin = harness::admin_client("");
    let status = admin
        .ha_status(&master.state.node.listen_address().to_string())
        .await
        .unwrap();
    let end = i64::try_from(master.state.store.written_offset()).unwrap();
    assert!(status.master);
    assert_eq!(status.in_sync_slave_nums, 1);
    assert_eq!(status.master_commit_log_max_offset, end);

    let connection = &status.ha_connection_info[0];
    assert_eq!((connection.diff, connection.in_sync), (0, true));
    assert_eq!(connection.slave_ack_offset, end);
    assert_eq!(connection.transfer_from_where, end);
    eventually("the link told what came", async || {
        let link = slave.state.ha_client.status();
        link.received_bytes > 0 && link.last_write_ms > 0 && level(&master, &slave)
    })
    .await;
    let status = admin
        .ha_status(&slave.state.node.listen_address().to_string())
        .await
        .unwrap();
    assert!(!status.master);

    let client = status.ha_client_runtime_info;
    assert_eq!(client.max_offset, end);
    assert_eq!(
        client.master_addr.as_deref(),
        Some(&*master.state.node.ha_address())
    );
    assert!(client.last_read_timestamp > 0 && client.last_write_timestamp > 0);

    slave.shutdown().await;
    master.shutdown().await;
}
