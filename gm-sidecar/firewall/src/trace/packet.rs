//! A packet on its way, and the values that rules read from it.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

use gm_core::ip::Family;
use gm_core::ip::flow::{SocketPair, address_to_u128};
use gm_core::ip::header::Header;

use super::Origin;
use crate::Rules;
use crate::nft::fields::{
    CONFIRMED, DNAT, ESTABLISHED, HOST, INVALID, LOCAL, LOOPBACK, NEW, RELATED, UNTRACKED, nfproto,
    saddr,
};
use crate::nft::{Ct, End, Expr, Layer, Meta, Side, Value};

const ETHERNET_HEADER_BITS: usize = 112;

pub(super) struct Packet<'a> {
    pub(super) bytes: Cow<'a, [u8]>,
    pub(super) header: Header,
    pub(super) origin: Origin<'a>,
    /// `None` in a namespace without a member.
    pub(super) rules: Option<&'a Rules>,
    pub(super) now: Instant,
    pub(super) input: Option<&'a str>,
    pub(super) output: Option<&'a str>,
    pub(super) mark: u32,
    pub(super) priority: u32,
    pub(super) tracking: Tracking,
}

/// What conntrack knows of a packet.
pub(super) enum Tracking {
    /// Conntrack has not seen the packet yet, or has found it invalid.
    None,
    Untracked,
    Tracked {
        flow: Flow,
        is_reply: bool,
        /// Whether this is an ICMP error about the flow.
        is_related: bool,
    },
}

/// A conntrack entry.
#[derive(Clone, Copy)]
pub(super) struct Flow {
    pub(super) protocol: u8,
    pub(super) original: SocketPair,
    /// Whether a packet has passed all hooks. Only then does the entry stay.
    pub(super) is_confirmed: bool,
    pub(super) is_translated: bool,
    pub(super) has_seen_reply: bool,
    pub(super) mark: u32,
}

/// The tracer does not know an expression or a statement.
pub(super) struct Unknown;

impl Tracking {
    pub(super) fn confirm(&mut self) {
        if let Self::Tracked { flow, .. } = self {
            flow.is_confirmed = true;
        }
    }
}

impl<'a> Packet<'a> {
    pub(super) fn new(
        bytes: &'a [u8],
        header: Header,
        origin: Origin<'a>,
        rules: Option<&'a Rules>,
        now: Instant,
    ) -> Self {
        let input = match (origin, rules) {
            (Origin::Interface(name), _) => Some(name),
            (Origin::Decrypted, Some(Rules { firewall, .. })) => {
                Some(firewall.redirect.as_deref().unwrap_or(&firewall.device))
            }
            _ => None,
        };
        let mark = if let Origin::Socket(mark) = origin { mark } else { 0 };
        let bytes = Cow::Borrowed(bytes);
        let tracking = Tracking::None;
        Self { bytes, header, origin, rules, now, input, output: None, mark, priority: 0, tracking }
    }

