//! Reads and changes the elements of nftables sets and maps.
//!
//! Small changes go to the kernel directly over netlink. Running `nft` would take milliseconds, and
//! it gets slower as the table grows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP};
use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList,
    SetElementMessage, TableAttribute, TableMessage, Verdict, VerdictAttribute,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};
use netlink_sys::Socket;

use super::layout::TableName;
use super::messages::{ListedElement, Message};
use crate::kernel::netlink;

/// nfnetlink subsystem ID of nftables. Used in the messages that begin and end a batch.
const NFNL_SUBSYS_NFTABLES: u16 = 10;

/// Size of the longest key: two IPv6 addresses, a protocol and two ports.
const MAX_KEY_BYTES: usize = 44;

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
    Spi(u32),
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

    /// Adds `key` to a set if `present` is true, and removes it otherwise. Idempotent.
    pub(crate) fn add_or_remove(&mut self, set: String, key: Vec<ElementField>, present: bool) {
        self.add(set.clone(), key.clone(), ElementValue::None);
        if !present {
            self.delete(set, key);
        }
    }

    pub(crate) fn add_or_remove_address(&mut self, name: &str, address: IpAddr, present: bool) {
        let key = vec![ElementField::Address(address)];
        self.add_or_remove(set_for_address(name, address), key, present);
    }

    /// Turns `old` into `new`. `locate` returns the set and the key of an item.
    pub(crate) fn diff<T: Ord>(
        &mut self,
        old: &Arc<BTreeSet<T>>,
        new: &Arc<BTreeSet<T>>,
        locate: impl Fn(&T) -> (String, Vec<ElementField>),
    ) {
        if !Arc::ptr_eq(old, new) {
            for item in old.symmetric_difference(new) {
                let (set, key) = locate(item);
                self.add_or_remove(set, key, new.contains(item));
            }
        }
    }

    pub(crate) fn diff_addresses(
        &mut self,
        name: &str,
        old: &Arc<BTreeSet<IpAddr>>,
        new: &Arc<BTreeSet<IpAddr>>,
    ) {
        self.diff(old, new, |it| (set_for_address(name, *it), vec![ElementField::Address(*it)]));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Groups the changes into commands that add (true) or delete elements of one set. Changes to
    /// the same element keep their order.
    fn commands(&self) -> impl Iterator<Item = (bool, &String, Vec<&ElementChange>)> {
        let (mut counts, mut groups) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for change in &self.0 {
            let earlier_changes = counts.entry((&change.key, &change.set)).or_insert(0_usize);
            let group = (*earlier_changes, change.value.is_some(), &change.set);
            groups.entry(group).or_default().push(change);
            *earlier_changes += 1;
        }
        groups.into_iter().map(|((_, adds, set), changes)| (adds, set, changes))
    }

    /// Builds the batch's netlink messages, each with its flags.
    fn to_netlink_messages(&self, table: &TableName) -> Vec<(NetfilterMessage, u16)> {
        let mut messages = Vec::new();
        for (adds, set, changes) in self.commands() {
            for chunk in changes.chunks(MAX_ELEMENTS_PER_MESSAGE) {
                let attributes = vec![
                    SetElementList::Table(table.name.clone()),
                    SetElementList::Set(set.clone()),
                    SetElementList::Elements(
                        chunk.iter().map(|it| it.to_netlink_attribute()).collect(),
                    ),
                ];
                let message = SetElementMessage { attributes };
                let (message, flags) = match adds {
                    true => (NfTablesMessage::NewSetElement(message), NLM_F_CREATE),
                    false => (NfTablesMessage::DeleteSetElement(message), 0),
                };
                let header = NetfilterHeader::new(table.family.into(), 0, 0);
                messages.push((NetfilterMessage::new(header, message), flags));
            }
        }
        messages
    }

    pub(crate) fn to_nft_commands(&self, table: &TableName) -> String {
        let mut text = String::new();
        for (adds, set, changes) in self.commands() {
            let elements = changes.iter().map(|it| {
                let key = format_fields(&it.key);
                match &it.value {
                    None | Some(ElementValue::None) => key,
                    Some(ElementValue::Fields(fields)) => {
                        format!("{key} : {}", format_fields(fields))
                    }
                    Some(ElementValue::Goto(chain)) => format!("{key} : goto {chain}"),
                }
            });
            let elements = elements.collect::<Vec<_>>().join(", ");
            let verb = if adds { "add" } else { "delete" };
            let _ = writeln!(text, "{verb} element {table} {set} {{ {elements} }}");
        }
        text
    }

    /// Returns whether `line` of a table's body declares a set or map that this batch changes.
    pub(crate) fn changes_set_in(&self, line: &str) -> bool {
        let mut words = line.split_whitespace();
        let (kind, name) = (words.next(), words.next());
        matches!(kind, Some("set" | "map")) && self.0.iter().any(|change| name == Some(&change.set))
    }
}

/// Returns `<name>_ipv4` or `<name>_ipv6`.
pub(crate) fn set_for_address(name: &str, address: IpAddr) -> String {
    [name, if address.is_ipv4() { "_ipv4" } else { "_ipv6" }].concat()
}

impl fmt::Display for ElementField {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(formatter),
            Self::Protocol(number) => number.fmt(formatter),
            Self::Port(number) => number.fmt(formatter),
            Self::Index(number) | Self::Spi(number) => number.fmt(formatter),
        }
    }
}

