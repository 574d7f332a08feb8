//! Checks a namespace's label against its GroupMembers. Without one, no status could say this.

use crds::v1alpha1::{Problem, Severity};
use operator_core::health::Recorder;
use operator_core::objects::labels::{
    self, INJECT_DISABLED, INJECTION_DISABLED, INJECTION_ENABLED, INJECTION_PROTECT,
    NAMESPACE_INJECTION_LABEL, POD_INJECT_LABEL,
};
use operator_core::objects::list_utils::counted;
use operator_core::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;

use super::snapshot::NamespaceSnapshot;

pub(super) const REASON_NOT_ENCRYPTED: &str = "NamespaceNotProtected";
const REASON_UNKNOWN_VALUE: &str = "UnknownLabelValue";

pub(super) fn check(snapshot: &NamespaceSnapshot, findings: &mut Vec<Problem>) {
    let name = &snapshot.name;
    let mut members = snapshot.resources.iter().filter(|resource| resource.kind() == "GroupMember");
    let has_members = members.clone().next().is_some();
    let protect = format!("`kubectl getvpn protect namespace {name}` encrypts it");
    match snapshot.injection_label.as_deref() {
        Some(INJECTION_PROTECT)
            if !members.any(|member| member.name() == DEFAULT_GROUP_MEMBER_NAME) =>
        {
            let message = "the namespace is labelled for protection but this GroupMember is missing, so new pods are rejected";
            let remedy = "`kubectl get events --field-selector reason=NotProtected` names the missing prerequisite";
            let mut recorder = Recorder::new("GroupMember", DEFAULT_GROUP_MEMBER_NAME, findings);
            recorder.add_error("NotProtected", message, remedy);
        }
        Some(value)
            if ![INJECTION_ENABLED, INJECTION_PROTECT, INJECTION_DISABLED].contains(&value) =>
        {
            let message = format!(
                "the label `{NAMESPACE_INJECTION_LABEL}={value}` has no effect, so no pod gets a member"
            );
            let remedy = format!(
                "set it to `{INJECTION_PROTECT}`, `{INJECTION_ENABLED}` or `{INJECTION_DISABLED}`"
            );
            Recorder::new("Namespace", name, findings).add_warning(
                REASON_UNKNOWN_VALUE,
                &message,
                &remedy,
            );
        }
        label if !has_members && (snapshot.is_requested || label == Some(INJECTION_ENABLED)) => {
            let is_home = snapshot.resources.iter().any(|resource| resource.as_group().is_some());
            // Pods that are still members are reported as left behind.
            if !is_home && snapshot.pods.is_empty() {
                let pods = counted(snapshot.other_pods.len(), "pod", "pods");
                let message = format!(
                    "the namespace is not protected: it has no GroupMember, so the traffic of its {pods} is unencrypted"
                );
                Recorder::new("Namespace", name, findings).add(
                    Severity::Note,
                    REASON_NOT_ENCRYPTED,
                    &message,
                    &protect,
                );
            }
        }
        _ => {}
    }
    let pods = snapshot.pods.iter().map(|pod| &pod.metadata).chain(&snapshot.other_pods);
    for pod in pods.filter(|_| has_members) {
        if let Some(value) =
            labels::get(pod, POD_INJECT_LABEL).filter(|value| *value != INJECT_DISABLED)
        {
            let message = format!("the label `{POD_INJECT_LABEL}={value}` has no effect");
            let remedy = format!("to keep the pod out of its group, set it to `{INJECT_DISABLED}`");
            let mut recorder =
                Recorder::new("Pod", pod.name.as_deref().unwrap_or_default(), findings);
            recorder.add(Severity::Note, REASON_UNKNOWN_VALUE, &message, &remedy);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{diagnose, prevents_all_clear};
    use super::*;

    #[test]
    fn a_namespace_without_a_group_member_is_never_all_clear() {
        for (label, expected, is_failure) in [
            (None, REASON_NOT_ENCRYPTED, false),
            (Some("enabled"), REASON_NOT_ENCRYPTED, false),
            (Some("protected"), REASON_UNKNOWN_VALUE, true),
            (Some("protect"), "NotProtected", true),
        ] {
            let findings = diagnose(&NamespaceSnapshot {
                injection_label: label.map(str::to_owned),
                is_requested: true,
                ..NamespaceSnapshot::default()
            });
            let [finding] = &findings[..] else { panic!("{findings:?}") };
            assert_eq!((&*finding.reason, finding.needs_attention()), (expected, is_failure));
            assert!(prevents_all_clear(finding));
        }
    }
}
