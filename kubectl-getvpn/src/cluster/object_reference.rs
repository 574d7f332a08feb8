//! Resolves kubectl-style object references (`NAME` or `KIND/NAME`) and suggests corrections for
//! typos.

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::core::Selector;
use kube::{Api, Resource, ResourceExt};
use operator_core::objects::labels;
use operator_core::pods::namespace_protection::has_dns_label_chars;
use operator_core::resources::group_member::pods::{is_finished_or_terminating, workload_name};

use super::connection::{Connection, NamespacedResource};
use super::error::{ClusterError, is_forbidden};
use super::{hosts, member};

/// Jaro similarity above which a name is suggested as a typo correction. clap uses the same
/// threshold for subcommands.
const TYPO_SIMILARITY_THRESHOLD: f64 = 0.7;

/// Returns whether `word` is the singular, plural or short name of kind `K`, with or without the
/// API group.
fn matches_kind<K: Resource<DynamicType = ()>>(word: &str, short: &str) -> bool {
    let (name, group) = word.split_once('.').unwrap_or((word, ""));
    let name = name.to_ascii_lowercase();
    let known =
        name == K::kind(&()).to_ascii_lowercase() || name == K::plural(&()) || name == short;
    known && (group.is_empty() || group == K::group(&()))
}

/// Extracts the name from `NAME` or `KIND/NAME`.
fn parse_name<K: Resource<DynamicType = ()>>(text: &str, short: &str) -> Result<String, String> {
    match text.split_once('/') {
        None => Ok(text.to_owned()),
        Some((kind, name)) if matches_kind::<K>(kind, short) => Ok(name.to_owned()),
        Some(_) => {
            let kind = K::kind(&()).to_ascii_lowercase();
            Err(format!("expected `NAME` or `{kind}/NAME`"))
        }
    }
}

/// Parses a group reference: `NAME` or `getvpngroup/NAME`.
pub fn parse_group(text: &str) -> Result<String, String> {
    parse_name::<GetVpnGroup>(text, "gvg")
}

/// Parses a GroupMember reference: `NAME` or `groupmember/NAME`.
pub fn parse_group_member(text: &str) -> Result<String, String> {
    parse_name::<GroupMember>(text, "gvm")
}

/// Parses a `service/NAME` reference and returns the Service name.
pub fn parse_service(text: &str) -> Option<&str> {
    let (kind, name) = text.split_once('/')?;
    matches_kind::<Service>(kind, "svc").then_some(name)
}

/// Returns the known name that is most similar to `name`. Returns `None` if no name is close enough
/// to be a likely typo.
pub fn closest_match<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    known
        .into_iter()
        .map(|it| (strsim::jaro(name, it), it))
        .filter(|(similarity, _)| *similarity > TYPO_SIMILARITY_THRESHOLD)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, it)| it)
}

/// Appends a "did you mean" hint to a key server error if a member name looks misspelled. `known`
/// lists the valid names.
pub fn add_typo_suggestion<'a>(
    error: ClusterError,
    name: &str,
    known: impl Iterator<Item = &'a str> + Clone,
) -> ClusterError {
    match (error, closest_match(name, known.clone())) {
        (ClusterError::KeyServers { group, message }, Some(suggestion))
            if !known.into_iter().any(|it| it == name) =>
        {
            let message = format!("{message}; did you mean `{suggestion}`?");
            ClusterError::KeyServers { group, message }
        }
        (error, _) => error,
    }
}

/// Builds a not-found error that suggests another namespace or a similar name. Uses `fallback_hint`
/// if there is no suggestion.
pub async fn build_not_found_error<K: NamespacedResource>(
    connection: &Connection,
    name: &str,
    parameters: &ListParams,
    fallback_hint: &str,
) -> ClusterError {
    let kind = K::kind(&());
    let current_namespace = &connection.namespace;
    // List objects in all namespaces to build a "did you mean" hint. If listing fails, try only the
    // current namespace and ignore further errors.
    let cluster_wide = Api::<K>::all(connection.client.clone());
    let found = match cluster_wide.list_metadata(parameters).await {
        Ok(found) => found.items,
        Err(_) => {
            let local = connection.namespaced_api::<K>().list_metadata(parameters).await;
            local.map(|found| found.items).unwrap_or_default()
        }
    };
    let names: Vec<(String, String)> =
        found.iter().map(|it| (it.namespace().unwrap_or_default(), it.name_any())).collect();
    let local = names.iter().filter(|(namespace, _)| namespace == current_namespace);
    let hint = match names.iter().find(|(_, other)| other == name) {
        Some((namespace, _)) => {
            format!("there is one in namespace `{namespace}`: add `-n {namespace}`")
        }
        None => match closest_match(name, local.map(|(_, other)| other.as_str())) {
            Some(suggestion) => format!("did you mean `{suggestion}`?"),
            None => fallback_hint.to_owned(),
        },
    };
    ClusterError::Usage(format!(
        "there is no {kind} `{name}` in namespace `{current_namespace}`; {hint}"
    ))
}

