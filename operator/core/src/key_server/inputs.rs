//! The settings used to build the key servers' Kubernetes objects. They are the GetVpnGroup spec
//! with defaults applied.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use crds::v1alpha1::{
    AuthenticationMode, CertificateIssuer, CertificateSource, ExpiredMembers, GetVpnGroup,
    KeyServers,
};

use crate::objects::list_utils::sorted_unique;
use crate::objects::trace_export::TraceCollector;
use crate::resources::group::{Rejection, RejectionReason, creation_order_key, name_or_empty};
use crate::resources::rejection::Rejectable as _;

/// Maximum number of key servers in a group.
pub const MAX_REPLICAS: usize = 8;

/// Operator command-line settings that apply to the key servers of all groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyServerDefaults {
    /// Default image of key servers.
    pub image: String,
    /// Pull policy for the default image: `Always`, `IfNotPresent` or `Never`.
    pub image_pull_policy: String,
    /// Names of the image pull Secrets, each in the group's namespace.
    pub image_pull_secrets: Vec<String>,
    /// Whether the platform assigns the pods' user and group IDs, as OpenShift does.
    pub platform_assigns_ids: bool,
    /// The operator's namespace. Pods in this namespace are allowed to reach the key servers' admin
    /// API.
    pub operator_namespace: String,
    /// Default priority class of the key servers in the operator's namespace. Other namespaces do
    /// not get it, so that tenants cannot preempt each other's pods.
    pub priority_class: Option<String>,
    /// The trace collector, if tracing is enabled.
    pub traces: Option<TraceCollector>,
}

/// The settings for building the Kubernetes objects that run a group's key servers.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyServerInputs {
    /// Namespace of the group.
    pub namespace: String,
    /// Name of the group that owns the key servers.
    pub group: String,
    /// `metadata.uid` of the group, for owner references.
    pub uid: String,
    /// Desired number of key servers, from 1 to [`MAX_REPLICAS`].
    pub replicas: usize,
    /// Raft election priority of each key server, indexed by pod ordinal. Always has
    /// [`MAX_REPLICAS`] entries.
    pub priorities: Vec<u8>,
    pub image: String,
    /// Pull policy for the key server image.
    pub image_pull_policy: String,
    /// Names of the image pull Secrets.
    pub image_pull_secrets: Vec<String>,
    /// Whether the platform assigns the pods' user and group IDs, as OpenShift does.
    pub platform_assigns_ids: bool,
    /// UDP port for registration.
    pub port: u16,
    /// UDP port for registration with NAT traversal.
    pub nat_traversal_port: u16,
    /// A copy of the group's `spec.keyServers`, for settings that the other fields do not cover.
    pub key_servers: KeyServers,
    /// Source of the IKE certificate, if any group on these key servers uses certificates.
    pub certificate: Option<IkeCertificateSource>,
    pub expired_members: ExpiredMembers,
    /// Name of the pre-shared key Secret, or `None` if no group on these key servers uses
    /// pre-shared keys.
    pub pre_shared_keys: Option<String>,
    /// Names of the groups whose CAs the key servers trust. Includes every served group that uses
    /// certificate authentication.
    pub trusted_groups: Vec<String>,
    /// The CAs of both sites' members if the group is that of a link, in PEM.
    pub linked_cas: String,
    /// The `caSecretRef` of each of those groups that has one.
    pub ca_secrets: BTreeMap<String, String>,
    /// Lifetime of operator-issued certificates in seconds.
    pub certificate_lifetime_seconds: u64,
    /// Number of seconds before expiry at which a certificate is renewed.
    pub renew_before_seconds: u64,
    /// Priority class of the pods: the group's own, or else the operator's default.
    pub priority_class: Option<String>,
    /// The operator's own namespace.
    pub operator_namespace: String,
    /// The trace collector, if tracing is enabled.
    pub traces: Option<TraceCollector>,
}

/// The source of the certificate that key servers present to members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IkeCertificateSource {
    /// The operator's internal CA issues the certificate.
    Internal,
    /// The name of a user-provided Secret with `tls.crt`, `tls.key` and `ca.crt`.
    Secret(String),
}

