//! How a gateway or VM joins a group (ADR 24).
//!
//! The operator serves hosts on a port of their own, with the paths of [`crate::enrolment`] and
//! [`crate::feed`]. A host generates its own bearer token, `NAMESPACE/NAME/TOKEN_ID/SECRET`, and
//! binds it to its GroupMember with a [`JoinRequest`].

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// `POST` [`JoinRequest`]; returns [`JoinResponse`]. The host that is bound may repeat the request.
pub const JOIN: &str = "/v1/join";

/// Name of the Service in the operator's namespace that hosts connect to.
pub const SERVICE: &str = "getvpn-external";

/// The value of `name` in the configuration of every host that has joined.
pub const MEMBER_NAME: &str = "host";

/// Rejection reason for a host whose GroupMember is deleted.
pub const REMOVED_REASON: &str = "HostRemoved";

/// HTTP header that a member adds to its requests if it applies
/// [`FeedState::hosts`](crate::feed::FeedState::hosts).
pub const SUPPORTS_HOSTS: &str = "getvpn-supports-hosts";

/// HTTP header with the bearer token that is to replace the request's. The operator accepts only
/// that token from then on, and repeats the header's name in a successful response to
/// [`ENROL`](crate::enrolment::ENROL). Older operators ignore it.
pub const NEXT_TOKEN: &str = "getvpn-next-token";

/// HTTP header of a refusal, with the start of the hash of the bearer token that the operator
/// expects. After a restore of the cluster, that is one of the host's earlier tokens.
pub const EXPECTED_TOKEN: &str = "getvpn-expected-token";

/// What `kubectl getvpn member add` prints and `gm-sidecar join` reads, as JSON.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinToken {
    /// The host that the token is for.
    pub host: HostName,
    /// The host's own addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether the GroupMember also has networks behind the host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_gateway: bool,
    /// The GroupMember's `spec.interfaces`.
    pub interfaces: Vec<String>,
    /// The operator's addresses. A host tries them in order.
    pub operator: Vec<SocketAddr>,
    /// The name in the operator's certificate.
    pub server_name: String,
    /// The operator's CA certificate, in PEM.
    pub ca_bundle: String,
    /// 256 random bits in hexadecimal. The GroupMember has their hash.
    pub secret: String,
}

/// A GroupMember, and the token with which its host joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostName {
    /// Namespace of the GroupMember.
    pub namespace: String,
    /// Name of the GroupMember.
    pub name: String,
    /// The first eight digits of the token's hash.
    pub token_id: String,
}

impl HostName {
    /// Returns the name that takes the place of a pod's in [`crate::pod::identity`]. Each token has
    /// its own, so that an eviction does not affect the next host with the same name.
    pub fn unique_name(&self) -> String {
        format!("{}.{}", self.name, self.token_id)
    }

    /// Returns the host's IKE identity (ID_FQDN).
    pub fn identity(&self) -> String {
        crate::pod::identity(&self.unique_name(), &self.namespace)
    }

    /// Returns the bearer token with which the host authenticates.
    pub fn to_bearer_token(&self, secret: &str) -> String {
        format!("{}/{}/{}/{secret}", self.namespace, self.name, self.token_id)
    }

    /// Returns the host that a bearer token claims to belong to.
    pub fn from_bearer_token(token: &str) -> Option<Self> {
        let mut parts = token.rsplit_once('/')?.0.splitn(3, '/').map(str::to_owned);
        Some(Self { namespace: parts.next()?, name: parts.next()?, token_id: parts.next()? })
    }
}

/// A request to accept the caller's bearer token from now on.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    /// [`JoinToken::secret`].
    pub secret: String,
}

constructors! {
    JoinToken(
        host: HostName, addresses: Vec<IpAddr>, interfaces: Vec<String>, operator: Vec<SocketAddr>,
        server_name: impl Into<String>, ca_bundle: impl Into<String>, secret: impl Into<String>,
    ) { is_gateway }
    HostName(namespace: impl Into<String>, name: impl Into<String>, token_id: impl Into<String>) {}
    JoinRequest(secret: impl Into<String>) {}
}

/// The `Ready` condition of the host's GroupMember.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    /// Whether the host has keys and has completed its migration.
    pub ready: bool,
    /// The condition's message.
    pub message: String,
}

/// The feed settings that only hosts have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HostSettings {
    /// The host's addresses, and the networks behind it.
    pub addresses: Vec<IpNet>,
    /// The networks in which any address may be a member's while the feed is stale.
    pub pod_networks: Vec<IpNet>,
    /// The host renews its certificate when this lifetime changes.
    pub certificate_seconds: i32,
}

/// Returns the address of a `/32` or `/128`, and `None` for a larger network.
pub fn single_address(network: &IpNet) -> Option<IpAddr> {
    (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
}
