//! Reads Java properties, the format of `broker.conf` and `namesrv.conf`: `key = value`, comments
//! with `#` and `!`, escapes with `\`, and lines that continue after a `\` at their end.
//!
//! Unlike Java, this parser drops spaces at the end of a value. Such spaces have no meaning for any
//! of our keys, and often cause errors such as "not a number". Bytes that are not valid UTF-8 are
//! read as ISO-8859-1, as Java's own loader does.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;

/// The maximum number of entries. Requests carry properties too, and a short entry takes many times
/// its length in memory.
const MAX_ENTRIES: usize = 100_000;

/// One `key = value` entry of a properties file. For error messages, it includes the number of the
/// line on which the entry begins, counted from 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    /// The text before the separator, with escapes resolved.
    pub key: String,
    /// The text after the separator, with escapes and continuation lines resolved.
    pub value: String,
    /// First line of the entry, counted from 1.
    pub line: usize,
}

/// An error in a properties file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct PropertiesParseError {
    /// First line of the entry, counted from 1.
    pub line: usize,
    /// What is wrong, as a phrase for the user.
    pub reason: &'static str,
}

/// The entries of a properties file, in order. If a key occurs twice, the last value wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    entries: Vec<Property>,
}

impl Properties {
    /// Parses a properties file. The bytes are decoded as UTF-8, or as ISO-8859-1 if they are not
    /// valid UTF-8.
    ///
    /// # Errors
    ///
    /// If an escape sequence is malformed, or if there are more than 100,000 entries.
    pub fn parse(bytes: &[u8]) -> Result<Self, PropertiesParseError> {
        let text = match std::str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            Err(_) => bytes.iter().map(|&b| char::from(b)).collect(),
        };

        let mut entries: Vec<Property> = Vec::new();
        let mut lines = text
            .split('\n')
            .map(|l| l.strip_suffix('\r').unwrap_or(l))
            .enumerate();
        while let Some((index, first_line)) = lines.next() {
            let line_number = index + 1;
            let first_line = first_line.trim_start_matches(is_blank);
            if first_line.is_empty() || first_line.starts_with(['#', '!']) {
                continue;
            }

            if entries.len() == MAX_ENTRIES {
                return Err(PropertiesParseError {
                    line: line_number,
                    reason: "there are too many entries",
                });
            }

            // Join the continuation lines: a trailing backslash continues the entry on the next
            // line.
            let mut logical_line = String::new();
            let mut line = first_line;
            while ends_with_odd_backslashes(line) {
                logical_line.push_str(&line[..line.len() - 1]);
                line = lines
                    .next()
                    .map_or("", |(_, next)| next.trim_start_matches(is_blank));
            }
            logical_line.push_str(line);

            entries.push(split(&logical_line, line_number)?);
        }

        // If a key occurs more than once, keep only its last entry.
        let mut later_keys = HashSet::new();
        entries.reverse();
        entries.retain(|entry| later_keys.insert(entry.key.clone()));
        entries.reverse();

        Ok(Self { entries })
    }

    /// Returns the value of `key`. Keys are case-sensitive.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.entries
            .iter()
            .find(|p| p.key == key)
            .map(|p| p.value.as_str())
    }

    /// The entries with their line numbers.
    pub fn iter(&self) -> impl Iterator<Item = &Property> {
        self.entries.iter()
    }

    /// Whether the text had nothing but comments and blank lines.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\x0c')
}

/// Whether a line ends with an unescaped backslash, and so continues on the next line.
pub(crate) fn ends_with_odd_backslashes(line: &str) -> bool {
    line.bytes().rev().take_while(|&b| b == b'\\').count() % 2 == 1
}

/// Splits a logical line into key and value at the first unescaped blank, `=` or `:`.
fn split(logical_line: &str, line: usize) -> Result<Property, PropertiesParseError> {
    let mut key_end = logical_line.len();
    let mut is_escaped = false;
    for (index, c) in logical_line.char_indices() {
        if is_escaped {
            is_escaped = false;
        } else if c == '\\' {
            is_escaped = true;
        } else if is_blank(c) || c == '=' || c == ':' {
            key_end = index;
            break;
        }
    }

    let (key, rest) = logical_line.split_at(key_end);
    let separator_and_value = rest.trim_start_matches(is_blank);
    let value = separator_and_value
        .strip_prefix(['=', ':'])
        .unwrap_or(separator_and_value)
        .trim_matches(is_blank);
    Ok(Property {
        key: unescape(key, line)?,
        value: unescape(value, line)?,
        line,
    })
}

/// Resolves the backslash escapes in a key or a value. `line_number` is used only in errors.
fn unescape(text: &str, line_number: usize) -> Result<String, PropertiesParseError> {
    if !text.contains('\\') {
        return Ok(text.to_owned());
    }

    // A `\u` escape is a UTF-16 code unit, and some characters need two code units. So collect the
    // text as UTF-16, and convert it at the end.
    let mut code_units: Vec<u16> = Vec::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let decoded = if c == '\\' {
            match chars.next() {
                Some('t') => '\t',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('f') => '\x0c',
                Some('u') => {
                    code_units.push(read_code_unit(&mut chars, line_number)?);
                    continue;
                }
                Some(other) => other,
                // A backslash at the very end is dropped.
                None => break,
            }
        } else {
            c
        };
        code_units.extend_from_slice(decoded.encode_utf16(&mut [0; 2]));
    }
    Ok(String::from_utf16_lossy(&code_units))
}

