//! Runs the program `nft`.

use std::io::{ErrorKind, Write};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use gm_firewall::nft::{Script, Table, TableName};

use super::has_table;
use super::set_elements::SetElementClient;

/// Error reading or changing the firewall rules.
#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    #[error("firewall rules: the program `nft` was not found; install the nftables package")]
    NftNotFound,
    #[error("firewall rules: cannot run `nft`")]
    Run(#[source] std::io::Error),
    #[error("firewall rules: permission denied; run as root or with the capability CAP_NET_ADMIN")]
    Forbidden,
    #[error("firewall rules: cannot use nftables over netlink: {0}")]
    Netlink(std::io::Error),
    /// The kernel or `nft` rejected the rules.
    #[error("cannot read or change the firewall rules: `nft` failed: {0}")]
    Rejected(String),
    #[error("cannot read or change the firewall rules: `nft` ended with {0}")]
    Crashed(ExitStatus),
}

/// Removes a table, if there is one.
pub(crate) fn remove_table(table: &TableName) -> Result<(), FirewallError> {
    if !has_table(table) {
        return Ok(());
    }
    let deleted = SetElementClient::default().delete_tables(std::slice::from_ref(table));
    deleted.map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => FirewallError::Forbidden,
        _ => FirewallError::Netlink(error),
    })
}

/// Atomically creates or replaces a table.
pub(crate) fn replace_table(name: &TableName, table: &Table) -> Result<(), FirewallError> {
    replace_tables([(name, table)])
}

pub(crate) fn replace_tables<'a>(
    tables: impl IntoIterator<Item = (&'a TableName, &'a Table)>,
) -> Result<(), FirewallError> {
    let mut script = Script::default();
    for (name, table) in tables {
        script.delete_table(name);
        script.create_table(name, table);
    }
    apply_nft_script(&script).map(drop)
}

/// Applies a script atomically. Returns the process ID of `nft`.
pub(crate) fn apply_nft_script(script: &Script) -> Result<u32, FirewallError> {
    run_script(&["-f", "-"], script)
}

/// Has the kernel check a script without applying it.
pub(crate) fn check_nft_script(script: &Script) -> Result<(), FirewallError> {
    run_script(&["--check", "-f", "-"], script).map(drop)
}

/// Whether `nft` has crashed on a script of this process.
pub(crate) static HAS_CRASHED: AtomicBool = AtomicBool::new(false);

/// Runs a script that declares every set that it uses.
///
/// `nft` reads the sets of all tables before it writes anything, and version 1.0.6 crashes on those
/// that 1.1.2 or later has created. If a script ends with `list table`, it reads only that table.
fn run_script(arguments: &[&str], script: &Script) -> Result<u32, FirewallError> {
    if !HAS_CRASHED.load(Ordering::Relaxed) {
        match run(arguments, script.text()) {
            Err(FirewallError::Crashed(_)) => HAS_CRASHED.store(true, Ordering::Relaxed),
            result => return result.map(|(id, _)| id),
        }
    }
    let listing =
        script.first_table().map_or_else(String::new, |table| format!("list table {table}\n"));
    let arguments = [&["--terse"], arguments].concat();
    run(&arguments, &[script.text(), "\n", &listing].concat()).map(|(id, _)| id)
}

/// Returns a line such as `nftables v1.0.6 (Lester Gooch #5)`.
pub(crate) fn read_nft_version() -> Result<String, FirewallError> {
    let (_, output) = run(&["--version"], "")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Runs `nft list` and returns its output.
pub(crate) fn run_nft_list(what: &str) -> Result<String, FirewallError> {
    let (_, output) = run(&["list", what], "")?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `nft`, and returns its process ID and output.
fn run(arguments: &[&str], input: &str) -> Result<(u32, Output), FirewallError> {
    let spawn = |program: &str| {
        Command::new(program)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    };
    // Fall back to `/usr/sbin`, which is not on every user's `PATH`.
    let mut child = match spawn("nft") {
        Err(error) if error.kind() == ErrorKind::NotFound => spawn("/usr/sbin/nft"),
        other => other,
    }
    .map_err(|error| match error.kind() {
        ErrorKind::NotFound => FirewallError::NftNotFound,
        _ => FirewallError::Run(error),
    })?;
    // Ignore a broken pipe: if `nft` exits before reading all input, its stderr gives the reason.
    if let Some(mut pipe) = child.stdin.take()
        && let Err(error) = pipe.write_all(input.as_bytes())
        && error.kind() != ErrorKind::BrokenPipe
    {
        return Err(FirewallError::Run(error));
    }
    let id = child.id();
    let output = child.wait_with_output().map_err(FirewallError::Run)?;
    if output.status.success() {
        return Ok((id, output));
    }
    let message = String::from_utf8_lossy(&output.stderr);
    if message.contains("Operation not permitted") {
        return Err(FirewallError::Forbidden);
    }
    Err(match (output.status.code(), message.lines().next()) {
        (Some(_), Some(first_line)) => FirewallError::Rejected(first_line.to_owned()),
        _ => FirewallError::Crashed(output.status),
    })
}
