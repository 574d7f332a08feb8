//! Computes the status of a GroupMember.

use std::collections::BTreeMap;

use crds::admin::status::MemberRow;
use crds::enrolment::MemberReport;
use crds::v1alpha1::{
    FailureMode, GetVpnGroup, GroupMember, GroupMemberStatus, MemberDirection, MemberPlacement,
    NetworkPolicyMode, PodsStatus, RekeyTransport, UnhealthyPod,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::coverage::{ADDRESS_WITHOUT_PERMIT_RULE, NO_PERMIT_RULE};
use super::pods::{MemberPod, NODE_AGENT_UNAVAILABLE};
use super::selector::NO_MATCHING_PODS;
use super::warnings::member_warnings;
use crate::conditions::{
    Finding, Holds, READY, RECONCILING, STALLED, conditions, find, whole_seconds,
};
use crate::labels;
use crate::lists::{first_few, join};
use crate::rejection::{Reason, Rejection};
use crate::versions::{self, Told};

/// Condition type: members can be injected into the selected pods.
pub const INJECTION_ALLOWED: &str = "InjectionAllowed";
/// Condition type: all pods are registered and have keys.
pub const REGISTERED: &str = "Registered";
/// Condition type: all pods have the current group policy.
pub const POLICY_IN_SYNC: &str = "PolicyInSync";
/// Condition type: all pods run the current sidecar image.
pub const VERSION_CURRENT: &str = "VersionCurrent";
/// Condition type: a pod's sidecar is too old to support a configured feature.
pub const SIDECAR_TOO_OLD: &str = "SidecarTooOld";
/// Condition type: the group uses multicast rekeys, but a pod cannot receive multicast.
pub const MULTICAST_UNAVAILABLE: &str = "MulticastUnavailable";

/// Reason for [`REGISTERED`] and for an unhealthy pod: a selected pod has no sidecar.
pub(super) const NO_SIDECAR: &str = "NoSidecar";
/// Reason for [`REGISTERED`]: the GroupMember has no pods.
const NO_PODS: &str = "NoPods";
/// Reason for [`REGISTERED`]: all unregistered pods are still starting.
pub const PODS_STARTING: &str = "PodsStarting";
/// The reason that a member reports when a key server authenticates it but denies access to the
/// group.
const NOT_AUTHORIZED: &str = "NotAuthorized";
/// Maximum number of unhealthy pods listed in a status.
const MOST_EXAMPLES: usize = 10;
/// Maximum number of pod addresses listed in a status.
const MOST_ADDRESSES: usize = 64;
/// Maximum length of the selector in a status, in characters.
const LONGEST_SELECTOR: usize = 8192;

/// The inputs for computing a GroupMember's status.
#[derive(Clone, Debug)]
pub struct Facts<'a> {
    pub member: &'a GroupMember,
    pub now: Time,
    /// The validation error, if the GroupMember was rejected.
    pub rejection: Option<&'a Rejection>,
    /// The referenced group, if it exists.
    pub group: Option<&'a GetVpnGroup>,
    /// The GroupMember's pods, sorted by name.
    pub pods: &'a [MemberPod],
    /// Names of the selected pods that the webhook never processed.
    pub without_sidecar: &'a [String],
    /// The members registered with the group's key servers, keyed by lowercase host name. `None` if
    /// the key servers could not be queried.
    pub registered: Option<&'a BTreeMap<String, MemberRow>>,
    /// The pods' reports, keyed by `metadata.uid`.
    pub reports: &'a BTreeMap<String, MemberReport>,
    /// The sidecar image that is injected into new pods.
    pub sidecar_image: &'a str,
    /// The `InjectionAllowed` condition.
    pub injection: Finding,
}

impl Facts<'_> {
    /// Returns the ID of the referenced group.
    fn group_id(&self) -> Option<u32> {
        self.group
            .and_then(|group| u32::try_from(group.spec.group_id).ok())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Judged<'a> {
    pod: &'a MemberPod,
    registered: bool,
    stale: bool,
    outdated: bool,
    fail_closed_active: bool,
    /// Whether the pod sends traffic unencrypted that the group policy protects.
    exposed: bool,
    /// The reason why the pod is unhealthy, if it is.
    reason: Option<String>,
}

pub fn status(facts: &Facts<'_>) -> GroupMemberStatus {
    status_with(facts, Vec::new())
}

