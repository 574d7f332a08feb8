//! The `rsa` commands, which show, rotate, export and import the rekey signing key.

use std::io::{BufRead, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use crds::admin::request::{
    SigningKeyExportRequest, SigningKeyImportRequest, SigningKeyRotationRequest,
};
use crds::admin::status::SigningKeyStatus;
use serde_json::json;
use zeroize::{Zeroize, Zeroizing};

use super::ClusterSession;
use crate::cli::RsaCommand;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServerClients;
use crate::cluster::signing_key::{SigningKeyState, key_states_by_server};
use crate::cluster::table::{render_section, render_structured};
use crate::command::CommandError;

/// Minimum passphrase length that key servers accept, in characters.
const MIN_PASSPHRASE_LEN: usize = 12;
/// Maximum time to wait for a new signing key to replicate to all key servers.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between polls of the key servers' status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl ClusterSession {
    pub(super) async fn run_signing_key_command(
        &self,
        group: String,
        command: RsaCommand,
    ) -> Result<ExitCode, CommandError> {
        match command {
            RsaCommand::Show { .. } => {
                let servers = self.connect_to_key_servers(&group).await?;
                let status = servers.request(async |client| client.group(&group).await).await?;
                if self.output.is_structured() {
                    let keys = json!({
                        "signingKey": status.signing_key,
                        "nextSigningKey": status.next_signing_key,
                    });
                    try_print!("{}", render_structured(self.output, &keys));
                    return Ok(ExitCode::SUCCESS);
                }
                let Some(key) = status.signing_key else {
                    try_println!("{group} has no signing key yet");
                    return Ok(ExitCode::SUCCESS);
                };
                let mut lines = vec![
                    ("Label", key.label),
                    ("Algorithm", key.algorithm),
                    ("Fingerprint", key.fingerprint),
                ];
                if let Some(next) = status.next_signing_key {
                    let description = format!(
                        "{} ({}, {}), active once every member has the public key",
                        next.label, next.algorithm, next.fingerprint
                    );
                    lines.push(("Next", description));
                }
                try_print!("{}", render_section(&format!("Signing key of {group}"), &lines));
            }
            RsaCommand::Export { .. } => {
                let servers = self.connect_to_key_servers(&group).await?;
                let mut request =
                    SigningKeyExportRequest { passphrase: read_passphrase(true)?.to_string() };
                let response = servers
                    .request(async |client| client.export_signing_key(&group, &request).await)
                    .await;
                request.passphrase.zeroize();
                let export = response?;
                runtime::print_error!("label {}, {}", export.label, export.fingerprint);
                try_print!("{}", export.encrypted_pem);
            }
            RsaCommand::Rotate { label, .. } => {
                let servers = self.connect_to_key_servers(&group).await?;
                let request = SigningKeyRotationRequest { label };
                let status = servers
                    .request(async |client| client.rotate_signing_key(&group, &request).await)
                    .await?;
                self.report_key_replication(&servers, &group, &status).await?;
            }
            RsaCommand::Import { file, label, overwrite, .. } => {
                let encrypted_pem = runtime::text::read(&file)
                    .map_err(ClusterError::wrap_io_error("read", &file))?;
                let servers = self.connect_to_key_servers(&group).await?;
                let mut request = SigningKeyImportRequest {
                    label,
                    encrypted_pem: encrypted_pem.to_string(),
                    passphrase: read_passphrase(false)?.to_string(),
                    overwrite,
                };
                let response = servers
                    .request(async |client| client.import_signing_key(&group, &request).await)
                    .await;
                request.passphrase.zeroize();
                let status = response?;
                self.report_key_replication(&servers, &group, &status).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Prints whether each key server has received the new signing key. The key is already
    /// committed to the Raft log, so lagging key servers will catch up.
    async fn report_key_replication(
        &self,
        servers: &KeyServerClients,
        group: &str,
        key: &SigningKeyStatus,
    ) -> Result<(), CommandError> {
        try_println!(
            "{group} has the new signing key {} ({}, {})",
            key.label,
            key.algorithm,
            key.fingerprint
        );
        let deadline = runtime::clock::now() + REPLICATION_TIMEOUT;
        let results = loop {
            let results =
                key_states_by_server(group, &key.fingerprint, &servers.fetch_statuses().await);
            let settled = results.values().all(|state| *state != SigningKeyState::Missing);
            if settled || runtime::clock::now() >= deadline {
                break results;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let lines: Vec<(&str, String)> =
            results.iter().map(|(name, state)| (name.as_str(), state.to_string())).collect();
        try_print!("{}", render_section("Key servers", &lines));
        Ok(())
    }
}

/// Reads a passphrase from the terminal without echo, or from the first line of standard input.
///
/// It is never taken from an argument, because arguments are visible to all local users. A new
/// passphrase must be typed twice, because a typo would make the exported key unrecoverable.
fn read_passphrase(is_new: bool) -> Result<Zeroizing<String>, ClusterError> {
    let stdin = std::io::stdin();
    let prompt_for = |prompt| rpassword::prompt_password(prompt).map(Zeroizing::new);
    let read = if stdin.is_terminal() {
        prompt_for("Passphrase: ")
    } else {
        let mut line = Zeroizing::new(String::new());
        stdin.lock().read_line(&mut line).map(|_| line)
    };
    let unreadable = ClusterError::wrap_io_error("read", "the passphrase from standard input");
    let line = read.map_err(&unreadable)?;
    let passphrase = Zeroizing::new(line.trim_end_matches(['\n', '\r']).to_owned());
    if passphrase.chars().count() < MIN_PASSPHRASE_LEN {
        return Err(ClusterError::Usage(format!(
            "the passphrase has fewer than {MIN_PASSPHRASE_LEN} characters"
        )));
    }
    if is_new
        && stdin.is_terminal()
        && prompt_for("Confirm passphrase: ").map_err(&unreadable)? != passphrase
    {
        let message = "the two passphrases differ; nothing was exported";
        return Err(ClusterError::Usage(message.to_owned()));
    }
    Ok(passphrase)
}
