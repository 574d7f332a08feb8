//! Detects third-party tunnel devices on this host.
//!
//! Until the member has registered, fail-close mode drops tunnel traffic that crosses a protected
//! interface. The member therefore warns about tunnels at startup. It also refuses to protect an
//! encrypted tunnel, which would encrypt packets twice.

use rtnetlink::packet_route::link::{InfoKind, LinkFlags, LinkMessage};

use super::kernel::RtnetlinkClient;
use super::link_attributes::{link_kind, link_name};
use super::{NetworkError, StackedDevices};

/// Fallback tunnel devices that kernel modules create in every network namespace, even if unused.
const FALLBACK_TUNNELS: [&str; 9] =
    ["tunl0", "sit0", "gre0", "gretap0", "erspan0", "ip6tnl0", "ip6gre0", "ip_vti0", "ip6_vti0"];

/// Returns the name and type of each tunnel device other than `own`, such as `wg0 (wireguard)`.
/// Read-only. Requires a tokio runtime.
pub async fn list_other_tunnels(own: &str) -> Result<Vec<String>, NetworkError> {
    let links = RtnetlinkClient::open()?.list_links().await?;
    let mut found: Vec<String> = links
        .iter()
        .filter(|link| {
            let is_fallback = link_name(link).is_some_and(|name| FALLBACK_TUNNELS.contains(&name));
            !is_fallback || link.header.flags.contains(LinkFlags::Up)
        })
        .filter_map(|link| Some((link_name(link)?, tunnel_kind(link)?)))
        .filter(|(name, _)| *name != own)
        .map(|(name, kind)| format!("{name} ({kind})"))
        .collect();
    found.sort_unstable();
    Ok(found)
}

/// Checks that each interface exists and can be protected. Read-only. Requires a tokio runtime.
/// Errors: Returns [`NetworkError::NoInterface`], [`NetworkError::Stacked`] or
/// [`NetworkError::EncryptingTunnel`] for the first unsuitable interface, or another error if
/// netlink fails.
pub async fn check_interfaces(interfaces: &[String]) -> Result<StackedDevices, NetworkError> {
    let kernel = RtnetlinkClient::open()?;
    let links = kernel.list_links().await?;
    // Ignore alternative interface names (`altname`), because firewall rules cannot match them.
    let exists = |interface: &&String| links.iter().any(|link| link_name(link) == Some(interface));
    if let Some(absent) = interfaces.iter().find(|interface| !exists(interface)) {
        return Err(NetworkError::NoInterface(absent.clone()));
    }
    let stacked =
        StackedDevices::find(&links, &kernel.interfaces_with_addresses().await?, interfaces);
    stacked.check()?;
    find_encrypting_tunnel(&links, interfaces).map_or(Ok(stacked), Err)
}

/// Returns an error if any of `interfaces` is a WireGuard, XFRM or VTI device, since these always
/// encrypt.
///
/// GRE, IPIP and VXLAN are allowed, because they do not encrypt. TUN devices are allowed, because
/// plain container networks use them too.
fn find_encrypting_tunnel(links: &[LinkMessage], interfaces: &[String]) -> Option<NetworkError> {
    links.iter().find_map(|link| {
        let name = link_name(link).filter(|name| interfaces.iter().any(|other| other == name))?;
        match link_kind(link)? {
            kind @ (InfoKind::Wireguard | InfoKind::Xfrm | InfoKind::Vti | InfoKind::Vti6) => {
                Some(NetworkError::EncryptingTunnel {
                    interface: name.to_owned(),
                    kind: kind.to_string(),
                })
            }
            _ => None,
        }
    })
}

/// Returns the link type if the device is a tunnel. Devices of unknown type do not count as
/// tunnels.
fn tunnel_kind(link: &LinkMessage) -> Option<&InfoKind> {
    let kind = link_kind(link)?;
    matches!(
        kind,
        InfoKind::Tun
            | InfoKind::Wireguard
            | InfoKind::Xfrm
            | InfoKind::Vti
            | InfoKind::Vti6
            | InfoKind::IpIp
            | InfoKind::Ip6Tnl
            | InfoKind::SitTun
            | InfoKind::GreTun
            | InfoKind::GreTun6
            | InfoKind::GreTap
            | InfoKind::GreTap6
            | InfoKind::Vxlan
            | InfoKind::Geneve
    )
    .then_some(kind)
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::{LinkAttribute, LinkInfo};

    use super::*;

    fn link(name: &str, kind: InfoKind) -> LinkMessage {
        let mut link = LinkMessage::default();
        link.attributes.extend([
            LinkAttribute::IfName(name.to_owned()),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind)]),
        ]);
        link
    }

    // GET VPN row 17
    #[test]
    fn rejects_encrypting_tunnel_as_protected_interface() {
        let links = [
            link("eth0", InfoKind::Veth),
            link("gre1", InfoKind::GreTun),
            link("tap0", InfoKind::Tun),
            link("wg0", InfoKind::Wireguard),
            link("ipsec0", InfoKind::Xfrm),
        ];
        let error_for = |interfaces: &[&str]| {
            let interfaces: Vec<String> = interfaces.iter().map(|&name| name.to_owned()).collect();
            find_encrypting_tunnel(&links, &interfaces).map(|error| error.to_string())
        };
        assert_eq!(error_for(&["eth0", "gre1", "tap0"]), None);
        for (name, kind) in [("wg0", "wireguard"), ("ipsec0", "xfrm")] {
            let error = error_for(&["eth0", name]).expect("a conflict");
            let expected = format!("interfaces: `{name}` is an encrypted tunnel ({kind})");
            assert!(error.starts_with(&expected), "{error}");
        }
    }
}
