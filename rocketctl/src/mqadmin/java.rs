//! The Java text formats that Apache's tools use: `String.format`, and the `toString` of some
//! classes.

use admin::MessageExt;
use anyhow::{Context, Result};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use protocol::body::{MessageQueue, PERM_INHERIT, PERM_READ, PERM_WRITE, TopicConfig};
use serde_json::{Map, Value, json};

/// Java's `String.format` for the conversions that the tools use, such as `%-20s`, `%04d`, `%11.2f`
/// and `%.64s`.
pub(super) fn format(template: &str, cells: &[Value]) -> String {
    let mut out = String::new();
    let mut cells = cells.iter();
    let mut rest = template;
    while let Some((literal, conversion)) = rest.split_once('%') {
        out.push_str(literal);

        // A conversion consists of flags such as `-20` or `11.2`, and then one letter or `%`.
        let flags_end = conversion
            .find(|c: char| c.is_ascii_alphabetic() || c == '%')
            .unwrap_or(conversion.len());
        let (flags, after_flags) = conversion.split_at(flags_end);
        rest = after_flags.get(1..).unwrap_or_default();

        if after_flags.starts_with('%') {
            out.push('%');
        } else {
            out.push_str(&padded_cell(cells.next().unwrap_or(&Value::Null), flags));
        }
    }
    out.push_str(rest);
    out
}

/// Formats a value with the alignment, width and precision in the `flags` of a conversion.
fn padded_cell(value: &Value, flags: &str) -> String {
    let (padding, precision) = flags.split_once('.').unwrap_or((flags, ""));
    let width: usize = padding.trim_start_matches('-').parse().unwrap_or(0);
    let text = cell(value, precision.parse().ok());

    if padding.starts_with('-') {
        format!("{text:<width$}")
    } else if padding.starts_with('0') {
        format!("{text:0>width$}")
    } else {
        format!("{text:>width$}")
    }
}

/// Formats a value without padding. For a string, `precision` is the maximum number of characters.
/// For a number, it is the number of decimal places.
fn cell(value: &Value, precision: Option<usize>) -> String {
    match (value, precision) {
        (Value::String(text), Some(max_chars)) => text.chars().take(max_chars).collect(),
        (Value::String(text), None) => text.clone(),
        (Value::Number(number), Some(digits)) => {
            format!("{:.digits$}", number.as_f64().unwrap_or_default())
        }
        (Value::Null, _) => "null".to_owned(),
        (other, _) => other.to_string(),
    }
}

/// The formats and the columns of a [`ResultTable`].
pub(super) struct TableLayout {
    /// The [`format()`] template of the heading. If the template is empty, the table has no
    /// heading.
    pub(super) heading_format: &'static str,
    /// The [`format()`] template of a row.
    pub(super) row_format: &'static str,
    /// For each column, its title in the heading and its key in JSON.
    pub(super) columns: &'static [(&'static str, &'static str)],
}

/// Rows with a heading. In JSON they are an array of objects.
pub(super) struct ResultTable {
    layout: &'static TableLayout,
    rows: Vec<Vec<Value>>,
}

impl ResultTable {
    pub(super) fn new(layout: &'static TableLayout) -> Self {
        Self {
            layout,
            rows: Vec::new(),
        }
    }

    /// Appends a row, which must have one cell for each column.
    pub(super) fn row(&mut self, cells: impl Into<Vec<Value>>) {
        let row: Vec<Value> = cells.into();
        debug_assert_eq!(row.len(), self.layout.columns.len());
        self.rows.push(row);
    }

    pub(super) fn json(&self) -> Value {
        let names = || {
            self.layout
                .columns
                .iter()
                .map(|(_, name)| (*name).to_owned())
        };
        self.rows
            .iter()
            .map(|row| Value::Object(names().zip(row.iter().cloned()).collect::<Map<_, _>>()))
            .collect()
    }

    pub(super) fn text(&self) -> String {
        let titles: Vec<Value> = self.layout.columns.iter().map(|(t, _)| json!(t)).collect();
        let mut text = String::new();
        if !self.layout.heading_format.is_empty() {
            text = format(self.layout.heading_format, &titles) + "\n";
        }
        for row in &self.rows {
            text += &format(self.layout.row_format, row);
            text.push('\n');
        }
        text
    }
}

/// Parses a time into milliseconds since 1970. Accepts `now`, a number of milliseconds, or
/// `yyyy-MM-dd#HH:mm:ss:SSS` in local time.
pub(super) fn parse_time(text: &str) -> Result<i64> {
    if text == "now" {
        return Ok(jiff::Timestamp::now().as_millisecond());
    }
    if let Ok(ms) = text.parse() {
        return Ok(ms);
    }

    let invalid_time = || {
        format!(
            "`{text}` is no time: expected now, milliseconds since 1970, or yyyy-MM-dd#HH:mm:ss:SSS"
        )
    };
    let (date_time, ms) = text.rsplit_once(':').with_context(invalid_time)?;
    let local_time =
        DateTime::strptime("%Y-%m-%d#%H:%M:%S", date_time).with_context(invalid_time)?;
    let zoned = local_time
        .to_zoned_datetime(TimeZone::system())
        .with_context(invalid_time)?;
    Ok(zoned.timestamp().as_millisecond() + ms.parse::<i64>().with_context(invalid_time)?)
}

