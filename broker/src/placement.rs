//! Keeps the list of all queues of each ordered topic up to date, by asking the masters of the
//! other broker groups. The rules are in [`broker_core::metadata::topic::placement`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin::AdminError;
use broker_core::BrokerState;
use broker_core::metadata::topic::placement::OrderTopicQueueLayout;
use broker_core::metadata::topic::{Topic, perm};
use broker_core::state::MetadataAckLevel;
use futures::future::join_all;
use protocol::placement::OrderTopicQueueCounts;
use protocol::{RemotingCommand, request_code, response_code};
use tokio_util::sync::CancellationToken;

use crate::forward::FORWARD_TIMEOUT;

/// The ext field of GET_ORDER_QUEUES with which a master says that its own queues have changed.
pub(crate) const HAS_CHANGED: &str = "hasChanged";
/// Time between rounds that nothing has asked for. They make up for lost announcements.
const ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// The same after a round that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The response to GET_ORDER_QUEUES: [`OrderTopicQueueCounts`] as text, by topic.
type OrderQueueCountsByTopic = BTreeMap<String, String>;

/// What this group tells the others.
pub(crate) fn own_table(broker: &BrokerState) -> OrderQueueCountsByTopic {
    let table = broker.metadata.topics.table();
    let rows = table.iter().filter_map(|topic| {
        let mut queues = topic
            .order_queue_layout
            .as_ref()?
            .queue_counts
            .clone()
            .unwrap_or_default();
        if let Some(former) = topic.former_order_writer(broker.node.name()) {
            queues.set(former, 0);
        }
        set_own_queues(broker, topic, &mut queues);
        Some((topic.name().to_owned(), queues.to_string()))
    });
    rows.collect()
}

/// Enters this group into a list. Only settings count: a name server also shows queues as read-only
/// while a broker is restarted.
fn set_own_queues(broker: &BrokerState, topic: &Topic, queues: &mut OrderTopicQueueCounts) {
    let own = broker.node.name();
    if perm::is_writable(broker.node.config().broker_permission) {
        queues.set(own, topic.config.writable_queues());
    } else {
        queues.set(own, 0);
    }
}

/// Runs rounds until `stop` is cancelled.
pub(crate) async fn run(broker: Arc<BrokerState>, stop: CancellationToken) {
    let topics = &broker.metadata.topics;
    let rounds = &topics.order_layout_sync_tracker;
    let running = async {
        let mut roles = broker.node.role.subscribe();
        let mut must_announce = false;
        topics.announce_placement();
        loop {
            must_announce |= rounds.begin();
            let is_needed =
                broker.node.is_master() && (must_announce || topics.has_placed_topics());
            let is_done = !is_needed || round(&broker, &mut must_announce).await;
            rounds.finish();
            let pause = if is_done {
                ROUND_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            tokio::select! {
                () = rounds.requested() => {}
                Ok(()) = roles.changed() => topics.announce_placement(),
                () = tokio::time::sleep(pause) => {}
            }
        }
    };
    stop.run_until_cancelled(running).await;
    rounds.close();
}

/// Asks the other masters and stores the lists. Clears `must_announce` if they were told. Returns
/// whether all have answered.
async fn round(broker: &Arc<BrokerState>, must_announce: &mut bool) -> bool {
    let own = broker.node.name();
    let (mut masters, is_registered) = registered_masters(broker).await;
    masters.remove(own);
    // Before that, the others would not find this broker.
    let announces = is_registered && std::mem::take(must_announce);
    let request = RemotingCommand::request(request_code::GET_ORDER_QUEUES)
        .with_ext(HAS_CHANGED, announces.to_string());
    let calls = masters.values().map(|address| {
        broker
            .other_masters_client
            .invoke(address, request.clone(), FORWARD_TIMEOUT)
    });
    let responses = join_all(calls).await;
    let is_complete = is_registered && responses.iter().all(Result::is_ok);
    let mut tables: Vec<(&str, OrderQueueCountsByTopic)> = Vec::new();
    for (group, response) in masters.keys().zip(responses) {
        match response {
            Ok(response) if response.is_success() => match response.json() {
                Ok(table) => tables.push((group.as_str(), table)),
                Err(error) => tracing::warn!(group, %error, "cannot read the queues of a group"),
            },
            // Apache's broker.
            Ok(response) if response.code == response_code::REQUEST_CODE_NOT_SUPPORTED => {}
            Ok(response) => {
                let remark = response.remark;
                tracing::warn!(group, remark, "a group does not tell its queues");
            }
            Err(error) => tracing::debug!(group, %error, "a group does not tell its queues"),
        }
    }

    let config = broker.node.config();
    let lost = config.lost_broker_groups.split(';').map(str::trim);
    let lost: Vec<&str> = lost.filter(|group| *group != own).collect();
    let next = |topic: &Topic, placement: &OrderTopicQueueLayout| {
        let first = || is_complete.then(OrderTopicQueueCounts::default);
        let mut queues = placement.queue_counts.clone().or_else(first)?;
        let list = |table: &OrderQueueCountsByTopic| {
            table
                .get(topic.name())?
                .parse::<OrderTopicQueueCounts>()
                .ok()
        };
        let answers = Vec::from_iter(tables.iter().map(|(group, table)| (*group, list(table))));
        // A former name that answers is the group from whose backup this one was restored.
        let gone = lost.iter().copied().chain(topic.former_order_writer(own));
        queues.merge(&answers, &Vec::from_iter(gone));
        set_own_queues(broker, topic, &mut queues);
        Some(queues)
    };
    let level = MetadataAckLevel::Durable(broker.log_end());
    match broker.metadata.topics.update_order_queues(own, next) {
        Ok(false) => is_complete,
        Ok(true) => broker.publish_metadata(level).await.is_ok() && is_complete,
        Err(error) => {
            tracing::debug!(?error, "the queues for ordered messages were not stored");
            false
        }
    }
}

/// The addresses of the masters of this cluster by broker name, and whether they can be all: a name
/// server that does not know this group has only just started, or this broker has.
async fn registered_masters(broker: &BrokerState) -> (BTreeMap<String, String>, bool) {
    let cluster = &broker.node.settings.raw_config.broker_cluster_name;
    match broker.routes.admin().masters(Some(cluster)).await {
        Ok(masters) => {
            let is_registered = masters.contains_key(broker.node.name());
            (masters, is_registered)
        }
        Err(AdminError::ClusterNotFound { .. }) => (BTreeMap::new(), false),
        Err(error) => {
            tracing::debug!(%error, "no name server has told the masters");
            // A broker can serve gRPC clients without name servers.
            let is_alone = !broker.node.registrar.state().ever_registered();
            (BTreeMap::new(), is_alone)
        }
    }
}
