//! What this site shares with a linked one, and what its members get of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crds::feed::LinkState;
use crds::host::single_address;
use crds::v1alpha1::MigrationStep::{Bidirectional, InboundOnly};
use crds::v1alpha1::{GetVpnGroup, LinkStatus};
use ipnet::IpNet;

use super::{public_ports, services};
use crate::cluster::groups;
use crate::cluster::index::{Selection, View};
use crate::feed::{AdmittedWorkload, FeedLinks};
use crate::link::site_state::{MAX_PROBE_TARGETS, SiteState};
use crate::link::{self, REASON_ESTABLISHED};
use crate::objects::labels;
use crate::pods::admissions::current_step;
use crate::pods::network_policies::transport::OPERATOR_POD_LABELS;
use crate::pods::node_context::pod_location_for_node;
use crate::resources::group_sharing::GroupKey;
use crate::workload::Workload;

/// The caller adds the operator's CAs.
pub fn build_site_state(view: &View<'_>, group: &GetVpnGroup, link: &LinkStatus) -> SiteState {
    let key = GroupKey::from_group(group);
    let scope = link::scope(link);
    let declared = group.spec.links.iter().find(|entry| entry.name == link.link.name);
    let (site, entry) = group.spec.site.as_ref().zip(declared).unwrap_or((&link.site, &link.link));
    let local_addresses = |addresses: &[IpAddr]| {
        addresses.iter().copied().filter(|address| scope.is_local(*address)).collect::<Vec<_>>()
    };
    let operator_labels = labels::from_pairs(&OPERATOR_POD_LABELS);
    let operators = view
        .identities(Selection::Namespace(key.namespace))
        .into_iter()
        .filter(|pod| pod.is_active() && labels::contains_all(&pod.labels, &operator_labels));
    let mut state = SiteState {
        networks: site.networks.clone(),
        peer_networks: entry.networks.clone(),
        announces_flows: group.spec.flow_announcements.is_some()
            || groups::describe_reliance(view, group).is_some(),
        progress: link.progress.clone(),
        reason: link.reason.clone(),
        operators: operators.flat_map(|pod| local_addresses(&pod.addresses)).collect(),
        registrants: link.local_members.clone(),
        key_servers: link.key_servers.clone().filter(|_| link::runs_key_servers(link)),
        ..SiteState::default()
    };
    if let Some(whole) = view.whole_link(key, &link.link.name) {
        let missing = whole.missing_networks.iter().filter_map(|text| text.parse::<IpNet>().ok());
        state.missing_networks = missing.collect();
        state.inbound_flows.clone_from(&whole.inbound_flows);
    }
    if link.progress.step.is_none() {
        return state;
    }
    let mut probe_targets = Vec::new();
    let mut add = |state: &mut SiteState, member: &Workload| {
        let addresses = local_addresses(&member.addresses);
        let name = name_workload(member);
        state.members.extend(addresses.iter().map(|address| (*address, name.clone())));
        if member.is_active() && member.is_running && view.is_on_ready_node(member) {
            probe_targets.extend(addresses);
        }
    };
    let encrypting = groups::list_linked_hosts(view, key, &scope).filter(|host| {
        let members = &view.settings(&host.namespace).catalog().members;
        host.group_members(members).iter().all(|member| current_step(member) > InboundOnly)
    });
    for host in encrypting {
        add(&mut state, host);
        let networks = host.networks.iter().filter(|network| single_address(network).is_none());
        state.gateway_networks.extend(networks);
    }
    let namespaces = groups::list_namespaces(view, key);
    let group_name = key.to_string();
    for namespace in namespaces.iter().filter(|name| !view.is_released(name)) {
        let admissions = view.settings(namespace).admissions(namespace);
        for pod in view.pods(Selection::Namespace(namespace)) {
            let Some(admitted) = AdmittedWorkload::from_pod(pod, &admissions) else {
                continue;
            };
            if admitted.groups.iter().any(|(name, step)| *name == group_name && *step > InboundOnly)
            {
                add(&mut state, pod);
                let ports = admitted.host_ports.iter();
                state.public_ports.extend(ports.filter_map(|(_, mapping)| {
                    public_ports::from_host_port(&name_workload(pod), mapping)
                }));
            }
        }
    }
    // Each pod of a DaemonSet has the same host ports.
    state.public_ports.dedup();
    let stride = probe_targets.len() / MAX_PROBE_TARGETS + 1;
    state.probe_targets = probe_targets.into_iter().step_by(stride).collect();
    for namespace in &namespaces {
        let ports =
            public_ports::list_for_services(view, namespace, |address| state.is_member(address));
        state.public_ports.extend(ports);
    }
    if !state.public_ports.is_empty() {
        let nodes = view.nodes().flat_map(|node| pod_location_for_node(node).node_addresses);
        state.nodes = nodes.collect();
    }
    let mut shared_ports = BTreeSet::new();
    for (port, mut endpoints) in services::list_ports(view, key) {
        endpoints.retain(|endpoint| state.is_member(endpoint.ip()));
        shared_ports.insert(port.to_string());
        state.endpoints.insert(port.to_string(), endpoints);
    }
    state.shared_ports = Some(shared_ports);
    state.truncate();
    state
}

