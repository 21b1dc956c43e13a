//! Diagnoses why a consumer group consumes nothing, or only some of its messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocol::body::{ConsumerRunningInfo, MessageModel, MessageQueue, SubscriptionData};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use serde::Serialize;

use crate::progress::QueueProgressRow;
use crate::trend::{ConsumerGroupTrend, ConsumerPace, DeadLetterSummary, MIN_PACE_WINDOW};

/// How long a consumer with pending work may be idle before it is reported, in milliseconds
/// (upstream: `ConsumerRunningInfo.analyzeProcessQueue`).
const IDLE_MS: i64 = 60_000;
/// The maximum number of names that a finding lists.
const MAX_NAMED: usize = 6;

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ConsumerDiagnosisSeverity {
    /// The finding prevents messages from being consumed.
    Problem,
    /// The finding is worth knowing, but may be intended or harmless.
    Note,
}

/// One result of the diagnosis. Each `{}` in `text` is a placeholder for the next of `values`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsumerDiagnosisFinding {
    /// A stable name for scripts, such as `noMember`.
    pub reason: &'static str,
    /// The severity of the finding.
    pub level: ConsumerDiagnosisSeverity,
    /// The finding as an English sentence with placeholders. The sentence is also the key for
    /// looking up its translations.
    pub text: &'static str,
    /// The values for the placeholders in `text`.
    pub values: Vec<String>,
}

impl std::fmt::Display for ConsumerDiagnosisFinding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut values = self.values.iter().map(String::as_str);
        self.text
            .split("{}")
            .try_for_each(|part| write!(f, "{part}{}", values.next().unwrap_or_default()))
    }
}

/// The `text` of every finding that the diagnosis can produce, for use by translations.
pub const DIAGNOSIS_TEXTS: &[&str] = &[
    SILENT,
    OFFLINE,
    DISABLED,
    DIFFERENT,
    UNREAD,
    IDLE,
    UNLOCKED,
    REPEATING,
    FAILING,
    BLOCKED,
    PAUSED,
    FILTERED,
    RETRYING,
    SLOW,
    STALLED,
    CATCHING_UP,
    BEHIND,
    HELD,
    RETRIES_OFTEN,
    NEW_DEAD_LETTERS,
    OLD_DEAD_LETTERS,
];

const SILENT: &str =
    "There is no response from {}. If it is down, its messages cannot be consumed.";
const OFFLINE: &str = "No member is connected, so nobody consumes.";
const DISABLED: &str = "Consuming is switched off for this group on {} (consumeEnable=false).";
const DIFFERENT: &str = "Members subscribe differently to {}: {}. Brokers use only the latest subscription, so members lose messages. Use another group for each subscription.";
const UNREAD: &str = "No member reads {}. Members may still be dividing the queues among themselves; if this stays, some of them see different members or brokers.";
const IDLE: &str = "{} has no queue: there are more members than queues. Add queues to the topic, or remove members.";
const UNLOCKED: &str = "{} consumes in order, but does not hold the lock of {}. Another member may still have it, for at most a minute.";
const REPEATING: &str = "{} gets the same message of {} again and again, because its code fails. With ordered consumption, the queue waits for it.";
const FAILING: &str = "{} fails to consume messages of {}. They are redelivered later, and become dead letters after too many failures.";
const BLOCKED: &str =
    "{} has messages of {}, but has finished none for {} s. Its code hangs or is very slow.";
const PAUSED: &str =
    "{} has not asked for messages of {} for {} s. It is paused, or is waiting for its own code.";
const FILTERED: &str = "None of the newest messages of {} has a tag that the group wants. It wants {}; the messages have {}.";
const RETRYING: &str = "Failed messages that wait to be consumed again: {}.";
const SLOW: &str = "The group is slower than its producers: it consumes {} messages a second, and they send {}. Add members or threads, make its code faster, or check its quota.";
const STALLED: &str = "Members are connected and messages wait, but no offset is committed. Their code hangs, or does not acknowledge messages.";
const CATCHING_UP: &str =
    "The group is catching up: it consumes {} messages a second, and its producers send {}.";
const BEHIND: &str =
    "The oldest message has waited for {} s. It is not clear yet whether the group is catching up.";
