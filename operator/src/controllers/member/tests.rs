use serde_json::json;
use tokio::task::JoinSet;

use super::*;
use crate::controllers::group::tests::start_controller_state;
use crate::test_support::fake_api_server::FakeApiServer;

#[tokio::test(start_paused = true)]
async fn status_names_only_the_pods_on_a_dead_node() {
    const PATH: &str = "/apis/getvpn.dev/v1alpha1/namespaces/wan/groupmembers/web";
    let (server, mut tasks) = (FakeApiServer::default(), JoinSet::new());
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

    reconcile(Arc::new(member), state)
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
