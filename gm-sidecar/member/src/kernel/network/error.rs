//! Routing and interface errors.

use super::MAX_ROUTING_RULES;

/// Error changing routes or routing rules, or validating an interface.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("routing: cannot open a netlink socket")]
    Open(#[source] std::io::Error),
    #[error(
        "routing: the kernel refused to {action} for lack of privileges; run as root or with the \
         capability CAP_NET_ADMIN"
    )]
    Forbidden { action: String },
    #[error("routing: the kernel refused to {action}: {cause}")]
    Rejected { action: String, cause: String },
    #[error("interfaces: there is no interface `{0}`; specify an interface listed by `ip link`")]
    NoInterface(String),
    #[error(
        "interfaces: `{interface}` is an encrypted tunnel ({kind}), so packets would be encrypted \
         twice; specify the underlying interface instead"
    )]
    EncryptingTunnel {
        interface: String,
        /// Link type, as shown by `ip -details link`.
        kind: String,
    },
    #[error(
        "interfaces: cannot protect `{lower}`, because the upper device `{upper}` handles the IP \
         traffic; specify `{upper}` instead"
    )]
    Stacked { lower: String, upper: String },
    #[error(
        "interfaces: none of the configured interfaces ({0}) has an address or a route, so no \
         traffic is protected; specify the interface that reaches other members (see `ip route \
         get`)"
    )]
    Unused(String),
    #[error(
        "routing rule {preference} overrides getvpn's rules, so protected traffic to {destination} bypasses encryption and is dropped; give the rule a preference above {end}, or lower `network.rulePreference`"
    )]
    OverridingRule { preference: u32, destination: ipnet::IpNet, end: u32 },
    #[error(
        "the host's route to {0} wrongly uses getvpn's TUN device; recreate the route with an explicit `dev INTERFACE`"
    )]
    LoopingRoute(ipnet::IpNet),
    /// `localInterface` has no address of the key server's IP version.
    #[error(
        "localInterface: `{interface}` has no address of the same IP version as {remote}; add an \
         address or specify another interface"
    )]
    NoAddress {
        interface: String,
        /// The key server's address.
        remote: std::net::IpAddr,
    },
    #[error(
        "the device `{0}` was deleted while the member was running; restart the member to resume encryption"
    )]
    DeviceGone(String),
    #[error(
        "routing: the policy needs {0} routing rules, but the limit is {MAX_ROUTING_RULES}; aggregate the policy's networks into fewer prefixes"
    )]
    TooManyRules(usize),
}
