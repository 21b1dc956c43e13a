//! Reads a header without building a map: [`RemotingHeaderView`] borrows the frame and iterates
//! over the ext fields in place.
//!
//! The view allocates memory only if a JSON string has escapes. It accepts the same headers as
//! upstream's decoder. So it tolerates unknown keys, numbers and booleans as ext values, keys in
//! any order, white space and `null`. It also tolerates invalid UTF-8, and replaces the invalid
//! bytes.

// A connection caches send headers, and a `RemotingHeaderView` may refer to such a cached header.
// That is why the cache modules are submodules of this module.
pub(crate) mod header_cache;
pub mod send;
mod send_cache;

use std::borrow::Cow;
use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::send_cache::SendHeaderCacheHit;
use super::ext::{CustomHeaderError, ExtFields, from_fields, parse_int};
use super::frame::{DecodeError, FLAG_ONEWAY, FLAG_RESPONSE, SerializeType};
use super::text::{EscapedHeaderText, find_quote_or_backslash};
use super::{LanguageCode, json};

/// Size of a binary header without remark and ext fields.
const BINARY_FIXED: usize = 21;

/// The maximum number of ext fields in a header. A request has a few dozen at most, but the
/// response with a topic's route can have one for each broker. The limit bounds memory: a map of
/// many short fields can be 20 times as large as their header. It also bounds the steps of each
/// lookup, so fields with the value null count too. The same limit applies to the members of a JSON
/// header itself.
pub(crate) const MAX_EXT_FIELDS: usize = 16_384;

/// The maximum length of a request's header in JSON. Each lookup of an ext field scans the text
/// again, including any white space and escapes. The limit is enough for the longest list of names.
pub(crate) const MAX_JSON_REQUEST_HEADER: usize = 4 << 20;

/// The maximum number of fields in a [`JsonHeaderFieldIndex`]. The header of a send request has 14
/// fields.
const MAX_INDEXED_FIELDS: usize = 16;

/// Maximum length of a header that can have a [`JsonHeaderFieldIndex`].
const MAX_INDEXED_HEADER_LEN: usize = i16::MAX as usize;

/// The position of a key or value in a header, and whether its text has escapes. A span is valid
/// only for headers of at most [`MAX_INDEXED_HEADER_LEN`] bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HeaderTextSpan {
    start: u16,
    /// The length in the lower 15 bits. The highest bit says whether the text has escapes.
    len: u16,
}

impl HeaderTextSpan {
    const ESCAPED: u16 = 1 << 15;

    #[inline]
    fn new(start: usize, end: usize, escaped: bool) -> Self {
        Self {
            start: start as u16,
            len: (end - start) as u16 & !Self::ESCAPED | if escaped { Self::ESCAPED } else { 0 },
        }
    }

    /// The span of a text without escapes.
    pub(super) fn plain(start: usize, end: usize) -> Self {
        Self::new(start, end, false)
    }

    /// The span of `text`, which ends at position `end` of the header.
    fn of(text: EscapedHeaderText<'_>, end: usize) -> Self {
        Self::new(end - text.bytes.len(), end, text.escaped)
    }

    #[inline]
    pub(super) fn text<'a>(&self, header: &'a [u8]) -> Option<EscapedHeaderText<'a>> {
        let start = usize::from(self.start);
        let bytes = header.get(start..start + usize::from(self.len & !Self::ESCAPED))?;
        Some(EscapedHeaderText::new(bytes, self.len & Self::ESCAPED != 0))
    }

    pub(super) fn range(self) -> Range<usize> {
        let start = usize::from(self.start);
        start..start + usize::from(self.len & !Self::ESCAPED)
    }
}

/// Whether the value at this span of a JSON header is enclosed in quotes, unlike a bare number or
/// boolean.
pub(super) fn is_quoted(header: &[u8], value: HeaderTextSpan) -> bool {
    let value = value.range();
    header[..value.start].ends_with(b"\"") && header[value.end..].starts_with(b"\"")
}

