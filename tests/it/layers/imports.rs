//! Finds the dependencies between the modules of a crate, and the cycles among these dependencies.
//!
//! A module *uses* another module if it imports or names an item of that other module. Declaring a
//! child module or re-exporting the child's items does not count as a use. A path through such a
//! re-export resolves to the child. Method calls are not detected, because the analysis works on
//! tokens and knows no types.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use proc_macro2::TokenTree;

use super::source::{Module, defined_name, example_crate, is_punct, is_word, strip_path_separator};

/// One leaf of a `use` declaration.
struct Import {
    /// The name that the import binds, or `*`.
    name: String,
    path: Vec<String>,
    is_reexport: bool,
}

/// The names that a module defines, imports and mentions.
#[derive(Default)]
struct Scope {
    items: BTreeSet<String>,
    imports: Vec<Import>,
    paths: BTreeSet<Vec<String>>,
}

impl Scope {
    fn scan(&mut self, tokens: &[TokenTree], is_module_level: bool) {
        let mut rest = tokens;
        while let Some((token, after)) = rest.split_first() {
            let index = tokens.len() - rest.len();
            let before = &tokens[..index];
            rest = after;
            if let Some(name) = defined_name(&tokens[..=index]) {
                self.items.extend(is_module_level.then_some(name));
            } else if let TokenTree::Group(group) = token {
                let is_macro_call = before.last().is_some_and(|last| is_punct(last, '!'));
                let inner = Vec::from_iter(group.stream());
                self.scan(&inner, is_module_level && is_macro_call);
            } else if is_word(token, "use") && !is_punct(&after[0], '<') {
                let end = after.iter().position(|token| is_punct(token, ';')).unwrap();
                let is_reexport = matches!(
                    before,
                    [.., word, TokenTree::Group(_)] | [.., word] if is_word(word, "pub")
                );
                self.add_imports(Vec::new(), &after[..end], is_reexport);
                rest = &after[end..];
            } else if let TokenTree::Ident(first) = token {
                let mut path = vec![first.to_string()];
                while let Some([TokenTree::Ident(next), tail @ ..]) = strip_path_separator(rest) {
                    path.push(next.to_string());
                    rest = tail;
                }
                let dots = before.iter().rev().take_while(|token| is_punct(token, '.'));
                let is_field_or_method = dots.count() == 1
                    || (after.first().is_some_and(|next| is_punct(next, ':'))
                        && strip_path_separator(after).is_none());
                if !is_field_or_method {
                    self.paths.insert(path);
                }
            }
        }
    }

    fn add_imports(&mut self, mut path: Vec<String>, tree: &[TokenTree], is_reexport: bool) {
        let mut name = None;
        for token in tree {
            match token {
                TokenTree::Group(list) => {
                    for tree in Vec::from_iter(list.stream()).split(|token| is_punct(token, ',')) {
                        self.add_imports(path.clone(), tree, is_reexport);
                    }
                    return;
                }
                _ if is_word(token, "as") || is_punct(token, '*') => {
                    name = tree.last().map(TokenTree::to_string);
                    break;
                }
                TokenTree::Ident(segment) => {
                    if segment != "self" {
                        path.push(segment.to_string());
                    }
                    name = path.last().cloned();
                }
                _ => {}
            }
        }

        self.imports.extend(name.map(|name| Import {
            name,
            path,
            is_reexport,
        }));
    }
}

/// What a path resolves to: a module, or an item in a module.
#[derive(Clone, Copy)]
struct Target<'a> {
    module: &'a Module,
    is_item: bool,
}

struct Resolver<'a> {
    scopes: &'a BTreeMap<&'a [String], (&'a Module, Scope)>,
    /// The module and name of each lookup that is in progress. Imports can refer to each other, so
    /// this list is needed to prevent endless recursion.
    lookups: Vec<(&'a [String], &'a str)>,
}

