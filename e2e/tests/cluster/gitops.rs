//! Applies what `protect --dry-run` prints, again and again, as Argo CD and Flux do.

mod history;

use e2e::cluster::{
    Cluster, Namespace, OPERATOR_NAMESPACE, delete_default_group, delete_test_namespaces,
    group_manifest, member_pod,
};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;
use crate::load::Load;
use crate::shared_group::{EchoPod, SharedGroup, TIMEOUT, pod_manifest, wait_for_condition};
use crate::uninstallation::helm;

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/gitops/protected");

fn dry_run(namespace: &Namespace<'_>, flag: &str) -> String {
    Plugin::new(namespace).run_until_ok(&[
        "protect",
        "namespace",
        &namespace.name,
        "--dry-run",
        flag,
    ])
}

/// Applies `files`, and returns what the objects' owners can change.
fn apply(cluster: &Cluster, files: &str) -> Vec<Value> {
    let arguments = ["apply", "--server-side", "--force-conflicts", "-f", "-", "-o", "json"];
    let applied = cluster.kubectl_with_input(&arguments, files).expect("applied");
    let applied: Value = serde_json::from_str(&applied).expect("JSON");
    let items = applied["items"].as_array().expect("items").iter();
    items
        .map(|it| json!([it["metadata"]["generation"], it["metadata"]["labels"], it["spec"]]))
        .collect()
}

fn clean_up(cluster: &Cluster) {
    delete_test_namespaces(cluster).and_then(|()| delete_default_group(cluster)).expect("deleted");
}

fn start_load(client: &EchoPod, server: &EchoPod) -> Load {
    let mut load = Load::default();
    load.add_persistent_client(&client.network, server.server(), false);
    load.add_reconnecting_client(&client.network, server.server());
    load
}

fn count_members(namespace: &Namespace<'_>) -> usize {
    let members = namespace.kubectl(&["get", "pods", "-l", "getvpn.dev/role=member", "-o", "name"]);
    members.expect("listed").lines().count()
}