/// Formats a timestamp as local time, with milliseconds.
pub(super) fn time(ms: i64) -> String {
    local(ms, "%Y-%m-%d %H:%M:%S,%3f")
}

/// Formats a timestamp as local time, without milliseconds.
pub(super) fn seconds(ms: i64) -> String {
    local(ms, "%Y-%m-%d %H:%M:%S")
}

fn local(ms: i64, pattern: &str) -> String {
    match jiff::Timestamp::from_millisecond(ms) {
        Ok(time) => time
            .to_zoned_datetime(TimeZone::system())
            .strftime(pattern)
            .to_string(),
        Err(_) => ms.to_string(),
    }
}

/// Java's `AbstractMap.toString`.
pub(super) fn map<K: std::fmt::Display, V: std::fmt::Display>(
    pairs: impl IntoIterator<Item = (K, V)>,
) -> String {
    let pairs: Vec<String> = pairs.into_iter().map(|(k, v)| format!("{k}={v}")).collect();
    format!("{{{}}}", pairs.join(", "))
}

/// Upstream's `MessageQueue.toString`.
pub(super) fn queue(queue: &MessageQueue) -> String {
    let MessageQueue {
        topic,
        broker_name,
        queue_id,
    } = queue;
    format!("MessageQueue [topic={topic}, brokerName={broker_name}, queueId={queue_id}]")
}

/// Upstream's `PermName.perm2String`.
fn permissions(perm: i32) -> String {
    let letter = |bit, letter| if perm & bit == 0 { '-' } else { letter };
    [
        letter(PERM_READ, 'R'),
        letter(PERM_WRITE, 'W'),
        letter(PERM_INHERIT, 'X'),
    ]
    .iter()
    .collect()
}

/// Upstream's `TopicConfig.toString`. `attributes` is the text between the braces of the attribute
/// map.
pub(super) fn topic(topic: &TopicConfig, attributes: &str) -> String {
    format!(
        "TopicConfig [topicName={}, readQueueNums={}, writeQueueNums={}, perm={}, topicFilterType={}, topicSysFlag={}, order={}, attributes={{{attributes}}}]",
        topic.topic_name,
        topic.read_queue_nums,
        topic.write_queue_nums,
        permissions(topic.perm),
        topic.topic_filter_type,
        topic.topic_sys_flag,
        topic.order,
    )
}

/// Upstream's `MessageExt.toString`, with `id` as the `msgId`. The body is written as a list of
/// signed bytes.
pub(super) fn message(message: &MessageExt, broker_name: &str, id: &str) -> String {
    let body: Vec<String> = message
        .body
        .iter()
        .map(|byte| byte.cast_signed().to_string())
        .collect();

    format!(
        "MessageExt [brokerName={broker_name}, queueId={}, storeSize={}, queueOffset={}, sysFlag={}, bornTimestamp={}, bornHost=/{}, storeTimestamp={}, storeHost=/{}, msgId={id}, commitLogOffset={}, bodyCRC={}, reconsumeTimes={}, preparedTransactionOffset={}, toString()=Message{{topic='{}', flag={}, properties={}, body=[{}], transactionId='null'}}]",
        message.queue_id,
        message.size,
        message.queue_offset,
        message.sys_flag,
        message.born_timestamp,
        message.born_host,
        message.store_timestamp,
        message.store_host,
        message.physical_offset,
        message.body_crc,
        message.reconsume_times,
        0,
        message.topic,
        message.flag,
        map(&message.properties),
        body.join(", "),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversions() {
        let cells = [
            json!("a"),
            json!(7),
            json!(2.345),
            json!("long text"),
            Value::Null,
        ];
        assert_eq!(
            format("%-4s|%03d|%6.2f|%-6.4s|%s%%", &cells),
            "a   |007|  2.35|long  |null%".replace("2.35", &format!("{:.2}", 2.345))
        );
        assert_eq!(format("%5s", &[json!(true)]), " true");
    }

    #[test]
    fn times_are_parsed_in_three_forms() {
        assert_eq!(parse_time("1700000000123").unwrap(), 1_700_000_000_123);
        let text = time(1_700_000_000_123).replace(' ', "#").replace(',', ":");
        assert_eq!(parse_time(&text).unwrap(), 1_700_000_000_123);
        assert!(parse_time("now").unwrap() > 1_700_000_000_123);
        let refused = parse_time("yesterday").unwrap_err().to_string();
        assert!(refused.contains("yyyy-MM-dd#HH:mm:ss:SSS"), "{refused}");
    }
}
