//! White lists of addresses, in the forms that upstream knows: `*`, `10.0.0.*`, `10.0.1-3.*`,
//! `10.0.0.{1,2}`, several of them with commas, and the same for IPv6.

use std::net::IpAddr;

/// Lowest and highest value of each part of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
enum IpAddressRange {
    V4([(u16, u16); 4]),
    V6([(u16, u16); 8]),
}

/// A set of addresses. An empty text matches none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressWhitelist {
    matches_all: bool,
    ranges: Vec<IpAddressRange>,
}

impl AddressWhitelist {
    /// Reads a text; `None` if it is not valid.
    pub fn read(text: &str) -> Option<Self> {
        let mut found = Self::default();
        for part in outside_of_braces(text.trim()) {
            match part.trim() {
                "" => {}
                "*" => found.matches_all = true,
                part => {
                    for one in expand_braces(part)? {
                        found.ranges.push(range(&one)?);
                    }
                }
            }
        }
        Some(found)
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

/// Splits at the commas that are not between braces.
fn outside_of_braces(text: &str) -> impl Iterator<Item = &str> {
    let mut inside = false;
    text.split(move |c| {
        match c {
            '{' => inside = true,
            '}' => inside = false,
            _ => {}
        }
        c == ',' && !inside
    })
}

/// `10.0.0.{1,2}` means `10.0.0.1` and `10.0.0.2`.
fn expand_braces(text: &str) -> Option<Vec<String>> {
    let Some((before, rest)) = text.split_once('{') else {
        return Some(vec![text.to_owned()]);
    };
    let (choices, after) = rest.split_once('}')?;
    let choices = choices.split(',').map(str::trim);
    // More braces would mean every combination, which upstream does not know either.
    (!after.contains('{')).then(|| choices.map(|c| format!("{before}{c}{after}")).collect())
}

fn range(text: &str) -> Option<IpAddressRange> {
    if let Ok(ip) = text.parse() {
        return Some(match ip {
            IpAddr::V4(ip) => {
                IpAddressRange::V4(ip.octets().map(|part| (part.into(), part.into())))
            }
            IpAddr::V6(ip) => IpAddressRange::V6(ip.segments().map(|part| (part, part))),
        });
    }
    if text.contains(':') {
        parts(text, ':', 16, u16::MAX).map(IpAddressRange::V6)
    } else {
        parts(text, '.', 10, u8::MAX.into()).map(IpAddressRange::V4)
    }
}

/// The ranges between the separators. A `*` at the end stands for all parts that follow.
fn parts<const N: usize>(
    text: &str,
    separator: char,
    radix: u32,
    most: u16,
) -> Option<[(u16, u16); N]> {
    let number = |text: &str| {
        let number = u16::from_str_radix(text.trim(), radix).ok();
        number.filter(|number| *number <= most)
    };
    let mut ranges = [(0, most); N];
    let written: Vec<&str> = text.split(separator).collect();
    if written.len() > N || written.len() < N && written.last() != Some(&"*") {
        return None;
    }
    for (range, part) in ranges.iter_mut().zip(written) {
        *range = match part.split_once('-') {
            _ if part == "*" => continue,
            Some((low, high)) => (number(low)?, number(high)?),
            None => (number(part)?, number(part)?),
        };
        if range.0 > range.1 {
            return None;
        }
    }
    Some(ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_upstream() {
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
}
