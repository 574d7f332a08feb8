//! A pod's feed, reconciler and TUN device on the real kernel, without keys.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;

use crds::announcements::AnnouncementSettings;
use crds::feed::{
    FeedState, Frontend, PortMapping, Response, SubscribedGroup, SubscriptionSettings, Update,
};
use crds::services::ServiceProtocol;
use gm_core::ip::checksum;
use gm_core::member::TrafficPlan;
use gm_firewall::Rules;
use gm_firewall::layout::TableId;
use runtime::health::Health;
use tokio::runtime::Runtime;

use super::rules::{GROUP, between_members, firewall};
use super::test_netns::{Namespace, ip, nft, runtime};
use crate::config::Config;
use crate::datapath;
use crate::feed::Feed;
use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::kernel::netfilter::{connect, messages};
use crate::kernel::network::RoutingIdsInUse;
use crate::kernel::{Kernel, ReconcilerHandle, ReconcilerOptions, Redirect, install_firewall};

pub(crate) const OWN: &str = "10.1.0.9";

const CONFIG: &str = "name: pod
interfaces: [eth0]
identity: { type: FQDN, value: pod.example }
groups:
- groupID: 7
  keyServers: ['192.0.2.9:848']
  keyServerIdentities: [{ type: FQDN, value: server.example }]
  authentication: { preSharedKeyFile: key }
";

/// Counts UDP datagrams after all rules of the member, by the device that they leave on.
pub(crate) const OBSERVER: &str = "table inet observer { counter tun { }; counter wire { }; chain c { \
    type filter hook postrouting priority 2147483647; meta l4proto != udp accept; \
    meta priority 0x47560002 counter name tun accept; \
    oifname getvpn0 counter name tun; oifname != { lo, getvpn0 } counter name wire; }; }";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fate {
    Encrypted,
    Plaintext,
    Dropped,
}

/// All addresses in 10.244.0.0/24 are local to the pod. The namespace `far` has 10.1.0.1 to 3,
/// fd01::1 and 10.96.0.7.
pub(crate) struct TestPod {
    pub(crate) feed: Feed,
    pub(crate) kernel: Kernel,
    pub(crate) health: Health,
    pub(crate) own: Namespace,
    /// Applies from the next restart.
    pub(crate) redirect: Redirect,
    inherited: Option<RoutingIdsInUse>,
    far: Namespace,
    items: FeedState,
    announcements: Option<AnnouncementSettings>,
    reconciler: Option<ReconcilerHandle>,
    data_path: datapath::Handle,
    pub(crate) runtime: Runtime,
}

pub(crate) fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

pub(crate) fn socket() -> UdpSocket {
    UdpSocket::bind("[::]:0").expect("a socket")
}

fn settings() -> SubscriptionSettings {
    SubscriptionSettings {
        groups: vec![SubscribedGroup { group_id: GROUP, name: "shop/wan".to_owned() }],
        addresses: vec![address(OWN), address("fd01::9")],
        ..SubscriptionSettings::default()
    }
}

/// Builds an IPv4 datagram.
pub(crate) fn udp_packet(from: (&str, u16), to: (&str, u16), payload: &[u8]) -> Vec<u8> {
    let octets = |text: &str| text.parse::<Ipv4Addr>().expect("an address").octets();
    let length = u16::try_from(8 + payload.len()).expect("a small payload");
    let [high, low] = (20 + length).to_be_bytes();
    let mut packet = vec![0x45, 0, high, low, 0, 0, 0, 0, 64, 17, 0, 0];
    packet.extend([from.0, to.0].map(octets).as_flattened());
    let sum = checksum::finish(checksum::sum(&packet));
    packet[10..12].copy_from_slice(&sum);
    packet.extend([from.1, to.1, length, 0].map(u16::to_be_bytes).as_flattened());
    [&packet, payload].concat()
}

impl TestPod {
    /// Starts a pod that encrypts to `members`. Moves this thread into the pod's namespace.
    pub(crate) fn start(members: &[&str]) -> Self {
        let [own, far] = [(); 2].map(|()| Namespace::new());
        ip(&format!("link add far up type veth peer eth0 netns {}", own.path()));
        for address in ["10.1.0.1/24", "10.1.0.2/24", "10.1.0.3/24", "fd01::1/64", "10.96.0.7/32"] {
            ip(&format!("address add {address} dev far"));
        }
        own.enter();
        for command in [
            "link set lo up",
            "link set eth0 up",
            "address add 10.244.0.99/24 dev lo",
            "address add 10.1.0.9/24 dev eth0",
            "address add fd01::9/64 dev eth0",
            "route add default via 10.1.0.1",
        ] {
            ip(command);
        }
        nft(OBSERVER);
        let mut pod = Self {
            feed: Feed::default(),
            kernel: Kernel::new(Rules::new(firewall(), TrafficPlan::default()).into()),
            health: Health::new(),
            own,
            redirect: Redirect::Both,
            inherited: None,
            far,
            items: FeedState::default(),
            announcements: None,
            reconciler: None,
            data_path: datapath::start(Default::default()).expect("a TUN device"),
            runtime: runtime(),
        };
        pod.restart(|it| it.members = members.iter().chain(&[OWN]).map(|it| address(it)).collect());
        pod
    }

    /// Leaves the kernel state without an owner, as a crash does.
    pub(crate) fn stop(&mut self) {
        if let Some(reconciler) = self.reconciler.take() {
            self.runtime.block_on(reconciler.stop(false)).expect("stopped");
        }
    }

