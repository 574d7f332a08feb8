//! Watches nftables netlink events. Detects changes to the member's table, so that deleted rules
//! can be restored immediately, and detects new NAT chains.

use std::ffi::c_int;
use std::io;

use netlink_packet_core::{NetlinkBuffer, NlasIterator};
use netlink_sys::{
    AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_NETFILTER,
};

use super::table_name;
use crate::netlink;

/// Netlink multicast group for nftables events, from `linux/netfilter/nfnetlink.h`.
const NFNLGRP_NFTABLES: u32 = 7;

/// Netlink message types for changes to tables, chains and rules.
const RULESET_MESSAGE_TYPES: [c_int; 6] = [
    libc::NFT_MSG_NEWTABLE,
    libc::NFT_MSG_DELTABLE,
    libc::NFT_MSG_NEWCHAIN,
    libc::NFT_MSG_DELCHAIN,
    libc::NFT_MSG_NEWRULE,
    libc::NFT_MSG_DELRULE,
];
/// Length of the `nfgenmsg` header (family, version, resource ID) that precedes the attributes.
const NFGENMSG_LEN: usize = 4;
/// Attribute that holds the table name in table, chain and rule messages
/// (`linux/netfilter/nf_tables.h`).
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_CHAIN_TYPE: u16 = 7;

/// A change to the nftables ruleset that affects the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RulesetChange {
    /// A NAT chain was added to another table. The member's table is unchanged.
    NatChainAdded,
    /// The member's table was created or modified, or events were lost.
    Modified,
    Removed,
}

/// Subscription to the nftables events that affect one member.
pub struct RulesetWatcher {
    socket: TokioSocket,
    table: String,
}

impl RulesetWatcher {
    /// Subscribes to events for the table of `member`. Requires a tokio runtime.
    pub fn subscribe(member: &str) -> io::Result<Self> {
        Ok(Self {
            socket: netlink::subscribe(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?,
            table: table_name(member),
        })
    }

    /// Waits until any process, including this one, may have changed the member's table.
    /// Cancel-safe. Fails if the netlink socket is no longer usable.
    pub async fn changed(&self) -> io::Result<RulesetChange> {
        loop {
            let first = self.parse_recv_result(self.socket.recv_from_full().await)?;
            if let Some(change) = merge_changes(first, self.drain_events()?) {
                return Ok(change);
            }
        }
    }

    /// Reads all pending nftables events and returns the latest ruleset change. A single read is
    /// not enough, because one nftables transaction produces several netlink datagrams.
    fn drain_events(&self) -> io::Result<Option<RulesetChange>> {
        let mut last = None;
        loop {
            match self.socket.socket_ref().recv_from_full() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(last),
                received => last = merge_changes(last, self.parse_recv_result(received)?),
            }
        }
    }

    fn parse_recv_result(
        &self,
        received: io::Result<(Vec<u8>, SocketAddr)>,
    ) -> io::Result<Option<RulesetChange>> {
        match received {
            Ok((bytes, _)) => Ok(parse_last_ruleset_change(&bytes, &self.table)),
            // The socket buffer overflowed and events were lost, so assume that the table changed.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                Ok(Some(RulesetChange::Modified))
            }
            Err(error) => Err(error),
        }
    }
}

/// Merges two ruleset changes into one. The later change wins, except that `NatChainAdded` never
/// replaces a change to the member's table.
fn merge_changes(
    first: Option<RulesetChange>,
    later: Option<RulesetChange>,
) -> Option<RulesetChange> {
    match later {
        None | Some(RulesetChange::NatChainAdded) => first.or(later),
        Some(RulesetChange::Modified | RulesetChange::Removed) => later,
    }
}

