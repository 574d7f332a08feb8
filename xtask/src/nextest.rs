//! Runs tests with cargo-nextest, and counts each as passed, failed or skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e_cluster::files;
use serde_json::Value;

use crate::stage::{TestRun, at_idle_priority};
use crate::workspace::{self, cargo};
use crate::{conformance, programs, root, tools};

/// Environment variable that sets the proptest RNG seed.
const PROPTEST_SEED_VAR: &str = "PROPTEST_RNG_SEED";

/// Runner for prebuilt test binaries. It does not invoke cargo, so it never blocks on another
/// build.
pub(crate) struct Nextest<'a> {
    run: &'a TestRun,
    program: PathBuf,
    /// `#[ignore]` reasons, keyed by test function name.
    ignore_reasons: BTreeMap<String, String>,
}

/// One invocation of nextest.
pub(crate) struct Stage {
    name: String,
    /// A nextest filterset.
    filter: String,
    threads: u8,
    idle: bool,
    environment: Vec<(&'static str, std::ffi::OsString)>,
}

impl Stage {
    pub(crate) fn new(name: &str, filter: &str, threads: u8) -> Self {
        Self {
            name: name.to_owned(),
            filter: filter.to_owned(),
            threads,
            idle: false,
            environment: Vec::new(),
        }
    }

    pub(crate) fn env(mut self, name: &'static str, value: impl Into<std::ffi::OsString>) -> Self {
        self.environment.push((name, value.into()));
        self
    }

    pub(crate) fn at_idle_priority(mut self) -> Self {
        self.idle = true;
        self
    }
}

impl<'a> Nextest<'a> {
    /// Builds the binaries and all tests with the cargo command `build`. Returns `None` if the
    /// build fails.
    pub(crate) fn build(run: &'a TestRun, mut build: Command) -> Result<Option<Self>> {
        let program = tools::nextest()?;
        build.args(["build", "--workspace", "--all-targets", "--locked"]);
        if !run.check_command("build", &build)? {
            return Ok(None);
        }
        let metadata = ["metadata", "--format-version=1", "--locked", "--no-deps"];
        files::write(
            &run.stage_file("metadata", "json"),
            processes::run(cargo().args(metadata))?,
        )?;
        let mut list = workspace::without_cargo_env(Command::new(&program));
        list.args([
            "nextest",
            "list",
            "--workspace",
            "--locked",
            "--list-type=binaries-only",
            "--message-format=json",
        ]);
        files::write(
            &run.stage_file("binaries", "json"),
            processes::run(&mut list)?,
        )?;
        let reasons = conformance::ignore_reasons()?;
        Ok(Some(Self {
            run,
            program,
            ignore_reasons: reasons,
        }))
    }

    /// Runs the tests of `stage`, including ignored tests. Skips tests that need root if the
    /// process is not root.
    pub(crate) fn run(&self, stage: &Stage) -> Result<()> {
        let mut pending = self.list(stage)?;
        let mut filter = format!("({})", stage.filter);
        for test in pending.extract_if(.., |test| !programs::is_root() && self.needs_root(test)) {
            self.run
                .skip_test(&test, self.ignore_reason(&test).unwrap_or_default());
            let (_, name) = test
                .split_once('$')
                .context("test name has no `binary$` prefix")?;
            filter.push_str(&format!(" - test(={name})"));
        }
        if pending.is_empty() {
            return Ok(());
        }

        let mut command = self.command("run", &filter);
        command.args([
            "--message-format=libtest-json",
            "--test-threads",
            &stage.threads.to_string(),
        ]);
        command.env("NEXTEST_EXPERIMENTAL_LIBTEST_JSON", "1");
        command.env("GETVPN_BIN_DIR", workspace::dev_bin_dir());
        // Fix the proptest seed so that results depend only on the code. Plain `cargo test` still
        // generates new cases.
        if std::env::var_os(PROPTEST_SEED_VAR).is_none() {
            command.env(PROPTEST_SEED_VAR, "9838");
        }
        command.envs(stage.environment.iter().cloned());
        if stage.idle {
            command = at_idle_priority(&command);
        }
        let ok = self.run.execute(&stage.name, &command, "json")?;
        let events = files::read_text(&self.run.stage_file(&stage.name, "json"))?;
        let results = parse_results(&events, &pending);
        for (test, passed) in &results {
            self.run.record_test(test, *passed);
            if !passed && let Some(message) = panic_message(&events, test) {
                self.run.add_failure_reason(test, &message);
            }
        }
        if !ok && results.values().all(|passed| *passed) {
            self.run.record_check(&stage.name, false);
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
            self.command("list", &stage.filter)
                .arg("--message-format=json"),
        )?;
        let list: Value = serde_json::from_str(&list)?;
        let mut tests = BTreeSet::new();
        for suite in list["rust-suites"]
            .as_object()
            .context("nextest lists no suites")?
            .values()
        {
            let [package, binary] =
                ["package-name", "binary-name"].map(|key| suite[key].as_str().unwrap_or_default());
            for (name, case) in suite["testcases"].as_object().into_iter().flatten() {
                if case["filter-match"]["status"] == "matches" {
                    tests.insert(format!("{package}::{binary}${name}"));
                }
            }
        }
        ensure!(
            !tests.is_empty(),
            "{}: no test matches `{}`",
            stage.name,
            stage.filter
        );
        Ok(tests)
    }

