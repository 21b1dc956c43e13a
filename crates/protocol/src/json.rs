//! Reads and writes JSON in fastjson's dialect. The dialect allows unquoted integers and objects as
//! map keys, references (`{"$ref":…}`), and null members.
//!
//! Reading first converts the dialect to a [`Value`]. An integer key becomes a string, and an
//! object that is used as a key becomes its compact JSON text. Members with the value `null` are
//! dropped, because a missing member and a null member mean the same. References are replaced by
//! their targets. Comments and extra commas are skipped. The nesting depth is limited. The module
//! `typed` then converts the values to the types of the target's fields.
//!
//! A [`Value`] can be a hundred times larger than its text. Read anything that a client has sent
//! with [`from_request`] or [`parse_request`], which stop at [`MAX_REQUEST_MEMORY`]. [`from_slice`]
//! and [`parse`] have no such limit. They are for files, and for the tables of other servers.

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Number, Value};

pub(crate) use self::memory::MemoryAllowance;
use super::LanguageCode;

mod memory;
mod typed;

/// The maximum nesting depth. Real bodies have six levels, and the stack has room for many more
/// levels than this limit.
const MAX_DEPTH: usize = 64;

/// The limit on the estimated memory for decoding one request, in bytes. This is enough for a list
/// of 10,000 topics or subscriptions.
pub const MAX_REQUEST_MEMORY: usize = 40 << 20;
/// An upper bound of the real memory for decoding one request, in bytes. The real use can exceed
/// the estimate that [`MAX_REQUEST_MEMORY`] limits.
pub const MAX_DECODING_BYTES: usize = memory::peak_of(MAX_REQUEST_MEMORY);
/// The limit on the estimated memory for JSON in a header, in bytes. It is low because a header is
/// decoded before its sender is authenticated, and is not charged to the memory budget.
pub const MAX_HEADER_MEMORY: usize = 1 << 20;

/// The maximum length of a keyword (`null` or `$ref`) in the input, in bytes. A keyword is longest
/// if each character is written as an escape sequence.
///
/// A dry run (see [`decoding_bytes`]) must recognize these keywords, because they affect the
/// estimated memory of a document. So it copies texts up to this length, and skips longer ones.
const MAX_KEYWORD_BYTES: usize = 24;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Documents of at least this many bytes are first tried as plain JSON.
const LARGE: usize = 256 * 1024;

/// A body that cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum JsonError {
    /// The text is not JSON, even in fastjson's dialect.
    #[error("malformed JSON at byte {at}: {expected}")]
    Syntax {
        /// Byte offset at which parsing stopped.
        at: usize,
        /// Description of what would have been accepted.
        expected: &'static str,
    },
    /// Valid JSON that does not fit the target type.
    #[error("unexpected JSON: {0}")]
    Shape(#[from] serde_json::Error),
    /// The decoded document would take too much memory.
    #[error("the JSON is too large: decoding it would take more than {max_bytes} bytes of memory")]
    TooLarge {
        /// The limit that applied.
        max_bytes: usize,
    },
    /// A failure outside the JSON itself, such as damaged compression.
    #[error("{0}")]
    Body(String),
}

/// How message queues are written as keys of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageQueueJsonKeyStyle {
    /// `{{"brokerName":…}:v}`: the form that Java writes. Java and Go can read it, strict parsers
    /// cannot.
    Raw,
    /// `{"{\"brokerName\":…}":v}`: valid JSON, which Java can read, too.
    Escaped,
}

impl MessageQueueJsonKeyStyle {
    /// Returns the key style to use in a response to a client that is written in `language`.
    pub fn for_language(language: LanguageCode) -> Self {
        match language {
            LanguageCode::Java | LanguageCode::Go => Self::Raw,
            _ => Self::Escaped,
        }
    }
}

/// Parses the body of a request. `typed.rs` lists the accepted conversions.
///
/// # Errors
///
/// If the JSON is malformed, does not have the shape of `T`, or needs more than
/// [`MAX_REQUEST_MEMORY`].
pub fn from_request<T: DeserializeOwned>(text: &[u8]) -> Result<T, JsonError> {
    from_slice_within(text, MAX_REQUEST_MEMORY)
}

