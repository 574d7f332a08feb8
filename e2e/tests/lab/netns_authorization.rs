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
use e2e::rig::resources::text_of;
use keyserver::raft::transport::{CallError, Peers};
use keyserver::storage::{SealingKey, Store};
use rcgen::{CertificateParams, Issuer, KeyPair, date_time_ymd};
use runtime::tls::TlsFiles;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use testbed::admin::{credentials, reader_credentials};
use testbed::error::LabError;
use testbed::namespace;
use testbed::provision::certificates::{Authority, Subject};
use testbed::state::Node;

const LIMIT: Duration = Duration::from_secs(120);
const PAGE: &str = "docs/explanation/threat-model.md";
const SECTION: &str = "## Which certificate opens what at a key server";

/// The paths of a certificate and its private key.
#[derive(Clone)]
struct Pair(PathBuf, PathBuf);

struct Actor {
    /// The client certificate for TLS connections, if any.
    tls: Option<Pair>,
    /// The certificate for IKE registration, and the host name that it certifies.
    member: (Pair, String),
}

impl Actor {
    /// Creates an actor that uses the same certificate for TLS and for registration as `name`.
    fn with(pair: Pair, name: &str) -> Self {
        Self {
            tls: Some(pair.clone()),
            member: (pair, name.to_owned()),
        }
    }
}

/// Parses the permission matrix. Each row has an actor's name and a list of
/// `(operation, is_allowed)` pairs.
fn table() -> Vec<(String, Vec<(String, bool)>)> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(PAGE);
    let text = std::fs::read_to_string(page).expect("the page");
    let (_, section) = text.split_once(SECTION).expect("the section");
    let cells = |line: &str| -> Vec<String> {
        let line = line.trim_matches('|');
        line.split('|').map(|cell| cell.trim().to_owned()).collect()
    };
    let lines = section.lines().skip_while(|line| !line.starts_with('|'));
    let mut rows = lines.take_while(|line| line.starts_with('|')).map(cells);
    let head = rows.next().expect("a table");
    let told = |cell: &String| match cell.as_str() {
        "yes" => true,
        "no" => false,
        other => panic!("`{other}` is neither yes nor no"),
    };
    rows.skip(1)
        .map(|row| {
            assert_eq!(row.len(), head.len(), "{row:?}");
            let cells = head.iter().zip(&row).skip(1);
            let cells = cells.map(|(thing, cell)| (thing.clone(), told(cell)));
            (row[0].clone(), cells.collect())
        })
        .collect()
}

/// A lab and a temporary directory for certificates. The member `m-2` is restarted with each
/// actor's credentials to test registration.
struct Stage {
    rig: Rig,
    home: tempfile::TempDir,
}

impl Stage {
    fn file(&self, of: &str, name: &str) -> PathBuf {
        self.rig.lab.lab_name().directory().join(of).join(name)
    }

    fn of_node(&self, node: &str, kind: &str) -> Pair {
        let file = |ending| self.file(node, &format!("{kind}.{ending}"));
        Pair(file("pem"), file("key"))
    }

    /// Issues an expired certificate for `name` from the lab's CA of the given `kind` (`ike` or
    /// `tls`).
    fn ended(&self, kind: &str, name: &str) -> Pair {
        let Pair(certificate, key) = self.of_node("kept", kind);
        let read = |path| std::fs::read_to_string(path).expect("the lab's CA");
        let key = KeyPair::from_pem(&read(key)).expect("a key");
        let issuer = Issuer::from_ca_cert_pem(&read(certificate), key).expect("a CA");
        let own = KeyPair::generate().expect("a key");
        let mut parameters = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        parameters.not_before = date_time_ymd(2024, 1, 1);
        parameters.not_after = date_time_ymd(2024, 2, 1);
        let certificate = parameters.signed_by(&own, &issuer).expect("a certificate");
        let pair = self.made(&format!("ended-{kind}"));
        std::fs::write(&pair.0, certificate.pem()).expect("written");
        std::fs::write(&pair.1, own.serialize_pem()).expect("written");
        pair
    }

