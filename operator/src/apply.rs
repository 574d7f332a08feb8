//! Server-side apply for objects that the operator owns. Objects that are up to date are skipped.
//!
//! Every apply goes through [`Applier::ensure`], which creates missing objects and updates those
//! that [`ownership`] attributes to the operator. A third-party object with the same name is left
//! untouched. Each request carries the expected UID and resource version, so the API server rejects
//! the write if the object was replaced after the ownership check.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::{Api, Client, ResourceExt};
use operator_core::fingerprint;
use operator_core::key_server::ownership::{self, Foreign};
use operator_core::labels;
use runtime::lock;
use serde::Serialize;

use crate::error::{Doing as _, Error};
use crate::kube_requests::Namespaced;
use crate::metrics::{KindLabel, Metrics};
use crate::watch_store::Objects;

/// Resource version that makes an apply succeed only if the object does not exist yet.
///
/// No object has this version, because the storage revision has advanced before the first object is
/// written. Using `create` instead would register the operator as an `Update` field manager, so
/// fields dropped from later applies would not be removed.
const NEW: &str = "1";
/// Maximum number of apply attempts when another client modifies the object concurrently.
const ATTEMPTS: usize = 5;

/// Writes objects with server-side apply. Clones share the cache of applied objects.
#[derive(Clone)]
pub struct Applier {
    client: Client,
    metrics: Metrics,
    applied: Arc<Mutex<HashMap<Key, Applied>>>,
    /// Objects that could not be applied because a third-party object has the same name.
    taken: Arc<Mutex<BTreeSet<Key>>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Key {
    kind: String,
    namespace: String,
    name: String,
}

/// Fingerprint of the last applied manifest, and the object version that resulted.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Applied {
    fingerprint: String,
    version: Option<String>,
}

impl Applier {
    /// Creates an applier with an empty cache.
    pub fn new(client: Client, metrics: Metrics) -> Self {
        Self {
            client,
            metrics,
            applied: Arc::default(),
            taken: Arc::default(),
        }
    }

