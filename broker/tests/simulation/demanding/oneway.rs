//! A producer sends more oneway messages than a quota admits. It never learns of a rejection, so
//! every message must be stored, in order.

use std::time::Duration;

use fastrand::Rng;
use tokio::time::sleep;

use super::{Stage, run_client};
use crate::client::{Clients, MAX_PADDING, remoting_client};
use crate::history::History;
use crate::ledger::{SendOutcome, THROTTLED_TOPIC};

/// The burst of messages is worth this many seconds of quota. That is longer than the 2 s for which
/// a send request may wait if it is not oneway.
const BURST_SECONDS: u64 = 5;

pub(super) fn run(history: &mut History, stage: Stage, rng: &mut Rng) {
    let messages_per_second = rng.u64(2..=20);
    let bytes_per_second = messages_per_second * MAX_PADDING as u64 / rng.u64(1..=2);
    let quota = format!(
        "+quota.messagesInPerSecond={messages_per_second},+quota.bytesInPerSecond={bytes_per_second}"
    );

    run_client(history, async move {
        let Stage {
            clients,
            master,
            entry,
            ..
        } = stage;
        assert!(
            clients
                .create_topic(&master.address, THROTTLED_TOPIC, &quota)
                .await
        );

        let producer = remoting_client(clients.topology);
        let connection = producer.connection(&entry.address).await.unwrap();
        let queue = (THROTTLED_TOPIC, 1);
        for _ in 0..BURST_SECONDS * messages_per_second {
            let mut ledger = clients.ledger.lock();
            let id = ledger.begin_send(Some(entry.group), queue, Some(connection.id()));
            assert!(connection.oneway(Clients::message(id, queue, "", None)));
            ledger.end_send(id, &entry.address, SendOutcome::Acknowledged(None));
        }

        // The producer leaves while its last messages still wait.
        sleep(Duration::from_secs(BURST_SECONDS - 1)).await;
        producer.shutdown().await;
    });
}
