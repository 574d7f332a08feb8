//! Checks the addresses that a host's GroupMember claims.

use std::net::IpAddr;

use crds::host::single_address;
use crds::v1alpha1::{AuthenticationMode, GetVpnGroup, GroupMember};
use ipnet::IpNet;

use super::{has_prefixes, networks, parse_networks};
use crate::objects::list_utils::join_truncated;
use crate::resources::group_sharing::{GroupKey, is_cross_namespace};
use crate::resources::rejection::{Rejectable, Rejection, RejectionReason};

fn reject_addresses(member: &GroupMember, message: impl Into<String>) -> Result<(), Rejection> {
    Err(member.reject("spec.host.addresses", RejectionReason::InvalidValue, message.into()))
}

fn claimed_networks(member: &GroupMember) -> Vec<IpNet> {
    member.spec.host.as_ref().map_or_else(Vec::new, |it| parse_networks(&it.addresses))
}

fn overlaps(left: &IpNet, right: &IpNet) -> bool {
    left.contains(right) || right.contains(left)
}

/// Checks what depends on no object but the group.
pub(crate) fn check_spec(member: &GroupMember, group: &GetVpnGroup) -> Result<(), Rejection> {
    let Some(host) = &member.spec.host else {
        return Ok(());
    };
    let reject =
        |message| Err(member.reject("spec.host", RejectionReason::InvalidReference, message));
    if is_cross_namespace(member) {
        return reject("a host's GroupMember must be in the namespace of its group");
    }
    if group.spec.authentication.mode != AuthenticationMode::Certificate {
        return reject(
            "a host can join only a group with certificates; with pre-shared keys, use `kubectl getvpn member config`",
        );
    }
    let claimed = claimed_networks(member);
    let pod_networks = parse_networks(&host.pod_networks);
    for network in &claimed {
        let address = network.addr();
        if address.is_unspecified() || address.is_loopback() || network.broadcast().is_multicast() {
            return reject_addresses(
                member,
                format!("{network} is not a routable unicast network"),
            );
        }
        if !claimed.iter().filter_map(single_address).any(|it| it.is_ipv4() == address.is_ipv4()) {
            return reject_addresses(
                member,
                format!("add the address of the gateway of {network}, as a /32 or /128"),
            );
        }
        let is_prefix = single_address(network).is_none();
        if let Some(pods) = pod_networks.iter().find(|it| is_prefix && overlaps(it, network)) {
            return reject_addresses(
                member,
                format!("{network} overlaps with the pod network {pods}"),
            );
        }
    }
    Ok(())
}

/// Checks that a host claims nothing of another host in `members`, or of the cluster. `cluster`
/// yields each network with the kind of its owner.
pub fn check_overlaps(
    member: &GroupMember,
    members: &[&GroupMember],
    cluster: impl IntoIterator<Item = (IpNet, &'static str)>,
) -> Result<(), Rejection> {
    let claimed = claimed_networks(member);
    for (network, kind) in cluster {
        if let Some(own) = claimed.iter().find(|it| overlaps(it, &network)) {
            return reject_addresses(
                member,
                format!("{own} overlaps with {network}, which belongs to {kind}"),
            );
        }
    }
    let age = |it: &GroupMember| (it.metadata.creation_timestamp.clone(), it.metadata.name.clone());
    for other in members.iter().filter(|it| {
        it.metadata.name != member.metadata.name
            && GroupKey::from_member(it) == GroupKey::from_member(member)
    }) {
        // If two hosts claim an address at once, the older one gets it.
        let mut taken = networks(other);
        taken.extend(claimed_networks(other).into_iter().filter(|_| age(other) < age(member)));
        let conflicts = |own: &&IpNet| {
            taken
                .iter()
                .any(|it| overlaps(it, own) && (it != *own || single_address(own).is_some()))
        };
        if let Some(own) = claimed.iter().find(conflicts) {
            let name = other.metadata.name.as_deref().unwrap_or_default();
            return reject_addresses(
                member,
                format!("{own} overlaps with an address of host `{name}`"),
            );
        }
    }
    Ok(())
}

/// Checks that all members would encrypt to the networks behind a gateway. `outdated` yields the
/// namespace and name of each that does not support hosts.
pub fn check_support<'a>(
    member: &GroupMember,
    outdated: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<(), Rejection> {
    let is_gateway = member.spec.host.as_ref().is_some_and(|it| has_prefixes(&it.addresses));
    match join_truncated(
        outdated.filter(|_| is_gateway).map(|(namespace, name)| format!("`{namespace}/{name}`")),
    ) {
        Some(pods) => reject_addresses(
            member,
            format!(
                "these members are too old for networks behind a gateway; restart them: {pods}"
            ),
        ),
        None => Ok(()),
    }
}

/// Returns a message if `spec.host.podNetworks` misses one of the pods' `addresses`.
pub fn describe_pods_outside_networks(
    member: &GroupMember,
    mut addresses: impl Iterator<Item = IpAddr>,
) -> Option<String> {
    let networks = parse_networks(&member.spec.host.as_ref()?.pod_networks);
    let missed = addresses.find(|address| networks.iter().all(|it| !it.contains(address)))?;
    Some(format!(
        "`spec.host.podNetworks` lacks the pod address {missed}, so the host could send such pods plaintext while the operator is down; add their network"
    ))
}