fn name_workload(member: &Workload) -> String {
    format!("{}/{:.226}", member.namespace, member.owner)
}

pub(in crate::cluster) fn build_feed(view: &View<'_>, group: &GetVpnGroup) -> FeedLinks {
    let mut feed = FeedLinks::default();
    for (link, step) in
        link::list(group).iter().filter_map(|link| Some((link, link.progress.step?)))
    {
        let mut state = LinkState::new(link::group_id(link), link::scope(link), step);
        let contact = view.contact(link);
        let remote = contact.and_then(|contact| contact.state.as_ref());
        // Without traffic to the other site, only probes can show that the path works again.
        if let Some(remote) = remote
            && link.progress.is_declared
            && (step < Bidirectional || link.reason != REASON_ESTABLISHED)
        {
            state.probe_targets.clone_from(&remote.probe_targets);
            // Before 0.5.0, a site names none at the last step.
            if state.probe_targets.is_empty() && step == Bidirectional {
                state.probe_targets.extend(remote.members.keys().take(MAX_PROBE_TARGETS));
            }
        }
        let is_answering = contact.is_some_and(|contact| contact.failure.is_none());
        let is_usable = is_answering
            && contact.is_some_and(|contact| contact.is_routed != Some(false))
            && link.path_failure.is_none()
            && !link::is_recovering(&link.progress, &link.reason)
            && !remote.is_some_and(|remote| link::is_recovering(&remote.progress, &remote.reason));
        let list = if is_usable { &mut feed.endpoints.current } else { &mut feed.endpoints.stale };
        match remote {
            _ if step < Bidirectional => {}
            Some(remote) => {
                for (name, endpoints) in &remote.endpoints {
                    list.entry(name.clone()).or_default().extend(endpoints);
                }
            }
            // The other site has no such link.
            None if is_answering => {}
            None => add_stored_endpoints(view, group, link, list),
        }
        feed.states.insert(link.link.name.clone(), state);
    }
    feed
}

/// Adds what the last leader knew.
fn add_stored_endpoints(
    view: &View<'_>,
    group: &GetVpnGroup,
    link: &LinkStatus,
    list: &mut BTreeMap<String, Vec<SocketAddr>>,
) {
    let scope = link::scope(link);
    let whole = view.whole_link(GroupKey::from_group(group), &link.link.name);
    for service in whole.iter().flat_map(|whole| &whole.services) {
        let stored = service.fallback_endpoints.iter();
        let stored = stored.filter_map(|text| text.parse::<SocketAddr>().ok());
        for endpoint in stored.filter(|endpoint| scope.is_remote(endpoint.ip())) {
            list.entry(service.name.clone()).or_default().push(endpoint);
        }
    }
}
