//! The faults that the test plants, each with the finding that must come first.

use std::time::Duration;

use e2e::cluster::{
    Cluster, Namespace, OPERATOR_NAMESPACE, PodNetns, find_pod_pid, group_manifest,
};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Value, json};

use super::scene::{CALL_SERVER, GROUP, OPERATOR, Scene, TIMEOUT, object};
use crate::command_line::Plugin;
use crate::outages::fixture::{AGENTS, OnDrop};
use crate::{NODES, send_signal};

const VERSION: &str = "getvpn.dev/v1alpha1";
const KEY_SERVERS: &str = "getvpn.dev/role=key-server";
const MEMBER: &str = "groupmember/protected";

type Plant = for<'a> fn(&'a Scene<'a>) -> OnDrop<'a>;

pub(super) struct Fault {
    pub(super) name: &'static str,
    /// Dropping the result repairs the fault.
    pub(super) plant: Plant,
    pub(super) reason: &'static str,
    /// Text that the finding must contain. `FIRST` and `SECOND` stand for the nodes.
    pub(super) words: &'static [&'static str],
}

const fn fault(
    name: &'static str,
    reason: &'static str,
    words: &'static [&'static str],
    plant: Plant,
) -> Fault {
    Fault { name, plant, reason, words }
}

/// Notes come first in this list, because those about earlier faults stay for a while.
pub(super) const FAULTS: &[Fault] = &[
    fault(
        "a label without a GroupMember",
        "NamespaceNotProtected",
        &["e2e-blind-other"],
        |scene| label(scene, "enabled"),
    ),
    fault("a label with a wrong value", "UnknownLabelValue", &["=protected"], |scene| {
        label(scene, "protected")
    }),
    fault("outsiders are refused", "outsider", &["Pod/server-", "TCP 8080"], refuse_outsiders),
    fault("a NetworkPolicy has the wrong port", "network_policy_ingress", &["TCP 8080"], deny_port),
    fault("an agent is killed", "NodeAgentKilled", &["Node/SECOND", "137"], kill_agent),
    fault(
        "a firewall drops encrypted requests",
        "ProbesLost",
        &["`FIRST`", "`SECOND`", "UDP port 4500"],
        |scene| {
            scene.firewall(
                &NODES[1..],
                &format!("ip daddr {} udp dport 4500", server_address(scene)),
            )
        },
    ),
    fault(
        "a firewall drops encrypted responses",
        "ProbesLost",
        &["`FIRST`", "`SECOND`"],
        |scene| {
            scene.firewall(
                &NODES[..1],
                &format!("ip saddr {} udp dport 4500", server_address(scene)),
            )
        },
    ),
    fault("a path drops large packets", "LargePacketsLost", &["`FIRST`", "`SECOND`"], drop_large),
    fault("a pod's own firewall drops encrypted packets", "PodCutOff", &["server-"], |scene| {
        drop_in_pod(scene, 4500)
    }),
    fault("a firewall drops the feed", "FeedStale", &["no updates"], block_feed),
    fault("a firewall drops registrations", "NotRegistered", &["Pod/server-"], block_registration),
    fault("a member is evicted", "NotRegistered", &["Pod/server-"], evict_server),
    fault(
        "a namespace is recreated",
        "ProtectionLost",
        &["protect namespace e2e-blind-other"],
        recreate_namespace,
    ),
    fault("a namespace loses its label", "NamespaceLabelRemoved", &["e2e-blind-shop"], |scene| {
        let command = |label| ["label", "namespace", "e2e-blind-shop", label];
        scene.change(
            "default",
            &command("getvpn.dev/injection-"),
            &command("getvpn.dev/injection=enabled"),
        )
    }),
    fault("a GroupMember names a missing group", "InvalidReference", &["missing"], |scene| {
        add_member(scene, &scene.shop, json!({ "name": "missing" }), "app")
    }),
    fault(
        "a GroupMember's namespace is not allowed",
        "NotAllowed",
        &["e2e-blind-other"],
        |scene| {
            let spec = json!({ "groupRef": group_ref(scene), "podSelector": {} });
            scene.with_namespace(|other| {
                other.apply(&object(VERSION, "GroupMember", "stray", spec)).expect("applied")
            })
        },
    ),
    fault("a selector is misspelled", "SelectorFitsNoPod", &["GroupMember/stray"], |scene| {
        add_member(scene, &scene.keys, group_ref(scene), "aap")
    }),
    fault("rules name a missing group", "GroupNotFound", &["SecurityAssociation/stray"], |scene| {
        let rules = json!([{ "name": "all", "action": "Permit", "between": "Members" }]);
        let spec = json!({ "groupRef": { "name": "missing" }, "order": 5, "rules": rules });
        scene.create(&scene.keys.name, object(VERSION, "SecurityAssociation", "stray", spec))
    }),
    fault("a StorageClass is missing", "VolumePending", &["missing"], |scene| {
        add_group(scene, "storage: { className: missing }", "")
    }),
    fault("no node fits a key server", "Unschedulable", &["wan-ks-0"], |scene| {
        add_group(scene, "placement: { nodeSelector: { disk: missing } }", "")
    }),
    fault(
        "a quota refuses key servers",
        "FailedCreate",
        &["StatefulSet/wan-ks", "exceeded quota"],
        |scene| {
            add_group(
                scene,
                "",
                &object("v1", "ResourceQuota", "none", json!({ "hard": { "pods": 0 } })),
            )
        },
    ),
    fault("a LimitRange refuses agents", "FailedCreate", &["DaemonSet/", "300Mi"], refuse_agents),
    fault("the agents' image is missing", "ErrImageNeverPull", &["getvpn-node-agent"], |scene| {
        let plant = json!([
            { "op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "missing" },
            { "op": "replace", "path": "/spec/template/spec/containers/0/imagePullPolicy", "value": "Never" },
        ]);
        let plant = ["patch", AGENTS, "--type=json", "-p", &plant.to_string()];
        scene.change(OPERATOR_NAMESPACE, &plant, &["rollout", "undo", AGENTS])
    }),
    fault("the status cannot be written", "NotObserved", &["GroupMember/protected"], refuse_status),
    fault("the operator is scaled to zero", "NoOperator", &[], |scene| {
        let replicas = format!("--replicas={}", scene.cluster.operator_pods().expect("pods").len());
        scene.change(
            OPERATOR_NAMESPACE,
            &["scale", OPERATOR, "--replicas=0"],
            &["scale", OPERATOR, &replicas],
        )
    }),
    fault("a key server hangs", "NoAnswer", &["Pod/cluster-ks-0"], |scene| {
        suspend_key_servers(scene, 1)
    }),
    fault("a firewall drops Raft's packets", "QuorumLost", &["GetVpnGroup/cluster"], |scene| {
        scene.firewall(&NODES[..], "tcp dport 9443")
    }),
    fault("two key servers hang", "QuorumLost", &["deadlineTime"], |scene| {
        suspend_key_servers(scene, 2)
    }),
    fault("a kubelet hangs", "NodeNotReady", &["SECOND"], |scene| {
        let kubelet = scene.cluster.find_process("kubelet", NODES[1]).expect("a kubelet");
        send_signal(kubelet.pid, "-STOP");
        OnDrop::new(move || drop(kubelet.resume()))
    }),
    fault(
        "the CA's Secret is missing",
        "InvalidReference",
        &["company", "does not exist"],
        use_company_ca,
    ),
    fault("the CA's renewal is overdue", "CARenewalOverdue", &["deadlineTime"], use_old_ca),
];

fn group_ref(scene: &Scene<'_>) -> Value {
    json!({ "name": "cluster", "namespace": scene.keys.name })
}

fn server(scene: &Scene<'_>) -> Value {
    scene.find_pods(&scene.shop.name, "app=server").remove(0)
}

fn server_address(scene: &Scene<'_>) -> std::net::IpAddr {
    e2e::cluster::parse_pod_ip(&server(scene)).expect("an address")
}

fn server_network(scene: &Scene<'_>) -> PodNetns {
    let pod = server(scene);
    let name = pod["metadata"]["name"].as_str().expect("a name");
    PodNetns::attach(scene.cluster, &scene.shop.name, name).expect("its network")
}

/// Repairs in the given order.
fn both<'a>(first: OnDrop<'a>, second: OnDrop<'a>) -> OnDrop<'a> {
    let mut repairs = vec![first, second];
    OnDrop::new(move || repairs.clear())
}

fn label<'a>(scene: &'a Scene<'a>, value: &str) -> OnDrop<'a> {
    let label = format!("getvpn.dev/injection={value}");
    scene.with_namespace(|other| {
        _ = other.kubectl(&["label", "namespace", &other.name, &label]).expect("labelled")
    })
}

fn refuse_outsiders<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let plant = json!({ "spec": { "outsiders": "Deny", "activeOutsiders": "Cut" } });
    let denial =
        scene.patch(&scene.shop.name, MEMBER, plant, json!({ "spec": { "outsiders": "Allow" } }));
    both(
        denial,
        scene.with_namespace(|other| scene.deploy(other, "outsider", NODES[0], CALL_SERVER)),
    )
}

