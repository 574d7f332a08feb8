//! Test fixture: two network namespaces joined by a veth pair, each running a data path with static
//! keys.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use gm_core::DropReason;
use gm_core::data_plane::{
    AntiReplaySettings, DataPlane, Direction, Group, Pseudotime, SecurityAssociation,
};
use gm_core::esp::Encapsulation;
use gm_core::esp::{Algorithm, KeyMaterial, SenderId, Spi};
use gm_core::ip::Family;
use gm_core::sad::QueueCount;
use gm_core::spd::{Action, AddressRange, Rule, Selector};
use gm_sidecar_member::datapath::{self, Config, Handle};
use nix::sched::{CloneFlags, setns};
use test_support::wait_until;

/// Timeout for every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const SPI_V4: u32 = 0x6006_0004;
pub(crate) const SPI_V6: u32 = 0x6006_0006;
/// Mark of sockets whose packets bypass the data path.
pub(crate) const MARK: u32 = 0x4356;

/// Data path settings for both hosts.
#[derive(Clone, Copy)]
pub(crate) struct PairOptions {
    pub(crate) encapsulation: Encapsulation,
    pub(crate) anti_replay: AntiReplaySettings,
    pub(crate) link_mtu: u16,
    pub(crate) queues: QueueCount,
}

impl Default for PairOptions {
    fn default() -> Self {
        Self {
            encapsulation: Encapsulation::Udp,
            // Use a generous time window, because a busy machine may delay packets.
            anti_replay: AntiReplaySettings::time_and_counter_based(TIMEOUT),
            link_mtu: 1500,
            queues: QueueCount::ONE,
        }
    }
}

pub(crate) struct TestHost {
    pub(crate) namespace: String,
    pub(crate) v4: IpAddr,
    pub(crate) v6: IpAddr,
    pub(crate) handle: Handle,
    sender: u32,
}

/// Two connected test hosts. Their namespaces are deleted on drop.
pub(crate) struct Pair {
    pub(crate) left: TestHost,
    pub(crate) right: TestHost,
    pub(crate) options: PairOptions,
    started: Instant,
    _namespaces: Namespaces,
}

/// Names of the two network namespaces, which are deleted on drop.
struct Namespaces(String, String);

impl Drop for Namespaces {
    fn drop(&mut self) {
        for name in [&self.0, &self.1] {
            let _ = Command::new("ip").args(["netns", "delete", name]).status();
        }
    }
}

/// Creates two connected hosts and installs the data plane on both.
pub(crate) fn start_pair(options: PairOptions) -> Pair {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let name = |side| format!("gvd{}-{number}{side}", std::process::id());
    let namespaces = Namespaces(name('l'), name('r'));
    let left = namespaces.0.clone();
    let right = namespaces.1.clone();
    ip(&format!("netns add {left}"));
    ip(&format!("netns add {right}"));
    ip(&format!("link add eth0 netns {left} type veth peer name eth0 netns {right}"));
    let pair = Pair {
        left: start_host(&left, 1, 2, options),
        right: start_host(&right, 2, 1, options),
        options,
        started: Instant::now(),
        _namespaces: namespaces,
    };
    // The veth link gets carrier shortly after both ends are up. Packets sent before that are lost.
    for host in [&pair.left, &pair.right] {
        wait_until("the veth link to come up", || {
            let shown = host.command("ip link show eth0").output().expect("ip runs");
            String::from_utf8_lossy(&shown.stdout).contains("state UP")
        });
    }
    pair.install(|_| {});
    pair
}

fn start_host(namespace: &str, own: u32, peer: u32, options: PairOptions) -> TestHost {
    for setting in ["all", "default", "eth0"] {
        run_in_netns(namespace, &format!("sysctl -qw net.ipv4.conf.{setting}.rp_filter=0"));
    }
    for arguments in [
        "link set lo up".to_owned(),
        format!("address add 10.77.0.{own}/24 dev eth0"),
        format!("address add fd77::{own}/64 dev eth0 nodad"),
        format!("link set eth0 mtu {} up", options.link_mtu),
    ] {
        ip(&format!("-n {namespace} {arguments}"));
    }
    let handle = in_netns(namespace, move || {
        datapath::start(Config {
            tun_name: "getvpn0".to_owned(),
            link_mtu: options.link_mtu,
            mark: MARK,
            raw: options.encapsulation == Encapsulation::Raw,
            queues: options.queues,
            ..Config::default()
        })
        .expect("the packet path starts")
    });
    for arguments in [
        "link set getvpn0 up".to_owned(),
        format!("rule add not fwmark {MARK} lookup 77"),
        format!("-6 rule add not fwmark {MARK} lookup 77"),
        format!("route add 10.77.0.{peer} dev getvpn0 src 10.77.0.{own} table 77"),
        format!("route add 239.0.0.0/8 dev getvpn0 src 10.77.0.{own} table 77"),
        format!("route add 239.0.0.0/8 dev eth0 src 10.77.0.{own}"),
        format!("-6 route add fd77::{peer} dev getvpn0 src fd77::{own} table 77"),
    ] {
        ip(&format!("-n {namespace} {arguments}"));
    }
    TestHost {
        namespace: namespace.to_owned(),
        v4: Ipv4Addr::from(0x0a4d_0000 + own).into(),
        v6: Ipv6Addr::from((0xfd77 << 112) + u128::from(own)).into(),
        handle,
        sender: own,
    }
}

