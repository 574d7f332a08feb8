//! Sending rekeys to a multicast group.

use std::io;
use std::net::IpAddr;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use socket2::SockRef;
use tokio::net::UdpSocket;

/// Outgoing interface and TTL for multicast datagrams.
#[derive(Clone, Copy, Debug)]
pub struct MulticastOptions<'a> {
    /// IP time to live or hop limit.
    pub hop_limit: u8,
    /// Name of the outgoing interface. `None` selects the interface that has the source address.
    pub interface: Option<&'a str>,
}

/// Sets a socket's multicast interface and TTL. `local` is the socket's bound address.
///
/// Fails if the kernel rejects a socket option. Also fails if the interface does not exist or has
/// no address in the socket's address family.
pub(crate) fn set_multicast_options(
    socket: &UdpSocket,
    local: IpAddr,
    options: MulticastOptions<'_>,
) -> io::Result<()> {
    let socket = SockRef::from(socket);
    let hop_limit = u32::from(options.hop_limit);
    match (local, options.interface) {
        (IpAddr::V4(local), None) => socket.set_multicast_if_v4(&local)?,
        (IpAddr::V4(_), Some(name)) => {
            let address = find_interface(name, |found| {
                let address = found.address.as_ref()?.as_sockaddr_in()?;
                (found.interface_name == name).then(|| address.ip())
            })?;
            socket.set_multicast_if_v4(&address)?;
        }
        (IpAddr::V6(_), name) => {
            let name_or_address = name.map_or_else(|| local.to_string(), str::to_owned);
            let name = find_interface(&name_or_address, |found| {
                let address = found.address.as_ref()?.as_sockaddr_in6()?;
                let chosen = name
                    .map_or(IpAddr::V6(address.ip()) == local, |name| found.interface_name == name);
                chosen.then(|| found.interface_name.clone())
            })?;
            socket.set_multicast_if_v6(nix::net::if_::if_nametoindex(name.as_str())?)?;
        }
    }
    match local {
        IpAddr::V4(_) => socket.set_multicast_ttl_v4(hop_limit),
        IpAddr::V6(_) => socket.set_multicast_hops_v6(hop_limit),
    }
}

/// Runs `Iterator::find_map` over this host's interface addresses. `name_or_address` is used only
/// in the "not found" error.
fn find_interface<T>(
    name_or_address: &str,
    choose: impl FnMut(InterfaceAddress) -> Option<T>,
) -> io::Result<T> {
    getifaddrs()?.find_map(choose).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::AddrNotAvailable,
            format!("no interface matching `{name_or_address}` has an address of this IP version"),
        )
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test]
    async fn multicast_uses_configured_interface() {
        let any = UdpSocket::bind("0.0.0.0:0").await.expect("a socket");
        let options = |interface| MulticastOptions { hop_limit: 9, interface };
        set_multicast_options(&any, Ipv4Addr::UNSPECIFIED.into(), options(Some("lo")))
            .expect("lo exists");
        let socket = SockRef::from(&any);
        assert_eq!(
            (socket.multicast_if_v4().ok(), socket.multicast_ttl_v4().ok()),
            (Some(Ipv4Addr::LOCALHOST), Some(9))
        );
        let result =
            set_multicast_options(&any, Ipv4Addr::LOCALHOST.into(), options(Some("nowhere0")));
        let message = result.expect_err("the interface does not exist").to_string();
        assert!(message.contains("`nowhere0`"), "{message}");
    }
}
