//! Reads the modules of a crate as tokens. Tokens are used because a syntax tree does not show the
//! arguments of macros.

use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, Group, Spacing, TokenStream, TokenTree};

/// The keywords that are followed by the name of an item.
const ITEM_KEYWORDS: &[&str] = &["const", "enum", "fn", "static", "struct", "trait", "type"];

/// A module that is compiled outside of tests.
pub(crate) struct Module {
    /// The module's path, such as `["a", "b"]` for `crate::a::b`.
    pub(crate) path: Vec<String>,
    pub(super) file: PathBuf,
    /// The module's code, without child modules and without anything under `#[cfg(test)]`.
    pub(crate) tokens: Vec<TokenTree>,
}

impl Module {
    /// Whether `other` is this module or one of its descendants.
    pub(super) fn contains(&self, other: &Self) -> bool {
        other.path.starts_with(&self.path)
    }
}

/// Reads the crate whose root is the file `root`, such as `src/lib.rs`.
pub(crate) fn read_crate(root: &Path) -> Vec<Module> {
    let mut reader = CrateReader {
        src: root.parent().unwrap(),
        modules: Vec::new(),
    };
    reader.add_module(Vec::new(), root, tokens_of(root));
    reader.modules
}

/// Reads a crate that consists of `files`, as pairs of path and code. Its root is `lib.rs`.
pub(super) fn example_crate(files: &[(&str, &str)]) -> Vec<Module> {
    let src = tempfile::tempdir().unwrap();
    for (file, code) in files {
        let file = src.path().join(file);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, code).unwrap();
    }
    let mut modules = read_crate(&src.path().join("lib.rs"));
    for module in &mut modules {
        module.file = module.file.strip_prefix(src.path()).unwrap().to_owned();
    }
    modules
}

struct CrateReader<'a> {
    src: &'a Path,
    modules: Vec<Module>,
}

impl CrateReader<'_> {
    fn add_module(&mut self, path: Vec<String>, file: &Path, code: TokenStream) {
        let tokens = self.own_tokens(&path, file, code);
        let file = file.to_owned();
        self.modules.push(Module { path, file, tokens });
    }

    /// Adds the child modules that `code` declares to the list of modules. Returns the remaining
    /// tokens of `code`, without test-only items.
    fn own_tokens(&mut self, path: &[String], file: &Path, code: TokenStream) -> Vec<TokenTree> {
        let code = Vec::from_iter(code);
        let mut own = Vec::new();
        let mut rest = &code[..];
        while let Some((token, after)) = rest.split_first() {
            rest = after;
            match (token, after) {
                (_, [attribute, item @ ..]) if is_punct(token, '#') && is_test_only(attribute) => {
                    rest = skip_item(item);
                }
                (TokenTree::Group(group), _) => {
                    let inner = TokenStream::from_iter(self.own_tokens(path, file, group.stream()));
                    own.push(Group::new(group.delimiter(), inner).into());
                }
                (_, [TokenTree::Ident(name), body, tail @ ..]) if is_word(token, "mod") => {
                    let child = [path, &[name.to_string()]].concat();
                    if let TokenTree::Group(body) = body {
                        self.add_module(child, file, body.stream());
                    } else {
                        let stem = self.src.join(child.join("/"));
                        let mut file = stem.join("mod.rs");
                        if !file.exists() {
                            file = stem.with_extension("rs");
                        }
                        self.add_module(child, &file, tokens_of(&file));
                    }
                    // Keep this token, so that the module's `pub` does not attach to the next item.
                    own.push(token.clone());
                    rest = tail;
                }
                _ => own.push(token.clone()),
            }
        }

        own
    }
}

fn tokens_of(file: &Path) -> TokenStream {
    std::fs::read_to_string(file)
        .unwrap_or_else(|error| panic!("{}: {error}", file.display()))
        .parse()
        .unwrap()
}

fn is_test_only(attribute: &TokenTree) -> bool {
    let text = attribute.to_string().replace(' ', "");
    text == "[cfg(test)]" || text.starts_with("[cfg(all(test,")
}

/// Returns the tokens after the first item, statement, field or variant of `tokens`.
fn skip_item(tokens: &[TokenTree]) -> &[TokenTree] {
    let mut is_item = false;
    let end = tokens.iter().position(|token| {
        is_item |= is_item_keyword(token) || is_word(token, "impl");
        is_punct(token, ';')
            || (is_punct(token, ',') && !is_item)
            || matches!(token, TokenTree::Group(body) if body.delimiter() == Delimiter::Brace)
    });
    &tokens[end.map_or(tokens.len(), |end| end + 1)..]
}

fn is_item_keyword(token: &TokenTree) -> bool {
    ITEM_KEYWORDS.iter().any(|keyword| is_word(token, keyword))
}

/// The name of the item that is defined by the last two of `tokens`, such as `fn name`.
pub(super) fn defined_name(tokens: &[TokenTree]) -> Option<String> {
    match tokens {
        // In `&'static T` and `*const T`, the keyword does not start an item.
        [.., sign, _, _] if is_punct(sign, '\'') || is_punct(sign, '*') => None,
        [.., keyword, TokenTree::Ident(name)] if is_item_keyword(keyword) => Some(name.to_string()),
        _ => None,
    }
}

/// Returns the tokens after a leading `::`, if `tokens` begin with one.
pub(super) fn strip_path_separator(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    let [TokenTree::Punct(first), second, rest @ ..] = tokens else {
        return None;
    };
    (first.as_char() == ':' && first.spacing() == Spacing::Joint && is_punct(second, ':'))
        .then_some(rest)
}

pub(super) fn is_punct(token: &TokenTree, expected: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == expected)
}

pub(super) fn is_word(token: &TokenTree, expected: &str) -> bool {
    matches!(token, TokenTree::Ident(word) if word == expected)
}
