//! Tests that running pods keep talking, encrypted, while parts of getvpn or Kubernetes are down.
//! The application runs twice: with sidecars and with node agents.

pub(crate) mod fixture;

use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::cluster::{Cluster, OPERATOR_NAMESPACE, find_pod_pid, pod_processes};
use serde_json::json;

use crate::NODES;
use crate::command_line::Plugin;
use crate::send_signal;
use fixture::{AGENTS, Fixture, OnDrop, TIMEOUT};

impl Fixture<'_> {
    fn hang_member(&self) {
        let server = &self.on_node.servers[0];
        send_signal(server.member_pid(), "-STOP");
        self.on_node.wait_until_reachable("a hung member");
    }

    /// Gives a server a routing rule and then a firewall, as a VPN container does.
    fn cut_off_by_own_firewall(&self) {
        const CAUSE: &str = "the pod's own firewall drops";
        for copy in self.copies() {
            let server = &copy.servers[0];
            let gateway = server.ip("route show default");
            server.ip(&format!("route add {} table 199", gateway.trim()));
            server.ip("rule add lookup 199 pref 99");
            copy.client.request(server.address).expect("a response");
            let firewall = "table inet vpn { chain input { type filter hook input priority 0; udp dport 4500 drop; }; }";
            server.nft(firewall).expect("a firewall");
        }
        Cluster::wait_for("the cause", TIMEOUT, || {
            for copy in self.copies() {
                let timeout = Duration::from_millis(200);
                let _ = copy.client.request_within(copy.servers[0].address, timeout);
            }
            for copy in self.copies() {
                let status =
                    self.namespace.json(&["groupmember", copy.group])?["status"].to_string();
                ensure!(status.contains("PodCutOff") && status.contains(CAUSE), "{status}");
            }
            Ok(Some(()))
        })
        .expect("in a condition");
        let (code, findings, _) = Plugin::new(&self.namespace).run(&["diagnose"], None);
        assert!(code == 3 && findings.contains(CAUSE), "{findings}");
        for copy in self.copies() {
            let server = &copy.servers[0];
            self.wait_for_condition(&format!("pod/{}", server.name), "Ready=False");
            server.nft("delete table inet vpn").expect("deleted");
        }
        // The routing rule stays, and does no harm.
        for copy in self.copies() {
            self.wait_for_condition(&format!("pod/{}", copy.servers[0].name), "Ready");
            copy.wait_until_reachable("the firewall is gone");
        }
    }

    fn delete_endpoints(&self) {
        for copy in self.copies() {
            let gone = &copy.servers[1].name;
            self.namespace.kubectl(&["delete", "pod", gone]).expect("deleted");
        }
        let gone = self.on_node.servers[1].address.ip();
        Cluster::wait_for("the agent to remove the endpoint", TIMEOUT, || {
            let table = self.on_node.client.list_table("getvpn_pod_services")?;
            let mut addresses = table.split([' ', ',', '\n']).filter_map(|it| it.parse().ok());
            Ok((!addresses.any(|it: std::net::IpAddr| it == gone)).then_some(()))
        })
        .expect("removed");
        for copy in self.copies() {
            for number in 0..40 {
                let response = copy.client.request(copy.service);
                response.unwrap_or_else(|error| panic!("{} request {number}: {error}", copy.group));
            }
        }
    }

    fn create_service(&self) {
        let service = fixture::apply_service(&self.namespace, "late", self.on_node.group);
        self.on_node.client.wait_until_it_reaches(service);
    }

    /// Kills members, and checks that the kubelet can probe a pod whose member has no keys.
    fn restart_members_without_keys(&self) {
        let blocked = self.block_key_server();
        send_signal(self.on_node.client.member_pid(), "-KILL");
        for copy in self.copies() {
            let server = &copy.servers[0];
            send_signal(server.member_pid(), "-KILL");
        }
        for copy in self.copies() {
            let server = &copy.servers[0];
            Cluster::wait_for("the new member", TIMEOUT, || {
                let metrics = server.member_metrics()?;
                ensure!(metrics.contains("getvpn_member_fail_closed 1"));
                Ok(Some(()))
            })
            .expect(copy.group);
            server.probe().expect("the kubelet's probes pass");
        }
        drop(blocked);
        for copy in self.copies() {
            copy.wait_until_reachable("members restarted");
        }
    }

    /// The agent replaces its worker, and the members keep running.
    fn disturb_worker(&self, signal: &str) {
        let member = self.on_node.client.member_pid();
        let worker = self.find_worker(NODES[0]).expect("a worker");
        self.without_loss(signal, 1, || {
            send_signal(worker, signal);
            let is_replaced = || Ok(self.find_worker(NODES[0]).filter(|new| *new != worker));
            Cluster::wait_for("another worker", TIMEOUT, is_replaced).expect("replaced");
        });
        assert_eq!(self.on_node.client.member_pid(), member);
    }

    pub(crate) fn find_worker(&self, node: &str) -> Option<i32> {
        let agent = self.agents(Some(node)).ok()?.pop()?;
        let processes = pod_processes(agent["metadata"]["uid"].as_str()?, None);
        let is_worker = |pid: &i32| {
            std::fs::read(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|line| line.ends_with(b"--worker\0"))
        };
        processes.into_iter().map(|process| process.pid).find(is_worker)
    }

    fn kill_agent(&self) {
        let agent = self.agent_pid(NODES[1]);
        let member = self.on_node.servers[0].member_pid();
        send_signal(agent, "-KILL");
        let killed_at = Instant::now();
        let has_exited = || Ok(processes::ProcessRecord::from_pid(member).is_none().then_some(()));
        Cluster::wait_for("the member to exit", TIMEOUT, has_exited).expect("exited");
        self.on_node.wait_until_reachable("the agent killed");
        println!("the killed agent cost {:?}", killed_at.elapsed());
    }

    /// Waits until a new agent has logged `reason` for not taking over, and checks that it is unready.
    fn wait_for_blocked_rollout(&self, reason: &str) {
        Cluster::wait_for(reason, TIMEOUT, || {
            for agent in self.agents(None)? {
                let name = agent["metadata"]["name"].as_str().unwrap_or_default();
                let log = self.system(&["logs", name]).unwrap_or_default();
                let is_blocked =
                    |it: &str| it.contains("node_takeover_blocked") && it.contains(reason);
                if log.lines().any(is_blocked) {
                    assert_eq!(agent["status"]["containerStatuses"][0]["ready"], false);
                    return Ok(Some(()));
                }
            }
            Ok(None)
        })
        .expect("the rollout waits");
    }

    pub(crate) fn wait_for_agents(&self) {
        let cluster = self.namespace.cluster;
        let rollout = cluster.wait_for_rollout(OPERATOR_NAMESPACE, AGENTS, TIMEOUT);
        rollout.expect("rolled out");
        let are_replaced = || Ok((self.agents(None)?.len() == NODES.len()).then_some(()));
        Cluster::wait_for("the old agents to exit", TIMEOUT, are_replaced).expect("exited");
    }

    fn roll_agents_without_key_server(&self) {
        self.without_loss("a rollout without key server", 2, || {
            let blocked = self.block_key_server();
            self.system(&["rollout", "restart", AGENTS]).expect("restarted");
            self.wait_for_blocked_rollout("cannot register again");
            drop(blocked);
            self.wait_for_agents();
        });
    }

    /// The only key server replaces all keys when it restarts. New members get only the new ones.
    fn roll_agents_during_key_reset(&self) {
        self.without_loss("a rollout during a key reset", 2, || {
            let pod = self.namespace.json(&["pod", "wan-ks-0"]);
            let pid = pod.and_then(|it| find_pod_pid(&it, Some("keyserver")));
            send_signal(pid.expect("its process"), "-KILL");
            Cluster::wait_for("the key reset", TIMEOUT, || {
                let log = self.namespace.kubectl(&["logs", "wan-ks-0"])?;
                Ok(log.contains("keys_reset").then_some(()))
            })
            .expect("logged");
            self.system(&["rollout", "restart", AGENTS]).expect("restarted");
            self.wait_for_agents();
        });
    }

    /// Rolls out agents whose members cannot start.
    fn roll_out_broken_agents(&self) {
        self.without_loss("a broken release", 2, || {
            let path = "/spec/template/spec/containers/0/securityContext/capabilities/add";
            let patch =
                json!([{ "op": "replace", "path": path, "value": ["DAC_OVERRIDE", "SYS_ADMIN"] }]);
            let patched = self.system(&["patch", AGENTS, "--type=json", "-p", &patch.to_string()]);
            patched.expect("patched");
            let undo = OnDrop::new(|| drop(self.system(&["rollout", "undo", AGENTS])));
            self.wait_for_blocked_rollout("members cannot run on this node");
            drop(undo);
            self.wait_for_agents();
        });
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn running_pods_outlast_the_operator_and_the_api_server() {
        let cluster = Cluster::connect().expect("a cluster");
        let fixture = Fixture::new(&cluster, "e2e-outages");
        let capture = fixture.capture();
        let _client = fixture.terminate_client();
        let _operator = fixture.stop_operator();
        fixture.disturb_worker("-KILL");
        fixture.disturb_worker("-STOP");
        fixture.delete_endpoints();
        fixture.create_service();
        fixture.without_loss("a rollout without operator", 1, || {
            fixture.system(&["rollout", "restart", AGENTS]).expect("restarted");
            fixture.wait_for_agents();
        });
        fixture.without_loss("deleted agents", 1, || {
            let agents = "--selector=getvpn.dev/role=node-agent";
            fixture.system(&["delete", "pods", agents]).expect("deleted");
            fixture.wait_for_agents();
        });
        fixture.kill_agent();

        let api_server = cluster.find_process("kube-apiserver", "control");
        let api_server = api_server.expect("a process");
        send_signal(api_server.pid, "-STOP");
        let resume = OnDrop::new(|| drop(api_server.resume()));
        fixture.restart_members_without_keys();
        drop(resume);
        fixture.check(capture);
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn members_that_cannot_work_are_restarted_reported_or_not_rolled_out() {
        let cluster = Cluster::connect().expect("a cluster");
        let fixture = Fixture::new(&cluster, "e2e-broken-members");
        let capture = fixture.capture();
        fixture.hang_member();
        fixture.cut_off_by_own_firewall();
        fixture.roll_out_broken_agents();
        fixture.roll_agents_without_key_server();
        fixture.kill_agent();
        fixture.check(capture);
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn an_agent_rollout_during_a_key_reset_loses_nothing() {
        let cluster = Cluster::connect().expect("a cluster");
        Fixture::new(&cluster, "e2e-key-reset").roll_agents_during_key_reset();
    }
}
