//! Arguments of `protect` and `unprotect`.

use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use crds::member_config::Protocol;
use crds::v1alpha1::{Keying, OnDeletion};
use ipnet::IpNet;
use operator_core::pods::namespace_protection::GroupName;

use crate::cluster::arguments::{parse_duration, parse_multicast_prefix};
use crate::cluster::protect_preflight::{Placement, PolicyMode};

/// Arguments shared by `protect` and `unprotect`.
#[derive(Args, Debug)]
pub struct NamespaceArgs {
    /// Resource type; must be `namespace`
    #[arg(required = true, value_parser = ["namespace", "namespaces", "ns"], hide_possible_values = true)]
    pub kind: Option<String>,
    /// Namespace names
    #[arg(required = true, value_name = "NAMESPACE")]
    pub namespaces: Vec<String>,
    /// How long to wait for key servers and pods, such as 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// The arguments of `protect`.
#[derive(Args, Debug)]
#[command(
    mut_arg("kind", |kind| kind.required(false).required_unless_present("all")),
    mut_arg("namespaces", |names| names.required(false).required_unless_present("all"))
)]
pub struct ProtectArgs {
    #[command(flatten)]
    pub targets: NamespaceArgs,
    /// Protect all namespaces that exist now, except those that the cluster needs in order to
    /// start. Lists them, and asks first
    #[arg(long, conflicts_with = "kind")]
    pub all: bool,
    /// With --all, leave these namespaces out; may be repeated
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',', conflicts_with = "kind")]
    pub except: Vec<String>,
    /// With --all, do not ask
    #[arg(long, conflicts_with = "kind")]
    pub yes: bool,
    /// Group to join. It is created if it does not exist. The default is the group named `cluster`
    /// in the operator's namespace
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub group: Option<GroupName>,
    /// Whether sidecars or node agents encrypt the traffic. Defaults to node agents if they are
    /// installed
    #[arg(long, value_enum, ignore_case = true)]
    pub placement: Option<Placement>,
    /// Seconds to monitor encrypted traffic before members start to drop unencrypted packets. Sets
    /// the group's `migration.holdSeconds`
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u16).range(1..=3600))]
    pub hold_seconds: Option<u16>,
    /// Break the open connections that cannot be encrypted, instead of waiting until they close.
    /// Sets the group's `migration.openConnections`
    #[arg(long)]
    pub reset_connections: bool,
    /// Which members share a key. With `pairs`, a member can read and send only its own traffic.
    /// Applies to the whole group, which keeps its keying by default
    #[arg(long, value_parser = keying_parser(), ignore_case = true)]
    pub keying: Option<Keying>,
    /// Also encrypt multicast to this prefix, such as 239.1.0.0/16, with the group key. Outsiders
    /// can then no longer read it. Applies to the whole group; may be repeated
    #[arg(long, value_name = "PREFIX", value_parser = parse_multicast_prefix, value_delimiter = ',')]
    pub multicast: Vec<IpNet>,
    /// Whether members apply NetworkPolicies to encrypted traffic. Defaults to `enforce`, unless
    /// flows are announced; use `ignore` if the cluster's network does not enforce them either
    #[arg(long, value_enum, ignore_case = true, value_name = "MODE")]
    pub network_policies: Option<PolicyMode>,
    /// Keep the policies of the network plugin in effect: announce each flow to the network with an
    /// empty packet, which reveals its ports. Applies to the whole group
    #[arg(long)]
    pub announce_flows: bool,
    /// With --announce-flows, let this protocol pass between all members, such as ICMP or SCTP. Only
    /// TCP and UDP can be announced. May be repeated
    #[arg(long, value_name = "PROTOCOL", requires = "announce_flows", value_parser = parse_allowed_protocol, value_delimiter = ',')]
    pub allow_protocol: Vec<String>,
    /// Encrypt even if this policy of the network plugin may select the pods. It no longer applies
    /// between members. Requires permission to edit the group; may be repeated
    #[arg(long, value_name = "RESOURCE/NAME", value_parser = parse_policy_id)]
    pub ignore_plugin_policy: Vec<String>,
    /// Encrypt even if policies of Calico, Cilium, Antrea or an administrator may select the pods.
    /// They no longer apply between members. Requires permission to edit the group
    #[arg(long)]
    pub ignore_plugin_policies: bool,
    /// With node agents, also restart the workloads of pods that joined while they ran. Needed once
    /// on nodes that clear their CNI directory at boot
    #[arg(long, conflicts_with = "rehearse")]
    pub restart: bool,
    /// Make the pods members but encrypt nothing, and print what encryption would break. Exit code
    /// 3 if there is anything
    #[arg(long)]
    pub rehearse: bool,
    /// What deleting the GroupMember of these namespaces does to their pods. An existing one keeps
    /// its value by default. A new one gets `unprotect` with --dry-run, so that a commit can be
    /// reverted, and otherwise `keep-encrypting`
    #[arg(long, value_name = "ACTION", value_parser = on_deletion_parser(), ignore_case = true)]
    pub on_deletion: Option<OnDeletion>,
    /// Check the prerequisites, and change nothing. Print what to commit to Git: the group, its
    /// rules, and the objects of all namespaces that `protect` has put into it
    #[arg(long)]
    pub dry_run: bool,
    /// With --dry-run, print only this part, for a file of its own
    #[arg(long, value_enum, ignore_case = true, value_name = "PART", requires = "dry_run")]
    pub only: Option<Part>,
    /// With --dry-run, leave out the Namespaces, because other files have them
    #[arg(long, requires = "dry_run")]
    pub no_namespaces: bool,
}

/// A part of what `protect --dry-run` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// The group, which then allows the given namespaces, and its rules
    Group,
    /// The given namespaces and their GroupMembers. Needs no access to the group
    Members,
}

/// Returns the protocol as the group's `allowedProtocols` spells it.
fn parse_allowed_protocol(text: &str) -> Result<String, &'static str> {
    match Protocol::number(text) {
        None | Some(0) => Err("use a name such as ICMP or SCTP, or a number from 1 to 255"),
        Some(6 | 17) => Err("TCP and UDP are announced, so the network decides about them"),
        Some(number) => Ok(Protocol::name_of(number).map_or(number.to_string(), str::to_owned)),
    }
}

fn parse_policy_id(text: &str) -> Result<String, &'static str> {
    match text.split('/').collect::<Vec<_>>()[..] {
        [resource, name] if resource.contains('.') && !name.is_empty() => Ok(text.to_lowercase()),
        _ => Err("name the policy as `protect` does, such as ciliumnetworkpolicies.cilium.io/web"),
    }
}

fn keying_parser() -> impl TypedValueParser<Value = Keying> {
    PossibleValuesParser::new(["group", "pairs"])
        .map(|it| if it.eq_ignore_ascii_case("pairs") { Keying::Pairs } else { Keying::Group })
}

fn on_deletion_parser() -> impl TypedValueParser<Value = OnDeletion> {
    let names = PossibleValuesParser::new([
        PossibleValue::new("keep-encrypting").alias("KeepEncrypting"),
        PossibleValue::new("unprotect"),
    ]);
    names.map(|name| {
        if name.eq_ignore_ascii_case("unprotect") {
            OnDeletion::Unprotect
        } else {
            OnDeletion::KeepEncrypting
        }
    })
}
