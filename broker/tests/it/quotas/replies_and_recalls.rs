//! Replies and recalls count toward the quotas like sent messages.

use super::*;
use crate::replies::{heartbeat, reply};

#[apply(simulated_test!)]
async fn a_reply_over_the_quota_is_not_pushed_to_the_producer() {
    let rig = QuotaFixture::start().await;
    rig.limit("noisy", &[(BytesIn, 100)]).await;
    let producer = rig.remoting("quiet");
    let pushes = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&pushes);
    producer.client.set_handler(move |_, _| {
        counter.fetch_add(1, Ordering::SeqCst);
        Some(RemotingCommand::response(SUCCESS))
    });
    assert_eq!(producer.call(heartbeat("asks")).await.code, SUCCESS);

    let consumer = rig.remoting("noisy");
    for expected in [SUCCESS, SYSTEM_BUSY] {
        let request = reply("asks", &"x".repeat(1_000)).with_ext("b", "T");
        assert_eq!(consumer.call(request).await.code, expected);
    }
    assert_eq!((pushes.load(Ordering::SeqCst), rig.stored("T")), (1, 1));
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_recall_over_the_quota_is_refused() {
    let rig = QuotaFixture::start().await;
    let producer = rig.remoting("noisy");
    let delayed = send_request("T", 0, 1, "TIMER_DELAY_SEC\u{1}600\u{2}", b"x");
    let sent = producer.call(delayed).await;
    let fields = [
        ("topic", "T"),
        ("recallHandle", sent.ext("recallHandle").unwrap()),
    ];
    let recall = harness::request(request_code::RECALL_MESSAGE, &fields);

    rig.limit("noisy", &[(BytesIn, 10)]).await;
    for expected in [SUCCESS, SYSTEM_BUSY] {
        let response = producer.call(recall.clone()).await;
        assert_eq!(response.code, expected, "{:?}", response.remark);
    }
    rig.broker.shutdown().await;
}
