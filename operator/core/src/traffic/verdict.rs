//! Answers the auditor's question: is every pod in scope a member, and was all traffic between
//! them encrypted? In scope are the running pods that a GroupMember selects, and joined hosts.

use std::collections::BTreeSet;

use crds::feed::Treatment;
use crds::text::to_single_line;
use crds::v1alpha1::{
    Edge, Evidence, Finding, GroupMember, MigrationStep, Preset, Problem, Relation, TrafficStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;
use serde::Serialize;

use super::edges::preset_label;
use crate::member_status::{CONDITION_REGISTERED, REASON_NO_SIDECAR};
use crate::objects::conditions::find_condition;
use crate::objects::list_utils::counted;
use crate::resources::deletion::admits_pods;

/// The reason of the one problem that makes the verdict no.
pub const REASON_PROTECTION_LOST: &str = "ProtectionLost";

/// The operator rewrites a status every minute or two, so an older one has been abandoned.
pub(crate) const MAX_STATUS_AGE_SECONDS: i64 = 180;
/// The counts in a current status are at most this old.
const MAX_EVIDENCE_AGE_SECONDS: i64 = 2 * MAX_STATUS_AGE_SECONDS;
/// Time within which every member has reported, and the status shows it.
const FIRST_PERIOD_TIMEOUT_SECONDS: i64 = 90;

/// Ordered so that the worst answer is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    Yes,
    Unknown,
    No,
}

impl Answer {
    pub const ALL: [Self; 3] = [Self::Yes, Self::Unknown, Self::No];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Yes => "yes",
            Self::Unknown => "unknown",
            Self::No => "no",
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Judgement {
    pub answer: Answer,
    /// Why the answer is not yes, the worst first.
    pub reasons: Vec<Reason>,
    /// What the answer does not cover.
    pub exclusions: BTreeSet<String>,
    /// The period for which all GroupMembers have counts.
    pub since_time: Option<Time>,
    pub until_time: Option<Time>,
    pub reporting_members: usize,
    pub missing_members: usize,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Reason {
    pub answer: Answer,
    /// `NAMESPACE/NAME`, or empty.
    pub group_member: String,
    pub message: String,
}

/// Judges the pods and hosts of `members` by their statuses. `now` is in Unix seconds.
pub fn judge<'a>(members: impl IntoIterator<Item = &'a GroupMember>, now: i64) -> Judgement {
    let mut judgement = Judgement {
        answer: Answer::Yes,
        reasons: Vec::new(),
        exclusions: BTreeSet::new(),
        since_time: None,
        until_time: None,
        reporting_members: 0,
        missing_members: 0,
    };
    let mut has_counts = false;
    for member in members {
        let namespace = member.namespace().unwrap_or_default();
        let traffic = current_status(member, now);
        let reasons = find_reasons(member, traffic, now).into_iter();
        judgement.reasons.extend(reasons.map(|(answer, message)| Reason {
            answer,
            group_member: format!("{namespace}/{}", member.name_any()),
            message: to_single_line(&message),
        }));
        if !admits_pods(member) {
            let name = member.name_any();
            let text = format!("pods of GroupMember {namespace}/{name}, which has left the group");
            judgement.exclusions.insert(to_single_line(&text));
        }
        if let Some(traffic) = traffic {
            has_counts |= traffic.reporting > 0 || !traffic.edges.is_empty();
            judgement.add_traffic(&namespace, traffic);
        }
    }
    if judgement.reasons.is_empty() && !has_counts {
        judgement.reasons.push(Reason {
            answer: Answer::Unknown,
            group_member: String::new(),
            message: "no member has reported its traffic".to_owned(),
        });
    }
    // One GroupMember's period can begin after another's last update.
    if judgement.until_time < judgement.since_time {
        (judgement.since_time, judgement.until_time) = (None, None);
    }
    judgement.reasons.sort_by_key(|reason| std::cmp::Reverse(reason.answer));
    judgement.answer = judgement.reasons.first().map_or(Answer::Yes, |worst| worst.answer);
    judgement
}

impl Judgement {
    /// Makes the answer no for each of `problems` that is a namespace without its protection. No
    /// GroupMember is left to say so.
    pub fn add_lost_namespaces<'a>(&mut self, problems: impl IntoIterator<Item = &'a Problem>) {
        for problem in problems {
            if problem.reason == REASON_PROTECTION_LOST {
                self.answer = Answer::No;
                let message = to_single_line(&problem.message);
                let reason = Reason { answer: Answer::No, group_member: String::new(), message };
                self.reasons.insert(0, reason);
            }
        }
    }

