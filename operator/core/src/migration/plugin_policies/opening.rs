//! Builds the opening: policies of the network plugin's own kind that allow getvpn's ports.
//!
//! They come before all other policies, and isolate no pod. An administrator applies them.

use std::collections::{BTreeMap, BTreeSet};

use crds::pod::{IKE_PORT, STANDARD_IKE_PORT};
use crds::v1alpha1::{GetVpnGroup, GroupMember};
use ipnet::IpNet;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::dialect::Dialect;
use crate::key_server::build::{ADMIN_PORT, RAFT_PORT};
use crate::link::{self, site_state::POD_PORT};
use crate::objects::fingerprint;
use crate::objects::labels::{self, Labels, NAMESPACE_NAME_LABEL};
use crate::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;
use crate::pods::network_policies::OperatorPods;
use crate::pods::network_policies::transport::OPERATOR_POD_LABELS;
use crate::pods::presets::NAT_TRAVERSAL_PORT;
use crate::resources::group_sharing::GroupKey;
use crate::resources::host;

const GROUP_ANNOTATION: &str = "getvpn.dev/opening-of";
const NAMESPACES_ANNOTATION: &str = "getvpn.dev/opening-for";
/// Calico evaluates the tier with the lowest order first.
const CALICO_TIER_ORDER: i32 = -1_000_000;

/// A policy in the cluster that belongs to an opening.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AppliedOpening {
    pub(super) dialect: Dialect,
    /// `NAMESPACE/NAME`.
    pub(super) group: String,
    pub(super) namespaces: BTreeSet<String>,
}

/// Returns the group and the namespaces of a policy that belongs to an opening. A tenant could
/// annotate a policy in its own namespace, so those never do.
pub(super) fn parse_annotations(policy: &Value) -> Option<(String, BTreeSet<String>)> {
    let metadata = Some(&policy["metadata"]).filter(|metadata| metadata["namespace"].is_null())?;
    let annotation = |name: &str| metadata["annotations"][name].as_str();
    let namespaces = annotation(NAMESPACES_ANNOTATION)?.split(',');
    Some((annotation(GROUP_ANNOTATION)?.to_owned(), namespaces.map(str::to_owned).collect()))
}

#[derive(Clone, Debug, PartialEq)]
struct Pods {
    /// The end of the name of the policy for these pods.
    name: String,
    namespaces: BTreeSet<String>,
    labels: Labels,
}

#[derive(Clone, Debug, PartialEq)]
enum Peer {
    Pods(Pods),
    Network(IpNet),
}

#[derive(Debug)]
struct Allowance {
    from: Peer,
    to: Peer,
    protocol: &'static str,
    ports: Vec<u16>,
}

/// The traffic that one group needs.
#[derive(Debug)]
pub struct Opening {
    group: String,
    namespaces: BTreeSet<String>,
    subjects: Vec<Pods>,
    allowances: Vec<Allowance>,
}

