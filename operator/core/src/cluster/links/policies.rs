//! Finds the NetworkPolicies that block a shared Service over a link. A pod selector never matches
//! a pod of another cluster, so a policy that works locally can block half of the connections.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crds::feed::FlowDirection::{Inbound, Outbound};
use crds::v1alpha1::{GetVpnGroup, LinkStatus};
use ipnet::IpNet;

use super::services::list_ports;
use crate::cluster::configuration::network_policies::{build_policies, resolve_addresses};
use crate::cluster::groups;
use crate::cluster::index::{Selection, View};
use crate::link;
use crate::link::site_state::Contact;
use crate::objects::list_utils::join;
use crate::resources::group_sharing::GroupKey;

pub(super) fn list_warnings(
    view: &View<'_>,
    group: &GetVpnGroup,
    link: &LinkStatus,
    contact: Option<&Contact>,
) -> Vec<String> {
    let mut warnings = BTreeSet::new();
    let site = &link.link.name;
    if contact.is_some_and(|contact| contact.had_foreign_items) {
        warnings.insert(format!(
            "`{site}` has sent names or addresses that are not its own, which were ignored"
        ));
    }
    let remote = contact.and_then(|contact| contact.state.as_deref());
    let Some(remote) = remote.filter(|_| link.progress.step.is_some()) else {
        return warnings.into_iter().collect();
    };
    let key = GroupKey::from_group(group);
    let scope = link::scope(link);
    let remedy = format!("allow the `ipBlock` {}", join(&scope.remote, ", "));
    let namespaces = groups::list_namespaces(view, key);
    let ports = list_ports(view, key);
    let with_policies =
        |name: &&String| !ports.is_empty() && !view.network_policies(name).is_empty();
    for namespace in namespaces.iter().filter(with_policies) {
        let mut workloads = BTreeSet::new();
        for pod in view.identities(Selection::Namespace(namespace)) {
            if !pod.is_member_pod() || !pod.is_active() || !workloads.insert(&pod.owner) {
                continue;
            }
            let Ok(Ok(policies)) = build_policies(view, pod, &[key], || true) else {
                continue;
            };
            let Ok(policies) = resolve_addresses(view, policies, &[key]) else {
                continue;
            };
            let workload = format!("`{namespace}/{:.253}`", pod.owner);
            for (port, local) in &ports {
                let protocol = port.protocol.number();
                let may_call = |endpoint: &SocketAddr| {
                    policies.allows(Outbound, endpoint.ip(), protocol, endpoint.port())
                };
                let mut theirs = remote.endpoints.get(&port.to_string()).into_iter().flatten();
                if local.iter().any(may_call) && theirs.any(|endpoint| !may_call(endpoint)) {
                    warnings.insert(format!(
                        "a NetworkPolicy keeps {workload} from the endpoints of {port} in `{site}`; {remedy}"
                    ));
                }
                let refuses_site = |endpoint: &SocketAddr| {
                    let clients =
                        remote.members.keys().copied().chain(scope.remote.iter().map(IpNet::addr));
                    let may_connect = |client: IpAddr| {
                        policies.allows(Inbound, client, protocol, endpoint.port())
                    };
                    pod.addresses.contains(&endpoint.ip()) && !clients.into_iter().any(may_connect)
                };
                if local.iter().any(refuses_site) {
                    warnings.insert(format!(
                        "a NetworkPolicy keeps `{site}` from {workload}, an endpoint of {port}; {remedy}"
                    ));
                }
            }
        }
    }
    warnings.into_iter().collect()
}
