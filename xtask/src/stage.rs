//! One command of a longer run: announced, timed, ended when it hangs, its outcome counted.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, IsTerminal as _, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use processes::shown;

use crate::ahead::{Ahead, Outcome};
use crate::conformance::Recorder;
use crate::interrupt;
use crate::time_limit::{Guard, LIMIT};

/// How long the output of a process that has ended is still read. Only who leaves something behind that holds it open makes us
/// wait; a busy machine may need a moment for the last lines.
const AFTERWARDS: Duration = Duration::from_secs(5);
/// How many of its last error lines are repeated in the summary when a stage fails.
const REPEATED: usize = 12;

/// What test programs report.
#[derive(Default)]
struct Counts {
    passed: u64,
    failed: u64,
    /// The lines about tests that failed.
    lost: Vec<String>,
}

impl Counts {
    fn line(&mut self, line: &str) {
        if line.starts_with("test ") && line.ends_with(" ... FAILED") {
            self.lost.push(line.to_owned());
        }
        if let Some((passed, failed, _)) = parse_result(line) {
            self.passed += passed;
            self.failed += failed;
        }
    }
}

/// Counts of a whole run.
#[derive(Debug)]
pub(crate) struct Tally {
    start: Instant,
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    times: Vec<(String, Duration, bool)>,
    /// What is worth repeating of stages that failed: the name of the stage and lines it wrote.
    failures: Vec<(String, Vec<String>)>,
    recorder: Recorder,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            passed: 0,
            failed: 0,
            times: Vec::new(),
            failures: Vec::new(),
            recorder: Recorder::default(),
        }
    }
}

impl Tally {
    /// Runs a check that passes or fails as a whole.
    pub(crate) fn check(&mut self, name: &str, command: &mut Command) -> Result<bool> {
        let ok = self.execute(name, command, |_| {})?;
        self.count(u64::from(ok), u64::from(!ok));
        Ok(ok)
    }

    /// Runs a check that is a function of this program.
    pub(crate) fn call(&mut self, name: &str, act: impl FnOnce() -> Result<()>) {
        println!("\n== {name} ({})", self.elapsed());
        let start = Instant::now();
        let outcome = act();
        if let Err(error) = &outcome {
            eprintln!("error: {error:#}");
            self.failures
                .push((name.to_owned(), vec![format!("{error:#}")]));
        }
        self.times
            .push((name.to_owned(), start.elapsed(), outcome.is_ok()));
        self.count(u64::from(outcome.is_ok()), u64::from(outcome.is_err()));
    }

    /// Runs `cargo test` and adds up what each of its test programs reports.
    pub(crate) fn cargo_test(&mut self, name: &str, command: &mut Command) -> Result<bool> {
        let mut counts = Counts::default();
        let mut recorder = std::mem::take(&mut self.recorder);
        let ok = self.execute(name, command, |line| {
            recorder.line(line);
            counts.line(line);
        })?;
        self.recorder = recorder;
        self.add_up(name, ok, counts)?;
        Ok(ok)
    }

    /// Waits for a `cargo test` that was begun beside other stages, shows what it wrote and adds it up.
    pub(crate) fn cargo_test_ahead(&mut self, name: &str, begun: Ahead) -> Result<()> {
        println!("\n== {name}, begun earlier ({})", self.elapsed());
        let Outcome { ok, took, text } = begun.finish()?;
        let mut counts = Counts::default();
        for line in text.lines() {
            println!("{line}");
            self.recorder.line(line);
            counts.line(line);
        }
        self.times.push((name.to_owned(), took, ok));
        self.add_up(name, ok, counts)
    }

    /// Waits for a check that was begun beside other stages, and shows what it wrote.
    pub(crate) fn check_ahead(&mut self, name: &str, begun: Ahead) -> Result<()> {
        println!("\n== {name}, begun earlier ({})", self.elapsed());
        let Outcome { ok, took, text } = begun.finish()?;
        print!("{text}");
        self.times.push((name.to_owned(), took, ok));
        if !ok {
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            let last = lines.split_off(lines.len().saturating_sub(REPEATED));
            self.failures.push((name.to_owned(), last));
        }
        self.count(u64::from(ok), u64::from(!ok));
        Ok(())
    }