/// Fetches an object by name. `noun` is the object's kind, for error messages.
///
/// If the object does not exist, the error suggests a similar name. If no name is similar, the
/// error shows `fallback_hint`.
pub async fn get_object<K: NamespacedResource>(
    connection: &Connection,
    noun: &str,
    name: &str,
    fallback_hint: &str,
) -> Result<K, ClusterError> {
    let found = connection.namespaced_api().get_opt(name).await;
    match found.map_err(ClusterError::wrap_api_error(format!("read {noun} {name}")))? {
        Some(object) => Ok(object),
        None => {
            Err(build_not_found_error::<K>(connection, name, &ListParams::default(), fallback_hint)
                .await)
        }
    }
}

/// Resolves `host/NAME`, or a `NAME` that a host has and no pod has, to the host's GroupMember.
pub async fn resolve_host(
    connection: &Connection,
    text: &str,
) -> Result<Option<GroupMember>, ClusterError> {
    match text.split_once('/') {
        Some(("host", name)) => {
            let missing = || {
                ClusterError::Usage(format!(
                    "there is no host `{name}`; `kubectl get groupmembers -A` lists all GroupMembers"
                ))
            };
            hosts::find_host(connection, name).await?.ok_or_else(missing).map(Some)
        }
        None if matches!(connection.namespaced_api::<Pod>().get_opt(text).await, Ok(None)) => {
            Ok(hosts::find_host(connection, text).await.unwrap_or_default())
        }
        _ => Ok(None),
    }
}

/// Resolves `NAME`, `pod/NAME` or a workload reference such as `deployment/NAME` to a pod name. If
/// several pods match, prefers a pod with a running member and prints the choice to stderr. Fails
/// if no pod matches.
pub async fn resolve_pod(connection: &Connection, text: &str) -> Result<String, ClusterError> {
    let (kind, name) = text.split_once('/').unwrap_or(("pod", text));
    if resolve_host(connection, text).await?.is_some() {
        return Err(ClusterError::Usage(format!(
            "`{name}` is a gateway or VM; on it, `gm-sidecar reregister` registers again, and `journalctl -u gm-host` shows the log"
        )));
    }
    if !matches_kind::<Pod>(kind, "po") {
        return resolve_workload_pod(connection, kind, name).await;
    }
    match connection.namespaced_api::<Pod>().get_opt(name).await {
        Ok(Some(_)) => Ok(name.to_owned()),
        Ok(None) => {
            let getvpn_pods = ListParams::default().labels(labels::ROLE_LABEL);
            let fallback_hint = "`kubectl get pods -A` lists all pods";
            Err(build_not_found_error::<Pod>(connection, name, &getvpn_pods, fallback_hint).await)
        }
        // Assume that the pod exists if RBAC forbids reading it. The user might still have `exec`
        // permission.
        Err(error) if is_forbidden(&error) => Ok(name.to_owned()),
        Err(error) => Err(ClusterError::wrap_api_error(format!("read pod {name}"))(error)),
    }
}

/// Resolves `NAMESPACE/WORKLOAD`, as `edges` prints it, to one of the workload's pods. Returns
/// `None` for other references, and if no such pod runs.
pub async fn resolve_edge_name(
    connection: &Connection,
    text: &str,
) -> Result<Option<Pod>, ClusterError> {
    let Some((namespace, name)) = text.split_once('/') else {
        return Ok(None);
    };
    let is_kind = namespace == "host"
        || matches_kind::<Pod>(namespace, "po")
        || find_workload_kind(namespace).is_some();
    if is_kind || name.contains('/') || !has_dns_label_chars(namespace) {
        return Ok(None);
    }
    let operation = format!("list the pods of {text}");
    let mut pods: Vec<Pod> = connection.with_namespace(namespace).list(None, &operation).await?;
    pods.retain(|pod| workload_name(pod) == name && !is_finished_or_terminating(pod));
    Ok(choose_pod(&pods).cloned())
}

/// Prefers a pod with a running member, and then the first by name.
fn choose_pod(pods: &[Pod]) -> Option<&Pod> {
    pods.iter().min_by_key(|pod| (!member::has_running_member(pod), pod.name_any()))
}

