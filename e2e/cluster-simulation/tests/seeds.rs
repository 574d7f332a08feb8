//! Runs the simulation of the cluster for fixed seeds.

use cluster_simulation::{Coverage, list_changed_fields, run, run_audit, run_links, run_settings};
use crds::Kind;

#[test]
fn the_invariants_hold_and_the_seeds_reach_rare_events() {
    let mut total = Coverage::new();
    for seed in 0..10 {
        total.extend(
            run(seed, false).unwrap_or_else(|violation| panic!("seed {seed}: {violation}")),
        );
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
    ] {
        assert!(total.contains_key(event), "no seed in which {event}");
    }
}

#[test]
fn a_seed_always_takes_the_same_course() {
    assert_eq!(run(7, false).expect("passes"), run(7, false).expect("passes"));
}

#[test]
fn seeds_that_found_rare_faults_pass() {
    for (seed, situation) in [
        (325, "a new leader's watch of pods lags"),
        (1_072_367_899_411, "a deleted pod has never reported its address"),
        (1_072_367_900_205, "a new leader finds a terminating pod without keys"),
    ] {
        run(seed, false).unwrap_or_else(|violation| panic!("{situation}: {violation}"));
    }
}

#[test]
fn each_situation_gets_its_verdict() {
    let mut total = Coverage::new();
    for seed in 0..6 {
        let result = run_audit(seed, false);
        total.extend(result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}")));
    }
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
fn three_sites_link_and_unlink_without_loss_while_links_are_cut() {
    let mut total = Coverage::new();
    for seed in 0..8 {
        let result = run_links(seed, false);
        total.extend(result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}")));
    }
    for event in ["a link is established", "a link is cut", "both sites remove a link"] {
        assert!(total.contains_key(event), "no seed in which {event}");
    }
}

#[test]
fn no_setting_weakens_more_than_it_asks_for() {
    let mut total = Coverage::new();
    // In seed 120, one commit reverts both filters before announcements are in effect.
    for seed in [0, 1, 120] {
        let result = run_settings(seed, false);
        total.extend(result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}")));
    }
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
