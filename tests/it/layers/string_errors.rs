//! Finds strings that are used as the type of an error.

use proc_macro2::TokenTree;

use super::source::{Module, defined_name, example_crate, is_punct, is_word};

/// Returns the name of each item in `module` that contains `Result<_, String>` or
/// `type Err = String`. Borrowed and boxed strings are treated like `String`.
pub(super) fn string_errors(module: &Module) -> Vec<String> {
    scan(&module.tokens, "(no item)".to_owned())
}

fn scan(tokens: &[TokenTree], mut item: String) -> Vec<String> {
    let mut found = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        let after = &tokens[index + 1..];
        let defined = defined_name(&tokens[..=index]);
        let is_error_alias = matches!(defined.as_deref(), Some("Err" | "Error"))
            && is_word(&tokens[index - 1], "type");
        item = defined.unwrap_or(item);
        let error = match token {
            TokenTree::Group(group) => {
                found.extend(scan(&Vec::from_iter(group.stream()), item.clone()));
                None
            }
            _ if is_error_alias => after.split(|token| is_punct(token, ';')).next(),
            _ if ["Result", "Ok", "Err"]
                .iter()
                .any(|word| is_word(token, word)) =>
            {
                second_type_argument(after)
            }
            _ => None,
        };

        if error.is_some_and(is_string) {
            found.push(item.clone());
        }
    }

    found
}

/// Returns the type `E`, if `tokens` begin with `<T, E>` or `::<T, E>`.
fn second_type_argument(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    let mut depth = 0;
    let mut start = None;
    for (index, token) in tokens.iter().enumerate() {
        if is_punct(token, '<') {
            depth += 1;
        } else if depth == 0 && !is_punct(token, ':') {
            break;
        } else if depth == 1 && is_punct(token, ',') {
            start.get_or_insert(index + 1);
        } else if is_punct(token, '>') && !is_punct(&tokens[index - 1], '-') {
            depth -= 1;
            if depth == 0 {
                return Some(&tokens[start?..index]);
            }
        }
    }
    None
}

/// Whether a type is `String` or `str`, or a pointer to one.
fn is_string(tokens: &[TokenTree]) -> bool {
    let is_any = |token, words: &[&str]| words.iter().any(|word| is_word(token, word));
    let mut generics = tokens.windows(2).filter(|pair| is_punct(&pair[1], '<'));
    tokens.iter().any(|token| is_any(token, &["String", "str"]))
        && generics.all(|pair| is_any(&pair[0], &["Arc", "Box", "Cow", "Rc"]))
}

#[test]
fn a_string_error_is_found_however_it_is_written() {
    for (code, items) in [
        ("fn f() -> Result<(), String> {}", "f"),
        (
            "fn f() -> Result<\nMap<A, B>,\nstd::string::String,\n> {}",
            "f",
        ),
        (
            "const fn f(_: &'static X) -> Result<u8, &'static str> {}",
            "f",
        ),
        ("fn f() -> Result<fn() -> u8, Cow<'static, str>> {}", "f"),
        (
            "impl S { fn f() {} fn g() { m!(Ok::<_, String>(1)) } }",
            "g",
        ),
        ("struct S { x: Vec<Result<u8, Arc<str>>> }", "S"),
        ("type R<T> = io::Result<Result<T, String>>;", "R"),
        (
            "type Result<T, E = String> = result::Result<T, E>;",
            "Result",
        ),
        ("impl FromStr for S { type Err = String; }", "Err"),
        ("fn f() -> Result<String, Error> {}", ""),
        ("fn f() -> Result<Map<u8, String>> {}", ""),
        ("fn f() -> Result<(u8, String)> {}", ""),
        ("fn f() -> Result<(), SendError<String>> {}", ""),
        ("fn f(_: fmt::Result, _: Map<u8, String>) {}", ""),
        ("/// Result<u8, String>\nfn f() {}", ""),
        ("#[cfg(test)] fn f() -> Result<u8, String> {}", ""),
    ] {
        let modules = example_crate(&[("lib.rs", code)]);
        assert_eq!(string_errors(&modules[0]).join(" "), items, "{code}");
    }
}
