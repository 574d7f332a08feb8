//! Sets up the WireGuard implementations, which are all configured with `wg`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use processes::build_netns_command;
use runtime::shutdown::Shutdown;

use super::child::run;
use super::daemons::Daemons;
use super::install::ThirdPartyVpn;
use super::link::ip;
use super::{ENDPOINT_PAIRS, Endpoint};

/// The UDP port on which both endpoints listen.
const PORT: u16 = 51820;
/// The tunnel MTU, equal to the `wg-quick` default over Ethernet.
const MTU: u16 = 1420;
/// The timeout for a `wg` command.
const WG_COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets up a WireGuard tunnel between the two endpoints. Without `userspace`, the kernel runs it.
pub(super) fn start_tunnel(
    userspace: Option<(ThirdPartyVpn, &Path)>,
    shutdown: &Shutdown,
) -> Result<Daemons> {
    let mut daemons = Daemons::new()?;
    let mut public = Vec::new();
    for (endpoint, _) in ENDPOINT_PAIRS {
        let private = run(Command::new("wg").arg("genkey"), WG_COMMAND_TIMEOUT, shutdown)?;
        let file = daemons.write(&key_name(endpoint), &private)?;
        let script = format!("exec wg pubkey <'{}'", file.display());
        let mut command = Command::new("sh");
        public.push(run(command.args(["-c", &script]), WG_COMMAND_TIMEOUT, shutdown)?);
    }
    for (endpoint, _) in ENDPOINT_PAIRS {
        let device = device_name(endpoint);
        let Some((vpn, binary)) = userspace else {
            ip(endpoint.namespace, &format!("link add {device} type wireguard"), shutdown)?;
            continue;
        };
        daemons.remove_now_and_on_drop(control_socket_path(endpoint));
        let (options, environment) = launch_options(vpn);
        let arguments: Vec<&str> = options.split(' ').chain([&*device]).collect();
        daemons.start(endpoint, binary, &arguments, environment)?;
    }
    for ((endpoint, remote), public) in ENDPOINT_PAIRS.into_iter().zip(public.iter().rev()) {
        configure(&mut daemons, endpoint, remote, public.trim(), shutdown)?;
    }
    Ok(daemons)
}

/// Returns the arguments and environment variables that run `vpn` in the foreground.
fn launch_options(vpn: ThirdPartyVpn) -> (&'static str, &'static [(&'static str, &'static str)]) {
    match vpn {
        ThirdPartyVpn::Boringtun => {
            ("--foreground --threads 2 --disable-drop-privileges --verbosity error", &[])
        }
        ThirdPartyVpn::Gotatun => ("--foreground --disable-drop-privileges", &[]),
        ThirdPartyVpn::WireguardGo
        | ThirdPartyVpn::Nebula
        | ThirdPartyVpn::Openvpn
        | ThirdPartyVpn::Strongswan => (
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
    endpoint: &Endpoint,
    remote: &Endpoint,
    public: &str,
    shutdown: &Shutdown,
) -> Result<()> {
    let device = device_name(endpoint);
    let key = daemons.directory().join(key_name(endpoint));
    daemons.wait_for("waiting for the WireGuard device", shutdown, || {
        let mut command = build_netns_command(endpoint.namespace, "wg");
        command
            .args(["set", &device, "private-key"])
            .arg(&key)
            .args(["listen-port", &PORT.to_string(), "peer", public])
            .args(["allowed-ips", &format!("{}/32", remote.inner)])
            .args(["endpoint", &format!("{}:{PORT}", remote.outer)]);
        run(&mut command, WG_COMMAND_TIMEOUT, shutdown).map(drop)
    })?;
    let inner = endpoint.inner;
    for arguments in [
        format!("address add {inner}/32 dev {device}"),
        format!("link set {device} mtu {MTU} up"),
        format!("route add {}/32 dev {device}", remote.inner),
    ] {
        ip(endpoint.namespace, &arguments, shutdown)
            .context("failed to configure the WireGuard device")?;
    }
    Ok(())
}

fn key_name(endpoint: &Endpoint) -> String {
    format!("{}.key", endpoint.letter)
}

/// Returns a device name that is unlikely to collide, because the WireGuard control sockets of all
/// namespaces share one directory.
fn device_name(endpoint: &Endpoint) -> String {
    format!("getvpnbench{}", endpoint.letter)
}

fn control_socket_path(endpoint: &Endpoint) -> PathBuf {
    PathBuf::from(format!("/var/run/wireguard/{}.sock", device_name(endpoint)))
}
