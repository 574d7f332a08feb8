//! Finds and enters the network namespaces of the node's pods.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use gm_sidecar_member::agent_api::Sandbox;
use gm_sidecar_member::kernel::netfilter::conntrack_table::ConntrackTable;
use nix::sched::{CloneFlags, setns};

use crate::error::NodeError;
use crate::state;

/// Directory in which container runtimes mount network namespaces.
const NETNS_DIRECTORY: &str = "/run/netns";

/// A network namespace on the node.
#[derive(Debug)]
pub(crate) struct Netns {
    pub(crate) id: String,
    pub(crate) path: PathBuf,
    /// UID of the pod that owns this namespace. `None` if the pod was created before getvpn's CNI
    /// plugin was installed.
    owner: Option<String>,
    addresses: Vec<IpAddr>,
}

/// Returns the ID of the sandbox whose network namespace is at `path`.
pub(crate) fn sandbox_id(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    state::is_valid_sandbox_id(name).then(|| name.to_owned())
}

/// Moves this thread into a network namespace. Child threads and processes inherit the namespace.
pub(crate) fn enter(path: &Path) -> Result<(), NodeError> {
    let file = File::open(path).map_err(NodeError::with_path(path))?;
    setns(file, CloneFlags::CLONE_NEWNET).map_err(NodeError::with_path(path))
}

/// Moves this thread back into the agent's network namespace, which is the node's.
pub(crate) fn leave() -> Result<(), NodeError> {
    enter(Path::new("/proc/self/ns/net"))
}

/// Calls `take_over` in a pod's network namespace, with the node's conntrack table and the pod's
/// addresses. The member cannot read that table itself.
pub(crate) fn run_with_node_table<T: Send>(
    sandbox: &Sandbox,
    open_table: fn() -> io::Result<ConntrackTable>,
    take_over: impl FnOnce(&ConntrackTable, &[IpAddr]) -> io::Result<T> + Send,
) -> Result<T, NodeError> {
    let node =
        open_table().map_err(NodeError::with_operation("open the node's conntrack table"))?;
    run_in_namespace(&sandbox.netns, || {
        take_over(&node, &sandbox.addresses).map_err(NodeError::with_operation(
            "preserve the pod's open Service connections (conntrack)",
        ))
    })
}

/// Runs `task` on a temporary thread in a network namespace.
pub(crate) fn run_in_namespace<T: Send>(
    path: &Path,
    task: impl FnOnce() -> Result<T, NodeError> + Send,
) -> Result<T, NodeError> {
    std::thread::scope(|scope| scope.spawn(|| enter(path).and_then(|()| task())).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Lists the node's network namespaces, skipping those that cannot be entered.
pub(crate) fn list_namespaces() -> Vec<Netns> {
    let inspect = |path: PathBuf| {
        let id = sandbox_id(&path)?;
        let addresses = run_in_namespace(&path, local_addresses)
            .inspect_err(|error| tracing::debug!(%error, "skipping a network namespace"))
            .ok()?;
        Some(Netns { addresses, owner: state::load_netns_owner(&id), id, path })
    };
    state::list_directory(Path::new(NETNS_DIRECTORY)).into_iter().filter_map(inspect).collect()
}

fn local_addresses() -> Result<Vec<IpAddr>, NodeError> {
    let interfaces =
        nix::ifaddrs::getifaddrs().map_err(NodeError::with_operation("list IP addresses"))?;
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    });
    Ok(addresses.collect())
}

/// Finds a pod's network namespace by the IP addresses that the API server reports. If it reports
/// none yet, only the plugin's record identifies the namespace.
///
/// The addresses may have been reassigned, so namespaces known to belong to other pods are skipped.
/// Returns an error if several namespaces match.
pub(crate) fn find_for_pod<'a>(
    namespaces: &'a [Netns],
    uid: &str,
    addresses: &[IpAddr],
) -> Result<&'a Netns, NodeError> {
    let with_owner = |owner: Option<&str>| -> Vec<&Netns> {
        namespaces
            .iter()
            .filter(|netns| netns.owner.as_deref() == owner)
            .filter(|_| owner.is_some() || !addresses.is_empty())
            .filter(|netns| addresses.iter().all(|ip| netns.addresses.contains(ip)))
            .collect()
    };
    match (&with_owner(Some(uid))[..], &with_owner(None)[..]) {
        ([netns], _) | ([], [netns]) => Ok(netns),
        ([], []) if addresses.is_empty() => Err(NodeError::NoAddressYet),
        ([], []) => Err(NodeError::NetnsNotFound(NETNS_DIRECTORY)),
        _ => Err(NodeError::NetnsAmbiguous),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_never_matches_the_namespace_of_another_pod() {
        let address = |last: u8| IpAddr::from([10, 1, 0, last]);
        let all = [
            ("recorded", Some("web"), 3),
            ("unrecorded", None, 3),
            ("older", None, 4),
            ("twin-1", None, 5),
            ("twin-2", None, 5),
            ("reused", Some("other"), 6),
        ]
        .map(|(id, owner, last)| Netns {
            id: id.to_owned(),
            path: PathBuf::new(),
            owner: owner.map(str::to_owned),
            addresses: vec![IpAddr::from([127, 0, 0, 1]), address(last)],
        });
        let find = |addresses: &[IpAddr]| find_for_pod(&all, "web", addresses);
        assert_eq!(find(&[address(3)]).expect("found").id, "recorded");
        assert_eq!(find(&[address(4)]).expect("found").id, "older");
        assert!(matches!(find(&[address(5)]), Err(NodeError::NetnsAmbiguous)));
        for addresses in [&[address(6)][..], &[address(4), address(7)]] {
            assert!(matches!(find(addresses), Err(NodeError::NetnsNotFound(_))));
        }
        assert_eq!(find(&[]).expect("found").id, "recorded");
        assert!(matches!(find_for_pod(&all[1..3], "web", &[]), Err(NodeError::NoAddressYet)));
    }
}
