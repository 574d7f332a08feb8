//! Command-line arguments of the operator.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use crds::v1alpha1::{OutgoingPlaintext, Outsiders};
use ipnet::IpNet;
use operator_core::key_server::admission::KeyServerRestrictions;
use operator_core::objects::trace_export::TraceCollector;
use operator_core::pods::injection::TunDeviceSource;
use operator_core::pods::namespace_protection::coverage::Coverage;
use runtime::logging::LogArguments;
use serde::de::{DeserializeOwned, IntoDeserializer, value};

/// Kubernetes operator for GET VPN groups: manages key servers, policy and members.
#[derive(Clone, Debug, Parser)]
#[command(name = "operator", version = runtime::version::version_with_commit(), about)]
pub struct Arguments {
    /// Namespace the operator runs in; holds its Lease and the private keys of the groups' CAs
    #[arg(long, env = "GETVPN_NAMESPACE", default_value = "getvpn-system")]
    pub namespace: String,
    /// Namespace to watch; repeat for several namespaces, omit to watch all
    #[arg(
        long = "watch-namespace",
        env = "GETVPN_WATCH_NAMESPACES",
        value_delimiter = ',',
        value_name = "NAMESPACE"
    )]
    pub watch_namespaces: Vec<String>,
    /// Namespace in which groups may run key servers, and the operator may use Secrets and
    /// StatefulSets; repeat for several namespaces, omit to allow all
    #[arg(
        long = "group-namespace",
        env = "GETVPN_GROUP_NAMESPACES",
        value_delimiter = ',',
        value_name = "NAMESPACE"
    )]
    pub group_namespaces: Vec<String>,
    /// Whether the groups that `kubectl getvpn protect` or the namespace label creates get pair keys
    #[arg(long, env = "GETVPN_PAIR_KEYS", value_enum, default_value_t = FeatureToggle::Disabled)]
    pub pair_keys: FeatureToggle,
    /// The namespaces that the operator protects by itself.
    #[command(flatten)]
    pub protect: ProtectArguments,
    /// Name of the operator's pod; identifies this replica in the Lease and in Events
    #[arg(long, env = "GETVPN_POD_NAME", default_value = "operator", value_name = "NAME")]
    pub pod_name: String,
    /// Default key server image
    #[arg(long, env = "GETVPN_KEY_SERVER_IMAGE", default_value_t = default_image("keyserver"), value_name = "IMAGE")]
    pub key_server_image: String,
    /// Priority class of the key servers in the operator's namespace, unless their group sets one
    #[arg(long, env = "GETVPN_KEY_SERVER_PRIORITY_CLASS", value_name = "NAME")]
    pub key_server_priority_class: Option<String>,
    /// Additional image repository that groups may use for key servers; `*` allows any. The
    /// repository of `--key-server-image` is always allowed. Can be repeated
    #[arg(
        long = "admitted-image",
        env = "GETVPN_ADMITTED_IMAGES",
        value_delimiter = ',',
        value_name = "REPOSITORY"
    )]
    pub admitted_images: Vec<String>,
    /// Whether to reject groups with unsafe key server settings. Three settings are unsafe: an
    /// image outside `--admitted-image`, a certificate not issued for the key servers, and a custom
    /// CA without `subjects`. `disabled` only reports the problem in a status condition. `auto`
    /// means `enabled`, except in installations that predate this flag
    #[arg(long, env = "GETVPN_RESTRICT_GROUPS", value_enum, default_value_t = RestrictGroupsMode::Auto)]
    pub restrict_groups: RestrictGroupsMode,
    /// Pull Secret for the key server image; must exist in the namespace of each group. Can be
    /// repeated
    #[arg(
        long = "image-pull-secret",
        env = "GETVPN_IMAGE_PULL_SECRETS",
        value_delimiter = ',',
        value_name = "NAME"
    )]
    pub image_pull_secrets: Vec<String>,
    /// Do not set user and group IDs in key server pods; OpenShift assigns them
    #[arg(long, env = "GETVPN_PLATFORM_ASSIGNS_IDS")]
    pub platform_assigns_ids: bool,
    /// Image of the sidecar that is injected into pods
    #[arg(long, env = "GETVPN_SIDECAR_IMAGE", default_value_t = default_image("gm-sidecar"), value_name = "IMAGE")]
    pub sidecar_image: String,
    /// Pull policy for the default key server image and the sidecar image; use `Never` if they are
    /// preloaded on every node. Images set by a group use `IfNotPresent`. Tags of `getvpn/*` without
    /// a registry are never pulled
    #[arg(long, env = "GETVPN_IMAGE_PULL_POLICY", default_value = "IfNotPresent", value_parser = ["Always", "IfNotPresent", "Never"], value_name = "POLICY")]
    pub image_pull_policy: String,
    /// Source of the sidecar's TUN device: `HostPath` mounts the node's device, `Runtime` relies on
    /// the container runtime, and any other value is a device plugin resource, such as
    /// `example.com/tun`
    #[arg(long, env = "GETVPN_TUN_DEVICE", default_value = "HostPath", value_name = "SOURCE")]
    pub tun_device: TunDeviceSource,
    /// SELinux type of the sidecar container, such as `spc_t`; by default that of its pod
    #[arg(long, env = "GETVPN_SIDECAR_SELINUX_TYPE", value_name = "TYPE")]
    pub sidecar_selinux_type: Option<String>,
    /// ConfigMap with the trace collector's CA bundle in `ca.crt`. It is read from each group's
    /// namespace. If unset, key servers and sidecars trust public CAs
    #[arg(long, env = "GETVPN_TRACES_AUTHORITIES", value_name = "CONFIGMAP")]
    pub traces_authorities: Option<String>,
    /// Whether node agents are deployed; pods with `placement: Node` use a node agent instead of a
    /// sidecar
    #[arg(long, env = "GETVPN_NODE_AGENTS", value_enum, default_value_t = FeatureToggle::Disabled)]
    pub node_agents: FeatureToggle,
    /// Label of the nodes that run an agent; new pods with `placement: Node` get it in their node
    /// selector. Can be repeated
    #[arg(long, env = "GETVPN_NODE_AGENT_SELECTOR", value_delimiter = ',', value_parser = parse_label, value_name = "KEY=VALUE")]
    pub node_agent_selector: Vec<(String, String)>,
    /// Listen address for health probes and metrics
    #[arg(
        long,
        env = "GETVPN_METRICS_LISTEN",
        default_value = "[::]:8080",
        value_name = "ADDRESS:PORT"
    )]
    pub metrics_listen: SocketAddr,
    /// Whether to serve the admission webhook
    #[arg(long, env = "GETVPN_WEBHOOK", value_enum, default_value_t = FeatureToggle::Enabled)]
    pub webhook: FeatureToggle,
    /// Listen address of the admission webhook
    #[arg(
        long,
        env = "GETVPN_WEBHOOK_LISTEN",
        default_value = "[::]:10250",
        value_name = "ADDRESS:PORT"
    )]
    pub webhook_listen: SocketAddr,
    /// PEM CA bundle for verifying the API server's client certificate. If set, the webhook rejects
    /// all other clients. The API server needs a client certificate in its `AdmissionConfiguration`
    #[arg(long, env = "GETVPN_WEBHOOK_CLIENT_AUTHORITY", value_name = "FILE")]
    pub webhook_client_authority: Option<PathBuf>,
    /// Whether to serve the member enrolment endpoint
    #[arg(long, env = "GETVPN_ENROLMENT", value_enum, default_value_t = FeatureToggle::Enabled)]
    pub enrolment: FeatureToggle,
    /// Listen address of the member enrolment endpoint
    #[arg(
        long,
        env = "GETVPN_ENROLMENT_LISTEN",
        default_value = "[::]:10251",
        value_name = "ADDRESS:PORT"
    )]
    pub enrolment_listen: SocketAddr,
    /// Listen address of the endpoint for gateways and VMs. Without it, no host can join
    #[arg(long, env = "GETVPN_EXTERNAL_LISTEN", value_name = "ADDRESS:PORT")]
    pub external_listen: Option<SocketAddr>,
    /// Whether to elect a leader, so that only one replica modifies the cluster; required with more
    /// than one replica
    #[arg(long, env = "GETVPN_LEADER_ELECTION", value_enum, default_value_t = FeatureToggle::Enabled)]
    pub leader_election: FeatureToggle,
    /// Seconds after which another replica may take over a lease that was not renewed
    #[arg(long, env = "GETVPN_LEASE_DURATION_SECONDS", default_value_t = 15, value_parser = clap::value_parser!(u32).range(5..=300), value_name = "SECONDS")]
    pub lease_duration_seconds: u32,
    /// Maximum number of concurrent reconciles per resource kind
    #[arg(long, env = "GETVPN_MAX_CONCURRENT_RECONCILES", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=64), value_name = "COUNT")]
    pub max_concurrent_reconciles: u16,
    /// Kubeconfig file; defaults to the in-cluster configuration or $KUBECONFIG
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Logging options.
    #[command(flatten)]
    pub log: LogArguments,
    /// Subcommand to run instead of the operator.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The chart's `protect` values.
