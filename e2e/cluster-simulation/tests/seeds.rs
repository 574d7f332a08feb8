//! Runs the simulation of the cluster for fixed seeds.

use clap::ValueEnum as _;
use cluster_simulation::{
    Coverage, InjectedBug, Invariant, Violation, list_changed_fields, run, run_audit, run_links,
    run_paths, run_policies, run_settings, run_strict, run_with_bug,
};
use crds::Kind;

/// How many packets of the fixed seeds each exception of the manual allows. The others allow none.
const ALLOWED_PLAINTEXT: [(&str, u64); 3] = [
    ("allowed: an unencrypted pod was deleted on an unready node", 650),
    ("allowed: the leader did not see the pod leave", 68),
    ("allowed: the sender has not yet learned that an unencrypted pod has gone", 16),
];

/// Seeds in which two namespaces are protected while a roster is stale. Odd ones have public pods.
const LEAKING_SEEDS: [u64; 4] = [0, 4, 7, 9];

/// Runs the first `count` seeds, and returns the events that any of them has reached.
fn run_seeds(run: fn(u64, bool) -> Result<Coverage, Violation>, count: u64) -> Coverage {
    let mut total = Coverage::new();
    for seed in 0..count {
        let result = run(seed, false);
        total.extend(result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}")));
    }
    total
}

#[test]
fn the_invariants_hold_and_the_seeds_reach_rare_events() {
    let mut total = Coverage::new();
    for seed in 0..10 {
        let coverage = run(seed, false);
        for (event, count) in
            coverage.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))
        {
            *total.entry(event).or_default() += count;
        }
    }
    for (event, count) in total.iter().filter(|(event, _)| event.starts_with("allowed: ")) {
        let recorded = ALLOWED_PLAINTEXT.iter().find(|(name, _)| name == event);
        let max = recorded.map_or(0, |(_, max)| *max);
        assert!(*count <= max, "{event}: {count} packets instead of {max}; see simulation.md");
    }
    for event in [
        "protect succeeds",
        "unprotect succeeds",
        "a revert succeeds",
        "a host has joined",
        "a hello arrives",
        "a member resets a connection",
        "a pod starts with pair keys",
        "a node becomes unready",
        "the leader hangs",
        "former members expire",
        "evictions are restored",
    ] {
        assert!(total.contains_key(event), "no seed in which {event}");
    }
}

#[test]
fn seeds_that_leak_without_the_limit_have_no_plaintext_with_it() {
    let mut total = Coverage::new();
    for seed in LEAKING_SEEDS {
        let leak = run_strict(seed, false, false).expect_err("plaintext without the field");
        assert_eq!(leak.invariant, Invariant::ForbiddenMeansNoPlaintext, "seed {seed}: {leak}");
        let coverage = run_strict(seed, true, false);
        for (event, count) in
            coverage.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))
        {
            *total.entry(event).or_default() += count;
        }
    }
    total.retain(|event, _| event.starts_with("limit: "));
    println!("{total:#?}");
    assert_eq!(total.len(), 5, "the seeds miss a kind of packet: {total:?}");
}

#[test]
fn a_seed_always_takes_the_same_course() {
    assert_eq!(run(7, false).expect("passes"), run(7, false).expect("passes"));
}

#[test]
fn each_injected_bug_is_found() {
    for bug in InjectedBug::value_variants() {
        let is_found = |seed| {
            let result = run_with_bug(seed, Some(*bug), false);
            result.is_err_and(|violation| bug.detected_by().contains(&violation.invariant))
        };
        assert!((0..100).any(is_found), "no seed finds {bug:?}");
    }
}

#[test]
fn each_situation_gets_its_verdict() {
    let total = run_seeds(run_audit, 3);
    for event in [
        "a pod ends, as a Job does",
        "the leader changes",
        "a member is silent for a while",
        "an exception applies between members",
        "a pod is left out",
        "a pod is killed",
    ] {
        assert!(total.contains_key(event), "no seed in which {event}");
    }
}

#[test]
fn a_dead_path_is_reported_while_it_lasts() {
    let total = run_seeds(run_paths, 4);
    assert!(total.contains_key("a dead path is checked"));
    // The only pod that uses the dead path is deleted, and keeps sending while it terminates.
    run_paths(399_690_385_591, false).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
fn policies_admit_exactly_their_peers_with_old_and_new_members() {
    let total = run_seeds(run_policies, 4);
    assert!(total.contains_key("a peer list is checked"));
    assert!(total.contains_key("a policy's addresses are checked"));
}

#[test]
fn links_of_three_sites_lose_nothing_and_are_green_only_while_they_work() {
    let total = run_seeds(run_links, 3);
    for event in [
        "a link is established",
        "a link is cut",
        "both sites remove a link",
        "a member starts in a new network",
        "link add refuses a cluster with an equal name",
        "link add repairs a rebuilt site",
        "packets of a rebuilt cluster over a required link",
        "seconds of a link whose traffic has failed or leaked for two minutes",
        "seconds of a shared Service while the operators are apart",
        "the data port is blocked",
    ] {
        assert!(total.contains_key(event), "no seed in which {event}");
    }
}

#[test]
fn no_setting_weakens_more_than_it_asks_for() {
    let total = run_seeds(run_settings, 3);
    for event in [
        "announcements are turned off",
        "announcements are turned off while only they filter",
        "the leader hangs during a change",
    ] {
        assert!(total.contains_key(event), "no seed in which {event}");
    }
}

#[test]
fn every_optional_field_is_set_and_removed_or_has_a_reason_not_to_be() {
    let about_keys = [
        "authentication",
        "authorization",
        "externalKeyServers",
        "identity",
        "keyServerOrder",
        "keyServers",
        "keyServersFrom",
        "registration",
        "rekey",
    ];
    let in_other_runs = ["host", "links", "placement", "site"];
    let changed = list_changed_fields();
    for kind in Kind::ALL {
        let schema = kind.schema();
        let spec = &schema["properties"]["spec"];
        let required = spec["required"].as_array().expect("a list");
        for field in spec["properties"].as_object().expect("fields").keys() {
            let is_exempt = field == "description"
                || required.contains(&field.as_str().into())
                || about_keys.contains(&field.as_str())
                || in_other_runs.contains(&field.as_str());
            assert!(is_exempt || changed.contains(&(kind, field.clone())), "{kind}: {field}");
        }
    }
}
