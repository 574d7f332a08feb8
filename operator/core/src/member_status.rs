//! Computes the status of a GroupMember.

pub mod events;
pub mod host;
pub mod node_limitations;
pub mod policy_coverage;
mod registered;

use std::collections::BTreeMap;

use crds::admin::status::MemberRow;
use crds::enrolment::MemberReport;
use crds::v1alpha1::{
    FailureMode, GetVpnGroup, GroupMember, GroupMemberStatus, LeavingPhase, MemberDirection,
    NetworkPolicyMode, PodsStatus, RekeyTransport, UnhealthyPod,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::objects::conditions::{
    CONDITION_READY, CONDITION_RECONCILING, CONDITION_STALLED, ConditionStatus, ConditionUpdate,
    build_conditions, truncate_to_seconds,
};
use crate::objects::list_utils::{counted, join_truncated};
use crate::objects::versions::{self, ReportedVersion};
use crate::resources::deletion::{CONDITION_LEAVING, desired_direction, leaving_reason};
use crate::resources::filtering::enforces_network_policies;
use crate::resources::group_member::selector::CONDITION_NO_MATCHING_PODS;
use crate::resources::group_member::warnings::collect_member_warnings;
use crate::resources::rejection::{Rejection, RejectionReason};
use crate::workload::{Kind, REASON_NODE_AGENT_UNAVAILABLE, REASON_NODE_NOT_READY, Workload};
use policy_coverage::{REASON_ADDRESS_WITHOUT_PERMIT_RULE, REASON_NO_PERMIT_RULE};
use registered::build_registered_condition;

pub(crate) use registered::{build_joining_pods_condition, was_ready};

/// Condition type: sidecar injection is allowed for the pods that the GroupMember selects.
pub const CONDITION_INJECTION_ALLOWED: &str = "InjectionAllowed";
/// Condition type: all pods are registered and have keys.
pub const CONDITION_REGISTERED: &str = "Registered";
/// Condition type: all pods have the current group policy.
pub const CONDITION_POLICY_IN_SYNC: &str = "PolicyInSync";
/// Condition type: all pods run the current sidecar image.
pub const CONDITION_VERSION_CURRENT: &str = "VersionCurrent";
/// Condition type: a pod's sidecar is too old to support a configured feature.
pub const CONDITION_SIDECAR_TOO_OLD: &str = "SidecarTooOld";
/// Condition type: the group uses multicast rekeys, but a pod cannot receive multicast.
pub const CONDITION_MULTICAST_UNAVAILABLE: &str = "MulticastUnavailable";

/// Status reason: a selected pod has no sidecar. Used in [`CONDITION_REGISTERED`] and in the list
/// of unhealthy pods.
pub const REASON_NO_SIDECAR: &str = "NoSidecar";
/// Reason used in [`CONDITION_REGISTERED`] when all unregistered pods are still starting.
pub const REASON_PODS_STARTING: &str = "PodsStarting";
/// Status reason: a pod's own routes or firewall cut it off from other members.
pub const REASON_POD_CUT_OFF: &str = "PodCutOff";
/// Maximum number of unhealthy pods listed in a status.
const MAX_UNHEALTHY_PODS: usize = 10;
/// Maximum number of pod addresses listed in a status.
const MAX_ADDRESSES_IN_STATUS: usize = 64;
/// Maximum length of the selector in a status, in characters.
const MAX_SELECTOR_LEN: usize = 8192;

/// The inputs for computing a GroupMember's status.
#[derive(Clone, Debug)]
pub struct MemberStatusInputs<'a> {
    pub member: &'a GroupMember,
    pub now: Time,
    /// The validation error, if the GroupMember was rejected.
    pub rejection: Option<&'a Rejection>,
    /// The referenced group, if it exists.
    pub group: Option<&'a GetVpnGroup>,
    /// The GroupMember's pods, sorted by name.
    pub pods: &'a [Workload],
    /// Names of the selected pods that the webhook never processed.
    pub without_sidecar: &'a [String],
    /// The members registered with the group's key servers, keyed by lowercase host name. `None` if
    /// the key servers could not be queried.
    pub registered: Option<&'a BTreeMap<String, MemberRow>>,
    /// The status reports received from member pods, keyed by pod UID.
    pub reports: &'a BTreeMap<String, MemberReport>,
    /// The sidecar image that is injected into new pods.
    pub sidecar_image: &'a str,
    /// The `InjectionAllowed` condition.
    pub injection: ConditionUpdate,
}

impl MemberStatusInputs<'_> {
    /// Returns the ID of the referenced group.
    fn group_id(&self) -> Option<u32> {
        self.group.and_then(|group| u32::try_from(group.spec.group_id).ok())
    }
}

