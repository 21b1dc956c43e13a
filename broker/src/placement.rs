//! Each master keeps a table of how many queues every broker group has for each ordered topic. This
//! module keeps that table up to date, by polling the other groups' masters in rounds. The rules
//! are in [`broker_core::metadata::topic::placement`].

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

/// The ext field of GET_ORDER_QUEUES with which a master announces that its own queues have
/// changed.
pub(crate) const HAS_CHANGED: &str = "hasChanged";
/// How often a master polls the other masters for their queue counts. Masters also announce their
/// changes, but an announcement can get lost. Periodic polling makes up for such losses.
const ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait after a failed round of polling before starting the next round.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The response to GET_ORDER_QUEUES. It maps each topic's name to the text form of its
/// [`OrderTopicQueueCounts`].
type OrderQueueCountsByTopic = BTreeMap<String, String>;

/// The queue counts that this broker group reports to the others.
pub(crate) fn own_table(broker: &BrokerState) -> OrderQueueCountsByTopic {
    let table = broker.metadata.topics.table();
    let rows = table.iter().filter_map(|topic| {
        let mut queues = topic
            .order_queue_layout
            .as_ref()?
            .queue_counts
            .clone()
            .unwrap_or_default();

        // If this group was renamed, report zero queues under the group's former name.
        if let Some(former) = topic.former_order_writer(broker.node.name()) {
            queues.set(former, 0);
        }
        set_own_queues(broker, topic, &mut queues);
        Some((topic.name().to_owned(), queues.to_string()))
    });
    rows.collect()
}

/// Sets the number of queues of this broker's own group in `queues`.
///
/// The number comes from this broker's configuration. Reading it from the name servers' routes
/// would be wrong, because the routes show queues as read-only while their broker restarts.
fn set_own_queues(broker: &BrokerState, topic: &Topic, queues: &mut OrderTopicQueueCounts) {
    let own_group = broker.node.name();
    if perm::is_writable(broker.node.config().broker_permission) {
        queues.set(own_group, topic.config.writable_queues());
    } else {
        queues.set(own_group, 0);
    }
}

