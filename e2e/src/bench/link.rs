//! Creates and removes the two benchmark network namespaces and their veth pair.

use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use runtime::shutdown::Shutdown;
use testbed::namespace;

use super::child::run;
use super::{ENDS, FAR, MANY, NEAR, WIRE};

/// The lock file that prevents concurrent benchmarks from sharing the namespaces.
const LOCK: &str = "/run/getvpn-bench.lock";
/// The timeout for an `ip` command.
const LIMIT: Duration = Duration::from_secs(10);
/// The time that leftover processes get between SIGTERM and SIGKILL.
const GOODBYE: Duration = Duration::from_secs(5);

/// An exclusive lock on the benchmark namespaces, released on drop.
pub(super) struct Turn(
    #[expect(dead_code, reason = "the lock is only held until drop")] Flock<File>,
);

impl Turn {
    /// Acquires the lock and removes any namespaces and processes left by a killed benchmark.
    pub(super) fn take() -> Result<Self> {
        let file = File::create(LOCK).context(LOCK)?;
        let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else {
            bail!("another benchmark is running on this machine ({LOCK} is locked)");
        };
        sweep();
        Ok(Self(lock))
    }
}

/// The two namespaces and their veth pair, removed on drop.
pub(super) struct Link;

impl Link {
    /// Creates both namespaces and joins them with a veth pair that has MTU 1500 and the kernel's
    /// default offloads.
    pub(super) fn lay(shutdown: &Shutdown) -> Result<Self> {
        let link = Self;
        let names = ENDS.map(|(end, _)| end.namespace.to_owned());
        namespace::create(&names)?;
        let (near, far) = (NEAR.namespace, FAR.namespace);
        let pair = format!("link add {WIRE} type veth peer name {WIRE} netns {far}");
        ip(near, &pair, shutdown)?;
        for (end, _) in ENDS {
            let (name, outer) = (end.namespace, end.outer);
            ip(name, "link set lo up", shutdown)?;
            ip(
                name,
                &format!("address add {outer}/24 dev {WIRE}"),
                shutdown,
            )?;
            ip(name, &format!("link set {WIRE} mtu 1500 up"), shutdown)?;
        }
        let route = format!("route add {MANY} via {}", FAR.outer);
        ip(near, &route, shutdown)?;
        ip(far, &format!("route add local {MANY} dev lo"), shutdown)?;
        Ok(link)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        sweep();
    }
}

/// Runs `ip` in `namespace` with the space-separated `arguments`.
pub(super) fn ip(namespace: &str, arguments: &str, shutdown: &Shutdown) -> Result<()> {
    let mut command = std::process::Command::new("ip");
    command.args(["-n", namespace]).args(arguments.split(' '));
    run(&mut command, LIMIT, shutdown).map(drop)
}

/// Kills the processes in the benchmark namespaces and deletes the namespaces.
///
/// No unrelated process is affected: only the benchmark uses these namespaces, and the caller holds
/// the [`BenchLock`].
fn sweep() {
    let mut names = ENDS.map(|(end, _)| end.namespace.to_owned()).to_vec();
    names.push(format!("{}-ks", NEAR.namespace));
    let mut left = namespace::processes(&names);
    for id in &left {
        let _ = kill(Pid::from_raw(*id), Signal::SIGTERM);
    }
    let deadline = Instant::now() + GOODBYE;
    while !left.is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
        left = namespace::processes(&names);
    }
    for id in left {
        let _ = kill(Pid::from_raw(id), Signal::SIGKILL);
    }
    for name in &names {
        if let Err(error) = namespace::delete(name) {
            eprintln!("failed to remove namespace {name}: {error}");
        }
    }
}