#[derive(Clone, Debug, Args)]
pub struct ProtectArguments {
    /// Namespace to label `getvpn.dev/injection=protect`; a final `*` matches any rest. Can be
    /// repeated
    #[arg(
        id = "protect-namespace",
        long,
        env = "GETVPN_PROTECT_NAMESPACES",
        value_delimiter = ',',
        value_name = "PATTERN",
        requires = "protect-binding"
    )]
    pub namespaces: Vec<String>,
    /// Exception to `--protect-namespace`. Can be repeated
    #[arg(
        id = "protect-except",
        long,
        env = "GETVPN_PROTECT_EXCEPT",
        value_delimiter = ',',
        value_name = "PATTERN"
    )]
    pub except: Vec<String>,
    /// ValidatingAdmissionPolicyBinding that refuses the pods of later namespaces until they have
    /// that label. Nothing is labelled while it is missing
    #[arg(id = "protect-binding", long, env = "GETVPN_PROTECT_BINDING", value_name = "NAME")]
    pub binding: Option<String>,
    /// Value for `minimum.outsiders` of the group `cluster`: `Allow` or `Deny`
    #[arg(id = "protect-outsiders", long, env = "GETVPN_PROTECT_OUTSIDERS", value_parser = parse_variant::<Outsiders>, value_name = "VALUE")]
    pub outsiders: Option<Outsiders>,
    /// Value for its `minimum.outgoingPlaintext`: `Allow`, `AllowPublic` or `Deny`
    #[arg(id = "protect-outgoing-plaintext", long, env = "GETVPN_PROTECT_OUTGOING_PLAINTEXT", value_parser = parse_variant::<OutgoingPlaintext>, value_name = "VALUE")]
    pub outgoing_plaintext: Option<OutgoingPlaintext>,
    /// Entry of its `clusterNetworks`. Can be repeated
    #[arg(
        id = "protect-cluster-network",
        long,
        env = "GETVPN_PROTECT_CLUSTER_NETWORKS",
        value_delimiter = ',',
        value_name = "CIDR"
    )]
    pub cluster_networks: Vec<IpNet>,
}

