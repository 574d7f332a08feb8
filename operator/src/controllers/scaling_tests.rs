//! Tests that the number of API requests grows at most linearly with the number of objects, and
//! does not grow while nothing changes.

use std::sync::Arc;

use crds::v1alpha1::GroupMember;
use kube::ResourceExt;
use serde_json::json;
use tokio::task::JoinSet;

use super::shared_state::Worker;
use super::{group, member};
use crate::fake_api_server::ApiServer;

const PODS: &str = "/api/v1/namespaces/wan/pods";

/// Reconciles every GroupMember once, as after a change to their group. Returns the number of pod
/// list requests and the number of writes. Lists caused by expiry of the two-second cache are not
/// counted.
async fn look_at_all(server: &ApiServer, worker: &Arc<Worker>, count: usize) -> (usize, usize) {
    server.requests();
    let begun = runtime::clock::now();
    for number in 0..count {
        let path = path(number);
        let object = server.get(&path).expect("a GroupMember");
        let object: GroupMember = serde_json::from_value(object).expect("a GroupMember");
        member::reconcile(Arc::new(object), worker.clone())
            .await
            .expect("reconcile succeeds");
    }
    let requests = server.requests();
    let of = |start: &str| {
        let mut requests = requests.iter();
        requests.by_ref().filter(|it| it.starts_with(start)).count()
    };
    let seconds = usize::try_from(begun.elapsed().as_secs()).expect("elapsed seconds fit in usize");
    let questions = of(&format!("GET {PODS}")).saturating_sub(seconds);
    (questions, of("PATCH"))
}

fn path(number: usize) -> String {
    format!("/apis/getvpn.dev/v1alpha1/namespaces/wan/groupmembers/m-{number}")
}

#[tokio::test]
async fn members_of_a_group_ask_together_and_write_only_what_changed() {
    for count in [1, 10, 100] {
        let server = ApiServer::default();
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
            server.put(&path(number), object);
        }
        let mut tasks = JoinSet::new();
        let worker = group::tests::worker(&server, &mut tasks).await;
        let (questions, writes) = look_at_all(&server, &worker, count).await;
        assert!(
            questions <= 4,
            "{questions} list requests for {count} members"
        );
        assert_eq!(writes, count);
        let context = &worker.context;
        let judged = || context.judgements.within(&context.stores, "wan");
        let judgement = judged();
        let (questions, writes) = look_at_all(&server, &worker, count).await;
        assert!(
            questions <= 4,
            "{questions} list requests for {count} members"
        );
        assert_eq!(writes, 0, "nothing changed");
        assert!(
            Arc::ptr_eq(&judgement, &judged()),
            "the validation result is reused"
        );
        assert_eq!(worker.context.stores.members.all().len(), count);
        assert_eq!(worker.context.stores.members.all()[0].name_any(), "m-0");
    }
}
