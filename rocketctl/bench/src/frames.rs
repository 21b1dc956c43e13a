//! Encodes the requests of the load generator, and reads the few parts of the responses that the
//! load generator needs.
//!
//! A *slot* stands for one request in flight. Each slot has one frame, which is reused for all of
//! the slot's requests. Only a few fields of fixed length change with each request, such as the
//! counter in the unique key and the offset of a pull. All signed requests are built before the
//! measurement.

use protocol::RemotingCommand;
use remoting::signature::Credentials;

/// The start of every unique key. Each message has a tag and a unique key, like those of real
/// producers.
const UNIQ_KEY_PREFIX: &str = "7F00000100002A139A5518B4AAC2";

/// A request frame whose variable fields have a fixed length, so that they can be overwritten in
/// place. Each position is an index into `bytes`, or `None` if the request has no such field.
pub(crate) struct BenchRequestTemplate {
    bytes: Vec<u8>,
    unique_key_counter_pos: Option<usize>,
    pull_offset_pos: Option<usize>,
    born_timestamp_pos: Option<usize>,
    /// The position of the queue id in the frame, and the number of queues. This is set only if the
    /// queue id changes with each message.
    queue_id_pos_and_count: Option<(usize, u32)>,
    /// The position and the length of the [`NUMBER`] placeholder, if a property contains it.
    message_number_span: Option<(usize, usize)>,
}

/// A placeholder for use in the properties of a message. It is replaced by the last three digits of
/// the message's number. To get more digits, append one more `#` for each.
pub const NUMBER: &str = "###";

/// The width of the queue id field, for requests whose queue id changes with each message. Shorter
/// ids are padded with leading zeros, which Java accepts.
const QUEUE_DIGITS: usize = 5;

/// Encodes a frame. Returns its bytes, and the position of the header in them.
fn frame(header: String, body: &[u8]) -> (Vec<u8>, usize) {
    let header_len = header.len();
    let mut bytes = Vec::with_capacity(8 + header_len + body.len());
    bytes.extend_from_slice(&((4 + header_len + body.len()) as u32).to_be_bytes());
    bytes.extend_from_slice(&(header_len as u32).to_be_bytes());
    bytes.extend_from_slice(header.as_bytes());
    bytes.extend_from_slice(body);
    (bytes, 8)
}

/// Appends a request to `out`. `fields` are the members of its JSON object `extFields`.
pub(crate) fn write_request(
    out: &mut Vec<u8>,
    code: i32,
    slot: u32,
    fields: std::fmt::Arguments<'_>,
    body: &[u8],
) {
    let header = format!(
        r#"{{"code":{code},"extFields":{{{fields}}},"flag":0,"language":"JAVA","opaque":{},"serializeTypeCurrentRPC":"JSON","version":409}}"#,
        FIRST_OPAQUE + slot
    );
    out.extend_from_slice(&frame(header, body).0);
}

/// The pull flag that says that the request carries the subscription.
const SUBSCRIPTION: u32 = 4;
/// The pull flag that allows the broker to hold the request until messages arrive.
const SUSPEND: u32 = 2;

/// How a pull reads its queue.
#[derive(Default)]
pub(crate) struct PullOptions<'a> {
    /// An SQL92 expression. It must not contain characters that need escaping in JSON.
    pub(crate) filter: Option<&'a str>,
    /// How long the broker waits for a message.
    pub(crate) long_poll_timeout_ms: u64,
}

/// The `opaque` (request id) of slot 0. It is large, so that the `opaque` of every slot has the
/// same number of digits.
pub(crate) const FIRST_OPAQUE: u32 = 1_000_000;

impl BenchRequestTemplate {
    /// SEND_MESSAGE_V2 (310) to `topic`/`queue`.
    pub(crate) fn send(topic: &str, queue: u32, slot: u32, body: &[u8]) -> Self {
        Self::send_to(topic, &queue.to_string(), slot, body)
    }

