//! Collects additional inputs for the `diagnose` command, such as the operator's health and the
//! pods without a sidecar.

use std::collections::{BTreeMap, BTreeSet};

use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::{Event, Namespace, Node, PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, ResourceExt};
use operator_core::feed::is_node_ready;
use operator_core::health::{self, REASON_PROTECTION_LOST};
use operator_core::objects::{labels, names};
use operator_core::rbac;
use operator_core::resources::group_member::pods::is_ready;
use operator_core::resources::group_member::selector::CONDITION_NO_MATCHING_PODS;

use super::connection::{Connection, NamespacedResource, list_valid};
use super::diagnosis::{
    CreateFailure, NamespaceSnapshot, OperatorObjects, PendingVolume, REASON_NOT_WATCHED, Resource,
    unix_now,
};
use super::error::{ClusterError, is_forbidden};
use super::installation::{AGENTS_NAME, Installation};
use super::support_bundle::OPERATOR_SELECTOR;

/// Adds non-member pods, pod template labels, pod creation failures, pending volumes and operator
/// problems to each namespace's snapshot.
///
/// Returns whether the user has the permissions to check the operator. Fails on any other
/// error while listing pods or Leases.
pub async fn collect_pod_and_operator_state(
    connection: &Connection,
    snapshots: &mut BTreeMap<String, NamespaceSnapshot>,
) -> Result<bool, ClusterError> {
    let without_role = ListParams::default()
        .labels(&format!("!{}", labels::ROLE_LABEL))
        // A pod without an address sends nothing, and one with the node's cannot be a member.
        .fields(
            "status.phase!=Succeeded,status.phase!=Failed,status.podIP!=,spec.hostNetwork!=true",
        )
        // Read from the API server's watch cache, because there may be many pods.
        .match_any();
    let pods =
        list_valid::<PartialObjectMeta<Pod>>(connection.api_for_listing(), &without_role).await;
    for pod in pods.map_err(ClusterError::wrap_api_error("list pods"))? {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        if let Some(snapshot) = snapshots.get_mut(&namespace) {
            snapshot.other_pods.push(pod.metadata);
        }
    }
    for (namespace, snapshot) in snapshots.iter_mut() {
        let namespaced = connection.with_namespace(namespace);
        if snapshot.resources.iter().any(selects_no_pods) {
            snapshot.template_labels = list_pod_template_labels(&namespaced).await;
        }
        snapshot.create_failures = find_pod_creation_failures(&namespaced, snapshot).await;
        snapshot.pending_volumes = find_pending_volumes(&namespaced, &snapshot.pods).await;
    }
    let operators = fetch_operator_objects(connection).await?;
    let now = unix_now();
    for (namespace, snapshot) in snapshots.iter_mut() {
        let finding = operators.check(namespace, now);
        let has_resources = !snapshot.resources.is_empty();
        snapshot.operator_finding =
            finding.filter(|finding| has_resources || finding.reason != REASON_NOT_WATCHED);
    }
    // A missing operator may be the reason why there is nothing else to check.
    if snapshots.is_empty()
        && let Some(finding) = operators.check(&connection.namespace, now)
        && finding.reason != REASON_NOT_WATCHED
    {
        let snapshot = snapshots.entry(connection.namespace.clone()).or_default();
        snapshot.operator_finding = Some(finding);
    }
    let operator_unreadable = operators.pods.is_none() && operators.leases.is_none();
    Ok(!operator_unreadable)
}

/// Records the label `getvpn.dev/injection` of the selected namespaces, as far as the user may read
/// them.
pub async fn record_namespace_labels(
    connection: &Connection,
    snapshots: &mut BTreeMap<String, NamespaceSnapshot>,
) {
    let api = Api::<Namespace>::all(connection.client.clone());
    let namespaces = if connection.all_namespaces {
        let labelled = ListParams::default().labels(labels::NAMESPACE_INJECTION_LABEL);
        api.list(&labelled).await.map(|list| list.items).unwrap_or_default()
    } else {
        Vec::from_iter(api.get(&connection.namespace).await)
    };
    for namespace in namespaces {
        if namespace.metadata.deletion_timestamp.is_none()
            && let Some(value) = labels::get(&namespace.metadata, labels::NAMESPACE_INJECTION_LABEL)
            && value != labels::INJECTION_DISABLED
        {
            snapshots.entry(namespace.name_any()).or_default().injection_label =
                Some(value.to_owned());
        }
    }
}

