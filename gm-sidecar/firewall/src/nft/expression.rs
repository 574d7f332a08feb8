//! What a rule reads from a packet, and the values that it compares it with.

use std::fmt::{self, Display};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use gm_core::ip::Family;
use gm_core::spd::AddressRange;
use ipnet::IpNet;

/// Something that a rule reads. A rule does not match a packet that lacks it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expr {
    /// Some bits of a header. Without a name, it displays as a raw payload expression.
    Header {
        name: Option<&'static str>,
        layer: Layer,
        offset: usize,
        bits: usize,
    },
    Meta(Meta),
    Ct(Ct),
    /// Whether an address is local, multicast and so on.
    AddressType(End),
    /// The offset in an IPv6 fragment header.
    FragmentOffset,
    /// Whether there is an IPv6 fragment header.
    FragmentHeader,
    Constant(Value),
    And(Box<Self>, Value),
    Or(Box<Self>, Value),
    /// The key of a set.
    Concat(Vec<Self>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layer {
    Link,
    Network(Family),
    /// The header of this IP protocol, or of any.
    Transport(Option<u8>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meta {
    Family,
    Protocol,
    Length,
    Mark,
    Priority,
    PacketType,
    /// Only a packet with a route has one.
    RouteClass,
    /// Only a packet with a socket has one.
    SocketOwner,
    InterfaceIndex(Side),
    InterfaceName(Side),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ct {
    State,
    Status,
    Direction,
    Mark,
    /// The server's port before DNAT.
    OriginalPort,
    /// The server's port after DNAT.
    ReplyPort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Source,
    Destination,
}

/// The interface on which a packet has arrived, or will leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Input,
    Output,
}

/// A number for which `nft` has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Symbol(pub &'static str, pub u32);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Number(u128),
    Hex(u128),
    Symbol(Symbol),
    /// The union of several bits.
    Flags(Vec<Symbol>),
    Interface(String),
    Address(IpAddr),
    Network(IpNet),
    Range(Box<[Self; 2]>),
    /// An anonymous set.
    List(Vec<Self>),
    /// The elements of the set with this name.
    Set(String),
}

impl Expr {
    pub fn and(self, mask: impl Into<Value>) -> Self {
        Self::And(Box::new(self), mask.into())
    }

    pub fn or(self, bits: impl Into<Value>) -> Self {
        Self::Or(Box::new(self), bits.into())
    }

    pub fn concat(parts: impl Into<Vec<Self>>) -> Self {
        Self::Concat(parts.into())
    }
}

impl Value {
    pub fn hex(number: u32) -> Self {
        Self::Hex(number.into())
    }

    pub fn list<T: Into<Self>>(values: impl IntoIterator<Item = T>) -> Self {
        Self::List(values.into_iter().map(Into::into).collect())
    }

    /// Returns a single value if that is all, because `nft` before 1.0.3 refuses `22-22`.
    pub fn range(first: Self, last: Self) -> Self {
        if first == last { first } else { Self::Range(Box::new([first, last])) }
    }
}

impl From<u8> for Value {
    fn from(number: u8) -> Self {
        Self::Number(number.into())
    }
}

impl From<u16> for Value {
    fn from(number: u16) -> Self {
        Self::Number(number.into())
    }
}

impl From<Symbol> for Value {
    fn from(symbol: Symbol) -> Self {
        Self::Symbol(symbol)
    }
}

impl<const N: usize> From<[Symbol; N]> for Value {
    fn from(flags: [Symbol; N]) -> Self {
        Self::Flags(flags.into())
    }
}

impl From<&str> for Value {
    fn from(interface: &str) -> Self {
        Self::Interface(interface.to_owned())
    }
}

impl From<IpAddr> for Value {
    fn from(address: IpAddr) -> Self {
        Self::Address(address)
    }
}

impl From<IpNet> for Value {
    fn from(network: IpNet) -> Self {
        Self::Network(network)
    }
}

impl From<&RangeInclusive<u16>> for Value {
    fn from(ports: &RangeInclusive<u16>) -> Self {
        Self::range((*ports.start()).into(), (*ports.end()).into())
    }
}

impl From<AddressRange> for Value {
    fn from(range: AddressRange) -> Self {
        match range.cidr_prefixes().as_slice() {
            [network] => Self::Network(*network),
            _ => Self::range(range.start().into(), range.end().into()),
        }
    }
}

impl<T: Into<Value>> From<T> for Expr {
    fn from(value: T) -> Self {
        Self::Constant(value.into())
    }
}

/// Writes `items` with `separator` between them.
pub(super) fn write_joined(
    formatter: &mut fmt::Formatter<'_>,
    items: impl IntoIterator<Item = impl Display>,
    separator: &str,
) -> fmt::Result {
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            formatter.write_str(separator)?;
        }
        item.fmt(formatter)?;
    }
    Ok(())
}

