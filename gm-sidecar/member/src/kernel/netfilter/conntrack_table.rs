//! Reads and writes individual TCP or UDP entries in the conntrack table.

use std::io;
use std::net::{IpAddr, SocketAddr};

pub use gm_core::ip::flow::SocketPair;
use gm_firewall::conntrack::{ConntrackEntry, ConntrackTuple};
use gm_firewall::layout::{DRAINING_ZONE, UNUSED_ZONES};
use netlink_packet_core::{
    DefaultNla, Emitable, NLA_F_NESTED, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL,
};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute as Attribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP,
    ProtoTuple, Protocol, Status, Tuple,
};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterMessageInner};
use netlink_sys::Socket;

use super::conntrack::{CTA_TUPLE_ZONE, CTA_ZONE, for_each_in, parse_tuple, to_netfilter_family};
use crate::kernel::netlink::{self, receive};

// Conntrack constants from `linux/netfilter/nfnetlink_conntrack.h` and `nf_conntrack_tcp.h`.
const CTA_NAT_SRC: u16 = 6;
const CTA_NAT_DST: u16 = 13;
const CTA_NAT_V4_MINIP: u16 = 1;
const CTA_NAT_PROTO: u16 = 3;
const CTA_NAT_V6_MINIP: u16 = 4;
const CTA_PROTONAT_PORT_MIN: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const TCP_CONNTRACK_CLOSE_WAIT: u8 = 5;
const TCP_CONNTRACK_TIME_WAIT: u8 = 7;
const TCP_CONNTRACK_CLOSE: u8 = 8;
const IP_CT_TCP_FLAG_BE_LIBERAL: u8 = 0x08;

const ESTABLISHED: Status = Status::Confirmed.union(Status::SeenReply).union(Status::Assured);

// The kernel's default timeouts.
const ESTABLISHED_TIMEOUT_SECONDS: u32 = 5 * 24 * 3600;
/// For UDP streams and closing TCP connections.
const SHORT_TIMEOUT_SECONDS: u32 = 120;

/// Time for which a temporary entry lasts, whatever packets match it.
pub(crate) const DRAIN_SECONDS: u32 = 5;

/// The packets that match a temporary entry. It can stand beside another one of the same flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Matches {
    Requests,
    Responses,
    /// Those that a rule has put into [`DRAINING_ZONE`].
    Zone,
}

fn encode(pair: SocketPair, protocol: Protocol) -> Vec<Tuple> {
    vec![
        Tuple::Ip(vec![
            IPTuple::SourceAddress(pair.source.ip()),
            IPTuple::DestinationAddress(pair.destination.ip()),
        ]),
        Tuple::Proto(vec![
            ProtoTuple::Protocol(protocol),
            ProtoTuple::SourcePort(pair.source.port()),
            ProtoTuple::DestinationPort(pair.destination.port()),
        ]),
    ]
}

fn decode(tuples: &[Tuple]) -> Option<SocketPair> {
    socket_pair(&parse_tuple(tuples))
}

pub(crate) fn socket_pair(tuple: &ConntrackTuple) -> Option<SocketPair> {
    Some(SocketPair {
        source: (tuple.source?, tuple.source_port?).into(),
        destination: (tuple.destination?, tuple.destination_port?).into(),
    })
}

/// A conntrack entry for a TCP connection or a UDP flow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrackedFlow {
    /// Client-to-server addresses before NAT.
    pub(crate) original: SocketPair,
    /// Client-to-server addresses after NAT.
    pub(crate) translated: SocketPair,
    pub(crate) mark: u32,
    status: Status,
    tcp_state: Option<u8>,
}

impl TrackedFlow {
    /// Returns whether netfilter NAT applies to the connection. Does not detect address translation
    /// by IPVS, which does not set conntrack's NAT status bits.
    pub(crate) fn has_nat(&self) -> bool {
        self.status.intersects(Status::NatMask)
    }

    /// Returns the addresses with which the packets of a local socket leave, after NAT.
    pub(crate) fn on_wire(&self, socket: SocketPair) -> SocketPair {
        if self.original == socket { self.translated } else { self.original.reversed() }
    }

    pub(crate) fn has_seen_reply(&self) -> bool {
        self.status.contains(Status::SeenReply)
    }

    /// Returns whether the TCP connection is established or half-closed.
    pub(crate) fn is_open(&self) -> bool {
        (Some(TCP_CONNTRACK_ESTABLISHED)..=Some(TCP_CONNTRACK_CLOSE_WAIT)).contains(&self.tcp_state)
    }

