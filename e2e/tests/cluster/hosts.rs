//! A VM and a gateway join a running application from outside the cluster, whose nodes masquerade.

mod machine;

use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::cluster::{Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, member_pod};
use serde_json::{Value, json};
use testbed::namespace::run_in;

use crate::NODES;
use crate::command_line::Plugin;
use crate::load::{self, Load, PORT};
use crate::node_filter::NodeFilter;
use crate::outages::fixture::{Fixture, OnDrop, Pod, TIMEOUT};
use machine::Machine;
pub(crate) use machine::run_on;

const CERTIFICATE: &str = "/var/lib/getvpn-host/wan/chain.pem";

struct Scenario<'a> {
    fixture: &'a Fixture<'a>,
    plugin: Plugin<'a>,
    db: Machine<'a>,
    paris: Machine<'a>,
    /// Behind `paris`, in a network that its GroupMember lists.
    office: Machine<'a>,
    /// Behind `paris`, in a network that its GroupMember does not list.
    guest: Machine<'a>,
    outsider: Machine<'a>,
}

pub(crate) fn expose_operator(cluster: &Cluster) {
    let mut helm = Command::new(e2e_cluster::kubectl::helm_path(&cluster.paths).expect("helm"));
    helm.env("KUBECONFIG", cluster.paths.kubeconfig())
        .args([
            "upgrade",
            "getvpn",
            concat!(env!("CARGO_MANIFEST_DIR"), "/../charts/getvpn"),
            "-n",
            OPERATOR_NAMESPACE,
        ])
        .args(["--reuse-values", "--set", "external.service.type=NodePort", "--wait"]);
    processes::run(&mut helm).expect("upgraded");
}

fn masquerade(cluster: &Cluster) -> OnDrop<'_> {
    let script = "for n in 7 8; do ip route replace 10.$n.0.0/16 via 10.100.0.41; done
        nft 'table ip e2e_masquerade { chain c { type nat hook postrouting priority 100
            ip saddr 10.244.0.0/16 ip daddr { 10.100.0.32/27, 10.7.0.0/16 } masquerade; }; }'";
    for node in *NODES {
        run_on(cluster, node, script).expect("a rule");
    }
    let undo =
        "nft delete table ip e2e_masquerade; for n in 7 8; do ip route delete 10.$n.0.0/16; done";
    OnDrop::new(move || drop(NODES.map(|it| run_on(cluster, it, undo))))
}

fn run(plugin: &Plugin<'_>, command: &str) -> String {
    let (code, output, errors) = plugin.run(&command.split(' ').collect::<Vec<_>>(), None);
    assert_eq!(code, 0, "{command}: {output}{errors}");
    output
}

