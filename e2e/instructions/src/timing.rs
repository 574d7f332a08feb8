//! Measures the wall-clock time of the packet path cases in nanoseconds.
//!
//! Results depend on the machine and its load, so they are comparable only within a run. No check
//! enforces them.

use std::time::{Duration, Instant};

use instructions::{Case, packet_path};

/// The number of rounds. Each round times every case once, so that drift in machine speed affects
/// all cases equally.
const ROUNDS: usize = 100;
/// The minimum run time of a case per round. It is short so that some rounds see no interference
/// from other processes.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// The number of iterations between clock reads, large enough to make the cost of reading the clock
/// negligible.
const ITERATIONS_PER_CLOCK_READ: u64 = 100;

/// A prepared case and its nanoseconds per packet in each round.
struct TimedCase {
    work: Box<dyn FnMut()>,
    case: Case,
    rounds: Vec<f64>,
}

impl TimedCase {
    fn run(&mut self) {
        let mut packets = 0;
        let start = Instant::now();
        let elapsed = loop {
            for _ in 0..ITERATIONS_PER_CLOCK_READ {
                (self.work)();
            }
            packets += ITERATIONS_PER_CLOCK_READ * self.case.units_per_iteration;
            let elapsed = start.elapsed();
            if elapsed >= TIME_SLICE {
                break elapsed;
            }
        };
        self.rounds.push(elapsed.as_nanos() as f64 / packets as f64);
    }
}

/// Times all cases of the packet path and prints a table.
pub(crate) fn print() {
    let mut cases: Vec<TimedCase> = packet_path::cases()
        .into_iter()
        .map(|case| TimedCase { work: (case.prepare)(), case, rounds: Vec::new() })
        .collect();
    for _ in 0..ROUNDS {
        cases.iter_mut().for_each(TimedCase::run);
    }
    let results: Vec<(&str, f64)> =
        cases.into_iter().map(|timed| (timed.case.name, fastest_round(&timed.rounds))).collect();
    println!("{}", row("case", "ns per packet", "more than bare"));
    for &(name, nanoseconds) in &results {
        let overhead = find_baseline(&results, name)
            .map_or_else(|| "-".to_owned(), |baseline| format!("{:+.1}", nanoseconds - baseline));
        println!("{}", row(name, &format!("{nanoseconds:.1}"), &overhead));
    }
}

fn row(case: &str, nanoseconds: &str, overhead: &str) -> String {
    format!("{case:<40} {nanoseconds:>13} {overhead:>14}")
}

/// Returns the fastest round, because interference from other processes can only add time.
fn fastest_round(rounds: &[f64]) -> f64 {
    rounds.iter().copied().fold(f64::INFINITY, f64::min)
}

/// Returns the time of the baseline case for `name`, for example of `seal-batch-bare` for
/// `seal-batch-...`.
fn find_baseline(results: &[(&str, f64)], name: &str) -> Option<f64> {
    results.iter().find_map(|&(other, nanoseconds)| {
        let kind = other.strip_suffix("bare")?;
        (other != name && name.starts_with(kind)).then_some(nanoseconds)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_outlier_round_is_ignored() {
        assert_eq!(fastest_round(&[5.0, 900.0, 4.0, 6.0]), 4.0);
    }

    #[test]
    fn case_is_compared_with_matching_baseline() {
        let results = [
            ("seal-batch-bare", 1.0),
            ("seal-and-open-batch-bare", 2.0),
            ("seal-and-open-batch-pseudotime", 3.0),
            ("replay-check-and-accept", 4.0),
        ];
        let found = results.map(|(name, _)| find_baseline(&results, name));
        assert_eq!(found, [None, None, Some(2.0), None]);
    }
}
