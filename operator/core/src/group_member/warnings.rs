//! Warnings about GroupMember settings that are valid but probably unintended.

use crds::v1alpha1::{FailureMode, Flow, GroupMember, LocalBypass, PortRange, Protocol};

use crate::labels;

/// Management ports: SSH and HTTPS.
const MANAGEMENT_PORTS: [u16; 2] = [22, 443];
/// A representative ephemeral client port (RFC 6335 §6).
const CLIENT_PORT: u16 = 49_152;
/// IP protocol number of TCP.
const TCP: i32 = 6;

/// Returns the warnings for `member`, one sentence each.
pub fn member_warnings(member: &GroupMember) -> Vec<String> {
    let mut words = lockout(member);
    words.extend(unfreed_bypass(member));
    words
}

/// Warns if a fail-closed machine allows no management access before its first registration, which
/// could lock out its administrator.
fn lockout(member: &GroupMember) -> Vec<String> {
    let spec = &member.spec;
    let access = labels::annotation(&member.metadata, labels::MANAGEMENT_ACCESS);
    let meant = access == Some(labels::NOBODY);
    if spec.pod_selector.is_some() || spec.failure_mode != FailureMode::FailClosed || meant {
        return Vec::new();
    }
    let closed = spec.fail_closed.as_ref();
    let freed = closed.map(|closed| closed.allow_clear.as_slice());
    // `bypass` flows are also allowed before registration, unless `localBypass` is `Exclude`.
    let bypass = match closed.map(|closed| closed.local_bypass) {
        Some(LocalBypass::Exclude) => &[],
        Some(LocalBypass::Include) | None => spec.bypass.as_slice(),
    };
    let mut flows = freed.unwrap_or_default().iter().chain(bypass);
    if flows.any(manages) {
        return Vec::new();
    }
    vec![format!(
        "`failClosed.allowClear` allows no management access to this machine before its first registration; add a flow for SSH or HTTPS (TCP from port 22 or 443), or a configuration error locks you out; if this is intended, annotate the GroupMember with `{}: {}`",
        labels::MANAGEMENT_ACCESS,
        labels::NOBODY
    )]
}

/// Returns whether the outbound `flow` matches responses from the machine's SSH or HTTPS server.
fn manages(flow: &Flow) -> bool {
    let holds_tcp = match flow.protocol {
        Protocol::Any => flow.protocol_number.is_none_or(|number| number == TCP),
        protocol => protocol == Protocol::Tcp,
    };
    holds_tcp
        && hold_any(&flow.source_ports, &MANAGEMENT_PORTS)
        && hold_any(&flow.destination_ports, &[CLIENT_PORT])
}

/// Returns whether `ranges` contains any of `ports`. An empty `ranges` matches all ports.
fn hold_any(ranges: &[PortRange], ports: &[u16]) -> bool {
    let holds = |range: &PortRange| {
        let (first, last) = range.0.split_once('-').unwrap_or((&range.0, &range.0));
        let (first, last) = (first.trim().parse::<u16>(), last.trim().parse::<u16>());
        let range = first.ok().zip(last.ok());
        range.is_some_and(|(first, last)| ports.iter().any(|port| (first..=last).contains(port)))
    };
    ranges.is_empty() || ranges.iter().any(holds)
}

/// Warns about `bypass` flows that fail-close drops until the first registration.
fn unfreed_bypass(member: &GroupMember) -> Vec<String> {
    let spec = &member.spec;
    let Some(closed) = &spec.fail_closed else {
        return Vec::new();
    };
    if spec.failure_mode != FailureMode::FailClosed || closed.local_bypass == LocalBypass::Include {
        return Vec::new();
    }
    let same = |one: &Flow, other: &Flow| {
        let unnamed = Flow {
            name: other.name.clone(),
            ..one.clone()
        };
        unnamed == *other
    };
    let repeated = |flow: &&Flow| !closed.allow_clear.iter().any(|freed| same(flow, freed));
    spec.bypass
        .iter()
        .filter(repeated)
        .map(|flow| {
            format!(
                "flow `{}` of `bypass` is dropped until the first registration, because it is not listed in `failClosed.allowClear`",
                flow.name
            )
        })
        .collect()
}