/// Adds the node agents that do not start to the snapshot of the operator's namespace, as far as
/// the user may read them.
pub async fn record_agents(
    connection: &Connection,
    snapshots: &mut BTreeMap<String, NamespaceSnapshot>,
) -> Result<(), ClusterError> {
    let system = Installation::find(connection).await?.namespaced;
    let set = system.namespaced_api::<DaemonSet>().get(AGENTS_NAME).await.ok();
    let Some(status) = set.and_then(|set| set.status) else {
        return Ok(());
    };
    let selector = format!("{}={}", labels::ROLE_LABEL, crds::node_member::ROLE);
    let agents: Vec<Pod> =
        system.list(Some(&selector), "list the agents").await.unwrap_or_default();
    let desired = status.desired_number_scheduled;
    let is_incomplete = status.current_number_scheduled < desired
        || status.updated_number_scheduled.unwrap_or_default() < desired;
    let mut failure = None;
    if is_incomplete {
        let events = format!("involvedObject.kind=DaemonSet,involvedObject.name={AGENTS_NAME}");
        // The Event outlasts its cause, but any later creation has an Event too.
        let latest = fetch_latest_event(&system, &events).await;
        let refusal = latest.filter(|event| event.reason.as_deref() == Some("FailedCreate"));
        failure = refusal.and_then(|event| event.message);
    }
    if failure.is_some() || !agents.iter().all(is_ready) {
        let snapshot = snapshots.entry(system.namespace).or_default();
        snapshot.create_failures.extend(failure.map(|error| CreateFailure::Agents { error }));
        snapshot.agents = agents;
    }
    Ok(())
}

/// Returns the names of the nodes that are not ready, or none if the user may not list nodes.
pub async fn list_unready_nodes(connection: &Connection) -> Result<BTreeSet<String>, ClusterError> {
    let nodes = Api::<Node>::all(connection.client.clone());
    match nodes.list(&ListParams::default().match_any()).await {
        Ok(nodes) => {
            let unready = nodes.iter().filter(|node| !is_node_ready(node));
            Ok(unready.map(ResourceExt::name_any).collect())
        }
        Err(error) if is_forbidden(&error) => Ok(BTreeSet::new()),
        Err(error) => Err(ClusterError::wrap_api_error("list nodes")(error)),
    }
}

/// Returns the namespaces of the groups whose `allowedNamespaces` names the connection's namespace,
/// or that have lost it. Returns none if the groups cannot be listed in all namespaces.
pub async fn find_namespaces_of_allowing_groups(connection: &Connection) -> Vec<String> {
    let groups =
        list_valid::<GetVpnGroup>(Api::all(connection.client.clone()), &ListParams::default())
            .await;
    let allowing = groups.into_iter().flatten().filter(|group| {
        let allowed = group.spec.allowed_namespaces.iter();
        let mut names = allowed.flat_map(|it| it.names.iter().flatten());
        let object = format!("Namespace/{}", connection.namespace);
        let mut problems = health::Subject::from(group).stored_problems().iter();
        names.any(|name| *name == connection.namespace)
            || problems
                .any(|problem| problem.reason == REASON_PROTECTION_LOST && problem.object == object)
    });
    allowing.filter_map(|group| group.namespace()).collect()
}

