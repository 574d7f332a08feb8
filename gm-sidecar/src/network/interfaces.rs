//! Queries about the protected interfaces.

use std::net::IpAddr;

use super::{Network, NetworkError, Stacked, interface_address, stacked};

impl Network {
    /// Largest packet, in octets, that every protected interface carries.
    /// Errors: [`NetworkError`] when an interface has gone.
    pub async fn link_mtu(&self) -> Result<u16, NetworkError> {
        let mut smallest = u16::MAX;
        for interface in &self.names.interfaces {
            let mtu = self.kernel.mtu_of(interface).await?;
            smallest = smallest.min(u16::try_from(mtu).unwrap_or(u16::MAX));
        }
        Ok(smallest)
    }

    /// Interface index of the first protected interface, where encrypted multicast leaves.
    /// Errors: [`NetworkError`] when the interface has gone.
    pub async fn first_interface_index(&self) -> Result<u32, NetworkError> {
        match self.names.interfaces.first() {
            Some(interface) => self.kernel.index_of(interface).await,
            None => Ok(0),
        }
    }

    /// Indices of the protected interfaces, in the order of the configuration.
    pub async fn interface_indices(&self) -> Result<Vec<u32>, NetworkError> {
        self.kernel.indices_of(&self.names.interfaces).await
    }

    /// Protected interfaces that carry no multicast, so that no rekey by multicast can arrive there.
    pub async fn without_multicast(&self) -> Result<Vec<String>, NetworkError> {
        let mut without = Vec::new();
        for interface in &self.names.interfaces {
            if !self.kernel.carries_multicast(interface).await? {
                without.push(interface.clone());
            }
        }
        Ok(without)
    }

    /// Our own address from which `remote` is asked: that of the interface `from`, else the one that the ordinary routes
    /// choose.
    /// Errors: [`NetworkError`] when the interface has none or is not there, or there is no route.
    pub async fn source_towards(
        &self,
        remote: IpAddr,
        from: Option<&str>,
    ) -> Result<IpAddr, NetworkError> {
        let Some(interface) = from else {
            return self.kernel.source_towards(remote, self.names.mark).await;
        };
        let known = self.kernel.addresses_of(interface).await?;
        interface_address::address_towards(&known, remote).ok_or_else(|| NetworkError::NoAddress {
            interface: interface.to_owned(),
            remote,
        })
    }

    /// Returns the addresses of the protected interfaces, as of the last change of the routes.
    pub fn addresses(&self) -> &[IpAddr] {
        self.basis
            .as_ref()
            .map_or(&[], |basis| &basis.host.addresses)
    }

    /// Returns an error if no protected interface had an address or a route at the last change of the routes.
    pub fn check_in_use(&self) -> Result<(), NetworkError> {
        match self.basis.as_ref().map(|basis| &basis.host) {
            Some(host) if host.addresses.is_empty() && !host.has_protected_route => {
                Err(NetworkError::Unused(self.names.interfaces.join(", ")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the protected interfaces whose IP traffic belongs to an unprotected one.
    pub async fn stacked(&self) -> Result<Vec<Stacked>, NetworkError> {
        let (links, addressed) = (self.kernel.links().await?, self.kernel.addressed().await?);
        Ok(stacked::find(&links, &addressed, &self.names.interfaces))
    }
}
