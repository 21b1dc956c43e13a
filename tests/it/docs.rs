//! Compares lists in documentation pages with the code.
//! `UPDATE_DOCS=1 cargo test -p tests --test it` updates the pages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::TokenStream;
use regex::Regex;

use crate::layers::source::read_crate;

/// Asserts that the text between `<!-- NAME: begin -->` and `<!-- NAME: end -->` in `page` equals
/// `expected`. If `UPDATE_DOCS` is set, replaces the text with `expected` instead.
pub(crate) fn assert_section(page: &str, name: &str, expected: &str) {
    let path = PathBuf::from("..").join(page);
    let text = fs::read_to_string(&path).unwrap();
    let begin = format!("<!-- {name}: begin -->\n");
    let end = format!("<!-- {name}: end -->");
    let from = text
        .find(&begin)
        .unwrap_or_else(|| panic!("{page} has no mark {begin}"))
        + begin.len();
    let to = text
        .find(&end)
        .unwrap_or_else(|| panic!("{page} has no mark {end}"));

    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, format!("{}{expected}{}", &text[..from], &text[to..])).unwrap();
    } else {
        assert_eq!(
            &text[from..to],
            expected,
            "{page} is outdated: run UPDATE_DOCS=1 cargo test -p tests --test it"
        );
    }
}

#[test]
fn documentation_lists_every_unsupported_request() {
    let mut by_part: Vec<(String, Vec<String>)> = Vec::new();
    for (code, text) in broker::processor::NOT_SERVED {
        let (name, part) = text.split_once(": ").unwrap_or((text, "others"));
        let entry = format!("{name} {code}");
        match by_part.iter_mut().find(|(p, _)| p == part) {
            Some((_, entries)) => entries.push(entry),
            None => by_part.push((part.to_owned(), vec![entry])),
        }
    }
    let mut list = String::from("| Part | Requests that are answered with code 3 |\n|---|---|\n");
    for (part, entries) in by_part {
        let _ = writeln!(list, "| {part} | {} |", entries.join(", "));
    }
    assert_section("docs/unsupported-requests.md", "answered with 3", &list);
}

/// Adds a table row for each value of the Helm chart, with the value's default.
fn value_rows(
    path: &str,
    schema: &serde_json::Value,
    default: &serde_json::Value,
    rows: &mut String,
) {
    for (name, value) in schema["properties"].as_object().into_iter().flatten() {
        let path = if path.is_empty() {
            name.clone()
        } else {
            format!("{path}.{name}")
        };
        match value["description"].as_str() {
            Some(text) if !default[name].is_null() => {
                let _ = writeln!(rows, "| `{path}` | `{}` | {text} |", default[name]);
            }
            Some(_) => {}
            None => value_rows(&path, value, &default[name], rows),
        }
    }
}

#[test]
fn the_page_of_the_chart_has_every_value() {
    let read = |name: &str| {
        let directory = PathBuf::from("../charts/rocketcluster-operator");
        fs::read_to_string(directory.join(name)).unwrap()
    };
    let schema: serde_json::Value = serde_json::from_str(&read("values.schema.json")).unwrap();
    let values: serde_json::Value = serde_saphyr::from_str(&read("values.yaml")).unwrap();
    let known = &schema["properties"];
    for name in values.as_object().unwrap().keys() {
        assert!(
            known[name].is_object(),
            "{name} is not in values.schema.json"
        );
    }
    let mut table = String::from("| Value | Default | Meaning |\n|---|---|---|\n");
    value_rows("", &schema, &values, &mut table);
    assert_section("charts/rocketcluster-operator/README.md", "values", &table);
    assert_section("docs/chart-values.md", "values", &table);
}

/// Checks the copies of the example programs on the documentation page about clients. The page
/// contains copies because mdBook's `{{#include}}` shows nothing when the page is read in the
/// repository.
#[test]
fn the_clients_page_shows_the_example_programs() {
    for (language, file) in [
        ("java", "java/Orders.java"),
        ("xml", "java/pom.xml"),
        ("go", "go/main.go"),
        ("python", "python/orders.py"),
    ] {
        let path = format!("examples/clients/{file}");
        let source = fs::read_to_string(Path::new("..").join(&path)).unwrap();
        let code_block = format!("```{language}\n{source}```\n");
        assert_section("docs/clients.md", &path, &code_block);
    }
}

