//! Formats the message and the fields of a log line so that they are short and stay on one line.

use std::fmt::{self, Write};

use tracing::field::{Field, Visit};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::Writer;

/// The maximum length of a line's message, in bytes.
pub(crate) const MAX_MESSAGE_BYTES: usize = 4_096;
/// The maximum length of a field's value in a log line, in bytes. The line's message has a separate
/// limit.
pub(crate) const MAX_FIELD_BYTES: usize = 1_024;

/// Splits a comma-separated list into parts that are short enough to be logged as a field without
/// being truncated. Returns at least one part. An item that is too long becomes a part by itself.
pub fn split_list(list: &str) -> Vec<&str> {
    // A part may take only half of a field's maximum length, to leave room for quotes and escapes.
    const MAX_PART_BYTES: usize = MAX_FIELD_BYTES / 2;

    let mut parts = Vec::new();
    let mut part_start = 0;
    let mut item_start = 0;
    for item in list.split(',') {
        let item_end = item_start + item.len();
        if item_start > part_start && item_end - part_start > MAX_PART_BYTES {
            parts.push(&list[part_start..item_start - 1]);
            part_start = item_start;
        }
        item_start = item_end + 1;
    }

    parts.push(&list[part_start..]);
    parts
}

/// Writes the message, followed by `name=value` for each field.
pub(crate) struct SanitizedFields;

impl<'w> FormatFields<'w> for SanitizedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut line = Line::default();
        fields.record(&mut line);
        writer.write_str(&line.0)
    }
}

#[derive(Default)]
struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Events from the `log` crate carry their source location in such fields.
        if field.name().starts_with("log.") {
            return;
        }

        let is_message = field.name() == "message";
        if !self.0.is_empty() {
            self.0.push(' ');
        }
        if !is_message {
            self.0.push_str(field.name().trim_start_matches("r#"));
            self.0.push('=');
        }

        let max_bytes = if is_message {
            MAX_MESSAGE_BYTES
        } else {
            MAX_FIELD_BYTES
        };
        let mut writer = ValueWriter {
            max_len: self.0.len() + max_bytes,
            line: &mut self.0,
        };
        let is_truncated = write!(writer, "{value:?}").is_err();
        if is_truncated {
            self.0.push('…');
        }
    }
}

/// Appends text to a line, and escapes control characters and line separators. Fails once the line
/// has `max_len` bytes, which stops the formatting of the value.
struct ValueWriter<'a> {
    line: &'a mut String,
    max_len: usize,
}

impl Write for ValueWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            if self.line.len() >= self.max_len {
                return Err(fmt::Error);
            }
            if character.is_control() || matches!(character, '\u{2028}' | '\u{2029}') {
                self.line.extend(character.escape_default());
            } else {
                self.line.push(character);
            }
        }
        Ok(())
    }
}
