//! Bulk deletion of conntrack entries.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Protocol, Status, Tuple,
};
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};

use super::{connect, send};
use crate::netlink::receive;

/// Conntrack tuple for one direction of a connection. Fields that the kernel omits are `None`.
#[derive(Default)]
pub(crate) struct ConntrackTuple {
    pub(crate) protocol: Option<Protocol>,
    pub(crate) source: Option<IpAddr>,
    pub(crate) destination: Option<IpAddr>,
    pub(crate) source_port: Option<u16>,
    pub(crate) destination_port: Option<u16>,
    /// Whether conntrack has seen a reply packet (`IPS_SEEN_REPLY`). Always `false` in the tuple
    /// for the original direction.
    pub(crate) seen: bool,
}

impl ConntrackTuple {
    pub(super) fn parse(tuples: &[Tuple]) -> Self {
        let mut parsed = Self::default();
        for tuple in tuples {
            match tuple {
                Tuple::Ip(parts) => parts.iter().for_each(|part| match *part {
                    IPTuple::SourceAddress(address) => parsed.source = Some(address),
                    IPTuple::DestinationAddress(address) => parsed.destination = Some(address),
                    _ => {}
                }),
                Tuple::Proto(parts) => parts.iter().for_each(|part| match *part {
                    ProtoTuple::Protocol(number) => parsed.protocol = Some(number),
                    ProtoTuple::SourcePort(port) => parsed.source_port = Some(port),
                    ProtoTuple::DestinationPort(port) => parsed.destination_port = Some(port),
                    _ => {}
                }),
                _ => {}
            }
        }
        parsed
    }
}

/// Deletes stale conntrack entries and returns how many were found. `is_stale` receives each
/// entry's original and reply tuples.
pub(crate) fn delete_matching(
    is_stale: impl Fn(&ConntrackTuple, &ConntrackTuple) -> bool,
) -> io::Result<usize> {
    let socket = connect()?;
    let dump = ConntrackMessage::Get(Vec::new());
    send(&socket, NetfilterProtoFamily::Unspec, dump, NLM_F_DUMP)?;
    let mut stale = Vec::new();
    receive(&socket, |message| {
        if let Some((original, reply)) = parse_tuples(message)
            && let original_tuple = ConntrackTuple::parse(&original)
            && let Some(source) = original_tuple.source
            && is_stale(&original_tuple, &reply)
        {
            stale.push((source, original));
        }
    })?;
    let count = stale.len();
    for (source, original) in stale {
        let delete = ConntrackMessage::Delete(vec![ConntrackAttribute::CtaTupleOrig(original)]);
        send(&socket, to_netfilter_family(source), delete, NLM_F_ACK)?;
        match receive::<NetfilterMessage>(&socket, drop) {
            // Ignore `NotFound`: the conntrack entry has expired since the dump.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(count)
}

/// Extracts the raw original tuple and the parsed reply tuple from a conntrack message.
fn parse_tuples(message: NetfilterMessage) -> Option<(Vec<Tuple>, ConntrackTuple)> {
    let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = message.inner else {
        return None;
    };
    let (mut original, mut reply, mut seen) = (None, None, false);
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuples) => original = Some(tuples),
            ConntrackAttribute::CtaTupleReply(tuples) => {
                reply = Some(ConntrackTuple::parse(&tuples))
            }
            ConntrackAttribute::CtaStatus(status) => seen = status.contains(Status::SeenReply),
            _ => {}
        }
    }
    Some((original?, ConntrackTuple { seen, ..reply? }))
}

pub(super) fn to_netfilter_family(address: IpAddr) -> NetfilterProtoFamily {
    match address {
        IpAddr::V4(_) => NetfilterProtoFamily::IPv4,
        IpAddr::V6(_) => NetfilterProtoFamily::IPv6,
    }
}