impl Opening {
    /// `key_servers_of` is the group that owns the key servers of `group`. `members` may include
    /// those of other groups. `joining` lists the namespaces that `protect` is about to add.
    pub fn new(
        group: &GetVpnGroup,
        key_servers_of: &GetVpnGroup,
        members: &[GroupMember],
        joining: &[String],
        operator: OperatorPods<'_>,
    ) -> Self {
        let key = GroupKey::from_group(group);
        let members = members.iter().filter(|member| GroupKey::from_member(member) == key);
        let (hosts, for_pods): (Vec<_>, Vec<_>) =
            members.partition(|member| member.spec.host.is_some());
        let existing = for_pods
            .iter()
            .map(|member| (member.name_any(), member.namespace().unwrap_or_default()));
        let new = joining.iter().map(|name| (DEFAULT_GROUP_MEMBER_NAME.to_owned(), name.clone()));
        let mut by_name = BTreeMap::<_, BTreeSet<_>>::new();
        for (name, namespace) in existing.chain(new) {
            by_name.entry(name).or_default().insert(namespace);
        }
        let mut subjects: Vec<_> = by_name
            .into_iter()
            .map(|(name, namespaces)| Pods {
                labels: Labels::from([(labels::membership_label_key(&name), String::new())]),
                name: format!("members-{}", name.replace('.', "-")),
                namespaces,
            })
            .collect();
        let namespaces = subjects.iter().flat_map(|pods| pods.namespaces.clone());
        let namespaces = namespaces.collect();
        let pods: Vec<_> = subjects.iter().cloned().map(Peer::Pods).collect();
        let networks = IpNet::aggregate(&hosts.into_iter().flat_map(host::networks).collect());
        // The opening must be in place before a link starts, so this includes those that wait.
        let linked = link::list(group).iter().flat_map(|link| link::scope(link).remote);
        let linked: Vec<_> = linked.map(Peer::Network).collect();
        let members =
            [pods.clone(), networks.into_iter().map(Peer::Network).collect(), linked.clone()]
                .concat();

        let mut add_subject = |name: &str, namespace: &str, labels| {
            let pods =
                Pods { name: name.to_owned(), namespaces: [namespace.to_owned()].into(), labels };
            subjects.push(pods.clone());
            [Peer::Pods(pods)]
        };
        let labels = labels::for_key_server_pods(&key_servers_of.name_any());
        let key_servers = add_subject("key-servers", key.namespace, labels);
        let labels = labels::from_pairs(&OPERATOR_POD_LABELS);
        let operators = add_subject("operator", operator.namespace, labels);
        let registration_ports: Vec<_> = key_servers_of
            .spec
            .key_servers
            .iter()
            .flat_map(|spec| [spec.service.port, spec.service.nat_traversal_port])
            .filter_map(|port| u16::try_from(port).ok())
            .collect();
        let served = link::list(group).iter().filter(|link| link::runs_key_servers(link));
        let link_servers: Vec<_> = served
            .map(link::group_name)
            .flat_map(|name| add_subject(&name, key.namespace, labels::for_key_server_pods(&name)))
            .collect();
        let local = [&pods[..], &link_servers].concat();
        let remote = &linked[..];
        let link_ports = [STANDARD_IKE_PORT, NAT_TRAVERSAL_PORT, IKE_PORT];
        let table: [(&[Peer], &[Peer], _, &[u16]); 14] = [
            (&local, remote, "UDP", &link_ports),
            (remote, &local, "UDP", &link_ports),
            (&pods, &link_servers, "UDP", &link_ports),
            (&link_servers, &pods, "UDP", &link_ports),
            (&link_servers, &link_servers, "TCP", &[RAFT_PORT]),
            (&operators, &link_servers, "TCP", &[ADMIN_PORT]),
            (&operators, remote, "TCP", &[POD_PORT]),
            (remote, &operators, "TCP", &[POD_PORT]),
            (&members, &members, "UDP", &[NAT_TRAVERSAL_PORT]),
            (&pods, &key_servers, "UDP", &registration_ports),
            (&key_servers, &pods, "UDP", &[NAT_TRAVERSAL_PORT, IKE_PORT]),
            (&pods, &operators, "TCP", &[operator.port]),
            (&key_servers, &key_servers, "TCP", &[RAFT_PORT]),
            (&operators, &key_servers, "TCP", &[ADMIN_PORT]),
        ];
        let mut allowances = Vec::new();
        for (sources, destinations, protocol, ports) in table {
            for from in sources {
                allowances.extend(destinations.iter().map(|to| Allowance {
                    from: from.clone(),
                    to: to.clone(),
                    protocol,
                    ports: ports.to_vec(),
                }));
            }
        }
        Self { group: key.to_string(), namespaces, subjects, allowances }
    }

    /// Returns the manifests. `served` has the preferred version of each resource.
    pub(super) fn build(&self, dialect: Dialect, served: &BTreeMap<String, String>) -> Vec<Value> {
        let candidates: &[_] = match dialect {
            Dialect::Calico => &[
                ("GlobalNetworkPolicy", "projectcalico.org"),
                ("GlobalNetworkPolicy", "crd.projectcalico.org"),
            ],
            Dialect::Cilium => &[("CiliumClusterwideNetworkPolicy", "cilium.io")],
            Dialect::Antrea => &[("ClusterNetworkPolicy", "crd.antrea.io")],
            Dialect::Admin => &[
                ("ClusterNetworkPolicy", "policy.networking.k8s.io"),
                ("AdminNetworkPolicy", "policy.networking.k8s.io"),
            ],
            Dialect::Eks => &[("ClusterNetworkPolicy", "networking.k8s.aws")],
        };
        let find_version = |&(kind, group): &(&'static str, &str)| {
            let plural = kind.to_lowercase().replace("policy", "policies");
            let version = served.get(&format!("{plural}.{group}"))?;
            Some((kind, format!("{group}/{version}")))
        };
        let Some((kind, api_version)) = candidates.iter().find_map(find_version) else {
            return Vec::new();
        };
        let mut manifests = Vec::new();
        // The hash tells the groups `a-b/c` and `a/b-c` apart.
        let hash = fingerprint::hash_hex(&self.group);
        let mut prefix = format!("getvpn-{}-{hash:.6}", self.group.replace(['/', '.'], "-"));
        if dialect == Dialect::Calico {
            prefix = format!("getvpn.{prefix}");
            manifests.push(json!({
                "apiVersion": api_version,
                "kind": "Tier",
                "metadata": { "name": "getvpn" },
                "spec": { "order": CALICO_TIER_ORDER, "defaultAction": "Pass" },
            }));
        }
        let namespaces = self.namespaces.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        manifests.extend(self.subjects.iter().map(|pods| {
            json!({
                "apiVersion": api_version,
                "kind": kind,
                "metadata": {
                    "name": format!("{prefix}-{}", pods.name),
                    "labels": labels::from_pairs(&[labels::APP_NAME]),
                    "annotations": { GROUP_ANNOTATION: self.group, NAMESPACES_ANNOTATION: namespaces },
                },
                "spec": self.build_spec(dialect, kind, pods),
            })
        }));
        manifests
    }

