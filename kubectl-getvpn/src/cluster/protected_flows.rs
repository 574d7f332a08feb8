//! Chooses the protocol and ports of a connectivity probe, so that the group's policy encrypts the
//! probe.

use crds::pod::PROBE_PORT;
use crds::policy::{Action, Direction, GroupPolicy, Rule};
use crds::v1alpha1::{GetVpnGroup, GroupMember, MemberDirection, SecurityAssociation};
use operator_core::member_status::policy_coverage::bypass_flow_to_deny_rules;
use operator_core::migration::networks;
use operator_core::resources::{namespace, policy};
use operator_core::traffic::explain::{Flow, PolicyMatch, find_matching_rule};

use super::connection::Connection;
use super::connectivity::{MemberUnderTest, TCP, UDP};
use super::error::ClusterError;

const ICMP: u8 = 1;
const ICMP_V6: u8 = 58;

/// Builds the group policy that the operator sends to the key servers. Fails on API errors, or with
/// a usage error if the group is invalid.
pub async fn load_policy(
    connection: &Connection,
    group: &str,
) -> Result<GroupPolicy, ClusterError> {
    let namespaced = connection.with_current_namespace();
    let groups: Vec<GetVpnGroup> = namespaced.list(None, "list groups").await?;
    let associations: Vec<SecurityAssociation> =
        namespaced.list(None, "list SecurityAssociations").await?;
    let mut named = groups.iter().filter(|it| it.metadata.name.as_deref() == Some(group));
    named.try_for_each(super::key_servers::require_managed_key_servers)?;
    let validation = namespace::validate_resources(&groups, &associations, &[] as &[GroupMember]);
    let Some(validated) = validation.group(group) else {
        return Err(ClusterError::Usage(format!(
            "GetVpnGroup `{group}` did not pass validation; run `kubectl getvpn diagnose` for the reason"
        )));
    };
    let mut policy = policy::build_with_group_isolation(validated)
        .map_err(|error| ClusterError::Usage(format!("GetVpnGroup `{group}`: {error}")))?;
    if let Some(migration) = networks::migration_status(validated.group) {
        networks::apply_step_to_policy(&mut policy, migration.step);
    }
    Ok(policy)
}

/// Finds a flow between two members that is encrypted in both directions. Prefers TCP, then UDP,
/// then ICMP.
pub fn find_encrypted_flow(
    policy: &GroupPolicy,
    from: &MemberUnderTest,
    to: &MemberUnderTest,
) -> Option<Flow> {
    let policy = effective_policy(policy, from, to)?;
    let try_flow = |protocol, ports| {
        let flow = Flow { source: from.address, destination: to.address, protocol, ports };
        is_encrypted(&policy, flow).then_some(flow)
    };
    let sources = candidate_ports(&policy, |rule| &rule.source_ports);
    let destinations = candidate_ports(&policy, |rule| &rule.destination_ports);
    for protocol in [TCP, UDP] {
        for &source in &sources {
            for &destination in &destinations {
                let flow = try_flow(protocol, Some((source, destination)));
                if flow.is_some() {
                    return flow;
                }
            }
        }
    }
    let ping = if from.address.is_ipv4() { ICMP } else { ICMP_V6 };
    try_flow(ping, None)
}

/// Returns whether a TCP connection between two members is encrypted in both directions. The source
/// port is [`PROBE_PORT`].
pub fn is_tcp_connection_encrypted(
    policy: &GroupPolicy,
    from: &MemberUnderTest,
    to: &MemberUnderTest,
    port: u16,
) -> bool {
    let flow = Flow {
        source: from.address,
        destination: to.address,
        protocol: TCP,
        ports: Some((PROBE_PORT, port)),
    };
    effective_policy(policy, from, to).is_some_and(|policy| is_encrypted(&policy, flow))
}

fn is_encrypted(policy: &GroupPolicy, flow: Flow) -> bool {
    let is_permitted = |flow: &Flow| matches!(find_matching_rule(policy, flow), PolicyMatch::Rule { rule, .. } if rule.action == Action::Permit);
    is_permitted(&flow) && is_permitted(&flow.reversed())
}

/// Returns the rules that apply between two members: first their own exemptions from encryption
/// (`bypass`), then the group rules that match their addresses.
///
/// Returns `None` if one of the members never encrypts outbound traffic.
fn effective_policy(
    policy: &GroupPolicy,
    from: &MemberUnderTest,
    to: &MemberUnderTest,
) -> Option<GroupPolicy> {
    let encrypts = |member: &MemberUnderTest| match member.direction {
        MemberDirection::Inherit => policy.direction == Direction::Both,
        MemberDirection::Bidirectional | MemberDirection::InboundOptional => true,
        MemberDirection::InboundOnly => false,
    };
    if !encrypts(from) || !encrypts(to) {
        return None;
    }
    let mut merged = policy.clone();
    let associations = merged.security_associations.iter_mut();
    if let Some(first) = associations.min_by_key(|association| association.order) {
        let exceptions = from.bypass.iter().chain(&to.bypass).flat_map(bypass_flow_to_deny_rules);
        let rules = std::mem::take(&mut first.rules);
        first.rules = exceptions.chain(rules).collect();
    }
    let applies = |rule: &Rule, from: &MemberUnderTest, to: &MemberUnderTest| {
        rule.matches_pods(from.address, to.address)
    };
    for association in &mut merged.security_associations {
        let rules = &mut association.rules;
        rules.retain(|rule| applies(rule, from, to) || applies(rule, to, from));
    }
    Some(merged)
}

