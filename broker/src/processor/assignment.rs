//! Broker-side assignment of queues to consumers (5.x): QUERY_ASSIGNMENT (400) and
//! SET_MESSAGE_REQUEST_MODE (401).

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::perm;
use protocol::body::{
    MessageModel, MessageQueue, MessageQueueAssignment, QueryAssignmentRequestBody,
    QueryAssignmentResponseBody, SetMessageRequestModeRequestBody, TopicRouteData,
};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::remark::shorten_remark;
use protocol::{RemotingCommand, response_code};

use super::handler::{RequestError, RequestHandlerResult, body, invalid, ok, ok_json, ok_text};
use crate::authorization::Principal;
use crate::blocking::run_on;

const POP: &str = "POP";
const PULL: &str = "PULL";

/// QUERY_ASSIGNMENT (400): returns the queues that a consumer should read, and whether it pops or
/// pulls them.
///
/// If the queues or the consumer's share cannot be determined, the response is an empty JSON
/// object, which tells the consumer to keep its current queues.
pub(super) async fn query_assignment(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let query: QueryAssignmentRequestBody = body(&request)?;
    let topic = broker.metadata.topics.get(&query.topic);
    if topic.is_some_and(|topic| topic.config.mapping_detail.is_some()) {
        return Err(RequestError::system_error(format!(
            "the broker does not assign the queues of the static topic {}: let the consumers rebalance themselves",
            query.topic
        )));
    }

    // Compute the assignment on another thread, because that work grows with the number of queues
    // and members.
    let route = broker.routes.topic_route(&query.topic).await;
    let user = principal.user_name();
    run_on(&broker.pools.table_scans, &broker, user, move |broker| {
        assignment_response(broker, &query, route.as_deref())
    })
    .await
}

/// Builds the response to QUERY_ASSIGNMENT. `route` is the topic's route from the name servers.
fn assignment_response(
    broker: &BrokerState,
    query: &QueryAssignmentRequestBody,
    route: Option<&TopicRouteData>,
) -> RequestHandlerResult {
    let config = broker.node.config();
    let mode_setting = request_mode(broker, &query.topic, &query.consumer_group);

    // The response is an empty JSON object if the topic is unknown.
    let Some(queues) = readable_queues(broker, &query.topic, route) else {
        return ok_text("{}".to_owned());
    };

    // Choose the consumer's queues. The response is also empty if the queues cannot be divided,
    // because the group has no members here or the allocation strategy is unknown.
    let gets_all_queues =
        query.message_model == MessageModel::Broadcasting || !config.server_load_balancer_enable;
    let assigned_queues = if gets_all_queues {
        Some(queues.into_iter().collect())
    } else {
        balanced_queues(broker, query, &mode_setting, &queues)
    };
    let Some(assigned_queues) = assigned_queues else {
        return ok_text("{}".to_owned());
    };

    let assignment = |message_queue| MessageQueueAssignment {
        attachments: None,
        message_queue,
        mode: mode_setting.mode.clone(),
    };
    ok_json(&QueryAssignmentResponseBody {
        message_queue_assignments: assigned_queues.into_iter().map(assignment).collect(),
    })
}

/// Returns the consumer's share of `queues`, or `None` if its group has no members on this broker
/// or the allocation strategy is unknown.
fn balanced_queues(
    broker: &BrokerState,
    query: &QueryAssignmentRequestBody,
    mode: &SetMessageRequestModeRequestBody,
    queues: &[MessageQueue],
) -> Option<BTreeSet<MessageQueue>> {
    let client_ids = broker
        .clients
        .consumers
        .group(&query.consumer_group)?
        .client_ids();
    let members: Vec<&str> = client_ids.iter().map(|id| &**id).collect();
    let strategy = AllocateStrategy::of(&query.strategy_name)?;
    let pop_share = (&*mode.mode == POP).then_some(mode.pop_share_queue_num);
    Some(assign(
        strategy,
        queues,
        &members,
        &query.client_id,
        pop_share,
    ))
}

