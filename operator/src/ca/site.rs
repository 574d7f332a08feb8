//! The CA with which a site certifies its members to the key servers of its links.
//!
//! Another cluster trusts it, so a name constraint limits it to the names of its own site.

use std::time::Duration;

use crds::v1alpha1::GetVpnGroup;
use gikev2::crypto::TrustAnchors;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Resource, ResourceExt};
use operator_core::link;
use operator_core::objects::labels;
use runtime::pem;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::issue::Ca;
use super::{CaError, CaStore, IKE_CA_CERTIFICATE_ENTRY, IKE_CA_KEY_ENTRY, read_secret_entry};

const SECRET_TYPE: &str = "getvpn.dev/site-authority";

impl CaStore {
    /// Creates the CA if it does not exist. Its Secret is deleted with `group`.
    pub async fn site_ca(&self, group: &GetVpnGroup, site: &str) -> Result<Ca, CaError> {
        let name = format!("site.{}.{site}", group.name_any());
        let secret = match self.secrets.get_opt(&name).await? {
            Some(secret) => secret,
            None => {
                let secret = generate_secret(group, site, &name, self.now())?;
                match self.secrets.create(&PostParams::default(), &secret).await {
                    // Another replica was faster.
                    Err(kube::Error::Api(status)) if status.code == 409 => {
                        self.secrets.get(&name).await?
                    }
                    created => created?,
                }
            }
        };
        let read = |entry| read_secret_entry(&secret, entry).unwrap_or_default();
        Ca::load(&read(IKE_CA_CERTIFICATE_ENTRY), &read(IKE_CA_KEY_ENTRY))
            .map_err(|error| CaError::InvalidCaSecret { secret: name, cause: error.to_string() })
    }

    /// Certifies the key in `request` under the site's name for the member `identity`.
    pub async fn issue_link_certificate(
        &self,
        group: &GetVpnGroup,
        site: &str,
        request: &str,
        identity: &str,
        lifetime: Duration,
    ) -> Result<String, CaError> {
        let ca = self.site_ca(group, site).await?;
        let names = [identity, &link::member_identity(identity, site)];
        Ok(ca.sign_csr_as(request, names, site, lifetime, self.now())?)
    }
}

fn generate_secret(
    group: &GetVpnGroup,
    site: &str,
    name: &str,
    now: Duration,
) -> Result<Secret, CaError> {
    let common_name = format!("IKE authority of site {site}");
    let (certificate, key) =
        Ca::generate_for_domain(&common_name, Some(link::site_domain(site)), now)?;
    let entries = [(IKE_CA_CERTIFICATE_ENTRY, &certificate), (IKE_CA_KEY_ENTRY, &key)];
    let mut secret = Secret {
        type_: Some(SECRET_TYPE.to_owned()),
        immutable: Some(true),
        data: Some(
            entries
                .map(|(entry, pem)| (entry.to_owned(), ByteString(pem.as_bytes().to_vec())))
                .into(),
        ),
        ..Secret::default()
    };
    secret.metadata.name = Some(name.to_owned());
    secret.metadata.labels = Some(labels::for_group(&group.name_any()));
    secret.metadata.owner_references = group.owner_ref(&()).map(|owner| vec![owner]);
    Ok(secret)
}

/// Returns whether members and key servers can load `bundle`.
pub(crate) fn is_usable_trust_bundle(bundle: &str) -> bool {
    let certificates = pem::parse_certificates(bundle.as_bytes(), "ca.crt").unwrap_or_default();
    // Any other block, such as a CRL, could be invalid.
    !certificates.is_empty()
        && bundle.matches("-----BEGIN").count() == certificates.len()
        && TrustAnchors::new(certificates.iter().map(|der| der.to_vec())).is_ok()
}

/// Returns whether `bundle` is one CA that can certify only DNS names in `domain`.
pub(crate) fn is_site_ca(bundle: &str, domain: &str) -> bool {
    let is_limited = || {
        let certificates = pem::parse_certificates(bundle.as_bytes(), "ca.crt").ok()?;
        let [der] = certificates.as_slice() else {
            return None;
        };
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let constraints = certificate.name_constraints().ok()??;
        let permitted = constraints.value.permitted_subtrees.as_deref()?;
        Some(matches!(permitted, [only] if only.base == GeneralName::DNSName(domain)))
    };
    is_usable_trust_bundle(bundle) && is_limited() == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_ca_that_is_limited_to_its_site_is_accepted() {
        let generate = |domain: Option<&str>| {
            let now = runtime::clock::since_epoch();
            Ca::generate_for_domain("test", domain.map(str::to_owned), now).expect("a CA").0
        };
        let east = generate(Some("east.site.getvpn"));
        assert!(is_site_ca(&east, "east.site.getvpn"));
        for other in [
            generate(None),
            generate(Some("west.site.getvpn")),
            generate(Some("site.getvpn")),
            format!("{east}{}", generate(None)),
            format!("{east}-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n"),
            String::new(),
        ] {
            assert!(!is_site_ca(&other, "east.site.getvpn"), "{other}");
        }
    }
}
