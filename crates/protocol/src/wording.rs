//! Helpers for building human-readable messages.

use std::fmt::Display;

/// A count with its noun, such as `1 broker` or `0 brokers`. `noun` is singular and has a regular
/// plural.
pub fn plural(count: impl Display, noun: &str) -> String {
    match count.to_string().as_str() {
        "1" => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

/// Joins items as in a sentence: `a`, `a and b`, `a, b and c`. Returns an empty string if there are
/// no items.
pub fn and_list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    match items.split_last() {
        Some((last, others @ [_, ..])) => format!("{} and {last}", others.join(", ")),
        _ => items.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        for (count, text) in [(0, "0 days"), (1, "1 day"), (2, "2 days"), (11, "11 days")] {
            assert_eq!(plural(count, "day"), text);
        }
    }

    #[test]
    fn the_last_item_follows_an_and() {
        for (length, text) in ["", "a", "a and b", "a, b and c"].iter().enumerate() {
            assert_eq!(and_list(&["a", "b", "c"][..length]), *text);
        }
    }
}