/// Finds the unbound claims of pending key server pods. Skips claims that cannot be read.
async fn find_pending_volumes(connection: &Connection, pods: &[Pod]) -> Vec<PendingVolume> {
    let claims = connection.namespaced_api::<PersistentVolumeClaim>();
    let pending = pods.iter().filter(|pod| {
        let phase = pod.status.as_ref().and_then(|it| it.phase.as_deref());
        labels::role(&pod.metadata) == Some(labels::ROLE_KEY_SERVER) && phase == Some("Pending")
    });
    let mut found = Vec::new();
    for pod in pending {
        let volumes = pod.spec.iter().flat_map(|it| &it.volumes).flatten();
        for source in volumes.filter_map(|it| it.persistent_volume_claim.as_ref()) {
            let name = &source.claim_name;
            let status = claims.get(name).await.ok().and_then(|claim| claim.status);
            if status.is_some_and(|it| it.phase.as_deref() == Some("Pending")) {
                let events =
                    format!("involvedObject.kind=PersistentVolumeClaim,involvedObject.name={name}");
                found.push(PendingVolume {
                    claim: name.clone(),
                    pod: pod.name_any(),
                    cause: fetch_latest_event_message(connection, &events).await,
                });
            }
        }
    }
    found
}

pub async fn fetch_latest_event_message(
    connection: &Connection,
    field_selector: &str,
) -> Option<String> {
    fetch_latest_event(connection, field_selector).await?.message
}

async fn fetch_latest_event(connection: &Connection, field_selector: &str) -> Option<Event> {
    let events = connection.namespaced_api::<Event>();
    let events = events.list(&ListParams::default().fields(field_selector)).await;
    events.ok()?.into_iter().max_by_key(|event| {
        event.last_timestamp.clone().or(event.metadata.creation_timestamp.clone())
    })
}

/// Returns whether a GroupMember's selector matches no existing pod.
fn selects_no_pods(object: &Resource) -> bool {
    object
        .conditions()
        .into_iter()
        .flatten()
        .any(|condition| condition.type_ == CONDITION_NO_MATCHING_PODS)
}

/// Returns the pod template labels of a namespace's workloads. Skips workload kinds that cannot be
/// listed.
async fn list_pod_template_labels(connection: &Connection) -> Vec<BTreeMap<String, String>> {
    let params = ListParams::default();
    let mut templates = Vec::new();
    if let Ok(deployments) = connection.namespaced_api::<Deployment>().list(&params).await {
        let specs = deployments.items.into_iter().filter_map(|workload| workload.spec);
        templates.extend(specs.map(|spec| spec.template));
    }
    if let Ok(sets) = connection.namespaced_api::<StatefulSet>().list(&params).await {
        let specs = sets.items.into_iter().filter_map(|workload| workload.spec);
        templates.extend(specs.map(|spec| spec.template));
    }
    if let Ok(jobs) = connection.namespaced_api::<CronJob>().list(&params).await {
        let specs = jobs.items.into_iter().filter_map(|workload| workload.spec);
        templates.extend(specs.filter_map(|spec| Some(spec.job_template.spec?.template)));
    }
    let labels = templates.into_iter().filter_map(|template| template.metadata?.labels);
    labels.collect()
}

/// Finds key server StatefulSets that have too few pods, each with its latest refusal.
async fn find_pod_creation_failures(
    connection: &Connection,
    snapshot: &NamespaceSnapshot,
) -> Vec<CreateFailure> {
    let groups = snapshot.resources.iter().filter_map(Resource::as_group).filter(|group| {
        let desired = group.spec.key_servers.as_ref().map(|spec| spec.replicas);
        let status = group.status.as_ref().and_then(|status| status.key_servers.as_ref());
        status.map(|status| status.replicas) < desired
    });
    let mut found = Vec::new();
    for group in groups {
        let set = names::key_server_set_name(&group.name_any());
        let field_selector = format!(
            "involvedObject.kind=StatefulSet,involvedObject.name={set},reason=FailedCreate"
        );
        let message = fetch_latest_event_message(connection, &field_selector).await;
        found.extend(message.map(|error| CreateFailure::KeyServers { set, error }));
    }
    found
}

