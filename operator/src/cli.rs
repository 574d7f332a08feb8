//! The command line of the operator.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueEnum};
use operator_core::injection::TunDevice;
use operator_core::key_server::admission::Admission;
use operator_core::traces::Collector;
use runtime::logging::LogArguments;

/// Operator of GET VPN groups: key servers, policy and members in a Kubernetes cluster.
#[derive(Clone, Debug, Parser)]
#[command(name = "operator", version = runtime::version::text(), about)]
pub struct Arguments {
    /// Namespace of the operator itself: its lease, the private keys of the groups' authorities
    #[arg(long, env = "GETVPN_NAMESPACE", default_value = "getvpn-system")]
    pub namespace: String,
    /// Namespace to serve; repeat it for several, omit it for all
    #[arg(
        long = "watch-namespace",
        env = "GETVPN_WATCH_NAMESPACES",
        value_delimiter = ',',
        value_name = "NAMESPACE"
    )]
    pub watch_namespaces: Vec<String>,
    /// Name of the operator's own pod: its name in the lease and in Events
    #[arg(
        long,
        env = "GETVPN_POD_NAME",
        default_value = "operator",
        value_name = "NAME"
    )]
    pub pod_name: String,
    /// Default image of key servers
    #[arg(long, env = "GETVPN_KEY_SERVER_IMAGE", default_value_t = default_image("keyserver"), value_name = "IMAGE")]
    pub key_server_image: String,
    /// Repository of images that groups may name for their key servers, beside that of `--key-server-image`; `*` for any.
    /// Repeat it for several
    #[arg(
        long = "admitted-image",
        env = "GETVPN_ADMITTED_IMAGES",
        value_delimiter = ',',
        value_name = "REPOSITORY"
    )]
    pub admitted_images: Vec<String>,
    /// Whether groups are refused that name another image, a Secret whose certificate is not for their key servers, or an
    /// authority of their own without `subjects`. If not, they are served, and their condition says it. `auto`: where the
    /// operator was first installed by a version that has this flag
    #[arg(long, env = "GETVPN_RESTRICT_GROUPS", value_enum, default_value_t = Restriction::Auto)]
    pub restrict_groups: Restriction,
    /// Secret with credentials for the image of key servers, which is in the namespace of each group; repeat it for several
    #[arg(
        long = "image-pull-secret",
        env = "GETVPN_IMAGE_PULL_SECRETS",
        value_delimiter = ',',
        value_name = "NAME"
    )]
    pub image_pull_secrets: Vec<String>,
    /// Image of the sidecar that is put into pods
    #[arg(long, env = "GETVPN_SIDECAR_IMAGE", default_value_t = default_image("gm-sidecar"), value_name = "IMAGE")]
    pub sidecar_image: String,
    /// When nodes pull the two images above: `Never` where they are on every node. Images that groups name are pulled where
    /// they are missing
    #[arg(long, env = "GETVPN_IMAGE_PULL_POLICY", default_value = "IfNotPresent", value_parser = ["Always", "IfNotPresent", "Never"], value_name = "POLICY")]
    pub image_pull_policy: String,
    /// Where the sidecar's TUN device comes from: `HostPath` mounts the node's, `Runtime` leaves it to the container
    /// runtime, anything else is the resource of a device plugin, such as `example.com/tun`
    #[arg(
        long,
        env = "GETVPN_TUN_DEVICE",
        default_value = "HostPath",
        value_name = "SOURCE"
    )]
    pub tun_device: TunDevice,
    /// ConfigMap whose entry `ca.crt` has the authorities of the certificate of the collector of traces, in the namespace of each
    /// group; without it key servers and sidecars trust public ones
    #[arg(long, env = "GETVPN_TRACES_AUTHORITIES", value_name = "CONFIGMAP")]
    pub traces_authorities: Option<String>,
    /// Whether nodes have agents, which run the members of pods with `placement: Node`
    #[arg(long, env = "GETVPN_NODE_AGENTS", value_enum, default_value_t = Switch::Disabled)]
    pub node_agents: Switch,
    /// Where probes and metrics are served
    #[arg(
        long,
        env = "GETVPN_METRICS_LISTEN",
        default_value = "[::]:8080",
        value_name = "ADDRESS:PORT"
    )]
    pub metrics_listen: SocketAddr,
    /// Whether the admission webhook is served
    #[arg(long, env = "GETVPN_WEBHOOK", value_enum, default_value_t = Switch::Enabled)]
    pub webhook: Switch,
    /// Where the admission webhook is served
    #[arg(
        long,
        env = "GETVPN_WEBHOOK_LISTEN",
        default_value = "[::]:10250",
        value_name = "ADDRESS:PORT"
    )]
    pub webhook_listen: SocketAddr,
    /// PEM file with the authorities of the API server's client certificate; with it the webhook accepts no other client.
    /// The API server presents a certificate if its `AdmissionConfiguration` names one
    #[arg(long, env = "GETVPN_WEBHOOK_CLIENT_AUTHORITY", value_name = "FILE")]
    pub webhook_client_authority: Option<PathBuf>,
    /// Whether the enrolment endpoint of members is served
    #[arg(long, env = "GETVPN_ENROLMENT", value_enum, default_value_t = Switch::Enabled)]
    pub enrolment: Switch,
    /// Where the enrolment endpoint of members is served
    #[arg(
        long,
        env = "GETVPN_ENROLMENT_LISTEN",
        default_value = "[::]:10251",
        value_name = "ADDRESS:PORT"
    )]
    pub enrolment_listen: SocketAddr,
    /// Whether only the holder of a lease changes the cluster; needed with more than one replica
    #[arg(long, env = "GETVPN_LEADER_ELECTION", value_enum, default_value_t = Switch::Enabled)]
    pub leader_election: Switch,
    /// Seconds after which another replica may take over a lease that was not renewed
    #[arg(long, env = "GETVPN_LEASE_DURATION_SECONDS", default_value_t = 15, value_parser = clap::value_parser!(u32).range(5..=300), value_name = "SECONDS")]
    pub lease_duration_seconds: u32,
    /// Objects of one kind that are reconciled at the same time
    #[arg(long, env = "GETVPN_MAX_CONCURRENT_RECONCILES", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=64), value_name = "COUNT")]
    pub max_concurrent_reconciles: u16,
    /// Kubeconfig file; without it the cluster the operator runs in, or $KUBECONFIG
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// How to log.
    #[command(flatten)]
    pub log: LogArguments,
    /// What to do instead of operating.
    #[command(subcommand)]
    pub command: Option<Command>,
}

