//! Concurrent ping checks between lab nodes.

use std::net::IpAddr;
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::error::LabError;
use super::state::{Lab, Node};

/// Maximum number of concurrent pings.
const MAX_CONCURRENT_PINGS: usize = 16;

/// Returns all (source, destination) pairs for a full-mesh ping test. The mesh covers the members
/// and the hosts behind gateways.
pub fn list_full_mesh_pairs(lab: &Lab) -> Vec<(&Node, &Node)> {
    let mut pairs = Vec::new();
    let all = || lab.members().chain(&lab.hosts);
    for from in all() {
        for to in all().filter(|to| to.name != from.name) {
            pairs.push((from, to));
        }
    }
    pairs
}

/// Sends one ping for each (source, destination) pair. Returns the pairs that got no reply within
/// `wait_seconds`, in their original order.
pub fn find_unreachable_pairs<'a>(
    pairs: &[(&'a Node, &'a Node)],
    ipv6: bool,
    wait_seconds: u32,
) -> Result<Vec<(&'a Node, &'a Node)>, LabError> {
    let next = AtomicUsize::new(0);
    let results: Mutex<Vec<(usize, Result<bool, LabError>)>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..MAX_CONCURRENT_PINGS.min(pairs.len()) {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some((from, to)) = pairs.get(index) else {
                        return;
                    };
                    let address: IpAddr =
                        if ipv6 { to.addresses.ipv6.into() } else { to.addresses.ipv4.into() };
                    let replied = ping_once(from, address, wait_seconds);
                    if let Ok(mut results) = results.lock() {
                        results.push((index, replied));
                    }
                }
            });
        }
    });
    let mut results = results.into_inner().unwrap_or_default();
    results.sort_by_key(|(index, _)| *index);
    let mut failed = Vec::new();
    for (index, replied) in results {
        if !replied? {
            failed.extend(pairs.get(index));
        }
    }
    Ok(failed)
}

/// Sends one echo request and returns whether a reply arrived.
fn ping_once(from: &Node, to: IpAddr, wait_seconds: u32) -> Result<bool, LabError> {
    let status = processes::build_netns_command(&from.namespace, "ping")
        .args(["-n", "-q", "-c", "1", "-W", &wait_seconds.to_string()])
        .arg(to.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .map_err(LabError::wrap_syscall_error("run ping"))?;
    Ok(status.success())
}
