//! Builds extra NetworkPolicies that allow getvpn's ESP and control traffic. The CNI plugin sees
//! only the encrypted packets. Members enforce the user's NetworkPolicies on the inner packets.

use std::net::SocketAddr;

use crds::feed::FlowDirection;
use crds::pod::{IKE_PORT, STANDARD_IKE_PORT};
use crds::v1alpha1::{GetVpnGroup, GroupMember, LinkStatus, NamespacesFrom, SecurityAssociation};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement, ObjectMeta,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{Labels, restricts};
use crate::link;
use crate::objects::labels;
use crate::pods::member_configuration::external_key_servers;
use crate::pods::presets::NAT_TRAVERSAL_PORT;
use crate::resources::filtering::{enforces_announcements, enforces_network_policies};
use crate::resources::group_sharing::GroupKey;

/// Name prefix of the generated NetworkPolicies.
const GENERATED_POLICY_NAME_PREFIX: &str = "getvpn-";
pub(crate) const OPERATOR_POD_LABELS: [(&str, &str); 2] =
    [labels::APP_NAME, ("app.kubernetes.io/component", "operator")];

/// Where the operator serves enrolment.
#[derive(Clone, Copy, Debug)]
pub struct OperatorPods<'a> {
    pub namespace: &'a str,
    pub port: u16,
}

/// What the members of one namespace must reach. Pod labels are tied to a namespace, because any
/// tenant can set them.
#[derive(Debug)]
pub struct VpnTrafficPolicyOptions {
    /// GroupMembers to exclude from the generated NetworkPolicies. Their pods do not filter
    /// decrypted traffic, so allowing ESP would bypass the user's policies.
    pub excluded_members: Vec<String>,
    operator: NetworkPolicyEgressRule,
    /// The other members, or `None` if address rules admit any host.
    members: Option<Vec<NetworkPolicyPeer>>,
    key_servers: Vec<NetworkPolicyEgressRule>,
    has_external_key_servers: bool,
}

impl VpnTrafficPolicyOptions {
    /// `groups` and `associations` may lack the objects that the caller cannot read.
    pub fn new(
        operator: OperatorPods<'_>,
        members: &[&GroupMember],
        groups: &[&GetVpnGroup],
        associations: &[&SecurityAssociation],
    ) -> Self {
        let peer = select_pods(
            select_namespace(operator.namespace),
            labels::from_pairs(&OPERATOR_POD_LABELS),
        );
        let mut options = Self {
            excluded_members: Vec::new(),
            operator: allow_egress(Some(vec![peer]), [build_policy_port("TCP", operator.port)]),
            members: Some(Vec::new()).filter(|_| !members.is_empty()),
            key_servers: Vec::new(),
            has_external_key_servers: false,
        };
        for member in members {
            let key = GroupKey::from_member(member);
            let find = |key| groups.iter().copied().find(|it| GroupKey::from_group(it) == key);
            let group = find(key);
            let own = associations.iter().copied();
            let own: Vec<_> = own.filter(|it| GroupKey::from_association(it) == key).collect();
            let mut rules = own.iter().flat_map(|association| &association.spec.rules);
            let has_only_pods = !own.is_empty() && rules.all(|rule| rule.between.is_some());
            match (group, &mut options.members) {
                (Some(group), Some(peers)) if has_only_pods => {
                    extend_unique(peers, select_members(group))
                }
                _ => options.members = None,
            }
            let rules = match group.and_then(|it| it.spec.external_key_servers.as_ref()) {
                Some(servers) => {
                    options.has_external_key_servers = true;
                    let servers = external_key_servers(servers, &member.spec);
                    servers.into_iter().map(allow_external_key_server).collect()
                }
                None => {
                    let shared = group.and_then(|it| it.spec.key_servers_from.as_ref());
                    let name = shared.map_or(key.name, |it| &it.group_ref.name);
                    vec![allow_key_servers(key.namespace, find(GroupKey { name, ..key }))]
                }
            };
            extend_unique(&mut options.key_servers, rules);
            for link in group.into_iter().flat_map(link::list_active) {
                options.add_link(key.namespace, link);
            }
        }
        if members.is_empty() {
            options.key_servers.push(allow_key_servers(operator.namespace, None));
        }
        options
    }