    fn build_spec(&self, dialect: Dialect, kind: &str, pods: &Pods) -> Value {
        let mut spec = match dialect {
            Dialect::Calico => {
                let mut spec = select_for_calico(pods);
                spec["tier"] = json!("getvpn");
                spec["types"] = json!(["Ingress", "Egress"]);
                spec
            }
            Dialect::Cilium => json!({
                "endpointSelector": select_for_cilium(pods),
                "enableDefaultDeny": { "ingress": false, "egress": false },
            }),
            Dialect::Antrea => {
                json!({ "tier": "emergency", "priority": 1, "appliedTo": [select(pods)] })
            }
            _ if kind == "AdminNetworkPolicy" => {
                json!({ "priority": 0, "subject": { "pods": select(pods) } })
            }
            _ => json!({ "tier": "Admin", "priority": 0, "subject": { "pods": select(pods) } }),
        };
        let subject = Peer::Pods(pods.clone());
        for (direction, side) in [("ingress", "from"), ("egress", "to")] {
            let rules = self.allowances.iter().filter_map(|allowance| {
                let (own, peer) = match side {
                    "from" => (&allowance.to, &allowance.from),
                    _ => (&allowance.from, &allowance.to),
                };
                (*own == subject).then(|| build_rule(dialect, kind, side, peer, allowance))?
            });
            spec[direction] = rules.collect();
        }
        spec
    }
}

/// `side` is `from` or `to`. Returns `None` if the API's policies do not apply to such a peer.
fn build_rule(
    dialect: Dialect,
    kind: &str,
    side: &str,
    peer: &Peer,
    Allowance { protocol, ports, .. }: &Allowance,
) -> Option<Value> {
    let map_ports =
        |build: &dyn Fn(u16) -> Value| ports.iter().copied().map(build).collect::<Value>();
    Some(match dialect {
        Dialect::Calico => {
            let end = if side == "from" { "source" } else { "destination" };
            let peer = match peer {
                Peer::Pods(pods) => select_for_calico(pods),
                Peer::Network(network) => json!({ "nets": [network] }),
            };
            let mut rule = json!({ "action": "Allow", "protocol": protocol, end: peer });
            rule["destination"]["ports"] = json!(ports);
            rule
        }
        Dialect::Cilium => {
            let (key, peer) = match peer {
                Peer::Pods(pods) => ("Endpoints", select_for_cilium(pods)),
                Peer::Network(network) => ("CIDR", json!(network)),
            };
            let ports =
                map_ports(&|port| json!({ "port": port.to_string(), "protocol": protocol }));
            json!({ [side, key].concat(): [peer], "toPorts": [{ "ports": ports }] })
        }
        Dialect::Antrea => {
            let peer = match peer {
                Peer::Pods(pods) => select(pods),
                Peer::Network(network) => json!({ "ipBlock": { "cidr": network } }),
            };
            let ports = map_ports(&|port| json!({ "protocol": protocol, "port": port }));
            json!({ "action": "Allow", side: [peer], "ports": ports })
        }
        Dialect::Admin | Dialect::Eks => {
            let peer = match peer {
                Peer::Pods(pods) => json!({ "pods": select(pods) }),
                Peer::Network(network) if side == "to" => json!({ "networks": [network] }),
                Peer::Network(_) => return None,
            };
            let is_old = kind == "AdminNetworkPolicy";
            let mut rule =
                json!({ "action": if is_old { "Allow" } else { "Accept" }, side: [peer] });
            if is_old || dialect == Dialect::Eks {
                rule["ports"] = map_ports(
                    &|port| json!({ "portNumber": { "protocol": protocol, "port": port } }),
                );
            } else {
                rule["protocols"] = map_ports(
                    &|port| json!({ protocol.to_lowercase(): { "destinationPort": { "number": port } } }),
                );
            }
            rule
        }
    })
}

fn match_namespaces(key: &str, pods: &Pods) -> Value {
    json!([{ "key": key, "operator": "In", "values": pods.namespaces }])
}

fn select(pods: &Pods) -> Value {
    json!({
        "namespaceSelector": { "matchExpressions": match_namespaces(NAMESPACE_NAME_LABEL, pods) },
        "podSelector": { "matchLabels": pods.labels },
    })
}

fn select_for_cilium(pods: &Pods) -> Value {
    let namespaces = match_namespaces("k8s:io.kubernetes.pod.namespace", pods);
    json!({ "matchLabels": pods.labels, "matchExpressions": namespaces })
}

/// Names and label values contain no quotes.
fn select_for_calico(pods: &Pods) -> Value {
    let namespaces: Vec<_> = pods.namespaces.iter().map(|name| format!("'{name}'")).collect();
    let labels = pods.labels.iter();
    let labels: Vec<_> = labels.map(|(key, value)| format!("{key} == '{value}'")).collect();
    json!({
        "namespaceSelector": format!("projectcalico.org/name in {{{}}}", namespaces.join(", ")),
        "selector": labels.join(" && "),
    })
}
