//! The library on real sockets, against the Python implementation of GDOI in `e2e/interop/gdoi`.

#[path = "../all/support/entropy.rs"]
#[allow(dead_code, reason = "the other program of tests uses more of it")]
mod entropy;
#[path = "../all/support/group.rs"]
#[allow(dead_code, reason = "the other program of tests uses more of it")]
mod group;

mod key_server;
mod member;
mod network;
mod odd;
mod peer;

/// The key and the group that `probe.py` uses.
const PRE_SHARED_KEY: &[u8] = b"a-secret-for-tests";
const GROUP: u32 = 1234;
