//! A remoting frame with its header and body. Both the JSON and the binary header format are
//! supported.

use std::borrow::Cow;
use std::sync::atomic::{AtomicI32, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ext::{CustomHeaderError, ExtFields, from_fields, parse_bool, to_fields};
use super::frame::{
    DecodeError, FLAG_ONEWAY, FLAG_RESPONSE, FixedHeaderFields, FrameHeaderWriter, MAX_BODY,
    SerializeType, split_frame,
};
use super::remark::shorten_remark;
use super::{LanguageCode, RemotingHeaderView, VERSION, response_code};

/// The maximum number of entries of a list in an ext field.
pub const MAX_LIST_ENTRIES: usize = 10_000;

/// The ext fields of requests that hold a list, each with the separator of its entries.
const LIST_FIELDS: [(&str, char); 9] = [
    ("topicList", ';'),
    ("filterGroups", ','),
    ("topicPerms", ','),
    ("groupPerms", ','),
    ("whiteRemoteAddress", ','),
    ("globalWhiteAddrs", ','),
    ("attributes", ','),
    // The attribute `order.queues` is a list within the list of attributes.
    ("attributes", ';'),
    ("brokerControllerIdsToClean", ';'),
];

/// The parts of a request that its response must repeat.
pub trait RequestCorrelationFields {
    /// The id that identifies the request within its connection. The response carries the same id.
    fn opaque(&self) -> i32;
    /// Header format of the request, which the response uses too.
    fn serialize_type(&self) -> SerializeType;
    /// Whether the sender expects no response.
    fn is_oneway(&self) -> bool;
}

impl RequestCorrelationFields for RemotingCommand {
    fn opaque(&self) -> i32 {
        self.opaque
    }

    fn serialize_type(&self) -> SerializeType {
        self.serialize_type
    }

    fn is_oneway(&self) -> bool {
        self.flag & FLAG_ONEWAY != 0
    }
}

/// An owned copy of a request's [`RequestCorrelationFields`], for responses that are sent later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnedCorrelationFields {
    /// The id that identifies the request within its connection. The response carries the same id.
    pub opaque: i32,
    /// Header format of the request, which the response uses too.
    pub serialize_type: SerializeType,
    /// Whether the sender expects no response.
    pub oneway: bool,
}

impl RequestCorrelationFields for OwnedCorrelationFields {
    fn opaque(&self) -> i32 {
        self.opaque
    }

    fn serialize_type(&self) -> SerializeType {
        self.serialize_type
    }

    fn is_oneway(&self) -> bool {
        self.oneway
    }
}

/// A frame in owned form.
#[derive(Clone, Debug, PartialEq)]
pub struct RemotingCommand {
    /// A [`crate::request_code`], or in a response a [`crate::response_code`].
    pub code: i32,
    /// Implementation language of the sender.
    pub language: LanguageCode,
    /// The sender's release as a number; see [`crate::version_name`].
    pub version: i32,
    /// The id that identifies the request within its connection. The response carries the same id.
    pub opaque: i32,
    /// Bit set of [`FLAG_RESPONSE`] and [`FLAG_ONEWAY`].
    pub flag: i32,
    /// Free text, usually the reason for an error. At most
    /// [`MAX_REMARK_BYTES`](crate::remark::MAX_REMARK_BYTES) of it are sent.
    pub remark: Option<String>,
    /// The header fields that are specific to the request or response code, as strings.
    pub ext_fields: ExtFields,
    /// The bytes after the header; may be empty.
    pub body: Bytes,
    /// Format of the header on the wire.
    pub serialize_type: SerializeType,
}

impl Default for RemotingCommand {
    fn default() -> Self {
        Self {
            code: 0,
            language: LanguageCode::Java,
            version: VERSION,
            opaque: 0,
            flag: 0,
            remark: None,
            ext_fields: ExtFields::new(),
            body: Bytes::new(),
            serialize_type: SerializeType::Json,
        }
    }
}

impl RemotingCommand {
    /// Creates a request with a new `opaque` id. The id is unique in this process until its counter
    /// wraps around.
    pub fn request(code: i32) -> Self {
        static NEXT: AtomicI32 = AtomicI32::new(0);
        Self {
            code,
            opaque: NEXT.fetch_add(1, Ordering::Relaxed),
            ..Self::default()
        }
    }

    /// An empty response; [`Self::reply_to`] ties it to a request.
    pub fn response(code: i32) -> Self {
        Self {
            code,
            flag: FLAG_RESPONSE,
            ..Self::default()
        }
    }

