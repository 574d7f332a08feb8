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
use crds::identity::{CertificateFiles, IdentityKind, IdentityPattern, READERS};
use crds::key_server_config::{
    AdminConfig, AdminTls, Authentication, CooperativeConfig, IkeConfig, KeyServerConfig,
    MemberConfig, MetricsConfig, PeerTls, TimingConfig, default_certificate_renew_before,
};
use crds::policy::{GroupPolicy, SignatureAlgorithm};
use processes::Daemon;
use runtime::tls::TlsFiles;
use serde_json::json;
use testbed::provision::certificates::{Authority, Subject};

use super::credentials::{member_name, subject};
use super::ports::Ports;
use super::{GROUP, GROUP_ID};

/// The maximum number of key servers per group.
const MOST: usize = 8;
/// The timeout for key servers to become ready.
const PATIENCE: Duration = Duration::from_secs(180);
/// The interval between readiness checks.
const PAUSE: Duration = Duration::from_millis(50);

/// The keys or CA with which the key servers authenticate members.
pub enum Trust<'a> {
    /// The pre-shared key of each member, by member index.
    PreSharedKeys(&'a [Vec<u8>]),
    Certificates(&'a Authority),
}

/// The group settings of a load test.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// The number of members per unicast rekey batch.
    pub batch_size: u32,
    /// The time to wait for a member's acknowledgement before retransmitting the rekey.
    pub acknowledgement_timeout: Duration,
    /// The number of additional groups, without members, on the same key servers.
    pub other_groups: u32,
}

impl Default for Terms {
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
pub struct Servers {
    // Fields drop in declaration order, so the processes stop before their ports and files are
    // released.
    processes: Vec<Daemon>,
    servers: Vec<KeyServer>,
    client: Client,
    _ports: Ports,
    directory: tempfile::TempDir,
}

impl Servers {
    /// Starts `count` key servers from the binary in `bin_dir` and waits until they serve the
    /// group.
    pub async fn start(
        count: usize,
        programs: &Path,
        trust: &Trust<'_>,
        terms: Terms,
    ) -> Result<Self> {
        ensure!(
            (1..=MOST).contains(&count),
            "the number of key servers must be between 1 and {MOST}"
        );
        let program = programs.join("keyserver");
        ensure!(
            program.is_file(),
            "{} does not exist; build it with `cargo build --workspace --release`",
            program.display()
        );
        let directory = tempfile::Builder::new().prefix("getvpn-load-").tempdir()?;
        let mut ports = Ports::default();
        let servers = plan(count, &mut ports)?;
        let client = write_all(directory.path(), &servers, trust, &mut ports)?;
        let mut running = Self {
            processes: Vec::new(),
            servers,
            client,
            _ports: ports,
            directory,
        };
        running.spawn(&program)?;
        running.ready(terms).await?;
        Ok(running)
    }

    pub fn ike(&self) -> Vec<SocketAddr> {
        self.servers.iter().map(|server| server.ike).collect()
    }

    /// Returns the PIDs of the key servers.
    pub fn ids(&self) -> Vec<u32> {
        self.processes.iter().map(Daemon::id).collect()
    }

