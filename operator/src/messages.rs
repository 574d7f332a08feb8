//! Catalog of the Kubernetes Events that the operator publishes. Each Event is also logged.

use operator_core::objects::events::EventReason;
use runtime::message::Message;
use runtime::message::Severity::{Info, Warning};

/// Returns the catalog entry for an Event reason.
pub(crate) fn message_for_reason(reason: EventReason) -> &'static Message {
    match reason {
        EventReason::EncryptionStopping => &ENCRYPTION_STOPPING,
        EventReason::GroupStalled => &GROUP_STALLED,
        EventReason::MigrationFailed => &MIGRATION_FAILED,
        EventReason::NotInjected => &NOT_INJECTED,
        EventReason::PolicyRejected => &POLICY_REJECTED,
        EventReason::PrimaryElected => &PRIMARY_ELECTED,
        EventReason::PrimaryMoved => &PRIMARY_MOVED,
        EventReason::QuorumLost => &QUORUM_LOST,
        EventReason::QuorumRestored => &QUORUM_RESTORED,
        EventReason::ReconciliationPaused => &RECONCILIATION_PAUSED,
        EventReason::ReconciliationResumed => &RECONCILIATION_RESUMED,
        EventReason::RekeyIncomplete => &REKEY_INCOMPLETE,
        EventReason::RekeyOverdue => &REKEY_OVERDUE,
        EventReason::RekeyRequestHandled => &REKEY_REQUEST_HANDLED,
        EventReason::RekeySent => &REKEY_SENT,
        EventReason::ResourceRefused => &RESOURCE_REFUSED,
        EventReason::SigningKeyNotReady => &SIGNING_KEY_NOT_READY,
        EventReason::SigningKeyRotated => &SIGNING_KEY_ROTATED,
        EventReason::TrafficInClear => &TRAFFIC_UNENCRYPTED,
    }
}

