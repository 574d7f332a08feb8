//! Sets up a HAProxy at each endpoint, with mutual TLS 1.3 between them, as a service mesh does.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::daemons::Daemons;
use super::{CLIENT, HTTP_PORT, REDIS_PORT, SERVER};

/// Starts the proxies. With `pooling`, they parse HTTP and reuse their TLS connections.
pub(super) fn start(pooling: bool) -> Result<Daemons> {
    let mut daemons = Daemons::new()?;
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy -keyout proxy.pem.key -out proxy.pem";
    processes::run(
        Command::new("openssl")
            .args(request.split(' '))
            .current_dir(daemons.directory()),
    )?;
    let certificate = daemons.directory().join("proxy.pem");
    let tls = format!(
        "ssl crt {0} ca-file {0} verify required ssl-min-ver TLSv1.3 ciphersuites TLS_AES_256_GCM_SHA384",
        certificate.display()
    );
    // Meshes use X25519, whichever group this machine prefers.
    let openssl = daemons.write(
        "openssl.cnf",
        "openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nGroups=X25519\n",
    )?;
    for (endpoint, is_client) in [(&SERVER, false), (&CLIENT, true)] {
        let mut config = "global\n maxconn 1500\ndefaults\n timeout connect 9s\n timeout client 10m\n timeout server 10m\n default-server pool-purge-delay 10m\n".to_owned();
        for port in [HTTP_PORT, REDIS_PORT] {
            let (plain, encrypted) = (
                format!("127.0.0.1:{port}"),
                format!("{}:{} {tls}", SERVER.outer, port + 1),
            );
            let (bind, server) = if is_client {
                (plain, encrypted)
            } else {
                (encrypted, plain)
            };
            writeln!(
                config,
                "listen port-{port}\n bind {bind}\n server next {server}"
            )?;
            if pooling && port == HTTP_PORT {
                config.push_str(" mode http\n http-reuse always\n");
            }
        }
        let file = daemons.write(&format!("{}.cfg", endpoint.letter), &config)?;
        daemons.start(
            endpoint,
            Path::new("haproxy"),
            &["-db", "-f", &file.to_string_lossy()],
            &[("OPENSSL_CONF", &openssl.to_string_lossy())],
        )?;
    }
    Ok(daemons)
}