impl Display for Expr {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Header { name: Some(name), .. } => name,
            Self::Header { name: None, layer, offset, bits } => {
                let base = match layer {
                    Layer::Link => "ll",
                    Layer::Network(_) => "nh",
                    Layer::Transport(_) => "th",
                };
                return write!(formatter, "@{base},{offset},{bits}");
            }
            Self::Meta(Meta::Family) => "meta nfproto",
            Self::Meta(Meta::Protocol) => "meta l4proto",
            Self::Meta(Meta::Length) => "meta length",
            Self::Meta(Meta::Mark) => "meta mark",
            Self::Meta(Meta::Priority) => "meta priority",
            Self::Meta(Meta::PacketType) => "meta pkttype",
            Self::Meta(Meta::RouteClass) => "meta rtclassid",
            Self::Meta(Meta::SocketOwner) => "meta skuid",
            Self::Meta(Meta::InterfaceIndex(Side::Input)) => "iif",
            Self::Meta(Meta::InterfaceIndex(Side::Output)) => "oif",
            Self::Meta(Meta::InterfaceName(Side::Input)) => "iifname",
            Self::Meta(Meta::InterfaceName(Side::Output)) => "oifname",
            Self::Ct(Ct::State) => "ct state",
            Self::Ct(Ct::Status) => "ct status",
            Self::Ct(Ct::Direction) => "ct direction",
            Self::Ct(Ct::Mark) => "ct mark",
            Self::Ct(Ct::OriginalPort) => "ct original proto-dst",
            Self::Ct(Ct::ReplyPort) => "ct reply proto-src",
            Self::AddressType(End::Source) => "fib saddr type",
            Self::AddressType(End::Destination) => "fib daddr type",
            Self::FragmentOffset => "frag frag-off",
            Self::FragmentHeader => "exthdr frag",
            Self::Constant(value) => return value.fmt(formatter),
            Self::And(left, mask) => return write!(formatter, "{left} & {mask}"),
            Self::Or(left, bits) => return write!(formatter, "{left} | {bits}"),
            Self::Concat(parts) => return write_joined(formatter, parts, " . "),
        };
        formatter.write_str(name)
    }
}

impl Display for Value {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(formatter),
            Self::Hex(number) => write!(formatter, "{number:#x}"),
            Self::Symbol(Symbol(name, _)) => formatter.write_str(name),
            Self::Flags(flags) => {
                formatter.write_str("(")?;
                write_joined(formatter, flags.iter().map(|flag| flag.0), " | ")?;
                formatter.write_str(")")
            }
            Self::Interface(name) => write!(formatter, "\"{name}\""),
            Self::Address(address) => address.fmt(formatter),
            Self::Network(network) => network.fmt(formatter),
            Self::Range(ends) => write!(formatter, "{}-{}", ends[0], ends[1]),
            Self::List(values) => {
                formatter.write_str("{ ")?;
                write_joined(formatter, values, ", ")?;
                formatter.write_str(" }")
            }
            Self::Set(name) => write!(formatter, "@{name}"),
        }
    }
}
