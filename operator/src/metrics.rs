//! Prometheus metrics of the operator. All label values but the names of workloads and links come from fixed
//! sets.

mod audit;

use std::collections::HashMap;
use std::sync::Arc;

use crds::v1alpha1::ExposureReason::{Exception, Migrating, NoRule, Outsider, Refused};
use crds::v1alpha1::{FlowDirection, GetVpnGroup, GroupMember};
use kube::ResourceExt;
use operator_core::{health, link};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use runtime::message::EventCountCollector;

use crate::error::Error;
use crate::messages;

/// The resource kinds that the operator reconciles.
const RECONCILED_KINDS: [&str; 3] = ["GetVpnGroup", "SecurityAssociation", "GroupMember"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ResourceKindLabel {
    pub kind: &'static str,
}

/// Labels for the resource kind and outcome of a reconcile.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReconcileOutcomeLabels {
    pub kind: &'static str,
    /// `Success`, or a stable identifier of the error.
    pub outcome: &'static str,
}

/// Label for a key server rollout step.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RolloutStepLabel {
    /// `HandOver`, `Remove` or `Replace`.
    pub step: &'static str,
}

/// Label for the webhook's injection decision.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct InjectionDecisionLabel {
    /// `NotSelected`, `AlreadyInjected`, `Injected`, `Skipped` or `Refused`.
    pub decision: &'static str,
}

/// Labels for the type and outcome of an enrolment request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct EnrolmentLabel {
    /// The request type. Pods send `enrol` and `watch` requests. Gateways and VMs send
    /// `certificate` requests.
    pub request: &'static str,
    /// `Accepted`, or the reason for the rejection.
    pub outcome: &'static str,
}

/// Labels for the direction and reason of an unencrypted flow.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FlowLabel {
    direction: String,
    reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LinkLabels {
    group: String,
    /// The name of the other site.
    link: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ProblemLabels {
    workload_namespace: String,
    severity: String,
    reason: String,
}

/// Labels for the traffic of a workload. Prometheus uses `namespace` for the operator's own.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TrafficLabels {
    workload_namespace: String,
    workload: String,
    verdict: &'static str,
}

impl TrafficLabels {
    pub fn new(namespace: &str, workload: &str, verdict: &'static str) -> Self {
        Self {
            workload_namespace: namespace.to_owned(),
            // A pod can name any owner, and the encoder escapes nothing.
            workload: workload.replace(|it: char| it.is_control() || it == '"' || it == '\\', "_"),
            verdict,
        }
    }
}

/// Idle timeout of an unencrypted flow, in seconds. The metrics stop counting a flow once it has
/// carried no packets for this long.
const FLOW_IDLE_TIMEOUT_SECONDS: i64 = 300;

/// All metrics of the operator. Clones update the same values.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// 1 while this replica is the leader, otherwise 0.
    pub leader: Gauge,
    pub reconciles: Family<ReconcileOutcomeLabels, Counter>,
    /// Reconcile duration, by resource kind.
    pub reconcile_seconds: Family<ResourceKindLabel, Histogram>,
    /// Number of successful server-side applies, by resource kind.
    pub applies: Family<ResourceKindLabel, Counter>,
    pub status_writes: Family<ResourceKindLabel, Counter>,
    pub certificates: Counter,
    /// Number of policies pushed to key servers.
    pub policies_pushed: Counter,
    pub rollout_steps: Family<RolloutStepLabel, Counter>,
    /// Number of pods reviewed by the webhook, by decision.
    pub injections: Family<InjectionDecisionLabel, Counter>,
    /// Time that the webhook takes to review one pod.
    pub injection_seconds: Histogram,
    pub enrolments: Family<EnrolmentLabel, Counter>,
    pub traffic: Family<TrafficLabels, Counter>,
    pub audit: audit::AuditMetrics,
    unencrypted_flows: Family<FlowLabel, Gauge>,
    nodes_without_agent: Gauge,
    links_up: Family<LinkLabels, Gauge>,
    problems: Family<ProblemLabels, Gauge>,
}

