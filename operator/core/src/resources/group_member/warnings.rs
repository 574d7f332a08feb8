//! Warnings about GroupMember settings that are valid but probably unintended.

use crds::v1alpha1::{
    FailureMode, Flow, GroupMember, LocalBypass, MemberPlacement, Outsiders, PortRange, Preset,
    Protocol,
};

use crate::objects::labels;
use crate::resources::ignored_fields;
use crate::resources::pod_selection::is_gateway;

/// Management ports: SSH and HTTPS.
const MANAGEMENT_PORTS: [u16; 2] = [22, 443];
/// A representative ephemeral client port (RFC 6335 §6).
const SAMPLE_EPHEMERAL_PORT: u16 = 49_152;
/// IP protocol number of TCP.
const IPPROTO_TCP: i32 = 6;

/// Returns the warnings for `member`, one sentence each.
pub fn collect_member_warnings(member: &GroupMember) -> Vec<String> {
    let mut warnings = build_admin_lockout_warnings(member);
    warnings.extend(build_blocked_bypass_warnings(member));
    warnings.extend(match &member.spec {
        spec if spec.host.is_some() => ignored_fields::on_joined_host(spec),
        spec if is_gateway(member) => ignored_fields::in_configuration_file(spec),
        spec if spec.pod_selector.is_some() => ignored_fields::in_pods(spec),
        _ => None,
    });
    warnings.extend(ignored_fields::with_node_agents(&member.spec));
    warnings.extend(build_open_probe_ports_warning(member));
    warnings
}

/// Returns whether the GroupMember exempts kubelet probes from encryption (the `KubeletProbes`
/// preset).
pub(crate) fn allows_kubelet_probes(member: &GroupMember) -> bool {
    let fail_closed = member.spec.fail_closed.clone().unwrap_or_default();
    fail_closed.presets.contains(&Preset::KubeletProbes)
}

/// Only a node agent can tell the kubelet from the clients that the node masquerades.
fn build_open_probe_ports_warning(member: &GroupMember) -> Option<String> {
    let spec = &member.spec;
    let has_sidecars = spec.pod_selector.is_some() && spec.placement == MemberPlacement::Sidecar;
    (has_sidecars && spec.outsiders == Outsiders::Deny && allows_kubelet_probes(member)).then(|| {
        "with sidecars, the preset `KubeletProbes` lets clients of node ports and load balancers pass `outsiders: Deny` on every port that has a probe; set `placement: Node`, or probe a port that no Service exposes".to_owned()
    })
}

/// Warns if the administrator could be locked out of a gateway or VM. This can happen when
/// fail-closed mode blocks SSH and HTTPS until the first registration.
fn build_admin_lockout_warnings(member: &GroupMember) -> Vec<String> {
    let spec = &member.spec;
    let access = labels::annotation(&member.metadata, labels::MANAGEMENT_ACCESS_ANNOTATION);
    let intended = access == Some(labels::NO_MANAGEMENT_ACCESS);
    if spec.pod_selector.is_some() || spec.failure_mode != FailureMode::FailClosed || intended {
        return Vec::new();
    }
    let fail_closed = spec.fail_closed.as_ref();
    let allowed = fail_closed.map(|fail_closed| fail_closed.allow_clear.as_slice());
    // Count the `bypass` flows as allowed before registration, unless `localBypass` is `Exclude`.
    let bypass = match fail_closed.map(|fail_closed| fail_closed.local_bypass) {
        Some(LocalBypass::Exclude) => &[],
        Some(LocalBypass::Include) | None => spec.bypass.as_slice(),
    };
    let mut flows = allowed.unwrap_or_default().iter().chain(bypass);
    if flows.any(is_management_flow) {
        return Vec::new();
    }
    vec![format!(
        "`failClosed.allowClear` allows no management access to this machine before its first registration; add a flow for SSH or HTTPS (TCP from port 22 or 443), or a configuration error locks you out; if this is intended, annotate the GroupMember with `{}: {}`",
        labels::MANAGEMENT_ACCESS_ANNOTATION,
        labels::NO_MANAGEMENT_ACCESS
    )]
}

/// Returns whether the outbound `flow` matches responses from the machine's SSH or HTTPS server.
fn is_management_flow(flow: &Flow) -> bool {
    let matches_tcp = match flow.protocol {
        Protocol::Any => flow.protocol_number.is_none_or(|number| number == IPPROTO_TCP),
        protocol => protocol == Protocol::Tcp,
    };
    matches_tcp
        && contains_any_port(&flow.source_ports, &MANAGEMENT_PORTS)
        && contains_any_port(&flow.destination_ports, &[SAMPLE_EPHEMERAL_PORT])
}

/// Returns whether `ranges` contains any of `ports`. An empty `ranges` matches all ports.
fn contains_any_port(ranges: &[PortRange], ports: &[u16]) -> bool {
    let contains = |range: &PortRange| {
        let (first, last) = range.0.split_once('-').unwrap_or((&range.0, &range.0));
        let first = first.trim().parse::<u16>();
        let last = last.trim().parse::<u16>();
        let range = first.ok().zip(last.ok());
        range.is_some_and(|(first, last)| ports.iter().any(|port| (first..=last).contains(port)))
    };
    ranges.is_empty() || ranges.iter().any(contains)
}

/// Warns about `bypass` (unencrypted) flows that are blocked at startup.
///
/// With `localBypass: Exclude`, a fail-closed member drops these flows until it first registers.
/// Flows that are also listed in `allowClear` are not affected.
fn build_blocked_bypass_warnings(member: &GroupMember) -> Vec<String> {
    let spec = &member.spec;
    let Some(fail_closed) = &spec.fail_closed else {
        return Vec::new();
    };
    if spec.failure_mode != FailureMode::FailClosed
        || fail_closed.local_bypass == LocalBypass::Include
    {
        return Vec::new();
    }
    let same = |left: &Flow, right: &Flow| {
        let renamed = Flow { name: right.name.clone(), ..left.clone() };
        renamed == *right
    };
    let is_blocked =
        |flow: &&Flow| !fail_closed.allow_clear.iter().any(|allowed| same(flow, allowed));
    spec.bypass
        .iter()
        .filter(is_blocked)
        .map(|flow| {
            format!(
                "flow `{}` of `bypass` is dropped until the first registration, because it is not listed in `failClosed.allowClear`",
                flow.name
            )
        })
        .collect()
}
