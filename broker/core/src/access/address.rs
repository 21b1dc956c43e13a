//! Address whitelists, in the forms that upstream accepts: `*`, `10.0.0.*`, `10.0.1-3.*`,
//! `10.0.0.{1,2}`, a comma-separated list of these, and the same for IPv6.

use std::net::IpAddr;

/// An address pattern: the inclusive `(lowest, highest)` range of each part of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
enum IpAddressRange {
    V4([(u16, u16); 4]),
    V6([(u16, u16); 8]),
}

/// A set of IP addresses. The empty string parses to a set that matches no address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressWhitelist {
    matches_all: bool,
    ranges: Vec<IpAddressRange>,
}

impl AddressWhitelist {
    /// Parses a whitelist. Returns `None` if `text` is invalid.
    pub fn read(text: &str) -> Option<Self> {
        let mut whitelist = Self::default();
        for part in split_outside_braces(text.trim()) {
            match part.trim() {
                "" => {}
                "*" => whitelist.matches_all = true,
                part => {
                    for pattern in expand_braces(part)? {
                        whitelist.ranges.push(parse_range(&pattern)?);
                    }
                }
            }
        }
        Some(whitelist)
    }

    /// Whether the address is in the set.
    pub fn contains(&self, address: IpAddr) -> bool {
        fn within(parts: &[u16], ranges: &[(u16, u16)]) -> bool {
            parts
                .iter()
                .zip(ranges)
                .all(|(part, (low, high))| (low..=high).contains(&part))
        }

        self.matches_all
            || self.ranges.iter().any(|range| match (range, address) {
                (IpAddressRange::V4(ranges), IpAddr::V4(ip)) => {
                    within(&ip.octets().map(u16::from), ranges)
                }
                (IpAddressRange::V6(ranges), IpAddr::V6(ip)) => within(&ip.segments(), ranges),
                _ => false,
            })
    }
}

/// The length of the longest address pattern: eight ranges such as `1000-ffff:`.
const MAX_PATTERN_BYTES: usize = 80;

/// Splits at the commas that are not between braces.
fn split_outside_braces(text: &str) -> impl Iterator<Item = &str> {
    let mut is_in_braces = false;
    text.split(move |c| {
        match c {
            '{' => is_in_braces = true,
            '}' => is_in_braces = false,
            _ => {}
        }
        c == ',' && !is_in_braces
    })
}

/// Expands `10.0.0.{1,2}` to `10.0.0.1` and `10.0.0.2`. Returns `None` if the braces are unclosed,
/// there is more than one pair, or the text around them is too long for an address.
fn expand_braces(text: &str) -> Option<Vec<String>> {
    let Some((before, rest)) = text.split_once('{') else {
        return Some(vec![text.to_owned()]);
    };
    let (choices, after) = rest.split_once('}')?;

    // A second pair of braces would have to expand to every combination of the two lists. Reject
    // it, because upstream does not support it either.
    if after.contains('{') {
        return None;
    }

    // The text around the braces is copied for each choice, so its length must be limited.
    if before.len() + after.len() > MAX_PATTERN_BYTES {
        return None;
    }

    let expand = |choice: &str| format!("{before}{}{after}", choice.trim());
    Some(choices.split(',').map(expand).collect())
}

/// Parses an address, or a pattern with wildcards and ranges but without braces.
fn parse_range(text: &str) -> Option<IpAddressRange> {
    if let Ok(ip) = text.parse() {
        return Some(match ip {
            IpAddr::V4(ip) => {
                IpAddressRange::V4(ip.octets().map(|part| (part.into(), part.into())))
            }
            IpAddr::V6(ip) => IpAddressRange::V6(ip.segments().map(|part| (part, part))),
        });
    }

    if text.contains(':') {
        parse_parts(text, ':', 16, u16::MAX).map(IpAddressRange::V6)
    } else {
        parse_parts(text, '.', 10, u8::MAX.into()).map(IpAddressRange::V4)
    }
}

