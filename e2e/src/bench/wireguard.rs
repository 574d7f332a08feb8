//! Sets up the userspace WireGuard implementations, which start in similar ways and are all
//! configured with `wg`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use processes::inside;
use runtime::shutdown::Shutdown;

use super::child::run;
use super::daemons::Daemons;
use super::install::Peer;
use super::link::ip;
use super::{ENDS, End};

/// The UDP port on which both endpoints listen.
const PORT: u16 = 51820;
/// The tunnel MTU, equal to the `wg-quick` default over Ethernet.
const MTU: u16 = 1420;
/// The timeout for a `wg` command.
const LIMIT: Duration = Duration::from_secs(10);

/// Sets up a WireGuard tunnel between the two endpoints.
pub(super) fn up(peer: Peer, program: &Path, shutdown: &Shutdown) -> Result<Daemons> {
    let mut daemons = Daemons::none()?;
    let mut public = Vec::new();
    for (end, _) in ENDS {
        let private = run(Command::new("wg").arg("genkey"), LIMIT, shutdown)?;
        let file = daemons.write(&key_name(end), &private)?;
        let script = format!("exec wg pubkey <'{}'", file.display());
        let mut command = Command::new("sh");
        public.push(run(command.args(["-c", &script]), LIMIT, shutdown)?);
    }
    for (end, _) in ENDS {
        let device = device(end);
        daemons.tidy(socket(end));
        let (options, environment) = start_line(peer);
        let arguments: Vec<&str> = options.split(' ').chain([&*device]).collect();
        daemons.start(end, program, &arguments, environment)?;
    }
    for ((end, other), public) in ENDS.into_iter().zip(public.iter().rev()) {
        configure(&mut daemons, end, other, public.trim(), shutdown)?;
    }
    Ok(daemons)
}

/// Returns the arguments and environment variables that run `vpn` in the foreground.
fn start_line(peer: Peer) -> (&'static str, &'static [(&'static str, &'static str)]) {
    match peer {
        Peer::Boringtun => (
            "--foreground --threads 2 --disable-drop-privileges --verbosity error",
            &[],
        ),
        Peer::Gotatun => ("--foreground --disable-drop-privileges", &[]),
        Peer::WireguardGo | Peer::Nebula | Peer::Openvpn | Peer::Strongswan => (
            "-f",
            &[
                ("LOG_LEVEL", "error"),
                // Without this variable, wireguard-go does not start if the kernel supports
                // WireGuard.
                ("WG_I_PREFER_BUGGY_USERSPACE_TO_POLISHED_KMOD", "1"),
            ],
        ),
    }
}

fn configure(
    daemons: &mut Daemons,
    end: &End,
    other: &End,
    public: &str,
    shutdown: &Shutdown,
) -> Result<()> {
    let device = device(end);
    let key = daemons.directory().join(key_name(end));
    daemons.wait_for("waiting for the WireGuard device", shutdown, || {
        ensure!(
            socket(end).exists(),
            "the WireGuard control socket does not exist"
        );
        let mut command = inside(end.namespace, "wg");
        command
            .args(["set", &device, "private-key"])
            .arg(&key)
            .args(["listen-port", &PORT.to_string(), "peer", public])
            .args(["allowed-ips", &format!("{}/32", other.inner)])
            .args(["endpoint", &format!("{}:{PORT}", other.outer)]);
        run(&mut command, LIMIT, shutdown).map(drop)
    })?;
    let inner = end.inner;
    for arguments in [
        format!("address add {inner}/32 dev {device}"),
        format!("link set {device} mtu {MTU} up"),
        format!("route add {}/32 dev {device}", other.inner),
    ] {
        ip(end.namespace, &arguments, shutdown)
            .context("failed to configure the WireGuard device")?;
    }
    Ok(())
}

fn key_name(end: &End) -> String {
    format!("{}.key", end.letter)
}

/// Returns a device name that is unlikely to collide, because the WireGuard control sockets of all
/// namespaces share one directory.
fn device(end: &End) -> String {
    format!("getvpnbench{}", end.letter)
}

fn socket(end: &End) -> PathBuf {
    PathBuf::from(format!("/var/run/wireguard/{}.sock", device(end)))
}