/// The positions of those parts of a JSON header that can differ between two requests of the same
/// client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct JsonHeaderFieldIndex {
    key_and_value_spans: [[HeaderTextSpan; 2]; MAX_INDEXED_FIELDS],
    /// Number of fields. If it is higher than [`MAX_INDEXED_FIELDS`], the index cannot be used.
    field_count: usize,
    /// The position of the value of the header's `opaque` field.
    pub(super) opaque: HeaderTextSpan,
}

impl JsonHeaderFieldIndex {
    /// Keys and values of all ext fields; `None` if there are too many.
    pub(super) fn fields(&self) -> Option<&[[HeaderTextSpan; 2]]> {
        self.key_and_value_spans.get(..self.field_count)
    }
}

#[derive(Clone, Copy, Debug)]
enum ExtFieldsRepresentation<'a> {
    /// A JSON header that has an index. Holds the whole header, and the positions of the ext
    /// fields' keys and values in that header.
    Indexed {
        header: &'a [u8],
        fields: &'a [[HeaderTextSpan; 2]],
    },
    /// The ext fields as JSON text: the content of the object that holds them.
    Json(&'a [u8]),
    Binary(&'a [u8]),
}

/// A view of a frame's header, which borrows the frame. [`RemotingHeaderView::parse`] has checked
/// the ext fields, so iterating over them cannot fail.
#[derive(Clone, Copy, Debug)]
pub struct RemotingHeaderView<'a> {
    /// A [`crate::request_code`], or in a response a [`crate::response_code`].
    pub code: i32,
    /// Implementation language of the sender.
    pub language: LanguageCode,
    /// The sender's release as a number; see [`crate::version_name`].
    pub version: i32,
    /// The id of a request within its connection. The response carries the same id.
    pub opaque: i32,
    /// Bit set of [`FLAG_RESPONSE`] and [`FLAG_ONEWAY`].
    pub flag: i32,
    remark: Option<EscapedHeaderText<'a>>,
    ext: ExtFieldsRepresentation<'a>,
    /// Set if this header matches a send header that the connection has cached from an earlier
    /// request.
    send_cache_hit: Option<SendHeaderCacheHit<'a>>,
}

impl<'a> RemotingHeaderView<'a> {
    /// Validates a binary or plain JSON header without copying it.
    ///
    /// # Errors
    ///
    /// If the header is truncated or malformed, or has too many ext fields.
    pub fn parse(serialize_type: SerializeType, header: &'a [u8]) -> Result<Self, DecodeError> {
        match serialize_type {
            SerializeType::Json => Self::parse_json(header, &mut JsonHeaderFieldIndex::default()),
            SerializeType::RocketMq => Self::parse_binary(header),
        }
    }

    /// Parses any header that upstream accepts. A header in fastjson's dialect is first converted
    /// to plain JSON, which is stored in the buffer `strict_json`.
    ///
    /// # Errors
    ///
    /// If the header is truncated or malformed, or has too many ext fields.
    pub fn parse_dialect(
        serialize_type: SerializeType,
        header: &'a [u8],
        strict_json: &'a mut Vec<u8>,
    ) -> Result<Self, DecodeError> {
        let error = match Self::parse(serialize_type, header) {
            Err(error @ (DecodeError::TooManyFields(_) | DecodeError::TooLong(_))) => {
                return Err(error);
            }
            Err(error) if serialize_type == SerializeType::Json => error,
            result => return result,
        };
        let parsed_header: SlowPathJsonHeader =
            json::from_slice_within(header, json::MAX_HEADER_MEMORY).map_err(|_| error)?;
        *strict_json = json::to_vec(&parsed_header, json::MessageQueueJsonKeyStyle::Escaped);
        Self::parse(serialize_type, strict_json)
    }

    /// Whether [`FLAG_RESPONSE`] is set.
    pub fn is_response(&self) -> bool {
        self.flag & FLAG_RESPONSE != 0
    }

    /// Whether the sender expects no response.
    pub fn is_oneway(&self) -> bool {
        self.flag & FLAG_ONEWAY != 0
    }

