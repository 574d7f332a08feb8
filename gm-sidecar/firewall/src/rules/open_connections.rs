//! The temporary tables that hold open flows while their NAT moves between a node and a pod.

use std::time::Duration;

use gm_core::ip::Family;
use gm_core::ip::flow::SocketPair;

use super::drops;
use crate::layout::DRAINING_ZONE;
use crate::nft::fields::{TCP_DPORT, TCP_SPORT, UDP_DPORT, UDP_SPORT, daddr, saddr, set};
use crate::nft::{Expr, FAMILIES, Hook, Set, Statement, Table, raw, with_family};
use crate::{Reason, rule};

/// The elements expire, in case the process dies before it removes the table.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the table that pauses the TCP connections in the sets `paused_ipv4` and `paused_ipv6`.
///
/// Their outbound packets are dropped. Inbound packets bypass the pod's conntrack, because the node
/// has already applied NAT.
pub fn build_pause_table() -> Table {
    let mut table = Table::default();
    for family in FAMILIES {
        table.sets.push(declare("paused", family));
        let sent = Expr::concat([daddr(family), TCP_DPORT, TCP_SPORT]);
        let received = Expr::concat([saddr(family), TCP_SPORT, TCP_DPORT]);
        for (chain, hook, key, action) in [
            ("output", Hook::BEFORE_CONNTRACK_OUT, sent, Reason::ConnectionPaused.drop()),
            ("input", Hook::BEFORE_CONNTRACK_IN, received, Statement::NoTrack),
        ] {
            let rules = [rule![key.is(set("paused", family)), action]];
            table.add_base_chain(&with_family(chain, family), hook, rules);
        }
    }
    drops::add_chains(&mut table);
    table
}

/// Builds the table that tracks the responses to `flows` in [`DRAINING_ZONE`].
pub fn build_draining_table(flows: &[SocketPair]) -> Table {
    let mut table = Table::default();
    for family in FAMILIES {
        let mut elements = Vec::new();
        for SocketPair { source, destination } in flows {
            if Family::from_address(destination.ip()) == family {
                elements.push(format!(
                    "{} . {} . {}",
                    destination.ip(),
                    destination.port(),
                    source.port()
                ));
            }
        }
        if !elements.is_empty() {
            table.sets.push(Set { elements, ..declare("flows", family) });
            let key = Expr::concat([saddr(family), UDP_SPORT, UDP_DPORT]);
            let rule =
                rule![key.is(set("flows", family)), raw(format!("ct zone set {DRAINING_ZONE}"))];
            table.add_base_chain(&with_family("input", family), Hook::BEFORE_CONNTRACK_IN, [rule]);
        }
    }
    table
}

/// Declares a set of flows, each with its remote address, remote port and local port.
fn declare(name: &str, family: Family) -> Set {
    Set { timeout: Some(TIMEOUT), ..Set::of_addresses(name, family, &["inet_service"; 2]) }
}
