use operator_core::cluster::ObjectKind;
use operator_core::member_status::CONDITION_REGISTERED;
use operator_core::objects::conditions::find_condition;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::*;
use crate::controllers::group::tests::start_controller_state;
use crate::test_support::fake_api_server::FakeApiServer;

#[tokio::test(start_paused = true)]
async fn status_names_only_the_pods_on_a_dead_node() {
    const PATH: &str = "/apis/getvpn.dev/v1alpha1/namespaces/wan/groupmembers/web";
    let server = FakeApiServer::default();
    let mut tasks = JoinSet::new();
    for (name, ready) in [("dead", "Unknown"), ("alive", "True")] {
        let status = json!({ "conditions": [{ "type": "Ready", "status": ready }] });
        let node = json!({ "metadata": { "name": name }, "status": status });
        server.put(&format!("/api/v1/nodes/{name}"), node);
        let security = json!({ "capabilities": { "add": ["NET_ADMIN"] } });
        let sidecar = json!({ "name": "getvpn", "securityContext": security });
        let pod = json!({
            "metadata": { "name": format!("web-{name}"), "namespace": "wan" },
            "spec": { "nodeName": name, "containers": [sidecar] },
            "status": { "containerStatuses": [{ "name": "getvpn", "ready": true }] },
        });
        server.put(&format!("/api/v1/namespaces/wan/pods/web-{name}"), pod);
    }
    let member = json!({
        "metadata": { "name": "web", "namespace": "wan" },
        "spec": { "groupRef": { "name": "news" }, "podSelector": {} },
    });
    let member = serde_json::from_value(server.put(PATH, member)).expect("a GroupMember");
    let state = start_controller_state(&server, &mut tasks).await;

    reconcile(Arc::new(member), state.clone(), Arc::new(Reader::new(&state.context.cache.index)))
        .await
        .expect("reconciled");

    let status = server.get(PATH).expect("a GroupMember")["status"].take();
    let status: GroupMemberStatus = serde_json::from_value(status).expect("a status");
    let registered = find_condition(&status.conditions, CONDITION_REGISTERED);
    assert_eq!(
        registered.expect("a condition").message,
        "the node is not ready, so these pods may be down: `web-dead` on node `dead`"
    );
}

/// Returns a GroupMember's migration after `status`. Its namespace has a pod without a member on
/// `plain_node`, and a sidecar on each of `member_nodes`.
async fn plan_migration(
    plain_node: &str,
    member_nodes: &[&str],
    admissions: Value,
    status: Value,
) -> Value {
    let planned = try_plan_migration(plain_node, member_nodes, admissions, status, false);
    planned.await.expect("reconciled")
}

/// If the watch `lags`, the operator has not seen the first pod.
async fn try_plan_migration(
    plain_node: &str,
    member_nodes: &[&str],
    admissions: Value,
    status: Value,
    lags: bool,
) -> Result<Value, Error> {
    const RESOURCES: &str = "/apis/getvpn.dev/v1alpha1/namespaces/wan";
    let server = FakeApiServer::default();
    let mut tasks = JoinSet::new();
    let metadata = |name: &str| json!({ "name": name, "namespace": "wan" });
    for (name, ready) in [("dead", "Unknown"), ("alive", "True")] {
        let status = json!({ "conditions": [{ "type": "Ready", "status": ready }] });
        let node = json!({ "metadata": { "name": name }, "status": status });
        server.put(&format!("/api/v1/nodes/{name}"), node);
    }
    let security = json!({ "capabilities": { "add": ["NET_ADMIN"] } });
    let sidecars = member_nodes.iter().map(|node| (*node, "getvpn"));
    for (index, (node, container)) in sidecars.chain([(plain_node, "main")]).enumerate() {
        let name = format!("web-{index}");
        let containers = json!([{ "name": container, "securityContext": security }]);
        let pod = json!({
            "metadata": metadata(&name),
            "spec": { "nodeName": node, "containers": containers },
            "status": { "phase": "Running", "podIP": format!("10.0.0.{}", index + 1) },
        });
        server.put(&format!("/api/v1/namespaces/wan/pods/{name}"), pod);
    }
    let group = json!({
        "metadata": metadata("news"),
        "spec": { "groupID": 7, "authentication": { "mode": "Certificate" }, "migration": {} },
        "status": { "admissions": admissions },
    });
    server.put(&format!("{RESOURCES}/getvpngroups/news"), group);
    let rule = json!({ "name": "pods", "action": "Permit", "between": "Members" });
    let spec = json!({ "groupRef": { "name": "news" }, "order": 1, "rules": [rule] });
    let association = json!({ "metadata": metadata("pods"), "spec": spec });
    server.put(&format!("{RESOURCES}/securityassociations/pods"), association);
    let path = format!("{RESOURCES}/groupmembers/web");
    let spec = json!({ "groupRef": { "name": "news" }, "podSelector": {} });
    let member =
        server.put(&path, json!({ "metadata": metadata("web"), "spec": spec, "status": status }));
    let member = serde_json::from_value(member).expect("a GroupMember");
    let state = start_controller_state(&server, &mut tasks).await;
    if lags {
        state
            .context
            .cache
            .index
            .update(|index| index.delete(ObjectKind::Pod, "wan", "web-0", runtime::clock::now()));
    }
    reconcile(Arc::new(member), state.clone(), Arc::new(Reader::new(&state.context.cache.index)))
        .await?;
    let status = server.get(&path).expect("a GroupMember")["status"].take();
    assert!(status["migration"].is_object(), "{status}");
    Ok(status["migration"].clone())
}

#[tokio::test(start_paused = true)]
async fn a_new_group_member_skips_its_migration_only_if_its_pods_encrypt() {
    let encrypted = json!([{ "namespace": "wan", "groupMember": "web" }]);
    for (plain_node, member_nodes, admissions, expected) in [
        ("alive", &[][..], json!([]), "InboundOnly"),
        ("dead", &[], json!([]), "InboundOnly"),
        ("alive", &["dead"], json!([]), "InboundOnly"),
        ("alive", &["dead"], encrypted, "Bidirectional"),
        ("alive", &["dead", "alive"], json!([]), "InboundOnly"),
        ("alive", &["alive"], json!(null), "Bidirectional"),
    ] {
        let case = format!("{plain_node} {member_nodes:?} {admissions}");
        let first = plan_migration(plain_node, member_nodes, admissions, Value::Null).await;
        assert_eq!(first["step"], expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_migration_waits_for_a_pod_without_a_member_on_an_unready_node() {
    let step = "InboundOnly";
    let since = "2020-01-01T00:00:00Z";
    let status = json!({ "migration": { "step": step, "from": step, "sinceTime": since } });
    let next = plan_migration("dead", &[], json!([]), status).await;
    assert!(next["waitingFor"].to_string().contains("`web-0`"), "{next}");
}

#[tokio::test(start_paused = true)]
async fn a_migration_is_not_skipped_because_the_watch_lacks_a_pod() {
    let first = try_plan_migration("alive", &[], json!([]), Value::Null, true).await;
    assert!(matches!(first, Err(Error::Transient(_))), "{first:?}");
}
