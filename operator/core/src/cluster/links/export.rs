//! What this site shares with a linked one, and what its members get of the others.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::feed::LinkState;
use crds::host::single_address;
use crds::v1alpha1::MigrationStep::{Bidirectional, InboundOnly};
use crds::v1alpha1::{GetVpnGroup, LinkStatus};

use crate::cluster::groups;
use crate::cluster::index::{Selection, View};
use crate::feed::{AdmittedWorkload, FeedLinks};
use crate::link;
use crate::link::site_state::{MAX_PROBE_TARGETS, SiteState};
use crate::objects::labels;
use crate::pods::admissions::current_step;
use crate::pods::network_policies::transport::OPERATOR_POD_LABELS;
use crate::pods::services::shared::list_shared_services;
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
        operators: operators.flat_map(|pod| local_addresses(&pod.addresses)).collect(),
        registrants: link.local_members.clone(),
        key_servers: link.key_servers.clone().filter(|_| link::runs_key_servers(link)),
        ..SiteState::default()
    };
    if link.progress.step.is_none() {
        return state;
    }
    let mut probe_targets = Vec::new();
    let mut add = |state: &mut SiteState, member: &Workload| {
        let addresses = local_addresses(&member.addresses);
        let name = format!("{}/{:.226}", member.namespace, member.owner);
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
            let groups =
                AdmittedWorkload::from_pod(pod, &admissions).map(|admitted| admitted.groups);
            if groups
                .iter()
                .flatten()
                .any(|(name, step)| *name == group_name && *step > InboundOnly)
            {
                add(&mut state, pod);
            }
        }
    }
    if link.progress.step < Some(Bidirectional) && link.progress.is_declared {
        let stride = probe_targets.len() / MAX_PROBE_TARGETS + 1;
        state.probe_targets = probe_targets.into_iter().step_by(stride).collect();
    }
    for namespace in &namespaces {
        let services =
            list_shared_services(view.services(namespace), || view.endpoint_slices(namespace));
        for (port, mut endpoints) in services.iter().flat_map(|service| service.export()) {
            endpoints.retain(|endpoint| state.is_member(endpoint.ip()));
            state.endpoints.extend((!endpoints.is_empty()).then(|| (port.to_string(), endpoints)));
        }
    }
    state
}

pub(in crate::cluster) fn build_feed(view: &View<'_>, group: &GetVpnGroup) -> FeedLinks {
    let mut feed = FeedLinks::default();
    for (link, step) in
        link::list(group).iter().filter_map(|link| Some((link, link.progress.step?)))
    {
        let mut state = LinkState::new(link::group_id(link), link::scope(link), step);
        let contact = view.contact(link);
        let remote = contact.and_then(|contact| contact.state.as_ref());
        let is_stale = contact
            .is_some_and(|contact| contact.failure.is_some() || contact.is_routed == Some(false));
        match remote {
            Some(remote) if step < Bidirectional => {
                state.probe_targets.clone_from(&remote.probe_targets)
            }
            Some(remote) => {
                let list: &mut BTreeMap<_, Vec<_>> =
                    if is_stale { &mut feed.endpoints.stale } else { &mut feed.endpoints.current };
                for (name, endpoints) in &remote.endpoints {
                    list.entry(name.clone()).or_default().extend(endpoints);
                }
            }
            None => {}
        }
        feed.states.insert(link.link.name.clone(), state);
    }
    feed
}
