//! Builds extra NetworkPolicies that make the CNI plugin allow getvpn's ESP and control traffic.
//! They are needed when members enforce the user's NetworkPolicies on the packets inside ESP.

use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{Labels, policy_types};
use crate::labels;

/// Name prefix of the generated NetworkPolicies.
const NAME_PREFIX: &str = "getvpn-";
/// The label that marks all getvpn objects.
const PRODUCT_LABEL: (&str, &str) = ("app.kubernetes.io/name", "getvpn");
/// UDP port of encrypted packets (RFC 3948), and of rekeys.
const ESP_PORT: u16 = 4500;

/// Builds a NetworkPolicy that supplements `policy` by allowing ESP, key server registration and
/// certificate enrolment. Returns `None` if getvpn generated `policy`.
///
/// The result selects the same member pods and has the same `policyTypes` as `policy`. It therefore
/// never isolates a previously unrestricted pod.
pub fn build_vpn_traffic_policy(policy: &NetworkPolicy) -> Option<NetworkPolicy> {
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
    Some(NetworkPolicy {
        metadata: ObjectMeta {
            name: Some(format!("{NAME_PREFIX}{name}")),
            namespace: policy.metadata.namespace.clone(),
            labels: Some(labels::from_pairs(&[PRODUCT_LABEL])),
            ..ObjectMeta::default()
        },
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(pods),
            policy_types: Some(
                types
                    .map(|(_, policy_type)| policy_type.to_owned())
                    .collect(),
            ),
            ingress: ingress.then(|| {
                vec![NetworkPolicyIngressRule {
                    // Allow any source, because ESP packets also come from gateways, which have no
                    // labels.
                    from: None,
                    ports: Some(vec![build_policy_port("UDP", ESP_PORT)]),
                }]
            }),
            egress: egress.then(egress_rules),
        }),
    })
}

pub(super) fn is_getvpn_policy(policy: &NetworkPolicy) -> bool {
    let (label, product) = PRODUCT_LABEL;
    labels::get(&policy.metadata, label) == Some(product)
}

fn egress_rules() -> Vec<NetworkPolicyEgressRule> {
    let to = |peer: Option<NetworkPolicyPeer>, port| NetworkPolicyEgressRule {
        to: peer.map(|peer| vec![peer]),
        ports: Some(vec![port]),
    };
    let key_servers = [(labels::ROLE_LABEL, labels::ROLE_KEY_SERVER)];
    let operator = [PRODUCT_LABEL, ("app.kubernetes.io/component", "operator")];
    vec![
        to(None, build_policy_port("UDP", ESP_PORT)),
        to(
            Some(build_policy_peer(&key_servers)),
            build_policy_port("UDP", None),
        ),
        to(
            Some(build_policy_peer(&operator)),
            build_policy_port("TCP", None),
        ),
    ]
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

/// Selects the pods with these labels in all namespaces.
fn build_policy_peer(pods: &[(&str, &str)]) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        namespace_selector: Some(LabelSelector::default()),
        pod_selector: Some(label_selector(labels::from_pairs(pods))),
        ip_block: None,
    }
}

/// Returns a selector that matches objects with all of `labels`.
pub(crate) fn label_selector(labels: Labels) -> LabelSelector {
    LabelSelector {
        match_labels: Some(labels),
        match_expressions: None,
    }
}
