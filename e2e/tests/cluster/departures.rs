//! Takes pods away from their clients in every usual way, and looks for the clients' payload on all
//! links. The application runs three times: with sidecars, with node agents, and without getvpn.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, group_manifest, member_pod,
    pod_network,
};
use e2e::traffic::CANARY;
use processes::build_netns_command;
use serde_json::json;
use socket2::Socket;
use testbed::namespace::run_in;

use crate::NODES;
use crate::node_members::{add_node_group_member, group_label_for_node};

const TIMEOUT: Duration = Duration::from_secs(200);
const SERVERS: [&str; 6] = ["deleted", "forced", "evicted", "relabelled", "replaced", "lost"];
const PORT: u16 = 7393;
const SEND_INTERVAL: Duration = Duration::from_millis(50);

/// One copy of the application: a client on the first node, and the servers on the second.
struct Application<'a> {
    namespace: &'a Namespace<'a>,
    /// The label that selects the placement, and the prefix of the pods' names.
    group: &'static str,
    client: PodNetns,
    address: IpAddr,
    servers: [Server; 6],
}

struct Server {
    address: IpAddr,
    /// TCP and UDP to the pod's address, then the same to its Service.
    streams: Vec<Socket>,
}

fn apply_pod(namespace: &Namespace<'_>, group: &str, name: &str) {
    let node = NODES[usize::from(name != "client")];
    let script = format!("probe udp-serve {PORT} & exec probe tcp-relay {PORT}");
    let name = format!("{group}-{name}");
    let ports =
        ["TCP", "UDP"].map(|it| json!({ "name": it.to_lowercase(), "port": PORT, "protocol": it }));
    let spec = json!({ "selector": { "app": name }, "ports": ports });
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec });
    let manifest =
        format!("{}---\n{service}", member_pod(&name, group, node, &["sh", "-c", &script], ""));
    Cluster::wait_for("the pod to be admitted", TIMEOUT, || namespace.apply(&manifest).map(Some))
        .expect("admitted");
}

/// Opens a TCP and a UDP stream, and waits until both work.
fn open_streams(client: &PodNetns, to: IpAddr) -> [Socket; 2] {
    let to = SocketAddr::new(to, PORT);
    let streams = Cluster::wait_for(&format!("a connection to {to}"), TIMEOUT, || {
        let connect = || {
            let tcp = TcpStream::connect_timeout(&to, Duration::from_secs(2))?;
            let udp = UdpSocket::bind("0.0.0.0:0")?;
            udp.connect(to)?;
            anyhow::Ok(Some([Socket::from(tcp), udp.into()]))
        };
        run_in(&client.name, || Ok(connect()))?
    });
    let streams = streams.expect("connected");
    streams.iter().for_each(wait_for_echo);
    streams
}

fn wait_for_echo(mut stream: &Socket) {
    stream.set_nonblocking(true).expect("a socket");
    let mut buffer = [0; 4096];
    while stream.read(&mut buffer).is_ok_and(|it| it > 0) {}
    Cluster::wait_for(&format!("an echo on {stream:?}"), TIMEOUT, || {
        stream.write_all(b"?")?;
        Ok((stream.read(&mut buffer)? > 0).then_some(()))
    })
    .expect("an echo");
}

impl<'a> Application<'a> {
    fn connect(namespace: &'a Namespace<'a>, group: &'static str) -> Self {
        let ready = |name| {
            namespace.wait_for_pod_ready(&format!("{group}-{name}"), TIMEOUT).expect("ready")
        };
        let address = ready("client");
        let client =
            PodNetns::attach(namespace.cluster, &namespace.name, &format!("{group}-client"))
                .expect("its network");
        let servers = SERVERS.map(|name| {
            let mut service =
                namespace.json(&["service", &format!("{group}-{name}")]).expect("a Service");
            let service =
                serde_json::from_value(service["spec"]["clusterIP"].take()).expect("an address");
            let address = ready(name);
            let streams = [address, service].into_iter().flat_map(|to| open_streams(&client, to));
            Server { address, streams: streams.collect() }
        });
        Self { namespace, group, client, address, servers }
    }