const HELD: &str = "The offset of {} does not move. One message that is not acknowledged holds it, even if later ones are done.";
const RETRIES_OFTEN: &str = "Consumers fail with many messages: {} a second are retried. They become dead letters after too many failures.";
const NEW_DEAD_LETTERS: &str = "The group has given up on a message in the last ten minutes. Dead letters: {}. Fix the consumer, then resend them.";
const OLD_DEAD_LETTERS: &str = "Dead letters from earlier failures: {}.";

/// The facts about a consumer group that the diagnosis is based on.
pub(crate) struct ConsumerDiagnosisInput<'a> {
    pub(crate) now_ms: i64,
    pub(crate) trend: ConsumerGroupTrend,
    pub(crate) dead_letters: DeadLetterSummary,
    pub(crate) model: Option<MessageModel>,
    /// The connected clients, each with its `ConsumerRunningInfo`. The info is `None` if the client
    /// does not provide one, as is the case for gRPC clients. The whole map is `None` if no broker
    /// has responded.
    pub(crate) running_info_by_client: Option<&'a BTreeMap<String, Option<ConsumerRunningInfo>>>,
    /// The brokers on which consumption is disabled for the group.
    pub(crate) consume_disabled_brokers: &'a [String],
    /// Brokers that have not answered.
    pub(crate) unresponsive_brokers: &'a [String],
    pub(crate) queues: &'a [QueueProgressRow],
    pub(crate) subscriptions: &'a [SubscriptionData],
    /// The tags of some of the newest messages, by topic.
    pub(crate) newest_tags_by_topic: &'a BTreeMap<String, Vec<String>>,
}

fn finding<const N: usize>(
    reason: &'static str,
    level: ConsumerDiagnosisSeverity,
    text: &'static str,
    values: [String; N],
) -> ConsumerDiagnosisFinding {
    ConsumerDiagnosisFinding {
        reason,
        level,
        text,
        values: values.into(),
    }
}

/// Joins the first few names into a list, and appends the number of names that were omitted.
fn abbreviated_list(names: impl IntoIterator<Item = String>) -> String {
    let names: Vec<String> = names.into_iter().collect();
    let mut text = names[..names.len().min(MAX_NAMED)].join(", ");
    if names.len() > MAX_NAMED {
        text += &format!(" + {}", names.len() - MAX_NAMED);
    }
    text
}

fn queue_label(queue: &MessageQueue) -> String {
    format!("{} {}:{}", queue.topic, queue.broker_name, queue.queue_id)
}

/// Diagnoses a consumer group. Problems come before notes in the result.
pub(crate) fn findings(evidence: &ConsumerDiagnosisInput<'_>) -> Vec<ConsumerDiagnosisFinding> {
    use ConsumerDiagnosisSeverity::Problem;

    let mut findings = Vec::new();
    if !evidence.consume_disabled_brokers.is_empty() {
        let brokers = abbreviated_list(evidence.consume_disabled_brokers.iter().cloned());
        findings.push(finding("disabled", Problem, DISABLED, [brokers]));
    }
    if !evidence.unresponsive_brokers.is_empty() {
        let brokers = abbreviated_list(evidence.unresponsive_brokers.iter().cloned());
        findings.push(finding("brokerSilent", Problem, SILENT, [brokers]));
    }

    // If no broker has responded, the members are unknown and nothing more can be diagnosed.
    let Some(members) = evidence.running_info_by_client else {
        return findings;
    };
    if members.is_empty() {
        findings.push(finding("noMember", Problem, OFFLINE, []));
    }
    findings.extend(different_subscriptions(members));
    findings.extend(check_queue_assignment(evidence, members));
    for (client, info) in members {
        if let Some(info) = info {
            check_member(evidence, client, info, &mut findings);
        }
    }
    for subscription in evidence.subscriptions {
        findings.extend(check_tags(evidence, subscription));
    }

    // Check the pace (whether the group keeps up) and the failures last. These two checks read
    // `findings`, because they omit some symptoms if a cause has already been found.
    //
    // The pace is computed from the offsets that the members commit to the brokers. Broadcasting
    // members commit no offsets there, so their pace is not checked.
    if !members.is_empty() && evidence.model != Some(MessageModel::Broadcasting) {
        check_pace(evidence, &mut findings);
    }
    check_failures(evidence, &mut findings);

    // `false` sorts first, so the problems come before the notes.
    findings.sort_by_key(|finding| finding.level != Problem);
    findings
}

