//! Links two clusters that have pair keys, enforced NetworkPolicies and equal pod names.

mod alone;
pub(crate) mod sites;
