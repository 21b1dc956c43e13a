//! Converts a JSON value to the type of a field, as fastjson's `TypeUtils` and its package
//! `parser.deserializer` do. Clients in other languages depend on these conversions: the C++ client
//! writes enums as numbers and numbers as text.
//!
//! | Type | Accepted values |
//! |---|---|
//! | number | text with a number, also with a fraction (which is cut off) or with commas between digits; a boolean as 1 or 0 |
//! | boolean | `"true"`, `"T"`, `"Y"`, `"1"` in any letter case, and their opposites; of the numbers only 1 is true |
//! | text | a number, a boolean, and an object or array as compact JSON text |
//! | enum | its name in any letter case, or its ordinal: variants have upstream's order |
//! | list | a single value; nulls in a list are left out |
//! | field | its name in another letter case, with `_` or `-` in it, or with `is` before it |
//!
//! An empty string is treated as a missing value, unless the field's type is text.

use std::cell::RefCell;
use std::collections::HashSet;

use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Map, Number, Value};

use crate::ext::parse_int;

/// An error quotes at most this many characters of a value.
const MAX_EXCERPT_CHARS: usize = 40;
/// An error quotes at most this many characters of a key, which is enough for any valid name.
const MAX_KEY_CHARS: usize = 255;

/// Converts `value` to a `T`.
pub(super) fn read<T: DeserializeOwned>(value: &Value) -> Result<T, Error> {
    // A blank string can be a real value, or it can stand for a missing value. Only the target type
    // can tell which, so the conversion takes up to two passes. The first pass records each string
    // that stands for a missing value, and substitutes a placeholder. The result of the first pass
    // is therefore valid only if no string was recorded.
    let missing_values = MissingValues::default();
    let deserializer = CoercingJsonDeserializer {
        value,
        missing_values: &missing_values,
    };
    let first_result = T::deserialize(deserializer)?;
    if missing_values.0.borrow().is_empty() {
        return Ok(first_result);
    }

    if missing_values.contains(value) {
        // The whole document is a value that stands for "missing", such as a blank string. Fail
        // instead of returning defaults, so that a damaged file is not read as an empty table.
        return Err(Error::custom("there is no value"));
    }

    // The second pass skips the missing values, so that their fields get their defaults.
    drop(first_result);
    T::deserialize(deserializer)
}

/// The JSON values that are treated as missing, identified by their memory addresses. The first
/// pass of `read` collects them, and the second pass skips them.
#[derive(Default)]
struct MissingValues(RefCell<HashSet<*const Value>>);

impl MissingValues {
    fn insert(&self, value: &Value) {
        self.0.borrow_mut().insert(std::ptr::from_ref(value));
    }

    fn contains(&self, value: &Value) -> bool {
        let addresses = self.0.borrow();
        !addresses.is_empty() && addresses.contains(&std::ptr::from_ref(value))
    }
}

/// Whether `text` is treated as a missing value where a number, a boolean or a list is expected.
pub(super) fn is_blank(text: &str) -> bool {
    text.is_empty() || text.eq_ignore_ascii_case("null")
}

fn parse_integer(text: &str) -> Option<Number> {
    if let Ok(large) = text.parse::<u64>() {
        return Some(large.into());
    }
    parse_int(text.as_bytes())
        .or_else(|| parse_int(text.replace(',', "").as_bytes()))
        .map(Number::from)
}

fn parse_boolean(text: &str) -> Option<bool> {
    let is_any_of = |names: [&str; 4]| names.iter().any(|name| text.eq_ignore_ascii_case(name));
    if is_any_of(["true", "t", "y", "1"]) {
        Some(true)
    } else if is_any_of(["false", "f", "n", "0"]) {
        Some(false)
    } else {
        None
    }
}

/// Whether the JSON key `key` matches the struct field `name`, by the rules of fastjson's
/// `smartMatch`.
fn matches_field(key: &str, name: &str) -> bool {
    fn letters(text: &str) -> impl Iterator<Item = u8> {
        text.bytes()
            .filter(|byte| !matches!(byte, b'_' | b'-'))
            .map(|byte| byte.to_ascii_lowercase())
    }

    letters(key).eq(letters(name))
        || key
            .strip_prefix("is")
            .is_some_and(|rest| letters(rest).eq(letters(name)))
}

#[derive(Clone, Copy)]
struct CoercingJsonDeserializer<'a> {
    value: &'a Value,
    missing_values: &'a MissingValues,
}

