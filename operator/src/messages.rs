//! Catalog of the Kubernetes Events that the operator publishes. Each Event is also logged.

use operator_core::events::Reason;
use runtime::message::Message;
use runtime::message::Severity::{Info, Warning};

/// Returns the catalog entry for an Event reason.
pub(crate) fn of(reason: Reason) -> &'static Message {
    match reason {
        Reason::GroupStalled => &GROUP_STALLED,
        Reason::MigrationFailed => &MIGRATION_FAILED,
        Reason::NotInjected => &NOT_INJECTED,
        Reason::PolicyRejected => &POLICY_REJECTED,
        Reason::PrimaryElected => &PRIMARY_ELECTED,
        Reason::PrimaryMoved => &PRIMARY_MOVED,
        Reason::QuorumLost => &QUORUM_LOST,
        Reason::QuorumRestored => &QUORUM_RESTORED,
        Reason::ReconciliationPaused => &RECONCILIATION_PAUSED,
        Reason::ReconciliationResumed => &RECONCILIATION_RESUMED,
        Reason::RekeyIncomplete => &REKEY_INCOMPLETE,
        Reason::RekeyOverdue => &REKEY_OVERDUE,
        Reason::RekeyRequestHandled => &REKEY_REQUEST_HANDLED,
        Reason::RekeySent => &REKEY_SENT,
        Reason::ResourceRefused => &RESOURCE_REFUSED,
        Reason::SigningKeyNotReady => &SIGNING_KEY_NOT_READY,
        Reason::SigningKeyRotated => &SIGNING_KEY_ROTATED,
        Reason::TrafficInClear => &TRAFFIC_IN_CLEAR,
    }
}