/// Keeps the queue counts of ordered topics in sync with the other masters, until `stop` is
/// cancelled. An ordered topic's *queue counts* say how many queues it has in each broker group.
///
/// The work is done in rounds, which run periodically, on request, and after each role change. A
/// round fetches the queue counts of the other masters. If this group's queues have changed, the
/// round also announces the change to those masters.
pub(crate) async fn run(broker: Arc<BrokerState>, stop: CancellationToken) {
    let topics = &broker.metadata.topics;
    let rounds = &topics.order_layout_sync_tracker;
    let running = async {
        let mut roles = broker.node.role.subscribe();
        let mut must_announce = false;

        // Make the first round announce this group's queues.
        topics.request_queue_announcement();

        loop {
            // Other tasks may be waiting for this round to finish. So call `begin` and `finish`
            // even if the round has no work.
            let have_own_queues_changed = rounds.begin();

            // `must_announce` stays set until `sync_with_masters` has sent the announcement.
            must_announce |= have_own_queues_changed;
            let has_work =
                broker.node.is_master() && (must_announce || topics.has_order_queue_layouts());
            let has_succeeded = if has_work {
                sync_with_masters(&broker, &mut must_announce).await
            } else {
                true
            };
            rounds.finish();

            let pause = if has_succeeded {
                ROUND_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            tokio::select! {
                () = rounds.requested() => {}
                Ok(()) = roles.changed() => topics.request_queue_announcement(),
                () = tokio::time::sleep(pause) => {}
            }
        }
    };
    stop.run_until_cancelled(running).await;
    rounds.close();
}

/// Fetches the queue counts of the other masters, and stores the merged counts. If `must_announce`
/// is set, also announces to those masters that this broker's queues have changed. The flag is
/// cleared once the announcement is sent. Returns whether all masters have responded and the result
/// was stored.
async fn sync_with_masters(broker: &Arc<BrokerState>, must_announce: &mut bool) -> bool {
    let (mut masters, is_registered) = registered_masters(broker).await;
    masters.remove(broker.node.name());

    // When the other masters receive an announcement, they fetch this broker's queue counts. They
    // can find this broker only once it is registered, so the announcement is postponed until then.
    let announces = is_registered && *must_announce;
    if announces {
        *must_announce = false;
    }

    let (tables, have_all_responded) = fetch_tables(broker, &masters, announces).await;
    let is_complete = is_registered && have_all_responded;
    let is_stored = store_merged_counts(broker, &tables, is_complete).await;
    is_stored && is_complete
}

/// Sends GET_ORDER_QUEUES to `masters`, which maps broker group names to addresses. If
/// `announces_change` is set, the request also tells the masters that this group's queues have
/// changed.
///
/// Returns two values. The first is each responding group's table, which has queue counts for each
/// ordered topic. The second is whether all masters have responded; a response with an error code
/// counts too.
async fn fetch_tables<'a>(
    broker: &BrokerState,
    masters: &'a BTreeMap<String, String>,
    announces_change: bool,
) -> (Vec<(&'a str, OrderQueueCountsByTopic)>, bool) {
    let request = RemotingCommand::request(request_code::GET_ORDER_QUEUES)
        .with_ext(HAS_CHANGED, announces_change.to_string());
    let calls = masters.values().map(|address| {
        broker
            .other_masters_client
            .invoke(address, request.clone(), FORWARD_TIMEOUT)
    });
    let responses = join_all(calls).await;
    let have_all_responded = responses.iter().all(Result::is_ok);

    let mut tables: Vec<(&str, OrderQueueCountsByTopic)> = Vec::new();
    for (group, response) in masters.keys().zip(responses) {
        match response {
            Ok(response) if response.is_success() => match response.json() {
                Ok(table) => tables.push((group.as_str(), table)),
                Err(error) => tracing::warn!(group, %error, "cannot read the queues of a group"),
            },
            // Apache's broker does not know this request.
            Ok(response) if response.code == response_code::REQUEST_CODE_NOT_SUPPORTED => {}
            Ok(response) => {
                let remark = response.remark;
                tracing::warn!(group, remark, "a broker group did not report its queues");
            }
            Err(error) => {
                tracing::debug!(group, %error, "a broker group did not report its queues")
            }
        }
    }
    (tables, have_all_responded)
}

/// Updates the queue counts of each ordered topic, which say how many queues the topic has in each
/// broker group. `tables` has the counts that the other masters have reported, each with the name
/// of the reporting group.
///
/// Waits until the changes are durable. Returns false if they could not be stored.
///
/// A topic that has no counts yet gets its first counts only if `may_initialize_counts` is set.
async fn store_merged_counts(
    broker: &Arc<BrokerState>,
    tables: &[(&str, OrderQueueCountsByTopic)],
    may_initialize_counts: bool,
) -> bool {
    let own_group = broker.node.name();
    let config = broker.node.config();

    // An administrator can declare groups lost, in `lostBrokerGroups`. The merge gives a lost group
    // zero queues, unless that group has reported counts in `tables`.
    let lost_groups: Vec<&str> = config
        .lost_broker_groups
        .split(';')
        .map(str::trim)
        .filter(|group| *group != own_group)
        .collect();

    // Returns the new counts of one topic, or `None` to leave the topic unchanged.
    let merge = |topic: &Topic, layout: &OrderTopicQueueLayout| {
        let mut counts = match &layout.queue_counts {
            Some(counts) => counts.clone(),
            None if may_initialize_counts => OrderTopicQueueCounts::default(),
            None => return None,
        };
        let reported_counts = reported_counts_of(topic, tables);

        // This broker's group may have had another name, for example if it was restored from
        // another group's backup. The counts then still list this group's queues under the former
        // name. Treat that name as a lost group, so that the queues are not counted twice.
        let former_name = topic.former_order_writer(own_group);
        let lost_or_renamed_groups = Vec::from_iter(lost_groups.iter().copied().chain(former_name));
        counts.merge(&reported_counts, &lost_or_renamed_groups);
        set_own_queues(broker, topic, &mut counts);
        Some(counts)
    };

    let ack_level = MetadataAckLevel::Durable(broker.log_end());
    match broker.metadata.topics.update_order_queues(own_group, merge) {
        Ok(has_changed) if has_changed => broker.publish_metadata(ack_level).await.is_ok(),
        Ok(_) => true,
        Err(error) => {
            tracing::debug!(?error, "the queues for ordered messages were not stored");
            false
        }
    }
}

/// Returns each broker group in `tables` with the queue counts that the group has reported for
/// `topic`. The counts are `None` if the group has reported none.
fn reported_counts_of<'a>(
    topic: &Topic,
    tables: &[(&'a str, OrderQueueCountsByTopic)],
) -> Vec<(&'a str, Option<OrderTopicQueueCounts>)> {
    tables
        .iter()
        .map(|(group, table)| {
            let counts = table.get(topic.name()).and_then(|text| text.parse().ok());
            (*group, counts)
        })
        .collect()
}

/// Returns the addresses of this cluster's masters by broker name, and whether that list can be
/// trusted to be complete. The list is trusted only if it includes this broker's group. A list
/// without that group means that the name server or this broker has only just started.
async fn registered_masters(broker: &BrokerState) -> (BTreeMap<String, String>, bool) {
    let cluster = &broker.node.settings.raw_config.broker_cluster_name;
    match broker.routes.admin().masters(Some(cluster)).await {
        Ok(masters) => {
            let is_registered = masters.contains_key(broker.node.name());
            (masters, is_registered)
        }
        Err(AdminError::ClusterNotFound { .. }) => (BTreeMap::new(), false),
        Err(error) => {
            tracing::debug!(%error, "cannot get the list of masters from any name server");
            // A broker can serve gRPC clients without name servers. If this broker has never
            // registered with a name server, assume that it is the only broker. The empty list then
            // counts as complete.
            let is_alone = !broker.node.registrar.state().ever_registered();
            (BTreeMap::new(), is_alone)
        }
    }
}
