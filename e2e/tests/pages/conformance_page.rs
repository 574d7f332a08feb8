//! Checks `docs/protocol/conformance.md` against the sources: the tests that it names must exist,
//! and its totals must be correct.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

const CONFORMANCE_PAGE: &str = "docs/protocol/conformance.md";

fn read(path: &str) -> std::io::Result<String> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..");
    fs::read_to_string(root.join(path))
}

fn page() -> String {
    read(CONFORMANCE_PAGE).expect("the page of this repository")
}

/// Returns the cells of each table row under the level-two `heading`, without header and separator
/// rows.
fn table_rows<'page>(page: &'page str, heading: &str) -> Vec<Vec<&'page str>> {
    let mut in_section = false;
    let mut table = Vec::new();
    for line in page.lines() {
        if let Some(found) = line.strip_prefix("## ") {
            in_section = found == heading;
        }
        let Some(cells) = line.strip_prefix("| ").and_then(|line| line.strip_suffix(" |")) else {
            continue;
        };
        let cells: Vec<_> = cells.split(" | ").collect();
        if in_section && cells.last() != Some(&"Shown by") {
            table.push(cells);
        }
    }
    table
}

/// Parses a "Shown by" cell into `(file, function)` pairs. Returns an empty list for "not yet".
fn parse_test_references(cell: &str) -> Vec<(&str, &str)> {
    if cell == "not yet" {
        return Vec::new();
    }
    cell.split("; ")
        .map(|test| {
            test.strip_prefix('`')
                .and_then(|test| test.strip_suffix('`'))
                .and_then(|test| test.split_once(" :: "))
                .unwrap_or_else(|| panic!("neither 'not yet' nor `file :: function`: {test}"))
        })
        .collect()
}

/// Returns whether `source` defines a function `name` with a `#[test]` or `#[tokio::test]`
/// attribute.
fn has_test(source: &str, name: &str) -> bool {
    let declaration = format!("fn {name}(");
    let lines: Vec<&str> = source.lines().map(str::trim).collect();
    lines.iter().enumerate().any(|(index, line)| {
        line.strip_prefix("async ").unwrap_or(line).starts_with(&declaration)
            && lines[..index]
                .iter()
                .rev()
                .take_while(|above| above.starts_with("#[") || above.starts_with("//"))
                .any(|above| *above == "#[test]" || above.starts_with("#[tokio::test"))
    })
}

#[test]
fn every_named_test_exists() {
    let page = page();
    let mut sources = BTreeMap::new();
    let mut missing = Vec::new();
    for (heading, columns) in
        [("Requirements", 4), ("Private extensions", 2), ("Deliberately unsupported", 3)]
    {
        let table = table_rows(&page, heading);
        assert!(!table.is_empty(), "no rows under '{heading}'");
        for row in table {
            assert_eq!(row.len(), columns, "cells of {row:?}");
            for (file, name) in
                row.last().map(|cell| parse_test_references(cell)).unwrap_or_default()
            {
                let source = sources.entry(file).or_insert_with(|| read(file).unwrap_or_default());
                if !has_test(source, name) {
                    missing.push(format!("{file} :: {name}"));
                }
            }
        }
    }
    assert!(missing.is_empty(), "{CONFORMANCE_PAGE} names tests that do not exist: {missing:#?}");
}

#[test]
fn summary_line_matches_requirements_table() {
    let page = page();
    let table = table_rows(&page, "Requirements");
    let shown = table
        .iter()
        .filter(|row| row.last().is_some_and(|cell| !parse_test_references(cell).is_empty()))
        .count();
    let expected =
        format!("{} requirements, {shown} shown, {} not yet.", table.len(), table.len() - shown);
    let counts = page.lines().last().unwrap_or_default();
    assert_eq!(counts, expected, "the last line of {CONFORMANCE_PAGE}");
}

#[test]
fn has_test_ignores_comments_and_plain_functions() {
    let source = "#[test]\nfn real() {}\n\nfn helper() {}\n// fn mentioned() {}\n#[test]\n#[ignore]\nfn slow() {}\n#[tokio::test]\nasync fn waiting() {}\nasync fn idle() {}\n";
    assert!(has_test(source, "real") && has_test(source, "slow"));
    assert!(has_test(source, "waiting") && !has_test(source, "idle"));
    assert!(
        !has_test(source, "rea") && !has_test(source, "helper") && !has_test(source, "mentioned")
    );
}
