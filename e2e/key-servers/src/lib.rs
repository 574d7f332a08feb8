//! Real key server processes on loopback, and a member that registers with them. For the key
//! server's tests and for `getvpn-load`. Everything here panics on failure.

pub mod ca;
pub mod member;
pub mod ports;
pub mod process;
pub mod waiting;

use std::time::Duration;

use keyserver::raft::RaftTiming;

/// Raft timing under which leadership changes only when a test causes it.
///
/// A primary that stalls for the maximum election timeout considers its quorum lost, so that
/// timeout exceeds the stalls of a busy host. As a result, an election starts no sooner than eleven
/// seconds after a primary dies.
pub const RELAXED_TIMING: RaftTiming = RaftTiming {
    heartbeat: Duration::from_millis(250),
    election_minimum: Duration::from_secs(5),
    election_maximum: Duration::from_secs(6),
    voter_replacement: Duration::from_secs(30),
    connection_lifetime: Duration::from_secs(86_400),
};