    /// Returns whether the TCP connection has ended.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.tcp_state, Some(TCP_CONNTRACK_TIME_WAIT | TCP_CONNTRACK_CLOSE))
    }

    fn decode(attributes: Vec<Attribute>) -> Option<Self> {
        let mut original = None;
        let mut reply = None;
        let mut status = None;
        let mut state = None;
        let mut mark = 0;
        for attribute in attributes {
            match attribute {
                Attribute::CtaTupleOrig(tuples) => original = decode(&tuples),
                Attribute::CtaTupleReply(tuples) => reply = decode(&tuples),
                Attribute::CtaStatus(bits) => status = Some(bits),
                Attribute::CtaMark(bits) => mark = bits,
                Attribute::CtaProtoInfo(info) => {
                    if let [ProtoInfo::TCP(fields)] = &info[..]
                        && let Some(ProtoInfoTCP::State(number)) = fields.first()
                    {
                        state = Some(*number);
                    }
                }
                _ => {}
            }
        }
        Some(Self {
            original: original?,
            translated: reply?.reversed(),
            mark,
            status: status?,
            tcp_state: state,
        })
    }
}

/// Handle to the conntrack table of the network namespace in which it was opened. Lookups match
/// either direction of a connection.
pub struct ConntrackTable {
    socket: Socket,
    protocol: Protocol,
}

impl ConntrackTable {
    pub fn tcp() -> io::Result<Self> {
        let socket = super::connect()?;
        let protocol = Protocol::Tcp;
        Ok(Self { socket, protocol })
    }

    pub fn udp() -> io::Result<Self> {
        let socket = super::connect()?;
        let protocol = Protocol::Udp;
        Ok(Self { socket, protocol })
    }

    /// Reads the whole table, and returns the original tuples of the entries that `matches` selects.
    pub(crate) fn find(
        &self,
        matches: impl Fn(&ConntrackEntry) -> bool,
    ) -> io::Result<Vec<SocketPair>> {
        let mut found = Vec::new();
        for_each_in(&self.socket, |entry, _| {
            if entry.original.protocol == Some(self.protocol.into()) && matches(&entry) {
                found.extend(socket_pair(&entry.original));
            }
        })?;
        Ok(found)
    }

    pub(crate) fn get(&self, connection: SocketPair) -> io::Result<Option<TrackedFlow>> {
        self.request(ConntrackMessage::Get, connection, Vec::new(), 0)
    }

    pub(crate) fn remove(&self, connection: SocketPair) -> io::Result<()> {
        self.request(ConntrackMessage::Delete, connection, Vec::new(), 0).map(drop)
    }

    /// Removes two entries with one system call, so that a packet hardly ever finds only one.
    pub(crate) fn remove_both(&self, flows: [SocketPair; 2]) -> io::Result<()> {
        let encode_removal = |flow: SocketPair| {
            let header = NetfilterHeader::new(to_netfilter_family(flow.source.ip()), 0, 0);
            let key = vec![Attribute::CtaTupleOrig(encode(flow, self.protocol))];
            netlink::encode(NetfilterMessage::new(header, ConntrackMessage::Delete(key)), NLM_F_ACK)
        };
        self.socket.send(&flows.map(encode_removal).concat(), 0)?;
        let [first, second] = [(); 2].map(|()| self.receive_entry());
        first.and(second).map(drop)
    }

    /// Disables conntrack's TCP sequence number checks for `connection`, if it is tracked.
    pub(crate) fn disable_window_check(&self, connection: SocketPair) -> io::Result<()> {
        self.request(
            ConntrackMessage::New,
            connection,
            vec![build_tcp_be_liberal_attribute(None)],
            0,
        )
        .map(drop)
    }

    /// Inserts a conntrack entry for an established flow.
    ///
    /// `original` is the tuple before NAT, and `translated` is the tuple after NAT. An entry with
    /// NAT can be inserted only if the connection is not tracked yet.
    pub(crate) fn insert(&self, original: SocketPair, translated: SocketPair) -> io::Result<()> {
        let tcp_state = (self.protocol == Protocol::Tcp).then_some(TCP_CONNTRACK_ESTABLISHED);
        self.create(original, translated, tcp_state, None)
    }

    /// Replaces an entry by one with the same addresses, mark and TCP state.
    pub(crate) fn recreate(&self, entry: &TrackedFlow) -> io::Result<()> {
        self.remove(entry.original)?;
        self.create(entry.original, entry.translated, entry.tcp_state, Some(entry.mark))
    }