    /// A response whose remark explains the failure.
    pub fn error(code: i32, remark: impl Into<String>) -> Self {
        Self {
            remark: Some(remark.into()),
            ..Self::response(code)
        }
    }

    /// Creates the response that upstream gives to an unknown request code. The remark starts with
    /// a space, as it does in upstream.
    pub fn not_supported(code: i32) -> Self {
        Self::error(
            response_code::REQUEST_CODE_NOT_SUPPORTED,
            format!(" request type {code} not supported"),
        )
    }

    /// Adds the fields of a header struct; fields with `None` are left out.
    #[must_use]
    pub fn with_header<H: Serialize>(mut self, header: &H) -> Self {
        self.ext_fields.append(&mut to_fields(header));
        self
    }

    /// Replaces the body with raw bytes.
    #[must_use]
    pub fn with_body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Marks the request as addressing a physical queue. The broker then does not treat the queue
    /// id as the id of a logical queue, even if the topic is a static topic.
    #[must_use]
    pub fn for_physical_queue(self) -> Self {
        self.with_ext(crate::static_topic::LOGICAL_FIELD, "false")
    }

    /// Sets one ext field, replacing any earlier value.
    #[must_use]
    pub fn with_ext(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.ext_fields.insert(key.into(), value.into());
        self
    }

    /// Replaces the remark, which is the header's free text.
    #[must_use]
    pub fn with_remark(mut self, remark: impl Into<String>) -> Self {
        self.remark = Some(remark.into());
        self
    }

    /// Sets the body to compact JSON. If a map has message queues as keys, these keys are written
    /// as JSON strings. To write such keys as JSON objects, use [`super::json::to_vec`].
    #[must_use]
    pub fn json_body<T: Serialize>(self, body: &T) -> Self {
        let text = super::json::to_vec(body, super::json::MessageQueueJsonKeyStyle::Escaped);
        self.with_body(text)
    }

    /// Makes this command the response to `request`, by copying the request's `opaque` and header
    /// format.
    ///
    /// If the request is oneway, the oneway bit is copied too. `Connection::send` drops a response
    /// with that bit, so a oneway request gets no response even if its handler returns one.
    #[must_use]
    pub fn reply_to(mut self, request: &impl RequestCorrelationFields) -> Self {
        self.opaque = request.opaque();
        self.serialize_type = request.serialize_type();
        self.flag = FLAG_RESPONSE | if request.is_oneway() { FLAG_ONEWAY } else { 0 };
        self
    }

    /// Marks the request as expecting no response.
    #[must_use]
    pub fn oneway(mut self) -> Self {
        self.flag |= FLAG_ONEWAY;
        self
    }

    /// Whether [`FLAG_RESPONSE`] is set.
    pub fn is_response(&self) -> bool {
        self.flag & FLAG_RESPONSE != 0
    }

    /// Whether the sender expects no response.
    pub fn is_oneway(&self) -> bool {
        self.flag & FLAG_ONEWAY != 0
    }

    /// Whether the code is `SUCCESS` (0); meaningful only for responses.
    pub fn is_success(&self) -> bool {
        self.code == response_code::SUCCESS
    }

    /// Whether this is the response to a oneway request, and so must not be sent.
    pub fn is_oneway_response(&self) -> bool {
        self.flag & (FLAG_RESPONSE | FLAG_ONEWAY) == FLAG_RESPONSE | FLAG_ONEWAY
    }

    /// The value of an ext field, by its case-sensitive name.
    pub fn ext(&self, key: &str) -> Option<&str> {
        self.ext_fields.get(key).map(String::as_str)
    }

    /// An ext field as a boolean.
    pub fn ext_bool(&self, key: &str) -> Option<bool> {
        let text = self.ext(key)?;
        Some(parse_bool(text.trim().as_bytes()))
    }

    /// The ext fields as a header struct. Unknown fields are ignored.
    ///
    /// # Errors
    ///
    /// If a required field is missing or a value does not fit its type.
    pub fn header<H: DeserializeOwned>(&self) -> Result<H, CustomHeaderError> {
        from_fields(
            self.ext_fields
                .iter()
                .map(|(key, value)| (key.into(), value.into())),
        )
    }

