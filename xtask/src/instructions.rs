//! `cargo xtask instructions`: detects regressions in the instruction count per packet, message and
//! registration.
//!
//! The counts come from callgrind, so they do not depend on system load. Each case runs with two
//! iteration counts, and taking the difference cancels out the setup cost. A case may exceed its
//! baseline in `docs/benchmarks/instructions.tsv` by [`TOLERANCE`]. The baseline uses the test
//! build, because a separate release build would take minutes and show the same regressions.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::{programs, root, target_directory, workspace};

/// Options of `cargo xtask instructions`.
#[derive(clap::Args, Default)]
pub(crate) struct Arguments {
    /// Save this run's counts as the new baseline
    #[arg(long)]
    update: bool,
    /// Measure the optimised build that users run, without comparing against the baseline
    #[arg(long, conflicts_with = "update")]
    release: bool,
    /// Instead of counting instructions, show nanoseconds per packet on this host, broken down by
    /// feature
    #[arg(long, conflicts_with = "update")]
    time: bool,
}

const BASELINE_PATH: &str = "docs/benchmarks/instructions.tsv";
const BASELINE_HEADER: &str = "# Instructions (callgrind). Written by `cargo xtask instructions --update`.\n\
                    # case\tinstructions\tof one\n";
/// Fraction by which an instruction count may exceed its baseline.
const TOLERANCE: f64 = 0.03;
/// Iteration counts for the two runs of a cheap case. Cases that take millions of instructions use
/// `EXPENSIVE_ITERATIONS`.
const CHEAP_ITERATIONS: (u64, u64) = (200, 1200);
const EXPENSIVE_ITERATIONS: (u64, u64) = (2, 12);

struct Measurement {
    name: String,
    unit: String,
    instructions: f64,
}

/// Measures all cases and fails if any exceeds its baseline by more than the tolerance. With
/// `--time`, only prints per-packet timings.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let program = build(arguments.release || arguments.time)?;
    if arguments.time {
        let failure = format!("{} time failed", program.display());
        return programs::run_in_foreground(Command::new(&program).arg("time"), &failure);
    }
    programs::require(&["valgrind"], "xtask/setup --tests")?;
    let measurements = measure_all(&program)?;
    if arguments.release {
        for measurement in &measurements {
            println!("{:<40} {:>12.1}", measurement.name, measurement.instructions);
        }
        return Ok(());
    }
    let path = root().join(BASELINE_PATH);
    if arguments.update {
        write_baseline(&path, &measurements)?;
        println!("{BASELINE_PATH} written");
        return Ok(());
    }
    let baseline = read_baseline(&path)?;
    let mut regressions = Vec::new();
    for measurement in &measurements {
        let name = &measurement.name;
        let instructions = measurement.instructions;
        let expected =
            baseline.iter().find(|measurement| measurement.name == *name).ok_or_else(|| {
                anyhow!("{BASELINE_PATH} has no baseline for {name}: run with --update")
            })?;
        let change = instructions / expected.instructions - 1.0;
        println!("{name:<40} {instructions:>12.1}  {:>+6.2} %", change * 100.0);
        if change > TOLERANCE {
            regressions.push(format!(
                "{name}: {instructions:.1} instructions, {:.1} before",
                expected.instructions
            ));
        }
    }
    ensure!(
        regressions.is_empty(),
        "instruction counts exceed the baseline in {BASELINE_PATH}; fix the regression, or run with --update and justify it in the commit message:\n  {}",
        regressions.join("\n  ")
    );
    Ok(())
}

/// Builds the `instructions` benchmark binary and returns its path. Uses the release profile if
/// `optimised`, and the test build otherwise.
fn build(optimised: bool) -> Result<PathBuf> {
    if !optimised {
        workspace::build(&["instructions"])?;
        return Ok(workspace::dev_bin_dir().join("instructions"));
    }
    let arguments = ["build", "--release", "--locked", "-p", "instructions"];
    programs::run_in_foreground(
        workspace::cargo().args(arguments),
        "failed to build the `instructions` benchmark",
    )?;
    Ok(target_directory().join("release/instructions"))
}

