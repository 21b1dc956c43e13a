//! Timer messages on a master and its slave.

use std::sync::Arc;
use std::time::Duration;

use broker::{Broker, BrokerConfig};
use config::broker::BrokerRole;
use harness::{AdjustableClock, apply, eventually, simulated_test};
use store::{Clock, TimerCheckpoint};

use super::support::*;
use crate::support::*;

#[apply(simulated_test!)]
async fn a_promoted_slave_delivers_the_remaining_timer_messages() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(AdjustableClock::default());
    let start = async |config: BrokerConfig| {
        let settings = broker::BrokerSettings::new(BrokerConfig {
            slave_sync_interval_ms: 20,
            ..config
        });
        let clock = Arc::clone(&clock) as Arc<dyn Clock>;
        Broker::start_with_clock(settings.unwrap(), clock)
            .await
            .unwrap()
    };
    let master = start(master(dir.path(), "ASYNC_MASTER")).await;
    let slave = start(slave(dir.path(), 1)).await;
    points_at(&slave, &master);

    let client = TestClient::of(&master);
    let timed = async |body: &str, at: i64| {
        let properties = format!("TIMER_DELIVER_MS\u{1}{at}\u{2}");
        let response = client.call(send("T", &properties, body.as_bytes())).await;
        assert_eq!(response.code, 0, "{:?}", response.remark);
    };
    let now = clock.now_ms();
    timed("soon", now + 60_000).await;
    timed("later", now + 7_200_000).await;
    clock.set_forward(Duration::from_secs(63));
    eventually("the first on both", async || {
        master.state.store.max_offset("T", 0) == 1 && level(&master, &slave)
    })
    .await;

    let progress = |broker: &Arc<broker::Broker>| {
        let bytes = broker.state.timers.encode_for_slaves().unwrap();
        TimerCheckpoint::decode(&bytes).unwrap()
    };
    eventually("the slave to know how far that is", async || {
        let ours = progress(&slave);
        let theirs = progress(&master);
        ours.timer_queue_offset == 2
            && ours.last_read_time_ms == theirs.last_read_time_ms
            && ours.last_read_time_ms > now
    })
    .await;

    master.shutdown().await;
    slave.shutdown().await;
    let promoted = BrokerConfig {
        broker_role: BrokerRole::AsyncMaster,
        broker_id: 0,
        ..self::slave(dir.path(), 1)
    };

    clock.set_forward(Duration::from_hours(3));
    let promoted = start(promoted).await;
    eventually("the second", async || {
        promoted.state.store.max_offset("T", 0) == 2
    })
    .await;
    assert_eq!(TestClient::of(&promoted).bodies(0).await, ["soon", "later"]);
    promoted.shutdown().await;
}