    /// Free text, usually the reason for an error.
    pub fn remark(&self) -> Option<Cow<'a, str>> {
        self.remark.map(|text| text.to_cow())
    }

    /// The ext fields in the order in which they were sent. Fields with the value null are left
    /// out.
    pub fn ext(&self) -> ExtFieldsIter<'_, 'a> {
        ExtFieldsIter {
            source: &self.ext,
            position: 0,
        }
    }

    /// Returns the value of the ext field `key`. If the key occurs several times, the last value
    /// wins.
    pub fn ext_get(&self, key: &str) -> Option<Cow<'a, str>> {
        self.ext()
            .filter(|(name, _)| name.eq_bytes(key.as_bytes()))
            .last()
            .map(|(_, value)| value.to_cow())
    }

    /// Converts the ext fields to a header struct of [`super::header`].
    ///
    /// # Errors
    ///
    /// If a required field is missing or a value does not fit its type.
    pub fn header<H: DeserializeOwned>(&self) -> Result<H, CustomHeaderError> {
        from_fields(
            self.ext()
                .map(|(name, value)| (name.to_cow(), value.to_cow())),
        )
    }

    /// Returns a view that looks up its ext fields in `index`. The index holds the positions of
    /// those fields in `header`. If the index cannot be used, the view is returned unchanged.
    pub(super) fn indexed(self, header: &'a [u8], index: &'a JsonHeaderFieldIndex) -> Self {
        match index.fields() {
            Some(fields) => RemotingHeaderView {
                ext: ExtFieldsRepresentation::Indexed { header, fields },
                ..self
            },
            None => self,
        }
    }

    /// Returns a copy of the view without the ext fields, so that the copy does not borrow from the
    /// header. Returns `None` if the header has a remark, because the remark is borrowed too.
    pub(super) fn without_ext(&self) -> Option<RemotingHeaderView<'static>> {
        self.remark.is_none().then_some(RemotingHeaderView {
            code: self.code,
            language: self.language,
            version: self.version,
            opaque: self.opaque,
            flag: self.flag,
            remark: None,
            ext: ExtFieldsRepresentation::Json(&[]),
            send_cache_hit: None,
        })
    }

    /// Parses a header in plain JSON. Stores the positions of the opaque's value and of the ext
    /// fields in `index`. Missing JSON members get a default, and unknown members are skipped.
    pub(super) fn parse_json(
        header: &'a [u8],
        index: &mut JsonHeaderFieldIndex,
    ) -> Result<Self, DecodeError> {
        index.field_count = 0;
        index.opaque = HeaderTextSpan::default();
        let mut view = RemotingHeaderView {
            code: 0,
            language: LanguageCode::Other,
            version: 0,
            opaque: 0,
            flag: 0,
            remark: None,
            ext: ExtFieldsRepresentation::Json(&[]),
            send_cache_hit: None,
        };
        let mut scanner = JsonScanner {
            input: header,
            position: 0,
        };

        scanner.expect(b'{')?;
        if !scanner.consume_close(b'}') {
            for member_count in 1.. {
                if member_count > MAX_EXT_FIELDS {
                    return Err(DecodeError::TooManyFields(member_count));
                }

                let key = scanner.key()?;
                match key.bytes {
                    b"code" => view.code = scanner.int()?,
                    b"opaque" => {
                        let start = scanner.position;
                        view.opaque = scanner.int()?;
                        let has_escapes = false;
                        index.opaque = HeaderTextSpan::new(start, scanner.position, has_escapes);
                    }
                    b"flag" => view.flag = scanner.int()?,
                    b"version" => view.version = scanner.int()?,
                    b"language" => view.language = scanner.language()?,
                    b"remark" => view.remark = scanner.remark()?,
                    b"extFields" => view.ext = scanner.ext_fields(index)?,
                    _ => {
                        scanner.value()?;
                    }
                }
                if !scanner.consume_separator(b'}')? {
                    break;
                }
            }
        }

        // Only white space may follow the object.
        scanner.skip_whitespace();
        if scanner.position != header.len() {
            return Err(scanner.error());
        }
        if header.len() > MAX_JSON_REQUEST_HEADER && !view.is_response() {
            return Err(DecodeError::TooLong(header.len()));
        }
        Ok(view)
    }

    /// Parses a header in the binary format. All numbers are big-endian:
    ///
    /// ```text
    /// header:    code i16, language u8, version i16, opaque i32, flag i32,
    ///            length i32, remark, length i32, ext fields
    /// ext field: length i16, key, length i32, value
    /// ```
    fn parse_binary(header: &'a [u8]) -> Result<Self, DecodeError> {
        // Split off the fields from `code` to `flag`. Their size is `BINARY_FIXED - 8`, because
        // `BINARY_FIXED` also counts the two 4-byte lengths that are read below.
        let Some((fixed, rest)) = header.split_at_checked(BINARY_FIXED - 8) else {
            return Err(DecodeError::Truncated);
        };
        let i32_at = |offset: usize| {
            i32::from_be_bytes([
                fixed[offset],
                fixed[offset + 1],
                fixed[offset + 2],
                fixed[offset + 3],
            ])
        };
        let i16_at = |offset: usize| i16::from_be_bytes([fixed[offset], fixed[offset + 1]]);

        let (remark, rest) = split_i32_prefixed(rest)?;
        let (ext, _) = split_i32_prefixed(rest)?;

        // Validate the ext fields now, so that iterating over them cannot fail.
        let mut remaining_fields = ext;
        let mut field_count = 0;
        while !remaining_fields.is_empty() {
            let (_, after_key) = split_i16_prefixed(remaining_fields)?;
            (_, remaining_fields) = split_i32_prefixed(after_key)?;
            field_count += 1;
        }
        if field_count > MAX_EXT_FIELDS {
            return Err(DecodeError::TooManyFields(field_count));
        }

        Ok(RemotingHeaderView {
            code: i16_at(0).into(),
            language: LanguageCode::from_number(fixed[2].into()),
            version: i16_at(3).into(),
            opaque: i32_at(5),
            flag: i32_at(9),
            remark: (!remark.is_empty()).then_some(EscapedHeaderText::plain(remark)),
            ext: ExtFieldsRepresentation::Binary(ext),
            send_cache_hit: None,
        })
    }
}

