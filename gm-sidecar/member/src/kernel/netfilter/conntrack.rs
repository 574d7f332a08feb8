//! Bulk changes to conntrack entries, and their timeouts.

use std::io;
use std::net::IpAddr;

use gm_firewall::conntrack::{ConntrackEntry, ConntrackTuple};
use netlink_packet_core::{DefaultNla, Emitable, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, Nla};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Status, Tuple,
};
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use netlink_sys::Socket;

use super::{connect, send};
use crate::kernel::netlink::receive;

/// From `linux/netfilter/nfnetlink_conntrack.h`.
const CTA_MARK_MASK: u16 = 21;
pub(super) const CTA_ZONE: u16 = 18;
pub(super) const CTA_TUPLE_ZONE: u16 = 3;

pub(super) fn parse_tuple(tuples: &[Tuple]) -> ConntrackTuple {
    let mut parsed = ConntrackTuple::default();
    for tuple in tuples {
        match tuple {
            Tuple::Ip(parts) => parts.iter().for_each(|part| match *part {
                IPTuple::SourceAddress(address) => parsed.source = Some(address),
                IPTuple::DestinationAddress(address) => parsed.destination = Some(address),
                _ => {}
            }),
            Tuple::Proto(parts) => parts.iter().for_each(|part| match *part {
                ProtoTuple::Protocol(number) => parsed.protocol = Some(number.into()),
                ProtoTuple::SourcePort(port) => parsed.source_port = Some(port),
                ProtoTuple::DestinationPort(port) => parsed.destination_port = Some(port),
                _ => {}
            }),
            _ => {}
        }
    }
    parsed
}

/// Raises `nf_conntrack_tcp_timeout_close_wait` in this network namespace to at least `seconds`.
pub(crate) fn raise_close_wait_timeout(seconds: u32) -> io::Result<()> {
    const SYSCTL: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    let current = std::fs::read_to_string(SYSCTL).unwrap_or_default();
    if current.trim().parse().is_ok_and(|current: u32| current >= seconds) {
        return Ok(());
    }
    // `/proc/sys` is read-only in most containers, and some kernels lack the netlink interface.
    set_close_wait_timeout(seconds).or_else(|_| std::fs::write(SYSCTL, seconds.to_string()))
}

fn set_close_wait_timeout(seconds: u32) -> io::Result<()> {
    // From `linux/netfilter/nfnetlink_cttimeout.h`.
    const IPCTNL_MSG_TIMEOUT_DEFAULT_SET: u8 = 3;
    const CTA_TIMEOUT_L3PROTO: u16 = 2;
    const CTA_TIMEOUT_L4PROTO: u16 = 3;
    const CTA_TIMEOUT_DATA: u16 = 4;
    const CTA_TIMEOUT_TCP_CLOSE_WAIT: u16 = 5;

    let timeout = DefaultNla::new(CTA_TIMEOUT_TCP_CLOSE_WAIT, seconds.to_be_bytes().into());
    let mut timeouts = vec![0; timeout.buffer_len()];
    timeout.emit(&mut timeouts);
    let request = NetfilterMessageInner::Other {
        subsys: (libc::NFNL_SUBSYS_CTNETLINK_TIMEOUT as u8).into(),
        message_type: IPCTNL_MSG_TIMEOUT_DEFAULT_SET,
        attributes: vec![
            DefaultNla::new(CTA_TIMEOUT_L3PROTO, (libc::AF_INET as u16).to_be_bytes().into()),
            DefaultNla::new(CTA_TIMEOUT_L4PROTO, vec![libc::IPPROTO_TCP as u8]),
            DefaultNla::new(CTA_TIMEOUT_DATA | NLA_F_NESTED, timeouts),
        ],
    };
    let socket = connect()?;
    send(&socket, NetfilterProtoFamily::Unspec, request, NLM_F_ACK)?;
    receive::<NetfilterMessage>(&socket, drop)
}

/// Deletes the matching entries and returns their number.
pub(crate) fn delete_matching(matches: impl Fn(&ConntrackEntry) -> bool) -> io::Result<usize> {
    change_matching(matches, |_, key| ConntrackMessage::Delete(key))
}