fn measure_all(program: &Path) -> Result<Vec<Measurement>> {
    let list = Command::new(program).arg("list").output()?;
    ensure!(list.status.success(), "{} list failed", program.display());
    String::from_utf8(list.stdout)?
        .lines()
        .map(|line| {
            let mut fields = line.split('\t');
            let (Some(name), Some(unit), Some(units)) =
                (fields.next(), fields.next(), fields.next())
            else {
                bail!("unexpected line of `instructions list`: {line:?}");
            };
            let units: u64 = units.parse()?;
            let (few, many) = if unit.starts_with("registration") || unit.starts_with("rekey") {
                EXPENSIVE_ITERATIONS
            } else {
                CHEAP_ITERATIONS
            };
            let difference = callgrind(program, name, many)?
                .checked_sub(callgrind(program, name, few)?)
                .with_context(|| format!("{name}: more iterations took fewer instructions"))?;
            Ok(Measurement {
                name: name.to_owned(),
                unit: unit.to_owned(),
                instructions: difference as f64 / ((many - few) * units) as f64,
            })
        })
        .collect()
}

/// Runs `case` under callgrind and returns the total instruction count.
fn callgrind(program: &Path, case: &str, iterations: u64) -> Result<u64> {
    let out: PathBuf = target_directory().join(format!("callgrind.{case}.{iterations}"));
    // Limit CPU time instead of elapsed time, because the machine may be busy.
    let run = Command::new("prlimit")
        .args(["--cpu=300", "valgrind", "--tool=callgrind", "--quiet"])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(program)
        .args([case, &iterations.to_string()])
        .output()
        .context("cannot start prlimit")?;
    ensure!(
        run.status.success(),
        "{case} failed under valgrind ({}):\n{}",
        run.status,
        String::from_utf8_lossy(&run.stderr)
    );
    let text = std::fs::read_to_string(&out)?;
    std::fs::remove_file(&out)?;
    parse_total(&text)
        .with_context(|| format!("callgrind output for {case} has no instruction total"))
}

/// Parses the instruction total from a callgrind file's `totals:` line, falling back to `summary:`.
fn parse_total(text: &str) -> Option<u64> {
    ["totals: ", "summary: "]
        .iter()
        .find_map(|key| text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok()))
}

fn read_baseline(path: &Path) -> Result<Vec<Measurement>> {
    let text = std::fs::read_to_string(path)
        .with_context(|| format!("cannot read {BASELINE_PATH}: run with --update"))?;
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| {
            let mut fields = line.split('\t');
            let measurement = (|| {
                Some(Measurement {
                    name: fields.next()?.to_owned(),
                    instructions: fields.next()?.parse().ok()?,
                    unit: fields.next()?.to_owned(),
                })
            })();
            measurement.with_context(|| format!("{BASELINE_PATH}: unexpected line {line:?}"))
        })
        .collect()
}

fn write_baseline(path: &Path, measurements: &[Measurement]) -> Result<()> {
    let row = |it: &Measurement| format!("{}\t{:.1}\t{}\n", it.name, it.instructions, it.unit);
    let rows: String = measurements.iter().map(row).collect();
    std::fs::write(path, format!("{BASELINE_HEADER}{rows}"))
        .with_context(|| format!("cannot write {BASELINE_PATH}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reading the baseline is sufficient, because every `cargo xtask test` checks it against fresh
    /// counts.
    // GET VPN row 85
    #[test]
    fn multicast_rekey_cost_is_independent_of_member_count() {
        let measurements = read_baseline(&crate::root().join(BASELINE_PATH)).expect("baseline");
        let cost = |name: &str| {
            let measurement = measurements.iter().find(|measurement| measurement.name == name);
            measurement.expect("a case of that name").instructions
        };
        let one = cost("multicast-rekey-to-1-member");
        let many = cost("multicast-rekey-to-5000-members");
        let difference = (many - one).abs();
        assert!(difference < one * 0.2, "{one} and {many} instructions");
    }

    #[test]
    fn parses_callgrind_total() {
        assert_eq!(
            parse_total("version: 1\nevents: Ir\nsummary: 7\n\nfn=(1)\ntotals: 1234\n"),
            Some(1234)
        );
        assert_eq!(parse_total("summary: 7\n"), Some(7));
        assert_eq!(parse_total("fn=(1)\n"), None);
    }
}