/// Computes the status and appends `extra_conditions`, which are present only while they are true.
pub fn status_with(facts: &Facts<'_>, noticed: Vec<Finding>) -> GroupMemberStatus {
    let previous = facts.member.status.clone().unwrap_or_default();
    let generation = facts.member.metadata.generation.unwrap_or(0);
    let now = whole_seconds(&facts.now);
    let judged: Vec<Judged<'_>> = facts.pods.iter().map(|pod| judge(facts, pod)).collect();
    let count = |wanted: fn(&Judged<'_>) -> bool| {
        i32::try_from(judged.iter().filter(|pod| wanted(pod)).count()).unwrap_or(i32::MAX)
    };
    let pods = PodsStatus {
        selector: selector(facts.member),
        addresses: addresses(facts.pods),
        injected: count(|_| true),
        registered: count(|pod| pod.registered),
        outdated: count(|pod| pod.outdated),
        fail_closed_active: count(|pod| pod.fail_closed_active),
        summary: format!("{}/{}", count(|pod| pod.registered), count(|_| true)),
    };
    let findings = findings(facts, &judged, noticed);
    GroupMemberStatus {
        observed_generation: generation,
        conditions: conditions(&findings, &previous.conditions, generation, &now),
        unhealthy: unhealthy(&judged, &previous.unhealthy, &now),
        pods: Some(pods),
        migration: previous.migration,
        exposure: previous.exposure,
    }
}

/// Formats the pod selector in kubectl's `key=value,...` syntax.
fn selector(member: &GroupMember) -> Option<String> {
    let labels = &member.spec.pod_selector.as_ref()?.match_labels;
    let all = labels.iter().map(|(key, value)| format!("{key}={value}"));
    Some(join(all, ",").chars().take(LONGEST_SELECTOR).collect())
}

/// Returns the addresses of the first `MAX_ADDRESSES` pods. Sorts by pod name, because the watch
/// order is not stable.
fn addresses(pods: &[MemberPod]) -> Vec<String> {
    let mut known: Vec<_> = pods
        .iter()
        .filter_map(|pod| Some((&pod.name, pod.address?)))
        .collect();
    known.sort_unstable();
    let first = known.into_iter().take(MOST_ADDRESSES);
    first.map(|(_, address)| address.to_string()).collect()
}

fn judge<'a>(facts: &Facts<'_>, pod: &'a MemberPod) -> Judged<'a> {
    let namespace = facts.member.metadata.namespace.as_deref();
    let identity =
        crds::pod::identity(&pod.name, namespace.unwrap_or_default()).to_ascii_lowercase();
    let report = facts.reports.get(&pod.uid);
    let in_group = report.and_then(|report| {
        let mut groups = report.groups.iter();
        groups.find(|group| Some(group.group_id) == facts.group_id())
    });
    let row = facts.registered.and_then(|rows| rows.get(&identity));
    let registered =
        facts.group.is_some() && pod.is_registered(facts.registered.map(|_| row.is_some()));
    let fail_closed = facts.member.spec.failure_mode == FailureMode::FailClosed;
    let reason = (!registered).then(|| {
        let said = in_group
            .map(|group| group.reason.clone())
            .filter(|reason| !reason.is_empty());
        said.or_else(|| pod.waiting.clone()).unwrap_or_else(|| {
            if pod.sidecar_image.is_none() && !pod.on_node {
                NO_SIDECAR.to_owned()
            } else {
                "NotRegistered".to_owned()
            }
        })
    });
    let stale = row.is_some_and(|row| row.missed_rekeys > 0);
    Judged {
        pod,
        registered,
        stale,
        outdated: pod
            .sidecar_image
            .as_deref()
            .is_some_and(|image| image != facts.sidecar_image),
        fail_closed_active: !registered
            && report.map_or(fail_closed, |report| report.fail_closed_active),
        exposed: !registered && in_group.is_some_and(|group| group.exposed),
        reason: reason.or_else(|| stale.then(|| "StalePolicy".to_owned())),
    }
}