/// Like [`from_request`], but with a limit of `max_bytes` on the estimated memory.
///
/// # Errors
///
/// If the JSON is malformed, does not have the shape of `T`, or needs more than `max_bytes`.
pub fn from_slice_within<T: DeserializeOwned>(
    text: &[u8],
    max_bytes: usize,
) -> Result<T, JsonError> {
    from_slice_charged(text, &mut MemoryAllowance::new(max_bytes))
}

/// Like [`from_request`], for one of several documents that share `allowance`.
pub(crate) fn from_slice_charged<T: DeserializeOwned>(
    text: &[u8],
    allowance: &mut MemoryAllowance,
) -> Result<T, JsonError> {
    let value = FastjsonParser::new(text, allowance).document()?;
    Ok(typed::read(&value)?)
}

/// Like [`from_request`], for a document that contains one large table. The table is decoded row by
/// row, because it would take too much memory as a [`Value`].
///
/// The table is the first object whose key is `table_key`. It is left out of the result. Instead,
/// each of its members is passed to `keep_row`, which returns how many bytes of memory stay in use
/// for that row. References within the table, and references to its rows, are not resolved.
pub(crate) fn from_request_with_table<T: DeserializeOwned, Row: DeserializeOwned>(
    text: &[u8],
    table_key: &'static str,
    mut keep_row: impl FnMut(String, Row) -> usize,
) -> Result<T, JsonError> {
    let mut allowance = MemoryAllowance::new(MAX_REQUEST_MEMORY);
    let mut read_row = |name: String, row: &Value| Ok(keep_row(name, typed::read(row)?));

    let mut parser = FastjsonParser::new(text, &mut allowance);
    parser.streamed_table = Some(StreamedTable {
        key: table_key,
        read_row: &mut read_row,
    });
    Ok(typed::read(&parser.document()?)?)
}

/// Returns the memory, in bytes, that [`from_request`] takes at most for `text`. The result never
/// exceeds [`MAX_DECODING_BYTES`]. This function itself needs almost no memory, so a server can
/// call it to reserve memory before it decodes.
pub fn decoding_bytes(text: &[u8]) -> usize {
    let mut allowance = MemoryAllowance::new(MAX_REQUEST_MEMORY);
    let mut parser = FastjsonParser::new(text, &mut allowance);
    parser.is_dry_run = true;

    // If the text is malformed, the allowance holds the cost of everything before the error. Real
    // decoding would stop at the same place.
    let is_valid = parser.value(0).is_ok();
    let estimated_bytes = if is_valid && parser.has_references {
        allowance.max_bytes_with_references()
    } else {
        allowance.used_bytes()
    };
    memory::peak_of(estimated_bytes.min(MAX_REQUEST_MEMORY))
}

/// Like [`parse`], but for the body of a request.
///
/// # Errors
///
/// If the text is not exactly one well-formed value, or needs more than [`MAX_REQUEST_MEMORY`].
pub fn parse_request(text: &[u8]) -> Result<Value, JsonError> {
    parse_within(text, MAX_REQUEST_MEMORY)
}

/// Parses a file or a response, of any size. `typed.rs` lists the accepted conversions.
///
/// # Errors
///
/// If the JSON is malformed or does not have the shape of `T`.
pub fn from_slice<T: DeserializeOwned>(text: &[u8]) -> Result<T, JsonError> {
    // Large tables come from brokers and are plain JSON. Parsing them directly avoids a tree of
    // values, which would take 200 MB for 100,000 rows.
    if text.len() >= LARGE
        && memchr::memmem::find(text, b"\"$ref\"").is_none()
        && let Ok(body) = serde_json::from_slice(text)
    {
        return Ok(body);
    }
    Ok(typed::read(&parse(text)?)?)
}

/// Parses any JSON value in fastjson's dialect. A leading byte order mark is skipped, because some
/// editors write one.
///
/// # Errors
///
/// If the text is not exactly one well-formed value.
pub fn parse(text: &[u8]) -> Result<Value, JsonError> {
    parse_within(text, usize::MAX)
}

