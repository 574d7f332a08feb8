//! Applies what `protect --dry-run` prints, again and again, as Argo CD and Flux do.

use e2e::cluster::{
    Cluster, Namespace, OPERATOR_NAMESPACE, delete_default_group, delete_test_namespaces,
    group_manifest, member_pod,
};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;
use crate::load::Load;
use crate::shared_group::{EchoPod, TIMEOUT, pod_manifest, wait_for_condition};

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
    let arguments = [
        "apply",
        "--server-side",
        "--force-conflicts",
        "-f",
        "-",
        "-o",
        "json",
    ];
    let applied = cluster
        .kubectl_with_input(&arguments, files)
        .expect("applied");
    let applied: Value = serde_json::from_str(&applied).expect("JSON");
    let items = applied["items"].as_array().expect("items").iter();
    items
        .map(|it| {
            json!([
                it["metadata"]["generation"],
                it["metadata"]["labels"],
                it["spec"]
            ])
        })
        .collect()
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn committed_files_protect_a_namespace_and_never_drift() {
        let cluster = Cluster::connect().expect("a cluster");
        delete_test_namespaces(&cluster)
            .and_then(|()| delete_default_group(&cluster))
            .expect("deleted");
        let [first, second] = ["e2e-git-first", "e2e-git-second"]
            .map(|it| Namespace::new(&cluster, it).expect("a namespace"));
        let label = |namespace: &Namespace<'_>, label: &str| {
            cluster
                .kubectl(&["label", "--overwrite", "namespace", &namespace.name, label])
                .expect("labelled");
        };
        label(&first, "getvpn.dev/injection-");
        let [client, server] = EchoPod::start([(&first, "client", 0), (&second, "server", 1)]);
        let mut load = Load::default();
        load.add_persistent_client(&client.network, server.server(), false);
        load.add_reconnecting_client(&client.network, server.server());
        let is_encrypted = |namespace: &Namespace<'_>| {
            wait_for_condition(
                namespace,
                "groupmember/protected",
                "Migrated",
                "members are at Bidirectional",
            );
            wait_for_condition(
                namespace,
                "groupmember/protected",
                "Registered",
                "AllRegistered",
            );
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
        delete_test_namespaces(&cluster)
            .and_then(|()| delete_default_group(&cluster))
            .expect("deleted");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn files_are_applied_and_reverted_in_any_order_without_loss() {
        let cluster = Cluster::connect().expect("a cluster");
        delete_test_namespaces(&cluster)
            .and_then(|()| delete_default_group(&cluster))
            .expect("deleted");
        let namespace = Namespace::new(&cluster, "e2e-git-revert").expect("a namespace");
        let [client, server] =
            EchoPod::start([(&namespace, "client", 0), (&namespace, "server", 1)]);
        let mut load = Load::default();
        load.add_persistent_client(&client.network, server.server(), false);
        load.add_reconnecting_client(&client.network, server.server());
        let printed = dry_run(&namespace, "--hold-seconds=1");
        let printed: Value = serde_saphyr::from_str(&printed).expect("YAML");
        let to_list = |items: &[Value]| {
            json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string()
        };
        let (marker, resources) = printed["items"].as_array().expect("items").split_at(1);
        let resources = to_list(resources);
        let count_members = || {
            let members =
                namespace.kubectl(&["get", "pods", "-l", "getvpn.dev/role=member", "-o", "name"]);
            members.expect("listed").lines().count()
        };
        let revert = |flag: &str| {
            let arguments = ["delete", "--timeout=200s", flag, "-f", "-"];
            cluster
                .kubectl_with_input(&arguments, &resources)
                .expect("deleted");
            assert_eq!(count_members(), 0);
        };
        let is_protected = |members: usize| {
            wait_for_condition(&namespace, "groupmember/protected", "Ready", "healthy");
            let status = &namespace
                .json(&["groupmember/protected"])
                .expect("a GroupMember")["status"];
            assert_eq!(status["pods"]["summary"], format!("{members}/{members}"));
            assert_eq!(status["migration"]["step"], "Bidirectional");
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
        assert_eq!(count_members(), 1);
        apply(&cluster, &resources);
        is_protected(3);
        load.check("applied");

        revert("--cascade=foreground");
        load.check("reverted");
        let events = namespace.kubectl(&["get", "events"]).expect("listed");
        assert!(events.contains("EncryptionStopping"), "{events}");
        EchoPod::start([(&namespace, "late", 1)]);
        assert_eq!(count_members(), 0);

        apply(&cluster, &resources);
        is_protected(4);
        load.check("applied again");
        revert("--cascade=background");
        load.check("reverted again");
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
        let mut load = Load::default();
        load.add_persistent_client(&client.network, server.server(), false);
        load.add_reconnecting_client(&client.network, server.server());

        Plugin::new(&namespace).run_until_ok(&["unprotect", "namespace", &namespace.name]);
        load.check("unprotected");
        let members =
            namespace.kubectl(&["get", "pods", "-l", "getvpn.dev/role=member", "-o", "name"]);
        assert_eq!(members.expect("listed"), "");
        wait_for_condition(&namespace, "groupmember/own", "Leaving", "Left");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn the_example_is_what_the_command_prints() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "payments").expect("a namespace");
        cluster
            .kubectl(&["apply", "--dry-run=server", "-k", EXAMPLE])
            .expect("a valid example");
        let printed = dry_run(&namespace, &format!("--group={OPERATOR_NAMESPACE}/apps"));
        let mut printed = serde_saphyr::from_str::<Value>(&printed).expect("YAML")["items"].take();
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
