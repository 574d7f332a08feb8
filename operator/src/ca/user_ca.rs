//! Reads and validates the CA in a Secret that `caSecretRef` names.

use std::time::Duration;

use crds::pod;
use gikev2::crypto::certificate::TrustAnchors;
use k8s_openapi::api::core::v1::Secret;
use operator_core::key_server::build::secrets::{TLS_CERTIFICATE_FILE, TLS_KEY_FILE};
use operator_core::objects::{labels, names};
use runtime::{pem, text};
use zeroize::Zeroizing;

use super::inspect::inspect_certificate;
use super::issue::{Ca, CertificateUsage, Subject};

/// The annotation with which a Secret's owner lets one group issue from it. Without it, editing a
/// GetVpnGroup would be enough to obtain certificates from any CA in the namespace.
const GROUP_ANNOTATION: &str = "getvpn.dev/ca-for";
const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";

/// Returns the CA's own certificate, without its chain, and its key. The error is a phrase that
/// continues "the Secret".
pub(super) fn read(
    secret: &Secret,
    namespace: &str,
    group: &str,
    now: Duration,
) -> Result<(String, Zeroizing<String>), String> {
    if labels::annotation(&secret.metadata, GROUP_ANNOTATION) != Some(group) {
        return Err(format!(
            "needs the annotation `{GROUP_ANNOTATION}: {group}`; with cert-manager, put it into the Certificate's `secretTemplate`"
        ));
    }
    let entry = |name: &str| {
        let value = secret.data.as_ref().and_then(|data| data.get(name));
        let value = value.ok_or_else(|| format!("has no entry `{name}`"))?;
        Ok::<_, String>(Zeroizing::new(text::decode_lenient(&value.0).to_string()))
    };
    let chain = entry(TLS_CERTIFICATE_FILE)?;
    let key = entry(TLS_KEY_FILE)?;
    let mut first_problem = None;
    for block in chain.split_inclusive(END_OF_CERTIFICATE) {
        let certificate = format!("{}\n", block.trim());
        match try_issuing(&certificate, &key, namespace, group, now) {
            Ok(()) => return Ok((certificate, key)),
            Err(problem) => first_problem.get_or_insert(problem),
        };
    }
    let problem = first_problem.map_or("`tls.crt` is empty".to_owned(), |error| error.to_string());
    Err(format!(
        "needs a valid CA certificate and its key, which may issue for names in `.getvpn`: {problem}"
    ))
}

/// Issues the group's two kinds of certificate, and validates them as its peers will.
fn try_issuing(
    certificate: &str,
    key: &str,
    namespace: &str,
    group: &str,
    now: Duration,
) -> anyhow::Result<()> {
    let anchors = pem::parse_certificates(certificate.as_bytes(), TLS_CERTIFICATE_FILE)?;
    let anchors = TrustAnchors::new(anchors.iter().map(|der| der.to_vec()))?;
    let ca = Ca::load(certificate, key)?;
    anyhow::ensure!(now.as_secs() < ca.not_after(), "the CA has expired");
    for name in [
        pod::identity("pod", namespace),
        pod::key_server_identity(&names::key_server_set_name(group), namespace),
    ] {
        let subject = Subject {
            common_name: name.clone(),
            organizational_unit: names::organizational_unit(namespace, group),
            dns_names: vec![name],
        };
        let issued = ca.issue_certificate(&subject, CertificateUsage::Peer, Duration::ZERO, now)?;
        let chain = pem::parse_certificates(issued.certificate.as_bytes(), "a certificate")?;
        anchors.verify_chain(&[&chain[0]], now.as_secs())?;
        anyhow::ensure!(
            inspect_certificate(&issued.certificate, certificate)
                .is_some_and(|found| found.issued_by_current_ca),
            "the CA has no subject key identifier"
        );
    }
    Ok(())
}
