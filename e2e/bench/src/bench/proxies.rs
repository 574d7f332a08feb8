//! Sets up a HAProxy at each endpoint, with mutual TLS 1.3 between them, as a service mesh does.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::daemons::Daemons;
use super::{CLIENT, HTTP_PORT, REDIS_PORT, SERVER};

pub(super) const CERTIFICATE_FILE: &str = "proxy.pem";
pub(super) const KEY_FILE: &str = "proxy.pem.key";
/// Meshes use X25519, whichever group this machine prefers.
pub(super) const OPENSSL_CONFIG: &str =
    "openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nGroups=X25519\n";

/// The configuration of both proxies. Between them, each port's number is one higher.
pub(super) struct Config<'a> {
    /// The directory of the certificate and its key.
    pub(super) directory: &'a Path,
    pub(super) server: &'a str,
    pub(super) ports: &'a [u16],
    /// The port on which the proxies parse HTTP and reuse their TLS connections.
    pub(super) pooled_port: Option<u16>,
}

impl Config<'_> {
    pub(super) fn render(&self, is_client: bool) -> String {
        let tls = format!(
            "ssl crt {0} ca-file {0} verify required ssl-min-ver TLSv1.3 ciphersuites TLS_AES_256_GCM_SHA384",
            self.directory.join(CERTIFICATE_FILE).display()
        );
        let mut config = "global\n maxconn 1500\ndefaults\n timeout connect 9s\n timeout client 10m\n timeout server 10m\n default-server pool-purge-delay 10m\n".to_owned();
        for &port in self.ports {
            let plain = format!("127.0.0.1:{port}");
            let encrypted = format!("{}:{} {tls}", self.server, port + 1);
            let (bind, server) = if is_client { (plain, encrypted) } else { (encrypted, plain) };
            config += &format!("listen port-{port}\n bind {bind}\n server next {server}\n");
            if self.pooled_port == Some(port) {
                config += " mode http\n http-reuse always\n";
            }
        }
        config
    }
}

pub(super) fn create_certificate(directory: &Path) -> Result<()> {
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy";
    let mut openssl = Command::new("openssl");
    openssl.args(request.split(' ')).current_dir(directory);
    processes::run(openssl.args(["-keyout", KEY_FILE, "-out", CERTIFICATE_FILE]))?;
    Ok(())
}

/// Starts the proxies in the two network namespaces.
pub(super) fn start(pooling: bool) -> Result<Daemons> {
    let mut daemons = Daemons::new()?;
    let directory = daemons.directory().to_owned();
    create_certificate(&directory)?;
    let openssl = daemons.write("openssl.cnf", OPENSSL_CONFIG)?;
    let config = Config {
        directory: &directory,
        server: &SERVER.outer.to_string(),
        ports: &[HTTP_PORT, REDIS_PORT],
        pooled_port: pooling.then_some(HTTP_PORT),
    };
    for (endpoint, is_client) in [(&SERVER, false), (&CLIENT, true)] {
        let name = format!("{}.cfg", endpoint.letter);
        let file = daemons.write(&name, &config.render(is_client))?;
        daemons.start(
            endpoint,
            Path::new("haproxy"),
            &["-db", "-f", &file.to_string_lossy()],
            &[("OPENSSL_CONF", &openssl.to_string_lossy())],
        )?;
    }
    Ok(daemons)
}
