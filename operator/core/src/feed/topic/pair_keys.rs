//! Gives each address one owner, and publishes that owner's public key.
//!
//! A node can report any address for its pods, through its agent or its kubelet. It may therefore
//! take an address only from another of its own pods.

use std::collections::{BTreeMap, BTreeSet};

use crds::feed::FeedState;
use crds::node_member::PodName;
use crds::pair_keys::{Owner, PeerKey};
use ipnet::IpNet;

use super::{MemberPodEntry, MembershipTopic};
use crate::objects::list_utils::join_truncated;

/// A change of trust that an administrator should see.
#[derive(Debug, PartialEq, Eq)]
pub enum KeyWarning {
    /// The member gets no pair keys for this network, because another one claims it.
    ClaimRefused(IpNet),
    /// The member has published another public key than before.
    Replaced,
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    /// Sequence number of the first update with keys.
    since: u64,
    owners: BTreeMap<IpNet, Owner>,
    /// UIDs of the members that claim what another member has, or may have.
    refused: BTreeSet<String>,
    unreported: Vec<(PodName, KeyWarning)>,
}

impl Keys {
    pub(super) fn is_refused(&self, uid: &str) -> bool {
        self.refused.contains(uid)
    }

    pub(super) fn warn_of_replaced_key(&mut self, member: Claim<'_>) {
        self.unreported.push((name_member(member), KeyWarning::Replaced));
    }
}

type Claim<'a> = (&'a String, &'a MemberPodEntry);

impl MembershipTopic {
    /// Publishes keys from now on. They stay, because members use pair keys for a while after the
    /// policy has changed.
    pub fn enable_pair_keys(&mut self) {
        let since = self.publisher.last_sequence() + 1;
        self.keys.get_or_insert_with(|| Keys { since, ..Keys::default() });
    }

    pub(super) fn add_keys(&mut self, items: &mut FeedState) {
        let Some(keys) = &mut self.keys else { return };
        // This runs for each update, so it avoids a map with an allocation for each address.
        let mut claims = Vec::with_capacity(self.pods.len());
        for claim @ (_, entry) in &self.pods {
            let addresses = entry.addresses.iter().copied().map(IpNet::from);
            let networks = addresses.chain(entry.networks.iter().copied());
            claims.extend(networks.map(|network| (network, claim)));
        }
        claims.sort_by_key(|(network, _)| *network);
        let published = self.publisher.published_state();
        let was_refused = std::mem::take(&mut keys.refused);
        let mut owners = Vec::with_capacity(claims.len());
        let mut peer_keys = Vec::with_capacity(claims.len());
        let mut candidates = Vec::new();
        for all in claims.chunk_by(|first, second| first.0 == second.0) {
            let network = all[0].0;
            let all = all.iter().map(|(_, claim)| *claim);
            // An administrator has declared the addresses of hosts.
            let is_for_hosts = items.hosts.keys().any(|it| it.contains(&network));
            candidates.clear();
            candidates.extend(all.clone().filter(|(_, entry)| {
                !is_for_hosts || (entry.is_host && entry.public_key.is_some())
            }));
            let winner = match candidates[..] {
                [only] => Some(only),
                _ => choose_owner(&candidates, keys.owners.get(&network)),
            };
            for (uid, entry) in all {
                let is_refused = entry.public_key.is_some()
                    && !winner.is_some_and(|(_, it)| may_replace(entry, it));
                if is_refused && keys.refused.insert(uid.clone()) && !was_refused.contains(uid) {
                    let warning = KeyWarning::ClaimRefused(network);
                    keys.unreported.push((name_member((uid, entry)), warning));
                }
            }
            let Some((uid, entry)) = winner else { continue };
            let owner = Owner(entry.owner);
            owners.push((network, owner));
            if let Some(key) = entry.public_key.map(|key| PeerKey { owner, key }) {
                peer_keys.push((network, key));
                if published.and_then(|it| it.keys.get(&network)) != Some(&key) {
                    self.changed.push((uid.clone(), true));
                }
            }
        }
        keys.owners = owners.into_iter().collect();
        items.keys = peer_keys.into_iter().collect();
    }

    /// Returns each warning once.
    pub fn take_key_warnings(&mut self) -> Vec<(PodName, KeyWarning)> {
        self.keys.iter_mut().flat_map(|it| it.unreported.drain(..)).collect()
    }

    /// Names the members that have published no key, or have not received those of the others.
    pub fn members_without_pair_keys(&self) -> Option<String> {
        let is_prepared = |uid, entry: &MemberPodEntry| {
            entry.public_key.is_some()
                && self.keys.as_ref().is_some_and(|it| {
                    !it.is_refused(uid) && entry.last_applied_sequence(&self.publisher) >= it.since
                })
        };
        let missing = self.pods.iter().filter(|(uid, it)| {
            !(it.addresses.is_empty()
                || it.is_terminating
                || it.is_released
                || is_prepared(uid, it))
        });
        join_truncated(
            missing
                .map(|(_, it)| format!("`{}/{}`", it.namespace, it.name))
                .collect::<BTreeSet<_>>(),
        )
    }
}

fn name_member((uid, entry): Claim<'_>) -> PodName {
    PodName { namespace: entry.namespace.clone(), name: entry.name.clone(), uid: uid.clone() }
}

fn may_replace(new: &MemberPodEntry, old: &MemberPodEntry) -> bool {
    if old.is_host { new.is_host && new.public_key == old.public_key } else { new.node == old.node }
}

/// Returns `None` if the claims conflict and none of them is known to be the first.
fn choose_owner<'a>(claims: &[Claim<'a>], current: Option<&Owner>) -> Option<Claim<'a>> {
    let current = claims.iter().find(|(_, entry)| Some(&Owner(entry.owner)) == current);
    let undisputed =
        claims.first().filter(|(_, first)| claims.iter().all(|(_, it)| may_replace(it, first)));
    let (_, holder) = current.or(undisputed)?;
    let allowed = claims.iter().copied().filter(|(_, it)| may_replace(it, holder));
    // A pod that has lost its sandbox can stay listed with its old address.
    allowed.max_by_key(|(uid, it)| (it.stream.is_some(), !it.is_terminating, it.claimed_at, *uid))
}
