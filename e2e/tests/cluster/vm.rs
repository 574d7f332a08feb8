//! Reboots a node and a host under traffic. Both are real machines with systemd and cgroup v2.

mod machine;

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::cluster::{
    CLUSTER_CONFIG, Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, TOOLS_IMAGE, member_pod,
};
use e2e_cluster::machine::Machine;
use e2e_cluster::record::ProcessTable;
use processes::{Daemon, run};

use crate::NODES;
use crate::command_line::Plugin;
use crate::hosts::{expose_operator, run_on};
use crate::outages::fixture::OnDrop;
use machine::{TIMEOUT, Vm, install_debian, script};

const NODE: (&str, Ipv4Addr) = ("vm-node", Ipv4Addr::new(10, 100, 0, 19));
const NODE_PODS: &str = "10.244.9.0/24";
const HOST: (&str, Ipv4Addr) = ("vm-host", Ipv4Addr::new(10, 100, 0, 60));
/// The port to which both machines send datagrams all the time.
const PORT: u16 = 7000;
const REBOOT_CONDITION: &str = "PlaintextAfterReboot";

#[test]
#[ignore = "needs a cluster"]
fn a_node_and_a_host_reboot_without_plaintext() {
    let cluster = Cluster::connect().expect("a cluster");
    let base = install_debian(&cluster).expect("Debian");
    expose_operator(&cluster);
    std::thread::scope(|scope| {
        scope.spawn(|| reboot_node(&Application::new(&cluster, "e2e-vm-node", NODES[0]), &base));
        scope.spawn(|| reboot_host(&Application::new(&cluster, "e2e-vm-host", NODES[1]), &base));
    });
}

/// A namespace with a pod that receives datagrams.
struct Application<'a> {
    namespace: Namespace<'a>,
    node: &'static str,
    server: IpAddr,
}

impl<'a> Application<'a> {
    fn new(cluster: &'a Cluster, name: &str, node: &'static str) -> Self {
        let namespace = Namespace::new(cluster, name).expect("a namespace");
        let command = ["probe", "udp-serve", &PORT.to_string()];
        let pod = member_pod("server", "all", node, &command, "");
        namespace.apply(&pod).expect("applied");
        let server = namespace.wait_for_pod_ready("server", TIMEOUT);
        Self { server: server.expect("a server"), namespace, node }
    }

    fn plugin(&self, command: &str) -> String {
        let arguments: Vec<_> = command.split_whitespace().collect();
        let (code, output, errors) = Plugin::new(&self.namespace).run(&arguments, None);
        assert_eq!(code, 0, "{command}: {output}{errors}");
        output
    }

    fn protect(&self, flags: &str) -> String {
        let name = &self.namespace.name;
        self.plugin(&format!(
            "protect namespace {name} --group {name}/all --hold-seconds=1 --timeout=15m {flags}"
        ))
    }

    /// Counts all datagrams to the server, and the ESP between it and `peers`.
    fn capture(&self, peers: impl IntoIterator<Item = IpAddr>) -> ClusterCapture {
        let capture = ClusterCapture::start(self.namespace.cluster, &[self.node]);
        let capture = capture.expect("a capture");
        capture.add_members(peers.into_iter().chain([self.server]));
        capture.expect_encrypted_port(PORT);
        capture
    }

    fn wait_for_plaintext(&self) {
        let capture = self.capture([]);
        let has_plaintext = || Ok((capture.counts().plaintext > 0).then_some(()));
        Cluster::wait_for("plaintext", TIMEOUT, has_plaintext).expect("the capture sees it");
    }

    /// Reboots `vm`, and checks that nothing but ESP reaches the server until `peers` encrypt again.
    fn reboot(&self, vm: &mut Vm<'_>, peers: impl IntoIterator<Item = IpAddr>) {
        let capture = self.capture(peers);
        vm.reboot().expect("rebooted");
        wait_for_esp(&capture, vm.name);
        let counts = capture.finish().expect("a capture");
        println!("{}: {counts:?}", vm.name);
        assert_eq!(counts.plaintext, 0, "{counts:?}");
    }
}

fn wait_for_esp(capture: &ClusterCapture, machine: &str) {
    let before = capture.counts().esp;
    let encrypts = || Ok((capture.counts().esp > before + 100).then_some(()));
    Cluster::wait_for("ESP after the boot", TIMEOUT, encrypts).expect(machine);
}

