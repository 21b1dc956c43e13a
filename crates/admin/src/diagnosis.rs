//! Why a consumer group does not consume, or not everything.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocol::body::{ConsumerRunningInfo, MessageModel, MessageQueue, SubscriptionData};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use serde::Serialize;

use crate::progress::QueueProgressRow;
use crate::trend::{ConsumerGroupTrend, ConsumerPace, DeadLetterSummary, MIN_PACE_WINDOW};

/// A consumer that has done nothing for this time although it could is reported (upstream:
/// `ConsumerRunningInfo.analyzeProcessQueue`).
const IDLE_MS: i64 = 60_000;
/// Names that a finding lists.
const MAX_NAMED: usize = 6;

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ConsumerDiagnosisSeverity {
    /// Messages are not consumed because of this.
    Problem,
    /// This can be intended.
    Note,
}

/// One reason. `{}` in `text` stands for the next of `values`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsumerDiagnosisFinding {
    /// A stable name for scripts, such as `noMember`.
    pub reason: &'static str,
    /// How much it matters.
    pub level: ConsumerDiagnosisSeverity,
    /// The English sentence, which is also the key of its translations.
    pub text: &'static str,
    /// What the sentence names.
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

/// All sentences, for translations.
pub const DIAGNOSIS_TEXTS: &[&str] = &[
    SILENT,
    OFFLINE,
    DISABLED,
    DIFFERENT,
    UNREAD,
    IDLE,
    UNLOCKED,
    FAILING,
    FAILED,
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
const FAILING: &str = "{} gets the same message of {} again and again, because its code fails. With ordered consumption, the queue waits for it.";
const FAILED: &str = "{} fails to consume messages of {}. They come again later, and become dead letters after too many failures.";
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

pub(crate) struct ConsumerDiagnosisInput<'a> {
    pub(crate) now_ms: i64,
    pub(crate) trend: ConsumerGroupTrend,
    pub(crate) dead_letters: DeadLetterSummary,
    pub(crate) model: Option<MessageModel>,
    /// Connected clients, with their own reports; `None` if a client gives none, as those that
    /// speak gRPC. `None` as a whole if no broker has answered.
    pub(crate) running_info_by_client: Option<&'a BTreeMap<String, Option<ConsumerRunningInfo>>>,
    /// Brokers on which the group must not consume.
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

/// Some names, and how many more there are.
fn list(names: impl IntoIterator<Item = String>) -> String {
    let names: Vec<String> = names.into_iter().collect();
    let mut text = names[..names.len().min(MAX_NAMED)].join(", ");
    if names.len() > MAX_NAMED {
        text += &format!(" + {}", names.len() - MAX_NAMED);
    }
    text
}

fn name(queue: &MessageQueue) -> String {
    format!("{} {}:{}", queue.topic, queue.broker_name, queue.queue_id)
}

pub(crate) fn findings(evidence: &ConsumerDiagnosisInput<'_>) -> Vec<ConsumerDiagnosisFinding> {
    use ConsumerDiagnosisSeverity::{Note, Problem};

    let mut found = Vec::new();
    if !evidence.consume_disabled_brokers.is_empty() {
        let brokers = list(evidence.consume_disabled_brokers.iter().cloned());
        found.push(finding("disabled", Problem, DISABLED, [brokers]));
    }
    if !evidence.unresponsive_brokers.is_empty() {
        let brokers = list(evidence.unresponsive_brokers.iter().cloned());
        found.push(finding("brokerSilent", Problem, SILENT, [brokers]));
    }
    let Some(members) = evidence.running_info_by_client else {
        return found;
    };
    if members.is_empty() {
        found.push(finding("noMember", Problem, OFFLINE, []));
    }
    found.extend(different_subscriptions(members));
    found.extend(unread(evidence, members));
    for (client, info) in members {
        if let Some(info) = info {
            stuck(evidence, client, info, &mut found);
        }
    }
    for subscription in evidence.subscriptions {
        let wanted = &subscription.tags_set;
        let newest = evidence.newest_tags_by_topic.get(&subscription.topic);
        if let Some(newest) = newest.filter(|newest| !newest.is_empty())
            && subscription.expression_type == "TAG"
            && !wanted.is_empty()
            && !wanted.contains("*")
            && !newest.iter().any(|tag| wanted.contains(tag))
        {
            let have: BTreeSet<String> = newest
                .iter()
                .map(|tag| if tag.is_empty() { "–" } else { tag }.to_owned())
                .collect();
            let values = [
                subscription.topic.clone(),
                list(wanted.iter().cloned()),
                list(have),
            ];
            found.push(finding("filtered", Note, FILTERED, values));
        }
    }
    if !members.is_empty() && evidence.model != Some(MessageModel::Broadcasting) {
        pace(evidence, &mut found);
    }
    failures(evidence, &mut found);
    found.sort_by_key(|finding| finding.level != Problem);
    found
}

fn is_retry(row: &QueueProgressRow) -> bool {
    row.queue.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
}

/// The age of the oldest message that waits, if that is more than the delay of a commit explains.
pub(crate) fn longest_wait_ms(queues: &[QueueProgressRow]) -> Option<i64> {
    let behind = queues.iter().filter(|row| row.lag > 0 && !is_retry(row));
    let longest = behind.filter_map(|row| row.lag_ms).max()?;
    (Duration::from_millis(longest.unsigned_abs()) > MIN_PACE_WINDOW).then_some(longest)
}

pub(crate) fn has_recent_retries(queues: &[QueueProgressRow], now_ms: i64) -> bool {
    let is_recent = |at: i64| now_ms - at < IDLE_MS;
    let mut retries = queues.iter().filter(|row| is_retry(row));
    retries.any(|row| row.lag > 0 || row.last_consumed_ms.is_some_and(is_recent))
}

fn rate_text(per_second: Option<f64>) -> String {
    let rate = per_second.unwrap_or(0.0);
    format!("{rate:.*}", usize::from(rate < 100.0))
}

/// What the offsets say about connected members. This needs no report of theirs.
fn pace(evidence: &ConsumerDiagnosisInput<'_>, found: &mut Vec<ConsumerDiagnosisFinding>) {
    use ConsumerDiagnosisSeverity::{Note, Problem};

    let trend = evidence.trend;
    let rates = [trend.consumed_per_second, trend.produced_per_second].map(rate_text);
    let is_explained = found.iter().any(|finding| finding.level == Problem);
    let waited = longest_wait_ms(evidence.queues).map(|ms| (ms / 1000).to_string());
    match (trend.pace, waited) {
        (ConsumerPace::Slow, _) => found.push(finding("slow", Problem, SLOW, rates)),
        (ConsumerPace::CatchingUp, _) => {
            found.push(finding("catchingUp", Note, CATCHING_UP, rates));
        }
        _ if is_explained => {}
        (ConsumerPace::Stalled, _) => found.push(finding("stalled", Problem, STALLED, [])),
        (ConsumerPace::Unknown, Some(waited)) => {
            found.push(finding("behind", Note, BEHIND, [waited]));
        }
        (ConsumerPace::Unknown | ConsumerPace::KeepingUp, _) => {
            let is_held = |row: &&QueueProgressRow| {
                row.moved == Some(false) && row.lag_ms.is_some_and(|ms| ms > IDLE_MS)
            };
            let held = evidence.queues.iter().filter(is_held);
            let held: Vec<String> = held.map(|row| name(&row.queue)).collect();
            if !held.is_empty() {
                found.push(finding("offsetHeld", Note, HELD, [list(held)]));
            }
        }
    }
}

/// Retries and dead letters.
fn failures(evidence: &ConsumerDiagnosisInput<'_>, found: &mut Vec<ConsumerDiagnosisFinding>) {
    use ConsumerDiagnosisSeverity::{Note, Problem};

    if evidence.trend.retries_often && found.iter().all(|known| known.reason != "failing") {
        let rate = rate_text(evidence.trend.retried_per_second);
        found.push(finding("failing", Problem, RETRIES_OFTEN, [rate]));
    }
    let retries = evidence.queues.iter().filter(|row| is_retry(row));
    let retries: i64 = retries.map(|row| row.lag).sum();
    if retries > 0 {
        found.push(finding("retrying", Note, RETRYING, [retries.to_string()]));
    }
    let count = [evidence.dead_letters.count.to_string()];
    if evidence.dead_letters.is_recent(evidence.now_ms) {
        found.push(finding("deadLetters", Problem, NEW_DEAD_LETTERS, count));
    } else if evidence.dead_letters.count > 0 {
        found.push(finding("deadLetters", Note, OLD_DEAD_LETTERS, count));
    }
}

fn different_subscriptions(
    members: &BTreeMap<String, Option<ConsumerRunningInfo>>,
) -> Option<ConsumerDiagnosisFinding> {
    let mut topics: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
    let reports: Vec<&ConsumerRunningInfo> = members.values().flatten().collect();
    for subscription in reports.iter().flat_map(|info| &info.subscription_set) {
        *topics
            .entry(&subscription.topic)
            .or_default()
            .entry(&subscription.sub_string)
            .or_default() += 1;
    }
    let (topic, expressions) = topics.into_iter().find(|(topic, expressions)| {
        // Members that do not subscribe to the topic at all count, too.
        !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
            && expressions.values().max() != Some(&reports.len())
    })?;
    let missing = reports.len() - expressions.values().sum::<usize>();
    let nothing = (missing > 0).then(|| format!("– ({missing})"));
    let texts = expressions
        .iter()
        .map(|(expression, count)| format!("{expression} ({count})"));
    let values = [topic.to_owned(), list(texts.chain(nothing))];
    Some(finding(
        "differentSubscriptions",
        ConsumerDiagnosisSeverity::Problem,
        DIFFERENT,
        values,
    ))
}

/// Queues without a member, and members without a queue. Only complete reports can tell.
fn unread(
    evidence: &ConsumerDiagnosisInput<'_>,
    members: &BTreeMap<String, Option<ConsumerRunningInfo>>,
) -> Vec<ConsumerDiagnosisFinding> {
    let reports: Option<Vec<&ConsumerRunningInfo>> = members.values().map(Option::as_ref).collect();
    let Some(reports) = reports.filter(|reports| !reports.is_empty()) else {
        return Vec::new();
    };
    // A member that is given its queues with `assign()` reports neither them nor a subscription.
    let assigns = |info: &&ConsumerRunningInfo| info.subscription_set.is_empty();
    if evidence.model == Some(MessageModel::Broadcasting) || reports.iter().any(assigns) {
        return Vec::new();
    }
    let queues_of = |info: &ConsumerRunningInfo| {
        let popped = info.mq_pop_table.iter().flat_map(|table| table.keys());
        info.mq_table
            .keys()
            .chain(popped)
            .cloned()
            .collect::<BTreeSet<_>>()
    };
    let read: BTreeSet<MessageQueue> = reports.iter().flat_map(|info| queues_of(info)).collect();
    let mut found = Vec::new();
    let alone: Vec<String> = evidence
        .queues
        .iter()
        .filter(|queue| !read.contains(&queue.queue))
        .map(|queue| name(&queue.queue))
        .collect();
    if !alone.is_empty() {
        found.push(finding(
            "queueWithoutMember",
            ConsumerDiagnosisSeverity::Problem,
            UNREAD,
            [list(alone)],
        ));
    }
    let idle: Vec<String> = members
        .iter()
        .filter(|(_, info)| {
            let info = info.as_ref();
            info.is_some_and(|info| {
                queues_of(info)
                    .iter()
                    .all(|q| q.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX))
            })
        })
        .map(|(client, _)| client.clone())
        .collect();
    if !idle.is_empty() && idle.len() < members.len() {
        found.push(finding(
            "memberWithoutQueue",
            ConsumerDiagnosisSeverity::Note,
            IDLE,
            [list(idle)],
        ));
    }
    found
}

