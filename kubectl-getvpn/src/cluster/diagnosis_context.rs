//! Collects additional inputs for `diagnose`: whether an operator manages each namespace, and which
//! pods have no sidecar.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::{Event, Namespace, Pod};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::group_member::selector::NO_MATCHING_PODS;
use operator_core::{labels, names, rbac};

use super::connection::{Connection, Kind};
use super::diagnosis::{Operators, Resource, Snapshot};
use super::error::{ClusterError, is_forbidden};
use super::system_dump::OPERATOR;

/// The namespace in which the operator is installed by default.
const USUAL_NAMESPACE: &str = "getvpn-system";

/// Adds non-member pods, pod template labels, pod creation failures and operator problems to each
/// namespace's snapshot.
///
/// Returns a note if the user may not read the operator's pods or leases. Other errors from listing
/// pods or leases are propagated.
pub async fn add(
    connection: &Connection,
    all: &mut BTreeMap<String, Snapshot>,
) -> Result<Option<String>, ClusterError> {
    let without_part = ListParams::default()
        .labels(&format!("!{}", labels::ROLE))
        .fields("status.phase!=Succeeded,status.phase!=Failed")
        // Read from the API server's watch cache, because there may be many pods.
        .match_any();
    let pods = connection.listed::<Pod>();
    let pods = pods.list_metadata(&without_part).await;
    for pod in pods.map_err(ClusterError::api("list pods"))?.items {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        if let Some(facts) = all.get_mut(&namespace) {
            facts.other_pods.push(pod.metadata);
        }
    }
    for (namespace, facts) in all.iter_mut() {
        let to = connection.within(namespace);
        if facts.resources.iter().any(has_no_pods) {
            facts.template_labels = to_come(&to).await;
        }
        facts.create_failures = refused(&to, facts).await;
    }
    let lease = format!("metadata.name={}", rbac::LEASE);
    let operators = Operators {
        pods: readable(connection, &ListParams::default().labels(OPERATOR)).await?,
        leases: readable(connection, &ListParams::default().fields(&lease)).await?,
    };
    let now = runtime::clock::since_epoch().as_secs();
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    for (namespace, facts) in all {
        facts.operator_finding = operators.check(namespace, now);
    }
    let blind = operators.pods.is_none() && operators.leases.is_none();
    Ok(blind.then(|| {
        "cannot check whether an operator manages these namespaces: this requires permission to `list` pods or leases in the operator's namespace".to_owned()
    }))
}

/// Marks the namespaces that have the protect label. Does nothing if the user may not list
/// namespaces.
pub async fn add_labelled(connection: &Connection, all: &mut BTreeMap<String, Snapshot>) {
    let labelled =
        ListParams::default().labels(&format!("{}={}", labels::INJECTION, labels::PROTECT));
    let namespaces = Api::<Namespace>::all(connection.client.clone());
    for namespace in namespaces.list(&labelled).await.into_iter().flatten() {
        let name = namespace.name_any();
        if namespace.metadata.deletion_timestamp.is_none()
            && (connection.all_namespaces || name == connection.namespace)
        {
            all.entry(name).or_default().has_protect_label = true;
        }
    }
}

/// Returns whether a GroupMember's selector matches no existing pod.
fn has_no_pods(object: &Resource) -> bool {
    object
        .conditions()
        .into_iter()
        .flatten()
        .any(|one| one.type_ == NO_MATCHING_PODS)
}

/// Returns the pod template labels of a namespace's workloads. Skips workload kinds that the user
/// may not list.
async fn to_come(to: &Connection) -> Vec<BTreeMap<String, String>> {
    let all = ListParams::default();
    let mut found = Vec::new();
    if let Ok(deployments) = to.named::<Deployment>().list(&all).await {
        let specs = deployments.items.into_iter().filter_map(|one| one.spec);
        found.extend(specs.map(|spec| spec.template));
    }
    if let Ok(sets) = to.named::<StatefulSet>().list(&all).await {
        let specs = sets.items.into_iter().filter_map(|one| one.spec);
        found.extend(specs.map(|spec| spec.template));
    }
    if let Ok(jobs) = to.named::<CronJob>().list(&all).await {
        let specs = jobs.items.into_iter().filter_map(|one| one.spec);
        found.extend(specs.filter_map(|spec| Some(spec.job_template.spec?.template)));
    }
    let labels = found
        .into_iter()
        .filter_map(|template| template.metadata?.labels);
    labels.collect()
}