    /// `namespace` is that of the group.
    fn add_link(&mut self, namespace: &str, link: &LinkStatus) {
        let remote: Vec<_> = link::scope(link).remote.into_iter().map(select_network).collect();
        if let Some(peers) = &mut self.members {
            extend_unique(peers, remote.clone());
        }
        let key_servers = if link::runs_key_servers(link) {
            let pods = labels::for_key_server_pods(&link::group_name(link));
            vec![select_pods(select_namespace(namespace), pods)]
        } else {
            remote
        };
        let ports =
            [STANDARD_IKE_PORT, NAT_TRAVERSAL_PORT].map(|port| build_policy_port("UDP", port));
        extend_unique(&mut self.key_servers, [allow_egress(Some(key_servers), ports)]);
    }

    /// Allows encrypted packets to and from those `hosts` that are in a group of the `members`.
    pub fn add_hosts<'a>(
        &mut self,
        members: &[&GroupMember],
        hosts: impl IntoIterator<Item = &'a GroupMember>,
    ) {
        let is_peer = |host: &&GroupMember| {
            members.iter().any(|it| GroupKey::from_member(it) == GroupKey::from_member(host))
        };
        let networks = hosts.into_iter().filter(is_peer).flat_map(crate::resources::host::networks);
        if let Some(peers) = &mut self.members {
            peers.extend(IpNet::aggregate(&networks.collect()).into_iter().map(select_network));
        }
    }
}

/// Returns whether policies still decide about the flows inside a GroupMember's ESP. The network
/// must not pass that ESP otherwise.
pub fn filters_encrypted_flows(member: &GroupMember, group: Option<&GetVpnGroup>) -> bool {
    enforces_network_policies(member, group) || group.is_some_and(enforces_announcements)
}

fn extend_unique<T: PartialEq>(list: &mut Vec<T>, items: impl IntoIterator<Item = T>) {
    for item in items {
        if !list.contains(&item) {
            list.push(item);
        }
    }
}

/// Selects the member pods in the namespaces that `group` allows.
fn select_members(group: &GetVpnGroup) -> impl Iterator<Item = NetworkPolicyPeer> {
    let allowed = group.spec.allowed_namespaces.clone().unwrap_or_default();
    let names = [GroupKey::from_group(group).namespace.to_owned()]
        .into_iter()
        .chain(allowed.names.into_iter().flatten());
    let by_name = LabelSelector {
        match_expressions: Some(vec![LabelSelectorRequirement {
            key: labels::NAMESPACE_NAME_LABEL.to_owned(),
            operator: "In".to_owned(),
            values: Some(crate::objects::list_utils::sorted_unique(names)),
        }]),
        match_labels: None,
    };
    // Our selector has the same encoding.
    let by_label =
        allowed.selector.and_then(|it| serde_json::from_value(serde_json::json!(it)).ok());
    let namespaces = match allowed.from {
        NamespacesFrom::All => vec![LabelSelector::default()],
        _ => [by_name].into_iter().chain(by_label).collect(),
    };
    let members = || labels::from_pairs(&[(labels::ROLE_LABEL, labels::ROLE_MEMBER)]);
    namespaces.into_iter().map(move |it| select_pods(it, members()))
}

/// Allows the key servers of `host`, or all in the namespace if that group is unknown.
fn allow_key_servers(namespace: &str, host: Option<&GetVpnGroup>) -> NetworkPolicyEgressRule {
    let known = host.and_then(|it| it.metadata.name.as_ref().zip(it.spec.key_servers.as_ref()));
    let (pods, ports) = match known {
        Some((name, spec)) => (
            labels::for_key_server_pods(name),
            [spec.service.port, spec.service.nat_traversal_port]
                .map(|it| u16::try_from(it).ok())
                .to_vec(),
        ),
        None => (labels::from_pairs(&[(labels::ROLE_LABEL, labels::ROLE_KEY_SERVER)]), vec![None]),
    };
    let peer = select_pods(select_namespace(namespace), pods);
    allow_egress(Some(vec![peer]), ports.into_iter().map(|it| build_policy_port("UDP", it)))
}

