//! The links to other clusters. Their networks count as members, like those behind a gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::feed::{LinkReport, LinkState, MigrationStep};
use ipnet::IpNet;

use super::MemberFeed;
use gm_core::ip::flow::address_to_u128;

/// Number of each link's probe targets that one member probes.
const PROBE_TARGETS_PER_MEMBER: usize = 2;

impl MemberFeed {
    /// Returns whether the networks or the step of a link have changed.
    pub(super) fn derive_links(&mut self) -> bool {
        let groups = self.roster_groups.iter().filter_map(|id| self.group_state(*id));
        // A pod outside its site's networks is a mistake, and must not send plaintext because of it.
        let takes_part = |link: &LinkState| {
            self.own_networks().iter().all(|network| link.scope.is_local(network.addr()))
        };
        let links = groups.flat_map(|state| &state.links).filter(|(_, link)| takes_part(link));
        let links = links.map(|(name, link)| (name.clone(), link.clone())).collect();
        let old_networks: Vec<_> = self.linked_networks().collect();
        self.links = links;
        !self.linked_networks().eq(old_networks)
    }

    pub(super) fn linked_networks(&self) -> impl Iterator<Item = (IpNet, MigrationStep)> {
        self.links
            .values()
            .flat_map(|link| link.scope.remote.iter().map(|network| (*network, link.step)))
    }

    pub fn has_links(&self) -> bool {
        !self.links.is_empty()
    }

    /// Returns the step of the link that leads to `address`.
    pub fn link_step(&self, address: IpAddr) -> Option<MigrationStep> {
        let link = self.links.values().find(|link| link.scope.is_remote(address))?;
        Some(link.step)
    }

    /// Sets the IDs of the links' groups whose keys the data path has.
    pub fn set_links_with_keys(&mut self, group_ids: BTreeSet<u32>) {
        self.links_with_keys = group_ids;
    }

    /// Returns this member's share of the links' probe targets.
    pub(super) fn sample_linked_members(&self) -> Vec<IpAddr> {
        let own: Vec<_> = self.settings.iter().flat_map(|settings| &settings.addresses).collect();
        let offset = own.first().map_or(0, |address| address_to_u128(**address) as u8);
        let mut sample = Vec::new();
        for link in self.links.values() {
            let reachable = link
                .probe_targets
                .iter()
                .filter(|target| own.iter().any(|address| address.is_ipv4() == target.is_ipv4()));
            let share = reachable.cycle().skip(offset.into());
            sample.extend(share.take(PROBE_TARGETS_PER_MEMBER));
        }
        sample
    }

    /// `applied` has the networks in the kernel.
    pub(super) fn report_links(
        &self,
        applied: &BTreeMap<IpNet, MigrationStep>,
    ) -> BTreeMap<String, LinkReport> {
        let report = |(name, link): (&String, &LinkState)| {
            let step = *applied.get(link.scope.remote.first()?)?;
            let has_keys = self.links_with_keys.contains(&link.group_id);
            Some((name.clone(), LinkReport::new(step, has_keys)))
        };
        self.links.iter().filter_map(report).collect()
    }
}