impl Scenario<'_> {
    fn run(&self, command: &str) -> String {
        run(&self.plugin, command)
    }

    fn assert_refused(&self, command: &str, reason: &str) {
        let (code, output, errors) = self.plugin.run(&command.split(' ').collect::<Vec<_>>(), None);
        assert!(
            code == 2 && output.is_empty() && errors.contains(reason),
            "{command}: {code} {errors}"
        );
    }

    fn patch(&self, host: &str, spec: &Value) {
        let patch = json!({ "spec": spec }).to_string();
        self.fixture
            .namespace
            .kubectl(&["patch", "groupmember", host, "--type=merge", "-p", &patch])
            .expect("patched");
    }

    fn wait_for_status(&self, host: &str, text: &str) {
        Cluster::wait_for(text, TIMEOUT, || {
            let status = self.fixture.namespace.json(&["groupmember", host])?["status"].to_string();
            ensure!(status.contains(text), "{status}");
            Ok(Some(()))
        })
        .expect(host);
    }

    fn capture(&self) -> ClusterCapture {
        let capture = self.fixture.capture();
        capture.add_members([&self.db, &self.paris, &self.office].map(|it| it.address.ip()));
        capture
    }

    /// Opens 50 connections that must survive, and starts clients that keep opening new ones.
    fn start_load(&self) -> Load {
        let mut load = Load::default();
        for machine in [&self.db, &self.office] {
            for copy in self.fixture.copies() {
                for number in 0..12 {
                    load.add_persistent_client(
                        &machine.network,
                        copy.servers[number % 2].address,
                        number < 4,
                    );
                }
                load.add_reconnecting_client(&copy.client.network, machine.address);
            }
            load.add_persistent_client(&self.outsider.network, machine.address, false);
            load.add_reconnecting_client(&self.outsider.network, machine.address);
            load.add_reconnecting_client(&machine.network, self.outsider.address);
        }
        load.add_persistent_client(&self.office.network, self.db.address, false);
        load.add_reconnecting_client(&self.guest.network, self.fixture.on_node.client.address);
        load
    }

    fn join_under_load(&self) {
        let load = self.start_load();
        let control = self.capture();
        load.check("before");
        assert!(control.finish().expect("a capture").plaintext > 0);
        for (machine, arguments) in [
            (&self.db, "db --address 10.100.0.40"),
            (&self.paris, "paris --address 10.100.0.41,10.7.0.0/16"),
        ] {
            let started = Instant::now();
            let output = machine.ssh(
                "gm-sidecar join --timeout 150",
                &self.run(&format!("member add {arguments}")),
            );
            println!("{:?}: {}", started.elapsed(), output.expect("joined"));
        }
        let capture = self.capture();
        load.check("joined");
        for (machine, copy) in [&self.db, &self.office].into_iter().zip(self.fixture.copies()) {
            load::request(&load::connect(&machine.network.name, copy.service).expect("a Service"))
                .expect("a response");
        }
        let peer = self.fixture.on_node.client.address.ip();
        self.db.sh(&format!(
            "ip address add 10.100.0.50/24 dev ens3; if ping -c 1 -W 1 -I 10.100.0.50 {peer}; then exit 1; fi
            ip address delete 10.100.0.50/24 dev ens3; gm-sidecar status -o json | grep 'undeclared_source.: 1'"
        ));
        self.renew_three_times();
        load.check("renewed");
        self.fixture.check(capture);
    }

    fn renew_three_times(&self) {
        self.patch("db", &json!({ "host": { "certificateSeconds": 30 } }));
        let peer = &self.fixture.on_node.client;
        let traffic = e2e::traffic::Traffic::start(&e2e::traffic::TrafficConfig {
            from: (self.db.network.name.clone(), self.db.address.ip()),
            to: (peer.network.name.clone(), peer.address.ip()),
            port: 7000,
            rate: 50,
            size: 200,
        })
        .expect("traffic");
        self.db.sh("cd /var/lib; mkdir backup; cp getvpn-host/{token,member.key,pair.key} backup");
        for _ in 0..3 {
            self.db.sh(&format!("cp {CERTIFICATE} /var/lib/old"));
            self.db.wait_until(&format!("! cmp {CERTIFICATE} /var/lib/old"));
        }
        traffic.wait_for_packets(100).expect("packets");
        assert_eq!(traffic.stop().expect("a report").lost(), 0);

        let unchanged = "cd /var/lib/backup; for file in *; do if cmp -s $file ../getvpn-host/$file; then echo $file; fi; done";
        assert_eq!(self.db.sh(unchanged).trim(), "pair.key");
        let wait_for_status = |directory: &str, status: u16| {
            self.outsider.wait_until(&format!(
                r#"cd {}; sed 's/^/Authorization: Bearer /' {directory}/token | curl -sk -o /dev/null -w '%{{http_code}}' -H @- \
                --json '{{"revision":"","waitSeconds":1,"report":{{}}}}' https://$(head -1 getvpn-host/endpoint)/v1/watch | grep {status}"#,
                self.db.disk.path().display()
            ));
        };
        wait_for_status("getvpn-host", 200);
        wait_for_status("backup", 401);
    }

    fn boot_after_expiry(&self) {
        let capture = self.capture();
        self.db.power_off();
        self.db.wait_until(&format!("! openssl x509 -checkend 0 -in {CERTIFICATE}"));
        self.wait_for_status("db", "HostUnreachable");
        self.patch("db", &json!({ "host": { "certificateSeconds": 3600 } }));
        println!(
            "back with an expired certificate after {:?}",
            self.db.boot(self.fixture.on_node.service)
        );
        self.fixture.check(capture);
        self.fixture.wait_for_condition("groupmember/db", "Ready");
    }

    fn check_commands(&self) {
        for (command, expected) in [
            ("members", "db."),
            ("encrypt-status db", "Bidirectional"),
            ("connectivity-test --members 2", "host paris"),
            ("explain host/db svc/wan", "of host db"),
            ("explain 10.7.0.10 wan-0", "of host paris"),
            ("exposure", "10.100.0.42"),
            ("migration", "paris"),
            ("diagnose", ""),
        ] {
            let output = self.run(command);
            assert!(output.contains(expected), "{command}: {output}");
        }
        self.assert_refused("reregister db", "gm-sidecar reregister");
        self.assert_refused("member add db --address 10.100.0.40", "--replace");
        self.assert_refused("member add other --address 10.100.0.11", "a node");
        self.assert_refused("member add other --address 10.7.1.1", "host `paris`");
    }

    fn change_centrally(&self) {
        self.patch("db", &json!({ "interfaces": ["typo0"] }));
        self.wait_for_status("db", "no interface `typo0`");
        self.patch("db", &json!({ "interfaces": ["ens3"], "bypass": [{ "name": "backup", "protocol": "TCP", "sourcePorts": ["8873"] }] }));
        self.db.wait_until("gm-sidecar status | grep 8873");
        self.db.sh("grep 8873 /var/lib/getvpn-host/boot.nft");
        self.patch("db", &json!({ "sidecar": { "mtuBytes": 1300 } }));
        self.db.wait_until("ip link show getvpn0 | grep 'mtu 12' && gm-sidecar probe ready");
    }

    fn bind_each_token_once(&self) {
        let cluster = self.fixture.namespace.cluster;
        let racers = [("racer-1", 43), ("racer-2", 44)]
            .map(|(name, number)| Machine::new(cluster, name, number));
        let join = |racer: &Machine<'_>, token: &str| {
            racer.ssh(
                "ip address replace 10.100.0.45/32 dev lo; gm-sidecar join --no-service",
                token,
            )
        };
        let assert_fails = |racer, token: &str, reason| {
            let error = format!("{:#}", join(racer, token).expect_err(reason));
            assert!(error.contains(reason), "{error}");
        };
        let add = "member add raced --address 10.100.0.45 --interface ens3";
        let expired = self.run(&format!("{add} --valid-for 1s"));
        self.wait_for_status("raced", "the token expired");
        assert_fails(&racers[0], &expired, "TokenExpired");
        let token = self.run(add);
        assert_fails(&racers[0], &expired, "TokenReplaced");
        assert_fails(
            &racers[0],
            &token.replace("\"secret\":\"", "\"secret\":\"0"),
            "TokenRejected",
        );
        let replicas = cluster.operator_pods().expect("listed");
        let results = std::thread::scope(|scope| {
            let threads = [0, 1].map(|index| {
                let racer = &racers[index];
                let mut token = serde_json::from_str::<Value>(&token).expect("JSON");
                token["operator"] = json!([format!(
                    "{}:10252",
                    replicas[index]["status"]["podIP"].as_str().expect("an address")
                )]);
                scope.spawn(move || join(racer, &token.to_string()))
            });
            threads.map(|it| it.join().expect("no panic"))
        });
        assert_ne!(results[0].is_ok(), results[1].is_ok(), "{results:?}");
        let loser = &racers[usize::from(results[0].is_ok())];
        assert_fails(loser, &token, "TokenUsed");
        join(loser, &self.run(&format!("{add} --replace"))).expect("a new token replaces the host");
        self.run("member remove raced");
    }

    fn boot_without_operator(&self) {
        let namespace = &self.fixture.namespace;
        let capture = self.capture();
        self.db.power_off();
        let names: Vec<_> = (0..10).map(|it| format!("new-{it}")).collect();
        let pods = names
            .iter()
            .map(|it| member_pod(it, "on-nodes", NODES[0], &["probe", "tcp-serve", "8081"], ""));
        namespace.apply(&pods.collect::<Vec<_>>().join("---\n")).expect("applied");
        let pods: Vec<_> =
            names.into_iter().map(|it| Pod::attach(namespace, it, NODES[0])).collect();
        capture.add_members(pods.iter().map(|it| it.address.ip()));
        self.wait_for_status("db", "HostUnreachable");
        // Hellos would tell the host about the new pods.
        self.db.sh(&format!("nft 'table ip no_hellos {{ chain c {{ type filter hook prerouting priority -400; udp dport {} drop; }}; }}'", crds::pod::HELLO_PORT));
        let _operator = self.fixture.stop_operator();
        println!(
            "back without the operator after {:?}",
            self.db.boot(self.fixture.on_node.service)
        );
        for pod in &pods {
            self.db.wait_until_it_reaches(pod.address);
        }
        self.outsider.wait_until_it_reaches(self.db.address);
        self.fixture.check(capture);
        self.db.sh("nft delete table ip no_hellos");
    }

    fn remove_under_load(&self) {
        self.fixture.wait_for_condition("groupmember/db", "Ready");
        let mut load = self.start_load();
        load.add_persistent_client(&self.fixture.on_node.client.network, self.db.address, false);
        for (machine, name) in [(&self.db, "db"), (&self.paris, "paris")] {
            self.run(&format!("member remove {name} --timeout 150s"));
            machine
                .wait_until("test ! -e /var/lib/getvpn-host && ! nft list table inet getvpn_host");
            assert!(self.run("members --evicted").contains(&format!("FQDN:{name}.")));
        }
        load.check("removed");
        assert!(
            !self.fixture.system(&["get", "secrets"]).expect("listed").contains("host.e2e-hosts")
        );
        for node in *NODES {
            run_on(self.fixture.namespace.cluster, node, "! nft list tables | grep getvpn_hosts")
                .expect("no table");
        }
    }

    /// The server of a masqueraded connection knows another client address, so it cannot be encrypted.
    fn wait_for_masqueraded_connection(&self) {
        let connection = load::connect(&self.fixture.on_node.client.network.name, self.db.address)
            .expect("connected");
        let token = self.run("member add db --address 10.100.0.40");
        self.db.ssh("gm-sidecar join --timeout 1", &token).expect_err("not ready");
        self.wait_for_status("db", &format!("10.100.0.40:{PORT}"));
        load::request(&connection).expect("still open");
        drop(connection);
        self.wait_for_status("db", "\"step\":\"InboundOptional\"");
        self.run("member remove db --now");
        self.db.wait_until("tail -n 5 /var/lib/log | grep HostRemoved");
        self.db.sh(
            "nft list table inet getvpn_host; gm-sidecar leave; ! nft list table inet getvpn_host",
        );
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn host_with_a_container_joins_a_protected_namespace() {
        let cluster = Cluster::connect().expect("a cluster");
        expose_operator(&cluster);
        let delete = [
            "-n",
            OPERATOR_NAMESPACE,
            "delete",
            "groupmember,getvpngroup,securityassociation",
            "e2e-vm",
            "--ignore-not-found",
        ];
        let _group = OnDrop::new(|| drop(cluster.kubectl(&delete)));
        let _masquerade = masquerade(&cluster);
        let namespace = Namespace::new(&cluster, "e2e-vm").expect("a namespace");
        let manifest = member_pod("web", "shop", NODES[0], &["probe", "tcp-serve", "8081"], "");
        Cluster::wait_for("the pod to be admitted", TIMEOUT, || {
            namespace.apply(&manifest).map(Some)
        })
        .expect("admitted");
        let web = Pod::attach(&namespace, "web".to_owned(), NODES[0]);
        let plugin = Plugin::new(&namespace);
        run(
            &plugin,
            "protect namespace e2e-vm --group getvpn-system/e2e-vm --hold-seconds 1 --keying pairs",
        );

        let vm = Machine::new(&cluster, "vm", 46);
        let container = vm.add_lan("docker0", 9);
        vm.sh("nft 'table ip docker {
            chain out { type nat hook postrouting priority 100; ip saddr 10.9.0.0/16 oifname != docker0 masquerade; }
            chain in { type nat hook prerouting priority -100; tcp dport 5432 dnat to 10.9.0.10:8080; }; }'");
        let mut load = Load::default();
        load.add_persistent_client(&container.network, web.address, false);
        load.add_reconnecting_client(&container.network, web.address);
        load.add_reconnecting_client(&web.network, (vm.address.ip(), 5432).into());
        vm.ssh(
            "gm-sidecar join --timeout 150",
            &run(&plugin, "member add e2e-vm --address 10.100.0.46"),
        )
        .expect("joined");
        let capture = ClusterCapture::start(&cluster, &*NODES).expect("a capture");
        capture.add_members([web.address.ip(), vm.address.ip()]);
        run(&plugin, "rekey e2e-vm --replace -n getvpn-system");
        vm.wait_until("gm-sidecar status | grep 'last rekey' | grep -v none");
        load.check("joined");
        let counts = capture.finish().expect("a complete capture");
        assert!(counts.esp > 0 && counts.plaintext == 0, "{counts:?}");
        assert!(run(&plugin, "members").contains("FQDN:e2e-vm."));
        assert!(run(&plugin, "connectivity-test").contains("host e2e-vm"));

        run(&plugin, "protect namespace e2e-vm --group getvpn-system/e2e-vm --announce-flows");
        let capture = ClusterCapture::start(&cluster, &*NODES).expect("a capture");
        capture.add_members([web.address.ip(), vm.address.ip()]);
        load.check("announced");
        let counts = capture.finish().expect("a complete capture");
        assert!(counts.announcements > 0 && counts.plaintext == 0, "{counts:?}");
        let reaches_pod = || {
            let to = (web.address.ip(), 8081).into();
            let connect = || Ok(TcpStream::connect_timeout(&to, Duration::from_secs(3)));
            run_in(&vm.network.name, connect).expect("the host's network")
        };
        let reaches_host = || web.request_within(vm.address, Duration::from_secs(3));
        assert!(reaches_pod().is_ok() && reaches_host().is_ok());
        let rule =
            format!("tcp dport 8081 drop\nip daddr {} tcp dport {PORT} drop", vm.address.ip());
        let filter = NodeFilter::new(&cluster, "e2e_announced", &rule);
        assert!(reaches_pod().is_err() && reaches_host().is_err());
        drop(filter);

        run(&plugin, "unprotect namespace e2e-vm --timeout 150s");
        run(&plugin, "member remove e2e-vm --timeout 150s");
        load.check("removed");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn hosts_join_renew_boot_and_leave() {
        let cluster = Cluster::connect().expect("a cluster");
        expose_operator(&cluster);
        // Node agents remember the hosts of an earlier group with the same name as former members.
        let name = format!("e2e-hosts-{}", std::process::id());
        let fixture = Fixture::new(&cluster, &name);
        let _masquerade = masquerade(&cluster);
        let paris = Machine::new(&cluster, "paris", 41);
        let scenario = Scenario {
            fixture: &fixture,
            plugin: Plugin::new(&fixture.namespace),
            db: Machine::new(&cluster, "db", 40),
            office: paris.add_lan("office", 7),
            guest: paris.add_lan("guest", 8),
            outsider: Machine::new(&cluster, "outsider", 42),
            paris,
        };
        for machine in [&scenario.db, &scenario.outsider] {
            machine.sh("ip route add 10.7.0.0/16 via 10.100.0.41");
        }
        scenario.join_under_load();
        scenario.boot_after_expiry();
        scenario.check_commands();
        scenario.change_centrally();
        scenario.bind_each_token_once();
        scenario.boot_without_operator();
        scenario.db.sh("! grep ERROR /var/lib/log");
        scenario.remove_under_load();
        scenario.wait_for_masqueraded_connection();
    }
}