    fn add_up(&mut self, name: &str, ok: bool, mut counts: Counts) -> Result<()> {
        self.recorder.save()?;
        if !counts.lost.is_empty() {
            self.failures.push((name.to_owned(), counts.lost));
        }
        // A test program that dies, or does not build, reports no failed test of its own.
        if !ok && counts.failed == 0 {
            counts.failed = 1;
        }
        self.count(counts.passed, counts.failed);
        Ok(())
    }

    /// Prints what each stage took, why stages failed, and the closing line. The reasons stand far above already, but of a
    /// long run often only the end is kept.
    pub(crate) fn report(&self) {
        println!("\n== summary");
        for (name, time, ok) in &self.times {
            let verdict = if *ok { "ok    " } else { "FAILED" };
            println!("{verdict}  {:>6.1} s  {name}", time.as_secs_f64());
        }
        println!("{:>16.1} s  in all", self.start.elapsed().as_secs_f64());
        for (name, lines) in &self.failures {
            println!("\n== failed: {name}");
            for line in lines {
                println!("{line}");
            }
        }
        println!("\n{} passed, {} failed", self.passed, self.failed);
    }

    /// How far into the run this is.
    fn elapsed(&self) -> String {
        let seconds = self.start.elapsed().as_secs();
        format!("after {}:{:02} min", seconds / 60, seconds % 60)
    }

    fn count(&mut self, passed: u64, failed: u64) {
        self.passed += passed;
        self.failed += failed;
    }

    fn execute(
        &mut self,
        name: &str,
        command: &mut Command,
        mut on_line: impl FnMut(&str),
    ) -> Result<bool> {
        interrupt::check()?;
        println!("\n== {name} ({})\n$ {}", self.elapsed(), shown(command));
        std::io::stdout().flush()?;
        let start = Instant::now();
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        // On a terminal, what runs draws its progress there itself.
        if !std::io::stderr().is_terminal() {
            command.stderr(Stdio::piped());
        }
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot start {}", shown(command)))?;
        let errors = child.stderr.take().map(lines_of).map(pass_on);
        let guard = Guard::new(child.id(), LIMIT, interrupt::requested);
        if let Some(output) = child.stdout.take() {
            let lines = lines_of(output);
            while let Some(line) = next_line(&lines, &mut child)? {
                println!("{line}");
                on_line(&line);
            }
        }
        let mut ok = child.wait()?.success();
        let late = guard.ended_it();
        interrupt::check()?;
        if late {
            eprintln!(
                "error: {name}: ended after {} minutes; its last lines above say what it was waiting for",
                LIMIT.as_secs() / 60
            );
            ok = false;
        }
        self.times.push((name.to_owned(), start.elapsed(), ok));
        if let (false, Some(errors)) = (ok, errors) {
            let lines = errors.recv_timeout(2 * AFTERWARDS).unwrap_or_default();
            self.failures.push((name.to_owned(), lines.into()));
        }
        Ok(ok)
    }
}

/// Writes error lines on as they come. Once there are no more, answers the first panic, which the others often follow from, and
/// the last lines.
fn pass_on(lines: mpsc::Receiver<String>) -> mpsc::Receiver<VecDeque<String>> {
    let (sender, last_lines) = mpsc::channel();
    std::thread::spawn(move || {
        let (mut first, mut last) = (VecDeque::new(), VecDeque::new());
        for line in lines {
            eprintln!("{line}");
            if first.len() < REPEATED && (!first.is_empty() || line.contains(" panicked at ")) {
                first.push_back(line);
                continue;
            }
            if last.len() == REPEATED {
                last.pop_front();
            }
            last.push_back(line);
        }
        first.append(&mut last);
        let _ = sender.send(first);
    });
    last_lines
}

/// Reads lines on a thread of its own. A program that a test left behind may hold the output open for ever, so nobody may
/// wait for its end.
fn lines_of(output: impl std::io::Read + Send + 'static) -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines() {
            let Ok(line) = line else { return };
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    lines
}

