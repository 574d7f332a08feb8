//! `cargo xtask instructions`: what a packet, a message and a registration cost, against what they
//! cost before.
//!
//! callgrind counts instructions, so the figures are the same on a busy machine. Each case runs
//! with two numbers of repetitions; the difference holds nothing of its preparation. The figures to
//! hold are in `docs/benchmarks/instructions.tsv`; a case may cost [`SLACK`] more than there. They
//! are those of the programs that the tests use: a second build of everything would take minutes to
//! say the same, that something got dearer.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::{programs, root, target_directory, workspace};

/// Options of `cargo xtask instructions`.
#[derive(clap::Args, Default)]
pub(crate) struct Arguments {
    /// Write the figures of this run as those to hold from now on
    #[arg(long)]
    update: bool,
    /// Count in optimised programs and compare with nothing: these are the figures that users get
    #[arg(long, conflicts_with = "update")]
    release: bool,
    /// Show instead how many nanoseconds a packet takes on this machine, and how many of them each
    /// feature
    #[arg(long, conflicts_with = "update")]
    time: bool,
}

const PAGE: &str = "docs/benchmarks/instructions.tsv";
const HEAD: &str = "# Instructions (callgrind). Written by `cargo xtask instructions --update`.\n\
                    # case\tinstructions\tof one\n";
/// Share by which a case may cost more than its figure.
const SLACK: f64 = 0.03;
/// Repetitions of the two runs of a cheap case, and of one that takes millions of instructions.
const CHEAP: (u64, u64) = (200, 1200);
const DEAR: (u64, u64) = (2, 12);

struct Figure {
    name: String,
    unit: String,
    instructions: f64,
}

/// Counts all cases; fails when one costs more than it may. With `--time` only shows how long
/// packets take.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let program = build(arguments.release || arguments.time)?;
    if arguments.time {
        let failure = format!("{} time failed", program.display());
        return programs::run_shown(Command::new(&program).arg("time"), &failure);
    }
    let figures = count(&program)?;
    if arguments.release {
        for figure in &figures {
            println!("{:<40} {:>12.1}", figure.name, figure.instructions);
        }
        return Ok(());
    }
    let page = root().join(PAGE);
    if arguments.update {
        write(&page, &figures)?;
        println!("{PAGE} written");
        return Ok(());
    }
    let held = read(&page)?;
    let mut dearer = Vec::new();
    for figure in &figures {
        let (name, instructions) = (&figure.name, figure.instructions);
        let known = held
            .iter()
            .find(|figure| figure.name == *name)
            .ok_or_else(|| anyhow!("{PAGE} has no figure for {name}: run with --update"))?;
        let change = instructions / known.instructions - 1.0;
        println!(
            "{name:<40} {instructions:>12.1}  {:>+6.2} %",
            change * 100.0
        );
        if change > SLACK {
            dearer.push(format!(
                "{name}: {instructions:.1} instructions, {:.1} before",
                known.instructions
            ));
        }
    }
    ensure!(
        dearer.is_empty(),
        "dearer than {PAGE} allows; make it cheaper, or run with --update and say in the commit why it is worth it:\n  {}",
        dearer.join("\n  ")
    );
    Ok(())
}

/// The program that does the cases: as tests have built it, or optimised, as `cargo xtask bench`
/// builds what it measures.
fn build(optimised: bool) -> Result<PathBuf> {
    if !optimised {
        workspace::build()?;
        return Ok(workspace::development_directory().join("instructions"));
    }
    let arguments = ["build", "--release", "--locked", "-p", "instructions"];
    programs::run_shown(workspace::cargo().args(arguments), "the cases do not build")?;
    Ok(target_directory().join("release/instructions"))
}

fn count(program: &Path) -> Result<Vec<Figure>> {
    let list = Command::new(program).arg("list").output()?;
    ensure!(list.status.success(), "{} list failed", program.display());
    String::from_utf8(list.stdout)?
        .lines()
        .map(|line| {
            let mut words = line.split('\t');
            let (Some(name), Some(unit), Some(units)) = (words.next(), words.next(), words.next())
            else {
                bail!("unexpected line of `instructions list`: {line:?}");
            };
            let units: u64 = units.parse()?;
            let (few, many) = if unit.starts_with("registration") || unit.starts_with("rekey") {
                DEAR
            } else {
                CHEAP
            };
            let difference = callgrind(program, name, many)?
                .checked_sub(callgrind(program, name, few)?)
                .with_context(|| format!("{name}: more repetitions took fewer instructions"))?;
            Ok(Figure {
                name: name.to_owned(),
                unit: unit.to_owned(),
                instructions: difference as f64 / ((many - few) * units) as f64,
            })
        })
        .collect()
}

/// Instructions of a whole run.
fn callgrind(program: &Path, case: &str, times: u64) -> Result<u64> {
    let out: PathBuf = target_directory().join(format!("callgrind.{case}.{times}"));
    let run = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet"])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(program)
        .args([case, &times.to_string()])
        .output()
        .context("cannot start valgrind (xtask/setup --tests installs it)")?;
    ensure!(
        run.status.success(),
        "{case} failed under valgrind:\n{}",
        String::from_utf8_lossy(&run.stderr)
    );
    let text = std::fs::read_to_string(&out)?;
    std::fs::remove_file(&out)?;
    total(&text).with_context(|| format!("no total in what callgrind wrote about {case}"))
}

/// The total of a callgrind file: its line `totals:`, or `summary:` where there is none.
fn total(text: &str) -> Option<u64> {
    ["totals: ", "summary: "].iter().find_map(|key| {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
    })
}

fn read(page: &Path) -> Result<Vec<Figure>> {
    let text = std::fs::read_to_string(page)
        .with_context(|| format!("cannot read {PAGE}: run with --update"))?;
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| {
            let mut words = line.split('\t');
            let figure = (|| {
                Some(Figure {
                    name: words.next()?.to_owned(),
                    instructions: words.next()?.parse().ok()?,
                    unit: words.next()?.to_owned(),
                })
            })();
            figure.with_context(|| format!("{PAGE}: unexpected line {line:?}"))
        })
        .collect()
}

fn write(page: &Path, figures: &[Figure]) -> Result<()> {
    let row = |it: &Figure| format!("{}\t{:.1}\t{}\n", it.name, it.instructions, it.unit);
    let rows: String = figures.iter().map(row).collect();
    std::fs::write(page, format!("{HEAD}{rows}")).with_context(|| format!("cannot write {PAGE}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The figures on the page are counted again by every `cargo xtask test`.
    // GET VPN row 85
    #[test]
    fn a_multicast_rekey_costs_the_key_server_as_much_for_one_member_as_for_five_thousand() {
        let figures = read(&crate::root().join(PAGE)).expect("figures");
        let cost = |name: &str| {
            let figure = figures.iter().find(|figure| figure.name == name);
            figure.expect("a case of that name").instructions
        };
        let one = cost("multicast-rekey-to-1-member");
        let many = cost("multicast-rekey-to-5000-members");
        let difference = (many - one).abs();
        assert!(difference < one * 0.2, "{one} and {many} instructions");
    }

    #[test]
    fn the_total_is_read_from_what_callgrind_writes() {
        assert_eq!(
            total("version: 1\nevents: Ir\nsummary: 7\n\nfn=(1)\ntotals: 1234\n"),
            Some(1234)
        );
        assert_eq!(total("summary: 7\n"), Some(7));
        assert_eq!(total("fn=(1)\n"), None);
    }
}
