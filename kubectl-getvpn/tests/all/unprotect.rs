//! Tests `unprotect` and `unprotect --now` against a mock cluster without an operator.

use std::collections::{BTreeMap, VecDeque};
use std::process::Command;
use std::sync::{Arc, Mutex};

use runtime::lock;
use serde_json::{Value, json};

use crate::api_server::{ApiServer, MockResponse, list, not_found};
use crate::command_line::{PLUGIN, run_to_completion};

const NAMESPACE: &str = "namespaces/shop";
const GROUP_MEMBER: &str = "groupmembers/protected";
const RELEASED: &str = "getvpn.dev/released";
const GATE: &str = crds::node_member::READINESS_GATE;

/// The objects of a cluster by `RESOURCE/NAME`, and the resources that the user may not patch.
#[derive(Default)]
struct State {
    objects: BTreeMap<String, Value>,
    forbidden: Vec<&'static str>,
    /// Patches that a controller applies to an object, one after each request for it.
    progress: BTreeMap<&'static str, VecDeque<Value>>,
}

fn merge(object: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        return object.clone_from(patch);
    };
    for (key, value) in fields {
        merge(&mut object[key], value);
        if let Some(map) = object.as_object_mut().filter(|_| value.is_null()) {
            map.remove(key);
        }
    }
}

impl State {
    fn respond(&mut self, line: &str, body: &Value) -> MockResponse {
        let mut words = line.split(' ');
        let method = words.next()?;
        let target = words.next()?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        if path == "/apis" {
            return Some((200, json!({ "groups": [] })));
        }
        let path = path.split_once("/v1")?.1.split_once('/')?.1;
        let scoped = path.strip_prefix("namespaces/").and_then(|it| it.split_once('/'));
        let (namespace, key) = scoped.map_or((None, path), |(name, key)| (Some(name), key));
        if key == "selfsubjectaccessreviews" {
            let resource = body["spec"]["resourceAttributes"]["resource"].as_str()?;
            let mut review = body.clone();
            review["status"] = json!({ "allowed": !self.forbidden.contains(&resource) });
            return Some((201, review));
        }
        if key.ends_with("/status") && self.forbidden.contains(&"pods/status") {
            let status = json!({ "kind": "Status", "status": "Failure", "code": 403 });
            return Some((403, status));
        }
        if !key.contains('/') {
            let selector = query.split_once("labelSelector=").map(|it| it.1);
            let selector = selector.map(|it| it.replace("%2F", "/").replace("%3D", "="));
            let matches = |object: &Value| {
                let metadata = &object["metadata"];
                let has_label = |selector: &String| match selector.split_once('=') {
                    Some((label, value)) => metadata["labels"][label] == value,
                    None => metadata["labels"][selector].is_string(),
                };
                selector.as_ref().is_none_or(has_label)
                    && namespace.is_none_or(|it| metadata["namespace"] == it)
            };
            let found = self.objects.iter().filter(|(it, _)| it.starts_with(key));
            let found = found.map(|(_, it)| it.clone()).filter(matches);
            return list(&found.collect::<Vec<_>>());
        }
        let key = key.trim_end_matches("/status");
        let Some(object) = self.objects.get_mut(key) else {
            return not_found();
        };
        if query.contains("dryRun") || body["dryRun"].is_array() {
            return Some((200, object.clone()));
        }
        match method {
            "DELETE" => return Some((200, self.objects.remove(key)?)),
            "PATCH" => merge(object, body),
            _ => {}
        }
        let response = object.clone();
        if let Some(patch) = self.progress.get_mut(key).and_then(VecDeque::pop_front) {
            merge(object, &patch);
        }
        Some((200, response))
    }
}

/// A cluster with the nodes `up` and `down`. The namespaces `shop` and `data` share a group.
struct MockCluster {
    state: Arc<Mutex<State>>,
    server: ApiServer,
}

