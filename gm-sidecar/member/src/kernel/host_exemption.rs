//! Keeps the node from masquerading members' packets to gateways, VMs and linked clusters.
//!
//! A host drops ESP whose source address was rewritten. Plaintext is exempt too, so that a
//! connection keeps its addresses when a migration encrypts it. The kernel translates each
//! connection only once, so a no-op SNAT keeps the network plugin's rules from applying.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use crds::feed::FeedState;
use gm_core::ip::Family;
use ipnet::IpNet;

use crate::kernel::netfilter::layout::{HOST_EXEMPTION_TABLE_PREFIX, Hook, TableName};
use crate::kernel::netfilter::nft::{remove_table, replace_table, run_nft_list};
use crate::kernel::netfilter::set_elements::{SetElementBatch, SetElementClient};
use crate::kernel::netfilter::{conntrack, has_table};
use crate::kernel::nftables::family_keywords;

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
        let hosts = Vec::from_iter(state.hosts.keys().chain(linked).copied());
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
                replace_table(&self.table, &self.render(&hosts, &members))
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

    fn render(&self, hosts: &[IpNet], members: &BTreeSet<IpAddr>) -> String {
        let (mut sets, mut rules) = (String::new(), String::new());
        for family in [Family::V4, Family::V6] {
            let (ip, version) = family_keywords(family);
            let matches = |address| Family::from_address(address) == family;
            let hosts = Vec::from_iter(
                hosts.iter().filter(|it| matches(it.addr())).map(ToString::to_string),
            );
            let members =
                Vec::from_iter(members.iter().filter(|it| matches(**it)).map(ToString::to_string));
            for (name, flags, elements) in
                [("hosts", "flags interval; auto-merge;", hosts), ("members", "", members)]
            {
                let _ = write!(sets, "set {name}_{version} {{ type {version}_addr; {flags}");
                if !elements.is_empty() {
                    let _ = write!(sets, " elements = {{ {} }}", elements.join(", "));
                }
                sets.push_str("\n}\n");
            }
            // A terminating pod still sends ESP after it has left the roster.
            for source in [format!("{ip} saddr @members_{version}"), "udp dport 4500".to_owned()] {
                let _ =
                    writeln!(rules, "{ip} daddr @hosts_{version} {source} snat {ip} to {ip} saddr");
            }
        }
        format!("{sets}chain {} {{ {}\n{rules}}}\n", self.chain, Hook::SNAT_EXEMPTION_ON_NODE)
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
