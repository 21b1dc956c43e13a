//! Reads YAML like `kubectl`, so that a file means the same to `rocketctl` and to `kubectl`.
//!
//! `kubectl` reads YAML 1.1 with the rules of `go.yaml.in/yaml/v2` (its function `resolve`) and
//! sends JSON: `04` is 4, `0x1F` is 31, `4.0` is 4, `no` is false, and the last of two duplicate
//! keys wins.

use std::collections::HashMap;

use granit_parser::{Event, Parser, ScalarStyle, ScanError, Span, Tag};
use serde_json::{Map, Number, Value};

/// The maximum number of values in a file. Values that an alias repeats are counted each time.
const MAX_VALUES: usize = 1_000_000;
/// The maximum nesting depth of lists and maps.
const MAX_DEPTH: usize = 100;

/// Why a text cannot be read as YAML. Each message has the line number.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum YamlError {
    #[error(transparent)]
    Syntax(#[from] Box<ScanError>),
    #[error("line {line}: {error}")]
    Node { line: usize, error: YamlNodeError },
}

/// Why a scalar, list or map has no JSON value.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum YamlNodeError {
    #[error("too large for a RocketCluster")]
    TooLarge,
    #[error("an anchor's value contains itself")]
    RecursiveAnchor,
    #[error("a value is missing")]
    MissingValue,
    #[error("{0} cannot be the name of a field")]
    InvalidKey(Value),
    #[error("duplicate key kind: a line with --- must separate two objects")]
    JoinedObjects,
    #[error("<< takes a map or a list of maps")]
    InvalidMerge,
    #[error("!!binary is not supported")]
    Binary,
    #[error("{text} is not a valid {tag}")]
    TagMismatch { text: String, tag: String },
    #[error("{0} is a number that JSON cannot express")]
    NotFinite(String),
}

impl YamlNodeError {
    fn at(self, line: usize) -> YamlError {
        YamlError::Node { line, error: self }
    }
}

/// Parses all non-empty documents of a YAML stream.
pub(super) fn documents(text: &str) -> Result<Vec<Value>, YamlError> {
    let mut reader = YamlReader {
        events: Parser::new_from_str(text.trim_start_matches('\u{feff}')),
        anchors: HashMap::new(),
        value_count: 0,
    };

    let mut documents = Vec::new();
    while let Some((event, span)) = reader.next()? {
        match event {
            Event::StreamStart { .. } | Event::StreamEnd { .. } | Event::DocumentEnd { .. } => {}
            Event::DocumentStart { .. } => reader.anchors.clear(),
            node => documents.push(reader.read_value(node, span, 0)?),
        }
    }
    documents.retain(|document| !document.is_null());
    Ok(documents)
}

struct YamlReader<I> {
    events: I,
    /// Maps each anchor ID to the anchored value and the size of that value. The size is a count of
    /// values: the anchored value itself, plus all values nested in it.
    anchors: HashMap<usize, (Value, usize)>,
    /// The number of values read so far, which is limited to [`MAX_VALUES`].
    value_count: usize,
}

