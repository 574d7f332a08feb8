//! What became of each test in the last run of `cargo xtask test`.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use e2e_cluster::files;

use super::markers::Test;
use crate::target_directory;

fn file() -> PathBuf {
    target_directory().join("test-results.tsv")
}

/// The outcome of a test, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Passed,
    Skipped,
    Failed,
}

impl Outcome {
    const ALL: [Self; 3] = [Self::Passed, Self::Skipped, Self::Failed];

    fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Skipped => "skipped",
            Self::Failed => "failed",
        }
    }
}

/// Returns the name of a test without its binary and modules.
pub(crate) fn function_name(test: &str) -> &str {
    test.rsplit([':', '$']).next().unwrap_or(test)
}

/// Outcomes by function name.
#[derive(Debug, Default)]
pub(crate) struct Results(BTreeMap<String, Outcome>);

impl Results {
    /// Adds an outcome. Of several with the same function name, the worst counts.
    pub(crate) fn add(&mut self, test: &str, outcome: Outcome) {
        let known = self
            .0
            .entry(function_name(test).to_owned())
            .or_insert(outcome);
        *known = outcome.max(*known);
    }

    /// Writes the results, and keeps those of other parts from earlier runs.
    pub(crate) fn save(&self) -> Result<()> {
        let mut all = read().unwrap_or_default().0;
        all.extend(self.0.clone());
        let lines = all
            .iter()
            .map(|(name, outcome)| format!("{name}\t{}\n", outcome.name()));
        files::write(&file(), String::from_iter(lines))
    }

    /// Returns the tests that did not pass, each with its outcome.
    pub(super) fn unproven(&self, tests: &[Test]) -> Vec<String> {
        let unproven = |test: &Test| match self.0.get(&test.name) {
            Some(Outcome::Passed) => None,
            Some(outcome) => Some(format!("{}: {}", test.place(), outcome.name())),
            None => Some(format!("{}: did not run", test.place())),
        };
        tests.iter().filter_map(unproven).collect()
    }
}

pub(super) fn read() -> Result<Results> {
    let text = fs::read_to_string(file()).with_context(|| {
        format!(
            "cannot read {}: run `cargo xtask test` first, or ask --without-results",
            file().display()
        )
    })?;
    let parse = |line: &str| {
        let (name, word) = line.split_once('\t')?;
        let outcome = Outcome::ALL.into_iter().find(|it| it.name() == word)?;
        Some((name.to_owned(), outcome))
    };
    Ok(Results(text.lines().filter_map(parse).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_that_was_skipped_or_failed_once_proves_no_row() {
        let mut results = Results::default();
        for (test, outcome) in [
            ("crate::all$a::same", Outcome::Passed),
            ("crate::all$b::same", Outcome::Failed),
            ("crate::all$c::same", Outcome::Passed),
            ("crate::all$skipped", Outcome::Skipped),
            ("crate::all$passed", Outcome::Passed),
        ] {
            results.add(test, outcome);
        }
        let tests = ["same", "skipped", "passed", "other"].map(|name| Test {
            file: "x.rs".to_owned(),
            name: name.to_owned(),
            rows: vec![1],
        });
        assert_eq!(
            results.unproven(&tests),
            [
                "x.rs :: same: failed",
                "x.rs :: skipped: skipped",
                "x.rs :: other: did not run"
            ]
        );
    }
}
