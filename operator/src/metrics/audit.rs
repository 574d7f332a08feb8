//! The metrics that `kubectl getvpn report --since` reads from Prometheus.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crds::feed::FlowDirection;
use crds::v1alpha1::{Edge, GroupMember, Relation};
use kube::ResourceExt;
use operator_core::traffic::edges::is_preset_label;
use operator_core::traffic::verdict::{Answer, describe_absent_status, judge};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use runtime::lock;

/// The verdict of a namespace that has no pods in scope.
const IDLE: &str = "idle";
const DIRECTIONS: [&str; 2] = ["Inbound", "Outbound"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NamespaceLabel {
    workload_namespace: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VerdictLabels {
    workload_namespace: String,
    verdict: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BorderLabels {
    workload_namespace: String,
    direction: &'static str,
}

#[derive(Clone, Debug, Default)]
pub struct AuditMetrics {
    verdict: Family<VerdictLabels, Gauge>,
    missing_members: Family<NamespaceLabel, Gauge>,
    border_bytes: Family<BorderLabels, Counter>,
    /// The namespaces that have series.
    namespaces: Arc<Mutex<Vec<String>>>,
}

impl AuditMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register(
            "encryption_verdict",
            "1 for the answer to whether all selected pods of a namespace are members and encrypt their traffic with other such pods: `yes`, `no`, `unknown`, or `idle` without such pods. Only the leader has it",
            self.verdict.clone(),
        );
        registry.register(
            "missing_members",
            "Members of a namespace whose traffic counts are late or lost",
            self.missing_members.clone(),
        );
        registry.register(
            "border_bytes",
            "Bytes that the members of a namespace exchanged in plaintext with anything out of scope, except under presets, by the side that opened the connection",
            self.border_bytes.clone(),
        );
    }

    /// Replaces the gauges with the verdicts on `members`. `now` is in Unix seconds.
    pub fn update(&self, members: &[Arc<GroupMember>], now: i64) {
        let mut by_namespace = BTreeMap::<_, Vec<&GroupMember>>::new();
        for member in members {
            let namespace = member.namespace().unwrap_or_default();
            by_namespace.entry(namespace).or_default().push(member);
        }
        let mut namespaces = lock(&self.namespaces);
        let gone = namespaces.iter();
        for namespace in gone.filter(|namespace| !by_namespace.contains_key(*namespace)) {
            self.remove(namespace);
        }
        for (namespace, members) in &by_namespace {
            let judgement = judge(members.iter().copied(), now);
            let is_idle = members.iter().all(|member| describe_absent_status(member).is_none());
            let current = match judgement.answer {
                Answer::Unknown if is_idle => IDLE,
                answer => answer.as_str(),
            };
            for answer in verdicts() {
                let labels = verdict_labels(namespace, answer);
                self.verdict.get_or_create(&labels).set((answer == current).into());
            }
            self.missing_members
                .get_or_create(&namespace_label(namespace))
                .set(judgement.missing_members.try_into().unwrap_or(i64::MAX));
            for direction in DIRECTIONS {
                drop(self.border_bytes.get_or_create(&border_labels(namespace, direction)));
            }
        }
        *namespaces = by_namespace.into_keys().collect();
    }

    fn remove(&self, namespace: &str) {
        for answer in verdicts() {
            self.verdict.remove(&verdict_labels(namespace, answer));
        }
        self.missing_members.remove(&namespace_label(namespace));
        for direction in DIRECTIONS {
            self.border_bytes.remove(&border_labels(namespace, direction));
        }
    }

    pub(crate) fn count_border(&self, namespace: &str, edge: &Edge) {
        if edge.relation == Some(Relation::Border)
            && !edge.exception.as_deref().is_some_and(is_preset_label)
        {
            let direction = DIRECTIONS[usize::from(edge.direction == FlowDirection::Outbound)];
            self.border_bytes
                .get_or_create(&border_labels(namespace, direction))
                .inc_by(edge.bytes.unsigned_abs());
        }
    }
}

fn verdicts() -> impl Iterator<Item = &'static str> {
    Answer::ALL.map(Answer::as_str).into_iter().chain([IDLE])
}

fn namespace_label(namespace: &str) -> NamespaceLabel {
    NamespaceLabel { workload_namespace: namespace.to_owned() }
}

fn verdict_labels(namespace: &str, verdict: &'static str) -> VerdictLabels {
    VerdictLabels { workload_namespace: namespace.to_owned(), verdict }
}

fn border_labels(namespace: &str, direction: &'static str) -> BorderLabels {
    BorderLabels { workload_namespace: namespace.to_owned(), direction }
}
