//! Tests that change the rules of a kernel: in a network namespace of their own, so that those of this machine stay
//! untouched.

use std::process::Command;

/// Does it in a network namespace of a thread's own.
pub(crate) fn in_own_network(work: impl FnOnce() + Send + 'static) {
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
