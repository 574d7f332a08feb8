//! Resolves object references of the form `[NAMESPACE/][KIND/]NAME`, and suggests corrections for
//! typos.

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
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

const HOST_KIND: &str = "host";
const KINDS_HINT: &str = "use pod, deployment, statefulset, daemonset, replicaset, job or service, as in `deployment/NAME`";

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

fn is_kind(word: &str) -> bool {
    word == HOST_KIND
        || matches_kind::<Pod>(word, "po")
        || matches_kind::<GetVpnGroup>(word, "gvg")
        || matches_kind::<GroupMember>(word, "gvm")
        || find_workload_kind(word).is_some()
}

/// Converts the other forms in which commands print a member, `Service shop/api`, `host shop/db`
/// and `FQDN:db-0.data.member.getvpn`, to a reference.
pub fn normalize(text: &str) -> String {
    if let Some((kind, object)) = text.split_once(' ') {
        return match object.split_once('/') {
            Some((namespace, name)) => format!("{namespace}/{kind}/{name}"),
            None => format!("{kind}/{object}"),
        };
    }
    let identity = text.strip_prefix("FQDN:").unwrap_or(text);
    match identity.strip_suffix(crds::pod::IDENTITY_SUFFIX).and_then(|rest| rest.rsplit_once('.')) {
        Some((name, namespace)) => format!("{namespace}/{name}"),
        None => text.to_owned(),
    }
}

/// Splits the namespace off a reference. A namespace that has the name of a kind needs the form
/// `NAMESPACE/KIND/NAME`, because `KIND/NAME` means what it does in kubectl.
pub fn split_namespace(text: &str) -> (Option<&str>, &str) {
    match text.split_once('/') {
        Some((first, rest))
            if has_dns_label_chars(first) && (rest.contains('/') || !is_kind(first)) =>
        {
            (Some(first), rest)
        }
        _ => (None, text),
    }
}

/// Returns a connection to the namespace of a reference, and the rest of the reference.
pub fn follow_namespace<'a>(connection: &Connection, text: &'a str) -> (Connection, &'a str) {
    let (namespace, rest) = split_namespace(text);
    (connection.with_namespace(namespace.unwrap_or(&connection.namespace)), rest)
}

/// Removes the kind from a reference. Returns `NAME` or `NAMESPACE/NAME`.
fn parse_name<K: Resource<DynamicType = ()>>(text: &str, short: &str) -> Result<String, String> {
    let (namespace, rest) = split_namespace(text);
    let name = match rest.split_once('/') {
        None => rest,
        Some((kind, name)) if matches_kind::<K>(kind, short) && !name.contains('/') => name,
        Some(_) => "",
    };
    if name.is_empty() {
        let kind = K::kind(&()).to_ascii_lowercase();
        return Err(format!("expected `NAME`, `NAMESPACE/NAME` or `{kind}/NAME`"));
    }
    Ok(match namespace {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name.to_owned(),
    })
}

/// Parses a reference to a group. See [`take_namespace`].
pub fn parse_only_group(text: &str) -> Result<String, String> {
    parse_name::<GetVpnGroup>(text, "gvg")
}

/// Parses a reference to a group, or to one of its GroupMembers. See [`take_namespace`].
pub fn parse_group(text: &str) -> Result<String, String> {
    parse_only_group(text).or_else(|error| parse_group_member(text).or(Err(error)))
}

/// Parses a reference to a GroupMember. See [`take_namespace`].
pub fn parse_group_member(text: &str) -> Result<String, String> {
    parse_name::<GroupMember>(text, "gvm")
}

