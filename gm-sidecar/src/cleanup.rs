//! Removes the firewall rules, routes and TUN device that remain after a member exits. Traffic
//! that the member protected is then sent unencrypted.

use crate::config::NetworkConfig;
use crate::datapath::remove_diversion;
use crate::firewall::Firewall;
use crate::network::RoutingManager;
use crate::runner::RunError;
use crate::{network_policies, tables};

/// Removes the routes, TUN device and firewall rules of the stopped member `name`. Requires a tokio
/// runtime.
pub(crate) async fn remove_kernel_state(
    name: &str,
    routing: &NetworkConfig,
    device: &str,
) -> Result<(), RunError> {
    // Use an empty interface list. A configured interface might no longer exist, which would make
    // the cleanup fail.
    let mut network = RoutingManager::open(routing, &[], device).await?;
    network.remove_routing().await?;
    network.remove_stale_tun_device().await?;
    network_policies::remove_rules(name)?;
    Firewall::remove(name)?;
    tables::remove_nftables_tables(name)?;
    Ok(remove_diversion(name)?)
}
