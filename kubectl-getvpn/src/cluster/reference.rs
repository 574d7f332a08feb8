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
use operator_core::labels;

use super::connection::{Connection, Kind};
use super::error::{ClusterError, is_forbidden};
use super::member;

/// Jaro similarity above which a name is suggested as a typo correction. clap uses the same
/// threshold for subcommands.
const ALIKE: f64 = 0.7;

/// Returns whether `word` is the singular, plural or short name of kind `K`, with or without the
/// API group.
fn means<K: Resource<DynamicType = ()>>(word: &str, short: &str) -> bool {
    let (name, group) = word.split_once('.').unwrap_or((word, ""));
    let name = name.to_ascii_lowercase();
    let known =
        name == K::kind(&()).to_ascii_lowercase() || name == K::plural(&()) || name == short;
    known && (group.is_empty() || group == K::group(&()))
}

/// Extracts the name from `NAME` or `KIND/NAME`.
fn name_of<K: Resource<DynamicType = ()>>(text: &str, short: &str) -> Result<String, String> {
    match text.split_once('/') {
        None => Ok(text.to_owned()),
        Some((kind, name)) if means::<K>(kind, short) => Ok(name.to_owned()),
        Some(_) => {
            let kind = K::kind(&()).to_ascii_lowercase();
            Err(format!("expected `NAME` or `{kind}/NAME`"))
        }
    }
}

/// Parses a group reference: `NAME` or `getvpngroup/NAME`.
pub fn group(text: &str) -> Result<String, String> {
    name_of::<GetVpnGroup>(text, "gvg")
}

/// Parses a GroupMember reference: `NAME` or `groupmember/NAME`.
pub fn group_member(text: &str) -> Result<String, String> {
    name_of::<GroupMember>(text, "gvm")
}

/// Returns the name in `service/NAME`.
pub fn service(text: &str) -> Option<&str> {
    let (kind, name) = text.split_once('/')?;
    means::<Service>(kind, "svc").then_some(name)
}

/// Returns the entry of `known` most similar to `name`, if it is similar enough to suggest.
pub fn alike<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    known
        .into_iter()
        .map(|it| (strsim::jaro(name, it), it))
        .filter(|(likeness, _)| *likeness > ALIKE)
        .max_by(|one, other| one.0.total_cmp(&other.0))
        .map(|(_, it)| it)
}

/// Appends a "did you mean" suggestion to a key server error if `name` is not among the `known`
/// members.
pub fn advised<'a>(
    error: ClusterError,
    name: &str,
    known: impl Iterator<Item = &'a str> + Clone,
) -> ClusterError {
    match (error, alike(name, known.clone())) {
        (ClusterError::KeyServers { group, message }, Some(meant))
            if !known.into_iter().any(|it| it == name) =>
        {
            let message = format!("{message}; did you mean `{meant}`?");
            ClusterError::KeyServers { group, message }
        }
        (error, _) => error,
    }
}

/// Builds a not-found error that suggests another namespace or a similar name. Uses `fallback_hint`
/// if there is no suggestion.
pub async fn absent<K: Kind>(
    connection: &Connection,
    name: &str,
    parameters: &ListParams,
    otherwise: &str,
) -> ClusterError {
    let (kind, own) = (K::kind(&()), &connection.namespace);
    // The suggestion is best effort. Without cluster-wide access, search only the current
    // namespace.
    let everywhere = Api::<K>::all(connection.client.clone());
    let found = match everywhere.list_metadata(parameters).await {
        Ok(found) => found.items,
        Err(_) => {
            let here = connection.named::<K>().list_metadata(parameters).await;
            here.map(|found| found.items).unwrap_or_default()
        }
    };
    let places: Vec<(String, String)> = found
        .iter()
        .map(|it| (it.namespace().unwrap_or_default(), it.name_any()))
        .collect();
    let here = places.iter().filter(|(namespace, _)| namespace == own);
    let advice = match places.iter().find(|(_, other)| other == name) {
        Some((namespace, _)) => {
            format!("there is one in namespace `{namespace}`: add `-n {namespace}`")
        }
        None => match alike(name, here.map(|(_, other)| other.as_str())) {
            Some(meant) => format!("did you mean `{meant}`?"),
            None => otherwise.to_owned(),
        },
    };
    ClusterError::Usage(format!(
        "there is no {kind} `{name}` in namespace `{own}`; {advice}"
    ))
}

/// Fetches an object by name. Error messages refer to it as `noun`, and include `fallback_hint` if
/// no similar name exists.
pub async fn object<K: Kind>(
    connection: &Connection,
    noun: &str,
    name: &str,
    otherwise: &str,
) -> Result<K, ClusterError> {
    let found = connection.named().get_opt(name).await;
    match found.map_err(ClusterError::api(format!("read {noun} {name}")))? {
        Some(object) => Ok(object),
        None => Err(absent::<K>(connection, name, &ListParams::default(), otherwise).await),
    }
}

