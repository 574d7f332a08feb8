//! Queries about the protected interfaces.

use std::net::IpAddr;

use gm_core::sad::GsoLimit;
use gm_firewall::rules::firewall::UplinkAddresses;

use super::host_routes::HostRule;
use super::routing_plan::{NextHop, RouteKind};
use super::{NetworkError, RoutingInputs, RoutingManager, StackedDevices, interface_address};

/// Smallest route MTU that is considered when computing the TUN device's MTU.
///
/// After ESP overhead, a smaller MTU would leave less than the 1280 bytes that IPv6 needs. Path MTU
/// discovery handles routes with a smaller MTU.
const MIN_ROUTE_MTU: u32 = 1360;

impl RoutingManager {
    /// Returns the smallest MTU of the protected interfaces and their default routes. Fails if an
    /// interface no longer exists.
    ///
    /// A route can have a smaller MTU than its interface. Cilium, for example, sets the overlay's
    /// MTU on the route but not on the interface.
    pub async fn link_mtu(&self) -> Result<u16, NetworkError> {
        let mut smallest = u16::MAX;
        for interface in &self.params.interfaces {
            let mtu = self.kernel.interface_mtu(interface).await?;
            smallest = smallest.min(u16::try_from(mtu).unwrap_or(u16::MAX));
        }
        let indices = self.interface_indices().await?;
        for route in self.kernel.main_routes().await? {
            if let RouteKind::Via(NextHop { device, mtu: Some(mtu @ MIN_ROUTE_MTU..), .. }) =
                route.kind
                && route.destination.prefix_len() == 0
                && indices.contains(&device)
            {
                smallest = smallest.min(u16::try_from(mtu).unwrap_or(u16::MAX));
            }
        }
        Ok(smallest)
    }

    /// Returns the lowest GSO limit of the protected interfaces.
    pub async fn gso_limit(&self) -> Result<GsoLimit, NetworkError> {
        let mut lowest = GsoLimit::MAX;
        for interface in &self.params.interfaces {
            if let Some(bytes) = self.kernel.gso_max_size(interface).await? {
                lowest = lowest.min(GsoLimit::new(bytes));
            }
        }
        Ok(lowest)
    }

    /// Returns the index of the first protected interface, which is used to send encrypted
    /// multicast. Errors: Returns a [`NetworkError`] if the interface no longer exists.
    pub async fn first_interface_index(&self) -> Result<u32, NetworkError> {
        match self.params.interfaces.first() {
            Some(interface) => self.kernel.interface_index(interface).await,
            None => Ok(0),
        }
    }

    /// Returns the indices of the protected interfaces, in configuration order.
    pub async fn interface_indices(&self) -> Result<Vec<u32>, NetworkError> {
        self.kernel.interface_indices(&self.params.interfaces).await
    }

    /// Returns the protected interfaces that lack multicast support and so cannot receive multicast
    /// rekeys.
    pub async fn interfaces_without_multicast(&self) -> Result<Vec<String>, NetworkError> {
        let mut without = Vec::new();
        for interface in &self.params.interfaces {
            if !self.kernel.supports_multicast(interface).await? {
                without.push(interface.clone());
            }
        }
        Ok(without)
    }

    /// Returns the source address for reaching `remote`. If `from` names an interface, selects one
    /// of its addresses. Otherwise, uses a route lookup.
    ///
    /// # Errors
    ///
    /// Returns a [`NetworkError`] if the interface is missing or has no suitable address, or if
    /// there is no route.
    pub async fn source_address_for(
        &self,
        remote: IpAddr,
        from: Option<&str>,
    ) -> Result<IpAddr, NetworkError> {
        let Some(interface) = from else {
            return self.kernel.source_address_for(remote, self.params.mark.value).await;
        };
        let known = self.kernel.interface_addresses(interface).await?;
        interface_address::select_source_address(&known, remote)
            .ok_or_else(|| NetworkError::NoAddress { interface: interface.to_owned(), remote })
    }

    /// Returns the addresses of the protected interfaces and whether the host forwards packets, as
    /// of the last routing update.
    pub fn uplinks(&self) -> Option<(UplinkAddresses, bool)> {
        let host = &self.applied_inputs.as_ref()?.host;
        Some((host.uplinks.clone(), !host.forwarding_families.is_empty()))
    }

    /// Reads [`Self::uplinks`] before the first routing update.
    pub async fn read_uplinks(
        &self,
        tun_index: u32,
    ) -> Result<(UplinkAddresses, bool), NetworkError> {
        let (host, _) = self.read_host_network(tun_index).await?;
        Ok((host.uplinks, !host.forwarding_families.is_empty()))
    }

    /// Checks that the host's own routes and routing rules do not conflict with getvpn's. Also
    /// checks that at least one protected interface has an address or a route. Both checks use the
    /// host's state as of the last routing update.
    pub fn check_host_routing(&self) -> Result<(), NetworkError> {
        let Some(RoutingInputs { host, plan, .. }) = &self.applied_inputs else {
            return Ok(());
        };
        if host.addresses.is_empty() && !host.has_protected_route {
            return Err(NetworkError::Unused(self.params.interfaces.join(", ")));
        }
        if let Some(destination) = host.looping_route {
            return Err(NetworkError::LoopingRoute(destination));
        }
        let mut rules = self.overriding_rules().iter();
        match rules.find(|rule| {
            plan.outbound_rules().any(|(protect, selector)| protect && rule.overlaps(selector))
        }) {
            Some(rule) => Err(NetworkError::OverridingRule {
                preference: rule.preference,
                destination: rule.destination,
                end: self.last_rule_preference(),
            }),
            None => Ok(()),
        }
    }

    /// Returns the host's rules that take packets to a protected interface before getvpn's rules
    /// see them, as of the last routing update. The redirect at the interface makes them harmless.
    pub(crate) fn overriding_rules(&self) -> &[HostRule] {
        let inputs = self.applied_inputs.as_ref();
        let inputs = inputs.filter(|it| it.host.redirect.is_none());
        inputs.map_or(&[], |it| &it.host.overriding_rules)
    }

    /// Finds the devices above the protected interfaces. From the next routing update on, those
    /// that inherit the protection count as protected interfaces.
    pub async fn protect_stacked_interfaces(&mut self) -> Result<StackedDevices, NetworkError> {
        let links = self.kernel.list_links().await?;
        let addressed = self.kernel.interfaces_with_addresses().await?;
        let stacked = StackedDevices::find(&links, &addressed, &self.configured_interfaces);
        let protected = [&self.configured_interfaces[..], &stacked.inheriting].concat();
        if self.params.interfaces != protected {
            (self.params.interfaces, self.applied_inputs) = (protected, None);
        }
        Ok(stacked)
    }
}
