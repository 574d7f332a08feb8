//! Tests against a real Kubernetes cluster.
//!
//! They are ignored by default because they need `cargo xtask cluster up` and
//! `cargo xtask cluster install`. `cargo xtask test --only cluster` does both and runs the tests.

mod announcements;
mod applications;
mod audit;
mod command_line;
mod commands;
mod company_ca;
mod compatibility;
mod covered_namespaces;
mod departures;
mod diagnosis;
mod emergency_exit;
mod endpoints;
mod gateway;
mod gitops;
mod hosts;
mod injection;
mod isolation;
mod key_servers;
mod label_policy;
mod linked_upgrade;
mod links;
mod load;
mod manual;
mod mesh;
mod migration;
mod multicast;
mod name_conflicts;
mod namespaces;
mod network_policies;
mod node_failures;
mod node_filter;
mod node_members;
mod outages;
mod outgoing_plaintext;
mod outsiders;
mod pair_keys;
mod plugin_policies;
mod pod_life;
mod pre_shared_keys;
mod production;
mod protect;
mod published;
mod quickstart;
mod rehearsal;
mod roles;
mod roster;
mod routers;
mod running_application;
mod secrets;
mod services;
mod shared_group;
mod start_order;
mod tenants;
mod udp_responses;
mod uninstallation;
mod upgrade;
mod used_permissions;
mod vm;
mod whole_cluster;

use e2e::cluster::NODES;

fn send_signal(pid: i32, signal: &str) {
    let mut kill = std::process::Command::new("kill");
    processes::run(kill.args([signal, &pid.to_string()])).expect("the process exists");
}