/// Also checks that the client's namespace learns of it, but no more.
fn deny_port<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let spec = json!({ "podSelector": {}, "ingress": [{ "ports": [{ "port": 8081 }] }] });
    let policy = scene.create(
        &scene.shop.name,
        object("networking.k8s.io/v1", "NetworkPolicy", "wrong-port", spec),
    );
    let problems = Cluster::wait_for("the client's problems", TIMEOUT, || {
        let problems = scene.front.json(&[MEMBER])?["status"]["health"]["problems"].to_string();
        Ok(problems.contains("DroppedByServer").then_some(problems))
    });
    let problems = problems.expect("named");
    assert!(
        problems.contains("TCP 8080")
            && !problems.contains("server-")
            && !problems.contains("shop"),
        "{problems}"
    );
    policy
}

fn kill_agent<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let agents = scene.find_pods(OPERATOR_NAMESPACE, "getvpn.dev/role=node-agent");
    let agent = agents.iter().find(|pod| pod["spec"]["nodeName"] == NODES[1]).expect("an agent");
    send_signal(find_pod_pid(agent, Some("gm-sidecar")).expect("its process"), "-KILL");
    OnDrop::new(|| {})
}

/// Starts another client, which sends large datagrams to the server.
fn send_datagrams<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let send = format!("exec probe udp-stream {}:7000 2 600 1200", server_address(scene));
    scene.deploy(&scene.front, "bulk", NODES[0], &send);
    OnDrop::new(|| drop(scene.front.kubectl(&["delete", "deployment/bulk"])))
}

