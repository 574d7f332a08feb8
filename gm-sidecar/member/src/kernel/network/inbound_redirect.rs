//! Turns the delivery of decrypted packets on the pod's interface on and off.

use super::{NetworkError, RoutingManager};

impl RoutingManager {
    /// Returns the protected interface, if there is only one and it is an Ethernet device.
    pub(crate) async fn only_ethernet_interface(&self) -> Option<String> {
        let [interface] = self.configured_interfaces.as_slice() else {
            return None;
        };
        let is_ethernet = self.kernel.is_ethernet(interface).await.ok()?;
        is_ethernet.then(|| interface.clone())
    }

    /// Returns whether the redirect can begin while the TUN device carries traffic. A device drops
    /// outgoing packets for some milliseconds when it gets an ingress qdisc.
    pub(crate) async fn can_redirect_without_loss(
        &self,
        tun_index: u32,
    ) -> Result<bool, NetworkError> {
        self.kernel.has_ingress_qdisc(tun_index).await
    }

    pub(crate) fn redirects_inbound(&self) -> bool {
        self.redirects_inbound == Some(true)
    }

    /// Delivers decrypted packets on `interface`, or on the TUN device if it is `None`.
    pub(crate) async fn redirect_inbound(
        &mut self,
        tun_index: u32,
        interface: Option<&str>,
    ) -> Result<(), NetworkError> {
        if self.redirects_inbound == Some(interface.is_some()) {
            return Ok(());
        }
        if let Some(interface) = interface {
            let index = self.kernel.interface_index(interface).await?;
            self.kernel.add_ingress_redirect(tun_index, index).await?;
            self.redirects_inbound = Some(true);
            return Ok(());
        }
        self.redirects_inbound = Some(false);
        if let Some(inputs) = &self.applied_inputs {
            self.assign_tun_addresses(tun_index, &inputs.host).await?;
        }
        self.kernel.remove_ingress_redirect(tun_index).await
    }
}
