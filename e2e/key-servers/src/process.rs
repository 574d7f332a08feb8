//! Real key server processes on loopback.

mod files;
mod start;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;

use crds::admin::client::{Client, ClientError};
use crds::admin::error::ErrorCode;
use crds::admin::request::RekeyRequest;
use crds::admin::status::{GroupStatus, ServerRole, ServerStatus};
use crds::policy::GroupPolicy;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rcgen::DnType;
use runtime::tls::TlsFiles;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::ca::TestCa;
use crate::ports::Ports;
use crate::waiting::{TEST_TIMEOUT, poll_until, retry_until, wait_until};

/// The key server processes of one test.
pub struct Processes {
    program: PathBuf,
    home: PathBuf,
    ca: TestCa,
    peers: Vec<SocketAddr>,
    admins: Vec<SocketAddr>,
    metrics: Vec<SocketAddr>,
    ike: Vec<SocketAddr>,
    nat_port: u16,
    children: Vec<Option<Child>>,
    environment: Vec<(&'static str, String)>,
    /// Whether the configuration files omit the name, addresses and priority and refer to peers by
    /// host name, as in a StatefulSet.
    shared_config: bool,
    /// Number of key servers listed in the configuration files.
    configured: usize,
    /// The configuration's `authentication`, in which `{name}` stands for the key server's name.
    authentication: String,
    has_relaxed_timing: bool,
    _ports: Ports,
    _directory: tempfile::TempDir,
}

impl Processes {
    /// Returns the address at which members register with key server `index`.
    pub fn ike_address(&self, index: usize) -> SocketAddr {
        self.ike[index]
    }

    /// Returns the admin API address of key server `index`.
    pub fn admin_address(&self, index: usize) -> SocketAddr {
        self.admins[index]
    }

    /// Returns the IDs of the running processes.
    pub fn pids(&self) -> Vec<u32> {
        self.children.iter().flatten().map(Child::id).collect()
    }

    /// Sets an environment variable for key servers started after this call.
    pub fn set_env(&mut self, name: &'static str, value: impl Into<String>) {
        self.environment.push((name, value.into()));
    }

    /// Returns the path of the configuration file of key server `index`.
    pub fn config_path(&self, index: usize) -> PathBuf {
        self.home.join(format!("ks-{index}.yaml"))
    }

    /// Returns the data directory of key server `index`.
    pub fn data_directory(&self, index: usize) -> PathBuf {
        self.home.join(format!("data-{index}"))
    }

    /// Returns the temporary directory that holds all of the test's files.
    pub fn home(&self) -> &Path {
        &self.home
    }

    /// Starts key server `index`; its log goes to a file.
    pub fn start(&mut self, index: usize) {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.home.join(format!("ks-{index}.log")))
            .expect("log file");
        let child = self.command(index).stderr(log).spawn().expect("the program starts");
        self.children[index] = Some(child);
    }

