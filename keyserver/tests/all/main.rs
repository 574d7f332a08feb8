//! Integration tests of the key server's storage, Raft layer and binary, on loopback.

mod check;
mod connections;
mod full_disk;
mod membership;
mod memory;
mod process;
mod process_cluster;
mod process_gdoi;
mod process_losses;
mod process_signing_key;
mod process_trail;
mod process_views;
mod registration;
mod replication;
mod storage;
mod storage_damage;
mod storage_full;
mod succession;
mod traces;

mod support;
