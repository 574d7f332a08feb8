//! Finds pods by node and by address, and remembers the addresses that they have given up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crds::feed::FORMER_MEMBER_TIMEOUT;

use crate::feed::VacantAddress;
use crate::objects::labels::Labels;
use crate::workload::Workload;

#[derive(Default)]
pub(super) struct PodIndexes {
    pub(super) by_node: BTreeMap<String, Vec<Arc<Workload>>>,
    pub(super) by_address: BTreeMap<IpAddr, Vec<Arc<Workload>>>,
    /// May include expired entries.
    pub(super) vacant: BTreeMap<IpAddr, VacantAddress>,
    /// The replicas of a Deployment share one copy of their labels.
    labels: BTreeSet<Arc<Labels>>,
    /// The number of `vacant` and `labels` at which both are pruned. It doubles, so that mass
    /// deletions take linear time.
    prune_at: usize,
}

impl PodIndexes {
    pub(super) fn share_labels(&mut self, pod: &mut Workload) {
        for labels in [&mut pod.identity.labels, &mut pod.identity.annotations] {
            match self.labels.get(labels) {
                Some(shared) => *labels = Arc::clone(shared),
                None => _ = self.labels.insert(Arc::clone(labels)),
            }
        }
    }

    pub(super) fn replace(
        &mut self,
        old: Option<&Arc<Workload>>,
        new: Option<&Arc<Workload>>,
        now: Instant,
    ) {
        if let Some(new) = new {
            if let Some(node) = &new.node {
                self.by_node.entry(node.clone()).or_default().push(Arc::clone(new));
            }
            for address in &new.addresses {
                self.by_address.entry(*address).or_default().push(Arc::clone(new));
                if new.holds_addresses() {
                    self.vacant.remove(address);
                }
            }
        }
        if let Some(old) = old {
            remove(&mut self.by_node, old.node.as_slice(), old);
            remove(&mut self.by_address, &old.addresses, old);
            for address in old.addresses.iter().filter(|_| old.holds_addresses()) {
                let mut others = self.by_address.get(address).into_iter().flatten();
                if !others.any(|pod| pod.holds_addresses()) {
                    let vacant = VacantAddress {
                        address: *address,
                        last_owner: Arc::new(Workload { pod: None, ..Workload::clone(old) }),
                        since: now,
                    };
                    self.vacant.insert(*address, vacant);
                }
            }
        }
        if self.vacant.len() + self.labels.len() > self.prune_at {
            self.vacant.retain(|_, vacant| now < vacant.since + FORMER_MEMBER_TIMEOUT);
            self.labels.retain(|labels| Arc::strong_count(labels) > 1);
            self.prune_at = 2 * (self.vacant.len() + self.labels.len());
        }
    }
}

fn remove<K: Ord>(index: &mut BTreeMap<K, Vec<Arc<Workload>>>, keys: &[K], pod: &Arc<Workload>) {
    for key in keys {
        if let Some(pods) = index.get_mut(key) {
            pods.retain(|other| !Arc::ptr_eq(other, pod));
            if pods.is_empty() {
                index.remove(key);
            }
        }
    }
}
