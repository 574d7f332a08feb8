//! Runs the simulation of the cluster for fixed seeds.

use cluster_simulation::{Coverage, run};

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
    assert_eq!(
        run(7, false).expect("passes"),
        run(7, false).expect("passes")
    );
}