    fn add_traffic(&mut self, namespace: &str, traffic: &TrafficStatus) {
        self.reporting_members += traffic.reporting.unsigned_abs() as usize;
        self.exclusions.extend(traffic.edges.iter().filter_map(describe_exclusion));
        let Some(evidence) = &traffic.evidence else {
            return;
        };
        let since = (&evidence.since_time).max(&traffic.since_time);
        self.since_time = self.since_time.take().max(Some(since.clone()));
        let until = self.until_time.take().into_iter();
        self.until_time = until.chain([evidence.until_time.clone()]).min();
        if !evidence.missing.is_empty() {
            let silent = traffic.silent.unsigned_abs() as usize;
            self.missing_members += silent.max(evidence.missing.len());
        }
        for (kind, pods) in [
            ("with `hostNetwork`", &evidence.host_network),
            ("that opted out", &evidence.opted_out),
        ] {
            if !pods.is_empty() {
                let names = join_names(pods.iter().map(String::as_str), pods.len());
                let text = format!("pods of {namespace} {kind}: {names}");
                self.exclusions.insert(to_single_line(&text));
            }
        }
    }

    /// Returns the answer as one sentence.
    pub fn headline(&self) -> &'static str {
        match self.answer {
            Answer::Yes => {
                "Yes: every pod in scope is a member, and all traffic between them was encrypted."
            }
            Answer::Unknown => {
                "Unknown: data is missing, so some traffic between pods in scope may not have been encrypted."
            }
            Answer::No => {
                "No: pods in scope ran without encryption, or plaintext passed between them."
            }
        }
    }
}

/// Returns the traffic of a GroupMember, unless it is out of date.
pub fn current_status(member: &GroupMember, now: i64) -> Option<&TrafficStatus> {
    let status = member.status.as_ref()?.traffic.as_ref();
    status.filter(|traffic| now - traffic.update_time.0.as_second() <= MAX_STATUS_AGE_SECONDS)
}

/// Says why a GroupMember has no [`current_status`]. Returns `None` if it needs none.
pub fn describe_absent_status(member: &GroupMember) -> Option<String> {
    let status = member.status.as_ref();
    if let Some(traffic) = status.and_then(|status| status.traffic.as_ref()) {
        let time = traffic.update_time.0;
        return Some(format!("the operator last updated it at {time}"));
    }
    let pods = status.and_then(|status| status.pods.as_ref());
    pods.is_none_or(|pods| pods.injected > 0).then(|| {
        "no counts; they take up to a minute, and come only from pods and joined hosts of a group with a `between: Members` rule".to_owned()
    })
}

/// Returns the condition that names the selected pods that run without a member.
pub(super) fn find_left_out_condition(member: &GroupMember) -> Option<&Condition> {
    find_condition(&member.status.as_ref()?.conditions, CONDITION_REGISTERED)
        .filter(|condition| condition.reason == REASON_NO_SIDECAR)
}