fn prepare_node(cluster: &Cluster, root: &Path) -> Result<()> {
    let machine = Machine::find(&ProcessTable::read(&cluster.paths.state)?, NODES[0])?;
    let images = |arguments: &[&str]| {
        let mut ctr = machine.enter();
        ctr.args(["ctr", "--namespace=k8s.io", "images"]).args(arguments);
        ctr
    };
    let names = run(&mut images(&["list", "--quiet"]))?;
    let find = |name: &str| names.lines().find(|line| line.contains(name)).unwrap_or_default();
    let needed = ["/pause:", "/gm-sidecar:", "/e2e-tools:"].map(find);
    let archive = std::fs::File::create(root.join("root/images.tar"))?;
    let exported = images(&["export", "-"]).args(needed).stdout(archive).status()?;
    ensure!(exported.success(), "cannot export {needed:?}");
    let dns = cluster.json(&["-n", "kube-system", "service", "kube-dns"])?;
    run(Command::new(script("node.sh"))
        .env("ROOT", root)
        .env("NAME", NODE.0)
        .env("ADDRESS", NODE.1.to_string())
        .env("PODS", NODE_PODS)
        .env("DNS", dns["spec"]["clusterIP"].as_str().unwrap_or_default())
        .env("PAUSE_IMAGE", needed[0])
        .env("CLUSTER", &cluster.paths.state)
        .env("PROGRAMS", CLUSTER_CONFIG.versions.bin_dir(&cluster.paths)?))?;
    Ok(())
}

/// Returns the undoing of the routes and of the node's registration.
fn route_to_node(cluster: &Cluster) -> OnDrop<'_> {
    let change = move |verb: &str| {
        for machine in ["control", NODES[0], NODES[1]] {
            let route = format!("ip route {verb} {NODE_PODS} via {}", NODE.1);
            run_on(cluster, machine, &route).expect("a route");
        }
    };
    change("replace");
    OnDrop::new(move || {
        drop(cluster.kubectl(&["delete", "node", NODE.0, "--ignore-not-found"]));
        change("delete");
    })
}

fn reboot_node(application: &Application<'_>, base: &Path) {
    let namespace = &application.namespace;
    let cluster = application.namespace.cluster;
    let _routes = route_to_node(cluster);
    let mut vm = Vm::start(cluster, base, NODE, |root| prepare_node(cluster, root)).expect("a VM");
    vm.sh("test -e /sys/fs/cgroup/cgroup.controllers
        ctr --namespace=k8s.io images import /root/images.tar
        systemctl enable --now kubelet kube-proxy")
        .expect("a kubelet");
    let client = format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{ name: client }}
spec:
  selector: {{ matchLabels: {{ app: client }} }}
  template:
    metadata: {{ labels: {{ app: client }} }}
    spec:
      nodeSelector: {{ kubernetes.io/hostname: {} }}
      tolerations: [{{ operator: Exists }}]
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: {TOOLS_IMAGE}
        command: [probe, udp-stream, '{}:{PORT}', '5', '9000']
        # The member shares the pod's CPU weight, and starts too slowly under emulation without it.
        resources: {{ requests: {{ cpu: 200m }} }}
",
        NODE.0, application.server
    );
    namespace.apply(&client).expect("applied");
    application.wait_for_plaintext();
    // A pod's address may change at a reboot.
    let pods = || (2..20).map(|last| IpAddr::from([10, 244, 9, last]));

    let output = application.protect("");
    assert!(!output.contains("reboot"), "{output}");
    application.reboot(&mut vm, pods());

    // From now on, the node forgets its CNI directory, as Bottlerocket and Container-Optimized OS do.
    vm.sh("echo 'tmpfs /var/lib/cni/net.d tmpfs defaults' >>/etc/fstab
        cp -a /var/lib/cni/net.d /run; mount /var/lib/cni/net.d; cp -a /run/net.d /var/lib/cni")
        .expect("mounted");
    let agent = format!("--field-selector=spec.nodeName={}", NODE.0);
    let delete = ["-n", OPERATOR_NAMESPACE, "delete", "pods", "--wait=false", &agent];
    cluster.kubectl(&delete).expect("deleted");
    Cluster::wait_for(REBOOT_CONDITION, TIMEOUT, || {
        let status = namespace.json(&["groupmember", "protected"])?["status"].to_string();
        Ok(status.contains(REBOOT_CONDITION).then_some(()))
    })
    .expect("a condition");
    let report = Plugin::new(namespace).json(&["report"]).to_string();
    for output in [application.protect(""), application.plugin("status all"), report] {
        assert!(output.contains("a reboot clears their node's CNI directory"), "{output}");
    }
    let output = application.protect("--restart");
    assert!(output.contains("/client: restarted") && !output.contains("reboot"), "{output}");
    application.reboot(&mut vm, pods());
}

