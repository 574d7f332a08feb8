//! Helpers that run tests in a separate network namespace, so that the host's rules and routes stay
//! untouched.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::process::Command;

use nix::sched::{CloneFlags, setns, unshare};

/// Runs `work` on a new thread in a new network namespace.
pub(crate) fn in_new_netns(work: impl FnOnce() + Send + 'static) {
    std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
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
    // Without this flag, an IPv6 address is tentative until a kernel worker has run, even with
    // `accept_dad=0`. On a busy machine, `bind` comes first and fails.
    let adds_ipv6 = arguments.starts_with("address add") && arguments.contains("::");
    let flag = adds_ipv6.then_some("nodad");
    let status = Command::new("ip").args(arguments.split(' ')).args(flag).status();
    assert!(status.expect("ip runs").success(), "ip {arguments}");
}

/// Applies an `nft` script, as another program would.
pub(crate) fn nft(script: &str) {
    crate::kernel::netfilter::nft::apply_nft_script(&script.into()).expect(script);
}

/// Returns the output of `nft list`, which is empty if `object` does not exist.
pub(crate) fn nft_list(option: &str, object: &str) -> String {
    let output = Command::new("nft").args([option, "list", object]).output();
    String::from_utf8(output.expect("nft runs").stdout).expect("text")
}

/// A network namespace that forwards packets. Creating one moves the thread into it.
pub(crate) struct Namespace(File);

impl Namespace {
    pub(crate) fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("a namespace");
        for (name, value) in [
            ("ipv6/conf/default/accept_dad", "0"),
            ("ipv6/conf/all/forwarding", "1"),
            ("ipv4/ip_forward", "1"),
        ] {
            std::fs::write(format!("/proc/sys/net/{name}"), value).expect("written");
        }
        Self(File::open("/proc/thread-self/ns/net").expect("opened"))
    }

    pub(crate) fn enter(&self) {
        setns(&self.0, CloneFlags::CLONE_NEWNET).expect("entered");
    }

    pub(crate) fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }
}