    /// Like [`Self::send`], but each message goes to the next of `queues` queues.
    pub(crate) fn send_round_robin(topic: &str, queues: u32, slot: u32, body: &[u8]) -> Self {
        let zeros = "0".repeat(QUEUE_DIGITS);
        let template = Self::send_to(topic, &zeros, slot, body);
        let needle = format!(r#""e":"{zeros}""#);
        let queue_id_pos_and_count = template
            .bytes
            .windows(needle.len())
            .position(|part| part == needle.as_bytes())
            .map(|position| (position + r#""e":""#.len(), queues));
        BenchRequestTemplate {
            queue_id_pos_and_count,
            ..template
        }
    }

    fn send_to(topic: &str, queue: &str, slot: u32, body: &[u8]) -> Self {
        let head = r#"{"code":310,"extFields":{"a":"bench","b":""#;
        let before_born =
            format!(r#"{head}{topic}","c":"TBW102","d":"4","e":"{queue}","f":"0","g":""#);
        let before_key = format!(
            r#"{before_born}0000000000000","h":"0","i":"TAGS\u0001TagA\u0002UNIQ_KEY\u0001{UNIQ_KEY_PREFIX}"#
        );
        let header = format!(
            r#"{before_key}00000000\u0002WAIT\u0001true","j":"0","k":"false","m":"false"}},"flag":0,"language":"JAVA","opaque":{},"serializeTypeCurrentRPC":"JSON","version":409}}"#,
            FIRST_OPAQUE + slot
        );

        let (bytes, header_pos) = frame(header, body);
        BenchRequestTemplate {
            bytes,
            unique_key_counter_pos: Some(header_pos + before_key.len()),
            pull_offset_pos: None,
            born_timestamp_pos: Some(header_pos + before_born.len()),
            queue_id_pos_and_count: None,
            message_number_span: None,
        }
    }

    /// Adds properties to the message, each given as `name\u0001value\u0002`. A property may
    /// contain the placeholder [`NUMBER`].
    pub(crate) fn with_properties(self, properties: &str, body: &[u8]) -> Self {
        let escaped = properties
            .replace('\u{1}', r"\u0001")
            .replace('\u{2}', r"\u0002");
        let number_span = escaped.find(NUMBER).map(|start| {
            let digits = escaped[start..].bytes().take_while(|b| *b == b'#');
            (start, digits.count())
        });

        let old_header = self.header();
        let Some(tags_pos) = old_header.find("TAGS") else {
            return self;
        };
        let header = format!(
            "{}{escaped}{}",
            &old_header[..tags_pos],
            &old_header[tags_pos..]
        );

        BenchRequestTemplate {
            bytes: frame(header, body).0,
            // The new properties are inserted after the born timestamp and the queue id, so those
            // two fields do not move. Only the unique key's counter moves.
            unique_key_counter_pos: self.unique_key_counter_pos.map(|pos| pos + escaped.len()),
            message_number_span: number_span.map(|(start, digits)| (8 + tags_pos + start, digits)),
            ..self
        }
    }

    fn header(&self) -> String {
        let length = self.bytes[4..8]
            .iter()
            .fold(0, |n, b| n << 8 | usize::from(*b));
        String::from_utf8_lossy(&self.bytes[8..8 + length]).into_owned()
    }

    /// The half message of a transaction. [`end_transaction`] commits it.
    pub(crate) fn half_message(topic: &str, queue: u32, slot: u32, body: &[u8]) -> Self {
        let mark = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}bench\u{2}";
        let template = Self::send(topic, queue, slot, body).with_properties(mark, body);
        let header = template.header().replacen(r#""f":"0""#, r#""f":"4""#, 1);
        BenchRequestTemplate {
            bytes: frame(header, body).0,
            ..template
        }
    }

    /// Builds the template of a PULL_MESSAGE (11) request for up to `count` messages. `slot` is the
    /// index of the request slot, which determines the opaque. [`Self::write`] fills in the queue
    /// offset later.
    pub(crate) fn pull(
        topic: &str,
        queue: u32,
        slot: u32,
        count: u32,
        options: &PullOptions<'_>,
    ) -> Self {
        let (expression_type, subscription) = match options.filter {
            Some(expression) => ("SQL92", expression),
            None => ("TAG", "*"),
        };
        let (wait_ms, sys_flag) = match options.long_poll_timeout_ms {
            0 => (0, SUBSCRIPTION),
            wait_ms => (wait_ms, SUBSCRIPTION | SUSPEND),
        };

        let before_offset = format!(
            r#"{{"code":11,"extFields":{{"commitOffset":"0","consumerGroup":"bench","expressionType":"{expression_type}","maxMsgNums":"{count}","queueId":"{queue}","queueOffset":""#
        );
        // The header is built in two parts, so that the position of the queue offset is known. The
        // zeros reserve 12 digits for that offset. Leading zeros are valid inside a JSON string.
        let header = format!(
            r#"{before_offset}000000000000","subVersion":"0","subscription":"{subscription}","suspendTimeoutMillis":"{wait_ms}","sysFlag":"{sys_flag}","topic":"{topic}"}},"flag":0,"language":"JAVA","opaque":{},"serializeTypeCurrentRPC":"JSON","version":409}}"#,
            FIRST_OPAQUE + slot
        );

        let (bytes, header_pos) = frame(header, &[]);
        BenchRequestTemplate {
            bytes,
            unique_key_counter_pos: None,
            pull_offset_pos: Some(header_pos + before_offset.len()),
            born_timestamp_pos: None,
            queue_id_pos_and_count: None,
            message_number_span: None,
        }
    }

    /// POP_MESSAGE (200050) of up to `count` messages from any queue.
    pub(crate) fn pop(topic: &str, group: &str, slot: u32, count: u32) -> Self {
        let before_born = r#"{"code":200050,"extFields":{"bornTime":""#;
        let header = format!(
            r#"{before_born}0000000000000","consumerGroup":"{group}","exp":"*","expType":"TAG","initMode":"0","invisibleTime":"{INVISIBLE_MS}","maxMsgNums":"{count}","order":"false","pollTime":"1000","queueId":"-1","topic":"{topic}"}},"flag":0,"language":"JAVA","opaque":{},"serializeTypeCurrentRPC":"JSON","version":475}}"#,
            FIRST_OPAQUE + slot
        );
        let (bytes, header_pos) = frame(header, &[]);
        BenchRequestTemplate {
            bytes,
            unique_key_counter_pos: None,
            pull_offset_pos: None,
            born_timestamp_pos: Some(header_pos + before_born.len()),
            queue_id_pos_and_count: None,
            message_number_span: None,
        }
    }

    /// Builds `count` different request frames from this template, each signed with `credentials`.
    /// The benchmark cycles through these frames, so that signing costs nothing during the
    /// measurement.
    pub(crate) fn signed(
        mut self,
        credentials: &Credentials,
        count: u64,
        now_ms: u64,
    ) -> serde_json::Result<Vec<Vec<u8>>> {
        (1..=count)
            .map(|counter| {
                // `write` fills in the variable fields of `self.bytes`. It also appends a copy of the
                // frame to a buffer, which is not needed here.
                let pull_offset = 0;
                self.write(counter, pull_offset, now_ms + counter, &mut Vec::new());
                self.to_signed_frame(credentials)
            })
            .collect()
    }

    /// Returns the template's current frame, with a signature added to its header.
    fn to_signed_frame(&self, credentials: &Credentials) -> serde_json::Result<Vec<u8>> {
        let header = self.header();
        // Two length fields of 4 bytes each precede the header.
        let body = self.bytes[8 + header.len()..].to_vec();

        // `sign` takes a `RemotingCommand`, so build one with the template's ext fields and body.
        // The signature does not cover the request code, so the code can be 0.
        let header_json: serde_json::Value = serde_json::from_str(&header)?;
        let mut request = RemotingCommand::request(0).with_body(body.clone());
        for (name, value) in header_json["extFields"].as_object().into_iter().flatten() {
            request = request.with_ext(name, value.as_str().unwrap_or_default());
        }
        credentials.sign(&mut request);

        // Insert the two fields of the signature at the start of `extFields`.
        let signature_fields = ["AccessKey", "Signature"].map(|name| {
            let value = request.ext_fields.get(name).map_or("", |value| value);
            format!(r#""{name}":"{value}","#)
        });
        let fields_start = r#""extFields":{"#;
        let signed_header = header.replacen(
            fields_start,
            &format!("{fields_start}{}", signature_fields.concat()),
            1,
        );
        let (signed_frame, _header_pos) = frame(signed_header, &body);
        Ok(signed_frame)
    }

    /// Appends the frame to `out` with its variable parts filled in.
    pub(crate) fn write(&mut self, counter: u64, offset: u64, now_ms: u64, out: &mut Vec<u8>) {
        if let Some(position) = self.unique_key_counter_pos {
            hex(&mut self.bytes[position..position + 8], counter);
        }
        if let Some((position, queues)) = self.queue_id_pos_and_count {
            let queue = counter % u64::from(queues);
            decimal(&mut self.bytes[position..position + QUEUE_DIGITS], queue);
        }
        if let Some((position, digits)) = self.message_number_span {
            decimal(&mut self.bytes[position..position + digits], counter);
        }
        if let Some(position) = self.pull_offset_pos {
            decimal(&mut self.bytes[position..position + 12], offset);
        }
        if let Some(position) = self.born_timestamp_pos {
            decimal(&mut self.bytes[position..position + 13], now_ms);
        }
        out.extend_from_slice(&self.bytes);
    }
}

/// The invisible time of popped messages.
const INVISIBLE_MS: u64 = 1_800_000;

/// Appends to `out` an ACK_MESSAGE (200051) for each message in the response to a pop. Returns the
/// number of messages.
pub(crate) fn acknowledge(
    popped: &BenchResponseView<'_>,
    topic: &str,
    group: &str,
    out: &mut Vec<u8>,
) -> u64 {
    // `startOffsetInfo` has an entry for each queue, separated by semicolons. An entry is
    // `<retry flag> <queue id> <start offset>`.
    let start_offsets = popped.text("startOffsetInfo").unwrap_or_default();
    let start_offset_of = |queue: u32| {
        start_offsets.split(';').find_map(|entry| {
            let mut parts = entry.split(' ').skip(1);
            let queue_id = parts.next()?;
            let start_offset = parts.next()?;
            (queue_id.parse() == Ok(queue)).then_some(start_offset)
        })
    };
    let number = |name| popped.field(name).unwrap_or(0);
    let pop_time = number("popTime");
    let revive_queue_id = number("reviveQid");

    let mut rest = popped.body;
    let mut message_count = 0;
    while let Some((record_size, queue, offset)) = record_size_and_place(rest) {
        let start = start_offset_of(queue).unwrap_or("0");

        // `extraInfo` is the receipt handle: start offset, pop time, invisible time, revive queue,
        // retry flag, broker name, queue id and queue offset.
        let header = format!(
            r#"{{"code":200051,"extFields":{{"consumerGroup":"{group}","extraInfo":"{start} {pop_time} {INVISIBLE_MS} {revive_queue_id} 0 bench {queue} {offset}","offset":"{offset}","queueId":"{queue}","topic":"{topic}"}},"flag":0,"language":"JAVA","opaque":{},"serializeTypeCurrentRPC":"JSON","version":475}}"#,
            FIRST_OPAQUE + popped.request_slot_index
        );
        let (ack_frame, _header_pos) = frame(header, &[]);
        out.extend_from_slice(&ack_frame);

        message_count += 1;
        rest = rest.get(record_size..).unwrap_or_default();
    }
    message_count
}

/// Returns the size, the queue id and the queue offset of the first record in `records`.
fn record_size_and_place(records: &[u8]) -> Option<(usize, u32, u64)> {
    let size = u32::from_be_bytes(*records.first_chunk()?);
    let queue_id = u32::from_be_bytes(*records.get(12..)?.first_chunk()?);
    let queue_offset = u64::from_be_bytes(*records.get(20..)?.first_chunk()?);
    Some((size as usize, queue_id, queue_offset))
}

/// Appends to `out` the END_TRANSACTION (37) request that commits a half message. `half_message` is
/// the broker's response to the send of that message. Returns false if `half_message` is the
/// response to another kind of request.
pub(crate) fn end_transaction(half_message: &BenchResponseView<'_>, out: &mut Vec<u8>) -> bool {
    let (Some(queue_offset), Some(position)) =
        (half_message.field("queueOffset"), half_message.phy_offset())
    else {
        return false;
    };
    let header = format!(
        r#"{{"code":37,"extFields":{{"commitLogOffset":"{position}","commitOrRollback":"8","fromTransactionCheck":"false","msgId":"","producerGroup":"bench","tranStateTableOffset":"{queue_offset}"}},"flag":0,"language":"JAVA","opaque":{},"serializeTypeCurrentRPC":"JSON","version":409}}"#,
        FIRST_OPAQUE + half_message.request_slot_index
    );
    out.extend_from_slice(&frame(header, &[]).0);
    true
}

fn hex(into: &mut [u8], mut value: u64) {
    for b in into.iter_mut().rev() {
        *b = b"0123456789ABCDEF"[(value & 15) as usize];
        value >>= 4;
    }
}

fn decimal(into: &mut [u8], mut value: u64) {
    for b in into.iter_mut().rev() {
        *b = b'0' + (value % 10) as u8;
        value /= 10;
    }
}

/// The parts of a response that the load generator needs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BenchResponseView<'a> {
    pub(crate) code: i32,
    pub(crate) request_slot_index: u32,
    header: &'a [u8],
    pub(crate) body: &'a [u8],
}

impl<'a> BenchResponseView<'a> {
    /// Parses the response at the start of `bytes`, and returns it with its length. Returns `None`
    /// if the response is not complete yet.
    ///
    /// The parts of a frame, in order:
    ///
    /// - 4 bytes: the length of the rest of the frame
    /// - 1 byte: the header's format, 0 for JSON
    /// - 3 bytes: the header's length
    /// - the header, and then the body
    pub(crate) fn parse(bytes: &'a [u8]) -> anyhow::Result<Option<(Self, usize)>> {
        let Some(length) = bytes.first_chunk::<4>() else {
            return Ok(None);
        };
        const MAX_FRAME_BYTES: usize = 64 << 20;
        let length = u32::from_be_bytes(*length) as usize;
        anyhow::ensure!(
            (4..=MAX_FRAME_BYTES).contains(&length),
            "a response has the invalid length of {length} bytes"
        );
        let Some(frame) = bytes.get(4..4 + length) else {
            return Ok(None);
        };

        let header_len = u32::from_be_bytes([0, frame[1], frame[2], frame[3]]) as usize;
        anyhow::ensure!(frame[0] == 0, "the response does not have a JSON header");
        let Some(header) = frame.get(4..4 + header_len) else {
            anyhow::bail!("a response's header exceeds its frame")
        };

        let code = number(header, b"\"code\":").unwrap_or(-1) as i32;

        // A response echoes its request's opaque, which is `FIRST_OPAQUE` plus the slot index.
        let opaque = number(header, b"\"opaque\":").unwrap_or(0);
        let slot = u32::try_from(opaque)
            .ok()
            .and_then(|opaque| opaque.checked_sub(FIRST_OPAQUE));
        let Some(slot) = slot else {
            anyhow::bail!("a response without a request: opaque {opaque}")
        };

        Ok(Some((
            BenchResponseView {
                code,
                request_slot_index: slot,
                header,
                body: &frame[4 + header_len..],
            },
            4 + length,
        )))
    }

    /// The value of a numeric member of `extFields`.
    pub(crate) fn field(&self, name: &str) -> Option<i64> {
        number(self.header, format!("\"{name}\":\"").as_bytes())
    }

    fn text(&self, name: &str) -> Option<&str> {
        let key = format!("\"{name}\":\"");
        let key_pos = self
            .header
            .windows(key.len())
            .position(|w| w == key.as_bytes())?;
        let value = self.header[key_pos + key.len()..]
            .split(|b| *b == b'"')
            .next()?;
        std::str::from_utf8(value).ok()
    }

    /// The position of the message in the log, taken from the last 16 digits of the message id.
    fn phy_offset(&self) -> Option<u64> {
        let key = b"\"msgId\":\"";
        let id_pos = self.header.windows(key.len()).position(|w| w == key)? + key.len();
        let id = self.header[id_pos..].split(|b| *b == b'"').next()?;
        let digits = std::str::from_utf8(id.last_chunk::<16>()?).ok()?;
        u64::from_str_radix(digits, 16).ok()
    }

    /// The complete messages in the body of a pull.
    pub(crate) fn each_record(&self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.body;
        std::iter::from_fn(move || {
            let size = u32::from_be_bytes(*rest.first_chunk()?) as usize;
            let record = rest.split_off(..size)?;
            // A record's size includes the 4 bytes of the size field, so a size below 4 is
            // malformed.
            (size >= 4).then_some(record)
        })
    }

    /// The number of complete messages in the body of a pull.
    pub(crate) fn record_count(&self) -> u64 {
        self.each_record().count() as u64
    }

    /// The whole header as text, for error messages.
    pub(crate) fn header_text(&self) -> String {
        String::from_utf8_lossy(self.header).into_owned()
    }
}

/// The decimal number that follows `key` in a JSON header.
fn number(header: &[u8], key: &[u8]) -> Option<i64> {
    let at = header.windows(key.len()).position(|w| w == key)? + key.len();
    let rest = &header[at..];
    let (negative, rest) = match rest.first() {
        Some(b'-') => (true, &rest[1..]),
        _ => (false, rest),
    };
    let mut value: i64 = 0;
    let mut digits = 0;
    for b in rest.iter().take_while(|b| b.is_ascii_digit()) {
        value = value.checked_mul(10)?.checked_add(i64::from(b - b'0'))?;
        digits += 1;
    }
    (digits > 0).then_some(if negative { -value } else { value })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_requests_differ_and_a_broker_accepts_them() {
        use protocol::RemotingHeaderView;
        use protocol::frame::split_frame;
        use remoting::signature::{RequestSignatureFields, SigningKey};
        let user = Credentials {
            access_key: "me".to_owned(),
            secret_key: "secret".to_owned(),
            security_token: None,
        };
        let all = BenchRequestTemplate::send("T", 0, 1, b"body")
            .signed(&user, 3, 1_700_000_000_000)
            .unwrap();
        assert_ne!(all[0], all[1]);

        for bytes in all {
            let (kind, header, body) = split_frame(&bytes[4..]).unwrap();
            let header = RemotingHeaderView::parse(kind, header).unwrap();
            let mut signed = RequestSignatureFields::read(&header, body);
            assert_eq!(signed.access_key().as_deref(), Some("me"));
            assert!(signed.is_signed_by(&SigningKey::new("secret")));
        }
    }

    #[test]
    fn a_half_message_is_committed_by_its_answer() {
        let mut half = BenchRequestTemplate::half_message("T", 3, 7, b"body");
        let (header, body) = parsed(&mut half, 0x1F, 0);
        assert_eq!(
            (&header["extFields"]["f"], &body[..]),
            (&"4".into(), &b"body"[..])
        );
        assert_eq!(header["extFields"]["g"], "1700000000123");

        let properties = header["extFields"]["i"].as_str().unwrap();
        assert!(
            properties.contains("TRAN_MSG\u{1}true\u{2}"),
            "{properties}"
        );
        assert!(properties.contains(&format!("{UNIQ_KEY_PREFIX}0000001F\u{2}")));

        let response = br#"{"code":0,"extFields":{"msgId":"7F00000100002A9F00000000000000FF","queueOffset":"5"},"opaque":1000007}"#;
        let mut bytes = (response.len() as u32 + 4).to_be_bytes().to_vec();
        bytes.extend_from_slice(&(response.len() as u32).to_be_bytes());
        bytes.extend_from_slice(response);
        let (response, _) = BenchResponseView::parse(&bytes).unwrap().unwrap();
        let mut out = Vec::new();
        assert!(end_transaction(&response, &mut out));

        let end: serde_json::Value = serde_json::from_slice(&out[8..]).unwrap();
        assert_eq!(end["extFields"]["commitLogOffset"], "255");
        assert_eq!(end["extFields"]["tranStateTableOffset"], "5");
        assert_eq!(end["opaque"], 1_000_007);
    }

    fn parsed(
        template: &mut BenchRequestTemplate,
        counter: u64,
        offset: u64,
    ) -> (serde_json::Value, Vec<u8>) {
        let mut out = Vec::new();
        template.write(counter, offset, 1_700_000_000_123, &mut out);
        let length = u32::from_be_bytes(out[..4].try_into().unwrap()) as usize;
        assert_eq!(length + 4, out.len());
        let header = u32::from_be_bytes(out[4..8].try_into().unwrap()) as usize;
        (
            serde_json::from_slice(&out[8..8 + header]).unwrap(),
            out[8 + header..].to_vec(),
        )
    }

    #[test]
    fn a_send_frame_is_a_v2_send_with_its_own_key() {
        let (header, body) = parsed(
            &mut BenchRequestTemplate::send("T", 3, 7, b"hello"),
            0xBEEF,
            0,
        );
        assert_eq!(body, b"hello");
        assert_eq!(header["code"], 310);
        assert_eq!(header["opaque"], FIRST_OPAQUE + 7);
        assert_eq!(header["extFields"]["e"], "3");
        assert_eq!(header["extFields"]["g"], "1700000000123");
        let properties = header["extFields"]["i"].as_str().unwrap();
        assert!(
            properties.contains(&format!("UNIQ_KEY\u{1}{UNIQ_KEY_PREFIX}0000BEEF\u{2}")),
            "{properties:?}"
        );
    }

    #[test]
    fn sends_rotate_through_the_queues() {
        let mut template = BenchRequestTemplate::send_round_robin("T", 10_000, 0, b"hello");
        for (counter, queue) in [(1, "00001"), (9_999, "09999"), (10_000, "00000")] {
            let (header, _) = parsed(&mut template, counter, 0);
            assert_eq!(header["extFields"]["e"], queue);
        }
    }

    #[test]
    fn a_property_has_the_number_of_the_message() {
        let properties = format!("a\u{1}{NUMBER}\u{2}");
        let mut template =
            BenchRequestTemplate::send("T", 3, 7, b"hello").with_properties(&properties, b"hello");
        for (counter, number) in [(7, "007"), (12_345, "345")] {
            let (header, _) = parsed(&mut template, counter, 0);
            let properties = header["extFields"]["i"].as_str().unwrap();
            assert!(
                properties.starts_with(&format!("a\u{1}{number}\u{2}TAGS")),
                "{properties:?}"
            );
            assert!(properties.contains(&format!("{UNIQ_KEY_PREFIX}{counter:08X}\u{2}")));
        }
    }

    #[test]
    fn a_pull_can_filter_and_wait() {
        let by = PullOptions {
            filter: Some("a = 7"),
            long_poll_timeout_ms: 5_000,
        };
        let (header, _) = parsed(&mut BenchRequestTemplate::pull("T", 1, 0, 32, &by), 0, 0);
        let fields = &header["extFields"];
        assert_eq!(fields["expressionType"], "SQL92");
        assert_eq!(fields["subscription"], "a = 7");
        assert_eq!(fields["sysFlag"], "6");
        assert_eq!(fields["suspendTimeoutMillis"], "5000");
    }

    #[test]
    fn a_pull_frame_carries_its_offset() {
        let (header, body) = parsed(
            &mut BenchRequestTemplate::pull("T", 1, 0, 32, &PullOptions::default()),
            0,
            98765,
        );
        assert!(body.is_empty());
        assert_eq!(
            header["extFields"]["queueOffset"]
                .as_str()
                .unwrap()
                .parse::<u64>()
                .unwrap(),
            98765
        );
    }

    #[test]
    fn a_response_is_parsed_once_it_is_complete() {
        let header = format!(
            r#"{{"code":0,"extFields":{{"nextBeginOffset":"42"}},"opaque":{}}}"#,
            FIRST_OPAQUE + 5
        );
        let body = [0, 0, 0, 8, 1, 2, 3, 4, 0, 0, 0, 4];
        let (bytes, _) = frame(header, &body);
        assert_eq!(
            BenchResponseView::parse(&bytes[..bytes.len() - 1]).unwrap(),
            None
        );
        let (response, used) = BenchResponseView::parse(&bytes).unwrap().unwrap();
        assert_eq!(
            (response.code, response.request_slot_index, used),
            (0, 5, bytes.len())
        );
        assert_eq!(response.field("nextBeginOffset"), Some(42));
        assert_eq!(response.record_count(), 2);
    }

    #[test]
    fn each_popped_message_is_acknowledged_with_its_handle() {
        let header = format!(
            r#"{{"code":0,"extFields":{{"popTime":"99","reviveQid":"3","startOffsetInfo":"0 0 7;0 2 5"}},"opaque":{FIRST_OPAQUE}}}"#
        );
        let mut body = Vec::new();
        for (queue, offset) in [(0_u32, 7_u64), (2, 5), (2, 6)] {
            let mut record = [0; 40];
            record[3] = 40;
            record[12..16].copy_from_slice(&queue.to_be_bytes());
            record[20..28].copy_from_slice(&offset.to_be_bytes());
            body.extend_from_slice(&record);
        }
        let (bytes, _) = frame(header, &body);
        let (response, _) = BenchResponseView::parse(&bytes).unwrap().unwrap();
        let mut out = Vec::new();
        assert_eq!(acknowledge(&response, "T", "G", &mut out), 3);
        let last = String::from_utf8_lossy(&out);
        assert!(last.contains(r#""5 99 1800000 3 0 bench 2 6","offset":"6","queueId":"2""#));
    }

    #[test]
    fn a_malformed_response_is_an_error() {
        assert!(BenchResponseView::parse(&[0, 0, 0, 0, 0, 0, 0, 0]).is_err());
        assert!(BenchResponseView::parse(&[0, 0, 0, 8, 0, 0, 0, 99, 1, 2, 3, 4]).is_err());
    }
}