impl<'a> CoercingJsonDeserializer<'a> {
    fn with_value(self, value: &'a Value) -> Self {
        Self { value, ..self }
    }

    fn type_error(self, expected: &str) -> Error {
        let text = self.value.to_string();
        let excerpt: String = text.chars().take(MAX_EXCERPT_CHARS).collect();
        let ellipsis = if excerpt.len() < text.len() {
            "…"
        } else {
            ""
        };
        Error::custom(format_args!("{excerpt}{ellipsis} is not {expected}"))
    }

    /// Returns whether the value is a blank string. A blank string is also recorded as missing, so
    /// that the second pass of `read` skips it.
    fn record_if_blank(self) -> bool {
        let is_missing = matches!(self.value, Value::String(text) if is_blank(text));
        if is_missing {
            self.missing_values.insert(self.value);
        }
        is_missing
    }

    fn visit_integer<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = match self.value {
            _ if self.record_if_blank() => Some(0.into()),
            Value::Number(number) if number.is_f64() => parse_integer(&number.to_string()),
            Value::Number(number) => Some(number.clone()),
            Value::String(text) => parse_integer(text),
            Value::Bool(flag) => Some(i64::from(*flag).into()),
            _ => None,
        };
        visit_number(
            &number.ok_or_else(|| self.type_error("a whole number"))?,
            visitor,
        )
    }

    fn visit_float<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = match self.value {
            _ if self.record_if_blank() => Some(0.0),
            Value::Number(number) => number.as_f64(),
            Value::String(text) => text.trim().parse().ok(),
            _ => None,
        };
        visitor.visit_f64(number.ok_or_else(|| self.type_error("a number"))?)
    }

    /// Returns the value as an object, or `None` if the value is a blank string or an empty array.
    /// An empty array is accepted because PHP and Lua encode an empty object that way.
    fn as_object(self) -> Result<Option<&'a Map<String, Value>>, Error> {
        match self.value {
            Value::Object(object) => Ok(Some(object)),
            Value::Array(items) if items.is_empty() => Ok(None),
            _ if self.record_if_blank() => Ok(None),
            _ => Err(self.type_error("an object")),
        }
    }

    /// Pairs each of a struct's `fields` with the matching member of the JSON object. A member with
    /// the exact field name takes priority over a member with a similar name.
    ///
    /// If the value is a blank string or an empty array, the result has no members, and the value
    /// is recorded as missing.
    fn members(self, fields: &'static [&'static str]) -> Result<JsonObjectAccess<'a>, Error> {
        let Some(object) = self.as_object()? else {
            self.missing_values.insert(self.value);
            return Ok(JsonObjectAccess::new(self, Vec::new()));
        };

        let mut members: Vec<(&str, &Value)> = fields
            .iter()
            .filter_map(|field| Some((*field, object.get(*field)?)))
            .collect();

        // Match the remaining keys by similarity.
        if members.len() < object.len() {
            for (key, value) in object {
                if let Some(field) = fields.iter().find(|field| matches_field(key, field))
                    && members
                        .iter()
                        .all(|(matched_field, _)| matched_field != field)
                {
                    members.push((field, value));
                }
            }
        }

        Ok(JsonObjectAccess::new(self, members))
    }
}

fn visit_number<'de, V: Visitor<'de>>(number: &Number, visitor: V) -> Result<V::Value, Error> {
    match (number.as_i64(), number.as_u64()) {
        (Some(number), _) => visitor.visit_i64(number),
        (None, Some(number)) => visitor.visit_u64(number),
        (None, None) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
    }
}

macro_rules! numbers {
    ($visit:ident: $($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.$visit(visitor)
        })*
    };
}

