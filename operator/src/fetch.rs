//! Gathers what the pure parts decide from.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use operator_core::key_server::inputs::MOST_REPLICAS;
use operator_core::key_server::observed::Observed;
use operator_core::key_server::ownership::{self, Foreign};
use operator_core::key_server::storage::ClaimView;
use operator_core::sharing::GroupKey;
use operator_core::{labels, names};

use crate::api::{self, Namespaced};
use crate::error::{Doing as _, Error};
use crate::sharing;
use crate::stores::Stores;

/// What errors call a PersistentVolumeClaim.
pub(crate) const CLAIM: &str = "volume claim";

/// All objects of the three kinds in one namespace. Those that are being deleted are left out: what they say does not
/// hold any more.
#[derive(Clone, Debug, Default)]
pub struct Namespace {
    pub groups: Vec<Arc<GetVpnGroup>>,
    pub associations: Vec<Arc<SecurityAssociation>>,
    pub members: Vec<Arc<GroupMember>>,
    /// Groups of other namespaces that `members` name and that allow this namespace.
    pub shared_groups: Vec<Arc<GetVpnGroup>>,
    /// The SecurityAssociations of `shared_groups`.
    pub shared_associations: Vec<Arc<SecurityAssociation>>,
}

fn alive<K: kube::Resource>(mut objects: Vec<Arc<K>>) -> Vec<Arc<K>> {
    objects.retain(|object| object.meta().deletion_timestamp.is_none());
    objects
}

impl Namespace {
    pub fn new(stores: &Stores, namespace: &str) -> Self {
        let own = Self {
            groups: alive(stores.groups.within(namespace)),
            associations: alive(stores.associations.within(namespace)),
            members: alive(stores.members.within(namespace)),
            ..Self::default()
        };
        own.with_shared(stores, namespace)
    }

    /// Adds the shared groups as the watches show them.
    pub fn with_shared(mut self, stores: &Stores, namespace: &str) -> Self {
        self.shared_groups = sharing::groups_for(stores, namespace, &self.members);
        for group in &self.shared_groups {
            let key = GroupKey::of(group);
            let mut associations = alive(stores.associations.within(key.namespace));
            associations.retain(|it| GroupKey::of_association(it) == key);
            self.shared_associations.append(&mut associations);
        }
        self
    }

    /// From the API server itself, for what must not be judged on an old view.
    pub async fn now(client: &Client, namespace: &str) -> Result<Self, Error> {
        async fn alive<K: Namespaced>(
            client: &Client,
            namespace: &str,
        ) -> Result<Vec<Arc<K>>, Error> {
            let api: Api<K> = Api::namespaced(client.clone(), namespace);
            let mut objects = api
                .list(&ListParams::default())
                .await
                .doing(|| format!("list the {} of {namespace}", K::plural(&())))?
                .items;
            objects.retain(|object| object.meta().deletion_timestamp.is_none());
            Ok(objects.into_iter().map(Arc::new).collect())
        }
        let (groups, associations, members) = tokio::try_join!(
            alive(client, namespace),
            alive(client, namespace),
            alive(client, namespace),
        )?;
        Ok(Self {
            groups,
            associations,
            members,
            ..Self::default()
        })
    }

    /// Whether there is no object.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.associations.is_empty() && self.members.is_empty()
    }
}

/// Key servers of a group as the watches show them, without what they say themselves.
pub fn observed(stores: &Stores, namespace: &str, group: &str) -> Observed {
    let set = stores.sets.get(namespace, &names::key_servers(group));
    let pods = stores.pods.within(namespace);
    let pods = pods.iter().map(Arc::as_ref);
    let ours = pods.filter(|pod| labels::fit(pod.labels(), &labels::key_servers(group)));
    Observed::new(group, set.as_deref(), ours, BTreeMap::new())
}

/// The same from the API server itself, for steps that must not be taken on an old view.
pub async fn observed_now(
    client: &Client,
    namespace: &str,
    group: &str,
) -> Result<Observed, Error> {
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
    let name = names::key_servers(group);
    let parameters = ListParams::default()
        .fields(&format!("metadata.name={name}"))
        // As the watch has them: one of somebody else is none.
        .labels(&format!("app.kubernetes.io/managed-by={}", labels::MANAGER));
    let sets = sets
        .list(&parameters)
        .await
        .doing(|| format!("list StatefulSet {namespace}/{name}"))?;
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let selector = labels::key_servers(group).into_iter().collect();
    let pods = pods
        .list(&ListParams::default().labels_from(&selector))
        .await
        .doing(|| format!("list the pods of {namespace}/{name}"))?;
    let set = sets.items.first();
    Ok(Observed::new(group, set, &pods.items, BTreeMap::new()))
}

