//! Helpers that run tests in a separate network namespace, so that the host's rules and routes stay
//! untouched.

use std::process::Command;

/// Runs `work` on a new thread in a new network namespace.
pub(crate) fn in_new_netns(work: impl FnOnce() + Send + 'static) {
    std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace");
        work();
    })
    .join()
    .expect("test thread panicked");
}

/// Builds a single-threaded tokio runtime.
pub(crate) fn runtime() -> tokio::runtime::Runtime {
    crate::build_runtime().expect("a runtime")
}

/// Runs `ip` with space-separated arguments and asserts that it succeeds.
pub(crate) fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status();
    assert!(status.expect("ip runs").success(), "ip {arguments}");
}
