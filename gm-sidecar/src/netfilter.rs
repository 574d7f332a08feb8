//! Questions to the kernel's netfilter: its rules, and the connections that it tracks.

pub(crate) mod connections;
pub(crate) mod elements;
pub(crate) mod tracked;

use std::io;

use netlink_packet_core::NLM_F_ACK;
use netlink_packet_netfilter::nftables::{NfTablesMessage, TableAttribute, TableMessage};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::netlink;

pub(crate) fn send(
    socket: &Socket,
    family: NetfilterProtoFamily,
    message: impl Into<NetfilterMessageInner>,
    flags: u16,
) -> io::Result<()> {
    let header = NetfilterHeader::new(family, 0, 0);
    netlink::send(socket, NetfilterMessage::new(header, message), flags)
}

/// A socket for questions.
pub(crate) fn connect() -> io::Result<Socket> {
    netlink::connect(NETLINK_NETFILTER)
}

/// Whether the kernel says that there is no such table. That takes microseconds, and a run of `nft` milliseconds.
pub(crate) fn lacks_table(family: NetfilterProtoFamily, name: &str) -> bool {
    let asked = connect().and_then(|socket| {
        let attributes = vec![TableAttribute::Name(name.to_owned())];
        let question = NfTablesMessage::GetTable(TableMessage { attributes });
        send(&socket, family, question, NLM_F_ACK)?;
        netlink::receive::<NetfilterMessage>(&socket, drop)
    });
    asked.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}
