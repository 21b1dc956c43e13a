//! The queues of consumers that let the broker assign them (5.x): QUERY_ASSIGNMENT (400) and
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
use protocol::{RemotingCommand, response_code};

use super::handler::{RequestError, RequestHandlerResult, body, invalid, ok, ok_json, ok_text};

const POP: &str = "POP";
const PULL: &str = "PULL";

/// QUERY_ASSIGNMENT (400). A response without a list tells the consumer to keep what it has.
pub(super) async fn query_assignment(
    broker: Arc<BrokerState>,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let asked: QueryAssignmentRequestBody = body(&request)?;
    let topic = broker.metadata.topics.get(&asked.topic);
    if topic.is_some_and(|topic| topic.config.mapping_detail.is_some()) {
        return Err(RequestError::system_error(format!(
            "the broker does not assign the queues of the static topic {}: let the consumers rebalance themselves",
            asked.topic
        )));
    }
    let config = broker.node.config();
    let mode = mode(&broker, &asked.topic, &asked.consumer_group);
    let Some(queues) = queues(&broker, &asked.topic).await else {
        return ok_text("{}".to_owned());
    };
    let assigned = if asked.message_model == MessageModel::Broadcasting
        || !config.server_load_balancer_enable
    {
        Some(queues.into_iter().collect())
    } else {
        let members = broker.clients.consumers.group(&asked.consumer_group);
        let members = members.map(|members| members.client_ids());
        members.and_then(|members| {
            let members: Vec<&str> = members.iter().map(|id| &**id).collect();
            let strategy = AllocateStrategy::of(&asked.strategy_name)?;
            let share = match &*mode.mode {
                POP => Some(mode.pop_share_queue_num),
                _ => None,
            };
            Some(assign(strategy, &queues, &members, &asked.client_id, share))
        })
    };
    let Some(assigned) = assigned else {
        return ok_text("{}".to_owned());
    };
    let assignment = |message_queue| MessageQueueAssignment {
        attachments: None,
        message_queue,
        mode: mode.mode.clone(),
    };
    ok_json(&QueryAssignmentResponseBody {
        message_queue_assignments: assigned.into_iter().map(assignment).collect(),
    })
}

/// How a group consumes a topic. Retries of pulls are always pulled.
pub(crate) fn mode(
    broker: &BrokerState,
    topic: &str,
    group: &str,
) -> SetMessageRequestModeRequestBody {
    let config = broker.node.config();
    let by_default = || SetMessageRequestModeRequestBody {
        consumer_group: group.to_owned(),
        mode: if config
            .default_message_request_mode
            .eq_ignore_ascii_case(POP)
            && !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
        {
            POP.to_owned()
        } else {
            PULL.to_owned()
        },
        pop_share_queue_num: config.default_pop_share_queue_num,
        topic: topic.to_owned(),
    };
    broker
        .metadata
        .request_modes
        .get(topic, group)
        .unwrap_or_else(by_default)
}

/// All queues from which consumers may read, in order. Without name servers, those of this broker.
async fn queues(broker: &BrokerState, topic: &str) -> Option<Vec<MessageQueue>> {
    if let Some(route) = broker.routes.topic_route(topic).await {
        return Some(readable(&route, topic));
    }
    let known = broker.metadata.topics.get(topic)?;
    let queue = |id| MessageQueue::new(topic, broker.node.name(), id);
    Some((0..known.config.read_queue_nums).map(queue).collect())
}

fn readable(route: &TopicRouteData, topic: &str) -> Vec<MessageQueue> {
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

/// How queues are divided. Upstream's broker knows the same two.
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

    /// The queues of the member at this place.
    fn allocate(self, queues: &[MessageQueue], members: usize, at: usize) -> Vec<MessageQueue> {
        match self {
            Self::Circle => queues.iter().skip(at).step_by(members).cloned().collect(),
            Self::Average => {
                let each = queues.len() / members;
                let rest = queues.len() % members;
                let begin = at * each + at.min(rest);
                let count = each + usize::from(at < rest);
                queues[begin..begin + count].to_vec()
            }
        }
    }
}

/// The queues of a consumer (upstream `QueryAssignmentProcessor`). `share` is set for pops:
/// consumers that pop can share queues, so each may also have those of the next members.
fn assign(
    strategy: AllocateStrategy,
    queues: &[MessageQueue],
    members: &[&str],
    client_id: &str,
    share: Option<i32>,
) -> BTreeSet<MessageQueue> {
    let shares = share.and_then(|share| usize::try_from(share).ok());
    let shares = shares.filter(|shares| *shares > 0 && shares + 1 < members.len());
    if share.is_some() && shares.is_none() {
        let any = |queue: &MessageQueue| MessageQueue::new(&*queue.topic, &*queue.broker_name, -1);
        return queues.iter().map(any).collect();
    }
    let Some(at) = members.iter().position(|member| *member == client_id) else {
        return BTreeSet::new();
    };
    if shares.is_some() && members.len() > queues.len() {
        // Each member gets a queue.
        let one = at.checked_rem(queues.len()).map(|at| queues[at].clone());
        return one.into_iter().collect();
    }
    (at..=at + shares.unwrap_or(0))
        .flat_map(|at| strategy.allocate(queues, members.len(), at % members.len()))
        .collect()
}

/// SET_MESSAGE_REQUEST_MODE (401). Waits for the log, so it may block.
pub(crate) fn set_message_request_mode(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let mode: SetMessageRequestModeRequestBody = body(request)?;
    if mode.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
        return Err(RequestError::new(
            response_code::NO_PERMISSION,
            "retry topic is not allowed to set mode",
        ));
    }
    if broker.metadata.topics.get(&mode.topic).is_none() {
        return Err(RequestError::topic_absent(&mode.topic));
    }
    if ![POP, PULL].contains(&&*mode.mode) {
        return Err(invalid(format!(
            "the mode is {POP} or {PULL}, not {:?}",
            mode.mode
        )));
    }
    let auto_create = broker.node.config().auto_create_subscription_group;
    if broker
        .metadata
        .groups
        .find_or_create(&mode.consumer_group, auto_create)
        .is_none()
    {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            "subscription group does not exist",
        ));
    }
    tracing::info!(
        topic = mode.topic,
        group = mode.consumer_group,
        mode = mode.mode,
        "set how the group consumes"
    );
    broker.change_state(|| {
        broker.state_log.set_request_mode(mode);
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

        // Who pops gets a queue that stands for all of its broker.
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
