//! Subcommands for gateways and VMs whose key servers run in Kubernetes.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use ipnet::IpNet;
use operator_core::pods::namespace_protection::GroupName;

use crate::cluster::arguments::parse_duration;
use crate::cluster::gateway_config::CONFIG_DIRECTORY;
use crate::cluster::object_reference;

/// Subcommands of `member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Create the GroupMember of a gateway or VM, and print a secret token for `gm-sidecar join`
    #[command(
        after_help = "Examples:\n  kubectl getvpn member add db --address 192.0.2.40 | ssh root@db gm-sidecar join\n  kubectl getvpn member add paris --address 192.0.2.7,10.7.0.0/16 | ssh root@paris gm-sidecar join"
    )]
    Add(AddHostArgs),
    /// Turn encryption with a gateway or VM off in steps, and then evict it; exit code 3 on timeout
    Remove {
        /// GroupMember name
        #[arg(value_parser = object_reference::parse_group_member)]
        name: String,
        /// Skip the steps, for a host that is off or compromised. It keeps its firewall rules
        #[arg(long)]
        now: bool,
        /// How long to wait, such as 90s or 10m
        #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
        timeout: Duration,
    },
    /// Print the configuration file for a gateway or VM. The GroupMember must not have a pod
    /// selector
    #[command(
        after_help = "Example:\n  kubectl getvpn member config branch-gateway > /etc/getvpn/gm.yaml"
    )]
    Config {
        /// GroupMember name
        #[arg(value_parser = object_reference::parse_group_member)]
        name: String,
    },
    /// Request or renew the certificate of a gateway or VM. Run this command on the gateway or VM.
    /// The private key never leaves that machine. Deprecated in favour of `member add`
    #[command(
        after_help = "Writes chain.pem and trust.pem, and generates member.key if it is missing. Run it again, for example once a day, to\nrenew the certificate. A running member reloads it automatically.\n\nExample:\n  kubectl getvpn member certificate branch-gateway"
    )]
    Certificate {
        /// GroupMember name
        #[arg(value_parser = object_reference::parse_group_member)]
        name: String,
        /// Directory for the member's key and certificates
        #[arg(long, default_value = CONFIG_DIRECTORY)]
        directory: PathBuf,
    },
}

/// The arguments of `member add`.
#[derive(Args, Debug)]
pub struct AddHostArgs {
    /// Name of the host's GroupMember
    #[arg(value_parser = object_reference::parse_group_member)]
    pub name: String,
    /// The host's addresses, and the networks behind it
    #[arg(long, required = true, value_delimiter = ',', value_name = "ADDRESSES", value_parser = parse_network)]
    pub address: Vec<IpNet>,
    /// Group to join; by default that of the namespace, or else the only one in the cluster
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub group: Option<GroupName>,
    /// The interfaces that face the members; by default those that have the host's addresses
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub interface: Vec<String>,
    /// The networks of all pods; by default those in the cluster's configuration, or else the /16 or
    /// /56 around each node's `podCIDRs`
    #[arg(long, value_delimiter = ',', value_name = "NETWORKS", value_parser = parse_network)]
    pub pod_networks: Vec<IpNet>,
    /// Where the host reaches the operator; by default the addresses of Service getvpn-external
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS:PORT")]
    pub operator: Vec<SocketAddr>,
    /// Evict the host that has joined with this name, for example after it was reinstalled
    #[arg(long)]
    pub replace: bool,
    /// Time within which the host must join
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    pub valid_for: Duration,
    /// Write the token to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Print the GroupMember instead of creating it. It has no secret
    #[arg(long, requires = "token_file")]
    pub dry_run: bool,
}

pub(super) fn parse_network(text: &str) -> Result<IpNet, String> {
    let text = text.trim();
    match text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse()) {
        Ok(network) if network == network.trunc() => Ok(network),
        Ok(network) => Err(format!(
            "write {} for the address, or {} for the network",
            network.addr(),
            network.trunc()
        )),
        Err(_) => {
            Err("must be an address such as 192.0.2.40, or a network such as 10.7.0.0/16"
                .to_owned())
        }
    }
}
