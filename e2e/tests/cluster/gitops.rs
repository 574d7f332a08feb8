//! Applies what `protect --dry-run` prints, again and again, as Argo CD and Flux do.

use e2e::cluster::{
    Cluster, Namespace, OPERATOR_NAMESPACE, delete_default_group, delete_test_namespaces,
};
use serde_json::{Value, json};

use crate::command_line::Plugin;
use crate::load::Load;
use crate::shared_group::{EchoPod, TIMEOUT, wait_for_condition};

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
