//! Keeps the peer lists of one group up to date, with work only for the pods that have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::feed::{
    EncodedMessage, ListedPeer, PeerListId, PeerListReaders, PeerLists, Publisher, Update,
};

use super::Subscriber;
use crate::feed::NamespaceState;
use crate::objects::labels::Labels;
use crate::pods::network_policies::{MAX_RESOLVED_COMBINATIONS, NamespacePolicies, PeerSelector};
use crate::workload::{Kind, Workload};

#[derive(Debug, Default)]
pub(super) struct PeerListState {
    namespaces: BTreeMap<String, Namespace>,
    lists: BTreeMap<PeerListId, List>,
    /// The changes of the published lists since the last [`Self::publish`].
    changes: BTreeMap<PeerListId, BTreeMap<ListedPeer, isize>>,
    /// The UIDs and nodes of the pods whose selection of lists has changed since then.
    changed_pods: BTreeSet<String>,
    changed_nodes: BTreeSet<String>,
    over_budget: BTreeSet<String>,
    /// The namespaces that have begun to exceed their budget.
    pub(super) unreported: Vec<String>,
}

#[derive(Debug, Default)]
struct Namespace {
    labels: Arc<Labels>,
    policies: Arc<NamespacePolicies>,
    /// The pods on the roster, by UID.
    pods: BTreeMap<String, Peer>,
    /// The lists that any of them reads.
    lists: BTreeSet<PeerListId>,
}

#[derive(Debug)]
struct Peer {
    workload: Arc<Workload>,
    /// Includes those that only the node agent has reported yet.
    addresses: Vec<IpAddr>,
    /// The lists that it reads.
    lists: BTreeSet<PeerListId>,
}

#[derive(Debug)]
struct List {
    selector: Arc<PeerSelector>,
    len: usize,
    /// A list that fits into no reader's budget is published without entries.
    is_complete: bool,
}

impl Namespace {
    fn list_entries(
        &self,
        name: &str,
        selector: &PeerSelector,
    ) -> impl Iterator<Item = ListedPeer> {
        let pods = selector.selects_namespace(name, &self.labels).then(|| self.pods.values());
        let pods = pods.into_iter().flatten();
        pods.flat_map(|pod| selector.list(&pod.workload, &pod.addresses, &self.labels))
    }
}

