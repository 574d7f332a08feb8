//! Runs tests with cargo-nextest, and counts each as passed, flaky, failed or skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e_cluster::files;
use serde_json::Value;

use crate::conformance::Outcome;
use crate::stage::TestRun;
use crate::workspace::{self, cargo};
use crate::{conformance, programs, root, tools};

/// Environment variable that sets the proptest RNG seed.
const PROPTEST_SEED_VAR: &str = "PROPTEST_RNG_SEED";

/// Runner for prebuilt test binaries. It does not invoke cargo, so it never blocks on another
/// build.
pub(crate) struct Nextest<'a> {
    run: &'a TestRun,
    program: PathBuf,
    retries: u8,
    /// `#[ignore]` reasons, keyed by test function name.
    ignore_reasons: BTreeMap<String, String>,
}

/// One invocation of nextest.
#[derive(Clone)]
pub(crate) struct Stage {
    /// A nextest filterset.
    filter: String,
    ignored: Ignored,
    threads: u8,
    environment: Vec<(&'static str, std::ffi::OsString)>,
}

/// How a stage treats tests with `#[ignore]`.
#[derive(Clone, Copy)]
pub(crate) enum Ignored {
    Include,
    Exclude,
    Only,
}

impl Stage {
    pub(crate) fn new(filter: &str) -> Self {
        Self {
            filter: filter.to_owned(),
            ignored: Ignored::Include,
            threads: 4,
            environment: Vec::new(),
        }
    }

    pub(crate) fn env(mut self, name: &'static str, value: impl Into<std::ffi::OsString>) -> Self {
        self.environment.push((name, value.into()));
        self
    }

    pub(crate) fn ignored(self, ignored: Ignored) -> Self {
        Self { ignored, ..self }
    }

    pub(crate) fn threads(self, threads: u8) -> Self {
        Self { threads, ..self }
    }
}

impl<'a> Nextest<'a> {
    /// Builds the binaries and tests of all crates but `excluded`. Returns `None` if the build fails.
    pub(crate) fn build(run: &'a TestRun, retries: u8, excluded: &[&str]) -> Result<Option<Self>> {
        let excluded: Vec<_> = excluded.iter().map(|name| format!("--exclude={name}")).collect();
        let program = tools::nextest()?;
        let mut build = cargo();
        build.args(["build", "--workspace", "--all-targets", "--locked"]);
        workspace::link_statically(build.args(&excluded));
        if !run.check_command("build", &build)? {
            return Ok(None);
        }
        let metadata = ["metadata", "--format-version=1", "--locked", "--no-deps"];
        files::write(&run.stage_file("metadata", "json"), processes::run(cargo().args(metadata))?)?;
        let mut list = workspace::without_cargo_env(Command::new(&program));
        list.args([
            "nextest",
            "list",
            "--workspace",
            "--locked",
            "--list-type=binaries-only",
            "--message-format=json",
        ]);
        list.args(&excluded);
        files::write(&run.stage_file("binaries", "json"), processes::run(&mut list)?)?;
        let reasons = conformance::ignore_reasons()?;
        Ok(Some(Self { run, program, retries, ignore_reasons: reasons }))
    }

    /// Runs the tests of `stage`. Skips those that need root if the process is not root.
    pub(crate) fn run(&self, name: &str, stage: &Stage) -> Result<()> {
        let mut pending = self.list(stage)?;
        let mut filter = format!("({})", stage.filter);
        for test in pending.extract_if(.., |test| !programs::is_root() && self.needs_root(test)) {
            self.run.skip_test(&test, self.ignore_reason(&test).unwrap_or_default());
            let (_, name) = test.split_once('$').context("test name has no `binary$` prefix")?;
            filter.push_str(&format!(" - test(={name})"));
        }
        if pending.is_empty() {
            return Ok(());
        }

        let mut command = self.command("run", &filter, stage.ignored);
        command.args([
            "--message-format=libtest-json",
            "--test-threads",
            &stage.threads.to_string(),
            "--retries",
            &self.retries.to_string(),
        ]);
        command.env("NEXTEST_EXPERIMENTAL_LIBTEST_JSON", "1");
        command.env("GETVPN_BIN_DIR", workspace::dev_bin_dir());
        // Fix the proptest seed so that results depend only on the code. Plain `cargo test` still
        // generates new cases.
        if std::env::var_os(PROPTEST_SEED_VAR).is_none() {
            command.env(PROPTEST_SEED_VAR, "9838");
        }
        command.envs(stage.environment.iter().cloned());
        let ok = self.run.execute(name, &command, "json")?;
        let events = files::read_text(&self.run.stage_file(name, "json"))?;
        let results = parse_results(&events, &pending);
        for (test, outcome) in &results {
            self.run.record_test(test, *outcome);
            if *outcome == Outcome::Failed
                && let Some(message) = panic_message(&events, test)
            {
                self.run.add_failure_reason(test, &message);
            }
        }
        if !ok && results.values().all(|outcome| *outcome == Outcome::Passed) {
            self.run.record_check(name, false);
        }
        Ok(())
    }

