//! Tries the kernel features and the rules that a member needs, without changing anything.

use std::io;
use std::sync::LazyLock;

use crds::enrolment::NodeLimitation;
use crds::policy::MEMBERS;
use crds::services::ServiceProtocol;
use gm_core::ip::Family;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};
use gm_feed::ServiceFrontend;
use gm_firewall::layout::{Mark, TableId};
use gm_firewall::nft::{Script, TableFamily};
use gm_firewall::rules::redirect;
use gm_firewall::{Firewall, Rules};
use ipnet::IpNet;
use nix::sched::{CloneFlags, unshare};

use crate::descriptors::{TUN_DEVICE_PATH, open_tun_device};
use crate::kernel::netfilter::nft::{FirewallError, check_nft_script, read_nft_version};
use crate::kernel::netfilter::{self, conntrack};
use crate::kernel::open_connections::TcpSockets;

/// Kernel options, each with a rule that needs it.
const EXPRESSIONS: [(&str, &str); 6] = [
    ("CONFIG_NFT_COUNTER", "counter"),
    ("CONFIG_NFT_CT", "ct state new"),
    ("CONFIG_NFT_NAT", "dnat ip to 192.0.2.1"),
    ("CONFIG_NFT_NUMGEN", "numgen random mod 2 0"),
    ("CONFIG_NFT_REJECT_INET", "reject"),
    ("CONFIG_NFT_FIB_INET", "fib saddr type local"),
];

/// The kinds of member, which differ in their rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A member with a configuration file.
    Standalone,
    Host,
    /// A host with networks behind it.
    Gateway,
    /// A member that a node agent runs.
    Pod,
}

#[derive(Debug, thiserror::Error)]
pub enum Missing {
    #[error("{TUN_DEVICE_PATH} cannot be opened ({0}); load it with `modprobe tun`")]
    TunDevice(io::Error),
    #[error("the kernel lacks {0}; install its modules, or use another kernel")]
    KernelOptions(String),
    #[error("a member's rules do not work with {version} on this kernel: {source}")]
    Rules { version: String, source: FirewallError },
    #[error(transparent)]
    Nft(#[from] FirewallError),
}

/// Returns an error if a member cannot run here, and otherwise what it must do without.
pub fn try_features(role: Role) -> Result<Vec<NodeLimitation>, Missing> {
    open_tun_device().map_err(Missing::TunDevice)?;
    in_empty_namespace(|| try_rules(role).map(|()| list_limitations(role)))
}

/// Returns whether the kernel supports [`redirect`]. The check runs once in a process.
pub fn has_redirect_features() -> bool {
    static RESULT: LazyLock<bool> = LazyLock::new(|| {
        in_empty_namespace(|| check_nft_script(&redirect::build_feature_check("lo", "lo")).is_ok())
    });
    *RESULT
}

/// Even a check enables conntrack for a moment, so it prefers an empty network namespace.
fn in_empty_namespace<T: Send>(check: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let trial = scope.spawn(|| {
            let _ = unshare(CloneFlags::CLONE_NEWNET);
            check()
        });
        trial.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn try_rules(role: Role) -> Result<(), Missing> {
    let version = read_nft_version()?;
    let script = build_script(&build_sample(role), TableFamily::Inet);
    let source = match check_nft_script(&script) {
        Err(source @ (FirewallError::Rejected(_) | FirewallError::Crashed(_))) => source,
        result => return Ok(result?),
    };
    let lacks = |rule: &str| {
        let chain = format!("chain trial {{ type nat hook output priority 0; {rule}\n}}");
        check_nft_script(&format!("table inet getvpn_trial {{\n{chain}\n}}\n").as_str().into())
            .is_err()
    };
    if netfilter::connect().is_err()
        || check_nft_script(&"table inet getvpn_trial\n".into()).is_err()
    {
        return Err(Missing::KernelOptions("CONFIG_NF_TABLES_INET".to_owned()));
    }
    let options = if lacks("") {
        vec!["CONFIG_NFT_NAT"]
    } else {
        EXPRESSIONS.iter().filter(|(_, rule)| lacks(rule)).map(|(option, _)| *option).collect()
    };
    Err(if options.is_empty() {
        Missing::Rules { version, source }
    } else {
        Missing::KernelOptions(options.join(" and "))
    })
}

fn list_limitations(role: Role) -> Vec<NodeLimitation> {
    let mut found = Vec::new();
    let filters = || build_script(&build_sample(role), TableFamily::Netdev);
    if role == Role::Pod && check_nft_script(&filters()).is_err() {
        found.push(NodeLimitation::NoEgressHook);
    }
    if role != Role::Standalone
        && (TcpSockets::dump().is_err() || conntrack::for_each(drop).is_err())
    {
        found.push(NodeLimitation::NoConnectionListing);
    }
    found
}

fn build_script(rules: &Rules, family: TableFamily) -> Script {
    let mut script = Script::default();
    for table in TableId::ALL {
        // The TUN device does not exist yet.
        if table.family() == family && table != TableId::TunFrames && rules.has(table) {
            script.create_table(&table.name(&rules.firewall.member), &rules.build(table));
        }
    }
    script
}

/// Returns the rules of a member in `role` that encrypts, exempts a port and, if it has a feed,
/// translates a Service.
fn build_sample(role: Role) -> Rules {
    let network = |text: &str| text.parse::<IpNet>().expect("a valid network");
    let protected = match role {
        Role::Standalone => vec![network("192.0.2.0/24")],
        Role::Host | Role::Gateway | Role::Pod => MEMBERS.to_vec(),
    };
    let within = |network: IpNet| {
        let range = AddressRange::from_network(network);
        Selector::from_address_ranges(range, range)
    };
    let exception = KernelPolicyEntry {
        origin: RuleOrigin::Group(1),
        treatment: FlowAction::Plaintext,
        selector: Selector {
            protocol: Some(ServiceProtocol::Tcp.number()),
            destination_ports: 22..=22,
            ..within(network("192.0.2.1/32"))
        },
    };
    let rules = protected.into_iter().map(|network| KernelPolicyEntry {
        origin: RuleOrigin::Group(1),
        treatment: FlowAction::Protect { outbound: true, inbound: true },
        selector: within(network),
    });
    let plan = TrafficPlan {
        entries: [exception].into_iter().chain(rules).collect(),
        ..TrafficPlan::default()
    };
    let firewall = Firewall {
        is_pod: role == Role::Pod,
        restrict_mark_to_ports: (role == Role::Pod).then(|| [848].into()),
        ..Firewall::new("trial", &["lo".to_owned()], "getvpn0", Mark::own(None), 848)
    };
    let mut rules = Rules::new(firewall, plan);
    rules.pod.hosts.own.addresses = match role {
        Role::Standalone | Role::Pod => Vec::new(),
        Role::Host => vec![network("192.0.2.1/32")],
        Role::Gateway => vec![network("192.0.2.1/32"), network("198.51.100.0/24")],
    };
    if role != Role::Standalone {
        let service = ServiceFrontend {
            family: Family::V4,
            address: Some([203, 0, 113, 1].into()),
            protocol: ServiceProtocol::Tcp,
            port: 80,
        };
        rules.pod.services.reserve(service, &[]);
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root and nft"]
    fn hosts_of_every_role_can_run_here() {
        for role in [Role::Standalone, Role::Host, Role::Gateway] {
            assert_eq!(try_features(role).expect("supported"), [], "{role:?}");
        }
    }
}
