//! Scans Rust sources for conformance markers and `#[ignore]` reasons.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};

use crate::root;

const MARKERS: [&str; 2] = ["// GET VPN rows ", "// GET VPN row "];
/// Directories that contain no tests and are not scanned.
const SKIPPED_DIRS: [&str; 3] = ["target", ".git", "docs"];

/// A test and the conformance rows that it covers.
pub(crate) struct MarkedTest {
    /// Source file, relative to the workspace root.
    pub(super) file: String,
    /// Name of the test function.
    pub(super) name: String,
    pub(super) rows: Vec<u16>,
}

impl MarkedTest {
    pub(super) fn location(&self) -> String {
        format!("{} :: {}", self.file, self.name)
    }
}

/// Returns all tests with a conformance marker, ordered by file and line.
pub(super) fn find_marked_tests() -> Result<Vec<MarkedTest>> {
    let mut files = Vec::new();
    collect_rust_files(root(), &mut files)?;
    files.sort();
    let mut tests = Vec::new();
    for file in files {
        let text = fs::read_to_string(root().join(&file))
            .with_context(|| format!("cannot read {file}"))?;
        if MARKERS.iter().any(|marker| text.contains(marker)) {
            tests.extend(parse_markers(&file, &text)?);
        }
    }
    Ok(tests)
}

/// Returns the reason of every `#[ignore]`, by function name.
pub(crate) fn ignore_reasons() -> Result<BTreeMap<String, String>> {
    let mut files = Vec::new();
    collect_rust_files(root(), &mut files)?;
    let mut reasons = BTreeMap::new();
    for file in files {
        let text = fs::read_to_string(root().join(&file))?;
        let mut reason = None;
        for line in text.lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("#[ignore = \"") {
                reason = rest.strip_suffix("\"]");
            } else if let Some(name) = parse_fn_name(line) {
                reasons.extend(reason.take().map(|reason| (name.to_owned(), reason.to_owned())));
            }
        }
    }
    Ok(reasons)
}

fn collect_rust_files(directory: &Path, files: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            if !SKIPPED_DIRS.contains(&name.as_ref()) {
                collect_rust_files(&path, files)?;
            }
        } else if name.ends_with(".rs") && !path.starts_with(root().join("xtask/src/conformance")) {
            let relative = path.strip_prefix(root())?;
            files.push(relative.to_string_lossy().into_owned());
        }
    }
    Ok(())
}

/// Parses the conformance markers in one source file. A marker applies to the next function, which
/// must be a test.
fn parse_markers(file: &str, text: &str) -> Result<Vec<MarkedTest>> {
    let mut tests = Vec::new();
    let mut rows = Vec::new();
    let mut is_test = false;
    for (index, line) in text.lines().map(str::trim).enumerate() {
        let location = || format!("{file}:{}", index.saturating_add(1));
        if let Some(found) = MARKERS.iter().find_map(|marker| line.strip_prefix(marker)) {
            let found = parse_row_numbers(found).with_context(|| {
                format!("{}: `{found}` is not a valid list of row numbers", location())
            })?;
            rows.extend(found);
        } else if line.starts_with("#[") {
            is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
        } else if let Some(name) = parse_fn_name(line) {
            if !rows.is_empty() {
                if !is_test {
                    bail!("{}: conformance marker on `{name}`, which is not a test", location());
                }
                rows.sort_unstable();
                rows.dedup();
                tests.push(MarkedTest {
                    file: file.to_owned(),
                    name: name.to_owned(),
                    rows: std::mem::take(&mut rows),
                });
            }
            is_test = false;
        } else if !line.is_empty() && !line.starts_with("//") {
            if !rows.is_empty() {
                bail!("{}: conformance marker is not followed by a test", location());
            }
            is_test = false;
        }
    }
    Ok(tests)
}

fn parse_fn_name(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("async ").unwrap_or(line);
    Some(rest.strip_prefix("fn ")?.split_once('(')?.0)
}

/// Parses a list of row numbers such as `12, 14-16` or `12 and 14 to 16`.
pub(super) fn parse_row_numbers(text: &str) -> Option<Vec<u16>> {
    let text = text.trim().trim_end_matches('.').replace(" and ", ", ").replace(" to ", "-");
    let mut numbers = Vec::new();
    for part in text.split(',').map(str::trim) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u16 = first.trim().parse().ok()?;
        let last: u16 = last.trim().parse().ok()?;
        if first > last {
            return None;
        }
        numbers.extend(first..=last);
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_applies_to_next_test() {
        let source = "// GET VPN rows 1, 3-4\n#[test]\nfn a_name() {\n}\n#[tokio::test(flavor = \"x\")]\n// GET VPN row 9\nasync fn other() {}\n";
        let tests = parse_markers("x.rs", source).expect("well formed");
        let found: Vec<_> =
            tests.iter().map(|test| (test.name.as_str(), test.rows.clone())).collect();
        assert_eq!(found, [("a_name", vec![1, 3, 4]), ("other", vec![9])]);
    }

    #[test]
    fn rejects_misplaced_or_malformed_marker() {
        assert!(parse_markers("x.rs", "// GET VPN row 1\nfn helper() {}\n").is_err());
        assert!(parse_markers("x.rs", "// GET VPN row 1\nlet x = 1;\n").is_err());
        assert!(parse_markers("x.rs", "// GET VPN row one\n#[test]\nfn a() {}\n").is_err());
    }
}