impl<'de> de::Deserializer<'de> for CoercingJsonDeserializer<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(flag) => visitor.visit_bool(*flag),
            Value::Number(number) => visit_number(number, visitor),
            Value::String(text) => visitor.visit_str(text),
            Value::Array(items) => visitor.visit_seq(JsonArrayAccess {
                parent: self,
                items: items.iter(),
                keeps_nulls: true,
            }),
            Value::Object(_) => self.deserialize_map(visitor),
        }
    }

    numbers! { visit_integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 }
    numbers! { visit_float: deserialize_f32 deserialize_f64 }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let boolean = match self.value {
            _ if self.record_if_blank() => Some(false),
            Value::Bool(flag) => Some(*flag),
            Value::Number(number) => Some(number.as_f64() == Some(1.0)),
            Value::String(text) => parse_boolean(text),
            _ => None,
        };
        visitor.visit_bool(boolean.ok_or_else(|| self.type_error("a boolean"))?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value {
            Value::String(text) => visitor.visit_str(text),
            other => visitor.visit_string(other.to_string()),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = match self.value {
            _ if self.record_if_blank() => &[],
            Value::Array(items) => items.as_slice(),
            single => std::slice::from_ref(single),
        };
        visitor.visit_seq(JsonArrayAccess {
            parent: self,
            items: items.iter(),
            keeps_nulls: false,
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let members = self
            .as_object()?
            .into_iter()
            .flatten()
            .map(|(key, value)| (&**key, value))
            .collect();
        visitor.visit_map(JsonObjectAccess::new(self, members))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_map(self.members(fields)?)
    }

    /// Reads an enum variant from its name or its ordinal. The name may be in any letter case. The
    /// ordinal may be a number or a string.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let ordinal = |number: &Number| usize::try_from(number.as_i64()?).ok();
        let variant = match self.value {
            // A blank string stands for a missing value. Return the first variant as a placeholder;
            // the second pass will skip this value.
            _ if self.record_if_blank() => variants.first().copied(),
            Value::Number(number) => ordinal(number).and_then(|index| variants.get(index).copied()),
            Value::String(text) => variants
                .iter()
                .find(|variant| variant.eq_ignore_ascii_case(text))
                .or_else(|| variants.get(text.parse::<usize>().ok()?))
                .copied(),
            // Any other value, such as the object of a variant with fields, needs no conversion.
            other => return other.clone().deserialize_enum(name, variants, visitor),
        };

        match (variant, self.value) {
            (Some(variant), _) => visitor.visit_enum(variant.into_deserializer()),
            // No variant matches. Pass the text on anyway, because the enum may have a catch-all
            // variant for unknown names.
            (None, Value::String(text)) => visitor.visit_enum(text.as_str().into_deserializer()),
            (None, other) => visitor.visit_enum(other.to_string().into_deserializer()),
        }
    }

    forward_to_deserialize_any! {
        i128 u128 char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any
    }
}

struct JsonArrayAccess<'a> {
    parent: CoercingJsonDeserializer<'a>,
    items: std::slice::Iter<'a, Value>,
    /// Whether null items of the list are kept. They are kept when the target type accepts any JSON
    /// value.
    keeps_nulls: bool,
}

impl<'de> de::SeqAccess<'de> for JsonArrayAccess<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let keeps_nulls = self.keeps_nulls;
        let missing_values = self.parent.missing_values;
        self.items
            .find(|item| (keeps_nulls || !item.is_null()) && !missing_values.contains(item))
            .map(|item| seed.deserialize(self.parent.with_value(item)))
            .transpose()
    }
}

struct JsonObjectAccess<'a> {
    parent: CoercingJsonDeserializer<'a>,
    members: std::vec::IntoIter<(&'a str, &'a Value)>,
    current: Option<(&'a str, &'a Value)>,
}

impl<'a> JsonObjectAccess<'a> {
    fn new(parent: CoercingJsonDeserializer<'a>, members: Vec<(&'a str, &'a Value)>) -> Self {
        Self {
            parent,
            members: members.into_iter(),
            current: None,
        }
    }
}

impl<'de> de::MapAccess<'de> for JsonObjectAccess<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        let missing_values = self.parent.missing_values;
        self.current = self
            .members
            .find(|(_, value)| !missing_values.contains(value));
        self.current
            .map(|(key, _)| seed.deserialize(JsonKeyDeserializer(key)))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let (key, value) = self
            .current
            .take()
            .ok_or_else(|| Error::custom("a value without a key"))?;
        seed.deserialize(self.parent.with_value(value))
            .map_err(|error| Error::custom(format_args!("{key:.MAX_KEY_CHARS$}: {error}")))
    }
}

/// A key of an object: text, or a number in quotes.
struct JsonKeyDeserializer<'a>(&'a str);

impl JsonKeyDeserializer<'_> {
    fn visit_integer<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = parse_integer(self.0).ok_or_else(|| {
            let key: String = self.0.chars().take(MAX_KEY_CHARS).collect();
            Error::custom(format_args!("the key {key:?} is not a whole number"))
        })?;
        visit_number(&number, visitor)
    }
}

impl<'de> de::Deserializer<'de> for JsonKeyDeserializer<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0)
    }

    numbers! { visit_integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        StrDeserializer::new(self.0).deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        bool i128 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct identifier ignored_any
    }
}
