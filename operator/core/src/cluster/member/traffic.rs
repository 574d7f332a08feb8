//! Builds `status.traffic`, for which it sorts the pods that match a GroupMember.

use std::collections::BTreeMap;

use crds::pod::CONTAINER;
use crds::v1alpha1::{Evidence, TrafficStatus, VersionCount};
use kube::ResourceExt;

use super::migration::AcceptedMember;
use crate::cluster::counts::name_if_in_scope;
use crate::objects::labels;
use crate::resources::group_member::pods::all_containers;
use crate::traffic::completeness::Counter;
use crate::traffic::ledgers::{Ledgers, Scope};
use crate::workload::{Identity, Workload};

const MAX_VERSION_CHARS: usize = 64;

impl AcceptedMember<'_> {
    pub(super) fn build_traffic_status(&self, ledgers: &mut Ledgers) -> Option<TrafficStatus> {
        let now = self.view.now.seconds();
        self.has_member_to_member_rule().then(|| {
            let members = |namespace: &str| self.view.members(namespace).cloned().collect();
            ledgers.recheck_border(self.member, |flow| name_if_in_scope(self.view, flow), now);
            ledgers.restart_after_migrations(self.member, members, now);
            ledgers.build_status(self.member, self.list_scope(), now)
        })
    }

    fn list_scope(&self) -> Scope<'_> {
        let mut scope = Scope {
            members: self.pods.iter().map(|pod| self.to_counter(pod)).collect(),
            versions: self.count_versions(),
            last_exposure: self
                .pods
                .iter()
                .filter_map(|pod| self.view.last_exposure(&pod.uid))
                .max(),
            ..Scope::default()
        };
        let others = self.unjoined.iter().chain(self.terminating);
        let others = others.filter(|pod| pod.holds_addresses());
        scope.left_out.extend(others.map(|pod| pod.name.as_str()));
        let all = self.pods.iter().chain(self.unjoined).chain(self.terminating);
        let unreported = all.filter(|pod| {
            pod.node.is_some()
                && pod.addresses.is_empty()
                && !(pod.is_finished || pod.uses_host_network || self.view.is_on_ready_node(pod))
        });
        scope.unreported.extend(unreported.map(|pod| pod.name.as_str()));
        if self.member.spec.host.is_some() {
            return scope;
        }
        for pod in self.view.peek_pods(self.namespace()) {
            if !(pod.is_active() && self.matches(pod)) {
                continue;
            }
            if pod.uses_host_network {
                scope.host_network.push(&pod.name);
            } else {
                scope.opted_out.push(&pod.name);
            }
        }
        scope
    }

    fn matches(&self, pod: &Identity) -> bool {
        let labels = pod.pod_labels();
        let selector = self.member.spec.pod_selector.as_ref();
        // The label of a key server keeps any pod out of the group.
        let is_left_out = if pod.role() == Some(labels::ROLE_KEY_SERVER) {
            !pod.is_member_pod() && self.view.options().coverage.covers(self.namespace())
        } else {
            pod.uses_host_network || pod.has_opted_out()
        };
        is_left_out
            && (selector.is_some_and(|selector| selector.matches(&pod.labels))
                || labels.member_names_from_annotation().contains(&&*self.member.name_any()))
    }

    fn to_counter<'a>(&self, workload: &'a Workload) -> Counter<'a> {
        let mut containers = workload.member_pod().into_iter().flat_map(all_containers);
        let sidecar = containers.find(|container| container.name == CONTAINER);
        let image = sidecar.and_then(|container| container.image.as_ref());
        Counter {
            workload,
            sends_last: image.is_none_or(|image| *image == self.view.options().sidecar_image),
        }
    }

    fn count_versions(&self) -> Vec<VersionCount> {
        let mut counts = BTreeMap::<_, i32>::new();
        for pod in self.pods.iter().filter(|pod| pod.is_active()) {
            if let Some(report) = self.view.report(&pod.uid) {
                *counts.entry(&report.version).or_default() += 1;
            }
        }
        let first = counts.into_iter().take(Evidence::MAX_LIST_LEN);
        first
            .map(|(version, members)| {
                VersionCount::new(format!("{version:.MAX_VERSION_CHARS$}"), members)
            })
            .collect::<Vec<_>>()
    }
}

/// Returns whether a status says anything.
pub(super) fn has_content(traffic: &TrafficStatus) -> bool {
    let has_findings = traffic.evidence.as_ref().is_some_and(|evidence| {
        let empty = Evidence::new(evidence.since_time.clone(), evidence.until_time.clone());
        *evidence != empty
    });
    has_findings || traffic.reporting + traffic.silent > 0 || !traffic.edges.is_empty()
}
