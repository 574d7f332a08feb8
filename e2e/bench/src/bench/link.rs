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
use super::{CLIENT, ENDPOINT_PAIRS, FAN_OUT_SUBNET, SERVER, VETH_NAME};

/// The lock file that prevents concurrent benchmarks from sharing the namespaces.
const LOCK_PATH: &str = "/run/getvpn-bench.lock";
/// The timeout for an `ip` command.
const IP_COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that leftover processes get between SIGTERM and SIGKILL.
const TERMINATION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// An exclusive lock on the benchmark namespaces, released on drop.
pub(super) struct BenchLock(
    #[expect(dead_code, reason = "the lock is only held until drop")] Flock<File>,
);

impl BenchLock {
    /// Acquires the lock and removes any namespaces and processes left by a killed benchmark.
    pub(super) fn acquire() -> Result<Self> {
        let file = File::create(LOCK_PATH).context(LOCK_PATH)?;
        let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else {
            bail!("another benchmark is running on this machine ({LOCK_PATH} is locked)");
        };
        remove_namespaces();
        Ok(Self(lock))
    }
}

/// The two namespaces and their veth pair, removed on drop.
pub(super) struct VethLink;

impl VethLink {
    /// Creates both namespaces and joins them with a veth pair that has MTU 1500 and the kernel's
    /// default offloads.
    pub(super) fn create(shutdown: &Shutdown) -> Result<Self> {
        let link = Self;
        let names = ENDPOINT_PAIRS.map(|(endpoint, _)| endpoint.namespace.to_owned());
        namespace::create(&names)?;
        let client = CLIENT.namespace;
        let server = SERVER.namespace;
        let pair = format!("link add {VETH_NAME} type veth peer name {VETH_NAME} netns {server}");
        ip(client, &pair, shutdown)?;
        for (endpoint, _) in ENDPOINT_PAIRS {
            let name = endpoint.namespace;
            let outer = endpoint.outer;
            ip(name, "link set lo up", shutdown)?;
            ip(name, &format!("address add {outer}/24 dev {VETH_NAME}"), shutdown)?;
            ip(name, &format!("link set {VETH_NAME} mtu 1500 up"), shutdown)?;
        }
        let route = format!("route add {FAN_OUT_SUBNET} via {}", SERVER.outer);
        ip(client, &route, shutdown)?;
        ip(server, &format!("route add local {FAN_OUT_SUBNET} dev lo"), shutdown)?;
        Ok(link)
    }
}

impl Drop for VethLink {
    fn drop(&mut self) {
        remove_namespaces();
    }
}

/// Runs `ip` in `namespace` with the space-separated `arguments`.
pub(super) fn ip(namespace: &str, arguments: &str, shutdown: &Shutdown) -> Result<()> {
    let mut command = std::process::Command::new("ip");
    command.args(["-n", namespace]).args(arguments.split(' '));
    run(&mut command, IP_COMMAND_TIMEOUT, shutdown).map(drop)
}

/// Kills the processes in the benchmark namespaces and deletes the namespaces.
///
/// No unrelated process is affected: only the benchmark uses these namespaces, and the caller holds
/// the [`BenchLock`].
fn remove_namespaces() {
    let mut names = ENDPOINT_PAIRS.map(|(endpoint, _)| endpoint.namespace.to_owned()).to_vec();
    names.push(format!("{}-ks", CLIENT.namespace));
    let mut remaining = namespace::list_pids(&names);
    for pid in &remaining {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGTERM);
    }
    let deadline = Instant::now() + TERMINATION_GRACE_PERIOD;
    while !remaining.is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
        remaining = namespace::list_pids(&names);
    }
    for pid in remaining {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
    for name in &names {
        if let Err(error) = namespace::delete(name) {
            eprintln!("failed to remove namespace {name}: {error}");
        }
    }
}
