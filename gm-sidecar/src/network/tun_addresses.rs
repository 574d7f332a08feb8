//! Gives the TUN device an address where the kernel needs one. Otherwise the device has none.

use std::net::{IpAddr, Ipv4Addr};

use super::{NetworkError, RoutingManager, sysctl};

/// An address that the kernel never chooses as the source of a packet.
const PLACEHOLDER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 71));

impl RoutingManager {
    /// `addresses` are those of the protected interfaces.
    pub(super) async fn assign_tun_addresses(
        &self,
        tun_index: u32,
        addresses: &[IpAddr],
    ) -> Result<(), NetworkError> {
        if self.pod_has_nat {
            // `REDIRECT` sends a packet to the first address of the device on which it arrived.
            let has_ipv6 = !sysctl::is_ipv6_disabled(&self.params.tun);
            for address in addresses.iter().filter(|it| it.is_ipv4() || has_ipv6) {
                self.kernel.add_host_address(tun_index, *address).await?;
            }
            self.kernel
                .delete_host_address(tun_index, PLACEHOLDER)
                .await?;
        } else if let Some((_, 1..)) = sysctl::rp_filter(&self.params.tun) {
            // On a device without an address, loose mode acts like strict mode. That would drop
            // decrypted packets whose replies reach the TUN device only by a firewall mark.
            self.kernel.add_host_address(tun_index, PLACEHOLDER).await?;
        }
        Ok(())
    }
}