fn find_reasons(
    member: &GroupMember,
    traffic: Option<&TrafficStatus>,
    now: i64,
) -> Vec<(Answer, String)> {
    let Some((traffic, evidence)) =
        traffic.and_then(|traffic| Some((traffic, traffic.evidence.as_ref()?)))
    else {
        let unknown = match traffic {
            Some(_) => Some("the operator is too old to give a verdict; upgrade it".to_owned()),
            None => describe_absent_status(member),
        };
        let left_out = find_left_out_condition(member);
        let left_out = left_out.map(|condition| (Answer::No, condition.message.clone()));
        return Vec::from_iter(left_out.or(unknown.map(|text| (Answer::Unknown, text))));
    };
    let mut reasons = Vec::new();
    let step = member.migration().map(|migration| migration.step);
    if step == Some(MigrationStep::InboundOnly) {
        let text = "its members do not encrypt, because their migration is at `InboundOnly`";
        reasons.push((Answer::No, text.to_owned()));
    }
    if let Some(last) = evidence.left_out.iter().map(|found| found.last_time.0).max() {
        let names = evidence.left_out.iter().map(|found| found.name.as_str());
        let names = join_names(names, evidence.left_out.len());
        reasons.push((Answer::No, format!("pods ran without a member: {names} (last at {last})")));
    }
    let plaintext = evidence.plaintext.iter();
    reasons.extend(plaintext.map(|finding| (Answer::No, describe_plaintext(finding))));
    let (silent, overflows): (Vec<_>, Vec<_>) =
        evidence.missing.iter().partition(|finding| finding.treatment.is_none());
    if !silent.is_empty() {
        let names = silent.iter().map(|finding| finding.name.as_str());
        // The list may have been cut.
        let count = silent.len().max(traffic.silent.unsigned_abs() as usize);
        reasons.push((Answer::Unknown, describe_silence(names, count)));
    }
    reasons.extend(overflows.iter().map(|Finding { name, .. }| {
        let text = format!("{name} had too many exempt connections to record their peers");
        (Answer::Unknown, text)
    }));
    let until = &evidence.until_time;
    if evidence_has_just_begun(traffic, evidence) {
        let text = "its period has just begun; try again in half a minute";
        reasons.push((Answer::Unknown, text.to_owned()));
    } else if now - until.0.as_second() > MAX_EVIDENCE_AGE_SECONDS {
        reasons.push((Answer::Unknown, format!("its counts end at {}", until.0)));
    }
    reasons
}

fn evidence_has_just_begun(traffic: &TrafficStatus, evidence: &Evidence) -> bool {
    evidence.until_time <= *(&evidence.since_time).max(&traffic.since_time)
}

/// Returns whether the period of `member` is still empty, and its first counts are not overdue.
pub fn awaits_first_period(member: &GroupMember, now: i64) -> bool {
    let Some(traffic) = current_status(member, now) else {
        return false;
    };
    traffic.evidence.as_ref().is_some_and(|evidence| {
        let since = (&evidence.since_time).max(&traffic.since_time).0.as_second();
        evidence_has_just_begun(traffic, evidence) && now - since < FIRST_PERIOD_TIMEOUT_SECONDS
    })
}

/// Says that `count` members did not report. `names` has the first of them.
pub fn describe_silence<'a>(names: impl Iterator<Item = &'a str>, count: usize) -> String {
    let names: Vec<_> = names.collect();
    let more = if count > names.len() { ", ..." } else { "" };
    let members = counted(count, "member", "members");
    format!("{members} did not report: {}{more}", names.join(", "))
}

/// Joins a list of [`Evidence`], which may have been cut.
fn join_names<'a>(names: impl Iterator<Item = &'a str>, count: usize) -> String {
    let more = (count >= Evidence::MAX_LIST_LEN).then_some("...");
    names.chain(more).collect::<Vec<_>>().join(", ")
}

fn describe_plaintext(finding: &Finding) -> String {
    let peer = match finding.peer.as_str() {
        "" => "another member",
        peer => peer,
    };
    let treatment = finding.treatment.unwrap_or(Treatment::Unclassified);
    let reason = finding.exception.as_deref().unwrap_or(describe_treatment(treatment));
    format!(
        "{} exchanged plaintext with {peer} ({reason}), last at {}",
        finding.name, finding.last_time.0
    )
}

fn describe_exclusion(edge: &Edge) -> Option<String> {
    if edge.relation == Some(Relation::Multicast) {
        Some("broadcast, and multicast that no rule protects".to_owned())
    } else {
        (edge.exception == Some(preset_label(Preset::ClusterDns))).then(|| "DNS".to_owned())
    }
}

/// Returns the reason for a treatment, as tables show it.
pub const fn describe_treatment(treatment: Treatment) -> &'static str {
    match treatment {
        Treatment::Encrypted => "-",
        Treatment::Exception => "preset, bypass or Deny rule",
        Treatment::NoRule => "no rule matches",
        Treatment::Migrating => "migration not complete",
        Treatment::Outsider => "not a member",
        Treatment::Unclassified => "not recorded",
        Treatment::OutsiderRefused => "not a member; refused",
        Treatment::PlaintextRefused => "arrived unencrypted",
        Treatment::NetworkPolicy => "NetworkPolicy",
    }
}
