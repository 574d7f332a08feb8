//! Requests and answers of the enrolment endpoint, JSON over HTTP/1.1 over TLS.
//!
//! Every request carries `Authorization: Bearer TOKEN`, the pod's projected service-account token for
//! [`crate::pod::TOKEN_AUDIENCE`]. A refusal is a 4xx answer with a [`Refusal`] body.

use serde::{Deserialize, Serialize};

/// `POST` [`EnrolRequest`], answered by [`EnrolAnswer`].
pub const ENROL: &str = "/v1/enrol";

/// `POST` [`WatchRequest`], answered by [`WatchAnswer`] once the configuration differs from the one the member has, or
/// by status 204 after [`WatchRequest::wait_seconds`], or sooner when the operator wants to hear of the member again.
pub const WATCH: &str = "/v1/watch";

/// Header of both requests with the next hops of the pod's routes, separated by commas: many a network lets the kubelet's
/// probes come from there. It is no field, since there are operators that refuse fields they do not know.
pub const NEXT_HOPS: &str = "getvpn-next-hops";

/// Header of both requests of a member that enforces [`crate::member_config::network_policies`]. Others refuse a configuration with that field.
pub const ENFORCES_NETWORK_POLICIES: &str = "getvpn-enforces-network-policies";

/// Longest time a watch may wait, in seconds.
pub const MOST_WAIT_SECONDS: u32 = 300;

/// A member asks for certificates and its configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EnrolRequest {
    /// Version of the member's program.
    pub version: String,
    /// PKCS#10 request in PEM for a key that never leaves the pod. Its one subject alternative name is the DNS name
    /// [`crate::pod::identity`].
    pub certificate_request: String,
    /// Numbers of the groups that the member has already.
    #[serde(default, rename = "groupIDs", skip_serializing_if = "Vec::is_empty")]
    pub group_ids: Vec<u32>,
}

/// What a member needs to take part in its groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnrolAnswer {
    /// The configuration.
    #[serde(flatten)]
    pub configured: WatchAnswer,
    /// One certificate for each group that authenticates by certificate.
    pub certificates: Vec<GroupCertificate>,
    /// Seconds after which the member should enrol again to renew its certificates.
    pub renew_after_seconds: u64,
    /// Authorities that may issue the endpoint's certificate from now on, as in [`crate::pod::OPERATOR_AUTHORITIES`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorities: Vec<String>,
}

/// A certificate for one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupCertificate {
    /// Name of the GetVpnGroup.
    pub group: String,
    /// The member's certificate, then intermediates, in PEM.
    pub chain: String,
    /// Authorities that may have issued a key server's certificate, in PEM.
    pub trust: String,
}

/// A member waits for a change of its configuration, and says how it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct WatchRequest {
    /// Revision of the configuration the member has.
    pub revision: String,
    /// How long to wait for another one; 1 to [`MOST_WAIT_SECONDS`].
    pub wait_seconds: u32,
    /// State of the member.
    pub report: MemberReport,
}

/// A configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WatchAnswer {
    /// Names this configuration; equal configurations have equal names.
    pub revision: String,
    /// The configuration file of a group member as a document. Names of credential files are relative to the
    /// member's state directory: `GROUP/chain.pem`, `GROUP/trust.pem` and `member.key`; pre-shared keys are mounted.
    pub configuration: serde_json::Value,
    /// Where each group began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<GroupOrigin>,
    /// Set for members that support the feed. Their configuration has no Services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feed: Option<crate::feed::Settings>,
}

impl WatchAnswer {
    /// Whether this is the configuration of that revision. A revision is the name of the document, and after a dot that of the
    /// origins; operators before those gave the document's name alone.
    #[must_use]
    pub fn is_of(&self, revision: &str) -> bool {
        let document = self.revision.split_once('.').map(|(document, _)| document);
        self.revision == revision || document == Some(revision)
    }
}

/// Where a group began. A group that was deleted and made again has the same number, but other keys, and may have other
/// authorities.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupOrigin {
    /// Number of the group.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// Names its beginning.
    pub origin: String,
}

/// State of a member as it sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MemberReport {
    /// Version of the program.
    pub version: String,
    /// Whether firewall rules hold back traffic because there are no keys.
    pub fail_closed_active: bool,
    /// Whether it can enforce NetworkPolicies inside of encrypted packets.
    pub enforces_network_policies: bool,
    /// Protected interfaces that carry no multicast.
    pub without_multicast: Vec<String>,
    /// Each group.
    pub groups: Vec<GroupReport>,
}

impl MemberReport {
    /// Longest text in a report, in characters.
    const LONGEST: usize = 64;
    /// Most entries of a list in it.
    const MOST: usize = 64;

    /// Numbers of its groups.
    #[must_use]
    pub fn group_ids(&self) -> Vec<u32> {
        self.groups.iter().map(|group| group.group_id).collect()
    }

    /// The report as far as it can be honest. A pod's owner decides what its sidecar says, and the operator writes it into the
    /// status of objects, which has limits.
    #[must_use]
    pub fn within_limits(mut self) -> Self {
        let shorten = |text: &mut String| {
            if let Some((end, _)) = text.char_indices().nth(Self::LONGEST) {
                text.truncate(end);
            }
        };
        shorten(&mut self.version);
        self.without_multicast.truncate(Self::MOST);
        self.without_multicast.iter_mut().for_each(shorten);
        self.groups.truncate(Self::MOST);
        let reasons = self.groups.iter_mut().map(|group| &mut group.reason);
        reasons.for_each(shorten);
        self
    }
}

/// State of a member in one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GroupReport {
    /// Number of the group.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// Whether the member holds keys it may use now.
    pub registered: bool,
    /// Why not, in one CamelCase word; empty when registered.
    pub reason: String,
    /// Whether what the group protects goes unencrypted: the member was never registered with it, and holds nothing back.
    pub exposed: bool,
}

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Refusal {
    /// One CamelCase word, also the label of the metric and the reason of the Event.
    pub reason: String,
    /// What was wrong and what to do.
    pub message: String,
}
