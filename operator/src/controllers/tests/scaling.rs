//! Tests that the number of API requests grows at most linearly with the number of objects, and
//! does not grow while nothing changes.

use std::sync::Arc;

use crds::v1alpha1::GroupMember;
use kube::ResourceExt;
use serde_json::json;
use tokio::task::JoinSet;

use crate::cache::shared_index::Reader;
use crate::controllers::shared_state::ControllerState;
use crate::controllers::{group, member};
use crate::test_support::fake_api_server::FakeApiServer;

const PODS: &str = "/api/v1/namespaces/wan/pods";

/// Reconciles every GroupMember once, as after a change to their group. Returns the number of pod
/// list requests and the number of writes.
async fn reconcile_all_members(
    server: &FakeApiServer,
    state: &Arc<ControllerState>,
    count: usize,
) -> (usize, usize) {
    server.take_requests();
    for number in 0..count {
        let path = member_path(number);
        let object = server.get(&path).expect("a GroupMember");
        let object: GroupMember = serde_json::from_value(object).expect("a GroupMember");
        member::reconcile(
            Arc::new(object),
            state.clone(),
            Arc::new(Reader::new(&state.context.cache.index)),
        )
        .await
        .expect("reconcile succeeds");
    }
    let requests = server.take_requests();
    let count_requests = |start: &str| {
        let mut requests = requests.iter();
        requests.by_ref().filter(|it| it.starts_with(start)).count()
    };
    let list_requests = count_requests(&format!("GET {PODS}"));
    (list_requests, count_requests("PATCH"))
}

fn member_path(number: usize) -> String {
    format!("/apis/getvpn.dev/v1alpha1/namespaces/wan/groupmembers/m-{number}")
}

#[tokio::test(start_paused = true)]
async fn members_list_no_pods_and_write_only_changes() {
    for count in [1, 10, 100] {
        let server = FakeApiServer::default();
        for number in 0..count {
            let object = json!({
                "apiVersion": "getvpn.dev/v1alpha1",
                "kind": "GroupMember",
                "metadata": { "name": format!("m-{number}"), "namespace": "wan", "generation": 1 },
                "spec": {
                    "groupRef": { "name": "news" },
                    "podSelector": { "matchLabels": { "app": format!("a-{number}") } },
                },
            });
            server.put(&member_path(number), object);
        }
        let mut tasks = JoinSet::new();
        let state = group::tests::start_controller_state(&server, &mut tasks).await;
        let (list_requests, writes) = reconcile_all_members(&server, &state, count).await;
        assert_eq!(list_requests, 0);
        assert_eq!(writes, count);
        let context = &state.context;
        let validate = || context.cache.index.read(|view| Arc::clone(view.settings("wan")));
        let first_validation = validate();
        let (list_requests, writes) = reconcile_all_members(&server, &state, count).await;
        assert_eq!(list_requests, 0);
        assert_eq!(writes, 0, "nothing changed");
        assert!(Arc::ptr_eq(&first_validation, &validate()), "the validation result is reused");
        assert_eq!(state.context.cache.members.all().len(), count);
        assert_eq!(state.context.cache.members.all()[0].name_any(), "m-0");
    }
}