/// Parses an address pattern of `N` parts into the inclusive `(lowest, highest)` range of each
/// part. Returns `None` if the pattern is invalid.
///
/// A part is a number, a range such as `1-3`, or `*` for any value up to `max_value`. A trailing
/// `*` also stands for all remaining parts.
fn parse_parts<const N: usize>(
    text: &str,
    separator: char,
    radix: u32,
    max_value: u16,
) -> Option<[(u16, u16); N]> {
    let parse_number = |digits: &str| {
        u16::from_str_radix(digits.trim(), radix)
            .ok()
            .filter(|number| *number <= max_value)
    };

    let parts: Vec<&str> = text.split(separator).collect();
    let is_incomplete = parts.len() < N && parts.last() != Some(&"*");
    if parts.len() > N || is_incomplete {
        return None;
    }

    // Every part starts with the full range. A part that is `*` or is omitted keeps that range.
    let mut ranges = [(0, max_value); N];
    for (range, part) in ranges.iter_mut().zip(parts) {
        if part == "*" {
            continue;
        }

        // A single number is a range that starts and ends with that number.
        let (low, high) = part.split_once('-').unwrap_or((part, part));
        let low = parse_number(low)?;
        let high = parse_number(high)?;
        if low > high {
            return None;
        }
        *range = (low, high);
    }
    Some(ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whitelists_accept_the_address_patterns_of_upstream() {
        for (text, inside, outside) in [
            ("", "", "10.0.0.1 ::1"),
            ("*", "10.0.0.1 ::1", ""),
            ("10.0.0.1", "10.0.0.1", "10.0.0.2 10.0.0.11"),
            ("10.0.0.1, 10.0.0.3", "10.0.0.1 10.0.0.3", "10.0.0.2"),
            ("10.0.0.{1,2}", "10.0.0.1 10.0.0.2", "10.0.0.3 10.0.0.12"),
            ("10.0.0.{1,2},10.1.1.1", "10.0.0.2 10.1.1.1", "10.0.0.3"),
            ("10.0.0.*", "10.0.0.0 10.0.0.255", "10.0.1.0 ::1"),
            ("10.0.0.1-20", "10.0.0.1 10.0.0.20", "10.0.0.0 10.0.0.21"),
            ("10.0.1-3.*", "10.0.1.9 10.0.3.0", "10.0.0.9 10.0.4.0"),
            ("10.0.*", "10.0.7.9", "10.1.7.9"),
            ("fd00::7", "fd00::7", "fd00::8"),
            ("fd00:0:0:0:0:0:1-3:*", "fd00::1:9 fd00::3:0", "fd00::4:0"),
            ("fd00:0:0:0:0:0:0:{a,b}", "fd00::b", "fd00::c"),
        ] {
            let read = AddressWhitelist::read(text).unwrap();
            let all = |list: &'static str| list.split(' ').filter(|t| !t.is_empty());
            for address in all(inside) {
                assert!(read.contains(address.parse().unwrap()), "{text}: {address}");
            }
            for address in all(outside) {
                assert!(
                    !read.contains(address.parse().unwrap()),
                    "{text}: {address}"
                );
            }
        }

        for text in [
            "10.0.0",
            "10.0.0.256",
            "10.0.0.9-1",
            "10.0.0.{1",
            "host",
            "1.2.3.4.*",
            "10.0.0.{1,2}{3}",
        ] {
            assert_eq!(AddressWhitelist::read(text), None, "{text}");
        }
    }

    #[test]
    fn only_a_short_text_is_copied_for_each_choice_in_braces() {
        let pattern = |len: usize| format!("{}{{1,2}}", "0".repeat(len));
        assert!(expand_braces(&pattern(MAX_PATTERN_BYTES)).is_some());
        assert_eq!(expand_braces(&pattern(MAX_PATTERN_BYTES + 1)), None);
    }
}
