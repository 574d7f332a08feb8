//! The `import cisco-ios` command. Writes resources to stdout, notes to stderr, and keys to
//! separate files.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use runtime::{entropy, text};
use testbed::error::LabError;
use zeroize::Zeroizing;

use crate::import::cisco_ios::{self, ImportOutput, IosConfigFile, MigrationAddresses, Router};
use crate::private_file;

/// Name of the file with the routers' pre-shared keys, in the key servers' format.
const PSK_FILE: &str = "psk.yaml";

/// Converts Cisco IOS configuration files and prints the resulting resources. With
/// `--keep-routers`, also writes each router's IOS commands and pre-shared key to `directory`.
pub(super) fn run(
    files: &[PathBuf],
    directory: Option<&Path>,
    addresses: &MigrationAddresses,
) -> Result<ExitCode, LabError> {
    let mut names = Vec::new();
    let mut texts = Vec::new();
    for file in files {
        let bytes = text::read_bytes(file).map_err(LabError::wrap_file_error("read", file))?;
        names.push(file.display().to_string());
        texts.push(text::decode_lenient(&bytes));
    }
    let named = names.iter().zip(&texts);
    let sources: Vec<IosConfigFile<'_>> =
        named.map(|(name, text)| IosConfigFile { name, text }).collect();
    let import = match directory {
        Some(directory) => import_with_routers_as_members(&sources, addresses, directory)?,
        None => {
            let import = cisco_ios::convert(&sources);
            print_notes(&import);
            import
        }
    };
    if import.is_empty() {
        return Err(LabError::Usage(format!(
            "no GET VPN configuration was found in {}; the input must be the output of `show running-config`",
            names.join(", ")
        )));
    }
    try_print!("{}", import.to_yaml());
    Ok(ExitCode::SUCCESS)
}

fn print_notes(import: &ImportOutput) {
    for note in &import.notes {
        runtime::print_error!("{note}");
    }
}

fn import_with_routers_as_members(
    sources: &[IosConfigFile<'_>],
    addresses: &MigrationAddresses,
    directory: &Path,
) -> Result<ImportOutput, LabError> {
    addresses.validate().map_err(LabError::Usage)?;
    let converted = cisco_ios::convert_for_router_migration(sources, addresses);
    let (import, routers) = converted.map_err(|blockers| {
        let lines: String = blockers.iter().map(|it| format!("\n  {it}")).collect();
        LabError::Usage(format!(
            "cannot create groups for the routers; nothing was written:{lines}"
        ))
    })?;
    private_file::create_directory(directory).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => LabError::Usage(format!(
            "{} already exists and may contain keys that are in use; specify a new directory",
            directory.display()
        )),
        _ => LabError::wrap_file_error("create", directory)(error),
    })?;
    write_router_files(&import, &routers, directory)?;
    print_notes(&import);
    let keyed = routers.iter().filter(|it| !it.addresses.is_empty());
    runtime::print_error!(
        "{}: wrote the commands for each router, and {PSK_FILE} and the group policies for the key servers; routers with a new key: {}. Keep these files secret",
        directory.display(),
        keyed.count()
    );
    Ok(import)
}

/// Generates a pre-shared key for each router with a known address, and writes all output files.
fn write_router_files(
    import: &ImportOutput,
    routers: &[Router],
    directory: &Path,
) -> Result<(), LabError> {
    let file = |name: &str, parts: &[Zeroizing<String>]| {
        let path = directory.join(name);
        let written = private_file::create_file(&path).and_then(|mut file| {
            let mut parts = parts.iter();
            parts.try_for_each(|part| file.write_all(part.as_bytes()))
        });
        written.map_err(LabError::wrap_file_error("write", &path))
    };
    for policy in import.build_group_policies() {
        let name = format!("{}.policy.json", policy.name);
        let text = format!("{:#}\n", serde_json::json!(policy));
        file(&name, &[text.into()])?;
    }
    let header = "# Add these entries to the `preSharedKeysFile` of every key server.\n";
    let mut entries = vec![Zeroizing::new(header.to_owned())];
    for router in routers {
        let key = (!router.addresses.is_empty()).then(|| {
            let mut bytes = Zeroizing::new([0; 32]);
            entropy::fill(bytes.as_mut_slice());
            encode_hex(bytes.as_slice())
        });
        let key = key.as_ref().map(|key| key.as_str());
        file(&format!("{}.cfg", router.name), &[router.migrate.render(key)])?;
        let rollback_name = format!("{}.back.cfg", router.name);
        file(&rollback_name, &[router.rollback.render(key)])?;
        for address in &router.addresses {
            // The key is hex-encoded twice on purpose. Routers use the hex string itself as the
            // key, whereas key servers hex-decode the value in their key file.
            entries.extend([
                format!("- identity: {{ type: Address, value: {address} }}\n  key: \"").into(),
                encode_hex(key.unwrap_or_default().as_bytes()),
                "\"\n".to_owned().into(),
            ]);
        }
    }
    file(PSK_FILE, &entries)
}

/// Hex-encodes `bytes` into a zeroizing string, leaving no other copy in memory.
fn encode_hex(bytes: &[u8]) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(2 * bytes.len()));
    let nibbles = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    text.extend(nibbles.filter_map(|nibble| char::from_digit(nibble.into(), 16)));
    text
}