    fn command(&self, action: &str, filter: &str) -> Command {
        let mut command = Command::new(&self.program);
        command
            .current_dir(root())
            .args(["nextest", action, "--run-ignored=all", "-E", filter]);
        command
            .arg("--cargo-metadata")
            .arg(self.run.stage_file("metadata", "json"));
        command
            .arg("--binaries-metadata")
            .arg(self.run.stage_file("binaries", "json"));
        command
    }

    fn ignore_reason(&self, test: &str) -> Option<&str> {
        self.ignore_reasons
            .get(conformance::function_name(test))
            .map(String::as_str)
    }

    fn needs_root(&self, test: &str) -> bool {
        self.ignore_reason(test)
            .is_some_and(|reason| reason.starts_with("needs root"))
    }
}

/// Returns whether each expected test passed, from nextest's events. A test without a result has
/// failed.
fn parse_results<'a>(events: &str, expected: &'a BTreeSet<String>) -> BTreeMap<&'a str, bool> {
    let passed: BTreeSet<String> = parse_events(events)
        .filter(|event| event["type"] == "test" && event["event"] == "ok")
        .filter_map(|event| Some(event["name"].as_str()?.to_owned()))
        .collect();
    expected
        .iter()
        .map(|test| (test.as_str(), passed.contains(test)))
        .collect()
}

/// Returns the location and the first line of the first panic of a failed test.
fn panic_message(events: &str, test: &str) -> Option<String> {
    let event =
        parse_events(events).find(|event| event["event"] == "failed" && event["name"] == test)?;
    let (_, panic) = event["stdout"].as_str()?.split_once("panicked at ")?;
    let message = Vec::from_iter(panic.lines().take(2)).join(" ");
    Some(message.chars().take(400).collect())
}

fn parse_events(events: &str) -> impl Iterator<Item = Value> {
    events
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_test_that_reports_success_has_passed() {
        let events = r#"{"type":"test","event":"ok","name":"a"}
            {"type":"test","event":"failed","name":"b"}
            {"type":"test","event":"ignored","name":"c"}
            {"type":"test","event":"started","name":"d"}"#;
        let expected = ["a", "b", "c", "d", "e"].map(String::from).into();
        let passed = Vec::from_iter(parse_results(events, &expected).into_values());
        assert_eq!(passed, [true, false, false, false, false]);
    }

    #[test]
    fn the_panic_message_is_found_in_the_output() {
        let events = r#"{"event":"failed","name":"a","stdout":"log\nthread 'a' panicked at a.rs:1:2:\nlost 3\nmore"}"#;
        let message = panic_message(events, "a");
        assert_eq!(message.as_deref(), Some("a.rs:1:2: lost 3"));
        assert_eq!(panic_message(events, "b"), None);
    }
}
