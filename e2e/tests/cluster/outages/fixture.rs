//! Two copies of an application in one group, each with a client and a Service of two servers.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, find_pod_pid, group_manifest,
    member_pod, parse_pod_ip, pod_network,
};
use e2e::traffic::{Traffic, TrafficConfig};
use processes::build_netns_command;
use serde_json::{Value, json};
use testbed::namespace::run_in;

use crate::NODES;
use crate::load::{self, PORT};
use crate::node_members::add_node_group_member;
use crate::send_signal;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const AGENTS: &str = "daemonset/getvpn-node-agent";
/// The port of the servers' liveness probe.
const PROBE_PORT: u16 = 8081;
const OPERATOR: &str = "deployment/getvpn-operator";
/// A request outlasts a few retransmissions of its SYN.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Undoes a fault, also if the test fails.
pub(crate) struct OnDrop<'a>(Box<dyn FnMut() + 'a>);

impl<'a> OnDrop<'a> {
    pub(crate) fn new(undo: impl FnMut() + 'a) -> Self {
        Self(Box::new(undo))
    }
}

impl Drop for OnDrop<'_> {
    fn drop(&mut self) {
        self.0();
    }
}

pub(crate) struct Fixture<'a> {
    pub(crate) on_node: Application,
    with_sidecars: Application,
    key_server: IpAddr,
    pub(crate) namespace: Namespace<'a>,
}

/// A client on the first node, and servers on the second.
pub(crate) struct Application {
    /// The name of the GroupMember.
    pub(crate) group: &'static str,
    pub(crate) client: Pod,
    pub(crate) servers: [Pod; 2],
    pub(crate) service: SocketAddr,
}

pub(crate) struct Pod {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) network: PodNetns,
    node_network: String,
}

fn apply_pods(namespace: &Namespace<'_>, group: &str) {
    let probe = format!(
        "livenessProbe: {{ tcpSocket: {{ port: {PROBE_PORT} }}, periodSeconds: 1, failureThreshold: 5, timeoutSeconds: 3 }}"
    );
    let serve = ["probe", "tcp-serve", &PROBE_PORT.to_string()];
    let mut pods = vec![member_pod(&format!("{group}-client"), group, NODES[0], &serve, "")];
    for number in 0..2 {
        let pod = member_pod(&format!("{group}-{number}"), group, NODES[1], &serve, &probe);
        pods.push(pod.replace("labels: {", "labels: { tier: server,"));
    }
    let apply = || namespace.apply(&pods.join("---\n")).map(Some);
    Cluster::wait_for("the pods to be admitted", TIMEOUT, apply).expect("admitted");
}

pub(crate) fn apply_service(namespace: &Namespace<'_>, name: &str, group: &str) -> SocketAddr {
    let selector = json!({ "app.kubernetes.io/part-of": group, "tier": "server" });
    let spec = json!({ "selector": selector, "ports": [{ "port": PORT }] });
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec });
    namespace.apply(&service.to_string()).expect("applied");
    let mut service = namespace.json(&["service", name]).expect("a Service");
    let address = serde_json::from_value(service["spec"]["clusterIP"].take());
    SocketAddr::new(address.expect("an address"), PORT)
}

fn http_get(network: &str, to: SocketAddr, path: &str) -> Result<String> {
    let connect = || Ok(TcpStream::connect_timeout(&to, REQUEST_TIMEOUT));
    let mut stream = run_in(network, connect)??;
    let mut response = String::new();
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;
    Ok(response)
}

impl Pod {
    pub(crate) fn attach(namespace: &Namespace<'_>, name: String, node: &str) -> Self {
        let address = namespace.wait_for_pod_ready(&name, TIMEOUT).expect("ready");
        let network =
            PodNetns::attach(namespace.cluster, &namespace.name, &name).expect("its network");
        load::serve(&network);
        Self {
            name,
            address: (address, PORT).into(),
            network,
            node_network: e2e_cluster::netns::name_for(&namespace.cluster.paths, node),
        }
    }

    pub(crate) fn request(&self, to: SocketAddr) -> Result<()> {
        self.request_within(to, REQUEST_TIMEOUT)
    }

    pub(crate) fn request_within(&self, to: SocketAddr, timeout: Duration) -> Result<()> {
        let stream = run_in(&self.network.name, || Ok(TcpStream::connect_timeout(&to, timeout)))??;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        Ok(load::request(&stream)?)
    }

