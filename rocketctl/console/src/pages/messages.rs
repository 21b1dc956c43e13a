//! Messages: how bodies are shown, and the search in a topic.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::{MAX_CONTENT, MessageExt, MessageSearchLimits};
use protocol::compression::DecompressError;
use protocol::message::property;
use protocol::trace::TraceRecord;
use serde::Serialize;
use serde::de::IgnoredAny;

/// The maximum number of bytes of a message body that a page shows.
pub(crate) const MAX_DISPLAY_BYTES: usize = 64 * 1024;
/// The maximum length of a JSON body after indentation, as a multiple of the display limit. If
/// indentation would make the body longer than this, the body is shown as it was sent.
const MAX_INDENTED: usize = 4;
/// The number of bytes of a body that a list shows.
const PREVIEW: usize = 200;
/// The limits of a search that shows no progress to the user while it runs.
pub(crate) const LIMITS: MessageSearchLimits = MessageSearchLimits {
    max_matches: 50,
    max_scanned: 10_000,
    timeout: Duration::from_secs(5),
};
/// The limits of a search that the user can watch and stop.
pub(crate) const STREAMING_LIMITS: MessageSearchLimits = MessageSearchLimits {
    timeout: Duration::from_secs(60),
    ..LIMITS
};

/// A message body, rendered as text for display.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RenderedMessageBody {
    /// `text`, `json`, `hex` or `unreadable`.
    pub(crate) form: &'static str,
    pub(crate) text: String,
    /// The size of the body as it is stored, in bytes.
    pub(crate) size: usize,
    /// Whether the `text` field was truncated, and so holds only the beginning of the body.
    pub(crate) cut: bool,
    pub(crate) compressed: bool,
    /// Whether the content is not text.
    pub(crate) binary: bool,
}

/// Renders at most `max_bytes` of a message's body, after decompressing it.
///
/// `requested_form` is `text` or `hex`. With any other value, the content decides the form:
/// indented JSON, text, or hex for binary data. A body that is not UTF-8 is always shown as hex. A
/// body that cannot be decompressed gets the form `unreadable`.
pub(crate) fn body(
    message: &MessageExt,
    requested_form: &str,
    max_bytes: usize,
) -> RenderedMessageBody {
    let compressed = message.sys_flag & protocol::message::sys_flag::COMPRESSED != 0;
    let common_fields = RenderedMessageBody {
        size: message.body.len(),
        compressed,
        ..RenderedMessageBody::default()
    };

    let content = match message.content(MAX_CONTENT) {
        Ok(content) => content,
        Err(error) => {
            return RenderedMessageBody {
                form: "unreadable",
                binary: true,
                text: match error {
                    DecompressError::Damaged => "The compressed body is damaged.",
                    DecompressError::UnknownType => {
                        "The compression of this body is not supported."
                    }
                }
                .to_owned(),
                ..common_fields
            };
        }
    };

    let text = std::str::from_utf8(&content).ok();
    let is_binary = text.is_none_or(|text| text.contains('\0'));

    // Content with a NUL counts as binary even if it is valid UTF-8. Such content is shown as text
    // only if the user asks for the form `text`.
    let text_to_show = match requested_form {
        "text" => text,
        "hex" => None,
        _ if is_binary => None,
        _ => text,
    };
    let Some(text) = text_to_show else {
        // A hex dump is about five times as long as its bytes, so show fewer bytes.
        let max_hex_bytes = max_bytes / 4;
        return RenderedMessageBody {
            form: "hex",
            text: hex(&content[..content.len().min(max_hex_bytes)]),
            cut: content.len() > max_hex_bytes,
            binary: is_binary,
            ..common_fields
        };
    };

    // A truncated JSON document cannot be indented, so it is shown as plain text.
    let is_cut = content.len() > max_bytes;
    let (form, shown_text) = if requested_form != "text" && !is_cut && is_json_document(text) {
        // If indentation makes the document too long, show it as it was sent.
        let indented = indent(text, MAX_INDENTED * max_bytes);
        ("json", indented.unwrap_or_else(|| text.to_owned()))
    } else {
        ("text", truncate(text, max_bytes).to_owned())
    };
    RenderedMessageBody {
        form,
        text: escape_control_chars(&shown_text),
        cut: is_cut,
        binary: is_binary,
        ..common_fields
    }
}

