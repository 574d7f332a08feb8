//! Every table, hook priority and mark that a member uses. `ARCHITECTURE.md` draws the same order.

use crds::member_config::NetworkConfig;

use crate::nft::ChainType::{Filter, Nat, Route};
use crate::nft::HookPoint::{Egress, Forward, Ingress, Input, Output, Postrouting, Prerouting};
use crate::nft::fields::{MARK, PRIORITY};
use crate::nft::{Hook, Statement, TableFamily, TableName, Value};

/// One of a member's nftables tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableId {
    /// Drops protected traffic that is not encrypted. It depends on no other table.
    Firewall,
    /// Keeps conntrack and NAT enabled for a pod's open connections.
    Connections,
    /// Marks packets between members, which routes them into the TUN device. Checks announcements.
    Roster,
    /// Tags protected packets that are about to leave on the interface.
    Redirect,
    /// Translates Service addresses before encryption.
    Services,
    /// Filters the packets inside ESP.
    NetworkPolicies,
    /// Keeps the host's source NAT away from ESP.
    SnatExemption,
    /// Drops what packet sockets write to the protected interfaces, and diverts tagged packets.
    InterfaceFrames,
    /// Drops what packet sockets write to the TUN device, and tagged packets that were not diverted.
    TunFrames,
    /// Diverts known raw ESP flows from the IP stack.
    FastPath,
}

pub const TABLE_PREFIX: &str = "getvpn_";
/// Temporary table in which the node agent pauses connections while it moves their NAT.
pub const PAUSED_CONNECTIONS_TABLE: &str = "getvpn_adoption";
/// Temporary table that tracks responses in [`DRAINING_ZONE`] while their flows' entries are replaced.
pub const DRAINING_FLOWS_TABLE: &str = "getvpn_draining";
pub const DRAINING_ZONE: u16 = 10848;
/// The zones for the unused direction of a conntrack entry that only one direction may match. A
/// flow that has moved there and back has one such entry without NAT, and one with it.
pub const UNUSED_ZONES: [u16; 2] = [10849, 10850];
/// Table that counts packets before and after a pod's own firewall.
pub const FIREWALL_CHECK_TABLE: &str = "getvpn_check";
/// Prefix of the node's tables that keep its source NAT away from members' packets to hosts.
pub const HOST_EXEMPTION_TABLE_PREFIX: &str = "getvpn_hosts.";
/// The node's table that tags connections which only seem to come from the kubelet.
pub const NODE_CLIENTS_TABLE: &str = "getvpn_clients";
/// That tag: a value of the urgent pointer of a SYN, which TCP ignores without the flag URG.
pub const NOT_KUBELET: u16 = 0x4756;
/// Prefix of the temporary table that counts the plaintext of a reachability probe.
pub const PROBE_TABLE_PREFIX: &str = "getvpn-reach-";

impl TableId {
    pub const ALL: [Self; 10] = [
        Self::Firewall,
        Self::Connections,
        Self::Roster,
        Self::Redirect,
        Self::Services,
        Self::NetworkPolicies,
        Self::SnatExemption,
        Self::InterfaceFrames,
        Self::TunFrames,
        Self::FastPath,
    ];

    /// Returns the table's name. After a rollback, an older release takes over the tables that it
    /// knows, so a member removes a newer table before it hands over to one.
    pub fn name(self, member: &str) -> TableName {
        let suffix = match self {
            Self::Firewall => "",
            Self::Connections => "_connections",
            Self::Roster => "_roster",
            Self::Redirect => "_redirect",
            Self::Services => "_services",
            Self::NetworkPolicies => "_network_policies",
            Self::SnatExemption => "_addresses",
            Self::InterfaceFrames => "_frames",
            Self::TunFrames => "_device_frames",
            Self::FastPath => "_esp",
        };
        TableName { family: self.family(), name: [TABLE_PREFIX, member, suffix].concat() }
    }

    /// Returns the table of `member` that has this name.
    pub fn find(member: &str, name: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|table| table.name(member).name == name)
    }

    pub fn family(self) -> TableFamily {
        match self {
            Self::InterfaceFrames | Self::TunFrames | Self::FastPath => TableFamily::Netdev,
            _ => TableFamily::Inet,
        }
    }
}

