//! Lists the Services that a link shares, and says why others with the annotation are not shared.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crds::v1alpha1::{GetVpnGroup, LinkStatus, SharedService};
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

use crate::cluster::groups;
use crate::cluster::index::View;
use crate::link::site_state::SiteState;
use crate::objects::labels;
use crate::pods::services::shared::list_shared_services;
use crate::pods::services::sites::{SharedPort, Sites};
use crate::pods::services::{SITES_ANNOTATION, cluster_ips_of_service};
use crate::resources::group_sharing::GroupKey;

/// Number of entries in all links of a group, whose status must fit into etcd.
const MAX_ENTRIES: usize = 1024;
const MAX_FALLBACK_ENDPOINTS: usize = 8;

/// Returns the ports that this site shares, each with its ready endpoints.
pub(super) fn list_ports(
    view: &View<'_>,
    key: GroupKey<'_>,
) -> Vec<(SharedPort, BTreeSet<SocketAddr>)> {
    let mut ports = Vec::new();
    for namespace in &groups::list_namespaces(view, key) {
        let services =
            list_shared_services(view.services(namespace), || view.endpoint_slices(namespace));
        ports.extend(services.iter().flat_map(|service| service.export()));
    }
    ports
}

/// Writes the `services` of each link, and warns about those that no link shares.
pub(super) fn update(view: &View<'_>, group: &GetVpnGroup, links: &mut [LinkStatus]) {
    let local = list_local(view, GroupKey::from_group(group));
    let room = MAX_ENTRIES / links.len();
    let mut unshared: BTreeSet<_> = local.iter().map(|entry| entry.name.clone()).collect();
    for link in links.iter_mut() {
        let contact = view.contact(link);
        let remote = contact.and_then(|contact| contact.state.as_deref());
        let is_unknown =
            remote.is_none() && contact.is_none_or(|contact| contact.failure.is_some());
        let stored = std::mem::take(&mut link.services).into_iter();
        let mut stored: BTreeMap<_, _> = stored.map(|entry| (entry.name.clone(), entry)).collect();
        for mut entry in local.iter().cloned() {
            let earlier = stored.remove(&entry.name);
            match (remote, earlier) {
                (Some(remote), earlier) => add_remote(&mut entry, earlier, remote, &link.link.name),
                (None, Some(earlier)) if is_unknown => {
                    entry.remote_endpoints = earlier.remote_endpoints;
                    entry.fallback_endpoints = earlier.fallback_endpoints;
                }
                (None, _) => {}
            }
            if entry.problem.is_none() {
                unshared.remove(&entry.name);
            }
            link.services.push(entry);
        }
        // What a new leader needs comes first.
        link.services
            .sort_by_key(|entry| (entry.fallback_endpoints.is_empty(), entry.local_endpoints > 0));
        if link.services.len() > room && contact.is_some() {
            link.warnings.push(format!(
                "only {room} shared ports are listed; the others lack their remote endpoints after a restart of the operator, until it reaches `{}`",
                link.link.name
            ));
        }
        let only_remote = remote.into_iter().flat_map(|remote| list_only_remote(&local, remote));
        link.services.extend(only_remote.take(room));
        link.services.truncate(room);
        link.services.sort_by(|one, other| one.name.cmp(&other.name));
    }
    // A new leader keeps the warnings of the last one.
    for link in links.iter_mut().filter(|link| view.contact(link).is_some()) {
        let entries = link.services.iter().filter(|entry| unshared.contains(&entry.name));
        link.warnings.extend(entries.filter_map(|entry| {
            Some(format!("Service `{}` is not shared: {}", entry.name, entry.problem.as_ref()?))
        }));
    }
}

fn list_local(view: &View<'_>, key: GroupKey<'_>) -> Vec<SharedService> {
    let mut entries = Vec::new();
    for (port, endpoints) in list_ports(view, key) {
        let mut entry = SharedService::new(port.to_string());
        entry.local_endpoints = count(&endpoints);
        let is_member =
            |endpoint: &SocketAddr| groups::has_active_address(view, key, endpoint.ip());
        if !endpoints.is_empty() && !endpoints.iter().any(is_member) {
            entry.problem = Some("none of its endpoints here is a member".to_owned());
        }
        entries.push(entry);
    }
    let participants = groups::list_namespaces(view, key);
    for namespace in view.namespace_names() {
        for service in view.services(namespace) {
            if let Some(problem) = find_obstacle(service, participants.contains(namespace)) {
                let mut entry = SharedService::new(format!("{namespace}/{}", service.name_any()));
                entry.problem = Some(problem);
                entries.push(entry);
            }
        }
    }
    entries
}

fn find_obstacle(service: &Service, is_in_group: bool) -> Option<String> {
    labels::annotation(&service.metadata, SITES_ANNOTATION)?;
    if Sites::is_disabled(service) {
        None
    } else if Sites::parse(service).is_none() {
        Some(format!("`{SITES_ANNOTATION}` must be `All`, `PreferLocal` or `None`"))
    } else if cluster_ips_of_service(service).is_empty() {
        Some("it has no cluster IP; share a Service for each pod instead".to_owned())
    } else if !is_in_group {
        Some("its namespace is not protected by this group".to_owned())
    } else {
        None
    }
}

fn add_remote(
    entry: &mut SharedService,
    earlier: Option<SharedService>,
    remote: &SiteState,
    site: &str,
) {
    if let Some(ports) = &remote.shared_ports
        && entry.problem.is_none()
        && !ports.contains(&entry.name)
    {
        let has_service = ports.iter().any(|port| service_of(port) == service_of(&entry.name));
        entry.problem = Some(if has_service {
            format!("the Service in `{site}` does not have this port")
        } else {
            format!("`{site}` shares no Service of this name; annotate it there too")
        });
    }
    let Some(endpoints) = remote.endpoints.get(&entry.name) else {
        return;
    };
    entry.remote_endpoints = count(endpoints);
    // The earlier choice stays while it can, so that the status changes less often.
    let mut chosen = earlier.map(|earlier| earlier.fallback_endpoints).unwrap_or_default();
    chosen.retain(|text| text.parse().is_ok_and(|endpoint| endpoints.contains(&endpoint)));
    for endpoint in endpoints.iter().take(2 * MAX_FALLBACK_ENDPOINTS).map(ToString::to_string) {
        if chosen.len() < MAX_FALLBACK_ENDPOINTS && !chosen.contains(&endpoint) {
            chosen.push(endpoint);
        }
    }
    entry.fallback_endpoints = chosen;
}

fn list_only_remote<'a>(
    local: &'a [SharedService],
    remote: &'a SiteState,
) -> impl Iterator<Item = SharedService> + 'a {
    let names: BTreeSet<_> = local.iter().map(|entry| entry.name.as_str()).collect();
    let ports = remote.shared_ports.iter().flatten();
    let ports = ports
        .filter(move |port| !names.contains(port.as_str()) && !names.contains(service_of(port)));
    ports.map(|port| {
        let mut entry = SharedService::new(port);
        entry.remote_endpoints = remote.endpoints.get(port).map_or(0, count);
        entry.problem = Some(format!("no Service here has this port and `{SITES_ANNOTATION}`"));
        entry
    })
}

/// Returns `NAMESPACE/NAME` of an entry's name.
fn service_of(name: &str) -> &str {
    name.split(':').next().unwrap_or(name)
}

fn count(endpoints: &BTreeSet<SocketAddr>) -> i32 {
    endpoints.len().try_into().unwrap_or(i32::MAX)
}
