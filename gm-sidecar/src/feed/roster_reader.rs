//! Reads the sets of the roster's table.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use crds::feed::Flow;

use crate::netfilter::conntrack_table::SocketPair;
use crate::netfilter::layout::TableId;
use crate::netfilter::set_elements::{SetElementClient, encode_fields};
use crate::nftables::roster::plaintext_flows::{FLOW_TIMEOUT, chain_name, flow_categories};
use crate::open_connections;

pub(super) struct RosterReader {
    netlink: SetElementClient,
    table: String,
}

impl RosterReader {
    pub(super) fn new(member: &str) -> Self {
        Self {
            netlink: SetElementClient::default(),
            table: TableId::Roster.name(member).name,
        }
    }

    /// Returns the addresses to which the table lets no plaintext leave.
    pub(super) fn read_protected_addresses(&mut self) -> io::Result<BTreeSet<IpAddr>> {
        let members = &self.read_addresses("members")? - &self.read_addresses("sends_plain")?;
        // The tables of older releases lack this set.
        Ok(&members | &self.read_addresses("former").unwrap_or_default())
    }

    /// Returns the open connections that the table resets.
    pub(super) fn read_resets(&mut self) -> io::Result<BTreeSet<SocketPair>> {
        let keys = BTreeMap::from_iter(self.read_ipv4_and_ipv6_sets("resets")?);
        let open = open_connections::list_on_wire()?.into_keys();
        Ok(open
            .filter(|it| keys.contains_key(&encode_fields(&it.to_set_key())))
            .collect())
    }

    /// Returns the plaintext flows, each with its idle time in seconds.
    pub(super) fn read_flows(&mut self) -> io::Result<Vec<(Flow, u32)>> {
        let mut flows = Vec::new();
        for (direction, reason) in flow_categories() {
            let decode = |(key, idle): (Vec<u8>, u32)| {
                let (peer, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk()?;
                let (peer, port) = (parse_address(peer)?, u16::from_be_bytes([high, low]));
                Some((
                    Flow {
                        reason,
                        direction,
                        peer,
                        protocol,
                        port,
                    },
                    idle,
                ))
            };
            flows.extend(
                self.read_ipv4_and_ipv6_sets(&chain_name(direction, reason))?
                    .into_iter()
                    .filter_map(decode),
            );
        }
        Ok(flows)
    }

    /// Returns the addresses of members that exchanged packets with this pod. They are recorded
    /// only while the pod is migrating to encryption (before the `Bidirectional` step).
    pub(super) fn read_peer_addresses(&mut self) -> io::Result<BTreeSet<IpAddr>> {
        self.read_addresses("peers")
    }

    fn read_addresses(&mut self, name: &str) -> io::Result<BTreeSet<IpAddr>> {
        Ok(self
            .read_ipv4_and_ipv6_sets(name)?
            .iter()
            .filter_map(|(key, _)| parse_address(key))
            .collect())
    }

    pub(super) fn seconds_since_last_overflow(&mut self) -> io::Result<Option<u32>> {
        Ok(self
            .read_set("overflow".to_owned())?
            .into_iter()
            .map(|(_, idle)| idle)
            .min())
    }

    fn read_ipv4_and_ipv6_sets(&mut self, name: &str) -> io::Result<Vec<(Vec<u8>, u32)>> {
        let mut elements = self.read_set(format!("{name}_ipv4"))?;
        elements.extend(self.read_set(format!("{name}_ipv6"))?);
        Ok(elements)
    }

    fn read_set(&mut self, name: String) -> io::Result<Vec<(Vec<u8>, u32)>> {
        let idle =
            |left| u32::try_from(FLOW_TIMEOUT.saturating_sub(left).as_secs()).unwrap_or(u32::MAX);
        let elements = self.netlink.list_elements(&self.table, name)?.into_iter();
        Ok(elements.map(|(key, left)| (key, idle(left))).collect())
    }
}

fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    let version_4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    version_4
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}
