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
use processes::inside;
use runtime::shutdown::Shutdown;

use super::child::run;
use super::daemons::Daemons;
use super::link::ip;
use super::{ENDS, End, NEAR};

/// The timeout for a `swanctl` command.
const LIMIT: Duration = Duration::from_secs(15);

/// Sets up a strongSwan tunnel between the two endpoints.
pub(super) fn up(program: &Path, shutdown: &Shutdown) -> Result<Daemons> {
    let mut daemons = Daemons::none()?;
    let directory = daemons.directory().to_owned();
    for (end, other) in ENDS {
        let letter = end.letter;
        // Give each charon a private /run, because it assumes exclusive use of that directory.
        let run_directory = directory.join(format!("{letter}.run"));
        fs::create_dir(&run_directory)?;
        let settings = daemons.write(&format!("{letter}.conf"), &settings(end, &directory))?;
        daemons.write(&format!("{letter}.swanctl"), &connection(end, other))?;
        let address = format!("address add {}/32 dev lo", end.inner);
        ip(end.namespace, &address, shutdown)?;
        let script = format!(
            "mount --bind '{}' /run && exec '{}'",
            run_directory.display(),
            program.display()
        );
        let settings = settings.to_str().context("path is not valid UTF-8")?;
        let environment = [("STRONGSWAN_CONF", settings)];
        daemons.start(end, Path::new("sh"), &["-c", &script], &environment)?;
    }
    for (end, _) in ENDS {
        let file = directory.join(format!("{}.swanctl", end.letter));
        daemons.wait_for("waiting for charon's control socket", shutdown, || {
            let file = file.to_str().context("path is not valid UTF-8")?;
            swanctl(end, &directory, &["--load-all", "--file", file], shutdown)
        })?;
    }
    daemons.wait_for("waiting for the IPsec SAs", shutdown, || {
        let arguments = ["--initiate", "--child", "all", "--timeout", "8"];
        swanctl(&NEAR, &directory, &arguments, shutdown)
    })?;
    Ok(daemons)
}

fn swanctl(end: &End, directory: &Path, arguments: &[&str], shutdown: &Shutdown) -> Result<()> {
    let settings = directory.join(format!("{}.conf", end.letter));
    let mut command = inside(end.namespace, "swanctl");
    command.env("STRONGSWAN_CONF", settings).args(arguments);
    command.args(["--uri", &socket(end, directory)]);
    run(&mut command, LIMIT, shutdown).map(drop)
}

fn socket(end: &End, directory: &Path) -> String {
    format!("unix://{}/{}.vici", directory.display(), end.letter)
}

/// Renders `strongswan.conf`. The kernel-libipsec plugin must be loaded before kernel-netlink.
fn settings(end: &End, directory: &Path) -> String {
    let socket = socket(end, directory);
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

fn connection(end: &End, other: &End) -> String {
    let (own, theirs) = (end.letter, other.letter);
    format!(
        "connections {{ bench {{
  version = 2
  local_addrs = {}
  remote_addrs = {}
  proposals = aes256gcm16-prfsha256-ecp256
  local {{
    auth = psk
    id = {own}.bench
  }}
  remote {{
    auth = psk
    id = {theirs}.bench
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
        end.outer, other.outer, end.inner, other.inner
    )
}
