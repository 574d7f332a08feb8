//! Keeps only the addresses of the pods that run no member, because a cluster may have very many.
//! Also remembers the addresses that any pod has recently given up.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crds::feed::FORMER_MEMBER_TIMEOUT;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher::Event;
use operator_core::feed::{AddressOwner, VacantAddress};
use operator_core::objects::labels;
use operator_core::resources::group_member::pods::runs_member;
use runtime::{clock, lock};
use tokio::sync::{broadcast, watch};

use super::trim::trim_member_pod;

type OwnersByUid = HashMap<String, Arc<AddressOwner>>;

/// The addresses of all pods of one watch.
#[derive(Default)]
struct Addresses {
    owners: OwnersByUid,
    /// May include addresses that another pod holds.
    given_up: HashMap<IpAddr, VacantAddress>,
}

impl Addresses {
    /// Returns whether an outsider has changed.
    fn set(&mut self, uid: &str, new: Option<&Arc<AddressOwner>>) -> bool {
        let old = match new {
            Some(new) => self.owners.insert(uid.to_owned(), Arc::clone(new)),
            None => self.owners.remove(uid),
        };
        if let Some(old) = &old
            && new.is_none_or(|new| new.addresses != old.addresses)
        {
            let now = clock::now();
            // Expire entries only when the map would grow, so that mass deletions take linear time.
            if self.given_up.len() + old.addresses.len() > self.given_up.capacity() {
                self.remove_expired();
                self.given_up.reserve(self.given_up.len());
            }
            for &address in &old.addresses {
                let vacant = VacantAddress {
                    address,
                    last_owner: Arc::clone(old),
                    since: now,
                };
                self.given_up.insert(address, vacant);
            }
        }
        old.as_ref() != new && old.iter().chain(new).any(|it| !it.runs_member)
    }

    /// Returns whether an outsider has changed.
    fn replace(&mut self, listed: &OwnersByUid) -> bool {
        let gone = self.owners.keys().filter(|it| !listed.contains_key(*it));
        let (gone, mut has_changed) = (Vec::from_iter(gone.cloned()), false);
        for uid in gone.iter().chain(listed.keys()) {
            has_changed |= self.set(uid, listed.get(uid));
        }
        has_changed
    }

    fn remove_expired(&mut self) {
        let now = clock::now();
        self.given_up
            .retain(|_, it| now < it.since + FORMER_MEMBER_TIMEOUT);
    }

    fn list_vacant(&mut self) -> Vec<VacantAddress> {
        self.remove_expired();
        for address in self.owners.values().flat_map(|it| &it.addresses) {
            self.given_up.remove(address);
        }
        self.given_up.values().cloned().collect()
    }
}

/// The pods that run no member. Clones share the same state.
#[derive(Clone)]
pub struct Outsiders {
    by_scope: Arc<Mutex<BTreeMap<Option<String>, Addresses>>>,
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
            .flat_map(|it| it.owners.values())
            .filter(|it| !it.runs_member)
            .cloned()
            .collect()
    }

    /// Returns nothing with `watchNamespaces`, because an unwatched pod may hold any address.
    pub(crate) fn vacant_addresses(&self) -> Vec<VacantAddress> {
        let mut by_scope = lock(&self.by_scope);
        by_scope
            .get_mut(&None)
            .map_or_else(Vec::new, Addresses::list_vacant)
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
        if let Event::Apply(pod) | Event::InitApply(pod) = event {
            owner = AddressOwner::from_pod(pod).map(Arc::new);
            if !runs_member(pod) && self.pod_changes.receiver_count() > 0 {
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
        let addresses = by_scope.entry(scope).or_default();
        let has_changed = match event {
            Event::Init => return listed.clear(),
            Event::InitApply(_) => return listed.extend(owner.map(|it| (it.uid.clone(), it))),
            Event::InitDone => addresses.replace(&std::mem::take(listed)),
            Event::Apply(pod) | Event::Delete(pod) => addresses.set(
                pod.metadata.uid.as_deref().unwrap_or_default(),
                owner.as_ref(),
            ),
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
        assert!(outsiders.vacant_addresses().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn address_is_vacant_for_some_time_after_its_last_pod() {
        for is_member in [true, false] {
            let outsiders = Outsiders::new();
            let mut filter = outsiders.build_filter(None);
            let mut count_after = |event| {
                filter(event);
                outsiders.vacant_addresses().len()
            };
            let [pod, mut successor] = [is_member, !is_member].map(unlabelled_pod);
            successor.metadata.uid = Some("2".to_owned());
            assert_eq!(count_after(Event::Apply(pod.clone())), 0);
            assert_eq!(count_after(Event::Apply(successor.clone())), 0);
            assert_eq!(count_after(Event::Delete(pod.clone())), 0);
            assert_eq!(count_after(Event::Delete(successor)), 1);
            assert_eq!(count_after(Event::Apply(pod)), 0);
            assert_eq!([Event::Init, Event::InitDone].map(count_after), [0, 1]);
            tokio::time::advance(FORMER_MEMBER_TIMEOUT).await;
            assert!(outsiders.vacant_addresses().is_empty());
        }
    }
}