/// Clears the `bits` of each entry in its mark. Returns the number of entries that had any.
pub(crate) fn clear_marks(bits: impl Fn(&ConntrackEntry) -> u32) -> io::Result<usize> {
    let clear = |entry: &ConntrackEntry, mut key: Vec<_>| {
        let mask = DefaultNla::new(CTA_MARK_MASK, bits(entry).to_be_bytes().into());
        key.extend([ConntrackAttribute::CtaMark(0), ConntrackAttribute::Other(mask)]);
        ConntrackMessage::New(key)
    };
    change_matching(|entry| bits(entry) != 0, clear)
}

pub(crate) fn for_each(mut visit: impl FnMut(ConntrackEntry)) -> io::Result<()> {
    for_each_with_key(|entry, _| visit(entry))
}

fn for_each_with_key(visit: impl FnMut(ConntrackEntry, Vec<Tuple>)) -> io::Result<()> {
    // A dump walks the hash table of the whole node, even for a namespace without entries.
    let count = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count");
    if count.is_ok_and(|count| count.trim() == "0") {
        return Ok(());
    }
    for_each_in(&connect()?, visit)
}

/// Also passes each original tuple as the kernel sent it, which identifies the entry in its zone.
pub(super) fn for_each_in(
    socket: &Socket,
    mut visit: impl FnMut(ConntrackEntry, Vec<Tuple>),
) -> io::Result<()> {
    let dump = ConntrackMessage::Get(Vec::new());
    send(socket, NetfilterProtoFamily::Unspec, dump, NLM_F_DUMP)?;
    receive(socket, |message| {
        if let Some((entry, key)) = parse_entry(message) {
            visit(entry, key);
        }
    })
}

fn change_matching(
    matches: impl Fn(&ConntrackEntry) -> bool,
    change: impl Fn(&ConntrackEntry, Vec<ConntrackAttribute>) -> ConntrackMessage,
) -> io::Result<usize> {
    let mut found = Vec::new();
    for_each_with_key(|entry, key| {
        if matches(&entry) {
            found.extend(entry.original.source.map(|source| (source, entry, key)));
        }
    })?;
    let socket = connect()?;
    let count = found.len();
    for (source, entry, key) in found {
        let mut key = vec![ConntrackAttribute::CtaTupleOrig(key)];
        // A kernel without zones rejects the attribute.
        if entry.zone != 0 {
            let zone = DefaultNla::new(CTA_ZONE, entry.zone.to_be_bytes().into());
            key.push(ConntrackAttribute::Other(zone));
        }
        let request = change(&entry, key);
        send(&socket, to_netfilter_family(source), request, NLM_F_ACK)?;
        match receive::<NetfilterMessage>(&socket, drop) {
            // Ignore `NotFound`: the conntrack entry has expired since the dump.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(count)
}

fn parse_entry(message: NetfilterMessage) -> Option<(ConntrackEntry, Vec<Tuple>)> {
    let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = message.inner else {
        return None;
    };
    let mut entry = ConntrackEntry::default();
    let mut key = Vec::new();
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuples) => key = tuples,
            ConntrackAttribute::CtaTupleReply(it) => entry.reply = parse_tuple(&it),
            ConntrackAttribute::CtaStatus(it) => {
                entry.has_seen_reply = it.contains(Status::SeenReply)
            }
            ConntrackAttribute::CtaMark(mark) => entry.mark = mark,
            it if it.kind() == CTA_ZONE && it.value_len() == 2 => {
                let mut zone = [0; 2];
                it.emit_value(&mut zone);
                entry.zone = u16::from_be_bytes(zone);
            }
            _ => {}
        }
    }
    entry.original = parse_tuple(&key);
    entry.is_draining = key.iter().any(|part| part.kind() == CTA_TUPLE_ZONE);
    Some((entry, key))
}

pub(super) fn to_netfilter_family(address: IpAddr) -> NetfilterProtoFamily {
    match address {
        IpAddr::V4(_) => NetfilterProtoFamily::IPv4,
        IpAddr::V6(_) => NetfilterProtoFamily::IPv6,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::test_netns::in_new_netns;
    use crate::test_support::test_pod::TestPod;

    #[test]
    #[ignore = "needs root"]
    fn a_member_raises_the_timeout_of_half_closed_connections_but_never_lowers_it() {
        in_new_netns(|| {
            let read = || {
                let path = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
                std::fs::read_to_string(path).expect("a sysctl")
            };
            let mut pod = TestPod::start(&[]);
            assert_eq!(read(), "3600\n");
            set_close_wait_timeout(7200).expect("set without /proc/sys");
            pod.restart(|_| {});
            assert_eq!(read(), "7200\n");
        });
    }
}
