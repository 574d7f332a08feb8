//! Commands on a cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use operator_core::protection::GroupName;

use crate::cluster::arguments::duration;
use crate::cluster::gateway_config::DIRECTORY;
use crate::cluster::protection::Placement;
use crate::cluster::reference;

/// What a list is about.
#[derive(Args, Debug)]
pub struct Listing {
    /// The group; all by default
    #[arg(value_parser = reference::group)]
    pub group: Option<String>,
    /// Watch for changes until interrupted
    #[arg(short, long)]
    pub watch: bool,
}

/// The namespaces of `protect` and `unprotect`.
#[derive(Args, Debug)]
pub struct Targets {
    /// The word `namespace`
    #[arg(value_parser = ["namespace", "namespaces", "ns"], hide_possible_values = true)]
    pub kind: String,
    /// Names of namespaces
    #[arg(required = true, value_name = "NAMESPACE")]
    pub namespaces: Vec<String>,
    /// How long to wait for key servers and pods, such as 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    pub timeout: Duration,
}

/// The arguments of `protect`.
#[derive(Args, Debug)]
pub struct Protect {
    #[command(flatten)]
    pub targets: Targets,
    /// The group, which is created if it does not exist; by default `cluster` in the operator's namespace
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub group: Option<GroupName>,
    /// Where the members run; by default on the nodes if node agents are installed
    #[arg(long, value_enum, ignore_case = true)]
    pub placement: Option<Placement>,
    /// Seconds to watch encrypted traffic before unencrypted packets are dropped; sets `migration.holdSeconds` of the group
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u16).range(1..=3600))]
    pub hold_seconds: Option<u16>,
    /// Check the prerequisites, print the resources, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// Commands on a cluster.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Encrypt all traffic between the pods of some namespaces. Workloads restart if they get sidecars
    #[command(after_help = "Example:\n  kubectl getvpn protect namespace front shop data")]
    Protect(Protect),
    /// Undo `protect` for some namespaces. Workloads restart if they have sidecars
    #[command(after_help = "Example:\n  kubectl getvpn unprotect namespace data")]
    Unprotect(Targets),
    /// Show the wave and the step of each part of a group's migration, and what it waits for; exit code 3 after a failure
    #[command(after_help = "Example:\n  kubectl getvpn migration -n shop")]
    Migration {
        /// The group; optional if the namespace has or joins only one
        #[arg(value_parser = reference::group)]
        group: Option<String>,
        /// Start the parts again that were rolled back
        #[arg(long)]
        retry: bool,
    },
    /// List the flows of the last hour that are not encrypted, with the reason
    #[command(
        after_help = "Examples:\n  kubectl getvpn exposure -A\n  kubectl getvpn exposure -n shop --if-strict"
    )]
    Exposure {
        /// List only what `outsiders: Deny` cuts off, and print the exceptions that would allow it
        #[arg(long)]
        if_strict: bool,
    },
    /// Show everything about a group on one page: conditions, keys, key servers, members
    #[command(after_help = "Example:\n  kubectl getvpn status wan -n branches")]
    Status {
        /// The group; optional if the namespace has or joins only one
        #[arg(value_parser = reference::group)]
        group: Option<String>,
    },
    /// List groups
    #[command(
        visible_alias = "group",
        after_help = "Examples:\n  kubectl getvpn groups -A --watch\n  kubectl getvpn groups -o yaml > groups.yaml      as `kubectl apply` takes it"
    )]
    Groups {
        #[command(flatten)]
        listing: Listing,
        /// With `-o json` or `-o yaml`, print an array of groups with all fields, like the other lists
        #[arg(long)]
        array: bool,
    },
    /// List key servers with their roles, as `show crypto gdoi ks coop` does
    #[command(visible_aliases = ["ks", "coop"], alias = "keyserver")]
    Keyservers(Listing),
    /// List registered members, as `show crypto gdoi ks members` does
    #[command(visible_aliases = ["gm", "member-list"])]
    Members {
        /// The group; all by default
        #[arg(value_parser = reference::group)]
        group: Option<String>,
        /// List who was evicted instead
        #[arg(long)]
        evicted: bool,
        /// Watch for changes until interrupted
        #[arg(short, long)]
        watch: bool,
    },
    /// List traffic keys without the keys, as `show crypto gdoi ks policy` does
    #[command(visible_alias = "tek")]
    Sa(Listing),
    /// Rekey a group now, as `crypto gdoi ks rekey` does; exit code 3 if no member confirms
    #[command(
        after_help = "Examples:\n  kubectl getvpn rekey wan                the staged key becomes current now\n  kubectl getvpn rekey wan --replace      all keys are replaced, old ones are deleted"
    )]
    Rekey {
        /// The group
        #[arg(value_parser = reference::group)]
        group: String,
        /// Replace the staged keys as well and delete all old ones, as `replace-now` does
        #[arg(long)]
        replace: bool,
        /// Also create a new key encryption key
        #[arg(long)]
        key_encryption_key: bool,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Evict a member: it gets no new keys and cannot register until it is admitted again; exit code 3 if no other member confirms
    #[command(after_help = "Example:\n  kubectl getvpn evict wan FQDN:web-0.shop.member.getvpn")]
    Evict {
        /// The group
        #[arg(value_parser = reference::group)]
        group: String,
        /// Identity or registration ID, as `members -o wide` lists them; for one that is not registered its identity with the kind
        member: String,
    },
    /// Let an evicted member register again
    #[command(after_help = "Example:\n  kubectl getvpn admit wan FQDN:web-0.shop.member.getvpn")]
    Admit {
        /// The group
        #[arg(value_parser = reference::group)]
        group: String,
        /// Identity, as `members --evicted` lists it
        member: String,
    },
    /// Make a member, or every pod of a group, register again with all its groups, as `clear crypto gdoi` does on a router
    #[command(
        after_help = "A member keeps its keys until it has new ones, and goes on with them when no key server answers.\n\nThe pods of a group register a few at a time; exit code 1 when one does not. Gateways and VMs are not reached.\nOn each of them, run as root:\n  gm-sidecar reregister --config /etc/getvpn/gm.yaml\n\nExamples:\n  kubectl getvpn reregister web-0\n  kubectl getvpn reregister web-0 --fresh          it forgets its keys first, and is closed until it is admitted\n  kubectl getvpn reregister --group wan --dry-run  lists the pods, and changes nothing\n  kubectl getvpn reregister --group wan"
    )]
    Reregister {
        /// Pod with a sidecar, also as `pod/NAME`; `deployment/NAME` and the like stand for one of their pods
        #[arg(required_unless_present = "group", conflicts_with = "group")]
        pod: Option<String>,
        /// Every pod of this group instead
        #[arg(long, value_parser = reference::group)]
        group: Option<String>,
        /// Show which pods would register again without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Forget keys and policy first: until a key server admits it, the member behaves as before its first registration
        #[arg(long, conflicts_with = "group")]
        fresh: bool,
    },
    /// Show what a member encrypts and with which keys, as `show crypto gdoi gm` does
    EncryptStatus {
        /// Pod with a sidecar, also as `pod/NAME`; `deployment/NAME` and the like stand for one of their pods
        pod: String,
    },
    /// Test whether members of a group reach each other, and whether their traffic is encrypted
    #[command(
        after_help = "Sidecars ask by TCP, else UDP, else ICMP, at ports that the rules encrypt. Only an answer that comes encrypted counts,\nand a sidecar that asks watches its pod's interfaces for packets of question and answer unencrypted: exit code 3 when an\nanswer is missing or such a packet is seen. Other traffic of the members is shown and changes nothing. What passes members\nby, for example a mirror port, is not seen here.\n\nOne member of each namespace also connects to the TCP ports of the Services that lead only to members."
    )]
    ConnectivityTest {
        /// The group; optional if the namespace has or joins only one
        #[arg(value_parser = reference::group)]
        group: Option<String>,
        /// Largest number of members to test, taken from each namespace in turn
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(2..=64))]
        members: u16,
    },
    /// Find problems in a namespace and in those that share its groups, and suggest fixes; exit code 3 if there are any
    Diagnose,
    /// Print the NetworkPolicies that let encrypted packets through, one beside each that you have
    #[command(
        visible_alias = "netpol",
        after_help = "They are for the same pods as yours, as far as these are members, and allow UDP port 4500, registration and enrolment.\n\nExample:\n  kubectl getvpn network-policies -n shop | kubectl apply -f -"
    )]
    NetworkPolicies,
    /// Write a support bundle that contains no secrets
    Sysdump {
        /// The file
        #[arg(short, long, default_value = "getvpn-sysdump.tar.gz")]
        file: PathBuf,
        /// Namespace of the operator; by default it is searched for in all
        #[arg(long, value_name = "NAME")]
        operator_namespace: Option<String>,
    },
    /// Show the end of the logs of a group's key servers, or of a member
    ///
    /// The page "Events and messages" of the reference says what the code of a line means.
    Logs {
        /// The group, or a pod with a sidecar, also as `getvpngroup/NAME`, `pod/NAME` or `deployment/NAME`
        name: String,
        /// Lines of each
        #[arg(long, default_value_t = 40)]
        tail: i64,
    },
    /// The key that signs the rekeys of a group
    #[command(subcommand)]
    Rsa(RsaCommand),
    /// Members outside of pods
    #[command(subcommand)]
    Member(MemberCommand),
}

