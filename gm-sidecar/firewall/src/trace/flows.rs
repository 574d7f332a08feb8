//! A model of conntrack. It does not check TCP's sequence numbers or states, and has no timeouts.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use gm_core::ip::flow::SocketPair;
use gm_core::ip::header::Header;
use gm_core::ip::protocol::{ICMP, ICMPV6, TCP};

use super::Origin;
use super::packet::{Flow, Packet, Tracking};
use crate::conntrack::{ClearedMarks, ConntrackEntry, ConntrackTuple};
use crate::nft::fields::{ACK, RST, SYN};

const ICMP_HEADER_LEN: usize = 8;
const TCP_FLAGS_OFFSET: usize = 13;
const TCP_FIN: u32 = 0x01;

/// The confirmed entries, by protocol and original direction.
#[derive(Clone, Default)]
pub(super) struct Flows(BTreeMap<(u8, SocketPair), Flow>);

/// What a packet can be to conntrack.
enum Kind {
    MayOpen,
    /// It is invalid unless its flow has an entry.
    FollowsUp,
    /// An ICMP error.
    Quotes,
    Untracked,
}

fn classify(protocol: u8, transport: &[u8]) -> Kind {
    match (protocol, transport.first()) {
        (ICMP, Some(8)) | (ICMPV6, Some(128)) => Kind::MayOpen,
        (ICMP, Some(3 | 11 | 12)) | (ICMPV6, Some(1..=4)) => Kind::Quotes,
        // Neighbour discovery and MLD.
        (ICMPV6, Some(130..=136 | 143)) => Kind::Untracked,
        (ICMP | ICMPV6, _) => Kind::FollowsUp,
        (TCP, _) => {
            let flags = u32::from(transport.get(TCP_FLAGS_OFFSET).copied().unwrap_or(0));
            // Conntrack picks up an open connection by an acknowledgement.
            let may_open = [SYN.1, ACK.1].contains(&(flags & (SYN.1 | ACK.1 | RST.1 | TCP_FIN)));
            if may_open { Kind::MayOpen } else { Kind::FollowsUp }
        }
        _ => Kind::MayOpen,
    }
}

fn read_sockets(header: &Header, bytes: &[u8]) -> SocketPair {
    let (source, destination) = match (header.ports, bytes.get(header.header_length..)) {
        (Some(ports), _) => ports,
        // Requests in opposite directions are different flows, even with the same identifier.
        (None, Some([kind, _, _, _, high, low, ..]))
            if matches!(header.protocol, ICMP | ICMPV6) =>
        {
            let identifier = u16::from_be_bytes([*high, *low]);
            if matches!(kind, 8 | 128) { (identifier, 0) } else { (0, identifier) }
        }
        _ => (0, 0),
    };
    SocketPair {
        source: SocketAddr::new(header.source, source),
        destination: SocketAddr::new(header.destination, destination),
    }
}

impl Flow {
    fn to_entry(self) -> ConntrackEntry {
        let SocketPair { source, destination } = self.original;
        let original = ConntrackTuple {
            protocol: Some(self.protocol),
            source: Some(source.ip()),
            destination: Some(destination.ip()),
            source_port: Some(source.port()),
            destination_port: Some(destination.port()),
        };
        let reply = original.reversed();
        ConntrackEntry {
            original,
            reply,
            has_seen_reply: self.has_seen_reply,
            mark: self.mark,
            ..ConntrackEntry::default()
        }
    }
}

impl Flows {
    /// Returns the entry, and whether `sockets` is its reply direction.
    fn look_up(&self, protocol: u8, sockets: SocketPair) -> Option<(Flow, bool)> {
        match self.0.get(&(protocol, sockets)) {
            Some(flow) => Some((*flow, false)),
            None => Some((*self.0.get(&(protocol, sockets.reversed()))?, true)),
        }
    }

    pub(super) fn track(&self, packet: &mut Packet<'_>) {
        if matches!(packet.tracking, Tracking::Untracked) {
            return;
        }
        let protocol = packet.header.protocol;
        let transport = &packet.bytes[packet.header.header_length..];
        let sockets = read_sockets(&packet.header, &packet.bytes);
        packet.tracking = match (classify(protocol, transport), self.look_up(protocol, sockets)) {
            (Kind::Untracked, _) => Tracking::Untracked,
            (Kind::Quotes, _) => self.track_error(sockets, transport).unwrap_or(Tracking::None),
            (_, Some((mut flow, is_reply))) => {
                flow.has_seen_reply |= is_reply;
                Tracking::Tracked { flow, is_reply, is_related: false }
            }
            (Kind::FollowsUp, None) => Tracking::None,
            (Kind::MayOpen, None) => {
                let flow = Flow {
                    protocol,
                    original: sockets,
                    is_confirmed: false,
                    is_translated: packet.origin == Origin::Translated,
                    has_seen_reply: false,
                    mark: 0,
                };
                Tracking::Tracked { flow, is_reply: false, is_related: false }
            }
        };
    }

    /// An error belongs to the flow that it quotes, if it goes to the sender of the quoted packet.
    fn track_error(&self, error: SocketPair, transport: &[u8]) -> Option<Tracking> {
        let quoted = transport.get(ICMP_HEADER_LEN..)?;
        let header = Header::parse(quoted).ok()?;
        let (flow, is_reply) =
            self.look_up(header.protocol, read_sockets(&header, quoted).reversed())?;
        (header.source == error.destination.ip()).then_some(Tracking::Tracked {
            flow,
            is_reply,
            is_related: true,
        })
    }

    pub(super) fn save(&mut self, tracking: &Tracking) {
        if let Tracking::Tracked { flow, .. } = tracking
            && flow.is_confirmed
        {
            self.0.insert((flow.protocol, flow.original), *flow);
        }
    }

    pub(super) fn find(&self, protocol: u8, sockets: SocketPair) -> Option<ConntrackEntry> {
        self.look_up(protocol, sockets).map(|(flow, _)| flow.to_entry())
    }

    pub(super) fn remove(&mut self, protocol: u8, sockets: SocketPair) {
        self.0.remove(&(protocol, sockets));
        self.0.remove(&(protocol, sockets.reversed()));
    }

    pub(super) fn remove_matching(&mut self, is_selected: impl Fn(&ConntrackEntry) -> bool) {
        self.0.retain(|_, flow| !is_selected(&flow.to_entry()));
    }

    pub(super) fn clear_marks(&mut self, cleared: &ClearedMarks) {
        for flow in self.0.values_mut() {
            flow.mark &= !cleared.bits(&flow.to_entry());
        }
    }

    pub(super) fn without_marks(&self) -> Self {
        Self(self.0.iter().map(|(key, flow)| (*key, Flow { mark: 0, ..*flow })).collect())
    }
}
