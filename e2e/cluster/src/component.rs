//! Starts a cluster component, such as etcd or a kubelet, and waits for it to become ready.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::machine::Machine;
use crate::paths::ClusterPaths;
use crate::record::ProcessTable;
use processes::{run, tail_file};

/// Multiplier for readiness timeouts, whose base values assume an idle host.
const TIMEOUT_MULTIPLIER: u32 = 4;

/// Method of checking that a component is ready.
#[derive(Debug, Clone)]
enum ReadinessCheck {
    Alive,
    /// The URL returns status 200. An `http` URL is requested from inside the component's machine,
    /// an `https` URL from the host with the admin certificate.
    Url(String),
    /// The Unix socket at this path inside the component's machine accepts connections.
    Socket(String),
}

/// Command line and readiness check of a cluster daemon, such as etcd or a kubelet.
#[derive(Debug, Clone)]
pub(crate) struct Component {
    /// Name of the machine that the component runs in.
    pub(crate) machine: String,
    /// Component name, also used in the log file name.
    pub(crate) name: &'static str,
    program: PathBuf,
    arguments: Vec<String>,
    readiness: ReadinessCheck,
    ready_timeout: Duration,
    /// Whether to restart the component if it exits before becoming ready.
    restart_on_exit: bool,
}

impl Component {
    /// Creates a component with no command-line arguments.
    pub(crate) fn new(machine: &str, name: &'static str, program: PathBuf) -> Self {
        Self {
            machine: machine.to_owned(),
            name,
            program,
            arguments: Vec::new(),
            readiness: ReadinessCheck::Alive,
            ready_timeout: Duration::from_secs(5),
            restart_on_exit: false,
        }
    }

    /// Adds `--option=value`.
    pub(crate) fn option(mut self, name: &str, value: &str) -> Self {
        self.arguments.push(format!("{name}={value}"));
        self
    }

    /// Adds `--option=file`.
    pub(crate) fn file_option(self, name: &str, file: PathBuf) -> Self {
        self.option(name, &file.display().to_string())
    }

    /// Adds an option without a value.
    pub(crate) fn flag(mut self, name: &str) -> Self {
        self.arguments.push(name.to_owned());
        self
    }

    /// Treats the component as ready once `url` returns status 200.
    pub(crate) fn with_ready_url(mut self, url: &str, timeout: Duration) -> Self {
        self.readiness = ReadinessCheck::Url(url.to_owned());
        self.ready_timeout = timeout;
        self
    }

    /// Treats the component as ready once the Unix socket at `path` accepts a connection.
    pub(crate) fn with_ready_socket(mut self, path: &str, timeout: Duration) -> Self {
        self.readiness = ReadinessCheck::Socket(path.to_owned());
        self.ready_timeout = timeout;
        self
    }

    /// Enables restarts during startup, for a component that exits when a dependency is not ready
    /// and relies on a service manager.
    pub(crate) fn with_restarts(mut self) -> Self {
        self.restart_on_exit = true;
        self
    }

    /// Returns the log file name without its extension.
    pub(crate) fn log_name(&self) -> String {
        format!("{}-{}", self.machine, self.name)
    }

    pub(crate) fn is_alive(&self, records: &ProcessTable) -> bool {
        records.find(self.name, Some(&self.machine)).is_some_and(crate::record::Process::is_alive)
    }

    /// Starts the component unless it is already running. Returns whether it was started.
    pub(crate) fn start(
        &self,
        paths: &ClusterPaths,
        records: &mut ProcessTable,
        machine: &Machine,
    ) -> Result<bool> {
        if self.is_alive(records) {
            return Ok(false);
        }
        let log = paths.log_file(&self.log_name());
        machine.spawn(records, &log, self.name, &self.program, &self.arguments)?;
        Ok(true)
    }

    /// Waits until the component passes its readiness check.
    pub(crate) fn wait_until_ready(
        &self,
        paths: &ClusterPaths,
        records: &mut ProcessTable,
        machine: &Machine,
    ) -> Result<()> {
        let start = Instant::now();
        let timeout = self.ready_timeout * TIMEOUT_MULTIPLIER;
        let name = self.log_name();
        let log = paths.log_file(&name);
        let log_tail = || format!("{}\n{}", log.display(), tail_file(&log, 12));
        while !self.is_ready(paths, machine) {
            if self.restart_on_exit {
                self.start(paths, records, machine)?;
            } else if !self.is_alive(records) {
                bail!("{name} exited during startup: {}", log_tail());
            }
            if start.elapsed() > timeout {
                let seconds = timeout.as_secs();
                bail!("{name} is not ready after {seconds} s: {}", log_tail());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    fn is_ready(&self, paths: &ClusterPaths, machine: &Machine) -> bool {
        match &self.readiness {
            ReadinessCheck::Alive => true,
            ReadinessCheck::Socket(path) => {
                // Reach the socket in the machine's mount namespace through `/proc/PID/root`.
                UnixStream::connect(format!("/proc/{}/root{path}", machine.init.pid)).is_ok()
            }
            ReadinessCheck::Url(url) if url.starts_with("https://") => {
                let Some(path) = url.splitn(4, '/').nth(3) else {
                    return false;
                };
                crate::kubectl::kubectl(paths).is_ok_and(|mut kubectl| {
                    run(kubectl.args(["get", "--raw", &format!("/{path}")])).is_ok()
                })
            }
            ReadinessCheck::Url(url) => http_ok(machine, url),
        }
    }
}

/// Returns whether an `http` URL on the machine's loopback address responds with status 200.
fn http_ok(machine: &Machine, url: &str) -> bool {
    let Some((host, path)) = url.strip_prefix("http://").and_then(|rest| rest.split_once('/'))
    else {
        return false;
    };
    let fetch_status_line = || -> Result<String> {
        let mut stream = TcpStream::connect(host)?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(format!("GET /{path} HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        Ok(line)
    };
    machine.run_in_netns(fetch_status_line).is_ok_and(|line| line.contains(" 200 "))
}
