//! Tests an application's life cycle behind default-deny NetworkPolicies, on a cluster from
//! `cargo xtask cluster up --like production --socket-lb`.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use e2e::cluster::{
    CLUSTER_CONFIG, Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, TOOLS_IMAGE,
    member_pod,
};
use e2e_cluster::flavor::ClusterFlavor;
use serde_json::{Value, json};
use testbed::namespace::run_in;

use crate::NODES;
use crate::command_line::Plugin;
use crate::load::{self, Load};
use crate::uninstallation::{chart_path, helm};

const TIMEOUT: Duration = Duration::from_secs(400);
/// The namespace of the key servers and the ingress pod.
const HOME: &str = "e2e-production";
const PLACEMENTS: [&str; 2] = ["sidecar", "node"];
/// The port that only members call. The first tier listens on [`load::PORT`] instead.
const INTERNAL_PORT: u16 = 8443;

fn tier_names(placement: &str) -> [String; 3] {
    ["front", "shop", "data"].map(|tier| format!("{HOME}-{placement}-{tier}"))
}

/// Creates a namespace that denies all traffic, except that pods with the label `app` accept
/// `caller` and may call DNS and the application's ports.
fn create_namespace<'a>(cluster: &'a Cluster, name: &str, caller: &str) -> Namespace<'a> {
    let namespace = Namespace::new(cluster, name).expect("a namespace");
    cluster.kubectl(&["label", "namespace", name, "getvpn.dev/injection-"]).expect("labelled");
    let ports = json!([{ "port": load::PORT }, { "port": INTERNAL_PORT }, { "port": 53, "protocol": "UDP" }]);
    let policies = format!(
        "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{ name: default-deny }}
spec: {{ podSelector: {{}}, policyTypes: [Ingress, Egress] }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{ name: app }}
spec:
  podSelector: {{ matchExpressions: [{{ key: app, operator: Exists }}] }}
  ingress: [{{ ports: {ports}, from: [{{ namespaceSelector: {{ matchLabels: {{ kubernetes.io/metadata.name: {caller} }} }} }}] }}]
  egress: [{{ ports: {ports} }}]
"
    );
    namespace.apply(&policies).expect("applied");
    namespace
}

/// Creates three tiers. Each relays connections to the Service of the next, and the last echoes.
/// The first call crosses the overlay, and the second stays on one node.
fn create_application<'a>(cluster: &'a Cluster, placement: &str) -> [Namespace<'a>; 3] {
    let names = tier_names(placement);
    [0, 1, 2].map(|tier| {
        let (caller, port, node) = match tier {
            0 => (HOME, load::PORT, NODES[0]),
            _ => (&*names[tier - 1], INTERNAL_PORT, NODES[1]),
        };
        let upstream =
            names.get(tier + 1).map_or(String::new(), |name| format!(", 'app.{name}:80'"));
        let namespace = create_namespace(cluster, &names[tier], caller);
        let manifests = format!(
            "apiVersion: apps/v1
kind: Deployment
metadata: {{ name: app }}
spec:
  selector: {{ matchLabels: {{ app: app }} }}
  template:
    metadata: {{ labels: {{ app: app }} }}
    spec:
      nodeSelector: {{ kubernetes.io/hostname: {node} }}
      terminationGracePeriodSeconds: 12
      containers:
      - name: main
        image: {TOOLS_IMAGE}
        command: [probe, tcp-relay, '{port}'{upstream}]
        lifecycle: {{ preStop: {{ sleep: {{ seconds: 10 }} }} }}
        startupProbe: {{ tcpSocket: {{ port: {port} }}, periodSeconds: 1, failureThreshold: 400 }}
---
apiVersion: v1
kind: Service
metadata: {{ name: app }}
spec: {{ selector: {{ app: app }}, ports: [{{ port: 80, targetPort: {port} }}] }}
"
        );
        namespace.apply(&manifests).expect("applied");
        namespace
    })
}

fn service_address(tier: &Namespace<'_>) -> SocketAddr {
    let address = tier.json(&["service", "app"]).expect("the Service")["spec"]["clusterIP"].take();
    (serde_json::from_value::<IpAddr>(address).expect("an address"), 80).into()
}

fn first_pod(tier: &Namespace<'_>) -> String {
    let pods = tier.cluster.items(&["-n", &tier.name, "pods", "-l", "app=app"]).expect("listed");
    pods.iter()
        .find(|pod| pod["metadata"]["deletionTimestamp"].is_null())
        .and_then(|pod| pod["metadata"]["name"].as_str())
        .expect("a pod")
        .to_owned()
}

