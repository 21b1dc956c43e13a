//! The work that one user can cause with transactions is bounded.

use protocol::message::MessageId;
use protocol::response_code::NO_PERMISSION;

use super::*;
use crate::counting_allocator::allocated_bytes;

/// A half message for the topic `T`.
pub(crate) fn half_message(body_bytes: usize) -> RemotingCommand {
    let properties = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}";
    send_request("T", 0, 1, properties, &vec![b'x'; body_bytes]).with_ext("f", "4")
}

/// The request that commits the half message whose send request got `response`.
fn commit(response: &RemotingCommand) -> RemotingCommand {
    assert_eq!(response.code, SUCCESS, "{:?}", response.remark);
    let id = MessageId::parse(response.ext("msgId").unwrap()).unwrap();
    let fields = [
        ("producerGroup", "P"),
        ("tranStateTableOffset", response.ext("queueOffset").unwrap()),
        ("commitOrRollback", "8"),
    ];
    request(code::END_TRANSACTION, &fields).with_ext("commitLogOffset", id.phy_offset.to_string())
}

#[apply(simulated_test!)]
async fn a_commit_without_permission_does_not_copy_the_half_message() {
    const BODY_BYTES: usize = 400_000;
    let rig = SharedBroker::start().await;
    let (root, address) = admin(&rig.broker, "root", "first");
    let account = user("stranger", PASSWORD);
    root.create_user(&address, &account).await.unwrap();
    let permissions = acl("stranger", &[("Topic:U", "Pub", "Allow")]);
    root.grant(&address, &permissions).await.unwrap();

    let producer = rig.client("quiet");
    let end_request = commit(&producer.call(half_message(BODY_BYTES)).await);

    // The broker's event loop runs on this thread. Periodic tasks add to some of the measurements.
    let stranger = rig.client("stranger");
    let mut lowest_cost = usize::MAX;
    for _ in 0..5 {
        let before = allocated_bytes();
        let response = stranger.call(end_request.clone()).await;
        lowest_cost = lowest_cost.min(allocated_bytes() - before);
        assert_eq!(response.code, NO_PERMISSION, "{:?}", response.remark);
    }
    assert!(lowest_cost < BODY_BYTES, "{lowest_cost}");

    assert_eq!(producer.call(end_request).await.code, SUCCESS);
    let pulled = producer.call(pull_request("G", "T", 0, 0, "*", 0)).await;
    assert!(pulled.body.len() > BODY_BYTES);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_open_transactions() {
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    eventually("the table is loaded", async || {
        state.half_messages.is_loaded()
    })
    .await;
    let limit = state.transaction_shares.limit();
    limit.set_limit(4);

    let noisy = rig.client("noisy");
    let mut commits = Vec::new();
    for _ in 0..3 {
        commits.push(commit(&noisy.call(half_message(1)).await));
    }
    for (user, expected) in [
        ("noisy", SYSTEM_BUSY),
        ("chief", SUCCESS),
        ("quiet", SUCCESS),
    ] {
        assert_eq!(rig.client(user).call(half_message(1)).await.code, expected);
    }

    // A decision releases the share of its transaction.
    assert_eq!(noisy.call(commits.remove(0)).await.code, SUCCESS);
    assert_eq!(limit.used(), 3);
    assert_eq!(noisy.call(half_message(1)).await.code, SUCCESS);

    // So does giving up on the transaction.
    state.update_config(|config| {
        config.transaction_check_interval = 100;
        config.transaction_time_out = 0;
        config.transaction_check_max = 2;
    });
    state.half_messages.signal().wake();
    eventually("the shares are released", async || limit.used() == 0).await;
    rig.broker.shutdown().await;
}