/// Starts a flow that gets no response, not even an ICMP error. That is not a fault.
pub(super) fn send_one_way<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    both(drop_in_pod(scene, 7000), send_datagrams(scene))
}

fn drop_large<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let large = format!("ip daddr {} udp dport 4500 meta length > 1000", server_address(scene));
    both(scene.firewall(&NODES[1..], &large), send_datagrams(scene))
}

fn drop_in_pod<'a>(scene: &'a Scene<'a>, port: u16) -> OnDrop<'a> {
    let network = server_network(scene);
    let nft = move |script: &str| {
        processes::run(processes::build_netns_command(&network.name, "nft").arg(script))
            .expect(script);
    };
    nft(&format!(
        "table inet own {{ chain c {{ type filter hook input priority 0; udp dport {port} drop; }}; }}"
    ));
    OnDrop::new(move || nft("delete table inet own"))
}

fn block_feed<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let nft = move |script: &str| {
        processes::run(scene.cluster.command_on_machine(NODES[1], "nft").arg(script))
            .expect(script);
    };
    nft(
        "table inet e2e_blind { chain c { type filter hook output priority 0; tcp dport 10251 drop; }; }",
    );
    OnDrop::new(move || nft("delete table inet e2e_blind"))
}

fn block_registration<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let firewall = scene.firewall(
        &NODES[1..],
        &format!("ip saddr {} udp dport {{ 848, 4500 }}", server_address(scene)),
    );
    send_signal(server_network(scene).member_pid().expect("a member"), "-KILL");
    firewall
}

fn evict_server<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let pod = server(scene);
    let identity =
        crds::pod::identity(pod["metadata"]["name"].as_str().expect("a name"), &scene.shop.name);
    let run = move |command| {
        Plugin::new(&scene.keys).change_membership(&[
            command,
            "cluster",
            &format!("FQDN:{identity}"),
        ]);
    };
    run("evict");
    OnDrop::new(move || run("admit"))
}

fn recreate_namespace<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let deploy =
        |other: &Namespace<'_>| scene.deploy(other, "db", NODES[1], "exec probe tcp-serve 8080");
    drop(scene.with_namespace(|other| {
        deploy(other);
        scene.protect(&[&other.name]);
    }));
    let recreated = scene.with_namespace(deploy);
    Cluster::wait_for("the verdict", TIMEOUT, || {
        let (code, text, _) =
            Plugin::new(&scene.keys).run(&["report", "-A", "--check=members"], None);
        Ok((code == 3 && text.contains("e2e-blind-other")).then_some(()))
    })
    .expect("no");
    recreated
}

