//! Shared helpers for get, patch and delete requests to the Kubernetes API server.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::error::{Error, KubeResultExt as _};

/// A statically typed Kubernetes resource, either the full object or only its metadata.
pub trait StaticResource:
    Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

impl<K> StaticResource for K where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

/// A namespace-scoped Kubernetes resource.
pub trait NamespacedResource: StaticResource<Scope = NamespaceResourceScope> {}

impl<K: StaticResource<Scope = NamespaceResourceScope>> NamespacedResource for K {}

/// Fetches an object from the API server, or returns `None` if it does not exist. `kind` names the
/// object in error messages.
pub(crate) async fn read<K: NamespacedResource>(
    client: &Client,
    kind: &str,
    namespace: &str,
    name: &str,
) -> Result<Option<K>, Error> {
    let api: Api<K> = Api::namespaced(client.clone(), namespace);
    let found = api.get_opt(name).await;
    found.api_context(|| format!("read {kind} {namespace}/{name}"))
}

/// Like [`read`], but fetches only the object's metadata.
pub(crate) async fn read_metadata<K: NamespacedResource>(
    client: &Client,
    kind: &str,
    namespace: &str,
    name: &str,
) -> Result<Option<ObjectMeta>, Error> {
    let api: Api<K> = Api::namespaced(client.clone(), namespace);
    let found = api.get_metadata_opt(name).await;
    let found = found.api_context(|| format!("read {kind} {namespace}/{name}"))?;
    Ok(found.map(|found| found.metadata))
}

/// Selects one object, for kinds that the operator may list but not get.
pub(crate) fn by_name(name: &str) -> ListParams {
    ListParams::default().fields(&format!("metadata.name={name}"))
}

/// Updates an object with a JSON merge patch (RFC 7396).
pub(crate) async fn merge_patch<K: StaticResource>(
    api: &Api<K>,
    name: &str,
    patch: Value,
) -> kube::Result<K> {
    let parameters = PatchParams::default();
    api.patch(name, &parameters, &Patch::Merge(patch)).await
}

/// Deletes the object with this `uid`. Also succeeds if the object is already gone or was recreated
/// with another UID.
pub(crate) async fn delete<K: StaticResource>(
    api: &Api<K>,
    name: &str,
    uid: Option<String>,
    parameters: DeleteParams,
) -> kube::Result<()> {
    let parameters = parameters.preconditions(Preconditions { uid, resource_version: None });
    match api.delete(name, &parameters).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        other => other.map(drop),
    }
}

/// Fails with a conflict if `object` has changed since it was read.
pub(crate) async fn set_finalizers<K: NamespacedResource>(
    client: &Client,
    object: &K,
    finalizers: Vec<String>,
) -> kube::Result<()> {
    let api = Api::<K>::namespaced(client.clone(), &object.namespace().unwrap_or_default());
    let metadata =
        json!({ "resourceVersion": object.resource_version(), "finalizers": finalizers });
    merge_patch(&api, &object.name_any(), json!({ "metadata": metadata })).await.map(drop)
}

/// Adds or removes one finalizer. The next reconciliation sees an object that has changed.
pub(crate) async fn set_finalizer<K: NamespacedResource>(
    client: &Client,
    object: &K,
    name: &str,
    is_present: bool,
) -> Result<(), Error> {
    let mut finalizers = object.finalizers().to_vec();
    finalizers.retain(|finalizer| finalizer != name);
    finalizers.extend(is_present.then(|| name.to_owned()));
    match set_finalizers(client, object, finalizers).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        result => result.api_context(|| {
            format!("change the finalizers of {} {}", K::kind(&()), object.name_any())
        }),
    }
}
