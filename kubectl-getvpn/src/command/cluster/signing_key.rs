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

use super::Session;
use crate::cli::RsaCommand;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServers;
use crate::cluster::signing_key::{Held, results};
use crate::cluster::table::{page, whole};
use crate::command::Failure;

/// Minimum passphrase length that key servers accept, in characters.
const SHORTEST: usize = 12;
/// Maximum time to wait for a new key to reach all key servers before printing their states.
const PATIENCE: Duration = Duration::from_secs(10);
/// Interval between polls of the key servers' status.
const PAUSE: Duration = Duration::from_millis(500);

impl Session {
    pub(super) async fn signing_key(&self, command: RsaCommand) -> Result<ExitCode, Failure> {
        match command {
            RsaCommand::Show { group } => {
                let servers = self.key_servers(&group).await?;
                let status = servers
                    .ask(async |client| client.group(&group).await)
                    .await?;
                if self.output.is_whole() {
                    let keys = json!({
                        "signingKey": status.signing_key,
                        "nextSigningKey": status.next_signing_key,
                    });
                    say_text!("{}", whole(self.output, &keys));
                    return Ok(ExitCode::SUCCESS);
                }
                let Some(key) = status.signing_key else {
                    say!("{group} has no signing key yet");
                    return Ok(ExitCode::SUCCESS);
                };
                let mut lines = vec![
                    ("Label", key.label),
                    ("Algorithm", key.algorithm),
                    ("Fingerprint", key.fingerprint),
                ];
                if let Some(next) = status.next_signing_key {
                    let words = format!(
                        "{} ({}, {}), active once every member has the public key",
                        next.label, next.algorithm, next.fingerprint
                    );
                    lines.push(("Next", words));
                }
                say_text!("{}", page(&format!("Signing key of {group}"), &lines));
            }
            RsaCommand::Export { group } => {
                let servers = self.key_servers(&group).await?;
                let mut request = SigningKeyExportRequest {
                    passphrase: passphrase(true)?.to_string(),
                };
                let answer = servers
                    .ask(async |client| client.export_signing_key(&group, &request).await)
                    .await;
                request.passphrase.zeroize();
                let export = answer?;
                runtime::complain!("label {}, {}", export.label, export.fingerprint);
                say_text!("{}", export.encrypted_pem);
            }
            RsaCommand::Rotate { group, label } => {
                let servers = self.key_servers(&group).await?;
                let request = SigningKeyRotationRequest { label };
                let status = servers
                    .ask(async |client| client.rotate_signing_key(&group, &request).await)
                    .await?;
                self.report(&servers, &group, &status).await?;
            }
            RsaCommand::Import {
                group,
                file,
                label,
                overwrite,
            } => {
                let encrypted_pem =
                    runtime::text::read(&file).map_err(ClusterError::file("read", &file))?;
                let servers = self.key_servers(&group).await?;
                let mut request = SigningKeyImportRequest {
                    label,
                    encrypted_pem: encrypted_pem.to_string(),
                    passphrase: passphrase(false)?.to_string(),
                    overwrite,
                };
                let answer = servers
                    .ask(async |client| client.import_signing_key(&group, &request).await)
                    .await;
                request.passphrase.zeroize();
                let status = answer?;
                self.report(&servers, &group, &status).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Prints the state of a new signing key on each key server. The key is already committed, so
    /// lagging servers will receive it later.
    async fn report(
        &self,
        servers: &KeyServers,
        group: &str,
        key: &SigningKeyStatus,
    ) -> Result<(), Failure> {
        say!(
            "{group} has the new signing key {} ({}, {})",
            key.label,
            key.algorithm,
            key.fingerprint
        );
        let deadline = runtime::clock::now() + PATIENCE;
        let results = loop {
            let results = results(group, &key.fingerprint, &servers.statuses().await);
            let settled = results.values().all(|held| *held != Held::NotYet);
            if settled || runtime::clock::now() >= deadline {
                break results;
            }
            tokio::time::sleep(PAUSE).await;
        };
        let lines: Vec<(&str, String)> = results
            .iter()
            .map(|(name, held)| (name.as_str(), held.to_string()))
            .collect();
        say_text!("{}", page("Key servers", &lines));
        Ok(())
    }
}

/// Reads a passphrase from the terminal without echo, or from the first line of standard input.
///
/// It is never taken from an argument, because arguments are visible to all local users. A new
/// passphrase must be typed twice, because a typo would make the exported key unrecoverable.
fn passphrase(is_new: bool) -> Result<Zeroizing<String>, ClusterError> {
    let stdin = std::io::stdin();
    let typed = |prompt| rpassword::prompt_password(prompt).map(Zeroizing::new);
    let read = if stdin.is_terminal() {
        typed("Passphrase: ")
    } else {
        let mut line = Zeroizing::new(String::new());
        stdin.lock().read_line(&mut line).map(|_| line)
    };
    let unreadable = ClusterError::file("read", "the passphrase from standard input");
    let line = read.map_err(&unreadable)?;
    let passphrase = Zeroizing::new(line.trim_end_matches(['\n', '\r']).to_owned());
    if passphrase.chars().count() < SHORTEST {
        return Err(ClusterError::Usage(format!(
            "the passphrase has fewer than {SHORTEST} characters"
        )));
    }
    if is_new
        && stdin.is_terminal()
        && typed("Confirm passphrase: ").map_err(&unreadable)? != passphrase
    {
        let message = "the two passphrases differ; nothing was exported";
        return Err(ClusterError::Usage(message.to_owned()));
    }
    Ok(passphrase)
}
