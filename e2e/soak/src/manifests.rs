//! Creates both copies of the application and the outsider.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use crds::pod::METRICS_PORT;
use e2e::cluster::{CLUSTER_CONFIG, TOOLS_IMAGE};
use e2e_cluster::APPLICATION_IMAGE;
use serde_json::{Value, json};

use crate::application::{Node, OUTSIDE, Tier, Twin, Workload};
use crate::world::{Placement, World};

const SCRIPT: &str = include_str!("../application.sh");

/// The addresses of each Service, by copy and role. The primary IP version comes first.
pub(crate) struct Services(BTreeMap<(Twin, String), Vec<SocketAddr>>);

impl Services {
    pub(crate) fn addresses(&self, twin: Twin, workload: Workload) -> &[SocketAddr] {
        &self.0[&(twin, workload.role())]
    }
}

pub(crate) fn deploy(world: &World) -> Result<Services> {
    let mut objects = vec![namespace(OUTSIDE, "restricted")];
    for twin in Twin::BOTH {
        let level = match world.options.placement {
            Placement::Node => "restricted",
            Placement::Sidecar => "privileged",
        };
        objects.extend(Tier::ALL.map(|tier| namespace(&twin.namespace(tier), level)));
        objects.extend(servers().map(|workload| service(twin, workload)));
        objects.extend([peer_service(twin), network_policy(twin, 9000)]);
    }
    apply(world, &objects)?;

    let mut services = Services(BTreeMap::new());
    for (twin, workload) in Twin::BOTH.iter().flat_map(|twin| servers().map(move |it| (*twin, it)))
    {
        let namespace = twin.namespace(workload.tier());
        let mut service = world.cluster.json(&["-n", &namespace, "service", &workload.role()])?;
        let addresses: Vec<IpAddr> = serde_json::from_value(service["spec"]["clusterIPs"].take())?;
        let port = workload.port().context("a server has a port")?;
        let addresses = addresses.into_iter().map(|ip| SocketAddr::new(ip, port));
        services.0.insert((twin, workload.role()), addresses.collect());
    }

    let mut outsider = workload(Twin::Plain, Workload::Client1, &services);
    outsider["metadata"]["namespace"] = json!(OUTSIDE);
    outsider["spec"]["template"]["spec"]["nodeSelector"] = node_selector(Node(3));
    let mut objects = vec![outsider];
    for twin in Twin::BOTH {
        objects.extend(Workload::ALL.map(|it| workload(twin, it, &services)));
    }
    apply(world, &objects)?;
    Ok(services)
}

pub(crate) fn apply(world: &World, objects: &[Value]) -> Result<()> {
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
    let apply = ["apply", "--server-side", "-f", "-"];
    world.cluster.kubectl_with_input(&apply, &list.to_string()).map(drop)
}

fn servers() -> impl Iterator<Item = Workload> {
    Workload::lasting().filter(|workload| workload.port().is_some())
}

fn namespace(name: &str, level: &str) -> Value {
    let labels = json!({ "pod-security.kubernetes.io/enforce": level });
    json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name, "labels": labels } })
}

fn object(version: &str, kind: &str, namespace: &str, name: &str, spec: &Value) -> Value {
    let metadata = json!({ "name": name, "namespace": namespace });
    json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec })
}

fn service(twin: Twin, workload: Workload) -> Value {
    let protocol = if workload == Workload::Echo { "UDP" } else { "TCP" };
    let spec = json!({
        "ipFamilyPolicy": "PreferDualStack",
        "selector": { "role": workload.role() },
        "ports": [{ "port": workload.port(), "protocol": protocol }],
    });
    let namespace = twin.namespace(workload.tier());
    object("v1", "Service", &namespace, &workload.role(), &spec)
}

fn peer_service(twin: Twin) -> Value {
    let spec = json!({ "clusterIP": "None", "publishNotReadyAddresses": true, "selector": { "role": "etcd" } });
    object("v1", "Service", &twin.namespace(Tier::Data), "peers", &spec)
}

/// Returns the policy that lets only the pool and the standby reach the primary. It also opens
/// `unused_port`, so that it can change without effect.
pub(crate) fn network_policy(twin: Twin, unused_port: u16) -> Value {
    let peer = |workload: Workload| {
        let namespace = twin.namespace(workload.tier());
        json!({
            "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": namespace } },
            "podSelector": { "matchLabels": { "role": workload.role() } },
        })
    };
    let spec = json!({
        "podSelector": { "matchLabels": { "role": "primary" } },
        "ingress": [
            { "from": [peer(Workload::Pool), peer(Workload::Standby)], "ports": [{ "port": 5432 }] },
            { "ports": [{ "port": METRICS_PORT }, { "port": unused_port }] },
        ],
    });
    let namespace = twin.namespace(Tier::Data);
    object("networking.k8s.io/v1", "NetworkPolicy", &namespace, "primary", &spec)
}