/// Returns candidate ports for a connectivity probe, starting with `PROBE_PORT`.
///
/// The policy's rules divide the port numbers into ranges. All ports in a range match the same
/// rules, so it is enough to try the highest one. These ports follow in descending order, because
/// low ports are privileged and often in use.
fn candidate_ports(policy: &GroupPolicy, port_ranges: fn(&Rule) -> &Vec<(u16, u16)>) -> Vec<u16> {
    let mut ports: Vec<u16> = policy
        .rules()
        .flat_map(port_ranges)
        .flat_map(|(low, high)| [low.saturating_sub(1), *high])
        .chain([u16::MAX])
        .filter(|port| *port != 0)
        .collect();
    ports.sort_unstable_by(|a, b| b.cmp(a));
    ports.dedup();
    ports.insert(0, PROBE_PORT);
    ports
}

#[cfg(test)]
mod tests {
    use crds::v1alpha1::Flow as Exception;
    use serde_json::{Value, json};

    use super::*;

    fn policy(rules: &[Value]) -> GroupPolicy {
        serde_json::from_value(json!({
            "name": "wan",
            "groupId": 1,
            "securityAssociations": [{"name": "all", "order": 1, "rules": rules}],
        }))
        .expect("a policy")
    }

    /// Builds a rule that matches all members on the given source and destination ports.
    fn rule(action: &str, protocol: Option<u8>, sources: Value, destinations: Value) -> Value {
        json!({
            "name": "rule",
            "action": action,
            "protocol": protocol,
            "source": "10.0.0.0/8",
            "destination": "10.0.0.0/8",
            "sourcePorts": sources,
            "destinationPorts": destinations,
        })
    }

    fn bidirectional_rules(action: &str, protocol: u8, ports: &Value) -> [Value; 2] {
        [
            rule(action, Some(protocol), json!([]), ports.clone()),
            rule(action, Some(protocol), ports.clone(), json!([])),
        ]
    }

    fn member(address: &str) -> MemberUnderTest {
        MemberUnderTest {
            namespace: String::new(),
            location: Default::default(),
            pod: address.to_owned(),
            address: address.parse().expect("an address"),
            bypass: Vec::new(),
            direction: MemberDirection::Inherit,
        }
    }

    /// Returns the protocol and ports of the selected probe flow.
    fn select_flow(policy: &GroupPolicy) -> Option<(u8, Option<(u16, u16)>)> {
        let flow = find_encrypted_flow(policy, &member("10.1.0.1"), &member("10.2.0.1"))?;
        Some((flow.protocol, flow.ports))
    }

    #[test]
    fn selects_flow_encrypted_in_both_directions() {
        let all = rule("Permit", None, json!([]), json!([]));
        assert_eq!(
            select_flow(&policy(std::slice::from_ref(&all))),
            Some((TCP, Some((PROBE_PORT, PROBE_PORT))))
        );
        let web = bidirectional_rules("Permit", TCP, &json!([[443, 443]]));
        assert_eq!(select_flow(&policy(&web)), Some((TCP, Some((PROBE_PORT, 443)))));
        let voice = bidirectional_rules("Permit", UDP, &json!([[16_384, 32_767]]));
        assert_eq!(select_flow(&policy(&voice)), Some((UDP, Some((PROBE_PORT, 32_767)))));
        let ping = rule("Permit", Some(ICMP), json!([]), json!([]));
        assert_eq!(select_flow(&policy(&[ping])), Some((ICMP, None)));

        let [forward, _] = web;
        assert_eq!(select_flow(&policy(&[forward])), None, "responses would be unencrypted");
        let mut receive_only = policy(&[all]);
        receive_only.direction = Direction::ReceiveOnly;
        assert_eq!(select_flow(&receive_only), None, "receive-only members do not encrypt");
    }

    #[test]
    fn member_direction_overrides_group_direction() {
        let mut policy = policy(&[rule("Permit", None, json!([]), json!([]))]);
        let mut one = member("10.1.0.1");
        let mut other = member("10.2.0.1");
        one.direction = MemberDirection::InboundOptional;
        for (group, peer_direction, tested) in [
            (Direction::ReceiveOnly, MemberDirection::Inherit, false),
            (Direction::ReceiveOnly, MemberDirection::Bidirectional, true),
            (Direction::Both, MemberDirection::Inherit, true),
            (Direction::Both, MemberDirection::InboundOnly, false),
        ] {
            policy.direction = group;
            other.direction = peer_direction;
            let flows = [
                find_encrypted_flow(&policy, &one, &other),
                find_encrypted_flow(&policy, &other, &one),
            ];
            assert_eq!(
                flows.map(|flow| flow.is_some()),
                [tested; 2],
                "{group:?} {peer_direction:?}"
            );
        }
    }

    #[test]
    fn skips_flows_denied_by_an_earlier_rule() {
        let mut rules = bidirectional_rules("Deny", TCP, &json!([[100, 65_535]])).to_vec();
        rules.push(rule("Permit", Some(TCP), json!([]), json!([])));
        assert_eq!(select_flow(&policy(&rules)), Some((TCP, Some((99, 99)))));
    }

    #[test]
    fn skips_flows_bypassed_by_either_member() {
        let policy = policy(&[rule("Permit", None, json!([]), json!([]))]);
        let exception = |text: Value| serde_json::from_value::<Exception>(text).expect("a flow");
        let one = member("10.1.0.1");
        let mut other = member("10.2.0.1");
        other.bypass = vec![exception(json!({"name": "tcp", "protocol": "TCP"}))];
        let protocol = |from: &MemberUnderTest, to: &MemberUnderTest| {
            find_encrypted_flow(&policy, from, to).map(|flow| flow.protocol)
        };
        assert_eq!(protocol(&one, &other), Some(UDP));
        assert_eq!(protocol(&other, &one), Some(UDP));
        other.bypass = vec![exception(json!({"name": "one", "destination": "10.1.0.1/32"}))];
        assert_eq!(protocol(&one, &other), None);
    }
}