impl Hook {
    // Arriving packets, encrypted or decrypted.
    pub const TAG_DECRYPTED: Self = Self(Filter, Ingress, -500);
    pub const FAST_PATH: Self = Self(Filter, Ingress, 0);
    pub const ANNOUNCEMENTS_IN: Self = Self(Filter, Prerouting, -310);
    pub const BEFORE_CONNTRACK_IN: Self = Self(Filter, Prerouting, -300);
    pub const CHAINED_RESPONSES: Self = Self(Filter, Prerouting, -210);
    // -200: conntrack
    pub const CHAINED_RESPONSES_TRACKED: Self = Self(Filter, Prerouting, -190);
    pub const RECORD_FLOW_IN: Self = Self(Nat, Prerouting, -180);
    pub const MARK_FRAGMENTS: Self = Self(Filter, Prerouting, -150);
    pub const ROSTER_IN: Self = Self(Filter, Prerouting, -120);
    pub const FIREWALL_BEFORE_DNAT: Self = Self(Filter, Prerouting, -110);
    pub const NETWORK_POLICIES_IN: Self = Self(Filter, Prerouting, -105);
    // -100: DNAT of other programs, such as published ports and a service mesh
    pub const SERVICES_FORWARDED: Self = Self(Nat, Prerouting, -99);
    pub const CHAINED_PICK_FORWARDED: Self = Self(Filter, Prerouting, -98);
    pub const CHAINED_REQUESTS_FORWARDED: Self = Self(Filter, Prerouting, -97);
    pub const ROSTER_FORWARDED: Self = Self(Filter, Prerouting, -91);
    pub const MARK_TRANSLATED: Self = Self(Filter, Prerouting, -90);
    pub const BEFORE_RP_FILTER: Self = Self(Filter, Prerouting, 9);
    // 10: firewalld's IPv6 reverse path filter
    pub const AFTER_RP_FILTER: Self = Self(Filter, Prerouting, 11);
    // Routing
    pub const FIRST_IN: Self = Self(Filter, Input, -1000);
    pub const FIREWALL_IN: Self = Self(Filter, Input, 0);
    pub const RECORD_PLAINTEXT_IN: Self = Self(Filter, Input, 10);
    pub const LAST_IN: Self = Self(Filter, Input, i32::MAX - 1);
    pub const FIREWALL_FORWARD: Self = Self(Filter, Forward, 0);
    pub const RECORD_PLAINTEXT_FORWARDED: Self = Self(Filter, Forward, 10);
    pub const ROSTER_RELAYED: Self = Self(Filter, Forward, 20);

    // Packets of local sockets.
    pub const FIRST_OUT: Self = Self(Filter, Output, -1000);
    pub const BEFORE_CONNTRACK_OUT: Self = Self(Filter, Output, -300);
    // -200: conntrack
    pub const RECORD_FLOW_OUT: Self = Self(Nat, Output, -180);
    pub const ROSTER_BEFORE_DNAT: Self = Self(Filter, Output, -110);
    // -100: the redirects of a service mesh
    pub const SERVICES_OUT: Self = Self(Nat, Output, -99);
    pub const CHAINED_PICK_OUT: Self = Self(Route, Output, -98);
    pub const CHAINED_REQUESTS_OUT: Self = Self(Route, Output, -97);
    pub const RESET_CONNECTIONS: Self = Self(Filter, Output, -95);
    pub const ROSTER_OUT: Self = Self(Route, Output, -90);
    pub const ICMP_ERROR_SOURCE: Self = Self(Route, Output, -85);

    // Leaving packets, local or forwarded, to the TUN device or an interface.
    pub const RECORD_FLOW_TRANSLATED: Self = Self(Nat, Postrouting, -180);
    pub const TAG_REDIRECTED: Self = Self(Filter, Postrouting, -10);
    pub const NETWORK_POLICIES_OUT: Self = Self(Filter, Postrouting, 0);
    pub const FIREWALL_BEFORE_SNAT: Self = Self(Filter, Postrouting, 0);
    pub const COUNT_PROBES_OUT: Self = Self(Filter, Postrouting, 10);
    pub const FIND_REROUTED: Self = Self(Filter, Postrouting, 20);
    pub const SNAT_EXEMPTION_ON_NODE: Self = Self(Nat, Postrouting, 50);
    pub const SNAT_CHAINED: Self = Self(Nat, Postrouting, 95);
    pub const SNAT_TO_ONLY_ADDRESS: Self = Self(Nat, Postrouting, 96);
    pub const SNAT_MASQUERADED: Self = Self(Nat, Postrouting, 97);
    pub const SNAT_TRANSLATED: Self = Self(Nat, Postrouting, 98);
    pub const SNAT_EXEMPTION: Self = Self(Nat, Postrouting, 99);
    // 100: SNAT of other programs
    pub const SNAT_FORWARDED: Self = Self(Nat, Postrouting, 101);
    pub const LEARN_MASQUERADED: Self = Self(Filter, Postrouting, 101);
    pub const RECORD_CHAINED: Self = Self(Filter, Postrouting, 110);
    pub const TAG_CLIENTS_ON_NODE: Self = Self(Filter, Postrouting, 200);
    pub const LAST_OUT: Self = Self(Filter, Postrouting, i32::MAX - 2);
    pub const FIREWALL_OUT: Self = Self(Filter, Postrouting, i32::MAX - 1);
    pub const RECORD_PLAINTEXT_OUT: Self = Self(Filter, Postrouting, i32::MAX);
    pub const FRAMES: Self = Self(Filter, Egress, 0);
    pub const NOT_DIVERTED: Self = Self(Filter, Egress, 10);
}