    /// Returns whether the last apply of this object failed because a third-party object has its
    /// name.
    pub fn is_taken(&self, kind: &str, namespace: &str, name: &str) -> bool {
        let key = Key {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        lock(&self.taken).contains(&key)
    }

    /// Applies `object`, unless the same manifest was applied before and `existing`, the metadata
    /// from the watch, has not changed since. Returns whether an apply was sent.
    ///
    /// Fails with [`Error::NameConflict`] if a third-party object has the name. Also fails if the
    /// API server rejects the request.
    pub async fn ensure<K: Namespaced + Serialize>(
        &self,
        object: &K,
        present: Option<&ObjectMeta>,
    ) -> Result<bool, Error> {
        let meta = object.meta();
        let key = Key {
            kind: K::kind(&()).into_owned(),
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
        };
        let wanted = fingerprint::of(object);
        let with_version_of = |meta: &ObjectMeta| Applied {
            fingerprint: wanted.clone(),
            version: version(meta),
        };
        if let Some(present) = present
            && lock(&self.applied).get(&key) == Some(&with_version_of(present))
        {
            return Ok(false);
        }
        let result = self.write(object, &key, present).await;
        match &result {
            Err(Error::Foreign(_)) => lock(&self.taken).insert(key.clone()),
            _ => lock(&self.taken).remove(&key),
        };
        let result = result?;
        lock(&self.applied).insert(key, with_version_of(result.meta()));
        Ok(true)
    }

    /// Calls [`Self::ensure`] with the object's cached metadata from `watched`.
    pub async fn ensure_watched<K: Namespaced + Serialize>(
        &self,
        object: &K,
        watched: &Objects<PartialObjectMeta<K>>,
    ) -> Result<(), Error> {
        let present = watched.get(&object.namespace().unwrap_or_default(), &object.name_any());
        let present = present.as_deref().map(|present| &present.metadata);
        self.ensure(object, present).await.map(drop)
    }

    /// Creates or updates the object. `existing` is its last known metadata, which may be stale.
    async fn write<K: Namespaced + Serialize>(
        &self,
        object: &K,
        key: &Key,
        present: Option<&ObjectMeta>,
    ) -> Result<K, Error> {
        let api: Api<K> = Api::namespaced(self.client.clone(), &key.namespace);
        let what = || format!("apply {} {}/{}", key.kind, key.namespace, key.name);
        // Force the apply, to revert changes that other field managers made to the operator's
        // fields.
        let parameters = PatchParams::apply(labels::MANAGER).force();
        let mut present = present.cloned();
        let mut keep_owners = false;
        for _ in 0..ATTEMPTS {
            let mut form = object.clone();
            match &present {
                None => form.meta_mut().resource_version = Some(NEW.to_owned()),
                Some(present) => {
                    own(&key.kind, object.meta(), present)?;
                    let meta = form.meta_mut();
                    meta.uid.clone_from(&present.uid);
                    meta.resource_version.clone_from(&present.resource_version);
                    meta.owner_references = if keep_owners {
                        present.owner_references.clone()
                    } else {
                        ownership::owners(object.meta(), present)
                    };
                }
            }
            match api
                .patch(&key.name, &parameters, &Patch::Apply(&form))
                .await
            {
                Ok(result) => {
                    self.count(key, result.meta());
                    return Ok(result);
                }
                // The object was created, replaced or modified concurrently. Fetch its metadata
                // again and retry.
                Err(kube::Error::Api(status)) if status.code == 409 => {
                    present = look(&api, key).await.doing(what)?;
                }
                // Some clusters require delete permission to change owner references. Retry with
                // the existing owners, because an object restored from a backup is still usable.
                Err(kube::Error::Api(status))
                    if status.code == 403
                        && !keep_owners
                        && present.as_ref().is_some_and(|present| {
                            present.owner_references != form.meta().owner_references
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
                Err(error) => return Err(error).doing(what),
            }
        }
        Err(Error::Retried(format!(
            "{}: another client keeps changing it",
            what()
        )))
    }

    fn count(&self, key: &Key, result: &ObjectMeta) {
        let kind = kind_label(&key.kind);
        self.metrics
            .applies
            .get_or_create(&KindLabel { kind })
            .inc();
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
pub fn own(kind: &str, wanted: &ObjectMeta, present: &ObjectMeta) -> Result<(), Error> {
    if ownership::is_ours(wanted, present) {
        return Ok(());
    }
    Err(Error::Foreign(vec![Foreign::instead_of(kind, wanted)]))
}

/// Moves name conflicts from `result` into `conflicts`, so that reconciliation can continue with
/// the unaffected objects. Other errors are passed through.
pub fn aside(foreign: &mut Vec<Foreign>, result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::Foreign(more)) => {
            foreign.extend(more);
            Ok(())
        }
        other => other,
    }
}

/// Fetches the object's current metadata. The operator's RBAC role allows `get` but not `list` for
/// Secrets, and `list` but not `get` for the other kinds.
async fn look<K: Namespaced>(api: &Api<K>, key: &Key) -> kube::Result<Option<ObjectMeta>> {
    let found = if key.kind == "Secret" {
        api.get_metadata_opt(&key.name).await?
    } else {
        let parameters = ListParams::default().fields(&format!("metadata.name={}", key.name));
        let listed = api.list_metadata(&parameters).await?;
        listed.items.into_iter().next()
    };
    Ok(found.map(|found| found.metadata))
}

/// Returns a value that changes when the object is modified or recreated, but not on status
/// updates.
///
/// The value covers the UID, the generation, and the metadata that does not increment the
/// generation. Kinds without a generation use their resource version.
fn version(meta: &ObjectMeta) -> Option<String> {
    if meta.generation.is_none() {
        return meta.resource_version.clone();
    }
    let uncounted = (&meta.labels, &meta.annotations, &meta.owner_references);
    Some(fingerprint::of(&(&meta.uid, meta.generation, uncounted)))
}

/// Maps a resource kind to its metric label value.
fn kind_label(kind: &str) -> &'static str {
    const KINDS: [&str; 8] = [
        "ConfigMap",
        "NetworkPolicy",
        "PersistentVolumeClaim",
        "PodDisruptionBudget",
        "Secret",
        "Service",
        "ServiceAccount",
        "StatefulSet",
    ];
    KINDS
        .into_iter()
        .find(|known| *known == kind)
        .unwrap_or("Other")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::api::core::v1::ConfigMap;
    use operator_core::key_server::build::of_group;
    use serde_json::{Value, json};

    use super::*;
    use crate::fake_api_server::ApiServer;

    const PATH: &str = "/api/v1/namespaces/wan/configmaps/news-ks";

    /// Returns the desired ConfigMap of the group `news` with the given UID.
    fn wanted(uid: &str, text: &str) -> ConfigMap {
        let mut object = ConfigMap {
            metadata: of_group("news", uid),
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

    fn applier(server: &ApiServer) -> Applier {
        Applier::new(server.client(), Metrics::new(|_| {}).0)
    }

    /// Returns a ConfigMap with the same name that the operator does not own.
    fn of_somebody_else() -> Value {
        json!({ "metadata": { "name": "news-ks" }, "data": { "a": "b" } })
    }

    #[tokio::test]
    async fn an_object_of_somebody_else_stays_as_it_is_whenever_it_appears() {
        let server = ApiServer::default();
        let applier = applier(&server);
        let first = server.put(PATH, of_somebody_else());
        // The watch does not include objects without the operator's labels.
        let refused = applier.ensure(&wanted("1", "x"), None).await;
        assert!(matches!(refused, Err(Error::Foreign(_))), "{refused:?}");
        assert_eq!(server.get(PATH), Some(first));
        assert!(applier.is_taken("ConfigMap", "wan", "news-ks"));

        server.remove(PATH);
        let made = applier.ensure(&wanted("1", "x"), None).await;
        assert!(made.expect("made"));
        assert!(!applier.is_taken("ConfigMap", "wan", "news-ks"));

        // A third party replaces the operator's object after its metadata was read.
        let seen = metadata(&server.get(PATH).expect("ours"));
        let second = server.put(PATH, of_somebody_else());
        let refused = applier.ensure(&wanted("1", "y"), Some(&seen)).await;
        let message = refused.expect_err("not ours").to_string();
        assert!(
            message.starts_with("ConfigMap `news-ks` is there"),
            "{message}"
        );
        assert_eq!(server.get(PATH), Some(second));
    }

    #[tokio::test]
    async fn what_did_not_change_is_not_asked_for_and_what_changed_is_made_right() {
        let server = ApiServer::default();
        let applier = applier(&server);
        applier.ensure(&wanted("1", "x"), None).await.expect("made");
        assert_eq!(server.requests(), [format!("PATCH {PATH}")]);
        let seen = metadata(&server.get(PATH).expect("ours"));
        let again = applier.ensure(&wanted("1", "x"), Some(&seen)).await;
        assert!(!again.expect("nothing to do"));
        assert!(server.requests().is_empty());

        let changed = applier.ensure(&wanted("1", "y"), Some(&seen)).await;
        assert!(changed.expect("changed"));
        assert_eq!(server.requests(), [format!("PATCH {PATH}")]);
        // The metadata from the watch is now stale.
        let changed = applier.ensure(&wanted("1", "z"), Some(&seen)).await;
        assert!(changed.expect("changed"));
        assert_eq!(server.get(PATH).expect("ours")["data"]["file"], "z");
    }

    #[tokio::test]
    async fn labels_that_somebody_removes_come_back_although_they_count_for_no_generation() {
        let server = ApiServer::default();
        let applier = applier(&server);
        applier.ensure(&wanted("1", "x"), None).await.expect("made");
        let mut object = server.get(PATH).expect("ours");
        object["metadata"]["generation"] = json!(1);
        let seen = metadata(&server.put(PATH, object.clone()));
        let changed = applier.ensure(&wanted("1", "x"), Some(&seen)).await;
        assert!(changed.expect("apply succeeds"));
        let seen = metadata(&server.get(PATH).expect("ours"));
        let again = applier.ensure(&wanted("1", "x"), Some(&seen)).await;
        assert!(!again.expect("nothing to do"), "{seen:?}");

        let labels = std::mem::take(&mut object["metadata"]["labels"]);
        let seen = metadata(&server.put(PATH, object));
        let changed = applier.ensure(&wanted("1", "x"), Some(&seen)).await;
        assert!(changed.expect("labels are restored"));
        assert_eq!(
            server.get(PATH).expect("ours")["metadata"]["labels"],
            labels
        );
    }

    #[tokio::test]
    async fn objects_from_a_backup_are_taken_over_also_where_their_owner_cannot_be_changed() {
        for fixed in [false, true] {
            for earlier in [None, Some("earlier")] {
                let server = ApiServer::default();
                let mut restored = json!(wanted(earlier.unwrap_or_default(), "old"));
                if earlier.is_none() {
                    restored["metadata"]["ownerReferences"] = Value::Null;
                }
                let restored = metadata(&server.put(PATH, restored));
                if fixed {
                    server.fix_owners();
                }
                let applied = applier(&server)
                    .ensure(&wanted("now", "new"), Some(&restored))
                    .await;
                assert!(applied.expect("applied"), "{fixed}, {earlier:?}");
                let object = server.get(PATH).expect("there");
                assert_eq!(object["data"]["file"], "new");
                let owners = metadata(&object).owner_references.unwrap_or_default();
                let mut controllers = owners.iter().filter(|it| it.controller == Some(true));
                let controller = controllers.next().map(|owner| owner.uid.as_str());
                assert_eq!(controller, if fixed { earlier } else { Some("now") });
            }
        }
    }
}
