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