#[test]
fn no_page_needs_mdbook_to_show_its_content() {
    for (name, page) in pages() {
        assert!(!page.contains("{{#"), "docs/{name} has a directive");
    }
}

/// The lines of all code blocks in a README, without their comments.
fn commands(readme: &str) -> Vec<&str> {
    let code_blocks = readme.split("```").skip(1).step_by(2);
    code_blocks
        .flat_map(str::lines)
        .map(|line| line.split_once(" # ").map_or(line, |(code, _)| code))
        .map(str::trim_end)
        .collect()
}

#[test]
fn the_chinese_readme_has_the_commands_links_and_figures_of_the_english_one() {
    let english = fs::read_to_string("../README.md").unwrap();
    let chinese = fs::read_to_string("../README.zh-CN.md").unwrap();

    assert!(commands(&english).contains(&"./test.sh"));
    assert_eq!(commands(&chinese), commands(&english));

    // Ignore the links of the table of contents and the link to the translation, because they
    // differ between the two READMEs.
    let is_shared = |link: &&str| !link.starts_with('#') && !link.starts_with("README");
    let files = |readme| BTreeSet::from_iter(links(readme).filter(is_shared));
    assert_eq!(files(&chinese), files(&english));

    assert_eq!(figures(&chinese), figures(&english));
}

#[test]
fn the_tables_of_contents_of_the_readmes_list_every_section() {
    for name in ["README.md", "README.zh-CN.md"] {
        let readme = fs::read_to_string(Path::new("..").join(name)).unwrap();
        let headings = readme.lines().filter(|line| line.starts_with("## "));
        let sections = Vec::from_iter(headings.flat_map(anchors));
        let entries = Vec::from_iter(links(&readme).filter_map(|link| link.strip_prefix('#')));
        assert_eq!(entries, sections, "{name}");
    }
}

/// Returns the numbers in a page's table of measurements. That table is the first one that contains
/// a ratio, which is written with `×`.
fn figures(page: &str) -> Vec<&str> {
    let has_ratios = |paragraph: &&str| paragraph.starts_with('|') && paragraph.contains('×');
    let table = page.split("\n\n").find(has_ratios).unwrap();

    // Skip the first column, which only describes the measurement.
    let number = Regex::new(r"\d[\d,.]*").unwrap();
    let cells = table.lines().flat_map(|row| row.split('|').skip(2));
    cells
        .flat_map(|cell| number.find_iter(cell))
        .map(|figure| figure.as_str())
        .collect()
}

#[test]
fn the_readme_has_the_figures_of_the_performance_page() {
    let readme = fs::read_to_string("../README.md").unwrap();
    assert_eq!(figures(&readme), figures(&pages()["performance.md"]));
}

/// The pages of the documentation, by their paths below `docs`.
fn pages() -> BTreeMap<String, String> {
    let root = PathBuf::from("../docs");
    let mut pages = BTreeMap::new();
    let mut directories = vec![root.clone()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|end| end == "md") {
                let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
                pages.insert(name.to_owned(), fs::read_to_string(&path).unwrap());
            }
        }
    }
    pages
}

/// Returns the anchors that GitHub and mdBook generate for the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase();
        text.chars()
            .filter(|c| c.is_alphanumeric() || "-_ ".contains(*c))
            .map(|c| if c == ' ' { '-' } else { c })
            .collect()
    };
    headings.map(anchor).collect()
}

/// The relative links of a page.
fn links(page: &str) -> impl Iterator<Item = &str> {
    page.split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.contains("://"))
}

#[test]
fn the_site_has_every_page_and_no_broken_link() {
    let pages = pages();
    let summary: BTreeSet<&str> = links(&pages["SUMMARY.md"]).collect();
    for name in pages.keys().filter(|name| *name != "SUMMARY.md") {
        assert!(
            summary.contains(name.as_str()),
            "docs/SUMMARY.md lacks {name}"
        );
    }

    for (name, page) in &pages {
        let directory = name.rsplit_once('/').map_or("", |(directory, _)| directory);
        for link in links(page) {
            let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match (target, target.strip_prefix("../")) {
                ("", _) => name.clone(),
                (_, Some(above)) => above.to_owned(),
                _ if directory.is_empty() => target.to_owned(),
                _ => format!("{directory}/{target}"),
            };
            if target.ends_with(".png") || target.ends_with(".svg") {
                let image = Path::new("../docs").join(target);
                assert!(image.exists(), "docs/{name}: no image {link}");
                continue;
            }

            let found = pages
                .get(&target)
                .unwrap_or_else(|| panic!("docs/{name}: no page {link}"));
            assert!(
                anchor.is_empty() || anchors(found).iter().any(|a| a == anchor),
                "docs/{name}: no section {link}"
            );
        }
    }
}