impl KeyServerInputs {
    /// Collects the key server settings from the groups and the operator's defaults.
    ///
    /// `owner` is the group that owns the key servers. `sharing_groups` lists the other groups on
    /// these key servers (see [`find_groups_sharing_key_servers`]).
    ///
    /// # Errors
    /// Fails if `owner` has invalid key server settings.
    pub fn new(
        owner: &GetVpnGroup,
        sharing_groups: &[&GetVpnGroup],
        defaults: &KeyServerDefaults,
    ) -> Result<Self, Rejection> {
        let invalid = |field: &str, message: &str| {
            owner.reject(field, RejectionReason::InvalidValue, message)
        };
        let key_servers = owner.spec.key_servers.clone();
        let key_servers =
            key_servers.ok_or_else(|| invalid("spec.keyServers", "is required for key servers"))?;
        let in_range = |field: &str, value: i32, max: usize| {
            usize::try_from(value)
                .ok()
                .filter(|value| (1..=max).contains(value))
                .ok_or_else(|| invalid(field, &format!("{value} is outside the range 1 to {max}")))
        };
        let port = |field: &str, value: i32| {
            in_range(field, value, 65_535).map(|port| u16::try_from(port).unwrap_or(u16::MAX))
        };
        let service = &key_servers.service;
        let registration_port = port("spec.keyServers.service.port", service.port)?;
        let field = "spec.keyServers.service.natTraversalPort";
        let nat_traversal_port = port(field, service.nat_traversal_port)?;
        if registration_port == nat_traversal_port {
            return Err(invalid(field, "must differ from `port`"));
        }
        let source = certificate_settings(owner);
        let seconds = |value: i32| u64::try_from(value).unwrap_or(0);
        let mut all: Vec<&GetVpnGroup> = vec![owner];
        all.extend(sharing_groups);
        let by_certificate = all.iter().filter(|group| uses_certificates(group));
        let trusted_groups =
            sorted_unique(by_certificate.map(|group| name_or_empty(&group.metadata)));
        let namespace = owner.metadata.namespace.clone().unwrap_or_default();
        let default_class =
            defaults.priority_class.clone().filter(|_| namespace == defaults.operator_namespace);
        Ok(Self {
            namespace,
            group: name_or_empty(&owner.metadata),
            uid: owner.metadata.uid.clone().unwrap_or_default(),
            replicas: in_range("spec.keyServers.replicas", key_servers.replicas, MAX_REPLICAS)?,
            priorities: election_priorities(&key_servers),
            image: key_servers.image.clone().unwrap_or_else(|| defaults.image.clone()),
            image_pull_policy: match key_servers.image {
                Some(_) => "IfNotPresent".to_owned(),
                None => defaults.image_pull_policy.clone(),
            },
            image_pull_secrets: defaults.image_pull_secrets.clone(),
            platform_assigns_ids: defaults.platform_assigns_ids,
            port: registration_port,
            nat_traversal_port,
            certificate: ike_certificate_source(&all).map_err(|message| {
                let field = "spec.authentication.certificate.issuer";
                owner.reject(field, RejectionReason::InvalidReference, message)
            })?,
            expired_members: source.expired_members,
            pre_shared_keys: all.iter().find_map(|group| pre_shared_key_secret(group)),
            trusted_groups,
            linked_cas: String::new(),
            ca_secrets: all
                .iter()
                .filter_map(|group| {
                    let secret = certificate_settings(group).ca_secret_ref?;
                    Some((name_or_empty(&group.metadata), secret.name))
                })
                .collect(),
            certificate_lifetime_seconds: seconds(source.duration_seconds),
            renew_before_seconds: seconds(source.renew_before_seconds),
            priority_class: key_servers.priority_class_name.clone().or(default_class),
            key_servers,
            operator_namespace: defaults.operator_namespace.clone(),
            traces: defaults.traces.clone(),
        })
    }
}

