//! Takes away everything that a member leaves in the kernel. Protected traffic is unencrypted afterwards.

use crate::config::NetworkConfig;
use crate::datapath::remove_diversion;
use crate::guard::Guard;
use crate::network::Network;
use crate::runner::RunError;
use crate::{network_policies, tables};

/// Removes routes, device and firewall rules of the member `name`, which does not run. Needs a tokio runtime.
pub(crate) async fn remove(
    name: &str,
    routing: &NetworkConfig,
    device: &str,
) -> Result<(), RunError> {
    // An interface that has gone must not keep the rest from being removed.
    let mut network = Network::open(routing, &[], device).await?;
    network.remove().await?;
    network.remove_device().await?;
    network_policies::remove(name)?;
    Guard::remove(name)?;
    tables::remove(name)?;
    Ok(remove_diversion(name)?)
}
