//! Removes the tables, routes and TUN device that remain after a member exits. Traffic that the
//! member protected is then sent unencrypted.

use super::KernelError;
use crate::kernel::netfilter::nft::{FirewallError, remove_table, run_nft_list};
use crate::kernel::network;
use crate::kernel::open_connections::{self, Drain};
use crds::member_config::NetworkConfig;
use gm_firewall::layout::{FIREWALL_CHECK_TABLE, TABLE_PREFIX, TableId};
use gm_firewall::nft::{TableFamily, TableName};

/// Requires a tokio runtime.
pub async fn remove_kernel_state(
    member: &str,
    routing: &NetworkConfig,
    device: &str,
) -> Result<Drain, KernelError> {
    network::remove_stale_routing(routing).await?;
    network::remove_stale_tun_device(device).await?;
    for table in TableId::ALL.into_iter().filter(|it| *it != TableId::Connections) {
        match remove_table(&table.name(member)) {
            // A kernel without this family rejects the request, and has no such table.
            Err(FirewallError::Netlink(_)) if table.family() == TableFamily::Netdev => {}
            result => result?,
        }
    }
    remove_table(&TableName::inet(FIREWALL_CHECK_TABLE))?;
    Ok(open_connections::stop_connection_tracking(member)?)
}

/// Lists the tables of all members, except those that only track the connections of a former one.
pub fn list_member_tables() -> Vec<String> {
    let listing = run_nft_list("tables").unwrap_or_default();
    let names = listing.lines().filter_map(|line| line.split(' ').next_back());
    let tables = names.filter(|name| name.starts_with(TABLE_PREFIX));
    tables.filter(|name| !name.ends_with("_connections")).map(str::to_owned).collect()
}