/// Waits for `Ready`, which must not come before all `pods` encrypt.
fn wait_until_protected(namespace: &Namespace<'_>, pods: usize) {
    wait_for_condition(namespace, "groupmember/protected", "Ready", "healthy");
    let status = &namespace.json(&["groupmember/protected"]).expect("a GroupMember")["status"];
    assert_eq!(status["pods"]["summary"], format!("{pods}/{pods}"));
    assert_eq!(status["migration"]["step"], "Bidirectional");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn committed_files_protect_a_namespace_and_never_drift() {
        let cluster = Cluster::connect().expect("a cluster");
        clean_up(&cluster);
        let [first, second] = ["e2e-git-first", "e2e-git-second"]
            .map(|it| Namespace::new(&cluster, it).expect("a namespace"));
        let label = |namespace: &Namespace<'_>, label: &str| {
            cluster
                .kubectl(&["label", "--overwrite", "namespace", &namespace.name, label])
                .expect("labelled");
        };
        label(&first, "getvpn.dev/injection-");
        let [client, server] = EchoPod::start([(&first, "client", 0), (&second, "server", 1)]);
        let load = start_load(&client, &server);
        let is_encrypted = |namespace: &Namespace<'_>| {
            wait_for_condition(
                namespace,
                "groupmember/protected",
                "Migrated",
                "members are at Bidirectional",
            );
            wait_for_condition(namespace, "groupmember/protected", "Registered", "AllRegistered");
        };

        let files = dry_run(&first, "--hold-seconds=1");
        let committed = apply(&cluster, &files);
        // The operator would add a labelled namespace to a group of its own.
        label(&second, "getvpn.dev/injection=protect");
        Cluster::wait_for("the operator to refuse", TIMEOUT, || {
            assert_eq!(apply(&cluster, &files), committed);
            let events = second.kubectl(&["get", "events"])?;
            let member = first.json(&["groupmember/protected"])?;
            let is_complete = member["status"]["migration"]["step"] == "Bidirectional";
            Ok((is_complete && events.contains("does not allow namespace")).then_some(()))
        })
        .expect("an Event");
        is_encrypted(&first);
        load.check("the first namespace");

        let files = dry_run(&second, "--output=yaml");
        let committed = apply(&cluster, &files);
        is_encrypted(&second);
        is_encrypted(&first);
        for round in 0..5 {
            assert_eq!(apply(&cluster, &files), committed);
            load.check(&format!("round {round}"));
        }
        drop((load, first, second));
        clean_up(&cluster);
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn files_are_applied_and_reverted_in_any_order_without_loss() {
        let cluster = Cluster::connect().expect("a cluster");
        clean_up(&cluster);
        let namespace = Namespace::new(&cluster, "e2e-git-revert").expect("a namespace");
        let [client, server] =
            EchoPod::start([(&namespace, "client", 0), (&namespace, "server", 1)]);
        let load = start_load(&client, &server);
        let printed = dry_run(&namespace, "--hold-seconds=1");
        let printed: Vec<Value> = serde_saphyr::from_multiple(&printed).expect("YAML");
        let to_list = |items: &[Value]| {
            json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string()
        };
        let (marker, resources) = printed.split_at(1);
        let resources = to_list(resources);
        let revert = |flag: &str| {
            let selector = "--selector=app.kubernetes.io/created-by";
            let arguments = ["delete", "--timeout=200s", flag, selector, "-f", "-"];
            cluster.kubectl_with_input(&arguments, &to_list(&printed)).expect("deleted");
            assert_eq!(count_members(&namespace), 0);
        };

        // A pod that comes before its GroupMember waits for it.
        cluster
            .kubectl_with_input(
                &["apply", "--server-side", "--force-conflicts", "-f", "-"],
                &marker[0].to_string(),
            )
            .expect("applied");
        let early = pod_manifest("early", NODES[0], "sleep 86400");
        namespace.apply(&early.to_string()).expect("admitted");
        assert_eq!(count_members(&namespace), 1);
        apply(&cluster, &resources);
        wait_until_protected(&namespace, 3);
        load.check("applied");

        revert("--cascade=foreground");
        load.check("reverted");
        let events = namespace.kubectl(&["get", "events"]).expect("listed");
        assert!(events.contains("EncryptionStopping"), "{events}");
        EchoPod::start([(&namespace, "late", 1)]);
        assert_eq!(count_members(&namespace), 0);

        apply(&cluster, &resources);
        wait_until_protected(&namespace, 4);
        load.check("applied again");
        revert("--cascade=background");
        load.check("reverted again");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn no_history_of_commits_sends_plaintext_in_a_namespace_that_stays() {
        let cluster = Cluster::connect().expect("a cluster");
        let seed = std::env::var("GETVPN_SEED").map_or(1, |seed| seed.parse().expect("a number"));
        history::run(&cluster, seed);
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn one_helm_release_is_installed_and_uninstalled_without_loss() {
        let cluster = Cluster::connect().expect("a cluster");
        clean_up(&cluster);
        let namespace = Namespace::new(&cluster, "e2e-git-helm").expect("a namespace");
        let [client, server] =
            EchoPod::start([(&namespace, "client", 0), (&namespace, "server", 1)]);
        let load = start_load(&client, &server);
        let mut pod = pod_manifest("released", NODES[0], "sleep 86400");
        pod["metadata"]["namespace"] = json!(namespace.name);
        let chart = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(chart.path().join("templates")).expect("created");
        for (file, text) in [
            ("Chart.yaml", "{ apiVersion: v2, name: shop, version: 1.0.0 }".to_owned()),
            ("templates/pod.yaml", pod.to_string()),
            ("templates/protect.yaml", dry_run(&namespace, "--hold-seconds=1")),
        ] {
            std::fs::write(chart.path().join(file), text).expect("written");
        }

        let chart = chart.path().display().to_string();
        // Test namespaces have a `managed-by` label of their own.
        helm(&cluster, &["install", "shop", &chart, "--take-ownership", "--force-conflicts"])
            .expect("installed");
        // Helm has created the pod before the GroupMember.
        let pod = namespace.json(&["pod", "released"]).expect("a pod");
        assert!(pod["spec"]["readinessGates"].is_array(), "{pod}");
        wait_until_protected(&namespace, 3);
        load.check("installed");

        helm(&cluster, &["uninstall", "shop", "--wait", "--timeout=200s"]).expect("uninstalled");
        assert_eq!(count_members(&namespace), 0);
        let groups = cluster.kubectl(&["get", "getvpngroups", "-A", "-o", "name"]);
        assert_eq!(groups.expect("listed"), "");
        load.check("uninstalled");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn unprotect_removes_pods_that_were_left_behind() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "e2e-git-left").expect("a namespace");
        let [client, server] =
            EchoPod::start([(&namespace, "client", 0), (&namespace, "server", 1)]);
        let group = SharedGroup::new(&cluster, "e2e-git-left-keys", &[&namespace]);
        group.expect("protect", &[&namespace], &[], (0, ""));
        let load = start_load(&client, &server);

        let withdraw = r#"{ "spec": { "allowedNamespaces": { "names": ["other"] } } }"#;
        let patch = [
            "patch",
            "getvpngroup/g",
            "--type=merge",
            "--dry-run=server",
            "--warnings-as-errors",
            "-p",
            withdraw,
        ];
        let warning = group.home.kubectl(&patch).expect_err("a warning");
        assert!(format!("{warning:#}").contains("evicted at once"), "{warning:#}");

        let keep = r#"{ "metadata": { "finalizers": null }, "spec": { "onDeletion": null } }"#;
        namespace
            .kubectl(&["patch", "groupmember/protected", "--type=merge", "-p", keep])
            .expect("patched");
        namespace.kubectl(&["delete", "groupmember/protected"]).expect("deleted");
        assert_eq!(count_members(&namespace), 2);
        load.check("left behind");
        group.expect("unprotect", &[&namespace], &[], (0, ""));
        assert_eq!(count_members(&namespace), 0);
        load.check("unprotected");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn unprotect_works_for_hand_written_resources() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "e2e-git-by-hand").expect("a namespace");
        let objects = group_manifest("own", 1) + "  placement: Node\n";
        namespace.apply(&objects).expect("applied");
        let rules = json!({ "spec": { "rules": [{ "name": "pods", "action": "Permit", "between": "Members" }] } });
        namespace
            .kubectl(&[
                "patch",
                "securityassociation",
                "pods",
                "--type=merge",
                "-p",
                &rules.to_string(),
            ])
            .expect("patched");
        for (name, node) in [("client", NODES[0]), ("server", NODES[1])] {
            let pod = member_pod(name, "own", node, &["sleep", "86400"], "");
            namespace.apply(&pod).expect("applied");
        }
        let [client, server] = ["client", "server"].map(|name| EchoPod::attach(&namespace, name));
        let load = start_load(&client, &server);

        Plugin::new(&namespace).run_until_ok(&["unprotect", "namespace", &namespace.name]);
        load.check("unprotected");
        assert_eq!(count_members(&namespace), 0);
        wait_for_condition(&namespace, "groupmember/own", "Leaving", "Left");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn the_example_is_what_the_command_prints() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "payments").expect("a namespace");
        cluster.kubectl(&["apply", "--dry-run=server", "-k", EXAMPLE]).expect("a valid example");
        let printed = dry_run(&namespace, &format!("--group={OPERATOR_NAMESPACE}/apps"));
        let mut printed = json!(serde_saphyr::from_multiple::<Value>(&printed).expect("YAML"));
        let example =
            std::fs::read_to_string(format!("{EXAMPLE}/protect.yaml")).expect("the example");
        let example: Vec<Value> = serde_saphyr::from_multiple(&example).expect("YAML");
        for pointer in ["/0/metadata/labels", "/1/spec/groupID"] {
            *printed.pointer_mut(pointer).expect(pointer) =
                json!(example).pointer(pointer).expect(pointer).clone();
        }
        assert_eq!(printed, json!(example));
    }
}
