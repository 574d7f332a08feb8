//! Converts each namespace's pods and Services into what the feeds publish.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crds::feed::MigrationStep;

use crate::cluster::Now;
use crate::cluster::index::{Index, Reads, Selection, ValidatedNamespace, View};
use crate::cluster::services::{list_dnat_candidates, list_stale_endpoints};
use crate::feed::{AdmittedWorkload, NamespaceState, is_node_ready, remaining_node_grace};
use crate::migration::refused_sources::list_refused_sources;
use crate::pods::network_policies::NamespacePolicies;
use crate::pods::services::{
    build_streamed_services, cluster_ips_of_service, external_ips_of_service, load_balancer_ips,
};
use crate::resources::filtering::enforces_network_policies;
use crate::resources::group_member::pods::is_unready_only_for_member;
use crate::resources::group_sharing::GroupKey;
use crate::resources::strictness::is_routed;

/// Number of one namespace's `externalIPs` that do not count as public. A tenant can list any
/// address there, and every member gets them.
const MAX_EXTERNAL_IPS: usize = 1024;

/// What each namespace's state was built from.
#[derive(Default)]
pub(super) struct NamespaceSources {
    sources: BTreeMap<String, Source>,
    revision: u64,
}

struct Source {
    reads: Reads,
    /// What `NamespaceState::policies` depends on, which changes far less often.
    policy_reads: Reads,
    settings: Arc<ValidatedNamespace>,
    /// The time at which a fallback endpoint's node has been unready for too long.
    expires_at: Option<Instant>,
}

impl NamespaceSources {
    /// Rebuilds the outdated `states`. Returns the namespace and name of each Service that has
    /// begun to exceed its namespace's budget.
    pub(super) fn refresh(
        &mut self,
        index: &Index,
        names: &BTreeSet<&str>,
        states: &mut BTreeMap<String, NamespaceState>,
        now: Now,
    ) -> Vec<(String, String)> {
        self.sources.retain(|name, _| names.contains(name.as_str()));
        states.retain(|name, _| names.contains(name.as_str()));
        let mut over_budget = Vec::new();
        for &name in names {
            let source = self.sources.get(name);
            if source.is_some_and(|source| {
                !index.has_changed(&source.reads)
                    && source.expires_at.is_none_or(|at| now.instant < at)
            }) {
                continue;
            }
            let view = index.view(now);
            let settings = Arc::clone(view.settings(name));
            let mut old = states.remove(name).unwrap_or_default();
            let reported = list_over_budget(&old);
            old.pods
                .retain(|_| source.is_some_and(|source| Arc::ptr_eq(&source.settings, &settings)));
            let (mut state, expires_at) = build_state(&view, name, old.pods);
            let policy_reads = match source {
                Some(source) if !index.has_changed(&source.policy_reads) => {
                    state.policies = old.policies;
                    source.policy_reads.clone()
                }
                _ => {
                    let view = index.view(now);
                    state.policies = Arc::new(build_policies(&view, name));
                    view.into_reads()
                }
            };
            over_budget.extend(
                (&list_over_budget(&state) - &reported)
                    .into_iter()
                    .map(|service| (name.to_owned(), service)),
            );
            self.revision += 1;
            state.revision = Some(self.revision);
            states.insert(name.to_owned(), state);
            let mut reads = view.into_reads();
            reads.extend(&policy_reads);
            self.sources
                .insert(name.to_owned(), Source { reads, policy_reads, settings, expires_at });
        }
        over_budget
    }

    pub(super) fn reads(&self) -> impl Iterator<Item = &Reads> {
        self.sources.values().map(|source| &source.reads)
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.sources.values().filter_map(|source| source.expires_at).min()
    }
}

fn list_over_budget(state: &NamespaceState) -> BTreeSet<String> {
    let affected = state.services.iter().filter(|service| service.is_candidate);
    affected.filter_map(|service| service.over_budget.clone()).collect()
}

fn build_policies(view: &View<'_>, name: &str) -> NamespacePolicies {
    let settings = view.settings(name);
    let members = &settings.resources().members;
    let is_enforced = members.iter().any(|member| {
        enforces_network_policies(member, settings.catalog().find_referenced_group(member))
    });
    // The pods of a deleted GroupMember keep their configuration.
    if is_enforced || members.is_empty() {
        NamespacePolicies::new(name, view.network_policies(name))
    } else {
        NamespacePolicies::default()
    }
}

