//! The gRPC calls that only consumers of lite topics make.

use std::sync::Arc;

use grpc::code;
use grpc::message::{
    OffsetOption, Status, SyncLiteSubscriptionRequest, SyncLiteSubscriptionResponse, lite_action,
};
use protocol::lite::{
    LiteGroupAttributes, LiteOffsetKind, LiteOffsetOption, LiteSubscriptionAction,
    LiteSubscriptionChange, LiteSubscriptionCtlRequestBody,
};
use protocol::{RemotingCommand, request_code};

use super::session::GrpcSession;
use super::{GrpcCaller, GrpcGateway, check_list_len, messages};
use crate::blocking::run_blocking;
use crate::forward::ForwardPolicy;
use crate::pop::lite_subscription::change_subscriptions;

/// The maximum number of lite topics in one request. By default, a broker does not accept more
/// subscriptions than this from all its clients together.
const MAX_LITE_TOPICS: usize = 100_000;

fn action_of(action: i32) -> Result<LiteSubscriptionAction, Status> {
    Ok(match action {
        lite_action::PARTIAL_ADD => LiteSubscriptionAction::PartialAdd,
        lite_action::PARTIAL_REMOVE => LiteSubscriptionAction::PartialRemove,
        lite_action::COMPLETE_ADD => LiteSubscriptionAction::CompleteAdd,
        lite_action::COMPLETE_REMOVE => LiteSubscriptionAction::CompleteRemove,
        _ => return Err(Status::new(code::BAD_REQUEST, "the action is not known")),
    })
}

fn offset_option_of(option: OffsetOption) -> Option<LiteOffsetOption> {
    [
        (LiteOffsetKind::Policy, option.policy.map(i64::from)),
        (LiteOffsetKind::Offset, option.offset),
        (LiteOffsetKind::TailN, option.tail_n),
        (LiteOffsetKind::Timestamp, option.timestamp),
    ]
    .into_iter()
    .find_map(|(kind, value)| value.map(|value| LiteOffsetOption { kind, value }))
}

impl GrpcGateway {
    /// Whether `group` is configured to consume the lite topics of `topic`. This cannot be derived
    /// from the client's type, because the type may not be known yet. The client reports its type
    /// in its settings, and after a restart of the broker a receive call may arrive before those
    /// settings.
    pub(super) fn consumes_lite_topics(&self, group: &str, topic: &str) -> bool {
        let settings = self.broker.metadata.groups.find(group);
        settings.is_some_and(|settings| {
            LiteGroupAttributes::of(&settings.attributes)
                .is_some_and(|lite| lite.parent_topic == topic)
        })
    }

    /// How many lite topics a client of the group may subscribe to.
    pub(super) fn lite_quota(&self, group: &str) -> i32 {
        let settings = self.broker.metadata.groups.find(group);
        let attributes = settings.as_ref().map(|settings| &settings.attributes);
        let quota = attributes
            .and_then(LiteGroupAttributes::of)
            .map_or(protocol::lite::DEFAULT_CLIENT_QUOTA, |lite| {
                lite.max_lite_topics_per_client
            });
        i32::try_from(quota).unwrap_or(i32::MAX)
    }

    /// Serves `SyncLiteSubscription`: changes the lite topics to which a client subscribes.
    pub(super) async fn sync_lite(
        &self,
        caller: &GrpcCaller,
        request: SyncLiteSubscriptionRequest,
    ) -> Result<SyncLiteSubscriptionResponse, Status> {
        check_list_len("lite topics", request.lite_topic_set.len(), MAX_LITE_TOPICS)?;
        let session = self.session(caller)?;
        let acl_request_code = request_code::LITE_SUBSCRIPTION_CTL;
        let authorized =
            self.authorize_consumer(caller, acl_request_code, request.group, request.topic)?;

        let action = action_of(request.action)?;
        if action == LiteSubscriptionAction::PartialAdd {
            let config = self.broker.node.config();
            for name in &request.lite_topic_set {
                messages::check_lite_topic(&config, name)?;
            }
        }

        let change = LiteSubscriptionChange {
            action,
            client_id: caller.call.client_id().to_owned(),
            group: authorized.group.to_string(),
            topic: authorized.topic.to_string(),
            lite_topic_set: request.lite_topic_set.into_iter().collect(),
            offset_option: request.offset_option.and_then(offset_option_of),
        };

        // Apply the changes of one client one at a time, so that all broker groups receive the
        // changes in the same order.
        let _order_guard = session.lite_subscription_lock.lock().await;
        self.change_lite_subscriptions_everywhere(caller, &session, change)
            .await?;
        Ok(SyncLiteSubscriptionResponse::default())
    }

    /// Applies an authorized subscription change in this broker group.
    pub(super) async fn change_lite_subscriptions(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        change: LiteSubscriptionChange,
    ) -> Result<(), Status> {
        let policy = ForwardPolicy::AlsoWithFixedRoles;
        if let Some(link) = self.master_link(session, policy).await? {
            let body = LiteSubscriptionCtlRequestBody {
                subscription_set: vec![change],
            };
            let request = RemotingCommand::request(request_code::LITE_SUBSCRIPTION_CTL);
            self.ask_master(&link, &caller.principal, request.json_body(&body))
                .await?;
        } else {
            let principal = caller.principal.clone();
            let connection = session.id();
            run_blocking(&self.broker, &caller.principal, move |broker| {
                change_subscriptions(broker, &principal, &change, connection)
            })
            .await?;
        }
        Ok(())
    }
}
