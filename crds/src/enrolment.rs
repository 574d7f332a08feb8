//! Requests and responses of the enrolment endpoint (JSON over HTTP/1.1 over TLS).
//!
//! Every request carries `Authorization: Bearer TOKEN`, the pod's projected service-account token
//! for [`crate::pod::TOKEN_AUDIENCE`]. A rejected request gets a 4xx response with a
//! [`RejectionBody`].

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// `POST` [`EnrolRequest`]; returns [`EnrolResponse`].
pub const ENROL: &str = "/v1/enrol";

/// Path of the long-poll endpoint for configuration changes. Members `POST` a [`WatchRequest`].
///
/// The operator returns a [`WatchResponse`] as soon as the member's configuration is out of date.
/// If nothing changes within [`WatchRequest::wait_seconds`], it returns status 204. Each request
/// carries the member's status, so the operator also responds early if it needs a fresh status.
///
/// A member uses this path only while it cannot send a [`crate::feed::Request::Watch`].
pub const WATCH: &str = "/v1/watch";

/// Header of enrol and watch requests that lists the pod's gateway (next-hop) addresses, separated
/// by commas. On many networks, kubelet probes come from these addresses.
///
/// The list is sent as a header because some operator versions reject unknown body fields.
pub const NEXT_HOPS: &str = "getvpn-next-hops";

/// HTTP header that a member adds to enrol and watch requests if it supports
/// [`crate::member_config::network_policies`]. Other members reject a configuration that contains
/// network policies, so the operator must not send them one.
pub const ENFORCES_NETWORK_POLICIES: &str = "getvpn-enforces-network-policies";

/// The [`GroupReport::reason`] of a sidecar that was released, and so encrypts nothing.
pub const RELEASED_REASON: &str = "Released";

/// Maximum duration of a watch request, in seconds.
pub const MAX_WAIT_SECONDS: u32 = 300;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `MAX_WAIT_SECONDS`")]
pub const MOST_WAIT_SECONDS: u32 = MAX_WAIT_SECONDS;

/// A member's request for certificates and configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EnrolRequest {
    /// Version of the member binary.
    pub version: String,
    /// PKCS#10 certificate request, in PEM. Its only subject alternative name is the DNS name from
    /// [`crate::pod::identity`]. The private key never leaves the pod.
    pub certificate_request: String,
    /// IDs of the groups that the member already belongs to.
    #[serde(default, rename = "groupIDs", skip_serializing_if = "Vec::is_empty")]
    pub group_ids: Vec<u32>,
}

/// The configuration and certificates that a member needs to join its groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnrolResponse {
    /// The member's configuration and its revision, in the same format as a watch response.
    #[serde(flatten)]
    pub configured: WatchResponse,
    /// One certificate for each group that authenticates by certificate.
    pub certificates: Vec<GroupCertificate>,
    /// Seconds after which the member should enrol again to renew its certificates.
    pub renew_after_seconds: u64,
    /// Fingerprints of the CAs that the member should now trust for the enrolment endpoint. Uses
    /// the format of [`crate::pod::OPERATOR_CA_FINGERPRINTS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorities: Vec<String>,
    /// The certificates of those CAs, in PEM. Only hosts get them, because pods mount a ConfigMap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_bundle: Option<String>,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `EnrolResponse`")]
pub type EnrolAnswer = EnrolResponse;

/// A certificate for one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupCertificate {
    /// Name of the GetVpnGroup.
    pub group: String,
    /// The member's certificate, then intermediates, in PEM.
    pub chain: String,
    /// CA bundle for verifying key server certificates, in PEM.
    pub trust: String,
}

/// A member's long-poll request for configuration changes, including its status report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct WatchRequest {
    /// Revision of the member's current configuration.
    pub revision: String,
    /// Maximum time to wait for a configuration change, in seconds: 1 to [`MAX_WAIT_SECONDS`].
    pub wait_seconds: u32,
    /// State of the member.
    pub report: MemberReport,
}

/// A member's configuration and its revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WatchResponse {
    /// Revision of this configuration. Equal configurations have equal revisions.
    pub revision: String,
    /// The member's configuration file as JSON. The paths `GROUP/chain.pem`, `GROUP/trust.pem` and
    /// `member.key` are relative to the member's state directory. Pre-shared keys come from a
    /// mounted volume instead.
    pub configuration: serde_json::Value,
    /// An opaque identifier for each group. The identifier changes when the group is deleted and
    /// recreated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<GroupOrigin>,
    /// Settings for subscribing to the operator's stream of member addresses and Services. If they
    /// are present, `configuration` omits the Services. Absent if the member does not support the
    /// stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feed: Option<SubscriptionSettings>,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `WatchResponse`")]
pub type WatchAnswer = WatchResponse;

impl WatchResponse {
    /// Returns whether this configuration has the given revision.
    ///
    /// A revision has the form `A.B`. `A` identifies the `configuration` field, and `B` identifies
    /// the `origins` field. Older operators sent just `A`, so that form also matches.
    #[must_use]
    pub fn matches_revision(&self, revision: &str) -> bool {
        let document = self.revision.split_once('.').map(|(document, _)| document);
        self.revision == revision || document == Some(revision)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `matches_revision`")]
    pub fn is_of(&self, revision: &str) -> bool {
        self.matches_revision(revision)
    }
}

/// A member's subscription settings: which groups to subscribe to, and where the pod runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SubscriptionSettings {
    /// The pod's groups.
    pub groups: Vec<SubscribedGroup>,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's addresses.
    pub addresses: Vec<IpAddr>,
    /// The name of the pod's node.
    pub node: String,
    /// The topology zone of the pod's node.
    pub zone: Option<String>,
    /// Service addresses for which the node performs DNAT instead of the member.
    ///
    /// A member normally applies DNAT to Service traffic inside the pod, before encrypting it. If a
    /// Service has an endpoint in the group, the member does so even if the address is listed here
    /// (see [`Frontend::optional`](crate::feed::Frontend::optional)).
    pub left_to_node: Vec<IpAddr>,
    /// Whether encryption is being turned on or off for the running pod. Meanwhile, the member
    /// probes its peers and reports to the operator every second.
    pub is_migrating: bool,
    /// Whether the pod rejects connections from non-members.
    pub denies_outsiders: bool,
    /// Present if the pod's outgoing plaintext is limited, or is about to be.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plaintext_limit: Option<crate::plaintext::PlaintextLimit>,
    /// Present if the member is a gateway or VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<crate::host::HostSettings>,
    /// Present if the member's group uses flow announcements.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub announcements: Option<crate::announcements::AnnouncementSettings>,
}

