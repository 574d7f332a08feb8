//! The configured list of key servers and this node's own details. Both can be reloaded at runtime.

use std::collections::BTreeSet;

use super::membership_changes::MAX_KEY_SERVERS;
use crate::raft_types::KeyServerNode;

/// A key server listed in `cooperative.initialMembers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub name: String,
    /// `host:port` of the key server's Raft listener.
    pub address: String,
    /// Leadership priority, from 1 to 100.
    pub priority: u8,
}

/// The key servers according to the current configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfiguredKeyServers {
    /// Node information that this key server advertises to its peers.
    pub local_node: KeyServerNode,
    /// Key servers that bootstrap the cluster, in configuration order.
    pub initial_members: Vec<InitialMember>,
}

impl ConfiguredKeyServers {
    /// Returns the name of the key server that bootstraps the cluster, or an empty string if no key
    /// server is configured.
    pub fn bootstrap_node_name(&self) -> &str {
        self.initial_members.first().map_or("", |member| member.name.as_str())
    }

    /// Returns whether `name` is a configured key server.
    pub fn contains(&self, name: &str) -> bool {
        self.initial_members.iter().any(|member| member.name == name)
    }

    /// Returns whether a key server with this name and Raft address may join the cluster.
    ///
    /// Key servers listed in the configuration may join. So may unlisted pods of this node's
    /// StatefulSet, because a scale-up starts new pods before every key server has reloaded its
    /// configuration.
    pub fn allows_peer(&self, name: &str, address: &str) -> bool {
        self.contains(name)
            || name == self.local_node.name
            || self.is_in_same_stateful_set(name, address)
    }

    /// Returns whether a peer's advertised address is acceptable for its claimed name.
    ///
    /// A configured key server must use its configured address. This prevents other peers from
    /// impersonating a key server that is down.
    pub(super) fn allows_address(&self, name: &str, address: &str) -> bool {
        let named = |member: &InitialMember| member.name == name && member.address == address;
        self.initial_members.iter().any(named)
            || (!self.contains(name) && self.is_in_same_stateful_set(name, address))
    }

    /// Returns whether a peer is a pod of this node's StatefulSet, based on the peer's name and
    /// address.
    ///
    /// For example, `wan-ks-0` accepts the name `wan-ks-3` with the address `wan-ks-3.DOMAIN:PORT`.
    /// Only the StatefulSet's pods can have such a DNS name.
    fn is_in_same_stateful_set(&self, name: &str, address: &str) -> bool {
        let set = |name: &str| {
            let (set, ordinal) = name.rsplit_once('-')?;
            let number: usize = ordinal.parse().ok()?;
            (number < MAX_KEY_SERVERS && number.to_string() == ordinal).then(|| set.to_owned())
        };
        let suffix = self.local_node.raft_address.strip_prefix(&self.local_node.name);
        let suffix = suffix.filter(|suffix| suffix.starts_with('.'));
        set(name).is_some()
            && set(name) == set(&self.local_node.name)
            && suffix.is_some_and(|suffix| address.strip_prefix(name) == Some(suffix))
    }

    /// Returns the configured key servers, excluding this node.
    pub fn peers(&self) -> impl Iterator<Item = &InitialMember> {
        self.initial_members.iter().filter(|member| member.name != self.local_node.name)
    }

    /// Returns the Raft addresses of the configured key servers, excluding this node.
    pub(super) fn peer_addresses(&self) -> BTreeSet<String> {
        self.peers().map(|member| member.address.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roster(name: &str, address: &str) -> ConfiguredKeyServers {
        let member = |name: &str, address: &str| InitialMember {
            name: name.to_owned(),
            address: address.to_owned(),
            priority: 100,
        };
        ConfiguredKeyServers {
            local_node: KeyServerNode {
                name: name.to_owned(),
                raft_address: address.to_owned(),
                ..KeyServerNode::default()
            },
            initial_members: vec![member(name, address), member("other", "192.0.2.7:9443")],
        }
    }

    #[test]
    fn allows_only_configured_peers_and_sibling_replicas() {
        let set = roster("wan-ks-0", "wan-ks-0.wan-ks.shop.svc:9443");
        let at = |name: &str| format!("{name}.wan-ks.shop.svc:9443");
        for name in ["wan-ks-0", "wan-ks-1", "wan-ks-7", "other"] {
            assert!(set.allows_peer(name, &at(name)), "{name}");
        }
        for name in ["wan-ks-8", "wan-ks-01", "wan-ks-+1", "wan-ks", "foreign_peer", "lan-ks-1", ""]
        {
            assert!(!set.allows_peer(name, &at(name)), "{name}");
        }
        for address in [
            "foreign_peer.wan-ks.shop.svc:9443",
            "wan-ks-3.wan-ks.other.svc:9443",
            "wan-ks-3.wan-ks.shop.svc:9444",
            "192.0.2.8:9443",
        ] {
            assert!(!set.allows_peer("wan-ks-3", address), "{address}");
        }
        assert!(set.allows_address("wan-ks-3", &at("wan-ks-3")));
        assert!(set.allows_address("other", "192.0.2.7:9443"));
        assert!(
            !set.allows_address("other", "192.0.2.8:9443"),
            "a configured peer must use its configured address"
        );
        // Outside a StatefulSet, only explicitly listed key servers are allowed.
        let alone = roster("ks-0", "192.0.2.1:9443");
        assert!(!alone.allows_peer("ks-1", "192.0.2.2:9443"));
        assert!(alone.allows_peer("other", "192.0.2.7:9443"));
    }
}
