//! Server-side apply for objects that the operator owns.
//!
//! [`Applier::apply_if_changed`] performs every apply. It creates missing objects and skips
//! up-to-date objects. It updates only objects that the operator owns (see [`ownership`]).
//!
//! Each update carries the expected UID and resource version. The update therefore fails if the
//! object was replaced after the ownership check.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::{Api, Client, ResourceExt};
use operator_core::key_server::ownership::{self, ConflictingObject};
use operator_core::objects::fingerprint;
use operator_core::objects::labels;
use runtime::lock;
use serde::Serialize;

use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::{NamespacedResource, by_name};
use crate::k8s::watch_store::WatchStore;
use crate::metrics::{Metrics, ResourceKindLabel};

/// A `resourceVersion` that makes a server-side apply create-only. Every stored object has a higher
/// version, so the apply fails if the object exists.
///
/// A plain `create` would assign the object's fields to an `Update` field manager. Later applies
/// could not remove such fields.
const CREATE_ONLY_RESOURCE_VERSION: &str = "1";
/// Maximum number of apply attempts when another client modifies the object concurrently.
const MAX_APPLY_ATTEMPTS: usize = 5;

/// Writes objects with server-side apply. Clones share the cache of applied objects.
#[derive(Clone)]
pub struct Applier {
    client: Client,
    metrics: Metrics,
    applied: Arc<Mutex<HashMap<ObjectKey, LastAppliedManifest>>>,
    /// Objects that could not be applied because a third-party object has the same name.
    name_conflicts: Arc<Mutex<BTreeSet<ObjectKey>>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ObjectKey {
    kind: String,
    namespace: String,
    name: String,
}

/// A record of the last server-side apply: the manifest's hash and the resulting object version.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LastAppliedManifest {
    fingerprint: String,
    version: Option<String>,
}

impl Applier {
    /// Creates an applier with an empty cache.
    pub fn new(client: Client, metrics: Metrics) -> Self {
        Self { client, metrics, applied: Arc::default(), name_conflicts: Arc::default() }
    }

