//! Checks a group's key server settings against the operator's admission policy.

use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::core::v1::Secret;
use operator_core::key_server::admission::faults;
use operator_core::key_server::build::secrets::TLS_CERTIFICATE;
use operator_core::key_server::inputs::{Certificate, Inputs};
use zeroize::Zeroizing;

use crate::ca::present;
use crate::controllers::shared_state::Worker;
use crate::error::Error;
use crate::kube_requests;

/// An error from reconciling a group's key servers.
pub(super) enum Fault {
    /// The group's spec is invalid or violates the admission policy.
    Rejected(operator_core::group::Rejection),
    /// An operation, such as an API request, failed.
    Error(Error),
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Checks the key server settings against the admission policy.
///
/// If groups are restricted, fails with the first violation. Otherwise, as in older installations,
/// returns the violations as warnings: pairs of object name and message.
pub(super) async fn validate(
    worker: &Worker,
    host: &GetVpnGroup,
    inputs: &Inputs,
) -> Result<Vec<(String, String)>, Fault> {
    let names = match &inputs.certificate {
        Some(Certificate::Secret(secret)) => certified(worker, &inputs.namespace, secret).await?,
        Some(Certificate::Internal) | None => None,
    };
    let admission = &worker.admission;
    let own = &worker.defaults.image;
    let found = faults(host, inputs, admission, own, names.as_deref());
    if admission.is_restricted
        && let Some(first) = found.first()
    {
        return Err(Fault::Rejected(first.clone()));
    }
    let remarks = found.into_iter();
    Ok(remarks
        .map(|fault| (fault.name.clone(), fault.fault()))
        .collect())
}

/// Returns the DNS names of the certificate in a user-provided Secret, or `None` if the Secret or
/// the certificate is missing.
async fn certified(
    worker: &Worker,
    namespace: &str,
    name: &str,
) -> Result<Option<Vec<String>>, Fault> {
    let found: Option<Secret> =
        kube_requests::read(&worker.context.client, "Secret", namespace, name).await?;
    let mut names = None;
    for (entry, value) in found.and_then(|found| found.data).unwrap_or_default() {
        let value = Zeroizing::new(value.0);
        if entry == TLS_CERTIFICATE {
            let pem = String::from_utf8_lossy(&value);
            names = present(&pem, "").map(|certificate| certificate.dns_names);
        }
    }
    Ok(names)
}
