//! Tests of the member's control plane against real protocol responders. They run in virtual time
//! and are deterministic for a given seed.

mod by_gdoi;
mod clone_recovery;
mod group;
mod inband;
mod key_order;
mod keys_over_time;
mod links;
mod new_epoch;
mod policy;
mod pseudotime;
mod reconfiguring;
mod registering;
mod rejected_rekeys;
mod staying;
mod third_party;
mod volume;
mod world;
