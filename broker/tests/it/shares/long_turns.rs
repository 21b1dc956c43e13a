//! An ordinary user's expensive request is served in long turns on the event loop.

use ::grpc::message::{
    Message, Resource, SendMessageRequest, SendMessageResponse, SystemProperties,
};
use broker::BrokerSettings;
use protocol::quota::QuotaKind;
use runtime::event_loop::is_long_turn;
use store::{Clock, RealDisk, SystemClock};

use super::*;
use crate::quotas::set_quota;

/// Counts how often the time is read in a long turn. Appending a message reads the time.
#[derive(Default)]
struct LongTurnClock(AtomicUsize);

impl Clock for LongTurnClock {
    fn now_ms(&self) -> i64 {
        self.0.fetch_add(is_long_turn().into(), Ordering::Relaxed);
        SystemClock.now_ms()
    }
}

#[apply(simulated_test!)]
async fn an_expensive_grpc_send_that_had_to_wait_is_appended_in_a_long_turn() {
    const MESSAGE_COUNT: usize = 2_000;

    let directory = tempfile::tempdir().unwrap();
    let settings = BrokerSettings::new(BrokerConfig {
        grpc_server_port: free_port(),
        ..secured(small_config(directory.path()))
    });
    let clock = Arc::new(LongTurnClock::default());
    let starting = Broker::start_on_disk(settings.unwrap(), clock.clone(), Arc::new(RealDisk));
    let rig = SharedBroker::with_users(starting.await.unwrap(), directory).await;

    let root = admin(&rig.broker, "root", "first");
    let limits = [(QuotaKind::MessagesIn, MESSAGE_COUNT as u64)];
    set_quota(&root, "noisy", &limits).await.unwrap();
    let (client, _) = rig.grpc_client("noisy", "c".to_owned()).await;
    let message = Message {
        topic: Some(Resource::named("T")),
        system_properties: Some(SystemProperties {
            message_id: "id".to_owned(),
            ..SystemProperties::default()
        }),
        body: "body".into(),
        ..Message::default()
    };

    // The first calls use up the quota, so the last one waits for it.
    let started_at = tokio::time::Instant::now();
    for call_number in 0..4 {
        clock.0.store(0, Ordering::Relaxed);
        let messages = vec![message.clone(); MESSAGE_COUNT];
        let request = SendMessageRequest { messages };
        let response: SendMessageResponse = client.call("SendMessage", request).await;
        assert_eq!(response.status.unwrap().code, grpc_code::OK);

        let reading_count = clock.0.load(Ordering::Relaxed);
        assert!(
            reading_count >= MESSAGE_COUNT,
            "call {call_number}: {reading_count}"
        );
    }
    assert!(started_at.elapsed().as_secs() >= 1, "no call has waited");
    rig.broker.shutdown().await;
}
