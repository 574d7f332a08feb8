//! Seeded simulations of whole groups. Checks that no invariant is violated, that every rare event
//! is covered, and that injected bugs are detected.

use std::time::Duration;

use e2e::sim::roster::{self, Defect};
use e2e::sim::{
    Event, Outage, Plant, Report, Rule, Seen, Violation, run, run_day, run_event, run_outage,
};

/// Default number of seeds to simulate. `GETVPN_SEEDS` overrides it.
const SEEDS: u64 = 1_000;

/// Number of seeds to try before an injected bug counts as undetected.
const PLANT_SEEDS: u64 = 20;

/// Simulates `seeds` on all CPUs. Returns the event counts, the total simulated time and the sorted
/// violations, none of which depend on thread scheduling.
fn sweep(seeds: std::ops::Range<u64>) -> (Seen, Duration, Vec<String>) {
    let next = std::sync::atomic::AtomicU64::new(seeds.start);
    let results = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..std::thread::available_parallelism().map_or(1, usize::from))
            .map(|_| {
                scope.spawn(|| {
                    let mut found = Vec::new();
                    loop {
                        let seed = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                        if seed >= seeds.end {
                            return found;
                        }
                        found.push((seed, run(seed, None)));
                    }
                })
            })
            .collect();
        let mut all = Vec::new();
        for worker in workers {
            all.extend(worker.join().expect("no panic"));
        }
        all
    });
    let (mut seen, mut simulated, mut broken) = (Seen::default(), Duration::ZERO, Vec::new());
    for (_, result) in results {
        match result {
            Ok(report) => {
                seen.add(&report.seen);
                simulated += report.simulated;
            }
            Err(violation) => broken.push(violation.to_string()),
        }
    }
    broken.sort();
    (seen, simulated, broken)
}

fn seeds() -> std::ops::Range<u64> {
    let asked = std::env::var("GETVPN_SEEDS").ok();
    let Some(text) = asked else { return 0..SEEDS };
    match text.split_once("..") {
        Some((from, to)) => from.parse().expect("a number")..to.parse().expect("a number"),
        None => 0..text.parse().expect("a number, or two with .. between"),
    }
}

#[test]
fn no_seed_breaks_a_rule_and_everything_rare_happened() {
    let seeds = seeds();
    let (seen, simulated, broken) = sweep(seeds.clone());
    println!(
        "{} seeds, {:.1} simulated hours",
        seeds.end - seeds.start,
        simulated.as_secs_f64() / 3600.0
    );
    for (what, count) in seen.counts() {
        println!("{count:>10}  {what}");
    }
    assert!(
        broken.is_empty(),
        "{} seeds violated an invariant:\n{}",
        broken.len(),
        broken.join("\n")
    );
    if seeds.end - seeds.start >= SEEDS {
        for (what, count) in seen.counts() {
            assert!(count > 0, "{what}: no seed covered this event");
        }
    }
}

// GET VPN row 15
#[test]
fn in_a_day_of_a_group_that_encrypts_everything_only_what_a_deny_names_is_in_clear() {
    let day = run_day(0, None).unwrap_or_else(|violation| panic!("{violation}"));
    println!("{:#?}", day.seen);
    assert!(day.simulated >= Duration::from_secs(24 * 3_600));
    // The simulation checked every packet as it was sent. These counts show that the checks were
    // exercised.
    assert!(day.seen.clear > 5_000, "{}", day.seen.clear);
    assert!(day.seen.sealed > 80_000, "{}", day.seen.sealed);
    assert!(day.seen.opened > day.seen.sealed / 10 * 9);
    assert!(day.seen.rekeys_accepted > 4 * 23, "a rekey an hour");
    assert!(day.seen.elections > 1, "the first primary was lost");
    assert!(day.seen.member_restarts > 1);
    for plant in [Plant::OpenMember, Plant::WideDeny] {
        let violation = run_day(0, Some(plant)).expect_err("the injected bug must leak plaintext");
        assert_eq!(violation.rule, Rule::NothingInClear, "{violation}");
    }
}

