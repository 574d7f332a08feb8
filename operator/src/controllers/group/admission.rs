//! Checks a group's key server settings against the operator's admission policy.

use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::core::v1::Secret;
use operator_core::key_server::admission::find_violations;
use operator_core::key_server::build::secrets::TLS_CERTIFICATE_FILE;
use operator_core::key_server::inputs::{IkeCertificateSource, KeyServerInputs};
use zeroize::Zeroizing;

use crate::ca::inspect_certificate;
use crate::controllers::shared_state::ControllerState;
use crate::error::Error;
use crate::k8s::kube_requests;

/// An error from reconciling a group's key servers.
pub(super) enum KeyServerSetError {
    /// The group's spec is invalid or violates the admission policy.
    Rejected(operator_core::resources::group::Rejection),
    /// An operation, such as an API request, failed.
    Failed(Error),
}

impl From<Error> for KeyServerSetError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Checks the key server settings against the operator's security restrictions.
///
/// If `--restrict-groups` is enabled, fails on the first violation. Otherwise returns each
/// violation as an `(object name, message)` warning. Installations that predate the flag default to
/// warnings.
pub(super) async fn check_key_server_restrictions(
    state: &ControllerState,
    host: &GetVpnGroup,
    inputs: &KeyServerInputs,
) -> Result<Vec<(String, String)>, KeyServerSetError> {
    let names = match &inputs.certificate {
        Some(IkeCertificateSource::Secret(secret)) => {
            certificate_dns_names(state, &inputs.namespace, secret).await?
        }
        Some(IkeCertificateSource::Internal) | None => None,
    };
    let admission = &state.admission;
    let default_image = &state.defaults.image;
    let violations = find_violations(host, inputs, admission, default_image, names.as_deref());
    if admission.is_restricted
        && let Some(first) = violations.first()
    {
        return Err(KeyServerSetError::Rejected(first.clone()));
    }
    let warnings = violations.into_iter();
    Ok(warnings
        .map(|violation| (violation.name.clone(), violation.format_field_and_message()))
        .collect())
}

/// Returns the DNS names of the certificate in a user-provided Secret, or `None` if the Secret or
/// the certificate is missing.
async fn certificate_dns_names(
    state: &ControllerState,
    namespace: &str,
    name: &str,
) -> Result<Option<Vec<String>>, KeyServerSetError> {
    let found: Option<Secret> =
        kube_requests::read(&state.context.client, "Secret", namespace, name).await?;
    let mut names = None;
    for (entry, value) in found.and_then(|found| found.data).unwrap_or_default() {
        let value = Zeroizing::new(value.0);
        if entry == TLS_CERTIFICATE_FILE {
            let pem = String::from_utf8_lossy(&value);
            names = inspect_certificate(&pem, "").map(|certificate| certificate.dns_names);
        }
    }
    Ok(names)
}