fn assert_denied(from: &PodNetns, to: SocketAddr) {
    let result = run_in(&from.name, || Ok(TcpStream::connect_timeout(&to, Duration::from_secs(1))));
    result.expect("the pod's network").expect_err("no NetworkPolicy allows this connection");
}

/// Runs `action`, and waits until a member has none of its earlier traffic keys.
fn replace_keys(tier: &Namespace<'_>, action: impl FnOnce()) {
    let pod = first_pod(tier);
    let spis = || -> Vec<Value> {
        let state = tier.member_state(&pod).expect("a status");
        let keys = state["groups"][0]["trafficKeys"].as_array().expect("keys");
        keys.iter().map(|key| key["spi"].clone()).collect()
    };
    let before = spis();
    action();
    Cluster::wait_for("new keys", TIMEOUT, || {
        Ok(spis().iter().all(|spi| !before.contains(spi)).then_some(()))
    })
    .expect("rekeyed");
}

/// Replaces the pods of the operator, the node agents and the key servers, and then the sidecars.
fn upgrade(home: &Namespace<'_>, sidecar_tiers: &[Namespace<'_>]) {
    let cluster = home.cluster;
    let revision = format!("r{}", runtime::clock::since_epoch().as_secs());
    let label = format!("--set=commonLabels.revision={revision}");
    helm(cluster, &["upgrade", "getvpn", &chart_path("getvpn"), "--reuse-values", &label])
        .expect("upgraded");
    for workload in ["deployment/getvpn-operator", "daemonset/getvpn-node-agent"] {
        cluster.wait_for_rollout(OPERATOR_NAMESPACE, workload, TIMEOUT).expect("replaced");
    }
    patch_group(
        home,
        &json!({ "keyServers": { "podMetadata": { "labels": { "revision": revision } } } }),
    );
    for tier in sidecar_tiers {
        tier.kubectl(&["rollout", "restart", "deployment/app"]).expect("restarted");
    }
    Cluster::wait_for("new key servers", TIMEOUT, || {
        Ok((cluster.items(&["-n", HOME, "pods", "-l", "revision"])?.len() == 3).then_some(()))
    })
    .expect("replaced");
    for tier in sidecar_tiers {
        cluster.wait_for_rollout(&tier.name, "deployment/app", TIMEOUT).expect("replaced");
    }
}