impl Arguments {
    /// Returns the namespaces that the operator protects by itself.
    pub fn coverage(&self) -> Coverage {
        Coverage {
            namespaces: self.protect.namespaces.clone(),
            except: self.protect.except.clone(),
            operator_namespace: self.namespace.clone(),
        }
    }

    /// Returns `Never` for a name that leads to Docker Hub's account `getvpn`, which is not ours.
    pub fn pull_policy(&self, image: &str) -> String {
        if image.starts_with("getvpn/") && !image.contains('@') {
            "Never".to_owned()
        } else {
            self.image_pull_policy.clone()
        }
    }

    /// Returns the trace collector for key servers and sidecars, if one is configured.
    pub fn trace_collector(&self) -> Option<TraceCollector> {
        let ca_config_map = self.traces_authorities.clone();
        Some(TraceCollector {
            endpoint: self.log.trace_collector_url()?.to_owned(),
            ca_config_map: ca_config_map.filter(|name| !name.is_empty()),
        })
    }

    /// Builds the security restrictions for key server settings from the flags.
    /// `is_new_installation` is false if getvpn was first installed before `--restrict-groups`
    /// existed.
    pub fn key_server_restrictions(&self, is_new_installation: bool) -> KeyServerRestrictions {
        KeyServerRestrictions {
            images: self.admitted_images.clone(),
            namespaces: self.group_namespaces.clone(),
            is_restricted: match self.restrict_groups {
                RestrictGroupsMode::Auto => is_new_installation,
                RestrictGroupsMode::Enabled => true,
                RestrictGroupsMode::Disabled => false,
            },
        }
    }
}

