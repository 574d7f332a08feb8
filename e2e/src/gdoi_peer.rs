//! Runs the Python implementation of GDOI in `e2e/interop/gdoi`, which stands in for routers.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::waiting::wait_for;

/// The pre-shared key that the scripts use by default.
pub const KEY: &str = "a-secret-for-tests";
/// Debian's Python, which has the package `cryptography`.
const PYTHON: &str = "/usr/bin/python3";
const TIMEOUT: Duration = Duration::from_secs(120);

fn script(name: &str) -> PathBuf {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/gdoi");
    scripts.join(name)
}

/// A running script. Dropping it kills the script.
pub struct Peer {
    process: Child,
    directory: TempDir,
}

impl Peer {
    /// Starts a script in a network namespace.
    pub fn start(namespace: &str, name: &str, arguments: &[&str]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut command = processes::inside(namespace, PYTHON);
        command.args(["-B", "-u"]).arg(script(name)).args(arguments);
        let process = processes::spawn(&mut command, &directory.path().join("log"))?;
        Ok(Self { process, directory })
    }

    /// Starts a member that registers once and then follows rekeys.
    pub fn member(
        namespace: &str,
        local: Ipv4Addr,
        server: &str,
        group: u32,
        key: &str,
    ) -> Result<Self> {
        let (local, group) = (local.to_string(), group.to_string());
        Self::start(
            namespace,
            "peer.py",
            &["member", &local, server, &group, key],
        )
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    /// Waits for a line of the log that starts with `start`.
    pub fn wait_for(&self, start: &str) -> Result<()> {
        let found = || {
            Ok(self
                .log()
                .lines()
                .any(|line| line.starts_with(start))
                .then_some(()))
        };
        wait_for(start, TIMEOUT, Duration::from_millis(50), found).with_context(|| self.log())
    }

    /// Waits until the member has the traffic key with this SPI.
    pub fn wait_for_key(&self, spi: u32) -> Result<()> {
        self.wait_for(&format!("TEK {spi:08x} "))
    }

    /// Returns the member's traffic key with this SPI.
    pub fn key(&self, spi: u32) -> Option<Vec<u8>> {
        let (log, start) = (self.log(), format!("TEK {spi:08x} "));
        hex::decode(log.lines().find_map(|line| line.strip_prefix(&start))?).ok()
    }

    /// Returns whether the script succeeded, once it has exited.
    pub fn exited(&mut self) -> Result<Option<bool>> {
        Ok(self.process.try_wait()?.map(|status| status.success()))
    }

    /// Kills the script and keeps its log.
    pub fn stop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Returns the output of `known-answers.py`, which derives every key, hash and signature of this member again from its
    /// Ethernet frames.
    pub fn derive_again(&self, frames: &[&[u8]]) -> Result<String> {
        // The format of tcpdump, without timestamps.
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

impl Drop for Peer {
    fn drop(&mut self) {
        self.stop();
        if std::thread::panicking() {
            eprintln!(
                "--- log of the GDOI peer\n{}",
                processes::tail(&self.log(), 20)
            );
        }
    }
}
