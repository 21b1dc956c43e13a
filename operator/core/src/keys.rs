//! Looks up, validates and compares the keys and values in `spec.broker.config`.

use config::broker::{BrokerConfig, CLAMPED_KEYS, KEYS};
use config::key::{ConfigKeyDefinition, ConfigKeyMutability};

/// Returns the definition of the broker key with this name. Former names of keys are not matched,
/// because a broker does not report them.
pub fn broker_key(name: &str) -> Option<&'static ConfigKeyDefinition<BrokerConfig>> {
    KEYS.iter().find(|key| key.name == name)
}

/// Whether the key can be changed in a running broker.
pub fn is_dynamic(name: &str) -> bool {
    broker_key(name).is_some_and(|key| key.mutability == ConfigKeyMutability::Dynamic)
}

/// Returns why `value` is invalid for the key, or `None` if it is valid.
///
/// An unknown key is not an error, because the broker only warns about it. A value that is out of
/// range is not an error either, if the broker clamps it.
pub fn value_error(name: &str, value: &str) -> Option<String> {
    let key = broker_key(name)?;
    let Some(config) = key.parse(value) else {
        return Some(format!(
            "\"{}\" is not {}",
            value.trim(),
            key.expected_value()
        ));
    };
    let (value, low, high) = key.out_of_range(&config)?;
    (!CLAMPED_KEYS.contains(&name)).then(|| format!("{value} is not between {low} and {high}"))
}

/// Returns whether `desired` and `running` are equivalent values of the key `name`. The values are
/// compared after they are parsed and clamped as a broker would do it.
pub fn values_equal(name: &str, desired: &str, running: &str) -> bool {
    let effective = |text| {
        let mut config = broker_key(name)?.parse(text)?;
        config.clamp();
        Some(config)
    };
    desired.trim() == running.trim()
        || effective(desired).is_some_and(|desired| Some(desired) == effective(running))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dynamic_keys_accept_their_defaults() {
        assert!(is_dynamic("fileReservedTime"));
        assert!(!is_dynamic("brokerRole") && !is_dynamic("no such key"));
        for key in KEYS.iter().filter(|key| is_dynamic(key.name)) {
            assert_eq!(value_error(key.name, &key.default_value()), None);
        }
    }

    #[test]
    fn values_are_compared_as_the_broker_reads_them() {
        assert!(values_equal("traceOn", "TRUE", "true"));
        assert!(values_equal("fileReservedTime", "048", "48"));
        assert!(values_equal("diskMaxUsedSpaceRatio", "99", "95"));
        assert!(!values_equal("diskMaxUsedSpaceRatio", "94", "95"));
        assert!(!values_equal("unknown", "1", "2"));
    }

    #[test]
    fn invalid_values_are_rejected() {
        for (name, value, says) in [
            ("fileReservedTime", "soon", Some("a whole number of hours")),
            ("fileReservedTime", "48", None),
            (
                "fileReservedTime",
                "0",
                Some("not between 1 and 2147483647"),
            ),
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
