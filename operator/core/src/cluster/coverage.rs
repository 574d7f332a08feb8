//! Decides which of the namespaces that the chart's `protect` values cover get the label `protect`,
//! and reports those that do not (ADR 36).

mod member_problems;

use crds::v1alpha1::{
    Action, GetVpnGroup, Keying, MemberPlacement, Problem, SecurityAssociation, Severity,
    SkippedNamespace, TrafficRule,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::index::{Selection, View};
use crate::health::Recorder;
use crate::key_server::status::can_admit_members;
use crate::objects::labels;
use crate::pods::namespace_protection::cold_start::{Candidate, is_platform_namespace};
use crate::pods::namespace_protection::coverage::{AdmissionScan, UNLABELLED_POLICY};
use crate::pods::namespace_protection::{
    DEFAULT_GROUP_MEMBER_NAME, DEFAULT_GROUP_NAME, GroupName, NamespaceProtection,
    conflicts_with_protect,
};
use crate::resources::deletion::ALLOW_DELETION_ANNOTATION;
use crate::resources::group_sharing::GroupKey;
use crate::resources::rule_expansion::multicast_destination;

pub use member_problems::find_webhook_cycles;
pub(super) use member_problems::list_member_problems;

/// Why the operator adds no covered namespace to the default group.
pub const NO_PAIR_KEYS: &str = "the group `cluster` has no pair keys, so every pod of a new namespace could read all traffic; switch it as in docs/how-to/pair-keys.md";

const REASON_WAITING: &str = "NamespaceWaiting";
/// Age until which a namespace is not reported for waiting.
const GRACE_SECONDS: i64 = 30;
/// The limits of `status.skippedNamespaces`.
const MAX_SKIPPED: usize = 1000;
const MAX_REASON_CHARS: usize = 512;

/// What a covered namespace needs.
#[derive(Debug, PartialEq, Eq)]
enum Need {
    Nothing,
    Label,
    /// The operator gets to it by itself.
    Time(&'static str),
    /// An administrator must except or label it. Holds the reason.
    Decision(String),
    /// The group cannot take it. `is_blocked` says that its pods are refused meanwhile.
    Repair {
        problem: String,
        is_blocked: bool,
    },
}

/// The default group and the namespaces that it must protect.
pub struct CoveragePlanner<'a> {
    view: &'a View<'a>,
    /// The group with its whole status.
    group: &'a GetVpnGroup,
    protection: NamespaceProtection,
}

/// Returns whether the default group encrypts all unicast between members with pair keys.
pub fn has_pair_keys(view: &View<'_>) -> bool {
    let encrypts_unicast =
        |rule: &TrafficRule| rule.action == Action::Permit && multicast_destination(rule).is_none();
    let between_members = |association: &&SecurityAssociation| {
        let mut rules = association.spec.rules.iter();
        association.spec.group_ref.name == DEFAULT_GROUP_NAME
            && rules.any(|rule| rule.between.is_some() && encrypts_unicast(rule))
    };
    let all = &view.settings(&view.options().namespace).resources().associations;
    let found: Vec<_> = all.iter().map(AsRef::as_ref).filter(between_members).collect();
    !found.is_empty()
        && found.iter().all(|association| association.spec.transform.keying == Keying::Pairs)
}

impl<'a> CoveragePlanner<'a> {
    /// Returns `None` unless namespaces are covered, and `group` is the default group.
    pub fn new(view: &'a View<'a>, group: &'a GetVpnGroup) -> Option<Self> {
        let options = view.options();
        let name = GroupName::default_in(&options.namespace);
        let is_default = GroupKey::from_group(group).to_string() == name.to_string();
        (options.coverage.is_enabled() && is_default).then(|| Self {
            view,
            group,
            protection: NamespaceProtection {
                group: name,
                existing: Some(group.clone()),
                placement: MemberPlacement::Node,
                operator_namespace: options.namespace.clone(),
                has_pair_keys: true,
                group_namespaces: Vec::new(),
            },
        })
    }

    /// Returns the namespaces to label now.
    pub fn list_unlabelled(&self) -> Vec<String> {
        let needs = self.list_needs().filter(|(_, need)| *need == Need::Label);
        needs.map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the next `status.skippedNamespaces`.
    pub(super) fn list_skipped(&self) -> Vec<SkippedNamespace> {
        let skipped = self.list_needs().filter_map(|(name, need)| match need {
            Need::Decision(reason) if self.injection_label(name).is_none() => {
                Some(SkippedNamespace::new(name, format!("{reason:.MAX_REASON_CHARS$}")))
            }
            _ => None,
        });
        skipped.take(MAX_SKIPPED).collect()
    }

    pub(super) fn add_problems(&self, problems: &mut Vec<Problem>) {
        if self.view.admission().is_some_and(|scan| scan.covered_since.is_none()) {
            Recorder::new("ValidatingAdmissionPolicy", UNLABELLED_POLICY, problems).add_error(
                "CoverageNotEnforced",
                "the policy's binding for the current `protect` values is missing, so new namespaces are neither held nor protected",
                "apply the chart again; this is normal for a moment while those values change",
            );
        }
        // Its pods keep it from going, and covered namespaces keep their pods.
        if self.group.metadata.deletion_timestamp.is_some() {
            let remedy = format!(
                "annotate it `{ALLOW_DELETION_ANNOTATION}=true`; the operator then creates it again, and members keep their keys meanwhile"
            );
            Recorder::new("GetVpnGroup", DEFAULT_GROUP_NAME, problems).add_error(
                REASON_WAITING,
                "the group is being deleted, so new namespaces that the chart covers can start no pods",
                &remedy,
            );
            return;
        }
        for (name, need) in self.list_needs() {
            let except = self.view.options().coverage.describe_exception(name);
            let created = self.view.namespace_lifetime(name).and_then(|life| life.created.as_ref());
            let age = created.map(|created| self.view.now.seconds() - created.0.as_second());
            let mut recorder = Recorder::new("Namespace", name, problems);
            match need {
                Need::Nothing | Need::Label => {}
                Need::Time(_) if age.is_some_and(|age| age < GRACE_SECONDS) => {}
                Need::Time(cause) => {
                    let message = format!("namespace `{name}` is not protected yet: {cause}");
                    let remedy = format!("wait; if it lasts, see `kubectl get events -n {name}`");
                    recorder.add_warning(REASON_WAITING, &message, &remedy);
                }
                Need::Decision(reason) => {
                    let message =
                        format!("namespace `{name}` is not protected, because it {reason}");
                    let remedy = if name.starts_with("kube-") {
                        except
                    } else if self.view.is_released(name) {
                        format!("finish with `kubectl getvpn unprotect namespace {name}`")
                    } else {
                        format!("{except}, or run `kubectl getvpn protect namespace {name}`")
                    };
                    recorder.add_warning("NamespaceSkipped", &message, &remedy);
                }
                Need::Repair { problem, is_blocked } => {
                    let (severity, state) = if is_blocked {
                        (Severity::Error, "can start no pods")
                    } else {
                        (Severity::Warning, "is not protected")
                    };
                    let message = format!("namespace `{name}` {state}: {problem}");
                    let remedy = format!("do what the message says, or {except}");
                    recorder.add(severity, REASON_WAITING, &message, &remedy);
                }
            }
        }
    }

    fn list_needs(&self) -> impl Iterator<Item = (&'a str, Need)> {
        let names = self.view.watched_namespaces().into_keys();
        let covered = names.filter(|name| self.view.options().coverage.covers(name));
        covered.map(|name| (name, self.evaluate(name)))
    }

    fn injection_label(&self, name: &str) -> Option<&'a str> {
        let labels = self.view.namespace_labels(name)?;
        labels.get(labels::NAMESPACE_INJECTION_LABEL).map(String::as_str)
    }

    fn evaluate(&self, name: &str) -> Need {
        let view = self.view;
        let Some(lifetime) = view.namespace_lifetime(name).filter(|life| !life.is_terminating)
        else {
            return Need::Nothing;
        };
        let has_member =
            view.settings(name).catalog().members.get(DEFAULT_GROUP_MEMBER_NAME).is_some();
        match self.injection_label(name) {
            _ if view.is_released(name) => {
                return Need::Decision("was released by `unprotect --now`".to_owned());
            }
            Some(labels::INJECTION_PROTECT | labels::INJECTION_ENABLED) if has_member => {
                return Need::Nothing;
            }
            Some(labels::INJECTION_PROTECT) => {
                let waiting = Need::Time("its GroupMember is missing");
                return self.check_prerequisites(name, true).err().unwrap_or(waiting);
            }
            Some(other) => {
                let label = labels::NAMESPACE_INJECTION_LABEL;
                return Need::Decision(format!("has the label `{label}={other}`"));
            }
            None => {}
        }
        let recorded = self.group.status.iter().flat_map(|status| &status.skipped_namespaces);
        let recorded = recorded.into_iter().find(|skipped| skipped.name == name);
        let Some(scan @ AdmissionScan { covered_since: Some(since), .. }) = view.admission() else {
            return match recorded {
                Some(skipped) => Need::Decision(skipped.reason.clone()),
                None => Need::Time("the operator waits for the chart's admission policy"),
            };
        };
        // The admission policy refuses the pods of a new namespace, so nothing runs there yet.
        let is_new = lifetime.created.as_ref() >= Some(since) && !is_platform_namespace(name);
        let may_wait = !is_new && !has_member;
        if may_wait {
            // A driver's pod may be absent for a moment, so a finding stays.
            let recorded = recorded.map(|skipped| skipped.reason.clone());
            if let Some(reason) = self.find_reason_to_skip(name, scan).or(recorded) {
                return Need::Decision(reason);
            }
        }
        if let Err(need) = self.check_prerequisites(name, is_new) {
            return need;
        }
        // From the label on, new pods start only with keys.
        let conditions = self.group.status.as_ref().map_or(&[][..], |status| &status.conditions);
        if may_wait && !can_admit_members(conditions) {
            return Need::Time("the group's key servers are not ready");
        }
        Need::Label
    }

    fn find_reason_to_skip(&self, name: &str, scan: &AdmissionScan) -> Option<String> {
        let view = self.view;
        let resources = view.settings(name).resources();
        let mut members = resources.members.iter();
        let candidate = Candidate {
            name,
            operator_namespace: &view.options().namespace,
            pods: view.identities(Selection::Namespace(name)),
            groups: resources.groups.iter().map(AsRef::as_ref).collect(),
            has_own_member: members
                .any(|member| conflicts_with_protect(member, &self.protection.group)),
        };
        candidate.find_reason_to_skip(&scan.webhooks)
    }

    fn check_prerequisites(&self, name: &str, is_blocked: bool) -> Result<(), Need> {
        let namespace = ObjectMeta {
            name: Some(name.to_owned()),
            labels: self.view.namespace_labels(name).cloned(),
            ..ObjectMeta::default()
        };
        let members = self.view.settings(name).resources().members.iter().map(AsRef::as_ref);
        let mut problems = self.protection.check_prerequisites(&namespace, members);
        if !has_pair_keys(self.view) {
            problems.push(NO_PAIR_KEYS.to_owned());
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Need::Repair { problem: problems.join(". "), is_blocked })
        }
    }
}