/// The fields of a JSON header that only the slower parser for fastjson's dialect accepts. No
/// current client writes such headers.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SlowPathJsonHeader {
    code: i32,
    ext_fields: ExtFields,
    flag: i32,
    language: LanguageCode,
    opaque: i32,
    remark: Option<String>,
    version: i32,
}

/// Splits off a string that has a four-byte length prefix. Returns the string and the rest.
fn split_i32_prefixed(bytes: &[u8]) -> Result<(&[u8], &[u8]), DecodeError> {
    let (length, rest) = bytes.split_first_chunk().ok_or(DecodeError::Truncated)?;
    usize::try_from(i32::from_be_bytes(*length))
        .ok()
        .and_then(|length| rest.split_at_checked(length))
        .ok_or(DecodeError::Truncated)
}

/// Splits off a string that has a two-byte length prefix. Returns the string and the rest.
fn split_i16_prefixed(bytes: &[u8]) -> Result<(&[u8], &[u8]), DecodeError> {
    let (length, rest) = bytes.split_first_chunk().ok_or(DecodeError::Truncated)?;
    usize::try_from(i16::from_be_bytes(*length))
        .ok()
        .and_then(|length| rest.split_at_checked(length))
        .ok_or(DecodeError::Truncated)
}

/// Iterates over the ext fields of a [`RemotingHeaderView`].
#[derive(Clone, Debug)]
pub struct ExtFieldsIter<'v, 'a> {
    source: &'v ExtFieldsRepresentation<'a>,
    /// Where the next field begins: an index into the fields if `source` is `Indexed`, and
    /// otherwise a byte offset.
    position: usize,
}

