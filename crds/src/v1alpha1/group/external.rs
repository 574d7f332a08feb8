//! Key servers that the operator does not run.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::super::field::{int, only_when};
pub use crate::member_config::KeyProtocol;

/// Where members register when the group's key servers are not the operator's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    // C63
    validation = Rule::new("self.protocol == 'GDOI' || has(self.hostnames)")
        .message("`hostnames` must be set when `protocol` is 'G-IKEv2'").field_path(".hostnames"),
    validation = Rule::new("self.protocol != 'GDOI' || !has(self.hostnames) || self.hostnames.all(name, !name.startsWith('*.'))")
        .message("names must be exact when `protocol` is 'GDOI'").field_path(".hostnames"),
    validation = only_when("groupAddress", "protocol", "GDOI"),
)]
pub struct ExternalKeyServers {
    /// What they speak: `G-IKEv2` or `GDOI`. Members never try the other one.
    #[serde(default)]
    pub protocol: KeyProtocol,
    /// Their IP addresses, in the order in which members try them.
    #[schemars(length(min = 1, max = 8), inner(length(min = 1, max = 45)))]
    #[x_kube(
        merge_strategy = ListMerge::Atomic,
        validation = ("self.all(address, isIP(address))", "must be IP addresses, for example '192.0.2.10'"),
    )]
    pub addresses: Vec<String>,
    /// Their UDP port for registration.
    #[serde(default = "int::<848>")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: i32,
    /// Domain names by which they identify themselves. Required for G-IKEv2, where a leading `*.` stands for any host below. With
    /// GDOI they may go by their addresses instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 8), inner(length(min = 1, max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub hostnames: Vec<String>,
    /// With GDOI: the IPv4 address that names the group, where they know it by no number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 15))]
    #[x_kube(validation = ("isIP(self) && ip(self).family() == 4", "must be an IPv4 address"))]
    pub group_address: Option<String>,
}