/// Removes the namespace from a parsed reference, and returns it.
pub fn take_namespace(parsed: &mut String) -> Option<String> {
    let (namespace, name) = parsed.split_once('/')?;
    let namespace = namespace.to_owned();
    *parsed = name.to_owned();
    Some(namespace)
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

/// What a reference to a member names.
pub enum Target {
    /// A pod's name, and a connection to its namespace.
    Pod(Box<Connection>, String),
    Host(Box<GroupMember>),
}

/// Resolves a reference to a pod, a host, a workload or a Service. A name without a kind is tried
/// in that order. For a workload, a pod with a running member is preferred.
pub async fn resolve_target(connection: &Connection, text: &str) -> Result<Target, ClusterError> {
    let text = &normalize(text);
    let (namespace, _) = split_namespace(text);
    let (connection, rest) = follow_namespace(connection, text);
    if let Some(namespace) = namespace {
        let namespaces = Api::<Namespace>::all(connection.client.clone());
        if matches!(namespaces.get_metadata_opt(namespace).await, Ok(None)) {
            return Err(ClusterError::Usage(format!(
                "unknown namespace or unsupported kind in `{text}`; {KINDS_HINT}"
            )));
        }
    }
    let (kind, name) = match rest.split_once('/') {
        Some((kind, name)) => (Some(kind), name),
        None => (None, rest),
    };
    let find_host = async || {
        let found = hosts::find_host(&connection, namespace, name).await?;
        Ok::<_, ClusterError>(found.map(|host| Target::Host(host.into())))
    };
    if kind == Some(HOST_KIND) {
        return find_host().await?.ok_or_else(|| {
            ClusterError::Usage(format!(
                "there is no host `{name}`; `kubectl get groupmembers -A` lists all GroupMembers"
            ))
        });
    }
    if let Some(kind) = kind.filter(|kind| !matches_kind::<Pod>(kind, "po")) {
        let pod = resolve_workload_pod(&connection, kind, name).await?;
        return Ok(Target::Pod(connection.into(), pod));
    }
    match connection.namespaced_api::<Pod>().get_opt(name).await {
        Ok(None) => {}
        Err(error) if !is_forbidden(&error) => {
            return Err(ClusterError::wrap_api_error(format!("read pod {name}"))(error));
        }
        // A user who may not read the pod might still have `exec` permission.
        _ => return Ok(Target::Pod(connection.into(), name.to_owned())),
    }
    if kind.is_none() {
        if let Ok(Some(host)) = find_host().await {
            return Ok(host);
        }
        if let Some(pod) = find_pod_of_workload(&connection, name).await {
            return Ok(Target::Pod(connection.into(), pod.name_any()));
        }
        if let Ok(pod) = resolve_workload_pod(&connection, "service", name).await {
            return Ok(Target::Pod(connection.into(), pod));
        }
    }
    let getvpn_pods = ListParams::default().labels(labels::ROLE_LABEL);
    let fallback_hint = "`kubectl get pods -A` lists all pods";
    Err(build_not_found_error::<Pod>(&connection, name, &getvpn_pods, fallback_hint).await)
}

/// Like [`resolve_target`], for commands that cannot reach a host.
pub async fn resolve_pod(
    connection: &Connection,
    text: &str,
) -> Result<(Connection, String), ClusterError> {
    match resolve_target(connection, text).await? {
        Target::Pod(connection, name) => Ok((*connection, name)),
        Target::Host(host) => Err(ClusterError::Usage(format!(
            "`{}` is a gateway or VM; on it, `gm-sidecar reregister` registers again, and `journalctl -u gm-host` shows the log",
            host.name_any()
        ))),
    }
}

/// Finds a pod of the workload that `edges` calls `name`. This is a guess about the name, so
/// an error only means that there is none.
async fn find_pod_of_workload(connection: &Connection, name: &str) -> Option<Pod> {
    let mut pods: Vec<Pod> = connection.list(None, "list pods").await.ok()?;
    pods.retain(|pod| workload_name(pod) == name);
    choose_pod(&pods).cloned()
}

/// Prefers a pod that stays, then one with a running member, and then the first by name.
fn choose_pod(pods: &[Pod]) -> Option<&Pod> {
    pods.iter().min_by_key(|pod| {
        (is_finished_or_terminating(pod), !member::has_running_member(pod), pod.name_any())
    })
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
            "unsupported kind in `{kind}/{name}`; {KINDS_HINT}"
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
        for text in ["shop/wan", "shop/gvg/wan"] {
            assert_eq!(parse_group(text).as_deref(), Ok("shop/wan"), "{text}");
        }
        assert_eq!(parse_group("jobs/gvg/wan").as_deref(), Ok("jobs/wan"));
        for text in ["shop/", "/wan", "shop/pod/wan", "shop/gvg/a/b"] {
            assert!(parse_group(text).is_err(), "{text}");
        }
        assert_eq!(parse_group_member("gvm/edge").as_deref(), Ok("edge"));
    }

    #[test]
    fn normalizes_printed_names() {
        for (printed, reference) in [
            ("Service shop/api", "shop/Service/api"),
            ("host db", "host/db"),
            ("FQDN:db.0.data.member.getvpn", "data/db.0"),
            ("shop/api", "shop/api"),
        ] {
            assert_eq!(normalize(printed), reference);
        }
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