impl Pair {
    /// Installs the data plane on both hosts, after applying `change` to each copy.
    pub(crate) fn install(&self, change: impl Fn(&mut DataPlane)) {
        for host in [&self.left, &self.right] {
            let mut plane = self.plane(host.sender);
            change(&mut plane);
            host.handle.install(plane).expect("a valid data plane");
        }
    }

    fn plane(&self, sender: u32) -> DataPlane {
        let queues = u32::from(self.options.queues.count());
        let sender_ids: Vec<SenderId> =
            (sender * queues..(sender + 1) * queues).map(SenderId).collect();
        let sa = |spi, family| {
            Arc::new(SecurityAssociation {
                spi: Spi(spi),
                group: 0,
                association: 1,
                family,
                // The two SAs must not share a key.
                key: KeyMaterial::new(Algorithm::Aes256Gcm, &[spi as u8; 36]).expect("36 bytes"),
                sender_id_bits: 24,
                sender_ids: sender_ids.clone(),
                byte_limit: None,
                activate_at: self.started,
                stop_sending_at: self.started + Duration::from_secs(3600),
                delete_at: self.started + Duration::from_secs(3600),
                anti_replay: self.options.anti_replay,
                encapsulation: self.options.encapsulation,
            })
        };
        let v4 = |first: [u8; 4], last: [u8; 4]| AddressRange::V4(first.into(), last.into());
        let members_v6 = AddressRange::V6(
            Ipv6Addr::from(0xfd77 << 112),
            Ipv6Addr::from((0xfd77 << 112) + 0xffff),
        );
        let members = v4([10, 77, 0, 0], [10, 77, 0, 255]);
        let rule = |source, destination| Rule {
            selector: Selector {
                source,
                destination,
                protocol: None,
                source_ports: 0..=u16::MAX,
                destination_ports: 0..=u16::MAX,
            },
            action: Action::Protect { association: 1 },
        };
        DataPlane {
            groups: vec![Group {
                group_id: 77,
                direction: Direction::Both,
                transition_rules: None,
                rules: vec![
                    rule(members, members),
                    rule(members, v4([239, 0, 0, 0], [239, 255, 255, 255])),
                    rule(members_v6, members_v6),
                ],
                pseudotime: Some(Pseudotime { at: self.started, milliseconds: 1_000_000 }),
            }],
            associations: vec![sa(SPI_V4, Family::V4), sa(SPI_V6, Family::V6)],
            ..DataPlane::default()
        }
    }
}

impl TestHost {
    /// Returns the number of packets that this host dropped for `reason`.
    pub(crate) fn drops(&self, reason: DropReason) -> u64 {
        self.handle
            .counters()
            .drops
            .iter()
            .find(|(other, _)| *other == reason)
            .map_or(0, |(_, count)| *count)
    }

    /// Returns all non-zero drop counters.
    pub(crate) fn all_drops(&self) -> Vec<(DropReason, u64)> {
        let drops = self.handle.counters().drops.into_iter();
        drops.filter(|(_, count)| *count > 0).collect()
    }

    /// Removes all SAs and rules from this host.
    pub(crate) fn clear_data_plane(&self) {
        self.handle.install(DataPlane::default()).expect("an empty data plane is valid");
    }

    /// Builds a command that runs in this host's network namespace.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace]).args(line.split_whitespace());
        command
    }

    /// Runs `work` on a thread inside the namespace.
    pub(crate) fn in_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        in_netns(&self.namespace, work)
    }
}

/// Runs `work` on a thread inside the namespace; sockets opened there belong to it.
fn in_netns<T: Send>(namespace: &str, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        scope
            .spawn(|| {
                let file =
                    std::fs::File::open(format!("/run/netns/{namespace}")).expect("the namespace");
                setns(file, CloneFlags::CLONE_NEWNET).expect("root may enter");
                work()
            })
            .join()
            .expect("no panic inside")
    })
}

pub(crate) fn ip(line: &str) {
    let status = Command::new("ip").args(line.split_whitespace()).status().expect("ip runs");
    assert!(status.success(), "ip {line}");
}

fn run_in_netns(namespace: &str, line: &str) {
    let mut words = line.split_whitespace();
    let program = words.next().expect("a program");
    let status = Command::new("ip")
        .args(["netns", "exec", namespace, program])
        .args(words)
        .status()
        .expect("ip runs");
    assert!(status.success(), "{line}");
}
