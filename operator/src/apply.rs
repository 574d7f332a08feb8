//! Server-side apply of the operator's own objects, and of nothing that is as it should be already.
//!
//! Everything that is applied goes through [`Applier::ensure`], which makes what is not there and changes what is ours, as
//! [`ownership`] tells. An object of somebody else that has the name stays as it is. Between the look and the write nobody
//! can put another one in its place: each request says which state of the object it is for, and the API server refuses it
//! for any other.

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

use crate::api::Namespaced;
use crate::error::{Doing as _, Error};
use crate::metrics::{KindLabel, Metrics};
use crate::store::Objects;

/// The version of an object that must not be there yet. No object has it: the storage has written before the first one. To
/// `create` instead would make us a manager who updates, and then fields that we apply no more would stay.
const NEW: &str = "1";
/// How often an object is looked at again that somebody changes at the same time.
const ATTEMPTS: usize = 5;

/// Applies objects. Clones share what they know.
#[derive(Clone)]
pub struct Applier {
    client: Client,
    metrics: Metrics,
    applied: Arc<Mutex<HashMap<Key, Applied>>>,
    /// Names that are taken.
    taken: Arc<Mutex<BTreeSet<Key>>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Key {
    kind: String,
    namespace: String,
    name: String,
}

/// What was applied last, and what the API server made of it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Applied {
    fingerprint: String,
    version: Option<String>,
}

impl Applier {
    /// An applier that has applied nothing yet.
    pub fn new(client: Client, metrics: Metrics) -> Self {
        Self {
            client,
            metrics,
            applied: Arc::default(),
            taken: Arc::default(),
        }
    }

    /// Whether an object of somebody else was there when one of that kind and name was last to be applied.
    pub fn is_taken(&self, kind: &str, namespace: &str, name: &str) -> bool {
        let key = Key {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        lock(&self.taken).contains(&key)
    }

    /// Applies `object` unless it was applied in this form before and `present`, what the watch shows, has not changed
    /// since. Says whether it did.
    /// Errors: [`Error::Foreign`] when somebody else's object is there; what the API server refuses.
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

    /// [`Self::ensure`], with what the watch of its kind shows of the object.
    pub async fn ensure_watched<K: Namespaced + Serialize>(
        &self,
        object: &K,
        watched: &Objects<PartialObjectMeta<K>>,
    ) -> Result<(), Error> {
        let present = watched.get(&object.namespace().unwrap_or_default(), &object.name_any());
        let present = present.as_deref().map(|present| &present.metadata);
        self.ensure(object, present).await.map(drop)
    }

    /// Makes the object, or changes the one that is there. `present` is what was last seen of it, which may be old.
    async fn write<K: Namespaced + Serialize>(
        &self,
        object: &K,
        key: &Key,
        present: Option<&ObjectMeta>,
    ) -> Result<K, Error> {
        let api: Api<K> = Api::namespaced(self.client.clone(), &key.namespace);
        let what = || format!("apply {} {}/{}", key.kind, key.namespace, key.name);
        // What we own is ours: other managers' changes to our fields are undone.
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
                // Another one than we thought, or in another state.
                Err(kube::Error::Api(status)) if status.code == 409 => {
                    present = look(&api, key).await.doing(what)?;
                }
                // Some clusters let only those change an owner who may delete the object. One that came back from a backup is
                // of use all the same.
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

/// Sees that `present` is the object that is wanted as `wanted`.
/// Errors: [`Error::Foreign`] when it is somebody else's.
pub fn own(kind: &str, wanted: &ObjectMeta, present: &ObjectMeta) -> Result<(), Error> {
    if ownership::is_ours(wanted, present) {
        return Ok(());
    }
    Err(Error::Foreign(vec![Foreign::instead_of(kind, wanted)]))
}

/// Puts objects of somebody else aside, in `foreign`, so that work goes on with what does not need them.
pub fn aside(foreign: &mut Vec<Foreign>, result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::Foreign(more)) => {
            foreign.extend(more);
            Ok(())
        }
        other => other,
    }
}

/// The object as it is now. Secrets may be read by name and not listed, all others the other way round.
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

/// What changes when somebody changes the object or makes it again, and not when its status does: its generation and what a
/// generation does not count, or for kinds without one its version.
fn version(meta: &ObjectMeta) -> Option<String> {
    if meta.generation.is_none() {
        return meta.resource_version.clone();
    }
    let uncounted = (&meta.labels, &meta.annotations, &meta.owner_references);
    Some(fingerprint::of(&(&meta.uid, meta.generation, uncounted)))
}

/// The kinds that are applied, as labels.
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
    use crate::api_server::ApiServer;

    const PATH: &str = "/api/v1/namespaces/wan/configmaps/news-ks";

    /// What the group `news` with this identity wants.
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

    /// An object as its owner wrote it.
    fn of_somebody_else() -> Value {
        json!({ "metadata": { "name": "news-ks" }, "data": { "a": "b" } })
    }

    #[tokio::test]
    async fn an_object_of_somebody_else_stays_as_it_is_whenever_it_appears() {
        let server = ApiServer::default();
        let applier = applier(&server);
        let first = server.put(PATH, of_somebody_else());
        // The watch does not show what has none of our labels.
        let refused = applier.ensure(&wanted("1", "x"), None).await;
        assert!(matches!(refused, Err(Error::Foreign(_))), "{refused:?}");
        assert_eq!(server.get(PATH), Some(first));
        assert!(applier.is_taken("ConfigMap", "wan", "news-ks"));

        server.remove(PATH);
        let made = applier.ensure(&wanted("1", "x"), None).await;
        assert!(made.expect("made"));
        assert!(!applier.is_taken("ConfigMap", "wan", "news-ks"));

        // After the look, ours goes and theirs comes.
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
        // The watch lags behind.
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
        assert!(changed.expect("looked at"));
        let seen = metadata(&server.get(PATH).expect("ours"));
        let again = applier.ensure(&wanted("1", "x"), Some(&seen)).await;
        assert!(!again.expect("nothing to do"), "{seen:?}");

        let labels = std::mem::take(&mut object["metadata"]["labels"]);
        let seen = metadata(&server.put(PATH, object));
        let changed = applier.ensure(&wanted("1", "x"), Some(&seen)).await;
        assert!(changed.expect("made right"));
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
