//! Every table, hook priority and mark that a member uses. `ARCHITECTURE.md` draws the same order.

use std::fmt;

use crds::member_config::NetworkConfig;

/// One of a member's nftables tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TableId {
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableFamily {
    Inet,
    /// The family of per-device hooks, which some kernels lack.
    Netdev,
}

/// The family and name of a table. Displays as `nft` expects it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableName {
    pub(crate) family: TableFamily,
    pub(crate) name: String,
}

pub(crate) const TABLE_PREFIX: &str = "getvpn_";
/// Temporary table in which the node agent pauses connections while it moves their NAT.
pub(crate) const PAUSED_CONNECTIONS_TABLE: &str = "getvpn_adoption";
/// Temporary table that puts UDP flows into [`DRAINING_ZONE`] while they return to the node.
pub(crate) const DRAINING_FLOWS_TABLE: &str = "getvpn_draining";
pub(crate) const DRAINING_ZONE: u16 = 10848;
/// Table that counts packets before and after a pod's own firewall.
pub(crate) const FIREWALL_CHECK_TABLE: &str = "getvpn_check";
/// Prefix of the node's tables that keep its source NAT away from members' packets to hosts.
pub(crate) const HOST_EXEMPTION_TABLE_PREFIX: &str = "getvpn_hosts.";
/// The node's table that tags connections which only seem to come from the kubelet.
pub(crate) const NODE_CLIENTS_TABLE: &str = "getvpn_clients";
/// That tag: a value of the urgent pointer of a SYN, which TCP ignores without the flag URG.
pub(crate) const NOT_KUBELET: u16 = 0x4756;
/// Prefix of the temporary table that counts the plaintext of a reachability probe.
pub(crate) const PROBE_TABLE_PREFIX: &str = "getvpn-reach-";

impl TableId {
    pub(crate) const ALL: [Self; 10] = [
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
    pub(crate) fn name(self, member: &str) -> TableName {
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
    pub(crate) fn find(member: &str, name: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|table| table.name(member).name == name)
    }

    pub(crate) fn family(self) -> TableFamily {
        match self {
            Self::InterfaceFrames | Self::TunFrames | Self::FastPath => TableFamily::Netdev,
            _ => TableFamily::Inet,
        }
    }
}

impl TableName {
    pub(crate) fn inet(name: &str) -> Self {
        let (family, name) = (TableFamily::Inet, name.to_owned());
        Self { family, name }
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.family {
            TableFamily::Inet => write!(formatter, "inet {}", self.name),
            TableFamily::Netdev => write!(formatter, "netdev {}", self.name),
        }
    }
}

/// The type, hook and priority of a base chain. Displays as the chain's first line.
///
/// The kernel runs all `nat` chains of a hook together, at -100 for DNAT and 100 for SNAT. Their
/// priorities only order them among each other.
#[derive(Clone, Copy)]
pub(crate) struct Hook(&'static str, &'static str, i32);

impl Hook {
    // Arriving packets, encrypted or decrypted.
    pub(crate) const TAG_DECRYPTED: Self = Self("filter", "ingress", -500);
    pub(crate) const FAST_PATH: Self = Self("filter", "ingress", 0);
    pub(crate) const ANNOUNCEMENTS_IN: Self = Self("filter", "prerouting", -310);
    pub(crate) const BEFORE_CONNTRACK_IN: Self = Self("filter", "prerouting", -300);
    pub(crate) const CHAINED_RESPONSES: Self = Self("filter", "prerouting", -210);
    // -200: conntrack
    pub(crate) const CHAINED_RESPONSES_TRACKED: Self = Self("filter", "prerouting", -190);
    pub(crate) const MARK_FRAGMENTS: Self = Self("filter", "prerouting", -150);
    pub(crate) const ROSTER_IN: Self = Self("filter", "prerouting", -120);
    pub(crate) const FIREWALL_BEFORE_DNAT: Self = Self("filter", "prerouting", -110);
    pub(crate) const NETWORK_POLICIES_IN: Self = Self("filter", "prerouting", -105);
    // -100: DNAT of other programs, such as published ports and a service mesh
    pub(crate) const SERVICES_FORWARDED: Self = Self("nat", "prerouting", -99);
    pub(crate) const CHAINED_PICK_FORWARDED: Self = Self("filter", "prerouting", -98);
    pub(crate) const CHAINED_REQUESTS_FORWARDED: Self = Self("filter", "prerouting", -97);
    pub(crate) const ROSTER_FORWARDED: Self = Self("filter", "prerouting", -91);
    pub(crate) const MARK_TRANSLATED: Self = Self("filter", "prerouting", -90);
    pub(crate) const BEFORE_RP_FILTER: Self = Self("filter", "prerouting", 9);
    // 10: firewalld's IPv6 reverse path filter
    pub(crate) const AFTER_RP_FILTER: Self = Self("filter", "prerouting", 11);
    // Routing
    pub(crate) const FIRST_IN: Self = Self("filter", "input", -1000);
    pub(crate) const FIREWALL_IN: Self = Self("filter", "input", 0);
    pub(crate) const RECORD_PLAINTEXT_IN: Self = Self("filter", "input", 10);
    pub(crate) const LAST_IN: Self = Self("filter", "input", i32::MAX - 1);
    pub(crate) const FIREWALL_FORWARD: Self = Self("filter", "forward", 0);
    pub(crate) const RECORD_PLAINTEXT_FORWARDED: Self = Self("filter", "forward", 10);
    pub(crate) const ROSTER_RELAYED: Self = Self("filter", "forward", 20);

