//! Explains how a packet between this cluster and a linked one is handled.

use crds::v1alpha1::{GetVpnGroup, LinkStatus, MigrationStep};
use operator_core::link::{self, REASON_ESTABLISHED};
use operator_core::resources::group_sharing::GroupKey;

use super::{PacketEndpoint, PacketQuery};

/// Returns `None` unless one end is in a cluster that one of the `groups` is linked with.
pub(crate) fn explain_packet_over_link(
    sender: &PacketEndpoint,
    receiver: &PacketEndpoint,
    query: &PacketQuery,
    groups: &[GetVpnGroup],
) -> Option<String> {
    let ends = [(sender, query.destination), (receiver, query.source)];
    groups.iter().find_map(|group| {
        ends.iter().find_map(|(local, address)| {
            let link = link::find_by_address(group, *address)?;
            let verdict = describe_verdict(local, GroupKey::from_group(group), link);
            Some(format!("{address} is in site `{}`. {verdict}", link.link.name))
        })
    })
}

fn describe_verdict(local: &PacketEndpoint, group: GroupKey<'_>, link: &LinkStatus) -> String {
    let mut members = local.groups.iter().map(|(member, _)| member);
    let Some(member) = members.find(|member| GroupKey::from_member(member) == group) else {
        return format!(
            "{} is not a member of group {group}, so the packet is unencrypted. Once the link is established, the members there exchange no plaintext with it, unless a bypass covers it",
            local.name
        );
    };
    let own_step = member.migration().map(|status| status.step);
    if [own_step, link.progress.step].contains(&Some(MigrationStep::InboundOnly)) {
        return format!(
            "The packet is still unencrypted, because the link or {} is at the first step",
            local.name
        );
    }
    let mut verdict = "The link's group key encrypts the packet. It is lost unless that address is a member there".to_owned();
    for flow in &member.spec.bypass {
        verdict += &format!(". It is unencrypted if it matches flow `{}` in `bypass`", flow.name);
    }
    if link.reason != REASON_ESTABLISHED {
        verdict += &format!(". The link is not established: {}", link.message);
    }
    verdict
}
