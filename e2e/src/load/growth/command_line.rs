//! What large files cost the command line.

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;

use super::{members, resources};

/// Shows what it costs to read so many objects, and to import an access list of so many lines.
pub(super) fn run(programs: &Path, mut show: impl FnMut(&str)) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("file");
    let program = programs.join("kubectl-getvpn");
    let used = |text: &str, arguments: &[&str]| -> Result<String> {
        std::fs::write(&file, text)?;
        let mut command = Command::new(&program);
        command.args(arguments).arg(&file).stdout(Stdio::null());
        let before = processor_of_children()?;
        let status = command.stderr(Stdio::null()).status()?;
        ensure!(
            status.success(),
            "`kubectl-getvpn {}`: {status}",
            arguments.join(" ")
        );
        let used = processor_of_children()? - before;
        Ok(format!("{:.2}", used.as_secs_f64()))
    };
    show("\n| command | processor time, s |\n|---|---|");
    for count in [10, 100, 1_000, 5_000] {
        let explain = ["explain", "10.1.1.1", "10.2.2.2", "-f"];
        let used = used(&(resources(1, 1) + &members("g-0", count)), &explain)?;
        show(&format!("| `explain`, {count} objects | {used} |"));
    }
    for count in [20, 200, 2_000, 200_000] {
        let used = used(&access_list(count), &["import", "cisco-ios"])?;
        show(&format!("| `import cisco-ios`, {count} lines | {used} |"));
    }
    Ok(())
}

/// Processor time of all programs that this process ran to their end.
fn processor_of_children() -> Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let used = usage.user_time() + usage.system_time();
    Ok(Duration::from_micros(
        used.num_microseconds().unsigned_abs(),
    ))
}

/// A router's configuration with a list of so many lines.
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
        let (high, middle, low) = (line / 65_536, line / 256 % 256, line % 256);
        let _ = writeln!(text, " permit ip host 10.{high}.{middle}.{low} any");
    }
    text
}