struct PodHealth<'a> {
    pod: &'a Workload,
    registered: bool,
    stale: bool,
    outdated: bool,
    fail_closed_active: bool,
    /// Whether the pod sends plaintext where the group policy requires encryption.
    exposed: bool,
    /// The cause, if the pod's own routes or firewall cut it off from other members.
    cut_off: Option<&'a str>,
    /// The reason why the pod is unhealthy, or `None` if it is healthy.
    reason: Option<String>,
}

pub fn compute_status(inputs: &MemberStatusInputs<'_>) -> GroupMemberStatus {
    compute_status_with_conditions(inputs, Vec::new())
}

/// Computes a GroupMember's status and appends `extra_conditions`. A `Registered` condition among
/// them replaces the one for pods.
pub fn compute_status_with_conditions(
    inputs: &MemberStatusInputs<'_>,
    extra_conditions: Vec<ConditionUpdate>,
) -> GroupMemberStatus {
    let previous = inputs.member.status.clone().unwrap_or_default();
    let generation = inputs.member.metadata.generation.unwrap_or(0);
    let now = truncate_to_seconds(&inputs.now);
    let health: Vec<PodHealth<'_>> =
        inputs.pods.iter().map(|pod| evaluate_pod_health(inputs, pod)).collect();
    let count = |predicate: fn(&PodHealth<'_>) -> bool| {
        i32::try_from(health.iter().filter(|pod| predicate(pod)).count()).unwrap_or(i32::MAX)
    };
    let pods = PodsStatus {
        selector: format_selector(inputs.member),
        addresses: pod_addresses_for_status(inputs.pods),
        injected: count(|_| true),
        registered: count(|pod| pod.registered),
        outdated: count(|pod| pod.outdated),
        fail_closed_active: count(|pod| pod.fail_closed_active),
        summary: format!("{}/{}", count(|pod| pod.registered), count(|_| true)),
    };
    let updates = build_condition_updates(inputs, &health, extra_conditions);
    GroupMemberStatus {
        observed_generation: generation,
        conditions: build_conditions(&updates, &previous.conditions, generation, &now),
        unhealthy: list_unhealthy_pods(&health, &previous.unhealthy, &now),
        health: previous.health,
        pods: Some(pods),
        host: previous.host,
        migration: previous.migration,
        leaving: None,
        network_policies: enforces_network_policies(inputs.member, inputs.group)
            .then_some(NetworkPolicyMode::Enforce),
        exposure: previous.exposure,
        outsiders: previous.outsiders,
        outgoing_plaintext: previous.outgoing_plaintext,
        traffic: previous.traffic,
    }
}

/// Formats the pod selector in kubectl's `key=value,...` syntax.
fn format_selector(member: &GroupMember) -> Option<String> {
    let text = crate::objects::labels::format_pod_selector(member.spec.pod_selector.as_ref()?);
    Some(text.chars().take(MAX_SELECTOR_LEN).collect())
}

/// Returns the addresses of the first `MAX_ADDRESSES_IN_STATUS` pods. Sorts by pod name, because
/// the watch order is not stable.
fn pod_addresses_for_status(pods: &[Workload]) -> Vec<String> {
    let mut known: Vec<_> =
        pods.iter().filter_map(|pod| Some((&pod.name, pod.addresses.first()?))).collect();
    known.sort_unstable();
    let first = known.into_iter().take(MAX_ADDRESSES_IN_STATUS);
    first.map(|(_, address)| address.to_string()).collect()
}

fn evaluate_pod_health<'a>(inputs: &MemberStatusInputs<'a>, pod: &'a Workload) -> PodHealth<'a> {
    let namespace = inputs.member.metadata.namespace.as_deref();
    let identity =
        crds::pod::identity(&pod.name, namespace.unwrap_or_default()).to_ascii_lowercase();
    let report = inputs.reports.get(&pod.uid);
    let group_report = report.and_then(|report| {
        let mut groups = report.groups.iter();
        groups.find(|group| Some(group.group_id) == inputs.group_id())
    });
    let row = inputs.registered.and_then(|rows| rows.get(&identity));
    let cut_off = report.and_then(|report| report.cut_off.as_deref());
    let registered = inputs.group.is_some()
        && pod.member.is_registered(inputs.registered.map(|_| row.is_some()))
        && cut_off.is_none();
    let fail_closed = inputs.member.spec.failure_mode == FailureMode::FailClosed;
    let reason = (!registered).then(|| {
        let reported =
            group_report.map(|group| group.reason.clone()).filter(|reason| !reason.is_empty());
        // The last report of a pod is out of date once its node or its agent is down.
        let is_node_problem = |reason: &String| {
            [REASON_NODE_NOT_READY, REASON_NODE_AGENT_UNAVAILABLE].contains(&reason.as_str())
        };
        pod.member
            .waiting_reason
            .clone()
            .filter(is_node_problem)
            .or_else(|| cut_off.map(|_| REASON_POD_CUT_OFF.to_owned()))
            .or(reported)
            .or_else(|| pod.member.waiting_reason.clone())
            .unwrap_or_else(|| {
                if pod.member.sidecar_image.is_none() && pod.kind != Kind::OnNode {
                    REASON_NO_SIDECAR.to_owned()
                } else {
                    "NotRegistered".to_owned()
                }
            })
    });
    let stale = row.is_some_and(|row| row.missed_rekeys > 0);
    PodHealth {
        pod,
        registered,
        stale,
        outdated: pod
            .member
            .sidecar_image
            .as_deref()
            .is_some_and(|image| image != inputs.sidecar_image),
        fail_closed_active: !registered
            && report.map_or(fail_closed, |report| report.fail_closed_active),
        exposed: !registered && group_report.is_some_and(|group| group.exposed),
        cut_off,
        reason: reason.or_else(|| stale.then(|| "StalePolicy".to_owned())),
    }
}

