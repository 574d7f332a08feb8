//! The `networkPolicies` field of a member's configuration: NetworkPolicy rules for the inner
//! packets of encrypted traffic.
//!
//! The cluster network sees only ESP between members. Each member therefore enforces the policies
//! that select its pod, before encryption and after decryption. The operator resolves the policies'
//! peers to addresses, or names the list of the feed that has them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::Ports;
use crate::pair_keys::Owner;
use crate::services::ServiceProtocol;

/// Allow rules for new connections. Packets of established connections always pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NetworkPolicies {
    /// Rules for inbound connections; absent if no policy restricts ingress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Vec<Allowed>>,
    /// Rules for outbound connections; absent if no policy restricts egress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Vec<Allowed>>,
}

/// Whether a connection is inbound or outbound, from the member's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum FlowDirection {
    /// The peer opened the connection.
    Inbound,
    /// The member opened the connection.
    Outbound,
}

impl NetworkPolicies {
    /// Returns the rules of both directions.
    pub fn rules(&self) -> impl Iterator<Item = &Allowed> {
        self.ingress.iter().chain(&self.egress).flatten()
    }

    /// Returns the rules of both directions.
    pub fn rules_mut(&mut self) -> impl Iterator<Item = &mut Allowed> {
        self.ingress.iter_mut().chain(&mut self.egress).flatten()
    }

    /// Returns the lists that the rules need, each with whether it has ports.
    pub fn peer_lists(&self) -> BTreeMap<PeerListId, bool> {
        let mut lists = BTreeMap::new();
        for rule in self.rules() {
            lists.extend(rule.peer_list.map(|list| (list, rule.has_named_ports)));
            lists.extend(rule.except_members.then_some((PeerListId::MEMBERS, false)));
        }
        lists
    }

    /// Excludes each address from a rule unless `has_owner` finds that one of the selected pods
    /// still has it.
    #[must_use]
    pub fn without_reused_addresses(
        mut self,
        has_owner: impl Fn(IpAddr, &[Owner]) -> bool,
    ) -> Self {
        for rule in self.rules_mut() {
            let reused = std::mem::take(&mut rule.owners)
                .into_iter()
                .filter(|(address, selected)| !has_owner(*address, selected));
            rule.except.extend(reused.map(|(address, _)| IpNet::from(address)));
        }
        self
    }

    /// Returns whether the rules allow a new connection with `peer`. `protocol` is an IP protocol
    /// number, and `port` is the server's port. A rule that needs a list of the feed allows nothing.
    pub fn allows(&self, direction: FlowDirection, peer: IpAddr, protocol: u8, port: u16) -> bool {
        self.allows_with_lists(direction, peer, protocol, port, |_| None)
    }

    /// Like [`Self::allows`]. `is_listed` returns whether a list has the connection's peer, and its
    /// port if the list has ports. It returns `None` if it does not know.
    pub fn allows_with_lists(
        &self,
        direction: FlowDirection,
        peer: IpAddr,
        protocol: u8,
        port: u16,
        is_listed: impl Fn(PeerListId) -> Option<bool>,
    ) -> bool {
        let contains_peer = |networks: &[IpNet]| networks.iter().any(|it| it.contains(&peer));
        let matches_port = |it: &AllowedPorts| {
            it.protocol.number() == protocol
                && it.ports.as_ref().is_none_or(|it| it.0.contains(&port))
        };
        let matches = |rule: &Allowed| {
            (rule.networks.is_empty() || contains_peer(&rule.networks))
                && !contains_peer(&rule.except)
                && rule.peer_list.is_none_or(|list| is_listed(list) == Some(true))
                && (!rule.except_members || is_listed(PeerListId::MEMBERS) == Some(false))
                && (rule.ports.is_empty() || rule.ports.iter().any(matches_port))
        };
        let rules = match direction {
            FlowDirection::Inbound => &self.ingress,
            FlowDirection::Outbound => &self.egress,
        };
        rules.as_ref().is_none_or(|it| it.iter().any(matches))
    }
}

/// A rule that allows connections between this member and a set of peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Allowed {
    /// Non-overlapping peer networks; empty matches any peer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<IpNet>,
    /// Subnets excluded from `networks`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<IpNet>,
    /// Allowed destination ports; empty allows every port and protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<AllowedPorts>,
    /// The selected pods that have each address. The operator sets it for pair keys.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub owners: BTreeMap<IpAddr, Vec<Owner>>,
    /// The list of the feed that must have the peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_list: Option<PeerListId>,
    /// Whether `peer_list` must also have the destination port.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub has_named_ports: bool,
    /// Whether all member pods are excluded from `networks`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub except_members: bool,
}

/// A hash of the selectors of a list. It is written as 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerListId([u8; 16]);

impl PeerListId {
    /// The list of all member pods, which a member takes from its roster.
    pub const MEMBERS: Self = Self([0; 16]);

    /// Creates an ID from a cryptographic hash.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for PeerListId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

impl Serialize for PeerListId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for PeerListId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut bytes = [0; 16];
        hex::decode_to_slice(String::deserialize(deserializer)?, &mut bytes)
            .map_err(de::Error::custom)?;
        Ok(Self(bytes))
    }
}

/// Allowed ports for one transport protocol.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AllowedPorts {
    /// The transport protocol.
    pub protocol: ServiceProtocol,
    /// A single port or a port range; absent allows all ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Ports>,
}

constructors! {
    AllowedPorts(protocol: ServiceProtocol) { ports }
}
