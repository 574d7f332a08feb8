//! Sets up strongSwan with userspace ESP (kernel-libipsec): AES-256-GCM over UDP, authenticated
//! with a pre-shared key.
//!
//! strongSwan's documentation does not recommend this data path for heavy traffic. It is included
//! because, like getvpn, it implements ESP in userspace. Kernel IPsec, strongSwan's normal data
//! path, is not benchmarked.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use processes::build_netns_command;
use runtime::shutdown::Shutdown;

use super::child::run;
use super::daemons::Daemons;
use super::link::ip;
use super::{CLIENT, ENDPOINT_PAIRS, Endpoint};

/// The timeout for a `swanctl` command.
const SWANCTL_TIMEOUT: Duration = Duration::from_secs(15);

/// Sets up a strongSwan tunnel between the two endpoints.
pub(super) fn start_tunnel(binary: &Path, shutdown: &Shutdown) -> Result<Daemons> {
    let mut daemons = Daemons::new()?;
    let directory = daemons.directory().to_owned();
    for (endpoint, peer) in ENDPOINT_PAIRS {
        let letter = endpoint.letter;
        // Give each charon a private /run, because it assumes exclusive use of that directory.
        let run_directory = directory.join(format!("{letter}.run"));
        fs::create_dir(&run_directory)?;
        let settings =
            daemons.write(&format!("{letter}.conf"), &strongswan_conf(endpoint, &directory))?;
        daemons.write(&format!("{letter}.swanctl"), &swanctl_conf(endpoint, peer))?;
        let address = format!("address add {}/32 dev lo", endpoint.inner);
        ip(endpoint.namespace, &address, shutdown)?;
        let script = format!(
            "mount --bind '{}' /run && exec '{}'",
            run_directory.display(),
            binary.display()
        );
        let settings = settings.to_str().context("path is not valid UTF-8")?;
        let environment = [("STRONGSWAN_CONF", settings)];
        daemons.start(endpoint, Path::new("sh"), &["-c", &script], &environment)?;
    }
    for (endpoint, _) in ENDPOINT_PAIRS {
        let file = directory.join(format!("{}.swanctl", endpoint.letter));
        daemons.wait_for("waiting for charon's control socket", shutdown, || {
            let file = file.to_str().context("path is not valid UTF-8")?;
            swanctl(endpoint, &directory, &["--load-all", "--file", file], shutdown)
        })?;
    }
    daemons.wait_for("waiting for the IPsec SAs", shutdown, || {
        let arguments = ["--initiate", "--child", "all", "--timeout", "8"];
        swanctl(&CLIENT, &directory, &arguments, shutdown)
    })?;
    Ok(daemons)
}

fn swanctl(
    endpoint: &Endpoint,
    directory: &Path,
    arguments: &[&str],
    shutdown: &Shutdown,
) -> Result<()> {
    let settings = directory.join(format!("{}.conf", endpoint.letter));
    let mut command = build_netns_command(endpoint.namespace, "swanctl");
    command.env("STRONGSWAN_CONF", settings).args(arguments);
    command.args(["--uri", &vici_uri(endpoint, directory)]);
    run(&mut command, SWANCTL_TIMEOUT, shutdown).map(drop)
}

fn vici_uri(endpoint: &Endpoint, directory: &Path) -> String {
    format!("unix://{}/{}.vici", directory.display(), endpoint.letter)
}

/// Renders `strongswan.conf`. The kernel-libipsec plugin must be loaded before kernel-netlink.
fn strongswan_conf(endpoint: &Endpoint, directory: &Path) -> String {
    let socket = vici_uri(endpoint, directory);
    format!(
        "charon-systemd {{
  load = random nonce openssl hmac kdf kernel-libipsec kernel-netlink socket-default vici
  threads = 16
  install_virtual_ip = no
  plugins {{
    vici {{ socket = {socket} }}
    kernel-libipsec {{ allow_peer_ts = yes }}
  }}
}}
swanctl {{ load = pem openssl random }}
"
    )
}

fn swanctl_conf(endpoint: &Endpoint, peer: &Endpoint) -> String {
    let local_id = endpoint.letter;
    let remote_id = peer.letter;
    format!(
        "connections {{ bench {{
  version = 2
  local_addrs = {}
  remote_addrs = {}
  proposals = aes256gcm16-prfsha256-ecp256
  local {{
    auth = psk
    id = {local_id}.bench
  }}
  remote {{
    auth = psk
    id = {remote_id}.bench
  }}
  children {{ all {{
    local_ts = {}/32
    remote_ts = {}/32
    esp_proposals = aes256gcm16
    mode = tunnel
    start_action = none
  }} }}
}} }}
secrets {{ ike-1 {{
  id-1 = a.bench
  id-2 = b.bench
  secret = \"two namespaces and nobody else\"
}} }}
",
        endpoint.outer, peer.outer, endpoint.inner, peer.inner
    )
}