/// Reports a subscription whose tags match none of the newest messages of its topic.
fn check_tags(
    evidence: &ConsumerDiagnosisInput<'_>,
    subscription: &SubscriptionData,
) -> Option<ConsumerDiagnosisFinding> {
    let newest_tags = evidence.newest_tags_by_topic.get(&subscription.topic)?;
    let subscribed_tags = &subscription.tags_set;
    let filters_by_tag = subscription.expression_type == "TAG"
        && !subscribed_tags.is_empty()
        && !subscribed_tags.contains("*");
    let has_match = newest_tags.iter().any(|tag| subscribed_tags.contains(tag));
    if !filters_by_tag || newest_tags.is_empty() || has_match {
        return None;
    }

    // An empty string stands for a message without a tag, which is shown as a dash.
    let distinct_tags: BTreeSet<String> = newest_tags
        .iter()
        .map(|tag| if tag.is_empty() { "–" } else { tag }.to_owned())
        .collect();
    let values = [
        subscription.topic.clone(),
        abbreviated_list(subscribed_tags.iter().cloned()),
        abbreviated_list(distinct_tags),
    ];
    Some(finding(
        "filtered",
        ConsumerDiagnosisSeverity::Note,
        FILTERED,
        values,
    ))
}

fn is_retry(row: &QueueProgressRow) -> bool {
    row.queue.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
}

/// Returns the age of the oldest unconsumed message. Returns `None` if the message is very recent,
/// because the consumer may then have consumed it without having committed its offset yet.
pub(crate) fn longest_wait_ms(queues: &[QueueProgressRow]) -> Option<i64> {
    let lagging_queues = queues.iter().filter(|row| row.lag > 0 && !is_retry(row));
    let longest = lagging_queues.filter_map(|row| row.lag_ms).max()?;
    (Duration::from_millis(longest.unsigned_abs()) > MIN_PACE_WINDOW).then_some(longest)
}

/// Whether the consumer group has retried messages recently. That is the case if a retry message is
/// waiting, or if the group has consumed a recently stored retry message.
pub(crate) fn has_recent_retries(queues: &[QueueProgressRow], now_ms: i64) -> bool {
    let is_recent = |time_ms: i64| now_ms - time_ms < IDLE_MS;
    let mut retries = queues.iter().filter(|row| is_retry(row));
    retries.any(|row| row.lag > 0 || row.last_consumed_ms.is_some_and(is_recent))
}

/// Formats a rate, with one decimal place if it is below 100.
fn rate_text(per_second: Option<f64>) -> String {
    let rate = per_second.unwrap_or(0.0);
    format!("{rate:.*}", usize::from(rate < 100.0))
}

/// Reports whether the group's members keep up with the producers. This check uses only the
/// committed offsets, so it also works for members that provide no running info.
///
/// A group that is slow or catching up is always reported. Any other lag is reported only if
/// `findings` has no problem yet, because an earlier problem would explain the lag.
fn check_pace(evidence: &ConsumerDiagnosisInput<'_>, findings: &mut Vec<ConsumerDiagnosisFinding>) {
    use ConsumerDiagnosisSeverity::{Note, Problem};

    let trend = evidence.trend;
    let rates = [trend.consumed_per_second, trend.produced_per_second].map(rate_text);
    let has_earlier_problem = findings.iter().any(|finding| finding.level == Problem);
    let wait_seconds = longest_wait_ms(evidence.queues).map(|ms| (ms / 1000).to_string());

    match (trend.pace, wait_seconds) {
        (ConsumerPace::Slow, _) => findings.push(finding("slow", Problem, SLOW, rates)),
        (ConsumerPace::CatchingUp, _) => {
            findings.push(finding("catchingUp", Note, CATCHING_UP, rates));
        }
        _ if has_earlier_problem => {}
        (ConsumerPace::Stalled, _) => findings.push(finding("stalled", Problem, STALLED, [])),
        (ConsumerPace::Unknown, Some(wait_seconds)) => {
            findings.push(finding("behind", Note, BEHIND, [wait_seconds]));
        }
        (ConsumerPace::Unknown, None) | (ConsumerPace::KeepingUp, _) => {
            findings.extend(check_held_offsets(evidence));
        }
    }
}