/// Reads the four hexadecimal digits of a `\u` escape.
fn read_code_unit(
    chars: &mut std::str::Chars<'_>,
    line: usize,
) -> Result<u16, PropertiesParseError> {
    let digits: String = chars.take(4).collect();
    match u16::from_str_radix(&digits, 16) {
        Ok(unit) if digits.len() == 4 => Ok(unit),
        _ => Err(PropertiesParseError {
            line,
            reason: "\\u is not followed by four hexadecimal digits",
        }),
    }
}

/// Formats `pairs` as the text of a properties file. Both [`Properties::parse`] and Java's loader
/// read the same pairs back from that text.
pub fn write<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut out = String::new();
    for (key, value) in pairs {
        escape_into(&mut out, key, true);
        out.push('=');
        escape_into(&mut out, value, false);
        out.push('\n');
    }
    out
}

/// Appends a key or a value to `out`, escaping every character that a parser would not read back
/// unchanged.
fn escape_into(out: &mut String, text: &str, is_key: bool) {
    for (index, c) in text.char_indices() {
        match c {
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\x0c' => out.push_str("\\f"),
            // `parse` drops a space at the end of a line, even if a backslash precedes the space.
            // So write a trailing space as a Unicode escape.
            ' ' if !is_key && index + 1 == text.len() => out.push_str("\\u0020"),
            ' ' if is_key || index == 0 => out.push_str("\\ "),
            '=' | ':' if is_key => {
                out.push('\\');
                out.push(c);
            }
            '#' | '!' if is_key && index == 0 => {
                out.push('\\');
                out.push(c);
            }
            c if c.is_ascii() && !c.is_ascii_control() => out.push(c),
            c => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    let _ = write!(out, "\\u{unit:04X}");
                }
            }
        }
    }
}

/// The line that divides a config file into static and dynamic keys. The keys below this line can
/// be changed while the server runs, without a restart.
pub const DYNAMIC_MARK: &str = "# dynamic";

/// Computes the `configHash` that a server reports, as 16 hexadecimal digits.
///
/// The result is the 64-bit FNV-1a hash of the config file. If the file has the line
/// [`DYNAMIC_MARK`], only the part before that line is hashed. The operator computes the same hash
/// for the file that it wrote, to find out whether a server was started with that file.
pub fn config_hash(file: &[u8]) -> String {
    let mut hashed_len = 0;
    for line in file.split_inclusive(|&byte| byte == b'\n') {
        if line.trim_ascii_end() == DYNAMIC_MARK.as_bytes() {
            break;
        }
        hashed_len += line.len();
    }

    let hash = file[..hashed_len]
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, &byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        });
    format!("{hash:016x}")
}

/// The known key that is most similar to `key`, for "did you mean"; `None` if none is similar.
pub fn suggest_key<'a>(
    key: &str,
    known_keys: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let lowercase_key = key.to_ascii_lowercase();
    let max_distance = (lowercase_key.len() / 3).clamp(1, 4);
    known_keys
        .into_iter()
        .map(|k| {
            (
                strsim::levenshtein(&lowercase_key, &k.to_ascii_lowercase()),
                k,
            )
        })
        .filter(|(distance, _)| *distance <= max_distance)
        .min()
        .map(|(_, k)| k)
}

/// The environment variable for a key: `bindAddress` → `ROCKETMQ_BIND_ADDRESS`, `brokerIP1` →
/// `ROCKETMQ_BROKER_IP1`.
pub fn environment_name(key: &str) -> String {
    let chars: Vec<char> = key.chars().collect();
    let mut out = String::from("ROCKETMQ_");
    for (i, &c) in chars.iter().enumerate() {
        let after_lower = i > 0 && !chars[i - 1].is_ascii_uppercase();
        let ends_acronym = i > 0 && chars.get(i + 1).is_some_and(char::is_ascii_lowercase);
        if c.is_ascii_uppercase() && i > 0 && (after_lower || ends_acronym) {
            out.push('_');
        }
        out.push(c.to_ascii_uppercase());
    }
    out
}

/// Returns the value of each known key that is set by an environment variable.
///
/// Service-link variables are ignored. For a Service named `rocketmq-http`, Kubernetes sets
/// `ROCKETMQ_HTTP_PORT=tcp://10.0.0.1:80` in every pod of the namespace. Docker does the same for a
/// linked container, and also sets `…_NAME=/container/alias`.
pub fn from_environment<'a>(
    known_keys: impl IntoIterator<Item = &'a str>,
    environment: impl Fn(&str) -> Option<String>,
) -> BTreeMap<&'a str, String> {
    let mut values = BTreeMap::new();
    for key in known_keys {
        let name = environment_name(key);
        if let Some(value) = environment(&name)
            && !is_service_link(&name, &value, &environment)
        {
            values.insert(key, value);
        }
    }
    values
}