fn build_condition_updates(
    inputs: &MemberStatusInputs<'_>,
    pods: &[PodHealth<'_>],
    mut extra_conditions: Vec<ConditionUpdate>,
) -> Vec<ConditionUpdate> {
    let registered = extra_conditions.extract_if(.., |it| it.kind == CONDITION_REGISTERED).next();
    let healthy = registered.as_ref().map_or("all pods are healthy", |it| &it.message).to_owned();
    let parts = [
        inputs.injection.clone(),
        registered.unwrap_or_else(|| build_registered_condition(inputs, pods)),
        build_policy_in_sync_condition(inputs, pods),
        build_version_current_condition(pods),
    ];
    let stalled = inputs.rejection.map(|rejection| {
        let reason = match rejection.reason {
            RejectionReason::NotAllowed => rejection.reason.as_str(),
            _ => "InvalidReference",
        };
        ConditionUpdate::new(CONDITION_STALLED, true, reason, rejection.format_field_and_message())
    });
    // Ignore outdated sidecars when computing `Ready`. They still work, and a pod restart replaces
    // them.
    let leaving = extra_conditions.iter().find(|condition| condition.kind == CONDITION_LEAVING);
    let problem = stalled.iter().chain(&parts).chain(&extra_conditions).find(|part| {
        (part.status == ConditionStatus::False && part.kind != CONDITION_VERSION_CURRENT)
            || part.kind == CONDITION_STALLED
            || part.reason == REASON_NO_PERMIT_RULE
    });
    let ready = match leaving.or(problem) {
        Some(problem) => {
            ConditionUpdate::new(CONDITION_READY, false, problem.reason, problem.message.clone())
        }
        None => {
            let no_match = extra_conditions.iter().find(|it| it.kind == CONDITION_NO_MATCHING_PODS);
            let mut messages = vec![no_match.map_or(healthy, |no_match| no_match.message.clone())];
            let partial_coverage = extra_conditions
                .iter()
                .filter(|it| it.reason == REASON_ADDRESS_WITHOUT_PERMIT_RULE);
            messages
                .extend(partial_coverage.map(|partial_coverage| partial_coverage.message.clone()));
            messages.extend(collect_member_warnings(inputs.member));
            ConditionUpdate::new(CONDITION_READY, true, "Ready", messages.join("; "))
        }
    };
    let is_stalled = stalled.iter().chain(&extra_conditions).any(|it| it.kind == CONDITION_STALLED);
    let has_left =
        leaving.is_some_and(|condition| condition.reason == leaving_reason(LeavingPhase::Left));
    let reconciling =
        (!is_stalled && !has_left && ready.status == ConditionStatus::False).then(|| {
            ConditionUpdate::new(CONDITION_RECONCILING, true, "Provisioning", ready.message.clone())
        });
    let mut updates = vec![ready];
    updates.extend(parts);
    updates.extend(reconciling);
    updates.extend(stalled);
    updates.extend(build_sidecar_too_old_condition(inputs));
    updates.extend(build_multicast_unavailable_condition(inputs));
    updates.extend(node_limitations::build_conditions(inputs.pods, inputs.reports));
    updates.extend(extra_conditions);
    updates
}

fn build_policy_in_sync_condition(
    inputs: &MemberStatusInputs<'_>,
    pods: &[PodHealth<'_>],
) -> ConditionUpdate {
    let stale = pods.iter().filter(|pod| pod.stale).count();
    if stale > 0 {
        let message =
            format!("{} did not acknowledge the last rekey", counted(stale, "pod", "pods"));
        return ConditionUpdate::new(CONDITION_POLICY_IN_SYNC, false, "StalePolicy", message);
    }
    let (reason, message) = match desired_direction(inputs.member) {
        MemberDirection::InboundOnly | MemberDirection::InboundOptional => {
            ("PassiveMode", "`direction` allows some unencrypted traffic")
        }
        MemberDirection::Inherit | MemberDirection::Bidirectional => {
            ("InSync", "all pods have the current group policy")
        }
    };
    ConditionUpdate::new(CONDITION_POLICY_IN_SYNC, true, reason, message)
}

fn build_version_current_condition(pods: &[PodHealth<'_>]) -> ConditionUpdate {
    let outdated = pods.iter().filter(|pod| pod.outdated).count();
    if outdated == 0 {
        let message = "all members run the current version";
        return ConditionUpdate::new(CONDITION_VERSION_CURRENT, true, "Current", message);
    }
    let message = format!(
        "{} an outdated sidecar image; a pod gets the current image when it is restarted",
        counted(outdated, "pod has", "pods have")
    );
    ConditionUpdate::new(CONDITION_VERSION_CURRENT, false, "RestartRequired", message)
}

/// Builds the `SidecarTooOld` condition if a sidecar does not support a configured feature.
fn build_sidecar_too_old_condition(inputs: &MemberStatusInputs<'_>) -> Option<ConditionUpdate> {
    let reported = inputs.pods.iter().filter_map(|pod| {
        let report = inputs.reports.get(&pod.uid)?;
        Some(ReportedVersion { name: &pod.name, version: &report.version })
    });
    versions::describe_outdated_members(reported, inputs.group?, inputs.member)
        .or_else(|| describe_pods_without_network_policy_support(inputs))
        .map(|message| {
            ConditionUpdate::new(CONDITION_SIDECAR_TOO_OLD, true, "FeatureNotKnown", message)
        })
}

/// Returns a message listing the pods whose sidecar is too old to enforce NetworkPolicies. Returns
/// `None` if there are no such pods or enforcement is off.
fn describe_pods_without_network_policy_support(inputs: &MemberStatusInputs<'_>) -> Option<String> {
    let enforces = |pod: &Workload| {
        let report = inputs.reports.get(&pod.uid);
        report.is_none_or(|report| {
            let mut reasons = report.groups.iter().map(|group| group.reason.as_str());
            report.enforces_network_policies
                || reasons.any(|reason| reason == crds::enrolment::RELEASED_REASON)
        })
    };
    let pods = inputs.pods.iter().filter(|pod| !enforces(pod));
    let pods = join_truncated(pods.map(|pod| format!("`{}`", pod.name)))?;
    let required = inputs.member.spec.network_policies == NetworkPolicyMode::Enforce;
    required
        .then(|| format!("`networkPolicies: Enforce` needs a newer sidecar: {pods}; restart them"))
}

/// Builds the `MulticastUnavailable` condition if rekeys use multicast but a pod's network
/// interface does not support multicast.
fn build_multicast_unavailable_condition(
    inputs: &MemberStatusInputs<'_>,
) -> Option<ConditionUpdate> {
    let rekey = &inputs.group?.spec.rekey;
    if rekey.transport != RekeyTransport::Multicast {
        return None;
    }
    let spec = &inputs.member.spec;
    let interface = spec.local_interface.as_ref().or(spec.interfaces.first())?;
    let affected = inputs
        .pods
        .iter()
        .filter(|pod| {
            let report = inputs.reports.get(&pod.uid);
            report.is_some_and(|report| report.without_multicast.contains(interface))
        })
        .map(|pod| pod.describe());
    let affected = join_truncated(affected)?;
    let message = format!(
        "rekeys use multicast, which `{interface}` does not support in {affected}; these pods re-register before their keys expire; enable multicast on the interface, or set `rekey.transport: Unicast` in the group"
    );
    let reason = "InterfaceWithoutMulticast";
    Some(ConditionUpdate::new(CONDITION_MULTICAST_UNAVAILABLE, true, reason, message))
}

/// Returns up to `MAX_UNHEALTHY_PODS` unhealthy pods, each with the time at which its problem was
/// first seen.
fn list_unhealthy_pods(
    pods: &[PodHealth<'_>],
    previous: &[UnhealthyPod],
    now: &Time,
) -> Vec<UnhealthyPod> {
    let faulty = pods.iter().filter_map(|pod| Some((&pod.pod.name, pod.reason.as_ref()?)));
    faulty
        .take(MAX_UNHEALTHY_PODS)
        .map(|(name, reason)| {
            let known =
                previous.iter().find(|known| known.pod_name == *name && known.reason == *reason);
            UnhealthyPod {
                pod_name: name.clone(),
                reason: reason.clone(),
                since_time: known
                    .map_or_else(|| Some(now.clone()), |known| known.since_time.clone()),
            }
        })
        .collect()
}