    pub(crate) fn wait_until_it_reaches(&self, to: SocketAddr) {
        let request = || self.request_within(to, Duration::from_millis(500)).map(Some);
        Cluster::wait_for(&format!("{} to reach {to}", self.name), TIMEOUT, request)
            .expect("a response");
    }

    /// Probes the pod from where the kubelet does.
    pub(crate) fn probe(&self) -> Result<String> {
        http_get(&self.node_network, (self.address.ip(), PROBE_PORT).into(), "/")
    }

    pub(crate) fn member_metrics(&self) -> Result<String> {
        self.get_from_member("/metrics")
    }

    pub(crate) fn get_from_member(&self, path: &str) -> Result<String> {
        let to = ([127, 0, 0, 1], crds::pod::METRICS_PORT).into();
        http_get(&self.network.name, to, path)
    }

    pub(crate) fn ip(&self, arguments: &str) -> String {
        let mut command = build_netns_command(&self.network.name, "ip");
        processes::run(command.args(arguments.split_whitespace())).expect(arguments)
    }

    pub(crate) fn nft(&self, script: &str) -> Result<String> {
        let mut command = build_netns_command(&self.network.name, "nft");
        Ok(processes::run(command.arg(script))?)
    }

    pub(crate) fn list_table(&self, name: &str) -> Result<String> {
        self.nft(&format!("list table inet {name}"))
    }

    pub(crate) fn member_pid(&self) -> i32 {
        self.network.member_pid().expect("a member")
    }
}

impl Application {
    fn attach(namespace: &Namespace<'_>, group: &'static str) -> Self {
        let application = Self {
            group,
            service: apply_service(namespace, group, group),
            client: Pod::attach(namespace, format!("{group}-client"), NODES[0]),
            servers: [0, 1].map(|it| Pod::attach(namespace, format!("{group}-{it}"), NODES[1])),
        };
        application.wait_until_reachable("started");
        application
    }

    /// Waits until the first server responds at its address and through the Service.
    pub(crate) fn wait_until_reachable(&self, phase: &str) {
        let started = Instant::now();
        self.client.wait_until_it_reaches(self.servers[0].address);
        self.client.wait_until_it_reaches(self.service);
        println!("{phase}: {} responds after {:?}", self.group, started.elapsed());
    }
}

impl<'a> Fixture<'a> {
    pub(crate) fn new(cluster: &'a Cluster, name: &str) -> Self {
        Self::with_group(cluster, name, |namespace, group| {
            namespace.apply(group).expect("applied");
        })
    }

    /// `create` receives the manifest of the group `wan`.
    pub(crate) fn with_group(
        cluster: &'a Cluster,
        name: &str,
        create: impl FnOnce(&Namespace<'_>, &str),
    ) -> Self {
        let namespace = Namespace::new(cluster, name).expect("a namespace");
        let by_address = format!("source: {0}, destination: {0}", pod_network());
        let group = group_manifest("wan", 1).replace(&by_address, "between: Members");
        create(&namespace, &group);
        add_node_group_member(&namespace, "");
        namespace.wait_for_group_ready("wan", TIMEOUT).expect("served");
        let groups = ["on-nodes", "wan"];
        groups.iter().for_each(|it| apply_pods(&namespace, it));
        let [on_node, with_sidecars] = groups.map(|it| Application::attach(&namespace, it));
        let key_servers = namespace.json(&["pods", "-l", "getvpn.dev/role=key-server"]);
        let key_server = key_servers.and_then(|it| parse_pod_ip(&it["items"][0]));
        Self { on_node, with_sidecars, key_server: key_server.expect("a key server"), namespace }
    }

    pub(crate) fn copies(&self) -> [&Application; 2] {
        [&self.on_node, &self.with_sidecars]
    }

    pub(crate) fn capture(&self) -> ClusterCapture {
        let capture = ClusterCapture::start(self.namespace.cluster, &*NODES).expect("a capture");
        for copy in self.copies() {
            capture.add_members([copy.service.ip()]);
            capture
                .add_members(copy.servers.iter().chain([&copy.client]).map(|it| it.address.ip()));
        }
        capture
    }

    /// Checks that no packet was unencrypted, and that the kubelet restarted no server.
    pub(crate) fn check(&self, capture: ClusterCapture) {
        let counts = capture.finish().expect("a complete capture");
        assert!(counts.esp > 0 && counts.plaintext + counts.canary == 0, "{counts:?}");
        for copy in self.copies() {
            let pod = self.namespace.json(&["pod", &copy.servers[0].name]).expect("a pod");
            assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
        }
    }

    /// Deletes the client on the node with a long grace period, in which it keeps running.
    pub(crate) fn terminate_client(&self) -> OnDrop<'_> {
        let name = &self.on_node.client.name;
        let pod = self.namespace.json(&["pod", name]);
        let process = pod.and_then(|it| find_pod_pid(&it, Some("probe"))).expect("its process");
        let delete = ["delete", "pod", name, "--wait=false", "--grace-period=3600"];
        self.namespace.kubectl(&delete).expect("deleted");
        OnDrop::new(move || send_signal(process, "-KILL"))
    }