/// Whether the variable `name` with this `value` is a service link that Kubernetes or Docker has
/// set. `environment` looks up another variable.
fn is_service_link(name: &str, value: &str, environment: &impl Fn(&str) -> Option<String>) -> bool {
    let is_url = |text: &str| {
        ["tcp://", "udp://", "sctp://"]
            .iter()
            .any(|scheme| text.starts_with(scheme))
    };

    match name.rsplit_once('_') {
        Some((_, "PORT")) => is_url(value),
        // A `…_NAME` variable counts as a service link only if there is also a `…_PORT` link
        // variable with the same prefix.
        Some((alias, "NAME")) => {
            value.starts_with('/')
                && environment(&format!("{alias}_PORT")).is_some_and(|port| is_url(&port))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Vec<(String, String, usize)> {
        Properties::parse(text.as_bytes())
            .unwrap()
            .iter()
            .map(|p| (p.key.clone(), p.value.clone(), p.line))
            .collect()
    }

    fn pair(key: &str, value: &str, line: usize) -> (String, String, usize) {
        (key.to_owned(), value.to_owned(), line)
    }

    #[test]
    fn reads_what_java_reads() {
        let text = "# comment\r\n! other\n\nbrokerName=broker-a\n  brokerId = 0  \nnamesrvAddr : a:9876;b:9876\nflag\nempty=\nlong=one,\\\n   two\nkey\\ with\\=signs=v\nu=\\u00e9\\ud83d\\ude00\nlast = x\\";
        assert_eq!(
            pairs(text),
            vec![
                pair("brokerName", "broker-a", 4),
                pair("brokerId", "0", 5),
                pair("namesrvAddr", "a:9876;b:9876", 6),
                pair("flag", "", 7),
                pair("empty", "", 8),
                pair("long", "one,two", 9),
                pair("key with=signs", "v", 11),
                pair("u", "é😀", 12),
                pair("last", "x", 13),
            ]
        );
    }

    #[test]
    fn the_last_value_of_a_duplicate_key_wins() {
        assert_eq!(
            pairs("a=1\nb=2\na=3"),
            vec![pair("b", "2", 2), pair("a", "3", 3)]
        );
    }

    #[test]
    fn the_number_of_entries_is_limited() {
        let mut text: String = (0..MAX_ENTRIES).map(|key| format!("{key}=\n")).collect();
        assert_eq!(pairs(&text).len(), MAX_ENTRIES);

        text.push_str("more=");
        let error = Properties::parse(text.as_bytes()).unwrap_err();
        assert_eq!(error.line, MAX_ENTRIES + 1);
    }

    #[test]
    fn bytes_that_are_not_utf8_are_latin_1() {
        assert_eq!(
            Properties::parse(b"name=caf\xe9").unwrap().get("name"),
            Some("café")
        );
    }

    #[test]
    fn a_broken_escape_names_its_line() {
        assert_eq!(
            Properties::parse(b"a=1\nb=\\u12").unwrap_err().to_string(),
            "line 2: \\u is not followed by four hexadecimal digits"
        );
    }

    #[test]
    fn the_hash_is_fnv_1a() {
        assert_eq!(config_hash(b""), "cbf29ce484222325");
        assert_eq!(config_hash(b"foobar"), "85944171f73967e8");
        assert_eq!(
            config_hash(b"foobar\n# dynamic\nx=1\n"),
            config_hash(b"foobar\n")
        );
        assert_ne!(
            config_hash(b"foobar\n# dynamics\n"),
            config_hash(b"foobar\n")
        );
    }

    #[test]
    fn nearest_and_environment_names() {
        assert_eq!(
            suggest_key("listenport", ["listenPort", "bindAddress"]),
            Some("listenPort")
        );
        assert_eq!(
            suggest_key("bindAdress", ["listenPort", "bindAddress"]),
            Some("bindAddress")
        );
        assert_eq!(suggest_key("zzz", ["listenPort", "bindAddress"]), None);
        assert_eq!(environment_name("bindAddress"), "ROCKETMQ_BIND_ADDRESS");
        assert_eq!(environment_name("brokerIP1"), "ROCKETMQ_BROKER_IP1");
        assert_eq!(
            environment_name("enableDLegerCommitLog"),
            "ROCKETMQ_ENABLE_D_LEGER_COMMIT_LOG"
        );
        assert_eq!(environment_name("haListenPort"), "ROCKETMQ_HA_LISTEN_PORT");
    }

    proptest::proptest! {
        #[test]
        fn what_is_written_is_read_back(map in proptest::collection::btree_map("\\PC{1,12}", "\\PC{0,20} {0,2}", 0..8)) {
            let text = write(map.iter().map(|(k, v)| (k.as_str(), v.as_str())));
            let read: BTreeMap<String, String> = Properties::parse(text.as_bytes()).unwrap().iter().map(|p| (p.key.clone(), p.value.clone())).collect();
            proptest::prop_assert_eq!(map, read);
        }

        #[test]
        fn no_input_panics(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..200)) {
            let _ = Properties::parse(&bytes);
        }
    }
}
