//! `kubectl getvpn protect` and `unprotect` on running workloads.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{Cluster, ClusterWatch, Namespace, TOOLS, ip};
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
      terminationGracePeriodSeconds: 1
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

/// Waits until requests from the application of one namespace to that of another are answered.
fn call(from: &Namespace<'_>, to: &Namespace<'_>) {
    let (pod, service) = (only_pod(from).0, format!("app.{}:80", to.name));
    Cluster::wait_for("answers", LIMIT, || {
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
            &[&["protect", "namespace", "--group", &group], more].concat(),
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
    }
    assert_eq!(
        only_pod(&db),
        before,
        "a pod joins through its node while it runs"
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

    plugin.succeeds(&["unprotect", "namespace", ON_NODES]);
    call(&web, &db);
    call(&db, &web);
    let seen = watch.finish().expect("a whole capture");
    assert!(
        seen.clear > 200,
        "the capture finds unencrypted packets: {seen:?}"
    );
    assert_eq!(only_pod(&db), before);
    let allowed =
        &web.json(&["getvpngroup", "all"]).expect("the group")["spec"]["allowedNamespaces"];
    assert_eq!(allowed["names"], json!([SIDECARS]));
}
