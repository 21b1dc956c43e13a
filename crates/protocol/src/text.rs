//! Text in a JSON header. It is read in place, and its escapes are decoded only if the text is
//! needed.

use std::borrow::Cow;

use super::ext::{CustomHeaderError, parse_int};

/// Text in a header whose JSON escapes are not decoded yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EscapedHeaderText<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) escaped: bool,
}

impl<'a> EscapedHeaderText<'a> {
    /// Text without escapes.
    pub fn plain(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            escaped: false,
        }
    }

    pub(super) fn new(bytes: &'a [u8], escaped: bool) -> Self {
        Self { bytes, escaped }
    }

    /// The bytes as they were sent, with their escapes.
    pub fn raw(&self) -> &'a [u8] {
        self.bytes
    }

    /// Whether the text is empty. This needs no unescaping.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Whether [`Self::raw`] differs from the decoded text because of escapes.
    pub fn is_escaped(&self) -> bool {
        self.escaped
    }

    /// An upper bound of the decoded length.
    pub fn max_len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the text is equal to `other`. Allocates no memory if there are no escapes.
    pub fn eq_bytes(&self, other: &[u8]) -> bool {
        if self.escaped {
            self.to_cow().as_bytes() == other
        } else {
            self.bytes == other
        }
    }

    /// The decoded text. It is borrowed if it has no escapes and is valid UTF-8.
    pub fn to_cow(&self) -> Cow<'a, str> {
        if !self.escaped {
            // Try `from_utf8` first, because it is much faster than `from_utf8_lossy`.
            return match std::str::from_utf8(self.bytes) {
                Ok(text) => Cow::Borrowed(text),
                Err(_) => String::from_utf8_lossy(self.bytes),
            };
        }

        let mut out = Vec::with_capacity(self.bytes.len());
        unescape(self.bytes, &mut out);
        Cow::Owned(match String::from_utf8(out) {
            Ok(text) => text,
            Err(error) => String::from_utf8_lossy(error.as_bytes()).into_owned(),
        })
    }

    /// Appends the decoded text to `out` as UTF-8. This allocates no memory unless `out` has to
    /// grow.
    pub fn append_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        if self.escaped {
            unescape(self.bytes, out);
        } else {
            out.extend_from_slice(self.bytes);
        }
        if std::str::from_utf8(&out[start..]).is_err() {
            let text = String::from_utf8_lossy(&out[start..]).into_owned();
            out.truncate(start);
            out.extend_from_slice(text.as_bytes());
        }
    }
}

/// Appends `bytes` to `out`, and decodes the JSON escapes on the way.
///
/// Malformed escapes are tolerated. An unknown escape such as `\q` yields the byte after the
/// backslash. An unpaired surrogate yields U+FFFD. A backslash at the very end is dropped.
fn unescape(mut bytes: &[u8], out: &mut Vec<u8>) {
    while let Some(index) = find_quote_or_backslash(bytes, 0) {
        out.extend_from_slice(&bytes[..index]);
        if bytes[index] == b'"' {
            // A bare double quote occurs in text that was enclosed in single quotes.
            out.push(b'"');
            bytes = &bytes[index + 1..];
            continue;
        }

        let Some(&escape_char) = bytes.get(index + 1) else {
            return;
        };
        bytes = &bytes[index + 2..];
        match escape_char {
            b'b' => out.push(0x08), // backspace
            b'f' => out.push(0x0C), // form feed
            b'n' => out.push(b'\n'),
            b'r' => out.push(b'\r'),
            b't' => out.push(b'\t'),
            b'u' => {
                // Fast path for `\u0000` to `\u0009`. This range includes `\u0001` and `\u0002`,
                // which separate the message properties in every send request.
                if let Some(&[b'0', b'0', b'0', digit @ b'0'..=b'9']) = bytes.first_chunk() {
                    out.push(digit - b'0');
                    bytes = &bytes[4..];
                    continue;
                }

                push_code_point(take_code_point(&mut bytes), out);
            }
            // RocketMQ 3.x clients use fastjson 1.1, which writes the separators of message
            // properties as `\1` and `\2`.
            b'0'..=b'7' => out.push(escape_char - b'0'),
            b'v' => out.push(0x0B), // vertical tab
            other => out.push(other),
        }
    }
    out.extend_from_slice(bytes);
}

