//! Sets up Nebula with certificates from its own CA and AES-256-GCM over UDP.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use runtime::shutdown::Shutdown;

use super::child::run;
use super::daemons::Daemons;
use super::{ENDPOINT_PAIRS, Endpoint};

/// The UDP port on which both endpoints listen.
const PORT: u16 = 4242;
/// The timeout for generating a certificate.
const CERT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets up a Nebula tunnel between the two endpoints.
pub(super) fn start_tunnel(binary: &Path, shutdown: &Shutdown) -> Result<Daemons> {
    let mut daemons = Daemons::new()?;
    let directory = daemons.directory().to_owned();
    let nebula_cert = |arguments: &[&str]| {
        let mut command = Command::new("nebula-cert");
        command.args(arguments).current_dir(&directory);
        run(&mut command, CERT_TIMEOUT, shutdown)
    };
    nebula_cert(&["ca", "-name", "getvpn-bench"])?;
    for (endpoint, _) in ENDPOINT_PAIRS {
        let address = format!("{}/24", endpoint.inner);
        nebula_cert(&["sign", "-name", endpoint.letter, "-ip", &address])?;
    }
    for (endpoint, peer) in ENDPOINT_PAIRS {
        let text = configuration(endpoint, peer, &directory);
        let file = daemons.write(&format!("{}.yaml", endpoint.letter), &text)?;
        let file = file.to_str().context("path is not valid UTF-8")?;
        daemons.start(endpoint, binary, &["-config", file], &[])?;
    }
    Ok(daemons)
}

fn configuration(endpoint: &Endpoint, peer: &Endpoint, directory: &Path) -> String {
    let letter = endpoint.letter;
    let directory = directory.display();
    let inner = peer.inner;
    let outer = peer.outer;
    format!(
        "pki:
  ca: {directory}/ca.crt
  cert: {directory}/{letter}.crt
  key: {directory}/{letter}.key
static_host_map: {{ \"{inner}\": [\"{outer}:{PORT}\"] }}
lighthouse: {{ am_lighthouse: false }}
listen: {{ host: 0.0.0.0, port: {PORT}, batch: 64 }}
tun: {{ dev: nebula-{letter}, mtu: 1400, tx_queue: 500 }}
cipher: aes
logging: {{ level: error }}
firewall:
  outbound: [{{ port: any, proto: any, host: any }}]
  inbound: [{{ port: any, proto: any, host: any }}]
"
    )
}