impl MockCluster {
    fn new() -> Self {
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let server =
            ApiServer::start_with_bodies(move |line, body| lock(&shared).respond(line, body));
        let cluster = Self { state, server };
        let labels = json!({ "getvpn.dev/injection": "enabled" });
        cluster.set(NAMESPACE, json!({ "metadata": { "labels": labels } }));
        for (node, status) in [("up", "True"), ("down", "Unknown")] {
            let conditions = json!([{ "type": "Ready", "status": status }]);
            let object = json!({ "status": { "conditions": conditions } });
            cluster.set(&format!("nodes/{node}"), object);
        }
        for (key, namespace) in [(GROUP_MEMBER, "shop"), ("groupmembers/other", "data")] {
            let labels = json!({ "app.kubernetes.io/created-by": "getvpn-protect" });
            let migration = json!({ "step": "Bidirectional", "sinceTime": "2026-01-01T00:00:00Z" });
            let member = json!({
                "metadata": { "namespace": namespace, "labels": labels, "generation": 2 },
                "spec": { "groupRef": { "namespace": "keys", "name": "all" }, "podSelector": { "matchLabels": { "app": "web" } } },
                "status": { "observedGeneration": 1, "migration": migration },
            });
            cluster.set(key, member);
        }
        cluster
    }

    /// Creates an object, or merges `patch` into it.
    fn set(&self, key: &str, patch: Value) {
        let name = key.split_once('/').expect("RESOURCE/NAME").1;
        let new = json!({ "metadata": { "namespace": "shop", "name": name, "uid": name } });
        let mut state = lock(&self.state);
        merge(state.objects.entry(key.to_owned()).or_insert(new), &patch);
    }

    fn get(&self, key: &str) -> Value {
        let state = lock(&self.state);
        state.objects.get(key).cloned().unwrap_or_default()
    }

    fn add_node_pod(&self, name: &str, node: &str) {
        let pod = json!({
            "metadata": {
                "labels": { "getvpn.dev/role": "member", "member.getvpn.dev/protected": "" },
                "annotations": { "getvpn.dev/node-member": "{}", "getvpn.dev/injected": "{}" },
            },
            "spec": { "nodeName": node, "containers": [], "readinessGates": [{ "conditionType": GATE }] },
            "status": { "podIP": "10.0.0.1", "conditions": [{ "type": GATE, "status": "False" }] },
        });
        self.set(&format!("pods/{name}"), pod);
    }

    fn add_sidecar_pod(&self, name: &str, node: &str) {
        let context = json!({ "capabilities": { "add": ["NET_ADMIN"] } });
        let containers = json!([{ "name": "getvpn", "securityContext": context }]);
        let spec = json!({ "nodeName": node, "containers": containers });
        self.set(&format!("pods/{name}"), json!({ "spec": spec }));
    }

    fn mark_released(&self) {
        let labels = json!({ RELEASED: "7", "getvpn.dev/injection": "disabled" });
        self.set(NAMESPACE, json!({ "metadata": { "labels": labels } }));
    }

    /// Adds the Event of a node agent.
    fn confirm(&self, uid: &str, release: &str) {
        let metadata = json!({ "labels": { RELEASED: release } });
        let event =
            json!({ "metadata": metadata, "reason": "Released", "involvedObject": { "uid": uid } });
        self.set(&format!("events/{uid}"), event);
    }