impl<'a> Resolver<'a> {
    /// Resolves `path` as seen from `module`. Returns `None` for local variables and for paths into
    /// other crates.
    fn resolve(&mut self, module: &'a Module, path: &'a [String]) -> Option<Target<'a>> {
        let mut target = Target {
            module,
            is_item: false,
        };
        for (index, segment) in path.iter().enumerate() {
            let module = target.module;
            target = match segment.as_str() {
                _ if target.is_item => break,
                "self" => target,
                "crate" => self.module(&[])?,
                "super" => self.module(module.path.split_last()?.1)?,
                name => self
                    .lookup(module, name, index + 1 == path.len())
                    // If the name is not found, assume that it is an item that a macro defines.
                    .or((index > 0).then_some(Target {
                        module,
                        is_item: true,
                    }))?,
            };
        }

        Some(target)
    }

    fn module(&self, path: &[String]) -> Option<Target<'a>> {
        let module = self.scopes.get(path)?.0;
        Some(Target {
            module,
            is_item: false,
        })
    }

    /// Looks up `name` in `module`. A function and a module can have the same name. In that case,
    /// the function is chosen if `name` is the last segment of its path (`is_last`).
    fn lookup(&mut self, module: &'a Module, name: &'a str, is_last: bool) -> Option<Target<'a>> {
        let child = self.module(&[&module.path[..], &[name.to_owned()]].concat());
        if self.lookups.contains(&(&module.path[..], name)) {
            return child;
        }
        self.lookups.push((&module.path, name));
        let scope = &self.scopes[&module.path[..]].1;
        let own_item = Target {
            module,
            is_item: true,
        };
        let mut targets = Vec::from_iter(scope.items.contains(name).then_some(own_item));
        targets.extend(child);

        for import in scope.imports.iter().filter(|import| import.name == name) {
            let target = self.resolve(module, &import.path);
            let target =
                target.filter(|target| !import.is_reexport || module.contains(target.module));
            targets.push(target.unwrap_or(own_item));
        }

        if targets.is_empty() {
            for glob in scope.imports.iter().filter(|import| import.name == "*") {
                if let Some(source) = self.resolve_glob(module, glob) {
                    targets.extend(self.lookup(source, name, is_last));
                }
            }
        }

        self.lookups.pop();
        targets
            .into_iter()
            .min_by_key(|target| target.is_item != is_last)
    }

    fn resolve_glob(&mut self, module: &'a Module, glob: &'a Import) -> Option<&'a Module> {
        let source = self.resolve(module, &glob.path)?;
        (!source.is_item).then_some(source.module)
    }
}

/// Which dependencies are left out of the import graph of files: either those of a module on its
/// ancestors, or those of a module on its descendants.
#[derive(Clone, Copy)]
pub(super) enum IgnoredUses {
    OfAncestors,
    OfDescendants,
}

impl IgnoredUses {
    pub(super) const ALL: [Self; 2] = [Self::OfAncestors, Self::OfDescendants];
}

/// Maps each file or module to the files or modules that it depends on. Each dependency is stored
/// with the Rust paths that cause it.
#[derive(Default)]
pub(super) struct ImportGraph {
    edges: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
}

impl ImportGraph {
    pub(super) fn of_files(modules: &[Module], ignored: IgnoredUses) -> Self {
        Self::new(modules, |user, used| {
            let is_ignored = match ignored {
                IgnoredUses::OfAncestors => used.contains(user),
                IgnoredUses::OfDescendants => user.contains(used),
            };
            (!is_ignored).then(|| [user, used].map(|module| module.file.display().to_string()))
        })
    }

    pub(super) fn of_top_level_modules(modules: &[Module]) -> Self {
        Self::new(modules, |user, used| {
            Some([user.path.first()?.clone(), used.path.first()?.clone()])
        })
    }

