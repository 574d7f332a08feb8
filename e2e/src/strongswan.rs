//! A stock strongSwan `charon` in a namespace: an IKEv2 peer that shares no code with getvpn.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use processes::Daemon;
use tempfile::TempDir;

/// The timeout for charon to open its control socket.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// A running charon with its own configuration directory and control socket.
pub struct Charon {
    namespace: String,
    // Fields drop in declaration order, so the process stops before its files are removed.
    process: Daemon,
    directory: TempDir,
}

impl Charon {
    /// Starts charon in `namespace`. `swanctl` is the content of its `swanctl.conf`. `files` are
    /// written relative to the configuration directory, for example `x509/peer.pem`.
    pub fn start(namespace: &str, swanctl: &str, files: &[(&str, &[u8])]) -> Result<Self> {
        let directory =
            tempfile::tempdir().context("failed to create a temporary directory for charon")?;
        let path = directory.path();
        for name in ["x509", "x509ca", "private", "pkcs8", "rsa", "ecdsa"] {
            fs::create_dir_all(path.join(name))?;
        }
        fs::write(path.join("strongswan.conf"), strongswan_conf(path))?;
        fs::write(path.join("swanctl.conf"), swanctl)?;
        for (name, content) in files {
            fs::write(path.join(name), content)?;
        }
        let mut command = strongswan_command(namespace, path, "/usr/sbin/charon-systemd");
        let process = Daemon::start(&mut command, &path.join("output.log"))?;
        let mut charon = Self { namespace: namespace.to_owned(), directory, process };
        charon.wait_for_socket()?;
        charon.swanctl(&["--load-all"])?;
        Ok(charon)
    }

    /// Runs `swanctl` against this charon and returns its stdout and stderr.
    pub fn swanctl(&self, arguments: &[&str]) -> Result<String> {
        let output = strongswan_command(&self.namespace, self.directory.path(), "swanctl")
            .args(arguments)
            .args(["--uri", &format!("unix://{}", self.socket().display())])
            .output()
            .context("failed to start swanctl")?;
        let printed = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .concat();
        if !output.status.success() {
            bail!("swanctl {}: {printed}\n{}", arguments.join(" "), self.log());
        }
        Ok(printed)
    }

    /// Returns the current contents of charon's log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("charon.log")).unwrap_or_default()
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join("vici")
    }

    fn wait_for_socket(&mut self) -> Result<()> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while std::os::unix::net::UnixStream::connect(self.socket()).is_err() {
            if self.process.has_exited() {
                bail!("charon exited: {}", self.log());
            }
            if Instant::now() > deadline {
                bail!("charon did not open its control socket: {}", self.log());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

impl Drop for Charon {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = writeln!(std::io::stderr(), "charon's log:\n{}", self.log());
        }
    }
}

fn strongswan_command(namespace: &str, directory: &Path, program: &str) -> Command {
    let mut command = processes::build_netns_command(namespace, program);
    command.env("STRONGSWAN_CONF", directory.join("strongswan.conf")).env("SWANCTL_DIR", directory);
    command
}

fn strongswan_conf(directory: &Path) -> String {
    let directory = directory.display();
    format!(
        "charon-systemd {{
  load = random nonce openssl pem pkcs1 pkcs8 x509 revocation constraints pubkey aes sha2 sha1 hmac gcm kdf socket-default vici kernel-netlink
  install_routes = no
  install_virtual_ip = no
  signature_authentication_constraints = no
  rsa_pss = yes
  plugins {{ vici {{ socket = unix://{directory}/vici }} }}
  filelog {{ log {{
    path = {directory}/charon.log
    default = 1
    ike = 2
    cfg = 2
    flush_line = yes
  }} }}
}}
"
    )
}
