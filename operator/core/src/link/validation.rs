//! Checks the declaration of a link. The operator and `kubectl getvpn link add` both use this.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;

use crds::link::find_overlap;
use crds::v1alpha1::{GetVpnGroup, Link, LinkEncryption, LinkStatus, MigrationStep, Site};
use ipnet::IpNet;

use super::site_state::is_name;
use crate::resources::group_sharing::{GroupKey, uses_operator_issued_certificates};
use crate::resources::host::parse_networks;

/// The addresses that a cluster uses besides those of its pods.
#[derive(Debug, Default)]
pub struct LocalAddresses {
    pub nodes: Vec<IpAddr>,
    pub services: Vec<IpNet>,
    pub hosts: Vec<IpNet>,
}

/// Returns why `group` can have no links.
pub fn check_group(group: &GetVpnGroup, operator_namespace: &str) -> Result<(), String> {
    // The operator authenticates as the whole cluster, so a tenant must not speak through it.
    if GroupKey::from_group(group).namespace != operator_namespace {
        return Err(format!(
            "only a group in the operator's namespace `{operator_namespace}` can have links"
        ));
    }
    if !uses_operator_issued_certificates(group)
        || group.spec.uses_subject_identity()
        || group.spec.key_servers.is_none()
    {
        return Err("links need a group with its own `keyServers`, `identity: Hostname` and certificates from the operator, as `protect` creates it".to_owned());
    }
    Ok(())
}

/// Returns whether `text` is an IP address or a DNS name, with a port.
pub fn is_address(text: &str) -> bool {
    let is_named = |(host, port): (&str, &str)| {
        let host = host.strip_suffix('.').unwrap_or(host);
        let is_numeric = host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        is_name(host, 253) && !is_numeric && port.parse::<NonZeroU16>().is_ok()
    };
    text.parse::<SocketAddr>().is_ok() || text.rsplit_once(':').is_some_and(is_named)
}

/// Returns why `site` cannot have `link`. `others` may include an entry of the same name.
pub fn check_link<'a>(
    site: &Site,
    link: &Link,
    others: impl IntoIterator<Item = &'a Link>,
    local: &LocalAddresses,
) -> Result<(), String> {
    let name = &link.name;
    if site.name == *name {
        return Err(format!("both sites have the name `{name}`; change one `site.name`"));
    }
    if let Some(invalid) = link.addresses.iter().find(|text| !is_address(text)) {
        return Err(format!(
            "the address `{}` of `{name}` must have the form IP:PORT or HOST:PORT",
            invalid.escape_debug()
        ));
    }
    let remote = parse_networks(&link.networks);
    let nodes: Vec<_> = local.nodes.iter().copied().map(IpNet::from).collect();
    let own = |what: &str| format!("{what} of `{}`", site.name);
    let mut taken = vec![
        (own("the pod network"), parse_networks(&site.networks)),
        (own("the Service network"), local.services.clone()),
        (own("a node"), nodes),
        (own("a host"), local.hosts.clone()),
    ];
    for other in others.into_iter().filter(|other| other.name != *name) {
        let owner = format!("the pod network of `{}`", other.name);
        taken.push((owner, parse_networks(&other.networks)));
    }
    for (owner, networks) in taken {
        if let Some((theirs, ours)) = find_overlap(&remote, &networks) {
            return Err(format!(
                "the pod network {theirs} of `{name}` overlaps with {ours}, {owner}; packets keep their addresses, so linked clusters need separate networks"
            ));
        }
    }
    Ok(())
}

/// Returns the links with `encryption: Required` as the first status of `group` will have them.
/// Members may run before that status exists, if the group was restored or applied again.
pub fn list_required(group: &GetVpnGroup, operator_namespace: &str) -> Vec<LinkStatus> {
    let spec = &group.spec;
    let (Some(site), Some(created)) = (&spec.site, &group.metadata.creation_timestamp) else {
        return Vec::new();
    };
    let required = spec.links.iter().filter(|link| {
        link.encryption == LinkEncryption::Required
            && check_group(group, operator_namespace).is_ok()
            && check_link(site, link, &spec.links, &LocalAddresses::default()).is_ok()
    });
    let build = |link: &Link| {
        let mut status = LinkStatus::new(site.clone(), link.clone(), created.clone());
        status.progress.is_declared = true;
        status.progress.step = Some(MigrationStep::Bidirectional);
        status
    };
    required.map(build).collect()
}