    pub(crate) fn system(&self, arguments: &[&str]) -> Result<String> {
        let all = [&["-n", OPERATOR_NAMESPACE], arguments].concat();
        self.namespace.cluster.kubectl(&all)
    }

    pub(crate) fn wait_for_condition(&self, object: &str, condition: &str) {
        let flag = format!("--for=condition={condition}");
        self.namespace.kubectl(&["wait", &flag, object, "--timeout=200s"]).expect(object);
    }

    pub(crate) fn stop_operator(&self) -> OnDrop<'_> {
        let cluster = self.namespace.cluster;
        let replicas = cluster.operator_pods().expect("listed").len();
        let scale = |replicas| self.system(&["scale", OPERATOR, &format!("--replicas={replicas}")]);
        let restore = OnDrop::new(move || {
            drop(scale(replicas));
            drop(cluster.wait_for_rollout(OPERATOR_NAMESPACE, OPERATOR, TIMEOUT));
        });
        scale(0).expect("scaled");
        let is_gone = || Ok(cluster.operator_pods()?.is_empty().then_some(()));
        Cluster::wait_for("the operator to stop", TIMEOUT, is_gone).expect("stopped");
        restore
    }

    pub(crate) fn block_key_server(&self) -> OnDrop<'_> {
        let run_on_nodes = |command: &str| {
            for node in *NODES {
                let mut nft = self.namespace.cluster.command_on_machine(node, "nft");
                processes::run(nft.arg(command)).expect(command);
            }
        };
        run_on_nodes(&format!(
            "table ip e2e_no_keys {{ chain c {{ type filter hook forward priority 0; ip daddr {} meta l4proto udp drop; }}; }}",
            self.key_server
        ));
        OnDrop::new(move || run_on_nodes("delete table ip e2e_no_keys"))
    }

    pub(crate) fn agents(&self, node: Option<&str>) -> Result<Vec<Value>> {
        let list = ["-n", OPERATOR_NAMESPACE, "pods", "-l", "getvpn.dev/role=node-agent"];
        let mut pods = self.namespace.cluster.items(&list)?;
        pods.retain(|it| node.is_none_or(|node| it["spec"]["nodeName"] == node));
        Ok(pods)
    }

    pub(crate) fn agent_pid(&self, node: &str) -> i32 {
        let agent = self.agents(Some(node)).and_then(|mut it| it.pop().context("no agent"));
        agent.and_then(|it| find_pod_pid(&it, Some("gm-sidecar"))).expect("its process")
    }

    /// Sends datagrams between the client and the first `servers` servers on nodes while `disrupt` runs.
    pub(crate) fn without_loss(&self, phase: &str, servers: usize, disrupt: impl FnOnce()) {
        let client = &self.on_node.client;
        let servers = &self.on_node.servers[..servers];
        let end = |pod: &Pod| (pod.network.name.clone(), pod.address.ip());
        let pairs = servers.iter().flat_map(|it| [(client, it), (it, client)]);
        let streams = pairs.zip(7000..).map(|((from, to), port)| {
            let config = TrafficConfig { from: end(from), to: end(to), port, rate: 100, size: 200 };
            Traffic::start(&config).expect("traffic")
        });
        let streams: Vec<_> = streams.collect();
        disrupt();
        self.on_node.wait_until_reachable(phase);
        for stream in streams {
            stream.wait_for_packets(100).expect("packets");
            let report = stream.stop().expect("a report");
            assert_eq!(report.lost(), 0, "{phase}: {report:?}");
        }
    }
}
