//! Sets up OpenVPN with pinned TLS certificates and AES-256-GCM over UDP, without kernel data
//! channel offload (DCO).

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use runtime::shutdown::Shutdown;

use super::ENDPOINT_PAIRS;
use super::child::run;
use super::daemons::Daemons;

/// The timeout for an `openssl` command.
const OPENSSL_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets up an OpenVPN tunnel between the two endpoints.
pub(super) fn start_tunnel(binary: &Path, shutdown: &Shutdown) -> Result<Daemons> {
    let mut daemons = Daemons::new()?;
    let directory = daemons.directory().to_owned();
    let openssl = |arguments: String| {
        let mut command = Command::new("openssl");
        command.args(arguments.split_whitespace()).current_dir(&directory);
        run(&mut command, OPENSSL_TIMEOUT, shutdown)
    };
    let mut fingerprints = Vec::new();
    for (endpoint, _) in ENDPOINT_PAIRS {
        let letter = endpoint.letter;
        openssl(format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN={letter} \
             -keyout {letter}.key -out {letter}.pem"
        ))?;
        let output = openssl(format!("x509 -in {letter}.pem -noout -fingerprint -sha256"))?;
        let (_, fingerprint) =
            output.trim().split_once('=').context("openssl printed no certificate fingerprint")?;
        fingerprints.push(fingerprint.to_owned());
    }
    let roles = ["--tls-client", "--tls-server --dh none"];
    let peer_fingerprints = fingerprints.iter().rev();
    for (((endpoint, peer), fingerprint), role) in
        ENDPOINT_PAIRS.into_iter().zip(peer_fingerprints).zip(roles)
    {
        let letter = endpoint.letter;
        let outer = peer.outer;
        let local = endpoint.inner;
        let remote = peer.inner;
        let file = |kind: &str| directory.join(format!("{letter}.{kind}"));
        let certificate = file("pem");
        let key = file("key");
        let line = format!(
            "--dev ovpn-{letter} --dev-type tun --proto udp --remote {outer} --port 1194 --ifconfig {local} {remote} \
             {role} --cert {} --key {} --peer-fingerprint {fingerprint} --data-ciphers AES-256-GCM \
             --cipher AES-256-GCM --disable-dco --verb 1 --sndbuf 4194304 --rcvbuf 4194304 --txqueuelen 1000",
            certificate.display(),
            key.display(),
        );
        let arguments: Vec<&str> = line.split_whitespace().collect();
        daemons.start(endpoint, binary, &arguments, &[])?;
    }
    Ok(daemons)
}
