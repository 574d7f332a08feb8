//! Subcommands for the links between clusters.

use std::time::Duration;

use clap::{Args, Subcommand};
use ipnet::IpNet;
use operator_core::link::validation::is_address;
use operator_core::pods::namespace_protection::DEFAULT_GROUP_NAME;

use super::member::parse_network;
use crate::cluster::arguments::parse_duration;
use crate::cluster::object_reference;

/// Subcommands of `link`.
#[derive(Debug, Subcommand)]
pub enum LinkCommand {
    /// Encrypt the traffic between the members of two clusters; exit code 3 if it cannot proceed
    #[command(after_help = "Example:\n  kubectl getvpn link add west east")]
    Add(AddLinkArgs),
    /// Show the links of clusters and their shared Services; exit code 3 unless all are established
    Status {
        /// Kubeconfig contexts or files; the current one by default
        #[arg(value_name = "CONTEXT")]
        contexts: Vec<String>,
    },
    /// Turn encryption between two clusters off in steps; exit code 3 on timeout
    Remove {
        #[command(flatten)]
        pair: ClusterPair,
        /// Skip the steps, for a cluster that is lost or compromised. If it cannot be reached, the
        /// second argument must be its site name
        #[arg(long)]
        now: bool,
    },
}

/// Arguments shared by `link add` and `link remove`.
#[derive(Args, Debug)]
pub struct ClusterPair {
    /// Kubeconfig context or file of one cluster
    #[arg(value_name = "CONTEXT")]
    pub first: String,
    /// Kubeconfig context or file of the other cluster
    #[arg(value_name = "OTHER")]
    pub second: String,
    /// Name of the group in the namespace of each operator
    #[arg(long, value_name = "NAME", default_value = DEFAULT_GROUP_NAME, value_parser = object_reference::parse_only_group)]
    pub group: String,
    /// Confirm that this cluster replaces the one that the other knows by the same site name
    #[arg(long, value_name = "CONTEXT")]
    pub rebuilt: Vec<String>,
    /// How long to wait, such as 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// The arguments of `link add`.
#[derive(Args, Debug)]
pub struct AddLinkArgs {
    #[command(flatten)]
    pub pair: ClusterPair,
    /// A cluster's site name; by default the one that it has, or else the cluster's name in the context
    #[arg(long, value_name = "CONTEXT=NAME", value_parser = |text: &str| parse_for_context(text, parse_site_name))]
    pub site: Vec<(String, Vec<String>)>,
    /// The networks of a cluster's pods; by default those that it has declared, those in its
    /// configuration, or else the /16 or /56 around each node's `podCIDRs`
    #[arg(long, value_name = "CONTEXT=NETWORKS", value_parser = |text: &str| parse_for_context(text, parse_network))]
    pub pod_networks: Vec<(String, Vec<IpNet>)>,
    /// IP address or host name of a cluster's operator; by default the addresses of Service getvpn-external
    #[arg(long, value_name = "CONTEXT=ADDRESS:PORT", value_parser = |text: &str| parse_for_context(text, parse_address))]
    pub operator: Vec<(String, Vec<String>)>,
    /// Cut the flows that cannot be encrypted, such as those with pods that are not members,
    /// instead of stopping. Applies only to the step that the link then waits at
    #[arg(long)]
    pub cut_flows: bool,
    /// Check the networks for overlaps, print both groups to commit to Git, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

fn parse_for_context<T>(
    text: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Result<(String, Vec<T>), String> {
    let (context, values) = text
        .rsplit_once('=')
        .ok_or("must start with the cluster's context and `=`, as in west=VALUE")?;
    let values: Result<_, _> = values.split(',').map(parse).collect();
    Ok((context.to_owned(), values?))
}

fn parse_address(text: &str) -> Result<String, String> {
    if is_address(text.trim()) {
        Ok(text.trim().to_owned())
    } else {
        Err("must be an address such as 192.0.2.7:10252 or getvpn.example.com:10252".to_owned())
    }
}

pub(crate) fn parse_site_name(text: &str) -> Result<String, String> {
    let name = text.trim().to_ascii_lowercase();
    let is_valid = name.len() <= 20
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_valid.then_some(name).ok_or_else(|| {
        "a site name starts with a letter, and has at most 20 letters, digits and '-'".to_owned()
    })
}
