//! Runs the deterministic simulation: many seeds to find an invariant violation, or one seed to
//! debug it.
//!
//! ```text
//! getvpn-sim 0..1000        runs these seeds and reports violations
//! getvpn-sim 17 --tell      runs one seed and prints an event trace
//! getvpn-sim 17 --plant SharedSenderId
//! ```

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use e2e::sim::{Coverage, InjectedBug, run, run_traced};

/// Runs a deterministic simulation of key servers and members for each seed.
#[derive(Parser)]
#[command(
    after_help = "Examples:\n  getvpn-sim 0..1000\n  getvpn-sim 17 --tell\n  getvpn-sim 17 --plant SharedSenderId"
)]
struct Arguments {
    /// A seed, or a range of seeds `FROM..TO` that excludes TO
    seeds: String,
    /// Print a trace of the simulated events
    #[arg(long)]
    tell: bool,
    /// Inject this bug into every simulation
    #[arg(long, value_enum)]
    plant: Option<InjectedBug>,
}

fn parse_seed_range(text: &str) -> Option<std::ops::Range<u64>> {
    match text.split_once("..") {
        Some((from, to)) => Some(from.parse().ok()?..to.parse().ok()?),
        None => {
            let seed: u64 = text.parse().ok()?;
            Some(seed..seed.checked_add(1)?)
        }
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let Some(seeds) = parse_seed_range(&arguments.seeds) else {
        eprintln!("`{}` is neither a number nor FROM..TO", arguments.seeds);
        return ExitCode::from(2);
    };
    let (mut coverage, mut simulated, mut violations) =
        (Coverage::default(), Duration::ZERO, 0_u64);
    for seed in seeds {
        let outcome = if arguments.tell {
            run_traced(seed, arguments.plant, |at, description| {
                println!("{:>9.3}  {description}", at.as_secs_f64());
            })
        } else {
            run(seed, arguments.plant)
        };
        match outcome {
            Ok(report) => {
                coverage.merge(&report.coverage);
                simulated += report.simulated;
            }
            Err(violation) => {
                println!("{violation}");
                violations += 1;
            }
        }
    }
    println!(
        "{:.2} hours simulated, {violations} broken",
        simulated.as_secs_f64() / 3600.0
    );
    for (description, count) in coverage.counts() {
        println!("{count:>10}  {description}");
    }
    ExitCode::from(u8::from(violations > 0))
}
