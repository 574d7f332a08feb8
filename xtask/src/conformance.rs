//! `cargo xtask conformance`: maps each GET VPN behaviour to the tests that cover it.
//!
//! The behaviours are numbered rows in `docs/reference/get-vpn.tsv`. A test lists the rows it
//! covers in a marker comment directly above it, such as `// GET VPN rows 12, 14-16`. Rows that
//! cannot be tested are listed with a reason in `docs/reference/get-vpn-exceptions.tsv`.

mod markers;
mod page;
mod results;
mod rows;

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, bail};

use crate::root;
pub(crate) use markers::ignore_reasons;
pub(crate) use results::{Outcome, TestResults, function_name};

const PAGE_PATH: &str = "docs/reference/conformance.md";

/// Options of `cargo xtask conformance`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Fail if the conformance page is out of date, instead of rewriting it
    #[arg(long)]
    check: bool,
    /// Skip checking that the tests passed in the last `cargo xtask test`
    #[arg(long)]
    without_results: bool,
}

/// Writes or checks the conformance page and prints a summary. Fails if a row has neither a passing
/// test nor a documented exception.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let coverage = Coverage::load()?;
    let text = page::render(&coverage);
    if arguments.check {
        ensure_page_matches(&text)?;
    } else {
        fs::write(root().join(PAGE_PATH), &text)
            .with_context(|| format!("cannot write {PAGE_PATH}"))?;
    }
    println!("{}", coverage.summary());
    if !arguments.without_results {
        check_results()?;
    }
    let uncovered = coverage.uncovered_rows();
    if !uncovered.is_empty() {
        bail!(
            "{} conformance rows have neither a test nor a documented exception: {}",
            uncovered.len(),
            rows::format_ranges(&uncovered)
        );
    }
    Ok(())
}

/// Checks that every test with a conformance marker passed in the last run.
pub(crate) fn check_results() -> Result<()> {
    let not_passed = results::read()?.list_not_passed(&markers::find_marked_tests()?);
    if !not_passed.is_empty() {
        bail!(
            "these tests did not pass in the last `cargo xtask test`:\n  {}",
            not_passed.join("\n  ")
        );
    }
    Ok(())
}

pub(crate) fn check_page() -> Result<()> {
    ensure_page_matches(&page::render(&Coverage::load()?))
}

fn ensure_page_matches(text: &str) -> Result<()> {
    let found = fs::read_to_string(root().join(PAGE_PATH)).unwrap_or_default();
    if found != text {
        bail!("{PAGE_PATH} is out of date; run `cargo xtask conformance`");
    }
    Ok(())
}

/// The conformance rows, the tests that cover them and the exceptions for untestable rows.
pub(crate) struct Coverage {
    rows: Vec<rows::Row>,
    exceptions: BTreeMap<u16, String>,
    tests: Vec<markers::MarkedTest>,
}

impl Coverage {
    fn load() -> Result<Self> {
        let rows = rows::read()?;
        let exceptions = rows::read_exceptions()?;
        let tests = markers::find_marked_tests()?;
        let known = |number: u16| rows.iter().any(|row| row.number == number);
        for test in &tests {
            if let Some(number) = test.rows.iter().find(|number| !known(**number)) {
                bail!("{}: unknown conformance row {number}", test.location());
            }
        }
        for &number in exceptions.keys() {
            if !known(number) {
                bail!("the exceptions file lists unknown conformance row {number}");
            }
            if tests.iter().any(|test| test.rows.contains(&number)) {
                bail!(
                    "conformance row {number} is listed as an exception but is covered by a test"
                );
            }
        }
        Ok(Self { rows, exceptions, tests })
    }

    fn tests_for_row(&self, number: u16) -> Vec<&markers::MarkedTest> {
        self.tests.iter().filter(|test| test.rows.contains(&number)).collect()
    }

    /// Returns whether `row` has a test, or is a "See N" reference to rows that all have tests.
    fn is_covered(&self, row: &rows::Row) -> bool {
        let has_test = |number: &u16| !self.tests_for_row(*number).is_empty();
        has_test(&row.number)
            || (!row.referenced_rows.is_empty() && row.referenced_rows.iter().all(has_test))
    }

    fn uncovered_rows(&self) -> Vec<u16> {
        self.rows
            .iter()
            .filter(|row| !self.is_covered(row) && !self.exceptions.contains_key(&row.number))
            .map(|row| row.number)
            .collect()
    }

    fn summary(&self) -> String {
        let covered = self.rows.iter().filter(|row| self.is_covered(row)).count();
        let uncovered = self.uncovered_rows().len();
        format!(
            "{} rows: {covered} shown, {} with a reason, {uncovered} open",
            self.rows.len(),
            self.rows.len() - covered - uncovered
        )
    }
}
