//! Interoperability tests on real sockets against the Python GDOI implementation in
//! `e2e/interop/gdoi`.

mod key_server;
mod member;
mod network;
mod peer;
mod quirks;

use test_support::gdoi::group;

/// Pre-shared key and group ID used by `probe.py`.
const PRE_SHARED_KEY: &[u8] = b"a-secret-for-tests";
const GROUP: u32 = 1234;
