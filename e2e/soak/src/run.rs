//! The course of a run: setup, events, convergence and verdict.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::actions::{self, protection};
use crate::application::{Node, Twin};
use crate::flow::Flow;
use crate::history::Denied;
use crate::manifests::{self, Services};
use crate::plan::{Action, Event};
use crate::usage::Usage;
use crate::world::{World, wait_for};
use crate::{capture, dependencies, health, load, observer, prometheus, report, verdict};

/// Seconds after which nothing can explain a failed request any more.
const SETTLED: f64 = 30.0;
/// Seconds of the timeline that are printed before the first failure.
const CONTEXT: f64 = 90.0;

/// Returns whether all checks passed.
pub(crate) fn run(world: &World, events: &[Event]) -> Result<bool> {
    let services = manifests::deploy(world)?;
    let are_events_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        start_threads(scope, world, &services, &are_events_over);
        if let Err(error) = perform(world, events, &are_events_over) {
            world.fail(&error);
        }
        world.finish();
    });
    conclude(world)
}

fn start_threads<'a>(
    scope: &'a Scope<'a, '_>,
    world: &'a World,
    services: &'a Services,
    are_events_over: &'a AtomicBool,
) {
    scope.spawn(|| observer::watch(world));
    scope.spawn(|| observer::keep_logs(world));
    scope.spawn(|| announce_failures(world));
    scope.spawn(|| prometheus::watch(world).map_err(|error| world.fail(&error)));
    scope.spawn(|| dependencies::watch(world).map_err(|error| world.fail(&error)));
    for node in Node::ALL {
        scope.spawn(move || capture::watch(world, node).map_err(|error| world.fail(&error)));
    }
    for (twin, flow) in Flow::continuous().flat_map(|flow| Twin::BOTH.map(|twin| (twin, flow))) {
        scope.spawn(move || load::send(world, services, twin, flow));
    }
    for denied in [Denied::ByNetworkPolicy, Denied::AsOutsider] {
        // `diagnose` reports dropped packets, so the attempts end with the events.
        let is_active = || !are_events_over.load(Ordering::Relaxed);
        scope.spawn(move || load::try_denied(world, services, denied, is_active));
    }
}

fn perform(world: &World, events: &[Event], are_events_over: &AtomicBool) -> Result<()> {
    world.note("starting both copies of the application".to_owned());
    health::wait_for_rollouts(world)?;
    health::wait_for_traffic(world)?;
    world.history().ready_at = world.now();
    world.note("protect".to_owned());
    protection::protect(world, None)?;
    if world.options.new_plugin.is_none() {
        crate::actions::enable_pair_keys(world)?;
    }

    // The last release has known faults, so the other events wait for the upgrade.
    let mut start = 0;
    let mut events = events;
    if let [first, rest @ ..] = events
        && first.action == (Action::Upgrade {})
    {
        if world.options.new_chart.is_some() {
            // That release's `protect` can lose a datagram. `--release` tests it.
            world.history().ready_at = world.now();
        }
        perform_event(world, first);
        (start, events) = (rest.first().map_or(0, |next| next.at), rest);
    }
    health::wait_for_rollouts(world)?;
    let before = wait_for("a measurement", || Usage::measure(world).map(Some))?;
    perform_events(world, events, world.now() - f64::from(start));
    are_events_over.store(true, Ordering::Relaxed);

    let end = world.now();
    world.note("the events are over".to_owned());
    protection::protect(world, None)?;
    health::wait_for_convergence(world, end)?;
    let compare = || before.compare(&Usage::measure(world)?).map(Some);
    let usage = e2e::wait::wait_for(
        "the usage to return",
        Duration::from_secs(90),
        Duration::from_secs(5),
        compare,
    )?;
    fs::write(world.output.join("usage.txt"), usage + "\n")?;
    let plain_packets = world.history().plain_packets.clone();
    ensure!(
        plain_packets.len() == Node::ALL.len(),
        "a capture read no marker of the plain copy: {plain_packets:?}"
    );
    Ok(())
}

fn perform_events(world: &World, events: &[Event], start: f64) {
    std::thread::scope(|scope| {
        let mut last_in_lane = BTreeMap::<_, ScopedJoinHandle<'_, ()>>::new();
        for event in events {
            let delay = start + f64::from(event.at) - world.now();
            std::thread::sleep(Duration::from_secs_f64(delay.max(0.0)));
            let lane = event.action.lane();
            let previous = lane.and_then(|lane| last_in_lane.remove(&lane));
            let thread = scope.spawn(move || {
                drop(previous.map(ScopedJoinHandle::join));
                perform_event(world, event);
            });
            last_in_lane.extend(lane.map(|lane| (lane, thread)));
        }
    });
}

fn perform_event(world: &World, event: &Event) {
    let name = format!("event {}: {}", event.at, event.action);
    let start = world.now();
    world.note(name.clone());
    if let Err(error) = actions::perform(world, &event.action).context(name.clone()) {
        world.fail(&error);
    }
    if world.now() - start > 2.0 {
        world.note(format!("end of {name}"));
    }
}

/// Prints failures during the run, and saves a sysdump at the first.
fn announce_failures(world: &World) {
    let mut announced = Vec::new();
    while world.tick(Duration::from_secs(5)) {
        let violations = verdict::violations(&world.history());
        for violation in violations.iter().filter(|it| it.span.start < world.now() - SETTLED) {
            let key = (violation.check, violation.span.start);
            if !announced.contains(&key) {
                announced.push(key);
                println!("{}  {}", world.clock(key.1), report::describe(world, violation));
            }
        }
        if !announced.is_empty() {
            save_sysdump(world);
        }
    }
}

/// Saves a sysdump unless there is one. This fails while the API server is down.
fn save_sysdump(world: &World) {
    let file = world.output.join("sysdump.tar.gz");
    if !file.exists() {
        let mut sysdump = world.getvpn(&["sysdump", "--all-namespaces", "--file"]);
        if let Err(error) = processes::run(sysdump.arg(file)) {
            println!("cannot save a sysdump: {error}");
        }
    }
}

fn conclude(world: &World) -> Result<bool> {
    let history = world.history();
    let violations = verdict::violations(&history);
    let timeline = report::timeline(world, &history, &violations);
    let text: String = timeline.iter().map(|(_, line)| line.as_str()).collect();
    fs::write(world.output.join("timeline.txt"), text)?;
    if let Some(first) = violations.first() {
        save_sysdump(world);
        println!("\nThe timeline around the first failure:");
        let context = first.span.start - CONTEXT..first.span.start + SETTLED;
        let lines = timeline.iter().filter(|(time, _)| context.contains(time));
        lines.for_each(|(_, line)| print!("{line}"));
    }
    println!("\n{}", report::summary(&history));
    for violation in &violations {
        println!("{}  {}", world.clock(violation.span.start), report::describe(world, violation));
    }
    println!(
        "{} failures in {:.0} minutes; the timeline and the logs are in {}",
        violations.len(),
        world.now() / 60.0,
        world.output.display()
    );
    Ok(violations.is_empty())
}
