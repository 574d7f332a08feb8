//! Decides what a change of the tables means for the flows that exist. NAT and the mark of an
//! encrypted flow are stored for each flow, so new rules alone do not affect them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crds::feed::MigrationStep::InboundOnly;
use crds::services::ServiceProtocol;
use gm_core::ip::{Family, protocol};
use gm_feed::{DnatEntry, Peer, ServiceFrontend};
use ipnet::IpNet;

use crate::Ruleset;
use crate::layout::{CHAINED_FLOW, ENCRYPTED_FLOW, NEW_OWNER_FLOW};
use crate::rules::ESP_PORT;

/// Conntrack tuple for one direction of a connection. Fields that the kernel omits are `None`.
#[derive(Default)]
pub struct ConntrackTuple {
    pub protocol: Option<u8>,
    pub source: Option<IpAddr>,
    pub destination: Option<IpAddr>,
    pub source_port: Option<u16>,
    pub destination_port: Option<u16>,
}

#[derive(Default)]
pub struct ConntrackEntry {
    pub original: ConntrackTuple,
    pub reply: ConntrackTuple,
    pub has_seen_reply: bool,
    pub mark: u32,
    pub zone: u16,
    /// Whether its requests are in a zone of their own, so that only responses match it.
    pub is_draining: bool,
}

impl ConntrackEntry {
    pub fn is_masqueraded_esp(&self) -> bool {
        self.original.destination_port == Some(ESP_PORT)
            && self.original.source != self.reply.destination
    }

    /// Returns whether the flow was encrypted, and is with one of `peers`.
    pub fn is_encrypted_with(&self, peers: &BTreeSet<IpAddr>) -> bool {
        !self.is_plaintext() && self.has_end(|end| peers.contains(&end))
    }

    fn is_plaintext(&self) -> bool {
        self.mark & ENCRYPTED_FLOW == 0
    }

    fn has_end(&self, is_selected: impl Fn(IpAddr) -> bool) -> bool {
        [self.original.source, self.reply.source].into_iter().flatten().any(is_selected)
    }
}

impl ConntrackTuple {
    pub fn reversed(&self) -> Self {
        Self {
            protocol: self.protocol,
            source: self.destination,
            destination: self.source,
            source_port: self.destination_port,
            destination_port: self.source_port,
        }
    }
}

/// The marks that flows lose when the roster changes.
#[derive(Default, PartialEq)]
pub struct ClearedMarks {
    /// Whether this member has gone back to `InboundOnly`, which releases all of its flows.
    releases_all: bool,
    /// The members and networks that have. Flows with them continue unencrypted.
    released: BTreeSet<IpAddr>,
    released_networks: BTreeSet<IpNet>,
    /// The addresses that are blocked again. An outsider that opened flows from one has gone too.
    blocked: BTreeSet<IpAddr>,
}

impl ClearedMarks {
    /// Returns `None` if no flow is affected. `old` is `None` if the roster's table is new or its
    /// earlier contents are unknown.
    pub fn new(old: Option<&Ruleset>, new: &Ruleset) -> Option<Self> {
        let is_inbound_only = |ruleset: &Ruleset| ruleset.rules.pod.step == InboundOnly;
        let plain_networks = |ruleset: &Ruleset| -> BTreeSet<IpNet> {
            let networks = ruleset.rules.pod.hosts.networks.iter();
            networks
                .filter(|(_, step)| **step == InboundOnly)
                .map(|(network, _)| *network)
                .collect()
        };
        let mut cleared = Self {
            releases_all: is_inbound_only(new) && !old.is_some_and(is_inbound_only),
            released_networks: &plain_networks(new) - &old.map(plain_networks).unwrap_or_default(),
            ..Self::default()
        };
        let old_peers = old.map(|old| old.elements.peers.clone()).unwrap_or_default();
        for (address, before, after) in old_peers.diff(&new.elements.peers) {
            match (before, after) {
                // The flows were with the address's previous owner.
                (Some(Peer::Former), _) => {}
                (None | Some(Peer::Released), Some(Peer::Former)) if old.is_some() => {
                    cleared.blocked.insert(*address);
                }
                (_, Some(Peer::Member(InboundOnly) | Peer::Released))
                // A late encrypted packet may have marked a flow again.
                | (Some(Peer::Released), None) => {
                    cleared.released.insert(*address);
                }
                _ => {}
            }
        }
        (cleared != Self::default()).then_some(cleared)
    }

    /// Returns whether a flow with `address` may lose a mark.
    pub fn concerns(&self, address: IpAddr) -> bool {
        self.releases_all || self.blocked.contains(&address) || self.is_released(address)
    }

    fn is_released(&self, address: IpAddr) -> bool {
        self.released.contains(&address)
            || self.released_networks.iter().any(|network| network.contains(&address))
    }

    /// Returns the bits to clear in the mark of `entry`.
    pub fn bits(&self, entry: &ConntrackEntry) -> u32 {
        let mut bits = 0;
        if entry.original.source.is_some_and(|source| self.blocked.contains(&source)) {
            bits |= NEW_OWNER_FLOW;
        }
        // Conntrack does not know the endpoint of a chained flow. Its next packet marks it again.
        let may_be_released = entry.mark & CHAINED_FLOW != 0
            && !(self.released.is_empty() && self.released_networks.is_empty());
        if self.releases_all || may_be_released || entry.has_end(|end| self.is_released(end)) {
            bits |= ENCRYPTED_FLOW;
        }
        bits & entry.mark
    }
}