/// Lists the operator's pods or Leases. Returns `None` if the user may not, or if an empty list
/// proves nothing.
async fn list_operator_objects<K: NamespacedResource>(
    installation: &Installation,
    params: &ListParams,
) -> Result<Option<Vec<K>>, ClusterError> {
    match list_valid(installation.namespaced.namespaced_api(), params).await {
        Ok(found) => Ok(Some(found).filter(|it| !it.is_empty() || !installation.is_assumed)),
        Err(error) if is_forbidden(&error) => Ok(None),
        Err(error) => Err(ClusterError::wrap_api_error("find the operator")(error)),
    }
}

/// Lists the operator's pods and Leases, as far as the user may.
pub async fn fetch_operator_objects(
    connection: &Connection,
) -> Result<OperatorObjects, ClusterError> {
    let installation = &Installation::find(connection).await?;
    let lease = format!("metadata.name={}", rbac::LEADER_LEASE_NAME);
    Ok(OperatorObjects {
        pods: list_operator_objects(installation, &ListParams::default().labels(OPERATOR_SELECTOR))
            .await?,
        leases: list_operator_objects(installation, &ListParams::default().fields(&lease)).await?,
    })
}

#[cfg(test)]
mod tests {
    use kube::{Client, Config};
    use serde_json::{Value, json};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a mock API server with one pod in namespace `shop`. Listing the operator's objects
    /// returns 403 if `forbidden`, or else an empty list.
    async fn mock_connection(forbidden: bool) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                let mut request = String::new();
                let mut line = String::new();
                stream.read_line(&mut request).await.expect("a request");
                while line != "\r\n" {
                    line.clear();
                    stream.read_line(&mut line).await.expect("a header");
                }
                let (code, body) = respond(&request, forbidden);
                let body = body.to_string();
                let length = body.len();
                let text = format!(
                    "HTTP/1.1 {code} -\r\ncontent-type: application/json\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
                );
                stream.write_all(text.as_bytes()).await.expect("written");
            }
        });
        let url = format!("http://{address}").parse().expect("a URL");
        Connection {
            cluster_name: None,
            is_dry_run: false,
            group_selector: None,
            operator_namespace: None,
            client: Client::try_from(Config::new(url)).expect("a client"),
            server: address.to_string(),
            namespace: "shop".to_owned(),
            all_namespaces: false,
        }
    }

    fn respond(request: &str, forbidden: bool) -> (u16, Value) {
        let pod = json!({"metadata": {"name": "web-0", "namespace": "shop"}});
        let list = |items: Value| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items});
        if request.contains("/namespaces/shop/pods?") {
            (200, list(json!([pod])))
        } else if forbidden {
            let rejection = json!({"kind": "Status", "status": "Failure", "reason": "Forbidden", "message": "no", "code": 403});
            (403, rejection)
        } else {
            (200, list(json!([])))
        }
    }

    #[tokio::test]
    async fn missing_operator_is_reported_in_a_namespace_without_resources() {
        let api = mock_connection(false).await;
        let mut snapshots = BTreeMap::new();
        collect_pod_and_operator_state(&api, &mut snapshots).await.expect("API requests succeed");
        let finding = snapshots["shop"].operator_finding.as_ref();
        assert_eq!(finding.expect("a finding").reason, "NoOperator");
    }

    #[tokio::test]
    async fn unreadable_operator_yields_note_instead_of_problem() {
        for forbidden in [true, false] {
            let mut snapshots = BTreeMap::from([("shop".to_owned(), NamespaceSnapshot::default())]);
            let api = mock_connection(forbidden).await;
            let is_checked = collect_pod_and_operator_state(&api, &mut snapshots)
                .await
                .expect("API requests succeed");
            let snapshot = &snapshots["shop"];
            assert_eq!(snapshot.other_pods.len(), 1);
            assert_eq!(is_checked, !forbidden);
            assert_eq!(snapshot.operator_finding.is_none(), forbidden, "{snapshot:?}");
        }
    }
}
