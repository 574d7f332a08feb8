//! Tests `kubectl getvpn protect` and `unprotect` on running workloads.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{
    Cluster, ClusterWatch, Namespace, SYSTEM, TOOLS, delete_default_group, ip, member_pod,
};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;
use crate::node_members::nodes_labelled;

const LIMIT: Duration = Duration::from_secs(400);
const SIDECARS: &str = "e2e-protect-web";
const ON_NODES: &str = "e2e-protect-db";
const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";

fn application(node: &str) -> String {
    format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{ name: app }}
spec:
  selector: {{ matchLabels: {{ app: app }} }}
  template:
    metadata: {{ labels: {{ app: app }} }}
    spec:
      nodeSelector: {{ kubernetes.io/hostname: {node} }}
      terminationGracePeriodSeconds: 5
      containers: [{{ name: main, image: {TOOLS}, command: [probe, tcp-serve, \"8080\"] }}]
---
apiVersion: v1
kind: Service
metadata: {{ name: app }}
spec: {{ selector: {{ app: app }}, ports: [{{ port: 80, targetPort: 8080 }}] }}
"
    )
}

/// Waits until the application has exactly one pod, and returns its name and address.
fn only_pod(space: &Namespace<'_>) -> (String, IpAddr) {
    Cluster::wait_for("one pod", LIMIT, || {
        let pods = space
            .cluster
            .items(&["-n", &space.name, "pods", "-l", "app=app"])?;
        let [pod] = &pods[..] else { return Ok(None) };
        Ok(Some((
            pod["metadata"]["name"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            ip(pod)?,
        )))
    })
    .expect("a pod")
}

/// Waits until requests from the application in `from` to the application in `to` succeed.
fn call(from: &Namespace<'_>, to: &Namespace<'_>) {
    let (pod, service) = (only_pod(from).0, format!("app.{}:80", to.name));
    Cluster::wait_for("responses", LIMIT, || {
        for count in ["1", "20"] {
            let result = from.cluster.exec(
                &from.name,
                &pod,
                "main",
                &["probe", "tcp-get", &service, count],
            )?;
            ensure!(
                serde_json::from_str::<Value>(&result)?["failed"] == 0,
                "{result}"
            );
        }
        Ok(Some(()))
    })
    .expect("answered");
}

#[test]
#[ignore = "needs a cluster"]
fn one_command_encrypts_running_applications_and_another_undoes_it() {
    let cluster = Cluster::running().expect("a cluster");
    let [web, db] =
        [SIDECARS, ON_NODES].map(|name| Namespace::new(&cluster, name).expect("a namespace"));
    let label = |space: &Namespace<'_>, label: &str| {
        cluster
            .kubectl(&["label", "--overwrite", "namespace", &space.name, label])
            .expect("labelled");
    };
    for (space, node) in [(&web, NODES[0]), (&db, NODES[1])] {
        label(space, "getvpn.dev/injection-");
        space.apply(&application(node)).expect("applied");
    }
    nodes_labelled(&db);
    call(&web, &db);
    let before = only_pod(&db);
    let (plugin, group) = (Plugin::new(&web), format!("{SIDECARS}/all"));
    let protect = |more: &[&str]| {
        plugin.run(
            &[
                &[
                    "protect",
                    "namespace",
                    "--hold-seconds=1",
                    "--group",
                    &group,
                ],
                more,
            ]
            .concat(),
            None,
        )
    };

    label(&db, &format!("{POD_SECURITY}=baseline"));
    let (code, _, error) = protect(&[SIDECARS, ON_NODES, "--placement", "sidecar"]);
    assert!(
        code == 2 && error.contains("Pod Security `baseline`"),
        "{code}: {error}"
    );
    let created = web.json(&["getvpngroups"]).expect("listed");
    assert_eq!(created["items"], json!([]));

    for arguments in [&[SIDECARS, "--placement", "sidecar"][..], &[ON_NODES]] {
        let (code, output, error) = protect(arguments);
        assert_eq!(code, 0, "{output}{error}");
        let others = cluster.items(&[
            "-n",
            arguments[0],
            "pods",
            "-l",
            "!getvpn.dev/role",
            "--field-selector=status.phase=Running",
        ]);
        assert!(
            others.expect("listed").is_empty(),
            "an old pod still sends unencrypted"
        );
    }
    assert_eq!(
        only_pod(&db),
        before,
        "a pod must join through the node agent without being replaced"
    );
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect([only_pod(&web).1, before.1]);
    call(&web, &db);
    call(&db, &web);
    let seen = watch.so_far();
    assert!(seen.esp > 200 && seen.clear == 0, "{seen:?}");
    let tested = plugin.succeeds(&["connectivity-test", "all"]);
    assert!(
        tested.contains(&format!("{ON_NODES}/{}", before.0)),
        "{tested}"
    );
    // The plugin finds the group from a namespace that has joined it.
    let tenant = Plugin::new(&db);
    let services = &tenant.json(&["connectivity-test"])["services"];
    assert_eq!(services[0]["to"], format!("Service {SIDECARS}/app"));
    assert_eq!(
        [&services[0]["answered"], &services[1]["answered"]],
        [true, true]
    );
    let members = &tenant.json(&["status"])["group"]["groupMembers"];
    assert_eq!(
        members[0]["metadata"]["name"],
        format!("{ON_NODES}/protected")
    );
    let explain = || {
        tenant.json(&[
            "explain",
            &format!("{SIDECARS}/deployment/app"),
            "service/app",
        ])[0]
            .take()
    };
    assert_eq!(explain()["to"], format!("{ON_NODES}/{}", before.0));
    assert_eq!(explain()["result"], "rule `members` of `all` encrypts it");

    plugin.succeeds(&["unprotect", "namespace", ON_NODES]);
    call(&web, &db);
    call(&db, &web);
    let seen = watch.finish().expect("a complete capture");
    assert!(
        seen.clear > 200,
        "the capture finds unencrypted packets: {seen:?}"
    );
    assert_eq!(only_pod(&db), before);
    assert_eq!(
        explain()["result"],
        "no rule matches, so the packet is sent unencrypted"
    );
    let allowed =
        &web.json(&["getvpngroup", "all"]).expect("the group")["spec"]["allowedNamespaces"];
    assert_eq!(allowed["names"], json!([SIDECARS]));
}

#[test]
#[ignore = "needs a cluster"]
fn a_label_adds_a_namespace_to_the_default_group_before_any_pod_starts() {
    let cluster = Cluster::running().expect("a cluster");
    delete_default_group(&cluster).expect("deleted");
    let [web, db] = ["e2e-label-web", "e2e-label-db"]
        .map(|name| Namespace::new(&cluster, name).expect("a namespace"));
    let label = |space: &Namespace<'_>, value: &str| {
        let label = format!("getvpn.dev/injection{value}");
        cluster
            .kubectl(&["label", "--overwrite", "namespace", &space.name, &label])
            .expect("labelled");
    };
    let wait_for = |arguments: &[&str], pointer: &str, expected: Value| {
        Cluster::wait_for(&format!("{arguments:?} to have {expected}"), LIMIT, || {
            let object = cluster.json(arguments)?;
            ensure!(
                *object.pointer(pointer).unwrap_or(&Value::Null) == expected,
                "{object}"
            );
            Ok(Some(()))
        })
        .expect("reconciled");
    };

    // While a conflicting GroupMember exists, the operator creates nothing and the webhook rejects
    // new pods.
    let other = json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember", "metadata": { "name": "other" },
        "spec": { "groupRef": { "name": "other" }, "podSelector": { "matchLabels": { "app": "other" } } },
    });
    web.apply(&other.to_string()).expect("applied");
    wait_for(
        &["-n", &web.name, "groupmember", "other"],
        "/status/observedGeneration",
        json!(1),
    );
    label(&web, "=protect");
    let events = [
        "-n",
        &web.name,
        "events",
        "--field-selector=reason=NotProtected",
    ];
    wait_for(&events, "/items/0/type", json!("Warning"));
    let (code, findings, _) = Plugin::new(&web).run(&["diagnose"], None);
    assert!(code == 3 && findings.contains("NotProtected"), "{findings}");
    let refused = web.apply(&member_pod("early", "none", NODES[0], &["true"], ""));
    assert!(format!("{:#}", refused.expect_err("refused")).contains("NotProtected"));
    assert!(
        cluster
            .items(&["-n", SYSTEM, "getvpngroups"])
            .expect("listed")
            .is_empty()
    );

    web.kubectl(&["delete", "groupmember", "other"])
        .expect("deleted");
    label(&db, "=protect");
    for (space, node) in [(&web, NODES[0]), (&db, NODES[1])] {
        space.apply(&application(node)).expect("applied");
    }
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect([only_pod(&web).1, only_pod(&db).1]);
    call(&web, &db);

    let policies = [
        "-n",
        &db.name,
        "networkpolicies",
        "-l",
        "app.kubernetes.io/name=getvpn",
    ];
    for app in ["first", "second"] {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "deny" },
            "spec": { "podSelector": { "matchLabels": { "app": app } } },
        });
        db.apply(&policy.to_string()).expect("applied");
        wait_for(
            &policies,
            "/items/0/spec/podSelector/matchLabels/app",
            json!(app),
        );
    }
    db.kubectl(&["delete", "networkpolicy", "deny"])
        .expect("deleted");
    wait_for(&policies, "/items", json!([]));

    // The pods stay encrypted when the namespace label is removed.
    label(&db, "-");
    call(&db, &web);
    let seen = watch.finish().expect("a complete capture");
    assert!(seen.esp > 200 && seen.clear == 0, "{seen:?}");

    let group = ["-n", SYSTEM, "getvpngroup", "cluster"];
    wait_for(
        &group,
        "/spec/allowedNamespaces/names",
        json!([db.name, web.name]),
    );
    drop((web, db));
    wait_for(&group, "/spec/allowedNamespaces", Value::Null);
    delete_default_group(&cluster).expect("deleted");
}