fn add_member<'a>(
    scene: &'a Scene<'a>,
    namespace: &Namespace<'_>,
    group: Value,
    label: &str,
) -> OnDrop<'a> {
    let spec = json!({ "groupRef": group, "podSelector": { "matchLabels": { label: "stray" } } });
    scene.create(&namespace.name, object(VERSION, "GroupMember", "stray", spec))
}

/// Adds a second group, whose `keyServers` have `setting`, after the objects of `before`.
fn add_group<'a>(scene: &'a Scene<'a>, setting: &str, before: &str) -> OnDrop<'a> {
    let manifest =
        group_manifest("wan", 1).replace("replicas: 1", &format!("replicas: 1, {setting}"));
    let group = manifest.split("---").next().expect("a group");
    scene.with_namespace(|other| {
        for yaml in [before, group].into_iter().filter(|yaml| !yaml.is_empty()) {
            other.apply(yaml).expect("applied");
        }
    })
}

fn refuse_agents<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let spec = json!({ "limits": [{ "type": "Container", "max": { "memory": "300Mi" } }] });
    let limit = scene.create(OPERATOR_NAMESPACE, object("v1", "LimitRange", "small", spec));
    both(
        limit,
        scene.change(
            OPERATOR_NAMESPACE,
            &["rollout", "restart", AGENTS],
            &["rollout", "undo", AGENTS],
        ),
    )
}

fn refuse_status<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let version = "admissionregistration.k8s.io/v1";
    let rule = json!({ "apiGroups": ["getvpn.dev"], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": ["groupmembers/status"] });
    let policy = json!({ "matchConstraints": { "resourceRules": [rule] }, "validations": [{ "expression": "false" }] });
    let binding = json!({ "policyName": "e2e-blind", "validationActions": ["Deny"] });
    let objects = [
        object(version, "ValidatingAdmissionPolicy", "e2e-blind", policy),
        object(version, "ValidatingAdmissionPolicyBinding", "e2e-blind", binding),
    ];
    let refusal = scene.create("default", format!("---\n{}", objects.join("\n---\n")));
    let write = [
        "patch",
        MEMBER,
        "--subresource=status",
        "--dry-run=server",
        "--type=merge",
        "-p",
        r#"{"status":{"observedGeneration":0}}"#,
    ];
    Cluster::wait_for("the policy", TIMEOUT, || Ok(scene.shop.kubectl(&write).err()))
        .expect("in effect");
    let describe = |text: Option<&str>| json!({ "spec": { "bypass": text.map(|name| json!([{ "name": name, "destination": "192.0.2.1/32" }])) } });
    both(refusal, scene.patch(&scene.shop.name, MEMBER, describe(Some("unused")), describe(None)))
}

fn suspend<'a>(processes: Vec<i32>) -> OnDrop<'a> {
    processes.iter().for_each(|pid| send_signal(*pid, "-STOP"));
    // The kubelet may have replaced a process since.
    let resume = |pid: &i32| {
        processes::run(std::process::Command::new("kill").args(["-CONT", &pid.to_string()]))
    };
    OnDrop::new(move || processes.iter().for_each(|pid| drop(resume(pid))))
}

fn suspend_key_servers<'a>(scene: &'a Scene<'a>, count: usize) -> OnDrop<'a> {
    let pods = scene.find_pods(&scene.keys.name, KEY_SERVERS);
    suspend(
        pods[..count]
            .iter()
            .map(|pod| find_pod_pid(pod, Some("keyserver")).expect("a process"))
            .collect(),
    )
}

fn use_company_ca<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    let patch = |secret| json!({ "spec": { "authentication": { "certificate": { "caSecretRef": secret } } } });
    scene.patch(&scene.keys.name, GROUP, patch(json!({ "name": "company" })), patch(Value::Null))
}

fn use_old_ca<'a>(scene: &'a Scene<'a>) -> OnDrop<'a> {
    const DAY: Duration = Duration::from_secs(86_400);
    let now = rcgen::date_time_ymd(1970, 1, 1) + runtime::clock::since_epoch();
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.not_before = now - 89 * DAY;
    parameters.not_after = now + DAY;
    let key = KeyPair::generate().expect("a key");
    let certificate = parameters.self_signed(&key).expect("signed").pem();
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
        "metadata": { "name": "company", "annotations": { "getvpn.dev/ca-for": "cluster" } },
        "stringData": { "tls.crt": certificate, "tls.key": key.serialize_pem() },
    });
    let secret = scene.create(&scene.keys.name, secret.to_string());
    both(use_company_ca(scene), secret)
}
