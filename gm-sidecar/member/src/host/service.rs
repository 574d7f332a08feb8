//! The systemd units that run `gm-sidecar host`, block traffic if it fails at boot, and delay
//! `network-online.target` until it has keys.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{DIRECTORY, HostError};
use crate::kernel::boot_rules::PACKAGED_PATH;
use crate::pod::host_mode::BOOT_RULES_FILE;

const UNIT: &str = "gm-host.service";
/// Each unit with the packaged one that it derives from, which has the right order at boot.
const UNITS: [(&str, &str); 3] = [
    ("gm-host-firewall.service", include_str!("../../../package/gm-sidecar-firewall.service")),
    (
        "gm-host-wait-online.service",
        include_str!("../../../package/gm-sidecar-wait-online.service"),
    ),
    (UNIT, include_str!("../../../package/gm-sidecar.service")),
];

fn unit_path(name: &str) -> PathBuf {
    Path::new("/etc/systemd/system").join(name)
}

pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

fn render(packaged: &str, program: &Path) -> String {
    let program = program.to_string_lossy().replace('%', "%%");
    packaged
        .replace(&format!(" --boot-rules {PACKAGED_PATH}"), "")
        .replace(PACKAGED_PATH, &format!("{DIRECTORY}/{BOOT_RULES_FILE}"))
        .replace(" run --config /etc/getvpn/gm.yaml", " host")
        .replace(" --config /etc/getvpn/gm.yaml", "")
        .replace("/etc/getvpn/gm.yaml", DIRECTORY)
        .replace("gm-sidecar.service", UNIT)
        .replace("gm-sidecar-", "gm-host-")
        .replace("/usr/bin/gm-sidecar", &format!("{program:?}"))
}

fn write_unit((name, packaged): (&str, &str)) -> Result<(), HostError> {
    let path = unit_path(name);
    let program = std::env::current_exe();
    let written = program.and_then(|program| fs::write(&path, render(packaged, &program)));
    written.map_err(HostError::with_path(&path))
}

pub(super) fn install_and_start() -> Result<(), HostError> {
    UNITS.into_iter().try_for_each(write_unit)?;
    systemctl(&["enable", "--now", UNIT])
}

/// Adds the units that a host lacks because an earlier release has joined it, from its next boot
/// on. The member's unit stays as it is, because the administrator may have edited it.
pub fn update_units() {
    if !unit_path(UNIT).exists() {
        return;
    }
    let wants = unit_path(&format!("{UNIT}.wants"));
    for unit @ (name, _) in UNITS.into_iter().filter(|(name, _)| !unit_path(name).exists()) {
        let linked = write_unit(unit).and_then(|()| {
            fs::create_dir_all(&wants)
                .and_then(|()| std::os::unix::fs::symlink(unit_path(name), wants.join(name)))
                .map_err(HostError::with_path(&wants))
        });
        if let Err(error) = linked {
            tracing::warn!(%error, unit = name, "cannot add a systemd unit for the next boot");
        }
    }
}

pub(super) fn uninstall() -> Result<(), HostError> {
    if !unit_path(UNIT).exists() {
        return Ok(());
    }
    systemctl(&["disable", "--now", UNIT])?;
    super::remove_directory(&unit_path(&format!("{UNIT}.wants")))?;
    let paths = UNITS.map(|(name, _)| unit_path(name));
    paths
        .iter()
        .filter(|path| path.exists())
        .try_for_each(|path| fs::remove_file(path).map_err(HostError::with_path(path)))
}

fn systemctl(arguments: &[&str]) -> Result<(), HostError> {
    let cause = match Command::new("systemctl").args(arguments).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(HostError::Service { command: arguments.join(" "), cause })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_run_this_program_while_the_host_has_joined() {
        let [firewall, waiting, member] =
            UNITS.map(|(_, packaged)| render(packaged, Path::new("/opt/get vpn/100%/gm-sidecar")));
        for (unit, line) in [
            (&member, "ExecStart=\"/opt/get vpn/100%%/gm-sidecar\" host"),
            (&member, "ConditionPathExists=/var/lib/getvpn-host"),
            (
                &member,
                "Wants=network-pre.target gm-host-firewall.service gm-host-wait-online.service",
            ),
            (&firewall, "ConditionPathExists=/var/lib/getvpn-host/boot.nft"),
            (&firewall, "After=gm-host.service"),
            (&waiting, "ExecStart=\"/opt/get vpn/100%%/gm-sidecar\" probe startup"),
            (&waiting, "ConditionPathExists=/var/lib/getvpn-host"),
            (&waiting, "After=gm-host.service"),
        ] {
            assert!(unit.lines().any(|found| found == line), "{line}: {unit}");
        }
    }
}
