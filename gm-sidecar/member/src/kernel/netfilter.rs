//! Access to nftables and conntrack.

pub(crate) mod conntrack;
pub mod conntrack_table;
pub mod messages;
pub mod nft;
pub(crate) mod set_elements;

use std::io;

use gm_firewall::nft::{TableFamily, TableName};
use netlink_packet_core::NLM_F_ACK;
use netlink_packet_netfilter::nftables::{NfTablesMessage, TableAttribute, TableMessage};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::kernel::netlink;

fn to_protocol_family(family: TableFamily) -> NetfilterProtoFamily {
    match family {
        TableFamily::Inet => NetfilterProtoFamily::Inet,
        TableFamily::Netdev => NetfilterProtoFamily::NetDev,
    }
}

pub fn send(
    socket: &Socket,
    family: NetfilterProtoFamily,
    message: impl Into<NetfilterMessageInner>,
    flags: u16,
) -> io::Result<()> {
    let header = NetfilterHeader::new(family, 0, 0);
    netlink::send(socket, NetfilterMessage::new(header, message), flags)
}

/// Opens a netfilter netlink socket for requests.
pub fn connect() -> io::Result<Socket> {
    netlink::connect(NETLINK_NETFILTER)
}

/// Returns whether the table exists. Also returns true if the query fails.
pub(crate) fn has_table(table: &TableName) -> bool {
    !read_table_handle(table).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Returns a number that changes when the table is created again.
pub(crate) fn read_table_handle(table: &TableName) -> io::Result<u64> {
    let socket = connect()?;
    let attributes = vec![TableAttribute::Name(table.name.clone())];
    let request = NfTablesMessage::GetTable(TableMessage { attributes });
    send(&socket, to_protocol_family(table.family), request, NLM_F_ACK)?;
    let mut handle = 0;
    netlink::receive::<NetfilterMessage>(&socket, |message| {
        if let NetfilterMessageInner::NfTables(NfTablesMessage::NewTable(table)) = message.inner {
            for attribute in table.attributes {
                if let TableAttribute::Handle(found) = attribute {
                    handle = found;
                }
            }
        }
    })?;
    Ok(handle)
}

/// Returns whether iptables-legacy has the table. The kernel sends no event when one appears.
pub(crate) fn has_legacy_table(table: &str) -> bool {
    ["ip_tables_names", "ip6_tables_names"].iter().any(|file| {
        let names = std::fs::read_to_string(format!("/proc/thread-self/net/{file}"));
        names.is_ok_and(|it| it.contains(table))
    })
}
