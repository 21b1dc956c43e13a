//! Messages that brokers hold back: until their delivery time, or until their transaction is
//! decided.

use std::collections::BTreeMap;

use admin::{SCHEDULE_TOPIC, UnresponsiveBrokers};
use serde::Serialize;

use crate::cache::{BrokerStatusReport, HALF_TOPIC, PendingMessageStats};

#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PendingMessagesPage {
    /// Whether any broker supports timer messages. `None` means that this is unknown: some brokers
    /// have not responded, and none of the others supports timer messages.
    pub(crate) timers: Option<bool>,
    /// The counts of timer messages, by topic. `None` if no broker has reported such messages and
    /// at least one broker has not responded.
    pub(crate) topics: Option<Vec<TimerMessagesByTopicRow>>,
    /// The counts of delayed messages, by delay level. Levels without messages are left out. `None`
    /// if no broker has reported such messages and at least one broker has not responded.
    pub(crate) levels: Option<Vec<DelayLevelRow>>,
    pub(crate) transactions: Vec<PendingTransactionsRow>,
    #[serde(flatten)]
    pub(crate) missing: UnresponsiveBrokers,
    pub(crate) delay_topic: &'static str,
    pub(crate) half_topic: &'static str,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimerMessagesByTopicRow {
    pub(crate) name: String,
    /// The number of waiting messages, summed over all brokers. `None` if a broker has not
    /// responded.
    pub(crate) messages: Option<i64>,
}

#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DelayLevelRow {
    pub(crate) level: u32,
    /// The delay of the level, such as `10s`, or `None` if no broker reports it.
    pub(crate) delay: Option<String>,
    /// The number of waiting messages, summed over all brokers. `None` if a broker has not
    /// responded.
    pub(crate) messages: Option<i64>,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PendingTransactionsRow {
    pub(crate) broker: String,
    /// The number of undecided transactions, or `None` if the broker has not responded.
    pub(crate) open: Option<i64>,
    /// Whether `open` is only an upper bound. Apache's brokers report only how many half messages
    /// follow the oldest undecided half message. Some of those later messages may already be
    /// committed or rolled back.
    pub(crate) is_upper_bound: bool,
}

/// The reason why the data of a master is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingDataReason {
    /// The master refused a request, for example because the user has no permission.
    Refused,
    /// The master has not responded.
    NoResponse,
}

/// The status report and the pending message statistics of a master, or the reason why they are
/// missing.
pub(crate) type PendingStatsResult<'a> =
    Result<(&'a BrokerStatusReport, &'a PendingMessageStats), MissingDataReason>;

