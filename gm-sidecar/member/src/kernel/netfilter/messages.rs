//! nftables netlink messages, decoded only as far as the member needs. One transaction can contain
//! thousands of rule expressions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::c_int;
use std::io;
use std::time::Duration;

use gm_firewall::nft::ListedElement;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable, NlasIterator,
};
use netlink_sys::Socket;

use crate::kernel::netlink;

/// Length of the `nfgenmsg` header (family, version, resource ID) that precedes the attributes.
const NFGENMSG_LEN: usize = 4;

// Attributes from `linux/netfilter/nf_tables.h`. Every message about a table or its contents names
// the table in the same attribute.
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_TYPE: u16 = 7;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_SET_NAME: u16 = 2;
const NFTA_GEN_ID: u16 = 1;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_DATA: u16 = 4;
const NFTA_COUNTER_BYTES: u16 = 1;
const NFTA_COUNTER_PACKETS: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_EXPIRATION: u16 = 5;
const NFTA_SET_ELEM_EXPR: u16 = 7;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;

pub(crate) struct Message {
    kind: c_int,
    /// For an event, the netlink port of the program that caused it.
    pub(crate) port: u32,
    payload: Vec<u8>,
}

pub(crate) fn list_tables(socket: &Socket) -> io::Result<Vec<Message>> {
    request(socket, libc::NFT_MSG_GETTABLE, NLM_F_DUMP)
}

/// Returns the chains of all tables.
pub(crate) fn list_chains(socket: &Socket) -> io::Result<Vec<Message>> {
    request(socket, libc::NFT_MSG_GETCHAIN, NLM_F_DUMP)
}

/// Returns the sets and maps of all tables.
pub(crate) fn list_sets(socket: &Socket) -> io::Result<Vec<Message>> {
    request(socket, libc::NFT_MSG_GETSET, NLM_F_DUMP)
}

/// Returns the packet counts by counter name, or an empty map if `table` does not exist.
pub(crate) fn read_packet_counts(
    socket: &Socket,
    table: &str,
) -> io::Result<BTreeMap<String, u64>> {
    let objects = list_counters(socket)?;
    let own = objects.iter().filter(|it| it.table() == Some(table));
    Ok(own.filter_map(Message::counter).collect())
}

/// Returns the named counters of all tables.
pub(crate) fn list_counters(socket: &Socket) -> io::Result<Vec<Message>> {
    request(socket, libc::NFT_MSG_GETOBJ, NLM_F_DUMP)
}

/// Returns the ruleset's generation, which each transaction increments.
pub(crate) fn read_generation(socket: &Socket) -> io::Result<u32> {
    let response = request(socket, libc::NFT_MSG_GETGEN, NLM_F_ACK)?;
    let id = response.first().and_then(|it| it.attribute(NFTA_GEN_ID)?.try_into().ok());
    id.map(u32::from_be_bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn request(socket: &Socket, kind: c_int, flags: u16) -> io::Result<Vec<Message>> {
    let payload = vec![0; NFGENMSG_LEN];
    let mut responses = Vec::new();
    netlink::send(socket, Message { kind, port: 0, payload }, flags)?;
    netlink::receive(socket, |response| responses.push(response))?;
    Ok(responses)
}

impl Message {
    pub(crate) fn table(&self) -> Option<&str> {
        self.text(NFTA_TABLE_NAME).filter(|_| self.kind != libc::NFT_MSG_NEWGEN)
    }

    /// Returns the family of the table, as `nft` calls it.
    pub(crate) fn family(&self) -> Option<&'static str> {
        Some(match c_int::from(*self.payload.first()?) {
            libc::NFPROTO_INET => "inet",
            libc::NFPROTO_IPV4 => "ip",
            libc::NFPROTO_IPV6 => "ip6",
            libc::NFPROTO_ARP => "arp",
            libc::NFPROTO_BRIDGE => "bridge",
            libc::NFPROTO_NETDEV => "netdev",
            _ => return None,
        })
    }

    pub(crate) fn chain(&self) -> Option<&str> {
        let is_chain = matches!(self.kind, libc::NFT_MSG_NEWCHAIN | libc::NFT_MSG_DELCHAIN);
        is_chain.then(|| self.text(NFTA_CHAIN_NAME))?
    }

    /// Returns the name of a set or map, unless it is an anonymous one that belongs to a rule.
    pub(crate) fn set(&self) -> Option<&str> {
        self.text(NFTA_SET_NAME)
            .filter(|it| self.kind == libc::NFT_MSG_NEWSET && !it.starts_with("__"))
    }

    /// Returns the hook number of a base chain, if its type is `kind`.
    pub(crate) fn hook(&self, kind: &str) -> Option<c_int> {
        self.text(NFTA_CHAIN_TYPE).filter(|it| *it == kind)?;
        let number = find_attribute(self.attribute(NFTA_CHAIN_HOOK)?, NFTA_HOOK_HOOKNUM)?;
        number.try_into().ok().map(c_int::from_be_bytes)
    }

    pub(crate) fn elements(&self) -> impl Iterator<Item = ListedElement> {
        let list = self.attribute(NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
        NlasIterator::new(list).map_while(Result::ok).filter_map(|element| {
            let find =
                |path: &[u16]| path.iter().copied().try_fold(element.value(), find_attribute);
            let number =
                |path| find(path).and_then(|it| it.try_into().ok()).map_or(0, u64::from_be_bytes);
            Some(ListedElement {
                key: find(&[NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE])?.to_vec(),
                expires_in: Duration::from_millis(number(&[NFTA_SET_ELEM_EXPIRATION])),
                bytes: number(&[NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA, NFTA_COUNTER_BYTES]),
                packets: number(&[NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA, NFTA_COUNTER_PACKETS]),
            })
        })
    }

    /// Returns the name and packet count of a counter.
    pub(crate) fn counter(&self) -> Option<(String, u64)> {
        let packets = find_attribute(self.attribute(NFTA_OBJ_DATA)?, NFTA_COUNTER_PACKETS)?;
        let packets = u64::from_be_bytes(packets.try_into().ok()?);
        Some((self.text(NFTA_OBJ_NAME)?.to_owned(), packets))
    }

    fn attribute(&self, kind: u16) -> Option<&[u8]> {
        find_attribute(self.payload.get(NFGENMSG_LEN..)?, kind)
    }

    fn text(&self, kind: u16) -> Option<&str> {
        str::from_utf8(self.attribute(kind)?.strip_suffix(&[0])?).ok()
    }
}

fn find_attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let mut attributes = NlasIterator::new(attributes).map_while(Result::ok);
    let found = attributes.find(|it| it.kind() == kind)?;
    let length = found.length().into();
    found.into_inner().get(4..length)
}

impl NetlinkSerializable for Message {
    fn message_type(&self) -> u16 {
        (libc::NFNL_SUBSYS_NFTABLES << 8 | self.kind) as u16
    }

    fn buffer_len(&self) -> usize {
        self.payload.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer.copy_from_slice(&self.payload);
    }
}

impl NetlinkDeserializable for Message {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        Ok(Self {
            kind: (header.message_type & 0xff).into(),
            port: header.port_number,
            payload: payload.to_vec(),
        })
    }
}