impl Arguments {
    /// Who gets the traces of key servers and sidecars, if anybody.
    pub fn collector(&self) -> Option<Collector> {
        let authorities = self.traces_authorities.clone();
        Some(Collector {
            endpoint: self.log.collector()?.to_owned(),
            authorities: authorities.filter(|name| !name.is_empty()),
        })
    }

    /// What groups may ask for. `is_new` says whether the installation was made by a version that restricts groups.
    pub fn admission(&self, is_new: bool) -> Admission {
        Admission {
            images: self.admitted_images.clone(),
            is_restricted: match self.restrict_groups {
                Restriction::Auto => is_new,
                Restriction::Enabled => true,
                Restriction::Disabled => false,
            },
        }
    }
}

/// What to do instead of operating.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
pub enum Command {
    /// Check that an installation is complete, one line for each part; `helm test` runs it
    Check,
}

/// Whether a part runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// It runs.
    Enabled,
    /// It does not.
    Disabled,
}

/// Whether groups are kept to what is admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Restriction {
    /// In new installations.
    Auto,
    /// Always.
    Enabled,
    /// Never.
    Disabled,
}

/// The image that belongs to this version.
fn default_image(name: &str) -> String {
    format!("getvpn/{name}:{}", runtime::version::number())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn the_tun_device_comes_from_one_of_three_places() {
        let of = |source: &str| {
            Arguments::try_parse_from(["operator", "--tun-device", source])
                .map(|arguments| arguments.tun_device)
        };
        assert_eq!(of("HostPath").ok(), Some(TunDevice::HostPath));
        assert_eq!(of("Runtime").ok(), Some(TunDevice::Runtime));
        assert_eq!(
            of("example.com/tun").ok(),
            Some(TunDevice::Resource("example.com/tun".to_owned()))
        );
        let refused = of("hostpath").expect_err("no such source").to_string();
        assert!(refused.contains("example.com/tun"), "{refused}");
    }

    #[test]
    fn groups_are_restricted_in_new_installations_unless_it_is_said() {
        let restricted = |word: &str, is_new| {
            let arguments = Arguments::parse_from(["operator", "--restrict-groups", word]);
            arguments.admission(is_new).is_restricted
        };
        assert!(restricted("auto", true) && !restricted("auto", false));
        assert!(restricted("enabled", false) && !restricted("disabled", true));
    }

    #[test]
    fn several_namespaces_can_be_named() {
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