fn list_routed_addresses(view: &View<'_>, name: &str) -> Vec<IpAddr> {
    let mut assigned = Vec::new();
    let mut external = Vec::new();
    for service in view.services(name) {
        assigned.extend(cluster_ips_of_service(service));
        assigned.extend(load_balancer_ips(service));
        external.extend(external_ips_of_service(service));
    }
    assigned.extend(external.into_iter().take(MAX_EXTERNAL_IPS));
    assigned.retain(|address| is_routed(*address));
    assigned
}

/// `known` has the earlier results for the same settings.
fn build_state(
    view: &View<'_>,
    name: &str,
    known: Vec<AdmittedWorkload>,
) -> (NamespaceState, Option<Instant>) {
    let settings = view.settings(name);
    let admissions = settings.admissions(name);
    let mut known: BTreeMap<_, _> =
        known.into_iter().map(|pod| (Arc::as_ptr(&pod.workload), pod)).collect();
    let pods = view.pods(Selection::Namespace(name)).into_iter().filter_map(|pod| {
        known.remove(&Arc::as_ptr(pod)).or_else(|| AdmittedWorkload::from_pod(pod, &admissions))
    });
    let pods: Vec<_> =
        pods.chain(view.hosts(name).filter_map(AdmittedWorkload::from_host)).collect();

    let mut fallbacks = BTreeSet::new();
    let mut expires_at = None;
    let mut by_address = BTreeMap::new();
    for AdmittedWorkload { workload, .. } in &pods {
        let Some(pod) = workload.member_pod() else {
            continue;
        };
        by_address.extend(workload.addresses.iter().map(|address| (*address, pod)));
        if is_unready_only_for_member(pod)
            && let Some(node) = workload.node.as_ref().and_then(|node| view.node(node))
        {
            let grace =
                remaining_node_grace(node, view.now.since_epoch).filter(|left| !left.is_zero());
            expires_at =
                expires_at.into_iter().chain(grace.map(|left| view.now.instant + left)).min();
            if is_node_ready(node) || grace.is_some() {
                fallbacks.extend(workload.addresses.iter().copied());
            }
        }
    }
    let list_refused = |address| {
        let members = by_address.get(&address).map(|pod| admissions.for_pod(pod).accepted);
        match members.as_deref() {
            // With several groups, an exception of one can come before a rule of another.
            Some([member]) => list_refused_sources(settings.catalog(), member, address),
            _ => BTreeSet::new(),
        }
    };

    let is_released = view.is_released(name);
    let mut rules =
        settings.catalog().associations().iter().flat_map(|association| &association.spec.rules);
    let has_address_rules = rules.any(|rule| rule.between.is_none());
    let mut services = build_streamed_services(
        &view.services(name),
        &view.endpoint_slices(name),
        &list_dnat_candidates(view, name),
    );
    let stale = if pods.is_empty() { BTreeSet::new() } else { list_stale_endpoints(view, name) };
    for service in &mut services {
        service.skip_endpoints(|address| stale.contains(&address));
        if has_address_rules && !is_released {
            service.record_refused_sources(list_refused);
        }
        service.add_fallback_endpoints(|address| fallbacks.contains(&address));
    }
    let held_back = settings.resources().members.iter().flat_map(|member| {
        let all = member.migration().into_iter().flat_map(|status| &status.held_back);
        all.map(|entry| (GroupKey::from_member(member).to_string(), entry.clone()))
    });
    let encrypting = settings.resources().members.iter().filter(|member| {
        member.spec.host.is_none()
            && member.migration().is_some_and(|status| status.step > MigrationStep::InboundOnly)
    });
    let state = NamespaceState {
        encrypting_groups: encrypting
            .map(|member| GroupKey::from_member(member).to_string())
            .collect(),
        held_back: held_back.collect(),
        pods,
        services,
        routed_addresses: list_routed_addresses(view, name),
        is_released,
        labels: view.known_labels(name),
        policies: Arc::default(),
        revision: None,
    };
    (state, expires_at)
}
