//! Plain-language descriptions of the regular expressions in the CRD schemas.

const MEANINGS: &[(&str, &str)] = &[
    (
        r"^(0|[1-9][0-9]*)[smhd]$",
        "a whole number with the unit s, m, h or d, such as 90s or 7d",
    ),
    (
        r"^[0-9]{1,15}(\.[0-9]{1,3})?(Ki|Mi|Gi|Ti|Pi|Ei|k|M|G|T|P|E)?$",
        "a size such as 512Mi, 10Gi or 10G",
    ),
    (
        r"^[1-9][0-9]{0,14}(Ki|Mi|Gi|Ti|k|M|G|T)$",
        "a size with a whole number and a unit, such as 512Mi, 10Gi or 10G",
    ),
    (
        r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\.[0-9]{1,9})?(Z|[+-][0-9]{2}:[0-9]{2})$",
        "a time such as 2026-01-31T12:00:00Z",
    ),
    (
        r"^([01][0-9]|2[0-3]):[0-5][0-9]$",
        "a time of day such as 02:30",
    ),
    (r"^[a-zA-Z0-9][a-zA-Z0-9._-]*:[0-9]{1,5}$", "host:port"),
    (r"^[a-zA-Z0-9.:-]+$", "a host name or an IP address"),
    (
        r"^([a-z0-9-]*[{]name[}][a-z0-9-]*\.)?[a-zA-Z0-9.:-]+$",
        "an IP address or a host name, whose first label may contain {name}",
    ),
    (
        r"^s3://[a-zA-Z0-9._-]+(/[a-zA-Z0-9._-]+)*$",
        "s3://bucket or s3://bucket/directory, without a slash at the end",
    ),
    (r"^/", "an absolute path"),
    (
        r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$",
        "lower-case letters and digits, with '-' only between them",
    ),
    (
        r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$",
        "lower-case letters and digits, with '-' or '.' only between them",
    ),
    (
        r"^[a-z][a-z0-9]*$",
        "lower-case letters and digits, beginning with a letter",
    ),
    (
        r"^[a-z][-a-z0-9]*-$",
        "lower-case letters, digits and '-', starting with a letter and ending with '-', such as shop-",
    ),
    (
        r"^[%|a-zA-Z0-9_-]+$",
        "letters, digits, '-', '_', '%' or '|'",
    ),
    (
        r"^[%|a-zA-Z0-9_-]*[*]?$",
        "letters, digits, '-', '_', '%' or '|', optionally followed by '*'",
    ),
    (
        r"^([*]|(Topic|Group|Cluster):[%|a-zA-Z0-9_-]*[*]?)$",
        "'*', Topic:NAME, Group:NAME or Cluster:NAME, where NAME may end with '*'",
    ),
    (r"^[A-Za-z0-9-]+$", "letters, digits or '-'"),
    (r"^[-._a-zA-Z0-9]+$", "letters, digits, '-', '_' or '.'"),
    (r"^[a-zA-Z0-9._-]+$", "letters, digits, '-', '_' or '.'"),
    (
        r"^[a-zA-Z0-9][a-zA-Z0-9._:/-]*$",
        "a repository such as registry.example.org/mq",
    ),
    (r"^[a-zA-Z0-9_][a-zA-Z0-9_.-]*$", "a tag such as 0.1.0"),
    (
        r"^sha256:[0-9a-f]{64}$",
        "sha256: and 64 lower-case hexadecimal digits",
    ),
];

/// Describes what a pattern accepts, in words that can follow "expected" in an error message.
pub(super) fn meaning(pattern: &str) -> Option<&'static str> {
    let entry = MEANINGS.iter().find(|(candidate, _)| *candidate == pattern);
    entry.map(|(_, meaning)| *meaning)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    #[test]
    fn every_pattern_of_the_schemas_has_a_meaning() {
        let schemas: Value = include_str!("schemas.json").parse().unwrap();
        let mut open = vec![&schemas];
        let mut patterns = BTreeSet::new();
        while let Some(value) = open.pop() {
            patterns.extend(value["pattern"].as_str());
            open.extend(value.as_object().into_iter().flat_map(|map| map.values()));
        }
        let known = BTreeSet::from_iter(MEANINGS.iter().map(|(pattern, _)| *pattern));
        assert_eq!(patterns, known);
    }
}
