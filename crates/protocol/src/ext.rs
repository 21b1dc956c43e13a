//! Converts between header structs and ext fields, which are a flat map of strings.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::de::value::MapDeserializer;
use serde::de::{self, DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Serialize, forward_to_deserialize_any};

use crate::remark::shorten_remark;

/// The custom header of a frame. All values are strings. The fields are sorted by name, so that
/// equal headers have equal bytes.
pub type ExtFields = BTreeMap<String, String>;

/// A header lacks a field or has an invalid one. The text is sent to the client as a remark.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CustomHeaderError {
    /// A required field is absent.
    #[error("the custom field <{field}> is null")]
    Missing {
        /// Name of the ext field.
        field: String,
    },
    /// A value does not parse as the type of its field.
    #[error("the custom field <{field}> has the invalid value {:?}", shorten_remark(.value))]
    Invalid {
        /// Name of the ext field.
        field: String,
        /// The rejected text.
        value: String,
    },
    /// Any other failure to deserialize the header.
    #[error("unusable header: {0}")]
    Malformed(String),
}

impl CustomHeaderError {
    /// The error for a required field that is absent.
    pub fn missing(field: &str) -> Self {
        Self::Missing {
            field: field.to_owned(),
        }
    }
}

impl de::Error for CustomHeaderError {
    fn custom<T: std::fmt::Display>(message: T) -> Self {
        Self::Malformed(message.to_string())
    }

    fn missing_field(field: &'static str) -> Self {
        Self::missing(field)
    }
}

/// Parses a decimal number. A sign and surrounding spaces are allowed, and a fraction is cut off.
pub(crate) fn parse_int(text: &[u8]) -> Option<i64> {
    let number = match text {
        [b'-', digits @ ..] => parse_unsigned(digits).map(|value| -value),
        digits => parse_unsigned(digits),
    };
    number.or_else(|| parse_lenient_int(text))
}

/// Parses a number that consists of 1 to 18 digits. Such a number cannot overflow an `i64`.
#[inline]
pub(crate) fn parse_unsigned(digits: &[u8]) -> Option<i64> {
    if digits.is_empty() || digits.len() > 18 {
        return None;
    }

    digits.iter().try_fold(0, |value, byte| {
        let digit = byte.wrapping_sub(b'0');
        (digit <= 9).then(|| value * 10 + i64::from(digit))
    })
}

/// The slow path of [`parse_int`], for anything but a short run of digits.
#[cold]
fn parse_lenient_int(text: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?.trim();
    if let Ok(number) = text.parse() {
        return Some(number);
    }
    if text.starts_with(|first: char| first.is_ascii_digit() || first == '-') {
        let number: f64 = text.parse().ok()?;
        return (number.is_finite() && number.abs() < 9e18).then_some(number as i64);
    }
    None
}

/// Returns true for "true" in any letter case, like Java's `Boolean.parseBoolean`, and also for
/// "1".
///
/// The C++ client marks its batches with "1". Apache's broker reads that as false, and so delivers
/// such a batch as a single message.
pub fn parse_bool(text: &[u8]) -> bool {
    text.eq_ignore_ascii_case(b"true") || text == b"1"
}

/// Converts a header struct to ext fields. Fields without a value are left out; numbers and
/// booleans become text.
pub fn to_fields<H: Serialize>(header: &H) -> ExtFields {
    let Ok(serde_json::Value::Object(members)) = serde_json::to_value(header) else {
        debug_assert!(false, "a header must be a struct of simple fields");
        return ExtFields::new();
    };
    members
        .into_iter()
        .filter_map(|(key, value)| match value {
            serde_json::Value::Null => None,
            serde_json::Value::String(text) => Some((key, text)),
            other => Some((key, other.to_string())),
        })
        .collect()
}

/// Converts ext fields to a header struct. Unknown fields are ignored.
///
/// # Errors
///
/// If a required field is missing or a value does not fit its type.
pub fn from_fields<'a, H: DeserializeOwned>(
    fields: impl Iterator<Item = (Cow<'a, str>, Cow<'a, str>)>,
) -> Result<H, CustomHeaderError> {
    // If a name occurs twice, the last value wins, as in a Java map.
    let fields: BTreeMap<_, _> = fields.collect();
    let entries = fields.into_iter().map(|(field, value)| {
        let value_deserializer = ExtFieldValueDeserializer {
            field: field.clone(),
            value,
        };
        (ExtFieldNameDeserializer(field), value_deserializer)
    });
    H::deserialize(MapDeserializer::new(entries))
}

struct ExtFieldNameDeserializer<'a>(Cow<'a, str>);

impl<'de> IntoDeserializer<'de, CustomHeaderError> for ExtFieldNameDeserializer<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> de::Deserializer<'de> for ExtFieldNameDeserializer<'_> {
    type Error = CustomHeaderError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CustomHeaderError> {
        visitor.visit_str(&self.0)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

struct ExtFieldValueDeserializer<'a> {
    field: Cow<'a, str>,
    value: Cow<'a, str>,
}

impl ExtFieldValueDeserializer<'_> {
    fn invalid(&self) -> CustomHeaderError {
        CustomHeaderError::Invalid {
            field: self.field.clone().into_owned(),
            value: self.value.clone().into_owned(),
        }
    }

    fn int<T: TryFrom<i64>>(&self) -> Result<T, CustomHeaderError> {
        parse_int(self.value.as_bytes())
            .and_then(|number| T::try_from(number).ok())
            .ok_or_else(|| self.invalid())
    }
}

impl<'de> IntoDeserializer<'de, CustomHeaderError> for ExtFieldValueDeserializer<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! ints {
    ($($method:ident $visit:ident),*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CustomHeaderError> {
            visitor.$visit(self.int()?)
        })*
    };
}

impl<'de> de::Deserializer<'de> for ExtFieldValueDeserializer<'_> {
    type Error = CustomHeaderError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CustomHeaderError> {
        visitor.visit_string(self.value.into_owned())
    }

    ints! { deserialize_i32 visit_i32, deserialize_i64 visit_i64, deserialize_u32 visit_u32, deserialize_u64 visit_u64 }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CustomHeaderError> {
        visitor.visit_bool(parse_bool(self.value.as_bytes()))
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CustomHeaderError> {
        let number = self.value.trim().parse().map_err(|_| self.invalid())?;
        visitor.visit_f64(number)
    }

    fn deserialize_option<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, CustomHeaderError> {
        visitor.visit_some(self)
    }

    forward_to_deserialize_any! {
        i8 i16 u8 u16 f32 char str string bytes byte_buf unit unit_struct newtype_struct seq tuple
        tuple_struct map struct enum identifier ignored_any
    }
}
