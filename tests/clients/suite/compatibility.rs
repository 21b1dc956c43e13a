//! Generates the tables of `docs/compatibility.md` from `compatibility.txt` and the results.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use regex::Regex;

use crate::context::Outcome;
use crate::settings::{Implementation, SETTINGS, repository_path, source_path};

const PAGE: &str = "docs/compatibility.md";
const GENERATED_MARK: &str = "<!-- generated from here on";
const TABLE_HEADER: &str = "| Client | Version | Test | Result | Limits |\n|---|---|---|---|---|";

/// Returns whether the results of this run belong on the compatibility page. The page shows only
/// runs of all scenarios against our own servers.
pub(crate) fn applies() -> bool {
    SETTINGS.servers == Implementation::Ours
        && SETTINGS.scenarios.is_none()
        && SETTINGS.command_prefix.is_none()
}

/// Checks that the compatibility page matches `outcomes`, or rewrites the page. A test that has not
/// run keeps its earlier result, unless the version of its client has changed.
pub(crate) fn check_page(outcomes: &BTreeMap<&str, Outcome>) {
    let page = fs::read_to_string(repository_path(PAGE)).unwrap();
    let mark = page.find(GENERATED_MARK).expect(GENERATED_MARK);
    let mut expected = page[..=mark + page[mark..].find('\n').unwrap()].to_owned();
    let rows = fs::read_to_string(source_path("compatibility.txt")).unwrap();
    for line in rows.lines() {
        if line.starts_with("## ") {
            expected += &format!("\n{line}\n\n{TABLE_HEADER}\n");
        } else if !line.is_empty() && !line.starts_with('#') {
            expected += &row(line, &page, outcomes);
        }
    }

    if SETTINGS.update_docs {
        fs::write(repository_path(PAGE), expected).unwrap();
    } else {
        assert!(
            page == expected,
            "{PAGE} is outdated: run the tests that differ with UPDATE_DOCS=1\n{}{}",
            lines_only_in(&page, &expected, '-'),
            lines_only_in(&expected, &page, '+'),
        );
    }
}

fn row(line: &str, page: &str, outcomes: &BTreeMap<&str, Outcome>) -> String {
    let fields: Vec<_> = line.splitn(4, '|').map(str::trim).collect();
    let [test, client, version_source, limits] = fields[..] else {
        panic!("compatibility.txt: expected four fields in {line:?}");
    };
    let version = version(test, version_source)
        .unwrap_or_else(|| panic!("compatibility.txt: no version for {test}"));
    let key = format!("| {version} | `{test}` | ");

    let result = match outcomes.get(test) {
        Some(Outcome::Passed { checks }) => passed_scenarios(test, checks),
        Some(Outcome::Failed) => "fails".to_owned(),
        None => {
            let previous = page
                .split_once(&key)
                .and_then(|(_, rest)| rest.split(" |").next());
            previous.unwrap_or("not run").to_owned()
        }
    };

    let cells = format!("| {client} {key}{result} | {limits}");
    format!("{} |\n", cells.trim_end())
}

/// Returns the version of the client that `test` uses. `source` has the form `FILE TEXT`, which
/// means that the version follows `TEXT` in `FILE`. If `source` is empty, the version is taken from
/// the name of the test.
fn version(test: &str, source: &str) -> Option<String> {
    let text = match source.split_once(' ') {
        Some((file, prefix)) => {
            let content = fs::read_to_string(source_path(file)).expect(file);
            content.split_once(prefix)?.1.lines().next()?.to_owned()
        }
        None => test.to_owned(),
    };
    let version = Regex::new(r"[0-9]+(\.[0-9]+){2,}").unwrap();
    Some(version.find(&text)?.as_str().to_owned())
}

fn passed_scenarios(test: &str, checks: &[String]) -> String {
    // A check is a scenario if it consists of one word, optionally followed by a duration.
    let scenario = Regex::new("^([A-Za-z0-9_-]+)( [0-9]+)?$").unwrap();
    let names: BTreeSet<_> = checks
        .iter()
        .filter_map(|check| Some(scenario.captures(check)?.get(1)?.as_str()))
        .collect();
    // The commands of mqadmin are too many to list.
    if names.is_empty() || test.starts_with("mqadmin-") {
        return "passes".to_owned();
    }
    format!("passes: {}", Vec::from_iter(names).join(", "))
}

fn lines_only_in(text: &str, other: &str, sign: char) -> String {
    text.lines()
        .filter(|line| !other.lines().any(|other_line| other_line == *line))
        .map(|line| format!("{sign} {line}\n"))
        .collect()
}
