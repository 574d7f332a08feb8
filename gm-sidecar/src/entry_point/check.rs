//! Additional checks of `gm-sidecar check`: risky settings, and conditions that would stop `run`
//! from starting on this host. All checks are strictly read-only.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use gikev2::crypto::CertificateError;
use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gm_sidecar_member::config::Config;
use gm_sidecar_member::control::client;
use gm_sidecar_member::kernel::network::{NetworkError, check_interfaces};
use gm_sidecar_member::{credentials, privileges};
use runtime::{clock, key_file};

/// Value of the `LISTEN` state in `/proc/net/tcp`.
const TCP_LISTEN_STATE: &str = "0A";

/// Validates the keys and certificates and returns one-sentence warnings. Errors: Returns the first
/// error, with its remedy.
pub(super) fn validate_credentials(config: &Config) -> Result<Vec<String>, String> {
    let groups = credentials::load_group_settings(config).map_err(|error| error.to_string())?;
    let mut warnings = Vec::new();
    for (group, error) in
        credentials::collect_certificate_warnings(&groups, clock::since_epoch().as_secs())
    {
        if error.is_validity_period_error() {
            return Err(format!(
                "group {group}: {error}; renew the certificate, or correct this host's clock"
            ));
        }
        let hint = match error {
            CertificateError::UnknownIssuer { .. } => {
                "; if the issuer is an intermediate CA, add its certificate to `chainFile`"
            }
            _ => "",
        };
        warnings.push(format!(
            "group {group}: key servers that trust only `trustFile` will refuse this member: {error}{hint}"
        ));
    }
    Ok(warnings)
}