impl<'a> Iterator for ExtFieldsIter<'_, 'a> {
    type Item = (EscapedHeaderText<'a>, EscapedHeaderText<'a>);

    /// Returns the key and the value of the next ext field. `self.position` counts fields if the
    /// source is `Indexed`, and bytes otherwise.
    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        match *self.source {
            ExtFieldsRepresentation::Indexed { header, fields } => {
                let [key, value] = fields.get(self.position)?;
                self.position += 1;
                Some((key.text(header)?, value.text(header)?))
            }
            ExtFieldsRepresentation::Json(input) => {
                let mut scanner = JsonScanner {
                    input,
                    position: self.position,
                };

                // Read the next member of the JSON object, skipping members whose value is null.
                // The input was validated earlier, so a scanner error only means that the input has
                // ended, and `?` then ends the iteration.
                loop {
                    scanner.skip_whitespace();
                    if scanner.peek() == Some(b',') {
                        scanner.position += 1;
                    }
                    let key = scanner.key().ok()?;
                    let value = scanner.value().ok()?;
                    self.position = scanner.position;
                    match value {
                        ScannedJsonValue::Text(text) => return Some((key, text)),
                        ScannedJsonValue::Literal(raw) => {
                            return Some((key, EscapedHeaderText::plain(raw)));
                        }
                        ScannedJsonValue::Null => {}
                    }
                }
            }
            ExtFieldsRepresentation::Binary(input) => {
                let rest = input.get(self.position..).filter(|rest| !rest.is_empty())?;
                let (key, rest) = split_i16_prefixed(rest).ok()?;
                let (value, rest) = split_i32_prefixed(rest).ok()?;
                self.position = input.len() - rest.len();
                Some((
                    EscapedHeaderText::plain(key),
                    EscapedHeaderText::plain(value),
                ))
            }
        }
    }
}

enum ScannedJsonValue<'a> {
    Text(EscapedHeaderText<'a>),
    /// A number or a boolean, or the raw text of an object or array.
    Literal(&'a [u8]),
    Null,
}

/// A cursor over JSON text. It builds no values.
struct JsonScanner<'a> {
    input: &'a [u8],
    position: usize,
}

impl<'a> JsonScanner<'a> {
    fn error(&self) -> DecodeError {
        if self.position >= self.input.len() {
            DecodeError::Truncated
        } else {
            DecodeError::Json { at: self.position }
        }
    }

    #[inline]
    fn peek(&self) -> Option<u8> {
        self.input.get(self.position).copied()
    }

    #[inline]
    fn skip_whitespace(&mut self) {
        while let Some(b' ' | b'\n' | b'\r' | b'\t') = self.peek() {
            self.position += 1;
        }
    }

    #[inline]
    fn expect(&mut self, byte: u8) -> Result<(), DecodeError> {
        self.skip_whitespace();
        if self.peek() == Some(byte) {
            self.position += 1;
            Ok(())
        } else {
            Err(self.error())
        }
    }

    /// Skips `close` if it is the next character, and returns whether it was.
    fn consume_close(&mut self, close: u8) -> bool {
        self.skip_whitespace();
        let is_closed = self.peek() == Some(close);
        self.position += usize::from(is_closed);
        is_closed
    }

    /// Consumes the separator after a member. Returns true for a comma, and false for `close`.
    #[inline]
    fn consume_separator(&mut self, close: u8) -> Result<bool, DecodeError> {
        self.skip_whitespace();
        match self.peek() {
            Some(b',') => {
                self.position += 1;
                Ok(true)
            }
            Some(byte) if byte == close => {
                self.position += 1;
                Ok(false)
            }
            _ => Err(self.error()),
        }
    }