    fn made(&self, name: &str) -> Pair {
        let file = |ending| self.home.path().join(format!("{name}.{ending}"));
        Pair(file("pem"), file("key"))
    }

    /// Returns an actor with a certificate for `m-2` from an untrusted CA.
    fn stranger(&self) -> Actor {
        let name = "m-2.member.getvpn";
        let subject = Subject {
            common_name: "m-2".to_owned(),
            dns_names: vec![name.to_owned()],
            addresses: Vec::new(),
        };
        let pair = self.made("stranger");
        let authority = Authority::new("somebody else").expect("a CA");
        authority
            .issue(&subject, &pair.0, &pair.1)
            .expect("a certificate");
        Actor::with(pair, name)
    }

    fn actor(&self, who: &str) -> Actor {
        let lab = self.rig.lab.lab_name();
        let of_files = |files: TlsFiles| Pair(files.certificate, files.key);
        match who {
            "nobody: no certificate" => Actor {
                tls: None,
                ..self.stranger()
            },
            "a member" => Actor::with(self.of_node("m-3", "ike"), "m-3.member.getvpn"),
            "an evicted member" => Actor::with(self.of_node("m-1", "ike"), "m-1.member.getvpn"),
            "a member whose certificate has ended" => {
                Actor::with(self.ended("ike", "m-4.member.getvpn"), "m-4.member.getvpn")
            }
            "a reader" => Actor::with(of_files(reader_credentials(lab)), "reader.getvpn"),
            "an administrator" => Actor::with(of_files(credentials(lab)), "administrator.getvpn"),
            "an administrator whose certificate has ended" => {
                Actor::with(self.ended("tls", "administrator"), "administrator")
            }
            "a key server" => Actor {
                tls: Some(self.of_node("ks-0", "tls")),
                member: (
                    self.of_node("ks-0", "ike"),
                    "ks-0.keyserver.getvpn".to_owned(),
                ),
            },
            "somebody with another authority" => self.stranger(),
            other => panic!("{PAGE} lists the actor `{other}`, which this test does not implement"),
        }
    }

    fn may(&mut self, actor: &Actor, thing: &str) -> Result<bool> {
        match thing {
            "join, get keys" => self.joins(actor),
            "list members" => self.asks(actor, async |client, group| {
                client.members(group).await.map(drop)
            }),
            "change keys" => self.asks(actor, async |client, group| {
                client
                    .rekey(group, &RekeyRequest::default())
                    .await
                    .map(drop)
            }),
            "get the signing key" => self.asks(actor, async |client, group| {
                let request = SigningKeyExportRequest {
                    passphrase: "correct horse battery".to_owned(),
                };
                client.export_signing_key(group, &request).await.map(drop)
            }),
            "be a key server" => self.is_peer(actor),
            "read metrics" => self.reads_metrics(),
            other => {
                bail!("{PAGE} lists the operation `{other}`, which this test does not implement")
            }
        }
    }

    /// Restarts the member `m-2` with the actor's credentials, and returns whether it registers.
    fn joins(&mut self, actor: &Actor) -> Result<bool> {
        let node = self.rig.lab.node("m-2")?.clone();
        let directory = node.configuration.parent().expect("a directory");
        let (Pair(certificate, key), name) = &actor.member;
        self.rig.kill("m-2")?;
        std::fs::copy(certificate, directory.join("ike.pem"))?;
        std::fs::copy(key, directory.join("ike.key"))?;
        let text = std::fs::read_to_string(&node.configuration)?;
        let mut configuration: serde_json::Value = serde_saphyr::from_str(&text)?;
        configuration["identity"]["value"] = name.as_str().into();
        std::fs::write(&node.configuration, configuration.to_string())?;
        self.rig.start_until(
            "m-2",
            &format!("a registration result for {name}"),
            |status| {
                let group = &status["groups"][0];
                let refusals = ["AuthenticationFailed", "NotAuthorized"];
                let refused = refusals.iter().any(|reason| group["reason"] == *reason);
                group["registered"] == true || refused
            },
        )?;
        Ok(self.rig.member("m-2")?["groups"][0]["registered"] == true)
    }