/// The claims of a group's key servers that exist.
pub async fn claims(
    client: &Client,
    namespace: &str,
    group: &str,
) -> Result<Vec<ClaimView>, Error> {
    let mut views = Vec::new();
    for ordinal in 0..MOST_REPLICAS {
        let name = names::volume_claim(group, ordinal);
        let claim: Option<PersistentVolumeClaim> =
            api::read(client, CLAIM, namespace, &name).await?;
        let claim = claim.filter(|claim| ownership::is_claim_of(group, &claim.metadata));
        views.extend(claim.and_then(|claim| view(name, &claim)));
    }
    Ok(views)
}

/// Sees that the claims of these key servers are not there yet, or are of the group.
/// Errors: [`Error::Foreign`] with those of somebody else; what the API server refuses.
pub async fn claims_are_free(
    client: &Client,
    namespace: &str,
    group: &str,
    ordinals: Range<usize>,
) -> Result<(), Error> {
    let mut foreign = Vec::new();
    for ordinal in ordinals {
        let name = names::volume_claim(group, ordinal);
        let claim =
            api::read_metadata::<PersistentVolumeClaim>(client, CLAIM, namespace, &name).await?;
        if claim.is_some_and(|claim| !ownership::is_claim_of(group, &claim)) {
            foreign.push(Foreign {
                kind: "PersistentVolumeClaim".to_owned(),
                name,
                group: Some(group.to_owned()),
            });
        }
    }
    if foreign.is_empty() {
        Ok(())
    } else {
        Err(Error::Foreign(foreign))
    }
}

/// How many key servers a group has or had, by the claim with the highest ordinal that is not being deleted. Claims that
/// were not `made_before` that time do not count.
pub async fn kept_volumes(
    client: &Client,
    namespace: &str,
    group: &str,
    made_before: Option<&Time>,
) -> Result<usize, Error> {
    for ordinal in (0..MOST_REPLICAS).rev() {
        let name = names::volume_claim(group, ordinal);
        let claim =
            api::read_metadata::<PersistentVolumeClaim>(client, CLAIM, namespace, &name).await?;
        let counts = claim.is_some_and(|claim| {
            let made = claim.creation_timestamp.as_ref();
            claim.deletion_timestamp.is_none()
                && ownership::is_claim_of(group, &claim)
                && made_before.is_none_or(|time| made.is_some_and(|made| made < time))
        });
        if counts {
            return Ok(ordinal + 1);
        }
    }
    Ok(0)
}

fn view(name: String, claim: &PersistentVolumeClaim) -> Option<ClaimView> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    let status = claim.status.as_ref();
    let capacity = status.and_then(|status| status.capacity.as_ref()?.get("storage"));
    Some(ClaimView {
        name,
        requested: requests.get("storage")?.0.clone(),
        capacity: capacity.map(|capacity| capacity.0.clone()),
    })
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router};
    use http::{StatusCode, Uri};
    use serde_json::{Value, json};

    use super::*;

    /// An API server with three claims: one made before 2 January, one after it, and one that is being deleted.
    async fn answer(uri: Uri) -> (StatusCode, Json<Value>) {
        let mut metadata = match uri.path().rsplit('/').next() {
            Some("state-wan-ks-1") => json!({ "creationTimestamp": "2030-01-01T00:00:00Z" }),
            Some("state-wan-ks-2") => json!({ "creationTimestamp": "2030-01-03T00:00:00Z" }),
            Some("state-wan-ks-3") => json!({
                "creationTimestamp": "2030-01-01T00:00:00Z",
                "deletionTimestamp": "2030-01-04T00:00:00Z",
            }),
            _ => {
                let refusal = json!({ "status": "Failure", "code": 404, "reason": "NotFound" });
                return (StatusCode::NOT_FOUND, Json(refusal));
            }
        };
        metadata["labels"] = json!(labels::key_servers("wan"));
        (StatusCode::OK, Json(json!({ "metadata": metadata })))
    }

    #[tokio::test]
    async fn volumes_of_an_earlier_group_tell_how_many_key_servers_it_had() {
        let router: Router = Router::new().fallback(answer);
        let client = Client::new(router, "default");
        let made: Time = serde_json::from_value(json!("2030-01-02T00:00:00Z")).expect("a time");
        for (made_before, expected) in [(Some(&made), 2), (None, 3)] {
            let kept = kept_volumes(&client, "default", "wan", made_before).await;
            assert_eq!(kept.ok(), Some(expected));
        }
    }
}
