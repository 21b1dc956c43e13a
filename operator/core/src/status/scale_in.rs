//! Reports the removal of a broker group: its progress, and what the user has to do.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{DEADLINE_EXCEEDED, LONG_WAIT_SECONDS, list};
use crate::api::{RocketClusterStatus, ScaleInStatus, ScaleInStep};
use crate::plan::ReconcilePlan;
use crate::plan::scaling::{ScaleInBlockingBacklog, ScaleInProgress};

/// The reason of the `Progressing` condition while a broker group is being removed.
pub(super) const SCALING_IN: &str = "ScalingIn";
/// The reason of the `Degraded` condition when a broker group cannot be removed until the user
/// intervenes.
pub(super) const BLOCKED: &str = "ScaleInBlocked";
/// How long offline consumers may delay the removal of a broker group before the removal is
/// reported as blocked. Consumers that are merely restarting are back within this time.
const BLOCKED_AFTER_SECONDS: i64 = 30;

/// The advice that the user gets when a broker group is being removed, but no consumer reads the
/// group's remaining messages.
pub const REMEDY: &str =
    "start the consumers, or list the consumer groups and topics to ignore in spec.broker.scaleIn";

/// Returns the value of `status.scaleIn`. Its `progressed` timestamp changes only when the scale-in
/// makes progress: it moves on to another broker group or another step, or the number of unread
/// messages falls.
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

/// Rounds a message count up to two significant digits, so that the status does not change with
/// every message.
pub(super) fn round_up(messages: i64) -> i64 {
    let digits = messages.checked_ilog10().unwrap_or(0);
    let step = 10_i64.pow(digits.saturating_sub(1));
    messages.saturating_add(step - 1) / step * step
}

/// Returns the reason and message for the condition `Degraded` if the removal of a broker group
/// takes too long or waits for the user. `scale_in_status` is the new value of `status.scaleIn`.
pub(super) fn degraded_reason(
    plan: &ReconcilePlan,
    scale_in_status: Option<&ScaleInStatus>,
    now: &Time,
) -> Option<(&'static str, String)> {
    let scale_in = plan.scaling.scale_in.as_ref()?;
    let scale_in_status = scale_in_status?;

    // A refused removal is reported at once, because the user has to apply the remedy.
    if scale_in.is_refused
        && let Some(remedy) = &scale_in.remedy
    {
        return Some((
            BLOCKED,
            format!("{}. Remedy: {remedy}", scale_in_status.message),
        ));
    }

    // A removal is *stuck* if the broker group still has a backlog that no consumer reads. Report
    // that after `BLOCKED_AFTER_SECONDS` without progress.
    let seconds_without_progress = now.0.as_second() - scale_in_status.progressed.0.as_second();
    let is_stuck = scale_in
        .backlog
        .as_ref()
        .is_some_and(ScaleInBlockingBacklog::is_stuck);
    if is_stuck && seconds_without_progress >= BLOCKED_AFTER_SECONDS {
        return Some((BLOCKED, format!("{}: {REMEDY}", scale_in_status.message)));
    }

    // Any other wait is reported only after `LONG_WAIT_SECONDS` without progress.
    let minutes = LONG_WAIT_SECONDS / 60;
    (seconds_without_progress >= LONG_WAIT_SECONDS).then(|| {
        let remedy = scale_in
            .remedy
            .as_ref()
            .map(|remedy| format!(". Remedy: {remedy}"));
        let message = format!(
            "no progress for more than {minutes} minutes: {}{}",
            scale_in_status.message,
            remedy.unwrap_or_default()
        );
        (DEADLINE_EXCEEDED, message)
    })
}

/// Describes the current step in the removal of a broker group, and what that step waits for. The
/// text contains no message counts, so that the status does not change with every consumed message.
pub fn message(scale_in: &ScaleInProgress) -> String {
    let group = &scale_in.group;
    if scale_in.is_refused
        && let Some(why) = &scale_in.waiting
    {
        return format!("{group} is not removed: {why}");
    }

    // If the plan states why the removal waits, report only that reason. Otherwise describe the
    // backlog of unread messages.
    let reasons = match (&scale_in.waiting, &scale_in.backlog) {
        (Some(waiting), _) => vec![waiting.clone()],
        (None, Some(backlog)) => backlog_reasons(backlog),
        (None, None) => Vec::new(),
    };
    let waiting_suffix = if reasons.is_empty() {
        String::new()
    } else {
        format!("; waiting: {}", list(&reasons))
    };

    match scale_in.step {
        ScaleInStep::MovingTopics => {
            format!(
                "{group} will be removed, and its topics are created on the other groups{waiting_suffix}"
            )
        }
        ScaleInStep::Draining => {
            format!(
                "{group} takes no new messages and will be removed when its remaining messages are consumed{waiting_suffix}"
            )
        }
        ScaleInStep::Removing => format!("{group} is being removed"),
    }
}

/// Returns short sentences that say why the removal of a broker group has to wait. The reasons are
/// the unread messages in `backlog`, and recently arrived messages.
fn backlog_reasons(backlog: &ScaleInBlockingBacklog) -> Vec<String> {
    let unread = &backlog.0;
    let mut reasons = Vec::new();

    // List first the reasons that need action by the user: consumer groups that are offline, and
    // topics that no consumer group reads.
    for group in unread.groups.iter().filter(|group| !group.online) {
        reasons.push(format!(
            "consumer group {} is offline and has messages to read",
            group.group
        ));
    }

    // `unread.topics` lists the topics that no consumer group reads.
    for topic in unread.topics.keys() {
        reasons.push(format!(
            "no consumer group reads the messages of topic {topic}"
        ));
    }

    // The remaining reasons go away by themselves.
    let online_groups: Vec<String> = unread
        .groups
        .iter()
        .filter(|group| group.online)
        .map(|group| group.group.clone())
        .collect();
    if !online_groups.is_empty() {
        reasons.push(format!("consumers are reading ({})", list(&online_groups)));
    }
    if unread.delayed > 0 {
        reasons.push("delayed messages are not due yet".to_owned());
    }

    // Half messages belong to transactions that are neither committed nor rolled back.
    if unread.half > 0 {
        reasons.push("transactions are open".to_owned());
    }
    if !backlog.is_quiet() {
        reasons.push("a minute must pass without new messages".to_owned());
    }

    reasons
}