impl ClusterCommand {
    /// Whether the answer is a list, of which the names alone make sense.
    pub const fn lists(&self) -> bool {
        matches!(
            self,
            Self::Groups { .. } | Self::Keyservers(_) | Self::Members { .. } | Self::Sa(_)
        )
    }
}

/// Commands of `rsa`.
#[derive(Debug, Subcommand)]
pub enum RsaCommand {
    /// Show label, algorithm and fingerprint
    Show {
        /// The group
        #[arg(value_parser = reference::group)]
        group: String,
    },
    /// Export it, encrypted under a passphrase that is asked for or read from standard input
    #[command(after_help = "Example:\n  kubectl getvpn rsa export wan > wan-signing-key.pem")]
    Export {
        /// The group
        #[arg(value_parser = reference::group)]
        group: String,
    },
    /// Replace it: the present key signs until every member knows the new one, and is then deleted
    #[command(after_help = "Example:\n  kubectl getvpn rsa rotate wan")]
    Rotate {
        /// The group
        #[arg(value_parser = reference::group)]
        group: String,
        /// Label of the new key; without it the present label with the next number
        #[arg(long)]
        label: Option<String>,
    },
    /// Import an exported key from a file; the passphrase is asked for or read from standard input
    #[command(
        after_help = "Example:\n  kubectl getvpn rsa import wan --file wan-signing-key.pem --label wan-2"
    )]
    Import {
        /// The group
        #[arg(value_parser = reference::group)]
        group: String,
        /// PEM file of an encrypted PKCS#8 key
        #[arg(short, long)]
        file: PathBuf,
        /// Label of the key
        #[arg(long)]
        label: String,
        /// Allow another key of the group to be replaced
        #[arg(long)]
        overwrite: bool,
    },
}

/// Commands of `member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Write the configuration file of a gateway or VM for a GroupMember without a pod selector
    #[command(
        after_help = "Example:\n  kubectl getvpn member config branch-gateway > /etc/getvpn/gm.yaml"
    )]
    Config {
        /// The GroupMember
        #[arg(value_parser = reference::group_member)]
        name: String,
    },
    /// Get or renew the certificate of a gateway or VM, on the machine itself; its private key never leaves it
    #[command(
        after_help = "Writes chain.pem and trust.pem, and makes member.key if there is none. Run it again, for example once a day, to\nrenew the certificate: a member that runs takes the new one by itself.\n\nExample:\n  kubectl getvpn member certificate branch-gateway"
    )]
    Certificate {
        /// The GroupMember
        #[arg(value_parser = reference::group_member)]
        name: String,
        /// Where the member keeps its files
        #[arg(long, default_value = DIRECTORY)]
        directory: PathBuf,
    },
}