/// Validates that this host has the configured interfaces, and that a member can protect them.
pub(super) async fn validate_interfaces(config: &Config) -> Result<(), String> {
    match check_interfaces(&config.interfaces).await {
        Err(missing @ NetworkError::NoInterface(_)) => Err(format!(
            "{missing}; if this configuration is for another host, use `gm-sidecar check --files-only`"
        )),
        Err(
            unsuitable @ (NetworkError::Stacked { .. } | NetworkError::EncryptingTunnel { .. }),
        ) => Err(unsuitable.to_string()),
        // Ignore netlink errors, because they do not mean that the configuration is invalid.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns one-sentence warnings about a valid configuration.
pub(super) fn collect_warnings(config: &Config) -> Vec<String> {
    let mut found: Vec<String> = secret_files(config)
        .iter()
        .filter_map(|file| key_file::build_world_readable_warning(file))
        .collect();
    if config.interfaces.len() > 1 && config.local_interface.is_none() {
        found.push(format!(
            "localInterface: not set, so routing decides which of {} this member registers from, and that can change; set it to one interface",
            config.interfaces.join(", ")
        ));
    }
    found
}

/// Returns the problems that would prevent `gm-sidecar run` from starting on this host, one
/// sentence each.
pub(super) fn run_preflight_checks(config: &Config) -> Vec<String> {
    let mut found = Vec::from_iter(require_net_admin().err());
    // Skip the port check if the member is running, because the member itself holds the ports.
    if client::describe_listener(&config.control_socket()).is_none() {
        found.extend(find_port_conflicts(config, |table| {
            std::fs::read_to_string(Path::new("/proc/net").join(table)).unwrap_or_default()
        }));
    }
    found
}

pub(super) fn require_net_admin() -> Result<(), String> {
    if privileges::has_net_admin() {
        Ok(())
    } else {
        Err("the capability CAP_NET_ADMIN is missing; run as root".to_owned())
    }
}

/// Returns the paths of the private key and pre-shared key files.
fn secret_files(config: &Config) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = config
        .groups
        .iter()
        .flat_map(|group| {
            let authentication = &group.authentication;
            let certificate = authentication.certificate.as_ref();
            let key = certificate.map(|files| &files.key_file);
            authentication.pre_shared_key_file.iter().chain(key)
        })
        .map(|file| config.resolve_path(file))
        .collect();
    files.sort_unstable();
    files.dedup();
    files
}

/// Returns a message for each required port that is already in use. The `read_table` callback
/// returns the contents of a file in `/proc/net`.
fn find_port_conflicts(config: &Config, read_table: impl Fn(&str) -> String) -> Vec<String> {
    let taken = |names: [&str; 2], port: u16, state: Option<&str>| {
        names.iter().any(|name| has_socket_on_port(&read_table(name), port, state))
    };
    let mut found = Vec::new();
    let mut needed = vec![config.ike.port, NAT_TRAVERSAL_PORT];
    needed.dedup();
    for port in needed.into_iter().filter(|port| *port != 0) {
        if taken(["udp", "udp6"], port, None) {
            found.push(format!(
                "UDP port {port} is in use by another process; find it with `ss -lunp` and stop it"
            ));
        }
    }
    if let Some(listen) = config.metrics.as_ref().map(|metrics| metrics.listen)
        && listen.port() != 0
        && taken(["tcp", "tcp6"], listen.port(), Some(TCP_LISTEN_STATE))
    {
        found.push(format_metrics_port_conflict(listen));
    }
    found
}

fn format_metrics_port_conflict(listen: SocketAddr) -> String {
    format!("metrics.listen: {listen} may be in use by another process; find it with `ss -ltnp`")
}

/// Returns whether a `/proc/net` socket table has an entry with this local port and, if given,
/// state. Lines look like `0: 00000000:0350 00000000:0000 07 ...`.
fn has_socket_on_port(table: &str, port: u16, state: Option<&str>) -> bool {
    table.lines().skip(1).any(|line| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let local = fields.next().and_then(|local| local.rsplit_once(':'));
        let same = local.is_some_and(|(_, digits)| u16::from_str_radix(digits, 16) == Ok(port));
        same && state.is_none_or(|state| fields.nth(1) == Some(state))
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const FILE: &str = "name: edge
interfaces: [eth0, eth1]
metrics: { listen: '127.0.0.1:9446' }
identity: { type: FQDN, value: edge.member.getvpn }
groups:
- groupID: 7
  keyServers: ['192.0.2.1:848']
  keyServerIdentities: [ { type: FQDN, value: ks.getvpn } ]
  authentication: { preSharedKeyFile: psk.key }
";

    fn config(text: &str) -> Config {
        Config::parse(text, Path::new("edge.yaml")).expect("valid")
    }

    #[test]
    fn warns_about_world_readable_key_and_missing_local_interface() {
        let home = tempfile::tempdir().expect("directory");
        let key = home.path().join("psk.key");
        std::fs::write(&key, "00").expect("written");
        let mut config = config(FILE);
        config.base = home.path().to_owned();
        let warnings = |mode, config: &Config| {
            std::fs::set_permissions(&key, std::fs::Permissions::from_mode(mode)).expect("mode");
            collect_warnings(config).join("\n")
        };
        let output = warnings(0o644, &config);
        assert!(output.contains(&format!("chmod 600 {}", key.display())), "{output}");
        assert!(output.contains("localInterface: not set"), "{output}");
        config.local_interface = Some("eth1".to_owned());
        assert_eq!(warnings(0o600, &config), "");
    }

    #[test]
    fn detects_port_conflicts_from_proc_net() {
        // Header line of `/proc/net/udp` and `/proc/net/tcp`.
        let head =
            "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n";
        let taken = |udp: &str, tcp: &str| {
            find_port_conflicts(&config(FILE), |name| match name {
                "udp" => format!("{head}{udp}"),
                "tcp" => format!("{head}{tcp}"),
                _ => head.to_owned(),
            })
            .join("\n")
        };
        assert_eq!(taken("", ""), "");
        let other =
            "  118: 0100007F:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000     0\n";
        assert_eq!(taken(other, ""), "");
        let esp =
            "  118: 00000000:1194 00000000:0000 07 00000000:00000000 00:00000000 00000000     0\n";
        assert!(taken(esp, "").contains("UDP port 4500"));
        let listens =
            "   0: 0100007F:24E6 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0\n";
        assert!(taken("", listens).contains("127.0.0.1:9446"));
        // An established connection on this port is not a conflict.
        assert_eq!(taken("", &listens.replace(" 0A ", " 01 ")), "");
    }
}