    /// Counts all tests of a stage as skipped.
    pub(crate) fn skip(&self, stage: &Stage, reason: &str) -> Result<()> {
        for test in self.list(stage)? {
            self.run.skip_test(&test, reason);
        }
        Ok(())
    }

    /// Returns the tests of a stage, named as in nextest's events:
    /// `package::binary$module::function`.
    fn list(&self, stage: &Stage) -> Result<BTreeSet<String>> {
        let list = processes::run(
            self.command("list", &stage.filter, stage.ignored).arg("--message-format=json"),
        )?;
        let list: Value = serde_json::from_str(&list)?;
        let mut tests = BTreeSet::new();
        for suite in list["rust-suites"].as_object().context("nextest lists no suites")?.values() {
            let [package, binary] =
                ["package-name", "binary-name"].map(|key| suite[key].as_str().unwrap_or_default());
            for (name, case) in suite["testcases"].as_object().into_iter().flatten() {
                if case["filter-match"]["status"] == "matches" {
                    tests.insert(format!("{package}::{binary}${name}"));
                }
            }
        }
        ensure!(!tests.is_empty(), "no test matches `{}`", stage.filter);
        Ok(tests)
    }

    fn command(&self, action: &str, filter: &str, ignored: Ignored) -> Command {
        let ignored = match ignored {
            Ignored::Include => "--run-ignored=all",
            Ignored::Exclude => "--run-ignored=default",
            Ignored::Only => "--run-ignored=only",
        };
        let mut command = Command::new(&self.program);
        command.current_dir(root()).args(["nextest", action, ignored, "-E", filter]);
        command.arg("--cargo-metadata").arg(self.run.stage_file("metadata", "json"));
        command.arg("--binaries-metadata").arg(self.run.stage_file("binaries", "json"));
        command
    }

    fn ignore_reason(&self, test: &str) -> Option<&str> {
        self.ignore_reasons.get(conformance::function_name(test)).map(String::as_str)
    }

    fn needs_root(&self, test: &str) -> bool {
        self.ignore_reason(test).is_some_and(|reason| reason.starts_with("needs root"))
    }
}

/// Returns the outcome of each expected test. A test without a result has failed.
fn parse_results<'a>(events: &str, expected: &'a BTreeSet<String>) -> BTreeMap<&'a str, Outcome> {
    let mut results: BTreeMap<_, _> =
        expected.iter().map(|test| (&**test, Outcome::Failed)).collect();
    for event in parse_events(events).filter(|event| event["event"] == "ok") {
        let (test, was_retried) = parse_name(&event);
        if let Some(outcome) = results.get_mut(test) {
            *outcome = if was_retried { Outcome::Flaky } else { Outcome::Passed };
        }
    }
    results
}

/// Returns the test of an event, and whether it was retried. Nextest appends `#ATTEMPTS` to the
/// name in that case.
fn parse_name(event: &Value) -> (&str, bool) {
    let name = event["name"].as_str().unwrap_or_default();
    name.split_once('#').map_or((name, false), |(test, _)| (test, true))
}

/// Returns the location and the first line of the first panic of a failed test.
fn panic_message(events: &str, test: &str) -> Option<String> {
    let event = parse_events(events)
        .find(|event| event["event"] == "failed" && parse_name(event).0 == test)?;
    let (_, panic) = event["stdout"].as_str()?.split_once("panicked at ")?;
    let message = panic.lines().take(2).collect::<Vec<_>>().join(" ");
    Some(message.chars().take(400).collect())
}

fn parse_events(events: &str) -> impl Iterator<Item = Value> {
    events.lines().filter_map(|line| serde_json::from_str(line).ok())
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Failed, Flaky, Passed};
    use super::*;

    #[test]
    fn only_a_test_that_succeeds_at_once_has_passed() {
        let events = r#"{"type":"test","event":"ok","name":"a"}
            {"type":"test","event":"failed","name":"b"}
            {"type":"test","event":"ignored","name":"c"}
            {"type":"test","event":"started","name":"d"}
            {"type":"test","event":"ok","name":"f#2"}
            {"type":"test","event":"failed","name":"g#2"}"#;
        let expected = ["a", "b", "c", "d", "e", "f", "g"].map(String::from).into();
        let outcomes: Vec<_> = parse_results(events, &expected).into_values().collect();
        assert_eq!(outcomes, [Passed, Failed, Failed, Failed, Failed, Flaky, Failed]);
    }

    #[test]
    fn the_panic_message_is_found_in_the_output() {
        let events = r#"{"event":"failed","name":"a","stdout":"log\nthread 'a' panicked at a.rs:1:2:\nlost 3\nmore"}"#;
        let message = panic_message(events, "a");
        assert_eq!(message.as_deref(), Some("a.rs:1:2: lost 3"));
        assert_eq!(panic_message(events, "b"), None);
    }
}
