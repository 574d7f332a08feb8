//! What the network itself has to let through for members whose policies hold inside of encrypted packets.

use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{Labels, directions};
use crate::labels;

/// What the names of these policies begin with.
const PREFIX: &str = "getvpn-";
/// The label of everything that belongs to getvpn.
const PRODUCT: (&str, &str) = ("app.kubernetes.io/name", "getvpn");
/// UDP port of encrypted packets (RFC 3948), and of rekeys.
const ESP_PORT: u16 = 4500;

/// The policy that belongs beside `policy`: for the same pods, as far as they are members, and the same directions, it allows
/// encrypted packets, registration and enrolment. So it closes no pod that was open. None beside a policy of getvpn's own.
pub fn for_the_network(policy: &NetworkPolicy) -> Option<NetworkPolicy> {
    let name = policy.metadata.name.as_deref()?;
    let spec = policy.spec.as_ref()?;
    if is_ours(policy) {
        return None;
    }
    let (ingress, egress) = directions(spec);
    let types = [(ingress, "Ingress"), (egress, "Egress")];
    let types = types.into_iter().filter(|(is, _)| *is);
    let mut pods = spec.pod_selector.clone().unwrap_or_default();
    let role = (labels::ROLE.to_owned(), labels::MEMBER.to_owned());
    pods.match_labels.get_or_insert_default().extend([role]);
    Some(NetworkPolicy {
        metadata: ObjectMeta {
            name: Some(format!("{PREFIX}{name}")),
            namespace: policy.metadata.namespace.clone(),
            labels: Some(labels::from_pairs(&[PRODUCT])),
            ..ObjectMeta::default()
        },
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(pods),
            policy_types: Some(types.map(|(_, word)| word.to_owned()).collect()),
            ingress: ingress.then(|| {
                vec![NetworkPolicyIngressRule {
                    // Packets also come from gateways, which have no labels.
                    from: None,
                    ports: Some(vec![port("UDP", ESP_PORT)]),
                }]
            }),
            egress: egress.then(egress_rules),
        }),
    })
}

pub(super) fn is_ours(policy: &NetworkPolicy) -> bool {
    let (label, product) = PRODUCT;
    labels::get(&policy.metadata, label) == Some(product)
}

fn egress_rules() -> Vec<NetworkPolicyEgressRule> {
    let to = |peer: Option<NetworkPolicyPeer>, port| NetworkPolicyEgressRule {
        to: peer.map(|peer| vec![peer]),
        ports: Some(vec![port]),
    };
    let key_servers = [(labels::ROLE, labels::KEY_SERVER)];
    let operator = [PRODUCT, ("app.kubernetes.io/component", "operator")];
    vec![
        to(None, port("UDP", ESP_PORT)),
        to(Some(peer(&key_servers)), port("UDP", None)),
        to(Some(peer(&operator)), port("TCP", None)),
    ]
}

/// One port of a protocol, or with `None` all of them.
pub(crate) fn port(protocol: &str, number: impl Into<Option<u16>>) -> NetworkPolicyPort {
    NetworkPolicyPort {
        protocol: Some(protocol.to_owned()),
        port: number.into().map(|number| IntOrString::Int(number.into())),
        end_port: None,
    }
}

/// Selects the pods with these labels in all namespaces.
fn peer(pods: &[(&str, &str)]) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        namespace_selector: Some(LabelSelector::default()),
        pod_selector: Some(matching(labels::from_pairs(pods))),
        ip_block: None,
    }
}

/// Selects what has all these labels.
pub(crate) fn matching(labels: Labels) -> LabelSelector {
    LabelSelector {
        match_labels: Some(labels),
        match_expressions: None,
    }
}
