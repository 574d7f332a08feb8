//! Checks every cell of the threat model's permission matrix against real key servers.

use std::io::Write as _;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use crds::admin::client::{Client, ClientError};
use crds::admin::error::ErrorCode;
use crds::admin::request::{RekeyRequest, SigningKeyExportRequest};
use e2e::rig::Rig;
use e2e::rig::resources::read_example;
use keyserver::raft::transport::{CallError, PeerPool};
use keyserver::storage::{SealingKey, Store};
use rcgen::{CertificateParams, Issuer, KeyPair, date_time_ymd};
use runtime::tls::TlsFiles;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use sites::ca::{Ca, Subject};
use testbed::admin::{admin_tls_paths, read_only_tls_paths};
use testbed::error::LabError;
use testbed::namespace;
use testbed::provision::CaFiles as _;
use testbed::state::Node;

const TIMEOUT: Duration = Duration::from_secs(120);
const THREAT_MODEL_PAGE: &str = "docs/reference/access.md";
const MATRIX_HEADING: &str = "## Key server access by certificate";

/// The paths of a certificate and its private key.
#[derive(Clone)]
struct CertificateFiles(PathBuf, PathBuf);

struct Actor {
    /// The client certificate for TLS connections, if any.
    tls: Option<CertificateFiles>,
    /// The certificate for IKE registration, and the host name that it certifies.
    member: (CertificateFiles, String),
}

impl Actor {
    /// Creates an actor that uses the same certificate for TLS and for registration as `name`.
    fn new(pair: CertificateFiles, name: &str) -> Self {
        Self { tls: Some(pair.clone()), member: (pair, name.to_owned()) }
    }
}

/// Parses the permission matrix. Each row has an actor's name and a list of
/// `(operation, is_allowed)` pairs.
fn permission_matrix() -> Vec<(String, Vec<(String, bool)>)> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(THREAT_MODEL_PAGE);
    let text = std::fs::read_to_string(page).expect("the page");
    let (_, section) = text.split_once(MATRIX_HEADING).expect("the section");
    let cells = |line: &str| -> Vec<String> {
        let line = line.trim_matches('|');
        line.split('|').map(|cell| cell.trim().to_owned()).collect()
    };
    let lines = section.lines().skip_while(|line| !line.starts_with('|'));
    let mut rows = lines.take_while(|line| line.starts_with('|')).map(cells);
    let header = rows.next().expect("a table");
    let parse_cell = |cell: &String| match cell.as_str() {
        "yes" => true,
        "no" => false,
        other => panic!("`{other}` is neither yes nor no"),
    };
    rows.skip(1)
        .map(|row| {
            assert_eq!(row.len(), header.len(), "{row:?}");
            let cells = header.iter().zip(&row).skip(1);
            let cells = cells.map(|(operation, cell)| (operation.clone(), parse_cell(cell)));
            (row[0].clone(), cells.collect())
        })
        .collect()
}

/// A lab and a temporary directory for certificates. The member `m-2` is restarted with each
/// actor's credentials to test registration.
struct Fixture {
    rig: Rig,
    temp_dir: tempfile::TempDir,
}

impl Fixture {
    fn lab_file(&self, owner: &str, name: &str) -> PathBuf {
        self.rig.lab.name.directory().join(owner).join(name)
    }

    fn node_certificate(&self, node: &str, kind: &str) -> CertificateFiles {
        let file = |extension| self.lab_file(node, &format!("{kind}.{extension}"));
        CertificateFiles(file("pem"), file("key"))
    }

    /// Issues an expired certificate for `name` from the lab's CA of the given `kind` (`ike` or
    /// `tls`).
    fn issue_expired(&self, kind: &str, name: &str) -> CertificateFiles {
        let CertificateFiles(certificate, key) = self.node_certificate("kept", kind);
        let read = |path| std::fs::read_to_string(path).expect("the lab's CA");
        let key = KeyPair::from_pem(&read(key)).expect("a key");
        let issuer = Issuer::from_ca_cert_pem(&read(certificate), key).expect("a CA");
        let leaf_key = KeyPair::generate().expect("a key");
        let mut parameters = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        parameters.not_before = date_time_ymd(2024, 1, 1);
        parameters.not_after = date_time_ymd(2024, 2, 1);
        let certificate = parameters.signed_by(&leaf_key, &issuer).expect("a certificate");
        let pair = self.temp_certificate_paths(&format!("ended-{kind}"));
        std::fs::write(&pair.0, certificate.pem()).expect("written");
        std::fs::write(&pair.1, leaf_key.serialize_pem()).expect("written");
        pair
    }

