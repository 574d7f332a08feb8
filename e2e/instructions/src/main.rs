//! Benchmark runner.
//!
//! `instructions list` lists the cases. `instructions CASE N` runs a case N times.
//! `instructions time` measures the wall-clock time of the packet path cases.

mod timing;

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [list] if list == "list" => {
            for case in instructions::cases() {
                println!("{}\t{}\t{}", case.name, case.unit, case.units_per_iteration);
            }
            ExitCode::SUCCESS
        }
        [time] if time == "time" => {
            timing::print();
            ExitCode::SUCCESS
        }
        [name, iterations] => {
            let case = instructions::cases().into_iter().find(|case| case.name == name);
            match (case, iterations.parse::<u32>()) {
                (Some(case), Ok(iterations)) => {
                    let mut work = (case.prepare)();
                    for _ in 0..iterations {
                        work();
                    }
                    ExitCode::SUCCESS
                }
                (None, _) => {
                    usage_error(&format!("no case is named {name:?}; see `instructions list`"))
                }
                (_, Err(_)) => {
                    usage_error(&format!("{iterations:?} is not a valid iteration count"))
                }
            }
        }
        _ => usage_error("expected `list`, `time`, or a case name and an iteration count"),
    }
}

fn usage_error(message: &str) -> ExitCode {
    eprintln!("instructions: {message}");
    ExitCode::from(2)
}