    /// Returns whether the last apply failed because an unrelated object already has this name.
    pub fn has_name_conflict(&self, kind: &str, namespace: &str, name: &str) -> bool {
        let key = ObjectKey {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        lock(&self.name_conflicts).contains(&key)
    }

    /// Writes `object` with server-side apply. Returns whether a request was sent.
    ///
    /// Skips the request if both the manifest and the live object are unchanged since the last
    /// apply. `existing` is the cached metadata of the live object.
    ///
    /// Fails with [`Error::NameConflict`] if an unrelated object has the same name. Also fails if
    /// the API server rejects the request.
    pub async fn apply_if_changed<K: NamespacedResource + Serialize>(
        &self,
        object: &K,
        existing: Option<&ObjectMeta>,
    ) -> Result<bool, Error> {
        let meta = object.meta();
        let key = ObjectKey {
            kind: K::kind(&()).into_owned(),
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
        };
        let desired_fingerprint = fingerprint::hash_hex(object);
        let to_last_applied = |meta: &ObjectMeta| LastAppliedManifest {
            fingerprint: desired_fingerprint.clone(),
            version: version_ignoring_status(meta),
        };
        if let Some(existing) = existing
            && lock(&self.applied).get(&key) == Some(&to_last_applied(existing))
        {
            return Ok(false);
        }
        let result = self.apply_with_retries(object, &key, existing).await;
        match &result {
            Err(Error::NameConflict(_)) => lock(&self.name_conflicts).insert(key.clone()),
            _ => lock(&self.name_conflicts).remove(&key),
        };
        let result = result?;
        lock(&self.applied).insert(key, to_last_applied(result.meta()));
        Ok(true)
    }

    /// Looks up the object's metadata in the watch cache, then calls [`Self::apply_if_changed`].
    pub async fn apply_with_cached_metadata<K: NamespacedResource + Serialize>(
        &self,
        object: &K,
        watched: &WatchStore<PartialObjectMeta<K>>,
    ) -> Result<(), Error> {
        let existing = watched.get(&object.namespace().unwrap_or_default(), &object.name_any());
        let existing = existing.as_deref().map(|existing| &existing.metadata);
        self.apply_if_changed(object, existing).await.map(drop)
    }

    /// Creates or updates the object. `existing` is its last known metadata, which may be stale.
    async fn apply_with_retries<K: NamespacedResource + Serialize>(
        &self,
        object: &K,
        key: &ObjectKey,
        existing: Option<&ObjectMeta>,
    ) -> Result<K, Error> {
        let api: Api<K> = Api::namespaced(self.client.clone(), &key.namespace);
        let operation = || format!("apply {} {}/{}", key.kind, key.namespace, key.name);
        // Force the apply, to revert changes that other field managers made to the operator's
        // fields.
        let parameters = PatchParams::apply(labels::FIELD_MANAGER).force();
        let mut existing = existing.cloned();
        let mut keep_owners = false;
        for _ in 0..MAX_APPLY_ATTEMPTS {
            let mut manifest = object.clone();
            match &existing {
                None => {
                    manifest.meta_mut().resource_version =
                        Some(CREATE_ONLY_RESOURCE_VERSION.to_owned())
                }
                Some(existing) => {
                    check_ownership(&key.kind, object.meta(), existing)?;
                    let meta = manifest.meta_mut();
                    meta.uid.clone_from(&existing.uid);
                    meta.resource_version.clone_from(&existing.resource_version);
                    meta.owner_references = if keep_owners {
                        existing.owner_references.clone()
                    } else {
                        ownership::merge_owner_references(object.meta(), existing)
                    };
                }
            }
            match api.patch(&key.name, &parameters, &Patch::Apply(&manifest)).await {
                Ok(result) => {
                    self.log_and_count_apply(key, result.meta());
                    return Ok(result);
                }
                // On a conflict, fetch the metadata again and retry. Another client has created,
                // replaced or modified the object.
                Err(kube::Error::Api(status)) if status.code == 409 => {
                    existing = fetch_metadata(&api, key).await.api_context(operation)?;
                }
                // Some clusters require `delete` permission to change owner references. On a 403,
                // retry without changing them. They may be stale, for example after a restore from
                // backup, but the object still works.
                Err(kube::Error::Api(status))
                    if status.code == 403
                        && !keep_owners
                        && existing.as_ref().is_some_and(|existing| {
                            existing.owner_references != manifest.meta().owner_references
                        }) =>
                {
                    tracing::warn!(
                        kind = key.kind,
                        namespace = key.namespace,
                        name = key.name,
                        error = %status,
                        "cannot change the owner of an object; it may not be deleted with its group"
                    );
                    keep_owners = true;
                }
                Err(error) => return Err(error).api_context(operation),
            }
        }
        Err(Error::Transient(format!(
            "{}: every attempt conflicted with another client's change to the object",
            operation()
        )))
    }

    fn log_and_count_apply(&self, key: &ObjectKey, result: &ObjectMeta) {
        let kind = kind_label(&key.kind);
        self.metrics.applies.get_or_create(&ResourceKindLabel { kind }).inc();
        tracing::debug!(
            kind,
            namespace = key.namespace,
            name = key.name,
            version = result.resource_version,
            "applied"
        );
    }
}

/// Checks that the operator owns `existing` and may overwrite it with `desired`. Fails with
/// [`Error::NameConflict`] otherwise.
pub fn check_ownership(
    kind: &str,
    desired: &ObjectMeta,
    existing: &ObjectMeta,
) -> Result<(), Error> {
    if ownership::is_owned_by_operator(desired, existing) {
        return Ok(());
    }
    Err(Error::NameConflict(vec![ConflictingObject::from_desired(kind, desired)]))
}

/// Adds any name conflicts in `result` to `conflicts` and returns `Ok`, so that the reconcile
/// continues. Returns other errors unchanged.
pub fn collect_name_conflicts(
    conflicts: &mut Vec<ConflictingObject>,
    result: Result<(), Error>,
) -> Result<(), Error> {
    match result {
        Err(Error::NameConflict(more)) => {
            conflicts.extend(more);
            Ok(())
        }
        other => other,
    }
}

/// Fetches an object's current metadata. Uses `get` for Secrets and `list` for other kinds, because
/// the operator's RBAC role allows only those reads.
async fn fetch_metadata<K: NamespacedResource>(
    api: &Api<K>,
    key: &ObjectKey,
) -> kube::Result<Option<ObjectMeta>> {
    let found = if key.kind == "Secret" {
        api.get_metadata_opt(&key.name).await?
    } else {
        let listed = api.list_metadata(&by_name(&key.name)).await?;
        listed.items.into_iter().next()
    };
    Ok(found.map(|found| found.metadata))
}

/// Returns a string that changes when an object is modified or recreated, but not when only its
/// status changes.
///
/// The string is a hash of the UID, generation, labels, annotations and owner references. For kinds
/// without a generation, it is the resource version.
fn version_ignoring_status(meta: &ObjectMeta) -> Option<String> {
    if meta.generation.is_none() {
        return meta.resource_version.clone();
    }
    let unversioned_metadata = (&meta.labels, &meta.annotations, &meta.owner_references);
    Some(fingerprint::hash_hex(&(&meta.uid, meta.generation, unversioned_metadata)))
}

/// Maps a resource kind to its metric label value.
fn kind_label(kind: &str) -> &'static str {
    const KIND_LABEL_VALUES: [&str; 8] = [
        "ConfigMap",
        "NetworkPolicy",
        "PersistentVolumeClaim",
        "PodDisruptionBudget",
        "Secret",
        "Service",
        "ServiceAccount",
        "StatefulSet",
    ];
    KIND_LABEL_VALUES.into_iter().find(|known| *known == kind).unwrap_or("Other")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::api::core::v1::ConfigMap;
    use operator_core::key_server::build::build_common_metadata;
    use serde_json::{Value, json};

