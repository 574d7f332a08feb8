//! Catalogue of the events that a group member logs.

use gm_core::member::MemberEventKind;
use runtime::message::Message;
use runtime::message::Severity::{Debug, Error, Info, Warning};

/// Returns the log message for a membership event.
pub(crate) fn message_for_event(event: &MemberEventKind) -> &'static Message {
    match event {
        MemberEventKind::RegistrationStarted { .. } => &REGISTRATION_STARTED,
        MemberEventKind::Registered { .. } => &REGISTERED,
        MemberEventKind::RegistrationFailed { .. } => &REGISTRATION_FAILED,
        MemberEventKind::RegistrationLost { .. } => &REGISTRATION_LOST,
        MemberEventKind::Waiting { .. } => &REGISTRATION_WAITING,
        MemberEventKind::RegistrationDue { .. } => &REGISTRATION_DUE,
        MemberEventKind::RekeyAccepted { .. } => &REKEY_ACCEPTED,
        MemberEventKind::DuplicateRekey => &REKEY_REPEATED,
        MemberEventKind::RekeyRejected { .. } => &REKEY_REFUSED,
        MemberEventKind::Excluded => &EXCLUDED,
        MemberEventKind::PolicyUnusable { .. } => &POLICY_UNUSABLE,
        MemberEventKind::AttributesIgnored { .. } => &ATTRIBUTES_IGNORED,
        MemberEventKind::VolumeNearlyUsed { .. } => &VOLUME_NEARLY_USED,
        MemberEventKind::KeysExpired => &KEYS_EXPIRED,
        MemberEventKind::Left => &LEFT,
    }
}