    /// Inserts a UDP entry that ends after [`DRAIN_SECONDS`].
    pub(crate) fn insert_temporary(
        &self,
        original: SocketPair,
        translated: SocketPair,
        mark: u32,
        matches: Matches,
    ) -> io::Result<()> {
        let zone = |kind, zone: u16| DefaultNla::new(kind, zone.to_be_bytes().into());
        let mut requests = encode(original, self.protocol);
        let mut responses = encode(original.reversed(), self.protocol);
        let mut attributes = vec![
            Attribute::CtaStatus(ESTABLISHED | Status::FixedTimeout),
            Attribute::CtaTimeout(DRAIN_SECONDS),
            Attribute::CtaMark(mark),
        ];
        let unused = UNUSED_ZONES[usize::from(original != translated)];
        let unused = Tuple::Other(zone(CTA_TUPLE_ZONE, unused));
        match matches {
            Matches::Requests => responses.push(unused),
            Matches::Responses => requests.push(unused),
            Matches::Zone => attributes.push(Attribute::Other(zone(CTA_ZONE, DRAINING_ZONE))),
        }
        attributes.extend([Attribute::CtaTupleOrig(requests), Attribute::CtaTupleReply(responses)]);
        attributes.extend(build_nat_attributes(original, translated));
        let family = to_netfilter_family(original.source.ip());
        super::send(
            &self.socket,
            family,
            ConntrackMessage::New(attributes),
            NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL,
        )?;
        receive::<NetfilterMessage>(&self.socket, drop)
    }

    fn create(
        &self,
        original: SocketPair,
        translated: SocketPair,
        tcp_state: Option<u8>,
        mark: Option<u32>,
    ) -> io::Result<()> {
        let mut attributes = vec![
            Attribute::CtaTupleReply(encode(original.reversed(), self.protocol)),
            Attribute::CtaStatus(ESTABLISHED),
            Attribute::CtaTimeout(match tcp_state {
                Some(TCP_CONNTRACK_ESTABLISHED) => ESTABLISHED_TIMEOUT_SECONDS,
                _ => SHORT_TIMEOUT_SECONDS,
            }),
        ];
        attributes.extend(mark.map(Attribute::CtaMark));
        attributes.extend(tcp_state.map(|it| build_tcp_be_liberal_attribute(Some(it))));
        attributes.extend(build_nat_attributes(original, translated));
        self.request(ConntrackMessage::New, original, attributes, NLM_F_CREATE).map(drop)
    }

    fn request(
        &self,
        message: fn(Vec<Attribute>) -> ConntrackMessage,
        connection: SocketPair,
        mut attributes: Vec<Attribute>,
        flags: u16,
    ) -> io::Result<Option<TrackedFlow>> {
        attributes.push(Attribute::CtaTupleOrig(encode(connection, self.protocol)));
        super::send(
            &self.socket,
            to_netfilter_family(connection.source.ip()),
            message(attributes),
            NLM_F_ACK | flags,
        )?;
        self.receive_entry()
    }

    fn receive_entry(&self) -> io::Result<Option<TrackedFlow>> {
        let mut entry = None;
        let result = receive(&self.socket, |response: NetfilterMessage| {
            if let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) =
                response.inner
            {
                entry = TrackedFlow::decode(attributes);
            }
        });
        match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(entry),
        }
    }
}

fn build_tcp_be_liberal_attribute(state: Option<u8>) -> Attribute {
    // Enable `BE_LIBERAL`, which makes conntrack accept out-of-window segments. The attribute is a
    // flags byte followed by a mask byte, so the bit is set in both.
    let flags =
        |kind| ProtoInfoTCP::Other(DefaultNla::new(kind, vec![IP_CT_TCP_FLAG_BE_LIBERAL; 2]));
    let mut fields =
        vec![flags(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL), flags(CTA_PROTOINFO_TCP_FLAGS_REPLY)];
    fields.extend(state.map(ProtoInfoTCP::State));
    Attribute::CtaProtoInfo(vec![ProtoInfo::TCP(fields)])
}

fn build_nat_attributes(original: SocketPair, translated: SocketPair) -> Vec<Attribute> {
    if translated == original {
        return Vec::new();
    }
    vec![
        build_nat_attribute(CTA_NAT_SRC, translated.source),
        build_nat_attribute(CTA_NAT_DST, translated.destination),
    ]
}

fn build_nat_attribute(kind: u16, to: SocketAddr) -> Attribute {
    let nested = |kind: u16, parts: &[DefaultNla]| {
        let mut bytes = vec![0; parts.buffer_len()];
        parts.emit(&mut bytes);
        DefaultNla::new(kind | NLA_F_NESTED, bytes)
    };
    let address = match to.ip() {
        IpAddr::V4(address) => DefaultNla::new(CTA_NAT_V4_MINIP, address.octets().into()),
        IpAddr::V6(address) => DefaultNla::new(CTA_NAT_V6_MINIP, address.octets().into()),
    };
    let port = DefaultNla::new(CTA_PROTONAT_PORT_MIN, to.port().to_be_bytes().into());
    Attribute::Other(nested(kind, &[address, nested(CTA_NAT_PROTO, &[port])]))
}