    /// Checks the length of the lists in the ext fields. Call this before any of them is split,
    /// because a parsed entry takes many times as much memory as its text.
    ///
    /// # Errors
    ///
    /// If a list has more than [`MAX_LIST_ENTRIES`] entries.
    pub fn check_list_fields(&self) -> Result<(), CustomHeaderError> {
        for (field, separator) in LIST_FIELDS {
            let list = self.ext(field).unwrap_or_default();
            let mut entries = list.split_terminator(separator);
            if entries.nth(MAX_LIST_ENTRIES).is_some() {
                return Err(CustomHeaderError::Malformed(format!(
                    "the custom field <{field}> may list at most {MAX_LIST_ENTRIES} entries"
                )));
            }
        }
        Ok(())
    }

    /// Parses the body as JSON. The dialect that fastjson writes is accepted too.
    ///
    /// # Errors
    ///
    /// If the JSON is malformed or does not have the shape of `T`. For a request, also if the body
    /// needs more than [`super::json::MAX_REQUEST_MEMORY`].
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, super::json::JsonError> {
        if self.is_response() {
            super::json::from_slice(&self.body)
        } else {
            super::json::from_request(&self.body)
        }
    }

    /// Decodes a frame whose length field has already been removed. The header and the body are
    /// copied.
    ///
    /// # Errors
    ///
    /// If the frame is truncated, or its header is malformed or in an unknown format.
    pub fn decode(frame: &[u8]) -> Result<Self, DecodeError> {
        let (serialize_type, header, body) = split_frame(frame)?;
        let mut strict_json = Vec::new();
        let view = RemotingHeaderView::parse_dialect(serialize_type, header, &mut strict_json)?;
        Ok(Self::from_view(
            &view,
            serialize_type,
            Bytes::copy_from_slice(body),
        ))
    }

    /// Copies a borrowed header into an owned command.
    pub fn from_view(
        view: &RemotingHeaderView<'_>,
        serialize_type: SerializeType,
        body: Bytes,
    ) -> Self {
        Self {
            code: view.code,
            language: view.language,
            version: view.version,
            opaque: view.opaque,
            flag: view.flag,
            remark: view.remark().map(Cow::into_owned),
            ext_fields: view
                .ext()
                .map(|(key, value)| (key.to_cow().into_owned(), value.to_cow().into_owned()))
                .collect(),
            body,
            serialize_type,
        }
    }

    /// Returns the header format in which this frame is written. The binary header has only 16 bits
    /// for the code and for the length of each key. If the code or a key length does not fit, the
    /// header is written as JSON, which every receiver understands.
    fn effective_serialize_type(&self) -> SerializeType {
        let fits_binary_header = i16::try_from(self.code).is_ok()
            && self
                .ext_fields
                .keys()
                .all(|key| i16::try_from(key.len()).is_ok());
        if fits_binary_header {
            self.serialize_type
        } else {
            SerializeType::Json
        }
    }

    /// The total length of the body and of the values of the ext fields.
    pub fn payload_bytes(&self) -> usize {
        let field_bytes: usize = self.ext_fields.values().map(String::len).sum();
        self.body.len() + field_bytes
    }

    /// Whether the body is too long for a frame. If such a frame were sent, the receiver would
    /// close the connection without an error message.
    pub fn is_too_long(&self) -> bool {
        self.body.len() > MAX_BODY
    }

    /// Appends the frame, including its length field, to `out`. If this is a response that is too
    /// long for a frame, an error response that reports the problem is written instead.
    pub fn encode(&self, out: &mut BytesMut) {
        if self.is_response() && self.is_too_long() {
            let remark = format!(
                "the answer has {} bytes, but a frame can have only {MAX_BODY}: ask for a part of it",
                self.body.len()
            );
            let error = Self::error(response_code::SYSTEM_ERROR, remark);
            return error.reply_to(self).encode(out);
        }
        self.encode_head(out);
        out.put_slice(&self.body);
    }

    /// Appends the frame without its body. The length fields still include the body.
    pub fn encode_head(&self, out: &mut BytesMut) {
        let remark = self.remark.as_deref().map(shorten_remark);
        let mut frame = FrameHeaderWriter::begin(
            out,
            self.effective_serialize_type(),
            &FixedHeaderFields {
                code: self.code,
                language: self.language,
                version: self.version,
                opaque: self.opaque,
                flag: self.flag,
                remark: remark.as_deref(),
            },
        );
        for (key, value) in &self.ext_fields {
            frame.text(key, value);
        }
        frame.end(self.body.len());
    }

    /// Encodes the whole frame, including its length field, into a new buffer.
    pub fn to_frame(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(256 + self.body.len());
        self.encode(&mut out);
        out
    }
}
