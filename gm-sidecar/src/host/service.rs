//! The systemd unit that runs `gm-sidecar host`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{DIRECTORY, HostError};

const UNIT: &str = "gm-host.service";

fn unit_path() -> PathBuf {
    Path::new("/etc/systemd/system").join(UNIT)
}

pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// Derives the unit from the packaged one, which has the right order at boot.
fn render(program: &Path) -> String {
    let program = program.to_string_lossy().replace('%', "%%");
    include_str!("../../package/gm-sidecar.service")
        .replace(
            "/usr/bin/gm-sidecar run --config /etc/getvpn/gm.yaml",
            &format!("{program:?} host"),
        )
        .replace("/etc/getvpn/gm.yaml", DIRECTORY)
}

pub(super) fn install_and_start() -> Result<(), HostError> {
    let written = std::env::current_exe().and_then(|it| fs::write(unit_path(), render(&it)));
    written.map_err(HostError::with_path(&unit_path()))?;
    systemctl(&["enable", "--now", UNIT])
}

pub(super) fn uninstall() -> Result<(), HostError> {
    if !unit_path().exists() {
        return Ok(());
    }
    systemctl(&["disable", "--now", UNIT])?;
    fs::remove_file(unit_path()).map_err(HostError::with_path(&unit_path()))
}

fn systemctl(arguments: &[&str]) -> Result<(), HostError> {
    let cause = match Command::new("systemctl")
        .args(arguments)
        .stdin(Stdio::null())
        .output()
    {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(HostError::Service {
        command: arguments.join(" "),
        cause,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_runs_this_program_while_the_host_has_joined() {
        let unit = render(Path::new("/opt/get vpn/100%/gm-sidecar"));
        assert!(
            unit.contains("\nExecStart=\"/opt/get vpn/100%%/gm-sidecar\" host\n"),
            "{unit}"
        );
        assert!(
            unit.contains("\nConditionPathExists=/var/lib/getvpn-host\n"),
            "{unit}"
        );
    }
}
