//! Global flags of the cluster commands.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;

use super::table::{OutputFormat, OutputFormatParser};

/// kubectl-compatible flags that select the cluster and namespace.
#[derive(clap::Args, Clone, Debug, Default)]
#[command(next_help_heading = "Global options")]
pub struct ClusterArguments {
    /// Kubeconfig file; by default the files in KUBECONFIG, or else ~/.kube/config
    #[arg(long, global = true, value_name = "FILE", value_hint = clap::ValueHint::AnyPath)]
    pub kubeconfig: Option<PathBuf>,
    /// Kubeconfig context; the current one by default
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Namespace; by default the namespace of the kubeconfig context
    #[arg(short, long, global = true, value_name = "NAME")]
    pub namespace: Option<String>,
    /// List objects across all namespaces
    #[arg(short = 'A', long, global = true)]
    pub all_namespaces: bool,
    /// User to impersonate, or a service account as `system:serviceaccount:NAMESPACE:NAME`
    #[arg(long = "as", global = true, value_name = "USER")]
    pub user: Option<String>,
    /// Group to impersonate, together with `--as`; may be repeated
    #[arg(long = "as-group", global = true, value_name = "GROUP")]
    pub user_groups: Vec<String>,
    /// Timeout for API server requests, such as 10s or 2m; 0 for no limit. The default is 30s
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    pub request_timeout: Option<Duration>,
    /// Namespace of the operator; by default the one that its cluster-wide objects name
    #[arg(long, global = true, value_name = "NAME")]
    pub operator_namespace: Option<String>,
    /// Output format. `jsonpath=TEMPLATE` and `custom-columns=HEADING:JSONPATH,...` also work as in kubectl
    #[arg(short, long, global = true, value_parser = OutputFormatParser, default_value = "table")]
    pub output: OutputFormat,
}

/// Parses a kubectl-style duration: plain seconds, or numbers with units such as `1m30s`. Zero
/// means no limit.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    const MAX_DURATION: Duration = Duration::from_secs(365 * 86_400);
    // Reject negative and very large numbers first, because they make kube's duration parser panic.
    let in_range = text.len() <= 64
        && !text.contains('-')
        && text.split(|c: char| !c.is_ascii_digit()).all(|digits| digits.len() <= 12);
    let unit = if text.contains(char::is_alphabetic) { "" } else { "s" };
    let parsed = in_range.then(|| format!("{text}{unit}").parse::<kube::core::Duration>());
    match parsed.and_then(Result::ok).map(Duration::from) {
        Some(Duration::ZERO) => Ok(MAX_DURATION),
        Some(duration) => Ok(duration.min(MAX_DURATION)),
        None => {
            Err("must be a number of seconds, or a duration such as 500ms, 10s, 1m30s or 2h"
                .to_owned())
        }
    }
}

/// Parses a multicast prefix, or one multicast address.
pub fn parse_multicast_prefix(text: &str) -> Result<IpNet, String> {
    let address = || text.parse::<IpAddr>().map(IpNet::from);
    let Ok(prefix) = text.parse::<IpNet>().or_else(|_| address()) else {
        return Err("expected a prefix such as 239.1.0.0/16 or ff02::fb/128".to_owned());
    };
    if !prefix.network().is_multicast() || !prefix.broadcast().is_multicast() {
        return Err("not a multicast prefix; it must be within 224.0.0.0/4 or ff00::/8".to_owned());
    }
    if prefix != prefix.trunc() {
        return Err(format!(
            "the address has bits beyond the prefix length; use {}",
            prefix.trunc()
        ));
    }
    Ok(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_multicast_prefixes() {
        for text in ["224.0.0.0/4", "239.1.0.0/16", "224.0.0.251", "FF02::FB", "ff00::/8"] {
            assert!(parse_multicast_prefix(text).is_ok(), "{text}");
        }
        for text in ["10.0.0.0/8", "224.0.0.0/3", "0.0.0.0/0", "::/0", "239.1.1.1/16", "mdns"] {
            assert!(parse_multicast_prefix(text).is_err(), "{text}");
        }
    }
}
