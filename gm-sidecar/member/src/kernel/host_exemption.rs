//! Keeps the node from masquerading members' packets to gateways, VMs and linked clusters.
//!
//! A host drops ESP whose source address was rewritten. Plaintext is exempt too, so that a
//! connection keeps its addresses when a migration encrypts it. The kernel translates each
//! connection only once, so a no-op SNAT keeps the network plugin's rules from applying.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use crds::feed::FeedState;
use gm_core::ip::Family;
use gm_firewall::layout::HOST_EXEMPTION_TABLE_PREFIX;
use gm_firewall::nft::fields::{UDP_DPORT, daddr, saddr, set};
use gm_firewall::nft::{
    FAMILIES, Hook, Set, SetElementBatch, Table, TableName, family_keywords, raw,
};
use gm_firewall::rule;
use gm_firewall::rules::ESP_PORT;
use ipnet::IpNet;

use crate::kernel::netfilter::nft::{remove_table, replace_table, run_nft_list};
use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::kernel::netfilter::{conntrack, has_table};

/// The node's table for one group.
pub struct HostExemption {
    table: TableName,
    /// A random name. During an upgrade, it shows which of two agents wrote the table last.
    chain: String,
    /// The hosts and members in the table. `None` if unknown.
    installed: Option<(Vec<IpNet>, Arc<BTreeSet<IpAddr>>)>,
}

impl HostExemption {
    pub fn new(group: &str) -> Self {
        let mut random = [0; 4];
        runtime::entropy::fill(&mut random);
        let name = group.replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', ".");
        Self {
            table: TableName::inet(&[HOST_EXEMPTION_TABLE_PREFIX, &name].concat()),
            chain: format!("exempt_{}", hex::encode(random)),
            installed: None,
        }
    }

    pub fn update(&mut self, state: Option<&FeedState>) {
        if let Some(Err(error)) = state.map(|it| self.write(it)) {
            tracing::warn!(%error, "cannot exempt traffic to hosts from masquerading; retrying");
        }
    }

    fn write(&mut self, state: &FeedState) -> io::Result<()> {
        let linked = state.links.values().flat_map(|link| &link.scope.remote);
        let hosts: Vec<_> = state.hosts.keys().chain(linked).copied().collect();
        let members =
            if hosts.is_empty() { Arc::default() } else { Arc::new(state.members.clone()) };
        match self.installed.take().filter(|(old, _)| *old == hosts) {
            Some(_) if hosts.is_empty() => {}
            None if hosts.is_empty() => remove_table(&self.table).map_err(io::Error::other)?,
            Some((_, old)) if has_table(&self.table) => {
                let mut batch = SetElementBatch::default();
                batch.diff_addresses("members", &old, &members);
                if !batch.is_empty() {
                    SetElementClient::default().commit(&[(&self.table, &batch)])?;
                }
            }
            _ => {
                replace_table(&self.table, &self.build_table(&hosts, &members))
                    .map_err(io::Error::other)?;
                let is_host = |address| hosts.iter().any(|it| it.contains(&address));
                conntrack::delete_matching(|it| {
                    it.is_masqueraded_esp() && it.original.destination.is_some_and(is_host)
                })?;
            }
        }
        self.installed = Some((hosts, members));
        Ok(())
    }

    fn build_table(&self, hosts: &[IpNet], members: &BTreeSet<IpAddr>) -> Table {
        let mut table = Table::default();
        let mut rules = Vec::new();
        for family in FAMILIES {
            let has_family = |address| Family::from_address(address) == family;
            let hosts = hosts.iter().filter(|network| has_family(network.addr()));
            let members = members.iter().filter(|address| has_family(**address));
            table.sets.push(Set {
                flags: Some("interval"),
                options: Some("auto-merge;"),
                elements: hosts.map(ToString::to_string).collect(),
                ..Set::of_addresses("hosts", family, &[])
            });
            table.sets.push(Set {
                elements: members.map(ToString::to_string).collect(),
                ..Set::of_addresses("members", family, &[])
            });
            let (ip, _) = family_keywords(family);
            // A terminating pod still sends ESP after it has left the roster.
            for is_from_member in [saddr(family).is(set("members", family)), UDP_DPORT.is(ESP_PORT)]
            {
                let keep_source = raw(format!("snat {ip} to {ip} saddr"));
                rules.push(rule![
                    daddr(family).is(set("hosts", family)),
                    is_from_member,
                    keep_source
                ]);
            }
        }
        table.add_base_chain(&self.chain, Hook::SNAT_EXEMPTION_ON_NODE, rules);
        table
    }
}

impl Drop for HostExemption {
    fn drop(&mut self) {
        if has_table(&self.table)
            && run_nft_list(&format!("chain {} {}", self.table, self.chain)).is_ok()
            && let Err(error) = remove_table(&self.table)
        {
            tracing::warn!(%error, table = %self.table, "cannot remove a table from the node");
        }
    }
}
