//! Filters what the nodes forward, as a network plugin or a firewall does.

use std::net::IpAddr;

use e2e::cluster::Cluster;

use crate::NODES;

/// An nftables table on every node. Dropping it removes the table.
pub(crate) struct NodeFilter<'a> {
    cluster: &'a Cluster,
    table: &'static str,
}

impl<'a> NodeFilter<'a> {
    pub(crate) fn new(cluster: &'a Cluster, table: &'static str, rules: &str) -> Self {
        let filter = Self { cluster, table };
        let chain = format!("chain c {{\ntype filter hook forward priority -5\n{rules}\n}}");
        let command = format!("table inet {table} {{\ncounter seen {{}}\n{chain}\n}}");
        for result in filter.run(&command) {
            result.expect("a table");
        }
        filter
    }

    /// Drops the packets from `sources` that match `condition`.
    pub(crate) fn drop_from(
        cluster: &'a Cluster,
        table: &'static str,
        sources: &[IpAddr],
        condition: &str,
    ) -> Self {
        let header = if sources[0].is_ipv4() { "ip" } else { "ip6" };
        let sources = sources.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let rule = format!("{header} saddr {{ {sources} }} {condition} drop");
        Self::new(cluster, table, &rule)
    }

    fn run(&self, command: &str) -> [anyhow::Result<String>; 2] {
        let run = |node| processes::run(self.cluster.command_on_machine(node, "nft").arg(command));
        NODES.map(|node| Ok(run(node)?))
    }

    /// Returns whether any packet has matched a rule with `counter name seen`.
    pub(crate) fn has_seen_packets(&self) -> bool {
        let counters = self.run(&format!("list counter inet {} seen", self.table));
        counters.into_iter().any(|it| !it.expect("a counter").contains("packets 0 "))
    }
}

impl Drop for NodeFilter<'_> {
    fn drop(&mut self) {
        drop(self.run(&format!("delete table inet {}", self.table)));
    }
}