/// Parses a netlink datagram and returns the last change that it reports for this nftables table. A
/// malformed message is treated as a table modification.
fn parse_last_ruleset_change(mut bytes: &[u8], table: &str) -> Option<RulesetChange> {
    let mut last = None;
    while !bytes.is_empty() {
        let Ok(message) = NetlinkBuffer::new_checked(bytes) else {
            return Some(RulesetChange::Modified);
        };
        let [message_type, subsystem] = message.message_type().to_le_bytes();
        if c_int::from(subsystem) == libc::NFNL_SUBSYS_NFTABLES {
            last = merge_changes(
                last,
                classify_message(c_int::from(message_type), message.payload(), table),
            );
        }
        // Advance to the next netlink message, which starts at a four-byte boundary.
        let length = usize::try_from(message.length()).unwrap_or(usize::MAX);
        let next = length.checked_next_multiple_of(4).unwrap_or(usize::MAX);
        bytes = bytes.get(next.max(4)..).unwrap_or_default();
    }
    last
}

/// Returns how one nftables event affects `table`, if at all.
///
/// Set element updates are ignored, because ordinary traffic causes them. Rule expressions are not
/// parsed, because one ruleset update can contain thousands.
fn classify_message(message_type: c_int, payload: &[u8], table: &str) -> Option<RulesetChange> {
    if !RULESET_MESSAGE_TYPES.contains(&message_type) {
        return None;
    }
    let has_attribute = |kind, text: &str| {
        let attributes = NlasIterator::new(payload.get(NFGENMSG_LEN..).unwrap_or_default());
        let mut attributes = attributes.filter_map(Result::ok);
        attributes.any(|attribute| {
            attribute.kind() == kind && attribute.value() == [text.as_bytes(), &[0]].concat()
        })
    };
    match (has_attribute(NFTA_TABLE_NAME, table), message_type) {
        (true, libc::NFT_MSG_DELTABLE) => Some(RulesetChange::Removed),
        (true, _) => Some(RulesetChange::Modified),
        (false, libc::NFT_MSG_NEWCHAIN) => {
            has_attribute(NFTA_CHAIN_TYPE, "nat").then_some(RulesetChange::NatChainAdded)
        }
        (false, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::run_nft;
    use crate::test_support::test_netns::in_new_netns;

    /// Runs an `nft` command and returns the resulting change. The kernel sends its events before
    /// `nft` exits.
    fn change_after(events: &RulesetWatcher, command: &str) -> Option<RulesetChange> {
        run_nft(&["-f", "-"], command).expect("nft");
        events.drain_events().expect("a socket")
    }

    #[test]
    #[ignore = "needs root"]
    fn reports_only_own_table_changes_and_nat_chains() {
        in_new_netns(|| {
            let runtime = crate::test_support::test_netns::runtime();
            runtime.block_on(async {
                let events = RulesetWatcher::subscribe("m-1").expect("a socket");
                let own = "table inet getvpn_m-1 { chain c { tcp dport 7 drop; }; }";
                let other = "table inet getvpn_m-12 { chain c { drop; }; }";
                assert_eq!(change_after(&events, own), Some(RulesetChange::Modified));
                assert_eq!(change_after(&events, other), None);
                assert_eq!(change_after(&events, "delete table inet getvpn_m-12"), None);
                let translation =
                    "table ip t { chain c { type nat hook postrouting priority 100; }; }";
                assert_eq!(
                    change_after(&events, translation),
                    Some(RulesetChange::NatChainAdded)
                );
                let flush = "flush chain inet getvpn_m-1 c";
                assert_eq!(change_after(&events, flush), Some(RulesetChange::Modified));
                let replaced = format!("delete table inet getvpn_m-1; {own}");
                assert_eq!(
                    change_after(&events, &replaced),
                    Some(RulesetChange::Modified)
                );
                let reloaded = format!("flush ruleset; {translation}");
                assert_eq!(
                    change_after(&events, &reloaded),
                    Some(RulesetChange::Removed)
                );
                run_nft(&["-f", "-"], own).expect("nft");
                run_nft(&["-f", "-"], "flush ruleset").expect("nft");
                assert_eq!(
                    events.changed().await.expect("a socket"),
                    RulesetChange::Removed
                );
                assert_eq!(change_after(&events, "flush ruleset"), None);
            });
        });
    }
}
