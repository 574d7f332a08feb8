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

use super::response::{Answer, Body, Refusal, body, refuse};
use super::trail::about;
use crate::runner::RunnerHandle;
use crate::signing_key::{self, SigningKeyError, SigningKeyMaterial};

pub(super) async fn export(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: Body<SigningKeyExportRequest>,
) -> Answer<SigningKeyExport> {
    let passphrase = Zeroizing::new(body(request)?.passphrase);
    let key = runner.ask(move |runner, _| {
        let key = runner.core.signing_key(&group);
        let key = key.ok_or_else(|| no_key(&group))?;
        let private_key = Zeroizing::new(key.private_key.as_bytes().to_vec());
        Ok::<_, Refusal>((private_key, key.label.clone(), fingerprint(&key.public_key)))
    });
    let (private_key, label, fingerprint) = key.await??;
    let encrypted = off_the_task(move || signing_key::export(&private_key, &passphrase));
    let encrypted_pem = encrypted.await?.map_err(invalid)?;
    Ok(Json(SigningKeyExport {
        label,
        encrypted_pem,
        fingerprint,
    }))
}

pub(super) async fn import(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: Body<SigningKeyImportRequest>,
) -> Result<Response, Refusal> {
    let request = body(request)?;
    let approved = if request.overwrite { ", overwrite" } else { "" };
    let object = format!("{}{approved}", request.label);
    let (label, overwrite) = (request.label, request.overwrite);
    let passphrase = Zeroizing::new(request.passphrase);
    let opened = off_the_task(move || signing_key::import(&request.encrypted_pem, &passphrase));
    let answer = match opened.await? {
        Ok(key) => set(&runner, group, label, overwrite, key).await,
        Err(error) => Err(invalid(error)),
    };
    Ok(about(object, answer))
}

pub(super) async fn rotate(
    State(runner): State<RunnerHandle>,
    Path(group): Path<String>,
    request: Body<SigningKeyRotationRequest>,
) -> Result<Response, Refusal> {
    let label = body(request)?.label;
    let object = label.clone().unwrap_or_default();
    Ok(about(object, replace(&runner, group, label).await))
}

async fn replace(
    runner: &RunnerHandle,
    group: String,
    label: Option<String>,
) -> Answer<SigningKeyStatus> {
    let name = group.clone();
    let present = runner.ask(move |runner, links| {
        links.check_primary()?;
        let (core, missing) = (&runner.core, || no_key(&name));
        let algorithm = core.policy(&name).ok_or_else(missing)?.rekey.signature;
        let present = core.signing_key(&name).ok_or_else(missing)?;
        Ok::<_, Refusal>((algorithm, present.label.clone()))
    });
    let (algorithm, present) = present.await??;
    let key = off_the_task(move || signing_key::generate(algorithm)).await?;
    let key = key.map_err(|error| refuse(ErrorCode::Unknown, error.to_string()))?;
    let label = label.unwrap_or_else(|| next_label(&present));
    set(runner, group, label, false, key).await
}

async fn set(
    runner: &RunnerHandle,
    group: String,
    label: String,
    overwrite: bool,
    mut key: SigningKeyMaterial,
) -> Answer<SigningKeyStatus> {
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
    runner.change(request).await?;
    Ok(Json(status))
}

async fn off_the_task<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SigningKeyError> + Send + 'static,
) -> Result<Result<T, SigningKeyError>, Refusal> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| refuse(ErrorCode::Internal, error.to_string()))
}

fn invalid(error: SigningKeyError) -> Refusal {
    refuse(ErrorCode::InvalidSigningKey, error.to_string())
}

fn no_key(group: &str) -> Refusal {
    let message = format!("group `{group}` does not exist or has no signing key yet");
    refuse(ErrorCode::GroupNotFound, message)
}

/// Returns the label with its numeric suffix incremented: `wan`, `wan-2`, `wan-3`.
fn next_label(present: &str) -> String {
    let counted = present.rsplit_once('-').and_then(|(name, number)| {
        let number: u32 = number.parse().ok()?;
        Some((name, number))
    });
    match counted {
        Some((name, number)) if number >= 2 => format!("{name}-{}", number.saturating_add(1)),
        _ => format!("{present}-2"),
    }
}

#[cfg(test)]
mod tests {
    use super::next_label;

    #[test]
    fn labels_count_on_and_a_name_that_ends_with_a_number_keeps_it() {
        assert_eq!(next_label("wan"), "wan-2");
        assert_eq!(next_label("wan-2"), "wan-3");
        assert_eq!(next_label("site-1"), "site-1-2");
        assert_eq!(next_label("a-b"), "a-b-2");
    }
}