/// Returns the name and latest `FailedCreate` message of each key server StatefulSet that is
/// missing pods.
async fn refused(to: &Connection, facts: &Snapshot) -> Vec<(String, String)> {
    let groups = facts
        .resources
        .iter()
        .filter_map(Resource::as_group)
        .filter(|group| {
            let desired = group.spec.key_servers.as_ref().map(|spec| spec.replicas);
            let status = group
                .status
                .as_ref()
                .and_then(|status| status.key_servers.as_ref());
            status.map(|status| status.replicas) < desired
        });
    let mut found = Vec::new();
    for group in groups {
        let set = names::key_servers(&group.name_any());
        let which = format!(
            "involvedObject.kind=StatefulSet,involvedObject.name={set},reason=FailedCreate"
        );
        let events = to.named::<Event>();
        let Ok(events) = events.list(&ListParams::default().fields(&which)).await else {
            continue;
        };
        let last = events
            .items
            .into_iter()
            .max_by_key(|event| event.last_timestamp.clone());
        found.extend(last.and_then(|event| Some((set, event.message?))));
    }
    found
}

/// Lists the operator's objects cluster-wide, falling back to the default operator namespace.
/// Returns `None` if access is forbidden. An empty fallback result also yields `None`, because the
/// operator may be installed elsewhere.
async fn readable<K: Kind>(
    connection: &Connection,
    which: &ListParams,
) -> Result<Option<Vec<K>>, ClusterError> {
    let failed = ClusterError::api("look for the operator");
    match connection.everywhere().listed().list(which).await {
        Ok(found) => return Ok(Some(found.items)),
        Err(error) if is_forbidden(&error) => {}
        Err(error) => return Err(failed(error)),
    }
    match connection.within(USUAL_NAMESPACE).named().list(which).await {
        Ok(found) => Ok(Some(found.items).filter(|found| !found.is_empty())),
        Err(error) if is_forbidden(&error) => Ok(None),
        Err(error) => Err(failed(error)),
    }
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
    async fn connection(refuses: bool) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                let (mut asked, mut line) = (String::new(), String::new());
                stream.read_line(&mut asked).await.expect("a request");
                while line != "\r\n" {
                    line.clear();
                    stream.read_line(&mut line).await.expect("a header");
                }
                let (code, body) = answer(&asked, refuses);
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
            client: Client::try_from(Config::new(url)).expect("a client"),
            server: address.to_string(),
            namespace: "shop".to_owned(),
            all_namespaces: false,
        }
    }

    fn answer(asked: &str, refuses: bool) -> (u16, Value) {
        let pod = json!({"metadata": {"name": "web-0", "namespace": "shop"}});
        let list = |items: Value| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items});
        if asked.contains("/namespaces/shop/pods?") {
            (200, list(json!([pod])))
        } else if refuses {
            let refusal = json!({"kind": "Status", "status": "Failure", "reason": "Forbidden", "message": "no", "code": 403});
            (403, refusal)
        } else {
            (200, list(json!([])))
        }
    }

    #[tokio::test]
    async fn who_may_not_see_the_operator_gets_a_note_and_no_fault() {
        for refuses in [true, false] {
            let mut all = BTreeMap::from([("shop".to_owned(), Snapshot::default())]);
            let to = connection(refuses).await;
            let note = add(&to, &mut all).await.expect("API requests succeed");
            let facts = &all["shop"];
            assert_eq!(facts.other_pods.len(), 1);
            assert_eq!(note.is_some(), refuses, "{note:?}");
            assert_eq!(facts.operator_finding.is_none(), refuses, "{facts:?}");
        }
    }
}
