//! Measures the CPU time that `kubectl-getvpn` needs for large input files.

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

use super::{groups_manifest, members_manifest};

/// Prints the CPU time for reading increasing numbers of objects and for importing increasingly
/// long ACLs.
pub(super) fn run(bin_dir: &Path, mut print_row: impl FnMut(&str)) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("file");
    let binary = bin_dir.join("kubectl-getvpn");
    let cpu_time = |text: &str, arguments: &[&str]| -> Result<String> {
        std::fs::write(&file, text)?;
        let mut command = Command::new(&binary);
        command.args(arguments).arg(&file).stdout(Stdio::null());
        let before = children_cpu_time()?;
        let status = command.stderr(Stdio::null()).status()?;
        ensure!(status.success(), "`kubectl-getvpn {}`: {status}", arguments.join(" "));
        let cpu_time = children_cpu_time()? - before;
        Ok(format!("{:.2}", cpu_time.as_secs_f64()))
    };
    print_row("\n| command | processor time, s |\n|---|---|");
    for count in [10, 100, 1_000, 5_000] {
        let explain = ["explain", "10.1.1.1", "10.2.2.2", "-f"];
        let cpu_time =
            cpu_time(&(groups_manifest(1, 1) + &members_manifest("g-0", count)), &explain)?;
        print_row(&format!("| `explain`, {count} objects | {cpu_time} |"));
    }
    for count in [20, 200, 2_000, 200_000] {
        let cpu_time = cpu_time(&access_list(count), &["import", "cisco-ios"])?;
        print_row(&format!("| `import cisco-ios`, {count} lines | {cpu_time} |"));
    }
    Ok(())
}

/// Returns the total CPU time of this process's exited children.
fn children_cpu_time() -> Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let used = usage.user_time() + usage.system_time();
    Ok(Duration::from_micros(used.num_microseconds().unsigned_abs()))
}

/// Generates a Cisco IOS configuration with an ACL of `lines` entries.
fn access_list(lines: usize) -> String {
    let mut text = "hostname ks
crypto gdoi group G
 identity number 1
 server local
  sa ipsec 1
   match address ipv4 L
  address ipv4 10.0.0.1
ip access-list extended L
"
    .to_owned();
    for line in 0..lines {
        let high = line / 65_536;
        let middle = line / 256 % 256;
        let low = line % 256;
        let _ = writeln!(text, " permit ip host 10.{high}.{middle}.{low} any");
    }
    text
}