    fn new(modules: &[Module], edge_of: impl Fn(&Module, &Module) -> Option<[String; 2]>) -> Self {
        let scopes = BTreeMap::from_iter(modules.iter().map(|module| {
            let mut scope = Scope::default();
            scope.scan(&module.tokens, true);
            (&module.path[..], (module, scope))
        }));
        let mut resolver = Resolver {
            scopes: &scopes,
            lookups: Vec::new(),
        };
        let mut graph = Self::default();

        for (module, scope) in scopes.values() {
            let mut add_edge = |used: &Module, path: &[String]| {
                if let Some([from, to]) = edge_of(module, used)
                    && from != to
                {
                    let paths = graph.edges.entry(from).or_default().entry(to).or_default();
                    paths.insert(path.join("::"));
                }
            };

            for import in &scope.imports {
                if let Some(target) = resolver.resolve(module, &import.path)
                    && !(import.is_reexport && module.contains(target.module))
                {
                    add_edge(target.module, &import.path);
                }
            }

            for path in &scope.paths {
                // Count only paths that resolve to items. A word that seems to resolve to a module
                // is really either a variable with that module's name, or part of a visibility such
                // as `pub(super)`.
                if let Some(target) = resolver.resolve(module, path)
                    && target.is_item
                {
                    add_edge(target.module, path);
                }
            }
        }

        graph
    }

    pub(super) fn nodes(&self) -> Vec<&str> {
        self.edges.keys().map(String::as_str).collect()
    }

    /// The strongly connected components that have more than one node.
    pub(super) fn cycles(&self) -> Vec<Self> {
        let reachable = BTreeMap::from_iter(
            self.edges
                .keys()
                .map(|node| (node, self.reachable_from(node))),
        );
        let components = BTreeSet::from_iter(reachable.iter().map(|(node, reached)| {
            let leads_back = |other: &&String| {
                reachable
                    .get(other)
                    .is_some_and(|nodes| nodes.contains(node))
            };
            Vec::from_iter(reached.iter().copied().filter(leads_back))
        }));
        components
            .iter()
            .filter(|nodes| nodes.len() > 1)
            .map(|nodes| self.subgraph(nodes))
            .collect()
    }

    fn reachable_from<'a>(&'a self, start: &'a String) -> BTreeSet<&'a String> {
        let mut reached = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(node) = pending.pop() {
            let used = self.edges.get(node).into_iter().flat_map(BTreeMap::keys);
            pending.extend(used.filter(|used| reached.insert(*used)));
        }
        reached
    }

    fn subgraph(&self, nodes: &[&String]) -> Self {
        let mut edges = self.edges.clone();
        edges.retain(|from, used| {
            used.retain(|to, _| nodes.contains(&to));
            nodes.contains(&from)
        });
        Self { edges }
    }
}

impl fmt::Display for ImportGraph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (from, used) in &self.edges {
            for (to, paths) in used {
                writeln!(f, "{from} uses {to}: {paths:?}")?;
            }
        }
        Ok(())
    }
}

fn cycle_names(graph: &ImportGraph) -> Vec<String> {
    graph
        .cycles()
        .iter()
        .map(|cycle| cycle.nodes().join(" "))
        .collect()
}

#[test]
fn a_cycle_is_found_however_the_path_is_written() {
    for (code, is_cycle) in [
        ("use crate::a::A;", true),
        ("use crate::{c::C, a::A};", true),
        ("use crate::A;", true),
        ("use super::a::A;", true),
        ("mod inner { use super::super::a; }", true),
        ("fn f() { assert!(crate::a::g()); }", true),
        ("#[cfg(test)] mod tests; use crate::a;", true),
        ("pub use crate::a::A as B;", true),
        ("#[cfg(test)] mod tests { use crate::a; }", false),
        ("mod inner { use super::a; }", false),
        (
            "/// See [`crate::a`].\npub(crate) use crate::{c::a, B};",
            false,
        ),
    ] {
        let root = "mod a { use crate::b::B; } mod b; pub use a::{A, Z}; pub use b::B;";
        let modules = example_crate(&[("lib.rs", root), ("b.rs", code)]);
        let expected: &[&str] = if is_cycle { &["a b"] } else { &[] };
        let graph = ImportGraph::of_top_level_modules(&modules);
        assert_eq!(cycle_names(&graph), expected, "{code}");
    }
}