    /// Hands over to an older release, and takes over again after `in_between`.
    pub(crate) fn roll_back_and_upgrade(&mut self, in_between: impl FnOnce()) {
        let reconciler = self.reconciler.take().expect("it runs");
        reconciler.stop_redirecting();
        self.inherited = Some(self.runtime.block_on(reconciler.stop(true)).expect("stopped"));
        in_between();
        self.restart(|_| ());
    }

    /// Starts again like a new process. The feed goes through `change` in between.
    pub(crate) fn restart(&mut self, change: impl FnOnce(&mut FeedState)) {
        self.stop();
        change(&mut self.items);
        self.start_process(false);
    }

    /// Removes all tables, and starts like a pod that has never run.
    pub(crate) fn restart_as_new_pod(&mut self) {
        self.stop();
        let tables = TableId::ALL.map(|table| table.name(&firewall().member));
        SetElementClient::default().delete_tables(&tables).expect("deleted");
        self.start_process(true);
    }

    fn start_process(&mut self, is_new: bool) {
        let mut rules =
            Rules::new(firewall(), TrafficPlan::for_unregistered_member(true, Vec::new()));
        rules.firewall.operator = Some(([10, 96, 0, 9], 9443).into());
        rules.firewall.is_pod = true;
        let closed_firewall = is_new.then(|| rules.build(TableId::Firewall));
        if is_new {
            install_firewall(&rules).expect("the closed firewall");
        }
        (self.feed, self.kernel) = (Feed::default(), Kernel::new(rules.into()));
        self.feed.set_settings(Some(SubscriptionSettings {
            announcements: self.announcements.clone(),
            ..settings()
        }));
        self.feed.handle_response(GROUP, Response::Snapshot(self.items.clone()));
        let config = Config::parse(CONFIG, Path::new("gm.yaml")).expect("a configuration");
        self.feed.start(&config, self.kernel.clone(), self.health.clone(), &self.data_path);
        if is_new {
            assert!(self.feed.prepare_policy(&between_members()));
            self.kernel.update_rules(|it| it.plan = between_members());
        }
        let started = self.kernel.start(ReconcilerOptions {
            closed_firewall,
            has_redirect_features: false,
            network: Default::default(),
            tun_index: self.data_path.tun_index(),
            inherited: self.inherited.take(),
            redirect: self.redirect,
            health: self.health.clone(),
        });
        self.reconciler = Some(started.expect("a thread"));
        self.flush();
        self.set_policy(&between_members());
    }

    pub(crate) fn set_policy(&self, plan: &TrafficPlan) {
        assert!(self.feed.prepare_policy(plan));
        self.kernel.update_rules(|it| it.plan = plan.clone());
        self.flush();
        self.feed.finish_policy(plan, 1400);
        self.flush();
    }

    pub(crate) fn deny_outsiders(&self) {
        self.feed.set_settings(Some(SubscriptionSettings { denies_outsiders: true, ..settings() }));
        self.flush();
    }

    pub(crate) fn set_announcements(&mut self, announcements: Option<AnnouncementSettings>) {
        self.announcements.clone_from(&announcements);
        self.feed.set_settings(Some(SubscriptionSettings { announcements, ..settings() }));
        self.flush();
    }

    /// Gives the member the rules of a VM.
    pub(crate) fn become_host(&self) {
        let host = crds::host::HostSettings {
            addresses: settings().addresses.into_iter().map(Into::into).collect(),
            ..Default::default()
        };
        self.feed.set_settings(Some(SubscriptionSettings { host: Some(host), ..settings() }));
        self.flush();
    }

    pub(crate) fn flush(&self) {
        let result = self.runtime.block_on(self.feed.flush());
        assert!(result.is_ok(), "{:?}", self.health.check_readiness());
    }

    pub(crate) fn read_statistics(&self) {
        let reconciler = self.reconciler.as_ref().expect("a running member");
        self.runtime.block_on(reconciler.read_statistics());
    }

    pub(crate) fn change(&mut self, change: impl FnOnce(&mut FeedState)) {
        let old = self.items.clone();
        change(&mut self.items);
        assert!(
            self.feed.handle_response(GROUP, Response::Update(Update::diff(&old, &self.items)))
        );
        self.flush();
    }

    /// Sets the endpoints for port 53 of `frontend`, or of the nodes if it is `None`.
    pub(crate) fn set_service(
        &mut self,
        protocol: ServiceProtocol,
        frontend: Option<&str>,
        endpoints: impl IntoIterator<Item = SocketAddr>,
    ) {
        let port = PortMapping {
            frontends: [Frontend::new(protocol, frontend.map(address), 53)].into(),
            endpoints: endpoints.into_iter().map(Into::into).collect(),
        };
        self.change(|it| it.ports.extend([(format!("{protocol:?} {frontend:?}"), port)]));
    }

    /// Writes a packet to the TUN device, as if it had been decrypted.
    pub(crate) fn deliver(&self, packet: &[u8]) {
        self.data_path.tun_writer().write(packet).expect("written");
    }

    pub(crate) fn far_away<T>(&self, work: impl FnOnce() -> T) -> T {
        self.far.enter();
        let result = work();
        self.own.enter();
        result
    }

    pub(crate) fn counts(&self) -> [u64; 2] {
        let counts = connect().and_then(|it| messages::read_packet_counts(&it, "observer"));
        let counts = counts.expect("counters");
        [counts["tun"], counts["wire"]]
    }

    /// Sends a datagram to port 53 from a socket of the pod. It passes all hooks during the call.
    pub(crate) fn send(&self, from: &UdpSocket, to: &str) -> Fate {
        let before = self.counts();
        let _ = from.send_to(b"secret", (to, 53));
        match self.counts() {
            [_, wire] if wire > before[1] => Fate::Plaintext,
            [tun, _] if tun > before[0] => Fate::Encrypted,
            _ => Fate::Dropped,
        }
    }
}
