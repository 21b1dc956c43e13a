//! What the broker stores in addition to a message counts toward `bytesInPerSecond`.

use super::*;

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