fn find_workload_kind(kind: &str) -> Option<ApiResource> {
    Some(match kind {
        _ if matches_kind::<Deployment>(kind, "deploy") => ApiResource::erase::<Deployment>(&()),
        _ if matches_kind::<StatefulSet>(kind, "sts") => ApiResource::erase::<StatefulSet>(&()),
        _ if matches_kind::<DaemonSet>(kind, "ds") => ApiResource::erase::<DaemonSet>(&()),
        _ if matches_kind::<ReplicaSet>(kind, "rs") => ApiResource::erase::<ReplicaSet>(&()),
        _ if matches_kind::<Job>(kind, "job") => ApiResource::erase::<Job>(&()),
        _ if matches_kind::<Service>(kind, "svc") => ApiResource::erase::<Service>(&()),
        _ => return None,
    })
}

/// Returns the name of a pod selected by a workload or Service.
async fn resolve_workload_pod(
    connection: &Connection,
    kind: &str,
    name: &str,
) -> Result<String, ClusterError> {
    let Some(resource) = find_workload_kind(kind) else {
        return Err(ClusterError::Usage(format!(
            "unsupported kind in `{kind}/{name}`; use pod, deployment, statefulset, daemonset, replicaset, job or service, as in `deployment/NAME`"
        )));
    };
    let client = connection.client.clone();
    let namespace = &connection.namespace;
    let objects: Api<DynamicObject> = Api::namespaced_with(client, namespace, &resource);
    let object = objects
        .get(name)
        .await
        .map_err(ClusterError::wrap_api_error(format!("read {kind}/{name}")))?;
    let raw_selector = object.data["spec"]["selector"].clone();
    let selector = if resource.kind == Service::kind(&()) {
        let labels = serde_json::from_value(raw_selector).unwrap_or_default();
        Ok(LabelSelector { match_labels: Some(labels), ..LabelSelector::default() })
    } else {
        serde_json::from_value(raw_selector)
    };
    let selector = selector.ok().and_then(|it| Selector::try_from(it).ok());
    // Discard an empty selector, because it would match every pod.
    let selector = selector.filter(|selector| !selector.to_string().is_empty());
    let no_pod_error =
        || ClusterError::Usage(format!("{kind}/{name} in namespace `{namespace}` has no pods"));
    let parameters = ListParams::default().labels_from(&selector.ok_or_else(no_pod_error)?);
    let pods = connection.namespaced_api::<Pod>().list(&parameters).await;
    let pods = pods
        .map_err(ClusterError::wrap_api_error(format!("list the pods of {kind}/{name}")))?
        .items;
    let chosen = choose_pod(&pods).ok_or_else(no_pod_error)?.name_any();
    if pods.len() > 1 {
        runtime::print_error!("note: {} pods of {kind}/{name}, using pod/{chosen}", pods.len());
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kubectl_style_references() {
        for text in [
            "wan",
            "getvpngroup/wan",
            "GetVpnGroup/wan",
            "getvpngroups/wan",
            "gvg/wan",
            "getvpngroup.getvpn.dev/wan",
        ] {
            assert_eq!(parse_group(text).as_deref(), Ok("wan"), "{text}");
        }
        let error = parse_group("pod/wan").expect_err("another kind");
        assert!(error.contains("getvpngroup/NAME"), "{error}");
        assert!(parse_group("getvpngroup.example.com/wan").is_err());
        assert_eq!(parse_group_member("gvm/edge").as_deref(), Ok("edge"));
    }

    #[test]
    fn suggests_closest_name_only_if_similar() {
        let known = ["branches", "branch-office", "shop"];
        assert_eq!(closest_match("brunches", known), Some("branches"));
        assert_eq!(closest_match("wxyz", known), None);
    }

    #[test]
    fn suggests_member_only_for_unknown_name() {
        let message_for = |name: &str| {
            let rejection =
                ClusterError::KeyServers { group: "wan".to_owned(), message: "no".to_owned() };
            let known = ["FQDN:edge-1.example.com", "FQDN:web-0.example.com"];
            add_typo_suggestion(rejection, name, known.into_iter()).to_string()
        };
        let expected =
            "request to the key servers of wan failed: no; did you mean `FQDN:edge-1.example.com`?";
        assert_eq!(message_for("FQDN:egde-1.example.com"), expected);
        assert_eq!(
            message_for("FQDN:web-0.example.com"),
            "request to the key servers of wan failed: no"
        );
        assert_eq!(message_for("xyz"), "request to the key servers of wan failed: no");
    }
}
