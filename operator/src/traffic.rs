//! The traffic that members have reported to this leader.

use std::collections::{BTreeMap, HashMap};

use operator_core::cluster::View;
use operator_core::cluster::counts::{self, Counted};
use operator_core::traffic::edges::PERIOD_SECONDS;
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
    /// Returns the UID of the sender if the status of its GroupMember must change soon.
    pub(crate) fn record(
        &mut self,
        view: &View<'_>,
        metrics: &Metrics,
        counted: &Counted,
    ) -> Option<String> {
        let recorded = counts::record(view, &mut self.ledgers, counted)?;
        let namespace = &recorded.sender.namespace;
        let series = self.series.entry(namespace.clone()).or_default();
        for (edge, _) in &recorded.edges {
            let verdict = edge.treatment.verdict().as_str();
            let mut labels = TrafficLabels::new(namespace, &edge.workload, verdict);
            if series.len() >= MAX_SERIES_PER_NAMESPACE && !series.contains_key(&labels) {
                labels = TrafficLabels::new(namespace, "", verdict);
            }
            metrics.traffic.get_or_create(&labels).inc_by(edge.bytes.unsigned_abs());
            series.insert(labels, view.now.seconds());
            metrics.audit.count_border(namespace, edge);
        }
        recorded.has_changed.then_some(recorded.sender.uid)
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
