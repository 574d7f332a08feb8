//! What the conditions of resources tell.

use operator_core::group_member::coverage::{NO_PERMIT_RULE, TRAFFIC_IN_CLEAR};
use operator_core::group_member::pods::NODE_AGENT_UNAVAILABLE;
use operator_core::group_member::selector::SELECTOR_FITS_NO_POD;
use operator_core::key_server::status::KEY_SERVER_MISMATCH;
use operator_core::migration::MIGRATING;
use serde_json::Value;

use super::{Finding, Severity, about, items, named, text};
use crate::cluster::resources::condition;

/// Reasons of conditions that hold and yet deserve a look, and their runbooks.
const TELLING_REASONS: &[(&str, &str)] = &[
    ("QuorumAtRisk", "quorum-at-risk"),
    ("KeyServersCutOff", "quorum-at-risk"),
    ("SenderSpaceLow", "sender-space-low"),
];

/// What to do about reasons of which an object's Events tell nothing.
const REMEDIES: &[(&str, &str)] = &[
    (
        MIGRATING,
        "`kubectl getvpn migration` shows what each step waits for",
    ),
    (
        KEY_SERVER_MISMATCH,
        "delete the PersistentVolumeClaim and the pod of the key server that is not admitted, as docs/how-to/runbooks/quorum-at-risk.md shows: with an empty volume it joins the others",
    ),
    (
        NODE_AGENT_UNAVAILABLE,
        "`kubectl get pods -A -o wide -l getvpn.dev/role=node-agent` shows the agents; start the one of that node, or move the pods to another node",
    ),
    (
        NO_PERMIT_RULE,
        "`kubectl edit securityassociation`: a Permit rule must have the network of these pods as `source` or `destination`; then `kubectl getvpn connectivity-test` shows that they are encrypted",
    ),
    (
        SELECTOR_FITS_NO_POD,
        "`kubectl get pods --show-labels` shows the labels that there are; correct `spec.podSelector.matchLabels`, or delete the GroupMember if it is for no pod any more",
    ),
];

/// Conditions whose `False`, or whose presence, is bad.
pub(super) fn diagnose(object: &Value, findings: &mut Vec<Finding>) {
    let conditions = || items(&object["status"]["conditions"]);
    let (kind, name) = (text(&object["kind"]), text(&object["metadata"]["name"]));
    // A GroupMember of another namespace is named `NAMESPACE/NAME`.
    let name = match name.split_once('/') {
        Some((namespace, name)) => format!("{name} -n {namespace}"),
        None => name.to_owned(),
    };
    let mut found = about(named(object), findings);
    if conditions().next().is_none() {
        let message = "the operator has not looked at it yet";
        let remedy = "does the operator run, and does it serve this namespace? `kubectl get pods -A -l app.kubernetes.io/component=operator`";
        return found.warning("NotObserved", message, remedy);
    }
    for one in conditions() {
        let (reason, message) = (text(&one["reason"]), text(&one["message"]));
        let (aspect, status) = (text(&one["type"]), text(&one["status"]));
        let positive = matches!(
            aspect,
            "Ready"
                | "KeyServersAvailable"
                | "PolicyAccepted"
                | "SigningKeyReady"
                | "KeysCurrent"
                | "Accepted"
                | "InjectionAllowed"
                | "Registered"
                | "PolicyInSync"
                | "VersionCurrent"
                | "Migrated"
        );
        // `Ready` repeats what another condition says with the cause, but for a few causes of its own.
        let repeated = aspect == "Ready"
            && conditions().any(|other| {
                other["type"] != "Ready"
                    && other["type"] != "Reconciling"
                    && other["reason"] == one["reason"]
            });
        let bad = if positive {
            status == "False" && !repeated
        } else {
            status == "True" && aspect != "Reconciling"
        };
        let telling = TELLING_REASONS.iter().find(|(known, _)| *known == reason);
        if let Some((_, runbook)) = telling.filter(|_| positive && status == "True") {
            let remedy = format!("see docs/how-to/runbooks/{runbook}.md");
            found.warning(reason, message, &remedy);
        }
        if bad {
            let urgent = matches!(
                aspect,
                "KeysCurrent"
                    | "KeyServersAvailable"
                    | "PolicyAccepted"
                    | "Accepted"
                    | TRAFFIC_IN_CLEAR
            );
            let severity =
                if urgent || [KEY_SERVER_MISMATCH, NODE_AGENT_UNAVAILABLE].contains(&reason) {
                    Severity::Error
                } else {
                    Severity::Warning
                };
            let message = format!("{aspect} is {status}: {message}");
            let kind = kind.to_lowercase();
            let events = format!("`kubectl describe {kind} {name}` shows its Events");
            let known = REMEDIES.iter().find(|(known, _)| *known == reason);
            let remedy = known.map_or(events.as_str(), |(_, remedy)| remedy);
            found.add(severity, reason, &message, remedy);
        }
    }
    if kind == "GetVpnGroup" && condition(object, "Ready") == "Unknown" {
        let remedy = "wait, or look at its key servers: `kubectl getvpn keyservers`";
        found.warning("NotReadyYet", "its condition Ready is Unknown", remedy);
    }
}