/// What one member cannot continue with.
fn stuck(
    evidence: &ConsumerDiagnosisInput<'_>,
    client: &str,
    info: &ConsumerRunningInfo,
    found: &mut Vec<ConsumerDiagnosisFinding>,
) {
    let property = |name: &str| info.properties.get(name).map(String::as_str);
    if property("PROP_CONSUME_TYPE") != Some("CONSUME_PASSIVELY") {
        return;
    }
    let in_order = property("PROP_CONSUMEORDERLY") == Some("true");
    let since = |at: i64| evidence.now_ms - at;
    let mut unlocked = Vec::new();
    let mut failing = Vec::new();
    let mut failed = Vec::new();
    let mut blocked = Vec::new();
    let mut paused = Vec::new();
    for (queue, state) in info.mq_table.iter() {
        let known = evidence.queues.iter().find(|known| known.queue == *queue);
        let (lag, moved) = known.map_or((0, None), |known| (known.lag, known.moved));
        let fails = info
            .status_table
            .get(&queue.topic)
            .is_some_and(|status| status.consume_failed_tps > 0.0);
        if in_order && !state.locked {
            unlocked.push((queue, since(state.last_lock_timestamp)));
        } else if in_order && fails && lag > 0 && moved == Some(false) {
            failing.push((queue, 0));
        } else if state.cached_msg_count > 0 && since(state.last_consume_timestamp) > IDLE_MS {
            blocked.push((queue, since(state.last_consume_timestamp)));
        } else if lag > 0
            && state.cached_msg_count == 0
            && since(state.last_pull_timestamp) > IDLE_MS
        {
            paused.push((queue, since(state.last_pull_timestamp)));
        } else if !in_order && fails {
            failed.push((queue, 0));
        }
    }
    let cases = [
        ("locked", UNLOCKED, unlocked),
        ("retryingTheSame", FAILING, failing),
        ("failing", FAILED, failed),
        ("blocked", BLOCKED, blocked),
        ("paused", PAUSED, paused),
    ];
    for (reason, text, queues) in cases {
        let Some(longest) = queues.iter().map(|(_, ms)| *ms).max() else {
            continue;
        };
        let mut values = vec![
            client.to_owned(),
            list(queues.iter().map(|(queue, _)| name(queue))),
        ];
        if text.matches("{}").count() > values.len() {
            values.push((longest / 1000).to_string());
        }
        // A member with a backlog may leave a queue alone while it works on the others.
        let is_busy = matches!(
            evidence.trend.pace,
            ConsumerPace::Slow | ConsumerPace::CatchingUp
        );
        found.push(ConsumerDiagnosisFinding {
            reason,
            level: if text == BLOCKED && is_busy {
                ConsumerDiagnosisSeverity::Note
            } else {
                ConsumerDiagnosisSeverity::Problem
            },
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
    fn a_queue_that_waits_for_a_slow_member_is_not_the_diagnosis() {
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
    fn who_reads_what() {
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
        // A member that does not report may read anything.
        assert!(reasons(&[("c1", Some(member(&[0], "*"))), ("c2", None)], &queues).is_empty());
    }

    #[test]
    fn a_silent_broker_is_a_reason() {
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
    fn a_member_that_cannot_continue() {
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
        // Nothing to read: a queue that is not asked for is no problem. Failed messages wait in
        // another topic.
        assert_eq!(
            reasons(&with(false, &asleep), &[queue(0, 0, Some(false))]),
            ["failing"]
        );
    }

    #[test]
    fn tags_that_nobody_sends() {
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
