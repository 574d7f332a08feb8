//! Stores the outcome of each test in the last run of `cargo xtask test`.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use e2e_cluster::files;

use super::markers::MarkedTest;
use crate::target_directory;

fn results_path() -> PathBuf {
    target_directory().join("test-results.tsv")
}

/// Outcome of a test, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Passed,
    Skipped,
    /// The test passed only when it was retried.
    Flaky,
    Failed,
}

impl Outcome {
    const ALL: [Self; 4] = [Self::Passed, Self::Skipped, Self::Flaky, Self::Failed];

    fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Skipped => "skipped",
            Self::Flaky => "flaky",
            Self::Failed => "failed",
        }
    }
}

/// Returns the name of a test without its binary and modules.
pub(crate) fn function_name(test: &str) -> &str {
    test.rsplit([':', '$']).next().unwrap_or(test)
}

/// Test outcomes, keyed by function name.
#[derive(Debug, Default)]
pub(crate) struct TestResults(BTreeMap<String, Outcome>);

impl TestResults {
    /// Records an outcome. If several tests share a function name, the worst outcome is kept.
    pub(crate) fn record(&mut self, test: &str, outcome: Outcome) {
        let known = self.0.entry(function_name(test).to_owned()).or_insert(outcome);
        *known = outcome.max(*known);
    }

    /// Merges these results into the results file, keeping earlier outcomes of tests that did not
    /// run this time.
    pub(crate) fn save(&self) -> Result<()> {
        let mut all = read().unwrap_or_default().0;
        all.extend(self.0.clone());
        let lines = all.iter().map(|(name, outcome)| format!("{name}\t{}\n", outcome.name()));
        files::write(&results_path(), lines.collect::<String>())
    }

    /// Returns the tests that did not pass, each with its outcome.
    pub(super) fn list_not_passed(&self, tests: &[MarkedTest]) -> Vec<String> {
        let describe = |test: &MarkedTest| match self.0.get(&test.name) {
            Some(Outcome::Passed) => None,
            Some(outcome) => Some(format!("{}: {}", test.location(), outcome.name())),
            None => Some(format!("{}: did not run", test.location())),
        };
        tests.iter().filter_map(describe).collect()
    }
}

pub(super) fn read() -> Result<TestResults> {
    let text = fs::read_to_string(results_path()).with_context(|| {
        format!(
            "cannot read {}: run `cargo xtask test` first, or pass --without-results",
            results_path().display()
        )
    })?;
    let parse = |line: &str| {
        let (name, word) = line.split_once('\t')?;
        let outcome = Outcome::ALL.into_iter().find(|it| it.name() == word)?;
        Some((name.to_owned(), outcome))
    };
    Ok(TestResults(text.lines().filter_map(parse).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_failed_skipped_and_missing_tests() {
        let mut results = TestResults::default();
        for (test, outcome) in [
            ("crate::all$a::same", Outcome::Passed),
            ("crate::all$b::same", Outcome::Failed),
            ("crate::all$c::same", Outcome::Passed),
            ("crate::all$skipped", Outcome::Skipped),
            ("crate::all$passed", Outcome::Passed),
        ] {
            results.record(test, outcome);
        }
        let tests = ["same", "skipped", "passed", "other"].map(|name| MarkedTest {
            file: "x.rs".to_owned(),
            name: name.to_owned(),
            rows: vec![1],
        });
        assert_eq!(
            results.list_not_passed(&tests),
            ["x.rs :: same: failed", "x.rs :: skipped: skipped", "x.rs :: other: did not run"]
        );
    }
}