/// Reports the queues whose committed offset does not move. One unacknowledged message can hold
/// back a queue's offset, even if the group as a whole keeps up.
fn check_held_offsets(evidence: &ConsumerDiagnosisInput<'_>) -> Option<ConsumerDiagnosisFinding> {
    let is_held = |row: &&QueueProgressRow| {
        let is_offset_stuck = row.moved == Some(false);
        is_offset_stuck && row.lag_ms.is_some_and(|ms| ms > IDLE_MS)
    };
    let held_queues: Vec<String> = evidence
        .queues
        .iter()
        .filter(is_held)
        .map(|row| queue_label(&row.queue))
        .collect();
    if held_queues.is_empty() {
        return None;
    }
    let values = [abbreviated_list(held_queues)];
    Some(finding(
        "offsetHeld",
        ConsumerDiagnosisSeverity::Note,
        HELD,
        values,
    ))
}

/// Reports retries and dead letters.
fn check_failures(
    evidence: &ConsumerDiagnosisInput<'_>,
    findings: &mut Vec<ConsumerDiagnosisFinding>,
) {
    use ConsumerDiagnosisSeverity::{Note, Problem};

    // Do not report the group's retry rate if an earlier finding already names a failing member.
    if evidence.trend.retries_often && findings.iter().all(|earlier| earlier.reason != "failing") {
        let rate = rate_text(evidence.trend.retried_per_second);
        findings.push(finding("failing", Problem, RETRIES_OFTEN, [rate]));
    }

    let retries: i64 = evidence
        .queues
        .iter()
        .filter(|row| is_retry(row))
        .map(|row| row.lag)
        .sum();
    if retries > 0 {
        findings.push(finding("retrying", Note, RETRYING, [retries.to_string()]));
    }

    let count = [evidence.dead_letters.count.to_string()];
    if evidence.dead_letters.is_recent(evidence.now_ms) {
        findings.push(finding("deadLetters", Problem, NEW_DEAD_LETTERS, count));
    } else if evidence.dead_letters.count > 0 {
        findings.push(finding("deadLetters", Note, OLD_DEAD_LETTERS, count));
    }
}

/// Reports the first topic for which the members of the group have different subscription
/// expressions. Members without running info are ignored.
fn different_subscriptions(
    members: &BTreeMap<String, Option<ConsumerRunningInfo>>,
) -> Option<ConsumerDiagnosisFinding> {
    // For each topic, count the members that use each expression.
    let mut counts_by_topic: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
    let running_infos: Vec<&ConsumerRunningInfo> = members.values().flatten().collect();
    for subscription in running_infos.iter().flat_map(|info| &info.subscription_set) {
        *counts_by_topic
            .entry(&subscription.topic)
            .or_default()
            .entry(&subscription.sub_string)
            .or_default() += 1;
    }

    // Find a topic on which the members disagree, ignoring retry topics. The members agree only if
    // all of them use the same expression. So they also disagree if one member does not subscribe
    // to the topic at all.
    let (topic, count_by_expression) =
        counts_by_topic
            .into_iter()
            .find(|(topic, count_by_expression)| {
                let is_unanimous = count_by_expression.values().max() == Some(&running_infos.len());
                !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) && !is_unanimous
            })?;

    // List each expression with its number of members. A dash stands for no subscription.
    let unsubscribed_count = running_infos.len() - count_by_expression.values().sum::<usize>();
    let unsubscribed_text = (unsubscribed_count > 0).then(|| format!("– ({unsubscribed_count})"));
    let texts = count_by_expression
        .iter()
        .map(|(expression, count)| format!("{expression} ({count})"));
    let values = [
        topic.to_owned(),
        abbreviated_list(texts.chain(unsubscribed_text)),
    ];
    Some(finding(
        "differentSubscriptions",
        ConsumerDiagnosisSeverity::Problem,
        DIFFERENT,
        values,
    ))
}

/// Returns the queues that a member pulls or pops from, according to its running info.
fn queues_of(info: &ConsumerRunningInfo) -> BTreeSet<MessageQueue> {
    let popped_queues = info.mq_pop_table.iter().flat_map(|table| table.keys());
    info.mq_table.keys().chain(popped_queues).cloned().collect()
}