/// The Services whose flows may need another translation.
pub struct ChangedServices<'a> {
    /// `None` for a frontend that the pod no longer translates.
    changes: BTreeMap<ServiceFrontend, Option<&'a DnatEntry>>,
    nodes: &'a BTreeSet<IpAddr>,
    adds_or_removes_udp: bool,
    /// The new UDP Services. The pod takes their flows over from the node.
    pub added_udp: BTreeSet<SocketAddr>,
}

impl<'a> ChangedServices<'a> {
    /// Returns `None` if no flow is affected. `old` is as for [`ClearedMarks::new`].
    pub fn new(old: Option<&Ruleset>, new: &'a Ruleset) -> Option<Self> {
        let mut changed = Self {
            changes: BTreeMap::new(),
            nodes: &new.elements.nodes,
            adds_or_removes_udp: false,
            added_udp: BTreeSet::new(),
        };
        let old = old.map(|old| old.elements.frontends.clone()).unwrap_or_default();
        for (target, before, after) in old.diff(&new.elements.frontends) {
            let affects_flows = match (before, after) {
                (Some(before), Some(after)) if before.serving.is_empty() => {
                    !after.serving.is_empty()
                }
                (Some(before), Some(after)) => !before.serving.is_subset(&after.serving),
                (Some(before), None) => !before.serving.is_empty(),
                (None, _) => true,
            };
            if affects_flows {
                changed.changes.insert(*target, new.elements.frontends.get(target));
            }
            changed.adds_or_removes_udp |=
                target.protocol == ServiceProtocol::Udp && before.is_some() != after.is_some();
            if let (None, Some(address), ServiceProtocol::Udp) =
                (before, target.address, target.protocol)
            {
                changed.added_udp.insert(SocketAddr::new(address, target.port));
            }
        }
        (!changed.changes.is_empty()).then_some(changed)
    }

    /// Returns whether a flow with `address` may need another translation.
    pub fn concerns(&self, address: IpAddr) -> bool {
        self.changes.keys().any(|frontend| match frontend.address {
            Some(own) => own == address,
            None => self.nodes.contains(&address),
        })
    }

    /// Returns the change of the frontend to which `tuple` leads.
    fn find(&self, tuple: &ConntrackTuple) -> Option<&Option<&'a DnatEntry>> {
        let address = tuple.destination?;
        let target = ServiceFrontend {
            family: Family::from_address(address),
            address: Some(address),
            protocol: match tuple.protocol? {
                protocol::UDP => ServiceProtocol::Udp,
                protocol::TCP => ServiceProtocol::Tcp,
                _ => return None,
            },
            port: tuple.destination_port?,
        };
        match self.changes.get(&target) {
            None if self.nodes.contains(&address) => {
                self.changes.get(&ServiceFrontend { address: None, ..target })
            }
            change => change,
        }
    }

    /// Returns whether to delete `entry`, so that DNAT applies again. That is the case for UDP flows
    /// whose endpoint was removed, and for TCP connection attempts that predate their Service's
    /// rule. Established TCP connections are left alone.
    pub fn is_stale(&self, entry: &ConntrackEntry) -> bool {
        let ConntrackEntry { original, reply, is_draining: false, .. } = entry else {
            return false;
        };
        let is_udp = original.protocol == Some(protocol::UDP);
        let is_translated = reply.source != original.destination;
        // The pod's own DNAT chose this Service, and conntrack does not know the endpoint.
        if is_translated && matches!(self.find(&reply.reversed()), Some(Some(_))) {
            let is_left_to_node = !entry.has_seen_reply && entry.mark & CHAINED_FLOW == 0;
            return is_udp || is_left_to_node;
        }
        if !is_udp {
            return self.find(original).is_some() && !entry.has_seen_reply && !is_translated;
        }
        match self.find(original) {
            Some(None) => false,
            // An encrypted flow keeps its endpoint until there is another. Without its entry, it
            // would go to the node unencrypted once the pod no longer translates the Service.
            Some(Some(service)) if service.serving.is_empty() => entry.is_plaintext(),
            Some(Some(service)) => match reply.source.zip(reply.source_port) {
                Some(endpoint) => !service.serving.contains(&endpoint.into()),
                None => false,
            },
            // If a response created the entry, the requests count as its replies.
            None => matches!(self.find(reply), Some(Some(_))) && entry.is_plaintext(),
        }
    }

    /// Returns whether any UDP flow may have to move between the node and the pod.
    pub fn may_move_udp(&self) -> bool {
        self.adds_or_removes_udp
    }

    /// Returns whether the other of the node and the pod translates this UDP flow from now on.
    pub fn has_moved(&self, entry: &ConntrackEntry) -> bool {
        let ConntrackEntry { original, reply, .. } = entry;
        let is_translated =
            (reply.source, reply.source_port) != (original.destination, original.destination_port);
        match self.find(original) {
            _ if original.protocol != Some(protocol::UDP) || !entry.is_plaintext() => false,
            Some(None) => is_translated,
            Some(Some(_)) => !is_translated && self.is_stale(entry),
            None => false,
        }
    }
}
