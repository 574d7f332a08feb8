//! The fields and constants that rules use, under the names that `nft` has for them.

use gm_core::ip::Family::{self, V4, V6};
use gm_core::ip::protocol;

use super::expression::{Ct, End, Expr, Layer, Meta, Side, Symbol, Value};
use super::rule::Statement;
use super::with_family;

pub const NFPROTO: Expr = Expr::Meta(Meta::Family);
pub const L4PROTO: Expr = Expr::Meta(Meta::Protocol);
pub const LENGTH: Expr = Expr::Meta(Meta::Length);
pub const MARK: Expr = Expr::Meta(Meta::Mark);
pub const PRIORITY: Expr = Expr::Meta(Meta::Priority);
pub const SKUID: Expr = Expr::Meta(Meta::SocketOwner);
pub const IIFNAME: Expr = Expr::Meta(Meta::InterfaceName(Side::Input));
pub const OIFNAME: Expr = Expr::Meta(Meta::InterfaceName(Side::Output));
pub const CT_STATE: Expr = Expr::Ct(Ct::State);
pub const CT_STATUS: Expr = Expr::Ct(Ct::Status);
pub const CT_DIRECTION: Expr = Expr::Ct(Ct::Direction);
pub const CT_MARK: Expr = Expr::Ct(Ct::Mark);

const fn network(name: &'static str, family: Family, offset: usize, bits: usize) -> Expr {
    Expr::Header { name: Some(name), layer: Layer::Network(family), offset, bits }
}

const fn transport(name: &'static str, protocol: Option<u8>, offset: usize, bits: usize) -> Expr {
    Expr::Header { name: Some(name), layer: Layer::Transport(protocol), offset, bits }
}

// Offsets and lengths are in bits.
pub const IP_LENGTH: Expr = network("ip length", V4, 16, 16);
pub const IP_ID: Expr = network("ip id", V4, 32, 16);
pub const IP_FRAG_OFF: Expr = network("ip frag-off", V4, 48, 16);
pub const IP_PROTOCOL: Expr = network("ip protocol", V4, 72, 8);
pub const IP6_FLOWLABEL: Expr = network("ip6 flowlabel", V6, 12, 20);
pub const IP6_LENGTH: Expr = network("ip6 length", V6, 32, 16);
pub const TH_SPORT: Expr = transport("th sport", None, 0, 16);
pub const TH_DPORT: Expr = transport("th dport", None, 16, 16);
pub const TCP_SPORT: Expr = transport("tcp sport", Some(protocol::TCP), 0, 16);
pub const TCP_DPORT: Expr = transport("tcp dport", Some(protocol::TCP), 16, 16);
pub const TCP_FLAGS: Expr = transport("tcp flags", Some(protocol::TCP), 104, 8);
pub const TCP_WINDOW: Expr = transport("tcp window", Some(protocol::TCP), 112, 16);
pub const TCP_URGPTR: Expr = transport("tcp urgptr", Some(protocol::TCP), 144, 16);
pub const UDP_SPORT: Expr = transport("udp sport", Some(protocol::UDP), 0, 16);
pub const UDP_DPORT: Expr = transport("udp dport", Some(protocol::UDP), 16, 16);
pub const UDP_LENGTH: Expr = transport("udp length", Some(protocol::UDP), 32, 16);
pub const UDP_CHECKSUM: Expr = transport("udp checksum", Some(protocol::UDP), 48, 16);
pub const SCTP_DPORT: Expr = transport("sctp dport", Some(protocol::SCTP), 16, 16);
pub const ICMP_TYPE: Expr = transport("icmp type", Some(protocol::ICMP), 0, 8);
pub const ICMP_CODE: Expr = transport("icmp code", Some(protocol::ICMP), 8, 8);
pub const ICMPV6_TYPE: Expr = transport("icmpv6 type", Some(protocol::ICMPV6), 0, 8);

