//! Tunnels of other features of this host.
//!
//! What they send leaves by a protected interface like everything else. A member that fails closed drops it until a key
//! server has admitted the member, so it names them before that takes anybody by surprise. One that encrypts is no
//! interface to protect: its packets would be encrypted twice.

use rtnetlink::packet_route::link::{InfoKind, LinkFlags, LinkMessage};

use super::kernel::Kernel;
use super::link_attributes::{kind, name};
use super::{NetworkError, stacked};

/// Devices that the kernel's modules put into every network namespace, whether anybody uses them or not.
const BY_THE_KERNEL: [&str; 9] = [
    "tunl0", "sit0", "gre0", "gretap0", "erspan0", "ip6tnl0", "ip6gre0", "ip_vti0", "ip6_vti0",
];

/// Names and kinds of the tunnel devices here that are not `own`, such as `wg0 (wireguard)`. Needs a tokio runtime and
/// changes nothing.
pub async fn other_tunnels(own: &str) -> Result<Vec<String>, NetworkError> {
    let links = Kernel::open()?.links().await?;
    let mut found: Vec<String> = links
        .iter()
        .filter(|link| {
            let given = name(link).is_some_and(|name| BY_THE_KERNEL.contains(&name));
            !given || link.header.flags.contains(LinkFlags::Up)
        })
        .filter_map(|link| Some((name(link)?, tunnel(link)?)))
        .filter(|(name, _)| *name != own)
        .map(|(name, kind)| format!("{name} ({kind})"))
        .collect();
    found.sort_unstable();
    Ok(found)
}

/// Checks that each interface exists and can be protected. Needs a tokio runtime and changes nothing.
/// Errors: [`NetworkError::NoInterface`], [`NetworkError::Stacked`] or [`NetworkError::Encrypting`] for the first one that
/// cannot; another error when the kernel does not respond.
pub async fn check_interfaces(interfaces: &[String]) -> Result<(), NetworkError> {
    let kernel = Kernel::open()?;
    let links = kernel.links().await?;
    // The firewall rules compare with the first name of an interface, and not with others that it may have.
    let is_there = |wanted: &&String| links.iter().any(|link| name(link) == Some(wanted));
    if let Some(absent) = interfaces.iter().find(|wanted| !is_there(wanted)) {
        return Err(NetworkError::NoInterface(absent.clone()));
    }
    if let Some(stacked) = stacked::find(&links, &kernel.addressed().await?, interfaces).pop() {
        return Err(stacked.into());
    }
    encrypting(&links, interfaces).map_or(Ok(()), Err)
}

/// Only kinds that surely encrypt. GRE, IPIP and VXLAN do not by themselves, and a TUN device may be anything: container
/// networks are made of them, too.
fn encrypting(links: &[LinkMessage], interfaces: &[String]) -> Option<NetworkError> {
    links.iter().find_map(|link| {
        let name = name(link).filter(|name| interfaces.iter().any(|other| other == name))?;
        match kind(link)? {
            kind @ (InfoKind::Wireguard | InfoKind::Xfrm | InfoKind::Vti | InfoKind::Vti6) => {
                Some(NetworkError::Encrypting {
                    interface: name.to_owned(),
                    kind: kind.to_string(),
                })
            }
            _ => None,
        }
    })
}

/// The kind of a device that puts packets into other packets. A device of whose kind nothing is known is none.
fn tunnel(link: &LinkMessage) -> Option<&InfoKind> {
    let kind = kind(link)?;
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
    fn an_interface_that_is_an_encrypting_tunnel_is_refused_by_name() {
        let links = [
            link("eth0", InfoKind::Veth),
            link("gre1", InfoKind::GreTun),
            link("tap0", InfoKind::Tun),
            link("wg0", InfoKind::Wireguard),
            link("ipsec0", InfoKind::Xfrm),
        ];
        let refused = |interfaces: &[&str]| {
            let interfaces: Vec<String> = interfaces.iter().map(|&name| name.to_owned()).collect();
            encrypting(&links, &interfaces).map(|error| error.to_string())
        };
        assert_eq!(refused(&["eth0", "gre1", "tap0"]), None);
        for (name, kind) in [("wg0", "wireguard"), ("ipsec0", "xfrm")] {
            let error = refused(&["eth0", name]).expect("a conflict");
            let named =
                format!("interfaces: `{name}` is a tunnel that encrypts by itself ({kind})");
            assert!(error.starts_with(&named), "{error}");
        }
    }
}
