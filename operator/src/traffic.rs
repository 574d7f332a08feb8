//! The traffic that members have reported to this leader.

use std::collections::{BTreeMap, HashMap};

use crds::feed::TrafficCounts;
use crds::policy::GroupPolicy;
use crds::v1alpha1::{GroupMember, PeerKind, TrafficStatus};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::pods::node_context::node_source_addresses;
use operator_core::pods::services::cluster_ips_of_service;
use operator_core::resources::group_member::pods::{
    is_finished, pod_ip_addresses, runs_member, workload_name,
};
use operator_core::resources::host;
use operator_core::traffic::edges::{PERIOD_SECONDS, PeerDirectory};
use operator_core::traffic::ledgers::Ledgers;

use crate::cache::cluster_cache::ClusterCache;
use crate::metrics::{Metrics, TrafficLabels};

/// Age at which the addresses are read again.
const DIRECTORY_MAX_AGE_SECONDS: u64 = 2;
/// Number of a namespace's series. The traffic of further workloads gets an empty name.
const MAX_SERIES_PER_NAMESPACE: usize = 1000;

/// All times are Unix seconds.
#[derive(Default)]
pub(crate) struct Traffic {
    ledgers: Ledgers,
    heard: HashMap<String, i64>,
    series: BTreeMap<String, HashMap<TrafficLabels, i64>>,
    directory: PeerDirectory,
}

/// A member that has sent counts.
pub(crate) struct Sender<'a> {
    pub(crate) pod: &'a Pod,
    /// All its GroupMembers. The counts go to the first.
    pub(crate) members: Vec<&'a GroupMember>,
    pub(crate) policy: Option<&'a GroupPolicy>,
}

fn now() -> i64 {
    runtime::clock::since_epoch().as_secs().cast_signed()
}

impl Traffic {
    pub(crate) fn start_period(&mut self) {
        self.ledgers.leading_since = now();
    }

    /// Returns whether the status of the sender's GroupMember must change soon.
    pub(crate) fn record(
        &mut self,
        cache: &ClusterCache,
        metrics: &Metrics,
        sender: &Sender<'_>,
        counts: &TrafficCounts,
    ) -> bool {
        let (Some(member), Some(uid), now) = (sender.members.first(), sender.pod.uid(), now())
        else {
            return false;
        };
        if !counts.flows.is_empty()
            && now.abs_diff(self.directory.updated_at) >= DIRECTORY_MAX_AGE_SECONDS
        {
            self.read_addresses(cache, now);
        }
        let ledger = self.ledgers.open(member, now);
        let (mut has_changed, namespace) = (
            ledger.is_silent(&uid),
            member.namespace().unwrap_or_default(),
        );
        self.heard.insert(uid, now);
        let series = self.series.entry(namespace.clone()).or_default();
        for (flow, bytes, idle) in &counts.flows {
            let edge =
                self.directory
                    .build_edge(sender.pod, &sender.members, sender.policy, flow, *bytes);
            let mut labels = TrafficLabels::new(
                &namespace,
                &edge.workload,
                flow.treatment.verdict().as_str(),
            );
            if series.len() >= MAX_SERIES_PER_NAMESPACE && !series.contains_key(&labels) {
                labels = TrafficLabels::new(&namespace, "", flow.treatment.verdict().as_str());
            }
            metrics.traffic.get_or_create(&labels).inc_by(*bytes);
            series.insert(labels, now);
            has_changed |= ledger.add(edge, now - i64::from(*idle));
        }
        has_changed
    }

    fn read_addresses(&mut self, cache: &ClusterCache, now: i64) {
        let directory = &mut self.directory;
        directory.begin_update(now);
        for node in cache.nodes.all() {
            directory.insert(
                PeerKind::Node,
                "",
                "",
                node_source_addresses(&node, &|_| false),
            );
        }
        for it in cache.services.all() {
            directory.insert(
                PeerKind::Service,
                &it.namespace().unwrap_or_default(),
                &it.name_any(),
                cluster_ips_of_service(&it),
            );
        }
        for it in cache.members.all() {
            directory.insert(
                PeerKind::Host,
                &it.namespace().unwrap_or_default(),
                &it.name_any(),
                host::networks(&it),
            );
        }
        for it in cache.outsiders.address_owners() {
            directory.insert(
                PeerKind::Workload,
                &it.namespace,
                &it.workload,
                it.addresses.iter().copied(),
            );
        }
        for it in cache
            .pods
            .all()
            .iter()
            .filter(|it| runs_member(it) && !is_finished(it))
        {
            directory.insert(
                PeerKind::Workload,
                &it.namespace().unwrap_or_default(),
                workload_name(it),
                pod_ip_addresses(it),
            );
        }
    }

    pub(crate) fn build_status(
        &mut self,
        cache: &ClusterCache,
        member: &GroupMember,
        running: &[&Pod],
    ) -> TrafficStatus {
        let previous = member.status.as_ref().and_then(|it| it.traffic.as_ref());
        let (ledgers, now) = (&mut self.ledgers, now());
        ledgers.restart_after_migrations(member, |it| cache.members.in_namespace(it), now);
        (ledgers.open(member, now)).build_status(running, &self.heard, previous, now)
    }

    /// Forgets the members, GroupMembers and workloads that have been gone for a period.
    pub(crate) fn prune(&mut self, metrics: &Metrics) {
        let oldest = now() - PERIOD_SECONDS;
        self.ledgers.prune(now());
        self.heard.retain(|_, it| *it > oldest);
        self.series.retain(|_, series| {
            series
                .extract_if(|_, it| *it <= oldest)
                .for_each(|it| _ = metrics.traffic.remove(&it.0));
            !series.is_empty()
        });
    }
}
