//! Reports the removal of a broker group: its progress, and what the user has to do.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{DEADLINE_EXCEEDED, LONG_WAIT_SECONDS, list};
use crate::api::{RocketClusterStatus, ScaleInStatus, ScaleInStep};
use crate::plan::ReconcilePlan;
use crate::plan::scaling::{ScaleInBlockingBacklog, ScaleInProgress};

/// Reason of `Progressing`.
pub(super) const SCALING_IN: &str = "ScalingIn";
/// Reason of `Degraded`: a group is not removed until the user does something.
pub(super) const BLOCKED: &str = "ScaleInBlocked";
/// How long offline consumers may hold up a removal before it is reported as blocked. Consumers
/// that merely restart are back by then.
const BLOCKED_AFTER_SECONDS: i64 = 30;

/// What the user can do if nobody reads the remaining messages of a group.
pub const REMEDY: &str =
    "start the consumers, or list the consumer groups and topics to ignore in spec.broker.scaleIn";

/// The value of `status.scaleIn`. Its timestamp `progressed` changes only when there is progress:
/// another group, another step, or fewer unread messages.
pub(super) fn scale_in_status(
    plan: &ReconcilePlan,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> Option<ScaleInStatus> {
    let scale_in = plan.scaling.scale_in.as_ref()?;
    let messages = scale_in
        .backlog
        .as_ref()
        .map(|left| round_up(left.messages()));

    let before = previous.and_then(|status| status.scale_in.as_ref());
    let unchanged = before.filter(|before| {
        let has_fewer_messages =
            matches!((messages, before.messages), (Some(current), Some(earlier)) if current < earlier);
        before.group == scale_in.group && before.step == scale_in.step && !has_fewer_messages
    });

    Some(ScaleInStatus {
        group: scale_in.group.clone(),
        step: scale_in.step,
        messages,
        message: message(scale_in),
        progressed: unchanged.map_or_else(|| now.clone(), |before| before.progressed.clone()),
    })
}

/// Rounds up to two significant digits, so that the status does not change with every message.
pub(super) fn round_up(messages: i64) -> i64 {
    let digits = messages.checked_ilog10().unwrap_or(0);
    let step = 10_i64.pow(digits.saturating_sub(1));
    messages.saturating_add(step - 1) / step * step
}

/// The reason and message for `Degraded`, if the removal takes too long or waits for the user.
/// `row` is the new value of `status.scaleIn`.
pub(super) fn degraded_reason(
    plan: &ReconcilePlan,
    row: Option<&ScaleInStatus>,
    now: &Time,
) -> Option<(&'static str, String)> {
    let scale_in = plan.scaling.scale_in.as_ref()?;
    let row = row?;

    // The removal is refused until the user has applied the remedy.
    if scale_in.is_refused
        && let Some(remedy) = &scale_in.remedy
    {
        return Some((BLOCKED, format!("{}. Remedy: {remedy}", row.message)));
    }

    // Nobody reads the remaining messages.
    let idle_seconds = now.0.as_second() - row.progressed.0.as_second();
    let is_stuck = scale_in
        .backlog
        .as_ref()
        .is_some_and(ScaleInBlockingBacklog::is_stuck);
    if is_stuck && idle_seconds >= BLOCKED_AFTER_SECONDS {
        return Some((BLOCKED, format!("{}: {REMEDY}", row.message)));
    }

    // Anything else is reported only after a long time without progress.
    let minutes = LONG_WAIT_SECONDS / 60;
    (idle_seconds >= LONG_WAIT_SECONDS).then(|| {
        let remedy = scale_in
            .remedy
            .as_ref()
            .map(|remedy| format!(". Remedy: {remedy}"));
        let message = format!(
            "no progress for more than {minutes} minutes: {}{}",
            row.message,
            remedy.unwrap_or_default()
        );
        (DEADLINE_EXCEEDED, message)
    })
}

/// Describes the current step of a removal, and what it waits for. The text contains no message
/// counts, so that the status does not change with every message.
pub fn message(scale_in: &ScaleInProgress) -> String {
    let group = &scale_in.group;
    if scale_in.is_refused
        && let Some(why) = &scale_in.waiting
    {
        return format!("{group} is not removed: {why}");
    }

    // A wait that the plan names takes precedence over the unread messages.
    let reasons = match (&scale_in.waiting, &scale_in.backlog) {
        (Some(waiting), _) => vec![waiting.clone()],
        (None, Some(left)) => backlog_reasons(left),
        (None, None) => Vec::new(),
    };
    let suffix = if reasons.is_empty() {
        String::new()
    } else {
        format!("; waiting: {}", list(&reasons))
    };

    match scale_in.step {
        ScaleInStep::MovingTopics => {
            format!(
                "{group} will be removed, and its topics are created on the other groups{suffix}"
            )
        }
        ScaleInStep::Draining => {
            format!(
                "{group} takes no new messages and will be removed when its remaining messages are consumed{suffix}"
            )
        }
        ScaleInStep::Removing => format!("{group} is being removed"),
    }
}

/// One sentence for each part of the backlog that holds up the removal.
fn backlog_reasons(backlog: &ScaleInBlockingBacklog) -> Vec<String> {
    let unread = &backlog.0;
    let mut reasons = Vec::new();

    // Only the user can resolve the following reasons, so they come first.
    for group in unread.groups.iter().filter(|group| !group.online) {
        reasons.push(format!(
            "consumer group {} is offline and has messages to read",
            group.group
        ));
    }
    for topic in unread.topics.keys() {
        reasons.push(format!(
            "no consumer group reads the messages of topic {topic}"
        ));
    }

    // The remaining reasons go away by themselves.
    let online: Vec<String> = unread
        .groups
        .iter()
        .filter(|group| group.online)
        .map(|group| group.group.clone())
        .collect();
    if !online.is_empty() {
        reasons.push(format!("consumers are reading ({})", list(&online)));
    }
    if unread.delayed > 0 {
        reasons.push("delayed messages are not due yet".to_owned());
    }
    if unread.half > 0 {
        reasons.push("transactions are open".to_owned());
    }
    if !backlog.is_quiet() {
        reasons.push("a minute must pass without new messages".to_owned());
    }

    reasons
}
