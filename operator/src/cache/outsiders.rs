//! Keeps only the addresses of the pods that run no member, because a cluster may have very many.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher::Event;
use operator_core::feed::AddressOwner;
use operator_core::objects::labels;
use operator_core::resources::group_member::pods::runs_member;
use runtime::lock;
use tokio::sync::{broadcast, watch};

use super::trim::trim_member_pod;

type OwnersByUid = HashMap<String, Arc<AddressOwner>>;

/// The pods that run no member. Clones share the same state.
#[derive(Clone)]
pub struct Outsiders {
    by_scope: Arc<Mutex<BTreeMap<Option<String>, OwnersByUid>>>,
    address_changes: watch::Sender<()>,
    pod_changes: broadcast::Sender<Arc<ObjectMeta>>,
}

impl Outsiders {
    pub(super) fn new() -> Self {
        Self {
            by_scope: Arc::default(),
            address_changes: watch::Sender::new(()),
            pod_changes: broadcast::Sender::new(1024),
        }
    }

    pub(crate) fn address_owners(&self) -> Vec<Arc<AddressOwner>> {
        lock(&self.by_scope)
            .values()
            .flat_map(HashMap::values)
            .cloned()
            .collect()
    }

    pub(crate) fn subscribe_to_addresses(&self) -> watch::Receiver<()> {
        self.address_changes.subscribe()
    }

    /// Subscribes to the metadata of created and modified pods.
    pub(crate) fn subscribe_to_pods(&self) -> broadcast::Receiver<Arc<ObjectMeta>> {
        self.pod_changes.subscribe()
    }

    /// Returns a filter for a watch of all pods in `scope`. It records the outsiders, and returns the
    /// events for a store of the pods that run a member or have a role. Member pods are trimmed.
    ///
    /// A label selector cannot replace it: a member that lost its labels would look deleted.
    pub(super) fn build_filter(
        &self,
        scope: Option<&str>,
    ) -> impl FnMut(Event<Pod>) -> Option<Event<Pod>> + Send + use<> {
        let (outsiders, scope) = (self.clone(), scope.map(str::to_owned));
        let mut listed = OwnersByUid::new();
        move |mut event| {
            outsiders.record(scope.clone(), &event, &mut listed);
            if let Event::Apply(pod) | Event::InitApply(pod) = &mut event
                && runs_member(pod)
            {
                trim_member_pod(pod);
            }
            let is_stored = |pod: &Pod| runs_member(pod) || labels::role(&pod.metadata).is_some();
            match event {
                Event::Apply(pod) if !is_stored(&pod) => Some(Event::Delete(pod)),
                Event::InitApply(pod) if !is_stored(&pod) => None,
                event => Some(event),
            }
        }
    }

    fn record(&self, scope: Option<String>, event: &Event<Pod>, listed: &mut OwnersByUid) {
        let mut owner = None;
        if let Event::Apply(pod) | Event::InitApply(pod) = event
            && !runs_member(pod)
        {
            owner = AddressOwner::from_pod(pod).map(Arc::new);
            if self.pod_changes.receiver_count() > 0 {
                let metadata = ObjectMeta {
                    namespace: pod.metadata.namespace.clone(),
                    labels: pod.metadata.labels.clone(),
                    annotations: pod.metadata.annotations.clone(),
                    ..ObjectMeta::default()
                };
                drop(self.pod_changes.send(Arc::new(metadata)));
            }
        }
        let mut by_scope = lock(&self.by_scope);
        let owners = by_scope.entry(scope).or_default();
        let has_changed = match (event, owner) {
            (Event::Init, _) => return listed.clear(),
            (Event::InitApply(_), owner) => {
                return listed.extend(owner.map(|it| (it.uid.clone(), it)));
            }
            (Event::InitDone, _) => std::mem::replace(owners, std::mem::take(listed)) != *owners,
            (_, Some(owner)) => owners.insert(owner.uid.clone(), owner.clone()) != Some(owner),
            (Event::Apply(pod) | Event::Delete(pod), None) => {
                let uid = pod.metadata.uid.as_deref().unwrap_or_default();
                owners.remove(uid).is_some()
            }
        };
        if has_changed {
            self.address_changes.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn unlabelled_pod(is_member: bool) -> Pod {
        let annotations = is_member.then(|| json!({ crds::node_member::ANNOTATION: "{}" }));
        let pod = json!({
            "metadata": { "uid": "1", "annotations": annotations },
            "spec": { "nodeName": "a", "containers": [] },
            "status": { "podIP": "10.0.0.1" },
        });
        serde_json::from_value(pod).expect("a pod")
    }

    #[test]
    fn pod_is_stored_while_it_runs_a_member_and_is_an_outsider_otherwise() {
        let outsiders = Outsiders::new();
        let mut filter = outsiders.build_filter(None);
        for is_member in [true, false, true] {
            let event = filter(Event::Apply(unlabelled_pod(is_member)));
            assert_eq!(matches!(event, Some(Event::Apply(_))), is_member);
            assert_eq!(outsiders.address_owners().is_empty(), is_member);
        }
    }

    #[test]
    fn new_list_replaces_the_outsiders_of_its_scope() {
        let outsiders = Outsiders::new();
        let list = |scope, pod: Option<Pod>| {
            let mut filter = outsiders.build_filter(Some(scope));
            filter(Event::Init);
            assert!(pod.and_then(|it| filter(Event::InitApply(it))).is_none());
            filter(Event::InitDone);
            outsiders.address_owners().len()
        };
        assert_eq!(list("red", Some(unlabelled_pod(false))), 1);
        assert_eq!(list("blue", None), 1);
        assert_eq!(list("red", None), 0);
    }
}