    use super::*;
    use crate::test_support::fake_api_server::FakeApiServer;

    const PATH: &str = "/api/v1/namespaces/wan/configmaps/news-ks";

    /// Returns the desired ConfigMap of the group `news` with the given UID.
    fn desired_config_map(uid: &str, text: &str) -> ConfigMap {
        let mut object = ConfigMap {
            metadata: build_common_metadata("news", uid),
            data: Some(BTreeMap::from([("file".to_owned(), text.to_owned())])),
            ..ConfigMap::default()
        };
        object.metadata.name = Some("news-ks".to_owned());
        object.metadata.namespace = Some("wan".to_owned());
        object
    }

    fn metadata(object: &Value) -> ObjectMeta {
        serde_json::from_value(object["metadata"].clone()).expect("metadata")
    }

    fn applier(server: &FakeApiServer) -> Applier {
        Applier::new(server.client(), Metrics::new(|_| {}).0)
    }

    /// Returns a ConfigMap with the same name that the operator does not own.
    fn third_party_config_map() -> Value {
        json!({ "metadata": { "name": "news-ks" }, "data": { "a": "b" } })
    }

    #[tokio::test]
    async fn never_overwrites_third_party_object() {
        let server = FakeApiServer::default();
        let applier = applier(&server);
        let first = server.put(PATH, third_party_config_map());
        // The watch does not include objects without the operator's labels.
        let rejected = applier.apply_if_changed(&desired_config_map("1", "x"), None).await;
        assert!(matches!(rejected, Err(Error::NameConflict(_))), "{rejected:?}");
        assert_eq!(server.get(PATH), Some(first));
        assert!(applier.has_name_conflict("ConfigMap", "wan", "news-ks"));

        server.remove(PATH);
        let created = applier.apply_if_changed(&desired_config_map("1", "x"), None).await;
        assert!(created.expect("made"));
        assert!(!applier.has_name_conflict("ConfigMap", "wan", "news-ks"));

        // A third party replaces the operator's object after its metadata was read.
        let seen = metadata(&server.get(PATH).expect("ours"));
        let second = server.put(PATH, third_party_config_map());
        let rejected = applier.apply_if_changed(&desired_config_map("1", "y"), Some(&seen)).await;
        let message = rejected.expect_err("not ours").to_string();
        assert!(message.starts_with("ConfigMap `news-ks` is not owned"), "{message}");
        assert_eq!(server.get(PATH), Some(second));
    }

