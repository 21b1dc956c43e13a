//! Typed configuration keys. Each server declares one table of them, which serves for reading
//! files, for `-p`, for the documentation, and for requests that read or update the configuration.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// The range of `electionTimeoutMs`. The shortest lease is a quarter of it, and must outlast two
/// heartbeats.
pub const MIN_ELECTION_TIMEOUT_MS: i64 = 1_000;
/// See [`MIN_ELECTION_TIMEOUT_MS`].
pub const MAX_ELECTION_TIMEOUT_MS: i64 = 600_000;

/// A type of a key's value.
pub(crate) trait ConfigValue: Sized {
    const TYPE: &'static str;
    const EXPECTED: &'static str;
    fn read(text: &str) -> Option<Self>;
    fn show(&self) -> String;
    /// The value, if it is a number whose range is checked.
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
    const EXPECTED: &'static str = "a whole number of 32 bits";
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
    const EXPECTED: &'static str = "a whole number of 64 bits";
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
    const EXPECTED: &'static str = "a whole number, 0 or more";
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

/// A text that nobody may see. It is shown as `******`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RedactedString(pub String);

/// Stands for a secret in everything that is shown.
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
    /// After a restart, because the key is read only at the start.
    AtStart,
    /// At once; a request can change it.
    Dynamic,
    /// At once, but only a super user can change it: it decides where clients and servers connect.
    Privileged,
}

/// A row of the table of keys.
#[derive(Clone, Copy, Debug)]
pub struct ConfigKeyDefinition<C> {
    /// Upstream's name.
    pub name: &'static str,
    /// `int`, `long`, `boolean`, `string`, `enum`, `port`.
    pub type_name: &'static str,
    /// A description of valid values.
    pub valid_values: &'static str,
    /// When a new value takes effect.
    pub mutability: ConfigKeyMutability,
    /// Shown by `-m`.
    pub is_important_field: bool,
    /// What the key does.
    pub description: &'static str,
    /// The lowest and the highest valid value. Every number has them, but for ports.
    pub range: Option<(i64, i64)>,
    pub(crate) get_number: fn(&C) -> Option<i64>,
    pub(crate) get: fn(&C) -> String,
    pub(crate) set: fn(&mut C, &str) -> bool,
}

pub(crate) const fn bounds(range: RangeInclusive<i64>) -> (i64, i64) {
    (*range.start(), *range.end())
}

macro_rules! keys {
    ($config:ident { $($(#[$doc:meta])* $extra:ident: $extra_type:ty,)* }
     $( $change:ident $($important:ident)? $name:literal $field:ident: $type:ty = $default:expr $(=> $range:expr)?, $meaning:literal; )*) => {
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
    (@range) => { None };
    (@range $range:expr) => { Some($crate::key::bounds($range)) };
}

pub(crate) use keys;

impl<C: Default> ConfigKeyDefinition<C> {
    /// The value, the lowest and the highest valid value, if the value is not between them.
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

    /// The default configuration with this key set to `text`; `None` if it has the wrong type.
    pub fn parse(&self, text: &str) -> Option<C> {
        let mut config = C::default();
        (self.set)(&mut config, text.trim()).then_some(config)
    }
}