/// Reports the queues that no member of the group reads, and the members that have no queue.
///
/// `members` holds the running info of each member. If any running info is missing, nothing is
/// reported, because that member may be reading any queue.
fn check_queue_assignment(
    evidence: &ConsumerDiagnosisInput<'_>,
    members: &BTreeMap<String, Option<ConsumerRunningInfo>>,
) -> Vec<ConsumerDiagnosisFinding> {
    let running_infos: Option<Vec<&ConsumerRunningInfo>> =
        members.values().map(Option::as_ref).collect();
    let Some(running_infos) = running_infos.filter(|running_infos| !running_infos.is_empty())
    else {
        return Vec::new();
    };

    // The check applies only if the members divide the queues among themselves. That is not the
    // case with broadcasting, or if a member chooses its queues with `assign()`. A member that uses
    // `assign()` has no subscriptions.
    let uses_assign = |info: &&ConsumerRunningInfo| info.subscription_set.is_empty();
    if evidence.model == Some(MessageModel::Broadcasting) || running_infos.iter().any(uses_assign) {
        return Vec::new();
    }

    // Report the queues that no member reads.
    let assigned_queues: BTreeSet<MessageQueue> =
        running_infos.iter().copied().flat_map(queues_of).collect();

    let mut findings = Vec::new();
    let unread_queues: Vec<String> = evidence
        .queues
        .iter()
        .filter(|row| !assigned_queues.contains(&row.queue))
        .map(|row| queue_label(&row.queue))
        .collect();
    if !unread_queues.is_empty() {
        findings.push(finding(
            "queueWithoutMember",
            ConsumerDiagnosisSeverity::Problem,
            UNREAD,
            [abbreviated_list(unread_queues)],
        ));
    }

    // A member is *idle* if it reads only queues of retry topics, or no queue at all. If only some
    // of the members are idle, the group probably has more members than queues.
    let is_idle = |info: &ConsumerRunningInfo| {
        queues_of(info)
            .iter()
            .all(|queue| queue.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX))
    };
    let idle_members: Vec<String> = members
        .iter()
        .filter(|(_, info)| info.as_ref().is_some_and(is_idle))
        .map(|(client, _)| client.clone())
        .collect();
    if !idle_members.is_empty() && idle_members.len() < members.len() {
        findings.push(finding(
            "memberWithoutQueue",
            ConsumerDiagnosisSeverity::Note,
            IDLE,
            [abbreviated_list(idle_members)],
        ));
    }
    findings
}