    // Packets of local sockets.
    pub(crate) const FIRST_OUT: Self = Self("filter", "output", -1000);
    pub(crate) const BEFORE_CONNTRACK_OUT: Self = Self("filter", "output", -300);
    // -200: conntrack
    pub(crate) const ROSTER_BEFORE_DNAT: Self = Self("filter", "output", -110);
    // -100: the redirects of a service mesh
    pub(crate) const SERVICES_OUT: Self = Self("nat", "output", -99);
    pub(crate) const CHAINED_PICK_OUT: Self = Self("route", "output", -98);
    pub(crate) const CHAINED_REQUESTS_OUT: Self = Self("route", "output", -97);
    pub(crate) const RESET_CONNECTIONS: Self = Self("filter", "output", -95);
    pub(crate) const ROSTER_OUT: Self = Self("route", "output", -90);
    pub(crate) const ICMP_ERROR_SOURCE: Self = Self("route", "output", -85);

    // Leaving packets, local or forwarded, to the TUN device or an interface.
    pub(crate) const TAG_REDIRECTED: Self = Self("filter", "postrouting", -10);
    pub(crate) const NETWORK_POLICIES_OUT: Self = Self("filter", "postrouting", 0);
    pub(crate) const FIREWALL_BEFORE_SNAT: Self = Self("filter", "postrouting", 0);
    pub(crate) const COUNT_PROBES_OUT: Self = Self("filter", "postrouting", 10);
    pub(crate) const FIND_REROUTED: Self = Self("filter", "postrouting", 20);
    pub(crate) const SNAT_EXEMPTION_ON_NODE: Self = Self("nat", "postrouting", 50);
    pub(crate) const SNAT_CHAINED: Self = Self("nat", "postrouting", 95);
    pub(crate) const SNAT_TO_ONLY_ADDRESS: Self = Self("nat", "postrouting", 96);
    pub(crate) const SNAT_MASQUERADED: Self = Self("nat", "postrouting", 97);
    pub(crate) const SNAT_TRANSLATED: Self = Self("nat", "postrouting", 98);
    pub(crate) const SNAT_EXEMPTION: Self = Self("nat", "postrouting", 99);
    // 100: SNAT of other programs
    pub(crate) const SNAT_FORWARDED: Self = Self("nat", "postrouting", 101);
    pub(crate) const LEARN_MASQUERADED: Self = Self("filter", "postrouting", 101);
    pub(crate) const RECORD_CHAINED: Self = Self("filter", "postrouting", 110);
    pub(crate) const TAG_CLIENTS_ON_NODE: Self = Self("filter", "postrouting", 200);
    pub(crate) const LAST_OUT: Self = Self("filter", "postrouting", i32::MAX - 2);
    pub(crate) const FIREWALL_OUT: Self = Self("filter", "postrouting", i32::MAX - 1);
    pub(crate) const RECORD_PLAINTEXT_OUT: Self = Self("filter", "postrouting", i32::MAX);
    pub(crate) const FRAMES: Self = Self("filter", "egress", 0);
    pub(crate) const NOT_DIVERTED: Self = Self("filter", "egress", 10);

    /// Formats an `inet` hook for one device.
    pub(crate) fn on_device(self, device: &str) -> String {
        let Self(kind, hook, priority) = self;
        format!("type {kind} hook {hook} device \"{device}\" priority {priority}; policy accept;")
    }

    /// Formats a `netdev` hook for an `nft` set of devices.
    pub(crate) fn on_devices(self, devices: &str) -> String {
        let Self(kind, hook, priority) = self;
        format!("type {kind} hook {hook} devices = {devices} priority {priority}; policy accept;")
    }
}

impl fmt::Display for Hook {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(kind, hook, priority) = self;
        write!(formatter, "type {kind} hook {hook} priority {priority}; policy accept;")
    }
}

