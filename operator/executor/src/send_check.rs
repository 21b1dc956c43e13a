//! Sends one message through a broker group, as a producer would, and reads it back.

use std::time::Duration;

use admin::{AdminClient, send_to, unique_id};
use protocol::body::MessageQueue;

use crate::error::AdminRequestError;

/// The topic of the test message. Every broker has this system topic, clients may send to it, and
/// nobody has to consume it.
const TOPIC: &str = "BenchmarkTest";
const PRODUCER_GROUP: &str = "SELF_TEST_P_GROUP";
/// How many times to try reading the message. With failover, an asynchronous master makes a message
/// visible only once its slaves have it.
const READ_ATTEMPTS: u32 = 20;
const READ_PAUSE: Duration = Duration::from_millis(50);

/// Sends a message to `master` of the broker group `group`, and checks that it can be read back.
pub(crate) async fn run(
    admin: &AdminClient,
    master: &str,
    group: &str,
) -> Result<(), AdminRequestError> {
    let refused = |why: &str| Err(AdminRequestError::Refused(why.to_owned()));
    let body = format!("send check of a rolling restart {}", unique_id(0));
    let queue = MessageQueue::new(TOPIC, group, 0);
    let send_result = send_to(admin, PRODUCER_GROUP, &queue, master, &[], body.as_bytes()).await?;
    if !send_result.is_acknowledged() {
        return refused(send_result.status);
    }

    for _ in 0..READ_ATTEMPTS {
        let (messages, _) = admin
            .pull(master, TOPIC, 0, send_result.header.queue_offset, 1)
            .await?;
        match messages.first() {
            Some(message) if message.body == body.as_bytes() => return Ok(()),
            Some(_) => return refused("a different message was read at its offset"),
            None => tokio::time::sleep(READ_PAUSE).await,
        }
    }
    refused("the message is acknowledged but cannot be read")
}