pub const IGMP: Symbol = Symbol("igmp", 2);
pub const TCP: Symbol = Symbol("tcp", protocol::TCP as u32);
pub const UDP: Symbol = Symbol("udp", protocol::UDP as u32);
pub const ESP: Symbol = Symbol("esp", protocol::ESP as u32);
pub const SCTP: Symbol = Symbol("sctp", protocol::SCTP as u32);

pub const SYN: Symbol = Symbol("syn", 0x02);
pub const RST: Symbol = Symbol("rst", 0x04);
pub const ACK: Symbol = Symbol("ack", 0x10);

// From `linux/netfilter/nf_conntrack_common.h`.
pub const INVALID: Symbol = Symbol("invalid", 0x01);
pub const ESTABLISHED: Symbol = Symbol("established", 0x02);
pub const RELATED: Symbol = Symbol("related", 0x04);
pub const NEW: Symbol = Symbol("new", 0x08);
pub const UNTRACKED: Symbol = Symbol("untracked", 0x40);
pub const CONFIRMED: Symbol = Symbol("confirmed", 0x08);
pub const SNAT: Symbol = Symbol("snat", 0x10);
pub const DNAT: Symbol = Symbol("dnat", 0x20);
pub const ORIGINAL: Symbol = Symbol("original", 0);
pub const REPLY: Symbol = Symbol("reply", 1);

pub const LOOPBACK: Symbol = Symbol("lo", 1);
/// A [`Meta::PacketType`].
pub const HOST: Symbol = Symbol("host", 0);
/// An [`Expr::AddressType`].
pub const LOCAL: Symbol = Symbol("local", 2);

pub const fn address(family: Family, end: End) -> Expr {
    match (family, end) {
        (V4, End::Source) => network("ip saddr", V4, 96, 32),
        (V4, End::Destination) => network("ip daddr", V4, 128, 32),
        (V6, End::Source) => network("ip6 saddr", V6, 64, 128),
        (V6, End::Destination) => network("ip6 daddr", V6, 192, 128),
    }
}

pub const fn saddr(family: Family) -> Expr {
    address(family, End::Source)
}

pub const fn daddr(family: Family) -> Expr {
    address(family, End::Destination)
}

/// Returns the value of [`NFPROTO`].
pub const fn nfproto(family: Family) -> Symbol {
    match family {
        V4 => Symbol("ipv4", 2),
        V6 => Symbol("ipv6", 10),
    }
}

/// Refers to the set `<name>_ipv4` or `<name>_ipv6`.
pub fn set(name: &str, family: Family) -> Value {
    Value::Set(with_family(name, family))
}

pub fn is_family(family: Family) -> Statement {
    NFPROTO.is(nfproto(family))
}

pub fn is_loopback(side: Side) -> Statement {
    Expr::Meta(Meta::InterfaceIndex(side)).is(LOOPBACK)
}

/// Matches any packet that has a route. A frame from a packet socket has none.
pub fn has_route() -> Statement {
    Expr::Meta(Meta::RouteClass).at_least(0_u8)
}

/// Matches every TCP segment but the one that opens a connection.
pub fn is_not_first_segment() -> Statement {
    TCP_FLAGS.and([SYN, ACK]).is_not(SYN)
}

/// Matches a flow that conntrack has yet to confirm: its first packet.
pub fn is_unconfirmed() -> Statement {
    CT_STATUS.and(CONFIRMED).is(0_u8)
}

/// Matches a flow whose conntrack mark has any of `bits`.
pub fn has_flow_mark(bits: u32) -> Statement {
    CT_MARK.and(Value::hex(bits)).is_not(0_u8)
}

pub fn lacks_flow_mark(bits: u32) -> Statement {
    CT_MARK.and(Value::hex(bits)).is(0_u8)
}

pub fn add_flow_mark(bits: u32) -> Statement {
    CT_MARK.set(CT_MARK.or(Value::hex(bits)))
}