/// Parses `text`, and fails as soon as the decoded values would take more than `max_bytes`.
fn parse_within(text: &[u8], max_bytes: usize) -> Result<Value, JsonError> {
    FastjsonParser::new(text, &mut MemoryAllowance::new(max_bytes)).document()
}

/// Writes compact JSON. Integer keys are quoted. Message queues that are used as map keys are
/// written in the form that `style` selects.
pub fn to_vec<T: Serialize>(body: &T, style: MessageQueueJsonKeyStyle) -> Vec<u8> {
    let mut text = assume_written(serde_json::to_vec(body));
    if style == MessageQueueJsonKeyStyle::Raw {
        unquote_object_keys(&mut text);
    }
    text
}

/// Writes compact standard JSON. The keys of all maps must serialize as strings or integers.
pub fn to_string<T: Serialize + ?Sized>(value: &T) -> String {
    assume_written(serde_json::to_string(value))
}

/// Like [`to_string`], but indented.
pub fn to_string_pretty<T: Serialize + ?Sized>(value: &T) -> String {
    assume_written(serde_json::to_string_pretty(value))
}

/// Unwraps the result of serializing to memory. That fails only for a type that JSON cannot
/// express, which is a bug in the caller.
fn assume_written<T: Default>(written: serde_json::Result<T>) -> T {
    written.unwrap_or_else(|error| {
        debug_assert!(false, "the value cannot be written as JSON: {error}");
        T::default()
    })
}

/// Converts compact standard JSON to fastjson's dialect, which allows an object as a map key. Each
/// key that holds the JSON text of an object loses its quotes and escapes. The text only shrinks,
/// so it is converted in place.
fn unquote_object_keys(text: &mut Vec<u8>) {
    let mut read_len = 0;
    let mut written_len = 0;
    while read_len < text.len() {
        let token = read_len..read_len + token_len(&text[read_len..]);
        read_len = token.end;

        let is_key = text.get(token.end) == Some(&b':');
        if is_key && let Some(object) = object_in_string(&text[token.clone()]) {
            text[written_len..][..object.len()].copy_from_slice(object.as_bytes());
            written_len += object.len();
        } else {
            text.copy_within(token.clone(), written_len);
            written_len += token.len();
        }
    }
    text.truncate(written_len);
}

/// Returns the length of the JSON string with which `text` begins. If `text` does not begin with a
/// string, returns the length of everything before the next string.
fn token_len(text: &[u8]) -> usize {
    if !text.starts_with(b"\"") {
        return memchr::memchr(b'"', text).unwrap_or(text.len());
    }

    let mut position = 1;
    while let Some(byte) = text.get(position) {
        match byte {
            b'"' => return position + 1,
            b'\\' => position += 2,
            _ => position += 1,
        }
    }
    text.len()
}

/// Returns the content of the JSON string `token`, if that content is the JSON text of an object.
fn object_in_string(token: &[u8]) -> Option<String> {
    if !token.starts_with(b"\"{") {
        return None;
    }
    let content: String = serde_json::from_slice(token).ok()?;
    let is_json = serde_json::from_str::<IgnoredAny>(&content).is_ok();
    is_json.then_some(content)
}

/// Returns the path of `value` if it is a reference, which has the form `{"$ref":path}`.
fn reference_path(value: &Value) -> Option<&str> {
    match value {
        Value::Object(members) if members.len() == 1 => members.get("$ref")?.as_str(),
        _ => None,
    }
}

/// Appends one entry to `targets` for each reference within `value`: a copy of the reference's
/// target in `root`, or `None` if there is no such target. Fails if the copies exceed `allowance`.
fn copy_targets(
    root: &Value,
    value: &Value,
    allowance: &mut MemoryAllowance,
    targets: &mut Vec<Option<Value>>,
) -> Result<(), JsonError> {
    if let Some(path) = reference_path(value) {
        let target = lookup(root, path);
        allowance.charge(target.map_or(0, memory::of_tree))?;
        targets.push(target.cloned());
        return Ok(());
    }

    let visit = |child| copy_targets(root, child, allowance, targets);
    match value {
        Value::Object(members) => members.values().try_for_each(visit),
        Value::Array(items) => items.iter().try_for_each(visit),
        _ => Ok(()),
    }
}