/// A group that a pod belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscribedGroup {
    /// The group ID.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// `NAMESPACE/NAME` of the GetVpnGroup.
    pub name: String,
}

/// An identifier that distinguishes a recreated group from its predecessor. A recreated group has
/// the same group ID, but new keys and possibly new CAs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupOrigin {
    /// The group ID.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// Opaque identifier that changes when the group is recreated.
    pub origin: String,
}

/// Status that a member reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MemberReport {
    /// Version of the member binary.
    pub version: String,
    /// Whether the firewall is blocking traffic because the member has no keys.
    pub fail_closed_active: bool,
    /// Whether the member can enforce NetworkPolicies on the inner packets of encrypted traffic.
    pub enforces_network_policies: bool,
    /// Whether its kernel has the rules that do so.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub applies_network_policies: bool,
    /// Protected interfaces that do not support multicast.
    pub without_multicast: Vec<String>,
    /// The member's status in each of its groups.
    pub groups: Vec<GroupReport>,
    /// The cause, if the pod's own routes or firewall cut it off from other members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut_off: Option<String>,
    /// What the agent has found out about the node, if a node agent runs the member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_limitations: Vec<NodeLimitation>,
    /// The step of flow announcements that the member has taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub announcements: Option<crate::announcements::AnnouncementStep>,
}

/// A property of a node that weakens its members without stopping them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum NodeLimitation {
    /// A reboot clears the CNI configuration directory, so pods can start before the agent.
    VolatileCniDirectory,
    /// The kernel has no egress hook in nftables, so `NET_RAW` can bypass a member.
    NoEgressHook,
    /// The kernel cannot list sockets or conntrack entries, which a migration needs.
    NoConnectionListing,
    /// A limitation that only a later release knows.
    #[serde(other)]
    Unknown,
}

impl MemberReport {
    /// Maximum length of a string in a report, in characters.
    const MAX_STRING_LEN: usize = 64;
    /// Maximum length of [`Self::cut_off`], in characters.
    const MAX_CAUSE_LEN: usize = 256;
    /// Maximum length of a list in a report.
    const MAX_LIST_LEN: usize = 64;

    /// Returns the IDs of the reported groups.
    #[must_use]
    pub fn group_ids(&self) -> Vec<u32> {
        self.groups.iter().map(|group| group.group_id).collect()
    }

    /// Truncates oversized strings and lists, so that the report fits in a Kubernetes resource's
    /// status.
    ///
    /// The report is untrusted input: it comes from a sidecar that the pod's owner controls.
    #[must_use]
    pub fn within_limits(mut self) -> Self {
        let truncate = |text: &mut String, max| {
            if let Some((end, _)) = text.char_indices().nth(max) {
                text.truncate(end);
            }
        };
        let shorten = |text: &mut String| truncate(text, Self::MAX_STRING_LEN);
        if let Some(cause) = &mut self.cut_off {
            truncate(cause, Self::MAX_CAUSE_LEN);
        }
        shorten(&mut self.version);
        self.without_multicast.truncate(Self::MAX_LIST_LEN);
        self.without_multicast.iter_mut().for_each(shorten);
        self.node_limitations.truncate(Self::MAX_LIST_LEN);
        self.groups.truncate(Self::MAX_LIST_LEN);
        let reasons = self.groups.iter_mut().map(|group| &mut group.reason);
        reasons.for_each(shorten);
        self
    }
}

/// State of a member in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GroupReport {
    /// The group ID.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// Whether the member holds currently valid keys.
    pub registered: bool,
    /// CamelCase reason why the member is not registered; empty if it is registered.
    pub reason: String,
    /// Whether the member sends the group's traffic in plaintext. In fail-open mode, a member does
    /// so until its first registration.
    pub exposed: bool,
}

/// Response body for a rejected request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RejectionBody {
    /// Reason for the rejection, in CamelCase. Also used as a metric label and as the reason of a
    /// Kubernetes Event.
    pub reason: String,
    /// Human-readable cause and remedy.
    pub message: String,
}

constructors! {
    EnrolRequest(version: impl Into<String>, certificate_request: impl Into<String>) { group_ids }
    EnrolResponse(
        configured: WatchResponse, certificates: Vec<GroupCertificate>, renew_after_seconds: u64,
    ) { authorities, ca_bundle }
    GroupCertificate(
        group: impl Into<String>, chain: impl Into<String>, trust: impl Into<String>,
    ) {}
    WatchRequest(revision: impl Into<String>, wait_seconds: u32, report: MemberReport) {}
    WatchResponse(revision: impl Into<String>, configuration: serde_json::Value) { origins, feed }
    SubscribedGroup(group_id: u32, name: impl Into<String>) {}
    GroupOrigin(group_id: u32, origin: impl Into<String>) {}
    RejectionBody(reason: impl Into<String>, message: impl Into<String>) {}
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `RejectionBody`")]
pub type Refusal = RejectionBody;