/// The bits of the packet mark that a member uses by default.
///
/// The mask leaves out the bits of kube-proxy (`0xc000`), Calico and Tailscale (`0xffff0000`). It
/// includes `0xf00`, which is zero in our marks and not in those of Cilium and Istio, so that their
/// low byte is never mistaken for ours.
const DEFAULT_MARK_MASK: u32 = 0xfff;

/// A value in some bits of the packet mark. Displays as an `nft` match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub(crate) value: u32,
    pub(crate) mask: u32,
}

impl Mark {
    /// The mark of packets to or from member pods. Pods always use the default marks, so no other
    /// mark has this value.
    pub(crate) const MEMBER: Self = Self { value: 0x4b, mask: DEFAULT_MARK_MASK };

    /// Accompanies [`Tag::DECRYPTED`], because the kernel resets the priority of what it forwards.
    pub(crate) const DECRYPTED: Self = Self { value: 0x4c, ..Self::MEMBER };
    /// The mark of packets that the firewall has accepted only because of [`Tag::REDIRECTED`].
    pub(crate) const REDIRECTED: Self = Self { value: 0x4d, ..Self::MEMBER };

    /// Returns the mark of the member's own sockets (`0x47`), given `network.mark` if it is set.
    /// The following marks derive from it.
    pub(crate) fn own(configured: Option<u32>) -> Self {
        Self {
            value: configured.unwrap_or(NetworkConfig::default().mark),
            mask: configured.map_or(DEFAULT_MARK_MASK, |_| u32::MAX),
        }
    }

    /// Returns the mark of fragments that need encryption or reassembly (`0x48`).
    pub(crate) fn fragment(self) -> Self {
        self.next()
    }

    /// Returns the mark of raw ESP that bypasses the IP stack (`0x49`).
    pub(crate) fn fast_path(self) -> Self {
        self.fragment().next()
    }

    /// Returns the mark of forwarded packets that need encryption after source NAT (`0x4a`).
    pub(crate) fn translated(self) -> Self {
        self.fast_path().next()
    }

    pub(crate) fn cleared(self) -> Self {
        Self { value: 0, ..self }
    }

    fn next(self) -> Self {
        let value = self.value.checked_add(1).unwrap_or(1);
        Self { value, ..self }
    }

    /// Returns the statement that sets this mark and keeps the other bits.
    pub(crate) fn set(self) -> String {
        match !self.mask {
            0 => format!("meta mark set {:#x}", self.value),
            kept => format!("meta mark set meta mark & {kept:#x} | {:#x}", self.value),
        }
    }

    pub(crate) fn is_absent(self) -> String {
        format!("meta mark & {:#x} != {:#x}", self.mask, self.value)
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "meta mark & {:#x} == {:#x}", self.mask, self.value)
    }
}

/// A value of the packet's priority, which the rules of a service mesh leave alone, unlike the
/// mark. Displays as an `nft` match.
#[derive(Clone, Copy)]
pub(crate) struct Tag(u32);

impl Tag {
    /// The packet is on the interface, but came from the data path.
    pub(crate) const DECRYPTED: Self = Self(0x4756_0001);
    /// The packet is routed to the interface, but will go to the data path.
    pub(crate) const REDIRECTED: Self = Self(0x4756_0002);

    pub(crate) fn set(self) -> String {
        format!("meta priority set {:#x}", self.0)
    }

    pub(crate) fn is_absent(self) -> String {
        format!("meta priority != {:#x}", self.0)
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "meta priority {:#x}", self.0)
    }
}

/// Bit of a pod's conntrack mark: the flow was encrypted, and no migration step has released it.
/// Istio uses the bits below.
pub(crate) const ENCRYPTED_FLOW: u32 = 0x1000;
/// Bit of a pod's conntrack mark: the new owner of a former member's address opened the flow.
pub(crate) const NEW_OWNER_FLOW: u32 = 0x2000;
/// Bit of a pod's conntrack mark: the flow keeps its source NAT when it enters the TUN device.
pub(crate) const TUN_FLOW: u32 = 0x4000;
/// Bit of a pod's conntrack mark: the pod relays the flow between two peers. Only one of them may be
/// a member, so the flow never gets [`ENCRYPTED_FLOW`].
pub(crate) const RELAYED_FLOW: u32 = 0x8000;
/// Bit of a pod's conntrack mark: the pod's own DNAT chose a Service, and the member its endpoint.
/// Tailscale uses the eight bits below.
pub(crate) const CHAINED_FLOW: u32 = 0x100_0000;
/// Bit of a pod's conntrack mark: the flow's SYN had the tag [`NOT_KUBELET`].
pub(crate) const NOT_KUBELET_FLOW: u32 = 0x200_0000;
/// Bit of a pod's conntrack mark: the member opened the UDP flow, and has yet to get an announced
/// response.
pub(crate) const UNANSWERED_FLOW: u32 = 0x400_0000;
