//! State shared by all components of the operator.

use std::collections::{BTreeMap, HashSet};
use std::ops::Deref;
use std::sync::{Arc, Mutex};

use kube::Client;
use operator_core::feed::MembershipTopic;
use runtime::health::Health;
use tokio::task::JoinSet;

use crate::ca::CaStore;
use crate::cache::cluster_cache::ClusterCache;
use crate::cache::reports::MemberReports;
use crate::cache::unwatched_pods::UnwatchedPods;
use crate::cache::validation_cache::ValidationCache;
use crate::cli::Arguments;
use crate::k8s::cluster_addresses::ClusterAddresses;
use crate::k8s::events::EventPublisher;
use crate::metrics::Metrics;

/// Clients, caches and settings shared by all components of the operator.
///
/// A clone copies only a pointer, because each open request of a member holds several clones.
#[derive(Clone)]
pub struct Context(Arc<ContextInner>);

impl Deref for Context {
    type Target = ContextInner;

    fn deref(&self) -> &ContextInner {
        &self.0
    }
}

/// The contents of a [`Context`].
pub struct ContextInner {
    pub client: Client,
    pub arguments: Arguments,
    /// Watch caches of cluster objects.
    pub cache: ClusterCache,
    /// Cached validation results for each namespace.
    pub validations: ValidationCache,
    /// A short-lived cache of non-member pods, which the watch caches do not hold.
    pub unwatched_pods: UnwatchedPods,
    /// Status reports received from members.
    pub reports: MemberReports,
    /// One publish/subscribe topic per group, keyed by `NAMESPACE/NAME`. The operator's leader
    /// replica uses it to send pod and Service updates to the group's members.
    pub topics: Arc<Mutex<BTreeMap<String, MembershipTopic>>>,
    pub(crate) traffic: Mutex<crate::traffic::Traffic>,
    /// UIDs of the GroupMembers for which this operator replica has issued a gateway certificate.
    /// The GroupMember controller reads this set to add the `Gateway` condition to their status.
    pub certified_gateways: Arc<Mutex<HashSet<String>>>,
    pub ca_store: CaStore,
    /// Publishes Kubernetes Events on user resources.
    pub events: EventPublisher,
    /// Readiness of this process.
    pub health: Health,
    pub metrics: Metrics,
    /// The cluster's DNS and API server addresses.
    pub cluster_addresses: ClusterAddresses,
}

impl Context {
    /// Creates the context and spawns all watches on `tasks`.
    pub fn start(
        client: Client,
        arguments: Arguments,
        health: Health,
        metrics: Metrics,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        Self(Arc::new(ContextInner {
            cache: ClusterCache::start(&client, &arguments, tasks),
            validations: ValidationCache::default(),
            unwatched_pods: UnwatchedPods::default(),
            reports: MemberReports::default(),
            topics: Arc::default(),
            traffic: Mutex::default(),
            certified_gateways: Arc::default(),
            ca_store: CaStore::new(client.clone(), &arguments.namespace),
            events: EventPublisher::new(client.clone(), &arguments.pod_name),
            client,
            arguments,
            health,
            metrics,
            cluster_addresses: ClusterAddresses::from_env(),
        }))
    }
}
