//! Authorizes certificate requests for members that are not pods (gateways and VMs).

use crds::pod;
use crds::signer::{RESOURCE, SUBRESOURCE, USAGES};
use crds::v1alpha1::{AuthenticationMode, CertificateIssuer, GetVpnGroup, GroupMember};

/// The GroupMember for which a certificate is requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateSubject {
    pub namespace: String,
    pub member: String,
}

/// The reason for denying a certificate request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsrDenial {
    /// A machine-readable CamelCase reason.
    pub reason: &'static str,
    /// A description of the problem and its remedy.
    pub message: String,
}

impl CsrDenial {
    pub fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

impl CertificateSubject {
    /// Parses a member identity into a GroupMember's name and namespace.
    ///
    /// # Errors
    /// Returns [`CsrDenial`] if `identity` does not have the form of a GroupMember identity.
    pub fn from_identity(identity: &str) -> Result<Self, CsrDenial> {
        let mut labels = identity.split('.');
        if let (Some(member), Some(namespace)) = (labels.next(), labels.next())
            && !member.is_empty()
            && !namespace.is_empty()
            && identity == pod::identity(member, namespace)
        {
            return Ok(Self { namespace: namespace.to_owned(), member: member.to_owned() });
        }
        let message = format!(
            "`{identity}` is not a GroupMember identity; request `{}`",
            pod::identity("GROUPMEMBER", "NAMESPACE")
        );
        Err(CsrDenial::new("UnknownName", message))
    }

    /// Returns the member identity, which is the only name in the certificate.
    pub fn identity(&self) -> String {
        pod::identity(&self.member, &self.namespace)
    }
}

/// The inputs for authorizing a certificate request.
#[derive(Clone, Copy, Debug)]
pub struct CsrAuthorizationInputs<'a> {
    /// The requesting user, as recorded by the API server.
    pub user: &'a str,
    /// Whether RBAC allows the user to request certificates for the GroupMember.
    pub allowed: bool,
    /// The requested key usages.
    pub usages: &'a [String],
    /// The requested GroupMember, if it exists.
    pub member: Option<&'a GroupMember>,
    /// The group that the GroupMember references, if it exists.
    pub group: Option<&'a GetVpnGroup>,
    /// Whether a member pod has the same name as the GroupMember. The two would then share one
    /// certificate identity.
    pub name_used_by_pod: bool,
}

/// Authorizes a certificate request and returns the group whose CA must sign the certificate.
///
/// # Errors
/// Returns a [`CsrDenial`]. Permissions are checked first, so an unauthorized user cannot learn
/// which objects exist.
pub fn authorize_csr<'a>(
    subject: &CertificateSubject,
    inputs: &CsrAuthorizationInputs<'a>,
) -> Result<&'a GetVpnGroup, CsrDenial> {
    let CertificateSubject { namespace, member } = subject;
    if !inputs.allowed {
        let message = format!(
            "`{}` may not `create` {RESOURCE}/{SUBRESOURCE} of `{member}` in namespace `{namespace}`; a Role has to allow it",
            inputs.user
        );
        return Err(CsrDenial::new("NotAllowed", message));
    }
    let unknown = |usage: &&String| !USAGES.contains(&usage.as_str());
    if let Some(usage) = inputs.usages.iter().find(unknown) {
        let message = format!("member certificates do not support the usage `{usage}`");
        return Err(CsrDenial::new("UnknownUsage", message));
    }
    let Some(object) = inputs.member else {
        let message = format!("there is no GroupMember `{member}` in namespace `{namespace}`");
        return Err(CsrDenial::new("NoGroupMember", message));
    };
    if object.spec.pod_selector.is_some() {
        let message = format!(
            "GroupMember `{member}` selects pods, which get certificates automatically; create a GroupMember without `podSelector`"
        );
        return Err(CsrDenial::new("SelectsPods", message));
    }
    if inputs.name_used_by_pod {
        let message = format!(
            "member pod `{member}` already uses this identity; give the GroupMember a different name"
        );
        return Err(CsrDenial::new("NameInUse", message));
    }
    if crate::resources::group_sharing::is_cross_namespace(object) {
        let message = format!(
            "GroupMember `{member}` references a group in another namespace; create the GroupMember of a gateway or VM in the group's namespace"
        );
        return Err(CsrDenial::new("OtherNamespace", message));
    }
    let name = &object.spec.group_ref.name;
    let Some(group) = inputs.group else {
        let message = format!("there is no GetVpnGroup `{name}` in namespace `{namespace}`");
        return Err(CsrDenial::new("NoGroup", message));
    };
    let authentication = &group.spec.authentication;
    let source = authentication.certificate.clone().unwrap_or_default();
    if authentication.mode != AuthenticationMode::Certificate {
        let message = format!("members of group `{name}` use pre-shared keys, not certificates");
        return Err(CsrDenial::new("NoCertificates", message));
    }
    if source.issuer != CertificateIssuer::Internal {
        let message = format!(
            "certificates of group `{name}` are issued by an external CA; request the certificate from that CA"
        );
        return Err(CsrDenial::new("OtherAuthority", message));
    }
    Ok(group)
}