    fn temp_certificate_paths(&self, name: &str) -> CertificateFiles {
        let file = |extension| self.temp_dir.path().join(format!("{name}.{extension}"));
        CertificateFiles(file("pem"), file("key"))
    }

    /// Returns an actor with a certificate for `m-2` from an untrusted CA.
    fn untrusted_actor(&self) -> Actor {
        let name = "m-2.member.getvpn";
        let subject = Subject::in_lab("m-2", &[name]);
        let pair = self.temp_certificate_paths("stranger");
        let ca = Ca::for_lab("somebody else").expect("a CA");
        ca.issue_to_files(&subject, &pair.0, &pair.1).expect("a certificate");
        Actor::new(pair, name)
    }

    fn actor(&self, actor_name: &str) -> Actor {
        let lab = &self.rig.lab.name;
        let from_tls_files = |files: TlsFiles| CertificateFiles(files.certificate, files.key);
        match actor_name {
            "nobody: no certificate" => Actor { tls: None, ..self.untrusted_actor() },
            "a member" => Actor::new(self.node_certificate("m-3", "ike"), "m-3.member.getvpn"),
            "an evicted member" => {
                Actor::new(self.node_certificate("m-1", "ike"), "m-1.member.getvpn")
            }
            "a member whose certificate has expired" => {
                Actor::new(self.issue_expired("ike", "m-4.member.getvpn"), "m-4.member.getvpn")
            }
            "a reader" => {
                Actor::new(from_tls_files(read_only_tls_paths(lab)), "CN=reader,O=getvpn lab")
            }
            "an administrator" => {
                Actor::new(from_tls_files(admin_tls_paths(lab)), "CN=administrator,O=getvpn lab")
            }
            "an administrator whose certificate has expired" => {
                Actor::new(self.issue_expired("tls", "administrator"), "administrator")
            }
            "a key server" => Actor {
                tls: Some(self.node_certificate("ks-0", "tls")),
                member: (self.node_certificate("ks-0", "ike"), "ks-0.keyserver.getvpn".to_owned()),
            },
            "a client of an untrusted CA" => self.untrusted_actor(),
            other => panic!(
                "{THREAT_MODEL_PAGE} lists the actor `{other}`, which this test does not implement"
            ),
        }
    }

    fn can_perform(&mut self, actor: &Actor, operation: &str) -> Result<bool> {
        match operation {
            "join, get keys" => self.can_register(actor),
            "list members" => self.can_call_admin_api(actor, async |client, group| {
                client.members(group).await.map(drop)
            }),
            "change keys" => self.can_call_admin_api(actor, async |client, group| {
                client.rekey(group, &RekeyRequest::default()).await.map(drop)
            }),
            "get the signing key" => self.can_call_admin_api(actor, async |client, group| {
                let request =
                    SigningKeyExportRequest { passphrase: "correct horse battery".to_owned() };
                client.export_signing_key(group, &request).await.map(drop)
            }),
            "be a key server" => self.can_connect_as_peer(actor),
            "read metrics" => self.can_read_metrics(),
            other => bail!(
                "{THREAT_MODEL_PAGE} lists the operation `{other}`, which this test does not implement"
            ),
        }
    }

    /// Restarts the member `m-2` with the actor's credentials, and returns whether it registers.
    fn can_register(&mut self, actor: &Actor) -> Result<bool> {
        let node = self.rig.lab.node("m-2")?.clone();
        let directory = node.configuration.parent().expect("a directory");
        let (CertificateFiles(certificate, key), name) = &actor.member;
        self.rig.kill("m-2")?;
        std::fs::copy(certificate, directory.join("ike.pem"))?;
        std::fs::copy(key, directory.join("ike.key"))?;
        let text = std::fs::read_to_string(&node.configuration)?;
        let mut configuration: serde_json::Value = serde_saphyr::from_str(&text)?;
        let kind = if name.contains('=') { "DistinguishedName" } else { "FQDN" };
        configuration["identity"] = serde_json::json!({ "type": kind, "value": name });
        std::fs::write(&node.configuration, configuration.to_string())?;
        self.rig.start_until("m-2", &format!("a registration result for {name}"), |status| {
            let group = &status["groups"][0];
            let rejections = ["AuthenticationFailed", "NotAuthorized"];
            let rejected = rejections.iter().any(|reason| group["reason"] == *reason);
            group["registered"] == true || rejected
        })?;
        Ok(self.rig.member_status("m-2")?["groups"][0]["registered"] == true)
    }

