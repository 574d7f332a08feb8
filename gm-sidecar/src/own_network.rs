//! Tests that change the rules of a kernel: in a network namespace of their own, so that those of this machine stay
//! untouched.

use std::process::Command;

/// Whether this test may ask the kernel; only outside of CI it may be skipped.
pub(crate) fn is_root() -> bool {
    let root = nix::unistd::geteuid().is_root();
    assert!(
        root || std::env::var_os("CI").is_none(),
        "this test needs root, and must not be skipped in CI"
    );
    root
}

/// Does it in a network namespace of a thread's own.
pub(crate) fn in_own_network(work: impl FnOnce() + Send + 'static) {
    if !is_root() {
        return;
    }
    std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace");
        work();
    })
    .join()
    .expect("what was to be shown");
}

/// A runtime for what is awaited on this thread.
pub(crate) fn runtime() -> tokio::runtime::Runtime {
    crate::executor().expect("a runtime")
}

/// Runs `ip` with these words.
pub(crate) fn ip(words: &str) {
    let status = Command::new("ip").args(words.split(' ')).status();
    assert!(status.expect("ip runs").success(), "ip {words}");
}
