//! The common parts of all frames: lengths, header format and flags, and a writer for headers.

use bytes::{BufMut, BytesMut};

use super::LanguageCode;

/// Largest value of a frame's length field. This is upstream's default limit.
pub const MAX_FRAME: usize = 16 * 1024 * 1024;

/// The maximum length of a frame's body. The remainder of `MAX_FRAME` is left for the header.
pub const MAX_BODY: usize = MAX_FRAME - 64 * 1024;

/// Bit of `flag` that marks a response.
pub const FLAG_RESPONSE: i32 = 1;

/// Bit of `flag` that marks a request which expects no response.
///
/// A handler may still build a response to such a request. [`super::RemotingCommand::reply_to`]
/// copies this bit into that response, and `Connection::send` drops every response that has the
/// bit.
pub const FLAG_ONEWAY: i32 = 2;

/// The maximum length of a frame's header. The field that holds this length has 24 bits.
const MAX_HEADER: usize = (1 << 24) - 1;

/// Why a frame or a stored message cannot be read. After a malformed frame the connection is
/// closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends before the data that it announces.
    #[error("frame is cut short")]
    Truncated,
    /// The announced length, in bytes, exceeds the limit.
    #[error("frame of {0} bytes is longer than allowed")]
    TooLong(usize),
    /// The announced header length, in bytes, exceeds the frame.
    #[error("header length {0} exceeds its frame")]
    HeaderLength(usize),
    /// The header has more fields than allowed. The variant holds the number counted so far.
    #[error("header has at least {0} fields, which is more than allowed")]
    TooManyFields(usize),
    /// The format byte is neither 0 nor 1.
    #[error("unknown header serialization {0}")]
    SerializeType(u8),
    /// The JSON header does not parse.
    #[error("malformed JSON header at byte {at}")]
    Json {
        /// Byte offset at which parsing stopped.
        at: usize,
    },
    /// A record has neither of the two magic numbers of messages.
    #[error("unknown record magic {0:#x}")]
    Magic(i32),
    /// The fields of a record do not add up to the record's declared size. The variant holds the
    /// declared size.
    #[error("record of {0} bytes has fields of another length")]
    RecordSize(usize),
}

/// Format of a header. It may differ from frame to frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum SerializeType {
    /// A JSON object.
    #[default]
    Json = 0,
    /// The compact binary format, upstream's `ROCKETMQ`.
    RocketMq = 1,
}

impl SerializeType {
    /// Interprets the byte that follows a frame's length field.
    ///
    /// # Errors
    ///
    /// If the byte is neither 0 nor 1.
    pub fn from_byte(byte: u8) -> Result<Self, DecodeError> {
        match byte {
            0 => Ok(Self::Json),
            1 => Ok(Self::RocketMq),
            other => Err(DecodeError::SerializeType(other)),
        }
    }
}

/// Splits a frame (without its length field) into header format, header and body.
///
/// # Errors
///
/// If the format is unknown or the frame is too short for its header.
pub fn split_frame(frame: &[u8]) -> Result<(SerializeType, &[u8], &[u8]), DecodeError> {
    let (&[kind, a, b, c], rest) = frame.split_first_chunk().ok_or(DecodeError::Truncated)?;
    let serialize_type = SerializeType::from_byte(kind)?;
    let length = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
    let (header, body) = rest
        .split_at_checked(length)
        .ok_or(DecodeError::HeaderLength(length))?;
    Ok((serialize_type, header, body))
}

/// Reserves room for the frame length and the header length. Returns the position in `out` at which
/// the frame begins.
pub(super) fn begin_frame(out: &mut BytesMut) -> usize {
    let start = out.len();
    out.reserve(256);
    out.put_u64(0);
    start
}

/// Fills in the length fields of the frame that begins at `start`. The frame's header must end at
/// the end of `out`.
///
/// A frame begins with 4 bytes for the length of the rest of the frame, 1 byte for the header
/// format, and 3 bytes for the length of the header.
pub(super) fn end_frame(
    out: &mut BytesMut,
    start: usize,
    serialize_type: SerializeType,
    body_len: usize,
) {
    let header_len = out.len() - start - 8;
    debug_assert!(header_len <= MAX_HEADER);
    let length = (4 + header_len + body_len) as u32;
    let type_and_header_len = (serialize_type as u32) << 24 | (header_len & MAX_HEADER) as u32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
    out[start + 4..start + 8].copy_from_slice(&type_and_header_len.to_be_bytes());
}

/// Writes `text` as a JSON string, in quotes and with the escapes that JSON requires.
pub(super) fn put_json_str(out: &mut BytesMut, text: &str) {
    const HEX: &[u8; 16] = b"0123456789abcdef";

    out.put_u8(b'"');

    // Copy each run of bytes that need no escape in one piece.
    let bytes = text.as_bytes();
    let mut run_start = 0;
    for (index, &byte) in bytes.iter().enumerate() {
        // Only control characters, the quote and the backslash need an escape.
        if byte >= 0x20 && byte != b'"' && byte != b'\\' {
            continue;
        }

        out.put_slice(&bytes[run_start..index]);
        run_start = index + 1;
        match byte {
            b'"' => out.put_slice(b"\\\""),
            b'\\' => out.put_slice(b"\\\\"),
            b'\n' => out.put_slice(b"\\n"),
            b'\r' => out.put_slice(b"\\r"),
            b'\t' => out.put_slice(b"\\t"),
            // Any other control character is written as `\u00XX`.
            _ => out.put_slice(&[
                b'\\',
                b'u',
                b'0',
                b'0',
                HEX[usize::from(byte >> 4)],
                HEX[usize::from(byte & 0x0f)],
            ]),
        }
    }

    out.put_slice(&bytes[run_start..]);
    out.put_u8(b'"');
}