/// Finds the groups whose `keyServersFrom` names the group `host`. Returns the accepted groups,
/// oldest first, and an error for each rejected group.
///
/// Groups that share key servers also share one server certificate and one pre-shared key per
/// member. A group is rejected if its authentication settings conflict with those of `host` or of
/// an older group.
pub fn find_groups_sharing_key_servers<'a>(
    host: &'a GetVpnGroup,
    groups: &'a [impl Borrow<GetVpnGroup>],
) -> (Vec<&'a GetVpnGroup>, Vec<Rejection>) {
    let host_name = name_or_empty(&host.metadata);
    let mut candidates: Vec<&GetVpnGroup> = groups
        .iter()
        .map(Borrow::borrow)
        .filter(|group| {
            let from = group.spec.key_servers_from.as_ref();
            from.is_some_and(|from| from.group_ref.name == host_name)
        })
        .collect();
    candidates.sort_by_cached_key(|group| creation_order_key(&group.metadata));
    let mut accepted = vec![host];
    let mut rejected = Vec::new();
    for guest in candidates {
        match accepted.iter().try_for_each(|first| check_compatible_authentication(first, guest)) {
            Ok(()) => accepted.push(guest),
            Err(rejection) => rejected.push(rejection),
        }
    }
    accepted.remove(0);
    (accepted, rejected)
}

/// Checks that two groups' authentication settings are compatible, so that the groups can share key
/// servers. On a mismatch, rejects `candidate`.
fn check_compatible_authentication(
    first: &GetVpnGroup,
    candidate: &GetVpnGroup,
) -> Result<(), Rejection> {
    let reject = |field, message: String| {
        Err(candidate.reject(field, RejectionReason::InvalidReference, message))
    };
    let first_name = name_or_empty(&first.metadata);
    if let (Some(own), Some(theirs)) =
        (pre_shared_key_secret(candidate), pre_shared_key_secret(first))
        && own != theirs
    {
        let message = format!(
            "must be `{theirs}`, the Secret of `{first_name}`: key servers have one key for each identity"
        );
        return reject("spec.authentication.preSharedKeySecretRef", message);
    }
    let both_by_certificate = uses_certificates(first) && uses_certificates(candidate);
    let own = certificate_settings(candidate);
    let theirs = certificate_settings(first);
    if both_by_certificate && (own.issuer != theirs.issuer || own.secret_ref != theirs.secret_ref) {
        let message = format!(
            "must use the same issuer and Secret as `{first_name}`: shared key servers have one certificate"
        );
        return reject("spec.authentication.certificate", message);
    }
    Ok(())
}

fn uses_certificates(group: &GetVpnGroup) -> bool {
    group.spec.authentication.mode == AuthenticationMode::Certificate
}

fn certificate_settings(group: &GetVpnGroup) -> CertificateSource {
    let source = &group.spec.authentication.certificate;
    source.clone().unwrap_or_default()
}

fn pre_shared_key_secret(group: &GetVpnGroup) -> Option<String> {
    let reference = group.spec.authentication.pre_shared_key_secret_ref.as_ref();
    reference.map(|reference| reference.name.clone())
}

fn ike_certificate_source(groups: &[&GetVpnGroup]) -> Result<Option<IkeCertificateSource>, String> {
    let Some(group) = groups.iter().find(|group| uses_certificates(group)) else {
        return Ok(None);
    };
    let source = certificate_settings(group);
    match (source.issuer, source.secret_ref) {
        (CertificateIssuer::Internal, _) => Ok(Some(IkeCertificateSource::Internal)),
        (CertificateIssuer::Secret, Some(reference)) => {
            Ok(Some(IkeCertificateSource::Secret(reference.name)))
        }
        (CertificateIssuer::Secret, None) => Err(
            "certificate issuer 'Secret' requires `secretRef`; set it to the Secret that holds the key servers' certificate"
                .to_owned(),
        ),
        (CertificateIssuer::CertManager, _) => Err(
            "'CertManager' is not supported by this version; use issuer 'Internal', and point `caSecretRef` at the Secret of an intermediate CA that cert-manager issues"
                .to_owned(),
        ),
    }
}

/// Returns the key servers' Raft election priorities, indexed by pod ordinal. The defaults are 100,
/// 95, 90 and so on.
fn election_priorities(key_servers: &KeyServers) -> Vec<u8> {
    (0..MAX_REPLICAS)
        .map(|ordinal| {
            let listed = key_servers
                .priorities
                .iter()
                .find(|entry| usize::try_from(entry.ordinal.0) == Ok(ordinal))
                .and_then(|entry| u8::try_from(entry.priority).ok());
            let step = u8::try_from(5 * ordinal).unwrap_or(99);
            listed.unwrap_or(100_u8.saturating_sub(step))
        })
        .collect()
}