/// Subcommands that run instead of the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
pub enum Command {
    /// Verify the installation and print one line per check; used by `helm test`
    Check,
    /// Fail if member pods still depend on this installation; used by `helm uninstall`
    CheckUninstall,
}

/// Value of a flag that enables or disables a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FeatureToggle {
    /// Enable the feature.
    Enabled,
    /// Disable the feature.
    Disabled,
}

/// Value of `--restrict-groups`, which controls whether groups with unsafe key server settings are
/// rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RestrictGroupsMode {
    /// Reject groups with unsafe key server settings in new installations only.
    Auto,
    /// Always reject groups with unsafe key server settings.
    Enabled,
    /// Only warn about groups with unsafe key server settings.
    Disabled,
}

/// Returns the image reference for `name`, tagged with the operator's version.
fn default_image(name: &str) -> String {
    format!("getvpn/{name}:{}", runtime::version::number())
}

fn parse_variant<T: DeserializeOwned>(text: &str) -> Result<T, value::Error> {
    T::deserialize(text.into_deserializer())
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let parts = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let (key, value) = parts.ok_or("expected KEY=VALUE, such as kubernetes.io/os=linux")?;
    Ok((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn cli_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn parses_tun_device_sources() {
        let parse = |source: &str| {
            Arguments::try_parse_from(["operator", "--tun-device", source])
                .map(|arguments| arguments.tun_device)
        };
        assert_eq!(parse("HostPath").ok(), Some(TunDeviceSource::HostPath));
        assert_eq!(parse("Runtime").ok(), Some(TunDeviceSource::Runtime));
        assert_eq!(
            parse("example.com/tun").ok(),
            Some(TunDeviceSource::Resource("example.com/tun".to_owned()))
        );
        let error = parse("hostpath").expect_err("no such source").to_string();
        assert!(error.contains("example.com/tun"), "{error}");
    }

    #[test]
    fn restrict_groups_auto_applies_only_to_new_installations() {
        let restricted = |value: &str, is_new_installation| {
            let arguments = Arguments::parse_from(["operator", "--restrict-groups", value]);
            arguments.key_server_restrictions(is_new_installation).is_restricted
        };
        assert!(restricted("auto", true) && !restricted("auto", false));
        assert!(restricted("enabled", false) && !restricted("disabled", true));
    }

    #[test]
    fn accepts_multiple_watch_namespaces() {
        let arguments = Arguments::parse_from([
            "operator",
            "--watch-namespace",
            "a",
            "--watch-namespace",
            "b,c",
        ]);
        assert_eq!(arguments.watch_namespaces, ["a", "b", "c"]);
    }
}