    fn server(&self, name: &str) -> &Server {
        &self.servers[SERVERS.iter().position(|it| *it == name).expect("a server")]
    }

    /// Sends the marked payload on every stream, and starts a new flow to each address that stays
    /// unused. Errors are expected once a server is gone.
    fn send(&self) -> Result<()> {
        let new_flow = run_in(&self.client.name, || Ok(UdpSocket::bind("0.0.0.0:0")))??;
        new_flow.set_nonblocking(true)?;
        for (name, server) in SERVERS.iter().zip(&self.servers) {
            server.streams.iter().for_each(|it| drop(it.send(CANARY)));
            if *name != "deleted" {
                drop(new_flow.send_to(CANARY, (server.address, PORT)));
            }
        }
        Ok(())
    }

    fn kubectl(&self, verb: &str, server: &str, options: &[&str]) {
        let pod = format!("pod/{}-{server}", self.group);
        self.namespace.kubectl(&[&[verb, &pod], options].concat()).expect(verb);
    }

    fn evict(&self, server: &str) {
        let name = format!("{}-{server}", self.group);
        let path = format!("/api/v1/namespaces/{}/pods/{name}/eviction", self.namespace.name);
        let eviction =
            json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
        self.namespace
            .cluster
            .kubectl_with_input(&["create", "--raw", &path, "-f", "-"], &eviction.to_string())
            .expect("evicted");
    }

    fn is_on_roster(&self, server: &str) -> Result<bool> {
        let list = "list set inet getvpn_pod_roster members_ipv4";
        let listing = processes::run(build_netns_command(&self.client.name, "nft").arg(list))?;
        let mut addresses =
            listing.split([' ', ',', '\n', '\t']).filter_map(|it| it.parse::<IpAddr>().ok());
        Ok(addresses.any(|it| it == self.server(server).address))
    }

    fn wait_for_departure(&self, server: &str) {
        let has_left = || Ok((!self.is_on_roster(server)?).then_some(()));
        Cluster::wait_for(&format!("{server} to leave the roster"), TIMEOUT, has_left)
            .expect("gone");
    }

    /// Gives the address of the deleted server to an outsider, and connects to that.
    fn reach_new_owner(&self) {
        let IpAddr::V4(address) = self.server("deleted").address else {
            panic!("the test cluster uses IPv4");
        };
        let previous = Ipv4Addr::from_bits(address.to_bits() - 1);
        let runtime = self.namespace.cluster.find_process("containerd", NODES[1]).expect("running");
        let file =
            format!("/proc/{}/root/var/lib/cni/networks/pods/last_reserved_ip.0", runtime.pid);
        std::fs::write(file, previous.to_string()).expect("the state of the host-local plugin");
        apply_pod(self.namespace, "heir", self.group);
        let heir = self.namespace.wait_for_pod_ready(&format!("heir-{}", self.group), TIMEOUT);
        assert_eq!(heir.expect("ready"), address);
        open_streams(&self.client, address.into());
    }
}

/// Cuts the second node off from the network until it is dropped.
struct LostNode<'a>(&'a Cluster);

impl<'a> LostNode<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let rules = "table inet lost { chain i { type filter hook prerouting priority raw; iifname eth0 drop; }; \
                     chain o { type filter hook postrouting priority 0; oifname eth0 drop; }; }";
        processes::run(cluster.command_on_machine(NODES[1], "nft").arg(rules)).expect("added");
        Self(cluster)
    }
}

impl Drop for LostNode<'_> {
    fn drop(&mut self) {
        drop(processes::run(
            self.0.command_on_machine(NODES[1], "nft").arg("delete table inet lost"),
        ));
    }
}

