//! Tests `kubectl getvpn protect` and `unprotect` on running workloads.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, TOOLS_IMAGE, delete_default_group,
    member_pod, parse_pod_ip,
};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(400);
const SIDECAR_NAMESPACE: &str = "e2e-protect-web";
const NODE_AGENT_NAMESPACE: &str = "e2e-protect-db";
const POD_SECURITY_LABEL: &str = "pod-security.kubernetes.io/enforce";

fn application_manifest(node: &str) -> String {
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
      containers: [{{ name: main, image: {TOOLS_IMAGE}, command: [probe, tcp-serve, \"8080\"] }}]
---
apiVersion: v1
kind: Service
metadata: {{ name: app }}
spec: {{ selector: {{ app: app }}, ports: [{{ port: 80, targetPort: 8080 }}] }}
"
    )
}

/// Waits until the application has exactly one pod, and returns its name and address.
fn wait_for_single_pod(namespace: &Namespace<'_>) -> (String, IpAddr) {
    Cluster::wait_for("one pod", TIMEOUT, || {
        let pods = namespace.cluster.items(&["-n", &namespace.name, "pods", "-l", "app=app"])?;
        let [pod] = &pods[..] else { return Ok(None) };
        Ok(Some((
            pod["metadata"]["name"].as_str().unwrap_or_default().to_owned(),
            parse_pod_ip(pod)?,
        )))
    })
    .expect("a pod")
}

/// Waits until requests from the application in `from` to the application in `to` succeed.
fn wait_until_reachable(from: &Namespace<'_>, to: &Namespace<'_>) {
    let pod = wait_for_single_pod(from).0;
    let service = format!("app.{}:80", to.name);
    Cluster::wait_for("responses", TIMEOUT, || {
        for count in ["1", "20"] {
            let result = from.cluster.exec(
                &from.name,
                &pod,
                "main",
                &["probe", "tcp-get", &service, count],
            )?;
            ensure!(serde_json::from_str::<Value>(&result)?["failed"] == 0, "{result}");
        }
        Ok(Some(()))
    })
    .expect("answered");
}

#[test]
#[ignore = "needs a cluster"]
fn protect_encrypts_running_applications_and_unprotect_reverts() {
    let cluster = Cluster::connect().expect("a cluster");
    let [web, db] = [SIDECAR_NAMESPACE, NODE_AGENT_NAMESPACE]
        .map(|name| Namespace::new(&cluster, name).expect("a namespace"));
    let label = |namespace: &Namespace<'_>, label: &str| {
        cluster
            .kubectl(&["label", "--overwrite", "namespace", &namespace.name, label])
            .expect("labelled");
    };
    for (namespace, node) in [(&web, NODES[0]), (&db, NODES[1])] {
        label(namespace, "getvpn.dev/injection-");
        namespace.apply(&application_manifest(node)).expect("applied");
    }
    wait_until_reachable(&web, &db);
    let before = wait_for_single_pod(&db);
    let plugin = Plugin::new(&web);
    let group = format!("{SIDECAR_NAMESPACE}/all");
    let protect = |extra_args: &[&str]| {
        plugin.run(
            &[&["protect", "namespace", "--hold-seconds=1", "--group", &group], extra_args]
                .concat(),
            None,
        )
    };

    label(&db, &format!("{POD_SECURITY_LABEL}=baseline"));
    let (code, _, error) =
        protect(&[SIDECAR_NAMESPACE, NODE_AGENT_NAMESPACE, "--placement", "sidecar"]);
    assert!(code == 2 && error.contains("Pod Security `baseline`"), "{code}: {error}");
    let created = web.json(&["getvpngroups"]).expect("listed");
    assert_eq!(created["items"], json!([]));

    // An interrupted `unprotect` leaves this on a pod.
    let leave_opt_out = || {
        let patch = json!({ "metadata": {
            "labels": { "getvpn.dev/inject": "disabled" },
            "annotations": { "getvpn.dev/opted-out-by": "unprotect" },
        } });
        db.kubectl(&["patch", "pod", &before.0, "-p", &patch.to_string()]).expect("patched");
    };
    leave_opt_out();
    for arguments in [&[SIDECAR_NAMESPACE, "--placement", "sidecar"][..], &[NODE_AGENT_NAMESPACE]] {
        let (code, output, error) = protect(arguments);
        assert_eq!(code, 0, "{output}{error}");
        let unprotected_pods = cluster.items(&[
            "-n",
            arguments[0],
            "pods",
            "-l",
            "!getvpn.dev/role",
            "--field-selector=status.phase=Running",
        ]);
        assert!(unprotected_pods.expect("listed").is_empty(), "an old pod still sends unencrypted");
    }
    assert_eq!(
        wait_for_single_pod(&db),
        before,
        "a pod must join through the node agent without being replaced"
    );
    let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
    watch.add_members([wait_for_single_pod(&web).1, before.1]);
    wait_until_reachable(&web, &db);
    wait_until_reachable(&db, &web);
    let captured = watch.counts();
    assert!(captured.esp > 200 && captured.plaintext == 0, "{captured:?}");
    let test_output = plugin.run_until_ok(&["connectivity-test", "all"]);
    assert!(test_output.contains(&format!("{NODE_AGENT_NAMESPACE}/{}", before.0)), "{test_output}");
    // The plugin finds the group from a namespace that has joined it.
    let tenant = Plugin::new(&db);
    let services = &tenant.json(&["connectivity-test"])["services"];
    assert_eq!(services[0]["to"], format!("Service {SIDECAR_NAMESPACE}/app"));
    assert_eq!([&services[0]["answered"], &services[1]["answered"]], [true, true]);
    let members = &tenant.json(&["status"])["group"]["groupMembers"];
    assert_eq!(members[0]["metadata"]["name"], format!("{NODE_AGENT_NAMESPACE}/protected"));
    let explain = || {
        tenant.json(&["explain", &format!("{SIDECAR_NAMESPACE}/deployment/app"), "service/app"])[0]
            .take()
    };
    assert_eq!(explain()["to"], format!("{NODE_AGENT_NAMESPACE}/{}", before.0));
    assert_eq!(explain()["result"], "rule `members` of `all` encrypts it with pair keys");

    plugin.run_until_ok(&["unprotect", "namespace", NODE_AGENT_NAMESPACE]);
    wait_until_reachable(&web, &db);
    wait_until_reachable(&db, &web);
    let captured = watch.finish().expect("a complete capture");
    assert!(captured.plaintext > 200, "the capture finds unencrypted packets: {captured:?}");
    assert_eq!(wait_for_single_pod(&db), before);
    assert_eq!(
        explain()["result"],
        format!(
            "no rule matches, so the packet is sent unencrypted. The receiver is not a member of group {SIDECAR_NAMESPACE}/all"
        )
    );
    let allowed =
        &web.json(&["getvpngroup", "all"]).expect("the group")["spec"]["allowedNamespaces"];
    assert_eq!(allowed["names"], json!([SIDECAR_NAMESPACE]));

    // `unprotect` finishes a run that was interrupted after it deleted the GroupMember.
    leave_opt_out();
    for expected in [0, 2] {
        let (code, output, error) =
            plugin.run(&["unprotect", "namespace", NODE_AGENT_NAMESPACE], None);
        assert_eq!(code, expected, "{output}{error}");
    }
    let opted_out = db.json(&["pods", "-l", "getvpn.dev/inject"]).expect("listed");
    assert_eq!(opted_out["items"], json!([]));
}

mod default_group {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn a_label_adds_a_namespace_to_the_default_group_before_any_pod_starts() {
        let cluster = Cluster::connect().expect("a cluster");
        delete_default_group(&cluster).expect("deleted");
        let [web, db] = ["e2e-label-web", "e2e-label-db"]
            .map(|name| Namespace::new(&cluster, name).expect("a namespace"));
        let label = |namespace: &Namespace<'_>, value: &str| {
            let label = format!("getvpn.dev/injection{value}");
            cluster
                .kubectl(&["label", "--overwrite", "namespace", &namespace.name, &label])
                .expect("labelled");
        };
        let wait_for = |arguments: &[&str], pointer: &str, expected: Value| {
            Cluster::wait_for(&format!("{arguments:?} to have {expected}"), TIMEOUT, || {
                let object = cluster.json(arguments)?;
                ensure!(*object.pointer(pointer).unwrap_or(&Value::Null) == expected, "{object}");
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
        let events = ["-n", &web.name, "events", "--field-selector=reason=NotProtected"];
        wait_for(&events, "/items/0/type", json!("Warning"));
        let (code, findings, _) = Plugin::new(&web).run(&["diagnose"], None);
        assert!(code == 3 && findings.contains("NotProtected"), "{findings}");
        let rejection = web.apply(&member_pod("early", "none", NODES[0], &["true"], ""));
        assert!(format!("{:#}", rejection.expect_err("refused")).contains("NotProtected"));
        assert!(
            cluster.items(&["-n", OPERATOR_NAMESPACE, "getvpngroups"]).expect("listed").is_empty()
        );

        web.kubectl(&["delete", "groupmember", "other"]).expect("deleted");
        label(&db, "=protect");
        for (namespace, node) in [(&web, NODES[0]), (&db, NODES[1])] {
            namespace.apply(&application_manifest(node)).expect("applied");
        }
        let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
        watch.add_members([wait_for_single_pod(&web).1, wait_for_single_pod(&db).1]);
        wait_until_reachable(&web, &db);

        let policies = ["-n", &db.name, "networkpolicies", "-l", "app.kubernetes.io/name=getvpn"];
        for app in ["first", "second"] {
            let policy = json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "deny" },
                "spec": { "podSelector": { "matchLabels": { "app": app } } },
            });
            db.apply(&policy.to_string()).expect("applied");
            wait_for(&policies, "/items/0/spec/podSelector/matchLabels/app", json!(app));
        }
        db.kubectl(&["delete", "networkpolicy", "deny"]).expect("deleted");
        wait_for(&policies, "/items", json!([]));

        // The pods stay encrypted when the namespace label is removed, and new pods are refused.
        label(&db, "-");
        Cluster::wait_for("new pods to be refused", TIMEOUT, || {
            let created = db.kubectl(&["run", "late", "--image", TOOLS_IMAGE, "--dry-run=server"]);
            ensure!(format!("{created:?}").contains("has lost its label"), "{created:?}");
            Ok(Some(()))
        })
        .expect("refused");
        wait_until_reachable(&db, &web);
        let captured = watch.finish().expect("a complete capture");
        assert!(captured.esp > 200 && captured.plaintext == 0, "{captured:?}");

        let group = ["-n", OPERATOR_NAMESPACE, "getvpngroup", "cluster"];
        wait_for(&group, "/spec/allowedNamespaces/names", json!([db.name, web.name]));
        drop((web, db));
        wait_for(&group, "/spec/allowedNamespaces", Value::Null);
        delete_default_group(&cluster).expect("deleted");
    }
}
