//! Catalog of the key server's log messages.

use gikev2::responder::RejectReason;
use keyserver_core::audit::AuditEvent;
use runtime::message::Message;
use runtime::message::Severity::{Debug, Error, Info, Warning};

/// Returns the log message for an audit event from `keyserver-core`.
pub(crate) fn message_for_audit_event(event: &AuditEvent) -> &'static Message {
    match event {
        AuditEvent::Registered { .. } => &REGISTERED,
        AuditEvent::RegisteredWithoutQuorum { .. } => &REGISTERED_WITHOUT_QUORUM,
        AuditEvent::QuorumLost => &QUORUM_LOST,
        AuditEvent::QuorumRestored { .. } => &QUORUM_RESTORED,
        AuditEvent::Suspended { .. } => &HOST_SUSPENDED,
        AuditEvent::KeysReset { .. } => &KEYS_RESET,
        AuditEvent::EvictionReapplied { .. } => &EVICTION_REPEATED,
        AuditEvent::MemberAhead { .. } => &MEMBER_AHEAD,
        AuditEvent::RegistrationDenied { .. } => &REGISTRATION_REFUSED,
        AuditEvent::Authenticated { .. } => &AUTHENTICATED,
        AuditEvent::Rejected { reason: RejectReason::Authentication(_), .. } => {
            &AUTHENTICATION_FAILED
        }
        AuditEvent::RejectedGdoi {
            reason:
                gdoi::responder::RejectReason::Authentication
                | gdoi::responder::RejectReason::Certificate(_),
            ..
        } => &AUTHENTICATION_FAILED,
        AuditEvent::Rejected { .. } | AuditEvent::RejectedGdoi { .. } => &REJECTED,
        AuditEvent::Left { policy_unusable: true, .. } => &POLICY_UNUSABLE,
        AuditEvent::Left { .. } => &MEMBER_LEFT,
        AuditEvent::CertificateExpired { .. } => &CERTIFICATE_EXPIRED,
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
        text: "member registered without a quorum; it will re-register once the quorum is restored",
        advice: "The member has the existing traffic keys and receives no rekeys until the quorum is restored.",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    QUORUM_LOST {
        code: "quorum_lost",
        severity: Warning,
        text: "quorum lost: no new keys are created, and members register with the existing keys until these expire",
        advice: "See [the key servers have no primary](../how-to/runbooks/index.md#no-primary-key-server).",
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
    HOST_SUSPENDED {
        code: "stood_still",
        severity: Warning,
        text: "this machine was suspended or its clock jumped forward: the primary replaces all keys and sends members the group's time",
        advice: "A virtual machine is suspended while it is saved, copied or moved. See [packets \
                 outside of the window of pseudotime](../how-to/runbooks/index.md#packets-outside-of-the-time-window).",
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
        advice: "Start all key servers. A key server that has recorded additional evictions repeats them when it joins.",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    LOG_DIVERGED {
        code: "log_diverged",
        severity: Error,
        text: "the other key servers were restored from snapshots and lost committed changes; discarding the log and joining them",
        advice: "This key server repeats the evictions that it has recorded. [Apply the policy \
                 again](../how-to/backup-and-restore.md#after-a-restore).",
        cisco: "",
        kubernetes: "",
    }
    EVICTION_REPEATED {
        code: "eviction_repeated",
        severity: Warning,
        text: "repeating an eviction that the other key servers lost",
        advice: "The member may have had the group's keys since the other key servers were restored.",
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
        advice: "`silent` is the number of members that did not confirm. See [rekeys are not acknowledged](../how-to/runbooks/index.md#rekeys-not-acknowledged).",
        cisco: "",
        kubernetes: "",
    }
    SEND_FAILED {
        code: "send_failed",
        severity: Warning,
        text: "cannot send a datagram to a member",
        advice: "`error` gives the cause. Check `ike.addresses`, the route to `remote` and the firewall of this host.",
        cisco: "",
        kubernetes: "",
    }
    MEMBER_AHEAD {
        code: "member_ahead",
        severity: Warning,
        text: "a member's time is ahead of this key server's: all members get the group's time in a rekey",
        advice: "The key server's machine was suspended, or the member's clock is fast. See \
                 [packets outside of the window of \
                 pseudotime](../how-to/runbooks/index.md#packets-outside-of-the-time-window).",
        cisco: "",
        kubernetes: "Event `RekeySent` of the group",
    }
    REGISTRATION_REFUSED {
        code: "registration_refused",
        severity: Info,
        text: "registration refused",
        advice: "`cause` is one of `group_not_found`, `identity`, `address`, `evicted`, \
                 `proposal`, `capabilities`, `encapsulation`, `anti_replay`, `rekey_transport`, \
                 `no_keys`, `too_often`, `no_quorum`, `sender_ids`, `full`, `timed_out` or \
                 `internal`. See [members are not \
                 registered](../how-to/runbooks/index.md#members-not-registered).",
        cisco: "`KS_BAD_ID` (`group_not_found`), `UNAUTHORIZED_IDENTITY` (`identity`), `UNAUTHORIZED_IPADDR` (`address`), \
                `KS_GM_REVOKED` (`evicted`), `KS_GM_REJECTS_SA_PAYLOAD` (`capabilities`)",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    AUTHENTICATED {
        code: "authenticated",
        severity: Info,
        text: "peer authenticated",
        advice: "An IKEv2 peer authenticated without requesting a group.",
        cisco: "",
        kubernetes: "",
    }
    AUTHENTICATION_FAILED {
        code: "authentication_failed",
        severity: Warning,
        text: "peer refused",
        advice: "`cause` describes the problem with the peer's certificate, pre-shared key or \
                 identity. Every failure is counted, but at most one per second is logged; \
                 `left_out` is the number suppressed.",
        cisco: "`KS_HASH_FAIL`, `KS_UNAUTHORIZED`",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    REJECTED {
        code: "rejected",
        severity: Debug,
        text: "message rejected",
        advice: "Any host can trigger this with a single datagram. `getvpn_registration_rejected_total` counts rejections by reason.",
        cisco: "",
        kubernetes: "",
    }
    POLICY_UNUSABLE {
        code: "policy_unusable",
        severity: Warning,
        text: "a member cannot use the group's policy",
        advice: "The member logs the cause under the same code.",
        cisco: "`KS_GM_REJECTS_SA_PAYLOAD`",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    MEMBER_LEFT {
        code: "member_left",
        severity: Info,
        text: "member leaves",
        advice: "The member reported its departure, or the operator did because the member's pod is gone.",
        cisco: "`cgmGdoiKeyServerGmDeleted`",
        kubernetes: "",
    }
    CERTIFICATE_EXPIRED {
        code: "member_certificate_ended",
        severity: Warning,
        text: "a member's certificate expired before it registered with a new one; excluding the member and replacing all keys",
        advice: "The member may register again with a valid certificate. See [certificates](../how-to/certificates.md).",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    MEMBERS_REMOVED {
        code: "members_removed",
        severity: Info,
        text: "members removed",
        advice: "The members left, were evicted, or did not acknowledge rekeys for too long.",
        cisco: "`cgmGdoiKeyServerGmDeleted`, `KS_NACK_GM_EJECT`; `KS_LAST_GM` when `getvpn_keyserver_members` falls to 0",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    REKEYED {
        code: "rekeyed",
        severity: Info,
        text: "rekey committed",
        advice: "`reason` is the cause of the rekey, `members` the number of recipients, and `evicted` the members that it excludes.",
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
        advice: "`silent` is the number of members that did not acknowledge the rekey. See \
                 [members do not acknowledge rekeys](../how-to/runbooks/index.md#rekeys-not-acknowledged).",
        cisco: "",
        kubernetes: "Event `RekeyIncomplete` of the group when members are silent",
    }
    REKEY_PLAN_FAILED {
        code: "rekey_plan_failed",
        severity: Warning,
        text: "a rekey could not be planned; retrying",
        advice: "See [the next rekey is overdue](../how-to/runbooks/index.md#rekey-overdue).",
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
        text: "cannot generate the signing key; retrying",
        advice: "Until it has a signing key, the group has no keys and no member can register.",
        cisco: "`cgmGdoiKeyServerNoRsaKeys`, `KS_NO_RSA_KEYS`",
        kubernetes: "condition `SigningKeyReady` of the group",
    }
    ADMIN_REQUEST {
        code: "admin_request",
        severity: Info,
        text: "admin API client requested a change or a key export",
        advice: "`subject` and `peer` identify the client, `request` and `object` the operation, \
                 and `result` its outcome. See [who changed \
                 what](../how-to/administrators.md#who-changed-what).",
        cisco: "",
        kubernetes: "",
    }
    ROLE_CHANGED {
        code: "role_changed",
        severity: Info,
        text: "key server role changed",
        advice: "If the role changes repeatedly, check the network between the key servers and \
                 the latency of their volumes.",
        cisco: "`cgmGdoiKeyServerRoleChange`, `COOP_KS_TRANS_TO_PRI`",
        kubernetes: "Events `PrimaryElected`, `PrimaryMoved`, `QuorumLost` and `QuorumRestored` of the group",
    }
    PRIMARY_SILENT {
        code: "primary_silent",
        severity: Info,
        text: "no heartbeat from the primary; probing it",
        advice: "The other key servers are also asked whether they receive its heartbeats. An election follows when a majority does not.",
        cisco: "",
        kubernetes: "",
    }
    ELECTION {
        code: "election",
        severity: Info,
        text: "the primary is not responding; starting an election",
        advice: "`no_answer` names the key servers that did not respond. `hear_nothing_either` names the key servers that also receive no heartbeats.",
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
        advice: "`why` gives the cause. See [one more lost key server ends the \
                 quorum](../how-to/runbooks/index.md#quorum-at-risk).",
        cisco: "`cgmGdoiKeyServerPeerUnreachable`, `COOP_KS_UNREACH`",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    CONNECTION_RENEWED {
        code: "connection_renewed",
        severity: Info,
        text: "renewed the connection to a key server",
        advice: "The old connection was replaced before it expired. See [certificates](../how-to/certificates.md).",
        cisco: "",
        kubernetes: "",
    }
    CONNECTION_NOT_RENEWED {
        code: "connection_not_renewed",
        severity: Warning,
        text: "the connection to a key server cannot be renewed yet; the old one stays in use until it expires",
        advice: "`why` gives the cause. After a credential rotation, this resolves once every key \
                 server has the new credentials.",
        cisco: "",
        kubernetes: "",
    }
    PEER_UNAUTHORIZED {
        code: "peer_unauthorized",
        severity: Info,
        text: "rejected an unauthorized Raft connection",
        advice: "A client without a key server certificate for this cluster tried to connect. \
                 Every attempt is counted, but at most one per second is logged; `left_out` is the \
                 number suppressed.",
        cisco: "`COOP_KS_UNAUTH`",
        kubernetes: "",
    }
    PEER_FOREIGN {
        code: "peer_foreign",
        severity: Warning,
        text: "rejected a key server of another incarnation; its state comes from a different Raft cluster or a restored backup",
        advice: "Empty the data directory of the key server with the wrong state so that it can rejoin.",
        cisco: "`COOP_CONFIG_MISMATCH`",
        kubernetes: "condition `SigningKeyReady` of the group, reason `KeyServerMismatch`",
    }
    PEER_NOT_CONFIGURED {
        code: "peer_not_configured",
        severity: Warning,
        text: "rejected a join request from a key server that is not in the configuration",
        advice: "If the key server is yours, add it to `cooperative.initialMembers` on the other key servers. If you do not know it, the credentials of the key servers have leaked: issue new ones.",
        cisco: "`COOP_KS_UNAUTH`",
        kubernetes: "condition `SigningKeyReady` of the group, reason `KeyServerMismatch`",
    }
    REJECTED_BY_PEER {
        code: "refused_by_peer",
        severity: Warning,
        text: "a peer rejected this key server",
        advice: "`refusal` gives the reason.",
        cisco: "`COOP_CONFIG_MISMATCH`",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    MAJORITY_LOST {
        code: "majority_lost",
        severity: Error,
        text: "a majority of the key servers has lost its data, so no primary can be elected; run `kubectl getvpn recover GROUP`, or \
               `kubectl-getvpn site recover` outside of Kubernetes",
        advice: "Keep the data of this key server, and [recover the others from it](../how-to/backup-and-restore.md#recover-from-one-key-server).",
        cisco: "",
        kubernetes: "",
    }
    RECOVERY_STARTED {
        code: "recovery_started",
        severity: Warning,
        text: "an administrator requested a recovery; restarting as the only voter",
        advice: "The key server replaces all keys and adds the other key servers. [Check the latest evictions](../how-to/backup-and-restore.md#after-a-restore).",
        cisco: "",
        kubernetes: "",
    }
    WAITING_FOR_CLUSTER {
        code: "not_cooperating",
        severity: Info,
        text: "this key server is waiting for the Raft cluster",
        advice: "`what` describes what the key server is waiting for. See [the key servers have no primary](../how-to/runbooks/index.md#no-primary-key-server).",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
    MEMBERSHIP_CHANGED {
        code: "cooperation_changed",
        severity: Info,
        text: "changing the Raft membership",
        advice: "`step` describes the change.",
        cisco: "`COOP_KS_ADD`, `COOP_KS_REMOVE`",
        kubernetes: "`status.keyServers.peers` of the group",
    }
    VOLUME_NEARLY_FULL {
        code: "volume_nearly_full",
        severity: Warning,
        text: "the volume with the data directory is nearly full",
        advice: "Free up space or enlarge the volume. A key server that cannot write exits, and resumes once it can write again.",
        cisco: "",
        kubernetes: "",
    }
    STORE_FAILED {
        code: "store_failed",
        severity: Error,
        text: "fatal storage error",
        advice: "The key server exits and restarts. Check whether its volume is full or missing.",
        cisco: "",
        kubernetes: "condition `KeyServersAvailable` of the group",
    }
}