impl PeerListState {
    /// Replaces the pods of a namespace. Each comes with its addresses on the roster.
    pub(super) fn set_namespace<'a>(
        &mut self,
        name: &str,
        state: &NamespaceState,
        pods: impl Iterator<Item = (&'a Arc<Workload>, &'a [IpAddr])>,
    ) {
        let mut old = self.namespaces.remove(name).unwrap_or_default();
        let mut new = Namespace {
            labels: Arc::clone(&state.labels),
            policies: Arc::clone(&state.policies),
            ..Namespace::default()
        };
        let has_same_policies = Arc::ptr_eq(&old.policies, &new.policies);
        let has_same_labels = old.labels == new.labels;
        for (workload, addresses) in pods.filter(|(workload, _)| workload.kind != Kind::Host) {
            let (uid, before) = old.pods.remove_entry(&workload.uid).unzip();
            let lists = match &before {
                Some(before) if has_same_policies && before.workload.labels == workload.labels => {
                    before.lists.clone()
                }
                _ => new.policies.lists_for(&workload.labels),
            };
            let peer =
                Peer { workload: Arc::clone(workload), addresses: addresses.to_vec(), lists };
            let is_same_peer = before.as_ref().is_some_and(|before| {
                has_same_labels
                    && before.addresses == peer.addresses
                    && before.workload.labels == workload.labels
                    && before.workload.ports == workload.ports
            });
            if !is_same_peer {
                before.iter().for_each(|before| self.count(before, &old.labels, -1));
                self.count(&peer, &new.labels, 1);
            }
            let is_same_reader = match &before {
                Some(before) => before.lists == peer.lists && before.workload.node == workload.node,
                None => peer.lists.is_empty(),
            };
            if !is_same_reader {
                self.record_reader_change(workload);
            }
            new.lists.extend(&peer.lists);
            new.pods.insert(uid.unwrap_or_else(|| workload.uid.clone()), peer);
        }
        for peer in old.pods.values() {
            self.count(peer, &old.labels, -1);
            if !peer.lists.is_empty() {
                self.record_reader_change(&peer.workload);
            }
        }
        if !new.pods.is_empty() {
            self.namespaces.insert(name.to_owned(), new);
        }
    }

    fn record_reader_change(&mut self, pod: &Workload) {
        self.changed_pods.insert(pod.uid.clone());
        self.changed_nodes.extend(pod.node.clone());
    }

    /// Adds a pod to the lists that select it if `sign` is 1, and removes it if it is -1.
    fn count(&mut self, peer: &Peer, namespace: &Labels, sign: isize) {
        for (id, list) in &mut self.lists {
            for entry in list.selector.list(&peer.workload, &peer.addresses, namespace) {
                list.len = list.len.saturating_add_signed(sign);
                if list.is_complete {
                    *self.changes.entry(*id).or_default().entry(entry).or_default() += sign;
                }
            }
        }
    }

    fn list_entries<'a>(&'a self, selector: &'a PeerSelector) -> impl Iterator<Item = ListedPeer> {
        self.namespaces.iter().flat_map(|(name, namespace)| namespace.list_entries(name, selector))
    }

    /// Creates and removes lists as pods need them. Returns the IDs of the new and the removed ones.
    fn follow_readers(&mut self) -> BTreeSet<PeerListId> {
        let mut needed = BTreeMap::new();
        for namespace in self.namespaces.values() {
            let selectors =
                namespace.lists.iter().filter_map(|id| namespace.policies.selectors.get(id));
            needed.extend(selectors.map(|selector| (selector.id, selector)));
        }
        let removed = self.lists.extract_if(.., |id, _| !needed.contains_key(id));
        let mut changed: BTreeSet<_> = removed.map(|(id, _)| id).collect();
        for (id, selector) in needed {
            if !self.lists.contains_key(&id) {
                let len = self.list_entries(selector).count();
                self.lists
                    .insert(id, List { selector: Arc::clone(selector), len, is_complete: false });
                changed.insert(id);
            }
        }
        changed
    }

    /// Returns the lists that fit into the budget of a namespace that reads them. Small lists come
    /// first, so that as few rules as possible deny everything.
    fn apply_budgets(&mut self) -> BTreeSet<PeerListId> {
        let mut fitting = BTreeSet::new();
        let was_over_budget = std::mem::take(&mut self.over_budget);
        for (name, namespace) in &self.namespaces {
            let lists =
                namespace.lists.iter().filter_map(|id| Some((self.lists.get(id)?.len, *id)));
            let mut total = 0;
            for (len, id) in lists.collect::<BTreeSet<_>>() {
                total += len;
                if total <= MAX_RESOLVED_COMBINATIONS {
                    fitting.insert(id);
                }
            }
            if total > MAX_RESOLVED_COMBINATIONS {
                self.over_budget.insert(name.clone());
            }
        }
        self.unreported.extend(&self.over_budget - &was_over_budget);
        fitting
    }

    fn take_update(&mut self) -> Update {
        let mut replaced =
            if self.changed_pods.is_empty() { BTreeSet::new() } else { self.follow_readers() };
        let fitting = self.apply_budgets();
        for (id, list) in &mut self.lists {
            if std::mem::replace(&mut list.is_complete, fitting.contains(id)) != list.is_complete {
                replaced.insert(*id);
            }
        }
        let mut remove = PeerLists::new();
        let mut add = PeerLists::new();
        for (id, entries) in std::mem::take(&mut self.changes) {
            for (entry, change) in entries {
                if change != 0 && !replaced.contains(&id) {
                    let lists = if change > 0 { &mut add } else { &mut remove };
                    lists.entry(id).or_default().insert(entry);
                }
            }
        }
        for id in replaced {
            remove.insert(id, BTreeSet::new());
            if let Some(list) = self.lists.get(&id) {
                let entries = list.is_complete.then(|| self.list_entries(&list.selector));
                add.insert(id, entries.into_iter().flatten().collect());
            }
        }
        let mut update = Update::default();
        update.remove.peer_lists = remove;
        update.add.peer_lists = add;
        update
    }

    /// Returns the messages that bring the lists of the `streams` up to date. `is_first` says that
    /// they have just got their first snapshot.
    pub(super) fn publish<'a>(
        &mut self,
        publisher: &mut Publisher,
        streams: impl Iterator<Item = (&'a u64, &'a Subscriber)>,
        is_first: bool,
    ) -> Vec<(u64, EncodedMessage)> {
        let update = self.take_update();
        let mut messages = publisher.publish_peer_lists(&update);
        let pods = std::mem::take(&mut self.changed_pods);
        let nodes = std::mem::take(&mut self.changed_nodes);
        for (&id, subscriber) in streams {
            let has_changed = match subscriber {
                Subscriber::Sidecar { uid, .. } => pods.contains(uid),
                Subscriber::Agent { node } => nodes.contains(node),
            };
            if has_changed || (is_first && !self.is_empty()) {
                messages.extend(
                    self.select(publisher, id, subscriber).into_iter().map(|line| (id, line)),
                );
            }
        }
        messages
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    /// Returns the messages that give stream `id` the lists that its pods may read.
    pub(super) fn select(
        &self,
        publisher: &mut Publisher,
        id: u64,
        subscriber: &Subscriber,
    ) -> Vec<EncodedMessage> {
        match subscriber {
            Subscriber::Sidecar { namespace, uid } => {
                let pod =
                    self.namespaces.get(namespace).and_then(|namespace| namespace.pods.get(uid));
                publisher.select_peer_lists(id, pod.map_or(&BTreeSet::new(), |pod| &pod.lists))
            }
            Subscriber::Agent { node } => {
                let namespaces =
                    self.namespaces.values().filter(|namespace| !namespace.lists.is_empty());
                let pods = namespaces.flat_map(|namespace| &namespace.pods).filter(|(_, pod)| {
                    pod.workload.kind == Kind::OnNode
                        && pod.workload.node.as_ref() == Some(node)
                        && !pod.lists.is_empty()
                });
                let readers: PeerListReaders =
                    pods.map(|(uid, pod)| (uid.clone(), pod.lists.clone())).collect();
                let lists = readers.values().flatten().copied().collect();
                let mut update = Update::default();
                update.add.peer_list_readers = Some(readers);
                let mut messages = Vec::from_iter(publisher.encode_for(id, update));
                messages.extend(publisher.select_peer_lists(id, &lists));
                messages
            }
        }
    }
}