/// Replaces the references within `value` by the `targets` that [`copy_targets`] has collected. A
/// reference without a target stays, and is later handled like any other unexpected value.
fn replace_references(value: &mut Value, targets: &mut std::vec::IntoIter<Option<Value>>) {
    if reference_path(value).is_some() {
        if let Some(target) = targets.next().flatten() {
            *value = target;
        }
        return;
    }

    let visit = |child| replace_references(child, targets);
    match value {
        Value::Object(members) => members.values_mut().for_each(visit),
        Value::Array(items) => items.iter_mut().for_each(visit),
        _ => {}
    }
}

/// The value at a path such as `$.a.b[0]`.
fn lookup<'v>(root: &'v Value, path: &str) -> Option<&'v Value> {
    let mut value = root;
    let mut rest = path.strip_prefix('$')?;
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('.') {
            let end = after.find(['.', '[']).unwrap_or(after.len());
            value = value.get(&after[..end])?;
            rest = &after[end..];
        } else {
            let (index, after) = rest.strip_prefix('[')?.split_once(']')?;
            value = match index.parse::<usize>() {
                Ok(index) => value.get(index)?,
                Err(_) => value.get(index.trim_matches(['"', '\'']))?,
            };
            rest = after;
        }
    }
    Some(value)
}

/// An object whose members are handed over one by one, instead of being added to the tree.
struct StreamedTable<'a> {
    key: &'static str,
    /// Takes a member, and returns the bytes of memory that stay in use for it.
    read_row: &'a mut dyn FnMut(String, &Value) -> Result<usize, JsonError>,
}

struct FastjsonParser<'a> {
    text: &'a [u8],
    position: usize,
    /// Each value is charged to this allowance before it is built.
    allowance: &'a mut MemoryAllowance,
    /// Whether this is a *dry run*, which charges the values to the allowance without building
    /// them. Objects and arrays then stay empty, and long texts are replaced by a placeholder.
    is_dry_run: bool,
    streamed_table: Option<StreamedTable<'a>>,
    has_references: bool,
    /// Whether the parser is inside an object that is used as a key.
    is_inside_object_key: bool,
}