runtime::messages! {
    CERTIFICATE_ISSUED {
        code: "CertificateIssued",
        severity: Info,
        text: "a certificate was issued to a gateway or VM",
        advice: "`user` is the user who requested it.",
        cisco: "",
        kubernetes: "",
    }
    CERTIFICATE_REFUSED {
        code: "CertificateRefused",
        severity: Warning,
        text: "a certificate request for a gateway or VM was rejected",
        advice: "`reason` and `note` give the cause, as does the CertificateSigningRequest. See \
                 [a gateway or VM as a member](../how-to/gateway.md).",
        cisco: "",
        kubernetes: "conditions of the CertificateSigningRequest",
    }
    GROUP_STALLED {
        code: "GroupStalled",
        severity: Warning,
        text: "the operator cannot reconcile a group without manual intervention",
        advice: "The Event gives the cause, such as a quota, a storage class without volume \
                 expansion, or a Secret.",
        cisco: "",
        kubernetes: "condition `Stalled` of the group",
    }
    TRAFFIC_UNENCRYPTED {
        code: "TrafficInClear",
        severity: Warning,
        text: "no rule encrypts the traffic of some member pods",
        advice: "The Event lists the pods and their addresses. See [pods that no rule \
                 encrypts](../how-to/own-resources.md#pods-that-no-rule-encrypts).",
        cisco: "",
        kubernetes: "condition `TrafficInClear` of the GroupMember",
    }
    OBJECT_NOT_DECODED {
        code: "ObjectNotDecoded",
        severity: Warning,
        text: "an object cannot be decoded; it is skipped, or its previous version is used",
        advice: "`error` names the object and the value. Correct or delete the object.",
        cisco: "",
        kubernetes: "",
    }
    ADDRESS_CONTESTED {
        code: "AddressContested",
        severity: Warning,
        text: "a member claims an address that belongs to another member, so it gets no pair keys",
        advice: "Delete the pod that no longer has the address. If both run, one node reports a \
                 false address. Two gateways of one network need the same `pair.key`.",
        cisco: "",
        kubernetes: "",
    }
    PAIR_KEY_REPLACED {
        code: "PairKeyReplaced",
        severity: Warning,
        text: "a member has published another public key for pair keys than before",
        advice: "This is expected if the member has lost its `pair.key`, as after a reboot of its \
                 node or `member add --replace`. Otherwise, an attacker may be acting as the \
                 member. Delete the pod, and check who can create its service account's tokens.",
        cisco: "",
        kubernetes: "",
    }
    BUDGET_EXCEEDED {
        code: "BudgetExceeded",
        severity: Warning,
        text: "the Services of a namespace or the NetworkPolicies of a pod are too large",
        advice: "The Event states the limit. Members drop the affected connections. See \
                 [budgets](../how-to/several-namespaces.md#budgets).",
        cisco: "",
        kubernetes: "",
    }
    ENCRYPTION_STOPPING {
        code: "EncryptionStopping",
        severity: Warning,
        text: "the pods of a GroupMember leave their group, and will send unencrypted",
        advice: "Someone has run `unprotect`, or deleted a GroupMember with `onDeletion: Unprotect`. See \
                 [reverting](../how-to/install-with-gitops.md#revert).",
        cisco: "",
        kubernetes: "condition `Leaving` of the GroupMember",
    }
    MIGRATION_FAILED {
        code: "MigrationFailed",
        severity: Warning,
        text: "pods failed after they started to encrypt",
        advice: "The Event lists the pods. See [when a step fails](../reference/migration.md#when-a-step-fails).",
        cisco: "",
        kubernetes: "conditions `Migrated` and `Stalled` of the GroupMember",
    }
    RESOURCE_REFUSED {
        code: "ResourceRefused",
        severity: Warning,
        text: "a SecurityAssociation or GroupMember was rejected",
        advice: "The Event names the field and what is wrong with it.",
        cisco: "",
        kubernetes: "condition `Accepted` of the SecurityAssociation, `Stalled` of the GroupMember",
    }
    POLICY_REJECTED {
        code: "PolicyRejected",
        severity: Warning,
        text: "the policy of a group was rejected; the previous policy stays active",
        advice: "The Event names the field and what is wrong with it.",
        cisco: "`GDOI_ACL_NUM`, when there are more rules than a group can have",
        kubernetes: "condition `PolicyAccepted` of the group",
    }
    PRIMARY_ELECTED {
        code: "PrimaryElected",
        severity: Info,
        text: "a group elected its first primary key server",
        advice: "",
        cisco: "`COOP_KS_ELECTION`, `COOP_KS_TRANS_TO_PRI`",
        kubernetes: "`status.keyServers.primary` of the group",
    }
    PRIMARY_MOVED {
        code: "PrimaryMoved",
        severity: Info,
        text: "another key server became the primary",
        advice: "If the primary changes repeatedly, check the network between the key servers and \
                 the latency of their volumes.",
        cisco: "`cgmGdoiKeyServerRoleChange`, `COOP_KS_ELECTION`, `COOP_KS_TRANS_TO_PRI`",
        kubernetes: "`status.keyServers.primary` of the group",
    }
    QUORUM_LOST {
        code: "QuorumLost",
        severity: Warning,
        text: "the key servers lost their quorum",
        advice: "See [the key servers have no primary](../how-to/runbooks/index.md#no-primary-key-server).",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    QUORUM_RESTORED {
        code: "QuorumRestored",
        severity: Info,
        text: "the key servers regained their quorum",
        advice: "",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    RECONCILIATION_PAUSED {
        code: "ReconciliationPaused",
        severity: Info,
        text: "reconciliation of a group is paused by its annotation",
        advice: "",
        cisco: "",
        kubernetes: "condition `Paused` of the group",
    }
    RECONCILIATION_RESUMED {
        code: "ReconciliationResumed",
        severity: Info,
        text: "reconciliation of a group has resumed",
        advice: "",
        cisco: "",
        kubernetes: "condition `Paused` of the group",
    }
    REKEY_INCOMPLETE {
        code: "RekeyIncomplete",
        severity: Warning,
        text: "not every member acknowledged a rekey",
        advice: "See [members do not acknowledge rekeys](../how-to/runbooks/index.md#rekeys-not-acknowledged).",
        cisco: "",
        kubernetes: "`status.keys.lastRekeyAcknowledged` of the group",
    }
    REKEY_OVERDUE {
        code: "RekeyOverdue",
        severity: Warning,
        text: "a group was not rekeyed in time",
        advice: "See [the next rekey is overdue](../how-to/runbooks/index.md#rekey-overdue).",
        cisco: "",
        kubernetes: "condition `KeysCurrent` of the group",
    }
    REKEY_REQUEST_HANDLED {
        code: "RekeyRequestHandled",
        severity: Info,
        text: "a requested rekey was sent",
        advice: "",
        cisco: "",
        kubernetes: "`status.lastHandledRekeyRequest` of the group",
    }
    REKEY_SENT {
        code: "RekeySent",
        severity: Info,
        text: "members were sent new keys",
        advice: "",
        cisco: "`cgmGdoiKeyServerRekeyPushed`, `KS_SEND_UNICAST_REKEY`, `KS_SEND_MCAST_REKEY`",
        kubernetes: "`status.keys` of the group",
    }
    SIGNING_KEY_NOT_READY {
        code: "SigningKeyNotReady",
        severity: Warning,
        text: "the rekey signing key of a group is missing on some or all key servers",
        advice: "The Event gives the cause: a missing or invalid Secret, or a key server that has \
                 the state of another group.",
        cisco: "",
        kubernetes: "condition `SigningKeyReady` of the group",
    }
    SIGNING_KEY_ROTATED {
        code: "SigningKeyRotated",
        severity: Info,
        text: "the rekey signing key was rotated",
        advice: "",
        cisco: "",
        kubernetes: "`status.signingKey` of the group",
    }
    NOT_INJECTED {
        code: "NotInjected",
        severity: Warning,
        text: "the sidecar was not injected into a pod",
        advice: "The Event gives the cause: for example, the pod uses the host network or was \
                 created before its GroupMember. The pod is not a member of any group.",
        cisco: "",
        kubernetes: "conditions `InjectionAllowed` and `Registered` of the GroupMember",
    }
    NOT_PROTECTED {
        code: "NotProtected",
        severity: Warning,
        text: "a namespace with the label `getvpn.dev/injection=protect` cannot be protected",
        advice: "The Event names the missing prerequisite. New pods are rejected until you provide it or remove the label.",
        cisco: "",
        kubernetes: "",
    }
    WEBHOOK_CYCLE {
        code: "WebhookCycle",
        severity: Warning,
        text: "a protected namespace serves an admission webhook that must admit getvpn's own pods",
        advice: "If both are lost together, neither can start. The Event names the webhook. See \
                 [start order](platforms.md#start-order).",
        cisco: "",
        kubernetes: "",
    }
    POD_REFUSED {
        code: "PodRefused",
        severity: Warning,
        text: "a pod was rejected because its sidecar cannot be injected",
        advice: "The Event names the pod and the cause: a missing GroupMember or group, or \
                 conflicting GroupMembers.",
        cisco: "`cgmGdoiGmIncompleteCfg`, `GM_INCOMPLETE_CFG`",
        kubernetes: "",
    }
    JOIN_REFUSED {
        code: "JoinRefused",
        severity: Warning,
        text: "a host presented a join token that has expired or was already used",
        advice: "If no host of yours used the token, it has leaked. `kubectl getvpn member add --replace` evicts its user.",
        cisco: "",
        kubernetes: "",
    }
    NOT_ENROLLED {
        code: "NotEnrolled",
        severity: Warning,
        text: "a pod cannot enrol and has received no certificates or configuration",
        advice: "The Event gives the cause. The member retries until it succeeds.",
        cisco: "`cgmGdoiGmIncompleteCfg`, `GM_INCOMPLETE_CFG`",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    SIDECAR_RELEASED {
        code: "SidecarReleased",
        severity: Warning,
        text: "the sidecar of a pod was released, and encrypts nothing",
        advice: "Unless you ran `kubectl getvpn unprotect --now`, look for `pods/exec` in the API server's audit log. Recreate the pod to encrypt its traffic again.",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    NOT_REGISTERED {
        code: "NotRegistered",
        severity: Warning,
        text: "the member of a pod has no keys for a group yet",
        advice: "The Event gives the cause. See [members are not registered](../how-to/runbooks/index.md#members-not-registered).",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
}