    /// Builds a TLS client configuration with the actor's certificate.
    fn tls_config(&self, actor: &Actor) -> Result<Arc<ClientConfig>> {
        let trust = admin_tls_paths(&self.rig.lab.name).trust;
        let config = match &actor.tls {
            Some(CertificateFiles(certificate, key)) => {
                runtime::tls::build_client_config(&TlsFiles {
                    certificate: certificate.clone(),
                    key: key.clone(),
                    trust,
                })?
            }
            None => {
                let mut roots = RootCertStore::empty();
                roots.add(CertificateDer::from_pem_file(trust)?)?;
                ClientConfig::builder_with_provider(runtime::tls::crypto_provider())
                    .with_safe_default_protocol_versions()?
                    .with_root_certificates(roots)
                    .with_no_client_auth()
            }
        };
        Ok(Arc::new(config))
    }

    /// Returns whether the admin API accepts `request` from the actor. Retries while there is no
    /// primary.
    fn can_call_admin_api(
        &self,
        actor: &Actor,
        request: impl AsyncFn(&Client, &str) -> Result<(), ClientError> + Sync,
    ) -> Result<bool> {
        let group = self.rig.group();
        let tls = self.tls_config(actor)?;
        let key_servers = self.rig.lab.key_servers();
        let addresses: Vec<String> =
            key_servers.filter_map(|node| Some(node.admin?.to_string())).collect();
        Rig::wait_for("a response from the admin API", TIMEOUT, || {
            let client = Client::new(addresses.clone(), tls.clone());
            let response = self.run_in_core(async || request(&client, &group).await)?;
            match response {
                Ok(()) => Ok(Some(true)),
                Err(ClientError::Tls { .. } | ClientError::Http { .. }) => Ok(Some(false)),
                Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::Forbidden => {
                    Ok(Some(false))
                }
                Err(error) => Err(error.into()),
            }
        })
    }

    /// Returns whether a key server accepts the actor as a Raft peer.
    fn can_connect_as_peer(&self, actor: &Actor) -> Result<bool> {
        let tls = self.tls_config(actor)?;
        let temp_dir = tempfile::tempdir()?;
        let sealing = temp_dir.path().join("sealing.key");
        std::fs::write(&sealing, "0d".repeat(32))?;
        let sealing = SealingKey::from_file(&sealing)?;
        let node: &Node = self.rig.lab.node("ks-1")?;
        let address = format!("{}:9443", node.addresses.ipv4);
        let response = self.run_in_core(async || {
            let store = Store::open(&temp_dir.path().join("data"), sealing).expect("a store");
            let (_, tls) = tokio::sync::watch::channel(tls);
            let peers = PeerPool::new(store, tls, Default::default());
            peers.query_identity(&address, TIMEOUT).await
        })?;
        match response {
            Ok(_) => Ok(true),
            Err(CallError::Closed(_) | CallError::Unreachable(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether the metrics endpoint responds. It requires no authentication, and in the lab
    /// it listens only on loopback.
    fn can_read_metrics(&self) -> Result<bool> {
        let node = self.rig.lab.node("ks-0")?;
        let text = namespace::run_in(&node.namespace, || {
            let fetch = || {
                let mut stream = TcpStream::connect(("127.0.0.1", 9445))?;
                stream
                    .write_all(b"GET /metrics HTTP/1.1\r\nhost: ks\r\nconnection: close\r\n\r\n")?;
                std::io::read_to_string(stream)
            };
            fetch().map_err(|error| LabError::Environment(error.to_string()))
        })?;
        Ok(text.contains("getvpn_keyserver_primary"))
    }

    /// Runs `work` in the lab's core network namespace, from which the administrator connects.
    fn run_in_core<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> Result<T> {
        let core = self.rig.lab.name.core_router_netns_name();
        Ok(namespace::run_in(&core, || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|error| LabError::Environment(error.to_string()))?;
            Ok(runtime.block_on(work()))
        })?)
    }
}

#[test]
#[ignore = "needs root"]
fn key_server_permissions_match_threat_model() {
    let rig =
        Rig::up_from_yaml(&read_example("certificates.yaml"), "matrix", Some(3)).expect("lab");
    rig.evict("m-1").expect("evicted");
    let temp_dir = tempfile::tempdir().expect("a directory");
    let mut fixture = Fixture { rig, temp_dir };
    let table = permission_matrix();
    assert!(table.len() >= 9, "{} rows", table.len());
    let mut mismatches = Vec::new();
    for (actor_name, cells) in table {
        let actor = fixture.actor(&actor_name);
        for (operation, expected) in cells {
            match fixture.can_perform(&actor, &operation) {
                Ok(is_allowed) if is_allowed == expected => {}
                other => mismatches.push(format!(
                    "{actor_name}: {operation}: documented as {expected}, but got {other:?}"
                )),
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
