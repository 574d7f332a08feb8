//! The member's control side against real key server ends, in virtual time: nothing here sleeps,
//! and the same seed gives the same world.

mod by_gdoi;
mod copied;
mod group;
mod inband;
mod keys_over_time;
mod new_epoch;
mod policy;
mod pseudotime;
mod reconfiguring;
mod refused_rekeys;
mod registering;
mod staying;
mod third_party;
mod volume;
mod world;
