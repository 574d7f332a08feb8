//! Runs `protect` and `unprotect`.

use std::time::Duration;

use anyhow::{Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::application::{Tier, Twin};
use crate::history::State;
use crate::world::World;

/// Other events can make a command fail, but not this often.
const MAX_SECONDS: f64 = 900.0;

pub(crate) fn protect(world: &World, interrupt: Option<u32>) -> Result<()> {
    if run(world, "protect", &Tier::ALL, interrupt)? {
        for tier in Tier::ALL {
            world.history().set(State::Protected(tier), true, world.now());
        }
    }
    Ok(())
}

pub(super) fn unprotect(world: &World, tiers: &[Tier], interrupt: Option<u32>) -> Result<()> {
    for tier in tiers {
        world.history().set(State::Protected(*tier), false, world.now());
    }
    run(world, "unprotect", tiers, interrupt).map(drop)
}

/// Runs the command until it succeeds, or once if it is to be interrupted. Returns whether it
/// succeeded.
fn run(world: &World, verb: &str, tiers: &[Tier], interrupt: Option<u32>) -> Result<bool> {
    let log = world.output.join("commands.log");
    let first_start = world.now();
    while world.now() < first_start + MAX_SECONDS {
        let mut command = world.getvpn(&[verb, "--timeout=4m", "namespace"]);
        command.args(tiers.iter().map(|tier| Twin::Protected.namespace(*tier)));
        let mut child = processes::spawn(&mut command, &log)?;
        let mut deadline = interrupt.map(|seconds| world.now() + f64::from(seconds));
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if deadline.take_if(|it| world.now() > *it).is_some() {
                kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT)?;
            }
            std::thread::sleep(Duration::from_millis(50));
        };
        if status.success() {
            return Ok(true);
        }
        world.note(format!("{verb}: {status}: {}", processes::tail_file(&log, 1)));
        if interrupt.is_some() {
            return Ok(false);
        }
        // A step is rolled back if another event makes a pod unready. Follow the command's advice.
        if processes::tail_file(&log, 1).contains("migration --retry") {
            let namespace = Twin::Protected.namespace(Tier::Front);
            let _ = processes::run(&mut world.getvpn(&["migration", "--retry", "-n", &namespace]));
        }
        super::sleep(5);
    }
    bail!("{verb} did not succeed in {MAX_SECONDS} s: {}", processes::tail_file(&log, 1))
}
