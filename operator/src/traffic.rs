//! The traffic that members have reported to this leader.

use std::collections::{BTreeMap, HashMap};

use crds::feed::TrafficCounts;
use crds::node_member::PodName;
use operator_core::cluster::View;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::traffic::edges::{PERIOD_SECONDS, build_edge};
use operator_core::traffic::ledgers::Ledgers;

use crate::cache::shared_index::now;
use crate::metrics::{Metrics, TrafficLabels};

/// Number of a namespace's series. The traffic of further workloads gets an empty name.
const MAX_SERIES_PER_NAMESPACE: usize = 1000;

/// All times are Unix seconds.
#[derive(Default)]
pub(crate) struct Traffic {
    pub(crate) ledgers: Ledgers,
    series: BTreeMap<String, HashMap<TrafficLabels, i64>>,
}

impl Traffic {
    /// Adds what `sender` has sent on the feed of `group`. Returns whether the status of its
    /// GroupMember must change soon, or `None` if the sender is gone.
    pub(crate) fn record(
        &mut self,
        view: &View<'_>,
        metrics: &Metrics,
        group: &str,
        sender: &PodName,
        counts: &TrafficCounts,
    ) -> Option<bool> {
        let PodName {
            namespace,
            name,
            uid,
        } = sender;
        let group = GroupKey::parse(group)?;
        let host = view
            .hosts(namespace)
            .map(|(_, host)| host)
            .find(|host| host.uid == *uid);
        let sender = host.or_else(|| view.pod(namespace, name))?;
        let mut members = sender.group_members(&view.settings(namespace).catalog().members);
        // The counts go to the first.
        members.sort_by_key(|member| GroupKey::from_member(member) != group);
        let policy = view.settings(group.namespace).policy(group.name);

        let now = view.now.seconds();
        self.ledgers.record_contact(uid, now);
        let ledger = self.ledgers.open(members.first()?, now);
        let mut has_changed = ledger.is_silent(uid);
        let series = self.series.entry(namespace.clone()).or_default();
        for (flow, bytes, idle) in &counts.flows {
            let edge = build_edge(sender, &members, policy, (flow, *bytes), |address| {
                view.find_owner(address)
            });
            let mut labels =
                TrafficLabels::new(namespace, &edge.workload, flow.treatment.verdict().as_str());
            if series.len() >= MAX_SERIES_PER_NAMESPACE && !series.contains_key(&labels) {
                labels = TrafficLabels::new(namespace, "", flow.treatment.verdict().as_str());
            }
            metrics.traffic.get_or_create(&labels).inc_by(*bytes);
            series.insert(labels, now);
            has_changed |= ledger.add(edge, now - i64::from(*idle));
        }
        Some(has_changed)
    }

    /// Forgets the members, GroupMembers and workloads that have been gone for a period.
    pub(crate) fn prune(&mut self, metrics: &Metrics) {
        let oldest = now().seconds() - PERIOD_SECONDS;
        self.ledgers.prune(now().seconds());
        self.series.retain(|_, series| {
            series
                .extract_if(|_, it| *it <= oldest)
                .for_each(|it| _ = metrics.traffic.remove(&it.0));
            !series.is_empty()
        });
    }
}
