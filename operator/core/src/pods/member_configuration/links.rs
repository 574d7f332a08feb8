//! The entries of a member's `groups` for the links of its group.

use std::net::{IpAddr, SocketAddr};

use crds::identity::CertificateFiles;
use crds::member_config::{
    AuthenticationConfig, GroupConfig, IdentityConfig, IdentityKind, MemberDirection,
};
use crds::pod::{self, CHAIN_FILE, GROUP_TRUST_FILE, KEY_FILE, STANDARD_IKE_PORT};
use crds::v1alpha1::{GetVpnGroup, LinkKeyServers, LinkStatus};

use crate::link;
use crate::objects::fingerprint;
use crate::resources::policy::registration::format_ike_proposals;

/// Maximum number of entries that `gm-sidecar` accepts in `groups[].keyServers`.
pub(super) const MAX_KEY_SERVERS: usize = 8;

/// Returns the directory of a member's certificate for a link. A member enrols again when it lacks
/// that directory, so the name changes with the key servers' CA. No group's has two dots.
pub fn credentials_directory_name(link: &LinkStatus, servers: &LinkKeyServers) -> String {
    let hash = fingerprint::hash_hex(&(&link.site.name, &servers.ca_bundle));
    format!("link.{}.{hash}", link.link.name)
}

/// The first argument has the member's name, namespace and primary address.
pub(super) fn build_configs(
    (name, namespace, primary): (&str, &str, IpAddr),
    group: &GetVpnGroup,
    links: &[&LinkStatus],
) -> Vec<GroupConfig> {
    let identity = pod::identity(name, namespace);
    let build = |link: &&LinkStatus| {
        let servers = link.key_servers.as_ref()?;
        let directory = credentials_directory_name(link, servers);
        let authentication = AuthenticationConfig::certificate(CertificateFiles {
            chain_file: format!("{directory}/{CHAIN_FILE}").into(),
            key_file: KEY_FILE.into(),
            trust_file: format!("{directory}/{GROUP_TRUST_FILE}").into(),
        });
        let mut addresses: Vec<IpAddr> =
            servers.addresses.iter().filter_map(|text| text.parse().ok()).collect();
        // Spread the members over the key servers.
        addresses.sort_by_cached_key(|address| {
            let rank = fingerprint::hash_u64(&(&identity, address));
            (address.is_ipv4() != primary.is_ipv4(), rank)
        });
        addresses.dedup();
        let fqdn = |name: String| IdentityConfig::new(IdentityKind::Fqdn, name);
        Some(GroupConfig {
            key_servers: addresses
                .into_iter()
                .take(MAX_KEY_SERVERS)
                .map(|address| SocketAddr::new(address, STANDARD_IKE_PORT))
                .collect(),
            identity: Some(fqdn(link::member_identity(&identity, &link.site.name))),
            key_server_identities: vec![fqdn(servers.identity.clone())],
            proposals: Some(format_ike_proposals(&group.spec.registration)),
            direction: MemberDirection::Bidirectional,
            scope: Some(link::scope(link)),
            ..GroupConfig::new(link::group_id(link), authentication)
        })
    };
    links.iter().filter_map(build).collect()
}
