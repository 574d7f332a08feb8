//! Reads and changes the elements of nftables sets and maps.
//!
//! Small changes go to the kernel directly over netlink. Running `nft` would take milliseconds, and
//! it gets slower as the table grows.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP};
use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList,
    SetElementMessage, Verdict, VerdictAttribute,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::Socket;

use crate::netlink;

/// nfnetlink subsystem ID of nftables. Used in the messages that begin and end a batch.
const NFNL_SUBSYS_NFTABLES: u16 = 10;

/// Size of the longest key: an IPv6 address, a protocol, a port and an index.
const MAX_KEY_BYTES: usize = 28;

/// Maximum number of set elements in one netlink message. The list of elements is a netlink
/// attribute, which is limited to 64 KiB.
const MAX_ELEMENTS_PER_MESSAGE: usize = 256;

/// One component of a concatenated nftables key or value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ElementField {
    Address(IpAddr),
    Protocol(u8),
    Port(u16),
    /// An index produced by the nftables `numgen` (number generator) expression.
    Index(u32),
}

/// The value of an nftables map element.
pub(crate) enum ElementValue {
    /// No value. Set elements have only a key.
    None,
    Fields(Vec<ElementField>),
    /// A `goto` verdict to the named chain.
    Goto(String),
}

struct ElementChange {
    set: String,
    key: Vec<ElementField>,
    /// The value to store, or `None` to delete the element.
    value: Option<ElementValue>,
}

/// A batch of changes to nftables sets and maps, applied atomically.
#[derive(Default)]
pub(crate) struct SetElementBatch(Vec<ElementChange>);

impl SetElementBatch {
    /// Adds an element. Adding an existing element with the same value is not an error.
    pub(crate) fn add(&mut self, set: String, key: Vec<ElementField>, value: ElementValue) {
        let value = Some(value);
        self.0.push(ElementChange { set, key, value });
    }

    /// Deletes an element, which must exist.
    pub(crate) fn delete(&mut self, set: String, key: Vec<ElementField>) {
        let value = None;
        self.0.push(ElementChange { set, key, value });
    }

    /// Adds `address` to an nftables set if `present` is true, and removes it otherwise. The set is
    /// `<name>_ipv4` or `<name>_ipv6`. Idempotent.
    pub(crate) fn add_or_remove_address(&mut self, name: &str, address: IpAddr, present: bool) {
        let suffix = if address.is_ipv4() { "_ipv4" } else { "_ipv6" };
        let set = || [name, suffix].concat();
        let key = || vec![ElementField::Address(address)];
        self.add(set(), key(), ElementValue::None);
        if !present {
            self.delete(set(), key());
        }
    }

    /// Builds the batch's netlink messages, each with its flags. A message either adds or deletes
    /// elements of one set. Changes to the same element keep their order.
    fn to_netlink_messages(&self, table: &str) -> Vec<(NfTablesMessage, u16)> {
        let (mut counts, mut groups) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for change in &self.0 {
            let earlier_changes = counts.entry((&change.key, &change.set)).or_insert(0_usize);
            let group = (*earlier_changes, change.value.is_some(), &change.set);
            groups.entry(group).or_default().push(change);
            *earlier_changes += 1;
        }
        let mut messages = Vec::new();
        for ((_, adds, set), changes) in groups {
            for chunk in changes.chunks(MAX_ELEMENTS_PER_MESSAGE) {
                let attributes = vec![
                    SetElementList::Table(table.to_owned()),
                    SetElementList::Set(set.clone()),
                    SetElementList::Elements(
                        chunk.iter().map(|it| it.to_netlink_attribute()).collect(),
                    ),
                ];
                let message = SetElementMessage { attributes };
                messages.push(match adds {
                    true => (NfTablesMessage::NewSetElement(message), NLM_F_CREATE),
                    false => (NfTablesMessage::DeleteSetElement(message), 0),
                });
            }
        }
        messages
    }

    /// Formats the batch as `nft` `add element` commands. Deletions are omitted.
    pub(crate) fn into_nft_commands(mut self, table: &str) -> String {
        self.0.sort_by(|a, b| a.set.cmp(&b.set));
        let mut text = String::new();
        for same in self.0.chunk_by(|a, b| a.set == b.set) {
            let elements = same.iter().filter_map(|it| {
                let key = format_fields(&it.key);
                Some(match it.value.as_ref()? {
                    ElementValue::None => key,
                    ElementValue::Fields(fields) => format!("{key} : {}", format_fields(fields)),
                    ElementValue::Goto(chain) => format!("{key} : goto {chain}"),
                })
            });
            let elements = elements.collect::<Vec<_>>().join(", ");
            let set = same.first().map_or("", |it| &it.set);
            let _ = writeln!(text, "add element inet {table} {set} {{ {elements} }}");
        }
        text
    }
}

impl fmt::Display for ElementField {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(formatter),
            Self::Protocol(number) => number.fmt(formatter),
            Self::Port(number) => number.fmt(formatter),
            Self::Index(number) => number.fmt(formatter),
        }
    }
}

