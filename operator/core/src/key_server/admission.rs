//! Restricts key server settings, so that permission to edit groups cannot be escalated. A group
//! may not run arbitrary images, mount unrelated Secrets, or accept every certificate from an
//! external CA.

use crds::pod::key_server_identity;
use crds::v1alpha1::{AuthenticationMode, AuthorizationMode, CertificateIssuer, GetVpnGroup};

use super::inputs::{Certificate, Inputs};
use crate::group::{Reason, Rejection};
use crate::names;
use crate::rejection::Refuse as _;

/// Wildcard that allows every image.
pub const ANY: &str = "*";

/// The operator's restrictions on key server settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// Image repositories that are allowed in addition to that of the default key server image.
    /// [`ANY_IMAGE`] allows all.
    pub images: Vec<String>,
    /// Whether a violation rejects the group. If false, the group is served with a warning.
    pub is_restricted: bool,
}

/// Returns the settings of `host`, a group with its own key servers, that violate `restrictions`.
///
/// `default_image` is the key server image for groups that specify none. `certificate_names` are
/// the DNS names of the certificate in the group's user-provided Secret, if found. Groups that
/// share key servers need no check, because they must always enable authorization.
pub fn faults(
    host: &GetVpnGroup,
    inputs: &Inputs,
    admission: &Admission,
    own: &str,
    certified: Option<&[String]>,
) -> Vec<Rejection> {
    let refuse = |field, message: String| host.refuse(field, Reason::InvalidValue, message);
    let mut faults = Vec::new();
    let image = repository(&inputs.image);
    let admitted = |one: &String| one == ANY || one == image;
    if image != repository(own) && !admission.images.iter().any(admitted) {
        let message = format!(
            "image repository `{image}` is not allowed, and key servers have access to the group's keys; allow it with the operator flag `--admitted-image`"
        );
        faults.push(refuse("spec.keyServers.image", message));
    }
    if let (Some(Certificate::Secret(secret)), Some(names)) = (&inputs.certificate, certified) {
        let set = names::key_servers(&inputs.group);
        let expected = key_server_identity(&set, &inputs.namespace);
        if !names.contains(&expected) {
            let message = format!(
                "the certificate in Secret `{secret}` is not for `{expected}`, so the key servers may not use this Secret"
            );
            faults.push(refuse("spec.authentication.certificate.secretRef", message));
        }
    }
    let source = host.spec.authentication.certificate.as_ref();
    let is_foreign = host.spec.authentication.mode == AuthenticationMode::Certificate
        && source.is_some_and(|source| source.issuer != CertificateIssuer::Internal);
    if is_foreign && host.spec.authorization.mode == AuthorizationMode::Disabled {
        let message = "'Disabled' lets any certificate from the CA in `ca.crt` join the group, even a web server's; list the allowed `subjects`";
        faults.push(refuse("spec.authorization.mode", message.to_owned()));
    }
    faults
}

/// Returns `image` without its tag and digest.
fn repository(image: &str) -> &str {
    let image = image.split_once('@').map_or(image, |(image, _)| image);
    match image.rsplit_once(':') {
        // If a slash follows the colon, the colon introduces a registry port and not a tag.
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => image,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_and_digest_are_no_part_of_a_repository() {
        for image in [
            "registry.example:5000/a/keyserver",
            "registry.example:5000/a/keyserver:1",
            "registry.example:5000/a/keyserver@sha256:00",
            "registry.example:5000/a/keyserver:1@sha256:00",
        ] {
            assert_eq!(repository(image), "registry.example:5000/a/keyserver");
        }
    }
}