    /// Runs key server `index` until it exits, and returns its exit status, stdout and stderr.
    pub fn run_to_exit(&self, index: usize, arguments: &[&str]) -> (ExitStatus, String) {
        let output = self
            .command(index)
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .output()
            .expect("the program starts");
        (
            output.status,
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    }

    /// Runs key server `index` with stdout and stderr on a closed pipe, as when piped to `head`,
    /// and returns its exit status.
    pub fn run_with_closed_output(&self, index: usize, arguments: &[&str]) -> ExitStatus {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        self.command(index)
            .args(arguments)
            .stdout(writer.try_clone().expect("a second end"))
            .stderr(writer)
            .status()
            .expect("the program starts")
    }

    fn command(&self, index: usize) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("--config")
            .arg(self.config_path(index))
            .env("GETVPN_LOG", "info")
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null());
        if self.shared_config {
            command
                .env("GETVPN_NAME", format!("ks-{index}"))
                .env("GETVPN_ADDRESSES", self.ike[index].ip().to_string());
        }
        command
    }

    /// Sends `signal` to key server `index` and waits for it to exit.
    pub fn stop(&mut self, index: usize, signal: Signal) -> ExitStatus {
        let mut child = self.children[index].take().expect("it runs");
        kill(pid(&child), signal).expect("it lives");
        child.wait().expect("it ends")
    }

    /// Waits until key server `index` exits on its own.
    pub async fn wait_for_exit(&mut self, index: usize) -> ExitStatus {
        let child = self.children[index].as_mut().expect("it runs");
        let what = format!("key server {index} has exited");
        let status = wait_until(&what, || child.try_wait().expect("try_wait succeeds")).await;
        self.children[index] = None;
        status
    }

    /// Sends `signal` to key server `index` without waiting for it to exit.
    pub fn signal(&self, index: usize, signal: Signal) {
        let child = self.children[index].as_ref().expect("it runs");
        kill(pid(child), signal).expect("it lives");
    }

    /// Returns the DER certificate that key server `index` presents on its admin port, or on its
    /// Raft port if `use_raft_port` is set.
    pub async fn served_certificate(&self, index: usize, use_raft_port: bool) -> Vec<u8> {
        let address = if use_raft_port { self.peers[index] } else { self.admins[index] };
        let stream = self.connect(address).await;
        let chain = stream.get_ref().1.peer_certificates().expect("shown");
        chain[0].to_vec()
    }

    /// Opens a TLS connection to the admin API of key server `index`.
    pub async fn connect_as_administrator(&self, index: usize) -> TlsStream<TcpStream> {
        self.connect(self.admins[index]).await
    }

    async fn connect(&self, address: SocketAddr) -> TlsStream<TcpStream> {
        let files = self.ca.issue("visitor");
        let tls = Arc::new(runtime::tls::build_client_config(&files).expect("client credentials"));
        let stream = TcpStream::connect(address).await.expect("it listens");
        tokio_rustls::TlsConnector::from(tls)
            .connect(address.ip().into(), stream)
            .await
            .expect("accepted")
    }

    /// Returns the current log of key server `index`. Use [`Self::wait_for_log`] to check for an
    /// expected line.
    pub fn log(&self, index: usize) -> String {
        std::fs::read_to_string(self.home.join(format!("ks-{index}.log"))).unwrap_or_default()
    }

    /// Waits until the log of key server `index` contains `needle`, and returns the whole log. An
    /// event can become visible elsewhere before it is logged.
    pub async fn wait_for_log(&self, index: usize, needle: &str) -> String {
        let what = format!("key server {index} logs {needle:?}");
        wait_until(&what, || Some(self.log(index)).filter(|log| log.contains(needle))).await
    }

    /// Waits until a key server in `among` reports itself as primary, and returns its index. Peers
    /// can report a primary earlier, before it has applied all committed entries and accepts
    /// changes.
    pub async fn wait_for_primary(&self, among: &[usize]) -> usize {
        poll_until(&format!("one of {among:?} leads"), async || {
            for index in among {
                let status = self.client(&[*index]).status().await;
                if status.is_ok_and(|status| status.role == ServerRole::Primary) {
                    return Some(*index);
                }
            }
            None
        })
        .await
    }

    /// Returns an admin API client that tries the given key servers in order.
    pub fn client(&self, indexes: &[usize]) -> Client {
        self.client_with_tls(indexes, &self.ca.issue("administrator"))
    }

    /// Returns an admin API client with the certificate subject `CN=name,OU=unit,O=getvpn`.
    pub fn client_for_user(&self, indexes: &[usize], name: &str, unit: &str) -> Client {
        let subject = [
            (DnType::OrganizationName, "getvpn"),
            (DnType::OrganizationalUnitName, unit),
            (DnType::CommonName, name),
        ];
        self.client_with_subject(indexes, subject)
    }

    /// Returns a client whose subject has these attributes, in the order of `openssl req -subj`.
    pub fn client_with_subject(&self, indexes: &[usize], subject: [(DnType, &str); 3]) -> Client {
        let name = subject.each_ref().map(|(_, value)| *value).join("-");
        self.client_with_tls(indexes, &self.ca.issue_with_subject(&name, subject))
    }

    fn client_with_tls(&self, indexes: &[usize], files: &TlsFiles) -> Client {
        let tls = runtime::tls::build_client_config(files).expect("client credentials");
        let addresses = indexes.iter().map(|index| self.admins[*index].to_string()).collect();
        Client::new(addresses, Arc::new(tls))
            .with_timeout(TEST_TIMEOUT)
            .with_connect_timeout(TEST_TIMEOUT)
    }

    /// Returns the context switch counts of the threads of key server `index`, or `None` unless
    /// all of them are sleeping.
    pub fn context_switches_if_sleeping(&self, index: usize) -> Option<Vec<String>> {
        let id = self.children[index].as_ref().expect("it runs").id();
        let threads = std::fs::read_dir(format!("/proc/{id}/task")).expect("it runs");
        threads
            .map(|thread| {
                let status = std::fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
                let counts = status.lines().filter(|line| line.contains("ctxt_switches"));
                status.contains("State:\tS").then(|| counts.collect())
            })
            .collect()
    }

    /// Waits until `/readyz` of key server `index` succeeds.
    pub async fn wait_until_ready(&self, index: usize) {
        let address = self.metrics[index];
        let what = format!("key server {index} is ready");
        wait_until(&what, || {
            let response = get(address, "/readyz")?;
            response.starts_with("HTTP/1.1 200").then_some(())
        })
        .await;
    }

    /// Fetches `path` from the metrics port of key server `index`, or returns `None` if the request
    /// fails.
    pub fn try_get(&self, index: usize, path: &str) -> Option<String> {
        get(self.metrics[index], path)
    }

    /// Fetches `path` from the metrics port of key server `index`.
    pub fn get(&self, index: usize, path: &str) -> String {
        get(self.metrics[index], path).expect("it answers")
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            // Ignore errors, because the process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for index in 0..self.children.len() {
                eprintln!("--- log of key server {index}\n{}", self.log(index));
            }
        }
    }
}

