//! How a group works together with the policies that the network enforces.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(super) const POLICY_NAMES_RULE: (&str, &str) = (
    "self.all(policy, policy.matches('^[^/]+/[^/]+/[^/]+$'))",
    "must have the form NAMESPACE/RESOURCE/NAME",
);

const PROTOCOLS_RULE: (&str, &str) = (
    "self.all(protocol, protocol.matches('^(ICMP|ICMPv6|SCTP|ESP|AH|GRE|OSPF|PIM|IGMP|[1-9][0-9]?|1[0-9][0-9]|2[0-4][0-9]|25[0-5])$'))",
    "must be ICMP, ICMPv6, SCTP, ESP, AH, GRE, OSPF, PIM, IGMP or a number from '1' to '255'",
);

/// Settings for flow announcements.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct FlowAnnouncements {
    /// IP protocols that pass between all members, by name or by number as text. Only TCP and UDP
    /// can be announced, so members drop all other protocols, except ICMP errors about a flow.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(max = 6)))]
    #[x_kube(merge_strategy = ListMerge::Set, validation = PROTOCOLS_RULE)]
    pub allowed_protocols: Vec<String>,
}

/// What the `ipBlock` of a NetworkPolicy matches when members enforce it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum IpBlockMatching {
    /// Every address in the block, as with most network plugins.
    AllAddresses,
    /// No pod, as with Cilium.
    ExceptPods,
}
