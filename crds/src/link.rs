//! What members know about the links to other clusters (ADR 32).

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// HTTP header that a member adds to its requests if it applies
/// [`FeedState::links`](crate::feed::FeedState::links) and [`Scope`].
pub const SUPPORTS_LINKS: &str = "getvpn-supports-links";

/// The networks at both ends of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Scope {
    /// The networks of the member's own site.
    #[cfg_attr(feature = "resources", schemars(with = "Vec<String>"))]
    pub local: Vec<IpNet>,
    /// The networks of the other site. They must not overlap with `local`.
    #[cfg_attr(feature = "resources", schemars(with = "Vec<String>"))]
    pub remote: Vec<IpNet>,
}

impl Scope {
    /// Returns whether `address` belongs to the member's own site.
    pub fn is_local(&self, address: IpAddr) -> bool {
        self.local.iter().any(|network| network.contains(&address))
    }

    /// Returns whether `address` belongs to the other site.
    pub fn is_remote(&self, address: IpAddr) -> bool {
        self.remote.iter().any(|network| network.contains(&address))
    }
}

constructors! {
    Scope(local: Vec<IpNet>, remote: Vec<IpNet>) {}
}

/// Returns two networks, one of each list, that have an address in common.
pub fn find_overlap(first: &[IpNet], second: &[IpNet]) -> Option<(IpNet, IpNet)> {
    let mut pairs = first.iter().flat_map(|one| second.iter().map(move |other| (*one, *other)));
    pairs.find(|(one, other)| one.contains(other) || other.contains(one))
}
