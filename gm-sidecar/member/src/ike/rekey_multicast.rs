//! Joins and leaves the multicast groups on which rekeys arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use socket2::{Domain, InterfaceIndexOrAddress, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;

use super::IkeSockets;
use crate::datapath::join_source_specific_multicast;

/// A multicast address for rekeys and its allowed sources.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RekeyMulticastGroup {
    /// The multicast address and port.
    pub address: SocketAddr,
    /// Allowed senders, or empty for any source. The kernel subscribes only to these sources
    /// (RFC 4607) and filters out all other senders.
    pub sources: BTreeSet<IpAddr>,
}

/// A subscription to a multicast group that carries rekeys.
pub(super) enum MulticastSubscription {
    /// A subscription on the main IKE socket. Used when multicast rekeys arrive on that socket's
    /// port.
    Shared,
    /// A subscription on a separate socket. The value is the task that reads from the socket.
    Dedicated(JoinHandle<()>),
}

impl Drop for MulticastSubscription {
    fn drop(&mut self) {
        if let Self::Dedicated(task) = self {
            task.abort();
        }
    }
}

impl RekeyMulticastGroup {
    /// Merges `(multicast address, allowed sources)` pairs into one entry per address. Ignores IPv6
    /// sources for an IPv4 address, and vice versa.
    pub fn merge(desired: impl Iterator<Item = (SocketAddr, Vec<IpAddr>)>) -> Vec<Self> {
        let mut groups: BTreeMap<SocketAddr, BTreeSet<IpAddr>> = BTreeMap::new();
        for (address, mut sources) in desired {
            sources.retain(|source| source.is_ipv4() == address.is_ipv4());
            match groups.get_mut(&address) {
                Some(known) if known.is_empty() || sources.is_empty() => known.clear(),
                Some(known) => known.extend(sources),
                None => drop(groups.insert(address, sources.into_iter().collect())),
            }
        }
        groups.into_iter().map(|(address, sources)| Self { address, sources }).collect()
    }
}

impl IkeSockets {
    /// Joins the multicast groups in `desired` and leaves all others. `interfaces` lists the
    /// indices of the interfaces to use.
    pub fn set_rekey_multicast_groups(
        &mut self,
        desired: &[RekeyMulticastGroup],
        interfaces: &[u32],
    ) {
        let stale: Vec<RekeyMulticastGroup> =
            self.groups.keys().filter(|group| !desired.contains(group)).cloned().collect();
        for group in stale {
            if let Some(MulticastSubscription::Shared) = self.groups.remove(&group) {
                self.join_or_leave_on_ike_socket(&group, interfaces, leave);
            }
        }
        for group in desired {
            if self.groups.contains_key(group) {
                continue;
            }
            match self.join_group(group, interfaces) {
                Ok(membership) => {
                    let RekeyMulticastGroup { address, sources } = group;
                    tracing::info!(group = %address, ?sources, "listening for multicast rekeys");
                    self.groups.insert(group.clone(), membership);
                }
                Err(error) => {
                    tracing::warn!(group = %group.address, %error, "cannot receive multicast rekeys");
                }
            }
        }
    }

    fn join_group(
        &self,
        group: &RekeyMulticastGroup,
        interfaces: &[u32],
    ) -> io::Result<MulticastSubscription> {
        let address = group.address;
        if address.port() == self.local_port(address) && self.socket_for_peer(address).is_some() {
            self.join_or_leave_on_ike_socket(group, interfaces, join);
            return Ok(MulticastSubscription::Shared);
        }
        let domain = Domain::for_address(address);
        let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        for &interface in interfaces {
            join(&socket, group, interface)?;
        }
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        Ok(MulticastSubscription::Dedicated(self.spawn_reader(socket, address)))
    }

    fn join_or_leave_on_ike_socket(
        &self,
        group: &RekeyMulticastGroup,
        interfaces: &[u32],
        operation: fn(&Socket, &RekeyMulticastGroup, u32) -> io::Result<()>,
    ) {
        let Some(socket) = self.socket_for_peer(group.address) else {
            return;
        };
        let Ok(socket) = rustix::io::dup(socket) else {
            return;
        };
        let socket = Socket::from(socket);
        for &interface in interfaces {
            if let Err(error) = operation(&socket, group, interface) {
                tracing::debug!(?group, interface, %error, "cannot change multicast membership");
            }
        }
    }
}

fn join(socket: &Socket, group: &RekeyMulticastGroup, interface: u32) -> io::Result<()> {
    let address = group.address.ip();
    if !group.sources.is_empty() {
        let mut sources = group.sources.iter();
        return sources.try_for_each(|source| {
            join_source_specific_multicast(socket, address, *source, interface)
        });
    }
    match address {
        IpAddr::V4(address) => {
            socket.join_multicast_v4_n(&address, &InterfaceIndexOrAddress::Index(interface))
        }
        IpAddr::V6(address) => socket.join_multicast_v6(&address, interface),
    }
}

/// Leaves the multicast group for all sources.
fn leave(socket: &Socket, group: &RekeyMulticastGroup, interface: u32) -> io::Result<()> {
    match group.address.ip() {
        IpAddr::V4(address) => {
            socket.leave_multicast_v4_n(&address, &InterfaceIndexOrAddress::Index(interface))
        }
        IpAddr::V6(address) => socket.leave_multicast_v6(&address, interface),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_sources_of_groups_sharing_an_address() {
        let address: SocketAddr = "239.1.2.3:848".parse().expect("address");
        let merged_sources = |desired: &[&[&str]]| -> Vec<String> {
            let sources = |texts: &&[&str]| {
                let sources = texts.iter().map(|text| text.parse().expect("address"));
                (address, sources.collect())
            };
            let groups = RekeyMulticastGroup::merge(desired.iter().map(sources));
            let [group] = groups.as_slice() else {
                panic!("one address: {groups:?}");
            };
            group.sources.iter().map(ToString::to_string).collect()
        };
        assert_eq!(merged_sources(&[&["10.0.0.1", "fd00::1"]]), ["10.0.0.1"]);
        let both = merged_sources(&[&["10.0.0.2"], &["10.0.0.1"]]);
        assert_eq!(both, ["10.0.0.1", "10.0.0.2"]);
        assert!(merged_sources(&[&["10.0.0.2"], &[], &["10.0.0.1"]]).is_empty());
    }
}