impl Metrics {
    /// Creates the metrics and their registry. `register_extra` can register additional metrics.
    pub fn new(register_extra: impl FnOnce(&mut Registry)) -> (Self, Arc<Registry>) {
        let mut registry = Registry::with_prefix("getvpn_operator");
        let metrics = Self {
            leader: Gauge::default(),
            reconciles: Family::default(),
            reconcile_seconds: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(0.005, 2.0, 14))
            }),
            applies: Family::default(),
            status_writes: Family::default(),
            certificates: Counter::default(),
            policies_pushed: Counter::default(),
            rollout_steps: Family::default(),
            injections: Family::default(),
            injection_seconds: Histogram::new(exponential_buckets(0.000_1, 2.0, 14)),
            enrolments: Family::default(),
            traffic: Family::default(),
            audit: audit::AuditMetrics::default(),
            unencrypted_flows: Family::default(),
            nodes_without_agent: Gauge::default(),
            links_up: Family::default(),
            problems: Family::default(),
        };
        metrics.initialize_series();
        metrics.audit.register(&mut registry);
        registry.register(
            "injections",
            "Pods reviewed by the admission webhook, by decision",
            metrics.injections.clone(),
        );
        registry.register(
            "injection_seconds",
            "Time that the admission webhook takes to review one pod",
            metrics.injection_seconds.clone(),
        );
        registry.register(
            "enrolments",
            "Enrolment and certificate requests from members, by request and outcome",
            metrics.enrolments.clone(),
        );
        registry.register("leader", "1 while this replica is the leader", metrics.leader.clone());
        registry.register(
            "reconciles",
            "Reconciles, by kind and outcome",
            metrics.reconciles.clone(),
        );
        registry.register(
            "reconcile_seconds",
            "Duration of one reconcile",
            metrics.reconcile_seconds.clone(),
        );
        registry.register("applies", "Objects applied to the API server", metrics.applies.clone());
        registry.register(
            "status_writes",
            "Status updates written to the API server",
            metrics.status_writes.clone(),
        );
        registry.register(
            "certificates_issued",
            "Certificates issued for members, key servers and administrators",
            metrics.certificates.clone(),
        );
        registry.register(
            "policies_programmed",
            "Policies pushed to key servers",
            metrics.policies_pushed.clone(),
        );
        registry.register(
            "rollout_steps",
            "Key server rollout steps executed",
            metrics.rollout_steps.clone(),
        );
        registry.register(
            "unencrypted_flows",
            "Unencrypted flows of the last five minutes in the status of GroupMembers, by direction and reason",
            metrics.unencrypted_flows.clone(),
        );
        registry.register("workload_bytes", "Bytes that the members of a workload sent and received, by verdict: `encrypted`, `plaintext` or `dropped`", metrics.traffic.clone());
        registry.register(
            "nodes_without_agent",
            "Nodes that have pods with `placement: Node` but no running node agent",
            metrics.nodes_without_agent.clone(),
        );
        registry.register(
            "link_up",
            "1 while a link to another cluster is established and has no problem, otherwise 0",
            metrics.links_up.clone(),
        );
        registry.register(
            "problems",
            "Problems in `status.health` of the groups and GroupMembers of a namespace, by severity and reason",
            metrics.problems.clone(),
        );
        registry.register(
            "build",
            "Build information of the running binary",
            Info::new(runtime::version::build_info_labels()),
        );
        registry.register_collector(Box::new(EventCountCollector(messages::ALL)));
        register_extra(&mut registry);
        (metrics, Arc::new(registry))
    }

    /// Updates the gauge of recent unencrypted flows from the GroupMembers' statuses.
    pub(crate) fn update_unencrypted_flow_gauge(&self, members: &[Arc<GroupMember>]) {
        let exposures = members.iter().filter_map(|it| it.status.as_ref()?.exposure.as_ref());
        let recent = exposures.flat_map(|it| {
            let since = it.update_time.0.as_second() - FLOW_IDLE_TIMEOUT_SECONDS;
            it.flows.iter().filter(move |flow| flow.last_seen_time.0.as_second() >= since)
        });
        for direction in [FlowDirection::Inbound, FlowDirection::Outbound] {
            for reason in [Outsider, Refused, Migrating, NoRule, Exception] {
                let count = recent
                    .clone()
                    .filter(|it| (it.direction, it.reason) == (direction, reason))
                    .count();
                let label = FlowLabel {
                    direction: format!("{direction:?}"),
                    reason: format!("{reason:?}"),
                };
                self.unencrypted_flows
                    .get_or_create(&label)
                    .set(i64::try_from(count).unwrap_or(i64::MAX));
            }
        }
    }

    /// Updates the gauge of nodes whose pods need an agent. `running` lists the nodes that have one.
    pub(crate) fn update_missing_agent_gauge(&self, nodes: usize) {
        self.nodes_without_agent.set(i64::try_from(nodes).unwrap_or(i64::MAX));
    }

    /// Links that members do not know yet have no series, because they carry no traffic.
    pub fn update_link_gauge(&self, groups: &[Arc<GetVpnGroup>]) {
        self.links_up.clear();
        for group in groups {
            for link in link::list_active(group) {
                let labels = LinkLabels { group: group.name_any(), link: link.link.name.clone() };
                let is_up = link.reason == link::REASON_ESTABLISHED;
                self.links_up.get_or_create(&labels).set(is_up.into());
            }
        }
    }

    /// `now` is in Unix seconds.
    pub fn update_problem_gauge(
        &self,
        groups: &[Arc<GetVpnGroup>],
        members: &[Arc<GroupMember>],
        now: i64,
    ) {
        let groups = groups.iter().map(|group| (group.namespace(), health::read(&**group, now)));
        let members =
            members.iter().map(|member| (member.namespace(), health::read(&**member, now)));
        let mut counts = HashMap::<_, i64>::new();
        for (namespace, problems) in groups.chain(members) {
            for problem in problems {
                let labels = ProblemLabels {
                    workload_namespace: namespace.clone().unwrap_or_default(),
                    severity: format!("{:?}", problem.severity),
                    // The encoder escapes nothing, and a member chooses some reasons.
                    reason: problem
                        .reason
                        .replace(|letter: char| !letter.is_ascii_alphanumeric(), "_"),
                };
                *counts.entry(labels).or_default() += 1;
            }
        }
        self.problems.clear();
        for (labels, count) in counts {
            self.problems.get_or_create(&labels).set(count);
        }
    }

    /// Initializes all known time series to zero. Otherwise Prometheus would miss each counter's
    /// first increment.
    fn initialize_series(&self) {
        self.update_unencrypted_flow_gauge(&[]);
        for kind in RECONCILED_KINDS {
            for outcome in std::iter::once("Success").chain(Error::METRIC_LABELS) {
                drop(self.reconciles.get_or_create(&ReconcileOutcomeLabels { kind, outcome }));
            }
            drop(self.status_writes.get_or_create(&ResourceKindLabel { kind }));
        }
        for step in ["HandOver", "Remove", "Replace"] {
            drop(self.rollout_steps.get_or_create(&RolloutStepLabel { step }));
        }
        for decision in ["NotSelected", "AlreadyInjected", "Injected", "Skipped", "Refused"] {
            drop(self.injections.get_or_create(&InjectionDecisionLabel { decision }));
        }
    }
}
