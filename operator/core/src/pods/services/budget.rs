//! Limits the size of one namespace's Services, because every member of a group stores them.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::all_service_ips;

/// Maximum number of combinations of an address and a port, including node ports.
pub(super) const MAX_FRONTENDS: usize = 20_000;
/// Maximum number of combinations of such a frontend and an endpoint.
const MAX_ENTRIES: usize = 100_000;

/// Returns the text of the Event for a Service that exceeds the budget.
pub fn describe_budget() -> String {
    format!(
        "the Services of a namespace may have {MAX_FRONTENDS} combinations of an address and a port, and {MAX_ENTRIES} of those and an endpoint; members drop connections to this Service until it fits"
    )
}

/// Returns the names of a namespace's Services that do not fit. The smallest are admitted first.
pub(super) fn find_services_over_budget<'a>(
    services: &[&'a Service],
    slices: &BTreeMap<&str, Vec<&EndpointSlice>>,
) -> BTreeSet<&'a str> {
    let measure = |service: &&'a Service| {
        let name = service.metadata.name.as_deref()?;
        let ports = service.spec.as_ref()?.ports.as_deref()?;
        let node_ports = ports.iter().filter(|it| it.node_port.is_some()).count();
        let frontends = all_service_ips(service).len() * ports.len() + node_ports;
        let endpoints = slices.get(name).into_iter().flatten();
        let entries = frontends * endpoints.map(|it| it.endpoints.len()).sum::<usize>();
        let share = entries.max(frontends * (MAX_ENTRIES / MAX_FRONTENDS));
        Some((share, name, frontends, entries))
    };
    let mut sizes: Vec<_> = services.iter().filter_map(measure).collect();
    sizes.sort_unstable();
    let mut total = (0, 0);
    let rejected = sizes.into_iter().filter(|(_, _, frontends, entries)| {
        let next = (total.0 + frontends, total.1 + entries);
        let fits = next.0 <= MAX_FRONTENDS && next.1 <= MAX_ENTRIES;
        total = if fits { next } else { total };
        !fits
    });
    rejected.map(|(_, name, ..)| name).collect()
}
