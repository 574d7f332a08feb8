//! Reads the firewall's counters over netlink. This avoids spawning `nft`, because even an idle
//! member polls the counters continually.

use std::collections::BTreeMap;
use std::io;

use netlink_packet_core::{DefaultNla, NLM_F_DUMP, Nla, NlasIterator};
use netlink_packet_netfilter::nftables::NfTablesMessage;
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};

use crate::netfilter::{connect, send};
use crate::netlink::receive;

/// Object attributes and the counter object type, from `linux/netfilter/nf_tables.h`.
const NFTA_OBJ_TABLE: u16 = 1;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_TYPE: u16 = 3;
const NFTA_OBJ_DATA: u16 = 4;
const NFT_OBJECT_COUNTER: u32 = 1;
/// Counter attribute that holds the packet count.
const NFTA_COUNTER_PACKETS: u16 = 2;

/// Returns the packet counts by counter name, or an empty map if `table` does not exist.
pub(crate) fn read_packet_counts(table: &str) -> io::Result<BTreeMap<String, u64>> {
    let socket = connect()?;
    let request = NfTablesMessage::GetObject(vec![
        DefaultNla::new(NFTA_OBJ_TABLE, [table.as_bytes(), &[0]].concat()),
        DefaultNla::new(NFTA_OBJ_TYPE, NFT_OBJECT_COUNTER.to_be_bytes().to_vec()),
    ]);
    send(&socket, NetfilterProtoFamily::Inet, request, NLM_F_DUMP)?;
    let mut counters = BTreeMap::new();
    let result = receive(&socket, |message: NetfilterMessage| {
        if let NetfilterMessageInner::NfTables(NfTablesMessage::NewObject(attributes)) =
            message.inner
        {
            counters.extend(parse_counter(&attributes, table));
        }
    });
    match result {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(counters),
    }
}

/// Parses a counter's name and packet count. Returns `None` if the counter is not in `table`.
fn parse_counter(attributes: &[DefaultNla], table: &str) -> Option<(String, u64)> {
    let attribute = |kind| {
        let attribute = attributes
            .iter()
            .find(|attribute| attribute.kind() & 0x3fff == kind)?;
        let mut value = vec![0; attribute.value_len()];
        attribute.emit_value(&mut value);
        Some(value)
    };
    let text = |kind| {
        let bytes = attribute(kind)?;
        let text = bytes.strip_suffix(&[0]).unwrap_or(&bytes);
        String::from_utf8(text.to_vec()).ok()
    };
    if text(NFTA_OBJ_TABLE)? != table {
        return None;
    }
    let data = attribute(NFTA_OBJ_DATA)?;
    let mut fields = NlasIterator::new(&data).map_while(Result::ok);
    let packets = fields.find(|field| field.kind() == NFTA_COUNTER_PACKETS)?;
    let packets = u64::from_be_bytes(packets.value().try_into().ok()?);
    Some((text(NFTA_OBJ_NAME)?, packets))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::run_nft;
    use crate::test_support::test_netns::{in_new_netns, ip};

    #[test]
    #[ignore = "needs root"]
    fn counters_match_nft_listing() {
        in_new_netns(|| {
            ip("link set lo up");
            assert_eq!(
                read_packet_counts("t").expect("netlink query"),
                BTreeMap::new()
            );
            let rules = "table inet t { counter seen { }; counter other { packets 7 bytes 8 }; \
                         chain c { type filter hook output priority 0; udp dport 9 counter name seen; }; }; \
                         table inet t2 { counter third { }; }";
            run_nft(&["-f", "-"], rules).expect("nft");
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
            for _ in 0..3 {
                // Ignore errors: the port is closed, so a later send may report an ICMP error.
                let _ = socket.send_to(b"one", "127.0.0.1:9");
            }
            let listing = run_nft(&["list", "table", "inet", "t"], "")
                .expect("nft")
                .stdout;
            let listed = crate::firewall::TableSnapshot::parse(&String::from_utf8_lossy(&listing));
            let counted = read_packet_counts("t").expect("netlink query");
            assert_eq!(counted, listed.counters);
            assert_eq!((counted["seen"], counted["other"]), (3, 7));
        });
    }
}