fn remove_servers(all: &[Application<'_>; 3], capture: &ClusterCapture) {
    let [protected @ .., control] = all;
    let cluster = control.namespace.cluster;
    let force = ["--force", "--grace-period=0"];
    // All copies send in turn, so the others have sent as much when the control's payload is seen.
    let wait_for_control = |servers: &[&str]| {
        let before = capture.counts().canary_by_hosts;
        Cluster::wait_for("the payload of the control", TIMEOUT, || {
            let now = capture.counts().canary_by_hosts;
            for server in servers {
                let hosts = (control.address, control.server(server).address);
                let [before, now] = [&before, &now].map(|it| it.get(&hosts).copied().unwrap_or(0));
                ensure!(now >= before + 40, "{server}: {before}, then {now}");
            }
            Ok(Some(()))
        })
        .expect("seen");
    };
    wait_for_control(&SERVERS);
    for copy in all {
        let labels =
            r#"[{"op": "replace", "path": "/metadata/labels", "value": {"other": "label"}}]"#;
        copy.kubectl("patch", "relabelled", &["--type=json", "-p", labels]);
        copy.kubectl("delete", "deleted", &["--wait=false"]);
        copy.kubectl("delete", "replaced", &["--wait=false"]);
        copy.kubectl("delete", "forced", &force);
        copy.evict("evicted");
    }
    for copy in all {
        copy.kubectl("wait", "replaced", &["--for=delete", "--timeout=200s"]);
        apply_pod(copy.namespace, copy.group, "replaced");
    }
    for copy in protected {
        for server in ["deleted", "forced", "evicted", "replaced"] {
            copy.wait_for_departure(server);
        }
        wait_for_echo(&copy.server("replaced").streams[3]);
        assert!(copy.is_on_roster("relabelled").expect("a roster"));
        copy.server("relabelled").streams[..3].iter().for_each(wait_for_echo);
    }
    wait_for_control(&SERVERS);
    protected.iter().for_each(Application::reach_new_owner);

    let lost = LostNode::new(cluster);
    all.iter().for_each(|it| it.kubectl("delete", "lost", &force));
    protected.iter().for_each(|it| it.wait_for_departure("lost"));
    wait_for_control(&["lost"]);
    drop(lost);
    cluster
        .kubectl(&["wait", "nodes", "--all", "--for=condition=Ready", "--timeout=200s"])
        .expect("ready");
    cluster
        .wait_for_rollout(OPERATOR_NAMESPACE, "deployment/getvpn-operator", TIMEOUT)
        .expect("ready");
    wait_for_control(&SERVERS);
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn no_payload_is_readable_after_its_receiver_is_gone() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "e2e-departures").expect("a namespace");
        let networks = format!("source: {0}, destination: {0}", pod_network());
        namespace
            .apply(&group_manifest("wan", 1).replace(&networks, "between: Members"))
            .expect("applied");
        add_node_group_member(&namespace, "");
        namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
        let groups = [group_label_for_node(NODES[0]), group_label_for_node(NODES[1]), "plain"];
        for group in groups {
            SERVERS.iter().chain(&["client"]).for_each(|it| apply_pod(&namespace, group, it));
        }
        let all = groups.map(|it| Application::connect(&namespace, it));

        let capture = ClusterCapture::start(&cluster, &*NODES).expect("captures");
        std::thread::scope(|scope| {
            let faults = scope.spawn(|| remove_servers(&all, &capture));
            while !faults.is_finished() {
                all.iter().try_for_each(Application::send).expect("sent");
                std::thread::sleep(SEND_INTERVAL);
            }
        });
        let mut readable = capture.finish().expect("a complete capture").canary_by_hosts;
        let control =
            readable.extract_if(.., |(from, to), _| [from, to].contains(&&all[2].address));
        println!("readable packets of the control: {}", control.map(|it| it.1).sum::<u64>());
        assert_eq!(readable, [].into());
    }
}
