//! Finds the problems of a group that no condition states: what is about to happen, and what has
//! ended.

use std::collections::BTreeMap;

use crds::node_member::ROLE as ROLE_AGENT;
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus, Health, Problem, Severity};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::cluster::coverage::CoveragePlanner;
use crate::cluster::groups;
use crate::cluster::index::{Selection, View};
use crate::health::{
    self, REASON_NODE_AGENT_KILLED, REASON_PROTECTION_LOST, REASON_QUORUM_ON_ONE_NODE, Recorder,
    Subject,
};
use crate::key_server::status::REASON_QUORUM_LOST;
use crate::objects::labels;
use crate::objects::list_utils::counted;
use crate::resources::group_sharing::GroupKey;
use crate::traffic::enforcement::LAPSE_NO_GROUP_MEMBER;
use crate::workload::Kind;

const DAY_SECONDS: i64 = 86_400;
/// Time for which the end of an agent is reported.
const AGENT_EXIT_SECONDS: i64 = 3600;

/// The validity of the newest CA of a group's members, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CaValidity {
    pub not_before: i64,
    pub not_after: i64,
}

/// Returns the list for `status`, and adds its conditions.
pub(super) fn complete_health(
    view: &View<'_>,
    group: &GetVpnGroup,
    ca: Option<CaValidity>,
    status: &mut GetVpnGroupStatus,
) -> Health {
    let subject = Subject::from(group);
    let mut problems = Vec::new();
    if let Some(ca) = ca {
        check_ca(ca, view.now.seconds(), &mut subject.recorder(&mut problems));
    }
    check_spread(view, group, &mut subject.recorder(&mut problems));
    check_lost_namespaces(view, status, &mut problems);
    check_agents(view, group, &mut problems);
    if let Some(coverage) = CoveragePlanner::new(view, group) {
        coverage.add_problems(&mut problems);
    }
    let mut next = health::complete(subject, &mut status.conditions, problems, &view.now.time());
    for problem in &mut next.problems {
        if [REASON_QUORUM_LOST, "RekeyOverdue"].contains(&problem.reason.as_str()) {
            problem.deadline_time = status.keys.as_ref().and_then(|keys| keys.expire_time.clone());
        }
    }
    next
}

/// cert-manager renews a certificate when a third of its lifetime is left.
fn check_ca(ca: CaValidity, now: i64, recorder: &mut Recorder<'_>) {
    let Ok(end) = Timestamp::from_second(ca.not_after) else {
        return;
    };
    let left = ca.not_after - now;
    let is_overdue = left < ((ca.not_after - ca.not_before) / 4).min(30 * DAY_SECONDS);
    let remedy = "renew the Secret that `caSecretRef` names, or without that, replace the operator's CAs; see docs/how-to/certificates.md";
    let (severity, reason, message) = if left <= 0 {
        (
            Severity::Error,
            "CAExpired",
            format!("the group's CA expired at {end}, so members get no keys"),
        )
    } else if is_overdue {
        let message = format!(
            "the renewal of the group's CA is overdue: it expires at {end}, and all encrypted traffic stops then"
        );
        (Severity::Warning, "CARenewalOverdue", message)
    } else if left < 7 * DAY_SECONDS {
        let message = format!(
            "the group's CA expires at {end}; unless it is renewed, all encrypted traffic stops then"
        );
        (Severity::Note, "CAExpiresSoon", message)
    } else {
        return;
    };
    recorder.add(severity, reason, &message, remedy).deadline_time = Some(Time(end));
}

fn check_spread(view: &View<'_>, group: &GetVpnGroup, recorder: &mut Recorder<'_>) {
    let replicas = group.spec.key_servers.as_ref().map_or(0, |servers| servers.replicas);
    let replicas = usize::try_from(replicas).unwrap_or_default();
    let key = GroupKey::from_group(group);
    let selector = labels::for_key_server_pods(key.name);
    let mut by_node = BTreeMap::<&str, usize>::new();
    for pod in view.identities(Selection::Role(key.namespace, labels::ROLE_KEY_SERVER)) {
        if let Some(node) = pod.node.as_deref()
            && labels::contains_all(&pod.labels, &selector)
        {
            *by_node.entry(node).or_default() += 1;
        }
    }
    let crowded = by_node.into_iter().find(|(_, count)| *count > 1 && 2 * count >= replicas);
    if let Some((node, count)) = crowded {
        let message = format!(
            "{count} of {replicas} key servers run on node `{node}`: without that node the quorum is lost, and with local volumes it cannot be drained"
        );
        let remedy = "give each key server its own node; see docs/how-to/runbooks/index.md#a-quorum-on-one-node";
        recorder.add(Severity::Note, REASON_QUORUM_ON_ONE_NODE, &message, remedy);
    }
}

