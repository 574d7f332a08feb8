//! Finds settings with which a gateway or VM is ready, but does not do what its owner expects.

use std::net::IpAddr;

use crds::member_config::HostPreset;
use gm_core::member::host_presets::allows_routing_protocol;
use gm_firewall::Rules;

use crate::config::{Config, FailureMode};
use crate::kernel::network;

/// Warns if the member would not register after a boot, because it blocks the routing protocol
/// that finds its key servers. Requires a tokio runtime.
pub async fn check_route_dependency(config: &Config) -> Option<String> {
    if config.failure_mode == FailureMode::FailOpen
        || config.presets.contains(&HostPreset::RoutingProtocols)
        || allows_routing_protocol(&config.flows_allowed_before_registration())
    {
        return None;
    }
    let key_servers: Vec<_> = config.key_servers().iter().map(|it| it.ip()).collect();
    let daemon = network::find_routing_daemon(&key_servers, config.network.mark).await?;
    Some(format!(
        "the routes to the key servers come from {daemon}, but BGP, OSPF and RIP are blocked until this member has registered, so it may never register after a boot; add `RoutingProtocols` to `failClosed.presets` in the GroupMember, or to `presets` if you write gm.yaml by hand"
    ))
}

/// Warns if the member has its groups' rules, and none of them can match a packet of this host.
pub(crate) fn check_coverage(rules: &Rules) -> Option<String> {
    let plan = &rules.plan;
    let uplinks = &rules.firewall.uplinks;
    let own = uplinks.subnets.iter().map(|it| it.addr());
    let own: Vec<IpAddr> = own.chain(uplinks.lan_addresses.iter().copied()).collect();
    let is_covered = plan.protected_selectors().any(|rule| {
        rules.is_forwarding
            || rule.is_between_members()
            || rule.destination.start().is_multicast()
            || own.iter().any(|it| rule.source.contains(*it) || rule.destination.contains(*it))
    });
    (!is_covered && !plan.closed && !plan.exposed && !own.is_empty()).then(|| {
        "no Permit rule covers this host, so it encrypts nothing; add a rule for its address. `between: Members` covers only hosts that joined with `gm-sidecar join`".to_owned()
    })
}