fn findings(facts: &Facts<'_>, pods: &[Judged<'_>], noticed: Vec<Finding>) -> Vec<Finding> {
    let parts = [
        facts.injection.clone(),
        registration(facts, pods),
        policy(facts, pods),
        version(pods),
    ];
    let stalled = facts.rejection.map(|rejection| {
        let reason = match rejection.reason {
            Reason::NotAllowed => rejection.reason.as_str(),
            _ => "InvalidReference",
        };
        Finding::new(STALLED, true, reason, rejection.fault())
    });
    // An outdated sidecar still works and is replaced when its pod restarts, so it does not affect
    // `Ready`.
    let fault = stalled.iter().chain(&parts).chain(&noticed).find(|part| {
        (part.holds == Holds::False && part.kind != VERSION_CURRENT)
            || part.kind == STALLED
            || part.reason == NO_PERMIT_RULE
    });
    let ready = match fault {
        Some(fault) => Finding::new(READY, false, fault.reason, fault.message.clone()),
        None => {
            let none = noticed.iter().find(|it| it.kind == NO_MATCHING_PODS);
            let fine = || "all pods are healthy".to_owned();
            let mut words = vec![none.map_or_else(fine, |none| none.message.clone())];
            let partly = noticed
                .iter()
                .filter(|it| it.reason == ADDRESS_WITHOUT_PERMIT_RULE);
            words.extend(partly.map(|partly| partly.message.clone()));
            words.extend(member_warnings(facts.member));
            Finding::new(READY, true, "Ready", words.join("; "))
        }
    };
    let is_stalled = stalled.iter().chain(&noticed).any(|it| it.kind == STALLED);
    let reconciling = (!is_stalled && ready.holds == Holds::False)
        .then(|| Finding::new(RECONCILING, true, "Provisioning", ready.message.clone()));
    let mut findings = vec![ready];
    findings.extend(parts);
    findings.extend(reconciling);
    findings.extend(stalled);
    findings.extend(too_old(facts));
    findings.extend(multicast(facts));
    findings.extend(noticed);
    findings
}

/// Returns the `Registered` condition. Pods without a sidecar take precedence as the reason,
/// because they send unencrypted traffic until a user intervenes.
fn registration(facts: &Facts<'_>, pods: &[Judged<'_>]) -> Finding {
    let others = of_sidecars(facts, pods);
    let names = facts.without_sidecar.iter();
    let Some(names) = first_few(names.map(|name| format!("`{name}`"))) else {
        return others;
    };
    let (who, them) = match facts.without_sidecar.len() {
        1 => ("1 pod has no sidecar and sends".to_owned(), "it"),
        count => (format!("{count} pods have no sidecar and send"), "them"),
    };
    let remedy = match facts.member.spec.placement {
        MemberPlacement::Sidecar => format!("restart {them} (`kubectl rollout restart`)"),
        MemberPlacement::Node => {
            "pods join when the group's key servers respond and their node has a ready agent, so check both".to_owned()
        }
    };
    let mut message = format!(
        "{who} unencrypted: {names}; {remedy}, or label {them} `{}: {}` if this is intended",
        labels::INJECT,
        labels::DISABLED
    );
    if others.holds == Holds::False {
        message = format!("{}; {message}", others.message);
    }
    Finding::new(REGISTERED, false, NO_SIDECAR, message)
}

fn of_sidecars(facts: &Facts<'_>, pods: &[Judged<'_>]) -> Finding {
    let missing: Vec<&Judged<'_>> = pods.iter().filter(|pod| !pod.registered).collect();
    if pods.is_empty() {
        let message = "no pod has a sidecar for this GroupMember";
        return Finding::new(REGISTERED, true, NO_PODS, message);
    }
    if missing.is_empty() {
        return Finding::new(REGISTERED, true, "AllRegistered", "every pod is registered");
    }
    let without_agent = missing.iter().map(|judged| judged.pod);
    let without_agent =
        without_agent.filter(|pod| pod.waiting.as_deref() == Some(NODE_AGENT_UNAVAILABLE));
    if let Some(names) = first_few(without_agent.map(place)) {
        let message =
            format!("the node agent is not running, so these pods drop protected traffic: {names}");
        return Finding::new(REGISTERED, false, NODE_AGENT_UNAVAILABLE, message);
    }
    let refused = missing
        .iter()
        .any(|pod| pod.reason.as_deref() == Some(NOT_AUTHORIZED));
    // Jobs and rollouts create pods constantly, so pods that are still starting do not make the
    // condition false.
    let before = was_registered(facts);
    let starts = |pod: &&Judged<'_>| (before || pod.pod.ends) && pod.pod.is_new(&facts.now);
    if !refused && missing.iter().all(starts) {
        let message = format!("{} of {} pods are starting", missing.len(), pods.len());
        return Finding::new(REGISTERED, true, PODS_STARTING, message);
    }
    let reason = if refused {
        "AuthorizationFailed"
    } else {
        "SomeUnregistered"
    };
    let mut message = format!(
        "{} of {} pods are not registered",
        missing.len(),
        pods.len()
    );
    let exposed = missing.iter().filter(|pod| pod.exposed).count();
    if exposed > 0 {
        message += &format!("; protected traffic is sent unencrypted by {exposed} of them");
    }
    Finding::new(REGISTERED, false, reason, message)
}

/// Returns whether the previous status reported all pods as registered.
fn was_registered(facts: &Facts<'_>) -> bool {
    let before = facts.member.status.as_ref();
    before.is_some_and(|status| {
        find(&status.conditions, REGISTERED)
            .is_some_and(|was| was.status == "True" && was.reason != NO_PODS)
    })
}