    #[tokio::test]
    async fn applies_only_when_object_changed() {
        let server = FakeApiServer::default();
        let applier = applier(&server);
        applier.apply_if_changed(&desired_config_map("1", "x"), None).await.expect("made");
        assert_eq!(server.take_requests(), [format!("PATCH {PATH}")]);
        let seen = metadata(&server.get(PATH).expect("ours"));
        let again = applier.apply_if_changed(&desired_config_map("1", "x"), Some(&seen)).await;
        assert!(!again.expect("nothing to do"));
        assert!(server.take_requests().is_empty());

        let changed = applier.apply_if_changed(&desired_config_map("1", "y"), Some(&seen)).await;
        assert!(changed.expect("changed"));
        assert_eq!(server.take_requests(), [format!("PATCH {PATH}")]);
        // The metadata from the watch is now stale.
        let changed = applier.apply_if_changed(&desired_config_map("1", "z"), Some(&seen)).await;
        assert!(changed.expect("changed"));
        assert_eq!(server.get(PATH).expect("ours")["data"]["file"], "z");
    }

    #[tokio::test]
    async fn restores_removed_labels_despite_unchanged_generation() {
        let server = FakeApiServer::default();
        let applier = applier(&server);
        applier.apply_if_changed(&desired_config_map("1", "x"), None).await.expect("made");
        let mut object = server.get(PATH).expect("ours");
        object["metadata"]["generation"] = json!(1);
        let seen = metadata(&server.put(PATH, object.clone()));
        let changed = applier.apply_if_changed(&desired_config_map("1", "x"), Some(&seen)).await;
        assert!(changed.expect("apply succeeds"));
        let seen = metadata(&server.get(PATH).expect("ours"));
        let again = applier.apply_if_changed(&desired_config_map("1", "x"), Some(&seen)).await;
        assert!(!again.expect("nothing to do"), "{seen:?}");

        let labels = std::mem::take(&mut object["metadata"]["labels"]);
        let seen = metadata(&server.put(PATH, object));
        let changed = applier.apply_if_changed(&desired_config_map("1", "x"), Some(&seen)).await;
        assert!(changed.expect("labels are restored"));
        assert_eq!(server.get(PATH).expect("ours")["metadata"]["labels"], labels);
    }

    #[tokio::test]
    async fn adopts_restored_objects_even_if_owner_cannot_change() {
        for owner_change_forbidden in [false, true] {
            for previous_owner in [None, Some("earlier")] {
                let server = FakeApiServer::default();
                let mut restored =
                    json!(desired_config_map(previous_owner.unwrap_or_default(), "old"));
                if previous_owner.is_none() {
                    restored["metadata"]["ownerReferences"] = Value::Null;
                }
                let restored = metadata(&server.put(PATH, restored));
                if owner_change_forbidden {
                    server.forbid_owner_changes();
                }
                let applied = applier(&server)
                    .apply_if_changed(&desired_config_map("now", "new"), Some(&restored))
                    .await;
                assert!(applied.expect("applied"), "{owner_change_forbidden}, {previous_owner:?}");
                let object = server.get(PATH).expect("there");
                assert_eq!(object["data"]["file"], "new");
                let owners = metadata(&object).owner_references.unwrap_or_default();
                let mut controllers = owners.iter().filter(|it| it.controller == Some(true));
                let controller = controllers.next().map(|owner| owner.uid.as_str());
                assert_eq!(
                    controller,
                    if owner_change_forbidden { previous_owner } else { Some("now") }
                );
            }
        }
    }
}