impl<'t, I> YamlReader<I>
where
    I: Iterator<Item = Result<(Event<'t>, Span), ScanError>>,
{
    fn next(&mut self) -> Result<Option<(Event<'t>, Span)>, YamlError> {
        loop {
            match self.events.next().transpose().map_err(Box::new)? {
                Some((Event::Comment { .. }, _)) => {}
                other => return Ok(other),
            }
        }
    }

    /// The next node of a list or map; `None` at its end.
    fn next_child(&mut self) -> Result<Option<(Event<'t>, Span)>, YamlError> {
        let next = self.next()?;
        Ok(next.filter(|(event, _)| {
            !matches!(event, Event::SequenceEnd { .. } | Event::MappingEnd { .. })
        }))
    }

    /// Converts the node that begins with `event` to JSON, and consumes the events of its children.
    /// `depth` is the number of lists and maps around the node.
    ///
    /// The size of the result is limited: `self.value_count` counts all values, and an alias counts
    /// as all the values that it repeats.
    fn read_value(
        &mut self,
        event: Event<'t>,
        span: Span,
        depth: usize,
    ) -> Result<Value, YamlError> {
        let line = span.start.line();
        let count_before = self.value_count;
        self.value_count += 1;
        if depth > MAX_DEPTH || self.value_count > MAX_VALUES {
            return Err(YamlNodeError::TooLarge.at(line));
        }

        let (value, anchor_id) = match event {
            Event::Scalar {
                value: text,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let value = scalar_to_json(&text, style, tag.as_deref());
                (value.map_err(|e| e.at(line))?, anchor_id)
            }
            Event::Alias { anchor_id, .. } => {
                // The parser has already rejected aliases of unknown anchors. But `anchors` gets an
                // anchor only once the anchored value is complete. So if the anchor is missing,
                // this alias is inside the value to which it refers.
                let Some((value, anchored_value_count)) = self.anchors.get(&anchor_id) else {
                    return Err(YamlNodeError::RecursiveAnchor.at(line));
                };
                self.value_count += anchored_value_count;
                return Ok(value.clone());
            }
            Event::SequenceStart { anchor_id, .. } => {
                let mut items = Vec::new();
                while let Some((event, span)) = self.next_child()? {
                    items.push(self.read_value(event, span, depth + 1)?);
                }
                (Value::Array(items), anchor_id)
            }
            Event::MappingStart { anchor_id, .. } => (self.read_map(depth)?, anchor_id),
            _ => return Err(YamlNodeError::MissingValue.at(line)),
        };

        // The anchor ID 0 means that the node has no anchor.
        if anchor_id != 0 {
            let anchored_value_count = self.value_count - count_before;
            self.anchors
                .insert(anchor_id, (value.clone(), anchored_value_count));
        }
        Ok(value)
    }

    /// Reads the entries of a map whose start event has been consumed. The following events
    /// alternate between keys and values. `depth` is the number of lists and maps around this map,
    /// so it is 0 at the document's top level.
    fn read_map(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut fields = Map::new();
        let mut has_kind = false;
        while let Some((event, span)) = self.next_child()? {
            let line = span.start.line();

            // An unquoted `<<` is a merge key: the fields of its value are added to this map.
            let is_merge_key = matches!(
                &event,
                Event::Scalar { value, style: ScalarStyle::Plain { .. }, tag: None, .. } if value == "<<"
            );
            let key = self.read_value(event, span, depth + 1)?;
            let Some((event, span)) = self.next_child()? else {
                return Err(YamlNodeError::MissingValue.at(line));
            };
            let value = self.read_value(event, span, depth + 1)?;

            if is_merge_key {
                merge(&mut fields, value).map_err(|e| e.at(line))?;
                continue;
            }

            let key = match key {
                Value::String(key) => key,
                Value::Number(_) | Value::Bool(_) => key.to_string(),
                _ => return Err(YamlNodeError::InvalidKey(key).at(line)),
            };

            // A second top-level `kind` means that the `---` between two objects is missing. Reject
            // such a document, because the keys of the second object would silently overwrite those
            // of the first.
            if depth == 0 && key == "kind" {
                if has_kind {
                    return Err(YamlNodeError::JoinedObjects.at(line));
                }
                has_kind = true;
            }
            fields.insert(key, value);
        }
        Ok(Value::Object(fields))
    }
}

/// Adds the fields of a merge key (`<<`), whose value is a map or a list of maps. In a list,
/// earlier maps take precedence.
fn merge(fields: &mut Map<String, Value>, value: Value) -> Result<(), YamlNodeError> {
    let maps = match value {
        Value::Array(maps) => maps,
        single_map => vec![single_map],
    };
    for map in maps.into_iter().rev() {
        let Value::Object(map) = map else {
            return Err(YamlNodeError::InvalidMerge);
        };
        fields.extend(map);
    }
    Ok(())
}

/// Converts a scalar to JSON. The type depends on the scalar's YAML tag:
/// - Without a tag, the type of an unquoted scalar is inferred, and any other scalar is a string.
/// - With `!!null`, `!!bool`, `!!int` or `!!float`, the type is inferred and must match the tag.
/// - `!!binary` is rejected.
/// - With any other tag, the scalar is a string.
fn scalar_to_json(
    text: &str,
    style: ScalarStyle,
    tag: Option<&Tag>,
) -> Result<Value, YamlNodeError> {
    let Some(tag) = tag else {
        return if matches!(style, ScalarStyle::Plain { .. }) {
            infer_plain_scalar(text)
        } else {
            Ok(text.into())
        };
    };

    let expected_type = match tag.core_suffix() {
        Some(expected_type @ ("null" | "bool" | "int" | "float")) => expected_type,
        _ if tag.suffix() == "binary" => return Err(YamlNodeError::Binary),
        _ => return Ok(text.into()),
    };

    let value = infer_plain_scalar(text)?;
    let matches_tag = match expected_type {
        "null" => value.is_null(),
        "bool" => value.is_boolean(),
        "int" => value.is_i64(),
        _ => value.is_number(),
    };
    if matches_tag {
        Ok(value)
    } else {
        Err(YamlNodeError::TagMismatch {
            text: text.to_owned(),
            tag: expected_type.to_owned(),
        })
    }
}

/// Resolves an unquoted scalar to null, a boolean, a number or a string. Fails for infinity and
/// NaN, which JSON cannot express.
fn infer_plain_scalar(text: &str) -> Result<Value, YamlNodeError> {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Ok(Value::Null),
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            return Ok(true.into());
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            return Ok(false.into());
        }
        _ => {}
    }

    let lower = text.to_ascii_lowercase();
    if matches!(lower.as_str(), ".nan" | ".inf" | "+.inf" | "-.inf") {
        return Err(YamlNodeError::NotFinite(text.to_owned()));
    }

    // A number begins with a digit, a sign or a dot. Underscores in a number are ignored unless the
    // number begins with a dot, as in Go's YAML parser. The text has a first byte, because empty
    // text was handled as null above.
    let number_text: String = match text.as_bytes()[0] {
        b'0'..=b'9' | b'+' | b'-' => text.chars().filter(|c| *c != '_').collect(),
        b'.' => text.to_owned(),
        _ => return Ok(text.into()),
    };

    // An integer that does not fit in an `i64` becomes a float.
    if let Some(number) = parse_integer(&number_text) {
        return Ok(i64::try_from(number).map_or_else(|_| float(number as f64), Value::from));
    }

    // Rust's float parser also accepts words such as `+inf`, which are strings in YAML. So accept
    // only the characters of a decimal number.
    let is_decimal = number_text.bytes().any(|b| b.is_ascii_digit())
        && number_text
            .bytes()
            .all(|b| b.is_ascii_digit() || b"+-.eE".contains(&b));
    match number_text.parse::<f64>() {
        Ok(number) if is_decimal && number.is_finite() => Ok(float(number)),
        _ => Ok(text.into()),
    }
}

