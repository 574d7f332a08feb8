//! What a group may have of its key servers where those who edit groups may do nothing else: no other programs, no other
//! Secrets, no members that somebody else certifies.

use crds::pod::key_server_identity;
use crds::v1alpha1::{AuthenticationMode, AuthorizationMode, CertificateIssuer, GetVpnGroup};

use super::inputs::{Certificate, Inputs};
use crate::group::{Reason, Rejection};
use crate::names;
use crate::rejection::Refuse as _;

/// Admits every image.
pub const ANY: &str = "*";

/// What an operator admits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// Repositories of images beside that of the operator's own one for key servers; [`ANY`] for all.
    pub images: Vec<String>,
    /// Whether what is not admitted is refused. If not, it is served and said.
    pub is_restricted: bool,
}

/// What `host`, a group with key servers of its own, asks for and `admission` does not admit. `own` is the image of key servers
/// whose group names none; `certified` are the DNS names in the certificate that the group's own Secret holds, if it was found.
/// Groups that share key servers always say who may join.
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
            "the operator does not admit images of `{image}`, which would get the group's keys; its flag `--admitted-image` does"
        );
        faults.push(refuse("spec.keyServers.image", message));
    }
    if let (Some(Certificate::Secret(secret)), Some(names)) = (&inputs.certificate, certified) {
        let set = names::key_servers(&inputs.group);
        let expected = key_server_identity(&set, &inputs.namespace);
        if !names.contains(&expected) {
            let message = format!(
                "the certificate in Secret `{secret}` is not for `{expected}`, so that the Secret is for something else"
            );
            faults.push(refuse("spec.authentication.certificate.secretRef", message));
        }
    }
    let source = host.spec.authentication.certificate.as_ref();
    let is_foreign = host.spec.authentication.mode == AuthenticationMode::Certificate
        && source.is_some_and(|source| source.issuer != CertificateIssuer::Internal);
    if is_foreign && host.spec.authorization.mode == AuthorizationMode::Disabled {
        let message = "'Disabled' lets everybody join who has any certificate of the authority in `ca.crt`, that of a web server too; name `subjects`";
        faults.push(refuse("spec.authorization.mode", message.to_owned()));
    }
    faults
}

/// An image without its tag and digest.
fn repository(image: &str) -> &str {
    let image = image.split_once('@').map_or(image, |(image, _)| image);
    match image.rsplit_once(':') {
        // What follows the colon of a port has a slash.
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
