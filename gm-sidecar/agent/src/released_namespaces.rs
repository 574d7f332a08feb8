//! Removes the members of namespaces that `kubectl getvpn unprotect --now` has released.
//!
//! The release is a label on the namespace, so it needs neither operator nor key server, and also
//! reaches a node that returns later. An Event on each pod confirms it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::time::Duration;

use crds::node_member::PodName;
use crds::pod::{RELEASED_EVENT_REASON, RELEASED_LABEL};
use futures::StreamExt;
use gm_sidecar_member::messages;
use k8s_openapi::api::core::v1::{Event, EventSource, Namespace, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt};
use runtime::api_timeout::TimeoutLayer;
use runtime::log_event;

use crate::api_server;
use crate::members::Members;
use crate::state;
use crate::worker_api::{AgentClient, Call};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// In the worker: passes the released namespaces to the agent, and confirms each released pod.
pub(crate) async fn watch(agent: &AgentClient) -> io::Result<()> {
    let client = match api_server::connect(TimeoutLayer::default()) {
        Ok(client) => client,
        // The relay works without the API server.
        Err(error) => {
            log_event!(&messages::NODE_API_FAILED, %error);
            return Ok(());
        }
    };
    let (namespaces, changes) = api_server::watch::<Namespace>(&client, RELEASED_LABEL);
    let mut changes = pin!(changes);
    let mut unconfirmed: Vec<PodName> = Vec::new();
    // Until the first list is complete, the agent keeps what an earlier worker has seen.
    changes.next().await;
    loop {
        let releases: BTreeMap<String, String> = namespaces
            .state()
            .iter()
            .filter_map(|it| Some((it.name_any(), it.labels().get(RELEASED_LABEL)?.clone())))
            .collect();
        let call = Call::Release(releases.keys().cloned().collect());
        unconfirmed.extend(agent.call::<Vec<PodName>>(&call).await?);
        for pod in std::mem::take(&mut unconfirmed) {
            if let Some(release) = releases.get(&pod.namespace)
                && let Err(error) = confirm(&client, &pod, release).await
            {
                log_event!(&messages::NODE_API_FAILED, %pod, %error);
                unconfirmed.push(pod);
            }
        }
        let _ = tokio::time::timeout(RETRY_INTERVAL, changes.next()).await;
    }
}

/// Returns the pods whose members, rules and routes were removed.
pub(crate) fn release_pods(members: &Members, namespaces: &BTreeSet<String>) -> Vec<PodName> {
    members.set_released_namespaces(namespaces.clone());
    if namespaces.is_empty() {
        return Vec::new();
    }
    let mut pods: Vec<PodName> = state::sandboxes().map(|it| it.pod).collect();
    pods.retain(|pod| namespaces.contains(&pod.namespace));
    pods.sort();
    pods.dedup();
    let release = |pod: PodName| match members.remove_protection(&pod) {
        Ok(()) => {
            log_event!(&messages::POD_RELEASED, %pod);
            Some(pod)
        }
        Err(error) => {
            log_event!(&messages::NODE_MEMBER_STOP_FAILED, %pod, %error);
            None
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            pods.into_iter().map(|pod| scope.spawn(move || release(pod))).collect();
        threads.into_iter().filter_map(|it| it.join().ok()?).collect()
    })
}

async fn confirm(client: &Client, pod: &PodName, release: &str) -> kube::Result<()> {
    let now = Time(Timestamp::UNIX_EPOCH + runtime::clock::since_epoch());
    let event = Event {
        metadata: ObjectMeta {
            generate_name: Some("getvpn-released-".to_owned()),
            labels: Some([(RELEASED_LABEL.to_owned(), release.to_owned())].into()),
            ..ObjectMeta::default()
        },
        involved_object: ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: Some(pod.namespace.clone()),
            name: Some(pod.name.clone()),
            uid: Some(pod.uid.clone()),
            ..ObjectReference::default()
        },
        type_: Some("Warning".to_owned()),
        reason: Some(RELEASED_EVENT_REASON.to_owned()),
        message: Some(
            "the node agent removed the pod's member; its traffic is unencrypted".to_owned(),
        ),
        source: Some(EventSource {
            component: Some(crds::node_member::SERVICE_ACCOUNT.to_owned()),
            host: None,
        }),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now),
        ..Event::default()
    };
    let events = Api::<Event>::namespaced(client.clone(), &pod.namespace);
    events.create(&PostParams::default(), &event).await.map(drop)
}
