//! Seeded simulations of whole groups. Checks that no invariant is violated, that every rare event
//! is covered, and that injected bugs are detected.

use std::time::Duration;

use simulation::{
    Disruption, InjectedBug, Invariant, Outage, Report, Violation, run, run_day, run_event,
    run_outage, run_seeds,
};

/// Number of seeds to try before an injected bug counts as undetected.
const SEEDS_PER_INJECTED_BUG: u64 = 20;

/// Seeds that found a bug in the product. A seed takes another course when the product uses
/// randomness differently, so a seed does not replace a unit test.
const REGRESSION_SEEDS: &[u64] = &[
    19,
    76,
    260,
    495,
    643,
    700,
    810,
    953,
    3466,
    3863,
    4370,
    5076,
    5512,
    6273,
    7922,
    101_388,
    101_678,
    102_183,
    103_077,
    104_423,
    105_962,
    201_861,
    202_298,
    202_655,
    205_886,
    315_822,
    316_646,
    403_915,
    405_024,
    405_109,
    408_737,
    412_300,
    417_458,
    526_259,
    603_897,
    605_360,
    609_034,
    707_795,
    811_750,
    2_000_294,
    3_001_241,
    3_001_581,
    4_005_409,
    5_010_778,
    5_018_448,
    770_188_235_959,
];

#[test]
fn no_seed_violates_invariants_and_all_rare_events_are_covered() {
    let summary = run_seeds(
        (0..600).chain(REGRESSION_SEEDS.iter().copied().filter(|seed| *seed >= 600)),
        None,
    );
    println!("{summary}");
    assert!(summary.failures.is_empty());
    // Update this number when you add an event.
    assert_eq!(summary.coverage.0.values().filter(|count| **count > 0).count(), 54);
}

#[test]
fn no_packet_is_lost_when_all_key_servers_are_down_for_a_key_lifetime() {
    for seed in 0..3 {
        run_event(seed, Disruption::TotalOutage).unwrap_or_else(|violation| panic!("{violation}"));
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
    assert!(
        day.coverage.get("unencrypted packets matching a deny rule") > 5_000,
        "{}",
        day.coverage.get("unencrypted packets matching a deny rule")
    );
    assert!(day.coverage.get("packets sealed") > 80_000, "{}", day.coverage.get("packets sealed"));
    assert!(day.coverage.get("packets that must arrive during faults, with a primary") > 90_000);
    assert!(day.coverage.get("rekeys accepted") > 4 * 23, "a rekey an hour");
    assert!(day.coverage.get("elections") > 1, "the first primary was lost");
    assert!(day.coverage.get("members restarted") > 1);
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
            !matches!(
                failure.rule,
                Invariant::Converges | Invariant::NothingLost | Invariant::DeliveryDuringFaults
            ) || bug.detected_by().contains(&failure.rule)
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
    // The one-hour suspension spans a key rollover.
    for (seconds, corrected) in [(15, true), (15, false), (3_600, true), (3_600, false)] {
        for seed in 0..5 {
            let time = Duration::from_secs(seconds);
            let event = Disruption::Suspend { duration: time, corrected };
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
fn no_packet_is_lost_when_a_member_registers_just_after_an_eviction() {
    // The short delays fall between the two rekeys of an eviction.
    let delays = (0..30).map(|it| it * 10).chain((1..30).map(|it| it * 250));
    for (seed, delay) in (0..).zip(delays.map(Duration::from_millis)) {
        run_event(seed, Disruption::RegistrationAfterEviction { delay })
            .unwrap_or_else(|violation| panic!("{delay:?}: {violation}"));
    }
}

#[test]
fn no_packet_is_lost_when_all_key_servers_start_from_an_old_backup() {
    for seed in 0..20 {
        run_event(seed, Disruption::Restore).unwrap_or_else(|violation| panic!("{violation}"));
    }
}
