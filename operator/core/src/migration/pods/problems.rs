//! Finds what keeps a GroupMember's pods from encrypting with each of their peers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crds::feed::{ExposureReason, Flow, FlowDirection, MigrationProblem, TrafficReport};
use crds::v1alpha1::MigrationStep::{self, InboundOnly};
use crds::v1alpha1::{BlockedFlows, OpenConnections};

use super::{FLOW_REPORT_SECONDS, MemberMigrationInputs, OwnPods};
use crate::feed::PodState;
use crate::link;
use crate::migration::links::{describe_flow, describe_service, has_only_exceptions};
use crate::migration::{announcements, format_problem_and_affected_objects};
use crate::objects::list_utils::join_truncated;
use crate::pods::network_policies;
use crate::resources::opt_out;
use crate::traffic::drops::find_outbound_fault;

/// Number of seconds without a probe response after which a peer counts as failed.
const PROBE_TIMEOUT_SECONDS: u32 = 8;

pub(super) const UNCONFIRMED: &str = "members have not confirmed the step";
const PROBES_LOST: &str = "encrypted packets (UDP port 4500 or ESP) do not pass";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    Reported(MigrationProblem),
    /// A member would drop a connection that the network delivers.
    Denied,
    /// The same, because the connection's protocol cannot be announced.
    NotAnnounced,
    /// The peer is in a linked cluster, and would not get the pod's encrypted packets.
    CutByLink,
    /// A member drops its pod's packets.
    Dropping,
    /// A member has not acknowledged the step.
    Unconfirmed,
}

/// Problems, each with a description of the pods that have it.
#[derive(Debug, Default)]
pub(super) struct Problems(BTreeSet<(String, Problem)>);

#[derive(Debug, Default)]
pub(super) struct Findings<'a> {
    /// The problems that hold the whole GroupMember.
    pub(super) own: Problems,
    /// The problems that hold back only the traffic with another namespace.
    pub(super) others: BTreeMap<&'a str, Problems>,
    /// Whether any pod that takes part enforces a NetworkPolicy.
    pub(super) has_network_policies: bool,
}

impl Problems {
    fn describe(&self, text: &str, matches: fn(&Problem) -> bool) -> Option<String> {
        let found = self.0.iter().filter(|(_, it)| matches(it));
        format_problem_and_affected_objects(text, found.map(|(pods, _)| pods.clone()))
    }

    pub(super) fn describe_failure(&self) -> Option<String> {
        self.describe(PROBES_LOST, |it| {
            matches!(it, Problem::Reported(MigrationProblem::Unanswered(PROBE_TIMEOUT_SECONDS..)))
        })
    }

    pub(super) fn describe_pending_probes(&self) -> Option<String> {
        self.describe("waiting for probes", |it| {
            matches!(it, Problem::Reported(MigrationProblem::Unanswered(_)))
        })
    }

    pub(super) fn describe_unconfirmed(&self) -> Option<String> {
        self.describe(UNCONFIRMED, |it| *it == Problem::Unconfirmed)
    }
}

