//! Keeps other rules from bypassing pair keys.
//!
//! If a rule with pair keys matches and the peer has a key in that group, the rule wins over all
//! other rules that encrypt, in any group. While the keying changes, an SA has keys of both kinds.

use std::net::IpAddr;
use std::time::Instant;

use super::{InstalledDataPlane, InstalledSa};
use crate::ip::Family;
use crate::ip::flow::Flow;
use crate::sad::PeerTable;

/// A group index and an SA number.
type Association = (u16, u16);

impl InstalledDataPlane {
    fn keys_of(&self, id: Association) -> impl Iterator<Item = &InstalledSa> {
        self.by_spi.iter().filter(move |it| (it.group, it.association) == id)
    }

    pub(in crate::sad) fn pair_rules(
        &self,
        flow: &Flow,
        peer: IpAddr,
        peers: &PeerTable,
    ) -> impl Iterator<Item = Association> {
        let matches =
            (!self.pair_associations.is_empty()).then(|| self.access_list.all_matches(flow));
        matches.into_iter().flatten().filter(move |(group, number)| {
            self.pair_associations.contains(&(usize::from(*group), *number))
                && peers.find(self.group_id(*group), peer).is_some()
        })
    }

    /// Returns `false` before an SA has switched to pair keys, and after it has switched back.
    pub(in crate::sad) fn sends_with_pair_keys(
        &self,
        (group, number): Association,
        family: Family,
        now: Instant,
    ) -> bool {
        self.outbound_sa(group, number, family, now).is_none_or(|it| it.pairs.is_some())
    }

    /// Returns whether a unicast flow with `peer` is accepted only with pair keys.
    pub fn refuses_group_keys(&self, flow: &Flow, peer: IpAddr, peers: &PeerTable) -> bool {
        // The peer may not have a rule yet that is just being added, or no longer have it.
        let is_settled = |(group, number)| {
            let mut other_lists = self.transition_lists.iter().filter(|(it, _)| *it == group);
            other_lists.all(|(_, list)| list.all_matches(flow).any(|(_, it)| it == number))
        };
        self.pair_rules(flow, peer, peers)
            .any(|id| is_settled(id) && self.keys_of(id).all(|it| it.pairs.is_some()))
    }

    /// Returns whether any current, previous or upcoming rule assigns `flow` to `sa`.
    pub(in crate::sad) fn has_rule_for(&self, flow: &Flow, sa: &InstalledSa) -> bool {
        let other_lists = self
            .transition_lists
            .iter()
            .flat_map(|(group, list)| list.all_matches(flow).map(|(_, number)| (*group, number)));
        self.access_list
            .all_matches(flow)
            .chain(other_lists)
            .any(|it| it == (sa.group, sa.association))
    }
}
