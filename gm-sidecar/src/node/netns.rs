//! The networks of the node's pods: whose they are, and the way into them.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns};

use super::{DIRECTORY, is_id};

/// Where container runtimes keep network namespaces.
const NAMESPACES: &str = "/run/netns";

/// A network namespace of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Network {
    pub(super) id: String,
    pub(super) path: PathBuf,
    /// `metadata.uid` of its pod; unknown for pods that are older than the plugin.
    owner: Option<String>,
    addresses: Vec<IpAddr>,
}

/// What the sandbox with the network namespace at `path` is called.
pub(super) fn id(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_str()?;
    is_id(name).then(|| name.to_owned())
}

fn owners() -> PathBuf {
    Path::new(DIRECTORY).join("networks")
}

/// Notes whose a network is, whether or not that pod has a member.
pub(super) fn note_owner(id: &str, uid: &str) -> std::io::Result<()> {
    crate::private_directory(&owners())?;
    fs::write(owners().join(id), uid)
}

pub(super) fn forget_owner(id: &str) {
    let _ = fs::remove_file(owners().join(id));
}

/// Moves this thread, and what it starts, into the network of a pod.
pub(super) fn enter(network: &Path) -> Result<(), String> {
    let entered = File::open(network).and_then(|it| Ok(setns(it, CloneFlags::CLONE_NEWNET)?));
    entered.map_err(|error| format!("{}: {error}", network.display()))
}

/// Calls `act` on a thread of its own in the network of a pod.
pub(super) fn within<T: Send>(
    network: &Path,
    act: impl FnOnce() -> Result<T, String> + Send,
) -> Result<T, String> {
    let done =
        std::thread::scope(|scope| scope.spawn(|| enter(network).and_then(|()| act())).join());
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// All that there are now.
pub(super) fn all() -> Vec<Network> {
    let entries = fs::read_dir(NAMESPACES).into_iter().flatten().flatten();
    let networks = entries.filter_map(|entry| {
        let path = entry.path();
        let id = id(&path)?;
        Some(Network {
            addresses: within(&path, addresses).ok()?,
            owner: fs::read_to_string(owners().join(&id)).ok(),
            id,
            path,
        })
    });
    networks.collect()
}

fn addresses() -> Result<Vec<IpAddr>, String> {
    let all = nix::ifaddrs::getifaddrs().map_err(|error| error.to_string())?;
    let addresses = all.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
    });
    Ok(addresses.collect())
}

/// The network of the pod `uid`, which has `addresses` as far as the API server knows. That may be out of date, and the addresses
/// another pod's by now: a network that is known to be another pod's is never taken, nor one of several that fit.
pub(super) fn of_pod<'a>(
    all: &'a [Network],
    uid: &str,
    addresses: &[IpAddr],
) -> Result<&'a Network, String> {
    let with_owner = |owner: Option<&str>| -> Vec<&Network> {
        let owned = all.iter().filter(|it| it.owner.as_deref() == owner);
        let has = |network: &&Network| addresses.iter().all(|it| network.addresses.contains(it));
        owned
            .filter(|it| !addresses.is_empty() && has(it))
            .collect()
    };
    match (&with_owner(Some(uid))[..], &with_owner(None)[..]) {
        ([one], _) | ([], [one]) => Ok(one),
        ([], []) => Err(format!(
            "no network in {NAMESPACES} has the pod's addresses; restart the pod"
        )),
        _ => Err("several networks have the pod's addresses; restart the pod".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_never_given_the_network_of_another_one() {
        let address = |last: u8| IpAddr::from([10, 1, 0, last]);
        let all = [
            ("noted", Some("web"), 3),
            ("pretender", None, 3),
            ("older", None, 4),
            ("twin-1", None, 5),
            ("twin-2", None, 5),
            ("reused", Some("other"), 6),
        ]
        .map(|(id, owner, last)| Network {
            id: id.to_owned(),
            path: PathBuf::new(),
            owner: owner.map(str::to_owned),
            addresses: vec![IpAddr::from([127, 0, 0, 1]), address(last)],
        });
        let found = |addresses: &[IpAddr]| of_pod(&all, "web", addresses).map(|it| it.id.as_str());
        assert_eq!(found(&[address(3)]), Ok("noted"));
        assert_eq!(found(&[address(4)]), Ok("older"));
        assert!(found(&[address(5)]).expect_err("two").contains("several"));
        for none in [&[address(6)][..], &[address(4), address(7)], &[]] {
            assert!(found(none).expect_err("none").contains("no network"));
        }
    }
}