/// The README, messages, alerts and comments refer to documentation pages. Checks that these pages
/// and their sections exist.
#[test]
fn every_page_and_section_that_is_named_outside_of_the_site_exists() {
    let pages = pages();
    let mention = Regex::new(r"\bdocs/([a-z0-9/-]+\.md)(?:#([a-z0-9-]+))?").unwrap();
    let mut paths = vec![PathBuf::from("..")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let skipped = ["target", "node_modules", ".git", ".venv"];
            let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
            let entries = entries.filter(|entry| skipped.iter().all(|&s| entry.file_name() != s));
            paths.extend(entries.map(|entry| entry.path()));
            continue;
        }

        let is_text = |end: &str| ["md", "rs", "yaml", "yml", "sh", "html"].contains(&end);
        if !path
            .extension()
            .and_then(|end| end.to_str())
            .is_some_and(is_text)
        {
            continue;
        }

        for found in mention.captures_iter(&fs::read_to_string(&path).unwrap()) {
            let exists = pages.get(&found[1]).is_some_and(|page| {
                found
                    .get(2)
                    .is_none_or(|a| anchors(page).iter().any(|own| own == a.as_str()))
            });
            assert!(exists, "{}: there is no {}", path.display(), &found[0]);
        }
    }
}

/// The operator's modules that define condition reasons. A module that mentions `ConditionUpdate`
/// is found automatically, and need not be listed.
const MODULES_WITH_REASONS: &[&str] = &[
    "controller::topics",
    "error",
    "plan::refusal",
    "plan::waiting",
    "status",
    "topics::tenants",
    "upgrade_queue",
];

/// The strings in the operator's modules that look like condition reasons but are not.
const OTHER_WORDS: &str = "True False Unknown Ki Mi Gi Allow Deny Get Pub Sub Topic Group \
    RocketTopic RocketConsumerGroup RocketUser Reconcile Deleted Created Requested MasterResigned \
    ImagePull Insufficient NodeNotReady";

/// The types and reasons of all conditions that the operator writes.
fn conditions_and_reasons() -> BTreeSet<String> {
    let literal = Regex::new(r#""([A-Z][a-z][A-Za-z]*)""#).unwrap();
    let roots = ["../operator/core/src/lib.rs", "../operator/src/lib.rs"];
    let mut words = BTreeSet::new();
    for module in roots.iter().flat_map(|root| read_crate(Path::new(root))) {
        let path = module.path.join("::");
        let code = TokenStream::from_iter(module.tokens).to_string();
        if code.contains("ConditionUpdate")
            || MODULES_WITH_REASONS.iter().any(|own| path.starts_with(own))
        {
            let found = literal.captures_iter(&code);
            words.extend(found.map(|word| word[1].to_owned()));
        }
    }
    words.retain(|word| !OTHER_WORDS.split_whitespace().any(|other| other == word));
    words
}

#[test]
fn troubleshooting_has_every_condition_and_reason_and_no_other() {
    let pages = pages();
    let first_cells = pages["conditions.md"]
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split('|').next());
    let names = first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let documented: BTreeSet<String> = names.map(str::to_owned).collect();
    let written = conditions_and_reasons();
    let missing = Vec::from_iter(written.difference(&documented));
    let surplus = Vec::from_iter(documented.difference(&written));
    assert!(
        missing.is_empty() && surplus.is_empty(),
        "docs/conditions.md lacks {missing:?}, and the operator never writes {surplus:?}"
    );
}

#[test]
fn the_chart_has_the_version_of_the_programs() {
    let chart = include_str!("../../charts/rocketcluster-operator/Chart.yaml");
    let chart: serde_json::Value = serde_saphyr::from_str(chart).unwrap();
    assert_eq!(chart["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(chart["appVersion"], env!("CARGO_PKG_VERSION"));
}