/// Returns the mode, pop or pull, in which a group consumes a topic. The retry topics of pull
/// consumers always use the pull mode.
pub(crate) fn request_mode(
    broker: &BrokerState,
    topic: &str,
    group: &str,
) -> SetMessageRequestModeRequestBody {
    let config = broker.node.config();
    let default_mode = || {
        let pops = config
            .default_message_request_mode
            .eq_ignore_ascii_case(POP)
            && !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX);
        let mode = if pops { POP } else { PULL };
        SetMessageRequestModeRequestBody {
            consumer_group: group.to_owned(),
            mode: mode.to_owned(),
            pop_share_queue_num: config.default_pop_share_queue_num,
            topic: topic.to_owned(),
        }
    };

    broker
        .metadata
        .request_modes
        .get(topic, group)
        .unwrap_or_else(default_mode)
}

/// Returns all readable queues of a topic, in order. If the name servers provide no route, falls
/// back to this broker's own queues. Returns `None` if there is no route and this broker does not
/// have the topic.
fn readable_queues(
    broker: &BrokerState,
    topic: &str,
    route: Option<&TopicRouteData>,
) -> Option<Vec<MessageQueue>> {
    if let Some(route) = route {
        return Some(readable_queues_of_route(route, topic));
    }
    let local_topic = broker.metadata.topics.get(topic)?;
    let queue = |id| MessageQueue::new(topic, broker.node.name(), id);
    Some((0..local_topic.config.read_queue_nums).map(queue).collect())
}

fn readable_queues_of_route(route: &TopicRouteData, topic: &str) -> Vec<MessageQueue> {
    let readable = route
        .queue_datas
        .iter()
        .filter(|queues| perm::is_readable(queues.perm));
    let queues: BTreeSet<MessageQueue> = readable
        .flat_map(|queues| {
            let queue = |id| MessageQueue::new(topic, &queues.broker_name, id);
            (0..queues.read_queue_nums).map(queue)
        })
        .collect();
    queues.into_iter().collect()
}

/// How queues are divided among consumers. Upstream's broker supports the same two strategies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AllocateStrategy {
    Average,
    Circle,
}

impl AllocateStrategy {
    fn of(name: &str) -> Option<Self> {
        match name {
            "AVG" => Some(Self::Average),
            "AVG_BY_CIRCLE" => Some(Self::Circle),
            _ => None,
        }
    }

    /// Returns the queues of the member at `index`, out of `member_count` members.
    fn allocate(
        self,
        queues: &[MessageQueue],
        member_count: usize,
        index: usize,
    ) -> Vec<MessageQueue> {
        match self {
            Self::Circle => queues
                .iter()
                .skip(index)
                .step_by(member_count)
                .cloned()
                .collect(),
            Self::Average => {
                let per_member = queues.len() / member_count;
                let remainder = queues.len() % member_count;
                let begin = index * per_member + index.min(remainder);
                let count = per_member + usize::from(index < remainder);
                queues[begin..begin + count].to_vec()
            }
        }
    }
}

/// To what extent the members of a consumer group share queues with each other.
enum QueueSharing {
    /// Each queue belongs to one member.
    Exclusive,
    /// Each member also gets the queues of its *neighbors*, which are the members that follow it in
    /// the member list. The field is the number of neighbors.
    WithNeighbors(usize),
    /// All members share all queues.
    All,
}

impl QueueSharing {
    /// `pop_share` is the group's `popShareQueueNum`, or `None` if the members pull.
    fn of(pop_share: Option<i32>, member_count: usize) -> Self {
        let Some(pop_share) = pop_share else {
            return Self::Exclusive;
        };
        match usize::try_from(pop_share) {
            Ok(count) if count > 0 && count + 1 < member_count => Self::WithNeighbors(count),
            // `popShareQueueNum` is not positive, or is so large that all other members would be
            // neighbors.
            _ => Self::All,
        }
    }
}