fn node_selector(node: Node) -> Value {
    json!({ "kubernetes.io/hostname": CLUSTER_CONFIG.node(node.0).name })
}

fn workload(twin: Twin, workload: Workload, services: &Services) -> Value {
    let namespace = twin.namespace(workload.tier());
    let name = workload.name();
    let labels = json!({ "app": name, "role": workload.role() });
    let mut template = json!({
        "metadata": { "labels": labels },
        "spec": {
            "nodeSelector": node_selector(workload.node()),
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": grace_period_seconds(workload),
            "securityContext": {
                "runAsNonRoot": true, "runAsUser": 65532, "fsGroup": 65532,
                "seccompProfile": { "type": "RuntimeDefault" },
            },
            "containers": [container(twin, workload, services)],
        },
    });
    if workload == Workload::Job {
        template["spec"]["restartPolicy"] = json!("Never");
        let job = json!({ "backoffLimit": 0, "ttlSecondsAfterFinished": 20, "template": template });
        let spec = json!({ "schedule": "* * * * *", "concurrencyPolicy": "Forbid", "jobTemplate": { "spec": job } });
        return object("batch/v1", "CronJob", &namespace, &name, &spec);
    }
    let mut spec = json!({ "selector": { "matchLabels": labels }, "template": template });
    if !workload.is_stateful() {
        return object("apps/v1", "Deployment", &namespace, &name, &spec);
    }
    spec["serviceName"] = json!("peers");
    spec["volumeClaimTemplates"] = json!([{
        "metadata": { "name": "data" },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } },
    }]);
    object("apps/v1", "StatefulSet", &namespace, &name, &spec)
}

fn container(twin: Twin, workload: Workload, services: &Services) -> Value {
    // On a dual-stack cluster, these two hops use different IP versions.
    let environment = [
        ("API_SOCKET", services.addresses(twin, Workload::Api2).last().map(ToString::to_string)),
        (
            "PRIMARY_IP",
            services.addresses(twin, Workload::Primary).first().map(|it| it.ip().to_string()),
        ),
        ("MARKER", Some(twin.marker())),
        ("NAMESPACE", Some(twin.namespace(workload.tier()))),
    ];
    let mut container = json!({
        "name": "main",
        "image": APPLICATION_IMAGE,
        "command": ["sh", "-c", SCRIPT, "sh", workload.role()],
        "env": environment.map(|(name, value)| json!({ "name": name, "value": value })),
        "resources": { "requests": { "cpu": "20m" } },
        "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
    });
    if let Some(port) = workload.port() {
        let probe =
            json!({ "tcpSocket": { "port": port }, "periodSeconds": 2, "timeoutSeconds": 5 });
        container["readinessProbe"] = probe;
    }
    if workload.is_stateful() {
        container["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    }
    // A database has one endpoint, so its clients fail in both copies anyway.
    if workload.port().is_some() && ![Workload::Primary, Workload::Standby].contains(&workload) {
        // The pod serves until its clients have stopped using it, so a rollout loses no request.
        container["lifecycle"] = json!({ "preStop": { "sleep": { "seconds": 5 } } });
    }
    if workload == Workload::Echo {
        // UDP flows leave a terminating pod only when it fails its readiness probe.
        let start = "probe tcp-serve 7000 & echo $! >/tmp/ready.pid; exec probe udp-serve 7000";
        let stop = "kill $(cat /tmp/ready.pid); sleep 6";
        container["image"] = json!(TOOLS_IMAGE);
        container["command"] = json!(["sh", "-c", start]);
        container["lifecycle"] =
            json!({ "preStop": { "exec": { "command": ["sh", "-c", stop] } } });
        container["readinessProbe"]["periodSeconds"] = json!(1);
        container["readinessProbe"]["failureThreshold"] = json!(1);
    }
    container
}

fn grace_period_seconds(workload: Workload) -> u32 {
    match workload {
        // After its `preStop` hook, etcd hands over its leadership.
        Workload::Etcd1 | Workload::Etcd2 | Workload::Etcd3 => 12,
        _ if workload.port().is_some() => 7,
        _ => 1,
    }
}
