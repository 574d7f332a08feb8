//! Runs an application twice on a cluster, protected and plain, and gives both the same faults.
//!
//! `cargo xtask soak` prepares the cluster and starts this program. Threads send requests, capture
//! packets, watch the status and perform the [`plan`]. They only write to the [`history`], from
//! which [`verdict`] derives the failures.

mod actions;
mod allowances;
mod application;
mod capture;

mod dependencies;
mod flow;
mod health;
mod history;
mod load;
mod manifests;
mod observer;
mod plan;
mod prometheus;
mod report;
mod requests;
mod run;
mod usage;
mod verdict;
mod windows;
mod world;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

#[derive(Parser)]
#[command(about = "The soak test. Run it with `cargo xtask soak`")]
enum Command {
    /// Print the events of a seed
    Plan { seed: u64, minutes: u32 },
    /// Print the events of a file
    Validate { events: PathBuf },
    /// Perform the events of a file, and write the results beside it
    Run {
        events: PathBuf,
        #[command(flatten)]
        options: world::Options,
    },
}

fn main() -> ExitCode {
    e2e::program::exit_code(execute(Command::parse()))
}

fn execute(command: Command) -> Result<bool> {
    let events = match command {
        Command::Plan { seed, minutes } => plan::generate(seed, minutes),
        Command::Validate { events } => plan::read(&events)?,
        Command::Run { events, options } => {
            let world = world::World::new(options, events.with_file_name(""))?;
            return run::run(&world, &plan::read(&events)?);
        }
    };
    print!("{}", plan::format(&events));
    Ok(true)
}