#[test]
fn a_path_leads_to_the_file_that_defines_its_item() {
    for (code, is_cycle) in [
        ("use super::a::A;", true),
        ("use crate::{p::{Parent, a::{self as x}}};", true),
        ("use super::Renamed;", true),
        ("use crate::Renamed as _;", true),
        ("use super::a::*;", true),
        ("use super::*; fn f(_: Renamed) {}", true),
        ("use super::*; fn f() { 0..run() }", true),
        ("use super::*; fn f() { a::run() }", true),
        ("use crate::p as q; type T = self::q::Renamed;", true),
        ("fn f() { vec![super::run::<u8>()]; }", true),
        ("mod inner { use super::super::run; }", true),
        ("struct S { #[cfg(test)] x: u8, y: super::Renamed }", true),
        ("use super::*; fn f(run: u8) { a.run() }", false),
        ("use super::*; fn run() { run() }", false),
        ("use super::*; use other::run; fn f() { run() }", false),
        ("use super::Parent;", false),
        ("use other::p::a::A;", false),
        ("#[cfg(test)] fn f<X, Y>() { super::run() }", false),
    ] {
        let parent = "mod a; mod b; mod c; pub use self::a::{A as Renamed, run}; struct Parent;";
        let modules = example_crate(&[
            ("lib.rs", "mod p; pub use p::*;"),
            ("p/mod.rs", parent),
            ("p/a.rs", "pub struct A(super::b::B); pub fn run() {}"),
            ("p/b.rs", "pub struct B(super::c::C);"),
            ("p/c.rs", code),
        ]);
        let expected = Vec::from_iter(is_cycle.then_some("p/a.rs p/b.rs p/c.rs"));
        for ignored in IgnoredUses::ALL {
            let graph = ImportGraph::of_files(&modules, ignored);
            assert_eq!(cycle_names(&graph), expected, "{code}");
        }
    }
}

#[test]
fn a_parent_and_its_child_form_a_cycle_only_through_a_third_file() {
    for (parent, child, other, expected) in [
        ("use c::C;", "use super::P;", "", ""),
        ("pub use c::C;", "use crate::q::Q;", "use crate::p::P;", ""),
        (
            "type P = c::C;",
            "use crate::q::Q;",
            "use crate::p::P;",
            "p.rs p/c.rs q.rs",
        ),
        (
            "use crate::q::Q;",
            "use super::P;",
            "use crate::p::c::C;",
            "p.rs p/c.rs q.rs",
        ),
    ] {
        let modules = example_crate(&[
            ("lib.rs", "mod p; mod q;"),
            ("p.rs", &format!("pub mod c; {parent}")),
            ("p/c.rs", child),
            ("q.rs", other),
        ]);
        let cycles =
            IgnoredUses::ALL.map(|ignored| cycle_names(&ImportGraph::of_files(&modules, ignored)));
        assert_eq!(cycles.concat().join(", "), expected, "{parent}");
    }
}

#[test]
fn cycles_form_one_component_only_if_mutually_reachable() {
    for (last, expected) in [("", "a b"), ("c", "a b, c d"), ("b", "a b c d")] {
        let root = [("a", "b"), ("b", "a, c"), ("c", "d"), ("d", last)]
            .map(|(name, used)| format!("mod {name} {{ use crate::{{{used}}}; }}"));
        let modules = example_crate(&[("lib.rs", &root.concat())]);
        let graph = ImportGraph::of_top_level_modules(&modules);
        assert_eq!(cycle_names(&graph).join(", "), expected);
    }
}
