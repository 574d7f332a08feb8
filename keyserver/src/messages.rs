//! Catalog of the key server's log messages.

use gikev2::responder::RejectReason;
use keyserver_core::audit::AuditEvent;
use runtime::message::Message;
use runtime::message::Severity::{Debug, Error, Info, Warning};

/// Returns the log message for an audit event from `keyserver-core`.
pub(crate) fn of(event: &AuditEvent) -> &'static Message {
    match event {
        AuditEvent::Registered { .. } => &REGISTERED,
        AuditEvent::RegisteredWithoutQuorum { .. } => &REGISTERED_WITHOUT_QUORUM,
        AuditEvent::QuorumLost => &QUORUM_LOST,
        AuditEvent::QuorumRestored { .. } => &QUORUM_RESTORED,
        AuditEvent::StoodStill { .. } => &STOOD_STILL,
        AuditEvent::KeysReset { .. } => &KEYS_RESET,
        AuditEvent::EvictionRepeated { .. } => &EVICTION_REPEATED,
        AuditEvent::MemberAhead { .. } => &MEMBER_AHEAD,
        AuditEvent::Refused { .. } => &REGISTRATION_REFUSED,
        AuditEvent::Authenticated { .. } => &AUTHENTICATED,
        AuditEvent::Rejected {
            reason: RejectReason::Authentication(_),
            ..
        } => &AUTHENTICATION_FAILED,
        AuditEvent::RejectedGdoi {
            reason:
                gdoi::responder::RejectReason::Authentication
                | gdoi::responder::RejectReason::Certificate(_),
            ..
        } => &AUTHENTICATION_FAILED,
        AuditEvent::Rejected { .. } | AuditEvent::RejectedGdoi { .. } => &REJECTED,
        AuditEvent::Left {
            policy_unusable: true,
            ..
        } => &POLICY_UNUSABLE,
        AuditEvent::Left { .. } => &MEMBER_LEFT,
        AuditEvent::CertificateEnded { .. } => &CERTIFICATE_ENDED,
        AuditEvent::Removed { .. } => &MEMBERS_REMOVED,
        AuditEvent::Rekeyed { .. } => &REKEYED,
        AuditEvent::Acknowledged { .. } => &REKEY_ACKNOWLEDGED,
        AuditEvent::Delivered { .. } => &REKEY_DELIVERED,
        AuditEvent::PlanFailed { .. } => &REKEY_PLAN_FAILED,
        AuditEvent::SigningKeyNeeded { .. } => &SIGNING_KEY_NEEDED,
    }
}

