//! Finds the encrypted traffic of a GroupMember that does not arrive, in the members' reports.
//!
//! A tenant can read the result. It names a peer in another namespace only by address and node.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::feed::{DroppedFlow, PathReport};
use crds::v1alpha1::{Problem, Severity};

use super::migration::AcceptedMember;
use crate::feed::{MembershipTopic, PodState};
use crate::health::Subject;
use crate::link::{self, REASON_PROBES_LOST};
use crate::objects::list_utils::join_truncated;
use crate::traffic::drops::{DropKind, Level};

const REASON_LARGE_PACKETS_LOST: &str = "LargePacketsLost";
const REASON_PEER_UNAVAILABLE: &str = "PeerUnavailable";
const REASON_DROPPED_BY_SERVER: &str = "DroppedByServer";

const OPEN_PORT_REMEDY: &str = "allow UDP port 4500 (and IP protocol 50 with raw ESP) between the pods' addresses, in both directions and from any source port: check firewalls, security groups and NetworkPolicies; see docs/how-to/runbooks/index.md#encrypted-packets-do-not-pass";

/// Descriptions of the affected traffic.
#[derive(Default)]
struct Findings {
    /// Where the GroupMember's own probes are lost.
    lost: BTreeSet<String>,
    /// Where the probes of other members do not reach it.
    lost_by_peers: BTreeSet<String>,
    too_large: BTreeSet<String>,
    unavailable: BTreeSet<String>,
    /// Whether a report that the decision needs has not reached this leader yet.
    is_incomplete: bool,
}