#[inline]
pub(super) fn put_int(out: &mut BytesMut, number: impl itoa::Integer) {
    out.put_slice(itoa::Buffer::new().format(number).as_bytes());
}

/// Writes the header of one frame in either format. The ext fields appear in the order in which the
/// caller writes them.
pub(super) struct FrameHeaderWriter<'o> {
    out: &'o mut BytesMut,
    frame_start: usize,
    serialize_type: SerializeType,
    ext_fields_start: usize,
    field_count: usize,
}

/// The fixed fields of a header.
pub(super) struct FixedHeaderFields<'a> {
    pub code: i32,
    pub language: LanguageCode,
    pub version: i32,
    pub opaque: i32,
    pub flag: i32,
    pub remark: Option<&'a str>,
}

impl<'o> FrameHeaderWriter<'o> {
    /// Starts a frame at the end of `out`, and writes the fixed fields of its header. The caller
    /// then adds the ext fields, and finishes with [`Self::end`].
    pub(super) fn begin(
        out: &'o mut BytesMut,
        serialize_type: SerializeType,
        fixed: &FixedHeaderFields<'_>,
    ) -> Self {
        let frame_start = begin_frame(out);
        match serialize_type {
            SerializeType::Json => {
                // The JSON object stays open for `extFields`. `Self::end` closes it.
                out.put_slice(b"{\"code\":");
                put_int(out, fixed.code);
                out.put_slice(b",\"flag\":");
                put_int(out, fixed.flag);
                out.put_slice(b",\"language\":\"");
                out.put_slice(fixed.language.name().as_bytes());
                out.put_slice(b"\",\"opaque\":");
                put_int(out, fixed.opaque);
                if let Some(remark) = fixed.remark {
                    out.put_slice(b",\"remark\":");
                    put_json_str(out, remark);
                }
                out.put_slice(b",\"serializeTypeCurrentRPC\":\"JSON\",\"version\":");
                put_int(out, fixed.version);
            }
            SerializeType::RocketMq => {
                out.put_i16(fixed.code as i16);
                out.put_u8(fixed.language as u8);
                out.put_i16(fixed.version as i16);
                out.put_i32(fixed.opaque);
                out.put_i32(fixed.flag);
                let remark = fixed.remark.unwrap_or_default();
                out.put_i32(remark.len() as i32);
                out.put_slice(remark.as_bytes());

                // A placeholder for the length of the ext fields, which `Self::end` fills in.
                out.put_i32(0);
            }
        }

        let ext_fields_start = out.len();
        FrameHeaderWriter {
            out,
            frame_start,
            serialize_type,
            ext_fields_start,
            field_count: 0,
        }
    }

    /// Writes the part of an ext field that precedes its value.
    fn put_key(&mut self, key: &str) {
        match self.serialize_type {
            SerializeType::Json => {
                self.out.put_slice(if self.field_count == 0 {
                    b",\"extFields\":{"
                } else {
                    b","
                });
                put_json_str(self.out, key);
                self.out.put_u8(b':');
            }
            SerializeType::RocketMq => {
                self.out.put_i16(key.len() as i16);
                self.out.put_slice(key.as_bytes());
            }
        }
        self.field_count += 1;
    }

    /// Writes an ext field with a text value.
    pub(super) fn text(&mut self, key: &str, value: &str) {
        self.put_key(key);
        match self.serialize_type {
            SerializeType::Json => put_json_str(self.out, value),
            SerializeType::RocketMq => {
                self.out.put_i32(value.len() as i32);
                self.out.put_slice(value.as_bytes());
            }
        }
    }

    /// Writes an ext field with a number as its value. The key must not need JSON escapes.
    pub(super) fn int(&mut self, key: &'static str, value: impl itoa::Integer) {
        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(value);
        match self.serialize_type {
            SerializeType::Json => {
                self.out.put_slice(if self.field_count == 0 {
                    b",\"extFields\":{\""
                } else {
                    b",\""
                });
                self.out.put_slice(key.as_bytes());
                self.out.put_slice(b"\":\"");
                self.out.put_slice(digits.as_bytes());
                self.out.put_u8(b'"');
                self.field_count += 1;
            }
            SerializeType::RocketMq => self.text(key, digits),
        }
    }

    /// Ends the header. The caller then appends a body with `body_len` bytes.
    pub(super) fn end(self, body_len: usize) {
        match self.serialize_type {
            SerializeType::Json => {
                self.out
                    .put_slice(if self.field_count == 0 { b"}" } else { b"}}" });
            }
            SerializeType::RocketMq => {
                let length = (self.out.len() - self.ext_fields_start) as u32;
                self.out[self.ext_fields_start - 4..self.ext_fields_start]
                    .copy_from_slice(&length.to_be_bytes());
            }
        }
        end_frame(self.out, self.frame_start, self.serialize_type, body_len);
    }
}
