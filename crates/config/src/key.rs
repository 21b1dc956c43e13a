//! Typed configuration keys. Each server declares one table of keys. The table is used to read
//! configuration files, to print the configuration (`-p`) and to generate the documentation. It
//! also serves the requests that read or update the configuration.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// The minimum of `electionTimeoutMs`. Lease durations are derived from this timeout, and the
/// shortest lease lasts a quarter of it. With a lower timeout, that lease would not outlast two
/// heartbeats.
pub const MIN_ELECTION_TIMEOUT_MS: i64 = 1_000;
/// The maximum of `electionTimeoutMs`.
pub const MAX_ELECTION_TIMEOUT_MS: i64 = 600_000;

/// A type that the value of a key can have.
pub(crate) trait ConfigValue: Sized {
    /// The name of the type in the documentation.
    const TYPE: &'static str;
    /// A description of the valid values, for error messages.
    const EXPECTED: &'static str;
    fn read(text: &str) -> Option<Self>;
    fn show(&self) -> String;
    /// Returns the value as `i64` if this is a numeric type whose range is checked, and `None`
    /// otherwise.
    fn number(&self) -> Option<i64> {
        None
    }
}

impl ConfigValue for bool {
    const TYPE: &'static str = "boolean";
    const EXPECTED: &'static str = "true or false";
    fn read(text: &str) -> Option<Self> {
        if text.eq_ignore_ascii_case("true") {
            Some(true)
        } else if text.eq_ignore_ascii_case("false") {
            Some(false)
        } else {
            None
        }
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl ConfigValue for i32 {
    const TYPE: &'static str = "int";
    const EXPECTED: &'static str = "a whole number";
    fn read(text: &str) -> Option<Self> {
        text.parse().ok()
    }
    fn show(&self) -> String {
        self.to_string()
    }
    fn number(&self) -> Option<i64> {
        Some((*self).into())
    }
}

impl ConfigValue for i64 {
    const TYPE: &'static str = "long";
    const EXPECTED: &'static str = "a whole number";
    fn read(text: &str) -> Option<Self> {
        text.parse().ok()
    }
    fn show(&self) -> String {
        self.to_string()
    }
    fn number(&self) -> Option<i64> {
        Some(*self)
    }
}

impl ConfigValue for u16 {
    const TYPE: &'static str = "port";
    const EXPECTED: &'static str = "a port number (0 to 65535)";
    fn read(text: &str) -> Option<Self> {
        text.parse().ok()
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl ConfigValue for String {
    const TYPE: &'static str = "string";
    const EXPECTED: &'static str = "text";
    fn read(text: &str) -> Option<Self> {
        Some(text.trim().to_owned())
    }
    fn show(&self) -> String {
        self.clone()
    }
}

impl ConfigValue for u64 {
    const TYPE: &'static str = "long";
    const EXPECTED: &'static str = "a non-negative whole number";
    fn read(text: &str) -> Option<Self> {
        text.parse().ok()
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl ConfigValue for PathBuf {
    const TYPE: &'static str = "string";
    const EXPECTED: &'static str = "a path";
    fn read(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| PathBuf::from(text))
    }
    fn show(&self) -> String {
        self.display().to_string()
    }
}

/// A secret string, which is displayed as `******`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RedactedString(pub String);

/// The placeholder that is displayed instead of a secret.
pub const REDACTED: &str = "******";

impl fmt::Debug for RedactedString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.show())
    }
}

impl ConfigValue for RedactedString {
    const TYPE: &'static str = "string";
    const EXPECTED: &'static str = "text";
    fn read(text: &str) -> Option<Self> {
        Some(Self(text.trim().to_owned()))
    }
    fn show(&self) -> String {
        match self.0.as_str() {
            "" => String::new(),
            _ => REDACTED.to_owned(),
        }
    }
}

/// When a new value takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigKeyMutability {
    /// The value takes effect after a restart, because the key is read only at startup.
    AtStart,
    /// A request can change the value, and it takes effect immediately.
    Dynamic,
    /// The value takes effect immediately. Only a super user can change the value, because the key
    /// decides where clients and servers connect.
    Privileged,
}

/// A row of the table of keys.
#[derive(Clone, Copy, Debug)]
pub struct ConfigKeyDefinition<C> {
    /// The key's name, as upstream spells it.
    pub name: &'static str,
    /// `int`, `long`, `boolean`, `string`, `enum`, `port`.
    pub type_name: &'static str,
    /// A description of the values of the key's type. Error messages use the more specific
    /// [`Self::expected_value`].
    pub valid_values: &'static str,
    /// The unit of a number, in the plural, such as `hours`.
    pub unit: Option<&'static str>,
    /// When a new value takes effect.
    pub mutability: ConfigKeyMutability,
    /// Whether the option `-m` prints this key.
    pub is_important_field: bool,
    /// The description of the key for users.
    pub description: &'static str,
    /// The lowest and the highest valid value, for numbers whose range is checked.
    pub range: Option<(i64, i64)>,
    pub(crate) get_number: fn(&C) -> Option<i64>,
    pub(crate) get: fn(&C) -> String,
    pub(crate) set: fn(&mut C, &str) -> bool,
}

pub(crate) const fn bounds(range: RangeInclusive<i64>) -> (i64, i64) {
    (*range.start(), *range.end())
}

/// Declares a config struct, its `Default`, and the table `KEYS`.
///
/// Each row declares one key. It gives the key's mutability, the optional marker `important`, the
/// key's name, and the struct field with its type and default. A numeric key may also have a
/// `=> range` and a `unit:`. The description for users comes last. The braces after the struct's
/// name declare additional fields, which are not keys.
macro_rules! keys {
    ($config:ident { $($(#[$doc:meta])* $extra:ident: $extra_type:ty,)* }
     $( $change:ident $($important:ident)? $name:literal $field:ident: $type:ty = $default:expr $(=> $range:expr)?, $(unit: $unit:literal,)? $meaning:literal; )*) => {
        /// The values of all keys that have an effect, as they were set.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $config {
            $( #[doc = concat!("`", $name, "`: ", $meaning, "\n\nDefault: `", stringify!($default), "`")] pub $field: $type, )*
            $( $(#[$doc])* pub $extra: $extra_type, )*
        }

        impl Default for $config {
            fn default() -> Self {
                Self { $( $field: $default, )* $( $extra: Default::default(), )* }
            }
        }

        /// All keys that have an effect.
        pub const KEYS: &[ConfigKeyDefinition<$config>] = &[ $( ConfigKeyDefinition {
            name: $name,
            type_name: <$type as ConfigValue>::TYPE,
            valid_values: <$type as ConfigValue>::EXPECTED,
            unit: keys!(@unit $($unit)?),
            mutability: ConfigKeyMutability::$change,
            is_important_field: false $(|| keys!(@$important))?,
            description: $meaning,
            range: keys!(@range $($range)?),
            get_number: |config| config.$field.number(),
            get: |config| ConfigValue::show(&config.$field),
            set: |config, text| match <$type as ConfigValue>::read(text) {
                Some(value) => { config.$field = value; true }
                None => false,
            },
        }, )* ];
    };
    (@important) => { true };
    (@unit) => { None };
    (@unit $unit:literal) => { Some($unit) };
    (@range) => { None };
    (@range $range:expr) => { Some($crate::key::bounds($range)) };
}

pub(crate) use keys;

impl<C: Default> ConfigKeyDefinition<C> {
    /// Describes the values that this key accepts, for an error message. For example: "a whole
    /// number of hours from 1 to 2147483647, such as 72".
    pub fn expected_value(&self) -> String {
        let unit = match self.unit {
            Some(unit) => format!(" of {unit}"),
            None => String::new(),
        };
        let range = match self.range {
            Some((low, i64::MAX)) => format!(" ({low} or more)"),
            Some((low, high)) => format!(" from {low} to {high}"),
            None => String::new(),
        };
        let example = match self.type_name {
            "int" | "long" => format!(", such as {}", self.default_value()),
            _ => String::new(),
        };
        format!("{}{unit}{range}{example}", self.valid_values)
    }

    /// Returns `(value, lowest, highest)` if the key's value in `config` is outside its range.
    pub fn out_of_range(&self, config: &C) -> Option<(i64, i64, i64)> {
        let (low, high) = self.range?;
        let value = (self.get_number)(config)?;
        (!(low..=high).contains(&value)).then_some((value, low, high))
    }

    /// The current value as text.
    pub fn value(&self, config: &C) -> String {
        (self.get)(config)
    }

    /// The default value as text.
    pub fn default_value(&self) -> String {
        self.value(&C::default())
    }

    /// Returns the default configuration with this key set to `text`, or `None` if `text` is not a
    /// value of the key's type.
    pub fn parse(&self, text: &str) -> Option<C> {
        let mut config = C::default();
        (self.set)(&mut config, text.trim()).then_some(config)
    }
}
