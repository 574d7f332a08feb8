//! What each reason for which a member drops packets means to a user.

use crds::feed::{DroppedFlow, FlowDirection};

use Level::{Fault, Intended, Transient};

/// Number of packets from which a flow is failing, and has not just hit a moment of change.
const MIN_FAILING_PACKETS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Normal for a moment, or the same without getvpn.
    Transient,
    /// The configuration asks for it.
    Intended,
    /// Traffic fails that would work without getvpn.
    Fault,
}

#[derive(Debug)]
pub struct DropKind {
    /// The label in the member's metrics and status.
    pub label: &'static str,
    pub level: Level,
    pub summary: &'static str,
    pub remedy: &'static str,
}

impl DropKind {
    pub fn find(label: &str) -> Option<&'static Self> {
        DROP_KINDS.iter().find(|kind| kind.label == label)
    }
}

/// Returns the kind of a flow that the member's own traffic keeps failing on.
pub fn find_outbound_fault(flow: &DroppedFlow) -> Option<&'static DropKind> {
    let is_failing =
        flow.direction == FlowDirection::Outbound && flow.packets >= MIN_FAILING_PACKETS;
    DropKind::find(&flow.reason).filter(|kind| is_failing && kind.level == Fault)
}

const fn kind(
    label: &'static str,
    level: Level,
    summary: &'static str,
    remedy: &'static str,
) -> DropKind {
    DropKind { label, level, summary, remedy }
}