/// Divides `queues` among `members` with `strategy`, and returns the queues of the member
/// `client_id` (upstream `QueryAssignmentProcessor`).
///
/// `pop_share` is `None` if the members pull. They then share no queues. If the members pop,
/// `pop_share` is the group's `popShareQueueNum`. Each member then also gets the queues of that
/// many *neighbors*, which are the next members in the list. All members share all queues if that
/// number is not positive, or if it makes all other members neighbors.
fn assign(
    strategy: AllocateStrategy,
    queues: &[MessageQueue],
    members: &[&str],
    client_id: &str,
    pop_share: Option<i32>,
) -> BTreeSet<MessageQueue> {
    let sharing = QueueSharing::of(pop_share, members.len());
    let own_index = members.iter().position(|member| *member == client_id);
    let queues_of_member =
        |index: usize| strategy.allocate(queues, members.len(), index % members.len());

    match (sharing, own_index) {
        // Assign one entry for each broker. The queue id -1 stands for any queue of that broker.
        (QueueSharing::All, _) => queues
            .iter()
            .map(|queue| MessageQueue::new(&*queue.topic, &*queue.broker_name, -1))
            .collect(),
        // The client is not a member.
        (_, None) => BTreeSet::new(),
        (QueueSharing::Exclusive, Some(index)) => BTreeSet::from_iter(queues_of_member(index)),
        // There are more popping members than queues. Instead of leaving some idle, give each
        // member one queue, round-robin.
        (QueueSharing::WithNeighbors(_), Some(index)) if members.len() > queues.len() => {
            let queue_index = index.checked_rem(queues.len());
            BTreeSet::from_iter(queue_index.map(|queue_index| queues[queue_index].clone()))
        }
        (QueueSharing::WithNeighbors(neighbor_count), Some(index)) => (index
            ..=index + neighbor_count)
            .flat_map(queues_of_member)
            .collect(),
    }
}

/// SET_MESSAGE_REQUEST_MODE (401): sets whether a group pops or pulls a topic. Blocks until the
/// change is in the state log.
pub(crate) fn set_message_request_mode(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let setting: SetMessageRequestModeRequestBody = body(request)?;
    if setting.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
        return Err(RequestError::new(
            response_code::NO_PERMISSION,
            "retry topic is not allowed to set mode",
        ));
    }
    if broker.metadata.topics.get(&setting.topic).is_none() {
        return Err(RequestError::topic_absent(&setting.topic));
    }
    if ![POP, PULL].contains(&&*setting.mode) {
        return Err(invalid(format!(
            "the mode is {POP} or {PULL}, not {:?}",
            shorten_remark(&setting.mode)
        )));
    }

    let user = principal.ordinary_user();
    if broker
        .find_or_create_group(&broker.node.config(), user, &setting.consumer_group)?
        .is_none()
    {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            "subscription group does not exist",
        ));
    }

    tracing::info!(
        topic = setting.topic,
        group = setting.consumer_group,
        mode = setting.mode,
        "set how the group consumes"
    );
    broker.change_state(|| {
        broker.state_log.set_request_mode(setting);
        ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_are_divided_as_by_upstream() {
        let queues: Vec<MessageQueue> = (0..8).map(|id| MessageQueue::new("T", "b", id)).collect();
        let of = |strategy, members: &[&str], client: &str, share| {
            let assigned = assign(strategy, &queues, members, client, share);
            assigned.iter().map(|q| q.queue_id).collect::<Vec<_>>()
        };
        let three = ["a", "b", "c"];
        assert_eq!(of(AllocateStrategy::Average, &three, "a", None), [0, 1, 2]);
        assert_eq!(of(AllocateStrategy::Average, &three, "c", None), [6, 7]);
        assert_eq!(of(AllocateStrategy::Circle, &three, "b", None), [1, 4, 7]);
        assert!(of(AllocateStrategy::Average, &three, "d", None).is_empty());

        // With these values of `popShareQueueNum`, a consumer that pops gets the queue id -1, which
        // stands for all queues of the broker.
        for share in [-1, 0, 2, 9] {
            assert_eq!(
                of(AllocateStrategy::Average, &three, "a", Some(share)),
                [-1]
            );
        }

        assert_eq!(
            of(AllocateStrategy::Average, &three, "c", Some(1)),
            [0, 1, 2, 6, 7]
        );
        let many: Vec<String> = (10..22).map(|n| n.to_string()).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert_eq!(of(AllocateStrategy::Average, &many, "19", Some(1)), [1]);
    }
}
