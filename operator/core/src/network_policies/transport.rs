//! Builds extra NetworkPolicies that allow getvpn's ESP and control traffic. The CNI plugin sees
//! only the encrypted packets. Members enforce the user's NetworkPolicies on the inner packets.

use std::net::SocketAddr;

use crds::pod::{IKE_PORT, STANDARD_IKE_PORT};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement, ObjectMeta,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{Labels, policy_types};
use crate::labels;

/// Name prefix of the generated NetworkPolicies.
const GENERATED_POLICY_NAME_PREFIX: &str = "getvpn-";
/// The label that marks all getvpn objects.
const GETVPN_APP_NAME_LABEL: (&str, &str) = ("app.kubernetes.io/name", "getvpn");
/// The NAT-T port, which carries UDP-encapsulated ESP (RFC 3948) and rekeys.
const NAT_T_PORT: u16 = 4500;

/// Per-namespace options for generating the NetworkPolicies that allow getvpn's ESP and control
/// traffic.
#[derive(Debug, Default)]
pub struct VpnTrafficPolicyOptions {
    /// GroupMembers to exclude from the generated NetworkPolicies. Their pods do not filter
    /// decrypted traffic, so allowing ESP would bypass the user's policies.
    pub excluded_members: Vec<String>,
    /// Addresses of key servers outside the cluster. A NetworkPolicy cannot select these servers by
    /// label.
    pub external_key_servers: Vec<SocketAddr>,
}

/// Builds an additional NetworkPolicy that allows ESP, key server registration and certificate
/// enrolment for the member pods that `policy` selects. Returns `None` if getvpn generated
/// `policy`.
///
/// The result has the same `policyTypes` as `policy`, so it never restricts traffic that was
/// unrestricted before.
pub fn build_vpn_traffic_policy(
    policy: &NetworkPolicy,
    options: &VpnTrafficPolicyOptions,
) -> Option<NetworkPolicy> {
    let name = policy.metadata.name.as_deref()?;
    let spec = policy.spec.as_ref()?;
    if is_getvpn_policy(policy) {
        return None;
    }
    let (ingress, egress) = policy_types(spec);
    let types = [(ingress, "Ingress"), (egress, "Egress")];
    let types = types.into_iter().filter(|(enabled, _)| *enabled);
    let mut pods = spec.pod_selector.clone().unwrap_or_default();
    let role = (
        labels::ROLE_LABEL.to_owned(),
        labels::ROLE_MEMBER.to_owned(),
    );
    pods.match_labels.get_or_insert_default().extend([role]);
    for member in &options.excluded_members {
        pods.match_expressions
            .get_or_insert_default()
            .push(LabelSelectorRequirement {
                key: labels::membership_label_key(member),
                operator: "DoesNotExist".to_owned(),
                values: None,
            });
    }
    Some(NetworkPolicy {
        metadata: ObjectMeta {
            name: Some(format!("{GENERATED_POLICY_NAME_PREFIX}{name}")),
            namespace: policy.metadata.namespace.clone(),
            labels: Some(labels::from_pairs(&[GETVPN_APP_NAME_LABEL])),
            ..ObjectMeta::default()
        },
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(pods),
            policy_types: Some(
                types
                    .map(|(_, policy_type)| policy_type.to_owned())
                    .collect(),
            ),
            ingress: ingress.then(|| build_ingress_rules(options)),
            egress: egress.then(|| build_egress_rules(options)),
        }),
    })
}

pub(super) fn is_getvpn_policy(policy: &NetworkPolicy) -> bool {
    let (label, product) = GETVPN_APP_NAME_LABEL;
    labels::get(&policy.metadata, label) == Some(product)
}

fn build_ingress_rules(options: &VpnTrafficPolicyOptions) -> Vec<NetworkPolicyIngressRule> {
    // Gateways must reach these ports, but a NetworkPolicy cannot select gateways by label. Allow
    // ingress from any source instead. No application is exposed, because only getvpn listens on
    // these ports.
    let mut ports = vec![NAT_T_PORT, IKE_PORT];
    ports.extend(
        options
            .external_key_servers
            .first()
            .map(|_| STANDARD_IKE_PORT),
    );
    vec![NetworkPolicyIngressRule {
        from: None,
        ports: Some(
            ports
                .into_iter()
                .map(|port| build_policy_port("UDP", port))
                .collect(),
        ),
    }]
}

fn build_egress_rules(options: &VpnTrafficPolicyOptions) -> Vec<NetworkPolicyEgressRule> {
    let to = |peer: Option<NetworkPolicyPeer>, port| NetworkPolicyEgressRule {
        to: peer.map(|peer| vec![peer]),
        ports: Some(vec![port]),
    };
    let key_servers = [(labels::ROLE_LABEL, labels::ROLE_KEY_SERVER)];
    let operator = [
        GETVPN_APP_NAME_LABEL,
        ("app.kubernetes.io/component", "operator"),
    ];
    let mut rules = vec![
        to(None, build_policy_port("UDP", NAT_T_PORT)),
        to(
            Some(build_policy_peer(&key_servers)),
            build_policy_port("UDP", None),
        ),
        to(
            Some(build_policy_peer(&operator)),
            build_policy_port("TCP", None),
        ),
    ];
    rules.extend(options.external_key_servers.iter().map(|server| {
        let block = IPBlock {
            cidr: IpNet::from(server.ip()).to_string(),
            except: None,
        };
        let peer = NetworkPolicyPeer {
            ip_block: Some(block),
            ..NetworkPolicyPeer::default()
        };
        to(Some(peer), build_policy_port("UDP", server.port()))
    }));
    rules
}

/// Returns a NetworkPolicy port for `protocol`. A `number` of `None` matches all ports.
pub(crate) fn build_policy_port(
    protocol: &str,
    number: impl Into<Option<u16>>,
) -> NetworkPolicyPort {
    NetworkPolicyPort {
        protocol: Some(protocol.to_owned()),
        port: number.into().map(|number| IntOrString::Int(number.into())),
        end_port: None,
    }
}

/// Builds a NetworkPolicy peer that selects pods by label in all namespaces.
fn build_policy_peer(pods: &[(&str, &str)]) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        namespace_selector: Some(LabelSelector::default()),
        pod_selector: Some(build_label_selector(labels::from_pairs(pods))),
        ip_block: None,
    }
}

/// Returns a selector that matches objects with all of `labels`.
pub(crate) fn build_label_selector(labels: Labels) -> LabelSelector {
    LabelSelector {
        match_labels: Some(labels),
        match_expressions: None,
    }
}
