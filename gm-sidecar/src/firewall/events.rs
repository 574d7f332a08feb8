//! Watches nftables netlink events. Detects changes to the member's table, so that deleted rules
//! can be restored immediately, and detects new NAT chains.

use std::ffi::c_int;
use std::io;

use netlink_packet_core::{NetlinkBuffer, NlasIterator};
use netlink_sys::{
    AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_NETFILTER,
};

use super::table;
use crate::netlink;

/// Netlink multicast group for nftables events, from `linux/netfilter/nfnetlink.h`.
const CHANGES: u32 = 7;

/// Netlink message types for changes to tables, chains and rules.
const CHANGES_OF_RULES: [c_int; 6] = [
    libc::NFT_MSG_NEWTABLE,
    libc::NFT_MSG_DELTABLE,
    libc::NFT_MSG_NEWCHAIN,
    libc::NFT_MSG_DELCHAIN,
    libc::NFT_MSG_NEWRULE,
    libc::NFT_MSG_DELRULE,
];
/// Length of the `nfgenmsg` header (family, version, resource ID) that precedes the attributes.
const FAMILY: usize = 4;
/// Attribute that holds the table name in table, chain and rule messages
/// (`linux/netfilter/nf_tables.h`).
const TABLE: u16 = 1;
const KIND_OF_CHAIN: u16 = 7;

/// A change to the nftables ruleset that affects the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A NAT chain was added to another table. The member's table is unchanged.
    Translation,
    /// The member's table was created or modified, or events were lost.
    Altered,
    Removed,
}

/// Subscription to the nftables events that affect one member.
pub struct RuleEvents {
    socket: TokioSocket,
    table: String,
}

impl RuleEvents {
    /// Subscribes to events for the table of `member`. Requires a tokio runtime.
    pub fn of(member: &str) -> io::Result<Self> {
        Ok(Self {
            socket: netlink::subscribe(NETLINK_NETFILTER, &[CHANGES])?,
            table: table(member),
        })
    }

    /// Waits until any process, including this one, may have changed the member's table.
    /// Cancel-safe. Fails if the netlink socket is no longer usable.
    pub async fn changed(&self) -> io::Result<Change> {
        loop {
            let first = self.last_in(self.socket.recv_from_full().await)?;
            if let Some(change) = both(first, self.rest()?) {
                return Ok(change);
            }
        }
    }

    /// Reads all pending events and returns the last change. One transaction spans several
    /// datagrams.
    fn rest(&self) -> io::Result<Option<Change>> {
        let mut last = None;
        loop {
            match self.socket.socket_ref().recv_from_full() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(last),
                received => last = both(last, self.last_in(received)?),
            }
        }
    }

    fn last_in(&self, received: io::Result<(Vec<u8>, SocketAddr)>) -> io::Result<Option<Change>> {
        match received {
            Ok((octets, _)) => Ok(last_change(&octets, &self.table)),
            // The socket buffer overflowed and events were lost, so assume that the table changed.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(Some(Change::Altered)),
            Err(error) => Err(error),
        }
    }
}

/// Merges two changes. The latest change to the member's table takes precedence over a new NAT
/// chain.
fn both(first: Option<Change>, later: Option<Change>) -> Option<Change> {
    match later {
        None | Some(Change::Translation) => first.or(later),
        Some(Change::Altered | Change::Removed) => later,
    }
}

/// Returns the last change to `table` in a netlink datagram. A malformed message counts as a
/// modification.
fn last_change(mut octets: &[u8], table: &str) -> Option<Change> {
    let mut last = None;
    while !octets.is_empty() {
        let Ok(message) = NetlinkBuffer::new_checked(octets) else {
            return Some(Change::Altered);
        };
        let [number, subsystem] = message.message_type().to_le_bytes();
        if c_int::from(subsystem) == libc::NFNL_SUBSYS_NFTABLES {
            last = both(
                last,
                change_of(c_int::from(number), message.payload(), table),
            );
        }
        // Netlink messages are aligned to four bytes.
        let length = usize::try_from(message.length()).unwrap_or(usize::MAX);
        let next = length.checked_next_multiple_of(4).unwrap_or(usize::MAX);
        octets = octets.get(next.max(4)..).unwrap_or_default();
    }
    last
}

/// Classifies one nftables message with respect to `table`. Ignores set element updates, which
/// packets trigger. Does not parse rule expressions, because each update may have thousands.
fn change_of(number: c_int, content: &[u8], table: &str) -> Option<Change> {
    if !CHANGES_OF_RULES.contains(&number) {
        return None;
    }
    let has = |kind, text: &str| {
        let parts = NlasIterator::new(content.get(FAMILY..).unwrap_or_default());
        let mut parts = parts.filter_map(Result::ok);
        parts.any(|part| part.kind() == kind && part.value() == [text.as_bytes(), &[0]].concat())
    };
    match (has(TABLE, table), number) {
        (true, libc::NFT_MSG_DELTABLE) => Some(Change::Removed),
        (true, _) => Some(Change::Altered),
        (false, libc::NFT_MSG_NEWCHAIN) => has(KIND_OF_CHAIN, "nat").then_some(Change::Translation),
        (false, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::nft;
    use crate::test_netns::in_own_network;

    /// Runs an `nft` command and returns the resulting change. The kernel sends its events before
    /// `nft` exits.
    fn told(events: &RuleEvents, command: &str) -> Option<Change> {
        nft(&["-f", "-"], command).expect("nft");
        events.rest().expect("a socket")
    }

    #[test]
    #[ignore = "needs root"]
    fn only_changes_of_our_own_rules_are_told() {
        in_own_network(|| {
            let runtime = crate::test_netns::runtime();
            runtime.block_on(async {
                let events = RuleEvents::of("m-1").expect("a socket");
                let own = "table inet getvpn_m-1 { chain c { tcp dport 7 drop; }; }";
                let other = "table inet getvpn_m-12 { chain c { drop; }; }";
                assert_eq!(told(&events, own), Some(Change::Altered));
                assert_eq!(told(&events, other), None);
                assert_eq!(told(&events, "delete table inet getvpn_m-12"), None);
                let translation =
                    "table ip t { chain c { type nat hook postrouting priority 100; }; }";
                assert_eq!(told(&events, translation), Some(Change::Translation));
                let flush = "flush chain inet getvpn_m-1 c";
                assert_eq!(told(&events, flush), Some(Change::Altered));
                let replaced = format!("delete table inet getvpn_m-1; {own}");
                assert_eq!(told(&events, &replaced), Some(Change::Altered));
                let reloaded = format!("flush ruleset; {translation}");
                assert_eq!(told(&events, &reloaded), Some(Change::Removed));
                nft(&["-f", "-"], own).expect("nft");
                nft(&["-f", "-"], "flush ruleset").expect("nft");
                assert_eq!(events.changed().await.expect("a socket"), Change::Removed);
                assert_eq!(told(&events, "flush ruleset"), None);
            });
        });
    }
}
