//! Checks that the documentation has no broken links and agrees with the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use super::markdown_helpers::{
    anchors, code_spans, defined_values, is_path, is_property_id, links, parse_amounts, table_rows, words,
    words_after,
};
use super::source_file_helpers::{
    directories, files_under, markdown_files, relative_path, root, rust_files, rust_files_under,
    strip_comments,
};

/// Checks the code spans that contain a path from the repository root, such as `crates/state-machine`.
#[test]
fn documented_paths_exist() {
    let mut problems = Vec::new();
    for file in markdown_files().unwrap() {
        for path in code_spans(&fs::read_to_string(&file).unwrap()).filter(|text| is_path(text)) {
            let top_level = ["crates/", "tests/", "chaos/", "docs/", "proto/", "scripts/"];
            if top_level.iter().any(|prefix| path.starts_with(prefix)) && !root().join(&path).exists() {
                problems.push(format!(
                    "{} mentions {path}, which does not exist",
                    relative_path(&file)
                ));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn links_point_to_existing_files_and_headings() {
    let mut problems = Vec::new();
    for file in markdown_files().unwrap() {
        for link in links(&fs::read_to_string(&file).unwrap()) {
            let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = match path {
                "" => file.clone(),
                _ => file.with_file_name(path),
            };
            let has_anchor = || anchors(&fs::read_to_string(&target).unwrap()).contains(anchor);
            if !target.exists() || !anchor.is_empty() && !has_anchor() {
                problems.push(format!(
                    "{} links to {link}, which does not exist",
                    relative_path(&file)
                ));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// mdBook publishes only the pages that SUMMARY.md lists.
#[test]
fn every_page_is_in_the_table_of_contents() {
    let listed = links(&read("docs/SUMMARY.md"));
    let pages = markdown_files().unwrap();
    let missing: Vec<_> = pages
        .iter()
        .filter_map(|file| file.strip_prefix(root().join("docs")).ok()?.to_str())
        .filter(|page| *page != "SUMMARY.md" && !listed.iter().any(|link| link == page))
        .collect();
    assert!(missing.is_empty(), "docs/SUMMARY.md does not list {missing:?}");
}

/// In a table whose last column is "Tests", each row cites the tests that check it: Rust or Python
/// functions by name, and other tests by their path.
#[test]
fn cited_tests_exist() {
    let mut files = rust_files().unwrap();
    for directory in ["tests/e2e", "sdk/python/tests", "deploy/tests"] {
        let found = files_under(&root().join(directory)).unwrap().into_iter();
        files.extend(found.filter(|file| file.extension().is_some_and(|extension| extension == "py")));
    }
    let mut functions = BTreeSet::new();
    for file in files {
        let code = fs::read_to_string(file).unwrap();
        let definitions = ["fn ", "def "]
            .into_iter()
            .flat_map(|keyword| code.split(keyword).skip(1));
        functions.extend(definitions.filter_map(|rest| Some(rest.split_once('(')?.0.to_owned())));
    }
    let mut problems = Vec::new();
    for page in [
        SPEC,
        "docs/internals/threat-model.md",
        "docs/internals/testing.md",
    ] {
        let text = read(page);
        let tables = text.split("| Tests |\n|---").skip(1);
        let rows = Vec::from_iter(
            tables.flat_map(|rest| rest.lines().skip(1).take_while(|line| line.starts_with('|'))),
        );
        assert!(!rows.is_empty(), "{page} has no table of tests");
        for row in rows {
            let tests = Vec::from_iter(code_spans(row.rsplit('|').nth(1).unwrap()));
            if tests.is_empty() {
                problems.push(format!("{page} cites no test in the row {row}"));
            }
            for test in tests {
                if !functions.contains(&test) && !root().join(&test).is_file() {
                    problems.push(format!("{page} cites the test {test}, which does not exist"));
                }
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn cited_properties_exist() {
    let rows = table_rows(&read(SPEC), "## 19 ");
    let first_cells = rows.iter().filter_map(|cells| cells.first().cloned());
    let numbers: BTreeSet<_> = first_cells.filter(|cell| is_property_id(cell)).collect();
    let mut problems = Vec::new();
    assert!(
        numbers.len() > 10,
        "section 19 of {SPEC} has too few properties: {numbers:?}"
    );
    // Comments may cite a property by its ID, which must exist.
    for file in rust_files().unwrap() {
        let text = fs::read_to_string(&file).unwrap();
        for cited in text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("//"))
            .flat_map(words)
        {
            if is_property_id(&cited) && !numbers.contains(&cited) {
                problems.push(format!(
                    "{} cites {cited}, which is not in section 19 of {SPEC}",
                    relative_path(&file)
                ));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// In section 18 of the specification, the second column of each row has numbers, and the third
/// names their definitions in the same order. A definition is a constant (`crate::NAME`), a default
/// value (`crate::field`), the maximum length of an identifier type (`crate::Type`) or a
/// configuration key.
#[test]
fn specified_limits_match_the_code() {
    // Collect each crate's source text, without comments and test files.
    let mut code = BTreeMap::new();
    for name in directories(&root().join("crates")).unwrap() {
        let files = rust_files_under(&root().join("crates").join(&name).join("src")).unwrap();
        let non_test_files = files.iter().filter(|file| {
            !file
                .with_extension("")
                .iter()
                .skip(root().iter().count())
                .any(|part| part == "tests")
        });
        let texts = non_test_files.map(|file| strip_comments(&fs::read_to_string(file).unwrap()));
        code.insert(name, texts.collect::<Vec<_>>().join("\n"));
    }
    let mut problems = Vec::new();
    let mut checked = 0;
    for cells in table_rows(&read(SPEC), "## 18 ") {
        let [limit, values, sources, ..] = cells.as_slice() else {
            continue;
        };
        let names: Vec<_> = code_spans(sources).collect();
        let values = parse_amounts(values);
        if !names.is_empty() && names.len() != values.len() {
            problems.push(format!(
                "{limit}: {} numbers, {} names",
                values.len(),
                names.len()
            ));
        }
        for (name, value) in names.iter().zip(values) {
            // A name with a dot is a configuration key, `section.key`, which the server crate
            // defines.
            let (crate_name, name) = match (name.split_once("::"), name.split_once('.')) {
                (Some((crate_name, name)), _) => (crate_name, name),
                (None, Some((_, key))) => ("server", key),
                (None, None) => ("", name.as_str()),
            };
            let found = code
                .get(crate_name)
                .map(|code| defined_values(code, name))
                .unwrap_or_default();
            if found != BTreeSet::from([value]) {
                problems.push(format!(
                    "{limit}: the specification has {value}, but {crate_name}::{name} is {found:?}"
                ));
            }
            checked += 1;
        }
    }
    assert!(checked > 10, "section 18 of {SPEC} has too few limits");
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn every_metric_is_documented_and_every_documented_metric_exists() {
    let [code, document] = [
        "crates/server/src/telemetry/metrics.rs",
        "docs/reference/metrics.md",
    ]
    .map(read);
    let code = read("crates/logging/src/metrics.rs") + &code;
    let exported = words_after(
        &strip_comments(&code),
        &format!("\"{METRIC_PREFIX}"),
        METRIC_PREFIX,
    );
    let described = words_after(&document, &format!("`{METRIC_PREFIX}"), METRIC_PREFIX);
    assert!(
        !exported.is_empty(),
        "metrics.rs contains no string literal that starts with {METRIC_PREFIX}"
    );
    assert_agree(
        &exported,
        &described,
        "crates/server/src/telemetry/metrics.rs",
        "docs/reference/metrics.md",
    );
}

const SPEC: &str = "docs/internals/specification.md";

const METRIC_PREFIX: &str = "haltgate_";

fn read(name: &str) -> String {
    fs::read_to_string(root().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn assert_agree(code: &BTreeSet<String>, document: &BTreeSet<String>, code_name: &str, document_name: &str) {
    let undocumented: Vec<_> = code.difference(document).collect();
    let obsolete: Vec<_> = document.difference(code).collect();
    assert!(
        undocumented.is_empty() && obsolete.is_empty(),
        "only in {code_name}: {undocumented:?}\nonly in {document_name}: {obsolete:?}"
    );
}
