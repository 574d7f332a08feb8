//! Progress output for `lab up`: a spinner on a terminal, plain lines otherwise, or nothing.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

enum OutputMode {
    Terminal,
    Lines,
    Silent,
}

/// A progress reporter that prints each completed step with its duration.
pub struct Progress {
    output: OutputMode,
    start: Instant,
    step: Option<(Instant, String, ProgressBar)>,
}

impl Progress {
    /// Creates a reporter that writes to stderr, with a spinner if stderr is a terminal.
    pub fn with_stderr_output() -> Self {
        let terminal = std::io::stderr().is_terminal();
        Self::new(if terminal { OutputMode::Terminal } else { OutputMode::Lines })
    }

    /// Creates a reporter that prints nothing.
    pub fn silent() -> Self {
        Self::new(OutputMode::Silent)
    }

    fn new(output: OutputMode) -> Self {
        Self { output, start: Instant::now(), step: None }
    }

    pub fn begin_step(&mut self, step: &str) {
        let bar = match self.output {
            OutputMode::Terminal => ProgressBar::new_spinner(),
            OutputMode::Lines | OutputMode::Silent => ProgressBar::hidden(),
        };
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} {elapsed}") {
            bar.set_style(style);
        }
        bar.set_message(step.to_owned());
        bar.enable_steady_tick(Duration::from_millis(100));
        self.step = Some((Instant::now(), step.to_owned(), bar));
    }

    /// Updates the spinner text of the current step.
    pub fn update_step_text(&self, so_far: &str) {
        if let Some((_, step, bar)) = &self.step {
            bar.set_message(format!("{step} {so_far}"));
        }
    }

    /// Completes the current step and prints its result.
    pub fn finish_step(&mut self, result: &str) {
        let Some((start, step, bar)) = self.step.take() else {
            return;
        };
        bar.finish_and_clear();
        let seconds = start.elapsed().as_secs_f64();
        self.print_line(&format!("ok    {step} {result} ({seconds:.1} s)"));
    }

    /// Marks the current step as failed. The caller prints the error.
    pub fn fail_step(&mut self) {
        if let Some((_, step, bar)) = self.step.take() {
            bar.finish_and_clear();
            self.print_line(&format!("fail  {step}"));
        }
    }

    /// Prints a line that is not tied to a step.
    pub fn print_line(&self, text: &str) {
        if !matches!(self.output, OutputMode::Silent) {
            // Ignore write errors, because progress output is irrelevant once stderr is closed.
            let _ = writeln!(std::io::stderr(), "{text}");
        }
    }

    /// Returns the time since this reporter was created.
    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }
}