    /// Gives the GroupMember a current status with one condition.
    fn set_condition(&self, kind: &str, status: &str, reason: &str) {
        let condition = json!({
            "type": kind, "status": status, "reason": reason, "message": "the cause",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        let status = json!({ "observedGeneration": 2, "conditions": [condition] });
        self.set(GROUP_MEMBER, json!({ "status": status }));
    }

    /// Runs a command for `shop`. Checks its exit code, and that its output contains all `parts`.
    #[track_caller]
    fn run(&self, command: &str, expected_code: i32, parts: &[&str]) -> String {
        let mut plugin = Command::new(PLUGIN);
        plugin.args(command.split(' '));
        plugin.args((!command.contains("namespace")).then_some("namespace")).arg("shop");
        plugin.args((!command.contains("--timeout")).then_some("--timeout=1s"));
        let (code, output, error) =
            run_to_completion(plugin.env("KUBECONFIG", self.server.kubeconfig("")));
        let text = output + &error;
        assert_eq!(code, expected_code, "{text}");
        for part in parts {
            assert!(text.contains(part), "no {part:?} in {text}");
        }
        text
    }

    fn is_member(&self, pod: &str) -> bool {
        self.get(&format!("pods/{pod}"))["metadata"]["annotations"]["getvpn.dev/node-member"]
            .is_string()
    }
}

#[test]
fn unprotect_does_not_cut_pods_off_from_a_namespace_that_refuses_outsiders() {
    const SERVER: &str = "groupmembers/other";
    let start = |member, workload, direction, peer, treatment| {
        let cluster = MockCluster::new();
        let time = "2026-01-01T00:00:00Z";
        let edge = json!({
            "workload": workload, "direction": direction, "peerKind": "Workload", "peer": peer,
            "protocolNumber": 6, "port": 5432, "treatment": treatment, "bytes": 1,
        });
        let traffic = json!({ "sinceTime": time, "updateTime": time, "reporting": 1, "silent": 0, "edges": [edge] });
        cluster.set(member, json!({ "status": { "traffic": traffic } }));
        cluster.set(SERVER, json!({ "spec": { "outsiders": "Deny" } }));
        cluster.set(GROUP_MEMBER, json!({ "status": { "migration": null } }));
        cluster
    };
    let warning = ["will refuse connections from the unprotected pods in: data"];

    for cluster in [
        start(GROUP_MEMBER, "web", "Outbound", "data/db", "Encrypted"),
        start(SERVER, "db", "Inbound", "shop/web", "Migrating"),
    ] {
        let before = lock(&cluster.state).objects.clone();
        cluster.run("unprotect", 2, &["shop/web to data/db", "Nothing was changed"]);
        assert_eq!(lock(&cluster.state).objects, before);
        cluster.run("unprotect --force", 0, &warning);
    }
    for cluster in [
        start(SERVER, "db", "Outbound", "shop/web", "Encrypted"),
        start(SERVER, "db", "Inbound", "shop/web", "Exception"),
        start(SERVER, "db", "Inbound", "shopping/web", "Encrypted"),
    ] {
        cluster.run("unprotect", 0, &warning);
    }
}

#[test]
fn release_changes_nothing_without_the_permissions_of_unprotect() {
    for resource in ["namespaces", "pods", "groupmembers", "statefulsets"] {
        let cluster = MockCluster::new();
        cluster.add_sidecar_pod("web", "up");
        let owner = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "uid": "1", "controller": true });
        cluster.set("pods/web", json!({ "metadata": { "ownerReferences": [owner] } }));
        lock(&cluster.state).forbidden.push(resource);
        let before = lock(&cluster.state).objects.clone();
        cluster.run("unprotect --now", 2, &[&format!("patch {resource} in")]);
        assert_eq!(lock(&cluster.state).objects, before);
    }
}

#[test]
fn release_succeeds_only_after_the_agents_of_ready_nodes_confirm_it() {
    let cluster = MockCluster::new();
    cluster.add_node_pod("web", "up");
    cluster.add_node_pod("db", "down");
    cluster.confirm("web", "an-earlier-release");
    let parts = [
        "other namespaces (data) is dropped",
        "timed out: not confirmed: `web` on node `up`",
        "not ready: `db` on node `down`",
    ];
    let text = cluster.run("unprotect --now", 3, &parts);
    assert!(!text.contains("are released,"), "{text}");
    assert!(cluster.is_member("web") && !cluster.is_member("db"));
    let labels = cluster.get(NAMESPACE)["metadata"]["labels"].take();
    assert_eq!(labels["getvpn.dev/injection"], "disabled");

    cluster.confirm("web", labels[RELEASED].as_str().expect("a release"));
    let parts = ["are released,", "kubectl getvpn unprotect namespace shop"];
    cluster.run("unprotect --now", 0, &parts);
    for pod in ["pods/web", "pods/db"].map(|it| cluster.get(it)) {
        let expected = [
            json!({ "getvpn.dev/inject": "disabled" }),
            json!({ "getvpn.dev/opted-out-by": "unprotect" }),
        ];
        let metadata = ["labels", "annotations"].map(|it| pod["metadata"][it].clone());
        assert_eq!(metadata, expected);
        assert_eq!(pod["status"]["conditions"][0]["status"], "True");
    }
}

