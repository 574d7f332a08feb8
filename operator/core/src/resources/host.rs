//! Gateways and VMs on the roster: GroupMembers with `spec.host` (ADR 24).

mod validation;

use std::net::IpAddr;
use std::time::Duration;

use crds::host::{HostName, single_address};
use crds::v1alpha1::{Cidr, GroupMember, HostStatus};
use ipnet::IpNet;

pub(crate) use validation::check_spec;
pub use validation::{check_overlaps, check_support, describe_pods_outside_networks};

/// Silence after which nothing waits for a host. By then, a host that still runs has noticed that
/// its feed is stale, and opens no unencrypted connection to a pod.
pub const OFFLINE_TIMEOUT: Duration =
    crds::feed::IDLE_TIMEOUT.saturating_add(Duration::from_secs(10));

/// A GroupMember has one such finalizer for each token whose host may hold a certificate.
const FINALIZER_PREFIX: &str = "getvpn.dev/host-";
const TOKEN_ID_LEN: usize = 8;

fn name_with_token(member: &GroupMember, token_id: &str) -> HostName {
    HostName {
        namespace: member.metadata.namespace.clone().unwrap_or_default(),
        name: member.metadata.name.clone().unwrap_or_default(),
        token_id: token_id.to_owned(),
    }
}

/// Returns the host that may be a member now.
pub fn current_name(member: &GroupMember) -> Option<HostName> {
    let token_id = member.spec.host.as_ref()?.token.sha256.get(..TOKEN_ID_LEN)?;
    member.metadata.deletion_timestamp.is_none().then(|| name_with_token(member, token_id))
}

/// Returns the hosts that must be evicted, because the GroupMember is deleted or has a new token.
pub fn retired_names(member: &GroupMember) -> Vec<HostName> {
    let finalizers = member.metadata.finalizers.iter().flatten();
    let current = current_name(member);
    let names = finalizers
        .filter_map(|it| Some(name_with_token(member, it.strip_prefix(FINALIZER_PREFIX)?)));
    names.filter(|it| Some(it) != current.as_ref()).collect()
}

/// Returns whether a host has presented the current token.
pub fn is_token_used(member: &GroupMember) -> bool {
    let finalizers = member.metadata.finalizers.as_deref().unwrap_or_default();
    current_name(member).is_some_and(|it| finalizers.contains(&finalizer(&it)))
}

pub fn finalizer(host: &HostName) -> String {
    format!("{FINALIZER_PREFIX}{}", host.token_id)
}

/// Returns the name of the Secret, in the operator's namespace, that has the hash of the host's
/// bearer token.
pub fn secret_name(host: &HostName) -> String {
    format!("host.{}.{}", host.namespace, host.unique_name())
}

/// Parses CIDRs that the API server has validated.
pub fn parse_networks(cidrs: &[Cidr]) -> Vec<IpNet> {
    cidrs.iter().filter_map(|it| it.0.parse().ok()).collect()
}

pub fn status(member: &GroupMember) -> Option<&HostStatus> {
    member.status.as_ref()?.host.as_ref()
}

/// Returns the accepted addresses of a host, and the networks behind it.
pub fn networks(member: &GroupMember) -> Vec<IpNet> {
    status(member).map_or_else(Vec::new, |it| parse_networks(&it.addresses))
}

/// Returns the accepted addresses of the host itself.
pub fn addresses(member: &GroupMember) -> Vec<IpAddr> {
    networks(member).iter().filter_map(single_address).collect()
}

/// Returns whether `cidrs` has a network that is larger than one address.
pub fn has_prefixes(cidrs: &[Cidr]) -> bool {
    parse_networks(cidrs).iter().any(|it| single_address(it).is_none())
}

pub fn is_on_roster(member: &GroupMember) -> bool {
    status(member).is_some_and(|it| it.join_time.is_some())
}
