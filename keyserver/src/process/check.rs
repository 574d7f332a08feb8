//! The `keyserver check` subcommand.

use std::path::{Path, PathBuf};

use runtime::{clock, key_file, tls};

use super::ProcessError;
use super::credentials::Credentials;
use crate::certificates::extract_host_name;
use crate::config::{Config, EnvironmentSettings};
use crate::ike;
use crate::storage::{SealingKey, StorageError, verify_store};
use crate::volume::DiskSpace;

/// Validates the configuration, credentials and store without side effects, and returns a human-readable
/// summary. Fails on the first problem that would keep the key server from working.
pub fn check_configuration(path: &Path) -> Result<String, ProcessError> {
    let config = Config::load(path, &EnvironmentSettings::from_env())?;
    let sealing_key = SealingKey::from_file(&config.sealing_key_file)?;
    let credentials = Credentials::load(&config)?;
    let unix_time = clock::since_epoch().as_secs();
    let mut warnings = ike::check_certificate(&config, &credentials.ike.gikev2, unix_time)?;
    warnings.extend(check_tls_files(&config)?);
    let secrets = secret_file_paths(&config);
    warnings.extend(secrets.iter().filter_map(|it| key_file::build_world_readable_warning(it)));
    let mut summary = format!(
        "{}: configuration and credentials of key server {} are usable; key servers: {}",
        path.display(),
        config.name,
        config.key_server_names()
    );
    // Report the free disk space only if the data directory exists. The key server creates the
    // directory on its first start.
    if let Ok(space) = DiskSpace::for_directory(&config.data_directory) {
        summary.push_str(&format!("\ndataDirectory: {space}"));
    }
    let store = match verify_store(&config.data_directory, sealing_key) {
        Ok(Some(last)) => format!("intact, with a log up to entry {}", last.index()),
        Ok(None) => "empty".to_owned(),
        Err(StorageError::Locked { holder, .. }) => {
            format!("not checked, because process {holder} is using it")
        }
        Err(error @ StorageError::Environment { .. }) => format!("not checked: {error}"),
        Err(error) => return Err(error.into()),
    };
    summary.push_str(&format!("\nstore: {store}"));
    for warning in warnings {
        summary.push_str(&format!("\nwarning: {warning}"));
    }
    Ok(summary)
}

/// Validates the TLS files, and returns a warning if other key servers would reject this key
/// server's certificate.
fn check_tls_files(config: &Config) -> Result<Option<String>, ProcessError> {
    let verify = |field, files, address: &str| {
        tls::check_own_certificate(files, extract_host_name(address))
            .map_err(|source| ProcessError::Tls { field, source })
    };
    // Ignore a warning that the admin API certificate is untrusted. The check uses the CAs with
    // which this key server verifies clients. Clients may verify the server with other CAs, which
    // are unknown here.
    verify("admin.tls", &config.admin.tls, &config.admin.address)?;
    let files = &config.cooperative.tls;
    let address = &config.cooperative.advertised_address;
    let warning = verify("cooperative.tls", files, address)?;
    Ok(warning.map(|reason| {
        format!(
            "cooperative.tls: other key servers will reject this key server's certificate: {reason}"
        )
    }))
}

/// Returns the paths of the key files, which other users must not be able to read.
fn secret_file_paths(config: &Config) -> Vec<PathBuf> {
    let authentication = &config.authentication;
    let mut files = vec![
        config.sealing_key_file.clone(),
        config.cooperative.tls.key.clone(),
        config.admin.tls.key.clone(),
    ];
    files.extend(authentication.pre_shared_keys_file.clone());
    let certificate = authentication.certificate.as_ref();
    files.extend(certificate.map(|it| it.key_file.clone()));
    files.sort_unstable();
    files.dedup();
    files
}
