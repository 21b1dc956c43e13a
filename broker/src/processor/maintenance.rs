//! Statistics, and deletion of files on request (upstream `AdminBrokerProcessor`).

use std::sync::Arc;

use broker_core::BrokerState;
use protocol::RemotingCommand;

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, ok, ok_json};
use super::topics::{confirm_deletion, delete_topics};

/// VIEW_BROKER_STATS_DATA (315).
pub(crate) fn view_broker_stats_data(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = request.text("statsName")?;
    let key = request.text("statsKey")?;
    match broker.node.stats.data(name, key) {
        Some(data) => ok_json(&data),
        None => Err(RequestError::system_error(format!(
            "The stats <{name}> <{key}> not exist"
        ))),
    }
}

/// CLEAN_EXPIRED_CONSUMEQUEUE (306). Does nothing, because the store removes a ConsumeQueue entry
/// by itself once the entry's message has been deleted from the log.
pub(crate) fn clean_expired_consume_queue(
    _broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    ok()
}

/// CLEAN_UNUSED_TOPIC (316): deletes the queues of topics that are not configured any more. Removes
/// files, so it may block.
///
/// A slave does nothing, because it may replicate the messages of a new topic before it has copied
/// the topic's settings. Such a topic would wrongly look unused.
pub(crate) fn clean_unused_topic(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    if !broker.node.is_master() {
        return ok();
    }

    let table = broker.metadata.topics.table();
    let unused = broker.store.topics_except(|topic| {
        table.get(topic).is_some()
            || broker.metadata.topics.is_system_topic(topic)
            || store::is_light_queue(topic)
    });

    tracing::info!(
        topics = protocol::wording::and_list(&unused),
        "deleting the queues of unused topics"
    );
    confirm_deletion(broker, || delete_topics(broker, unused.into_iter()))?;
    ok()
}

/// DELETE_EXPIRED_COMMITLOG (329).
pub(crate) fn delete_expired_commit_log(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    broker.store.delete_expired_now();
    ok()
}
