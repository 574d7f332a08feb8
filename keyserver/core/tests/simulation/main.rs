//! Deterministic simulation tests with key servers and members in virtual time.

mod admission;
mod certificates;
mod deliveries;
mod departures;
mod eviction;
mod fail_over;
mod fragments;
mod gdoi;
mod gdoi_certificates;
mod gdoi_only;
mod joining;
mod on_the_wire;
mod policy_change;
mod pseudotime;
mod registration;
mod rekeying;
mod replication;
mod several_groups;
mod signing_key;
mod third_party;
mod without_quorum;
mod world;