    /// Returns an admin client for the current primary, waiting if an election is in progress.
    pub async fn primary(&self) -> Result<Client> {
        let deadline = runtime::clock::now() + PATIENCE;
        loop {
            let status = self.client.status().await?;
            if let Some(address) = status.primary_admin_address {
                return Ok(self.client.clone().at(vec![address]));
            }
            ensure!(
                runtime::clock::now() < deadline,
                "timed out waiting for a primary"
            );
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns the warning and error lines from the key servers' logs.
    pub fn trouble(&self) -> Vec<String> {
        let mut found = Vec::new();
        for server in &self.servers {
            let log = std::fs::read_to_string(self.log(&server.name)).unwrap_or_default();
            let lines = log
                .lines()
                .filter(|line| line.contains("WARN") || line.contains("ERROR"));
            found.extend(lines.map(|line| format!("{}: {line}", server.name)));
        }
        found
    }

    fn log(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.log"))
    }

    fn spawn(&mut self, program: &Path) -> Result<()> {
        for KeyServer { name, .. } in &self.servers {
            let mut command = Command::new(program);
            command
                .arg("--config")
                .arg(self.directory.path().join(format!("{name}.yaml")))
                .env("GETVPN_LOG", "info");
            let process = Daemon::start(&mut command, &self.log(name))?;
            self.processes.push(process);
        }
        Ok(())
    }

    /// Creates the groups and waits until every key server has their keys.
    async fn ready(&mut self, terms: Terms) -> Result<()> {
        let deadline = runtime::clock::now() + PATIENCE;
        let policy = policy(terms)?;
        let (mut made, mut refused) = (false, String::new());
        loop {
            self.check_alive()?;
            if !made && self.is_led().await {
                // The request can fail because of a new election, so keep the error and retry.
                match self.client.put_group(&policy).await {
                    Ok(_) => made = true,
                    Err(error) => refused = format!(": {error}"),
                }
            }
            if made && self.is_keyed(GROUP).await {
                return self.add_groups(&policy, terms.other_groups).await;
            }
            if runtime::clock::now() > deadline {
                bail!(
                    "the key servers did not start serving the group within {} s{refused}",
                    PATIENCE.as_secs()
                );
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    fn check_alive(&mut self) -> Result<()> {
        for (server, process) in self.servers.iter().zip(&mut self.processes) {
            if process.has_ended() {
                bail!("key server {} exited: {}", server.name, process.said());
            }
        }
        Ok(())
    }

    /// Returns whether every key server has a quorum and knows the primary.
    async fn is_led(&self) -> bool {
        for server in &self.servers {
            let client = self.client.clone().at(vec![server.admin.to_string()]);
            let led = client.status().await.is_ok_and(|status| {
                status.role != ServerRole::NoQuorum && status.primary_admin_address.is_some()
            });
            if !led {
                return false;
            }
        }
        true
    }

    /// Creates `count` additional groups with the same policy and waits until each has keys.
    async fn add_groups(&self, policy: &GroupPolicy, count: u32) -> Result<()> {
        for number in 1..=count {
            let mut other = policy.clone();
            other.name = format!("{GROUP}-{number}");
            other.group_id = GROUP_ID + number;
            // Use Ed25519, because generating an RSA key for each group would take minutes.
            other.rekey.signature = SignatureAlgorithm::Ed25519;
            self.client.put_group(&other).await?;
        }
        let deadline = runtime::clock::now() + PATIENCE;
        for number in 1..=count {
            let name = format!("{GROUP}-{number}");
            while !self.is_keyed(&name).await {
                ensure!(
                    runtime::clock::now() < deadline,
                    "timed out waiting for the keys of group {name}"
                );
                tokio::time::sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    /// Returns whether every key server has the keys of `group`.
    async fn is_keyed(&self, group: &str) -> bool {
        for server in &self.servers {
            let client = self.client.clone().at(vec![server.admin.to_string()]);
            let keyed = client
                .group(group)
                .await
                .is_ok_and(|status| status.rekey_sa.is_some() && !status.traffic_keys.is_empty());
            if !keyed {
                return false;
            }
        }
        true
    }
}

/// Assigns names and addresses to `count` key servers. Each gets its own IP address, because
/// members expect all of them to use the same IKE port.
fn plan(count: usize, ports: &mut Ports) -> Result<Vec<KeyServer>> {
    let ike = ports.take()?;
    let servers = (0..count).map(|index| {
        let address = Ipv4Addr::new(127, 0, 2, u8::try_from(index + 1)?);
        Ok(KeyServer {
            name: format!("ks-{index}"),
            ike: SocketAddr::from((address, ike)),
            admin: SocketAddr::from((Ipv4Addr::LOCALHOST, ports.take()?)),
        })
    });
    servers.collect()
}

/// Writes all configuration, key and certificate files, and returns an admin API client that uses
/// them.
fn write_all(
    directory: &Path,
    servers: &[KeyServer],
    trust: &Trust<'_>,
    ports: &mut Ports,
) -> Result<Client> {
    let tls = Authority::new("getvpn load administration")?;
    write(directory, "tls-ca.pem", tls.certificate())?;
    let sealing_key = hex::encode(runtime::entropy::bytes::<32>());
    write(directory, "sealing.key", &sealing_key)?;
    match trust {
        Trust::PreSharedKeys(keys) => write(directory, "psk.yaml", &key_file(keys))?,
        Trust::Certificates(authority) => write(directory, "ike-ca.pem", authority.certificate())?,
    }
    let nat_traversal = ports.take()?;
    let (mut peers, mut listening) = (Vec::new(), Vec::new());
    for (index, server) in servers.iter().enumerate() {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.take()?));
        peers.push(MemberConfig {
            name: server.name.clone(),
            address: Some(address.to_string()),
            priority: u8::try_from(100 - index * 5)?,
        });
        listening.push(address);
    }
    for (index, server) in servers.iter().enumerate() {
        let name = &server.name;
        std::fs::DirBuilder::new()
            .mode(0o700)
            .create(directory.join(format!("data-{name}")))?;
        issue(&tls, directory, name)?;
        let identity = format!("{name}.keyserver.getvpn");
        let mut authentication = Authentication::default();
        match trust {
            Trust::PreSharedKeys(_) => {
                authentication.pre_shared_keys_file = Some("psk.yaml".into())
            }
            Trust::Certificates(authority) => {
                let (chain, key) = (format!("ike-{name}.pem"), format!("ike-{name}.key"));
                authority.issue(
                    &subject(&identity),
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
        let configuration = KeyServerConfig {
            name: Some(name.clone()),
            data_directory: format!("data-{name}").into(),
            sealing_key_file: "sealing.key".into(),
            priority: None,
            ike: IkeConfig {
                addresses: Some(vec![server.ike.ip()]),
                port: server.ike.port(),
                nat_traversal_port: nat_traversal,
            },
            identity: IdentityPattern {
                kind: IdentityKind::Fqdn,
                value: identity,
            },
            authentication,
            cooperative: CooperativeConfig {
                listen: listening[index],
                domain: None,
                tls: PeerTls {
                    certificate_file: tls_file("pem"),
                    key_file: tls_file("key"),
                    trust_file: "tls-ca.pem".into(),
                },
                initial_members: peers.clone(),
            },
            admin: AdminConfig {
                listen: server.admin,
                address: None,
                readers: vec![READERS.to_owned()],
                administrators: Vec::new(),
                tls: AdminTls {
                    certificate_file: tls_file("pem"),
                    key_file: tls_file("key"),
                    client_trust_file: "tls-ca.pem".into(),
                },
            },
            metrics: Some(MetricsConfig {
                listen: SocketAddr::from((Ipv4Addr::LOCALHOST, ports.take()?)),
                certificate_renew_before_seconds: default_certificate_renew_before(),
            }),
            timing: TimingConfig::default(),
        };
        // JSON is valid YAML, so the configuration can be written as JSON.
        let text = serde_json::to_string_pretty(&configuration)?;
        write(directory, &format!("{name}.yaml"), &text)?;
    }
    let files = issue(&tls, directory, "administrator")?;
    let addresses = servers.iter().map(|it| it.admin.to_string()).collect();
    let client = Client::new(addresses, Arc::new(runtime::tls::client(&files)?));
    Ok(client.with_timeout(PATIENCE).with_connect_timeout(PATIENCE))
}

fn issue(tls: &Authority, directory: &Path, name: &str) -> Result<TlsFiles> {
    let subject = Subject {
        addresses: vec![Ipv4Addr::LOCALHOST.into()],
        ..subject(name)
    };
    let files = TlsFiles {
        certificate: directory.join(format!("tls-{name}.pem")),
        key: directory.join(format!("tls-{name}.key")),
        trust: directory.join("tls-ca.pem"),
    };
    tls.issue(&subject, &files.certificate, &files.key)?;
    Ok(files)
}

/// Renders the key servers' pre-shared key file, with one key per member.
fn key_file(keys: &[Vec<u8>]) -> String {
    let lines = keys.iter().enumerate().map(|(index, key)| {
        let (name, key) = (member_name(index), hex::encode(key));
        format!("- {{ identity: {{ type: FQDN, value: {name} }}, key: {key} }}\n")
    });
    lines.collect()
}

fn policy(terms: Terms) -> Result<GroupPolicy> {
    let milliseconds = terms.acknowledgement_timeout.as_millis();
    Ok(serde_json::from_value(json!({
        "name": GROUP,
        "groupId": GROUP_ID,
        "rekey": {
            "batchSize": terms.batch_size,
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