    #[inline]
    fn key(&mut self) -> Result<EscapedHeaderText<'a>, DecodeError> {
        self.expect(b'"')?;
        let key = self.string()?;
        self.expect(b':')?;
        Ok(key)
    }

    /// Reads the rest of a string after its opening quote.
    #[inline]
    fn string(&mut self) -> Result<EscapedHeaderText<'a>, DecodeError> {
        let start = self.position;
        let mut escaped = false;
        loop {
            let delimiter =
                find_quote_or_backslash(self.input, self.position).ok_or(DecodeError::Truncated)?;
            if self.input[delimiter] == b'"' {
                self.position = delimiter + 1;
                return Ok(EscapedHeaderText {
                    bytes: &self.input[start..delimiter],
                    escaped,
                });
            }
            escaped = true;

            // Skip the backslash and the character that it escapes, which may be a quote.
            self.position = delimiter + 2;
        }
    }

    /// Reads one ext member in the form that every client writes: `"key":"value"` without spaces,
    /// and without escapes in the key. Returns `None` for any other form, without moving the
    /// cursor.
    #[inline]
    fn try_read_compact_member(&mut self) -> Option<[HeaderTextSpan; 2]> {
        let input = self.input;
        if self.peek() != Some(b'"') {
            return None;
        }

        let key_start = self.position + 1;
        let key_end = find_quote_or_backslash(input, key_start)?;
        if input.get(key_end..)?.first_chunk() != Some(b"\":\"") {
            return None;
        }

        // The value ends at the first quote that is not escaped.
        let value_start = key_end + 3;
        let mut value_end = find_quote_or_backslash(input, value_start)?;
        let mut escaped = false;
        while input[value_end] == b'\\' {
            escaped = true;
            value_end = find_quote_or_backslash(input, value_end + 2)?;
        }

        self.position = value_end + 1;
        Some([
            HeaderTextSpan::new(key_start, key_end, false),
            HeaderTextSpan::new(value_start, value_end, escaped),
        ])
    }

    /// Reads one ext member in any valid form. Returns `None` if its value is null.
    #[inline]
    fn read_any_member(&mut self) -> Result<Option<[HeaderTextSpan; 2]>, DecodeError> {
        // After a string is read, the cursor is past the closing quote. A span excludes the quotes,
        // so it ends one byte before the cursor.
        self.expect(b'"')?;
        let key = self.string()?;
        let key_span = HeaderTextSpan::of(key, self.position - 1);

        self.expect(b':')?;
        let value_span = match self.value()? {
            ScannedJsonValue::Text(text) => HeaderTextSpan::of(text, self.position - 1),
            ScannedJsonValue::Literal(raw) => {
                HeaderTextSpan::of(EscapedHeaderText::plain(raw), self.position)
            }
            ScannedJsonValue::Null => return Ok(None),
        };
        Ok(Some([key_span, value_span]))
    }

    /// Reads the sender's language, which is a name or a number.
    #[inline]
    fn language(&mut self) -> Result<LanguageCode, DecodeError> {
        Ok(match self.value()? {
            ScannedJsonValue::Text(name) => LanguageCode::from_name_bytes(name.bytes),
            ScannedJsonValue::Literal(number) => {
                LanguageCode::from_number(parse_int(number).unwrap_or(-1))
            }
            ScannedJsonValue::Null => LanguageCode::Other,
        })
    }

    /// Reads the remark as text, whatever its JSON type. Returns `None` if it is null.
    #[inline]
    fn remark(&mut self) -> Result<Option<EscapedHeaderText<'a>>, DecodeError> {
        Ok(match self.value()? {
            ScannedJsonValue::Text(text) => Some(text),
            ScannedJsonValue::Literal(raw) => Some(EscapedHeaderText::plain(raw)),
            ScannedJsonValue::Null => None,
        })
    }

    #[inline]
    fn value(&mut self) -> Result<ScannedJsonValue<'a>, DecodeError> {
        self.skip_whitespace();
        match self.peek() {
            Some(b'"') => {
                self.position += 1;
                Ok(ScannedJsonValue::Text(self.string()?))
            }
            Some(b'{' | b'[') => self.skip_nested().map(ScannedJsonValue::Literal),
            Some(_) => {
                let start = self.position;
                while let Some(b'+' | b'-' | b'.' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z') =
                    self.peek()
                {
                    self.position += 1;
                }
                match &self.input[start..self.position] {
                    b"" => Err(self.error()),
                    b"null" => Ok(ScannedJsonValue::Null),
                    literal => Ok(ScannedJsonValue::Literal(literal)),
                }
            }
            None => Err(DecodeError::Truncated),
        }
    }

    /// Skips an object or an array by counting brackets outside of strings. There is no recursion,
    /// so the depth is not limited.
    fn skip_nested(&mut self) -> Result<&'a [u8], DecodeError> {
        let start = self.position;
        let mut depth = 0usize;
        while let Some(byte) = self.peek() {
            self.position += 1;
            match byte {
                b'"' => {
                    self.string()?;
                }
                b'{' | b'[' => depth += 1,
                b'}' | b']' => {
                    depth -= 1;
                    if depth == 0 {
                        return Ok(&self.input[start..self.position]);
                    }
                }
                _ => {}
            }
        }
        Err(DecodeError::Truncated)
    }

    /// Reads a member's value as an integer.
    #[inline]
    fn int(&mut self) -> Result<i32, DecodeError> {
        /// A number with this many digits always fits into an `i32`.
        const SHORT: usize = 9;

        // Fast path: the value has only a few digits, and the JSON member ends directly after them.
        let start = self.position;
        let mut number = 0;
        for (index, byte) in self.input.iter().skip(start).take(SHORT + 1).enumerate() {
            let digit = byte.wrapping_sub(b'0');
            if digit > 9 {
                if index > 0 && matches!(byte, b',' | b'}') {
                    self.position = start + index;
                    return Ok(number);
                }
                break;
            }
            if index < SHORT {
                number = number * 10 + i32::from(digit);
            }
        }

        self.lenient_int(start)
    }

    /// The slow path of `int`. Reads a number that is long, has a sign or a fraction, or is in
    /// quotes.
    #[cold]
    fn lenient_int(&mut self, at: usize) -> Result<i32, DecodeError> {
        let number = match self.value()? {
            ScannedJsonValue::Literal(text) => parse_int(text),
            ScannedJsonValue::Text(text) => parse_int(text.bytes),
            ScannedJsonValue::Null => Some(0),
        };
        number
            .and_then(|number| i32::try_from(number).ok())
            .ok_or(DecodeError::Json { at })
    }

    /// Reads and validates the value of `extFields`, which must be an object, or `null` for no
    /// fields. Returns the text between the object's braces.
    ///
    /// Also stores the positions (*spans*) of each member's key and value in `index`, so that the
    /// fields need not be parsed again. The index has a fixed capacity. If `index.field_count` ends
    /// up above that capacity, the index is *unusable*, and the fields are read from the returned
    /// text instead.
    fn ext_fields(
        &mut self,
        index: &mut JsonHeaderFieldIndex,
    ) -> Result<ExtFieldsRepresentation<'a>, DecodeError> {
        index.field_count = 0;
        self.skip_whitespace();
        if self.peek() != Some(b'{') {
            return match self.value()? {
                ScannedJsonValue::Null => Ok(ExtFieldsRepresentation::Json(&[])),
                _ => Err(self.error()),
            };
        }

        // Read the members after the opening brace. Try the fast path for the usual compact form
        // first. `member` is `None` if its value is null, and such a member is not indexed.
        self.position += 1;
        let start = self.position;
        let fields = &mut index.key_and_value_spans;
        let mut field_count = 0;
        if !self.consume_close(b'}') {
            for member_count in 1.. {
                if member_count > MAX_EXT_FIELDS {
                    return Err(DecodeError::TooManyFields(member_count));
                }

                let member = match self.try_read_compact_member() {
                    Some(spans) => Some(spans),
                    None => self.read_any_member()?,
                };
                if let Some(spans) = member {
                    // If the index is full, keep counting, so that the count marks the index as
                    // unusable.
                    if let Some(field) = fields.get_mut(field_count) {
                        *field = spans;
                    }
                    field_count += 1;
                }
                if !self.consume_separator(b'}')? {
                    break;
                }
            }
        }

        // A span cannot represent the positions in a very long header. For such a header, mark the
        // index as unusable with a count of `usize::MAX`.
        index.field_count = match self.input.len() {
            ..=MAX_INDEXED_HEADER_LEN => field_count,
            _ => usize::MAX,
        };
        Ok(ExtFieldsRepresentation::Json(
            &self.input[start..self.position - 1],
        ))
    }
}