runtime::messages! {
    CERTIFICATE_ISSUED {
        code: "CertificateIssued",
        severity: Info,
        text: "a gateway or VM has a certificate",
        advice: "`user` asked for it.",
        cisco: "",
        kubernetes: "",
    }
    CERTIFICATE_REFUSED {
        code: "CertificateRefused",
        severity: Warning,
        text: "a request for the certificate of a gateway or VM is refused",
        advice: "`reason` and `note` say why, and so does the CertificateSigningRequest. See [a gateway or VM as a \
                 member](../how-to/gateway.md).",
        cisco: "",
        kubernetes: "conditions of the CertificateSigningRequest",
    }
    GROUP_STALLED {
        code: "GroupStalled",
        severity: Warning,
        text: "the operator cannot do what a group asks for, and trying again does not help",
        advice: "The Event says what is in the way: a quota, a storage class whose volumes do not grow, or a Secret, for \
                 example.",
        cisco: "",
        kubernetes: "condition `Stalled` of the group",
    }
    TRAFFIC_IN_CLEAR {
        code: "TrafficInClear",
        severity: Warning,
        text: "pods are members, and no rule encrypts what they send",
        advice: "The Event names them with their addresses. See [pods that no rule \
                 encrypts](../how-to/troubleshoot.md#pods-that-no-rule-encrypts).",
        cisco: "",
        kubernetes: "condition `TrafficInClear` of the GroupMember",
    }
    MIGRATION_FAILED {
        code: "MigrationFailed",
        severity: Warning,
        text: "pods failed after they started to encrypt",
        advice: "The Event names them. See [when a step fails](../how-to/migrate-from-clear.md#when-a-step-fails).",
        cisco: "",
        kubernetes: "conditions `Migrated` and `Stalled` of the GroupMember",
    }
    RESOURCE_REFUSED {
        code: "ResourceRefused",
        severity: Warning,
        text: "a SecurityAssociation or GroupMember is refused",
        advice: "The Event names the field and what is wrong with it.",
        cisco: "",
        kubernetes: "condition `Accepted` of the SecurityAssociation, `Stalled` of the GroupMember",
    }
    POLICY_REJECTED {
        code: "PolicyRejected",
        severity: Warning,
        text: "the policy of a group is refused; the previous one stays active",
        advice: "The Event names the field and what is wrong with it.",
        cisco: "`GDOI_ACL_NUM`, when there are more rules than a group can have",
        kubernetes: "condition `PolicyAccepted` of the group",
    }
    PRIMARY_ELECTED {
        code: "PrimaryElected",
        severity: Info,
        text: "a group has its first primary key server",
        advice: "",
        cisco: "`COOP_KS_ELECTION`, `COOP_KS_TRANS_TO_PRI`",
        kubernetes: "`status.keyServers.primary` of the group",
    }
    PRIMARY_MOVED {
        code: "PrimaryMoved",
        severity: Info,
        text: "another key server is primary",
        advice: "If it moves again and again, look at the network between the key servers and at the latency of their \
                 volumes.",
        cisco: "`cgmGdoiKeyServerRoleChange`, `COOP_KS_ELECTION`, `COOP_KS_TRANS_TO_PRI`",
        kubernetes: "`status.keyServers.primary` of the group",
    }
    QUORUM_LOST {
        code: "QuorumLost",
        severity: Warning,
        text: "fewer than a majority of the key servers work together",
        advice: "See [the key servers have no primary](../how-to/runbooks/no-primary.md).",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    QUORUM_RESTORED {
        code: "QuorumRestored",
        severity: Info,
        text: "a majority of the key servers works together again",
        advice: "",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    RECONCILIATION_PAUSED {
        code: "ReconciliationPaused",
        severity: Info,
        text: "the annotation of a group pauses its reconciliation",
        advice: "",
        cisco: "",
        kubernetes: "condition `Paused` of the group",
    }
    RECONCILIATION_RESUMED {
        code: "ReconciliationResumed",
        severity: Info,
        text: "reconciliation of a group resumes",
        advice: "",
        cisco: "",
        kubernetes: "condition `Paused` of the group",
    }
    REKEY_INCOMPLETE {
        code: "RekeyIncomplete",
        severity: Warning,
        text: "not every member acknowledged a rekey",
        advice: "See [members do not acknowledge rekeys](../how-to/runbooks/rekey-unacknowledged.md).",
        cisco: "",
        kubernetes: "`status.keys.lastRekeyAcknowledged` of the group",
    }
    REKEY_OVERDUE {
        code: "RekeyOverdue",
        severity: Warning,
        text: "the keys of a group were not changed in time",
        advice: "See [the next rekey is overdue](../how-to/runbooks/rekey-overdue.md).",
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
        text: "the key that should sign the rekeys of a group is not there, or not everywhere",
        advice: "The Event says why: a Secret that is missing or wrong, or a key server that has the state of another \
                 group.",
        cisco: "",
        kubernetes: "condition `SigningKeyReady` of the group",
    }
    SIGNING_KEY_ROTATED {
        code: "SigningKeyRotated",
        severity: Info,
        text: "rekeys are signed by another key",
        advice: "",
        cisco: "",
        kubernetes: "`status.signingKey` of the group",
    }
    NOT_INJECTED {
        code: "NotInjected",
        severity: Warning,
        text: "a pod gets no sidecar",
        advice: "The Event says why: the pod uses its node's network, for example, or was there before its GroupMember. It takes \
                 part in no group.",
        cisco: "",
        kubernetes: "conditions `InjectionAllowed` and `Registered` of the GroupMember",
    }
    NOT_PROTECTED {
        code: "NotProtected",
        severity: Warning,
        text: "a namespace with the label `getvpn.dev/injection=protect` cannot be protected",
        advice: "The Event names the missing prerequisite. New pods are refused until you provide it or remove the label.",
        cisco: "",
        kubernetes: "",
    }
    POD_REFUSED {
        code: "PodRefused",
        severity: Warning,
        text: "a pod is refused, because it cannot get the sidecar that it asks for",
        advice: "The Event names the pod and why: a GroupMember or group that there is not, or GroupMembers that contradict each \
                 other.",
        cisco: "`cgmGdoiGmIncompleteCfg`, `GM_INCOMPLETE_CFG`",
        kubernetes: "",
    }
    NOT_ENROLLED {
        code: "NotEnrolled",
        severity: Warning,
        text: "a pod gets no certificates and no configuration",
        advice: "The Event says why. The member asks again until it gets them.",
        cisco: "`cgmGdoiGmIncompleteCfg`, `GM_INCOMPLETE_CFG`",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    NOT_REGISTERED {
        code: "NotRegistered",
        severity: Warning,
        text: "the member of a pod has no keys of a group yet",
        advice: "The Event says why. See [members are not registered](../how-to/runbooks/members-unregistered.md).",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
}