/// The next line; none when the output has ended, or when the process has and nothing came for a moment.
fn next_line(lines: &mpsc::Receiver<String>, child: &mut Child) -> Result<Option<String>> {
    loop {
        match lines.recv_timeout(AFTERWARDS) {
            Ok(line) => return Ok(Some(line)),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            Err(RecvTimeoutError::Timeout) => {
                if child.try_wait()?.is_some() {
                    return Ok(None);
                }
            }
        }
    }
}

/// `(passed, failed, ignored)` of a line such as `test result: ok. 3 passed; 0 failed; 1 ignored; …`.
fn parse_result(line: &str) -> Option<(u64, u64, u64)> {
    let counts = line.strip_prefix("test result: ")?.split_once(". ")?.1;
    let number = |word: &str| {
        counts
            .split("; ")
            .find_map(|part| part.strip_suffix(word)?.trim().parse().ok())
    };
    Some((number("passed")?, number("failed")?, number("ignored")?))
}

#[cfg(test)]
mod self_tests {
    use super::*;

    #[test]
    fn a_result_line_of_the_test_runner_is_counted() {
        let line = "test result: FAILED. 12 passed; 3 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.1s";
        assert_eq!(parse_result(line), Some((12, 3, 1)));
        assert_eq!(parse_result("test wire::round_trip ... ok"), None);
    }

    #[test]
    fn what_hangs_is_ended_with_all_that_it_started() {
        let mut child = Command::new("sh")
            .args(["-c", "sleep 600 & echo $!; wait"])
            .stdout(Stdio::piped())
            .spawn()
            .expect("a shell");
        let mut line = String::new();
        let output = child.stdout.take().expect("its output");
        let mut output = BufReader::new(output);
        output.read_line(&mut line).expect("a line");
        let guard = Guard::new(child.id(), Duration::from_millis(1), || false);
        // The pipe closes only when the sleeper is gone as well.
        assert_eq!(output.read_line(&mut line).expect("the end"), 0);
        assert!(!child.wait().expect("its end").success());
        assert!(guard.ended_it());
    }

    #[test]
    fn what_runs_is_ended_when_the_user_wants_an_end_and_is_not_called_late() {
        let mut child = Command::new("sleep").arg("600").spawn().expect("sleep");
        let guard = Guard::new(child.id(), LIMIT, || true);
        assert!(!child.wait().expect("its end").success());
        assert!(!guard.ended_it());
    }

    #[test]
    fn what_is_left_behind_with_the_output_does_not_hold_up_the_rest() {
        let mut tally = Tally::default();
        let begun = Instant::now();
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 60 & echo $!"]);
        let mut line = String::new();
        let ok = tally
            .execute("leaves something", &mut command, |said| {
                line = said.to_owned()
            })
            .expect("a shell");
        assert!(ok && begun.elapsed() < Duration::from_secs(30));
        processes::kill_tree(line.parse().expect("its process id"));
    }

    #[test]
    fn a_run_that_dies_without_a_result_counts_as_failed() {
        let mut tally = Tally::default();
        let ok = tally
            .cargo_test("dies", Command::new("false").args(["--no-result"]))
            .expect("`false` exists");
        assert!(!ok);
        assert_eq!((tally.passed, tally.failed), (0, 1));
    }

    #[test]
    fn the_first_panic_is_kept_however_much_follows() {
        let (sender, lines) = mpsc::channel();
        let panic = ["thread 'one' panicked at a.rs:1:1:", "the cause"];
        let all = ["building"].into_iter().chain(panic).chain(["more"; 100]);
        for line in all {
            sender.send(line.to_owned()).expect("a receiver");
        }
        drop(sender);
        let kept = Vec::from(pass_on(lines).recv().expect("the end"));
        assert_eq!(kept[..2], panic);
    }

    #[test]
    fn the_last_lines_of_many_are_kept() {
        let (sender, lines) = mpsc::channel();
        for number in 0..3 * REPEATED {
            sender.send(format!("line {number}")).expect("a receiver");
        }
        drop(sender);
        let last = pass_on(lines).recv().expect("the end");
        assert_eq!(last.len(), REPEATED);
        assert_eq!(
            last.back().map(String::as_str),
            Some(format!("line {}", 3 * REPEATED - 1).as_str())
        );
    }
}
