//! Configures and starts real key server processes for a load test, and creates the group that
//! members join.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use crds::admin::client::Client;
use crds::admin::status::ServerRole;
use crds::identity::CertificateFiles;
use crds::key_server_config::{AdminTls, Authentication, MemberConfig, PeerTls};
use crds::policy::{GroupPolicy, SignatureAlgorithm};
use processes::Daemon;
use runtime::tls::TlsFiles;
use serde_json::json;
use sites::ca::{Ca, Subject};
use sites::key_server_config;
use testbed::provision::CaFiles as _;

use super::credentials::member_name;
use super::ports::PortReservations;
use super::{GROUP_ID, GROUP_NAME};

/// The maximum number of key servers per group.
const MAX_KEY_SERVERS: usize = 8;
/// The timeout for key servers to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// The interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The keys or CA with which the key servers authenticate members.
pub enum MemberTrust<'a> {
    /// The pre-shared key of each member, by member index.
    PreSharedKeys(&'a [Vec<u8>]),
    Certificates(&'a Ca),
}

/// The group settings of a load test.
#[derive(Debug, Clone, Copy)]
pub struct GroupOptions {
    /// The number of members per unicast rekey batch.
    pub batch_size: u32,
    /// The time to wait for a member's acknowledgement before retransmitting the rekey.
    pub acknowledgement_timeout: Duration,
    /// The number of additional groups, without members, on the same key servers.
    pub other_groups: u32,
}

impl Default for GroupOptions {
    fn default() -> Self {
        let policy = crds::policy::RekeyPolicy::default();
        Self {
            batch_size: policy.batch_size,
            acknowledgement_timeout: Duration::from_millis(
                policy.acknowledgement_timeout_ms.into(),
            ),
            other_groups: 0,
        }
    }
}

struct KeyServer {
    name: String,
    ike: SocketAddr,
    admin: SocketAddr,
}

/// A set of running key servers, stopped on drop.
pub struct KeyServerCluster {
    // Fields drop in declaration order, so the processes stop before their ports and files are
    // released.
    processes: Vec<Daemon>,
    servers: Vec<KeyServer>,
    client: Client,
    _ports: PortReservations,
    directory: tempfile::TempDir,
}

impl KeyServerCluster {
    /// Starts `count` key servers from the binary in `bin_dir` and waits until they serve the
    /// group.
    pub async fn start(
        count: usize,
        bin_dir: &Path,
        trust: &MemberTrust<'_>,
        settings: GroupOptions,
    ) -> Result<Self> {
        ensure!(
            (1..=MAX_KEY_SERVERS).contains(&count),
            "the number of key servers must be between 1 and {MAX_KEY_SERVERS}"
        );
        let binary = bin_dir.join("keyserver");
        ensure!(
            binary.is_file(),
            "{} does not exist; build it with `cargo build --workspace --release`",
            binary.display()
        );
        let directory = tempfile::Builder::new().prefix("getvpn-load-").tempdir()?;
        let mut ports = PortReservations::default();
        let servers = assign_addresses(count, &mut ports)?;
        let client = write_config_files(directory.path(), &servers, trust, &mut ports)?;
        let mut running = Self { processes: Vec::new(), servers, client, _ports: ports, directory };
        running.spawn(&binary)?;
        running.create_groups(settings).await?;
        Ok(running)
    }

    pub fn ike_addresses(&self) -> Vec<SocketAddr> {
        self.servers.iter().map(|server| server.ike).collect()
    }

    /// Returns the PIDs of the key servers.
    pub fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Daemon::id).collect()
    }

    /// Returns an admin client for the current primary, waiting if an election is in progress.
    pub async fn primary(&self) -> Result<Client> {
        let deadline = runtime::clock::now() + READY_TIMEOUT;
        loop {
            let status = self.client.status().await?;
            if let Some(address) = status.primary_admin_address {
                return Ok(self.client.clone().with_addresses(vec![address]));
            }
            ensure!(runtime::clock::now() < deadline, "timed out waiting for a primary");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the warning and error lines from the key servers' logs.
    pub fn logged_warnings(&self) -> Vec<String> {
        let mut found = Vec::new();
        for server in &self.servers {
            let log = std::fs::read_to_string(self.log_path(&server.name)).unwrap_or_default();
            let lines = log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR"));
            found.extend(lines.map(|line| format!("{}: {line}", server.name)));
        }
        found
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.log"))
    }

    fn spawn(&mut self, binary: &Path) -> Result<()> {
        for KeyServer { name, .. } in &self.servers {
            let mut command = Command::new(binary);
            command
                .arg("--config")
                .arg(self.directory.path().join(format!("{name}.yaml")))
                .env("GETVPN_LOG", "info");
            let process = Daemon::start(&mut command, &self.log_path(name))?;
            self.processes.push(process);
        }
        Ok(())
    }

    /// Creates the groups and waits until every key server has their keys.
    async fn create_groups(&mut self, settings: GroupOptions) -> Result<()> {
        let deadline = runtime::clock::now() + READY_TIMEOUT;
        let policy = policy(settings)?;
        let (mut created, mut last_error) = (false, String::new());
        loop {
            self.check_alive()?;
            if !created && self.all_know_primary().await {
                // The request can fail because of a new election, so keep the error and retry.
                match self.client.put_group(&policy).await {
                    Ok(_) => created = true,
                    Err(error) => last_error = format!(": {error}"),
                }
            }
            if created && self.all_have_keys(GROUP_NAME).await {
                return self.add_groups(&policy, settings.other_groups).await;
            }
            if runtime::clock::now() > deadline {
                bail!(
                    "the key servers did not start serving the group within {} s{last_error}",
                    READY_TIMEOUT.as_secs()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn check_alive(&mut self) -> Result<()> {
        for (server, process) in self.servers.iter().zip(&mut self.processes) {
            if process.has_exited() {
                bail!("key server {} exited: {}", server.name, process.log_tail());
            }
        }
        Ok(())
    }

    /// Returns whether every key server has a quorum and knows the primary.
    async fn all_know_primary(&self) -> bool {
        for server in &self.servers {
            let client = self.client.clone().with_addresses(vec![server.admin.to_string()]);
            let knows_primary = client.status().await.is_ok_and(|status| {
                status.role != ServerRole::NoQuorum && status.primary_admin_address.is_some()
            });
            if !knows_primary {
                return false;
            }
        }
        true
    }

    /// Creates `count` additional groups with the same policy and waits until each has keys.
    async fn add_groups(&self, policy: &GroupPolicy, count: u32) -> Result<()> {
        for number in 1..=count {
            let mut other = policy.clone();
            other.name = format!("{GROUP_NAME}-{number}");
            other.group_id = GROUP_ID + number;
            // Use Ed25519, because generating an RSA key for each group would take minutes.
            other.rekey.signature = SignatureAlgorithm::Ed25519;
            self.client.put_group(&other).await?;
        }
        let deadline = runtime::clock::now() + READY_TIMEOUT;
        for number in 1..=count {
            let name = format!("{GROUP_NAME}-{number}");
            while !self.all_have_keys(&name).await {
                ensure!(
                    runtime::clock::now() < deadline,
                    "timed out waiting for the keys of group {name}"
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns whether every key server has the keys of `group`.
    async fn all_have_keys(&self, group: &str) -> bool {
        for server in &self.servers {
            let client = self.client.clone().with_addresses(vec![server.admin.to_string()]);
            let has_keys = client
                .group(group)
                .await
                .is_ok_and(|status| status.rekey_sa.is_some() && !status.traffic_keys.is_empty());
            if !has_keys {
                return false;
            }
        }
        true
    }
}

/// Assigns names and addresses to `count` key servers. Each gets its own IP address, because
/// members expect all of them to use the same IKE port.
fn assign_addresses(count: usize, ports: &mut PortReservations) -> Result<Vec<KeyServer>> {
    let ike = ports.reserve()?;
    let servers = (0..count).map(|index| {
        let address = Ipv4Addr::new(127, 0, 2, u8::try_from(index + 1)?);
        Ok(KeyServer {
            name: format!("ks-{index}"),
            ike: SocketAddr::from((address, ike)),
            admin: SocketAddr::from((Ipv4Addr::LOCALHOST, ports.reserve()?)),
        })
    });
    servers.collect()
}

/// Writes all configuration, key and certificate files, and returns an admin API client that uses
/// them.
fn write_config_files(
    directory: &Path,
    servers: &[KeyServer],
    trust: &MemberTrust<'_>,
    ports: &mut PortReservations,
) -> Result<Client> {
    let tls = Ca::for_lab("getvpn load administration")?;
    write(directory, "tls-ca.pem", &tls.certificate.to_pem())?;
    let sealing_key = hex::encode(runtime::entropy::bytes::<32>());
    write(directory, "sealing.key", &sealing_key)?;
    match trust {
        MemberTrust::PreSharedKeys(keys) => write(directory, "psk.yaml", &render_psk_file(keys))?,
        MemberTrust::Certificates(ca) => write(directory, "ike-ca.pem", &ca.certificate.to_pem())?,
    }
    let nat_traversal = ports.reserve()?;
    let (mut peers, mut listening) = (Vec::new(), Vec::new());
    for (index, server) in servers.iter().enumerate() {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.reserve()?));
        peers.push(MemberConfig {
            name: server.name.clone(),
            address: Some(address.to_string()),
            priority: u8::try_from(100 - index * 5)?,
        });
        listening.push(address);
    }
    for (index, server) in servers.iter().enumerate() {
        let name = &server.name;
        std::fs::DirBuilder::new().mode(0o700).create(directory.join(format!("data-{name}")))?;
        issue(&tls, directory, name)?;
        let identity = format!("{name}.keyserver.getvpn");
        let mut authentication = Authentication::default();
        match trust {
            MemberTrust::PreSharedKeys(_) => {
                authentication.pre_shared_keys_file = Some("psk.yaml".into())
            }
            MemberTrust::Certificates(ca) => {
                let (chain, key) = (format!("ike-{name}.pem"), format!("ike-{name}.key"));
                ca.issue_to_files(
                    &Subject::in_lab(&identity, &[&identity]),
                    &directory.join(&chain),
                    &directory.join(&key),
                )?;
                authentication.certificate = Some(CertificateFiles {
                    chain_file: chain.into(),
                    key_file: key.into(),
                    trust_file: "ike-ca.pem".into(),
                });
            }
        }
        let tls_file = |suffix: &str| PathBuf::from(format!("tls-{name}.{suffix}"));
        let mut configuration =
            key_server_config::build(name.clone(), server.ike.ip(), identity, peers.clone());
        configuration.data_directory = format!("data-{name}").into();
        configuration.authentication = authentication;
        configuration.ike.port = server.ike.port();
        configuration.ike.nat_traversal_port = nat_traversal;
        configuration.cooperative.listen = listening[index];
        configuration.cooperative.tls = PeerTls {
            certificate_file: tls_file("pem"),
            key_file: tls_file("key"),
            trust_file: "tls-ca.pem".into(),
        };
        configuration.admin.listen = server.admin;
        configuration.admin.administrators.clear();
        configuration.admin.tls = AdminTls {
            certificate_file: tls_file("pem"),
            key_file: tls_file("key"),
            client_trust_file: "tls-ca.pem".into(),
        };
        if let Some(metrics) = &mut configuration.metrics {
            metrics.listen.set_port(ports.reserve()?);
        }
        // JSON is valid YAML, so the configuration can be written as JSON.
        let text = serde_json::to_string_pretty(&configuration)?;
        write(directory, &format!("{name}.yaml"), &text)?;
    }
    let files = issue(&tls, directory, "administrator")?;
    let addresses = servers.iter().map(|it| it.admin.to_string()).collect();
    let client = Client::new(addresses, Arc::new(runtime::tls::build_client_config(&files)?));
    Ok(client.with_timeout(READY_TIMEOUT).with_connect_timeout(READY_TIMEOUT))
}

fn issue(tls: &Ca, directory: &Path, name: &str) -> Result<TlsFiles> {
    let subject = Subject::in_lab(name, &[name, "127.0.0.1"]);
    let files = TlsFiles {
        certificate: directory.join(format!("tls-{name}.pem")),
        key: directory.join(format!("tls-{name}.key")),
        trust: directory.join("tls-ca.pem"),
    };
    tls.issue_to_files(&subject, &files.certificate, &files.key)?;
    Ok(files)
}

/// Renders the key servers' pre-shared key file, with one key per member.
fn render_psk_file(keys: &[Vec<u8>]) -> String {
    let lines = keys.iter().enumerate().map(|(index, key)| {
        let (name, key) = (member_name(index), hex::encode(key));
        format!("- {{ identity: {{ type: FQDN, value: {name} }}, key: {key} }}\n")
    });
    lines.collect()
}

fn policy(settings: GroupOptions) -> Result<GroupPolicy> {
    let milliseconds = settings.acknowledgement_timeout.as_millis();
    Ok(serde_json::from_value(json!({
        "name": GROUP_NAME,
        "groupId": GROUP_ID,
        "rekey": {
            "batchSize": settings.batch_size,
            "acknowledgementTimeoutMs": u32::try_from(milliseconds)?,
        },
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
    }))?)
}

fn write(directory: &Path, name: &str, text: &str) -> Result<()> {
    let path = directory.join(name);
    std::fs::write(&path, text).with_context(|| path.display().to_string())
}
