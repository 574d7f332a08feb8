//! Netlink access to nftables and conntrack.

pub(crate) mod conntrack;
pub(crate) mod set_elements;
pub(crate) mod tcp_conntrack;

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

/// Opens a netfilter netlink socket for requests.
pub(crate) fn connect() -> io::Result<Socket> {
    netlink::connect(NETLINK_NETFILTER)
}

/// Returns whether the kernel reports that the table does not exist. The query takes microseconds,
/// whereas running `nft` takes milliseconds.
pub(crate) fn is_table_missing(family: NetfilterProtoFamily, name: &str) -> bool {
    let result = connect().and_then(|socket| {
        let attributes = vec![TableAttribute::Name(name.to_owned())];
        let request = NfTablesMessage::GetTable(TableMessage { attributes });
        send(&socket, family, request, NLM_F_ACK)?;
        netlink::receive::<NetfilterMessage>(&socket, drop)
    });
    result.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}
