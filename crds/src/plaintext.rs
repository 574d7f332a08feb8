//! The limit on the plaintext that a pod sends. The operator sets it, and the pod's member enforces
//! it.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::member_config::FlowEntry;

/// Where a pod may open connections without encryption. The stricter value is the greater one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum OutgoingPlaintext {
    /// To everything that is not a member.
    #[default]
    Allow,
    /// To public addresses, and under a preset or a listed exception.
    AllowPublic,
    /// Only under a preset or a listed exception.
    Deny,
}

/// A pod's limit, in its [`SubscriptionSettings`](crate::feed::SubscriptionSettings).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct PlaintextLimit {
    /// The limit that the member's firewall applies.
    pub enforced: OutgoingPlaintext,
    /// The limit that the user asks for. The member reports the flows that it would drop.
    pub desired: OutgoingPlaintext,
    /// The networks in which addresses can be public. An IP family is missing if its pod networks
    /// are unknown.
    pub public_networks: Vec<IpNet>,
    /// The parts of `public_networks` that are reserved, or belong to this cluster or a linked one.
    pub internal_networks: Vec<IpNet>,
    /// Flows that may be plaintext while their peer does not encrypt. Unlike a `bypass`, they do
    /// not prevent encryption.
    pub exceptions: Vec<FlowEntry>,
}

impl PlaintextLimit {
    /// Returns whether the networks make `address` public. The feed lists further addresses that
    /// are not.
    pub fn may_be_public(&self, address: IpAddr) -> bool {
        let contains = |network: &IpNet| network.contains(&address);
        self.public_networks.iter().any(contains) && !self.internal_networks.iter().any(contains)
    }
}
