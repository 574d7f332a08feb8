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
const SLICE: Duration = Duration::from_millis(10);
/// The number of iterations between clock reads, large enough to make the cost of reading the clock
/// negligible.
const CALLS: u64 = 100;

/// A prepared case and its nanoseconds per packet in each round.
struct Timed {
    work: Box<dyn FnMut()>,
    case: Case,
    rounds: Vec<f64>,
}

impl Timed {
    fn run(&mut self) {
        let mut packets = 0;
        let start = Instant::now();
        let took = loop {
            for _ in 0..CALLS {
                (self.work)();
            }
            packets += CALLS * self.case.units;
            let took = start.elapsed();
            if took >= SLICE {
                break took;
            }
        };
        self.rounds.push(took.as_nanos() as f64 / packets as f64);
    }
}

/// Times all cases of the packet path and prints a table.
pub(crate) fn print() {
    let mut all: Vec<Timed> = packet_path::cases()
        .into_iter()
        .map(|case| Timed {
            work: (case.prepare)(),
            case,
            rounds: Vec::new(),
        })
        .collect();
    for _ in 0..ROUNDS {
        all.iter_mut().for_each(Timed::run);
    }
    let figures: Vec<(&str, f64)> = all
        .into_iter()
        .map(|timed| (timed.case.name, least(&timed.rounds)))
        .collect();
    println!("{}", row("case", "ns per packet", "more than bare"));
    for &(name, nanoseconds) in &figures {
        let more = bare(&figures, name).map_or_else(
            || "-".to_owned(),
            |bare| format!("{:+.1}", nanoseconds - bare),
        );
        println!("{}", row(name, &format!("{nanoseconds:.1}"), &more));
    }
}

fn row(case: &str, nanoseconds: &str, more: &str) -> String {
    format!("{case:<40} {nanoseconds:>13} {more:>14}")
}

/// Returns the fastest round, because interference from other processes can only add time.
fn least(rounds: &[f64]) -> f64 {
    rounds.iter().copied().fold(f64::INFINITY, f64::min)
}

/// Returns the time of the baseline case for `name`, for example of `seal-train-bare` for
/// `seal-train-...`.
fn bare(figures: &[(&str, f64)], name: &str) -> Option<f64> {
    figures.iter().find_map(|&(other, nanoseconds)| {
        let kind = other.strip_suffix("bare")?;
        (other != name && name.starts_with(kind)).then_some(nanoseconds)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disturbed_round_does_not_move_the_figure() {
        assert_eq!(least(&[5.0, 900.0, 4.0, 6.0]), 4.0);
    }

    #[test]
    fn a_case_is_compared_with_the_bare_one_that_does_the_same() {
        let figures = [
            ("seal-train-bare", 1.0),
            ("seal-and-open-train-bare", 2.0),
            ("seal-and-open-train-pseudotime", 3.0),
            ("replay-check-and-accept", 4.0),
        ];
        let found = figures.map(|(name, _)| bare(&figures, name));
        assert_eq!(found, [None, None, Some(2.0), None]);
    }
}
