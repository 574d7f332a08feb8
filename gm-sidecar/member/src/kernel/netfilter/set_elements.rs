//! Reads and changes the elements of nftables sets and maps.
//!
//! Changes go to the kernel directly over netlink. Running `nft` would take milliseconds, and
//! it gets slower as the table grows.

use std::io;

use gm_firewall::nft::{
    ElementChange, ElementField, ElementValue, ListedElement, SetElementBatch, TableName,
    encode_fields,
};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP};
use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList,
    SetElementMessage, TableAttribute, TableMessage, Verdict, VerdictAttribute,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};

use super::messages::Message;
use super::to_protocol_family;
use crate::kernel::netlink;

/// nfnetlink subsystem ID of nftables. Used in the messages that begin and end a batch.
const NFNL_SUBSYS_NFTABLES: u16 = 10;

/// Maximum number of set elements in one netlink message. The list of elements is a netlink
/// attribute, which is limited to 64 KiB.
const MAX_ELEMENTS_PER_MESSAGE: usize = 256;

/// Size of a batch that fits the default buffer of a socket.
const SMALL_BATCH_BYTES: usize = 128 << 10;

/// Builds the batch's netlink messages, each with its flags.
fn to_netlink_messages(batch: &SetElementBatch, table: &TableName) -> Vec<(NetfilterMessage, u16)> {
    let mut messages = Vec::new();
    for (adds, set, changes) in batch.commands() {
        for chunk in changes.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            let attributes = vec![
                SetElementList::Table(table.name.clone()),
                SetElementList::Set(set.to_owned()),
                SetElementList::Elements(
                    chunk.iter().map(|change| to_netlink_attribute(change)).collect(),
                ),
            ];
            let message = SetElementMessage { attributes };
            let (message, flags) = if adds {
                (NfTablesMessage::NewSetElement(message), NLM_F_CREATE)
            } else {
                (NfTablesMessage::DeleteSetElement(message), 0)
            };
            let header = NetfilterHeader::new(to_protocol_family(table.family), 0, 0);
            messages.push((NetfilterMessage::new(header, message), flags));
        }
    }
    messages
}

fn to_netlink_attribute(change: &ElementChange) -> ListAttribute<SetElementAttribute> {
    let data = match &change.value {
        None | Some(ElementValue::None) => None,
        Some(ElementValue::Fields(fields)) => Some(DataAttribute::Value(encode_fields(fields))),
        Some(ElementValue::Goto(chain)) => Some(DataAttribute::Verdict(vec![
            VerdictAttribute::Code(Verdict::Goto),
            VerdictAttribute::Chain(chain.clone()),
        ])),
    };
    let key = SetElementAttribute::Key(DataAttribute::Value(encode_fields(&change.key)));
    ListAttribute::Element(match data {
        Some(data) => vec![key, SetElementAttribute::Data(data)],
        None => vec![key],
    })
}

/// Netlink client for nftables set elements. It keeps its socket open, because `close` blocks for
/// milliseconds after an element has been deleted.
#[derive(Default)]
pub(crate) struct SetElementClient(Option<Socket>);

impl SetElementClient {
    /// Applies the batches in one transaction. Fails if they exceed the socket buffer.
    pub(crate) fn commit(&mut self, batches: &[(&TableName, &SetElementBatch)]) -> io::Result<()> {
        let messages = batches.iter().flat_map(|(table, batch)| to_netlink_messages(batch, table));
        self.transact(messages.collect())
    }

    /// Applies the batches in small transactions, and returns their number.
    ///
    /// The kernel grows a set in the background. One large transaction outruns that, and each
    /// further element then raises an interrupt, which doubles the cost.
    pub(crate) fn fill(&mut self, batches: &[(&TableName, &SetElementBatch)]) -> io::Result<u32> {
        let mut transactions = 0;
        for message in batches.iter().flat_map(|(table, batch)| to_netlink_messages(batch, table)) {
            self.transact(vec![message])?;
            transactions += 1;
        }
        Ok(transactions)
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
                let header = NetfilterHeader::new(to_protocol_family(table.family), 0, 0);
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
        if bytes.len() > SMALL_BATCH_BYTES {
            // A user namespace cannot exceed `wmem_max`.
            setsockopt(&socket, sockopt::SndBufForce, &bytes.len())
                .or_else(|_| setsockopt(&socket, sockopt::SndBuf, &bytes.len()))?;
        }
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
        super::send(&socket, to_protocol_family(table.family), request, flags)?;
        let mut found = Vec::new();
        match netlink::receive(&socket, |response: Message| found.extend(response.elements())) {
            Err(error) if is_lookup && error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
        self.0 = Some(socket);
        Ok(found)
    }
}