fn format_fields(fields: &[ElementField]) -> String {
    let fields: Vec<String> = fields.iter().map(ElementField::to_string).collect();
    fields.join(" . ")
}

/// Encodes fields in the nftables register layout, where each field is aligned to four bytes.
fn encode_fields(fields: &[ElementField]) -> DataAttribute {
    let mut bytes = Vec::with_capacity(MAX_KEY_BYTES);
    for field in fields {
        match *field {
            ElementField::Address(IpAddr::V4(address)) => bytes.extend(address.octets()),
            ElementField::Address(IpAddr::V6(address)) => bytes.extend(address.octets()),
            ElementField::Protocol(number) => bytes.push(number),
            ElementField::Port(number) => bytes.extend(number.to_be_bytes()),
            ElementField::Index(number) => bytes.extend(number.to_ne_bytes()),
        }
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    DataAttribute::Value(bytes)
}

impl ElementChange {
    fn to_netlink_attribute(&self) -> ListAttribute<SetElementAttribute> {
        let data = match &self.value {
            None | Some(ElementValue::None) => None,
            Some(ElementValue::Fields(fields)) => Some(encode_fields(fields)),
            Some(ElementValue::Goto(chain)) => Some(DataAttribute::Verdict(vec![
                VerdictAttribute::Code(Verdict::Goto),
                VerdictAttribute::Chain(chain.clone()),
            ])),
        };
        let key = SetElementAttribute::Key(encode_fields(&self.key));
        ListAttribute::Element(match data {
            Some(data) => vec![key, SetElementAttribute::Data(data)],
            None => vec![key],
        })
    }
}

/// Netlink client for nftables set elements. It keeps its socket open, because `close` blocks for
/// milliseconds after an element has been deleted.
#[derive(Default)]
pub(crate) struct SetElementClient(Option<Socket>);

impl SetElementClient {
    /// Applies `batch` to `table` atomically. Fails if the batch exceeds the socket buffer.
    pub(crate) fn commit(&mut self, table: &str, batch: &SetElementBatch) -> io::Result<()> {
        let messages = batch.to_netlink_messages(table);
        let Some(last) = messages.len().checked_sub(1) else {
            return Ok(());
        };
        let control = |message| {
            let header =
                NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, NFNL_SUBSYS_NFTABLES);
            netlink::encode(NetfilterMessage::new(header, message), 0)
        };
        let mut bytes = control(ControlMessage::BatchBegin);
        for (index, (message, flags)) in messages.into_iter().enumerate() {
            let header = NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0);
            // Request an acknowledgement only for the last message. The kernel reports all errors
            // before it sends that acknowledgement.
            let ack = if index == last { NLM_F_ACK } else { 0 };
            bytes.extend(netlink::encode(
                NetfilterMessage::new(header, message),
                flags | ack,
            ));
        }
        bytes.extend(control(ControlMessage::BatchEnd));
        // Reuse the cached socket. After an error, close the socket to discard unread responses.
        let socket = self.0.take().map_or_else(super::connect, Ok)?;
        socket.send(&bytes, 0)?;
        netlink::receive::<NetfilterMessage>(&socket, drop)?;
        self.0 = Some(socket);
        Ok(())
    }

    /// Lists the elements of an nftables set as `(key, time until expiry)` pairs. Elements without
    /// a timeout are omitted.
    pub(crate) fn list_expiring_elements(
        &mut self,
        table: &str,
        set: String,
    ) -> io::Result<Vec<(Vec<u8>, Duration)>> {
        let socket = self.0.take().map_or_else(super::connect, Ok)?;
        let attributes = vec![
            SetElementList::Table(table.to_owned()),
            SetElementList::Set(set),
        ];
        let request = NfTablesMessage::GetSetElement(SetElementMessage { attributes });
        super::send(&socket, NetfilterProtoFamily::Inet, request, NLM_F_DUMP)?;
        let mut found = Vec::new();
        netlink::receive(&socket, |response: NetfilterMessage| {
            if let NetfilterMessageInner::NfTables(NfTablesMessage::NewSetElement(message)) =
                response.inner
            {
                for attribute in message.attributes {
                    if let SetElementList::Elements(elements) = attribute {
                        found.extend(elements.into_iter().filter_map(decode_key_and_expiry));
                    }
                }
            }
        })?;
        self.0 = Some(socket);
        Ok(found)
    }
}

fn decode_key_and_expiry(
    element: ListAttribute<SetElementAttribute>,
) -> Option<(Vec<u8>, Duration)> {
    let ListAttribute::Element(attributes) = element else {
        return None;
    };
    let (mut key, mut expires_in) = (None, None);
    for attribute in attributes {
        match attribute {
            SetElementAttribute::Key(DataAttribute::Value(bytes)) => key = Some(bytes),
            SetElementAttribute::Expiration(milliseconds) => {
                expires_in = Some(Duration::from_millis(milliseconds))
            }
            _ => {}
        }
    }
    key.zip(expires_in)
}