fn policy(facts: &Facts<'_>, pods: &[Judged<'_>]) -> Finding {
    let stale = pods.iter().filter(|pod| pod.stale).count();
    if stale > 0 {
        let message = format!("{stale} pods did not acknowledge the last rekey");
        return Finding::new(POLICY_IN_SYNC, false, "StalePolicy", message);
    }
    let (reason, message) = match facts.member.spec.direction {
        MemberDirection::InboundOnly | MemberDirection::InboundOptional => {
            ("PassiveMode", "`direction` allows some unencrypted traffic")
        }
        MemberDirection::Inherit | MemberDirection::Bidirectional => {
            ("InSync", "all pods have the current group policy")
        }
    };
    Finding::new(POLICY_IN_SYNC, true, reason, message)
}

fn version(pods: &[Judged<'_>]) -> Finding {
    let outdated = pods.iter().filter(|pod| pod.outdated).count();
    if outdated == 0 {
        let message = "all sidecars run the current version";
        return Finding::new(VERSION_CURRENT, true, "Current", message);
    }
    let message = format!(
        "{outdated} pods have an outdated sidecar image; they get the current image when they are restarted"
    );
    Finding::new(VERSION_CURRENT, false, "RestartRequired", message)
}

/// Returns the `SidecarTooOld` condition if a sidecar lacks a feature that the group or the
/// GroupMember requires.
fn too_old(facts: &Facts<'_>) -> Option<Finding> {
    let told = facts.pods.iter().filter_map(|pod| {
        let report = facts.reports.get(&pod.uid)?;
        Some(Told {
            name: &pod.name,
            version: &report.version,
        })
    });
    versions::too_old(told, facts.group?, facts.member)
        .or_else(|| without_network_policies(facts))
        .map(|message| Finding::new(SIDECAR_TOO_OLD, true, "FeatureNotKnown", message))
}

/// Returns a message listing the pods that must enforce NetworkPolicies but whose sidecar is too
/// old to do so.
fn without_network_policies(facts: &Facts<'_>) -> Option<String> {
    let enforces = |pod: &MemberPod| {
        let report = facts.reports.get(&pod.uid);
        report.is_none_or(|report| report.enforces_network_policies)
    };
    let pods = facts.pods.iter().filter(|pod| !enforces(pod));
    let pods = first_few(pods.map(|pod| format!("`{}`", pod.name)))?;
    let asked = facts.member.spec.network_policies == NetworkPolicyMode::Enforce;
    asked.then(|| format!("`networkPolicies: Enforce` needs a newer sidecar: {pods}; restart them"))
}

/// Returns the `MulticastUnavailable` condition if pods cannot receive rekeys because their
/// interface towards the key servers lacks multicast.
fn multicast(facts: &Facts<'_>) -> Option<Finding> {
    let rekey = &facts.group?.spec.rekey;
    if rekey.transport != RekeyTransport::Multicast {
        return None;
    }
    let spec = &facts.member.spec;
    let interface = spec.local_interface.as_ref().or(spec.interfaces.first())?;
    let deaf = facts
        .pods
        .iter()
        .filter(|pod| {
            let report = facts.reports.get(&pod.uid);
            report.is_some_and(|report| report.without_multicast.contains(interface))
        })
        .map(place);
    let deaf = first_few(deaf)?;
    let message = format!(
        "rekeys use multicast, which `{interface}` does not support in {deaf}; these pods re-register before their keys expire; enable multicast on the interface, or set `rekey.transport: Unicast` in the group"
    );
    let reason = "InterfaceWithoutMulticast";
    Some(Finding::new(MULTICAST_UNAVAILABLE, true, reason, message))
}

/// Formats a pod's name and node for a message.
fn place(pod: &MemberPod) -> String {
    match &pod.node {
        Some(node) => format!("`{}` on node `{node}`", pod.name),
        None => format!("`{}`", pod.name),
    }
}

/// Returns up to `MAX_UNHEALTHY_PODS` unhealthy pods, each with the time at which its problem was
/// first seen.
fn unhealthy(pods: &[Judged<'_>], previous: &[UnhealthyPod], now: &Time) -> Vec<UnhealthyPod> {
    let faulty = pods
        .iter()
        .filter_map(|pod| Some((&pod.pod.name, pod.reason.as_ref()?)));
    faulty
        .take(MOST_EXAMPLES)
        .map(|(name, reason)| {
            let known = previous
                .iter()
                .find(|known| known.pod_name == *name && known.reason == *reason);
            UnhealthyPod {
                pod_name: name.clone(),
                reason: reason.clone(),
                since_time: known
                    .map_or_else(|| Some(now.clone()), |known| known.since_time.clone()),
            }
        })
        .collect()
}