#[test]
fn release_skips_unprotected_namespaces_and_names_hosts() {
    let cluster = MockCluster::new();
    cluster.set("namespaces/plain", json!({}));
    let token = json!({ "sha256": "", "expiryTime": "2026-01-01T00:00:00Z" });
    let host = json!({ "addresses": ["192.0.2.40/32"], "podNetworks": [], "token": token });
    let spec = json!({ "podSelector": null, "host": host });
    cluster.set("groupmembers/other", json!({ "spec": spec }));
    let parts = ["`plain` has no member pods", "Releasing shop:", "hosts (other) is dropped"];
    let text = cluster.run("unprotect --now namespace plain", 0, &parts);
    assert!(!text.contains("other namespaces"), "{text}");
    assert!(cluster.get("namespaces/plain")["metadata"]["labels"].is_null());

    cluster.set(NAMESPACE, json!({ "metadata": { "labels": null } }));
    lock(&cluster.state).objects.remove(GROUP_MEMBER);
    cluster.run("unprotect --now", 2, &["nothing to release"]);
}

#[test]
fn release_works_without_a_group_member_and_names_pods_that_stay_unready() {
    let cluster = MockCluster::new();
    lock(&cluster.state).objects.remove(GROUP_MEMBER);
    lock(&cluster.state).forbidden.push("pods/status");
    cluster.mark_released();
    cluster.add_node_pod("web", "up");
    cluster.confirm("web", "7");
    cluster.run("unprotect --now", 0, &["`pods/status`: `web`"]);
    assert!(!cluster.is_member("web"));
}

#[test]
fn release_restarts_the_workload_of_a_sidecar_that_fails_and_names_bare_pods() {
    let cluster = MockCluster::new();
    cluster.set("statefulsets/db", json!({}));
    for (name, node) in [("db-0", "up"), ("bare", "up"), ("lost", "down")] {
        cluster.add_sidecar_pod(name, node);
    }
    let owner = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "db", "controller": true });
    let metadata = json!({ "ownerReferences": [owner] });
    cluster.set("pods/db-0", json!({ "metadata": metadata }));
    let parts = [
        "not replaced yet: `db-0`",
        "no workload restarts them: `bare` on node `up`.",
        "not ready: `lost`",
    ];
    let text = cluster.run("unprotect --now", 3, &parts);
    assert_eq!(text.matches("StatefulSet shop/db: restarted").count(), 1);
    assert!(cluster.get("statefulsets/db")["spec"]["template"].is_object());
    for (gone, code) in [("pods/db-0", 3), ("pods/bare", 0)] {
        lock(&cluster.state).objects.remove(gone);
        cluster.run("unprotect --now", code, &[]);
    }
}

#[test]
fn stateful_sets_restart_first_and_one_at_a_time() {
    let cluster = MockCluster::new();
    cluster.set_condition("Migrated", "True", "Complete");
    let rolled_out = json!({
        "metadata": { "generation": 2 },
        "spec": { "replicas": 1 },
        "status": { "observedGeneration": 2, "updatedReplicas": 1, "readyReplicas": 1 },
    });
    for (kind, name) in
        [("DaemonSet", "logs"), ("StatefulSet", "primary"), ("StatefulSet", "standby")]
    {
        cluster.set(&format!("{}s/{name}", kind.to_lowercase()), rolled_out.clone());
        cluster.add_sidecar_pod(name, "down");
        let owner = json!({ "apiVersion": "apps/v1", "kind": kind, "name": name, "uid": name, "controller": true });
        cluster.set(&format!("pods/{name}"), json!({ "metadata": { "ownerReferences": [owner] } }));
    }
    let steps = [
        json!({}),
        json!({ "metadata": { "generation": 3 } }),
        json!({ "status": { "observedGeneration": 3, "updatedReplicas": 0 } }),
        json!({ "status": { "updatedReplicas": 1, "readyReplicas": 0 } }),
        json!({ "status": { "readyReplicas": 1 } }),
    ];
    lock(&cluster.state).progress.insert("statefulsets/primary", steps.into());
    cluster.run("unprotect --timeout=10m", 0, &[]);
    let lines = cluster.server.requests.try_iter().map(|it| it.line);
    let names = lines.filter_map(|line| {
        let path = line.split_once(" /apis/apps/v1/namespaces/shop/")?.1;
        Some(path.split(['/', '?', ' ']).nth(1)?.to_owned())
    });
    let mut names: Vec<_> = names.collect();
    // The last of these requests finds the rollout complete.
    assert_eq!(names.iter().filter(|it| *it == "primary").count(), 6);
    names.dedup();
    assert_eq!(names, ["primary", "standby", "logs"]);
}

