//! Discovers the cluster's DNS and API server addresses from the operator's own pod.

use std::net::IpAddr;

/// Addresses of cluster services that any pod may need to reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterAddresses {
    /// DNS servers from the `/etc/resolv.conf` of the operator's pod.
    pub name_servers: Vec<IpAddr>,
    /// API server address from `KUBERNETES_SERVICE_HOST` and `KUBERNETES_SERVICE_PORT`.
    pub api_servers: Vec<(IpAddr, u16)>,
}

impl ClusterAddresses {
    /// Reads the addresses from the environment and `/etc/resolv.conf`. Both lists are empty if
    /// `KUBERNETES_SERVICE_HOST` is unset, as is usual outside a pod.
    pub fn from_env() -> Self {
        let variable = |name: &str| std::env::var(name).ok();
        let host = variable("KUBERNETES_SERVICE_HOST");
        let port = variable("KUBERNETES_SERVICE_PORT");
        let in_pod = host.is_some();
        let resolv_conf =
            in_pod.then(|| std::fs::read_to_string("/etc/resolv.conf").ok()).flatten();
        Self {
            name_servers: parse_name_servers(resolv_conf.as_deref().unwrap_or_default()),
            api_servers: parse_api_server(host.as_deref(), port.as_deref()).into_iter().collect(),
        }
    }
}

fn parse_api_server(host: Option<&str>, port: Option<&str>) -> Option<(IpAddr, u16)> {
    Some((host?.parse().ok()?, port?.parse().ok()?))
}

/// Parses the `nameserver` lines of resolv.conf(5).
fn parse_name_servers(text: &str) -> Vec<IpAddr> {
    text.lines()
        .filter_map(|line| line.strip_prefix("nameserver"))
        .filter_map(|rest| rest.trim().parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_name_servers_and_api_server_address() {
        let text =
            "search a.svc\nnameserver 10.96.0.10\nnameserver\tfd00::a \n# nameserver 1.1.1.1\n";
        assert_eq!(
            parse_name_servers(text),
            [IpAddr::from([10, 96, 0, 10]), "fd00::a".parse().expect("address")]
        );
        assert_eq!(
            parse_api_server(Some("10.96.0.1"), Some("443")),
            Some((IpAddr::from([10, 96, 0, 1]), 443))
        );
        assert_eq!(parse_api_server(Some("api.example"), Some("443")), None);
    }
}