fn reboot_host(application: &Application<'_>, base: &Path) {
    let namespace = &application.namespace;
    let cluster = application.namespace.cluster;
    let mut dnsmasq = cluster.command_on_machine("control", "dnsmasq");
    dnsmasq.args("--no-daemon --conf-file=/dev/null --no-resolv --local=/test/".split(' '));
    dnsmasq.arg("--host-record=backend.test,10.100.0.1");
    let _dns = Daemon::start(&mut dnsmasq, &cluster.paths.log_file("dnsmasq")).expect("dnsmasq");
    let package = std::env::var_os("GETVPN_PACKAGE").expect("`cargo xtask test --only vm` sets it");
    let prepare = |root: &Path| {
        let mut host = Command::new(script("host.sh"));
        host.env("ROOT", root).env("PACKAGE", package);
        run(host.env("PEER", format!("{}/{PORT}", application.server)))?;
        Ok(())
    };
    let mut vm = Vm::start(cluster, base, HOST, prepare).expect("a VM");
    application.wait_for_plaintext();
    application.protect("");
    let token = application.plugin(&format!("member add db --address {}", HOST.1));
    let join = format!("gm-sidecar join --timeout 600 <<'END'\n{token}\nEND");
    println!("{}", vm.sh(&join).expect("joined"));

    application.reboot(&mut vm, [HOST.1.into()]);
    vm.sh("systemctl is-active gm-host-wait-online; systemctl is-active nginx")
        .expect("nginx has started");
    let request = ["probe", "tcp-get", &format!("{}:8080", HOST.1), "1"];
    let result = cluster.exec(&namespace.name, "server", "main", &request);
    assert!(result.expect("a request").contains("\"failed\":0"));

    // Without key servers, the boot continues after the timeout, and the member keeps blocking.
    let block = format!(
        "nft 'table netdev e2e {{ chain c {{ type filter hook ingress device {} priority 0; udp dport {{ 848, 4500 }} drop; }}; }}'",
        HOST.0
    );
    run_on(cluster, "control", &block).expect("a rule");
    vm.sh("cd /etc/systemd/system; mkdir gm-host-wait-online.service.d
        printf '[Service]\\nEnvironment=GETVPN_STARTUP_WAIT_SECONDS=10\\n' >gm-host-wait-online.service.d/short.conf")
        .expect("a shorter timeout");
    let capture = application.capture([HOST.1.into()]);
    vm.reboot().expect("rebooted");
    vm.sh("systemctl is-failed gm-host-wait-online; systemctl is-active network-online.target
        systemctl is-active sender; if timeout 5 getent hosts backend.test; then exit 1; fi")
        .expect("online, but blocked");
    run_on(cluster, "control", "nft delete table netdev e2e").expect("deleted");
    assert_eq!(capture.finish().expect("a capture").plaintext, 0);

    // Earlier releases wrote no unit for a failed start.
    vm.sh("cd /etc/systemd/system; rm gm-host-firewall.service
        sed -i 's/ gm-host-firewall.service//' gm-host.service
        systemctl daemon-reload; systemctl restart gm-host")
        .expect("as after an upgrade");
    // Without nft, only routes block, and the manual asks for these settings.
    vm.sh("printf '[Network]\\nManageForeignRoutingPolicyRules=no\\nManageForeignRoutes=no\\n' >>/etc/systemd/networkd.conf")
        .expect("configured");
    for program in ["/usr/bin/gm-sidecar", "/usr/sbin/nft"] {
        let capture = application.capture([HOST.1.into()]);
        reboot_without(&mut vm, program);
        wait_for_esp(&capture, vm.name);
        assert_eq!(capture.finish().expect("a capture").plaintext, 0, "{program}");
    }

    vm.sh("gm-sidecar leave; getent hosts backend.test; test -z \"$(find /etc/systemd -name 'gm-host*.service')\"")
        .expect("left");
    vm.sh("cd /etc/getvpn; echo 000102030405060708090a0b0c0d0e0f >psk.key
        cat >gm.yaml <<END
name: edge
interfaces: [$(ls /sys/class/net | grep ^en)]
identity: { type: FQDN, value: edge.member.getvpn }
groups:
- groupID: 7
  keyServers: ['10.100.0.1:848']
  keyServerIdentities: [{ type: FQDN, value: '*.keyserver.getvpn' }]
  authentication: { preSharedKeyFile: psk.key }
END
        systemctl mask gm-sidecar-wait-online; systemctl enable --now gm-sidecar")
        .expect("a member with a configuration file");
    let capture = application.capture([]);
    reboot_without(&mut vm, "/usr/bin/gm-sidecar");
    assert_eq!(capture.finish().expect("a capture").plaintext, 0);
    vm.sh("systemctl disable --now gm-sidecar; gm-sidecar cleanup --config /etc/getvpn/gm.yaml
        test ! -e /var/lib/gm-sidecar/boot.nft; getent hosts backend.test; dpkg --remove gm-sidecar")
        .expect("removed");
}

/// Boots without `program`, and restores it once the network is up and the sender has tried it.
fn reboot_without(vm: &mut Vm<'_>, program: &str) {
    vm.sh(&format!("mv {program} /root/missing")).expect("moved");
    vm.reboot().expect("rebooted");
    vm.sh(&format!(
        "/lib/systemd/systemd-networkd-wait-online --timeout=600; systemctl is-active sender; sleep 3
        if timeout 5 getent hosts backend.test; then exit 1; fi
        mv /root/missing {program}"
    ))
    .expect("online, but blocked");
}