/// Takes the four hex digits of a `\u` escape from the start of `bytes`, and returns the code
/// point. The digits encode one UTF-16 code unit. If that unit is a high surrogate and the next
/// escape is a low surrogate, the next escape is taken too, because the pair forms one character.
#[inline]
fn take_code_point(bytes: &mut &[u8]) -> u32 {
    let unit = hex4(bytes);
    *bytes = bytes.get(4..).unwrap_or_default();

    let is_high_surrogate = (0xD800..0xDC00).contains(&unit);
    if is_high_surrogate && bytes.starts_with(b"\\u") {
        let next_unit = hex4(&bytes[2..]);
        let is_low_surrogate = (0xDC00..0xE000).contains(&next_unit);
        if is_low_surrogate {
            *bytes = &bytes[6..];
            return 0x10000 + ((unit - 0xD800) << 10) + (next_unit - 0xDC00);
        }
    }
    unit
}

/// Appends `code_point` to `out` as UTF-8, or U+FFFD if it is not a character.
#[inline]
fn push_code_point(code_point: u32, out: &mut Vec<u8>) {
    if code_point <= 0x7F {
        out.push(code_point as u8);
    } else {
        let character = char::from_u32(code_point).unwrap_or(char::REPLACEMENT_CHARACTER);
        out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    }
}

/// Parses four hexadecimal digits. For invalid digits it returns a lone surrogate, which is later
/// decoded as U+FFFD.
fn hex4(bytes: &[u8]) -> u32 {
    let mut value = 0;
    for index in 0..4 {
        match bytes
            .get(index)
            .and_then(|&byte| (byte as char).to_digit(16))
        {
            Some(digit) => value = value << 4 | digit,
            None => return 0xDFFF,
        }
    }
    value
}

/// Returns the position of the first quote or backslash at or after `position`.
#[inline]
pub(super) fn find_quote_or_backslash(input: &[u8], mut position: usize) -> Option<usize> {
    const QUOTE: u64 = u64::from_ne_bytes([b'"'; 8]);
    const SLASH: u64 = u64::from_ne_bytes([b'\\'; 8]);
    const LOW: u64 = u64::from_ne_bytes([0x01; 8]);
    const HIGH: u64 = u64::from_ne_bytes([0x80; 8]);
    let mut rest = input.get(position..)?;

    // Scan eight bytes at a time. The XOR turns each matching byte into zero, and subtracting 1
    // from every byte then sets the high bit in `marks` for each zero byte. Only the lowest mark is
    // reliable, because a borrow can also mark the bytes above it.
    while let Some((chunk, after)) = rest.split_first_chunk() {
        let word = u64::from_le_bytes(*chunk);
        let quote = word ^ QUOTE;
        let slash = word ^ SLASH;
        let marks = (quote.wrapping_sub(LOW) & !quote | slash.wrapping_sub(LOW) & !slash) & HIGH;
        if marks != 0 {
            return Some(position + (marks.trailing_zeros() / 8) as usize);
        }
        position += 8;
        rest = after;
    }

    // Fewer than eight bytes remain.
    let index = rest.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
    Some(position + index)
}

/// Parses the value of the integer field `name`.
#[inline]
pub(super) fn int_field<T: TryFrom<i64>>(
    name: &'static str,
    value: EscapedHeaderText<'_>,
) -> Result<T, CustomHeaderError> {
    parse_int(value.bytes)
        .and_then(|number| T::try_from(number).ok())
        .ok_or_else(|| invalid(name, value))
}

#[cold]
fn invalid(name: &str, value: EscapedHeaderText<'_>) -> CustomHeaderError {
    CustomHeaderError::Invalid {
        field: name.to_owned(),
        value: value.to_cow().into_owned(),
    }
}
