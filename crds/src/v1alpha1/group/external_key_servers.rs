//! External key servers, which the operator does not manage.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::super::common_fields::{allow_field_only_if, default_i32};
pub use crate::member_config::KeyProtocol;

/// Connection settings for key servers that the operator does not manage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.protocol == 'GDOI' || has(self.hostnames)")
        .message("`hostnames` must be set when `protocol` is 'G-IKEv2'").field_path(".hostnames"),
    validation = Rule::new("self.protocol != 'GDOI' || !has(self.hostnames) || self.hostnames.all(name, !name.startsWith('*.'))")
        .message("names must be exact when `protocol` is 'GDOI'").field_path(".hostnames"),
    validation = allow_field_only_if("groupAddress", "protocol", "GDOI"),
)]
pub struct ExternalKeyServers {
    /// Protocol of the key servers: `G-IKEv2` or `GDOI`. Members never fall back to the other
    /// protocol.
    #[serde(default)]
    pub protocol: KeyProtocol,
    /// IP addresses of the key servers, in the order in which members try them.
    #[schemars(length(min = 1, max = 8), inner(length(min = 1, max = 45)))]
    #[x_kube(
        merge_strategy = ListMerge::Atomic,
        validation = ("self.all(address, isIP(address))", "must be IP addresses, for example '192.0.2.10'"),
    )]
    pub addresses: Vec<String>,
    /// UDP port on which the key servers accept registrations.
    #[serde(default = "default_i32::<848>")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: i32,
    /// FQDN identities of the key servers. Required for G-IKEv2, where a leading `*.` matches any
    /// subdomain. With GDOI, key servers may use their addresses as identities instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 8), inner(length(min = 1, max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub hostnames: Vec<String>,
    /// IPv4 address that identifies the group (GDOI only). Set it if the key servers identify
    /// groups by address instead of by number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 15))]
    #[x_kube(validation = ("isIP(self) && ip(self).family() == 4", "must be an IPv4 address"))]
    pub group_address: Option<String>,
}

constructors! {
    ExternalKeyServers(addresses: Vec<String>) {
        protocol, port: default_i32::<848>(), hostnames, group_address,
    }
}