// GET VPN row 56
#[test]
fn key_servers_without_a_quorum_register_members_make_no_key_and_come_back_within_half_a_minute() {
    for outage in [Outage::TwoOfFive, Outage::OneOfTwo] {
        for seed in 0..10 {
            let survived =
                run_outage(seed, outage).unwrap_or_else(|broken| panic!("{outage:?}: {broken}"));
            println!("{outage:?}, seed {seed}: {survived:?}");
            assert!(survived.registered > 0, "{outage:?}, seed {seed}");
            assert!(survived.healed_after <= Duration::from_secs(30));
            // Rekeys continue only if some of the key servers still have a quorum.
            let goes_on = outage == Outage::TwoOfFive;
            assert_eq!(survived.rekeys >= 3, goes_on, "{survived:?}");
            assert_eq!(survived.rekeys == 0, !goes_on, "{survived:?}");
        }
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 0..5 {
        let (once, again): (Report, Report) = (
            run(seed, None).unwrap_or_else(|violation| panic!("{violation}")),
            run(seed, None).unwrap_or_else(|violation| panic!("{violation}")),
        );
        assert_eq!(once, again, "seed {seed}");
        let other = run(seed + 1, None).unwrap_or_else(|violation| panic!("{violation}"));
        assert_ne!(once.trace, other.trace);
    }
}

#[test]
fn every_planted_defect_is_found_by_its_rule() {
    for &plant in <Plant as clap::ValueEnum>::value_variants() {
        // An injected bug may break convergence or lose packets before it violates its expected
        // invariant. Try another seed in that case.
        let tells = |broken: &Violation| {
            !matches!(broken.rule, Rule::Converges | Rule::NothingLost)
                || plant.found_by().contains(&broken.rule)
        };
        let mut broken = (0..PLANT_SEEDS).filter_map(|seed| run(seed, Some(plant)).err());
        let found = broken.find(tells);
        let violation = found.unwrap_or_else(|| panic!("{plant:?} was not detected"));
        println!("{plant:?}: {violation}");
        assert!(
            plant.found_by().contains(&violation.rule),
            "{plant:?} violated an unexpected invariant: {violation}"
        );
    }
}

#[test]
fn after_all_key_servers_stood_still_whoever_registers_talks_with_everybody_at_once() {
    // The one-hour suspension spans a key rollover. It is tested only with a corrected clock,
    // because key servers otherwise take longer to recover.
    for (seconds, corrected) in [(15, true), (15, false), (3_600, true)] {
        for seed in 0..5 {
            let time = Duration::from_secs(seconds);
            let event = Event::StandStill { time, corrected };
            let took =
                run_event(seed, event).unwrap_or_else(|broken| panic!("{event:?}: {broken}"));
            println!("{event:?}, seed {seed}: converged after {took:?}");
        }
    }
}

#[test]
fn no_packet_is_lost_when_everybody_has_to_register_again() {
    for seed in 0..20 {
        let took = run_event(seed, Event::NewEpoch).unwrap_or_else(|broken| panic!("{broken}"));
        println!("seed {seed}: converged after {took:?}");
    }
}

#[test]
fn no_packet_is_lost_when_all_key_servers_start_from_an_old_backup() {
    for seed in 0..20 {
        run_event(seed, Event::Restore).unwrap_or_else(|broken| panic!("{broken}"));
    }
}

#[test]
fn no_pod_sends_unencrypted_to_another_while_pods_come_and_go_and_feeds_fail() {
    let hellos: usize = (0..100)
        .map(|seed| roster::run(seed, None).expect("safe"))
        .sum();
    assert!(hellos > 100, "only {hellos} hellos were needed");
    for defect in [Defect::NoBarrier, Defect::NoHellos] {
        let found = (0..PLANT_SEEDS).any(|seed| roster::run(seed, Some(defect)).is_err());
        assert!(found, "{defect:?}");
    }
}