/// Converts a float to a JSON value. JSON has only one kind of number, so `4.0` becomes 4.
fn float(number: f64) -> Value {
    const TOO_LARGE: f64 = i64::MAX as f64;
    if number.fract() == 0.0 && number.abs() < TOO_LARGE {
        Value::from(number as i64)
    } else {
        Number::from_f64(number).map_or(Value::Null, Value::Number)
    }
}

/// Parses a 64-bit integer in Go's notation, including `0x1F`, `0b11`, `0o17` and the octal `017`.
fn parse_integer(text: &str) -> Option<i128> {
    let (sign, rest) = match text.as_bytes().first()? {
        b'-' => (-1, &text[1..]),
        b'+' => (1, &text[1..]),
        _ => (1, text),
    };

    let lower = rest.to_ascii_lowercase();
    let prefixes = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)];
    let (digits, radix) = prefixes
        .iter()
        .find_map(|(prefix, radix)| Some((lower.strip_prefix(prefix)?, *radix)))
        .filter(|(digits, _)| !digits.is_empty())
        .unwrap_or((&lower, 10));

    // Reject a second sign here, because `from_str_radix` would accept it.
    if !digits.bytes().all(|b| b.is_ascii_alphanumeric()) {
        return None;
    }

    let number = sign * i128::from_str_radix(digits, radix).ok()?;
    (i128::from(i64::MIN)..=i128::from(u64::MAX))
        .contains(&number)
        .then_some(number)
}

#[cfg(test)]
mod tests;
