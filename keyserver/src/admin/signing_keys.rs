//! Admin API handlers that export, import and rotate group signing keys. Key generation and
//! encryption run on blocking threads.

use axum::extract::{Json, Path, State};
use axum::response::Response;
use crds::admin::error::ErrorCode;
use crds::admin::request::{
    SigningKeyExport, SigningKeyExportRequest, SigningKeyImportRequest, SigningKeyRotationRequest,
};
use crds::admin::status::SigningKeyStatus;
use keyserver_core::secret::SecretBytes;
use keyserver_core::server::AdminRequest;
use keyserver_core::state::signing_key::{algorithm_name, fingerprint};
use zeroize::Zeroizing;

use super::response::{ApiError, ApiResult, JsonBody, build_api_error, check_name, extract_body};
use super::trail::with_audit_object;
use crate::runner::RunnerHandle;
use crate::signing_key::{self, SigningKeyError, SigningKeyMaterial};

const MAX_LABEL_BYTES: usize = 512;

pub(super) async fn export_signing_key(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: JsonBody<SigningKeyExportRequest>,
) -> ApiResult<SigningKeyExport> {
    let passphrase = Zeroizing::new(extract_body(request)?.passphrase);
    let key = runner.call(move |runner, _| {
        let key = runner.core.signing_key(&group);
        let key = key.ok_or_else(|| build_missing_signing_key_error(&group))?;
        let private_key = Zeroizing::new(key.private_key.as_bytes().to_vec());
        Ok::<_, ApiError>((private_key, key.label.clone(), fingerprint(&key.public_key)))
    });
    let (private_key, label, fingerprint) = key.await??;
    let encrypted = run_blocking(move || signing_key::export(&private_key, &passphrase));
    let encrypted_pem = encrypted.await?.map_err(build_invalid_signing_key_error)?;
    Ok(Json(SigningKeyExport { label, encrypted_pem, fingerprint }))
}

pub(super) async fn import_signing_key(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: JsonBody<SigningKeyImportRequest>,
) -> Result<Response, ApiError> {
    let request = extract_body(request)?;
    check_name("label", &request.label, MAX_LABEL_BYTES)?;
    let suffix = if request.overwrite { ", overwrite" } else { "" };
    let object = format!("{}{suffix}", request.label);
    let label = request.label;
    let overwrite = request.overwrite;
    let passphrase = Zeroizing::new(request.passphrase);
    let decrypted = run_blocking(move || signing_key::import(&request.encrypted_pem, &passphrase));
    let result = match decrypted.await? {
        Ok(key) => install_signing_key(&runner, group, label, overwrite, key).await,
        Err(error) => Err(build_invalid_signing_key_error(error)),
    };
    Ok(with_audit_object(object, result))
}

pub(super) async fn rotate_signing_key(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: JsonBody<SigningKeyRotationRequest>,
) -> Result<Response, ApiError> {
    let label = extract_body(request)?.label;
    let object = label.clone().unwrap_or_default();
    check_name("label", &object, MAX_LABEL_BYTES)?;
    Ok(with_audit_object(object, generate_and_install_key(&runner, group, label).await))
}

async fn generate_and_install_key(
    runner: &RunnerHandle,
    group: String,
    label: Option<String>,
) -> ApiResult<SigningKeyStatus> {
    let name = group.clone();
    let current = runner.call(move |runner, links| {
        links.check_primary()?;
        let core = &runner.core;
        let missing = || build_missing_signing_key_error(&name);
        let algorithm = core.policy(&name).ok_or_else(missing)?.rekey.signature;
        let current = core.signing_key(&name).ok_or_else(missing)?;
        Ok::<_, ApiError>((algorithm, current.label.clone()))
    });
    let (algorithm, current) = current.await??;
    let key = run_blocking(move || signing_key::generate(algorithm)).await?;
    let key = key.map_err(|error| build_api_error(ErrorCode::Unknown, error.to_string()))?;
    let label = label.unwrap_or_else(|| next_signing_key_label(&current));
    install_signing_key(runner, group, label, false, key).await
}

async fn install_signing_key(
    runner: &RunnerHandle,
    group: String,
    label: String,
    overwrite: bool,
    mut key: SigningKeyMaterial,
) -> ApiResult<SigningKeyStatus> {
    let status = SigningKeyStatus {
        label: label.clone(),
        algorithm: algorithm_name(key.algorithm).to_owned(),
        fingerprint: fingerprint(&key.public_key),
    };
    let request = AdminRequest::ImportSigningKey {
        group,
        label,
        private_key: SecretBytes::new(std::mem::take(&mut *key.private_key)),
        overwrite,
    };
    runner.submit(request).await?;
    Ok(Json(status))
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SigningKeyError> + Send + 'static,
) -> Result<Result<T, SigningKeyError>, ApiError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| build_api_error(ErrorCode::Internal, error.to_string()))
}

fn build_invalid_signing_key_error(error: SigningKeyError) -> ApiError {
    build_api_error(ErrorCode::InvalidSigningKey, error.to_string())
}

fn build_missing_signing_key_error(group: &str) -> ApiError {
    let message = format!("group `{group}` does not exist or has no signing key yet");
    build_api_error(ErrorCode::GroupNotFound, message)
}

/// Returns the label for the next signing key by incrementing the numeric suffix: `wan`, `wan-2`,
/// `wan-3`.
fn next_signing_key_label(current: &str) -> String {
    let numbered = current.rsplit_once('-').and_then(|(name, number)| {
        let number: u32 = number.parse().ok()?;
        Some((name, number))
    });
    match numbered {
        Some((name, number)) if number >= 2 => format!("{name}-{}", number.saturating_add(1)),
        _ => format!("{current}-2"),
    }
}

#[cfg(test)]
mod tests {
    use super::next_signing_key_label;

    #[test]
    fn next_label_appends_or_increments_suffix() {
        assert_eq!(next_signing_key_label("wan"), "wan-2");
        assert_eq!(next_signing_key_label("wan-2"), "wan-3");
        assert_eq!(next_signing_key_label("site-1"), "site-1-2");
        assert_eq!(next_signing_key_label("a-b"), "a-b-2");
    }
}