fn format_fields(fields: &[ElementField]) -> String {
    let fields: Vec<String> = fields.iter().map(ElementField::to_string).collect();
    fields.join(" . ")
}

/// Encodes fields in the nftables register layout, where each field is aligned to four bytes.
pub(crate) fn encode_fields(fields: &[ElementField]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(MAX_KEY_BYTES);
    for field in fields {
        match *field {
            ElementField::Address(IpAddr::V4(address)) => bytes.extend(address.octets()),
            ElementField::Address(IpAddr::V6(address)) => bytes.extend(address.octets()),
            ElementField::Protocol(number) => bytes.push(number),
            ElementField::Port(number) => bytes.extend(number.to_be_bytes()),
            ElementField::Spi(number) => bytes.extend(number.to_be_bytes()),
            ElementField::Index(number) => bytes.extend(number.to_ne_bytes()),
        }
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

impl ElementChange {
    fn to_netlink_attribute(&self) -> ListAttribute<SetElementAttribute> {
        let data = match &self.value {
            None | Some(ElementValue::None) => None,
            Some(ElementValue::Fields(fields)) => Some(DataAttribute::Value(encode_fields(fields))),
            Some(ElementValue::Goto(chain)) => Some(DataAttribute::Verdict(vec![
                VerdictAttribute::Code(Verdict::Goto),
                VerdictAttribute::Chain(chain.clone()),
            ])),
        };
        let key = SetElementAttribute::Key(DataAttribute::Value(encode_fields(&self.key)));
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
    /// Applies the batches in one transaction. Fails if they exceed the socket buffer.
    pub(crate) fn commit(&mut self, batches: &[(&TableName, &SetElementBatch)]) -> io::Result<()> {
        let messages = batches.iter().flat_map(|(table, it)| it.to_netlink_messages(table));
        self.transact(messages.collect())
    }

    /// Deletes the tables in one transaction. They need not exist.
    ///
    /// `nft` could not do that beside the sets of a later version; see `nft::run_script`.
    pub(crate) fn delete_tables(&mut self, tables: &[TableName]) -> io::Result<()> {
        let messages = tables.iter().flat_map(|table| {
            let named =
                || TableMessage { attributes: vec![TableAttribute::Name(table.name.clone())] };
            [
                (NfTablesMessage::NewTable(named()), NLM_F_CREATE),
                (NfTablesMessage::DeleteTable(named()), 0),
            ]
            .map(|(message, flags)| {
                let header = NetfilterHeader::new(table.family.into(), 0, 0);
                (NetfilterMessage::new(header, message), flags)
            })
        });
        self.transact(messages.collect())
    }

    fn transact(&mut self, messages: Vec<(NetfilterMessage, u16)>) -> io::Result<()> {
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
            // Request an acknowledgement only for the last message. The kernel reports all errors
            // before it sends that acknowledgement.
            let ack = if index == last { NLM_F_ACK } else { 0 };
            bytes.extend(netlink::encode(message, flags | ack));
        }
        bytes.extend(control(ControlMessage::BatchEnd));
        // Reuse the cached socket. After an error, close the socket to discard unread responses.
        let socket = self.0.take().map_or_else(super::connect, Ok)?;
        socket.send(&bytes, 0)?;
        netlink::receive::<NetfilterMessage>(&socket, drop)?;
        self.0 = Some(socket);
        Ok(())
    }

    /// Returns the netlink port that the last successful request was sent from.
    pub(crate) fn port(&self) -> Option<u32> {
        let mut address = netlink_sys::SocketAddr::new(0, 0);
        self.0.as_ref()?.get_address(&mut address).ok()?;
        Some(address.port_number())
    }

    /// Returns `None` if the element, its set or the table does not exist.
    pub(crate) fn find_element(
        &mut self,
        table: &TableName,
        set: String,
        key: &[ElementField],
    ) -> io::Result<Option<ListedElement>> {
        let key = SetElementAttribute::Key(DataAttribute::Value(encode_fields(key)));
        let elements = vec![ListAttribute::Element(vec![key])];
        Ok(self.get_elements(table, set, Some(elements))?.pop())
    }

    pub(crate) fn list_elements(
        &mut self,
        table: &TableName,
        set: String,
    ) -> io::Result<Vec<ListedElement>> {
        self.get_elements(table, set, None)
    }

    fn get_elements(
        &mut self,
        table: &TableName,
        set: String,
        only: Option<Vec<ListAttribute<SetElementAttribute>>>,
    ) -> io::Result<Vec<ListedElement>> {
        let socket = self.0.take().map_or_else(super::connect, Ok)?;
        let is_lookup = only.is_some();
        let mut attributes =
            vec![SetElementList::Table(table.name.clone()), SetElementList::Set(set)];
        attributes.extend(only.map(SetElementList::Elements));
        let request = NfTablesMessage::GetSetElement(SetElementMessage { attributes });
        let flags = if is_lookup { NLM_F_ACK } else { NLM_F_DUMP };
        super::send(&socket, table.family.into(), request, flags)?;
        let mut found = Vec::new();
        match netlink::receive(&socket, |response: Message| found.extend(response.elements())) {
            Err(error) if is_lookup && error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
        self.0 = Some(socket);
        Ok(found)
    }
}
