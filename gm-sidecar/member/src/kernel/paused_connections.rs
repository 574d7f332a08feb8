//! Resumes the connections that [`gm_firewall::rules::masqueraded_connections`] pauses.

use std::io;
use std::time::Duration;

use gm_firewall::layout::{TUN_FLOW, TableId};
use gm_firewall::nft::{ElementField, FAMILIES, SetElementBatch, TableName, with_family};
use tokio::time::{Interval, MissedTickBehavior};

use crate::kernel::netfilter::conntrack_table::{ConntrackTable, SocketPair};
use crate::kernel::netfilter::set_elements::SetElementClient;

/// Shorter than the minimum retransmission timeout of TCP.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Elements of each IP version that fit into one netlink transaction.
const MAX_BATCH_LEN: usize = 512;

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
        for family in FAMILIES {
            let set = with_family("rerouted", family);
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
