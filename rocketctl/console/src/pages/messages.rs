//! Messages: how bodies are shown, and the search in a topic.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use admin::{AdminClient, AdminError, MessageExt};
use futures::future::join_all;
use protocol::body::MessageQueue;
use protocol::compression::DecompressError;
use protocol::message::property;
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::cache::MissingBrokers;

/// Bytes of a body that a page shows.
pub(crate) const MAX_DISPLAY_BYTES: usize = 64 * 1024;
/// An indented JSON document may have this many times the length of the longest body that is shown.
/// A longer one is shown as it was sent.
const MAX_INDENTED: usize = 4;
/// Bytes of a body in a list.
const PREVIEW: usize = 200;
/// Longer decompressed bodies are cut.
pub(crate) const MAX_CONTENT: u64 = 64 * 1024 * 1024;
/// Messages that a list shows at once.
pub(crate) const MAX_FOUND: usize = 50;
/// Messages that one search reads.
pub(crate) const MAX_READ: usize = 10_000;
/// Time that a search takes if nobody sees how far it is.
const MAX_TIME: Duration = Duration::from_secs(5);
/// Time that a search takes if somebody sees how far it is and can stop it.
pub(crate) const MAX_STREAMING_TIME: Duration = Duration::from_secs(60);
/// Time between two reports of how far a search is.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Messages of one request, and of the first requests to all queues.
const BATCH: i64 = 32;
const FIRST_READ: i64 = 512;

/// A body as text.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RenderedBody {
    /// `text`, `json`, `hex` or `unreadable`.
    pub(crate) form: &'static str,
    pub(crate) text: String,
    /// Stored bytes.
    pub(crate) size: usize,
    /// Whether `text` is only the beginning.
    pub(crate) cut: bool,
    pub(crate) compressed: bool,
    /// Whether the content is no text.
    pub(crate) binary: bool,
}

/// `wanted`: a form, or nothing for the one that fits.
pub(crate) fn body(message: &MessageExt, wanted: &str, most: usize) -> RenderedBody {
    let compressed = message.sys_flag & protocol::message::sys_flag::COMPRESSED != 0;
    let base = RenderedBody {
        size: message.body.len(),
        compressed,
        ..RenderedBody::default()
    };
    let content = match message.content(MAX_CONTENT) {
        Ok(content) => content,
        Err(why) => {
            return RenderedBody {
                form: "unreadable",
                binary: true,
                text: match why {
                    DecompressError::Damaged => "The compressed body is damaged.",
                    DecompressError::UnknownType => {
                        "The compression of this body is not supported."
                    }
                }
                .to_owned(),
                ..base
            };
        }
    };
    let text = std::str::from_utf8(&content).ok();
    let binary = text.is_none_or(|text| text.contains('\0'));
    let cut = content.len() > most;
    let base = RenderedBody {
        binary,
        cut,
        ..base
    };
    match text {
        Some(text) if wanted != "hex" && (!binary || wanted == "text") => {
            // Half a JSON document cannot be indented, so the whole is checked first.
            let is_json = || {
                text.trim_start().starts_with(['{', '['])
                    && serde_json::from_str::<IgnoredAny>(text).is_ok()
            };
            let json = wanted != "text" && content.len() <= most && is_json();
            let indented = json.then(|| indent(text, MAX_INDENTED * most)).flatten();
            RenderedBody {
                form: if json { "json" } else { "text" },
                text: escape_control_chars(
                    &indented.unwrap_or_else(|| begin(text, most).to_owned()),
                ),
                ..base
            }
        }
        _ => {
            // A line of hex is five times as long as its bytes.
            let most = most / 4;
            RenderedBody {
                form: "hex",
                text: hex(&content[..content.len().min(most)]),
                cut: content.len() > most,
                ..base
            }
        }
    }
}

fn begin(text: &str, most: usize) -> &str {
    &text[..text.floor_char_boundary(most)]
}

