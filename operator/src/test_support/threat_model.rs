//! Parses the tables in the threat model document, so that tests can verify each row.

use std::path::Path;

/// Path of the threat model document, relative to this crate.
const THREAT_MODEL_PATH: &str = "../docs/reference/access.md";

/// Parses the table under `heading`. Returns each row's first cell, and its remaining `yes`/`no`
/// cells as booleans.
pub(crate) fn parse_table(heading: &str) -> Vec<(String, Vec<bool>)> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join(THREAT_MODEL_PATH);
    let text = std::fs::read_to_string(page).expect("the page");
    let (_, section) = text.split_once(heading).expect("the section");
    let lines = section.lines().skip_while(|line| !line.starts_with('|'));
    let lines = lines.take_while(|line| line.starts_with('|')).skip(2);
    let row = |line: &str| {
        let mut cells = line.trim_matches('|').split('|').map(str::trim);
        let caller = cells.next().unwrap_or_default().to_owned();
        let allowed = cells.map(|cell| match cell {
            "yes" => true,
            "no" => false,
            _ => panic!("expected `yes` or `no` in row `{line}`"),
        });
        (caller, allowed.collect())
    };
    lines.map(row).collect()
}
