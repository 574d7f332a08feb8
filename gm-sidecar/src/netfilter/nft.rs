//! Runs the program `nft`.

use std::io::{ErrorKind, Write};
use std::process::{Command, Output, Stdio};

use super::has_table;
use super::layout::TableName;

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
}

/// Removes a table, if there is one.
pub(crate) fn remove_table(table: &TableName) -> Result<(), FirewallError> {
    if has_table(table) {
        apply_nft_script(&format_deletion(table))?;
    }
    Ok(())
}

/// Atomically replaces a table with one that has the declarations and chains in `body`.
pub(crate) fn replace_table(table: &TableName, body: &str) -> Result<(), FirewallError> {
    apply_nft_script(&format!(
        "{}table {table} {{\n{body}}}\n",
        format_deletion(table)
    ))
    .map(drop)
}

/// Returns commands that delete a table. They declare it first, so it need not exist.
pub(crate) fn format_deletion(table: &TableName) -> String {
    format!("table {table}\ndelete table {table}\n")
}

/// Applies a script atomically. Returns the process ID of `nft`.
pub(crate) fn apply_nft_script(script: &str) -> Result<u32, FirewallError> {
    run(&["-f", "-"], script).map(|(id, _)| id)
}

/// Has the kernel check a script without applying it.
pub(crate) fn check_nft_script(script: &str) -> Result<(), FirewallError> {
    run(&["--check", "-f", "-"], script).map(drop)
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
    let first_line = message.lines().next().unwrap_or("no reason given");
    Err(FirewallError::Rejected(first_line.to_owned()))
}