/// Builds the page of messages that are waiting for delivery. `brokers` has the name and the data
/// of each master.
///
/// The page sums timer messages by topic and delayed messages by level. It lists undecided
/// transactions by broker.
pub(crate) fn page(brokers: &[(String, PendingStatsResult<'_>)]) -> PendingMessagesPage {
    let mut timer_counts_by_topic: BTreeMap<&str, i64> = BTreeMap::new();
    let mut totals_by_level = BTreeMap::new();
    let mut supports_timers = false;
    let mut page = PendingMessagesPage {
        delay_topic: SCHEDULE_TOPIC,
        half_topic: HALF_TOPIC,
        ..PendingMessagesPage::default()
    };

    for (name, responses) in brokers {
        let (report, pending) = match responses {
            Ok(responses) => responses,
            Err(reason) => {
                let is_refused = *reason == MissingDataReason::Refused;
                page.missing.add(name, is_refused);

                // Without a response, the broker's number of transactions is unknown.
                page.transactions.push(PendingTransactionsRow {
                    broker: name.clone(),
                    open: None,
                    is_upper_bound: false,
                });
                continue;
            }
        };

        supports_timers |= pending.timer_message_count_by_topic.is_some();
        for (topic, count) in pending.timer_message_count_by_topic.iter().flatten() {
            *timer_counts_by_topic.entry(topic).or_default() += count;
        }

        add_delayed_messages(&mut totals_by_level, report, pending);
        page.transactions
            .extend(open_transactions(name, report, pending));
    }

    // If a broker has not responded, the rows are still listed, but their sums are unknown.
    let have_all_responded = page.missing.silent.is_empty();
    let topic_rows: Vec<TimerMessagesByTopicRow> = timer_counts_by_topic
        .into_iter()
        .filter(|(_, message_count)| *message_count > 0)
        .map(|(name, message_count)| TimerMessagesByTopicRow {
            name: name.to_owned(),
            messages: have_all_responded.then_some(message_count),
        })
        .collect();
    let level_rows: Vec<DelayLevelRow> = totals_by_level
        .into_iter()
        .filter(|(_, total)| total.message_count > 0)
        .map(|(level, total)| DelayLevelRow {
            level,
            delay: total.delay,
            messages: have_all_responded.then_some(total.message_count),
        })
        .collect();

    // Each of the three fields below is `None` if its value is unknown. The value is known if some
    // broker has reported something (support for timers, or a row). An empty result is known only
    // if all brokers have responded.
    let is_known = |has_found_any: bool| has_found_any || have_all_responded;
    page.timers = is_known(supports_timers).then_some(supports_timers);
    page.topics = is_known(!topic_rows.is_empty()).then_some(topic_rows);
    page.levels = is_known(!level_rows.is_empty()).then_some(level_rows);
    page
}

/// The waiting messages of one delay level, on all brokers.
#[derive(Default)]
struct DelayLevelTotal {
    /// The delay of the level, such as `10s`. If brokers disagree, the first reported delay is kept.
    delay: Option<String>,
    message_count: i64,
}

/// Adds the delayed messages of one broker to `totals_by_level`.
fn add_delayed_messages(
    totals_by_level: &mut BTreeMap<u32, DelayLevelTotal>,
    report: &BrokerStatusReport,
    pending: &PendingMessageStats,
) {
    // `delay_levels` lists the delays separated by spaces, starting with level 1.
    let delays: Vec<&str> = pending
        .delay_levels
        .iter()
        .flat_map(|text| text.split(' '))
        .collect();

    for (level, message_count) in waiting_by_level(report, pending) {
        let total = totals_by_level.entry(level).or_default();
        total.message_count += message_count;
        if total.delay.is_none() {
            let delay = delays.get(level.saturating_sub(1) as usize);
            total.delay = delay.map(|delay| (*delay).to_owned());
        }
    }
}

/// The row of a broker's undecided transactions, or `None` if it has none.
fn open_transactions(
    broker: &str,
    report: &BrokerStatusReport,
    stats: &PendingMessageStats,
) -> Option<PendingTransactionsRow> {
    let exact_count = report.runtime.open_transactions;
    let open = exact_count.unwrap_or_else(|| {
        stats
            .half_queue_progress
            .iter()
            .flat_map(|progress| progress.offset_table.iter())
            .map(|(_, offsets)| offsets.lag())
            .sum()
    });

    (open > 0).then(|| PendingTransactionsRow {
        broker: broker.to_owned(),
        open: Some(open),
        is_upper_bound: exact_count.is_none(),
    })
}

/// The number of waiting messages of each delay level, as `(level, count)`.
///
/// A broker reports the progress of a level as `scheduleMessageOffset_LEVEL=DELIVERED,END`, but
/// only once it has delivered a message of that level. If a level has no such entry, all its
/// messages count as waiting.
fn waiting_by_level(
    report: &BrokerStatusReport,
    pending: &PendingMessageStats,
) -> impl Iterator<Item = (u32, i64)> {
    pending
        .delay_queues
        .iter()
        .flat_map(|levels| levels.offset_table.iter())
        .filter_map(|(queue, offsets)| {
            let level = u32::try_from(queue.queue_id).ok()? + 1;
            let key = format!("scheduleMessageOffset_{level}");
            let delivered = report
                .runtime
                .raw_table
                .get(&key)
                .and_then(|value| value.split(',').next())
                .and_then(|text| text.parse().ok())
                .unwrap_or(0);
            let waiting = offsets.max_offset - offsets.min_offset.max(delivered);
            Some((level, waiting.max(0)))
        })
}

#[cfg(test)]
mod tests {
    use protocol::body::{MessageQueue, TopicOffset, TopicStatsTable};

    use super::*;

    #[test]
    fn sums_are_over_all_masters_or_unknown() {
        let report = BrokerStatusReport {
            runtime: BTreeMap::from(
                [("scheduleMessageOffset_2", "5,9"), ("runtime", "1")]
                    .map(|(key, value)| (key.to_owned(), value.to_owned())),
            )
            .into(),
            ..BrokerStatusReport::default()
        };
        let queue = |id, min_offset, max_offset| {
            let offsets = TopicOffset {
                min_offset,
                max_offset,
                ..TopicOffset::default()
            };
            (MessageQueue::new(SCHEDULE_TOPIC, "a", id), offsets)
        };
        // Level 2 has 9 messages, of which 5 are delivered. Level 3 never had a message. Level 4
        // had 5 messages, of which the first 3 are deleted.
        let levels = TopicStatsTable {
            offset_table: [queue(1, 0, 9), queue(2, 0, 0), queue(3, 3, 5)]
                .into_iter()
                .collect(),
            ..TopicStatsTable::default()
        };
        let held = PendingMessageStats {
            delay_queues: Some(levels),
            timer_message_count_by_topic: Some(
                [("orders".to_owned(), 2), ("old".to_owned(), 0)].into(),
            ),
            delay_levels: Some("1s 5s 10s".to_owned()),
            half_queue_progress: None,
        };
        let old = PendingMessageStats::default();
        let known = [
            ("a".to_owned(), Ok((&report, &held))),
            ("b".to_owned(), Ok((&report, &held))),
            ("old".to_owned(), Ok((&report, &old))),
        ];
        let level = |level, delay: Option<&str>, messages| DelayLevelRow {
            level,
            delay: delay.map(str::to_owned),
            messages,
        };
        let topic = |messages| TimerMessagesByTopicRow {
            name: "orders".to_owned(),
            messages,
        };
        let whole = page(&known);
        let levels = vec![level(2, Some("5s"), Some(8)), level(4, None, Some(4))];
        assert_eq!(whole.levels, Some(levels));
        assert_eq!(whole.topics, Some(vec![topic(Some(4))]));
        assert_eq!((whole.timers, whole.transactions), (Some(true), vec![]));

        // If a broker has not responded, no sum is known, and the page does not claim that there
        // are no messages.
        let silent = [
            ("c".to_owned(), Err(MissingDataReason::NoResponse)),
            ("d".to_owned(), Err(MissingDataReason::Refused)),
        ];
        let partly = page(&[&known[..], &silent].concat());
        let levels = vec![level(2, Some("5s"), None), level(4, None, None)];
        assert_eq!(partly.levels, Some(levels));
        assert_eq!(partly.topics, Some(vec![topic(None)]));
        let undecided: Vec<_> = partly
            .transactions
            .iter()
            .map(|row| (&*row.broker, row.open))
            .collect();
        assert_eq!(undecided, [("c", None), ("d", None)]);
        assert_eq!(partly.missing.silent, ["c", "d"]);
        assert_eq!(partly.missing.refused, ["d"]);
        let nothing = page(&silent);
        assert_eq!(
            (nothing.timers, nothing.topics, nothing.levels),
            (None, None, None)
        );
    }
}