/// Makes control characters visible, and those that change the direction of text.
fn escape_control_chars(text: &str) -> String {
    let shown = |c: char| match c {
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
    text.replace("\r\n", "\n").chars().map(shown).collect()
}

/// Indents a JSON document without reading its values, so that numbers of any length stay as they
/// are. `None` if the result has more than `most` bytes.
fn indent(json: &str, most: usize) -> Option<String> {
    const MAX_DEPTH: usize = 64;
    let mut out = String::with_capacity(json.len() * 2);
    let (mut depth, mut in_text, mut escaped) = (0_usize, false, false);
    let mut letters = json.chars().peekable();
    let line = |out: &mut String, depth: usize| {
        out.push('\n');
        out.extend(std::iter::repeat_n("  ", depth.min(MAX_DEPTH)));
    };
    while let Some(c) = letters.next() {
        if out.len() > most {
            return None;
        }
        if in_text {
            out.push(c);
            in_text = escaped || c != '"';
            escaped = !escaped && c == '\\';
            continue;
        }
        match c {
            '{' | '[' => {
                out.push(c);
                while letters.next_if(|next| next.is_whitespace()).is_some() {}
                if let Some(end) = letters.next_if(|next| matches!(next, '}' | ']')) {
                    out.push(end);
                } else {
                    depth += 1;
                    line(&mut out, depth);
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                line(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                line(&mut out, depth);
            }
            ':' => out.push_str(": "),
            c if c.is_whitespace() => {}
            c => {
                in_text = c == '"';
                out.push(c);
            }
        }
    }
    Some(out)
}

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
#[derive(Debug, Serialize)]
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
    pub(crate) preview: RenderedBody,
}

pub(crate) fn row(broker: &str, message: &MessageExt) -> MessageRow {
    let get = |name: &str| message.properties.get(name).cloned();
    MessageRow {
        topic: message.topic.clone(),
        broker: broker.to_owned(),
        queue_id: message.queue_id,
        queue_offset: message.queue_offset,
        id: get(property::UNIQ_KEY).unwrap_or_else(|| message.msg_id.clone()),
        stored_ms: message.store_timestamp,
        tag: get(property::TAGS),
        keys: get(property::KEYS),
        size: message.body.len(),
        reconsume_times: message.reconsume_times,
        origin: get(property::RETRY_TOPIC),
        preview: body(message, "text", PREVIEW),
    }
}

/// What a search looks for.
#[derive(Clone, Debug, Default)]
pub(crate) struct SearchCriteria {
    pub(crate) tag: String,
    /// A part of the body, or a property as `name=value`.
    pub(crate) text: String,
    pub(crate) from_ms: i64,
    /// The last millisecond that counts.
    pub(crate) to_ms: i64,
    /// Messages of that last millisecond that an earlier part of the search has read.
    pub(crate) skip: usize,
}

impl SearchCriteria {
    fn matches(&self, message: &MessageExt) -> bool {
        let get = |name: &str| message.properties.get(name).map(String::as_str);
        if !self.tag.is_empty() && get(property::TAGS) != Some(&self.tag) {
            return false;
        }
        if self.text.is_empty() {
            return true;
        }
        if let Some((name, value)) = self.text.split_once('=')
            && get(name) == Some(value)
        {
            return true;
        }
        let content = message.content(MAX_CONTENT).unwrap_or_default();
        let text = self.text.as_bytes();
        content.windows(text.len()).any(|part| part == text)
    }
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SearchResults {
    pub(crate) messages: Vec<MessageRow>,
    /// Messages that were read.
    pub(crate) read: usize,
    /// Why the search ended: `complete`, `full` (a page is full), `limit` or `time`.
    pub(crate) end: &'static str,
    /// Where the search goes on: the last millisecond that counts, and messages of it to skip.
    pub(crate) next: Option<(i64, usize)>,
    #[serde(flatten)]
    pub(crate) missing: MissingBrokers,
}

/// Reads one queue from its end to its beginning.
struct ReverseQueueCursor {
    address: String,
    queue: MessageQueue,
    first: i64,
    /// The offset after the next message that is not read yet.
    next: i64,
    /// The oldest comes first.
    read: Vec<MessageExt>,
}

impl ReverseQueueCursor {
    async fn new(
        admin: &AdminClient,
        address: &str,
        queue: &MessageQueue,
        wanted: &SearchCriteria,
        batch: i64,
    ) -> Result<Self, AdminError> {
        let (topic, id) = (&queue.topic, queue.queue_id);
        let first = admin.min_offset(address, topic, id).await?;
        let first = match wanted.from_ms {
            0 => first,
            from => admin
                .search_offset(address, topic, id, from)
                .await?
                .max(first),
        };
        let next = match wanted.to_ms {
            i64::MAX => admin.max_offset(address, topic, id).await?,
            to => admin.search_offset(address, topic, id, to + 1).await?,
        };
        let mut cursor = Self {
            address: address.to_owned(),
            queue: queue.clone(),
            first,
            next,
            read: Vec::new(),
        };
        cursor.fill(admin, batch).await?;
        Ok(cursor)
    }

    /// Reads the messages before the ones that were read last.
    async fn fill(&mut self, admin: &AdminClient, batch: i64) -> Result<(), AdminError> {
        while self.read.is_empty() && self.next > self.first {
            let begin = (self.next - batch).max(self.first);
            let mut at = begin;
            // A response may have fewer messages than it was asked for.
            while at < self.next {
                let most = i32::try_from(self.next - at).unwrap_or(i32::MAX);
                let (found, head) = admin
                    .pull(
                        &self.address,
                        &self.queue.topic,
                        self.queue.queue_id,
                        at,
                        most,
                    )
                    .await?;
                at = match found.last() {
                    Some(last) => last.queue_offset + 1,
                    None if head.next_begin_offset > at => head.next_begin_offset,
                    None => self.next,
                };
                self.read.extend(found);
            }
            self.read.retain(|message| message.queue_offset < self.next);
            self.next = begin;
        }
        Ok(())
    }

    /// The newest messages come first; of the same millisecond, always in the same order.
    fn rank(&self) -> Option<(i64, &MessageQueue, i64)> {
        let head = self.read.last()?;
        Some((head.store_timestamp, &self.queue, head.queue_offset))
    }
}

/// A search for the newest messages of a topic. Whoever drops it, ends it: nothing more is read.
pub(crate) struct MessageSearch {
    wanted: SearchCriteria,
    /// Time after which it stops.
    most: Duration,
    began: Instant,
    cursors: Vec<ReverseQueueCursor>,
    /// When the message was stored that was read last, and how many of this millisecond were read.
    last: (i64, usize),
    pub(crate) found: SearchResults,
}

impl MessageSearch {
    /// Looks for the ends of the queues. `queues`: with the address of a broker.
    pub(crate) async fn begin(
        admin: &AdminClient,
        queues: &[(MessageQueue, String)],
        wanted: SearchCriteria,
        most: Duration,
    ) -> Self {
        let began = Instant::now();
        let batch = (FIRST_READ / i64::try_from(queues.len().max(1)).unwrap_or(1)).clamp(4, BATCH);
        let opened = queues
            .iter()
            .map(|(queue, address)| ReverseQueueCursor::new(admin, address, queue, &wanted, batch));
        let mut found = SearchResults::default();
        let mut cursors = Vec::new();
        for ((queue, _), cursor) in queues.iter().zip(join_all(opened).await) {
            match cursor {
                Ok(cursor) => cursors.push(cursor),
                Err(error) => found
                    .missing
                    .add(&queue.broker_name, error.code().is_some()),
            }
        }
        Self {
            last: (wanted.to_ms, 0),
            wanted,
            most,
            began,
            cursors,
            found,
        }
    }

    /// Reads on for a moment. Returns whether the search is not at its end.
    pub(crate) async fn advance(&mut self, admin: &AdminClient) -> bool {
        let began = Instant::now();
        loop {
            if let Some(end) = self.step(admin).await {
                let found = &mut self.found;
                let all_answered = found.missing.silent.is_empty();
                found.next = (end != "complete").then_some(self.last);
                found.end = match end {
                    "complete" if !all_answered => "silent",
                    end => end,
                };
                found.missing.sort_and_dedup();
                return false;
            }
            if began.elapsed() >= PROGRESS_INTERVAL {
                return true;
            }
        }
    }

    /// Looks at one message. Returns why the search ends, if it does.
    async fn step(&mut self, admin: &AdminClient) -> Option<&'static str> {
        let newest = self
            .cursors
            .iter_mut()
            .max_by(|a, b| a.rank().cmp(&b.rank()));
        let Some(cursor) = newest.filter(|cursor| !cursor.read.is_empty()) else {
            return Some("complete");
        };
        if self.found.messages.len() >= MAX_FOUND {
            return Some("full");
        }
        if self.found.read >= MAX_READ {
            return Some("limit");
        }
        if self.began.elapsed() >= self.most {
            return Some("time");
        }
        let message = cursor.read.pop()?;
        if cursor.read.is_empty()
            && let Err(error) = cursor.fill(admin, BATCH).await
        {
            let missing = &mut self.found.missing;
            missing.add(&cursor.queue.broker_name, error.code().is_some());
            cursor.next = cursor.first;
        }
        if message.store_timestamp != self.last.0 {
            self.last = (message.store_timestamp, 0);
        }
        self.last.1 += 1;
        if self.last.0 == self.wanted.to_ms && self.last.1 <= self.wanted.skip {
            return None;
        }
        self.found.read += 1;
        if self.wanted.matches(&message) {
            let row = row(&cursor.queue.broker_name, &message);
            self.found.messages.push(row);
        }
        None
    }
}

/// Searches to the end.
pub(crate) async fn search(
    admin: &AdminClient,
    queues: &[(MessageQueue, String)],
    wanted: SearchCriteria,
) -> SearchResults {
    let mut search = MessageSearch::begin(admin, queues, wanted, MAX_TIME).await;
    while search.advance(admin).await {}
    search.found
}

/// One message, with everything that is known of it.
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
    pub(crate) body: RenderedBody,
    pub(crate) groups: Vec<MessageTrack>,
}

/// Whether a group has consumed the message.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MessageTrack {
    pub(crate) group: String,
    /// A name of upstream's `TrackType`.
    pub(crate) state: &'static str,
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
        // As deep as serde_json reads, with many short values at the end.
        let (depth, values) = (100, vec!["1"; 5_000].join(","));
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
