//! The broker's own keys: their types and defaults, and whether they can be changed in a running broker.
//!
//! They are read from `docs/broker-keys.md`, because this crate must not depend on the broker. A test of the broker
//! compares this page with the broker's table of keys.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The page with every key of `broker.conf` that has an effect.
const KEY_REFERENCE: &str = include_str!("../../../docs/broker-keys.md");
/// The text in the fourth column for a key that request 25 can change.
const DYNAMIC_MARKER: &str = "at once";

/// One key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerConfigKey {
    /// `int`, `long`, `boolean`, `string`, `enum`, `port`.
    pub kind: &'static str,
    pub default: &'static str,
    /// Whether a change needs no restart.
    pub dynamic: bool,
    /// The lowest and the highest value that the broker accepts.
    pub range: Option<(i64, i64)>,
    /// The words that the broker accepts, as a text such as `A, B or C`. Empty if it accepts others, too.
    pub words: &'static str,
}

static KEYS: LazyLock<BTreeMap<&'static str, BrokerConfigKey>> = LazyLock::new(|| {
    KEY_REFERENCE
        .lines()
        .filter_map(|line| {
            let mut cells = line.strip_prefix('|')?.split('|').map(str::trim);
            let (name, kind, default, change) =
                (cells.next()?, cells.next()?, cells.next()?, cells.next()?);
            let limits = cells.next().unwrap_or_default();
            let range = limits.split_once(" to ");
            let is_row = !name.starts_with('-') && name != "Key";
            is_row.then_some((
                name,
                BrokerConfigKey {
                    kind,
                    default,
                    dynamic: change == DYNAMIC_MARKER,
                    range: range
                        .and_then(|(low, high)| Some((low.parse().ok()?, high.parse().ok()?))),
                    words: if kind == "enum" { limits } else { "" },
                },
            ))
        })
        .collect()
});

/// The broker's key with this name.
pub fn broker_key(name: &str) -> Option<&'static BrokerConfigKey> {
    KEYS.get(name)
}

/// Whether the key can be changed in a running broker.
pub fn is_dynamic(name: &str) -> bool {
    broker_key(name).is_some_and(|key| key.dynamic)
}

/// Why this value is wrong for the key. `None` also for unknown keys, of which the broker warns.
pub fn value_error(name: &str, value: &str) -> Option<String> {
    let value = value.trim();
    let key = broker_key(name)?;
    let fits = match key.kind {
        "int" => value.parse::<i32>().is_ok(),
        "long" => value.parse::<i64>().is_ok(),
        "port" => value.parse::<u16>().is_ok(),
        "boolean" => value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false"),
        "enum" => key
            .words
            .split([' ', ','])
            .filter(|word| !word.is_empty() && *word != "or")
            .any(|word| word.eq_ignore_ascii_case(value)),
        _ => true,
    };
    let expected = match key.kind {
        "int" => "a whole number of 32 bits",
        "long" => "a whole number of 64 bits",
        "port" => "a port number (0 to 65535)",
        "enum" => key.words,
        _ => "true or false",
    };
    if !fits {
        return Some(format!("\"{value}\" is not {expected}"));
    }
    let (low, high) = key.range?;
    let is_within = value
        .parse()
        .is_ok_and(|number: i64| (low..=high).contains(&number));
    (!is_within).then(|| format!("{value} is not within {low} to {high}"))
}

/// Whether the value `running`, which a broker reports, means the same as `wanted`.
pub fn values_equal(name: &str, wanted: &str, running: &str) -> bool {
    match broker_key(name).map(|key| key.kind) {
        Some("boolean") => wanted.trim().eq_ignore_ascii_case(running.trim()),
        Some("int" | "long" | "port") => {
            wanted.trim().parse::<i64>().ok() == running.trim().parse::<i64>().ok()
        }
        _ => wanted.trim() == running.trim(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_understood() {
        assert_eq!(
            broker_key("fileReservedTime"),
            Some(&BrokerConfigKey {
                kind: "int",
                default: "72",
                dynamic: true,
                range: Some((1, i32::MAX.into())),
                words: "",
            })
        );
        assert!(!is_dynamic("brokerRole") && !is_dynamic("flushDiskType"));
        assert!(!is_dynamic("no such key") && broker_key("Key").is_none());
        let dynamic = KEYS.iter().filter(|(_, key)| key.dynamic);
        assert!(dynamic.clone().count() > 30);
        for (name, key) in dynamic {
            assert_eq!(value_error(name, key.default), None, "{name}");
            assert!(values_equal(name, key.default, key.default), "{name}");
        }
    }

    #[test]
    fn values_that_cannot_be() {
        for (name, value, says) in [
            (
                "fileReservedTime",
                "soon",
                Some("a whole number of 32 bits"),
            ),
            ("fileReservedTime", "48", None),
            ("fileReservedTime", "0", Some("not within 1 to 2147483647")),
            ("traceOn", "TRUE", None),
            ("traceOn", "yes", Some("true or false")),
            ("regionId", "anything", None),
            ("flushDiskType", "sync_flush", None),
            (
                "flushDiskType",
                "SYNC",
                Some("is not ASYNC_FLUSH or SYNC_FLUSH"),
            ),
            ("nobodyKnowsThis", "x", None),
        ] {
            let got = value_error(name, value);
            assert_eq!(got.is_some(), says.is_some(), "{name}={value}: {got:?}");
            if let (Some(got), Some(says)) = (got, says) {
                assert!(got.contains(says), "{got}");
            }
        }
    }
}