runtime::messages! {
    REGISTRATION_STARTED {
        code: "registration_started",
        severity: Info,
        text: "registering",
        advice: "The fields `key_server`, `reason` and `protocol` describe the attempt.",
        cisco: "`cgmGdoiGmRegister`, `GM_REGSTER`",
        kubernetes: "",
    }
    REGISTERED {
        code: "registered",
        severity: Info,
        text: "registered",
        advice: "",
        cisco: "`cgmGdoiGmRegistrationComplete`, `GM_REGS_COMPL`",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    REGISTRATION_FAILED {
        code: "registration_failed",
        severity: Warning,
        text: "registration failed",
        advice: "`cause` gives the reason. The member's current keys and policy stay active. See \
                 [members are not registered](../how-to/runbooks/index.md#members-not-registered).",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    REGISTRATION_LOST {
        code: "registration_lost",
        severity: Warning,
        text: "the key servers do not know this registration, or this member missed a rekey; registering again",
        advice: "This is expected once after the key servers were restored or lost their volumes. If it follows every rekey, \
                 [rekeys do not reach this member](../how-to/runbooks/index.md#rekeys-not-acknowledged).",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    SEND_FAILED {
        code: "send_failed",
        severity: Warning,
        text: "cannot send a datagram to a key server",
        advice: "`error` gives the reason. Check the route to `remote` and the firewall of this host.",
        cisco: "",
        kubernetes: "",
    }
    REGISTRATION_WAITING {
        code: "registration_waiting",
        severity: Info,
        text: "waiting to register",
        advice: "Registration failed with every key server. The member retries after `wait_seconds`.",
        cisco: "",
        kubernetes: "Event `NotRegistered` of the pod",
    }
    REGISTRATION_DUE {
        code: "registration_due",
        severity: Info,
        text: "registration due",
        advice: "`reason` gives the trigger: a key is about to expire and no rekey arrived \
                 (`traffic_key_expiry`, `rekey_key_expiry`), or for example `unknown_spi`, \
                 `time_skew`, `address_changed`, `excluded`, `administrator`.",
        cisco: "`cgmGdoiGmReRegister`, `GM_RE_REGISTER`; `GM_CLEAR_REGISTER` (`administrator`)",
        kubernetes: "",
    }
    REKEY_ACCEPTED {
        code: "rekey_accepted",
        severity: Info,
        text: "rekey accepted",
        advice: "`age_milliseconds` is the time since the key server sent the rekey. A late rekey \
                 is accepted, and its lifetimes count from when it was sent.",
        cisco: "`cgmGdoiGmRekeyReceived`, `GM_RECV_REKEY`; `GM_CONV_SA_DUPLEX` when the group \
                leaves receive-only mode",
        kubernetes: "condition `PolicyInSync` of the GroupMember",
    }
    REKEY_REPEATED {
        code: "rekey_repeated",
        severity: Debug,
        text: "duplicate rekey received",
        advice: "",
        cisco: "",
        kubernetes: "",
    }
    REKEY_REFUSED {
        code: "rekey_refused",
        severity: Warning,
        text: "rekey refused",
        advice: "`label` gives the reason: `replayed` (`cause` has the received message number \
                 and the lowest acceptable number), `signature`, `integrity`, `unknown_spi`, \
                 `content` and others. All rejections are counted, but only one per second is \
                 logged for each `label`; `left_out` is the number of suppressed lines. A member \
                 that misses a rekey registers again before its keys expire.",
        cisco: "`cgmGdoiGmRekeyFailure`, `GDOI_REKEY_FAILURE`; `GDOI_REKEY_SEQ_FAILURE` (`replayed`), `UNEXPECTED_SIGKEY` \
                (`signature`), `GM_HASH_FAIL` (`integrity`), `PSEUDO_TIME_TOO_OLD` (`too_old`)",
        kubernetes: "condition `PolicyInSync` of the GroupMember",
    }
    EXCLUDED {
        code: "excluded",
        severity: Warning,
        text: "excluded from the group",
        advice: "The member was evicted, or was unresponsive for too long. It registers again, and is rejected if it was evicted.",
        cisco: "`GM_RECV_DELETE`",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    POLICY_UNUSABLE {
        code: "policy_unusable",
        severity: Error,
        text: "the group's policy cannot be used by this member",
        advice: "`cause` gives the reason. Check whether the member runs an older version than \
                 the key servers. For GDOI see [what the group must \
                 use](../how-to/gdoi-key-servers.md#what-the-group-must-use).",
        cisco: "`GM_REJECTING_SA_PAYLOAD`",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    ATTRIBUTES_IGNORED {
        code: "attributes_ignored",
        severity: Info,
        text: "private attributes of the rekey policy are ignored",
        advice: "A GDOI key server sent the attributes listed in `numbers`. If it removes the \
                 member for not acknowledging rekeys, configure it to request RFC 8263 \
                 acknowledgements.",
        cisco: "",
        kubernetes: "",
    }
    VOLUME_NEARLY_USED {
        code: "volume_nearly_used",
        severity: Info,
        text: "a traffic key has nearly reached its volume lifetime",
        advice: "The group gets its next key early. If this happens often, raise `lifetimeKilobytes` of the SecurityAssociation.",
        cisco: "",
        kubernetes: "",
    }
    KEYS_EXPIRED {
        code: "keys_expired",
        severity: Warning,
        text: "all outbound traffic keys have expired: protected traffic is dropped",
        advice: "See [members are not registered](../how-to/runbooks/index.md#members-not-registered).",
        cisco: "no SA for matched traffic",
        kubernetes: "condition `Registered` of the GroupMember, Event `NotRegistered` of the pod",
    }
    LEFT {
        code: "left",
        severity: Info,
        text: "left the group",
        advice: "",
        cisco: "`GM_UNREGISTER`",
        kubernetes: "",
    }
    PACKETS_DROPPED {
        code: "packets_dropped",
        severity: Warning,
        text: "packets were dropped",
        advice: "`reason` matches the label of `getvpn_member_drops_total`, and `packets` is the \
                 count since the previous line. At most one line per minute is logged for each \
                 reason. See [many replayed packets](../how-to/runbooks/index.md#many-replayed-packets) for \
                 `replayed`, [packets outside the pseudotime \
                 window](../how-to/runbooks/index.md#packets-outside-of-the-time-window) for `outside_time_window`.",
        cisco: "`PKT_REPLAY_ERR` (`replayed`), `TIMEBASED_REPLAY_FAILED` (`outside_time_window`), no SA for matched traffic \
                (`no_security_association`)",
        kubernetes: "",
    }
    SOURCE_NOT_COVERED {
        code: "source_not_covered",
        severity: Warning,
        text: "packets are not encrypted: their destination matches a permit rule but their source does not",
        advice: "If the packets are source-NATed before they reach this member, permit the \
                 translated addresses. If they may stay unencrypted, add a deny rule.",
        cisco: "",
        kubernetes: "",
    }
    HOST_REMOVED {
        code: "host_removed",
        severity: Warning,
        text: "this host was removed from its group, and has deleted its credentials and firewall rules",
        advice: "To add it again, run `kubectl getvpn member add`.",
        cisco: "",
        kubernetes: "",
    }
    HOST_MISCONFIGURED {
        code: "host_misconfigured",
        severity: Warning,
        text: "this gateway or VM encrypts nothing, or would not register after a boot",
        advice: "The field `warning` gives the cause and the remedy. `gm-sidecar status` repeats it.",
        cisco: "",
        kubernetes: "",
    }
    TUN_DEVICE_VISIBLE {
        code: "tun_device_visible",
        severity: Warning,
        text: "this kernel cannot redirect packets; applications see members' packets on the TUN device",
        advice: "Programs that bind to an interface or send multicast then miss encrypted traffic. \
                 The redirect requires Linux 5.16 or later with `CONFIG_NETFILTER_EGRESS`, \
                 `CONFIG_IP_ROUTE_CLASSID`, and the modules `nft_fwd_netdev`, `sch_ingress`, \
                 `cls_u32` and `act_mirred`.",
        cisco: "",
        kubernetes: "",
    }
    PACKET_SOCKETS_OPEN {
        code: "packet_sockets_open",
        severity: Warning,
        text: "this kernel cannot filter packet sockets; containers with NET_RAW can bypass the firewall rules",
        advice: "Filtering requires Linux 5.16 or later with `CONFIG_NETFILTER_EGRESS` and \
                 `CONFIG_IP_ROUTE_CLASSID`. Alternatively, drop the capability, as Pod Security \
                 `restricted` requires.",
        cisco: "",
        kubernetes: "",
    }
    CANNOT_ANNOUNCE {
        code: "cannot_announce",
        severity: Error,
        text: "cannot open a raw socket to announce flows",
        advice: "The member needs `CAP_NET_RAW`. A sidecar gets it if its pod is created after the \
                 group's `flowAnnouncements` was set, so restart the pod.",
        cisco: "",
        kubernetes: "",
    }
    OTHER_TUNNELS {
        code: "other_tunnels",
        severity: Warning,
        text: "this host has other tunnels; their traffic on protected interfaces is dropped \
               until a key server admits this member",
        advice: "`devices` lists the tunnels. If they must work before registration, add their \
                 outer port or protocol to `allowClear`. Also add it to `bypass` if their packets \
                 should never be encrypted.",
        cisco: "",
        kubernetes: "",
    }
    FIREWALL_MODIFIED {
        code: "guard_altered",
        severity: Warning,
        text: "another program changed the firewall rules; restoring them",
        advice: "Find the process or administrator that modifies nftables. See [protected traffic \
                 arrives or would leave unencrypted](../how-to/runbooks/index.md#unencrypted-traffic-was-blocked).",
        cisco: "",
        kubernetes: "",
    }
    FIREWALL_FAILED {
        code: "guard_failed",
        severity: Error,
        text: "the firewall rules could not be changed; the old ones stay active",
        advice: "`error` is the kernel's error. The member is not ready until the update succeeds.",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    ROUTES_FAILED {
        code: "routes_failed",
        severity: Error,
        text: "routes could not be changed; protected traffic may be dropped",
        advice: "`error` is the kernel's error. The member is not ready until the update succeeds.",
        cisco: "",
        kubernetes: "condition `Registered` of the GroupMember",
    }
    NODE_THREAD_FAILED {
        code: "node_thread_failed",
        severity: Error,
        text: "a main thread of the node agent failed; exiting",
        advice: "The kubelet restarts the agent. Until then, protected traffic of the node's pods is dropped.",
        cisco: "",
        kubernetes: "",
    }
    POD_CUT_OFF {
        code: "pod_cut_off",
        severity: Warning,
        text: "the pod's own routes or firewall cut it off from other members",
        advice: "Change the rule that `cause` names, or take the pod out of its group.",
        cisco: "",
        kubernetes: "",
    }
    POD_RELEASED {
        code: "pod_released",
        severity: Warning,
        text: "encryption was turned off for a running pod",
        advice: "This is the result of `kubectl getvpn unprotect --now`. Finish with `kubectl getvpn unprotect` once the operator runs.",
        cisco: "",
        kubernetes: "",
    }
    FEED_NOT_SAVED {
        code: "feed_not_saved",
        severity: Warning,
        text: "cannot save the feed; a restart of the member will need the operator",
        advice: "The snapshots of all of a sidecar's groups must fit in 2 MiB. Node agents have room for larger ones.",
        cisco: "",
        kubernetes: "",
    }
    ENDPOINTS_SKIPPED {
        code: "endpoints_skipped",
        severity: Warning,
        text: "Service endpoints do not respond while the feed is stale; skipping them",
        advice: "Restore the operator, which tells sidecars about changed endpoints.",
        cisco: "",
        kubernetes: "",
    }
    NODE_TAKEOVER_BLOCKED {
        code: "node_takeover_blocked",
        severity: Warning,
        text: "the node agent does not take over its node, so a previous agent keeps the members; retrying",
        advice: "Fix the cause in `error`, or roll the DaemonSet back. The rollout waits meanwhile.",
        cisco: "",
        kubernetes: "",
    }
    NODE_MEMBER_HUNG {
        code: "node_member_hung",
        severity: Warning,
        text: "a pod's member does not respond; killing it",
        advice: "If this repeats, check whether the node agent gets enough CPU.",
        cisco: "",
        kubernetes: "",
    }
    NODE_WORKER_FAILED {
        code: "node_worker_failed",
        severity: Warning,
        text: "the node agent's worker process has exited or hangs; starting another",
        advice: "The members keep running. If this repeats, check the agent's CPU and memory, and the lines before this one.",
        cisco: "",
        kubernetes: "",
    }
    NODE_API_FAILED {
        code: "node_api_failed",
        severity: Warning,
        text: "a request of the node agent to the API server failed; retrying",
        advice: "The agent needs the API server only for `unprotect --now`, and for Services while the operator is down.",
        cisco: "",
        kubernetes: "",
    }
    NODE_SUCCESSOR_LOST {
        code: "node_successor_lost",
        severity: Warning,
        text: "the node agent that replaced this one is gone; restarting",
        advice: "This is expected when an upgrade is rolled back before it completes.",
        cisco: "",
        kubernetes: "",
    }
    NODE_ACCEPT_FAILED {
        code: "node_accept_failed",
        severity: Warning,
        text: "the node agent cannot accept a connection; retrying",
        advice: "Check the agent's limits on open files and processes.",
        cisco: "",
        kubernetes: "",
    }
    NODE_CLIENTS_NOT_TAGGED {
        code: "node_clients_not_tagged",
        severity: Warning,
        text: "the node agent cannot write the rules that tell kubelet probes from other clients",
        advice: "Clients of node ports then pass `outsiders: Deny` on ports that have a probe. See `error`.",
        cisco: "",
        kubernetes: "",
    }
    NODE_FILE_FAILED {
        code: "node_file_failed",
        severity: Warning,
        text: "the node agent cannot read or delete a file",
        advice: "See `path` and `error`. If a `sandbox.json` is invalid, restart its pod.",
        cisco: "",
        kubernetes: "",
    }
    NODE_PLUGIN_INSTALL_FAILED {
        code: "node_plugin_install_failed",
        severity: Warning,
        text: "cannot install the CNI plugin",
        advice: "The node agent is not ready. See `error` and the [requirements](../guide/requirements.md#node-agents).",
        cisco: "",
        kubernetes: "",
    }
    NODE_SANDBOX_FAILED {
        code: "node_sandbox_failed",
        severity: Error,
        text: "cannot enter a pod's network namespace or drop privileges there",
        advice: "The pod has no member. Restart the pod if it still exists.",
        cisco: "",
        kubernetes: "",
    }
    NODE_MEMBER_START_FAILED {
        code: "node_member_start_failed",
        severity: Error,
        text: "cannot start a pod's member",
        advice: "See `error`, and check the agent's limits on memory and processes.",
        cisco: "",
        kubernetes: "",
    }
    NODE_MEMBER_EXITED {
        code: "node_member_exited",
        severity: Warning,
        text: "a pod's member exited; restarting it",
        advice: "`kubectl getvpn logs POD` shows the cause. Protected traffic is dropped until the member has keys again.",
        cisco: "",
        kubernetes: "",
    }
    NODE_MEMBER_STOP_FAILED {
        code: "node_member_stop_failed",
        severity: Warning,
        text: "cannot stop a pod's member cleanly",
        advice: "If its process is still running, restart the node agent.",
        cisco: "",
        kubernetes: "",
    }
    NODE_CPU_WEIGHT_FAILED {
        code: "node_cpu_weight_failed",
        severity: Warning,
        text: "cannot give members the CPU weight of their pods; encryption may be slow on a busy node",
        advice: "Let the agent write to the node's cgroups, or set `nodeAgent.fixedCpuWeight` and raise the agent's CPU request.",
        cisco: "",
        kubernetes: "",
    }
    NODE_SYNC_FAILED {
        code: "node_sync_failed",
        severity: Warning,
        text: "cannot update the group membership of running pods; retrying",
        advice: "`error` names the pod, or shows why the request to the operator failed.",
        cisco: "",
        kubernetes: "",
    }
    NODE_UNINSTALL_CHECK_FAILED {
        code: "node_uninstall_check_failed",
        severity: Warning,
        text: "cannot check whether getvpn was uninstalled; leaving the CNI plugin installed",
        advice: "If you uninstalled getvpn, [remove the plugin](../how-to/own-resources.md#remove-the-node-agents) from this node.",
        cisco: "",
        kubernetes: "",
    }
}
