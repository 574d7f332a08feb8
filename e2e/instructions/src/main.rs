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
                println!("{}\t{}\t{}", case.name, case.unit, case.units);
            }
            ExitCode::SUCCESS
        }
        [time] if time == "time" => {
            timing::print();
            ExitCode::SUCCESS
        }
        [name, times] => {
            let case = instructions::cases()
                .into_iter()
                .find(|case| case.name == name);
            match (case, times.parse::<u32>()) {
                (Some(case), Ok(times)) => {
                    let mut work = (case.prepare)();
                    for _ in 0..times {
                        work();
                    }
                    ExitCode::SUCCESS
                }
                (None, _) => usage(&format!(
                    "no case is named {name:?}; see `instructions list`"
                )),
                (_, Err(_)) => usage(&format!("{times:?} is not a valid iteration count")),
            }
        }
        _ => usage("expected `list`, `time`, or a case name and an iteration count"),
    }
}

fn usage(what: &str) -> ExitCode {
    eprintln!("instructions: {what}");
    ExitCode::from(2)
}
