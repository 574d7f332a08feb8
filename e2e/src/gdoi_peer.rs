//! Runs the Python GDOI implementation in `e2e/interop/gdoi`, which simulates routers in tests.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::wait::wait_for;

/// The pre-shared key that the scripts use by default.
pub const DEFAULT_PSK: &str = "a-secret-for-tests";
/// Debian's Python, which has the package `cryptography`.
const PYTHON: &str = "/usr/bin/python3";
const TIMEOUT: Duration = Duration::from_secs(120);

fn script(name: &str) -> PathBuf {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/gdoi");
    scripts.join(name)
}

/// A running Python GDOI script, killed on drop.
pub struct GdoiPeer {
    process: Child,
    directory: TempDir,
}

impl GdoiPeer {
    /// Starts a script in a network namespace.
    pub fn start(namespace: &str, name: &str, arguments: &[&str]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut command = processes::build_netns_command(namespace, PYTHON);
        command.args(["-B", "-u"]).arg(script(name)).args(arguments);
        let process = processes::spawn(&mut command, &directory.path().join("log"))?;
        Ok(Self { process, directory })
    }

    /// Starts a GDOI member that registers once and then processes rekeys.
    pub fn start_member(
        namespace: &str,
        local: Ipv4Addr,
        server: &str,
        group: u32,
        key: &str,
    ) -> Result<Self> {
        let local = local.to_string();
        let group = group.to_string();
        Self::start(namespace, "peer.py", &["member", &local, server, &group, key])
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Waits for a log line that starts with `prefix`.
    pub fn wait_for_log_line(&self, prefix: &str) -> Result<()> {
        let found = || Ok(self.log().lines().any(|line| line.starts_with(prefix)).then_some(()));
        wait_for(prefix, TIMEOUT, Duration::from_millis(50), found).with_context(|| self.log())
    }

    /// Waits until the member has the traffic key with this SPI.
    pub fn wait_for_key(&self, spi: u32) -> Result<()> {
        self.wait_for_log_line(&format!("TEK {spi:08x} "))
    }

    /// Returns the member's traffic key with this SPI.
    pub fn key(&self, spi: u32) -> Option<Vec<u8>> {
        let log = self.log();
        let prefix = format!("TEK {spi:08x} ");
        hex::decode(log.lines().find_map(|line| line.strip_prefix(&prefix))?).ok()
    }

    /// Returns whether the script exited successfully, or `None` if it is still running.
    pub fn exit_success(&mut self) -> Result<Option<bool>> {
        Ok(self.process.try_wait()?.map(|status| status.success()))
    }

    /// Kills the script and keeps its log.
    pub fn stop(&mut self) {
        // Ignore errors, because the script may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Runs `known-answers.py` and returns its output. The script recomputes every key, hash and
    /// signature of this member from the captured Ethernet `frames`.
    pub fn run_known_answer_check(&self, frames: &[&[u8]]) -> Result<String> {
        // Write the frames in pcap layout, with a zeroed file header and zeroed timestamps.
        let mut capture = vec![0; 24];
        for frame in frames {
            let length = u32::try_from(frame.len())?.to_le_bytes();
            capture.extend([&[0; 8], &length[..], &length, frame].concat());
        }
        fs::write(self.directory.path().join("capture"), capture)?;
        let output = Command::new(PYTHON)
            .arg(script("known-answers.py"))
            .args(["capture", "log"])
            .current_dir(self.directory.path())
            .output()?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    }
}

impl Drop for GdoiPeer {
    fn drop(&mut self) {
        self.stop();
        if std::thread::panicking() {
            eprintln!("--- log of the GDOI peer\n{}", processes::last_lines(&self.log(), 20));
        }
    }
}