    pub(super) fn interface(&self, side: Side) -> Option<&'a str> {
        match side {
            Side::Input => self.input,
            Side::Output => self.output,
        }
    }

    pub(super) fn is_own_address(&self, address: IpAddr) -> bool {
        self.rules.is_some_and(|rules| {
            let uplinks = &rules.firewall.uplinks;
            uplinks.subnets.iter().any(|subnet| subnet.addr() == address)
                || uplinks.lan_addresses.contains(&address)
        })
    }

    /// Returns `None` if the packet lacks the value, so that the rule does not match.
    pub(super) fn load(&self, expr: &Expr) -> Result<Option<u128>, Unknown> {
        Ok(match expr {
            Expr::Header { layer, offset, bits, .. } => self.load_header(*layer, *offset, *bits)?,
            Expr::Meta(meta) => self.load_meta(*meta)?.map(u128::from),
            Expr::Ct(key) => self.load_conntrack(*key).map(u128::from),
            Expr::AddressType(end) => {
                let address = match end {
                    End::Source => self.header.source,
                    End::Destination => self.header.destination,
                };
                // Rules only ask whether it is local.
                Some(if self.is_own_address(address) { LOCAL.1.into() } else { 0 })
            }
            // The tracer refuses fragments.
            Expr::FragmentOffset => None,
            Expr::FragmentHeader => Some(0),
            Expr::Constant(value) => Some(to_number(value)?),
            Expr::And(left, mask) => {
                let mask = to_number(mask)?;
                self.load(left)?.map(|value| value & mask)
            }
            Expr::Or(left, bits) => {
                let bits = to_number(bits)?;
                self.load(left)?.map(|value| value | bits)
            }
            Expr::Concat(_) => return Err(Unknown),
        })
    }

    fn load_header(
        &self,
        layer: Layer,
        offset: usize,
        bits: usize,
    ) -> Result<Option<u128>, Unknown> {
        let header = &self.header;
        let start = match layer {
            Layer::Network(family) if family == header.family => offset,
            Layer::Transport(protocol)
                if protocol.is_none_or(|number| number == header.protocol) =>
            {
                header.header_length * 8 + offset
            }
            Layer::Network(_) | Layer::Transport(_) => return Ok(None),
            Layer::Link if !matches!(self.origin, Origin::Interface(_)) => return Ok(None),
            Layer::Link if (offset, bits) == (ETHERNET_HEADER_BITS - 16, 16) => {
                return Ok(Some(if header.family == Family::V4 { 0x0800 } else { 0x86dd }));
            }
            Layer::Link => return Err(Unknown),
        };
        let end = start + bits;
        let Some(bytes) = self.bytes.get(start / 8..end.div_ceil(8)) else {
            return Ok(None);
        };
        let value = bytes.iter().fold(0, |value, byte| value << 8 | u128::from(*byte));
        Ok(Some(value >> (end.next_multiple_of(8) - end) & u128::MAX >> (128 - bits)))
    }

    fn load_meta(&self, meta: Meta) -> Result<Option<u32>, Unknown> {
        Ok(match meta {
            Meta::Family => Some(nfproto(self.header.family).1),
            Meta::Protocol => Some(self.header.protocol.into()),
            Meta::Length => self.header.total_length.try_into().ok(),
            Meta::Mark => Some(self.mark),
            Meta::Priority => Some(self.priority),
            Meta::PacketType => Some(HOST.1),
            Meta::RouteClass => self.output.map(|_| 0),
            Meta::SocketOwner => (!matches!(self.origin, Origin::Interface(_))).then_some(0),
            Meta::InterfaceIndex(side) => {
                Some(if self.interface(side) == Some(LOOPBACK.0) { LOOPBACK.1 } else { 0 })
            }
            Meta::InterfaceName(_) => return Err(Unknown),
        })
    }

    fn load_conntrack(&self, key: Ct) -> Option<u32> {
        let (flow, is_reply, is_related) = match (&self.tracking, key) {
            (Tracking::Tracked { flow, is_reply, is_related }, _) => (flow, *is_reply, *is_related),
            (Tracking::None, Ct::State) => return Some(INVALID.1),
            (Tracking::Untracked, Ct::State) => return Some(UNTRACKED.1),
            _ => return None,
        };
        Some(match key {
            Ct::State if is_related => RELATED.1,
            Ct::State if flow.has_seen_reply => ESTABLISHED.1,
            Ct::State => NEW.1,
            Ct::Status => {
                u32::from(flow.is_confirmed) * CONFIRMED.1 + u32::from(flow.is_translated) * DNAT.1
            }
            Ct::Direction => is_reply.into(),
            Ct::Mark => flow.mark,
            Ct::OriginalPort | Ct::ReplyPort => flow.original.destination.port().into(),
        })
    }

    /// Appends a set's key in the layout of `nft::encode_fields`. Returns whether the packet has it.
    pub(super) fn load_key(&self, expr: &Expr, key: &mut Vec<u8>) -> Result<bool, Unknown> {
        if let Expr::Concat(parts) = expr {
            for part in parts {
                if !self.load_key(part, key)? {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        let Some(value) = self.load(expr)? else {
            return Ok(false);
        };
        key.extend(&value.to_be_bytes()[16 - key_width(expr)?..]);
        key.resize(key.len().next_multiple_of(4), 0);
        Ok(true)
    }

    /// Returns whether the packet has `target`.
    pub(super) fn store(&mut self, target: &Expr, value: u128) -> Result<bool, Unknown> {
        let word = || u32::try_from(value).map_err(|_| Unknown);
        match (target, &mut self.tracking) {
            (Expr::Meta(Meta::Mark), _) => self.mark = word()?,
            (Expr::Meta(Meta::Priority), _) => self.priority = word()?,
            (Expr::Ct(Ct::Mark), Tracking::Tracked { flow, .. }) => flow.mark = word()?,
            (Expr::Ct(Ct::Mark), _) => return Ok(false),
            (Expr::Header { offset, bits, .. }, _) if *target == saddr(self.header.family) => {
                let address = &value.to_be_bytes()[16 - bits / 8..];
                self.bytes.to_mut()[offset / 8..][..bits / 8].copy_from_slice(address);
                self.header.source = match self.header.family {
                    Family::V4 => Ipv4Addr::from_bits(word()?).into(),
                    Family::V6 => Ipv6Addr::from_bits(value).into(),
                };
            }
            _ => return Err(Unknown),
        }
        Ok(true)
    }
}

/// Returns the size in bytes of a part of a key.
fn key_width(expr: &Expr) -> Result<usize, Unknown> {
    match expr {
        Expr::Header { bits, .. } => Ok(bits / 8),
        Expr::Meta(Meta::Protocol) => Ok(1),
        Expr::Ct(Ct::OriginalPort | Ct::ReplyPort) => Ok(2),
        Expr::And(left, _) => key_width(left),
        _ => Err(Unknown),
    }
}

pub(super) fn to_number(value: &Value) -> Result<u128, Unknown> {
    match value {
        Value::Number(number) | Value::Hex(number) => Ok(*number),
        Value::Symbol(symbol) => Ok(symbol.1.into()),
        Value::Flags(flags) => Ok(flags.iter().fold(0, |bits, flag| bits | u128::from(flag.1))),
        Value::Address(address) => Ok(address_to_u128(*address)),
        _ => Err(Unknown),
    }
}
