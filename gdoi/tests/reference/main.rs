//! The library on real sockets, against the Python implementation of GDOI in `e2e/interop/gdoi`.

mod key_server;
mod member;
mod network;
mod odd;
mod peer;

use test_support::gdoi::group;

/// The key and the group that `probe.py` uses.
const PRE_SHARED_KEY: &[u8] = b"a-secret-for-tests";
const GROUP: u32 = 1234;
