//! Tests the conversion of custom resources into policies, Kubernetes objects, sidecars and
//! statuses.

mod bulk;
mod bypass_pods;
mod edges;
mod enforcement;
mod examples;
mod explain;
mod group;
mod group_status;
mod group_warnings;
mod host;
mod index;
mod injection;
mod key_servers;
mod leaving;
mod ledgers;
mod member;
mod member_certificate;
mod member_configuration;
mod member_status;
mod migration;
mod namespace;
mod network_policies;
mod pair_keys;
mod plugin_policies;
mod policy;
mod protection;
mod rollout;
mod roster;
mod services;
mod sharing;
mod verdict;
mod versions;
mod warnings;

mod support;
