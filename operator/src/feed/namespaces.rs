//! Converts each namespace's cached pods and Services into the records that the operator streams to
//! members.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use operator_core::feed::{ClusterState, NamespaceState, PublishedMemberPod};
use operator_core::migration::refused_sources::list_refused_sources;
use operator_core::pods::admissions::NamespaceAdmissions;
use operator_core::pods::services::{StreamedService, build_streamed_services, describe_budget};
use operator_core::resources::group_member::pods::is_unready_only_for_member;
use operator_core::resources::group_sharing::GroupKey;

use super::services;
use crate::cache::validation_cache::ValidatedNamespace;
use crate::context::Context;
use crate::messages::BUDGET_EXCEEDED;

/// A converter from Kubernetes Pods to [`PublishedMemberPod`] records. It reuses the previous
/// record if a pod and its namespace's settings are unchanged.
#[derive(Default)]
pub(super) struct NamespaceStateBuilder {
    sources: HashMap<String, (Arc<ValidatedNamespace>, Vec<Arc<Pod>>)>,
    revision: u64,
    /// The Services that exceed their namespace's budget and have had their Event, by namespace.
    over_budget: HashMap<String, BTreeSet<String>>,
}

impl NamespaceStateBuilder {
    pub(super) fn clear_namespaces(&mut self, cluster: &mut ClusterState) {
        self.sources.clear();
        cluster.namespaces.clear();
    }

    pub(super) fn rebuild_namespace_state(
        &mut self,
        context: &Context,
        cluster: &mut ClusterState,
        name: String,
    ) {
        let cache = &context.cache;
        let validated = context.validations.for_namespace(cache, &name);
        let old_sources = self
            .sources
            .remove(&name)
            .filter(|(old, _)| Arc::ptr_eq(old, &validated));
        let old_pods = cluster.namespaces.remove(&name).unwrap_or_default().pods;
        let mut unchanged: HashMap<_, _> = old_sources
            .iter()
            .flat_map(|(_, pods)| pods)
            .map(Arc::as_ptr)
            .zip(old_pods)
            .collect();
        let (catalog, groups) = (&validated.borrow_dependent().catalog, cache.groups.all());
        let admissions = NamespaceAdmissions::new(&name, catalog, groups.iter().map(AsRef::as_ref));
        let is_released = cache.is_namespace_released(&name);
        let convert = |pod: Arc<Pod>| {
            let cached = unchanged.remove(&Arc::as_ptr(&pod));
            let mut published = cached.or_else(|| PublishedMemberPod::new(&pod, &admissions))?;
            published.is_released = is_released;
            Some((published, pod))
        };
        let (mut pods, sources): (Vec<_>, Vec<_>) = cache
            .pods
            .in_namespace(&name)
            .into_iter()
            .filter_map(convert)
            .unzip();
        // Hosts come last, because they have no entry in `sources`.
        pods.extend(
            cache
                .members
                .in_namespace(&name)
                .iter()
                .filter_map(|it| PublishedMemberPod::from_host(it)),
        );
        let (services, slices) = (
            cache.services.in_namespace(&name),
            cache.endpoint_slices.in_namespace(&name),
        );
        let services: Vec<_> = services.iter().map(AsRef::as_ref).collect();
        let slices: Vec<_> = slices.iter().map(AsRef::as_ref).collect();
        let mut services = build_streamed_services(
            &services,
            &slices,
            &services::list_dnat_service_candidates(context, &name),
        );
        let fallbacks = pods.iter().zip(&sources).filter(|(published, pod)| {
            is_unready_only_for_member(pod) && cluster.serving_nodes.contains(&published.node)
        });
        let fallbacks = BTreeSet::from_iter(fallbacks.flat_map(|(it, _)| &it.addresses));
        let by_address: HashMap<_, _> = (pods.iter().zip(&sources))
            .flat_map(|(published, pod)| published.addresses.iter().map(move |it| (*it, pod)))
            .collect();
        let list_refused = |address| {
            let members = by_address
                .get(&address)
                .map(|pod| admissions.for_pod(pod).accepted);
            match members.as_deref() {
                // With several groups, an exception of one can come before a rule of another.
                Some([member]) => list_refused_sources(catalog, member, address),
                _ => BTreeSet::new(),
            }
        };
        let mut rules = catalog.associations().iter().flat_map(|it| &it.spec.rules);
        let has_address_rules = rules.any(|rule| rule.between.is_none());
        for service in &mut services {
            if has_address_rules && !is_released {
                service.record_refused_sources(list_refused);
            }
            service.add_fallback_endpoints(|it| fallbacks.contains(&it));
        }
        self.report_services_over_budget(context, &name, &services);
        let held_back = validated.borrow_owner().members.iter().flat_map(|member| {
            let all = member.migration().into_iter().flat_map(|it| &it.held_back);
            all.map(|it| (GroupKey::from_member(member).to_string(), it.clone()))
        });
        let held_back = held_back.collect();
        if !pods.is_empty() || !services.is_empty() {
            self.revision += 1;
            let revision = Some(self.revision);
            self.sources.insert(name.clone(), (validated, sources));
            cluster.namespaces.insert(
                name,
                NamespaceState {
                    pods,
                    services,
                    held_back,
                    revision,
                },
            );
        }
    }

    fn report_services_over_budget(
        &mut self,
        context: &Context,
        namespace: &str,
        services: &[StreamedService],
    ) {
        let reported = self.over_budget.remove(namespace).unwrap_or_default();
        let affected = services.iter().filter(|it| it.is_candidate);
        let names = BTreeSet::from_iter(affected.filter_map(|it| it.over_budget.clone()));
        for service in names
            .difference(&reported)
            .filter_map(|it| context.cache.services.get(namespace, it))
        {
            let events = context.events.clone();
            tokio::spawn(async move {
                events
                    .log_and_publish(&*service, &BUDGET_EXCEEDED, "Publish", &describe_budget())
                    .await;
            });
        }
        if !names.is_empty() {
            self.over_budget.insert(namespace.to_owned(), names);
        }
    }
}