/// Opens a connection while it is encrypted, turns encryption off, and lets the server send first.
fn assert_idle_connection_survives_switch_to_plaintext([front, shop, _]: &[Namespace<'_>; 3]) {
    let [client_netns, server_netns] = [front, shop].map(|tier| {
        PodNetns::attach(tier.cluster, &tier.name, &first_pod(tier)).expect("its network")
    });
    let address = shop.wait_for_pod_ready(&first_pod(shop), TIMEOUT).expect("ready");
    let address = SocketAddr::new(address, load::PORT);
    let listener = run_in(&server_netns.name, || Ok(TcpListener::bind(address)));
    let listener = listener.expect("its network").expect("a server");
    let mut client = load::connect(&client_netns.name, address).expect("connected");
    let (mut server, _) = listener.accept().expect("accepted");

    let member = "groupmember/protected";
    let patch = r#"{"spec":{"direction":"InboundOnly"}}"#;
    shop.kubectl(&["patch", member, "--type=merge", "-p", patch]).expect("patched");
    for condition in ["jsonpath={.status.migration.step}=InboundOnly", "condition=Migrated"] {
        shop.kubectl(&["wait", member, "--for", condition, "--timeout=400s"]).expect("migrated");
    }
    server.write_all(b"!").expect("sent");
    client.read_exact(&mut [0]).expect(&shop.name);
}

fn patch_group(home: &Namespace<'_>, spec: &Value) {
    let patch = json!({ "spec": spec }).to_string();
    home.kubectl(&["patch", "getvpngroup/all", "--type=merge", "-p", &patch]).expect("patched");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn no_request_fails_during_protect_rekeys_eviction_upgrade_and_unprotect() {
        assert_eq!(CLUSTER_CONFIG.like, ClusterFlavor::Production);
        let cluster = Cluster::connect().expect("a cluster");
        let home = create_namespace(&cluster, HOME, HOME);
        home.apply(&member_pod("ingress", "none", NODES[1], &["sleep", "3600"], ""))
            .expect("applied");
        let applications = PLACEMENTS.map(|placement| create_application(&cluster, placement));
        let [with_sidecars, with_agents] = &applications;
        with_agents[0]
            .apply(&member_pod("evicted", "none", NODES[1], &["sleep", "3600"], ""))
            .expect("applied");
        home.wait_for_pod_ready("ingress", TIMEOUT).expect("ready");
        let ingress = PodNetns::attach(&cluster, HOME, "ingress").expect("its network");
        let mut load = Load::default();
        for [front, _, data] in &applications {
            let entry = service_address(front);
            Cluster::wait_for("a response", TIMEOUT, || {
                Ok(Some(load::request(&load::connect(&ingress.name, entry)?)?))
            })
            .expect("served");
            load.add_reconnecting_client(&ingress, entry);
            assert_denied(&ingress, service_address(data));
        }
        load.add_persistent_client(&ingress, service_address(&with_agents[0]), false);
        load.check("before");
        let front = PodNetns::attach(&cluster, &with_agents[0].name, &first_pod(&with_agents[0]))
            .expect("its network");
        // Pods inherit this setting from the nodes of most distributions.
        run_in(&front.name, || Ok(std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1")))
            .expect("its network")
            .expect("written");
        let sockets = processes::run(processes::build_netns_command(&front.name, "ss").arg("-tn"))
            .expect("listed");
        assert!(
            sockets.contains(&format!(":{INTERNAL_PORT}")),
            "the cluster needs --socket-lb: {sockets}"
        );

        let plugin = Plugin::new(&home);
        let report = plugin.json(&["preflight", "default"]);
        assert_eq!(report["cluster"]["networkPlugins"], json!(["Flannel"]));
        assert_eq!(report["findings"][0]["reason"], "PodSecurityForbids", "{report}");
        let run = |command: &str| {
            let (code, output, error) = plugin.run(&command.split(' ').collect::<Vec<_>>(), None);
            assert_eq!(code, 0, "{command}: {output}{error}");
            load.check(command);
        };
        for placement in PLACEMENTS {
            let names = tier_names(placement).join(" ");
            run(&format!(
                "protect namespace {names} --group={HOME}/all --placement={placement} --hold-seconds=1"
            ));
            patch_group(
                &home,
                &json!({ "traffic": { "activationDelaySeconds": 3, "deactivationDelaySeconds": 6 } }),
            );
        }

        let capture = ClusterCapture::start(&cluster, &*NODES).expect("captures");
        // Include pods that do not exist yet. Only kubelet probes may use the port unencrypted.
        capture.expect_encrypted_port(INTERNAL_PORT);
        capture.ignore_sources(CLUSTER_CONFIG.nodes().iter().map(|node| node.primary().gateway));
        for tier in applications.iter().flatten() {
            capture
                .add_members([tier.wait_for_pod_ready(&first_pod(tier), TIMEOUT).expect("ready")]);
        }
        assert_denied(&front, service_address(&with_agents[2]));
        plugin.run_until_ok(&["connectivity-test", "--members=4"]);
        // The nodes would otherwise admit rekeys as replies to recent registrations.
        for node in *NODES {
            cluster
                .command_on_machine(node, "conntrack")
                .args(["-D", "-p", "udp", "--sport", "10848"])
                .output()
                .expect("conntrack runs");
        }
        for _ in 0..3 {
            replace_keys(&with_sidecars[0], || {
                drop(plugin.run_until_ok(&["rekey", "all", "--replace"]))
            });
            load.check("rekey");
        }
        let evicted = crds::pod::identity("evicted", &with_agents[0].name);
        replace_keys(&with_sidecars[0], || plugin.change_membership(&["evict", "all", &evicted]));
        load.check("eviction");
        with_agents[0].kubectl(&["delete", "pod", "evicted"]).expect("deleted");
        upgrade(&home, with_sidecars);
        load.check("upgrade");
        let counts = capture.finish().expect("a complete capture");
        println!("{counts:?}");
        assert!(counts.esp > 1000 && counts.plaintext == 0);

        applications.iter().for_each(assert_idle_connection_survives_switch_to_plaintext);
        run(&format!("unprotect namespace {}", PLACEMENTS.map(tier_names).concat().join(" ")));
    }
}