#[test]
fn unprotect_reports_a_missing_operator() {
    let text = MockCluster::new().run("unprotect", 3, &["no operator", "namespace shop --now"]);
    assert!(!text.contains("The operator continues"), "{text}");
}

#[test]
fn unprotect_waits_neither_for_a_deleted_group_nor_for_sidecars_on_dead_nodes() {
    let cluster = MockCluster::new();
    cluster.add_sidecar_pod("lost", "down");
    cluster.set_condition("Stalled", "True", "InvalidReference");
    cluster.run("unprotect", 0, &["skipped, so", "`lost` on node `down`"]);
    assert_eq!(cluster.get(GROUP_MEMBER), Value::Null);
}

#[test]
fn release_lasts_until_unprotect_has_finished() {
    let cluster = MockCluster::new();
    cluster.mark_released();
    cluster.run("unprotect", 3, &["stays released"]);
    let operator = json!({ "metadata": { "namespace": "getvpn-system" } });
    cluster.set("deployments/getvpn-operator", operator);
    cluster.set("namespaces/getvpn-system", json!({}));
    cluster.run("protect", 2, &["run `kubectl getvpn unprotect namespace shop`"]);
    cluster.set_condition("Migrated", "True", "Complete");
    cluster.run("unprotect", 0, &[]);
    let last = cluster
        .server
        .requests
        .try_iter()
        .filter(|request| !request.line.starts_with("GET"))
        .last()
        .expect("a write");
    assert!(last.line.starts_with("PATCH /api/v1/namespaces/shop?"));
    assert_eq!(cluster.get(NAMESPACE)["metadata"]["labels"], json!({}));
    assert_eq!(cluster.get(GROUP_MEMBER), Value::Null);
}

#[test]
fn finishing_a_release_keeps_the_users_group_members_from_taking_the_pods_back() {
    let cluster = MockCluster::new();
    cluster.set(GROUP_MEMBER, json!({ "metadata": { "labels": null } }));
    cluster.mark_released();
    cluster.run("unprotect", 3, &["waiting for the operator"]);
    cluster.set_condition("InjectionAllowed", "False", "Released");
    cluster.run("unprotect", 0, &["Your GroupMembers remain"]);
    let labels = cluster.get(NAMESPACE)["metadata"]["labels"].take();
    assert_eq!(labels, json!({ "getvpn.dev/injection": "disabled" }));
    assert!(cluster.get(GROUP_MEMBER).is_object());
}

#[test]
fn a_closed_output_is_no_success_of_a_command_that_had_more_to_do() {
    let cluster = MockCluster::new();
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut plugin = Command::new(PLUGIN);
    plugin.args(["unprotect", "namespace", "shop", "--now"]).stdout(writer);
    let output = plugin.env("KUBECONFIG", cluster.server.kubeconfig("")).output();
    assert_eq!(output.expect("it runs").status.code(), Some(1));
}

#[test]
fn uninstall_names_what_it_cannot_unprotect_and_changes_nothing() {
    let cluster = MockCluster::new();
    let link = json!({ "name": "east", "networks": ["10.245.0.0/16"], "addresses": ["192.0.2.1:1"], "caBundle": "" });
    cluster.set("getvpngroups/all", json!({ "spec": { "groupID": 7, "links": [link] } }));
    let token = json!({ "sha256": "", "expiryTime": "2026-01-01T00:00:00Z" });
    let host =
        json!({ "addresses": ["192.0.2.7/32"], "podNetworks": ["10.244.0.0/16"], "token": token });
    cluster
        .set("groupmembers/db", json!({ "spec": { "groupRef": { "name": "all" }, "host": host } }));
    cluster.add_node_pod("web", "up");
    let assert_refused = |parts: &[&str]| {
        let before = lock(&cluster.state).objects.clone();
        let mut plugin = Command::new(PLUGIN);
        plugin.args(["uninstall", "--yes"]);
        let (code, _, error) =
            run_to_completion(plugin.env("KUBECONFIG", cluster.server.kubeconfig("")));
        assert!(code == 2 && parts.iter().all(|part| error.contains(part)), "{error}");
        assert_eq!(lock(&cluster.state).objects, before);
    };
    assert_refused(&["link remove", "member remove db -n shop", "unprotect namespace shop --now"]);
    cluster.mark_released();
    assert_refused(&["no node agent has released shop/web"]);
}