runtime::messages! {
    REGISTERED {
        code: "registered",
        severity: Info,
        text: "member registered",
        advice: "",
        cisco: "`cgmGdoiKeyServerNewRegistration`, `cgmGdoiKeyServerRegistrationComplete`, `KS_REGS_COMPL`; `KS_FIRST_GM` \
                when `getvpn_keyserver_members` rises from 0",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    REGISTERED_WITHOUT_QUORUM {
        code: "registered_without_quorum",
        severity: Warning,
        text: "member registered without a quorum; it registers again when there is one",
        advice: "It has the traffic keys that exist and gets no rekeys until then.",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    QUORUM_LOST {
        code: "quorum_lost",
        severity: Warning,
        text: "quorum lost: no new keys are created, and members register with the existing keys until these expire",
        advice: "See [the key servers have no primary](../how-to/runbooks/no-primary.md).",
        cisco: "`COOP_KS_UNREACH`",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    QUORUM_RESTORED {
        code: "quorum_restored",
        severity: Info,
        text: "quorum restored; members that registered without one register again",
        advice: "",
        cisco: "`COOP_KS_REACH`",
        kubernetes: "Event `QuorumRestored` of the group",
    }
    STOOD_STILL {
        code: "stood_still",
        severity: Warning,
        text: "this machine was suspended or its clock jumped forward: the primary replaces all keys and sends members the group's time",
        advice: "A virtual machine stands still while it is saved, copied or moved. See [packets outside of the window of \
                 pseudotime](../how-to/runbooks/pseudotime-drift.md).",
        cisco: "",
        kubernetes: "Event `RekeySent` of the group",
    }
    KEYS_RESET {
        code: "keys_reset",
        severity: Warning,
        text: "all keys were replaced because the stored state may be outdated; members register again",
        advice: "This follows every cold start. If volumes were restored from snapshots, [repeat the later \
                 evictions](../how-to/backup-and-restore.md#after-a-restore).",
        cisco: "",
        kubernetes: "Event `RekeySent` of the group",
    }
    PARTIAL_START {
        code: "partial_start",
        severity: Warning,
        text: "electing a primary although another key server may hold a newer state",
        advice: "Start all key servers. One that knows further evictions repeats them when it joins.",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    LOG_DIVERGED {
        code: "log_diverged",
        severity: Error,
        text: "the other key servers were restored from snapshots and lost committed changes; discarding the log and joining them",
        advice: "This key server repeats the evictions that it knows. [Apply the policy \
                 again](../how-to/backup-and-restore.md#after-a-restore).",
        cisco: "",
        kubernetes: "",
    }
    EVICTION_REPEATED {
        code: "eviction_repeated",
        severity: Warning,
        text: "repeating an eviction that the other key servers lost",
        advice: "The member may have had the group's keys since the others were restored.",
        cisco: "",
        kubernetes: "",
    }
    MACHINE_RESTORED {
        code: "machine_restored",
        severity: Warning,
        text: "this machine was restored from a snapshot or cloned; restarting",
        advice: "",
        cisco: "",
        kubernetes: "",
    }
    REKEY_UNCONFIRMED {
        code: "rekey_unconfirmed",
        severity: Warning,
        text: "members did not confirm a rekey and may still use the old keys",
        advice: "`silent` says how many. See [rekeys are not acknowledged](../how-to/runbooks/rekey-unacknowledged.md).",
        cisco: "",
        kubernetes: "",
    }
    SEND_FAILED {
        code: "send_failed",
        severity: Warning,
        text: "cannot send a datagram to a member",
        advice: "`error` says why. Check `ike.addresses`, the route to `remote` and the firewall of this host.",
        cisco: "",
        kubernetes: "",
    }
    MEMBER_AHEAD {
        code: "member_ahead",
        severity: Warning,
        text: "a member's time is ahead of this key server's: all members get the group's time in a rekey",
        advice: "The key server's machine stood still, or the member's clock is fast. See [packets outside of the window of \
                 pseudotime](../how-to/runbooks/pseudotime-drift.md).",
        cisco: "",
        kubernetes: "Event `RekeySent` of the group",
    }
    REGISTRATION_REFUSED {
        code: "registration_refused",
        severity: Info,
        text: "registration refused",
        advice: "`cause` says why: `group_not_found`, `identity`, `address`, `evicted`, `proposal`, `capabilities`, \
                 `encapsulation`, `anti_replay`, `rekey_transport`, `no_keys`, `too_often`, `no_quorum`, `sender_ids`, `full`, \
                 `timed_out` or `internal`. See [members are not registered](../how-to/runbooks/members-unregistered.md).",
        cisco: "`KS_BAD_ID` (`group_not_found`), `UNAUTHORIZED_IDENTITY` (`identity`), `UNAUTHORIZED_IPADDR` (`address`), \
                `KS_GM_REVOKED` (`evicted`), `KS_GM_REJECTS_SA_PAYLOAD` (`capabilities`)",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    AUTHENTICATED {
        code: "authenticated",
        severity: Info,
        text: "peer authenticated",
        advice: "An IKEv2 peer that asked for no group.",
        cisco: "",
        kubernetes: "",
    }
    AUTHENTICATION_FAILED {
        code: "authentication_failed",
        severity: Warning,
        text: "peer refused",
        advice: "`cause` says what is wrong with its certificate, its pre-shared key or its name. One a second is logged, all \
                 are counted; `left_out` says how many were not logged.",
        cisco: "`KS_HASH_FAIL`, `KS_UNAUTHORIZED`",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    REJECTED {
        code: "rejected",
        severity: Debug,
        text: "message rejected",
        advice: "Anybody can cause it with a single datagram. `getvpn_registration_rejected_total` counts by reason.",
        cisco: "",
        kubernetes: "",
    }
    POLICY_UNUSABLE {
        code: "policy_unusable",
        severity: Warning,
        text: "a member cannot use the group's policy",
        advice: "Its own log says why, with the same code.",
        cisco: "`KS_GM_REJECTS_SA_PAYLOAD`",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    MEMBER_LEFT {
        code: "member_left",
        severity: Info,
        text: "member leaves",
        advice: "It says so itself. For one whose pod is gone the operator does.",
        cisco: "`cgmGdoiKeyServerGmDeleted`",
        kubernetes: "",
    }
    CERTIFICATE_ENDED {
        code: "member_certificate_ended",
        severity: Warning,
        text: "the certificate of a member has ended and it did not register with another: it is excluded, and all keys are replaced",
        advice: "It may register again with a valid certificate. See [certificates](../how-to/certificates.md).",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    MEMBERS_REMOVED {
        code: "members_removed",
        severity: Info,
        text: "members removed",
        advice: "They left, were evicted, or did not acknowledge rekeys for too long.",
        cisco: "`cgmGdoiKeyServerGmDeleted`, `KS_NACK_GM_EJECT`; `KS_LAST_GM` when `getvpn_keyserver_members` falls to 0",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    REKEYED {
        code: "rekeyed",
        severity: Info,
        text: "rekey committed",
        advice: "`reason` says why keys changed, `members` to how many it is sent, `evicted` which members it excludes.",
        cisco: "`cgmGdoiKeyServerRekeyPushed`, `KS_SEND_UNICAST_REKEY`, `KS_SEND_MCAST_REKEY`; `KS_REKEY_TRANS_2_MULTI` and \
                `KS_REKEY_TRANS_2_UNI` with `reason` `Policy`",
        kubernetes: "Event `RekeySent` of the group",
    }
    REKEY_ACKNOWLEDGED {
        code: "rekey_acknowledged",
        severity: Debug,
        text: "rekey acknowledged",
        advice: "",
        cisco: "",
        kubernetes: "",
    }
    REKEY_DELIVERED {
        code: "rekey_delivered",
        severity: Info,
        text: "rekey delivered",
        advice: "`silent` members did not acknowledge it. See [members do not acknowledge \
                 rekeys](../how-to/runbooks/rekey-unacknowledged.md).",
        cisco: "",
        kubernetes: "Event `RekeyIncomplete` of the group when members are silent",
    }
    REKEY_PLAN_FAILED {
        code: "rekey_plan_failed",
        severity: Warning,
        text: "a rekey could not be planned; retrying",
        advice: "See [the next rekey is overdue](../how-to/runbooks/rekey-overdue.md).",
        cisco: "",
        kubernetes: "condition `KeysCurrent` of the group",
    }
    SIGNING_KEY_NEEDED {
        code: "signing_key_needed",
        severity: Info,
        text: "generating the signing key of a group",
        advice: "",
        cisco: "`cgmGdoiKeyServerNoRsaKeys`, `KS_NO_RSA_KEYS`",
        kubernetes: "condition `SigningKeyReady` of the group",
    }
    SIGNING_KEY_FAILED {
        code: "signing_key_failed",
        severity: Warning,
        text: "no signing key; retrying",
        advice: "Until there is one, the group has no keys and no member can register.",
        cisco: "`cgmGdoiKeyServerNoRsaKeys`, `KS_NO_RSA_KEYS`",
        kubernetes: "condition `SigningKeyReady` of the group",
    }
    ADMIN_REQUEST {
        code: "admin_request",
        severity: Info,
        text: "a client of the admin API asked for a change or for a key",
        advice: "`subject` and `peer` say who, `request` and `object` for what, `result` what became of it. See [who changed \
                 what](../how-to/administrators.md#who-changed-what).",
        cisco: "",
        kubernetes: "",
    }
    ROLE_CHANGED {
        code: "role_changed",
        severity: Info,
        text: "this key server has another role",
        advice: "If it changes again and again, look at the network between the key servers and at the latency of their \
                 volumes.",
        cisco: "`cgmGdoiKeyServerRoleChange`, `COOP_KS_TRANS_TO_PRI`",
        kubernetes: "Events `PrimaryElected`, `PrimaryMoved`, `QuorumLost` and `QuorumRestored` of the group",
    }
    PRIMARY_SILENT {
        code: "primary_silent",
        severity: Info,
        text: "nothing heard from the primary: asking it",
        advice: "The other key servers are asked too whether they hear it. An election follows when a majority does not.",
        cisco: "",
        kubernetes: "",
    }
    ELECTION {
        code: "election",
        severity: Info,
        text: "the primary is silent: election",
        advice: "`no_answer` names the key servers that did not answer, `hear_nothing_either` those that agree.",
        cisco: "`COOP_KS_ELECTION`",
        kubernetes: "Event `PrimaryElected` of the group",
    }
    PEER_REACHABLE {
        code: "peer_reachable",
        severity: Info,
        text: "connected to a key server",
        advice: "",
        cisco: "`cgmGdoiKeyServerPeerReachable`, `COOP_KS_REACH`",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    PEER_UNREACHABLE {
        code: "peer_unreachable",
        severity: Warning,
        text: "a key server cannot be reached",
        advice: "`why` says what stands in the way. See [one more lost key server ends the \
                 quorum](../how-to/runbooks/quorum-at-risk.md).",
        cisco: "`cgmGdoiKeyServerPeerUnreachable`, `COOP_KS_UNREACH`",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    CONNECTION_RENEWED {
        code: "connection_renewed",
        severity: Info,
        text: "renewed the connection to a key server",
        advice: "Another connection took its place while it still worked. See [certificates](../how-to/certificates.md).",
        cisco: "",
        kubernetes: "",
    }
    CONNECTION_NOT_RENEWED {
        code: "connection_not_renewed",
        severity: Warning,
        text: "the connection to a key server cannot be renewed yet; the old one stays in use until it ends",
        advice: "`why` says what stands in the way. After credentials were replaced it passes when every key server has \
                 them.",
        cisco: "",
        kubernetes: "",
    }
    PEER_UNAUTHORIZED {
        code: "peer_unauthorized",
        severity: Info,
        text: "refused a connection to the key servers' consensus",
        advice: "A client without a certificate of this set of key servers tried to join them. One a second is logged, all are \
                 counted; `left_out` says how many were not logged.",
        cisco: "`COOP_KS_UNAUTH`",
        kubernetes: "",
    }
    PEER_FOREIGN {
        code: "peer_foreign",
        severity: Warning,
        text: "refused a key server of another incarnation; it belongs to another formation or to a restored backup",
        advice: "Empty the data directory of the one that is wrong, and it joins again.",
        cisco: "`COOP_CONFIG_MISMATCH`",
        kubernetes: "condition `SigningKeyReady` of the group, reason `KeyServerMismatch`",
    }
    PEER_NOT_CONFIGURED {
        code: "peer_not_configured",
        severity: Warning,
        text: "a key server that the configuration does not name wants to take part, and is not taken in",
        advice: "If it belongs to them, name it in `cooperative.initialMembers` of the others. If you do not know it, the credentials of the key servers have leaked: issue new ones.",
        cisco: "`COOP_KS_UNAUTH`",
        kubernetes: "condition `SigningKeyReady` of the group, reason `KeyServerMismatch`",
    }
    REFUSED_BY_PEER {
        code: "refused_by_peer",
        severity: Warning,
        text: "a key server refuses to work with this one",
        advice: "`refusal` says why.",
        cisco: "`COOP_CONFIG_MISMATCH`",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    NOT_COOPERATING {
        code: "not_cooperating",
        severity: Info,
        text: "this key server does not work with the others",
        advice: "`what` says what it waits for. See [the key servers have no primary](../how-to/runbooks/no-primary.md).",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    COOPERATION_CHANGED {
        code: "cooperation_changed",
        severity: Info,
        text: "the primary changes who works together or who votes",
        advice: "`step` says how.",
        cisco: "`COOP_KS_ADD`, `COOP_KS_REMOVE`",
        kubernetes: "`status.keyServers.peers` of the group",
    }
    VOLUME_NEARLY_FULL {
        code: "volume_nearly_full",
        severity: Warning,
        text: "the volume with the data directory is nearly full",
        advice: "Make room or enlarge it. A key server that cannot write ends, and goes on when it can.",
        cisco: "",
        kubernetes: "",
    }
    STORE_FAILED {
        code: "store_failed",
        severity: Error,
        text: "the store cannot go on",
        advice: "The key server ends and starts again. Look at its volume: is it full, or gone?",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
}