/// Whether `text` is a valid JSON object or array.
fn is_json_document(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

fn truncate(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// Replaces control characters, and characters that change the direction of text, by visible
/// symbols.
fn escape_control_chars(text: &str) -> String {
    let make_visible = |c: char| match c {
        '\n' | '\t' => c,
        '\0'..='\x1f' => char::from_u32(0x2400 + u32::from(c)).unwrap_or('\u{fffd}'),
        '\x7f' => '\u{2421}',
        '\u{80}'..='\u{9f}'
        | '\u{200e}'
        | '\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2066}'..='\u{2069}' => '\u{fffd}',
        other => other,
    };
    text.replace("\r\n", "\n")
        .chars()
        .map(make_visible)
        .collect()
}

/// Indents a valid JSON document without parsing its values, so that numbers of any length stay as
/// they are. Returns `None` if the result has more than `max_bytes` bytes.
fn indent(json: &str, max_bytes: usize) -> Option<String> {
    /// Deeper levels are not indented any further.
    const MAX_DEPTH: usize = 64;

    let mut out = String::with_capacity(json.len() * 2);
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut is_escaped = false;
    let mut chars = json.chars().peekable();

    let new_line = |out: &mut String, depth: usize| {
        out.push('\n');
        out.extend(std::iter::repeat_n("  ", depth.min(MAX_DEPTH)));
    };

    while let Some(c) = chars.next() {
        if out.len() > max_bytes {
            return None;
        }

        // Copy the content of a string unchanged, up to the first quote that is not escaped.
        if in_string {
            out.push(c);

            if is_escaped {
                is_escaped = false;
            } else if c == '\\' {
                is_escaped = true;
            } else if c == '"' {
                in_string = false;
            }
            continue;
        }

        // Outside of strings, drop the original whitespace, and add line breaks and indentation.
        match c {
            '{' | '[' => {
                out.push(c);

                // An empty object or array stays on one line.
                while chars.next_if(|next| next.is_whitespace()).is_some() {}
                if let Some(end) = chars.next_if(|next| matches!(next, '}' | ']')) {
                    out.push(end);
                } else {
                    depth += 1;
                    new_line(&mut out, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                new_line(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                new_line(&mut out, depth);
            }
            ':' => out.push_str(": "),
            c if c.is_whitespace() => {}
            c => {
                in_string = c == '"';
                out.push(c);
            }
        }
    }
    Some(out)
}

/// Formats a hex dump: in each line an offset, 16 bytes in hexadecimal, and the same bytes as
/// ASCII.
fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;

    let mut out = String::new();
    for (number, line) in bytes.chunks(16).enumerate() {
        let _ = write!(out, "{:08x} ", number * 16);
        for column in 0..16 {
            if column % 8 == 0 {
                out.push(' ');
            }
            match line.get(column) {
                Some(byte) => {
                    let _ = write!(out, "{byte:02x} ");
                }
                None => out.push_str("   "),
            }
        }

        out.push(' ');
        out.extend(line.iter().map(|byte| match byte {
            b' '..=b'~' => char::from(*byte),
            _ => '·',
        }));
        out.push('\n');
    }
    out
}

/// A message in a list.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageRow {
    pub(crate) topic: String,
    pub(crate) broker: String,
    pub(crate) queue_id: i32,
    pub(crate) queue_offset: i64,
    pub(crate) id: String,
    pub(crate) stored_ms: i64,
    pub(crate) tag: Option<String>,
    pub(crate) keys: Option<String>,
    pub(crate) size: usize,
    pub(crate) reconsume_times: i32,
    /// For retries and dead letters: the topic that the message came from.
    pub(crate) origin: Option<String>,
    pub(crate) preview: RenderedMessageBody,
}

pub(crate) fn row(broker: &str, message: &MessageExt) -> MessageRow {
    let get = |name: &str| message.properties.get(name).cloned();
    MessageRow {
        topic: message.topic.clone(),
        broker: broker.to_owned(),
        queue_id: message.queue_id,
        queue_offset: message.queue_offset,
        id: message.unique_id().to_owned(),
        stored_ms: message.store_timestamp,
        tag: get(property::TAGS),
        keys: get(property::KEYS),
        size: message.body.len(),
        reconsume_times: message.reconsume_times,
        origin: get(property::RETRY_TOPIC),
        preview: body(message, "text", PREVIEW),
    }
}

pub(crate) type MessageSearchResults = admin::MessageSearchResults<MessageRow>;

/// The data of the page that shows one message.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageDetailPage {
    #[serde(flatten)]
    pub(crate) row: MessageRow,
    pub(crate) offset_id: String,
    pub(crate) physical_offset: i64,
    pub(crate) born_ms: i64,
    pub(crate) born_host: String,
    pub(crate) store_host: String,
    pub(crate) properties: BTreeMap<String, String>,
    pub(crate) body: RenderedMessageBody,
    /// The consumption state of the message in each consumer group. `None` if the broker does not
    /// list the consumer groups of the topic.
    pub(crate) groups: Option<Vec<admin::MessageConsumption>>,
    /// The trace records, oldest first. `None` if the trace topic cannot be searched, and empty if
    /// the message has no trace.
    pub(crate) trace: Option<Vec<TraceRecord>>,
    /// The consumer group that has given up on the message, if it is a dead letter.
    pub(crate) dead_letter_of: Option<String>,
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    fn message(content: &[u8]) -> MessageExt {
        let host = SocketAddr::from(([127, 0, 0, 1], 1));
        MessageExt {
            topic: "T".to_owned(),
            queue_id: 0,
            queue_offset: 0,
            physical_offset: 0,
            msg_id: String::new(),
            flag: 0,
            sys_flag: 0,
            born_timestamp: 0,
            born_host: host,
            store_timestamp: 0,
            store_host: host,
            reconsume_times: 0,
            body_crc: 0,
            size: 0,
            body: content.to_vec(),
            properties: BTreeMap::new(),
        }
    }

    #[test]
    fn numbers_in_json_stay_exact() {
        let text = r#"{"id":9007199254740993123456789,"e":[],"s":"a\",{","n":[1, 2.50]}"#;
        let shown = body(&message(text.as_bytes()), "", MAX_DISPLAY_BYTES);
        assert_eq!(shown.form, "json");
        assert_eq!(
            shown.text,
            "{\n  \"id\": 9007199254740993123456789,\n  \"e\": [],\n  \"s\": \"a\\\",{\",\n  \"n\": [\n    1,\n    2.50\n  ]\n}"
        );
    }

    #[test]
    fn json_that_indentation_makes_far_too_long_stays_as_it_is() {
        // Nest arrays almost as deeply as serde_json allows, and put many short values into the
        // innermost array.
        let depth = 100;
        let values = vec!["1"; 5_000].join(",");
        let text = format!("{}{values}{}", "[".repeat(depth), "]".repeat(depth));
        let shown = body(&message(text.as_bytes()), "", MAX_DISPLAY_BYTES);
        assert_eq!((shown.form, shown.text == text), ("json", true));
    }

    #[test]
    fn cut_and_binary_bodies_are_marked() {
        let long = body(&message("é".repeat(100).as_bytes()), "", 101);
        assert_eq!(
            (long.form, long.cut, long.text.chars().count()),
            ("text", true, 50)
        );

        let binary = body(&message(&[0xff, 0, b'a']), "", MAX_DISPLAY_BYTES);
        assert_eq!(
            (binary.form, binary.binary, binary.cut),
            ("hex", true, false)
        );
        assert!(binary.text.starts_with("00000000  ff 00 61 ") && binary.text.ends_with(" ··a\n"));

        let odd = body(
            &message("a\u{1b}[31m\u{202e}b".as_bytes()),
            "",
            MAX_DISPLAY_BYTES,
        );
        assert_eq!(odd.text, "a\u{241b}[31m\u{fffd}b");

        let mut damaged = message(b"no zlib");
        damaged.sys_flag = 1;
        assert_eq!(body(&damaged, "", MAX_DISPLAY_BYTES).form, "unreadable");
    }
}