impl AcceptedMember<'_> {
    pub(super) fn list_path_problems(&self) -> Vec<Problem> {
        let subject = Subject::from(self.member);
        let mut problems = Vec::new();
        let mut found = Findings::default();
        let mut own = Vec::new();
        // A terminating pod can work for hours. Its member's last report ends with it.
        for pod in self.pods.iter().filter(|pod| !pod.is_finished) {
            let state = self.pod_state(pod);
            found.is_incomplete |=
                pod.is_active() && state.is_none_or(|state| state.report.is_none());
            own.extend(state);
        }
        let mut recorder = subject.recorder(&mut problems);
        let mut refused = Vec::new();
        for topic in self.topic.iter().filter(|_| !own.is_empty()) {
            for (pod, report) in topic.list_path_reports(self.view.now.instant) {
                let find_own = |address| own.iter().find(|own| own.addresses.contains(&address));
                let is_own = own.iter().any(|own| own.uid == pod.uid);
                for (address, _) in &report.unanswered {
                    if is_own {
                        self.classify_lost_probes(topic, &pod, *address, &mut found);
                    } else if let Some(peer) = find_own(*address).filter(|own| responds(own)) {
                        found.lost_by_peers.insert(self.describe_path(&pod, peer));
                    }
                }
                for address in report.too_large.iter().filter(|_| is_own) {
                    found.too_large.insert(
                        match topic.find_by_address(*address, self.view.now.instant) {
                            Some(peer) => self.describe_path(&pod, &peer),
                            None => format!("from `{}` to {address}", pod.name),
                        },
                    );
                }
                // The diagnosis of a namespace shows what its own members drop.
                for flow in report.refused.iter().filter(|_| pod.namespace != self.namespace()) {
                    let client = flow.peer.and_then(find_own).filter(|own| !own.is_terminating);
                    refused.extend(client.map(|client| (client, pod, flow)));
                }
            }
        }
        let severity = if found.lost.is_empty() { Severity::Warning } else { Severity::Error };
        if let Some(paths) = join_truncated(found.lost.into_iter().chain(found.lost_by_peers)) {
            let message = format!("encrypted packets (UDP port 4500) do not pass {paths}");
            recorder.add(severity, REASON_PROBES_LOST, &message, OPEN_PORT_REMEDY);
        }
        if let Some(paths) = join_truncated(found.too_large) {
            let message = format!("small encrypted packets pass, but not full-size ones, {paths}");
            let remedy = "the path's MTU is lower than that of the pods; see docs/how-to/runbooks/index.md#large-packets";
            recorder.add_warning(REASON_LARGE_PACKETS_LOST, &message, remedy);
        }
        if let Some(pairs) = join_truncated(found.unavailable) {
            let message = format!(
                "servers do not respond, because their member is down, has no keys or has lost contact with the operator: {pairs}"
            );
            let remedy = "run `kubectl getvpn diagnose` in the server's namespace, or with -A";
            recorder.add_warning(REASON_PEER_UNAVAILABLE, &message, remedy);
        }
        self.add_refused_flows(&refused, &mut problems);
        if found.is_incomplete {
            self.keep_earlier_problems(&mut problems);
        }
        problems
    }

    fn classify_lost_probes(
        &self,
        topic: &MembershipTopic,
        pod: &PodState<'_>,
        address: IpAddr,
        found: &mut Findings,
    ) {
        if let Some(link) = link::find_by_address(self.group, address) {
            let Some(remote) = self.view.contact(link).and_then(|contact| contact.state.as_ref())
            else {
                found.is_incomplete = true;
                return;
            };
            if remote.members.contains_key(&address) {
                let (site, name) = (&link.link.name, pod.name);
                found.lost.insert(format!("over the link to `{site}` (`{name}` to {address})"));
            }
            return;
        }
        let peer = topic.find_by_address(address, self.view.now.instant);
        found.is_incomplete |= peer.is_none();
        let Some(peer) = peer else {
            return;
        };
        match peer.report {
            _ if responds(&peer) => drop(found.lost.insert(self.describe_path(pod, &peer))),
            _ if peer.is_terminating => {}
            None if !peer.is_silent() => found.is_incomplete = true,
            // An earlier release responds only during a migration.
            Some((report, _)) if report.paths.is_none() => {}
            _ => {
                let pair = format!("`{}` to {} on {}", pod.name, self.name(&peer), place(&peer));
                found.unavailable.insert(pair);
            }
        }
    }

    fn add_refused_flows(
        &self,
        refused: &[(&PodState<'_>, PodState<'_>, &DroppedFlow)],
        problems: &mut Vec<Problem>,
    ) {
        let labels: BTreeSet<_> = refused.iter().map(|(.., flow)| &flow.reason).collect();
        for kind in labels.into_iter().filter_map(|label| DropKind::find(label)) {
            let severity = match kind.level {
                Level::Fault => Severity::Warning,
                Level::Intended => Severity::Note,
                Level::Transient => continue,
            };
            let flows = refused.iter().filter(|(.., flow)| flow.reason == kind.label);
            let flows = flows.map(|(client, server, flow)| {
                let service = flow.describe_port().map(|port| format!(" {port}"));
                format!("`{}` to {}{}", client.name, self.name(server), service.unwrap_or_default())
            });
            let flows = join_truncated(flows.collect::<BTreeSet<_>>()).unwrap_or_default();
            let message =
                format!("servers in other namespaces drop these flows ({}): {flows}", kind.summary);
            let remedy = format!("in the server's namespace: {}", kind.remedy);
            Subject::from(self.member).recorder(problems).add(
                severity,
                REASON_DROPPED_BY_SERVER,
                &message,
                &remedy,
            );
        }
    }

    /// A new leader has no reports at first, which must not look like a repair.
    fn keep_earlier_problems(&self, problems: &mut Vec<Problem>) {
        let is_new_leader = self.topic.is_none_or(|topic| topic.is_new(self.view.now.instant));
        for stored in Subject::from(self.member).stored_problems().iter().filter(|_| is_new_leader)
        {
            if [REASON_PROBES_LOST, REASON_LARGE_PACKETS_LOST].contains(&&*stored.reason)
                && problems.iter().all(|problem| problem.reason != stored.reason)
            {
                problems.push(stored.clone());
            }
        }
    }

    fn name(&self, pod: &PodState<'_>) -> String {
        match pod.addresses.first() {
            Some(address) if pod.namespace != self.namespace() => format!("`{address}`"),
            _ => format!("`{}`", pod.name),
        }
    }

    fn describe_path(&self, from: &PodState<'_>, to: &PodState<'_>) -> String {
        let pair = format!("{} to {}", self.name(from), self.name(to));
        if !from.is_host && from.node == to.node {
            format!("within {} ({pair})", place(from))
        } else {
            format!("between {} and {} ({pair})", place(from), place(to))
        }
    }

    /// Returns whether the problems may change without any report about this GroupMember.
    pub(super) fn has_unanswered_probes(&self) -> bool {
        let states = self.pods.iter().filter_map(|pod| self.pod_state(pod));
        let mut reports = states.filter_map(|state| state.report?.0.paths.as_ref());
        reports.any(|report| !report.unanswered.is_empty())
    }
}

/// Returns whether `pod` would have responded to each probe that counts as lost.
fn responds(pod: &PodState<'_>) -> bool {
    let Some((report, age)) = pod.report.filter(|_| !pod.is_silent()) else {
        return false;
    };
    let seconds = report.paths.as_ref().and_then(|paths| paths.responding_seconds);
    seconds.is_some_and(|seconds| {
        u64::from(seconds) + age.as_secs() >= PathReport::PROBE_TIMEOUT.as_secs()
    })
}

fn place(pod: &PodState<'_>) -> String {
    if pod.is_host {
        "a host outside the cluster".to_owned()
    } else {
        format!("node `{}`", pod.node)
    }
}