impl<'a> FastjsonParser<'a> {
    fn new(text: &'a [u8], allowance: &'a mut MemoryAllowance) -> Self {
        Self {
            text: text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text),
            position: 0,
            allowance,
            is_dry_run: false,
            streamed_table: None,
            has_references: false,
            is_inside_object_key: false,
        }
    }

    /// Parses the whole text as one value, and resolves its references.
    fn document(mut self) -> Result<Value, JsonError> {
        let mut value = self.value(0)?;
        self.skip_whitespace();
        if self.position != self.text.len() {
            return Err(self.error("end of text"));
        }

        if self.has_references {
            // All targets are copied before any reference is replaced, so that every path refers to
            // the document as it was written.
            let mut allowance = self.allowance.for_references();
            let mut targets = Vec::new();
            copy_targets(&value, &value, &mut allowance, &mut targets)?;
            let copied_bytes = allowance.used_bytes() - self.allowance.used_bytes();
            self.allowance.charge(copied_bytes)?;
            replace_references(&mut value, &mut targets.into_iter());
        }
        Ok(value)
    }

    fn error(&self, expected: &'static str) -> JsonError {
        JsonError::Syntax {
            at: self.position,
            expected,
        }
    }

    fn peek(&self) -> Option<u8> {
        self.text.get(self.position).copied()
    }

    /// Skips white space and comments.
    fn skip_whitespace(&mut self) {
        loop {
            match self.peek() {
                Some(b' ' | b'\n' | b'\r' | b'\t') => self.position += 1,
                Some(b'/') => {
                    let rest = &self.text[self.position..];
                    let terminator: &[u8] = match rest.get(1) {
                        Some(b'*') => b"*/",
                        Some(b'/') => b"\n",
                        _ => return,
                    };
                    let comment_len = rest[2..]
                        .windows(terminator.len())
                        .position(|part| part == terminator);
                    self.position = match comment_len {
                        Some(len) => self.position + 2 + len + terminator.len(),
                        None => self.text.len(),
                    };
                }
                _ => return,
            }
        }
    }

    /// Skips any commas, and then the closing bracket `close` if it comes next. Returns whether
    /// `close` was found.
    fn consume_close(&mut self, close: u8) -> bool {
        self.skip_whitespace();
        while self.peek() == Some(b',') {
            self.position += 1;
            self.skip_whitespace();
        }
        let is_closed = self.peek() == Some(close);
        self.position += usize::from(is_closed);
        is_closed
    }

    /// Checks that a comma or `close` follows; `close` itself is left for [`Self::consume_close`].
    fn expect_separator(&mut self, close: u8, expected: &'static str) -> Result<(), JsonError> {
        self.skip_whitespace();
        match self.peek() {
            Some(byte) if byte == b',' || byte == close => Ok(()),
            _ => Err(self.error(expected)),
        }
    }

    fn value(&mut self, depth: usize) -> Result<Value, JsonError> {
        self.allowance.charge(memory::VALUE_BYTES)?;

        self.skip_whitespace();
        match self.peek() {
            Some(b'{') => self.object(depth),
            Some(b'[') => self.array(depth),
            Some(b'"' | b'\'') => Ok(Value::String(self.string()?)),
            Some(_) => self.literal(),
            None => Err(self.error("a value")),
        }
    }

    /// Consumes the opening bracket of an object or an array. Fails if `depth` exceeds `MAX_DEPTH`.
    fn enter(&mut self, depth: usize) -> Result<(), JsonError> {
        if depth > MAX_DEPTH {
            return Err(self.error("less nesting"));
        }
        self.position += 1;
        Ok(())
    }

    fn object(&mut self, depth: usize) -> Result<Value, JsonError> {
        self.enter(depth)?;
        self.allowance.charge(memory::OBJECT_BYTES)?;

        let mut members = Map::new();
        while !self.consume_close(b'}') {
            let key = self.key_and_colon(depth + 1)?;
            if let Some(table) = self.take_streamed_table(&key) {
                self.stream_rows(depth + 1, table)?;
            } else {
                let value = self.value(depth + 1)?;
                self.has_references |= key == "$ref";
                if !value.is_null() && !self.is_dry_run {
                    members.insert(key, value);
                }
            }
            self.expect_separator(b'}', "a comma or the end of an object")?;
        }
        Ok(Value::Object(members))
    }

    /// Reads the key of a member, and advances to the member's value.
    fn key_and_colon(&mut self, depth: usize) -> Result<String, JsonError> {
        let key = match self.peek() {
            Some(b'"' | b'\'') => self.string()?,
            Some(b'{') => self.object_key(depth)?,
            _ => self.bare_key()?,
        };

        self.skip_whitespace();
        if self.peek() != Some(b':') {
            return Err(self.error("a colon"));
        }
        self.position += 1;
        self.skip_whitespace();
        Ok(key)
    }

    /// Returns the streamed table if it is the next value. `key` is the key of that value.
    fn take_streamed_table(&mut self, key: &str) -> Option<StreamedTable<'a>> {
        let is_object = self.peek() == Some(b'{');
        self.streamed_table
            .take_if(|table| is_object && table.key == key)
    }

    /// Reads an object, and passes each of its members to `table`.
    fn stream_rows(&mut self, depth: usize, table: StreamedTable<'_>) -> Result<(), JsonError> {
        self.enter(depth)?;
        while !self.consume_close(b'}') {
            let used_before_row = self.allowance.used_bytes();
            let name = self.key_and_colon(depth + 1)?;
            let row = self.value(depth + 1)?;
            let kept_bytes = if row.is_null() {
                0
            } else {
                (table.read_row)(name, &row)?
            };

            self.allowance.release_to(used_before_row);
            self.allowance.charge(kept_bytes)?;
            self.expect_separator(b'}', "a comma or the end of an object")?;
        }
        Ok(())
    }

    /// Reads an object that is used as a key, and returns its JSON text. The object must not itself
    /// have objects as keys, because each level of escaping would double the number of backslashes.
    fn object_key(&mut self, depth: usize) -> Result<String, JsonError> {
        if self.is_inside_object_key {
            return Err(self.error("a plain key"));
        }

        self.is_inside_object_key = true;
        let key = self.object(depth)?.to_string();
        self.is_inside_object_key = false;
        Ok(key)
    }

    fn array(&mut self, depth: usize) -> Result<Value, JsonError> {
        self.enter(depth)?;
        self.allowance.charge(memory::ARRAY_BYTES)?;

        let mut items = Vec::new();
        while !self.consume_close(b']') {
            let item = self.value(depth + 1)?;
            self.allowance.charge(memory::of_slot(&item))?;
            if !self.is_dry_run {
                items.push(item);
            }
            self.expect_separator(b']', "a comma or the end of an array")?;
        }
        Ok(Value::Array(items))
    }

    /// Reads a key without quotes: a number, a name or a boolean.
    fn bare_key(&mut self) -> Result<String, JsonError> {
        let start = self.position;
        while let Some(b'-' | b'.' | b'_' | b'$' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z') =
            self.peek()
        {
            self.position += 1;
        }
        if start == self.position {
            return Err(self.error("a key"));
        }

        let key = &self.text[start..self.position];
        let has_escapes = false;
        self.copy_text(key, has_escapes)
    }

    fn literal(&mut self) -> Result<Value, JsonError> {
        let start = self.position;
        while let Some(b'+' | b'-' | b'.' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z') = self.peek() {
            self.position += 1;
        }

        let value = match &self.text[start..self.position] {
            b"null" | b"undefined" => Some(Value::Null),
            b"true" => Some(Value::Bool(true)),
            b"false" => Some(Value::Bool(false)),
            // fastjson writes `NaN` and the infinities for doubles that are not finite. They are
            // read as zero, as in Java tools.
            b"NaN" | b"Infinity" | b"-Infinity" => Number::from_f64(0.0).map(Value::Number),
            digits => std::str::from_utf8(digits)
                .ok()
                .and_then(parse_number)
                .map(Value::Number),
        };
        value.ok_or(JsonError::Syntax {
            at: start,
            expected: "a value",
        })
    }

    fn string(&mut self) -> Result<String, JsonError> {
        let quote = self.text[self.position];
        self.position += 1;

        let start = self.position;
        let mut escaped = false;
        loop {
            match self.peek() {
                Some(b'\\') => {
                    escaped = true;
                    self.position += 2;
                }
                Some(byte) if byte == quote => break,
                Some(_) => self.position += 1,
                None => return Err(self.error("the end of a string")),
            }
        }

        let bytes = &self.text[start..self.position];
        self.position += 1;
        self.copy_text(bytes, escaped)
    }

    /// Charges the bytes of a key or string to the allowance, and converts them to text.
    fn copy_text(&mut self, bytes: &[u8], has_escapes: bool) -> Result<String, JsonError> {
        self.allowance.charge(memory::of_text(bytes))?;
        if self.is_dry_run && bytes.len() > MAX_KEYWORD_BYTES {
            return Ok("-".to_owned());
        }

        let raw = super::text::EscapedHeaderText::new(bytes, has_escapes);
        Ok(raw.to_cow().into_owned())
    }
}

/// Parses a number, which may have the suffix of a Java type, as in `12L` and `1.5D`.
fn parse_number(text: &str) -> Option<Number> {
    if let Ok(signed) = text.parse::<i64>() {
        return Some(Number::from(signed));
    }
    if let Ok(unsigned) = text.parse::<u64>() {
        return Some(Number::from(unsigned));
    }

    let is_numeric =
        text.starts_with(|first: char| first.is_ascii_digit() || first == '-' || first == '.');
    if !is_numeric {
        return None;
    }
    let digits = text.trim_end_matches(['L', 'D', 'F', 'S', 'B']);
    match digits.parse::<i64>() {
        Ok(integer) => Some(Number::from(integer)),
        Err(_) => digits.parse().ok().and_then(Number::from_f64),
    }
}

#[cfg(test)]
mod tests;
