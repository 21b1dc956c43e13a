//! What the broker stores in addition to a message counts toward `bytesInPerSecond`.

use super::*;
use crate::shares::transactions::half_message;

#[apply(simulated_test!)]
async fn the_index_entries_of_very_many_keys_count_toward_the_quota() {
    let rig = QuotaFixture::start().await;
    rig.limit("noisy", &[(BytesIn, 1_000_000)]).await;
    let noisy = rig.remoting("noisy");

    // Both messages have the same size.
    let mut charges = Vec::new();
    for keys in ["kk".repeat(132), "k ".repeat(132)] {
        let before = rig.metric("charged_total", BytesIn);
        let request = send_request("T", 0, 1, &format!("KEYS\u{1}{keys}\u{2}"), b"x");
        assert_eq!(noisy.call(request).await.code, SUCCESS);
        charges.push(rig.metric("charged_total", BytesIn) - before);
    }
    assert_eq!(charges[1] - charges[0], 100.0 * 20.0);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_copies_of_an_open_transaction_count_toward_the_quota() {
    const BODY_BYTES: usize = 10_000;
    let rig = QuotaFixture::start().await;
    let state = &rig.broker.state;
    eventually("the table is loaded", async || {
        state.half_messages.is_loaded()
    })
    .await;
    state.update_config(|config| {
        config.transaction_check_interval = 100;
        config.transaction_time_out = 0;
        config.transaction_check_max = 2;
    });

    rig.limit("noisy", &[(BytesIn, 1_000_000)]).await;
    let response = rig.remoting("noisy").call(half_message(BODY_BYTES)).await;
    assert_eq!(response.code, SUCCESS, "{:?}", response.remark);

    // Two checks store a copy each, and the broker stores a third when it gives up.
    for expected in 2..=4 {
        rig.pass(100);
        state.half_messages.signal().wake();
        let charged_copies = || rig.metric("charged_total", BytesIn) as usize / BODY_BYTES;
        eventually("a copy is charged", async || charged_copies() == expected).await;
    }
    rig.broker.shutdown().await;
}
