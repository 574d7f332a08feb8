//! Keeps the masqueraded TCP connections of containers open when encryption starts.
//!
//! Linux deletes the conntrack entry of a masqueraded connection when its output device changes.
//! The host then resets the connection, or it hangs. These rules pause such a connection before its
//! first packet enters the TUN device, and the member gives it an entry that names no device.

use std::fmt::Write as _;
use std::io;
use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior};

use super::Rules;
use super::drops::Reason;
use super::match_expressions::FAMILIES;
use crate::kernel::netfilter::conntrack_table::{ConntrackTable, SocketPair};
use crate::kernel::netfilter::layout::{Hook, TUN_FLOW, TableId, TableName};
use crate::kernel::netfilter::set_elements::{ElementField, SetElementBatch, SetElementClient};

/// Shorter than the minimum retransmission timeout of TCP.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Elements of each IP version that fit into one netlink transaction.
const MAX_BATCH_LEN: usize = 512;

pub(crate) fn is_needed(rules: &Rules) -> bool {
    rules.is_forwarding && rules.host_has_snat
}

pub(super) fn render(rules: &Rules) -> Option<String> {
    if !is_needed(rules) {
        return None;
    }
    let paused = Reason::ConnectionPaused.drop();
    let [mut sets, mut pause, mut drop] = [const { String::new() }; 3];
    for (ip, version) in FAMILIES {
        let _ = writeln!(
            sets,
            "set rerouted_{version} {{ type {version}_addr . inet_service . {version}_addr . inet_service; \
             size 65535; flags dynamic,timeout; timeout 10s; }}"
        );
        for it in ["ct original", "ct reply"] {
            let _ = writeln!(
                pause,
                "meta nfproto {version} meta l4proto tcp update @rerouted_{version} \
                 {{ {it} {ip} saddr . {it} proto-src . {it} {ip} daddr . {it} proto-dst }}"
            );
        }
        let _ = writeln!(
            drop,
            "{ip} saddr . tcp sport . {ip} daddr . tcp dport @rerouted_{version} {paused}"
        );
    }
    // A retransmitted SYN creates a new entry by itself.
    Some(format!(
        "{sets}chain pause_rerouted {{\n{pause}{paused}\n}}\n\
         chain find_rerouted {{ {}\noifname != \"{}\" accept\nct mark & {TUN_FLOW:#x} != 0 accept\n\
         ct status & confirmed == 0 ct mark set ct mark | {TUN_FLOW:#x} accept\n\
         ct direction original ct status snat tcp flags & syn == 0 fib saddr type != local goto pause_rerouted\n}}\n\
         chain drop_rerouted {{ {}\n{drop}}}\n",
        Hook::FIND_REROUTED,
        rules.firewall.device,
        Hook::BEFORE_CONNTRACK_IN,
    ))
}

/// Polls the sets of paused connections, because elements that rules add produce no event.
pub(crate) struct PausedConnections {
    table: TableName,
    client: SetElementClient,
    ticker: Interval,
}

impl PausedConnections {
    pub(crate) fn new(member: &str) -> Self {
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { table: TableId::Roster.name(member), client: SetElementClient::default(), ticker }
    }

    /// Waits for paused connections and resumes them. Returns the netlink port that changed the
    /// table. Cancel-safe.
    pub(crate) async fn resume_next(&mut self) -> Option<u32> {
        loop {
            self.ticker.tick().await;
            match self.resume() {
                Ok(true) => return self.client.port(),
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot resume masqueraded connections"),
            }
        }
    }

    fn resume(&mut self) -> io::Result<bool> {
        let mut batch = SetElementBatch::default();
        for (_, version) in FAMILIES {
            let set = format!("rerouted_{version}");
            let elements = self.client.list_elements(&self.table, set.clone())?;
            for pair in elements.iter().filter_map(|it| it.socket_addresses()).take(MAX_BATCH_LEN) {
                let (conntrack, [source, destination]) = (ConntrackTable::tcp()?, pair);
                let entry = conntrack.get(SocketPair { source, destination })?;
                if let Some(mut entry) = entry.filter(|it| it.mark & TUN_FLOW == 0) {
                    entry.mark |= TUN_FLOW;
                    conntrack.recreate(&entry)?;
                }
                let key =
                    pair.map(|it| [ElementField::Address(it.ip()), ElementField::Port(it.port())]);
                batch.add_or_remove(set.clone(), key.concat(), false);
            }
        }
        self.client.commit(&[(&self.table, &batch)])?;
        Ok(!batch.is_empty())
    }
}