impl MemberMigrationInputs<'_> {
    /// Describes the traffic that the step after `step` would drop.
    pub(super) fn describe_breakage(
        &self,
        problems: &Problems,
        step: MigrationStep,
    ) -> Option<String> {
        use MigrationProblem::{NotAdopted, Unanswered, Unencrypted};
        let mut found = vec![
            problems.describe(PROBES_LOST, |it| matches!(it, Problem::Reported(Unanswered(2..)))),
        ];
        let text = "members drop packets; `kubectl getvpn diagnose` has the remedy";
        found.push(problems.describe(text, |it| *it == Problem::Dropping));
        if step > InboundOnly {
            let text = "packets are still unencrypted";
            found.push(problems.describe(text, |it| *it == Problem::Reported(Unencrypted)));
        } else {
            let text = "NetworkPolicies would drop connections that the network delivers; allow them, or set `networkPolicies: Ignore`";
            found.push(problems.describe(text, |it| *it == Problem::Denied));
            let text = "members would drop protocols that cannot be announced; add them to the group's `flowAnnouncements.allowedProtocols`";
            found.push(problems.describe(text, |problem| *problem == Problem::NotAnnounced));
            let text = "flows with a linked cluster would be cut; protect their other ends, exempt them with `bypass`, or set `blockedFlows: Cut` in the group's link";
            found.push(problems.describe(text, |problem| *problem == Problem::CutByLink));
            if self.controller.spec.open_connections == OpenConnections::Wait {
                let text = "open connections would break; close them, or set `migration.openConnections: Reset` (`protect --reset-connections`)";
                found.push(
                    problems
                        .describe(text, |it| matches!(it, Problem::Reported(NotAdopted { .. }))),
                );
            }
        }
        found.into_iter().flatten().reduce(|all, it| format!("{all}; {it}"))
    }

    pub(super) fn collect_findings(&self, own: &OwnPods<'_>) -> Findings<'_> {
        let relevant = self.list_relevant_pods(own);
        let reports = || relevant.iter().filter_map(|pod| Some((*pod, pod.report?.0)));
        let outdated = reports().filter(|(_, it)| !it.supports_held_back);
        let outdated: BTreeSet<&str> = outdated.map(|(pod, _)| pod.namespace).collect();
        // Holding back applies to whole namespaces, so it would make the other hosts step back.
        let is_host = own.states.iter().any(|it| it.is_host);
        let is_separable = |namespace: &str| {
            ![namespace, self.namespace()].iter().any(|it| outdated.contains(it))
                && namespace != self.namespace()
                && !self.is_turning_off()
                && !is_host
        };
        // Other namespaces already drop whatever a locked namespace does not encrypt.
        let is_locked = opt_out::is_locked(self.group, self.namespace());
        let mut findings = Findings {
            has_network_policies: reports().any(|(_, it)| it.has_network_policies),
            ..Findings::default()
        };
        let mut record = |namespace, pods, problem| {
            let problems = match is_separable(namespace) {
                true if is_locked => return,
                true => findings.others.entry(namespace).or_default(),
                false => &mut findings.own,
            };
            problems.0.insert((pods, problem));
        };
        for pod in self.list_unconfirmed_pods(own) {
            record(pod.namespace, self.display_name(pod), Problem::Unconfirmed);
        }
        let by_address: HashMap<&IpAddr, _> =
            reports().flat_map(|(pod, _)| pod.addresses.iter().map(move |it| (it, pod))).collect();
        for (pod, report) in reports().filter(|(pod, _)| !pod.is_silent()) {
            let is_own = own.uids.contains(pod.uid);
            // Returns the peer, and the namespace of the pod that is not ours.
            let find_pair = |address| {
                let peer = *by_address.get(address)?;
                let other = if is_own { peer } else { pod };
                (is_own || own.uids.contains(peer.uid)).then_some((peer, other.namespace))
            };
            let name = || self.display_name(pod);
            for (address, problem) in &report.problems {
                let Some((peer, namespace)) = find_pair(address) else {
                    continue;
                };
                let pods = match problem {
                    MigrationProblem::NotAdopted { port, service } => {
                        format!("{} port {port} to {service}", name())
                    }
                    // Only this GroupMember's own probes may cause a rollback.
                    MigrationProblem::Unanswered(2..) if is_own && pod.is_host != peer.is_host => {
                        format!(
                            "{} with {} (check for masquerading on the pod's node)",
                            name(),
                            self.display_name(peer)
                        )
                    }
                    _ if is_own => format!("{} with {}", name(), self.display_name(peer)),
                    _ => continue,
                };
                record(namespace, pods, Problem::Reported(discount_silence(*problem, peer)));
            }
            if is_own && self.status.step == InboundOnly {
                for (flow, problem) in self.list_link_problems(&name(), report) {
                    record(self.namespace(), flow, problem);
                }
            }
            for flow in report.drops.iter().filter(|_| is_own) {
                if let Some(kind) = find_outbound_fault(flow) {
                    let pods = format!("{} {} ({})", name(), flow.describe_peer(), kind.summary);
                    record(self.namespace(), pods, Problem::Dropping);
                }
            }
            for flow in &report.denied_flows {
                if let Some((peer, namespace)) = find_pair(&flow.peer)
                    && was_delivered(flow, pod, peer)
                {
                    let settings = announcements::build_settings(self.group);
                    if settings.is_some_and(|settings| settings.refuses_protocol(flow.protocol)) {
                        let flow = self.describe_flow(flow, pod, peer);
                        record(namespace, flow, Problem::NotAnnounced);
                    } else {
                        let flow = self.describe_denied_flow(flow, pod, peer);
                        record(namespace, flow, Problem::Denied);
                    }
                }
            }
        }
        findings
    }

    /// Finds the flows of `pod` with linked clusters that would not survive encryption. Only members
    /// there respond to probes.
    fn list_link_problems(&self, pod: &str, report: &TrafficReport) -> Vec<(String, Problem)> {
        let waits = |peer: IpAddr| {
            link::find_by_address(self.group, peer)
                .is_some_and(|link| link.link.blocked_flows == BlockedFlows::Wait)
        };
        let denied = report.denied_flows.iter().filter(|flow| waits(flow.peer));
        let mut found: Vec<_> =
            denied.map(|flow| (describe_flow(pod, flow), Problem::Denied)).collect();
        // Such a member sends plaintext only if it addresses a node port or a load balancer.
        for (flow, idle) in &report.flows {
            if (flow.reason, flow.direction) == (ExposureReason::Migrating, FlowDirection::Inbound)
                && i64::from(*idle) < i64::from(FLOW_REPORT_SECONDS)
                && waits(flow.peer)
                && (self.is_linked_member)(flow.peer)
            {
                let text = describe_flow(pod, flow) + " (through a node port or load balancer)";
                found.push((text, Problem::CutByLink));
            }
        }
        for (peer, problem) in &report.problems {
            if waits(*peer) && !has_only_exceptions(report, *peer) {
                let flow = report.flows.iter().find(|(flow, _)| flow.peer == *peer);
                let text = flow.map_or_else(
                    || format!("{pod} with {peer}"),
                    |(flow, _)| describe_flow(pod, flow),
                );
                found.push(match problem {
                    MigrationProblem::Unanswered(2..) => (text, Problem::CutByLink),
                    _ => (text, Problem::Reported(*problem)),
                });
            }
        }
        found
    }

    /// Lists the GroupMember's pods, and the peers that will encrypt with them after the next step.
    fn list_relevant_pods(&self, own: &OwnPods<'_>) -> Vec<&PodState<'_>> {
        let wave = self.controller.spec.wave(self.namespace());
        let concurrent = self.members_migrating_to_encryption().filter(|(_, other, it)| {
            self.status.step == InboundOnly && *other == wave && it.failure.is_none()
        });
        let concurrent: BTreeSet<&str> = concurrent.map(|(namespace, ..)| namespace).collect();
        let relevant = self.roster.iter().filter(|it| {
            let encrypts = own.uids.contains(it.uid)
                || it.step > InboundOnly
                || concurrent.contains(it.namespace);
            encrypts && !it.is_terminating && !self.is_skipped(it)
        });
        relevant.collect()
    }

    /// Lists the members that have not acknowledged the update that announced the current step, and
    /// those of held-back namespaces that cannot report.
    fn list_unconfirmed_pods(&self, own: &OwnPods<'_>) -> impl Iterator<Item = &PodState<'_>> {
        let sequence = own.states.iter().map(|it| it.step_since).max().unwrap_or_default();
        self.roster.iter().filter(move |pod| {
            // Pods that joined later got the step with their initial state.
            let is_lagging = pod.addresses_since <= sequence && pod.applied < sequence;
            let is_held_back = self.status.held_back.iter().any(|it| it.namespace == pod.namespace);
            // Such a pod sends and accepts plaintext, whatever the step of its peer.
            let is_unaffected = pod.step == InboundOnly
                && pod.namespace != self.namespace()
                && !self.is_turning_off();
            (is_lagging || (is_held_back && (pod.is_silent() || pod.report.is_none())))
                && !(is_unaffected || pod.is_terminating || self.is_skipped(pod))
        })
    }

    /// Describes a flow that `pod` would drop. Names policies only in the GroupMember's namespace.
    fn describe_denied_flow(&self, flow: &Flow, pod: &PodState<'_>, peer: &PodState<'_>) -> String {
        let side = match flow.direction {
            FlowDirection::Inbound => "ingress",
            FlowDirection::Outbound => "egress",
        };
        let object = self.pods.iter().find(|it| it.uid == pod.uid);
        let isolating = self.network_policies.iter().filter(|policy| {
            object.is_some_and(|it| network_policies::isolates(policy, it, flow.direction))
                && !network_policies::transport::is_getvpn_policy(policy)
        });
        let names = isolating.filter_map(|it| Some(format!("`{}`", it.metadata.name.as_ref()?)));
        let names =
            join_truncated(names).unwrap_or_else(|| format!("namespace `{}`", pod.namespace));
        let flow = self.describe_flow(flow, pod, peer);
        format!("{flow} ({side} rules of {names})")
    }

    fn describe_flow(&self, flow: &Flow, pod: &PodState<'_>, peer: &PodState<'_>) -> String {
        let (client, server) = match flow.direction {
            FlowDirection::Inbound => (peer, pod),
            FlowDirection::Outbound => (pod, peer),
        };
        let service = describe_service(flow);
        let [client, server] = [client, server].map(|it| self.display_name(it));
        format!("{client} to {server} {service}")
    }
}

/// Returns whether the network let `flow` pass. A client also records what the network then drops.
fn was_delivered(flow: &Flow, pod: &PodState<'_>, peer: &PodState<'_>) -> bool {
    let is_same = |(it, _): &(Flow, u32)| {
        (it.direction, it.protocol, it.port) == (FlowDirection::Inbound, flow.protocol, flow.port)
            && pod.addresses.contains(&it.peer)
    };
    flow.direction == FlowDirection::Inbound
        || peer.report.is_some_and(|(it, _)| it.omitted_flows > 0 || it.flows.iter().any(is_same))
}

/// Limits a count of unanswered probes to those sent while `peer` was in contact with the operator.
/// The others show nothing about the path to it.
fn discount_silence(problem: MigrationProblem, peer: &PodState<'_>) -> MigrationProblem {
    let MigrationProblem::Unanswered(probes) = problem else {
        return problem;
    };
    let lost_for = Duration::from_secs(probes.into()).saturating_sub(peer.silent_for);
    let seconds = lost_for.min(peer.in_contact_for).as_secs();
    MigrationProblem::Unanswered(u32::try_from(seconds).unwrap_or(probes))
}
