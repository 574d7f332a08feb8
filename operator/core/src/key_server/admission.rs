//! Restricts key server settings, so that editing a GetVpnGroup cannot escalate a user's
//! privileges. Key servers must not run arbitrary images, mount unrelated Secrets, or accept every
//! certificate from an external CA.

use crds::pod::key_server_identity;
use crds::v1alpha1::{AuthenticationMode, AuthorizationMode, CertificateIssuer, GetVpnGroup};

use super::inputs::{IkeCertificateSource, KeyServerInputs};
use crate::objects::names;
use crate::resources::group::{Rejection, RejectionReason};
use crate::resources::group_sharing::describe_unlisted_namespace;
use crate::resources::rejection::Rejectable as _;

/// Wildcard that allows every image.
pub const ANY_IMAGE: &str = "*";

/// The operator's restrictions on key server settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyServerRestrictions {
    /// Additional allowed image repositories. The default key server image's repository is always
    /// allowed. [`ANY_IMAGE`] allows every repository.
    pub images: Vec<String>,
    /// Whether to reject a group that violates the restrictions. If false, a violation only causes
    /// a warning.
    pub is_restricted: bool,
    /// The namespaces in which the operator may run key servers. Empty means all.
    pub namespaces: Vec<String>,
}

impl KeyServerRestrictions {
    pub fn check_namespace(&self, group: &GetVpnGroup) -> Result<(), Rejection> {
        let namespace = group.metadata.namespace.as_deref().unwrap_or_default();
        describe_unlisted_namespace(&self.namespaces, namespace).map_or(Ok(()), |message| {
            Err(group.reject("metadata.namespace", RejectionReason::InvalidValue, message))
        })
    }
}

/// Checks a group's key server settings against `restrictions` and returns the violations.
///
/// `host` is the group that owns the key servers. `default_image` is the operator's default key
/// server image. `certificate_names` lists the DNS names in the user-provided certificate, if any.
///
/// One restriction is that a group with an external CA must not disable `spec.authorization`.
/// Groups that share these key servers through `keyServersFrom` need no such check here. The
/// operator always rejects those groups if they disable authorization.
pub fn find_violations(
    host: &GetVpnGroup,
    inputs: &KeyServerInputs,
    restrictions: &KeyServerRestrictions,
    default_image: &str,
    certificate_names: Option<&[String]>,
) -> Vec<Rejection> {
    let reject =
        |field, message: String| host.reject(field, RejectionReason::InvalidValue, message);
    let mut violations = Vec::new();
    let image = image_repository(&inputs.image);
    let is_allowed = |allowed: &String| allowed == ANY_IMAGE || allowed == image;
    if image != image_repository(default_image) && !restrictions.images.iter().any(is_allowed) {
        let message = format!(
            "image repository `{image}` is not allowed, and key servers have access to the group's keys; allow it with the operator flag `--admitted-image`"
        );
        violations.push(reject("spec.keyServers.image", message));
    }
    if let (Some(IkeCertificateSource::Secret(secret)), Some(names)) =
        (&inputs.certificate, certificate_names)
    {
        let set = names::key_server_set_name(&inputs.group);
        let expected = key_server_identity(&set, &inputs.namespace);
        if !names.contains(&expected) {
            let message = format!(
                "the certificate in Secret `{secret}` is not for `{expected}`, so the key servers may not use this Secret"
            );
            violations.push(reject("spec.authentication.certificate.secretRef", message));
        }
    }
    let source = host.spec.authentication.certificate.as_ref();
    let uses_external_ca = host.spec.authentication.mode == AuthenticationMode::Certificate
        && source.is_some_and(|source| source.issuer != CertificateIssuer::Internal);
    if uses_external_ca && host.spec.authorization.mode == AuthorizationMode::Disabled {
        let message = "'Disabled' lets any certificate from the CA in `ca.crt` join the group, even a web server's; list the allowed `subjects`";
        violations.push(reject("spec.authorization.mode", message.to_owned()));
    }
    violations
}

/// Returns `image` without its tag and digest.
fn image_repository(image: &str) -> &str {
    let image = image.split_once('@').map_or(image, |(image, _)| image);
    match image.rsplit_once(':') {
        // Strip the tag. Do not mistake a registry port (`host:5000/image`) for a tag.
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => image,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_excludes_tag_and_digest() {
        for image in [
            "registry.example:5000/a/keyserver",
            "registry.example:5000/a/keyserver:1",
            "registry.example:5000/a/keyserver@sha256:00",
            "registry.example:5000/a/keyserver:1@sha256:00",
        ] {
            assert_eq!(image_repository(image), "registry.example:5000/a/keyserver");
        }
    }
}