    /// Builds a TLS client configuration with the actor's certificate.
    fn tls(&self, actor: &Actor) -> Result<Arc<ClientConfig>> {
        let trust = credentials(self.rig.lab.lab_name()).trust;
        let config = match &actor.tls {
            Some(Pair(certificate, key)) => runtime::tls::client(&TlsFiles {
                certificate: certificate.clone(),
                key: key.clone(),
                trust,
            })?,
            None => {
                let mut roots = RootCertStore::empty();
                roots.add(CertificateDer::from_pem_file(trust)?)?;
                ClientConfig::builder_with_provider(runtime::tls::provider())
                    .with_safe_default_protocol_versions()?
                    .with_root_certificates(roots)
                    .with_no_client_auth()
            }
        };
        Ok(Arc::new(config))
    }

    /// Returns whether the admin API accepts `request` from the actor. Retries while there is no
    /// primary.
    fn asks(
        &self,
        actor: &Actor,
        request: impl AsyncFn(&Client, &str) -> Result<(), ClientError> + Sync,
    ) -> Result<bool> {
        let (group, tls) = (self.rig.group(), self.tls(actor)?);
        let key_servers = self.rig.lab.key_servers();
        let addresses: Vec<String> = key_servers
            .filter_map(|node| Some(node.admin?.to_string()))
            .collect();
        Rig::wait_for("a response from the admin API", LIMIT, || {
            let client = Client::new(addresses.clone(), tls.clone());
            let answer = self.inside(async || request(&client, &group).await)?;
            match answer {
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
    fn is_peer(&self, actor: &Actor) -> Result<bool> {
        let tls = self.tls(actor)?;
        let home = tempfile::tempdir()?;
        let sealing = home.path().join("sealing.key");
        std::fs::write(&sealing, "0d".repeat(32))?;
        let sealing = SealingKey::from_file(&sealing)?;
        let node: &Node = self.rig.lab.node("ks-1")?;
        let address = format!("{}:9443", node.addresses.ipv4);
        let answer = self.inside(async || {
            let store = Store::open(&home.path().join("data"), sealing).expect("a store");
            let (_, tls) = tokio::sync::watch::channel(tls);
            let peers = Peers::new(store, tls, Default::default());
            peers.hello(&address, LIMIT).await
        })?;
        match answer {
            Ok(_) => Ok(true),
            Err(CallError::Closed(_) | CallError::Unreachable(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether the metrics endpoint responds. It requires no authentication, and in the lab
    /// it listens only on loopback.
    fn reads_metrics(&self) -> Result<bool> {
        let node = self.rig.lab.node("ks-0")?;
        let text = namespace::inside(&node.namespace, || {
            let ask = || {
                let mut stream = TcpStream::connect(("127.0.0.1", 9445))?;
                stream
                    .write_all(b"GET /metrics HTTP/1.1\r\nhost: ks\r\nconnection: close\r\n\r\n")?;
                std::io::read_to_string(stream)
            };
            ask().map_err(|error| LabError::Environment(error.to_string()))
        })?;
        Ok(text.contains("getvpn_keyserver_primary"))
    }

    /// Runs `work` in the lab's core network namespace, from which the administrator connects.
    fn inside<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> Result<T> {
        let core = self.rig.lab.lab_name().core_namespace();
        Ok(namespace::inside(&core, || {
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
fn everybody_may_do_at_key_servers_what_the_threat_model_says_and_nothing_else() {
    let rig = Rig::up_text(&text_of("certificates.yaml"), "matrix", Some(3)).expect("lab");
    rig.evict("m-1").expect("evicted");
    let home = tempfile::tempdir().expect("a directory");
    let mut stage = Stage { rig, home };
    let table = table();
    assert!(table.len() >= 9, "{} rows", table.len());
    let mut wrong = Vec::new();
    for (who, cells) in table {
        let actor = stage.actor(&who);
        for (thing, told) in cells {
            match stage.may(&actor, &thing) {
                Ok(may) if may == told => {}
                other => wrong.push(format!(
                    "{who}: {thing}: documented as {told}, but got {other:?}"
                )),
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