/// `unprotect` takes the migration's steps back first, which begins an interruption with another
/// reason.
fn check_lost_namespaces(view: &View<'_>, status: &GetVpnGroupStatus, problems: &mut Vec<Problem>) {
    for interruption in &status.interruptions {
        let name = &interruption.namespace;
        if interruption.end_time.is_some() || interruption.reason != LAPSE_NO_GROUP_MEMBER {
            continue;
        }
        let label = view.known_labels(name).get(labels::NAMESPACE_INJECTION_LABEL).cloned();
        let is_intended =
            label.as_deref() == Some(labels::INJECTION_DISABLED) || view.is_released(name);
        if is_intended || view.members(name).next().is_some() {
            continue;
        }
        let pods = view.identities(Selection::Namespace(name)).into_iter();
        let unencrypted = pods.filter(|pod| {
            pod.is_active()
                && pod.kind == Kind::Outsider
                && !pod.uses_host_network
                && pod.role().is_none()
        });
        let count = unencrypted.count();
        if count > 0 {
            let message = format!(
                "namespace `{name}` lost its GroupMember without `unprotect`, as when it is deleted and created again: {} unencrypted",
                counted(count, "pod runs", "pods run")
            );
            let remedy = format!(
                "run `kubectl getvpn protect namespace {name}`; if the plaintext is intended, label the namespace `{}={}`",
                labels::NAMESPACE_INJECTION_LABEL,
                labels::INJECTION_DISABLED
            );
            let mut recorder = Recorder::new("Namespace", name, problems);
            recorder.add(Severity::Error, REASON_PROTECTION_LOST, &message, &remedy).since_time =
                Some(interruption.start_time.clone());
        }
    }
}

fn check_agents(view: &View<'_>, group: &GetVpnGroup, problems: &mut Vec<Problem>) {
    for agent in view.peek_pods(&view.options().namespace) {
        let Some((node, pod)) = agent.node.as_deref().zip(agent.pod.as_deref()) else {
            continue;
        };
        let containers = pod.status.iter().flat_map(|status| &status.container_statuses).flatten();
        let mut exits =
            containers.filter_map(|status| status.last_state.as_ref()?.terminated.as_ref());
        let recent = exits.find(|exit| {
            let time = exit.finished_at.as_ref();
            exit.exit_code != 0
                && time.is_some_and(|time| {
                    view.now.seconds() - time.0.as_second() < AGENT_EXIT_SECONDS
                })
        });
        let Some(exit) = recent.filter(|_| agent.role() == Some(ROLE_AGENT)) else {
            continue;
        };
        let pods = groups::list_pods(view, GroupKey::from_group(group));
        if !pods.iter().any(|pod| pod.kind == Kind::OnNode && pod.node.as_deref() == Some(node)) {
            continue;
        }
        let (cause, remedy) = if exit.reason.as_deref() == Some("OOMKilled") {
            let remedy = "raise the memory in `nodeAgent.resources` of the chart".to_owned();
            ("was killed for lack of memory".to_owned(), remedy)
        } else {
            let remedy =
                format!("`kubectl logs -n {} {} --previous`", agent.namespace, pod.name_any());
            (format!("ended with exit code {}", exit.exit_code), remedy)
        };
        let message = format!(
            "the node's agent {cause}; its pods lose their encrypted traffic until it runs again"
        );
        let mut recorder = Recorder::new("Node", node, problems);
        recorder.add(Severity::Note, REASON_NODE_AGENT_KILLED, &message, &remedy).since_time =
            exit.finished_at.clone();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_is_a_problem_once_its_renewal_is_overdue() {
        for (lifetime_days, hours_left, expected) in [
            (90, 29 * 24, None),
            (90, 22 * 24, Some("CARenewalOverdue")),
            (3650, 31 * 24, None),
            (3650, 29 * 24, Some("CARenewalOverdue")),
            (1, 8, Some("CAExpiresSoon")),
            (1, 5, Some("CARenewalOverdue")),
            (1, 0, Some("CAExpired")),
        ] {
            let ca = CaValidity { not_before: 0, not_after: lifetime_days * DAY_SECONDS };
            let mut problems = Vec::new();
            let now = ca.not_after - hours_left * 3600;
            check_ca(ca, now, &mut Recorder::new("GetVpnGroup", "wan", &mut problems));
            assert_eq!(problems.first().map(|problem| &*problem.reason), expected);
            assert!(problems.iter().all(|problem| problem.deadline_time.is_some()));
        }
    }
}
