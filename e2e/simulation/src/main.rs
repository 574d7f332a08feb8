//! Runs the simulation: many seeds to find an invariant violation, or one seed to debug it.

use std::num::ParseIntError;
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use simulation::{InjectedBug, run_seeds, run_traced};

/// Runs a deterministic simulation of key servers and members for each seed.
#[derive(Parser)]
#[command(
    after_help = "Examples:\n  getvpn-sim --minutes 10\n  getvpn-sim 0..1000\n  getvpn-sim 17 --trace\n  getvpn-sim 17 --plant SharedSenderId"
)]
struct Arguments {
    /// A seed, or a range `FROM..TO` that excludes TO; by default the seeds start at a random number
    #[arg(value_parser = parse_seeds, required_unless_present = "minutes")]
    seeds: Option<Range<u64>>,
    /// Stop after this many minutes
    #[arg(long)]
    minutes: Option<u32>,
    /// Print the events of the first seed
    #[arg(long, alias = "tell")]
    trace: bool,
    /// Inject this bug into every simulation
    #[arg(long, value_enum)]
    plant: Option<InjectedBug>,
}

fn parse_seeds(text: &str) -> Result<Range<u64>, ParseIntError> {
    match text.split_once("..") {
        Some((from, to)) => Ok(from.parse()?..to.parse()?),
        None => text.parse().map(|seed: u64| seed..seed.saturating_add(1)),
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let fresh = || u64::from_be_bytes(runtime::entropy::bytes()) >> 24..u64::MAX;
    let seeds = arguments.seeds.unwrap_or_else(fresh);
    if arguments.trace {
        let print = |at: Duration, event: &str| println!("{:>9.3}  {event}", at.as_secs_f64());
        let result = run_traced(seeds.start, arguments.plant, print);
        return ExitCode::from(u8::from(
            result.inspect_err(|violation| println!("{violation}")).is_err(),
        ));
    }
    println!("starting at seed {}", seeds.start);
    let deadline =
        arguments.minutes.map(|minutes| Instant::now() + Duration::from_secs(60) * minutes);
    let seeds = seeds.take_while(|_| deadline.is_none_or(|deadline| Instant::now() < deadline));
    let summary = run_seeds(seeds, arguments.plant);
    println!("{summary}");
    ExitCode::from(u8::from(!summary.failures.is_empty()))
}
