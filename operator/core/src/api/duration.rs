//! The format of all durations in the API.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use kube::core::Rule;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

/// Each unit suffix with its length in seconds.
const UNITS: [(char, u32); 4] = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)];
/// The maximum number of digits in a duration.
const MAX_DIGITS: usize = 7;

/// A whole number and a unit, such as `30s`, `5m`, `12h` or `7d`. Serialization keeps the original
/// unit.
///
/// The schema checks the value with a pattern. It does not use `format: duration`, because
/// Kubernetes would then accept `1.5d` and read it as five days.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(try_from = "String", into = "String")]
pub struct DurationSpec {
    amount: u32,
    /// The unit's suffix and its length in seconds, as listed in [`UNITS`].
    unit: (char, u32),
}

/// The error for a string that is not a valid [`DurationSpec`].
#[derive(Debug, thiserror::Error)]
#[error("\"{0}\" is not a whole number with one of the units s, m, h and d, such as 30s or 7d")]
pub struct ParseDurationError(String);

impl DurationSpec {
    pub const fn from_secs(amount: u32) -> Self {
        let unit = UNITS[0];
        Self { amount, unit }
    }

    pub const fn from_hours(amount: u32) -> Self {
        let unit = UNITS[2];
        Self { amount, unit }
    }

    pub const fn from_days(amount: u32) -> Self {
        let unit = UNITS[3];
        Self { amount, unit }
    }

    /// The length in seconds.
    pub fn as_secs(self) -> i64 {
        i64::from(self.amount) * i64::from(self.unit.1)
    }
}

impl FromStr for DurationSpec {
    type Err = ParseDurationError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let with_unit = |unit: (char, u32)| {
            let digits = text.strip_suffix(unit.0)?;
            let amount: u32 = digits.parse().ok()?;
            // `parse` also accepts a plus sign and leading zeros. Reject both by requiring that the
            // number formats back to the same digits.
            (digits.len() <= MAX_DIGITS && amount.to_string() == digits)
                .then_some(Self { amount, unit })
        };

        UNITS
            .into_iter()
            .find_map(with_unit)
            .ok_or_else(|| ParseDurationError(text.to_owned()))
    }
}

impl fmt::Display for DurationSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.amount, self.unit.0)
    }
}

impl TryFrom<String> for DurationSpec {
    type Error = ParseDurationError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<DurationSpec> for String {
    fn from(duration: DurationSpec) -> Self {
        duration.to_string()
    }
}

impl JsonSchema for DurationSpec {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Duration".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "maxLength": MAX_DIGITS + 1,
            "pattern": "^(0|[1-9][0-9]*)[smhd]$",
        })
    }
}

/// The values that a field of type [`DurationSpec`] may have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DurationRange {
    pub(crate) min: DurationSpec,
    pub(crate) max: Option<DurationSpec>,
}

impl DurationRange {
    pub(crate) const POSITIVE: Self = Self {
        min: DurationSpec::from_secs(1),
        max: None,
    };

    pub(crate) fn contains(self, duration: DurationSpec) -> bool {
        let max = self.max.map_or(i64::MAX, DurationSpec::as_secs);
        (self.min.as_secs()..=max).contains(&duration.as_secs())
    }

    /// Returns a CEL rule that performs the check of [`Self::contains`] on `field`. The rule
    /// belongs on the object that contains the field.
    pub(super) fn rule(self, field: &str) -> Rule {
        // The rule converts the unit itself, because CEL's `duration()` does not support days.
        let unit_table = UNITS
            .map(|(unit, seconds)| format!("'{unit}': {seconds}"))
            .join(", ");
        let text = format!("self.{field}");
        let unit_index = format!("size({text}) - 1");
        let amount = format!("int({text}.substring(0, {unit_index}))");
        let seconds = format!("{amount} * {{{unit_table}}}[{text}.substring({unit_index})]");

        // CEL has no variables, so the rule binds the seconds to `s` with `[seconds].all(s, …)`.
        let min = self.min.as_secs();
        let bounds = match self.max {
            Some(max) => format!("s >= {min} && s <= {}", max.as_secs()),
            None => format!("s >= {min}"),
        };

        Rule::new(format!("!has({text}) || [{seconds}].all(s, {bounds})"))
            .field_path(format!(".{field}"))
            .message(format!("must be {self}").as_str())
    }
}

impl fmt::Display for DurationRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.max {
            Some(max) => write!(f, "from {} to {max}", self.min),
            None => write!(f, "at least {}", self.min),
        }
    }
}
