//! Seeded simulations of whole groups. Checks that no invariant is violated, that every rare event
//! is covered, and that injected bugs are detected.

use std::time::Duration;

use e2e::sim::roster::{self, RosterBug};
use e2e::sim::{
    Coverage, Disruption, InjectedBug, Invariant, Outage, Report, Violation, run, run_day,
    run_event, run_outage,
};

/// Default number of seeds to simulate. `GETVPN_SEEDS` overrides it.
const DEFAULT_SEED_COUNT: u64 = 1_000;

/// Number of seeds to try before an injected bug counts as undetected.
const SEEDS_PER_INJECTED_BUG: u64 = 20;

/// Simulates `seeds` on all CPUs. Returns the event counts, the total simulated time and the sorted
/// violations, none of which depend on thread scheduling.
fn run_seeds(seeds: std::ops::Range<u64>) -> (Coverage, Duration, Vec<String>) {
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
    let (mut coverage, mut simulated, mut violations) =
        (Coverage::default(), Duration::ZERO, Vec::new());
    for (_, result) in results {
        match result {
            Ok(report) => {
                coverage.merge(&report.coverage);
                simulated += report.simulated;
            }
            Err(violation) => violations.push(violation.to_string()),
        }
    }
    violations.sort();
    (coverage, simulated, violations)
}

fn seed_range() -> std::ops::Range<u64> {
    let configured = std::env::var("GETVPN_SEEDS").ok();
    let Some(text) = configured else {
        return 0..DEFAULT_SEED_COUNT;
    };
    match text.split_once("..") {
        Some((from, to)) => from.parse().expect("a number")..to.parse().expect("a number"),
        None => 0..text.parse().expect("a number, or two with .. between"),
    }
}

#[test]
fn no_seed_violates_invariants_and_all_rare_events_are_covered() {
    let seeds = seed_range();
    let (coverage, simulated, violations) = run_seeds(seeds.clone());
    println!(
        "{} seeds, {:.1} simulated hours",
        seeds.end - seeds.start,
        simulated.as_secs_f64() / 3600.0
    );
    for (event_name, count) in coverage.counts() {
        println!("{count:>10}  {event_name}");
    }
    assert!(
        violations.is_empty(),
        "{} seeds violated an invariant:\n{}",
        violations.len(),
        violations.join("\n")
    );
    if seeds.end - seeds.start >= DEFAULT_SEED_COUNT {
        for (event_name, count) in coverage.counts() {
            assert!(count > 0, "{event_name}: no seed covered this event");
        }
    }
}

// GET VPN row 15
#[test]
fn simulated_day_sends_plaintext_only_for_deny_rules() {
    let day = run_day(0, None).unwrap_or_else(|violation| panic!("{violation}"));
    println!("{:#?}", day.coverage);
    assert!(day.simulated >= Duration::from_secs(24 * 3_600));
    // The simulation checked every packet as it was sent. These counts show that the checks were
    // exercised.
    assert!(day.coverage.plaintext > 5_000, "{}", day.coverage.plaintext);
    assert!(day.coverage.sealed > 80_000, "{}", day.coverage.sealed);
    assert!(day.coverage.opened > day.coverage.sealed / 10 * 9);
    assert!(day.coverage.rekeys_accepted > 4 * 23, "a rekey an hour");
    assert!(day.coverage.elections > 1, "the first primary was lost");
    assert!(day.coverage.member_restarts > 1);
    for bug in [InjectedBug::OpenMember, InjectedBug::WideDeny] {
        let violation = run_day(0, Some(bug)).expect_err("the injected bug must leak plaintext");
        assert_eq!(violation.rule, Invariant::NoPlaintext, "{violation}");
    }
}

// GET VPN row 56
#[test]
fn minority_registers_members_creates_no_keys_and_recovers_within_30_seconds() {
    for outage in [Outage::TwoOfFive, Outage::OneOfTwo] {
        for seed in 0..10 {
            let outcome = run_outage(seed, outage)
                .unwrap_or_else(|violation| panic!("{outage:?}: {violation}"));
            println!("{outage:?}, seed {seed}: {outcome:?}");
            assert!(outcome.registered > 0, "{outage:?}, seed {seed}");
            assert!(outcome.recovery_time <= Duration::from_secs(30));
            // Rekeys continue only if some of the key servers still have a quorum.
            let has_quorum = outage == Outage::TwoOfFive;
            assert_eq!(outcome.rekeys >= 3, has_quorum, "{outcome:?}");
            assert_eq!(outcome.rekeys == 0, !has_quorum, "{outcome:?}");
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
fn every_injected_bug_violates_its_expected_invariant() {
    for &bug in <InjectedBug as clap::ValueEnum>::value_variants() {
        // An injected bug may break convergence or lose packets before it violates its expected
        // invariant. Try another seed in that case.
        let is_conclusive = |failure: &Violation| {
            !matches!(failure.rule, Invariant::Converges | Invariant::NothingLost)
                || bug.detected_by().contains(&failure.rule)
        };
        let mut failure = (0..SEEDS_PER_INJECTED_BUG).filter_map(|seed| run(seed, Some(bug)).err());
        let found = failure.find(is_conclusive);
        let violation = found.unwrap_or_else(|| panic!("{bug:?} was not detected"));
        println!("{bug:?}: {violation}");
        assert!(
            bug.detected_by().contains(&violation.rule),
            "{bug:?} violated an unexpected invariant: {violation}"
        );
    }
}

#[test]
fn member_registering_after_key_server_suspension_reaches_all_peers_immediately() {
    // The one-hour suspension spans a key rollover. It is tested only with a corrected clock,
    // because key servers otherwise take longer to recover.
    for (seconds, corrected) in [(15, true), (15, false), (3_600, true)] {
        for seed in 0..5 {
            let time = Duration::from_secs(seconds);
            let event = Disruption::Suspend {
                duration: time,
                corrected,
            };
            let elapsed =
                run_event(seed, event).unwrap_or_else(|violation| panic!("{event:?}: {violation}"));
            println!("{event:?}, seed {seed}: converged after {elapsed:?}");
        }
    }
}

#[test]
fn no_packet_is_lost_when_all_members_reregister() {
    for seed in 0..20 {
        let elapsed =
            run_event(seed, Disruption::NewEpoch).unwrap_or_else(|violation| panic!("{violation}"));
        println!("seed {seed}: converged after {elapsed:?}");
    }
}

#[test]
fn no_packet_is_lost_when_all_key_servers_start_from_an_old_backup() {
    for seed in 0..20 {
        run_event(seed, Disruption::Restore).unwrap_or_else(|violation| panic!("{violation}"));
    }
}

#[test]
fn no_plaintext_between_pods_despite_pod_churn_and_feed_failures() {
    let hellos: usize = (0..100)
        .map(|seed| roster::run(seed, None).expect("safe"))
        .sum();
    assert!(hellos > 100, "only {hellos} hellos were needed");
    for defect in [RosterBug::NoBarrier, RosterBug::NoHellos] {
        let found =
            (0..SEEDS_PER_INJECTED_BUG).any(|seed| roster::run(seed, Some(defect)).is_err());
        assert!(found, "{defect:?}");
    }
}
