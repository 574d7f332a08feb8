//! Assigns IP addresses to the TUN device if NAT or reverse-path filtering requires them.

use std::net::{IpAddr, Ipv4Addr};

use super::routing_plan::HostNetwork;
use super::{NetworkError, RoutingManager, sysctl};

/// Dummy address for the TUN device, needed for loose reverse-path filtering. The kernel never
/// selects it as a source address.
const DUMMY_TUN_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 71));

impl RoutingManager {
    /// Assigns IP addresses to the TUN device if the pod uses NAT or reverse-path filtering.
    pub(super) async fn assign_tun_addresses(
        &self,
        tun_index: u32,
        host: &HostNetwork,
    ) -> Result<(), NetworkError> {
        // Neither sees the TUN device then, unless the pod masquerades what it forwards to it.
        if self.redirects_inbound != Some(false) && host.forwarding_families.is_empty() {
            return Ok(());
        }
        if self.pod_has_nat {
            // Copy the pod's addresses to the TUN device, so that iptables `REDIRECT` works for
            // decrypted packets. `REDIRECT` sends a packet to the first address of its ingress
            // device.
            let has_ipv6 = !sysctl::is_ipv6_disabled(&self.params.tun);
            for address in host.addresses.iter().filter(|it| it.is_ipv4() || has_ipv6) {
                self.kernel.add_host_address(tun_index, *address).await?;
            }
            self.kernel.delete_host_address(tun_index, DUMMY_TUN_ADDRESS).await?;
        } else if let Some((_, 1..)) = sysctl::rp_filter(&self.params.tun) {
            // Add a dummy address, because loose `rp_filter` acts as strict on a device with no
            // address. Strict filtering drops decrypted packets if their return route depends on an
            // fwmark.
            self.kernel.add_host_address(tun_index, DUMMY_TUN_ADDRESS).await?;
        }
        Ok(())
    }
}