fn pid(child: &Child) -> Pid {
    Pid::from_raw(i32::try_from(child.id()).expect("a process id"))
}

fn get(address: SocketAddr, path: &str) -> Option<String> {
    use std::io::{Read as _, Write as _};
    let mut stream = std::net::TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(TEST_TIMEOUT)).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: ks\r\nConnection: close\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response)
}

/// Returns a policy that protects 10.0.0.0/8.
pub fn policy(name: &str, group_id: u32) -> GroupPolicy {
    serde_json::from_value(serde_json::json!({
        "name": name,
        "groupId": group_id,
        "securityAssociations": [{
            "name": "all",
            "order": 100,
            "rules": [{
                "name": "any",
                "action": "Permit",
                "source": "10.0.0.0/8",
                "destination": "10.0.0.0/8",
            }],
        }],
    }))
    .expect("a policy")
}

/// Waits until the key server's status satisfies `predicate`, and returns that status.
pub async fn wait_for_status(
    client: &Client,
    what: &str,
    predicate: impl Fn(&ServerStatus) -> bool,
) -> ServerStatus {
    retry_until(what, async || match client.status().await {
        Ok(status) if predicate(&status) => Ok(status),
        other => Err(format!("{other:?}")),
    })
    .await
}

/// Requests the removal of a key server. Retries if the removal times out or the next primary has
/// not confirmed its leadership yet. Returns `PeerNotFound` if an earlier attempt already completed
/// the removal.
pub async fn try_remove(client: &Client, name: &str) -> Result<(), ErrorCode> {
    let retryable = [ErrorCode::Unknown, ErrorCode::NotPrimary, ErrorCode::NoQuorum];
    retry_until(&format!("the removal of {name} is decided"), async || {
        match client.remove_peer(name).await {
            Err(ClientError::Refused { body, .. }) if !retryable.contains(&body.code) => {
                Ok(Err(body.code))
            }
            result => result.map(Ok),
        }
    })
    .await
}

/// Removes an existing key server from the cluster.
pub async fn remove(client: &Client, name: &str) {
    let response = try_remove(client, name).await;
    let gone = matches!(response, Ok(()) | Err(ErrorCode::PeerNotFound));
    assert!(gone, "removal of {name}: {response:?}");
}

/// Waits until the group `name` has keys on the key server that `client` reaches.
pub async fn wait_for_keys(client: &Client, name: &str) -> GroupStatus {
    poll_until("the group has keys", async || {
        let status = client.group(name).await.ok()?;
        (status.rekey_sa.is_some() && !status.traffic_keys.is_empty()).then_some(status)
    })
    .await
}

/// Rekeys the group `voice` as soon as a primary accepts changes, and returns the new generation.
pub async fn rekey_after_failover(client: &Client) -> u64 {
    let rekey = async || client.rekey("voice", &RekeyRequest::default()).await;
    retry_until("a new primary accepts a rekey", rekey).await.generation
}

/// Starts the first key server, creates the group `voice` with ID 7, and waits for its keys.
pub async fn start_with_voice_group(servers: &mut Processes) -> Client {
    servers.start(0);
    servers.wait_until_ready(0).await;
    let client = servers.client(&[0]);
    let accepted = client.put_group(&policy("voice", 7)).await;
    accepted.expect("accepted");
    wait_for_keys(&client, "voice").await;
    client
}