/// Resolves `NAME`, `pod/NAME` or a workload reference such as `deployment/NAME` to a pod name. If
/// several pods match, prefers a pod with a running member and prints the choice to stderr. Fails
/// if no pod matches.
pub async fn pod(connection: &Connection, text: &str) -> Result<String, ClusterError> {
    let (kind, name) = text.split_once('/').unwrap_or(("pod", text));
    if !means::<Pod>(kind, "po") {
        return pod_behind(connection, kind, name).await;
    }
    match connection.named::<Pod>().get_opt(name).await {
        Ok(Some(_)) => Ok(name.to_owned()),
        Ok(None) => {
            let ours = ListParams::default().labels(labels::ROLE);
            let otherwise = "`kubectl get pods -A` lists all pods";
            Err(absent::<Pod>(connection, name, &ours, otherwise).await)
        }
        // A user may be allowed to exec into a pod without being allowed to read it.
        Err(error) if is_forbidden(&error) => Ok(name.to_owned()),
        Err(error) => Err(ClusterError::api(format!("read pod {name}"))(error)),
    }
}

/// Returns the name of a pod selected by a workload or Service.
async fn pod_behind(
    connection: &Connection,
    kind: &str,
    name: &str,
) -> Result<String, ClusterError> {
    let resource = match kind {
        _ if means::<Deployment>(kind, "deploy") => ApiResource::erase::<Deployment>(&()),
        _ if means::<StatefulSet>(kind, "sts") => ApiResource::erase::<StatefulSet>(&()),
        _ if means::<DaemonSet>(kind, "ds") => ApiResource::erase::<DaemonSet>(&()),
        _ if means::<ReplicaSet>(kind, "rs") => ApiResource::erase::<ReplicaSet>(&()),
        _ if means::<Job>(kind, "job") => ApiResource::erase::<Job>(&()),
        _ if means::<Service>(kind, "svc") => ApiResource::erase::<Service>(&()),
        _ => {
            return Err(ClusterError::Usage(format!(
                "unsupported kind in `{kind}/{name}`; use pod, deployment, statefulset, daemonset, replicaset, job or service, as in `deployment/NAME`"
            )));
        }
    };
    let (client, namespace) = (connection.client.clone(), &connection.namespace);
    let objects: Api<DynamicObject> = Api::namespaced_with(client, namespace, &resource);
    let object = objects
        .get(name)
        .await
        .map_err(ClusterError::api(format!("read {kind}/{name}")))?;
    let written = object.data["spec"]["selector"].clone();
    let selector = if resource.kind == Service::kind(&()) {
        let labels = serde_json::from_value(written).unwrap_or_default();
        Ok(LabelSelector {
            match_labels: Some(labels),
            ..LabelSelector::default()
        })
    } else {
        serde_json::from_value(written)
    };
    let selector = selector.ok().and_then(|it| Selector::try_from(it).ok());
    // An empty selector would match every pod.
    let selector = selector.filter(|selector| !selector.to_string().is_empty());
    let none = || {
        ClusterError::Usage(format!(
            "{kind}/{name} in namespace `{namespace}` has no pod"
        ))
    };
    let parameters = ListParams::default().labels_from(&selector.ok_or_else(none)?);
    let pods = connection.named::<Pod>().list(&parameters).await;
    let mut pods = pods
        .map_err(ClusterError::api(format!("list the pods of {kind}/{name}")))?
        .items;
    pods.sort_by_key(|pod| (!member::runs(pod), pod.name_any()));
    let chosen = pods.first().ok_or_else(none)?.name_any();
    if pods.len() > 1 {
        runtime::complain!(
            "note: {} pods of {kind}/{name}, using pod/{chosen}",
            pods.len()
        );
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_named_as_kubectl_names_objects() {
        for text in [
            "wan",
            "getvpngroup/wan",
            "GetVpnGroup/wan",
            "getvpngroups/wan",
            "gvg/wan",
            "getvpngroup.getvpn.dev/wan",
        ] {
            assert_eq!(group(text).as_deref(), Ok("wan"), "{text}");
        }
        let refused = group("pod/wan").expect_err("another kind");
        assert!(refused.contains("getvpngroup/NAME"), "{refused}");
        assert!(group("getvpngroup.example.com/wan").is_err());
        assert_eq!(group_member("gvm/edge").as_deref(), Ok("edge"));
    }

    #[test]
    fn the_likest_name_was_meant_and_none_when_all_differ() {
        let known = ["branches", "branch-office", "shop"];
        assert_eq!(alike("brunches", known), Some("branches"));
        assert_eq!(alike("wxyz", known), None);
    }

    #[test]
    fn a_refusal_names_the_member_that_was_meant_unless_it_is_about_another_matter() {
        let said = |name: &str| {
            let refusal = ClusterError::KeyServers {
                group: "wan".to_owned(),
                message: "no".to_owned(),
            };
            let known = ["FQDN:edge-1.example.com", "FQDN:web-0.example.com"];
            advised(refusal, name, known.into_iter()).to_string()
        };
        let meant = "key servers of wan: no; did you mean `FQDN:edge-1.example.com`?";
        assert_eq!(said("FQDN:egde-1.example.com"), meant);
        assert_eq!(said("FQDN:web-0.example.com"), "key servers of wan: no");
        assert_eq!(said("xyz"), "key servers of wan: no");
    }
}