/// The queues in which one member of a consumer group makes no progress, grouped by cause. Each
/// queue is listed with how long it has been stuck, in milliseconds, or with 0 if that is unknown.
#[derive(Default)]
struct StuckQueues<'a> {
    /// The member consumes in order, but does not hold the queue's lock.
    unlocked: Vec<(&'a MessageQueue, i64)>,
    /// The member consumes in order, and keeps failing on the same message.
    repeating: Vec<(&'a MessageQueue, i64)>,
    /// The member consumes concurrently, and fails on messages of the queue's topic.
    failing: Vec<(&'a MessageQueue, i64)>,
    /// The member has fetched messages, but finishes none of them.
    blocked: Vec<(&'a MessageQueue, i64)>,
    /// Messages are waiting, but the member does not pull them.
    paused: Vec<(&'a MessageQueue, i64)>,
}

/// Finds the queues in which a push consumer makes no progress, from the consumer's running info.
/// Each queue is listed under the first cause that applies, with the duration of the problem in ms.
fn stuck_queues<'a>(
    evidence: &ConsumerDiagnosisInput<'_>,
    info: &'a ConsumerRunningInfo,
    is_orderly: bool,
) -> StuckQueues<'a> {
    const UNKNOWN_DURATION: i64 = 0;

    let ms_since = |time_ms: i64| evidence.now_ms - time_ms;
    let mut stuck = StuckQueues::default();

    for (queue, process_queue) in info.mq_table.iter() {
        let progress = evidence.queues.iter().find(|row| row.queue == *queue);
        let has_lag = progress.is_some_and(|row| row.lag > 0);
        let is_offset_stuck = progress.is_some_and(|row| row.moved == Some(false));
        let has_failures = info
            .status_table
            .get(&queue.topic)
            .is_some_and(|status| status.consume_failed_tps > 0.0);

        let since_lock_ms = || ms_since(process_queue.last_lock_timestamp);
        let since_consume_ms = || ms_since(process_queue.last_consume_timestamp);
        let since_pull_ms = || ms_since(process_queue.last_pull_timestamp);
        if is_orderly && !process_queue.locked {
            stuck.unlocked.push((queue, since_lock_ms()));
        } else if is_orderly && has_failures && has_lag && is_offset_stuck {
            // An orderly consumer retries a failed message in place, so the offset stays at that
            // message.
            stuck.repeating.push((queue, UNKNOWN_DURATION));
        } else if process_queue.cached_msg_count > 0 && since_consume_ms() > IDLE_MS {
            // The consumer has fetched messages, but finishes none of them.
            stuck.blocked.push((queue, since_consume_ms()));
        } else if has_lag && process_queue.cached_msg_count == 0 && since_pull_ms() > IDLE_MS {
            // Messages are waiting on the broker, but the consumer does not pull them.
            stuck.paused.push((queue, since_pull_ms()));
        } else if !is_orderly && has_failures {
            stuck.failing.push((queue, UNKNOWN_DURATION));
        }
    }
    stuck
}

/// Reports the queues in which the group member `client` makes no progress, according to its
/// running info. Only push consumers are checked.
fn check_member(
    evidence: &ConsumerDiagnosisInput<'_>,
    client: &str,
    info: &ConsumerRunningInfo,
    findings: &mut Vec<ConsumerDiagnosisFinding>,
) {
    let property = |name: &str| info.properties.get(name).map(String::as_str);
    let is_push_consumer = property("PROP_CONSUME_TYPE") == Some("CONSUME_PASSIVELY");
    if !is_push_consumer {
        return;
    }

    let is_orderly = property("PROP_CONSUMEORDERLY") == Some("true");
    let stuck = stuck_queues(evidence, info, is_orderly);

    // Each row describes one cause of stuck queues: the finding's `reason`, the finding's `text`,
    // and the affected queues, each with how long it has been stuck, in milliseconds.
    let causes = [
        ("locked", UNLOCKED, stuck.unlocked),
        ("retryingTheSame", REPEATING, stuck.repeating),
        ("failing", FAILING, stuck.failing),
        ("blocked", BLOCKED, stuck.blocked),
        ("paused", PAUSED, stuck.paused),
    ];

    // Each cause that affects at least one queue yields one finding.
    for (reason, text, queues) in causes {
        let Some(longest_ms) = queues.iter().map(|(_, ms)| *ms).max() else {
            continue;
        };

        // The first two placeholders of every text are the member and the affected queues. Some
        // texts have a third placeholder, for the longest duration in seconds.
        let mut values = vec![
            client.to_owned(),
            abbreviated_list(queues.iter().map(|(queue, _)| queue_label(queue))),
        ];
        if text.matches("{}").count() > values.len() {
            values.push((longest_ms / 1000).to_string());
        }

        // A blocked queue is normally a problem. But a group that is slow or catching up may simply
        // be busy with its other queues, so the finding is then only a note.
        let has_backlog = matches!(
            evidence.trend.pace,
            ConsumerPace::Slow | ConsumerPace::CatchingUp
        );
        let level = if text == BLOCKED && has_backlog {
            ConsumerDiagnosisSeverity::Note
        } else {
            ConsumerDiagnosisSeverity::Problem
        };
        findings.push(ConsumerDiagnosisFinding {
            reason,
            level,
            text,
            values,
        });
    }
}

#[cfg(test)]
mod tests {
    use protocol::body::{ConsumeStatus, ProcessQueueInfo};

    use super::*;

    const NOW: i64 = 1_000_000;

    fn queue(id: i32, lag: i64, moved: Option<bool>) -> QueueProgressRow {
        QueueProgressRow {
            queue: MessageQueue::new("T", "a", id),
            lag,
            moved,
            ..QueueProgressRow::default()
        }
    }

    /// A member that reads these queues without a problem.
    fn member(queues: &[i32], expression: &str) -> ConsumerRunningInfo {
        let state = ProcessQueueInfo {
            locked: true,
            last_pull_timestamp: NOW,
            last_consume_timestamp: NOW,
            ..ProcessQueueInfo::default()
        };

        ConsumerRunningInfo {
            properties: BTreeMap::from([(
                "PROP_CONSUME_TYPE".to_owned(),
                "CONSUME_PASSIVELY".to_owned(),
            )]),
            subscription_set: vec![SubscriptionData {
                topic: "T".to_owned(),
                sub_string: expression.to_owned(),
                ..SubscriptionData::default()
            }],
            mq_table: queues
                .iter()
                .map(|id| (MessageQueue::new("T", "a", *id), state.clone()))
                .collect(),
            ..ConsumerRunningInfo::default()
        }
    }

    fn reasons(
        members: &[(&str, Option<ConsumerRunningInfo>)],
        queues: &[QueueProgressRow],
    ) -> Vec<&'static str> {
        let members = members
            .iter()
            .map(|(id, info)| ((*id).to_owned(), info.clone()))
            .collect();
        let evidence = ConsumerDiagnosisInput {
            now_ms: NOW,
            trend: ConsumerGroupTrend::default(),
            dead_letters: DeadLetterSummary::default(),
            model: Some(MessageModel::Clustering),
            running_info_by_client: Some(&members),
            consume_disabled_brokers: &[],
            unresponsive_brokers: &[],
            queues,
            subscriptions: &[],
            newest_tags_by_topic: &BTreeMap::new(),
        };
        findings(&evidence)
            .iter()
            .map(|found| found.reason)
            .collect()
    }

    #[test]
    fn the_offsets_diagnose_members_that_report_nothing() {
        use ConsumerPace::{CatchingUp, KeepingUp, Slow, Stalled, Unknown};

        let diagnose = |members: usize, pace, retries_often, dead_at: Option<i64>| {
            let members = (0..members).map(|id| (id.to_string(), None)).collect();
            let waiting = QueueProgressRow {
                lag_ms: Some(90_000),
                ..queue(0, 1_024, Some(false))
            };
            findings(&ConsumerDiagnosisInput {
                now_ms: NOW,
                trend: ConsumerGroupTrend {
                    produced_per_second: Some(11.0),
                    consumed_per_second: Some(5.5),
                    retried_per_second: Some(2.0),
                    pace,
                    retries_often,
                },
                dead_letters: DeadLetterSummary {
                    count: dead_at.map_or(0, |_| 3),
                    newest_ms: dead_at,
                },
                model: Some(MessageModel::Clustering),
                running_info_by_client: Some(&members),
                consume_disabled_brokers: &[],
                unresponsive_brokers: &[],
                queues: &[waiting],
                subscriptions: &[],
                newest_tags_by_topic: &BTreeMap::new(),
            })
        };
        let summary = |found: Vec<ConsumerDiagnosisFinding>| {
            let texts = found.iter().map(|f| format!("{:?} {}", f.level, f.reason));
            texts.collect::<Vec<_>>().join(", ")
        };
        assert_eq!(diagnose(1, Slow, false, None)[0].values, ["5.5", "11.0"]);
        for (members, pace, expected) in [
            (1, Slow, "Problem slow"),
            (1, Stalled, "Problem stalled"),
            (0, Stalled, "Problem noMember"),
            (1, CatchingUp, "Note catchingUp"),
            (1, Unknown, "Note behind"),
            (1, KeepingUp, "Note offsetHeld"),
        ] {
            assert_eq!(summary(diagnose(members, pace, false, None)), expected);
        }
        assert_eq!(
            summary(diagnose(1, CatchingUp, true, Some(NOW))),
            "Problem failing, Problem deadLetters, Note catchingUp"
        );
        assert_eq!(
            summary(diagnose(0, Stalled, false, Some(0))),
            "Problem noMember, Note deadLetters"
        );
    }

    #[test]
    fn a_blocked_queue_is_only_a_note_if_the_member_is_slow() {
        let mut info = member(&[0], "*");
        for queue in info.mq_table.values_mut() {
            (queue.cached_msg_count, queue.last_consume_timestamp) = (3, NOW - 90_000);
        }
        let found = findings(&ConsumerDiagnosisInput {
            now_ms: NOW,
            trend: ConsumerGroupTrend {
                pace: ConsumerPace::Slow,
                ..ConsumerGroupTrend::default()
            },
            dead_letters: DeadLetterSummary::default(),
            model: None,
            running_info_by_client: Some(&BTreeMap::from([("c".to_owned(), Some(info))])),
            consume_disabled_brokers: &[],
            unresponsive_brokers: &[],
            queues: &[],
            subscriptions: &[],
            newest_tags_by_topic: &BTreeMap::new(),
        });
        let reasons = Vec::from_iter(found.iter().map(|finding| finding.reason));
        assert_eq!(reasons, ["slow", "blocked"]);
    }

    #[test]
    fn unassigned_queues_and_idle_members_are_reported() {
        let queues = [queue(0, 5, None), queue(1, 0, None)];
        assert_eq!(reasons(&[], &queues), ["noMember"]);
        assert!(reasons(&[("c1", Some(ConsumerRunningInfo::default()))], &queues).is_empty());
        assert!(reasons(&[("c1", Some(member(&[0, 1], "*")))], &queues).is_empty());
        assert_eq!(
            reasons(&[("c1", Some(member(&[0], "*")))], &queues),
            ["queueWithoutMember"]
        );
        let two = |second| [("c1", Some(member(&[0, 1], "*"))), ("c2", second)];
        assert_eq!(
            reasons(&two(Some(member(&[], "*"))), &queues),
            ["memberWithoutQueue"]
        );
        // A member that sends no running info might be reading any queue, so nothing is reported.
        assert!(reasons(&[("c1", Some(member(&[0], "*"))), ("c2", None)], &queues).is_empty());
    }

    #[test]
    fn an_unresponsive_broker_is_reported() {
        let evidence = ConsumerDiagnosisInput {
            now_ms: NOW,
            trend: ConsumerGroupTrend::default(),
            dead_letters: DeadLetterSummary::default(),
            model: None,
            running_info_by_client: None,
            consume_disabled_brokers: &[],
            unresponsive_brokers: &["broker-1".to_owned()],
            queues: &[],
            subscriptions: &[],
            newest_tags_by_topic: &BTreeMap::new(),
        };
        let found = findings(&evidence);
        assert_eq!((found.len(), found[0].reason), (1, "brokerSilent"));
        assert_eq!(found[0].to_string(), SILENT.replace("{}", "broker-1"));
    }

    #[test]
    fn members_that_subscribe_differently_are_found() {
        let queues = [queue(0, 0, None), queue(1, 0, None)];
        let members = [
            ("c1", Some(member(&[0], "A"))),
            ("c2", Some(member(&[1], "B"))),
        ];
        assert_eq!(reasons(&members, &queues), ["differentSubscriptions"]);
        let mut other = member(&[1], "A");
        other.subscription_set[0].topic = "U".to_owned();
        let members = [("c1", Some(member(&[0], "A"))), ("c2", Some(other))];
        assert_eq!(reasons(&members, &queues), ["differentSubscriptions"]);
    }

    #[test]
    fn a_stuck_member_is_reported() {
        let with = |ordered: bool, change: &dyn Fn(&mut ProcessQueueInfo)| {
            let mut info = member(&[0], "*");
            info.mq_table.values_mut().for_each(change);
            info.properties
                .insert("PROP_CONSUMEORDERLY".to_owned(), ordered.to_string());
            info.status_table.insert(
                "T".to_owned(),
                ConsumeStatus {
                    consume_failed_tps: 1.0,
                    ..ConsumeStatus::default()
                },
            );
            [("c1", Some(info))]
        };

        let still = [queue(0, 9, Some(false))];
        assert_eq!(
            reasons(&with(true, &|q| q.locked = false), &still),
            ["locked"]
        );
        assert_eq!(reasons(&with(true, &|_| ()), &still), ["retryingTheSame"]);

        let hanging = |q: &mut ProcessQueueInfo| {
            q.cached_msg_count = 3;
            q.last_consume_timestamp = NOW - 90_000;
        };
        assert_eq!(reasons(&with(false, &hanging), &still), ["blocked"]);

        let asleep = |q: &mut ProcessQueueInfo| q.last_pull_timestamp = NOW - 90_000;
        assert_eq!(reasons(&with(false, &asleep), &still), ["paused"]);
        // An empty queue that is not pulled is not reported as paused. The member's failures are
        // still reported, because failed messages wait in the retry topic, not in this queue.
        assert_eq!(
            reasons(&with(false, &asleep), &[queue(0, 0, Some(false))]),
            ["failing"]
        );
    }

    #[test]
    fn subscribed_tags_that_match_no_message_are_reported() {
        let wants = |tag: &str| {
            let subscription = SubscriptionData {
                topic: "T".to_owned(),
                tags_set: BTreeSet::from([tag.to_owned()]),
                ..SubscriptionData::default()
            };
            let evidence = ConsumerDiagnosisInput {
                now_ms: NOW,
                trend: ConsumerGroupTrend::default(),
                dead_letters: DeadLetterSummary::default(),
                model: None,
                running_info_by_client: Some(&BTreeMap::from([("c".to_owned(), None)])),
                consume_disabled_brokers: &[],
                unresponsive_brokers: &[],
                queues: &[],
                subscriptions: &[subscription],
                newest_tags_by_topic: &BTreeMap::from([(
                    "T".to_owned(),
                    vec!["A".to_owned(), String::new()],
                )]),
            };
            findings(&evidence)
        };
        assert!(wants("A").is_empty() && wants("*").is_empty());
        assert_eq!(wants("B")[0].values, ["T", "B", "A, –"]);
    }
}