/// The bits of the packet mark that a member uses by default.
///
/// The mask leaves out the bits of kube-proxy (`0xc000`), Calico and Tailscale (`0xffff0000`). It
/// includes `0xf00`, which is zero in our marks and not in those of Cilium and Istio, so that their
/// low byte is never mistaken for ours.
const DEFAULT_MARK_MASK: u32 = 0xfff;

/// A value in some bits of the packet mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub value: u32,
    pub mask: u32,
}

impl Mark {
    /// The mark of packets to or from member pods. Pods always use the default marks, so no other
    /// mark has this value.
    pub const MEMBER: Self = Self { value: 0x4b, mask: DEFAULT_MARK_MASK };

    /// Accompanies [`Tag::DECRYPTED`], because the kernel resets the priority of what it forwards.
    pub const DECRYPTED: Self = Self { value: 0x4c, ..Self::MEMBER };
    /// The mark of packets that the firewall has accepted only because of [`Tag::REDIRECTED`].
    pub const REDIRECTED: Self = Self { value: 0x4d, ..Self::MEMBER };

    /// Returns the mark of the member's own sockets (`0x47`), given `network.mark` if it is set.
    /// The following marks derive from it.
    pub fn own(configured: Option<u32>) -> Self {
        Self {
            value: configured.unwrap_or(NetworkConfig::default().mark),
            mask: configured.map_or(DEFAULT_MARK_MASK, |_| u32::MAX),
        }
    }

    /// Returns the mark of fragments that need encryption or reassembly (`0x48`).
    pub fn fragment(self) -> Self {
        self.next()
    }

    /// Returns the mark of raw ESP that bypasses the IP stack (`0x49`).
    pub fn fast_path(self) -> Self {
        self.fragment().next()
    }

    /// Returns the mark of forwarded packets that need encryption after source NAT (`0x4a`).
    pub fn translated(self) -> Self {
        self.fast_path().next()
    }

    pub fn cleared(self) -> Self {
        Self { value: 0, ..self }
    }

    fn next(self) -> Self {
        let value = self.value.checked_add(1).unwrap_or(1);
        Self { value, ..self }
    }

    pub fn matches(self) -> Statement {
        MARK.and(Value::hex(self.mask)).is(Value::hex(self.value))
    }

    pub fn is_absent(self) -> Statement {
        MARK.and(Value::hex(self.mask)).is_not(Value::hex(self.value))
    }

    /// Returns the statement that sets this mark and keeps the other bits.
    pub fn set(self) -> Statement {
        match !self.mask {
            0 => MARK.set(Value::hex(self.value)),
            kept => MARK.set(MARK.and(Value::hex(kept)).or(Value::hex(self.value))),
        }
    }
}

/// A value of the packet's priority, which the rules of a service mesh leave alone, unlike the mark.
#[derive(Clone, Copy)]
pub struct Tag(u32);

impl Tag {
    /// The packet is on the interface, but came from the data path.
    pub const DECRYPTED: Self = Self(0x4756_0001);
    /// The packet is routed to the interface, but will go to the data path.
    pub const REDIRECTED: Self = Self(0x4756_0002);

    pub fn matches(self) -> Statement {
        PRIORITY.is(Value::hex(self.0))
    }

    pub fn is_absent(self) -> Statement {
        PRIORITY.is_not(Value::hex(self.0))
    }

    pub fn set(self) -> Statement {
        PRIORITY.set(Value::hex(self.0))
    }
}

/// Bit of a pod's conntrack mark: the flow was encrypted, and no migration step has released it.
/// Istio uses the bits below.
pub const ENCRYPTED_FLOW: u32 = 0x1000;
/// Bit of a pod's conntrack mark: the new owner of a former member's address opened the flow.
pub const NEW_OWNER_FLOW: u32 = 0x2000;
/// Bit of a pod's conntrack mark: the flow keeps its source NAT when it enters the TUN device.
pub const TUN_FLOW: u32 = 0x4000;
/// Bit of a pod's conntrack mark: the pod relays the flow between two peers. Only one of them may be
/// a member, so the flow never gets [`ENCRYPTED_FLOW`].
pub const RELAYED_FLOW: u32 = 0x8000;
/// Bit of a pod's conntrack mark: the pod's own DNAT chose a Service, and the member its endpoint.
/// Tailscale uses the eight bits below.
pub const CHAINED_FLOW: u32 = 0x100_0000;
/// Bit of a pod's conntrack mark: the flow's SYN had the tag [`NOT_KUBELET`].
pub const NOT_KUBELET_FLOW: u32 = 0x200_0000;
/// Bit of a pod's conntrack mark: the member opened the UDP flow, and has yet to get an announced
/// response.
pub const UNANSWERED_FLOW: u32 = 0x400_0000;
/// Bit of a pod's conntrack mark: the last packet of the flow's caller arrived encrypted. Only a pod
/// that limits its outgoing plaintext sets it.
pub const ENCRYPTED_CALLER: u32 = 0x800_0000;