#[rustfmt::skip]
pub const DROP_KINDS: &[DropKind] = &[
    kind("closed_outbound", Transient, "not registered yet",
        "the member blocks traffic until it has keys for all of its groups; if the flow is needed to register, add it to `failClosed.allowClear`"),
    kind("closed_inbound", Transient, "not registered yet",
        "the member blocks traffic until it has keys for all of its groups; if the flow is needed to register, add it to `failClosed.allowClear`"),
    kind("clear_outbound", Fault, "would have left unencrypted",
        "see docs/how-to/runbooks/index.md#unencrypted-traffic-was-blocked"),
    kind("clear_inbound", Fault, "arrived unencrypted",
        "see docs/how-to/runbooks/index.md#unencrypted-traffic-was-blocked"),
    kind("routing_loop", Fault, "ESP was routed into the TUN device",
        "remove the route whose next hop is behind the TUN device"),
    kind("undeclared_source", Fault, "source address not declared",
        "add the address to `spec.host.addresses` of the GroupMember"),
    kind("network_policy_ingress", Intended, "NetworkPolicy",
        "no NetworkPolicy allows this traffic into the pod; if it is needed, add an ingress rule: see docs/guide/policies.md"),
    kind("network_policy_egress", Intended, "NetworkPolicy",
        "no NetworkPolicy allows this traffic out of the pod; if it is needed, add an egress rule: see docs/guide/policies.md"),
    kind("not_announced", Intended, "not admitted by the network",
        "the flow's announcement did not arrive, usually because a policy of the network denies the flow: see docs/guide/policies.md"),
    kind("protocol_not_allowed", Intended, "protocol cannot be announced",
        "if the protocol is needed, add it to the group's `flowAnnouncements.allowedProtocols`"),
    kind("outsider", Intended, "not a member; refused",
        "`outsiders: Deny` refuses the client; if it is needed, protect it or add a bypass: see docs/guide/exceptions.md"),
    kind("plaintext_forbidden", Intended, "would not be encrypted; forbidden",
        "`outgoingPlaintext` drops the flow; if it is needed, protect its server or add the exception that `kubectl getvpn exposure --if-strict` prints"),
    kind("reserved_port_outbound", Intended, "reserved port",
        "use another port: see docs/reference/pods.md"),
    kind("reserved_port_inbound", Intended, "reserved port",
        "use another port: see docs/reference/pods.md"),
    kind("packet_socket", Intended, "written to a packet socket",
        "such frames would bypass encryption; use an IP socket, or keep the pod out of the group"),
    kind("untranslated_service", Fault, "Service address not translated in the pod",
        "the node would send the packets to a member unencrypted; open the connection again, and check that the operator is running"),
    kind("blocked_service", Fault, "Service cannot be reached encrypted",
        "its endpoints belong to another group, or the pod cannot translate it; pods that call each other need the same group: check with `kubectl getvpn explain`"),
    kind("unknown_service", Transient, "no such Service",
        "no Service has this cluster IP, or the member has not heard of it yet; check the address, and that the operator is running"),
    kind("no_endpoints", Transient, "Service has no endpoints",
        "make a pod of the Service ready"),
    kind("stray_response", Transient, "response without a request",
        "the response came after its flow had expired or moved; the client asks again"),
    kind("connection_reset", Transient, "connection could not stay encrypted",
        "its peer left the group, or `migration.openConnections` is `Reset`; the application connects again"),
    kind("connection_paused", Transient, "paused while its NAT entry moved",
        "nothing; TCP sends the packet again"),
    kind("outbound_malformed", Transient, "not an IP packet",
        "find the program that writes to the TUN device"),
    kind("no_policy", Transient, "no rule matches",
        "a route or a program sends traffic to the TUN device that the policy does not cover; check with `kubectl getvpn explain`"),
    kind("policy_clear", Transient, "exempt, but routed to encryption",
        "this is normal for a moment after the policy changes"),
    kind("receive_only", Transient, "the group only receives",
        "this is normal for a moment after `direction` changes"),
    kind("no_security_association", Transient, "no traffic key",
        "check that the member can reach a key server"),
    kind("counter_exhausted", Fault, "key used up",
        "the member sent more packets than one key allows: shorten `traffic.lifetimeSeconds` or set `traffic.lifetimeKilobytes`"),
    kind("volume_exhausted", Fault, "key used up",
        "the member reached a key's volume limit before the next key arrived: raise `traffic.lifetimeKilobytes`"),
    kind("no_pseudotime", Transient, "group time unknown",
        "check that the member can reach a key server"),
    kind("too_big", Transient, "too big to encrypt",
        "the sender was told the MTU; a program that forbids fragmentation must send smaller packets"),
    kind("send_failed", Transient, "ESP could not be sent",
        "check the route to the peer, and that the pod's own firewall allows UDP port 4500"),
    kind("esp_malformed", Transient, "not valid ESP",
        "find the program that sends to UDP port 4500"),
    kind("receive_truncated", Transient, "not valid ESP",
        "find the program that sends to UDP port 4500"),
    kind("unknown_spi", Transient, "unknown key",
        "the sender belongs to another group, was evicted, or missed a rekey; pods that call each other need the same group: check with `kubectl getvpn explain`"),
    kind("security_association_expired", Transient, "expired key",
        "check that the sender can reach a key server"),
    kind("wrong_encapsulation", Transient, "wrong encapsulation",
        "check that the sender has the current policy"),
    kind("replayed", Fault, "replayed",
        "packets arrive twice: see docs/how-to/runbooks/index.md#many-replayed-packets"),
    kind("authentication_failed", Fault, "authentication failed",
        "a sender uses another key with a known SPI: compare `kubectl getvpn sa` with the sender's keys"),
    kind("outside_time_window", Fault, "too old or too new",
        "the pseudotimes of the sender and this member differ, or the network delays packets: see docs/how-to/runbooks/index.md#packets-outside-of-the-time-window"),
    kind("delay_header", Transient, "wrong timestamp header",
        "check that the sender has the current policy"),
    kind("bad_padding", Transient, "not valid ESP",
        "the sender has the key but builds packets wrongly; check its version"),
    kind("unexpected_next_header", Transient, "not valid ESP",
        "the sender has the key but builds packets wrongly; check its version"),
    kind("inner_malformed", Transient, "not an IP packet",
        "the sender has the key but builds packets wrongly; check its version"),
    kind("address_mismatch", Fault, "addresses changed in transit",
        "addresses of encrypted packets are translated in transit, often where they leave the pod network: exempt the other members from NAT; see docs/how-to/gateway.md"),
    kind("selector_mismatch", Transient, "wrong key for this traffic",
        "check that the sender has the current policy"),
    kind("illegal_congestion_mark", Transient, "congestion mark without ECN",
        "a router marks packets that do not use ECN; correct its configuration"),
    kind("tun_write_failed", Transient, "could not be delivered",
        "check that the TUN device is up, and that the node has memory"),
    kind("no_peer_key", Intended, "no pair key for the peer",
        "the roster has no public key for a peer, which is normal while that pod starts: see docs/how-to/pair-keys.md"),
    kind("group_key_refused", Fault, "group key instead of pair keys",
        "a sender uses the group key for traffic that needs pair keys, so it missed a rekey or forges packets: see docs/how-to/pair-keys.md"),
];
