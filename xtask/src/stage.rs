//! Runs the stages of a test run and counts their results.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e_cluster::files;
use processes::{format_command, kill_tree, tail_file};

use crate::conformance::{Outcome, TestResults};
use crate::{interrupt, target_directory};

/// Timeout for one stage. The long cluster scenarios take more than an hour. Per-test timeouts are
/// set in `.config/nextest.toml`.
const STAGE_TIMEOUT: Duration = Duration::from_secs(3 * 60 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a running stage prints the last line of its log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Number of lines that the summary prints from the end of a failed stage's log.
const LOG_TAIL_LINES: usize = 400;

/// A test run. Each stage writes to its own log.
pub(crate) struct TestRun {
    start: Instant,
    directory: PathBuf,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    passed: usize,
    /// Names of the checks and tests that failed.
    failed: Vec<String>,
    /// Number of skipped tests for each reason.
    skipped: BTreeMap<String, usize>,
    /// Name, duration and success of each finished stage.
    stages: Vec<(String, Duration, bool)>,
    results: TestResults,
}

impl TestRun {
    /// Starts a run whose logs are in `target/NAME`.
    pub(crate) fn new(name: &str) -> Result<Self> {
        let directory = std::path::absolute(target_directory().join(name))?;
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        files::create_dir_all(&directory)?;
        println!("logs are in {}", directory.display());
        Ok(Self::in_directory(directory))
    }

    fn in_directory(directory: PathBuf) -> Self {
        Self { start: Instant::now(), directory, counts: Mutex::default() }
    }

    /// Returns the path of the output file of `stage` with the given extension.
    pub(crate) fn stage_file(&self, stage: &str, extension: &str) -> PathBuf {
        let name = stage.replace(|letter: char| !letter.is_alphanumeric(), "-");
        self.directory.join(name).with_extension(extension)
    }

    /// Runs `command` as a stage and counts it as a single check. Returns whether it passed.
    pub(crate) fn check_command(&self, stage: &str, command: &Command) -> Result<bool> {
        let ok = self.execute(stage, command, "log")?;
        self.record_check(stage, ok);
        Ok(ok)
    }

    /// Runs `function` as a stage and counts it as a single check. Returns whether it passed.
    pub(crate) fn check_fn(&self, stage: &str, function: impl FnOnce() -> Result<()>) -> bool {
        let start = Instant::now();
        let result = function();
        if let Err(error) = &result {
            let _ = fs::write(self.stage_file(stage, "log"), format!("error: {error:#}\n"));
        }
        self.finish_stage(stage, start, result.is_ok());
        self.record_check(stage, result.is_ok());
        result.is_ok()
    }

    /// Runs `command` as a stage without adding to the pass and fail counts. Stdout goes to the
    /// stage's file with the extension `output`.
    pub(crate) fn execute(&self, stage: &str, command: &Command, output: &str) -> Result<bool> {
        interrupt::check()?;
        self.print(&format!("start   {stage}"));
        let log = self.stage_file(stage, "log");
        files::write(&log, format!("$ {}\n", format_command(command)))?;
        let append = |extension| {
            File::options().create(true).append(true).open(self.stage_file(stage, extension))
        };
        let start = Instant::now();
        let mut child = clone_command(command)
            .stdin(Stdio::null())
            .stdout(append(output)?)
            .stderr(append("log")?)
            .spawn()
            .with_context(|| format!("cannot start {}", format_command(command)))?;
        let mut progress = PROGRESS_INTERVAL;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if start.elapsed() > STAGE_TIMEOUT {
                self.print(&format!("timeout {stage}"));
            }
            if start.elapsed() > STAGE_TIMEOUT || interrupt::is_requested() {
                kill_tree(child.id());
                break child.wait()?;
            }
            if start.elapsed() > progress {
                progress += PROGRESS_INTERVAL;
                let line: String = tail_file(&log, 1).trim().chars().take(100).collect();
                self.print(&format!("...     {stage}: {line}"));
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        interrupt::check()?;
        self.finish_stage(stage, start, status.success());
        Ok(status.success())
    }

    /// Records the result of a check that is not a test.
    pub(crate) fn record_check(&self, name: &str, ok: bool) {
        let mut counts = self.counts();
        if ok {
            counts.passed += 1;
        } else {
            counts.failed.push(name.to_owned());
        }
    }

    /// Records the outcome of a test that ran. A flaky test counts as failed, because a race that
    /// loses or leaks a packet once is a fault.
    pub(crate) fn record_test(&self, test: &str, outcome: Outcome) {
        self.record_check(test, outcome == Outcome::Passed);
        if outcome == Outcome::Flaky {
            self.add_failure_reason(test, "flaky: it passed when it was retried");
        }
        self.counts().results.record(test, outcome);
    }

    /// Records a test as skipped.
    pub(crate) fn skip_test(&self, test: &str, reason: &str) {
        self.skip(reason);
        self.counts().results.record(test, Outcome::Skipped);
    }

    /// Appends `reason` to a failed test's line in the summary.
    pub(crate) fn add_failure_reason(&self, test: &str, reason: &str) {
        if let Some(line) = self.counts().failed.iter_mut().find(|line| *line == test) {
            *line = format!("{test}\n    {reason}");
        }
    }

    /// Records a check as skipped.
    pub(crate) fn skip(&self, reason: &str) {
        *self.counts().skipped.entry(reason.to_owned()).or_default() += 1;
    }

    /// Saves the results of the tests for `cargo xtask conformance`. Returns whether every test ran
    /// and passed.
    pub(crate) fn save_results(&self) -> Result<bool> {
        let counts = self.counts();
        counts.results.save()?;
        Ok(counts.failed.is_empty() && counts.skipped.is_empty())
    }

    /// Prints the summary, and fails if a check or a test failed.
    pub(crate) fn finish(&self) -> Result<()> {
        let counts = self.counts();
        for (stage, ..) in counts.stages.iter().filter(|(.., ok)| !ok) {
            let log = self.stage_file(stage, "log");
            println!("\n== {stage}: {}\n{}", log.display(), tail_file(&log, LOG_TAIL_LINES));
        }
        println!("\n== summary");
        for (stage, time, ok) in &counts.stages {
            println!("{}  {:>6.1} s  {stage}", status_label(*ok), time.as_secs_f64());
        }
        println!("{:>14.1} s  total\n", self.start.elapsed().as_secs_f64());
        print!("{}", counts.summary());
        ensure!(counts.failed.is_empty(), "{} failed", counts.failed.len());
        Ok(())
    }

    fn finish_stage(&self, stage: &str, start: Instant, ok: bool) {
        self.print(&format!("{}  {stage}", status_label(ok)));
        self.counts().stages.push((stage.to_owned(), start.elapsed(), ok));
    }

    fn print(&self, line: &str) {
        let seconds = self.start.elapsed().as_secs();
        println!("{:>2}:{:02}  {line}", seconds / 60, seconds % 60);
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Counts {
    fn summary(&self) -> String {
        let failed = self.failed.iter().map(|name| format!("failed: {name}\n"));
        let skipped =
            self.skipped.iter().map(|(reason, count)| format!("{count} skipped: {reason}\n"));
        format!(
            "{}{} passed, {} failed, {} skipped\n",
            failed.chain(skipped).collect::<String>(),
            self.passed,
            self.failed.len(),
            self.skipped.values().sum::<usize>()
        )
    }
}

fn status_label(ok: bool) -> &'static str {
    if ok { "ok    " } else { "FAILED" }
}

fn clone_command(command: &Command) -> Command {
    let mut copy = Command::new(command.get_program());
    copy.args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => copy.env(name, value),
            None => copy.env_remove(name),
        };
    }
    if let Some(directory) = command.get_current_dir() {
        copy.current_dir(directory);
    }
    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stage_captures_output_and_ignores_background_processes() {
        let directory = tempfile::tempdir().expect("a directory");
        let run = TestRun::in_directory(directory.path().to_owned());
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 3000 & echo $!; echo $WORD >&2; exit 3"]).env("WORD", "one");
        assert!(!run.execute("a stage", &command, "out").expect("a shell"));
        let read =
            |extension| fs::read_to_string(run.stage_file("a stage", extension)).expect("a file");
        kill_tree(read("out").trim().parse().expect("a process id"));
        assert!(read("log").ends_with("\none\n"));
    }

    #[test]
    fn a_flaky_test_is_named_and_fails_the_run() {
        let run = TestRun::in_directory(PathBuf::new());
        run.record_test("a", Outcome::Flaky);
        assert!(run.counts().summary().starts_with("failed: a\n    flaky"));
        assert!(run.finish().is_err());
    }

    #[test]
    fn skipped_tests_are_counted_by_reason_and_not_as_passed() {
        let run = TestRun::in_directory(PathBuf::new());
        run.record_test("a", Outcome::Passed);
        run.skip_test("b", "needs root");
        run.skip_test("c", "needs root");
        assert!(run.finish().is_ok());
        run.record_test("d", Outcome::Failed);
        assert_eq!(
            run.counts().summary(),
            "failed: d\n2 skipped: needs root\n1 passed, 1 failed, 2 skipped\n"
        );
        assert!(run.finish().is_err());
    }
}
