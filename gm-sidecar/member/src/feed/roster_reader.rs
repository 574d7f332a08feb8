//! Reads the sets of the roster's table from the kernel.

use std::io;

use gm_firewall::layout::TableId;
use gm_firewall::nft::{ListedElement, TableName};
use gm_firewall::roster_sets::RosterSets;

use crate::kernel::netfilter::set_elements::SetElementClient;

pub(super) struct RosterReader {
    netlink: SetElementClient,
    table: TableName,
}

impl RosterReader {
    pub(super) fn new(member: &str) -> Self {
        Self { netlink: SetElementClient::default(), table: TableId::Roster.name(member) }
    }
}

impl RosterSets for RosterReader {
    type Error = io::Error;

    fn list(&mut self, set: String) -> io::Result<Vec<ListedElement>> {
        self.netlink.list_elements(&self.table, set)
    }
}