fn select_network(network: IpNet) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        ip_block: Some(IPBlock { cidr: network.to_string(), except: None }),
        ..NetworkPolicyPeer::default()
    }
}

fn allow_external_key_server(server: SocketAddr) -> NetworkPolicyEgressRule {
    let peer = select_network(server.ip().into());
    allow_egress(Some(vec![peer]), [build_policy_port("UDP", server.port())])
}

fn allow_egress(
    to: Option<Vec<NetworkPolicyPeer>>,
    ports: impl IntoIterator<Item = NetworkPolicyPort>,
) -> NetworkPolicyEgressRule {
    NetworkPolicyEgressRule { to, ports: Some(ports.into_iter().collect()) }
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
    let ingress = restricts(spec, FlowDirection::Inbound);
    let egress = restricts(spec, FlowDirection::Outbound);
    let types = [(ingress, "Ingress"), (egress, "Egress")];
    let types = types.into_iter().filter(|(enabled, _)| *enabled);
    let mut pods = spec.pod_selector.clone().unwrap_or_default();
    let role = (labels::ROLE_LABEL.to_owned(), labels::ROLE_MEMBER.to_owned());
    pods.match_labels.get_or_insert_default().extend([role]);
    for member in &options.excluded_members {
        pods.match_expressions.get_or_insert_default().push(LabelSelectorRequirement {
            key: labels::membership_label_key(member),
            operator: "DoesNotExist".to_owned(),
            values: None,
        });
    }
    Some(NetworkPolicy {
        metadata: ObjectMeta {
            name: Some(format!("{GENERATED_POLICY_NAME_PREFIX}{name}")),
            namespace: policy.metadata.namespace.clone(),
            labels: Some(labels::from_pairs(&[labels::APP_NAME])),
            ..ObjectMeta::default()
        },
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(pods),
            policy_types: Some(types.map(|(_, policy_type)| policy_type.to_owned()).collect()),
            ingress: ingress.then(|| build_ingress_rules(options)),
            egress: egress.then(|| build_egress_rules(options)),
        }),
    })
}

pub fn is_getvpn_policy(policy: &NetworkPolicy) -> bool {
    let (label, product) = labels::APP_NAME;
    labels::get(&policy.metadata, label) == Some(product)
}

fn build_ingress_rules(options: &VpnTrafficPolicyOptions) -> Vec<NetworkPolicyIngressRule> {
    let allow = |from, ports: &[u16]| NetworkPolicyIngressRule {
        from,
        ports: Some(ports.iter().map(|it| build_policy_port("UDP", *it)).collect()),
    };
    // A rekey may come from another address of an external key server.
    if options.has_external_key_servers {
        return vec![allow(None, &[NAT_TRAVERSAL_PORT, IKE_PORT, STANDARD_IKE_PORT])];
    }
    let key_servers = options.key_servers.iter().flat_map(|it| it.to.clone()).flatten();
    vec![
        allow(options.members.clone(), &[NAT_TRAVERSAL_PORT]),
        allow(Some(key_servers.collect()), &[NAT_TRAVERSAL_PORT, IKE_PORT]),
    ]
}

fn build_egress_rules(options: &VpnTrafficPolicyOptions) -> Vec<NetworkPolicyEgressRule> {
    let esp = allow_egress(options.members.clone(), [build_policy_port("UDP", NAT_TRAVERSAL_PORT)]);
    let others = options.key_servers.iter().chain([&options.operator]);
    [esp].into_iter().chain(others.cloned()).collect()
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

fn select_pods(namespaces: LabelSelector, pods: Labels) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        namespace_selector: Some(namespaces),
        pod_selector: Some(build_label_selector(pods)),
        ip_block: None,
    }
}

fn select_namespace(name: &str) -> LabelSelector {
    build_label_selector(labels::from_pairs(&[(labels::NAMESPACE_NAME_LABEL, name)]))
}

/// Returns a selector that matches objects with all of `labels`.
pub(crate) fn build_label_selector(labels: Labels) -> LabelSelector {
    LabelSelector { match_labels: Some(labels), match_expressions: None }
}
